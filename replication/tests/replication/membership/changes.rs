//! Adding, promoting and removing members.

use crate::common;

use common::{Cluster, options, set, voters};
use strandline_replication::{Event, MemberRole, MembershipChange, ReplicaId, Role};

/// Waits until a membership change is applied and the leader accepts proposals again.
pub(crate) fn changed(cluster: &mut Cluster, token: u64) {
    cluster.await_acknowledgement(token);
    cluster.until("the joint membership is left", |cluster| {
        cluster.leader().is_some_and(|id| !cluster.replica(id).is_changing())
    });
}

#[test]
fn a_learner_catches_up_and_becomes_a_voter() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    cluster.write_rounds(leader, 30, &[&[5; 500]]);
    // A joining replica starts with no members.
    cluster.add(options(4, &[], 1));
    let token = cluster.change(vec![set(4, MemberRole::Learner)]);
    cluster.until("applied", |cluster| cluster.status(4).membership.get(ReplicaId(4)).is_some());
    assert!(cluster.history.len() > 30, "token {token}");
    let token = cluster.change(vec![set(4, MemberRole::Voter)]);
    assert_eq!(cluster.refusal(leader, token), None);
    cluster.until("a voter", |cluster| {
        let membership = cluster.status(4).membership;
        membership.voters().contains(&ReplicaId(4)) && membership.voters().len() == 4
    });
    cluster.converge();
    // Two of four voters are not a quorum.
    let others: Vec<u64> = (1..=4).filter(|id| *id != leader).collect();
    cluster.isolate(others[0]);
    cluster.isolate(others[1]);
    let token = cluster.propose(leader, &[b"waits"]);
    cluster.rounds(3);
    assert!(!cluster.acknowledged.contains(&token));
    cluster.heal();
    cluster.converge();
}

#[test]
fn a_joint_change_replaces_two_members_at_once() {
    let mut cluster = Cluster::new(3, 2);
    let leader = cluster.elect();
    for id in [4, 5] {
        cluster.add(options(id, &[], 2));
    }
    let gone: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let changes = vec![
        set(4, MemberRole::Voter),
        set(5, MemberRole::Voter),
        MembershipChange::Remove(ReplicaId(gone[0])),
        MembershipChange::Remove(ReplicaId(gone[1])),
    ];
    cluster.commit_change(changes);
    cluster.until("the joint membership is left", |cluster| {
        let membership = cluster.status(leader).membership;
        !membership.is_joint() && membership.voters().len() == 3
    });
    for id in &gone {
        cluster.crash(*id, true);
    }
    cluster.commit(leader, &[b"after"]);
    cluster.converge();
}

#[test]
fn a_leader_that_is_removed_steps_down() {
    let mut cluster = Cluster::new(3, 3);
    let first = cluster.elect();
    cluster.change(vec![MembershipChange::Remove(ReplicaId(first))]);
    let second = cluster.await_successor(first);
    cluster.commit(second, &[b"after"]);
    assert_eq!(cluster.status(second).membership.voters().len(), 2);
}

/// raft-rs would make it the only candidate of an empty group, and panic when it won.
#[test]
fn a_replica_that_is_not_a_voter_does_not_campaign() {
    let mut cluster = Cluster::new(3, 21);
    cluster.elect();
    cluster.add(options(4, &[], 21));
    for _ in 0..5 {
        cluster.step(4, Event::Campaign);
        cluster.rounds(2);
    }
    assert!(cluster.leader().is_some_and(|id| id < 4), "the group keeps its leader");
}

/// A replica opens with the membership of its last flush. The two removed members are a majority of
/// the initial membership and must not act on it.
#[test]
fn restarted_removed_members_elect_no_leader() {
    let mut cluster = Cluster::new(3, 22);
    let leader = cluster.elect();
    let gone: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in [4, 5] {
        cluster.add(options(id, &[], 22));
        cluster.commit_change(vec![set(id, MemberRole::Voter)]);
        cluster.rounds(20);
    }
    for id in &gone {
        cluster.commit_change(vec![MembershipChange::Remove(ReplicaId(*id))]);
        cluster.rounds(20);
    }
    for id in 1..=5 {
        cluster.reopen(id, true);
        assert_eq!(cluster.status(id).applied.0, 0, "nothing was flushed");
    }
    for one in &gone {
        for other in [leader, 4, 5] {
            cluster.cut.insert((*one, other));
            cluster.cut.insert((other, *one));
        }
    }
    for _ in 0..200 {
        cluster.round();
        for id in &gone {
            assert_ne!(cluster.status(*id).role, Role::Leader, "replica {id}");
        }
    }
    let leader = cluster.leader().unwrap();
    cluster.commit(leader, &[b"after"]);
}

