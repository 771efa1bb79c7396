//! Elections, proposals and reads under crashes and partitions.

use crate::common;

use common::{Cluster, options, voters};
use strandline_replication::{
    Body, Envelope, Event, Options, RejectReason, ReplicaId, Role, VoteKind,
};

#[test]
fn a_leader_is_elected_and_entries_reach_all_replicas() {
    let mut cluster = Cluster::new(3, 1);
    let leader = cluster.elect();
    cluster.commit(leader, &[b"a", b"b"]);
    cluster.converge();
    let status = cluster.status(leader);
    assert_eq!(status.committed, status.last);
    cluster.rounds(5);
    assert_eq!(cluster.status(leader).min_match_index, status.last);
    for node in cluster.nodes.values() {
        let db = node.replica.as_ref().unwrap().db();
        let value = db.get(strandline_engine::KeyspaceId::DEFAULT, b"b").unwrap();
        assert!(value.is_some(), "replica {}", node.id);
    }
}

#[test]
fn a_follower_refuses_proposals_and_names_the_leader() {
    let mut cluster = Cluster::new(3, 2);
    let leader = cluster.elect();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let token = cluster.propose(follower, &[b"a"]);
    let leader = Some(ReplicaId(leader));
    assert_eq!(cluster.refusal(follower, token), Some(RejectReason::NotLeader { leader }));
}

#[test]
fn a_sole_replica_commits() {
    let mut cluster = Cluster::new(1, 3);
    let leader = cluster.elect();
    cluster.commit(leader, &[b"a"]);
    cluster.reopen(leader, true);
    cluster.settle();
    assert!(cluster.history.values().any(|(_, command)| command == b"a"));
}

#[test]
fn a_crashed_leader_is_replaced_and_rejoins() {
    let mut cluster = Cluster::new(3, 4);
    let first = cluster.elect();
    cluster.write_rounds(first, 50, &[]);
    cluster.crash(first, true);
    let second = cluster.await_successor(first);
    for at in 50..100_u32 {
        cluster.propose(second, &[&at.to_le_bytes()]);
        cluster.round();
    }
    cluster.open(first).unwrap();
    cluster.converge();
    assert!(cluster.acknowledged.len() >= 90, "{}", cluster.acknowledged.len());
}

/// The deposed leader holds entries that no other replica has. The next leader overwrites them.
#[test]
fn a_conflicting_suffix_is_truncated() {
    let mut cluster = Cluster::new(3, 5);
    let first = cluster.elect();
    cluster.isolate(first);
    let lost = cluster.propose(first, &[b"lost 1", b"lost 2"]);
    assert!(cluster.taken.contains_key(&lost));
    let second = cluster.await_successor(first);
    cluster.commit(second, &[b"kept"]);
    cluster.heal();
    cluster.converge();
    assert!(!cluster.acknowledged.contains(&lost));
    let entry = &cluster.taken[&lost][0];
    assert!(cluster.history[&entry.index].0 > entry.term);
    assert!(cluster.history.values().all(|(_, command)| !command.starts_with(b"lost")));
}

#[test]
fn acknowledged_entries_survive_a_power_cut_on_all_replicas() {
    for seed in (0..20).step_by(common::stride()) {
        let mut cluster = Cluster::new(3, seed);
        cluster.disk_speed = 500;
        let leader = cluster.elect();
        for at in 0..200_u32 {
            cluster.propose(leader, &[&at.to_le_bytes(), &[7; 600]]);
            cluster.exchange();
        }
        let acknowledged = cluster.acknowledged.len();
        cluster.cut_power(1..=3);
        for id in 1..=3 {
            cluster.open(id).unwrap();
        }
        cluster.settle();
        assert!(acknowledged > 10, "seed {seed}: {acknowledged}");
    }
}

#[test]
fn a_deposed_leader_serves_no_reads() {
    let mut cluster = Cluster::new(3, 6);
    let first = cluster.elect();
    cluster.isolate(first);
    let stale = cluster.read(first);
    let second = cluster.await_successor(first);
    cluster.commit(second, &[b"new"]);
    // The leader steps down because no quorum answers it.
    cluster.until("stepped down", |cluster| cluster.status(first).role != Role::Leader);
    assert_eq!(cluster.refusal(first, stale), Some(RejectReason::NoQuorum));
    let fresh = cluster.read(second);
    cluster.until("readable", |cluster| !cluster.reads.contains_key(&fresh));
    assert_eq!(cluster.reads_done, 1);
}

#[test]
fn follower_reads_see_acknowledged_writes() {
    let mut cluster = Cluster::new(3, 7);
    let leader = cluster.elect();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    for at in 0..20_u32 {
        cluster.commit(leader, &[&at.to_le_bytes()]);
        cluster.read(follower);
        cluster.read(leader);
    }
    cluster.until("all are read", |cluster| cluster.reads.is_empty());
    assert_eq!(cluster.reads_done, 40);
}

#[test]
fn leadership_is_transferred() {
    let mut cluster = Cluster::new(3, 8);
    let first = cluster.elect();
    let next = (1..=3).find(|id| *id != first).unwrap();
    cluster.transfer(first, next);
    cluster.commit(next, &[b"a"]);
}

