//! A node that has evidence of being wrong stops serving, and the rightful nodes go on.

use std::fs;

use super::harness::{Cluster, await_member};
use crate::common::process::{assert_has, await_true, copy_directory};

fn start() -> Cluster {
    let cluster = Cluster::start(3);
    cluster.await_answer(0, "set a 1", "OK");
    cluster.await_well(0);
    cluster
}

/// Checks that a node refuses clients, says why, and does not start again.
fn assert_fenced(cluster: &mut Cluster, index: usize) {
    let status = cluster.await_summary(index, "This node is fenced: ");
    assert_has(status["problems"].to_string(), "node-fenced");
    for command in ["get a", "set a 0"] {
        assert_has(cluster.client(index).ask(command), "-CLUSTERDOWN");
    }
    let (code, text) = cluster.admin(index, "status");
    assert!(code == 1 && text.starts_with("This node is fenced: "), "{text}");

    cluster.kill(index);
    assert_has(cluster.refused_start(index), "FENCED");
}

/// Checks that the three founders work at their own addresses.
fn assert_undisturbed(cluster: &Cluster) {
    cluster.await_well(0);
    let status = cluster.status(0);
    for index in 0..3 {
        cluster.await_answer(index, "set b 1", "OK");
        let address = format!("127.0.0.1:{}", cluster.ports[index]);
        assert_eq!(status["nodes"][index]["address"], address);
    }
}

#[test]
fn a_directory_that_was_rolled_back_is_fenced_until_it_is_emptied() {
    let mut cluster = start();
    let earlier = cluster.dir.0.join("earlier");
    cluster.kill(2);
    copy_directory(&cluster.data(2), &earlier);
    cluster.restart(2);
    cluster.await_well(0);

    // Each round that reaches a peer's file takes longer than the nodes need to exchange positions.
    let positions = cluster.data(0).join("peer-positions");
    for _ in 0..3 {
        let before = fs::read(&positions).ok();
        await_true("newer positions", || {
            cluster.await_answer(2, "set a 2", "OK");
            fs::read(&positions).ok() != before
        });
    }

    cluster.kill(2);
    fs::remove_dir_all(cluster.data(2)).unwrap();
    fs::rename(&earlier, cluster.data(2)).unwrap();
    cluster.restart(2);
    assert_fenced(&mut cluster, 2);

    cluster.wipe(2);
    cluster.await_answer(2, "get a", "2");
    assert_undisturbed(&cluster);
}

#[test]
fn a_clone_of_a_running_node_is_fenced() {
    let mut cluster = start();
    let clone = cluster.prepare_another();
    cluster.kill(2);
    copy_directory(&cluster.data(2), &cluster.data(clone));
    cluster.restart(2);
    cluster.await_well(0);

    cluster.restart(clone);
    assert_fenced(&mut cluster, clone);
    assert_undisturbed(&cluster);
}

/// A cluster of one has no peer either, and a peer that starts later would know neither process.
#[test]
fn a_clone_finds_its_original_without_the_help_of_a_peer() {
    let mut cluster = start();
    let clone = cluster.prepare_another();
    (0..3).for_each(|index| cluster.kill(index));
    copy_directory(&cluster.data(2), &cluster.data(clone));
    cluster.restart(2);

    cluster.restart(clone);
    assert_fenced(&mut cluster, clone);
    (0..2).for_each(|index| cluster.restart(index));
    assert_undisturbed(&cluster);
}

#[test]
fn a_directory_that_has_been_replaced_is_fenced_when_it_returns() {
    let mut cluster = start();
    let old = cluster.prepare_another();
    cluster.kill(2);
    fs::rename(cluster.data(2), cluster.data(old)).unwrap();
    cluster.restart(2);
    await_member(cluster.ports[2]);
    cluster.await_well(2);

    cluster.restart(old);
    assert_fenced(&mut cluster, old);
    assert_undisturbed(&cluster);
}

#[test]
fn a_second_cluster_is_fenced_when_the_first_returns() {
    let mut cluster = start();
    (1..3).for_each(|index| cluster.kill(index));
    cluster.wipe(0);
    cluster.run(0, "init");

    (1..3).for_each(|index| cluster.restart(index));
    assert_fenced(&mut cluster, 0);
    cluster.await_answer(1, "get a", "1");

    cluster.wipe(0);
    cluster.await_answer(0, "get a", "1");
    assert_undisturbed(&cluster);
}
