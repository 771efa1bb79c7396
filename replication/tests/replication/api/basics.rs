//! Elections, proposals and reads under crashes and partitions.
//!
//! A *round* ticks every node once and advances the network and the disks. In `crash` and `reopen`,
//! `true` cuts the power and `false` kills only the process. `settle` and `converge` panic unless
//! all running replicas reach the same state, with every acknowledged entry.

use strandline_replication::group::NodeId;
use strandline_replication::{Body, Envelope, Event, Refusal, ReplicaId, Role, VoteKind};

use crate::common;
use crate::common::Cluster;

#[test]
fn a_follower_refuses_proposals_and_names_the_leader() {
    let mut cluster = Cluster::new(3, 2);
    let (leader, follower) = cluster.elect_with_follower();
    let token = cluster.propose(follower, &[b"a"]);
    assert_eq!(cluster.refusal(follower, token), Some(Refusal::NotLeader(NodeId(leader))));
}

#[test]
fn acknowledged_entries_survive_a_power_cut_on_all_replicas() {
    for seed in (0..20).step_by(common::stride()) {
        let mut cluster = Cluster::new(3, seed);
        // Only half of the pending writes complete at a time, so the power cut finds some in
        // flight.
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
fn follower_reads_see_acknowledged_writes() {
    let mut cluster = Cluster::new(3, 7);
    let (leader, follower) = cluster.elect_with_follower();
    for at in 0..20_u32 {
        cluster.commit(leader, &[&at.to_le_bytes()]);
        cluster.read(follower);
        cluster.read(leader);
    }
    cluster.until("all are read", |cluster| cluster.reads.is_empty());
    assert_eq!(cluster.reads_done, 40);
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
    let disk = cluster.disk(leader).clone();
    for later in 1..40 {
        disk.fail_at(disk.operations() + later, Fault::Eio);
    }
    cluster.write_rounds(leader, 10, &[]);
    assert!(cluster.nodes[&leader].stopped.is_some());
    let token = cluster.propose(leader, &[b"x"]);
    assert_eq!(cluster.refusal(leader, token), Some(Refusal::Stopped));
    cluster.until("another leader", |cluster| {
        cluster.others(leader).iter().any(|id| cluster.status(*id).role == Role::Leader)
    });
    disk.clear_faults();
    cluster.reopen(leader, true);
    cluster.settle();
}

/// There are more terms than the state saves, with no flush or only an early one. The log must
/// still know the term of every unflushed entry after a restart.
#[test]
fn replicas_restart_after_more_than_a_thousand_terms() {
    for is_trimmed in [false, true] {
        let retention = if is_trimmed { 1 } else { 1 << 30 };
        let mut cluster =
            Cluster::of(&[1, 2, 3], 4, |options| options.retention_bytes_max = retention);
        let mut leader = cluster.elect();
        for count in 0..1100 {
            let next = leader % 3 + 1;
            cluster.transfer(leader, next);
            leader = next;
            if is_trimmed && count == 40 {
                for id in 1..=3 {
                    cluster.replica(id).engine().request_flush();
                }
            }
        }
        let first = cluster.replica(leader).engine().log().first().0;
        assert_eq!(first > 1, is_trimmed, "{first}");
        for id in 1..=3 {
            cluster.crash(id, true);
        }
        for id in 1..=3 {
            cluster.open(id).unwrap();
        }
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
        for id in (1..=3).filter(|id| *id != leader) {
            cluster.step(id, Event::Tick);
        }
        for _ in 0..5 {
            let is_vote = |envelope: &Envelope| {
                matches!(envelope.message.body, Body::VoteAnswer { kind: VoteKind::Real, .. })
            };
            let (votes, others) = cluster.queue.drain(..).partition::<Vec<_>, _>(is_vote);
            // Delay each vote by 40 ticks, which is four election timeouts.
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
