//! Membership changes combined with lost logs and members that never return.

use super::changes::{changed, votes};
use crate::common;

use common::{Cluster, options, set, voters};
use strandline_disk::simulated::Survival;
use strandline_replication::{
    Body, Envelope, Event, MemberRole, MembershipChange, Options, RecoveryStatus, RejectReason,
    ReplicaId, Role,
};

/// Only the leader and a new voter have an entry. The third replica has the change that added the
/// voter, but does not know that it is committed. After the leader has lost its log, its
/// conditional vote alone must not elect the third replica.
#[test]
fn a_unanimous_election_includes_voters_from_unapplied_changes() {
    for seed in 0..8 {
        let mut cluster = Cluster::new(2, 32 + seed);
        let leader = cluster.elect();
        let behind = 3 - leader;
        cluster.add(options(3, &[], 32 + seed));
        let token = cluster.change(vec![set(3, MemberRole::Voter)]);
        // The second entry of the change ends the joint membership.
        let left = cluster.status(leader).last.0 + 1;
        while cluster.status(behind).durable.0 < left {
            cluster.deliver_one();
            cluster.turn_disks();
        }
        cluster.cut.insert((leader, behind));
        changed(&mut cluster, token);
        cluster.commit(leader, &[b"kept"]);
        assert!(cluster.status(behind).membership.is_joint(), "seed {seed}");
        cluster.cut_power(1..=3);
        cluster.heal();
        for id in [behind, 3] {
            cluster.open(id).unwrap();
        }
        cluster.lose_log(leader);
        cluster.settle();
    }
}

/// Two new voters know only the initial members. They must not wait for a removed one just because
/// each reports it to the other.
#[test]
fn new_voters_do_not_wait_for_removed_members() {
    let mut cluster = Cluster::of(&[1, 2, 3], 38, |options| options.message_len_max = 1);
    let leader = cluster.elect();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.add(options(4, &[], 38));
    let remove = |id| MembershipChange::Remove(ReplicaId(id));
    let token = cluster.change(vec![set(4, MemberRole::Voter), remove(others[0])]);
    changed(&mut cluster, token);
    cluster.rounds(20);
    cluster.crash(others[0], true);
    let mut changes = vec![remove(others[1]), remove(4)];
    for id in [5, 6] {
        cluster.add(options(id, &[], 38));
        changes.push(set(id, MemberRole::Voter));
    }
    let token = cluster.change(changes);
    changed(&mut cluster, token);
    cluster.until("the change is complete", |cluster| !cluster.status(leader).is_changing);
    cluster.commit(leader, &[b"after"]);
}

/// An entry after an unapplied removal would be committed by the old voters. If one of the two
/// remaining voters then lost its disk, the other could be elected without the entry.
#[test]
fn proposals_are_rejected_while_a_change_is_unapplied() {
    let mut cluster = Cluster::new(3, 40);
    let leader = cluster.elect();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (removed, left) = (others[0], others[1]);
    let token = cluster.change(vec![MembershipChange::Remove(ReplicaId(removed))]);
    assert!(cluster.replica(leader).is_changing());
    let early = cluster.propose(leader, &[b"early"]);
    assert_eq!(cluster.refusal(leader, early), Some(RejectReason::Overloaded));
    changed(&mut cluster, token);
    // The removed voter is no longer needed.
    cluster.isolate(removed);
    cluster.commit(leader, &[b"kept"]);
    cluster.lose_log(leader);
    assert_eq!(cluster.elect(), left);
    cluster.until("both have all", |cluster| cluster.status(leader).applied.0 > 0);
    cluster.check_acknowledged();
}

/// The leader removes itself while one follower is partitioned with stale entries. If the removal
/// completed, one disk among the remaining voters would hold the committed entries.
#[test]
fn a_removal_waits_until_the_remaining_voters_have_all_entries() {
    let mut cluster = Cluster::new(3, 58);
    let lags = cluster.elect();
    cluster.rounds(20);
    cluster.isolate(lags);
    for _ in 0..20 {
        cluster.propose(lags, &[b"uncommitted"]);
    }
    let leader = cluster.await_successor(lags);
    cluster.commit(leader, &[b"kept"]);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(leader))]);
    cluster.rounds(50);
    cluster.lose_log(6 - lags - leader);
    cluster.heal();
    cluster.until("it is gone", |cluster| {
        let status = cluster.leader().map(|id| cluster.status(id));
        status.is_some_and(|status| status.id.0 != leader && !status.is_changing)
    });
    cluster.crash(leader, true);
    cluster.settle();
}

/// Delivers messages one at a time until the condition holds, ticking only when none are queued.
fn slowly(cluster: &mut Cluster, ids: &[u64], condition: impl Fn(&Cluster) -> bool) {
    for _ in 0..20_000 {
        if condition(cluster) {
            return;
        }
        if cluster.queue.is_empty() {
            ids.iter().for_each(|id| cluster.step(*id, Event::Tick));
        }
        cluster.deliver_oldest();
        cluster.turn_disks();
    }
    panic!("never");
}

