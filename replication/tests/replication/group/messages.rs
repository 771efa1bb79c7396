//! The messages of a leader that Raft does not repeat, and those that it holds back.

use crate::common::member_rules;

#[test]
fn a_missed_broadcast_is_reported() {
    member_rules::lose_broadcasts();
}

#[test]
fn frequent_notices_of_commits_wait_briefly_unless_the_follower_has_clients() {
    member_rules::hold_notices();
}
