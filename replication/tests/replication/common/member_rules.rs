//! Scenarios for the rules that a group member adds to Raft. Each fails with its rule's canary.
//!
//! A *canary* is a deliberate bug. `canaries.rs` runs these functions with one, and the tests in
//! `group` run them without. `outcome(n)` runs `n` ticks of 10 ms, and returns `None` if the write
//! is still undecided.

use strandline_replication::Body;
use strandline_replication::group::{Effects, Failure, Input, NodeId, PeerMessage, Refusal};

use super::groups::Groups;

/// Starts three nodes, of which node 1 leads.
pub fn start() -> Groups {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(1);
    groups.rounds(10);
    groups
}

fn is_append(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Raft(sent) if matches!(sent.message.body, Body::Append { .. }))
}

/// Checks that a write is not executed once it has been refused, although it still arrives.
pub fn overtake_a_forward() {
    let mut groups = start();
    groups.propose(2, &[b"late"]);
    let is_forward = |message: &PeerMessage| matches!(message, PeerMessage::Forward { .. });
    let position = groups.queue.iter().position(|(.., message)| is_forward(message));
    let forward = groups.queue.remove(position.unwrap()).unwrap();

    // The forward is held back. Node 2 asks the leader about it, and the leader refuses a write
    // that it has not seen.
    let lost = Failure::Refused(Refusal::LeaderUnreachable(NodeId(1)));
    assert_eq!(groups.outcome(20), Some(Err(lost)));

    groups.queue.push_back(forward);
    groups.rounds(20);
    assert!(!groups.has(1, b"late"), "a refused write was executed");
}

/// Checks that a forwarded write keeps waiting while its commit is delayed, although the follower
/// asks the leader about it meanwhile.
pub fn query_a_slow_write() {
    let mut groups = start();
    groups.drops = Box::new(|_, _, message| is_append(message));
    groups.propose(2, &[b"slow"]);
    assert_eq!(groups.outcome(20), None);

    groups.drops = Box::new(|_, _, _| false);
    assert_eq!(groups.outcome(200), Some(Ok(b"slow".to_vec())));
}

/// Checks that a replica notices a missed broadcast, which is numbered data that a leader sends
/// outside the log. Broadcast 3 reveals that 2 is missing, and a count of 4 that 4 is missing.
pub fn lose_broadcasts() {
    let mut groups = start();
    let term = groups.status(1).term.0;
    let broadcast = |serial| PeerMessage::Broadcast { term, serial, bytes: Vec::new() };
    let count = |count| PeerMessage::BroadcastCount { term, count };

    for (message, is_missed) in
        [(broadcast(1), false), (broadcast(3), true), (count(3), false), (count(4), true)]
    {
        groups.step(2, Input::Received(NodeId(1), message));
        assert_eq!(groups.missed_broadcasts.remove(&2), is_missed);
    }
}

/// Checks that a voter reports a loss if the leader has started to number the broadcasts for a later
/// replica on its node.
pub fn broadcast_to_a_successor() {
    let mut groups = start();
    let term = groups.status(1).term.0;
    // The top 16 bits name the recipient's generation: 1 here, while this replica has 0.
    let first = PeerMessage::Broadcast { term, serial: (1 << 48) + 1, bytes: Vec::new() };

    groups.step(2, Input::Received(NodeId(1), first));
    assert!(groups.missed_broadcasts.contains(&2));
}

/// Checks that frequent commits reach a follower late, unless it has clients. A leader briefly
/// holds back a *notice*, an append that carries only the commit index. Node 2 counts as having a
/// client because it has forwarded a write.
pub fn hold_notices() {
    let mut groups = start();
    groups.propose(2, &[b"client"]);
    groups.rounds(1);
    for number in 0..10 {
        groups.propose(1, &[&[number]]);
        groups.deliver_all();
    }
    groups.rounds(1);

    groups.propose(1, &[b"last"]);
    groups.deliver_all();
    assert!(groups.has(2, b"last"), "the notice for a node with a client was held");
    assert!(!groups.has(3, b"last"));

    // The timer comes before the next tick.
    assert!(!groups.advance());
    groups.deliver_all();
    assert!(groups.has(3, b"last"));
}

/// Runs a node until it may close, and abandons its requests.
fn stop(groups: &mut Groups, id: u64) {
    groups.step(id, Input::Stop);
    groups.until("the node may close", |groups| groups.running[&id].may_close());
    groups.running.get_mut(&id).unwrap().abandon_requests(&mut Effects::default());
}

/// Checks that a follower waits for its forwarded write before it closes.
pub fn stop_a_follower() {
    let mut groups = start();
    groups.propose(2, &[b"last"]);
    stop(&mut groups, 2);
    assert_eq!(groups.outcome(0), Some(Ok(b"last".to_vec())));
}

/// Checks that a leader has a successor before it closes.
pub fn stop_a_leader() {
    let mut groups = start();
    stop(&mut groups, 1);
    assert!(groups.leader().is_some_and(|leader| leader != 1));
}

/// Checks that a node forwards no write once it is next to leave the cluster.
pub fn write_on_a_leaving_node() {
    let mut groups = start();
    groups.remove(3);
    groups.step(3, Input::Map(groups.map.clone()));
    assert!(groups.running[&3].is_leaving());

    groups.propose(3, &[b"late"]);
    assert_eq!(groups.outcome(0), Some(Err(Failure::Refused(Refusal::Leaving))));
}

/// All nodes resign at once. Each may try each of the others, and then the leadership rests.
pub fn resign_together() {
    let mut groups = start();
    groups.transfers.clear();
    for id in 1..=3 {
        groups.step(id, Input::Resign);
    }
    groups.rounds(100);
    assert!(groups.transfers.len() <= 6 && groups.leader().is_some(), "{:?}", groups.transfers);
}
