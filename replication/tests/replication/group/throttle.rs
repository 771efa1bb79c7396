//! The rate to which a group limits its writers.
//!
//! A follower reports the bytes per second that it sustains in a `Backlog`, which expires unless it
//! is repeated. The leader, node 1, sends all nodes the resulting limit. The *floor* is 1 MiB/s,
//! the lowest limit that a follower can impose if there is a quorum without it. `start` takes the
//! witnesses and the memtable size.

use strandline_replication::group::{Backlog, Input, NodeId, PeerMessage};

use crate::common::throttling::{
    ENTRY_LEN, MIB, follow_a_slow_voter, outrun_a_limping_voter, rates, start,
    wait_behind_the_appends_to_a_slow_voter, write_beside_a_backlog,
};

#[test]
fn writers_follow_a_slow_voter_but_not_one_that_hangs() {
    follow_a_slow_voter();
}

/// Regression: the group wrote at a fifth of its rate.
#[test]
fn a_limping_voter_does_not_set_the_pace() {
    outrun_a_limping_voter();
}

#[test]
#[ignore = "slow"]
fn slow_compaction_or_applying_on_a_spare_voter_costs_about_a_third_at_most() {
    // The columns are the voter's rate in MB/s, and the percentage of 8 MB/s that is written.
    for (rate, expected) in [(1, 100..101), (3, 65..80), (6, 75..85)] {
        let percent = write_beside_a_backlog(rate * 1_000_000);
        assert!(expected.contains(&percent), "{rate} MB/s: {percent} %");
    }
}

#[test]
fn a_write_through_a_slow_voter_does_not_time_out_while_that_voter_makes_progress() {
    wait_behind_the_appends_to_a_slow_voter();
}

#[test]
fn only_a_voter_that_the_quorum_needs_lowers_the_rate_below_the_floor() {
    let mut groups = start(&[], 4 << 20);

    // The columns are the rates that the voters 2 and 3 report, and the leader's limit.
    for (reported, expected) in [
        ([Some(4096), None], MIB),
        ([Some(4096), Some(8 * MIB)], MIB),
        ([Some(4096), Some(8192)], 8192),
    ] {
        for (from, rate) in (2..).zip(reported) {
            let backlog = PeerMessage::Backlog(Backlog { rate, has_waiting_writers: false });
            groups.step(1, Input::Received(NodeId(from), backlog));
        }
        groups.rounds(30);
        assert_eq!(rates(&groups), [Some(expected); 3]);

        groups.until("the messages have expired", |groups| rates(groups) == [None; 3]);
    }
}

#[test]
fn the_rate_of_a_follower_is_divided_among_the_nodes_whose_writers_wait() {
    let mut groups = start(&[3], 4 << 20);

    // The columns are the rates that the voter 2 and the witness 3 report, whether their writers
    // wait, and the leader's limit.
    for (reported, are_waiting, expected) in [
        ([Some(8 * MIB), None], [false, true], Some(8 * MIB)),
        ([Some(8 * MIB), None], [true, true], Some(4 * MIB)),
        ([Some(1), None], [true, false], Some(MIB)),
        ([None, Some(8 * MIB)], [true, true], None),
    ] {
        for ((from, rate), has_waiting_writers) in (2..).zip(reported).zip(are_waiting) {
            let backlog = PeerMessage::Backlog(Backlog { rate, has_waiting_writers });
            groups.step(1, Input::Received(NodeId(from), backlog));
        }
        groups.rounds(30);
        assert_eq!(rates(&groups), [expected; 3]);

        groups.until("the messages have expired", |groups| rates(groups) == [None; 3]);
    }
}

#[test]
fn a_follower_whose_flushes_lag_slows_the_leader_until_they_count_as_hung() {
    let mut groups = start(&[], 256 << 10);
    // Node 3 stops flushing. Write until its own engine demands a limit.
    groups.without_work.insert(3);

    for number in 0..=u8::MAX {
        if groups.running[&3].replica().engine().write_rate().is_some() {
            break;
        }
        assert!(groups.write(1, &[number; ENTRY_LEN]));
    }
    groups.until("the leader is limited", |groups| rates(groups)[0].is_some());
    assert_eq!(groups.running[&1].replica().engine().write_rate(), None);

    groups.until("the limit is lifted", |groups| rates(groups)[0].is_none());
    assert!(groups.running[&3].replica().engine().write_rate().is_some());
}
