//! Replicas that come back with less than they promised.
#![allow(clippy::unwrap_used)]

use crate::common;

use std::path::PathBuf;

use common::log_groups::log_groups;
use common::{Cluster, options, set, voters};
use strandline_replication::{
    Event, MemberRole, MembershipChange, Options, RecoveryStatus, ReplicaId, Role,
};
use strandline_wal::disk::simulated::Fault;
use strandline_wal::disk::simulated::Random;

fn acknowledged(cluster: &mut Cluster, id: u64, command: &[u8]) {
    let token = cluster.propose(id, &[command]);
    cluster.until("acknowledged", |cluster| cluster.acknowledged.contains(&token));
}

#[test]
fn founders_elect_their_first_leader_together() {
    let mut cluster = Cluster::new(3, 1);
    cluster.crash(3, true);
    cluster.rounds(100);
    assert!(cluster.leader().is_none(), "two of three new replicas cannot know that they are new");
    cluster.open(3).unwrap();
    cluster.elect();
    cluster.rounds(20);
    for id in 1..=3 {
        assert_eq!(
            cluster.replica(id).hard_state().recovery_status,
            RecoveryStatus::Normal,
            "replica {id}"
        );
    }
}

/// The entry is on the leader and on one follower. The follower's disk is replaced, the leader is away:
/// the third, which lacks the entry, must not be elected by the follower that has forgotten it.
#[test]
fn an_empty_disk_does_not_vote_under_its_old_identity() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(3, seed);
        let leader = cluster.elect();
        cluster.rounds(20);
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        cluster.isolate(others[1]);
        acknowledged(&mut cluster, leader, b"precious");
        cluster.heal();
        cluster.isolate(leader);
        cluster.replace_disk(others[0]);
        cluster.rounds(200);
        let leads = |id: u64| cluster.replica(id).status().role == Role::Leader;
        assert!(!leads(others[0]) && !leads(others[1]), "seed {seed}");
        cluster.heal();
        cluster.elect();
        cluster.converge();
        cluster.rounds(20);
        assert_eq!(cluster.replica(others[0]).hard_state().recovery_status, RecoveryStatus::Normal);
        assert!(cluster.history.values().any(|(_, command)| command == b"precious"));
    }
}

/// All have elected the leader, which is paused; the others elect another one, and go on. One of the two loses its disk and
/// the other is away when the first wakes, and believes that it leads. It told the replaced one that all had elected it, as
/// if that one's vote could not be of an earlier disk: so the two acknowledged entries in place of others. Found by
/// the cluster simulator, profile `corruption`, seed 44015298.
#[test]
fn who_was_elected_by_all_before_the_disk_was_replaced_proves_nothing() {
    for seed in 0..10 {
        let mut cluster = common::stale_leader::leader_meets_replaced_disk(seed);
        cluster.converge();
        assert!(
            cluster.history.values().any(|(_, command)| command == common::stale_leader::PRECIOUS)
        );
    }
}

/// A leader is paused; the others put a learner in its place, and acknowledge an entry with that one's help. It loses its
/// disk, and meets the leader that wakes, for whom it is a learner: what it is told there says nothing of what it has
/// promised as a voter.
#[test]
fn a_leader_of_long_ago_does_not_know_who_votes() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(3, seed);
        let first = cluster.elect();
        cluster.rounds(20);
        cluster.add(options(4, &[], seed));
        cluster.change(vec![set(4, MemberRole::Learner)]);
        cluster.until("the learner is sure", |cluster| {
            cluster.replica(4).hard_state().recovery_status == RecoveryStatus::Normal
        });
        cluster.converge();
        let second = cluster.pause_leader();
        let third = (1..=3).find(|id| ![first, second].contains(id)).unwrap();
        let remove = MembershipChange::Remove(ReplicaId(first));
        cluster.change(vec![set(4, MemberRole::Voter), remove]);
        let is_voter = |cluster: &Cluster, id| {
            let membership = cluster.replica(id).status().membership;
            membership.outgoing.is_empty() && membership.voters().contains(&ReplicaId(4))
        };
        cluster.until("it votes", |cluster| {
            [second, third, 4].iter().all(|id| is_voter(cluster, *id))
        });
        cluster.isolate(third);
        acknowledged(&mut cluster, second, b"precious");
        cluster.crash(second, true);
        cluster.queue.clear();
        cluster.replace_disk(4);
        // The first and the fourth hear each other.
        cluster.heal();
        cluster.isolate(third);
        cluster.propose(first, &[b"long ago"]);
        cluster.wake_slowly(first);
        // The third and the fourth.
        cluster.heal();
        cluster.isolate(first);
        cluster.rounds(200);
        cluster.open(second).unwrap();
        cluster.rounds(200);
        cluster.check_acknowledged();
        assert!(cluster.history.values().any(|(_, command)| command == b"precious"), "{seed}");
        for id in [second, third, 4] {
            cluster.note(id);
        }
    }
}

