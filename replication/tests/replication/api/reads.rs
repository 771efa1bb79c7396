//! The cost of reads, bounded staleness, and read requests that are duplicated or delayed.
//!
//! A follower asks its leader for a read index. The request has a unique *context*, which the
//! leader repeats in any heartbeats that confirm its leadership. `fresh_us` is the last time at
//! which a replica's state is known to have been current. `Cluster::rounds` counts ticks of 1 ms.

use strandline_replication::{Body, Event};

use crate::common::Cluster;
use crate::common::reads::{self, depose, hold_request, idle, take};

/// Starts a write and three reads before each one-way trip of 15 ms, so that they overlap. Returns
/// the most one-way trips that a read has taken.
fn slowest_read(cluster: &mut Cluster, leader: u64, reader: u64) -> u64 {
    let mut waiting = Vec::new();
    let mut slowest = 0;
    for trip in 0..20 {
        cluster.now_us = Some(trip * 15_000);
        cluster.propose(leader, &[b"write"]);
        waiting.extend([(); 3].map(|()| (cluster.read(reader), trip)));
        cluster.exchange();

        slowest = waiting.iter().map(|(_, began)| trip + 1 - began).fold(slowest, u64::max);
        waiting.retain(|(token, _)| !cluster.is_readable(reader, *token));
    }
    slowest
}

#[test]
fn a_read_takes_one_round_trip_if_its_replica_and_the_leader_are_a_majority() {
    // The columns are the voters, whether the leader reads, and the round trips.
    for (voters, on_leader, round_trips) in
        [(2, false, 1), (3, false, 1), (3, true, 1), (4, false, 2), (5, false, 2), (5, true, 1)]
    {
        let (mut cluster, leader, follower) = idle(voters, 3);
        let reader = if on_leader { leader } else { follower };
        let trips = slowest_read(&mut cluster, leader, reader);
        assert_eq!(trips, 2 * round_trips, "{voters} voters, on the leader: {on_leader}");
    }
}

/// The follower is syncing a later entry, and has missed the news that the read index is committed.
#[test]
fn a_read_on_a_follower_waits_for_neither_its_disk_nor_the_commit_index() {
    let (mut cluster, leader, reader) = idle(3, 4);
    cluster.drops = |body| matches!(body, Body::Append { entries, .. } if entries.is_empty());
    let write = cluster.propose(leader, &[b"committed"]);
    for _ in 0..3 {
        cluster.exchange();
    }
    assert!(cluster.acknowledged.contains(&write));
    assert!(cluster.status(reader).committed.0 < cluster.acknowledged_index);

    let first = cluster.read(reader);
    cluster.deliver();
    cluster.deliver();
    assert!(cluster.is_readable(reader, first));

    // Only `exchange` lets the disks work.
    cluster.propose(leader, &[b"not synced"]);
    cluster.deliver();
    let second = cluster.read(reader);
    cluster.deliver();
    cluster.deliver();
    assert!(cluster.is_readable(reader, second));
}

#[test]
fn a_request_replaces_heartbeats_only_under_its_conditions() {
    for seed in 1..=3 {
        reads::read_in_a_minority(seed);
        reads::read_on_a_learner(seed);
        reads::read_in_half_of_a_joint_membership(seed);
        reads::read_before_the_first_commit(seed);
        reads::ask_outside_the_term(seed);
    }
}

#[test]
fn delayed_messages_confirm_no_later_read() {
    for seed in 1..=3 {
        reads::delay_a_request(seed);
        reads::delay_an_answer(seed);
        reads::delay_an_answer_past_a_restart(seed);
    }
}

/// Freshness is measured from the follower's own request. It is unknown until requested and does
/// not advance during a partition.
#[test]
fn a_follower_bounds_the_age_of_its_state() {
    let mut cluster = Cluster::new(3, 5);
    let (leader, follower) = cluster.elect_with_follower();
    cluster.now_us = Some(1_000_000);
    cluster.rounds(20);
    assert_eq!(cluster.replica(follower).fresh_us(), None, "no refresh was requested");

    // A request lasts for 100 ticks.
    let keep_fresh = || Event::KeepFresh { age_us_max: 8_000 };
    cluster.step(follower, keep_fresh());
    let asked_us = cluster.now_us;
    cluster.round();
    assert_eq!(cluster.replica(follower).fresh_us(), asked_us, "freshness dates from the request");

    cluster.rounds(40);
    let now_us = cluster.now_us.unwrap();
    let fresh_us = cluster.replica(follower).fresh_us().unwrap();
    assert!(now_us - fresh_us <= 8_000, "{} us old", now_us - fresh_us);

    cluster.isolate(follower);
    cluster.write_rounds(leader, 40, &[]);
    let fresh_us = cluster.replica(follower).fresh_us().unwrap();
    // `fresh_us` advances only when the leader confirms a read.
    assert!(fresh_us <= now_us, "no round completes during the partition");

    cluster.heal();
    cluster.step(follower, keep_fresh());
    cluster.rounds(60);
    let replica = cluster.replica(follower);
    assert!(replica.fresh_us().unwrap() > now_us);
    let acknowledged = cluster.acknowledged_index;
    assert!(
        replica.engine().applied().0 >= acknowledged,
        "a fresh state has all acknowledged writes"
    );
}

/// A follower's request reaches a deposed leader twice. Heartbeat answers for the first copy must
/// not confirm the second, because that would also confirm every read queued before it. With five
/// voters, the request needs heartbeats.
#[test]
fn a_duplicated_read_request_is_not_confirmed_by_earlier_answers() {
    let (mut cluster, leader, reader) = idle(5, 7);
    let request = hold_request(&mut cluster, reader);
    cluster.step(leader, Event::Received(request.clone()));
    cluster.deliver();
    let mut answers = take(&mut cluster, |body| matches!(body, Body::HeartbeatAnswer { .. }));
    assert_eq!(answers.len(), 4);

    // Two answers confirm the first copy. Keep the other two for later.
    for answer in answers.drain(..2) {
        cluster.step(leader, Event::Received(answer));
    }
    depose(&mut cluster, &[leader]);

    // This read would be stale. Queue the duplicate behind it, and deliver the old answers.
    let token = cluster.read(leader);
    cluster.step(leader, Event::Received(request));
    for answer in answers {
        cluster.step(leader, Event::Received(answer));
    }
    assert!(!cluster.is_readable(leader, token));
}

#[test]
fn unconfirmed_read_requests_are_bounded() {
    let (mut cluster, leader, reader) = idle(5, 9);
    let term = cluster.status(leader).term;
    for at in 0..3000_u32 {
        // A context has 24 bytes.
        let context = [at.to_le_bytes(); 6].concat().into();
        cluster.forge(reader, leader, term, Body::ReadRequest { context });
    }
    // Each accepted request sends four heartbeats, so without a bound there would be 12,000.
    assert!((2000..5000).contains(&cluster.queue.len()), "{}", cluster.queue.len());
}
