//! Decides on each tick how much of the log to keep, and slows writers so that a peer can catch up
//! after a snapshot.
//!
//! Only entries that are flushed to tables are ever trimmed. The *limit* on the log's size is the
//! lesser of [`retention_bytes_max`](crate::Options::retention_bytes_max) and the *log share*,
//! which is this store's share of the disk space for logs (`Reserve::log_share`).
//!
//! - A log above the limit is trimmed to the limit.
//! - Below the limit, a leader trims the entries that every peer has.
//! - Below the limit, a follower trims nothing until the group is idle, because it may be elected
//!   and then need the entries for its peers.
//! - An erasure of deleted values trims the log as far as it asks. A peer that then lacks entries
//!   gets a snapshot. A witness has none to send, so it trims only the entries of which all other
//!   voters have [copies](super::copies).
//!
//! A peer that gets a snapshot *pins* the entries after it. If they were trimmed, it would need
//! another snapshot, and under steady writes it might never catch up. A pinned log may therefore
//! exceed the limit:
//!
//! ```text
//! allowance = min(2 * limit + size of the snapshot, 2 * log share)
//! ```
//!
//! For example, a limit of 1 GiB and a snapshot of 10 GiB give 12 GiB on a large disk.
//!
//! | size of the log | the leader |
//! |---|---|
//! | up to the allowance | keeps the entries |
//! | up to twice the allowance | also admits at most half as many bytes as the peer receives |
//! | more, or the disk is full | drops the pin |
//!
//! In the second row the peer gains on the writers, and the log grows by at most half the
//! allowance. But the group commits without this peer, so writers are held back for it in at most
//! [`SPARE_COST_PERCENT`] of the ticks. Ticks in which the peer waits for the leader's own limit on
//! snapshots do not count. The third row is for a peer that has stalled, or is too slow to gain on
//! the writers at that cost.

use strandline_disk::canary;
use strandline_engine::Index;
use strandline_wal::{Lsn, Stats};

use super::copies::Copies;
use super::send::{Pin, Sender};
use crate::raft::core::Core;

/// The share of their rate that writers give up for a peer that the quorum does not need.
pub(crate) const SPARE_COST_PERCENT: u64 = 30;

/// A witness flushes after this many entries. It has no data to fill a memtable, and its log cannot
/// be trimmed without a flush.
const WITNESS_FLUSH_ENTRIES: u64 = 1024;

/// Writers wait for a peer until it has made no progress for this many election timeouts. That is
/// just longer than the longest pause between two chunks.
const STALL_TIMEOUTS: u64 = 6;

/// A log is idle if it grows by less than [`IDLE_GROWTH_MAX`] bytes within this many ticks. That is
/// five seconds with the ticks of a node, in which every running peer gets the last entries.
const IDLE_TICKS: u64 = 500;
const IDLE_GROWTH_MAX: u64 = 1 << 20;
/// An idle log of up to this many bytes is left as it is.
const IDLE_LEN_MAX: u64 = 8 << 20;

/// During an erasure, a leader keeps the entries that a peer lacks for this many ticks.
const ERASURE_GRACE_TICKS: u64 = 100;

/// Trims the log, and limits its growth while a peer catches up.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    ticks: u64,
    /// The bytes that the log had written at the last check for idleness.
    written_at_check: u64,
    /// Whether the log was idle at that check, and has hardly grown since.
    is_idle: bool,
    throttle: Option<Throttle>,
    /// The time for which writers have been held back beyond their share, in percent of a tick.
    overtime: u64,
    /// The ticks for which an erasure has asked for a trim.
    erasure_ticks: u64,
}

/// The budget of the writers while a peer catches up, as of the last tick.
#[derive(Clone, Copy, Debug)]
struct Throttle {
    pin: Pin,
    /// The last index, and the bytes that the log had written.
    last: u64,
    written: u64,
    /// The bytes that may be appended after `last`. It is negative after a proposal that was larger
    /// than the credit, and writers then wait until the peer has made up for that.
    credit: i128,
    /// The ticks since the peer last received something. Verifying its files does not count.
    idle_ticks: u64,
}