#[test]
fn a_replaced_disk_is_filled_by_the_leader() {
    let mut cluster = Cluster::new(3, 2);
    let leader = cluster.elect();
    for at in 0..20_u32 {
        acknowledged(&mut cluster, leader, &at.to_le_bytes());
    }
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    cluster.replace_disk(follower);
    acknowledged(&mut cluster, leader, b"meanwhile");
    cluster.until("it is sure again", |cluster| {
        cluster.replica(follower).hard_state().recovery_status == RecoveryStatus::Normal
    });
    cluster.converge();
}

/// The newest slot of the hard state has gone bad: the vote in it is forgotten.
#[test]
fn a_corrupt_hard_state_raises_doubt_until_the_group_has_answered() {
    let mut cluster = Cluster::new(3, 3);
    let leader = cluster.elect();
    cluster.rounds(20);
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    cluster.crash(follower, true);
    let path = std::path::Path::new(common::DIR).join("groups/1/hard-state");
    cluster.nodes[&follower].disk.flip_bit(&path, 8 * 33);
    cluster.open(follower).unwrap();
    assert_eq!(
        cluster.replica(follower).hard_state().recovery_status,
        RecoveryStatus::RecoveringAll
    );
    acknowledged(&mut cluster, leader, b"meanwhile");
    cluster.until("it is sure again", |cluster| {
        cluster.replica(follower).hard_state().recovery_status == RecoveryStatus::Normal
    });
    cluster.converge();
}

/// A follower that loses acknowledged entries without noticing is told of them, and gets them again.
#[test]
fn a_log_that_lost_its_end_is_filled_again() {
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

/// The leader was elected by two; then both others lose their disks. Nobody can vouch for what they have promised, so
/// they acknowledge nothing, and hear the leader all the same: it led in vain for ever. It has itself elected by
/// all. Found by the cluster simulator, profile `corruption`, seed 31065959.
#[test]
fn who_leads_in_vain_is_elected_by_all() {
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
            cluster.replace_disk(id);
        }
        acknowledged(&mut cluster, leader, b"in vain");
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

/// Both others lose their disks, and filling them takes long. Elected by all, the leader does not give up again.
#[test]
fn who_was_elected_by_all_leads_on_while_it_fills_the_others() {
    let mut cluster = Cluster::empty(3);
    for id in 1..=3 {
        let mut options = options(id, &voters(&[1, 2, 3]), 3);
        // A table is a part, and one part goes at each tick.
        options.db.engine.table_size = 1 << 10;
        let slow = Options { retention_bytes_max: 1, snapshot_bytes_per_tick: 6 << 10, ..options };
        cluster.add(slow);
    }
    let first = cluster.elect();
    cluster.crash(first, true);
    cluster.until("another leader", |cluster| cluster.leader().is_some());
    let leader = cluster.leader().unwrap();
    while cluster.replica(leader).status().first.0 < 200 {
        // Nothing that could be compressed.
        let mut value = [0; 1000];
        Random::new(cluster.token).fill(&mut value);
        acknowledged(&mut cluster, leader, &value);
    }
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.replace_disk(id);
    }
    cluster.propose(leader, &[b"in vain"]);
    cluster.rounds(100);
    let before = cluster.replica(leader).status();
    assert!(before.role == Role::Leader && before.committed < before.last, "{before:?}");
    cluster.rounds(100);
    let status = cluster.replica(leader).status();
    assert!(status.role == Role::Leader && status.committed < status.last, "{status:?}");
    assert_eq!(status.term, before.term);
    cluster.converge();
}

