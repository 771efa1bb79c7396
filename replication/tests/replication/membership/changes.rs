//! Membership changes whose messages or writes are held back.

use strandline_replication::{Envelope, Event, MemberRole, MembershipChange, ReplicaId, Role};

use crate::common::{Cluster, set};

/// A replica that lost its log tail before applying the change would otherwise act on the old
/// membership.
#[test]
fn a_committed_change_is_saved_before_it_is_applied() {
    let mut cluster = Cluster::of(&[1], 58, |options| options.db.engine.memtable_size = 1 << 10);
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
    for id in &others {
        cluster.step(*id, Event::Lost(ReplicaId(leader)));
    }
    while cluster.status(removed).role != Role::Leader {
        only(&mut cluster, &others, 1);
    }
    cluster.queue.clear();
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
