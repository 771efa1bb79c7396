//! Scenarios in which a follower's read would be stale if its leader answered without heartbeats.
//!
//! Each breaks one of the conditions in `replication/src/raft/read/mod.rs`. Most need no assertion,
//! because `Cluster` panics if a read is stale.

use strandline_replication::{
    Body, Envelope, Event, MemberRole, MembershipChange, ReplicaId, Role,
};

use super::{Cluster, options, set};

/// Returns an idle cluster of `count` voters, its leader and one follower.
pub fn idle(count: u64, seed: u64) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(count, seed);
    let (leader, follower) = cluster.elect_with_follower();
    cluster.rounds(20);
    cluster.converge();
    cluster.queue.clear();
    (cluster, leader, follower)
}

/// Empties the network and returns the matching messages.
pub fn take(cluster: &mut Cluster, is_wanted: impl Fn(&Body) -> bool) -> Vec<Envelope> {
    cluster.queue.drain(..).filter(|envelope| is_wanted(&envelope.message.body)).collect()
}

/// Starts a read on a follower, and takes its request out of the network.
pub fn hold_request(cluster: &mut Cluster, reader: u64) -> Envelope {
    cluster.read(reader);
    take(cluster, |body| matches!(body, Body::ReadRequest { .. })).pop().unwrap()
}

/// Delivers a request, and takes the immediate answer out of the network, if there is one.
fn hold_answer(cluster: &mut Cluster, request: Envelope) -> Option<Envelope> {
    cluster.step(request.to.0, Event::Received(request));
    take(cluster, |body| matches!(body, Body::ReadAnswer { .. })).pop()
}

/// Cuts off `side`, whose first replica leads, and stops its clocks. The others elect a leader and
/// commit a write.
pub fn depose(cluster: &mut Cluster, side: &[u64]) {
    let rest = Vec::from_iter(cluster.ids().into_iter().filter(|id| !side.contains(id)));
    for one in side {
        cluster.cut.extend(rest.iter().flat_map(|other| [(*one, *other), (*other, *one)]));
    }

    for _ in 0..2000 {
        for id in &rest {
            cluster.step(*id, Event::Tick);
            cluster.propose(*id, &[b"newer"]);
        }
        for _ in 0..3 {
            cluster.exchange();
        }

        let old = cluster.status(side[0]);
        assert_eq!(old.role, Role::Leader, "the old leader still believes that it leads");
        if cluster.acknowledged_index > old.committed.0 {
            return;
        }
    }
    panic!("the others have committed nothing");
}

/// Reads on a follower, and delivers messages without a tick. The read must keep waiting.
fn read_in_vain(cluster: &mut Cluster, reader: u64) {
    let token = cluster.read(reader);
    for _ in 0..6 {
        cluster.exchange();
    }
    assert!(cluster.reads.contains_key(&token), "the read is neither served nor refused");
}

/// Two of five voters are cut off.
pub fn read_in_a_minority(seed: u64) {
    let (mut cluster, leader, reader) = idle(5, seed);
    depose(&mut cluster, &[leader, reader]);
    read_in_vain(&mut cluster, reader);
}

/// A learner is cut off with the leader of three voters.
pub fn read_on_a_learner(seed: u64) {
    let (mut cluster, leader, _) = idle(3, seed);
    cluster.add(options(4, &[], seed));
    cluster.commit_change(vec![set(4, MemberRole::Learner)]);
    cluster.rounds(20);
    cluster.converge();

    depose(&mut cluster, &[leader, 4]);
    read_in_vain(&mut cluster, 4);
}

