//! The rejoin rules: replicas that restart after losing synced data.
//!
//! Such a replica is *recovering*. It may have forgotten entries that it has acknowledged, so its
//! vote normally counts only if all voters agree. The rules are in the replication crate's `rejoin`
//! module. An *incarnation* lasts from one start of a replica to the next.
//!
//! A *round* ticks every node once and advances the network and the disks. In `crash` and `reopen`,
//! `true` cuts the power and `false` kills only the process.

use strandline_disk::simulated::Fault;
use strandline_replication::{Event, RecoveryStatus, ReplicaId, Role};

use crate::common;
use crate::common::{Cluster, corrupt_log};

/// The follower's disk is rolled back without any sign of corruption. The leader's heartbeats
/// reveal the loss.
#[test]
fn a_silently_rolled_back_log_catches_up() {
    let mut cluster = Cluster::new(3, 4);
    let leader = cluster.elect();
    cluster.rounds(20);
    let follower = cluster.follower();
    cluster.crash(follower, true);
    let before = cluster.disk(follower).fork(1);
    cluster.open(follower).unwrap();
    for at in 0..10_u32 {
        cluster.commit(leader, &[&at.to_le_bytes()]);
    }
    cluster.rounds(5);
    cluster.crash(follower, true);
    cluster.node(follower).disk = before;
    cluster.open(follower).unwrap();
    cluster.commit(leader, &[b"after"]);
    cluster.converge();
}

/// Commits entries, and lets the log save its watermark, the file that later proves that synced
/// writes are missing. The last segment holds all of them.
fn commit_and_rest(cluster: &mut Cluster, leader: u64) {
    for id in cluster.ids() {
        if let Some(replica) = &cluster.nodes[&id].replica {
            replica.engine().log().seal().unwrap();
        }
    }
    for at in 0..3 {
        cluster.commit(leader, &[&[at; 100]]);
    }
    cluster.rounds(20);
}

#[test]
fn a_lagging_peer_gets_a_quorum_after_a_power_cut_but_not_after_lost_writes() {
    for lost_writes in [0, 3] {
        let mut cluster = Cluster::new(3, 5);
        let leader = cluster.elect();
        let [damaged, lagging] = cluster.others(leader)[..] else { unreachable!() };
        cluster.until("all have the first entry", is_settled);
        cluster.crash(lagging, true);
        commit_and_rest(&mut cluster, leader);
        cluster.cut_power([leader, damaged]);
        cluster.disk(damaged).lose_durable_writes(lost_writes);

        cluster.open(damaged).unwrap();
        // A second restart must not make the replica forget that it has lost writes.
        cluster.reopen(damaged, true);
        cluster.open(lagging).unwrap();
        cluster.rounds(500);
        // After lost writes, only the old leader has all committed entries, so these two must wait.
        assert_eq!(cluster.leader().is_some(), lost_writes == 0);

        cluster.open(leader).unwrap();
        cluster.elect();
        cluster.until("all have everything", is_settled);
        cluster.check_acknowledged();
    }
}

#[test]
fn a_sole_voter_does_not_continue_after_lost_writes() {
    for is_only_replica in [true, false] {
        let mut cluster = Cluster::of(&[1], 6, |options| options.is_only_replica = is_only_replica);
        cluster.elect();
        commit_and_rest(&mut cluster, 1);
        cluster.crash(1, true);
        cluster.disk(1).lose_durable_writes(3);

        // The first attempt must not remove the evidence.
        for _ in 0..2 {
            if is_only_replica {
                let error = cluster.open(1).unwrap_err().to_string();
                assert!(
                    error.contains("lost synced writes") && error.contains("repair"),
                    "{error}"
                );
            } else {
                cluster.open(1).unwrap();
                cluster.rounds(100);
                assert_eq!(cluster.leader(), None);
                cluster.crash(1, true);
            }
        }
    }
}

fn is_settled(cluster: &Cluster) -> bool {
    let at = |id| cluster.status(id);
    (1..=3)
        .all(|id| at(id).applied == at(1).last && at(id).recovery_status == RecoveryStatus::Normal)
}

