//! Bounded staleness, and read requests that are duplicated or delayed.

use crate::common;

use common::Cluster;
use strandline_replication::{Body, Envelope, Event, Message, Outcome, ReplicaId, Role};

/// Advances all clocks by a millisecond and runs a round.
fn round(cluster: &mut Cluster, now_us: &mut u64) {
    *now_us += 1000;
    let ids: Vec<u64> = cluster.nodes.keys().copied().collect();
    for id in ids {
        if let Some(replica) = &mut cluster.node(id).replica {
            replica.set_time(*now_us);
        }
    }
    cluster.round();
}

/// Freshness is measured from the follower's own request. It is unknown until requested and does
/// not advance during a partition.
#[test]
fn a_follower_bounds_the_age_of_its_state() {
    let mut cluster = Cluster::new(3, 5);
    let leader = cluster.elect();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let mut now_us = 1_000_000;
    for _ in 0..20 {
        round(&mut cluster, &mut now_us);
    }
    assert_eq!(cluster.replica(follower).fresh_us(), None, "no refresh was requested");
    for _ in 0..40 {
        cluster.step(follower, Event::KeepFresh { age_us_max: 8_000 });
        round(&mut cluster, &mut now_us);
    }
    let fresh_us = cluster.replica(follower).fresh_us().unwrap();
    assert!(fresh_us < now_us, "freshness dates from the request");
    assert!(now_us - fresh_us <= 8_000, "{} us old", now_us - fresh_us);

    cluster.isolate(follower);
    let cut_us = now_us;
    for token in 0..40_u64 {
        cluster.step(follower, Event::KeepFresh { age_us_max: 8_000 });
        cluster.propose(leader, &[&token.to_le_bytes()]);
        round(&mut cluster, &mut now_us);
    }
    let fresh_us = cluster.replica(follower).fresh_us().unwrap();
    assert!(fresh_us <= cut_us, "no round completes during the partition");

    cluster.heal();
    let acknowledged = cluster.acknowledged_index;
    for _ in 0..60 {
        cluster.step(follower, Event::KeepFresh { age_us_max: 8_000 });
        round(&mut cluster, &mut now_us);
    }
    let replica = cluster.replica(follower);
    assert!(replica.fresh_us().unwrap() > cut_us);
    assert!(replica.db().applied().0 >= acknowledged, "a fresh state has all acknowledged writes");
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
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (reader, other) = (others[0], others[1]);
    cluster.queue.clear();
    cluster.read(reader);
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
    let token = cluster.read(leader);
    cluster.step(leader, Event::LogMoved);
    cluster.step(leader, Event::Received(request));
    cluster.step(leader, Event::Received(from(other)));
    let is_answered = |outcome: &Outcome| matches!(outcome, Outcome::Readable { token: read, .. } if *read == token);
    assert!(!cluster.nodes[&leader].outcomes.iter().any(is_answered));
}

/// A restart resets the round numbers. A delayed answer to the first round of the earlier run must
/// not confirm that of the new one.
#[test]
fn read_contexts_are_not_reused_after_a_restart() {
    let mut cluster = Cluster::new(3, 8);
    let leader = cluster.elect();
    cluster.rounds(20);
    let reader = (1..=3).find(|id| *id != leader).unwrap();
    cluster.read(reader);
    let is_answer = |e: &Envelope| matches!(e.message.body, Body::ReadAnswer { .. });
    for _ in 0..10 {
        (1..=3).for_each(|id| cluster.step(id, Event::LogMoved));
        if cluster.queue.iter().any(is_answer) {
            break;
        }
        cluster.deliver();
    }
    let late = take(&mut cluster, is_answer).pop().unwrap();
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
    let (from, to) = (ReplicaId(leader % 3 + 1), ReplicaId(leader));
    for at in 0..3000_u32 {
        let context = [at.to_le_bytes(); 6].concat().into();
        let message = Message { term, body: Body::ReadRequest { context } };
        cluster.step(leader, Event::Received(Envelope { from, to, cluster: 1, message }));
    }
    assert!((1000..2500).contains(&cluster.queue.len()), "{}", cluster.queue.len());
}