/// Both followers are replaced. The leader is cut off with the old voters before it has applied the
/// end of the joint phase, and the new voters go on without it.
pub fn read_in_half_of_a_joint_membership(seed: u64) {
    let (mut cluster, leader, _) = idle(3, seed);
    let old = cluster.others(leader);
    for id in [4, 5] {
        cluster.add(options(id, &[], seed));
        cluster.commit_change(vec![set(id, MemberRole::Learner)]);
        cluster.rounds(20);
    }

    let mut changes = vec![set(4, MemberRole::Voter), set(5, MemberRole::Voter)];
    changes.extend(old.iter().map(|id| MembershipChange::Remove(ReplicaId(*id))));
    cluster.change(changes);
    while !cluster.status(leader).membership.is_joint() {
        cluster.advance();
    }
    cluster.apply_hangs = leader;
    cluster.rounds(5);

    depose(&mut cluster, &[leader, old[0], old[1]]);
    read_in_vain(&mut cluster, old[0]);
}

/// The leader fails before its followers learn that a write is committed. Its successor is known,
/// but cannot commit.
pub fn read_before_the_first_commit(seed: u64) {
    let (mut cluster, leader, _) = idle(3, seed);
    let token = cluster.propose(leader, &[b"acknowledged"]);
    while !cluster.acknowledged.contains(&token) {
        cluster.deliver_one();
        cluster.turn_disks();
    }
    cluster.queue.clear();
    cluster.isolate(leader);
    cluster.drops = |body| matches!(body, Body::Append { .. });

    let successor = cluster.await_successor(leader);
    let reader = cluster.others(leader).into_iter().find(|id| *id != successor).unwrap();
    cluster.until("the successor is known", |cluster| {
        cluster.status(reader).leader == Some(ReplicaId(successor))
    });
    read_in_vain(&mut cluster, reader);
}

/// A request reaches a replica that does not lead in the request's term: first one that has handed
/// its leadership on, and then one that has not noticed that it is deposed.
pub fn ask_outside_the_term(seed: u64) {
    let (mut cluster, leader, reader) = idle(3, seed);
    let request = hold_request(&mut cluster, reader);
    let successor = cluster.others(leader)[1];
    cluster.transfer(leader, successor);
    cluster.commit(successor, &[b"newer"]);
    cluster.converge();
    assert_eq!(hold_answer(&mut cluster, request), None, "a follower has answered");

    depose(&mut cluster, &[successor]);
    let reader = if cluster.leader() == Some(reader) { leader } else { reader };
    let request = Envelope { to: ReplicaId(successor), ..hold_request(&mut cluster, reader) };
    assert_eq!(hold_answer(&mut cluster, request), None, "a deposed leader has answered");
}

/// An answer is delayed until a write has been acknowledged and another read has begun.
pub fn delay_an_answer(seed: u64) {
    let (mut cluster, leader, reader) = idle(3, seed);
    let request = hold_request(&mut cluster, reader);
    let late = hold_answer(&mut cluster, request).unwrap();
    cluster.isolate(reader);
    cluster.paused = reader;
    cluster.commit(leader, &[b"newer"]);

    cluster.read(reader);
    cluster.step(reader, Event::Received(late));
    assert_eq!(cluster.reads_done, 1, "only the first read is served");
}

/// A replica numbers its read requests from the start again after a restart. A delayed answer to
/// the first request before the restart must not confirm the first one after it.
pub fn delay_an_answer_past_a_restart(seed: u64) {
    let (mut cluster, leader, reader) = idle(3, seed);
    let request = hold_request(&mut cluster, reader);
    let late = hold_answer(&mut cluster, request).unwrap();

    // This also restarts the reader.
    cluster.lose_log(reader);
    cluster.converge();
    cluster.rounds(20);
    cluster.cut.insert((leader, reader));
    cluster.commit(leader, &[b"newer"]);

    cluster.read(reader);
    cluster.step(reader, Event::Received(late));
    assert_eq!(cluster.reads_done, 0);
}

/// A request is delayed until its leader has been deposed and has begun a read of its own.
pub fn delay_a_request(seed: u64) {
    let (mut cluster, leader, reader) = idle(3, seed);
    let late = hold_request(&mut cluster, reader);
    depose(&mut cluster, &[leader]);

    let token = cluster.read(leader);
    cluster.step(leader, Event::Received(late));
    assert!(!cluster.is_readable(leader, token));
}
