//! A leader with a lease serves reads without a quorum, and no other leader is elected meanwhile.

use crate::common;

use common::Cluster;
use strandline_replication::{Event, LeaseOptions, Outcome, ReplicaId, Role};

const TICK_US: u64 = 1000;

fn cluster(seed: u64) -> Cluster {
    Cluster::of(&[1, 2, 3], seed, |options| {
        options.lease = Some(LeaseOptions { tick_us: TICK_US, drift_per_mille: 100 });
        options.quiet_ticks = options.election_ticks;
    })
}

fn set_time(cluster: &mut Cluster, now_us: u64) {
    let ids: Vec<u64> = cluster.nodes.keys().copied().collect();
    for id in ids {
        if let Some(replica) = &mut cluster.node(id).replica {
            replica.set_time(now_us);
        }
    }
}

fn rounds(cluster: &mut Cluster, now_us: &mut u64, count: usize) {
    for _ in 0..count {
        *now_us += TICK_US;
        set_time(cluster, *now_us);
        cluster.round();
    }
}

fn is_answered(cluster: &Cluster, id: u64, token: u64) -> bool {
    cluster.nodes[&id].outcomes.iter().any(|outcome| {
        matches!(outcome, Outcome::Readable { token: answered, .. } if *answered == token)
    })
}

/// Elects a leader and gives it a lease. Returns its id, the followers' ids and the time.
fn with_lease(cluster: &mut Cluster) -> (u64, Vec<u64>, u64) {
    let mut now_us = 1_000_000;
    set_time(cluster, now_us);
    let leader = cluster.elect();
    cluster.propose(leader, &[b"a"]);
    rounds(cluster, &mut now_us, 30);
    assert!(!cluster.replica(leader).has_lease(), "no read has started a round");
    let token = cluster.read(leader);
    assert!(!is_answered(cluster, leader, token), "the first read needs a round");
    rounds(cluster, &mut now_us, 3);
    assert!(is_answered(cluster, leader, token));
    assert!(cluster.replica(leader).has_lease());
    let others = (1..=3).filter(|id| *id != leader).collect();
    (leader, others, now_us)
}

/// The lease confirms the leader's and followers' reads, even during a partition, until it expires.
#[test]
fn a_leader_reads_without_a_quorum_until_its_lease_ends() {
    let mut cluster = cluster(1);
    let (leader, others, mut now_us) = with_lease(&mut cluster);
    let token = cluster.read(others[0]);
    cluster.step(others[0], Event::LogMoved);
    cluster.deliver();
    cluster.deliver();
    assert!(is_answered(&cluster, others[0], token), "one round trip is enough");
    cluster.isolate(leader);
    let mut last = 0;
    for tick in 1..=30 {
        let token = cluster.read(leader);
        if is_answered(&cluster, leader, token) {
            last = tick;
        }
        rounds(&mut cluster, &mut now_us, 1);
    }
    // The lease lasts nine ticks minus 10%, and started a few ticks before the partition.
    assert!((3..=8).contains(&last), "answered until tick {last}");
    assert_ne!(cluster.status(leader).role, Role::Leader, "no quorum answers");
}

/// Followers stay quiet even if they suspect the leader or are asked to campaign.
#[test]
fn no_leader_is_elected_during_a_lease() {
    for seed in 2..12 {
        let mut cluster = cluster(seed);
        let (leader, others, mut now_us) = with_lease(&mut cluster);
        cluster.isolate(leader);
        for _ in 0..30 {
            for id in &others {
                cluster.step(*id, Event::Lost(ReplicaId(leader)));
                cluster.step(*id, Event::Campaign);
            }
            rounds(&mut cluster, &mut now_us, 1);
            let leads = |id: &u64| cluster.status(*id).role == Role::Leader;
            let has_lease = cluster.replica(leader).has_lease();
            assert!(!has_lease || !others.iter().any(leads), "seed {seed}");
        }
        cluster.await_successor(leader);
    }
}

/// The restarted follower has forgotten the lease, and its vote would decide the election.
#[test]
fn a_restarted_follower_honours_the_lease() {
    for seed in 12..22 {
        let mut cluster = cluster(seed);
        let (leader, others, mut now_us) = with_lease(&mut cluster);
        let (restarted, candidate) = (others[0], others[1]);
        // This follower is partitioned until its quiet period has ended.
        cluster.isolate(candidate);
        rounds(&mut cluster, &mut now_us, 25);
        let token = cluster.read(leader);
        rounds(&mut cluster, &mut now_us, 3);
        assert!(is_answered(&cluster, leader, token) && cluster.replica(leader).has_lease());
        cluster.heal();
        cluster.isolate(leader);
        cluster.reopen(restarted, false);
        set_time(&mut cluster, now_us);
        for _ in 0..30 {
            cluster.step(candidate, Event::Campaign);
            rounds(&mut cluster, &mut now_us, 1);
            let has_lease = cluster.replica(leader).has_lease();
            let is_elected = cluster.status(candidate).role == Role::Leader;
            assert!(!has_lease || !is_elected, "seed {seed}");
        }
    }
}

/// Followers may vote for the target of a transfer at once. The lease therefore ends first, and for
/// the whole term, because the transfer may be delayed.
#[test]
fn a_transfer_ends_the_lease() {
    let mut cluster = cluster(30);
    let (leader, others, mut now_us) = with_lease(&mut cluster);
    cluster.isolate(leader);
    cluster.step(leader, Event::Transfer { to: ReplicaId(others[0]) });
    assert!(!cluster.replica(leader).has_lease());
    cluster.heal();
    rounds(&mut cluster, &mut now_us, 40);
    for _ in 0..5 {
        let token = cluster.read(leader);
        rounds(&mut cluster, &mut now_us, 4);
        let leads = cluster.status(leader).role == Role::Leader;
        assert!(!leads || is_answered(&cluster, leader, token), "a quorum is asked");
        assert!(!cluster.replica(leader).has_lease());
    }
}