/// Raft restarts after fetching the tail and finds corruption that appeared since the replica was
/// opened. It must repair that before it campaigns.
#[test]
fn corruption_found_after_fetching_the_tail_is_repaired() {
    // Only the witness, replica 3, keeps the end of the log.
    let mut cluster = Cluster::with_a_witness(0, 1 << 30);
    let leader = cluster.elect();
    for at in 0..5 {
        cluster.commit(leader, &[&[at; 100]]);
    }
    cluster.until("all have it", is_settled);
    cluster.cut_power(1..=3);
    for id in [1, 2] {
        corrupt_log::tail(&cluster, id, 1);
    }

    for id in [1, 3] {
        cluster.open(id).unwrap();
    }
    let path = corrupt_log::groups(&cluster, 1).pop().unwrap().path;
    // Corrupt an entry after those that are applied on open.
    cluster.disk(1).corrupt(&path, 5 * 4096 + 100, &[0xff; 100]);
    cluster.until("repaired", |cluster| cluster.status(1).repaired > 0);
    cluster.await_valid_log(1);
    cluster.open(2).unwrap();
    cluster.elect();
    cluster.until("all have it again", is_settled);
    cluster.check_acknowledged();
}

/// The log is cut short before the flushed index, so opening resets it. That removes the evidence
/// of the loss, so the recovery status must be saved first.
#[test]
fn the_recovery_status_is_saved_before_the_log_is_reset() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    for at in 0..5 {
        cluster.commit(leader, &[&[at; 100]]);
    }
    cluster.until("all have it", is_settled);
    let node = cluster.node(1);
    node.disk.set_stepped(false);
    node.replica.as_ref().unwrap().engine().flush().unwrap();
    cluster.crash(1, true);
    corrupt_log::tail(&cluster, 1, 2);
    let corrupt = cluster.disk(1).clone();
    // Cut the power at each disk operation of the opening in turn, until an opening completes.
    for at in 1.. {
        let disk = corrupt.fork(at);
        disk.fail_at(disk.operations() + at, Fault::PowerCut);
        cluster.node(1).disk = disk.clone();
        let is_cut = cluster.open(1).is_err();
        disk.clear_faults();
        if is_cut {
            disk.restart();
            cluster.open(1).unwrap();
        }
        assert_ne!(cluster.status(1).recovery_status, RecoveryStatus::Normal, "power cut at {at}");
        cluster.crash(1, false);
        if !is_cut {
            return;
        }
    }
}

/// A new leader loses its log before any follower hears from it.
#[test]
fn no_replica_leads_a_term_twice() {
    for seed in (0..30).step_by(common::stride()) {
        let mut cluster = Cluster::new(3, seed);
        while cluster.leader().is_none() {
            if cluster.queue.is_empty() {
                for id in 1..=3 {
                    cluster.step(id, Event::Tick);
                }
            }
            cluster.deliver_one();
            cluster.turn_disks();
        }
        let leader = cluster.leader().unwrap();
        let term = cluster.status(leader).term;
        cluster.queue.clear();
        cluster.lose_log(leader);
        let next = cluster.elect();
        assert!(cluster.status(next).term > term, "seed {seed}");
        cluster.converge();
    }
}

/// Votes requested before the log was lost were granted for a log that no longer exists.
#[test]
fn votes_for_an_earlier_incarnation_do_not_count() {
    let mut cluster = Cluster::new(3, 46);
    let leader = cluster.elect();
    for _ in 0..5 {
        cluster.commit(leader, &[b"kept"]);
    }
    cluster.converge();
    let others = cluster.others(leader);
    let (candidate, other) = (others[0], others[1]);
    // There is no leader, and the two replicas that keep their disks cannot reach each other.
    cluster.reopen(leader, true);
    cluster.cut.extend([(leader, other), (other, leader)]);
    cluster.queue.clear();
    cluster.step(other, Event::Lost(ReplicaId(leader)));
    cluster.step(candidate, Event::Lost(ReplicaId(leader)));
    cluster.queue.clear();
    cluster.step(candidate, Event::Campaign);
    // Keep the pre-vote requests in `before`, and the real ones in `real`. Both describe the whole
    // log.
    let before: Vec<_> = cluster.queue.iter().cloned().collect();
    while cluster.status(candidate).role != Role::Candidate {
        cluster.deliver_one();
    }
    let real: Vec<_> = cluster.queue.drain(..).collect();
    cluster.lose_log(candidate);
    // Replace its new vote requests with the old ones.
    let mut was_candidate = false;
    for _ in 0..2000 {
        let is_candidate = cluster.status(candidate).role == Role::Candidate;
        if is_candidate && !was_candidate {
            cluster.queue = real.iter().cloned().collect();
        } else if cluster.queue.is_empty() {
            cluster.step(candidate, Event::Tick);
            cluster.queue.extend(before.iter().cloned());
        }
        was_candidate = is_candidate;
        cluster.deliver_one();
        cluster.turn_disks();
        assert_ne!(cluster.status(candidate).role, Role::Leader);
    }
    cluster.heal();
    cluster.settle();
}
