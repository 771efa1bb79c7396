//! A follower with a replaced disk hears from both a deposed leader and the current one.

use crate::common;

use common::Cluster;
use strandline_replication::{Event, RecoveryStatus, Term};
use strandline_wal::disk::simulated::Fault;

/// The roles in the scenario.
struct Roles {
    /// The deposed leader, which still believes that it leads.
    first: u64,
    /// The current leader.
    second: u64,
    /// The follower that acknowledged the current leader's entry and then lost its disk.
    replaced: u64,
}

/// A cluster in which the replaced follower reaches only the deposed leader, whose clock is
/// stopped.
fn partitioned(count: u64, seed: u64) -> (Cluster, Roles) {
    let mut cluster = Cluster::new(count, seed);
    let first = cluster.elect();
    cluster.rounds(20);
    let second = cluster.pause_leader();
    let token = cluster.propose(second, &[b"precious"]);
    cluster.until("acknowledged", |cluster| cluster.acknowledged.contains(&token));
    cluster.rounds(10);
    let replaced = (1..=count).find(|id| ![first, second].contains(id)).unwrap();
    cluster.heal();
    for other in (1..=count).filter(|id| ![first, replaced].contains(id)) {
        for id in [first, replaced] {
            cluster.cut.extend([(id, other), (other, id)]);
        }
    }
    cluster.replace_disk(replaced);
    cluster.queue.clear();
    (cluster, Roles { first, second, replaced })
}

/// Heals the cluster and checks that only the acknowledged entry survives.
fn check(cluster: &mut Cluster) {
    cluster.heal();
    cluster.paused = 0;
    cluster.elect();
    cluster.converge();
    let has = |wanted: &[u8]| cluster.history.values().any(|(_, command)| command == wanted);
    assert!(has(b"precious") && !has(b"never"));
}

/// The follower appends the deposed leader's entries up to its old match index. The current
/// leader's heartbeats must not make it apply them.
#[test]
fn a_match_index_from_before_the_loss_commits_nothing() {
    for seed in 0..10 {
        let (mut cluster, Roles { first, replaced, .. }) = partitioned(5, seed);
        for _ in 0..3 {
            cluster.propose(first, &[b"never"]);
        }
        cluster.wake_slowly(first);
        assert!(cluster.replica(replaced).status().last >= cluster.replica(first).status().last);
        cluster.heal();
        cluster.isolate(first);
        cluster.rounds(20);
        // The current leader must also find out what the follower really has.
        cluster.until("recovery has finished", |cluster| {
            cluster.replica(replaced).hard_state().recovery_status == RecoveryStatus::Normal
        });
        check(&mut cluster);
    }
}

/// The follower learns the current term while it is still syncing the deposed leader's entry.
#[test]
fn entries_appended_while_recovering_all_are_not_acknowledged_later() {
    for seed in 0..10 {
        let (mut cluster, Roles { first, second, replaced }) = partitioned(3, seed);
        cluster.propose(first, &[b"never"]);
        cluster.hangs = replaced;
        cluster.wake_slowly(first);
        cluster.heal();
        cluster.cut.extend([(first, second), (second, first)]);
        cluster.until("both leaders have answered", |cluster| {
            cluster.replica(replaced).hard_state().recovery_status == RecoveryStatus::RecoveringTail
        });
        cluster.hangs = 0;
        cluster.rounds(5);
        check(&mut cluster);
    }
}

/// Wherever the power fails, a replica that is `RecoveringTail` has also saved the bound on its
/// terms.
#[test]
fn the_term_bound_is_saved_together_with_the_status() {
    for at in 1.. {
        let (mut cluster, Roles { second, replaced, .. }) = partitioned(3, 1);
        let term: Term = cluster.replica(second).hard_state().term;
        cluster.heal();
        let disk = cluster.nodes[&replaced].disk.clone();
        disk.fail_at(disk.operations() + at, Fault::PowerCut);
        // Only the follower ticks, so the leaders send nothing but answers.
        for _ in 0..5 {
            cluster.step(replaced, Event::Tick);
            for _ in 0..3 {
                cluster.deliver();
                cluster.turn_disks();
            }
        }
        disk.clear_faults();
        if cluster.nodes[&replaced].stopped.is_none() {
            assert_eq!(
                cluster.replica(replaced).hard_state().recovery_status,
                RecoveryStatus::RecoveringTail
            );
            assert!(at > 1, "no power cut");
            return;
        }
        cluster.node(replaced).replica = None;
        disk.restart();
        cluster.open(replaced).unwrap();
        let hard = cluster.replica(replaced).hard_state();
        assert!(
            hard.recovery_status == RecoveryStatus::RecoveringAll || hard.term >= term,
            "cut at {at}: {hard:?}"
        );
    }
}
