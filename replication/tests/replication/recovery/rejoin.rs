//! The rejoin rules: replicas that restart after losing synced data.

use crate::common;

use std::path::PathBuf;

use common::log_groups::log_groups;
use common::{Cluster, options, set};
use strandline_disk::simulated::Fault;
use strandline_replication::{Event, MemberRole, RecoveryStatus, ReplicaId, Role};

fn acknowledged(cluster: &mut Cluster, id: u64, command: &[u8]) {
    cluster.commit(id, &[command]);
}

#[test]
fn a_majority_of_the_initial_members_elects_the_first_leader() {
    let mut cluster = Cluster::new(3, 1);
    cluster.crash(3, true);
    cluster.elect();
    cluster.open(3).unwrap();
    cluster.converge();
}

#[test]
fn a_removed_node_is_not_elected_by_a_voter_that_has_lost_its_log() {
    common::grown::campaign_after_removal(1);
}

#[test]
fn a_node_that_still_acts_on_the_old_voters_is_not_elected_by_those_that_lost_data() {
    (1..=5).for_each(common::grown::campaign_with_old_voters);
}

/// The voter may have received entries from that disk after it voted, so its vote proves nothing
/// about them. The candidate has to ask again.
#[test]
fn a_disk_that_is_lost_during_an_election_does_not_make_it_unanimous() {
    let mut cluster = Cluster::new(3, 1);
    let first = cluster.elect();
    cluster.converge();
    let (candidate, voter) = (first % 3 + 1, (first + 1) % 3 + 1);
    cluster.crash(first, false);
    cluster.step(voter, Event::Lost(ReplicaId(first)));
    cluster.step(candidate, Event::Campaign);
    while cluster.status(candidate).role != Role::Candidate {
        assert!(!cluster.queue.is_empty(), "the pre-vote has failed");
        cluster.deliver_oldest();
    }
    let term = cluster.status(candidate).term;

    cluster.lose_log(voter);
    cluster.step(candidate, Event::DisksLost([ReplicaId(first)].into()));
    assert_eq!(cluster.elect(), candidate);
    assert!(cluster.status(candidate).term > term);
}

/// A voter helps to elect a second leader, is demoted, and loses its log. It must not help the
/// first leader, which resumes, to commit anything.
#[test]
fn a_demoted_voter_that_loses_its_log_keeps_its_promises() {
    for seed in 0..3 {
        let mut cluster = Cluster::new(3, seed);
        let first = cluster.elect();
        cluster.rounds(20);
        cluster.isolate(first);
        cluster.paused = first;
        cluster.until("another leader", |cluster| cluster.leader() != Some(first));
        let second = cluster.leader().unwrap();
        let demoted = 6 - first - second;
        acknowledged(&mut cluster, second, b"precious");
        cluster.add(options(4, &[], seed));
        cluster.change(vec![set(demoted, MemberRole::Learner), set(4, MemberRole::Voter)]);
        cluster.rounds(20);
        assert_eq!(cluster.status(demoted).role, Role::Learner);
        cluster.lose_log(demoted);
        cluster.heal();
        [second, 4].into_iter().for_each(|id| cluster.isolate(id));
        let token = cluster.propose(first, &[b"in its place"]);
        cluster.paused = 0;
        cluster.rounds(100);
        assert!(!cluster.acknowledged.contains(&token));
        cluster.heal();
        cluster.settle();
    }
}

#[test]
fn a_lost_log_catches_up_from_the_leader() {
    let mut cluster = Cluster::new(3, 2);
    let leader = cluster.elect();
    for at in 0..20_u32 {
        acknowledged(&mut cluster, leader, &at.to_le_bytes());
    }
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    cluster.lose_log(follower);
    acknowledged(&mut cluster, leader, b"meanwhile");
    cluster.await_recovery(follower);
    cluster.converge();
}

/// The follower's disk is rolled back without any sign of corruption. The leader's heartbeats
/// reveal the loss.
#[test]
fn a_silently_rolled_back_log_catches_up() {
    let mut cluster = Cluster::new(3, 4);
    let leader = cluster.elect();
    cluster.rounds(20);
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    cluster.crash(follower, true);
    let before = cluster.nodes[&follower].disk.fork(1);
    cluster.open(follower).unwrap();
    for at in 0..10_u32 {
        acknowledged(&mut cluster, leader, &at.to_le_bytes());
    }
    cluster.rounds(5);
    cluster.crash(follower, true);
    cluster.node(follower).disk = before;
    cluster.open(follower).unwrap();
    acknowledged(&mut cluster, leader, b"after");
    cluster.converge();
}

