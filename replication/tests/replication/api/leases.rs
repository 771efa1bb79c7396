//! A leader with a lease serves reads without a quorum, and no other leader is elected meanwhile.
//!
//! A leader gets its lease when a quorum confirms a read. The followers then neither vote nor
//! campaign for a *quiet period*. `Cluster::round` is one tick on every node. A "round" in an
//! assertion's message is a round trip to a quorum.

use strandline_replication::{Event, LeaseOptions, ReplicaId, Role};

use crate::common::{Cluster, TICK_US};

/// Elects a leader and gives it a lease. Returns the cluster, the leader and its followers.
fn with_lease(seed: u64) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::of(&[1, 2, 3], seed, |options| {
        options.lease = Some(LeaseOptions { tick_us: TICK_US, drift_per_mille: 100 });
        options.quiet_ticks = options.election_ticks;
    });
    cluster.now_us = Some(1_000_000);

    let leader = cluster.elect();
    cluster.propose(leader, &[b"a"]);
    cluster.rounds(30);
    assert!(!cluster.status(leader).has_lease, "no read has started a round");
    let token = cluster.read(leader);
    assert!(!cluster.is_readable(leader, token), "the first read needs a round");
    cluster.rounds(3);
    assert!(cluster.is_readable(leader, token));
    assert!(cluster.status(leader).has_lease);
    let others = cluster.others(leader);
    (cluster, leader, others)
}

/// The lease confirms the leader's and followers' reads, even during a partition, until it expires.
#[test]
fn a_leader_reads_without_a_quorum_until_its_lease_ends() {
    let (mut cluster, leader, others) = with_lease(1);
    let token = cluster.read(others[0]);
    cluster.step(others[0], Event::LogMoved);
    cluster.deliver();
    cluster.deliver();
    assert!(cluster.is_readable(others[0], token), "one round trip is enough");
    assert_eq!(cluster.replica(leader).lease_reads(), 1);
    cluster.isolate(leader);
    let mut last = 0;
    for tick in 1..=30 {
        let token = cluster.read(leader);
        if cluster.is_readable(leader, token) {
            last = tick;
        }
        cluster.round();
    }
    // The lease lasts nine ticks minus 10%, and started a few ticks before the partition.
    assert!((3..=8).contains(&last), "answered until tick {last}");
    assert_ne!(cluster.status(leader).role, Role::Leader, "no quorum answers");
}

/// Followers stay quiet even if they suspect the leader or are asked to campaign.
#[test]
fn no_leader_is_elected_during_a_lease() {
    for seed in 2..12 {
        let (mut cluster, leader, others) = with_lease(seed);
        cluster.isolate(leader);
        for _ in 0..30 {
            for id in &others {
                cluster.step(*id, Event::Lost(ReplicaId(leader)));
                cluster.step(*id, Event::Campaign);
            }
            cluster.round();
            let leads = |id: &u64| cluster.status(*id).role == Role::Leader;
            let has_lease = cluster.status(leader).has_lease;
            assert!(!has_lease || !others.iter().any(leads), "seed {seed}");
        }
        cluster.await_successor(leader);
    }
}

/// The restarted follower has forgotten the lease, and its vote would decide the election.
#[test]
fn a_restarted_follower_honours_the_lease() {
    for seed in 12..22 {
        let (mut cluster, leader, others) = with_lease(seed);
        let (restarted, candidate) = (others[0], others[1]);
        // This follower is partitioned until its quiet period has ended.
        cluster.isolate(candidate);
        cluster.rounds(25);
        let token = cluster.read(leader);
        cluster.rounds(3);
        assert!(cluster.is_readable(leader, token) && cluster.status(leader).has_lease);
        cluster.heal();
        cluster.isolate(leader);
        cluster.reopen(restarted, false);
        for _ in 0..30 {
            cluster.step(candidate, Event::Campaign);
            cluster.round();
            let has_lease = cluster.status(leader).has_lease;
            let is_elected = cluster.status(candidate).role == Role::Leader;
            assert!(!has_lease || !is_elected, "seed {seed}");
        }
    }
}

/// Followers may vote for the target of a transfer at once. The lease therefore ends first, and for
/// the whole term, because the transfer may be delayed.
#[test]
fn a_transfer_ends_the_lease() {
    let (mut cluster, leader, others) = with_lease(30);
    cluster.isolate(leader);
    cluster.step(leader, Event::Transfer { to: ReplicaId(others[0]) });
    assert!(!cluster.status(leader).has_lease);
    cluster.heal();
    cluster.rounds(40);
    for _ in 0..5 {
        let token = cluster.read(leader);
        cluster.rounds(4);
        let leads = cluster.status(leader).role == Role::Leader;
        assert!(!leads || cluster.is_readable(leader, token), "a quorum is asked");
        assert!(!cluster.status(leader).has_lease);
    }
}
