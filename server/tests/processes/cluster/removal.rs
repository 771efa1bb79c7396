//! `cluster remove`, also with the wrong node.

use crate::common::cluster::Cluster;
use crate::common::process::{assert_exit, assert_has, await_answer, await_true};

/// Starts three nodes, and kills the last once all is well.
fn start_and_kill_one() -> Cluster {
    let mut cluster = Cluster::start(3);
    cluster.await_well(0);
    cluster.kill(2);

    cluster.await_answer(0, "set a 1", "OK");
    let is_up = || Some(cluster.status(0)["nodes"][2]["is_up"].to_string());
    await_answer("node 3 is down", is_up, |is_up| is_up == "false");
    cluster
}

#[test]
#[ignore = "slow"]
fn removing_the_leader_changes_the_map_and_its_acceptors() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    cluster.await_answer(other, "set a 1", "OK");
    cluster.await_well(other);
    let status = || Some(cluster.admin(other, "status").1);
    await_answer("status", status, |text| text.contains(", acceptors 1,2,3\n"));

    assert_exit(cluster.admin(other, &format!("remove {}", leader + 1)), 2, "--force");
    assert_has(cluster.run(other, &format!("remove {} --force", leader + 1)), "is removed");
    let has_one_acceptor = |text: &str| {
        let acceptors = text.lines().find_map(|line| line.split_once(", acceptors "));
        acceptors.is_some_and(|(_, list)| list.len() == 1 && list != (leader + 1).to_string())
    };
    await_answer("status", status, has_one_acceptor);
    cluster.await_answer(other, "set a 2", "OK");
    assert!(!cluster.client(leader).ask("sentinel myid").is_empty());
}

#[test]
#[ignore = "slow"]
fn a_removal_that_costs_the_majority_or_the_last_spare_copy_needs_force() {
    let cluster = start_and_kill_one();
    let assert_refused = || {
        assert_exit(cluster.admin(0, "remove 2"), 2, "force");
        assert_eq!(cluster.status(0)["nodes"][1]["is_draining"], false);
    };

    assert_refused();
    cluster.run(0, "remove 3");
    cluster.await_well(0);
    assert_refused();

    cluster.run(0, "remove 2 --force");
    cluster.await_answer(0, "set a 2", "OK");
}

/// Regression: after a timeout the node kept no copy, and the status said that all was well.
#[test]
#[ignore = "slow"]
fn a_removal_that_times_out_is_shown_as_pending_and_can_be_cancelled() {
    let cluster = start_and_kill_one();
    let outcome = cluster.admin(0, "remove 2 --force --seconds 1 --user default");
    let text = assert_exit(outcome, 1, "pending");
    let flags = format!("--node 127.0.0.1:{} --user default", cluster.ports[0]);
    assert_has(text, &format!("cluster remove 2 --cancel {flags}"));
    await_true("the status", || cluster.admin(0, "status").1.contains("being removed"));

    cluster.run(0, "remove 2 --cancel");
    cluster.run(0, "remove 3");
    let status = cluster.await_summary(0, "All is well: 2 nodes");
    assert_eq!(status["groups"][0]["members"].as_array().unwrap().len(), 2);
    cluster.await_answer(1, "get a", "1");
}