impl Retention {
    /// Whether proposals must wait for a peer that is catching up.
    pub(crate) fn is_throttling(&self, core: &Core) -> bool {
        self.throttle.is_some_and(|throttle| {
            core.consensus.is_leader()
                && !throttle.is_stalled(core)
                && (self.overtime < 100 || canary!("raft/limping-peer-holds-writers"))
                && i128::from(core.log().bytes_after(throttle.last)) >= throttle.credit
        })
    }

    /// Whether there is a peer for which proposals wait now and then.
    pub(crate) fn has_throttle(&self) -> bool {
        self.throttle.is_some()
    }

    /// Trims the entries that are no longer needed, and updates the writers' budget.
    pub(crate) fn tick(&mut self, core: &mut Core, sender: &mut Sender, copies: &Copies) {
        let held = if self.is_throttling(core) && !sender.has_requests() { 100 } else { 0 };
        self.overtime = (self.overtime + held).saturating_sub(SPARE_COST_PERCENT);

        if core.options.is_witness
            && !core.apply_tracker.is_corrupt()
            && core.apply_tracker.applied().0 - core.apply_tracker.flushed().0
                >= WITNESS_FLUSH_ENTRIES
        {
            core.apply_tracker.request_flush();
        }
        let log = core.engine().log().stats();
        self.check_idleness(core, &log);

        let share = core.engine().reserve().map_or(u64::MAX, |reserve| reserve.log_share());
        let mut len_max = core.options.retention_bytes_max.min(share);
        if (lacks_room(&log) || needs_room_for_snapshot(core)) && !core.options.is_witness {
            // Entries kept for peers must not block writes. If all disks were full, no new leader
            // could even append its first entry.
            len_max = len_max.min(log.live_bytes / 2);
            sender.unpin_log();
        }

        let before = self.throttle.take();
        if let Some(pin) = sender.oldest_pin().filter(|pin| is_mostly_pinned(core, pin)) {
            let allowance = len_max.saturating_mul(2).saturating_add(pin.snapshot_len);
            let allowance = allowance.min(share.saturating_mul(2));

            if log.live_bytes > allowance.saturating_mul(2) {
                sender.unpin_log();
            } else if log.live_bytes > allowance && !canary!("raft/writers-outrun-snapshot") {
                self.throttle = Some(Throttle::after(before, core, &log, pin, allowance));
            }
        }

        self.trim(core, sender, log.live_bytes, len_max);
        self.trim_for_erasure(core, sender, copies);
    }

    /// Trims the entries that an erasure asks for. Its own thread cannot do that, because Raft
    /// expects the start of the log to stay the same during a step.
    fn trim_for_erasure(&mut self, core: &Core, sender: &Sender, copies: &Copies) {
        let Some(wanted) = core.engine().trim_for_erasure() else {
            self.erasure_ticks = 0;
            return;
        };
        self.erasure_ticks += 1;

        let mut unneeded = wanted.min(core.apply_tracker.flushed()).min(core.consensus.committed());
        unneeded = unneeded.min(copies.last_spare(core));
        if core.consensus.is_leader() && self.erasure_ticks <= ERASURE_GRACE_TICKS {
            let peers = core.consensus.progress().into_iter();
            unneeded = peers.map(|peer| Index(peer.matched)).fold(unneeded, Index::min);
        }
        core.engine().trim(sender.oldest_pin().map_or(unneeded, |pin| unneeded.min(pin.index)));
        core.log().close_trimmed_readers();
    }

    /// Notices that the log is idle, and then flushes the entries that keep it large.
    fn check_idleness(&mut self, core: &mut Core, log: &Stats) {
        self.ticks += 1;
        let growth = log.device_bytes.saturating_sub(self.written_at_check);
        self.is_idle &= growth < IDLE_GROWTH_MAX;
        if !self.ticks.is_multiple_of(IDLE_TICKS) {
            return;
        }

        self.is_idle = growth < IDLE_GROWTH_MAX;
        self.written_at_check = log.device_bytes;
        let unflushed = core.log().bytes_after(core.apply_tracker.flushed().0);
        if self.is_idle
            && log.live_bytes > IDLE_LEN_MAX
            && unflushed > IDLE_GROWTH_MAX
            && !core.apply_tracker.is_corrupt()
        {
            core.apply_tracker.request_flush();
        }
    }

