//! The rate to which a group limits its writers.

use std::collections::VecDeque;

use strandline_replication::Body;
use strandline_replication::cluster::Mode;
use strandline_replication::group::{Backlog, Input, NodeId, PeerMessage};

use crate::common::groups::Groups;

const MIB: u64 = 1 << 20;
const ENTRY_LEN: usize = 20_000;
const TICKS_PER_SECOND: u64 = 100;

/// Starts a group that node 1 leads. A slow voter should settle at a lag of 4 MiB.
fn start(witnesses: &[u64], memtable_size: usize) -> Groups {
    let mut groups = Groups::start_with(3, witnesses, Mode::default(), move |options| {
        options.db.wal.segment_size = 1 << 20;
        options.db.wal.pending_size_max = 256 << 10;
        options.db.engine.memtable_size = memtable_size;
        options.uncommitted_len_max = MIB;
        options.retention_bytes_max = 16 * MIB;
    });
    groups.transfer(1);
    groups.rounds(20);
    groups
}

/// Returns the rate to which each node limits its own writers.
fn rates(groups: &Groups) -> [Option<u64>; 3] {
    [1, 2, 3].map(|id| groups.running[&id].replica().db().stats().0.throttle.rate)
}

/// A writer on node 2 that obeys its node's limit, and a slow link from the leader to node 3.
#[derive(Default)]
struct Load {
    /// The bytes that the writer may still write.
    credit: u64,
    link: VecDeque<PeerMessage>,
}

impl Load {
    /// Runs ticks in which the writer wants to add four entries and the link carries `carried`.
    fn run(&mut self, groups: &mut Groups, ticks: usize, carried: usize) {
        let wanted = 4 * ENTRY_LEN as u64;
        for _ in 0..ticks {
            self.credit +=
                rates(groups)[1].map_or(wanted, |rate| wanted.min(rate / TICKS_PER_SECOND));
            while let Some(left) = self.credit.checked_sub(ENTRY_LEN as u64) {
                self.credit = left;
                groups.propose(2, &[&[7; ENTRY_LEN]]);
            }

            self.carry(groups, carried);
            self.deliver_the_rest(groups);
        }
    }

    fn carry(&mut self, groups: &mut Groups, count: usize) {
        let mut carried = 0;
        while carried < count
            && let Some(append) = self.link.pop_front()
        {
            carried += entry_count(&append).expect("the link holds only appends");
            groups.step(3, Input::Received(NodeId(1), append));
        }
    }

    /// Delivers all messages except the appends to node 3, and ticks.
    fn deliver_the_rest(&mut self, groups: &mut Groups) {
        loop {
            if let Some((1, 3, message)) = groups.queue.front()
                && entry_count(message).is_some()
            {
                self.link.extend(groups.queue.pop_front().map(|(.., append)| append));
            } else if groups.advance() {
                return;
            }
        }
    }
}

fn entry_count(message: &PeerMessage) -> Option<usize> {
    let PeerMessage::Raft(envelope) = message else { return None };
    let Body::Append { entries, .. } = &envelope.message.body else { return None };
    Some(entries.len())
}

fn lag_of_node_3(groups: &Groups) -> u64 {
    let peers = groups.status(1).peers;
    peers.iter().find(|peer| NodeId::hosting(peer.id) == NodeId(3)).unwrap().lag_bytes
}

#[test]
fn writers_follow_a_slow_voter_but_not_one_that_hangs() {
    let mut groups = start(&[], 4 << 20);
    let term = groups.status(1).term;
    let mut load = Load::default();

    // Without a limit, the lag would grow to 15 MiB.
    load.run(&mut groups, 400, 2);
    let lag = lag_of_node_3(&groups);
    assert!((2 * MIB..6 * MIB).contains(&lag), "{lag}");
    for rate in rates(&groups) {
        assert!(rate.is_some_and(|rate| (3 * MIB..5 * MIB).contains(&rate)), "{rate:?}");
    }

    // Node 3 still answers heartbeats.
    load.run(&mut groups, 250, 0);
    assert!(rates(&groups)[1].is_some_and(|rate| rate >= MIB));
    load.run(&mut groups, 130, 0);
    assert_eq!(rates(&groups), [None; 3]);

    assert_eq!(groups.status(1).term, term);
    assert!(groups.completions.lock().unwrap().iter().all(|done| done.failure.is_none()));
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
    groups.without_work.insert(3);

    for number in 0..=u8::MAX {
        if groups.running[&3].replica().db().write_rate().is_some() {
            break;
        }
        assert!(groups.write(1, &[number; ENTRY_LEN]));
    }
    groups.until("the leader is limited", |groups| rates(groups)[0].is_some());
    assert_eq!(groups.running[&1].replica().db().write_rate(), None);

    groups.until("the limit is lifted", |groups| rates(groups)[0].is_none());
    assert!(groups.running[&3].replica().db().write_rate().is_some());
}
