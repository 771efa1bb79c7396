//! Forming and changing a cluster with the commands of Redis Cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{assert_has, await_answer, succeed};

#[test]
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

#[test]
fn a_witness_lets_the_replica_take_over_and_a_proxy_holds_nothing() {
    let [mut master, replica] = ["", ""].map(Node::sharded);
    let [witness, proxy] = ["--witness yes", "--proxy-only yes"].map(Node::sharded);
    master.run("cluster addslotsrange 0 16383");
    assert_has(witness.ask("cluster addslots 1"), "cannot own slots");
    for node in [&replica, &witness, &proxy] {
        assert_eq!(master.meet(node), "OK");
    }
    replica.run(&format!("cluster replicate {}", master.name()));
    master.client().await_answer("set a 1", "OK");
    proxy.client().await_answer("get a", &master.moved("a"));
    assert!(!proxy.dir.0.join("groups/1").exists());
    assert_eq!(proxy.ask("script load return").len(), 40);

    master.kill();
    replica.client().await_answer("incr a", "2");
    witness.client().await_answer("get a", &replica.moved("a"));
}

#[test]
fn changes_that_could_lose_data_are_refused() {
    let [one, other, new] = ["--cluster-copies 1", "", ""].map(Node::sharded);
    for node in [&one, &other] {
        node.run("cluster addslotsrange 0 16383");
        node.client().await_answer("set a 1", "OK");
    }
    assert_has(one.meet(&other), "belongs to another cluster");
    assert_has(other.ask("cluster reset"), "containing keys");
    assert_has(one.ask("cluster delslots 7"), "always has an owner");
    assert_has(new.ask("cluster addslots 7 7"), "specified multiple times");
    assert_has(new.ask("cluster addslots 16384"), "out of range");
    new.run("cluster addslots 7");
    assert_has(new.meet(&one), "Slot 7 is already busy");
    new.run("cluster delslots 7");
    assert_eq!(new.meet(&one), "OK");
    assert_has(new.ask("cluster addslots 7"), "Slot 7 is already busy");
    assert_has(new.ask(&format!("cluster forget {}", one.name())), "last copy");
    assert_has(new.ask("cluster reset"), "still a member");

    // An empty cluster of one can be dissolved, and its node can then join another.
    other.run("flushall");
    let mut client = other.client();
    client.send("cluster reset\r\nset a erased");
    assert_eq!(client.take().unwrap(), "OK");
    assert_ne!(client.take().unwrap_or_default(), "OK");
    other.await_word("cluster info", "cluster_slots_assigned:0");
    assert_eq!(one.meet(&other), "OK");
    other.client().await_answer("get a", &one.moved("a"));
}

#[test]
fn a_node_that_has_rejoined_under_its_name_can_be_forgotten_again() {
    let [one, other] = ["--cluster-copies 1", ""].map(Node::sharded);
    one.run("cluster addslotsrange 0 16383");
    let name = other.name();
    let join_and_leave = || {
        await_answer("cluster meet", || Some(one.meet(&other)), |reply| reply == "OK");
        assert_has(one.ask("cluster nodes"), &name);
        one.run(&format!("cluster forget {name}"));
        assert_has(one.ask("cluster info"), "cluster_known_nodes:1");
        // `redis-cli` repeats the command on every node, so the name is remembered.
        one.client().await_answer(&format!("cluster forget {name}"), "OK");
    };

    join_and_leave();
    other.client().await_answer("cluster reset", "OK");
    other.await_word("cluster info", "cluster_slots_assigned:0");
    join_and_leave();
}

#[test]
fn only_a_node_with_a_certificate_of_the_same_authority_can_join() {
    let dir = Directory::new();
    let flags = |authority: &str, name: &str| {
        let tls = dir.sibling(authority).display().to_string();
        succeed(&format!("cluster certificates --dir {tls} --name {name}"));
        format!(
            "--cluster-tls-cert {tls}/{name}.pem --cluster-tls-key {tls}/{name}.key \
             --cluster-tls-ca {tls}/authority.pem"
        )
    };
    let (shared, own, foreign) = (flags("tls", "a"), flags("tls", "b"), flags("other", "a"));
    let [first, second, third, stranger] = [&*shared, &shared, &own, &foreign].map(Node::sharded);

    assert_has(Node::sharded("").meet(&first), "TLS");
    assert_has(stranger.meet(&first), "certificate");
    for node in [&second, &third] {
        assert_eq!(node.meet(&first), "OK");
    }
    assert_has(third.ask("status"), "\"node_id\":3");
}

#[test]
fn only_a_node_with_the_cluster_secret_can_join() {
    let dir = Directory::new();
    let flags = ["a", "b"].map(|letter| {
        let path = dir.sibling(letter);
        fs::write(&path, letter.repeat(32)).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        format!("--cluster-secret-file {}", path.display())
    });
    let first = Node::sharded(&format!("{} --requirepass word", flags[0]));
    let [second, wrong, without] = [&flags[0], &flags[1], ""].map(Node::sharded);
    assert_has(wrong.meet(&first), "different cluster secret");
    assert_has(without.meet(&first), "only the peer has a cluster secret");
    assert_has(second.meet(&without), "only this node has a cluster secret");
    assert_eq!(second.meet(&first), "OK");
    assert_has(second.ask("cluster info"), "cluster_known_nodes:2");
}

#[test]
fn without_a_secret_a_node_joins_only_with_the_login_of_an_administrator() {
    let [owner, other] = ["--requirepass word"; 2].map(Node::sharded);
    let stranger = Node::sharded("");
    assert_has(stranger.meet(&owner), "requires a password");

    let mut admin = owner.client();
    assert_eq!(admin.ask("auth word"), "OK");
    assert_eq!(admin.ask(&other.meeting()), "OK");
    assert_has(stranger.meet(&other), "requires a password");
    assert_has(admin.ask("cluster info"), "cluster_known_nodes:2");
    admin.await_word("status", "No slots are assigned");
    assert_eq!(admin.ask("cluster addslots 7"), "OK");
    admin.await_word("status", "Only 1 of 16384 slots");
}
