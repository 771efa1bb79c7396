//! The directories and the certificates of a cluster's nodes.

use crate::common::cluster::Cluster;
use crate::common::process::{assert_has, own_port, refused_start};

#[test]
#[ignore = "slow"]
fn a_directory_runs_only_as_what_it_was_created() {
    let mut cluster = Cluster::start(3);
    cluster.client(0).await_answer("set a 1", "OK");
    let id = cluster.status(0)["cluster_id"].as_u64().unwrap();
    assert_ne!(id, 1);
    cluster.kill(2);

    let dir = cluster.data(2);
    let alone = refused_start(&format!("--dir {} --listen 127.0.0.1:0", dir.display()));
    assert_has(alone, &format!("this directory: it belongs to node 3 of cluster {id}"));

    // The other nodes would still count a witness as a copy.
    for name in ["witness", "proxy-only", "cluster-enabled"] {
        cluster.configure(2, &format!("{name} = true"));
        assert_has(cluster.refused_start(2), name);
        cluster.configure(2, &format!("{name} = false"));
    }

    // A member finds its peers in its map, whatever the list says.
    cluster.configure(2, &format!("join = \"127.0.0.1:1@2\"\ncluster-port = {}", own_port()));
    cluster.restart(2);
    cluster.client(2).await_answer("get a", "1");
    assert_eq!(cluster.status(2)["cluster_id"], id);
}

#[test]
#[ignore = "slow"]
fn a_tls_cluster_rejects_a_node_without_a_certificate() {
    let mut cluster = Cluster::start_with_tls(3);
    cluster.client(0).await_answer("set a 1", "OK");
    cluster.kill(2);
    // Restart the same node without its certificate.
    let file = cluster.settings(2);
    let with = std::fs::read_to_string(&file).unwrap();
    let lines = with.lines().filter(|line| !line.contains("tls"));
    let without = lines.collect::<Vec<_>>().join("\n");
    assert!(without.lines().count() < with.lines().count(), "{with}");
    std::fs::write(&file, without).unwrap();
    cluster.restart(2);
    let leader = cluster.leader_among(&[0, 1]);
    cluster.client(leader).await_answer("set a 2", "OK");
    let info = cluster.client(2).ask("info replication");
    assert!(info.contains("leader_id:0") || !info.contains("leader_id:"), "{info}");
    cluster.kill(2);
    std::fs::write(&file, with).unwrap();
    cluster.restart(2);
    cluster.client(2).await_answer("get a", "2");
}
