//! The renewal of the certificates of a cluster.

use std::fs;

use crate::common::cluster::Cluster;
use crate::common::process::strandline;

#[test]
#[ignore = "slow"]
fn running_nodes_accept_a_peer_after_all_certificates_are_replaced() {
    let mut cluster = Cluster::start_with_tls(3);
    cluster.kill(2);
    fs::remove_dir_all(cluster.dir.0.join("certificates")).unwrap();
    let generate = "cluster certificates --dir data/certificates";
    assert_eq!(strandline(&cluster.dir, generate).0, 0);
    cluster.client(0).await_answer("set a 1", "OK");
    cluster.restart(2);
    cluster.client(2).await_answer("get a", "1");

    // With several cores, the second group has connections of its own, which move to another thread.
    let mut client = cluster.client(2);
    client.await_answer("database create second", "OK");
    client.await_answer("select second", "OK");
    client.await_answer("set a 2", "OK");
}
