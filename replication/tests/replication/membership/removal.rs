//! Members that are gone for good, or have lost their disks, while others come and go.
#![allow(clippy::unwrap_used)]

use super::changes::{acknowledged, changed, votes};
use crate::common;

use common::{Cluster, options, set, voters};
use strandline_replication::{
    Body, Envelope, Event, MemberRole, MembershipChange, Options, RecoveryStatus, RejectReason,
    ReplicaId, Role,
};
use strandline_wal::disk::simulated::Survival;

/// The leader and a new voter had an entry; the third replica had the change that made it one, and did not know it to
/// be committed. It took the leader, whose disk was replaced, for the only other voter, was elected by its
/// doubtful vote, and put another entry in the place of the acknowledged one.
#[test]
fn a_vote_in_doubt_does_not_stand_for_a_voter_that_is_not_known_yet() {
    for seed in 0..8 {
        let mut cluster = Cluster::new(2, 32 + seed);
        let leader = cluster.elect();
        let behind = 3 - leader;
        cluster.add(options(3, &[], 32 + seed));
        let token = cluster.change(vec![set(3, MemberRole::Voter)]);
        // The second entry of a change leaves the joint membership.
        let left = cluster.replica(leader).status().last.0 + 1;
        while cluster.replica(behind).status().durable.0 < left {
            cluster.deliver_one();
            cluster.turn_disks();
        }
        cluster.cut.insert((leader, behind));
        changed(&mut cluster, token);
        let token = cluster.propose(leader, &[b"kept"]);
        acknowledged(&mut cluster, token);
        assert!(cluster.replica(behind).status().membership.is_joint(), "seed {seed}");
        for id in 1..=3 {
            cluster.crash(id, true);
        }
        cluster.heal();
        for id in [behind, 3] {
            cluster.open(id).unwrap();
        }
        cluster.replace_disk(leader);
        cluster.elect();
        cluster.converge();
        cluster.check_acknowledged();
    }
}

/// One of three was gone for good, and a fourth was made a voter: nothing was committed any more, its removal neither,
/// for the new one acknowledges nothing before it has heard all voters. Found by the cluster simulator, profile `members`,
/// seed 215.
#[test]
fn a_new_voter_is_refused_that_would_wait_for_one_who_is_gone() {
    let mut cluster = Cluster::new(3, 37);
    let leader = cluster.elect();
    let gone = (1..=3).find(|id| *id != leader).unwrap();
    cluster.crash(gone, true);
    cluster.rounds(50);
    cluster.add(options(4, &[], 37));
    for role in [MemberRole::Voter, MemberRole::Witness] {
        let token = cluster.change(vec![set(4, role)]);
        let unheard = RejectReason::Unheard { voter: ReplicaId(gone) };
        assert_eq!(cluster.refusal(leader, token), Some(unheard));
    }
    for change in [MembershipChange::Remove(ReplicaId(gone)), set(4, MemberRole::Voter)] {
        let token = cluster.change(vec![change]);
        changed(&mut cluster, token);
        cluster.rounds(20);
    }
    cluster.until("the new one has all", |cluster| {
        cluster.replica(4).status().durable == cluster.replica(leader).status().last
    });
}

/// Two new voters, each of which knew the first members only, took one another for somebody who goes by them, and waited
/// for one of those who was gone for good. Found by the cluster simulator, profile `members`, seed 2426.
#[test]
fn new_voters_do_not_wait_for_members_of_long_ago() {
    let mut cluster = Cluster::empty(38);
    for id in 1..=3 {
        cluster.add(Options { message_len_max: 1, ..options(id, &voters(&[1, 2, 3]), 38) });
    }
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
    cluster.until("all is over", |cluster| !cluster.replica(leader).status().is_changing);
    let token = cluster.propose(leader, &[b"after"]);
    acknowledged(&mut cluster, token);
}

