//! Groups whose own data fills the disks of some or all replicas.

use crate::common::full_disks::{fill_and_empty, spend_the_reserve_of_a_follower};

#[test]
fn replicas_that_fill_together_can_delete_and_resume() {
    assert!(fill_and_empty(&[1, 2, 3], 1));
}

#[test]
fn a_leader_with_space_refuses_growth_that_its_followers_cannot_store() {
    assert!(fill_and_empty(&[2, 3], 2));
}

/// The follower cannot store the entries before the deletion, so it needs a snapshot.
#[test]
fn a_full_follower_does_not_stop_writes_and_catches_up_after_deletions() {
    assert!(!fill_and_empty(&[3], 3));
}

/// Regression test: a follower whose log was full dropped every message, including the offer of the
/// snapshot that would have freed its disk.
#[test]
fn a_follower_whose_log_is_stuck_catches_up_from_a_snapshot() {
    spend_the_reserve_of_a_follower(4);
}
