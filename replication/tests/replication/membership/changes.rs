//! Members that come, change and go; sessions that execute once.
#![allow(clippy::unwrap_used)]

use crate::common;

use common::{Cluster, command, options, set, voters};
use strandline_replication::{
    Event, MemberRole, MembershipChange, Options, RecoveryStatus, ReplicaId, Request, Role,
    open_session_entry,
};

pub(crate) fn acknowledged(cluster: &mut Cluster, token: u64) {
    cluster.until("acknowledged", |cluster| cluster.acknowledged.contains(&token));
}

/// Waits until a change of the members is over, and its leader takes entries again.
pub(crate) fn changed(cluster: &mut Cluster, token: u64) {
    acknowledged(cluster, token);
    cluster.until("the joint membership is left", |cluster| {
        cluster.leader().is_some_and(|id| !cluster.replica(id).is_changing())
    });
}

#[test]
fn a_learner_catches_up_and_becomes_a_voter() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    for at in 0..30_u32 {
        cluster.propose(leader, &[&at.to_le_bytes(), &[5; 500]]);
        cluster.round();
    }
    // Who joins knows nobody.
    cluster.add(options(4, &[], 1));
    let token = cluster.change(vec![set(4, MemberRole::Learner)]);
    cluster.until("applied", |cluster| {
        cluster.replica(4).status().membership.get(ReplicaId(4)).is_some()
    });
    assert!(cluster.history.len() > 30, "token {token}");
    let token = cluster.change(vec![set(4, MemberRole::Voter)]);
    assert_eq!(cluster.refusal(leader, token), None);
    cluster.until("a voter", |cluster| {
        let membership = cluster.replica(4).status().membership;
        membership.voters().contains(&ReplicaId(4)) && membership.voters().len() == 4
    });
    cluster.converge();
    // Four voters: two are no quorum.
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
    let token = cluster.change(changes);
    acknowledged(&mut cluster, token);
    cluster.until("the joint membership is left", |cluster| {
        let membership = cluster.replica(leader).status().membership;
        !membership.is_joint() && membership.voters().len() == 3
    });
    for id in &gone {
        cluster.crash(*id, true);
    }
    let token = cluster.propose(leader, &[b"after"]);
    acknowledged(&mut cluster, token);
    cluster.converge();
}

#[test]
fn a_leader_that_is_removed_steps_down() {
    let mut cluster = Cluster::new(3, 3);
    let first = cluster.elect();
    cluster.change(vec![MembershipChange::Remove(ReplicaId(first))]);
    cluster.until("another leader", |cluster| cluster.leader().is_some_and(|id| id != first));
    let second = cluster.leader().unwrap();
    let token = cluster.propose(second, &[b"after"]);
    acknowledged(&mut cluster, token);
    assert_eq!(cluster.replica(second).status().membership.voters().len(), 2);
}

#[test]
fn a_request_is_executed_once_however_often_it_is_proposed() {
    let mut cluster = Cluster::new(3, 4);
    let leader = cluster.elect();
    let opened = cluster.propose_payload(leader, open_session_entry(), None);
    acknowledged(&mut cluster, opened);
    let session = cluster.taken[&opened][0].index;
    for number in [1, 1, 2, 1] {
        let request = Some(Request { session, number });
        let key = [b"key ", &number.to_le_bytes()[..]].concat();
        cluster.propose_payload(leader, command(&key), request);
        cluster.rounds(3);
    }
    let stranger = Some(Request { session: session + 1000, number: 1 });
    cluster.propose_payload(leader, command(b"stranger"), stranger);
    cluster.rounds(3);
    let key = |number: u64| [b"key ", &number.to_le_bytes()[..]].concat();
    for id in 1..=3 {
        assert_eq!(cluster.executions(id, &key(1))[1], 1, "executed first, and never again");
        assert_eq!(cluster.executions(id, &key(2))[1], 2);
        assert!(cluster.executions(id, b"stranger").is_empty());
    }
    // The table is state: it outlives a flush, a restart and another leader.
    for id in 1..=3 {
        cluster.replica(id).db().flush().unwrap();
        cluster.reopen(id, true);
    }
    let leader = cluster.elect();
    cluster.propose_payload(leader, command(&key(1)), Some(Request { session, number: 1 }));
    cluster.rounds(5);
    cluster.converge();
    assert_eq!(cluster.executions(leader, &key(1))[1], 1);
}