/// Whether replica 1 considers this replica a learner.
fn is_learner(cluster: &Cluster, id: u64) -> bool {
    let member = cluster.status(1).membership.get(ReplicaId(id));
    member.is_some_and(|member| member.role == MemberRole::Learner)
}

/// The initial member loses its log. While it replays the log it is briefly the only voter,
/// and the leader fails at that moment.
#[test]
fn a_rebuilt_replica_does_not_elect_itself() {
    let mut cluster = Cluster::empty(50);
    cluster.add(Options { message_len_max: 1, ..options(1, &voters(&[1]), 50) });
    assert_eq!(cluster.elect(), 1);
    cluster.add(Options { message_len_max: 1, ..options(2, &[], 50) });
    for role in [MemberRole::Learner, MemberRole::Voter] {
        let token = cluster.change(vec![set(2, role)]);
        changed(&mut cluster, token);
        cluster.await_recovery(2);
    }
    cluster.commit(1, &[b"kept"]);
    cluster.node(1).options.members = voters(&[1, 2]);
    cluster.lose_log(1);
    slowly(&mut cluster, &[1, 2], |cluster| is_learner(cluster, 2));
    cluster.crash(2, true);
    cluster.queue.clear();
    for _ in 0..200 {
        cluster.round();
        assert_ne!(cluster.status(1).role, Role::Leader);
    }
    cluster.open(2).unwrap();
    cluster.settle();
}

/// A replica without its log is opened with the current members in its options. Applying old changes to those
/// would give a membership that never existed, in which it could be elected.
#[test]
fn replayed_changes_apply_to_the_initial_members() {
    let mut cluster = Cluster::of(&[1, 5, 6], 51, |options| options.message_len_max = 1);
    let leader = cluster.elect();
    if leader != 1 {
        cluster.transfer(leader, 1);
    }
    cluster.add(Options { message_len_max: 1, ..options(4, &[], 51) });
    let token = cluster.change(vec![set(4, MemberRole::Learner)]);
    changed(&mut cluster, token);
    cluster.await_recovery(4);
    cluster.rounds(5);
    cluster.crash(5, true);
    for change in [set(4, MemberRole::Voter), MembershipChange::Remove(ReplicaId(6))] {
        let token = cluster.change(vec![change]);
        changed(&mut cluster, token);
        cluster.rounds(5);
    }
    let token = cluster.propose(1, &[b"kept"]);
    cluster.await_acknowledgement(token);
    cluster.rounds(5);
    cluster.node(1).options.members = voters(&[1, 4, 5]);
    cluster.lose_log(1);
    cluster.open(5).unwrap();
    slowly(&mut cluster, &[1, 4, 5], |cluster| cluster.leader() == Some(4));
    cluster.cut.insert((4, 5));
    slowly(&mut cluster, &[1, 4, 5, 6], |cluster| is_learner(cluster, 4));
    cluster.crash(4, true);
    cluster.queue.clear();
    cluster.heal();
    for _ in 0..200 {
        cluster.round();
        for id in [1, 5] {
            assert_ne!(cluster.status(id).role, Role::Leader);
        }
    }
    cluster.open(4).unwrap();
    let has_all = |cluster: &Cluster, id| cluster.status(id).applied.0 > token;
    cluster.until("all have caught up", |cluster| {
        cluster.leader().is_some() && [1, 4, 5].iter().all(|id| has_all(cluster, *id))
    });
    cluster.rounds(20);
    cluster.check_acknowledged();
}

/// Runs `count` rounds in which only these replicas tick.
fn only(cluster: &mut Cluster, ids: &[u64], count: usize) {
    for _ in 0..count {
        ids.iter().for_each(|id| cluster.step(*id, Event::Tick));
        cluster.exchange();
    }
}

/// A removed voter that has not applied its removal is elected by the remaining follower. The old
/// leader has applied the removal and is unaware of the election. Returns the old leader, the
/// follower, and the removed voter, which is now partitioned.
fn removed_and_elected(seed: u64) -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::new(3, seed);
    let leader = cluster.elect();
    cluster.rounds(20);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (removed, left) = (others[0], others[1]);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(removed))]);
    let changed = cluster.status(leader).last;
    let mut late: Vec<Envelope> = Vec::new();
    while cluster.status(removed).durable < changed || late.is_empty() {
        cluster.exchange();
        let answers = cluster.queue.iter().filter(|sent| sent.to.0 == leader);
        late.extend(answers.filter(|sent| sent.from.0 == removed).cloned());
        cluster.queue.retain(|sent| sent.to.0 != leader);
    }
    cluster.isolate(leader);
    cluster.paused = leader;
    others.iter().for_each(|id| cluster.step(*id, Event::Lost(ReplicaId(leader))));
    while cluster.status(removed).role != Role::Leader {
        only(&mut cluster, &others, 1);
    }
    cluster.queue.clear();
    late.into_iter().for_each(|answer| cluster.step(leader, Event::Received(answer)));
    assert!(votes(&cluster, removed, removed) && !votes(&cluster, leader, removed));
    cluster.queue.clear();
    cluster.heal();
    cluster.isolate(removed);
    (cluster, [leader, left, removed])
}

