//! Nodes that lose their disks, and `cluster recover`.

use std::fs;

use crate::common::cluster::Cluster;
use crate::common::process::{await_answer, await_true};

#[test]
#[ignore = "slow"]
fn a_replica_that_is_not_open_is_not_taken_for_lost() {
    let mut cluster = Cluster::start(3);
    for index in 0..3 {
        cluster.client(index).await_answer("set kept 1", "OK");
    }
    // The second group keeps the node running while its first replica cannot be opened.
    cluster.client(0).await_answer("database create other", "OK");
    cluster.client(1).await_answer("select other", "OK");
    let second = cluster.data(1).join("groups");
    await_true("the second group", || second.join("2/log").exists());
    for index in [1, 2] {
        cluster.kill(index);
    }
    let lock = fs::File::open(second.join("1/log/LOCK")).unwrap();
    lock.lock().unwrap();
    cluster.restart(1);

    let plan = || Some(cluster.admin(0, "recover").1);
    await_answer("recover", plan, |plan| plan.contains("node 2 has files of group 1"));
}