/// A replica that nobody has added yet, or that was removed, was asked to stand for election: the crate
/// made it the only candidate of a group without members, and panicked when it had won. Found by the
/// cluster simulator, profile `members`, seed 50031.
#[test]
fn who_is_no_voter_does_not_stand_for_election() {
    let mut cluster = Cluster::new(3, 21);
    cluster.elect();
    cluster.add(options(4, &[], 21));
    for _ in 0..5 {
        cluster.step(4, Event::Campaign);
        cluster.rounds(2);
    }
    assert!(cluster.leader().is_some_and(|id| id < 4), "the group has its leader still");
}

/// A replica opens with the membership of its flushed state. After several changes and a power cut of
/// all, the members that were removed went by the membership of the beginning, of which they are a
/// majority, and elected one of them, in a term in which the members of today had another leader. Found
/// by the cluster simulator, profile `members`, seed 50023.
#[test]
fn removed_members_that_restart_elect_nobody() {
    let mut cluster = Cluster::new(3, 22);
    let leader = cluster.elect();
    let gone: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in [4, 5] {
        cluster.add(options(id, &[], 22));
        let token = cluster.change(vec![set(id, MemberRole::Voter)]);
        acknowledged(&mut cluster, token);
        cluster.rounds(20);
    }
    for id in &gone {
        let token = cluster.change(vec![MembershipChange::Remove(ReplicaId(*id))]);
        acknowledged(&mut cluster, token);
        cluster.rounds(20);
    }
    for id in 1..=5 {
        cluster.reopen(id, true);
        assert_eq!(cluster.replica(id).status().applied.0, 0, "nothing was flushed");
    }
    for one in &gone {
        for other in [leader, 4, 5] {
            cluster.cut.insert((*one, other));
            cluster.cut.insert((other, *one));
        }
    }
    // Had they a leader, it would have to be of another term than the true one.
    for _ in 0..200 {
        cluster.round();
        for id in &gone {
            assert_ne!(cluster.replica(*id).status().role, Role::Leader, "replica {id}");
        }
    }
    let leader = cluster.leader().unwrap();
    let token = cluster.propose(leader, &[b"after"]);
    acknowledged(&mut cluster, token);
}

/// A new voter with an empty disk acknowledges nothing until it knows what it can have promised, and knows
/// nobody but its leader. If the first message held none of the entries that name the members, it asked
/// only the leader, and never got another message. Found by the cluster simulator, profile `members`, seed
/// 7031.
#[test]
fn a_new_voter_learns_from_its_leader_whom_to_ask() {
    let mut cluster = Cluster::empty(23);
    for id in 1..=3 {
        let members = voters(&[1, 2, 3]);
        cluster.add(Options { message_len_max: 1, ..options(id, &members, 23) });
    }
    let first = cluster.elect();
    // A leader whom not all have elected.
    cluster.isolate(first);
    cluster.until("another leader", |cluster| cluster.leader().is_some_and(|id| id != first));
    cluster.heal();
    cluster.elect();
    cluster.add(options(4, &[], 23));
    let token = cluster.change(vec![set(4, MemberRole::Voter)]);
    acknowledged(&mut cluster, token);
    cluster.until("it is sure of itself", |cluster| {
        cluster.replica(4).hard_state().recovery_status == RecoveryStatus::Normal
    });
    cluster.converge();
}