/// The old leader campaigns in the term that the removed voter leads.
#[test]
fn a_lost_log_does_not_allow_a_second_leader_in_the_term_of_a_removed_voter() {
    let (mut cluster, [leader, left, removed]) = removed_and_elected(53);
    cluster.crash(left, true);
    while cluster.status(leader).role == Role::Leader {
        cluster.step(leader, Event::Tick);
    }
    cluster.open(left).unwrap();
    cluster.lose_log(left);
    only(&mut cluster, &[leader, left], 100);
    cluster.heal();
    cluster.paused = 0;
    cluster.await_successor(removed);
    cluster.rounds(50);
    cluster.crash(removed, true);
    cluster.settle();
}

/// Once the removal is complete, recovering replicas must not wait for the removed voter, even
/// after a restart.
#[test]
fn a_removed_voter_is_not_needed_after_a_restart() {
    for voters in [3, 4] {
        let mut cluster = Cluster::new(voters, 55);
        let leader = cluster.elect();
        let others: Vec<u64> = (1..=voters).filter(|id| *id != leader).collect();
        let token = cluster.change(vec![MembershipChange::Remove(ReplicaId(others[0]))]);
        changed(&mut cluster, token);
        cluster.until("the change is complete", |cluster| {
            let over = |id| !cluster.status(id).is_changing;
            over(leader) && others[1..].iter().all(|id| over(*id))
        });
        cluster.crash(others[0], true);
        cluster.reopen(leader, true);
        others[1..].iter().for_each(|id| cluster.lose_log(*id));
        cluster.settle();
    }
}

/// The leader removes itself before it has answered a probe from the only remaining voter, which
/// was rebuilt. That voter can finish recovering only if the removed leader still answers.
#[test]
fn the_last_voter_recovers_with_help_from_the_removed_leader() {
    let mut cluster = Cluster::new(2, 56);
    let leader = cluster.elect();
    let left = 3 - leader;
    cluster.rounds(5);
    cluster.lose_log(left);
    let recovery_status = |cluster: &Cluster| cluster.replica(left).hard_state().recovery_status;
    slowly(&mut cluster, &[1, 2], |cluster| {
        recovery_status(cluster) == RecoveryStatus::RecoveringTail
    });
    cluster.reopen(left, true);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(leader))]);
    while cluster.status(leader).role == Role::Leader {
        [1, 2].iter().for_each(|id| cluster.step(*id, Event::Tick));
        // Drop the probes.
        cluster.queue.retain(|sent| !matches!(sent.message.body, Body::Probe { .. }));
        cluster.exchange();
    }
    assert_eq!(recovery_status(&cluster), RecoveryStatus::RecoveringTail);
    cluster.await_leader(left);
    cluster.commit(left, &[b"after"]);
}

/// The initial member loses the change that added a second voter. Replaying the earlier change must
/// not make it forget that a later one was committed.
#[test]
fn a_replica_that_lost_a_membership_change_does_not_elect_itself() {
    let mut cluster = common::grown::lose_membership_change(57, |_| ());
    assert_eq!(cluster.replica(1).hard_state().recovery_status, RecoveryStatus::RecoveringTail);
    for _ in 0..200 {
        cluster.round();
        assert_ne!(cluster.status(1).role, Role::Leader);
    }
    cluster.open(2).unwrap();
    cluster.settle();
}

/// The leader saves that its removal is committed and loses power before the entry is durable. No
/// leader sends it the entry again, yet two recovering voters wait for it to report a membership.
#[test]
fn a_replica_fetches_its_own_lost_removal() {
    let mut cluster = Cluster::new(3, 58);
    let leader = cluster.elect();
    let lost = (1..=3).find(|id| *id != leader).unwrap();
    cluster.add(options(4, &[], 58));
    cluster.hangs = leader;
    cluster.change(vec![set(4, MemberRole::Voter), MembershipChange::Remove(ReplicaId(leader))]);
    cluster.until("saved before it is on disk", |cluster| {
        let replica = cluster.replica(leader);
        replica.hard_state().committed > replica.status().durable
    });
    cluster.node(leader).disk.set_survival(Survival::NOTHING);
    cluster.crash(leader, true);
    cluster.hangs = 0;
    let left = |cluster: &Cluster, id| !cluster.status(id).membership.is_joint();
    cluster.until("the joint membership is left", |cluster| {
        cluster.leader().is_some_and(|id| left(cluster, id))
    });
    cluster.lose_log(lost);
    cluster.open(leader).unwrap();
    let next = cluster.leader().unwrap();
    cluster.commit(next, &[b"after"]);
}
