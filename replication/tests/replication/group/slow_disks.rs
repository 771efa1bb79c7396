//! Slow disks only slow a group down, and an unhealthy leader hands over.

use strandline_replication::group::{Delay, NodeFacts, Reason};

use crate::common::groups::{Groups, MEMORY_FREE_MIN};
use crate::common::slow_disks::*;

/// The transfers that no operator has asked for: by which node, to which, and why.
fn fault_transfers(groups: &Groups) -> Vec<(u64, u64, Reason)> {
    groups.transfers.iter().copied().filter(|(.., reason)| reason.is_fault()).collect()
}

fn report(groups: &mut Groups, id: u64, facts: NodeFacts) {
    groups.running.get_mut(&id).unwrap().report(facts);
}

#[test]
fn a_sole_voter_leads_only_once_its_term_is_durable() {
    elect_a_sole_voter(1);
}

/// Regression: each timeout began another term, which needed more slow syncs.
#[test]
fn a_late_vote_elects_its_candidate() {
    vote_slowly(1);
}

#[test]
fn a_pre_vote_does_not_complete_late_votes() {
    mix_a_late_vote_with_a_pre_vote(1);
}

/// Regression: a leader sent no heartbeats while it waited for its disk.
#[test]
fn a_leader_outlasts_a_slow_disk_but_not_a_hung_one() {
    stall_the_leader(1);
}

/// Regression: the leader handed over to a node that was just as slow.
#[test]
fn a_leader_stays_among_slow_disks() {
    slow_down_all_disks();
}

#[test]
fn a_leader_with_a_slow_disk_hands_over_to_the_fast_node() {
    let mut groups = start();
    write_on_slow_disks(&mut groups, 90, [300, 200, 1]);
    assert_eq!(fault_transfers(&groups), []);

    write_on_slow_disks(&mut groups, 600, [300, 200, 1]);
    assert_eq!(fault_transfers(&groups), [(1, 3, Reason::DiskStalled)]);
    assert_eq!(groups.leader(), Some(3));
}

#[test]
fn a_write_that_never_reached_the_log_is_refused() {
    hold_a_write_on_hung_disks();
}

/// Regression: errors blamed the majority, or too many writes.
#[test]
fn a_hung_disk_is_named_as_the_cause() {
    hang_the_disks_of_the_followers();
}

/// Regression: only a slow WAL made a leader hand over.
#[test]
fn a_leader_that_is_slow_to_flush_hands_over_to_a_node_that_is_not() {
    assert_eq!(write_without_flushes(&[1, 2]), [(1, 3, Reason::StoreStalled)]);
    assert_eq!(write_without_flushes(&[1, 2, 3]), []);
    assert_eq!(write_without_flushes(&[3]), []);
}

#[test]
fn a_large_write_does_not_keep_a_hung_leader_in_office() {
    hang_the_leader_in_a_large_write();
}

#[test]
fn a_large_write_does_not_wait_for_disks_that_all_hang() {
    let groups = write_fragments_without_flushes(&[1, 2, 3]);
    assert_eq!(groups.leader(), Some(1));
    assert!(groups.delayed_us(1, &[Delay::Busy]) + 1_000_000 < groups.now().steady_us);
}

#[test]
fn a_slow_disk_is_named_instead_of_the_majority() {
    blame_a_slow_disk();
}

#[test]
fn a_slow_vote_is_a_delay_on_all_nodes() {
    wait_for_the_vote_of_a_slow_node();
}

#[test]
fn an_idle_leader_hands_over_once_its_node_has_long_been_unheard() {
    let mut groups = start();
    for (is_unheard, rounds) in [(true, 300), (false, 1), (true, 300)] {
        report(&mut groups, 1, NodeFacts { is_unheard, ..NodeFacts::default() });
        groups.rounds(rounds);
    }
    assert_eq!(fault_transfers(&groups), []);

    groups.rounds(150);
    assert!(matches!(fault_transfers(&groups)[..], [(1, _, Reason::Unheard)]));
}

#[test]
fn nodes_that_are_all_low_on_memory_space_their_transfers_out() {
    let mut groups = start();
    let report_all = |groups: &mut Groups, free| {
        for id in 1..=3 {
            report(groups, id, NodeFacts { free_memory: Some(free), ..NodeFacts::default() });
        }
        groups.rounds(400);
    };
    report_all(&mut groups, MEMORY_FREE_MIN);
    assert_eq!(fault_transfers(&groups), []);

    report_all(&mut groups, MEMORY_FREE_MIN - 1);
    let transfers = fault_transfers(&groups);
    assert!((1..=3).contains(&transfers.len()), "{transfers:?}");
    assert!(transfers.iter().all(|(.., reason)| *reason == Reason::LowMemory));
}

#[test]
fn a_leader_with_a_stuck_executor_hands_over() {
    let mut groups = start();
    for id in [1, 2] {
        groups.running[&id].shared().report_stuck_executor();
    }
    groups.rounds(100);
    assert!(matches!(fault_transfers(&groups)[..], [(1, _, Reason::ExecutorStuck)]));
}

#[test]
fn a_leader_with_a_full_disk_hands_over() {
    let mut groups = start();
    groups.disks[&1].set_full(true);
    for _ in 0..200 {
        groups.propose(1, &[&[7; 2000]]);
        groups.rounds(1);
    }
    assert!(matches!(fault_transfers(&groups)[..], [(1, _, Reason::DiskFull)]));
}