    /// Trims a log that has `len` bytes and should have at most `len_max`.
    fn trim(&self, core: &Core, sender: &Sender, len: u64, len_max: u64) {
        if canary!("raft/log-trimmed-too-far") {
            return core.engine().log().trim(Lsn(core.apply_tracker.applied().0));
        }

        let old =
            Index(core.apply_tracker.applied().0.saturating_sub(core.options.db.retained_entries));
        // If an idle follower is elected later, it can send a snapshot in place of trimmed entries.
        // A witness has no state and can send only entries, so it keeps them.
        let is_idle_follower =
            self.is_idle && !core.consensus.is_leader() && !core.options.is_witness;
        let unneeded = if is_idle_follower && len > IDLE_LEN_MAX {
            old.max(core.log().index_before_newest(len_max.min(len), len))
        } else if len > len_max {
            // Followers and witnesses also keep the newest entries. They may be elected, and may
            // hold the only copy of entries that a peer lacks.
            core.log().index_before_newest(len_max, len)
        } else if core.consensus.is_leader() {
            let matched = core.consensus.progress().iter().map(|peer| peer.matched).min();
            old.min(Index(matched.unwrap_or(0)))
        } else {
            return;
        };

        // Unflushed entries are needed to rebuild the memtables after a crash.
        let unneeded = unneeded.min(core.apply_tracker.flushed());
        assert!(unneeded <= core.consensus.committed(), "only committed entries are trimmed");
        core.engine().trim(sender.oldest_pin().map_or(unneeded, |pin| unneeded.min(pin.index)));
        core.log().close_trimmed_readers();
    }
}

impl Throttle {
    /// Computes the writers' budget from that of the previous tick, `before`:
    ///
    /// ```text
    /// credit += (snapshot bytes sent + log bytes acknowledged) / 2 - log bytes written
    /// ```
    ///
    /// For example, if the peer has received 4 MiB and writers have added 1 MiB, the credit grows
    /// by 1 MiB. It starts at 0 for each new peer.
    fn after(before: Option<Self>, core: &Core, log: &Stats, pin: Pin, allowance: u64) -> Self {
        let last = core.log().last();
        let fresh =
            Self { pin, last, written: log.device_bytes, credit: 0, idle_ticks: pin.idle_ticks };
        let Some(before) = before.filter(|before| before.pin.peer == pin.peer) else {
            return fresh;
        };

        let lag = |pin: Pin| core.log().bytes_after(pin.index.0);
        let fetched = lag(before.pin).saturating_sub(lag(pin));
        let sent = pin.sent.saturating_sub(before.pin.sent);
        let idle_ticks =
            if sent > 0 || pin.index > before.pin.index { 0 } else { before.idle_ticks + 1 };
        if before.is_stalled(core) {
            // The bytes that were written during a stall are not charged.
            return Self { idle_ticks, ..fresh };
        }

        // If the allowance is smaller than the snapshot, sent bytes count only by the factor
        // `allowance / snapshot_len`. The whole transfer then earns at most half the allowance.
        let sent = i128::from(sent) * i128::from(allowance.min(pin.snapshot_len))
            / i128::from(pin.snapshot_len.max(1));
        let written = i128::from(log.device_bytes.saturating_sub(before.written));
        let credit = before.credit + (sent + i128::from(fetched)) / 2 - written;
        Self { credit, idle_ticks, ..fresh }
    }

    fn is_stalled(&self, core: &Core) -> bool {
        self.idle_ticks > core.election_timeouts(STALL_TIMEOUTS)
    }
}

/// Whether the log is out of space and has no trimmed segments that are about to be freed.
fn lacks_room(log: &Stats) -> bool {
    log.is_full && log.segments_held <= log.segments_read
}

/// Whether a follower's disk is so full that only the space that it keeps for receiving a snapshot
/// is left.
fn needs_room_for_snapshot(core: &Core) -> bool {
    !core.consensus.is_leader()
        && core.engine().reserve().is_some_and(|reserve| reserve.room() == 0)
}

/// Whether more than half of the log is kept only for `pin`: the entries after the pin that are
/// already flushed. Otherwise the log is large for another reason than this peer.
fn is_mostly_pinned(core: &Core, pin: &Pin) -> bool {
    let log = core.log();
    let pinned = log.bytes_after(pin.index.0);
    let pinned = pinned.saturating_sub(log.bytes_after(core.apply_tracker.flushed().0));
    pinned.saturating_mul(2) > log.bytes_after(log.first())
}