/// Where the last group of a replica's log stands.
fn last_group(cluster: &Cluster, id: u64) -> (PathBuf, u64) {
    let groups = log_groups(cluster, id).into_iter().filter(|group| group.has_entries);
    let last = groups.reduce(|last, group| if group.first > last.first { group } else { last });
    last.map(|group| (group.path, group.offset)).unwrap()
}

fn is_settled(cluster: &Cluster) -> bool {
    let at = |id| cluster.replica(id).status();
    (1..=3)
        .all(|id| at(id).applied == at(1).last && at(id).recovery_status == RecoveryStatus::Normal)
}

/// Three that are down, of which only the witness, 3, has the end of the log.
fn end_on_the_witness(seed: u64) -> Cluster {
    let mut cluster = Cluster::with_a_witness(seed, 1 << 30);
    let leader = cluster.elect();
    for at in 0..5 + seed {
        acknowledged(&mut cluster, leader, &[u8::try_from(at).unwrap(); 100]);
    }
    cluster.until("all have it", is_settled);
    (1..=3).for_each(|id| cluster.crash(id, true));
    for id in [1, 2] {
        // What it holds, and the marker behind it.
        let (path, offset) = last_group(&cluster, id);
        for offset in [offset + 100, offset + 4096] {
            cluster.nodes[&id].disk.corrupt(&path, offset, &[0xff; 100]);
        }
    }
    cluster
}

/// A cluster of which one is gone, and another, a follower that had acknowledged more, has lost the end of its log.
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

/// One of three was gone, and a follower lost power: nobody was elected, though two were there with their disks, and the one that
/// had led lacked nothing. Found by reading.
#[test]
fn who_led_is_elected_by_a_follower_without_its_tail() {
    let mut cluster = Cluster::new(3, 47);
    let leader = cluster.elect();
    acknowledged(&mut cluster, leader, b"kept");
    cluster.until("all have it", is_settled);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    without_a_tail(&mut cluster, others[0], others[1]);
    assert_eq!(cluster.elect(), leader);
    cluster.converge();
    cluster.check_acknowledged();
}

/// But not who led before another did, and lacks what that one and the follower had.
#[test]
fn who_led_before_is_not_elected_by_a_follower_without_its_tail() {
    let mut cluster = Cluster::new(3, 48);
    let before = cluster.elect();
    cluster.until("all are sure", is_settled);
    cluster.isolate(before);
    let is_another = |cluster: &Cluster| cluster.leader().is_some_and(|id| id != before);
    cluster.until("another leads", is_another);
    let leader = cluster.leader().unwrap();
    acknowledged(&mut cluster, leader, b"kept");
    let follower = 6 - before - leader;
    without_a_tail(&mut cluster, leader, follower);
    cluster.heal();
    cluster.rounds(300);
    assert!(cluster.leader().is_none(), "it has forgotten what was acknowledged");
    cluster.open(leader).unwrap();
    cluster.elect();
    cluster.converge();
    cluster.check_acknowledged();
}

/// Both that hold data have lost the end of their logs, which they had acknowledged, and the witness has it. Nobody
/// was elected, ever: it stands for no election, and votes for none whose log ends before its own. Found by the cluster
/// simulator, profile `default`, seed 33019488, with a learner in place of the witness.
#[test]
fn the_end_that_only_a_witness_has_is_taken_from_it() {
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

/// The leader and the witness have what was acknowledged last, and the other voter, whose log is whole, does not yet. The
/// leader goes for good. Nobody was elected, ever: the witness has to lead, for as long as it takes to hand the end on.
#[test]
fn a_witness_leads_to_hand_on_what_it_alone_has() {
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
        assert!(cluster.replica(other).status().last < cluster.replica(3).status().last);
        cluster.until("the other leads", |cluster| cluster.leader() == Some(other));
        assert_eq!(cluster.replica(other).hard_state().recovery_status, RecoveryStatus::Normal);
        cluster.check_acknowledged();
        let leader = cluster.elect();
        acknowledged(&mut cluster, leader, b"and on it goes");
    }
}