#[test]
fn a_leader_continues_when_both_followers_lose_their_logs() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(3, seed);
        let first = cluster.elect();
        acknowledged(&mut cluster, first, b"early");
        cluster.converge();
        cluster.crash(first, true);
        cluster.until("another leader", |cluster| cluster.leader().is_some());
        let leader = cluster.leader().unwrap();
        acknowledged(&mut cluster, leader, b"precious");
        for id in (1..=3).filter(|id| *id != leader) {
            cluster.lose_log(id);
        }
        acknowledged(&mut cluster, leader, b"uncommitted");
        cluster.converge();
        cluster.rounds(20);
        for id in 1..=3 {
            assert_eq!(
                cluster.replica(id).hard_state().recovery_status,
                RecoveryStatus::Normal,
                "replica {id}"
            );
        }
        assert!(cluster.history.values().any(|(_, command)| command == b"precious"));
    }
}

/// The file and offset of the last group in a replica's log.
fn last_group(cluster: &Cluster, id: u64) -> (PathBuf, u64) {
    let groups = log_groups(cluster, id).into_iter().filter(|group| group.has_entries);
    let last = groups.reduce(|last, group| if group.first > last.first { group } else { last });
    last.map(|group| (group.path, group.offset)).unwrap()
}

fn is_settled(cluster: &Cluster) -> bool {
    let at = |id| cluster.status(id);
    (1..=3)
        .all(|id| at(id).applied == at(1).last && at(id).recovery_status == RecoveryStatus::Normal)
}

/// A stopped cluster in which only the witness, replica 3, still has the end of the log.
fn end_on_the_witness(seed: u64) -> Cluster {
    let mut cluster = Cluster::with_a_witness(seed, 1 << 30);
    let leader = cluster.elect();
    for at in 0..5 + seed {
        acknowledged(&mut cluster, leader, &[u8::try_from(at).unwrap(); 100]);
    }
    cluster.until("all have it", is_settled);
    (1..=3).for_each(|id| cluster.crash(id, true));
    for id in [1, 2] {
        // Corrupt the group's entries and the marker after it.
        let (path, offset) = last_group(&cluster, id);
        for offset in [offset + 100, offset + 4096] {
            cluster.nodes[&id].disk.corrupt(&path, offset, &[0xff; 100]);
        }
    }
    cluster
}

/// Stops replica `gone`, and restarts `follower` without its last acknowledged entries.
fn without_a_tail(cluster: &mut Cluster, gone: u64, follower: u64) {
    cluster.crash(gone, true);
    cluster.crash(follower, true);
    let (path, offset) = last_group(cluster, follower);
    for offset in [offset + 100, offset + 4096] {
        cluster.nodes[&follower].disk.corrupt(&path, offset, &[0xff; 100]);
    }
    cluster.rounds(100);
    cluster.open(follower).unwrap();
    assert_eq!(
        cluster.replica(follower).hard_state().recovery_status,
        RecoveryStatus::RecoveringTail
    );
}

/// The former leader has everything that the follower can have lost, so the conditional vote counts
/// (rule 1).
#[test]
fn a_conditional_vote_elects_the_previous_leader() {
    let mut cluster = Cluster::new(3, 47);
    let leader = cluster.elect();
    acknowledged(&mut cluster, leader, b"kept");
    cluster.until("all have it", is_settled);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    without_a_tail(&mut cluster, others[0], others[1]);
    assert_eq!(cluster.elect(), leader);
    cluster.converge();
}