#[test]
fn a_directory_belongs_to_one_replica() {
    let mut cluster = Cluster::new(1, 9);
    cluster.elect();
    cluster.crash(1, false);
    cluster.node(1).options.id = ReplicaId(2);
    let refused = cluster.open(1).unwrap_err();
    assert!(matches!(refused, strandline_replication::Error::Identity { .. }), "{refused}");
    cluster.node(1).options.id = ReplicaId(1);
    cluster.open(1).unwrap();
    cluster.elect();
}

#[test]
fn a_disk_that_fails_stops_the_replica_and_not_the_group() {
    use strandline_disk::simulated::Fault;
    let mut cluster = Cluster::new(3, 10);
    let leader = cluster.elect();
    cluster.write_rounds(leader, 10, &[]);
    let disk = cluster.nodes[&leader].disk.clone();
    for later in 1..40 {
        disk.fail_at(disk.operations() + later, Fault::Eio);
    }
    for at in 10..20_u32 {
        cluster.propose(leader, &[&at.to_le_bytes()]);
        cluster.round();
    }
    assert!(cluster.nodes[&leader].stopped.is_some());
    let token = cluster.propose(leader, &[b"x"]);
    assert_eq!(cluster.refusal(leader, token), Some(RejectReason::Stopped));
    cluster.until("another leader", |cluster| {
        let others = cluster.nodes.values().filter(|node| node.id != leader);
        others.into_iter().any(|node| node.replica.as_ref().unwrap().status().role == Role::Leader)
    });
    disk.clear_faults();
    cluster.reopen(leader, true);
    cluster.settle();
}

/// `Event::Lost` starts an election early, and a false report does no harm.
#[test]
fn a_leader_that_is_known_to_be_gone_is_replaced_at_once() {
    for seed in 10..20 {
        let mut cluster = Cluster::new(3, seed);
        let leader = cluster.elect();
        cluster.propose(leader, &[b"a"]);
        cluster.rounds(30);
        let term = cluster.status(leader).term;
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        // One follower loses its connection although the leader is alive.
        cluster.step(others[0], Event::Lost(ReplicaId(leader)));
        cluster.rounds(30);
        assert_eq!(cluster.leader(), Some(leader), "seed {seed}");
        assert_eq!(cluster.status(leader).term, term, "seed {seed}");
        cluster.crash(leader, false);
        for id in &others {
            cluster.step(*id, Event::Lost(ReplicaId(leader)));
        }
        // This is less than one election timeout.
        let rounds = (0..9).find(|_| {
            cluster.round();
            cluster.leader().is_some_and(|id| id != leader)
        });
        assert!(rounds.is_some(), "seed {seed}: nobody leads yet");
    }
}

/// There are more terms than the state saves, with no flush or only an early one. The log must
/// still know the term of every unflushed entry after a restart.
#[test]
fn replicas_restart_after_more_than_a_thousand_terms() {
    for is_trimmed in [false, true] {
        let mut cluster = Cluster::empty(4);
        for id in 1..=3 {
            let options = options(id, &voters(&[1, 2, 3]), 4);
            let retention_bytes_max = if is_trimmed { 1 } else { options.retention_bytes_max };
            cluster.add(Options { retention_bytes_max, ..options });
        }
        let mut leader = cluster.elect();
        for count in 0..1100 {
            let next = leader % 3 + 1;
            cluster.transfer(leader, next);
            leader = next;
            if is_trimmed && count == 40 {
                cluster.nodes.values().for_each(|node| {
                    node.replica.as_ref().unwrap().db().request_flush();
                });
            }
        }
        let first = cluster.replica(leader).db().log().first().0;
        assert_eq!(first > 1, is_trimmed, "{first}");
        (1..=3).for_each(|id| cluster.crash(id, true));
        (1..=3).for_each(|id| cluster.open(id).unwrap());
        cluster.settle();
    }
}

/// Votes take longer than an election timeout to arrive, as they do when syncs are slow. Candidates
/// must back off until one waits long enough.
#[test]
fn a_leader_is_elected_although_votes_are_slow() {
    let mut cluster = Cluster::new(3, 71);
    let leader = cluster.elect();
    cluster.rounds(20);
    cluster.crash(leader, true);
    let mut held = Vec::new();
    for now in 0..2000 {
        if cluster.leader().is_some() {
            cluster.elect();
            return cluster.converge();
        }
        (1..=3).filter(|id| *id != leader).for_each(|id| cluster.step(id, Event::Tick));
        for _ in 0..5 {
            let is_vote = |envelope: &Envelope| {
                matches!(envelope.message.body, Body::VoteAnswer { kind: VoteKind::Real, .. })
            };
            let (votes, others) = cluster.queue.drain(..).partition::<Vec<_>, _>(is_vote);
            held.extend(votes.into_iter().map(|vote| (now + 40, vote)));
            cluster.queue.extend(others);
            cluster.exchange();
        }
        for (_, vote) in held.extract_if(.., |(due, _)| *due <= now).collect::<Vec<_>>() {
            cluster.step(vote.to.0, Event::Received(vote));
        }
    }
    panic!("nobody is elected");
}
