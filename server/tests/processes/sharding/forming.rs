//! Forming and changing a cluster with the commands of Redis Cluster.

use std::fs;

use crate::common::node::Node;
use crate::common::process::assert_has;

#[test]
#[ignore = "slow"]
fn a_master_and_its_replica_keep_their_data_when_both_are_killed() {
    let mut master = Node::start_with(|dir, port, peer_port| {
        let text = format!(
            "port {port}\ncluster-enabled yes\ncluster-config-file nodes-{port}.conf\n\
             cluster-node-timeout 5000\ncluster-port {peer_port}\nappendonly yes\n"
        );
        fs::write(dir.sibling("redis.conf"), text).unwrap();
        dir.sibling("redis.conf").display().to_string()
    });
    let mut replica = Node::sharded("--cluster-config-file nodes.conf --cluster-node-timeout 5000");
    let name = master.name();
    assert_eq!(master.ask("set a 1"), "-CLUSTERDOWN Hash slot not served");
    assert_eq!(master.meet(&replica), "OK");
    master.run("cluster addslotsrange 0 16383");
    replica.client().await_word("cluster info", "cluster_slots_assigned:16384");
    replica.run(&format!("cluster replicate {name}"));
    replica.client().await_word("cluster nodes", &format!("myself,slave {name}"));
    master.client().await_answer("set a 1", "OK");
    replica.client().await_answer("get a", &master.moved("a"));

    master.kill();
    replica.restart();
    master.restart();
    assert_eq!(master.name(), name);
    master.client().await_answer("get a", "1");
    replica.client().await_word("cluster info", "cluster_state:ok");
    let mut reader = replica.client();
    assert_eq!(reader.ask("readonly"), "OK");
    reader.await_answer("get a", "1");
    assert_eq!(reader.ask("dbsize"), "1");
    assert_eq!(reader.ask("multi"), "OK");
    assert_has(reader.ask("flushall"), "-READONLY");

    replica.client().await_answer("cluster failover", "OK");
    replica.client().await_answer("get a", "1");
    master.client().await_answer("get a", &replica.moved("a"));
}
