//! The outcome of a write whose messages are lost. Node 1 leads at first.
//!
//! A follower sends a write to the leader in a `Forward`, and asks with a `ForwardQuery` if no
//! `ForwardReply` comes. `Refused` promises that the write has had no effect, and `Unknown`
//! promises nothing. `outcome(n)` runs `n` ticks of 10 ms, and returns `None` if the write is still
//! undecided. The test machine replies with the commands themselves.

use strandline_replication::group::{Failure, Input, NodeId, PeerMessage, Refusal};
use strandline_replication::{Body, ReplicaId};

use crate::common::groups::Groups;
use crate::common::member_rules;

const WRITE: &[&[u8]] = &[b"one", b"two"];
const LEADER_LOST: Option<Result<Vec<u8>, Failure>> =
    Some(Err(Failure::Refused(Refusal::LeaderLost)));

/// Starts three nodes, whose messages are then lost if `drops` returns true for their sender.
fn start(drops: fn(u64, &PeerMessage) -> bool) -> Groups {
    let mut groups = member_rules::start();
    groups.drops = Box::new(move |from, _, message| drops(from, message));
    groups
}

#[test]
fn any_node_accepts_a_write() {
    let mut groups = start(|_, _| false);
    for id in [1, 2] {
        groups.propose(id, WRITE);
        assert_eq!(groups.outcome(200), Some(Ok(WRITE.concat())));
    }
}

#[test]
fn a_follower_replies_from_its_own_log_when_the_leaders_reply_is_lost() {
    let mut groups = start(|_, message| matches!(message, PeerMessage::ForwardReply { .. }));
    groups.propose(2, WRITE);
    assert_eq!(groups.outcome(200), Some(Ok(WRITE.concat())));
}

#[test]
fn a_write_that_is_lost_with_the_leader_is_refused() {
    let mut groups = start(|from, _| from == 1);
    groups.propose(2, WRITE);
    assert_eq!(groups.outcome(200), LEADER_LOST);
}

#[test]
fn a_forwarded_write_keeps_waiting_through_a_long_election() {
    let mut groups = start(|_, _| true);
    groups.propose(2, WRITE);
    groups.step(2, Input::Disconnected(NodeId(1)));
    assert_eq!(groups.outcome(500), None);

    groups.drops = Box::new(|from, _, _| from == 1);
    assert_eq!(groups.outcome(200), LEADER_LOST);
}

#[test]
fn a_deposed_leaders_proposal_is_undecided_until_a_later_term_commits() {
    let mut groups = start(|from, message| match message {
        PeerMessage::Raft(sent) if matches!(sent.message.body, Body::Append { .. }) => true,
        _ => from == 1,
    });
    groups.propose(1, WRITE);
    groups.rounds(100);

    // The old leader follows the new one, but could still be elected and commit its entries.
    let status = groups.status(1);
    assert!(status.leader.is_some_and(|new| new != status.id) && status.last_term < status.term);
    assert!(groups.running[&1].has_pending_proposals());

    groups.drops = Box::new(|_, _, _| false);
    assert_eq!(groups.outcome(200), Some(Err(Failure::Refused(Refusal::Overwritten))));
    assert!((1..=3).all(|id| groups.status(id).last_term == groups.status(id).term));
}

#[test]
fn a_lost_forward_is_refused_and_is_not_executed_if_it_arrives_later() {
    member_rules::overtake_a_forward();
}

#[test]
fn a_query_does_not_end_a_write_that_is_in_progress() {
    member_rules::query_a_slow_write();
}

#[test]
fn a_lost_reply_is_repeated_to_a_node_whose_log_does_not_have_the_write() {
    let mut groups = start(|from, message| match message {
        PeerMessage::Raft(sent) if matches!(sent.message.body, Body::Append { .. }) => {
            sent.to == ReplicaId(2)
        }
        _ => from == 1 && matches!(message, PeerMessage::ForwardReply { .. }),
    });
    groups.propose(2, WRITE);
    assert_eq!(groups.outcome(2), None);

    groups.drops = Box::new(|_, to, message| match message {
        PeerMessage::Raft(sent) => to == 2 && matches!(sent.message.body, Body::Append { .. }),
        _ => false,
    });
    assert_eq!(groups.outcome(20), Some(Ok(WRITE.concat())));
}

#[test]
fn a_forward_has_an_unknown_outcome_if_its_queries_are_lost_too() {
    let mut groups = start(|_, message| {
        matches!(message, PeerMessage::Forward { .. } | PeerMessage::ForwardQuery { .. })
    });
    groups.propose(2, WRITE);
    groups.step(2, Input::Interrupted(NodeId(1)));
    assert_eq!(groups.outcome(200), Some(Err(Failure::Unknown)));
}
