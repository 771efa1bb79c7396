//! Bounded staleness, and read requests that are duplicated or delayed.
//!
//! A follower asks its leader for a read index. The request has a unique *context*, which the
//! leader repeats in the heartbeats that confirm its leadership. `fresh_us` is the last time at
//! which a replica's state is known to have been current. `Cluster::rounds` counts ticks of 1 ms.

use strandline_replication::{Body, Envelope, Event, ReplicaId, Role};

use crate::common::Cluster;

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
    cluster.rounds(40);
    let now_us = cluster.now_us.unwrap();
    let fresh_us = cluster.replica(follower).fresh_us().unwrap();
    assert!(fresh_us < now_us, "freshness dates from the request");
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

/// Empties the network and returns the matching messages.
fn take(cluster: &mut Cluster, is_wanted: impl Fn(&Envelope) -> bool) -> Vec<Envelope> {
    cluster.queue.drain(..).filter(is_wanted).collect()
}

/// A follower's request reaches a deposed leader twice. Heartbeat answers for the first copy must
/// not confirm the second, because that would also confirm every read queued before it.
#[test]
fn a_duplicated_read_request_is_not_confirmed_by_earlier_answers() {
    let mut cluster = Cluster::new(3, 7);
    let leader = cluster.elect();
    cluster.propose(leader, &[b"a"]);
    cluster.rounds(20);
    let others = cluster.others(leader);
    let (reader, other) = (others[0], others[1]);
    cluster.queue.clear();
    cluster.read(reader);
    // `LogMoved` serves as an empty event, to run one more step.
    cluster.step(reader, Event::LogMoved);
    let request = take(&mut cluster, |e| matches!(e.message.body, Body::ReadRequest { .. }));
    let request = request.into_iter().next().unwrap();
    cluster.step(leader, Event::Received(request.clone()));
    cluster.step(leader, Event::LogMoved);
    let is_asked = |e: &Envelope| matches!(&e.message.body, Body::Heartbeat { context, .. } if !context.is_empty());
    for heartbeat in take(&mut cluster, is_asked) {
        cluster.step(heartbeat.to.0, Event::Received(heartbeat));
    }
    let answers = take(&mut cluster, |e| matches!(e.message.body, Body::HeartbeatAnswer { .. }));
    let from = |id: u64| answers.iter().find(|e| e.from == ReplicaId(id)).unwrap().clone();
    // One answer confirms the first copy. Keep the other follower's answer for later.
    cluster.step(leader, Event::Received(from(reader)));
    // The leader is paused while the others elect a successor.
    cluster.isolate(leader);
    let leads = |cluster: &Cluster, id: u64| cluster.status(id).role == Role::Leader;
    for _ in 0..200 {
        for id in &others {
            cluster.step(*id, Event::Tick);
            if leads(&cluster, *id) && cluster.acknowledged.len() < 4 {
                cluster.propose(*id, &[b"b"]);
            }
        }
        for _ in 0..3 {
            cluster.exchange();
        }
    }
    assert!(leads(&cluster, leader), "the old leader still believes that it leads");
    assert!(cluster.acknowledged_index > cluster.status(leader).committed.0);
    // This read would be stale. Queue the duplicate behind it, and deliver the old answer.
    let token = cluster.read(leader);
    cluster.step(leader, Event::LogMoved);
    cluster.step(leader, Event::Received(request));
    cluster.step(leader, Event::Received(from(other)));
    assert!(!cluster.is_readable(leader, token));
}

/// A replica numbers its read requests from the start again after a restart. A delayed answer to
/// the first request before the restart must not confirm the first one after it.
#[test]
fn read_contexts_are_not_reused_after_a_restart() {
    let mut cluster = Cluster::new(3, 8);
    let leader = cluster.elect();
    cluster.rounds(20);
    let reader = cluster.follower();
    cluster.read(reader);
    let is_answer = |e: &Envelope| matches!(e.message.body, Body::ReadAnswer { .. });
    for _ in 0..10 {
        for id in 1..=3 {
            cluster.step(id, Event::LogMoved);
        }
        if cluster.queue.iter().any(is_answer) {
            break;
        }
        cluster.deliver();
    }
    let late = take(&mut cluster, is_answer).pop().unwrap();
    // This also restarts the reader.
    cluster.lose_log(reader);
    cluster.converge();
    cluster.rounds(20);
    cluster.cut.insert((leader, reader));
    cluster.commit(leader, &[b"newer"]);
    let done = cluster.reads_done;
    cluster.read(reader);
    cluster.step(reader, Event::Received(late));
    assert_eq!(cluster.reads_done, done);
}

#[test]
fn unconfirmed_read_requests_are_bounded() {
    let mut cluster = Cluster::new(3, 9);
    let leader = cluster.elect();
    cluster.converge();
    cluster.queue.clear();
    let term = cluster.status(leader).term;
    for at in 0..3000_u32 {
        // A context has 24 bytes.
        let context = [at.to_le_bytes(); 6].concat().into();
        cluster.forge(cluster.follower(), leader, term, Body::ReadRequest { context });
    }
    // Each accepted request sends two heartbeats, so without a bound there would be 6,000.
    assert!((1000..2500).contains(&cluster.queue.len()), "{}", cluster.queue.len());
}