/// Whether one replica takes another for a voter.
pub(crate) fn votes(cluster: &Cluster, of: u64, id: u64) -> bool {
    let member = cluster.replica(of).status().membership.get(ReplicaId(id));
    member.is_some_and(|member| member.role.votes())
}

/// What was applied after the last flush was forgotten, the newest change of the members with it: two of three voters
/// that restarted without the third one took the node that had been removed for a voter still, and elected nobody.
#[test]
fn who_restarts_knows_who_was_removed() {
    let mut cluster = Cluster::new(3, 31);
    let leader = cluster.elect();
    cluster.add(options(4, &[], 31));
    let token = cluster.change(vec![set(4, MemberRole::Voter)]);
    acknowledged(&mut cluster, token);
    cluster.rounds(20);
    let gone = (1..=3).find(|id| *id != leader).unwrap();
    let token = cluster.change(vec![MembershipChange::Remove(ReplicaId(gone))]);
    acknowledged(&mut cluster, token);
    cluster.rounds(20);
    for id in 1..=4 {
        cluster.crash(id, true);
    }
    for id in (1..=4).filter(|id| *id != gone && *id != leader) {
        cluster.open(id).unwrap();
        assert_eq!(cluster.replica(id).db().flushed().0, 0, "nothing was flushed");
    }
    let next = cluster.elect();
    let token = cluster.propose(next, &[b"after"]);
    acknowledged(&mut cluster, token);
}

/// Before the first flush, a replica that was opened with other members in its options went by these: alone, it elected itself.
/// Found by reading.
#[test]
fn the_log_says_who_the_members_are_and_the_options_do_not() {
    let mut cluster = Cluster::new(3, 41);
    let leader = cluster.elect();
    let token = cluster.propose(leader, &[b"first"]);
    acknowledged(&mut cluster, token);
    cluster.rounds(5);
    cluster.crash(leader, true);
    cluster.node(leader).options.members = voters(&[leader]);
    cluster.open(leader).unwrap();
    assert_eq!(cluster.replica(leader).db().flushed().0, 0);
    cluster.isolate(leader);
    for _ in 0..200 {
        cluster.round();
        assert_ne!(cluster.replica(leader).status().role, Role::Leader);
    }
    cluster.heal();
    cluster.converge();
}

/// A leader that is made a learner goes on leading: to the consensus it was a majority of the one voter that was left,
/// and confirmed reads by itself while that one led.
#[test]
fn who_no_longer_votes_no_longer_leads() {
    let mut cluster = Cluster::new(2, 33);
    let leader = cluster.elect();
    let token = cluster.change(vec![set(leader, MemberRole::Learner)]);
    acknowledged(&mut cluster, token);
    cluster.until("the other leads", |cluster| cluster.leader() == Some(3 - leader));
    assert_ne!(cluster.replica(leader).status().role, Role::Leader);
}

/// A learner whose leader was gone believed in it for ever, and let reads wait.
#[test]
fn a_learner_notices_that_nobody_leads() {
    let mut cluster = Cluster::new(2, 34);
    cluster.elect();
    cluster.add(options(3, &[], 34));
    let token = cluster.change(vec![set(3, MemberRole::Learner)]);
    acknowledged(&mut cluster, token);
    cluster.until("it has a leader", |cluster| cluster.replica(3).status().leader.is_some());
    cluster.crash(1, false);
    cluster.crash(2, false);
    cluster.until("it has none", |cluster| cluster.replica(3).status().leader.is_none());
}

/// That a change is committed was saved when it was applied, which may be much later: who lost the end of its log before that, and
/// what had been acknowledged behind the change, went by the members of before. Found by reading.
#[test]
fn that_a_change_is_committed_is_saved_before_it_is_applied() {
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
    let change = cluster.replica(1).status().last;
    cluster.hangs = 0;
    while cluster.replica(1).status().committed < change {
        cluster.turn_disks();
    }
    let replica = cluster.replica(1);
    assert!(replica.status().applied < change, "tables are not written as fast");
    assert_eq!(replica.hard_state().committed, change);
}
