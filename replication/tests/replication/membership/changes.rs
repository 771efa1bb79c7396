//! Membership changes whose messages or writes are held back.
//!
//! In the harness, `hangs` is the id of the node whose log writes do not complete, and `paused`
//! that of the node whose clock is stopped. 0 means no node. `crash(id, true)` cuts a node's power.

use strandline_replication::{Envelope, Event, MemberRole, MembershipChange, ReplicaId, Role};

use crate::common::{Cluster, set};

/// The hard state must record a change as soon as it is committed. A replica that lost its log tail
/// before applying the change would otherwise act on the old membership.
#[test]
fn a_committed_change_is_saved_before_it_is_applied() {
    let mut cluster = Cluster::of(&[1], 58, |options| options.db.engine.memtable_size = 1 << 10);
    cluster.elect();
    // Hold node 1's log writes, and queue far more than a memtable ahead of the change. When these
    // entries commit, applying stalls before it reaches the change.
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

/// Runs `count` rounds in which only these replicas tick.
fn only(cluster: &mut Cluster, ids: &[u64], count: usize) {
    for _ in 0..count {
        for id in ids {
            cluster.step(*id, Event::Tick);
        }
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
    let others = cluster.others(leader);
    // `left` is the follower that stays in the group.
    let (removed, left) = (others[0], others[1]);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(removed))]);
    let changed = cluster.status(leader).last;
    // Replicate the change, but let no answer reach the leader. Keep those of `removed` for later.
    let mut late: Vec<Envelope> = Vec::new();
    while cluster.status(removed).durable < changed || late.is_empty() {
        cluster.exchange();
        let answers = cluster.queue.iter().filter(|sent| sent.to.0 == leader);
        late.extend(answers.filter(|sent| sent.from.0 == removed).cloned());
        cluster.queue.retain(|sent| sent.to.0 != leader);
    }
    // Tell the followers that their connections to the leader have closed. Neither has applied the
    // change, so they can elect `removed`.
    cluster.isolate(leader);
    cluster.paused = leader;
    for id in &others {
        cluster.step(*id, Event::Lost(ReplicaId(leader)));
    }
    while cluster.status(removed).role != Role::Leader {
        only(&mut cluster, &others, 1);
    }
    cluster.queue.clear();
    // The late acknowledgement commits the change on the old leader only.
    for answer in late {
        cluster.step(leader, Event::Received(answer));
    }
    let counts_it = |id| cluster.status(id).membership.voters().contains(&ReplicaId(removed));
    assert!(counts_it(removed) && !counts_it(leader));
    cluster.queue.clear();
    cluster.heal();
    cluster.isolate(removed);
    (cluster, [leader, left, removed])
}

/// The follower that has elected the removed voter loses its log. It must not help the old leader
/// to win the same term. Its vote is in the hard state, which survives the loss of the log, so it
/// refuses. The check is in `Cluster`, which panics if a term has two leaders.
#[test]
fn a_lost_log_does_not_allow_a_second_leader_in_the_term_of_a_removed_voter() {
    let (mut cluster, [leader, left, removed]) = removed_and_elected(53);
    cluster.crash(left, true);
    // Without a quorum, the old leader steps down. It has still not heard of the newer term.
    while cluster.status(leader).role == Role::Leader {
        cluster.step(leader, Event::Tick);
    }
    cluster.open(left).unwrap();
    cluster.lose_log(left);
    // The old leader campaigns, and only `left` can answer.
    only(&mut cluster, &[leader, left], 100);
    // The group must then elect another leader, and converge without the removed voter.
    cluster.heal();
    cluster.paused = 0;
    cluster.await_successor(removed);
    cluster.rounds(50);
    cluster.crash(removed, true);
    cluster.settle();
}
