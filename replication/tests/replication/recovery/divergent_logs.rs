//! A leader wakes, others have another one since, and a follower that has lost what it had from that one hears both.
#![allow(clippy::unwrap_used)]

use crate::common;

use common::Cluster;
use strandline_replication::{Event, RecoveryStatus, Term};
use strandline_wal::disk::simulated::Fault;

/// Who took part.
struct Parts {
    /// Leads the first term still, as it believes.
    first: u64,
    /// Leads the later one.
    second: u64,
    /// Has acknowledged what the second wrote, and has an empty disk now.
    replaced: u64,
}

/// A cluster in which the replaced one hears nobody but the first leader, whose clock stands still.
fn parted(count: u64, seed: u64) -> (Cluster, Parts) {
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
    (cluster, Parts { first, second, replaced })
}

/// The group goes on, with what was acknowledged and without what was not.
fn check(cluster: &mut Cluster) {
    cluster.heal();
    cluster.paused = 0;
    cluster.elect();
    cluster.converge();
    let has = |wanted: &[u8]| cluster.history.values().any(|(_, command)| command == wanted);
    assert!(has(b"precious") && !has(b"never"));
}

/// The replaced one takes the first's entries, as far as the second had got with it before. The second went on telling it
/// that so much was committed, and it applied what never was.
#[test]
fn a_leader_does_not_speak_for_a_log_that_was_lost() {
    for seed in 0..10 {
        let (mut cluster, Parts { first, replaced, .. }) = parted(5, seed);
        for _ in 0..3 {
            cluster.propose(first, &[b"never"]);
        }
        cluster.wake_slowly(first);
        assert!(cluster.replica(replaced).status().last >= cluster.replica(first).status().last);
        cluster.heal();
        cluster.isolate(first);
        cluster.rounds(20);
        // It is not stuck either: the second finds out what it has.
        cluster.until("it is sure again", |cluster| {
            cluster.replica(replaced).hard_state().recovery_status == RecoveryStatus::Normal
        });
        check(&mut cluster);
    }
}

/// The first's entry is being written by the replaced one while that hears of the second's term. Nothing may be
/// acknowledged that was taken before, although it knows now what it has promised.
#[test]
fn what_was_taken_in_doubt_of_everything_is_not_acknowledged_later() {
    for seed in 0..10 {
        let (mut cluster, Parts { first, second, replaced }) = parted(3, seed);
        cluster.propose(first, &[b"never"]);
        cluster.hangs = replaced;
        cluster.wake_slowly(first);
        cluster.heal();
        cluster.cut.extend([(first, second), (second, first)]);
        cluster.until("it has heard both", |cluster| {
            cluster.replica(replaced).hard_state().recovery_status == RecoveryStatus::RecoveringTail
        });
        cluster.hangs = 0;
        cluster.rounds(5);
        check(&mut cluster);
    }
}

/// Whenever the power fails: who knows that it may have lost no more than its tail knows the term, too, up to which it may
/// have promised something.
#[test]
fn the_term_is_kept_with_the_lesser_doubt() {
    for at in 1.. {
        let (mut cluster, Parts { second, replaced, .. }) = parted(3, 1);
        let term: Term = cluster.replica(second).hard_state().term;
        cluster.heal();
        let disk = cluster.nodes[&replaced].disk.clone();
        disk.fail_at(disk.operations() + at, Fault::PowerCut);
        // Nobody says anything but what it is asked.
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
