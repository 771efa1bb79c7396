//! A group whose writers are faster than one of its voters.
//!
//! The leader must limit the writers to the speed of a slightly slower voter, but not wait for one
//! that limps or hangs. `group/throttle.rs` and `canaries.rs` run these scenarios. A tick is 10 ms,
//! so the writer wants 8 MB/s, and a link that carries three entries per tick has 6 MB/s.

use std::collections::VecDeque;

use strandline_replication::Body;
use strandline_replication::cluster::Mode;
use strandline_replication::group::{Backlog, Delay, Input, NodeId, PeerMessage};

use super::groups::Groups;

pub const MIB: u64 = 1 << 20;
pub const ENTRY_LEN: usize = 20_000;
const TICKS_PER_SECOND: u64 = 100;

/// Starts a group that node 1 leads. A slow voter should settle at a lag of 4 MiB.
pub fn start(witnesses: &[u64], memtable_size: usize) -> Groups {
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
pub fn rates(groups: &Groups) -> [Option<u64>; 3] {
    [1, 2, 3].map(|id| groups.running[&id].replica().engine().stats().0.throttle.rate)
}

/// A writer on node 2 that obeys its node's limit, and a slow link from the leader to node 3.
#[derive(Default)]
struct Load {
    /// The bytes that the writer may still write.
    credit: u64,
    link: VecDeque<PeerMessage>,
    /// The entries that the link has carried beyond its rate, because it splits no append.
    excess: usize,
    /// The entries that the writer has wanted to add, and those that it has added.
    wanted: u64,
    written: u64,
    /// The largest lag of node 3 after any tick, in bytes.
    lag_max: u64,
}

impl Load {
    /// Runs `ticks` ticks. In each, the writer wants to add four entries, and the link carries
    /// `carried` entries.
    fn run(&mut self, groups: &mut Groups, ticks: usize, carried: usize) {
        let wanted = 4 * ENTRY_LEN as u64;
        for _ in 0..ticks {
            self.wanted += 4;
            self.credit +=
                rates(groups)[1].map_or(wanted, |rate| wanted.min(rate / TICKS_PER_SECOND));
            while let Some(left) = self.credit.checked_sub(ENTRY_LEN as u64) {
                self.credit = left;
                self.written += 1;
                groups.propose(2, &[&[7; ENTRY_LEN]]);
            }

            self.carry(groups, carried);
            self.deliver_the_rest(groups);
            self.lag_max = self.lag_max.max(lag_of_node_3(groups));
        }
    }

    fn carry(&mut self, groups: &mut Groups, count: usize) {
        let mut carried = self.excess;
        while carried < count
            && let Some(append) = self.link.pop_front()
        {
            carried += entry_count(&append).expect("the link holds only appends");
            groups.step(3, Input::Received(NodeId(1), append));
        }
        self.excess = carried.saturating_sub(count);
    }

    /// Returns the percentage of the wanted entries that were written since the last call.
    fn take_percent(&mut self) -> u64 {
        100 * std::mem::take(&mut self.written) / std::mem::take(&mut self.wanted)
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

/// Checks that a slow voter keeps its own proposers waiting, until it hangs.
pub fn wait_behind_the_appends_to_a_slow_voter() {
    let mut groups = start(&[], 4 << 20);
    let mut load = Load::default();
    // A proposer does not time out while this timestamp keeps advancing.
    let busy_us = |groups: &Groups| groups.delayed_us(3, &[Delay::Busy]);

    load.run(&mut groups, 100, 2);
    assert_eq!(busy_us(&groups), 0, "nobody waits on node 3");

    // The link would have the reply behind its appends, so it does not arrive during this test.
    groups.drops = Box::new(|_, _, message| matches!(message, PeerMessage::ForwardReply { .. }));
    groups.propose(3, &[b"slow"]);
    for _ in 0..3 {
        let before = busy_us(&groups);
        load.run(&mut groups, 20, 2);
        assert!(groups.running[&3].has_forwarded_proposals() && busy_us(&groups) > before);
    }

    load.run(&mut groups, 10, 0);
    let before = busy_us(&groups);
    load.run(&mut groups, 50, 0);
    assert_eq!(busy_us(&groups), before);
}

/// Checks that writers get the speed of a slightly slower voter, until that voter hangs.
pub fn follow_a_slow_voter() {
    let mut groups = start(&[], 4 << 20);
    let term = groups.status(1).term;
    let mut load = Load::default();

    // Without a limit, the lag would grow to 11 MiB.
    load.run(&mut groups, 300, 3);
    load.take_percent();
    load.run(&mut groups, 300, 3);
    let lag = lag_of_node_3(&groups);
    assert!((2 * MIB..6 * MIB).contains(&lag), "{lag}");
    let percent = load.take_percent();
    assert!((67..85).contains(&percent), "{percent}");

    // The link now carries no entries, but node 3 still answers heartbeats.
    load.run(&mut groups, 200, 0);
    assert!(load.take_percent() >= 60);
    assert_eq!(rates(&groups), [None; 3]);

    assert_eq!(groups.status(1).term, term);
    assert!(groups.completions.lock().unwrap().iter().all(|done| done.failure.is_none()));
}

/// Checks that a voter which runs for 20 ms in every 920 ms costs the writers at most a third of
/// their rate, lags, and catches up when it has recovered.
pub fn outrun_a_limping_voter() {
    let mut groups = start(&[], 4 << 20);
    let mut load = Load::default();

    for _ in 0..4 {
        load.run(&mut groups, 90, 0);
        load.run(&mut groups, 2, 20);
        let percent = load.take_percent();
        assert!(percent >= 67, "{percent}");
    }

    // Beyond this lag the voter gets a snapshot, which may already have arrived.
    assert!(load.lag_max > 16 * MIB, "{}", load.lag_max);

    groups.queue.extend(load.link.drain(..).map(|append| (1, 3, append)));
    groups.settle();
}

/// Returns the percentage of its rate that a writer keeps while node 3 reports that it can compact
/// or apply only `rate` bytes per second.
pub fn write_beside_a_backlog(rate: u64) -> u64 {
    let mut groups = start(&[], 4 << 20);
    let mut load = Load::default();
    load.run(&mut groups, 80, 100);

    // The first second is left out, in which the writer may run up a debt.
    for step in 0..40 {
        if step == 10 {
            load.take_percent();
        }
        let backlog = Backlog { rate: Some(rate), has_waiting_writers: false };
        groups.step(1, Input::Received(NodeId(3), PeerMessage::Backlog(backlog)));
        load.run(&mut groups, 10, 100);
    }
    load.take_percent()
}
