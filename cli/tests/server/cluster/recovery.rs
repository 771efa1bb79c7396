//! Nodes that lose their disks, and `cluster recover`.

use std::fs;

use super::harness::Cluster;
use crate::common::process::{assert_exit, await_answer, await_true};

/// Waits until a node reports that all three nodes vote.
fn await_three_voters(cluster: &Cluster, index: usize) {
    let members = || Some(cluster.try_client(index)?.ask("member list"));
    await_answer("three voters", members, |list| list.matches("role=voter").count() == 3);
}

/// Repeats the dry run until its output contains `words`.
fn await_plan(cluster: &Cluster, index: usize, words: &str) {
    await_answer(words, || Some(cluster.admin(index, "recover").1), |plan| plan.contains(words));
}

#[test]
fn wiped_nodes_rejoin_by_themselves() {
    let mut cluster = Cluster::start(3);
    cluster.client(0).await_answer("set kept 1", "OK");
    cluster.client(0).await_word("status", "All is well");
    // In the end, no disk that acknowledged the write is left.
    for index in 0..3 {
        cluster.wipe(index);

        // The next disk is wiped as soon as another node allows it. That node's first answers can
        // be given before the leader has noticed the loss.
        let status = || Some(cluster.try_client((index + 1) % 3)?.ask("status"));
        await_answer("a healthy cluster", status, |json| json.contains("All is well"));
        await_three_voters(&cluster, index);
        cluster.client(index).await_answer("get kept", "1");
    }
}

#[test]
fn a_recovery_continues_from_the_survivor_and_fences_the_old_members() {
    let mut cluster = Cluster::start(3);
    cluster.client(0).await_answer("set kept 1", "OK");
    (0..3).for_each(|index| cluster.client(index).await_answer("get kept", "1"));
    cluster.kill(0);
    cluster.client(1).await_answer("set lost 1", "OK");
    [1, 2].into_iter().for_each(|index| cluster.kill(index));
    cluster.restart(0);

    await_plan(&cluster, 0, "--lost 2,3 --accept-data-loss");
    assert_exit(cluster.admin(0, "recover"), 1, "continues from node 1");
    assert_exit(cluster.admin(0, "recover --lost 2 --accept-data-loss"), 3, "nothing was changed");
    assert_exit(cluster.admin(0, "recover --lost 2,3 --accept-data-loss"), 0, "");
    cluster.client(0).await_answer("set new 1", "OK");

    // The old majority returns with its data, sets it aside and receives the survivor's.
    for index in [1, 2] {
        cluster.restart(index);
        let aside = cluster.dir.0.join(format!("node-{}/groups/1.aside-1", index + 1));
        await_true("the old data", || aside.exists());
    }
    for index in 0..3 {
        let get = |key| Some(cluster.try_client(index)?.ask(&format!("exists {key}")));
        await_answer("the new data", || get("kept new"), |count| count == "2");
        assert_eq!(get("lost").unwrap(), "0");
        await_three_voters(&cluster, index);
    }
    await_plan(&cluster, 1, "nothing to recover");

    // Three voters are listed while the old members are still needed for an election.
    cluster.client(1).await_word("status", "All is well");
    cluster.kill(0);
    cluster.client(1).await_answer("set after 1", "OK");
}

#[test]
fn a_replica_that_is_not_open_is_not_taken_for_lost() {
    let mut cluster = Cluster::start(3);
    (0..3).for_each(|index| cluster.client(index).await_answer("set kept 1", "OK"));
    // The second group keeps the node running while its first replica cannot be opened.
    cluster.client(0).await_answer("database create other", "OK");
    cluster.client(1).await_answer("select other", "OK");
    let second = cluster.dir.0.join("node-2/groups");
    await_true("the second group", || second.join("2/log").exists());
    [1, 2].into_iter().for_each(|index| cluster.kill(index));
    let lock = fs::File::open(second.join("1/log/LOCK")).unwrap();
    lock.lock().unwrap();
    cluster.restart(1);
    await_plan(&cluster, 0, "node 2 has files of group 1");
}

#[test]
fn two_wiped_disks_of_three_need_a_recovery() {
    let mut cluster = Cluster::start(3);
    cluster.client(0).await_answer("set kept 1", "OK");
    (0..3).for_each(|index| cluster.client(index).await_answer("get kept", "1"));
    [1, 2].into_iter().for_each(|index| cluster.kill(index));
    [1, 2].into_iter().for_each(|index| cluster.wipe(index));
    await_plan(&cluster, 0, "missing voters: 2,3");
    await_plan(&cluster, 0, "nodes that do not answer: none");
    let (code, done) = cluster.admin(0, "recover --accept-data-loss --json");
    assert!(code == 0 && done.contains("\"is_recovered\":true"), "{done}");
    for index in 0..3 {
        cluster.client(index).await_answer("get kept", "1");
        await_three_voters(&cluster, index);
    }
}
