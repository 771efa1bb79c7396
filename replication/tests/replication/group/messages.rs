//! The messages of a leader that Raft does not repeat, and those that it holds back.
//!
//! A *broadcast* is data that a leader sends outside the log, so a replica must report one that it
//! has missed. A *notice* is an append that carries only the commit index. The bodies of the tests
//! are in `member_rules`, because `canaries.rs` runs them too.

use crate::common::member_rules;

#[test]
fn a_missed_broadcast_is_reported() {
    member_rules::lose_broadcasts();
}

#[test]
fn a_broadcast_for_a_later_replica_is_reported_as_a_loss() {
    member_rules::broadcast_to_a_successor();
}

#[test]
fn frequent_notices_of_commits_wait_briefly_unless_the_follower_has_clients() {
    member_rules::hold_notices();
}