/// A leader goes by the members before the last change, which stands in its log. The others have elected the new voter since,
/// and acknowledged an entry; then one of them loses its disk, and hears that leader alone. It took all voters for heard,
/// and acknowledged another entry in the place of that one. Found by reading.
#[test]
fn who_lost_its_disk_also_asks_those_who_are_about_to_vote() {
    let mut cluster = Cluster::new(2, 39);
    let first = cluster.elect();
    let behind = 3 - first;
    cluster.add(options(3, &[], 39));
    let token = cluster.change(vec![set(3, MemberRole::Learner)]);
    changed(&mut cluster, token);
    cluster.until("sure", |cluster| {
        cluster.replica(3).hard_state().recovery_status == RecoveryStatus::Normal
    });
    cluster.change(vec![set(3, MemberRole::Voter)]);
    let left = cluster.replica(first).status().last.0 + 1;
    while cluster.replica(behind).status().durable.0 < left {
        cluster.deliver_one();
        cluster.turn_disks();
    }
    cluster.cut.insert((first, behind));
    cluster.until("the joint membership is left", |cluster| {
        votes(cluster, 3, 3) && !cluster.replica(3).status().membership.is_joint()
    });
    cluster.reopen(first, true);
    cluster.heal();
    cluster.isolate(3);
    cluster.queue.clear();
    cluster.step(behind, Event::Campaign);
    while cluster.replica(behind).status().role != Role::Leader {
        cluster.deliver_one();
        cluster.turn_disks();
    }
    assert!(cluster.replica(behind).status().membership.is_joint());
    cluster.queue.clear();
    cluster.heal();
    cluster.isolate(behind);
    cluster.paused = behind;
    cluster.until("another leader", |cluster| cluster.leader() != Some(behind));
    cluster.step(first, Event::Transfer { to: ReplicaId(3) });
    cluster.until("the new one leads", |cluster| cluster.leader() == Some(3));
    let token = cluster.propose(3, &[b"kept"]);
    acknowledged(&mut cluster, token);
    cluster.crash(3, true);
    cluster.queue.clear();
    cluster.replace_disk(first);
    cluster.heal();
    cluster.propose(behind, &[b"in its place"]);
    cluster.wake_slowly(behind);
    cluster.paused = 0;
    cluster.rounds(30);
    cluster.open(3).unwrap();
    cluster.elect();
    cluster.converge();
}

/// An entry behind a change was acknowledged by the members before it. Then one of the two who were left lost its disk, and the
/// other, which had the change and not the entry, elected itself with that one's doubtful vote. Found by reading.
#[test]
fn nothing_is_acknowledged_by_members_that_are_about_to_change() {
    let mut cluster = Cluster::new(3, 40);
    let leader = cluster.elect();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (removed, left) = (others[0], others[1]);
    let token = cluster.change(vec![MembershipChange::Remove(ReplicaId(removed))]);
    assert!(cluster.replica(leader).is_changing());
    let early = cluster.propose(leader, &[b"early"]);
    assert_eq!(cluster.refusal(leader, early), Some(RejectReason::Overloaded));
    changed(&mut cluster, token);
    // Who is removed does not help any more.
    cluster.isolate(removed);
    let token = cluster.propose(leader, &[b"kept"]);
    acknowledged(&mut cluster, token);
    cluster.replace_disk(leader);
    assert_eq!(cluster.elect(), left);
    cluster.until("both have all", |cluster| cluster.replica(leader).status().applied.0 > 0);
    cluster.check_acknowledged();
}

