//! A replica keeps working while an apply task runs on another thread.

use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use strandline_replication::{Applied, Error, Event, MemberRole, RejectReason, ReplicaId, Role};

use crate::common::{BEFORE_APPLY, Cluster, options, set};

/// An apply task that is blocked inside the state machine, and so holds the store's apply lock.
struct BlockedTask {
    id: u64,
    resume: Sender<()>,
    thread: JoinHandle<Applied>,
}

impl BlockedTask {
    /// Commits a command and blocks node `id` while it applies it.
    fn start(cluster: &mut Cluster, id: u64) -> Self {
        cluster.converge();
        cluster.apply_hangs = id;
        cluster.propose(cluster.leader().unwrap(), &[b"slow"]);
        cluster.until("an apply task", |cluster| cluster.nodes[&id].task.is_some());
        let task = cluster.node(id).task.take().unwrap();
        let ((entered, has_entered), (resume, resumed)) = (channel(), channel());
        let thread = std::thread::spawn(move || {
            BEFORE_APPLY.set(Some(Box::new(move || {
                entered.send(()).unwrap();
                let waited = resumed.recv_timeout(Duration::from_secs(300));
                waited.expect("a step is blocked by the apply task");
            })));
            task.run()
        });
        has_entered.recv().unwrap();
        Self { id, resume, thread }
    }

    fn finish(self, cluster: &mut Cluster) {
        self.resume.send(()).unwrap();
        cluster.apply_hangs = 0;
        cluster.step(self.id, Event::Applied(self.thread.join().unwrap()));
    }
}

fn follower(cluster: &Cluster) -> u64 {
    cluster.leader().unwrap() % 3 + 1
}

#[test]
fn a_leader_keeps_leading_and_committing_while_it_applies() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    let task = BlockedTask::start(&mut cluster, leader);
    let before = cluster.status(leader);
    let token = cluster.propose(leader, &[b"next"]);
    cluster.read(leader);
    cluster.rounds(200);
    let status = cluster.status(leader);
    assert_eq!((status.role, status.term), (Role::Leader, before.term));
    assert_eq!((status.committed, status.applied), (status.last, before.applied));
    assert_eq!(cluster.reads_done, 0, "the read must wait for the committed entries");
    task.finish(&mut cluster);
    cluster.converge();
    assert!(cluster.acknowledged.contains(&token));
    assert_eq!(cluster.reads_done, 1);
}

#[test]
fn a_leader_rejects_proposals_when_apply_falls_too_far_behind() {
    let mut cluster = Cluster::new(3, 2);
    let leader = cluster.elect();
    let task = BlockedTask::start(&mut cluster, leader);
    let mut last = 0;
    for _ in 0..40 {
        last = cluster.propose(leader, &[&[7; 2000]]);
        cluster.rounds(2);
    }
    assert_eq!(cluster.refusal(leader, last), Some(RejectReason::Overloaded));
    task.finish(&mut cluster);
    cluster.converge();
}

#[test]
fn truncation_waits_for_the_running_task() {
    let mut cluster = Cluster::new(3, 3);
    let old = cluster.elect();
    let task = BlockedTask::start(&mut cluster, old);
    cluster.isolate(old);
    cluster.propose(old, &[b"lost"]);
    cluster.await_successor(old);
    cluster.heal();
    cluster.rounds(100);
    task.finish(&mut cluster);
    cluster.converge();
    assert!(cluster.executions(old, b"lost").is_empty());
}

#[test]
fn a_snapshot_is_installed_after_the_running_task() {
    let mut cluster = Cluster::of(&[1, 2, 3], 4, |options| options.retention_bytes_max = 64 << 10);
    let leader = cluster.elect();
    let behind = follower(&cluster);
    let task = BlockedTask::start(&mut cluster, behind);
    cluster.isolate(behind);
    let last = cluster.status(behind).last;
    while cluster.status(leader).first.0 <= last.0 + 1 {
        let key = [&cluster.token.to_le_bytes()[..], &[7; 2000]].concat();
        cluster.propose(leader, &[&key]);
        cluster.round();
    }
    cluster.heal();
    cluster.until("the snapshot has arrived", |cluster| {
        let receiving = cluster.status(behind).receiving;
        receiving.is_some_and(|transfer| transfer.files == transfer.files_total)
    });
    cluster.rounds(100);
    assert_eq!(cluster.status(behind).last, last);
    task.finish(&mut cluster);
    cluster.converge();
}

/// A new member needs a snapshot that lists it, so the leader requests a flush.
#[test]
fn a_leader_serves_a_new_member_while_it_applies() {
    let mut cluster = Cluster::of(&[1, 2, 3], 5, |options| options.retention_bytes_max = 64 << 10);
    let leader = cluster.elect();
    while cluster.status(leader).first.0 == 1 {
        let key = [&cluster.token.to_le_bytes()[..], &[7; 2000]].concat();
        cluster.propose(leader, &[&key]);
        cluster.round();
    }
    cluster.change(vec![set(4, MemberRole::Learner)]);
    cluster.until("the change is complete", |cluster| {
        let status = cluster.status(leader);
        status.membership.contains(ReplicaId(4)) && !status.is_changing
    });
    let task = BlockedTask::start(&mut cluster, leader);
    cluster.add(options(4, &[], 5));
    cluster.rounds(100);
    assert_eq!(cluster.leader(), Some(leader));
    task.finish(&mut cluster);
    cluster.converge();
}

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
    let leader = cluster.elect();
    let id = follower(&cluster);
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