/// A leader of an earlier term lacks what the follower acknowledged to its successor.
#[test]
fn a_conditional_vote_does_not_elect_an_earlier_leader() {
    let mut cluster = Cluster::new(3, 48);
    let before = cluster.elect();
    cluster.until("all have recovered", is_settled);
    cluster.isolate(before);
    let is_another = |cluster: &Cluster| cluster.leader().is_some_and(|id| id != before);
    cluster.until("another leads", is_another);
    let leader = cluster.leader().unwrap();
    acknowledged(&mut cluster, leader, b"kept");
    let follower = 6 - before - leader;
    without_a_tail(&mut cluster, leader, follower);
    cluster.heal();
    cluster.rounds(300);
    assert!(cluster.leader().is_none(), "the candidate lacks an acknowledged entry");
    cluster.open(leader).unwrap();
    cluster.settle();
}

/// Both full voters have lost acknowledged entries. The witness has them, and grants no vote to a
/// shorter log.
#[test]
fn a_tail_that_only_the_witness_has_is_recovered() {
    for seed in 0..5 {
        let mut cluster = end_on_the_witness(seed);
        (1..=3).for_each(|id| cluster.open(id).unwrap());
        for id in [1, 2] {
            assert_eq!(
                cluster.replica(id).hard_state().recovery_status,
                RecoveryStatus::RecoveringTail
            );
        }
        cluster.elect();
        cluster.until("all have it again", is_settled);
        cluster.check_acknowledged();
    }
}

/// Only the leader and the witness have the last entry when the leader fails for good.
#[test]
fn a_witness_leads_to_replicate_entries_that_only_it_has() {
    for seed in 0..5 {
        let mut cluster = Cluster::with_a_witness(seed, 1 << 30);
        let leader = cluster.elect();
        let other = 3 - leader;
        for at in 0..5 + seed {
            acknowledged(&mut cluster, leader, &[u8::try_from(at).unwrap(); 100]);
        }
        cluster.until("all have it", is_settled);
        cluster.isolate(other);
        acknowledged(&mut cluster, leader, b"precious");
        cluster.crash(leader, false);
        cluster.heal();
        assert!(cluster.status(other).last < cluster.status(3).last);
        cluster.await_leader(other);
        assert_eq!(cluster.replica(other).hard_state().recovery_status, RecoveryStatus::Normal);
        cluster.check_acknowledged();
        let leader = cluster.elect();
        acknowledged(&mut cluster, leader, b"after");
    }
}

/// Raft restarts after fetching the tail and finds corruption that appeared since the replica was
/// opened. It must repair that before it campaigns.
#[test]
fn corruption_found_after_fetching_the_tail_is_repaired() {
    let mut cluster = end_on_the_witness(0);
    [1, 3].into_iter().for_each(|id| cluster.open(id).unwrap());
    let (path, _) = last_group(&cluster, 1);
    // Corrupt an entry after those that are applied on open.
    cluster.nodes[&1].disk.corrupt(&path, 5 * 4096 + 100, &[0xff; 100]);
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
        acknowledged(&mut cluster, leader, &[at; 100]);
    }
    cluster.until("all have it", is_settled);
    let node = cluster.node(1);
    node.disk.set_stepped(false);
    node.replica.as_ref().unwrap().db().flush().unwrap();
    cluster.crash(1, true);
    let (path, offset) = last_group(&cluster, 1);
    // Corrupt the group's entries and the markers after it.
    for offset in [offset + 100, offset + 4096, offset + 8192] {
        cluster.nodes[&1].disk.corrupt(&path, offset, &[0xff; 100]);
    }
    let corrupt = cluster.nodes[&1].disk.clone();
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
        assert_ne!(
            cluster.replica(1).hard_state().recovery_status,
            RecoveryStatus::Normal,
            "power cut at {at}"
        );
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
                (1..=3).for_each(|id| cluster.step(id, Event::Tick));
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
fn votes_for_an_earlier_run_do_not_count() {
    let mut cluster = Cluster::new(3, 46);
    let leader = cluster.elect();
    for _ in 0..5 {
        acknowledged(&mut cluster, leader, b"kept");
    }
    cluster.converge();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (candidate, other) = (others[0], others[1]);
    // There is no leader, and the two replicas that keep their disks cannot reach each other.
    cluster.reopen(leader, true);
    cluster.cut.extend([(leader, other), (other, leader)]);
    cluster.queue.clear();
    cluster.step(other, Event::Lost(ReplicaId(leader)));
    cluster.step(candidate, Event::Lost(ReplicaId(leader)));
    cluster.queue.clear();
    cluster.step(candidate, Event::Campaign);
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