/// The log is read anew with the end that was taken, and a part of it has been corrupt since the replica was opened.
/// It went on as if its log were whole, stood for election, and ended with a panic when it led. It is wounded, as one that
/// finds this when it is opened, until that is repaired. Found by the cluster simulator, profile `corruption`, seed 78010781.
#[test]
fn who_finds_corruption_when_it_takes_an_end_is_wounded() {
    let mut cluster = end_on_the_witness(0);
    [1, 3].into_iter().for_each(|id| cluster.open(id).unwrap());
    let (path, _) = last_group(&cluster, 1);
    // Behind what it applies at once.
    cluster.nodes[&1].disk.corrupt(&path, 5 * 4096 + 100, &[0xff; 100]);
    cluster.until("repaired", |cluster| cluster.replica(1).status().repaired > 0);
    cluster.until("whole", |cluster| !cluster.replica(1).status().is_log_corrupt);
    cluster.open(2).unwrap();
    cluster.elect();
    cluster.until("all have it again", is_settled);
    cluster.check_acknowledged();
}

/// The state is flushed, and of the log the end is lost, with what may have been acknowledged behind the state: the log begins
/// anew behind it. That voids what tells of the loss, so the doubt is noted first, whenever the power fails.
#[test]
fn the_doubt_is_noted_before_the_log_begins_anew() {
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
    // What it holds, and the markers behind it.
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

/// A leader lost its disk before anybody had heard it lead. Its voters voted for it again in the same term, and it led that term
/// twice: what it had sent before passed for what it sent now. Found by the cluster simulator, profile `members`, seed 40307.
#[test]
fn nobody_leads_a_term_twice() {
    for seed in 0..30 {
        let mut cluster = Cluster::new(3, seed);
        while cluster.leader().is_none() {
            if cluster.queue.is_empty() {
                (1..=3).for_each(|id| cluster.step(id, Event::Tick));
            }
            cluster.deliver_one();
            cluster.turn_disks();
        }
        let leader = cluster.leader().unwrap();
        let term = cluster.replica(leader).status().term;
        cluster.queue.clear();
        cluster.replace_disk(leader);
        let next = cluster.elect();
        assert!(cluster.replica(next).status().term > term, "seed {seed}");
        cluster.converge();
    }
}

/// Votes that a replica had asked for before it lost its disk were given for the log that it had then. They made it lead with an
/// empty one. Found by reading.
#[test]
fn votes_for_an_earlier_life_elect_nobody() {
    let mut cluster = Cluster::new(3, 46);
    let leader = cluster.elect();
    for _ in 0..5 {
        acknowledged(&mut cluster, leader, b"kept");
    }
    cluster.converge();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (stands, other) = (others[0], others[1]);
    // Nobody leads, and neither of the two that keep their disks can be elected.
    cluster.reopen(leader, true);
    cluster.cut.extend([(leader, other), (other, leader)]);
    cluster.queue.clear();
    cluster.step(other, Event::Lost(ReplicaId(leader)));
    cluster.step(stands, Event::Lost(ReplicaId(leader)));
    cluster.queue.clear();
    cluster.step(stands, Event::Campaign);
    let before: Vec<_> = cluster.queue.iter().cloned().collect();
    while cluster.replica(stands).status().role != Role::Candidate {
        cluster.deliver_one();
    }
    let real: Vec<_> = cluster.queue.drain(..).collect();
    cluster.replace_disk(stands);
    cluster.until("it knows what it promised", |cluster| {
        cluster.replica(stands).hard_state().recovery_status == RecoveryStatus::RecoveringTail
    });
    // What it asks for itself is late; what it had asked for comes.
    let mut was_candidate = false;
    for _ in 0..2000 {
        let is_candidate = cluster.replica(stands).status().role == Role::Candidate;
        if is_candidate && !was_candidate {
            cluster.queue = real.iter().cloned().collect();
        } else if cluster.queue.is_empty() {
            cluster.step(stands, Event::Tick);
            cluster.queue.extend(before.iter().cloned());
        }
        was_candidate = is_candidate;
        cluster.deliver_one();
        cluster.turn_disks();
        assert_ne!(cluster.replica(stands).status().role, Role::Leader);
    }
    cluster.heal();
    cluster.elect();
    cluster.converge();
}