/// A new voter must probe all voters before it acknowledges anything. Its first append holds no
/// membership entry, so it can learn of them only from the leader's probe answer.
#[test]
fn a_new_voter_learns_the_other_voters_from_its_leader() {
    let mut cluster = Cluster::of(&[1, 2, 3], 23, |options| options.message_len_max = 1);
    let first = cluster.elect();
    // The second leader is not elected unanimously.
    cluster.isolate(first);
    cluster.await_successor(first);
    cluster.heal();
    cluster.elect();
    cluster.add(options(4, &[], 23));
    cluster.commit_change(vec![set(4, MemberRole::Voter)]);
    cluster.await_recovery(4);
    cluster.converge();
}

/// Whether replica `of` considers replica `id` a voter.
pub(crate) fn votes(cluster: &Cluster, of: u64, id: u64) -> bool {
    let member = cluster.status(of).membership.get(ReplicaId(id));
    member.is_some_and(|member| member.role.votes())
}

/// The removal was applied but not flushed. Two of the three remaining voters must still be able to
/// elect a leader after a restart.
#[test]
fn a_restarted_replica_remembers_a_removal() {
    let mut cluster = Cluster::new(3, 31);
    let leader = cluster.elect();
    cluster.add(options(4, &[], 31));
    cluster.commit_change(vec![set(4, MemberRole::Voter)]);
    cluster.rounds(20);
    let gone = (1..=3).find(|id| *id != leader).unwrap();
    cluster.commit_change(vec![MembershipChange::Remove(ReplicaId(gone))]);
    cluster.rounds(20);
    cluster.cut_power(1..=4);
    for id in (1..=4).filter(|id| *id != gone && *id != leader) {
        cluster.open(id).unwrap();
        assert_eq!(cluster.replica(id).db().flushed().0, 0, "nothing was flushed");
    }
    let next = cluster.elect();
    cluster.commit(next, &[b"after"]);
}

/// Before the first flush, the replica is reopened with options that list only itself.
#[test]
fn the_members_in_the_log_override_the_options() {
    let mut cluster = Cluster::new(3, 41);
    let leader = cluster.elect();
    cluster.commit(leader, &[b"first"]);
    cluster.rounds(5);
    cluster.crash(leader, true);
    cluster.node(leader).options.members = voters(&[leader]);
    cluster.open(leader).unwrap();
    assert_eq!(cluster.replica(leader).db().flushed().0, 0);
    cluster.isolate(leader);
    for _ in 0..200 {
        cluster.round();
        assert_ne!(cluster.status(leader).role, Role::Leader);
    }
    cluster.heal();
    cluster.converge();
}

/// raft-rs would let a demoted leader continue and confirm reads alone, while the remaining voter
/// leads.
#[test]
fn a_leader_demoted_to_learner_steps_down() {
    let mut cluster = Cluster::new(2, 33);
    let leader = cluster.elect();
    cluster.commit_change(vec![set(leader, MemberRole::Learner)]);
    cluster.await_leader(3 - leader);
    assert_ne!(cluster.status(leader).role, Role::Leader);
}

/// If the learner did not notice, its reads would wait forever.
#[test]
fn a_learner_notices_that_its_leader_is_gone() {
    let mut cluster = Cluster::new(2, 34);
    cluster.elect();
    cluster.add(options(3, &[], 34));
    cluster.commit_change(vec![set(3, MemberRole::Learner)]);
    cluster.until("it has a leader", |cluster| cluster.status(3).leader.is_some());
    cluster.crash(1, false);
    cluster.crash(2, false);
    cluster.until("it has none", |cluster| cluster.status(3).leader.is_none());
}

/// A replica that lost its log tail before applying the change would otherwise act on the old
/// membership.
#[test]
fn a_committed_change_is_saved_before_it_is_applied() {
    let mut cluster = Cluster::empty(58);
    let mut options = options(1, &voters(&[1]), 58);
    options.db.engine.memtable_size = 1 << 10;
    cluster.add(options);
    cluster.elect();
    cluster.hangs = 1;
    for at in 0..40_u8 {
        cluster.propose(1, &[&[at; 1200]]);
    }
    cluster.change(vec![set(2, MemberRole::Voter)]);
    let change = cluster.status(1).last;
    cluster.hangs = 0;
    while cluster.status(1).committed < change {
        cluster.turn_disks();
    }
    let replica = cluster.replica(1);
    assert!(replica.status().applied < change, "the stalled engine delays the apply");
    assert_eq!(replica.hard_state().committed, change);
}