/// The leader removed itself while one of the two others was cut off with entries of a term before. What the leader had acknowledged
/// was on the other one alone of those who were left: when that one's disk was lost, nobody could be elected any more.
/// Found by the cluster simulator, profile `departures`, seed 800102671.
#[test]
fn nobody_goes_before_those_who_are_left_have_all() {
    let mut cluster = Cluster::new(3, 58);
    let lags = cluster.elect();
    cluster.rounds(20);
    cluster.isolate(lags);
    for _ in 0..20 {
        cluster.propose(lags, &[b"in vain"]);
    }
    cluster.until("another leader", |cluster| cluster.leader().is_some_and(|id| id != lags));
    let leader = cluster.leader().unwrap();
    let token = cluster.propose(leader, &[b"kept"]);
    acknowledged(&mut cluster, token);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(leader))]);
    cluster.rounds(50);
    cluster.replace_disk(6 - lags - leader);
    cluster.heal();
    cluster.until("it is gone", |cluster| {
        let status = cluster.leader().map(|id| cluster.replica(id).status());
        status.is_some_and(|status| status.id.0 != leader && !status.is_changing)
    });
    cluster.crash(leader, true);
    cluster.elect();
    cluster.converge();
}

/// Takes one step after the other, and time when nothing else happens, until it is so.
fn slowly(cluster: &mut Cluster, ids: &[u64], is_so: impl Fn(&Cluster) -> bool) {
    for _ in 0..20_000 {
        if is_so(cluster) {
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

/// Whether replica 1 takes this one for a learner.
fn is_learner(cluster: &Cluster, id: u64) -> bool {
    let member = cluster.replica(1).status().membership.get(ReplicaId(id));
    member.is_some_and(|member| member.role == MemberRole::Learner)
}

/// A cluster has grown from a single node, whose disk is replaced. While it was filled it went by itself alone for a moment: if
/// the leader was lost then, it elected itself, and lacked what was acknowledged. Found by reading.
#[test]
fn who_is_filled_again_does_not_lead_alone() {
    let mut cluster = Cluster::empty(50);
    cluster.add(Options { message_len_max: 1, ..options(1, &voters(&[1]), 50) });
    assert_eq!(cluster.elect(), 1);
    cluster.add(Options { message_len_max: 1, ..options(2, &[], 50) });
    for role in [MemberRole::Learner, MemberRole::Voter] {
        let token = cluster.change(vec![set(2, role)]);
        changed(&mut cluster, token);
        cluster.until("sure", |cluster| {
            cluster.replica(2).hard_state().recovery_status == RecoveryStatus::Normal
        });
    }
    let token = cluster.propose(1, &[b"kept"]);
    acknowledged(&mut cluster, token);
    cluster.node(1).options.members = voters(&[1, 2]);
    cluster.replace_disk(1);
    slowly(&mut cluster, &[1, 2], |cluster| is_learner(cluster, 2));
    cluster.crash(2, true);
    cluster.queue.clear();
    for _ in 0..200 {
        cluster.round();
        assert_ne!(cluster.replica(1).status().role, Role::Leader);
    }
    cluster.open(2).unwrap();
    cluster.elect();
    cluster.converge();
}

/// A disk is replaced, and its replica opened with the members of today. It applied the changes of long ago to these, went by
/// members that there had never been, and was elected without an acknowledged entry. Found by reading.
#[test]
fn old_changes_change_the_first_members() {
    let mut cluster = Cluster::empty(51);
    for id in [1, 5, 6] {
        cluster.add(Options { message_len_max: 1, ..options(id, &voters(&[1, 5, 6]), 51) });
    }
    let leader = cluster.elect();
    if leader != 1 {
        cluster.step(leader, Event::Transfer { to: ReplicaId(1) });
        cluster.until("1 leads", |cluster| cluster.leader() == Some(1));
    }
    cluster.add(Options { message_len_max: 1, ..options(4, &[], 51) });
    let token = cluster.change(vec![set(4, MemberRole::Learner)]);
    changed(&mut cluster, token);
    cluster.until("sure", |cluster| {
        cluster.replica(4).hard_state().recovery_status == RecoveryStatus::Normal
    });
    cluster.rounds(5);
    cluster.crash(5, true);
    for change in [set(4, MemberRole::Voter), MembershipChange::Remove(ReplicaId(6))] {
        let token = cluster.change(vec![change]);
        changed(&mut cluster, token);
        cluster.rounds(5);
    }
    let token = cluster.propose(1, &[b"kept"]);
    acknowledged(&mut cluster, token);
    cluster.rounds(5);
    cluster.node(1).options.members = voters(&[1, 4, 5]);
    cluster.replace_disk(1);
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
            assert_ne!(cluster.replica(id).status().role, Role::Leader);
        }
    }
    cluster.open(4).unwrap();
    let has_all = |cluster: &Cluster, id| cluster.replica(id).status().applied.0 > token;
    cluster.until("all are there", |cluster| {
        cluster.leader().is_some() && [1, 4, 5].iter().all(|id| has_all(cluster, *id))
    });
    cluster.rounds(20);
    cluster.check_acknowledged();
}

/// Ticks for these, and some time for disks and network.
fn only(cluster: &mut Cluster, ids: &[u64], count: usize) {
    for _ in 0..count {
        ids.iter().for_each(|id| cluster.step(*id, Event::Tick));
        cluster.deliver();
        cluster.turn_disks();
    }
}

/// Of three, one is removed, does not know it, and is elected by the one who is left beside the leader. The leader goes by the
/// members after the removal, and knows nothing of that. Returns the leader, who is left, and who was removed, which is cut off.
fn removed_and_elected(seed: u64) -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::new(3, seed);
    let leader = cluster.elect();
    cluster.rounds(20);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (removed, left) = (others[0], others[1]);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(removed))]);
    let changed = cluster.replica(leader).status().last;
    let mut late: Vec<Envelope> = Vec::new();
    while cluster.replica(removed).status().durable < changed || late.is_empty() {
        cluster.deliver();
        cluster.turn_disks();
        let answers = cluster.queue.iter().filter(|sent| sent.to.0 == leader);
        late.extend(answers.filter(|sent| sent.from.0 == removed).cloned());
        cluster.queue.retain(|sent| sent.to.0 != leader);
    }
    cluster.isolate(leader);
    cluster.paused = leader;
    others.iter().for_each(|id| cluster.step(*id, Event::Lost(ReplicaId(leader))));
    while cluster.replica(removed).status().role != Role::Leader {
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

/// Who had lost its disk heard the leader alone, and so acknowledged to it what the one who was removed put something else
/// in the place of. Found by reading.
#[test]
fn who_lost_its_disk_also_asks_who_was_just_removed() {
    let (mut cluster, [leader, left, removed]) = removed_and_elected(52);
    cluster.replace_disk(left);
    only(&mut cluster, &[left], 10);
    let token = cluster.propose(leader, &[b"in vain"]);
    only(&mut cluster, &[left], 10);
    assert!(!cluster.acknowledged.contains(&token));
    cluster.heal();
    cluster.rounds(20);
    cluster.paused = 0;
    cluster.rounds(50);
    cluster.crash(removed, true);
    cluster.elect();
    cluster.converge();
}

/// The leader hears nobody, and stands again, in the term in which the one who was removed leads. It took who had lost its
/// disk for the only other voter, and led that term, too. Found by reading.
#[test]
fn who_was_just_removed_is_asked_for_its_vote_where_another_is_in_doubt() {
    let (mut cluster, [leader, left, removed]) = removed_and_elected(53);
    cluster.crash(left, true);
    while cluster.replica(leader).status().role == Role::Leader {
        cluster.step(leader, Event::Tick);
    }
    cluster.open(left).unwrap();
    cluster.replace_disk(left);
    for _ in 0..100 {
        only(&mut cluster, &[leader, left], 1);
        assert_ne!(cluster.replica(leader).status().role, Role::Leader);
    }
    cluster.heal();
    cluster.paused = 0;
    cluster.until("another leader", |cluster| cluster.leader().is_some_and(|id| id != removed));
    cluster.rounds(50);
    cluster.crash(removed, true);
    cluster.elect();
    cluster.converge();
}

/// Who was removed counted as a voter again after a restart, for whoever is in doubt: nobody was ever elected without it.
#[test]
fn who_was_removed_may_be_gone_when_the_others_restart() {
    for voters in [3, 4] {
        let mut cluster = Cluster::new(voters, 55);
        let leader = cluster.elect();
        let others: Vec<u64> = (1..=voters).filter(|id| *id != leader).collect();
        let token = cluster.change(vec![MembershipChange::Remove(ReplicaId(others[0]))]);
        changed(&mut cluster, token);
        cluster.until("it is over", |cluster| {
            let over = |id| !cluster.replica(id).status().is_changing;
            over(leader) && others[1..].iter().all(|id| over(*id))
        });
        cluster.crash(others[0], true);
        cluster.reopen(leader, true);
        others[1..].iter().for_each(|id| cluster.replace_disk(*id));
        cluster.elect();
        cluster.converge();
    }
}

/// The leader removed itself, and the only voter that was left was in doubt of its tail and had not been told yet where the
/// leader's log ends: it did not lead, for it might have been filled in part only. Found by the cluster simulator, profile `storm`,
/// seed 600015618.
#[test]
fn who_is_left_alone_in_doubt_is_told_by_who_has_gone() {
    let mut cluster = Cluster::new(2, 56);
    let leader = cluster.elect();
    let left = 3 - leader;
    cluster.replace_disk(left);
    let recovery_status = |cluster: &Cluster| cluster.replica(left).hard_state().recovery_status;
    slowly(&mut cluster, &[1, 2], |cluster| {
        recovery_status(cluster) == RecoveryStatus::RecoveringTail
    });
    cluster.reopen(left, true);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(leader))]);
    while cluster.replica(leader).status().role == Role::Leader {
        [1, 2].iter().for_each(|id| cluster.step(*id, Event::Tick));
        // It asks in vain.
        cluster.queue.retain(|sent| !matches!(sent.message.body, Body::Probe { .. }));
        cluster.deliver();
        cluster.turn_disks();
    }
    assert_eq!(recovery_status(&cluster), RecoveryStatus::RecoveringTail);
    cluster.until("who is left leads", |cluster| cluster.leader() == Some(left));
    let token = cluster.propose(left, &[b"after"]);
    acknowledged(&mut cluster, token);
}

