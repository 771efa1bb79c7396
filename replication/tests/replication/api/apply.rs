//! Apply tasks that a driver drops or reports late.
//!
//! A replica hands committed entries to its driver as an *apply task*, and expects the result back.
//! Setting `apply_hangs` to a node's id makes the harness keep that node's task without running it.
//! 0 means no node.

use strandline_replication::{Error, Event};

use crate::common::Cluster;

#[test]
fn a_dropped_task_stops_the_replica() {
    let mut cluster = Cluster::new(3, 6);
    let leader = cluster.elect();
    cluster.apply_hangs = leader;
    cluster.propose(leader, &[b"one"]);
    cluster.until("an apply task", |cluster| cluster.nodes[&leader].task.is_some());
    cluster.node(leader).task = None;
    cluster.step(leader, Event::Tick);
    assert!(matches!(cluster.nodes[&leader].stopped, Some(Error::Stopped { .. })));
}

#[test]
fn a_result_from_before_a_restart_is_ignored() {
    let mut cluster = Cluster::new(3, 7);
    let (leader, id) = cluster.elect_with_follower();
    cluster.apply_hangs = id;
    cluster.propose(leader, &[b"one"]);
    cluster.until("an apply task", |cluster| cluster.nodes[&id].task.is_some());
    let stale = cluster.node(id).task.take().unwrap().run();
    cluster.reopen(id, false);
    cluster.until("another task", |cluster| cluster.nodes[&id].task.is_some());
    cluster.step(id, Event::Applied(stale));
    // The harness fails if a second task is issued while the first is in flight.
    cluster.rounds(5);
    cluster.apply_hangs = 0;
    cluster.converge();
}

/// Regression: the thread that sends heartbeats read the entries back from the WAL's file.
#[test]
fn a_task_on_a_thread_that_keeps_time_leaves_the_entries_that_are_only_on_disk() {
    let mut cluster = Cluster::new(3, 8);
    let (leader, id) = cluster.elect_with_follower();
    cluster.commit(leader, &[b"one"]);
    cluster.converge();
    cluster.apply_hangs = id;
    cluster.reopen(id, false);
    cluster.until("an apply task", |cluster| cluster.nodes[&id].task.is_some());

    let task = cluster.node(id).task.take().unwrap();
    assert_eq!(task.unapplied_len(), None);
    let keeps_time = strandline_disk::blocking::forbid();
    let result = task.run();
    drop(keeps_time);

    cluster.step(id, Event::Applied(result));
    cluster.apply_hangs = 0;
    cluster.converge();
}
