//! A leader that cannot run commands. The bodies are in `common`, because `canaries.rs` runs them too.

use crate::common::takeover;

#[test]
fn a_hung_leader_gives_way_and_does_not_lead_until_its_command_has_ended() {
    for sender in [1, 2] {
        takeover::hang_the_preferred_leader(sender);
    }
}

#[test]
fn a_hung_leader_without_a_successor_still_takes_plain_writes() {
    takeover::hang_the_only_node();
}

#[test]
fn a_hung_node_that_is_elected_again_takes_plain_writes() {
    takeover::elect_a_hung_node();
}

#[test]
fn slow_commands_complete_after_one_transfer() {
    takeover::run_slow_commands();
}

#[test]
fn progress_extends_the_limit_of_a_command_but_not_for_ever() {
    takeover::loop_for_ever();
}

#[test]
fn the_least_impaired_node_keeps_the_leadership() {
    takeover::impair_all_nodes();
}

#[test]
fn commands_fail_while_no_transfer_succeeds() {
    takeover::lose_the_transfers();
}

/// Regression: a leader whose disk was slow to read set the pace of its group.
#[test]
fn a_leader_hands_over_if_commands_wait_for_its_reads_but_not_for_its_computing() {
    takeover::queue_behind_a_command();
}