/// A cluster had grown from a single node, which lost the end of its log: the change that gave it a second voter, and what both
/// had acknowledged since. It applied the change before that one again, and forgot that it had known later members: so it
/// elected itself alone. Found by reading.
#[test]
fn who_has_lost_its_newest_members_does_not_lead_alone() {
    let mut cluster = common::grown::founder_without_the_newest_members(57, |_| ());
    assert_eq!(cluster.replica(1).hard_state().recovery_status, RecoveryStatus::RecoveringTail);
    for _ in 0..200 {
        cluster.round();
        assert_ne!(cluster.replica(1).status().role, Role::Leader);
    }
    cluster.open(2).unwrap();
    cluster.elect();
    cluster.converge();
}

/// The leader had saved that its own removal was committed, and lost power before its log had it. Nobody sent it that any more,
/// so it could not say who votes, and those waited for it for ever who had to hear everybody: the new voter, and one whose disk was
/// replaced. Found by the cluster simulator, profile `members`, seed 1800034654.
#[test]
fn who_was_removed_and_has_lost_that_asks_for_it() {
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
    let left = |cluster: &Cluster, id| !cluster.replica(id).status().membership.is_joint();
    cluster.until("the joint membership is left", |cluster| {
        cluster.leader().is_some_and(|id| left(cluster, id))
    });
    cluster.replace_disk(lost);
    cluster.open(leader).unwrap();
    let next = cluster.leader().unwrap();
    let token = cluster.propose(next, &[b"after"]);
    acknowledged(&mut cluster, token);
}
