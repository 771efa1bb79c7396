//! Detects that writes are waiting for slow disks, so that their proposers wait instead of timing
//! out.
//!
//! A timeout that follows measured syncs comes too late for the first slow ones. [`SlowSyncs`]
//! therefore watches the sync that is still running. It samples the end of the log, and reports a
//! delay once that entry has waited 100 ms for its commit:
//!
//! | This node's disk | A majority of the disks | Result |
//! |---|---|---|
//! | fast or slow | slow | Writes wait, because no other leader would be faster. |
//! | slow or hung | fast | The entry is committed, so timeouts apply as usual. |
//! | fast | unreachable | The leader is lost, and then timeouts apply as usual. |
//!
//! Disks that have made no progress for 5 s count as hung, and no longer delay a timeout.

use crate::Index;

/// An entry that takes this long is waiting for a slow disk.
const SLOW_AFTER_US: u64 = 100_000;

/// An entry may take this many times as long on one disk as on another that is just as slow. It may
/// have had to wait for an earlier sync, and for the start of a new segment.
const SYNC_RATIO_MAX: u64 = 5;

/// A disk that completes no sync for this long is hung.
const HUNG_AFTER_US: u64 = 5_000_000;

/// The state of a log at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogProgress {
    /// The last entry of the log.
    pub last: Index,
    /// The last entry that this node has synced.
    pub durable: Index,
    /// The last entry that this node knows to be committed.
    pub committed: Index,
    /// The number of syncs that the log has completed. An entry needs several if it starts a new
    /// segment.
    pub syncs: u64,
    /// Whether this node leads, or hears a leader.
    pub has_leader: bool,
}

impl LogProgress {
    /// The last entry that is both durable here and committed.
    fn complete(&self) -> Index {
        self.durable.min(self.committed)
    }

    /// Whether an entry is waiting for this disk, or for those of a majority.
    fn is_waiting(&self, index: Index) -> bool {
        index > self.durable || self.has_leader && index > self.committed
    }
}

/// Follows the syncs of one log.
#[derive(Debug, Default)]
pub(super) struct SlowSyncs {
    sample: Sample,
    previous: LogProgress,
    /// When a disk last made progress, or no entry was waiting.
    progress_us: u64,
    delayed_us: Option<u64>,
}

/// The entry that was the last of the log at the time `taken_us`.
#[derive(Debug, Default)]
struct Sample {
    index: Index,
    taken_us: u64,
    /// For how long it has waited for its commit.
    commit_wait_us: u64,
    /// The part of that time in which it was not durable here either.
    sync_wait_us: u64,
}

impl SlowSyncs {
    /// The last time at which writes were seen to wait for slow disks.
    pub(super) fn delayed_us(&self) -> Option<u64> {
        self.delayed_us
    }

    /// Takes the state of the log at `now_us` on the steady clock.
    pub(super) fn observe(&mut self, log: LogProgress, now_us: u64) {
        let LogProgress { last, durable, committed, syncs, has_leader } = log;
        let previous = std::mem::replace(&mut self.previous, log);
        let sample = &mut self.sample;

        // The syncs of later entries do not count: a fast disk goes on while the others hang.
        let has_synced = syncs != previous.syncs && sample.index > previous.durable;
        let was_idle = !previous.is_waiting(previous.last);
        if has_synced || was_idle || log.complete() != previous.complete() {
            self.progress_us = now_us;
        }

        let age_us = now_us.saturating_sub(sample.taken_us);
        if sample.index > committed && log.is_waiting(sample.index) {
            sample.commit_wait_us = age_us;
        }
        if sample.index > committed.max(durable) {
            sample.sync_wait_us = age_us;
        }

        // A partition looks like slow followers until the leader is lost. Its clients must not wait
        // any longer than usual, because another node may be able to serve them.
        let are_only_others_slow =
            sample.commit_wait_us >= SLOW_AFTER_US && sample.sync_wait_us < SLOW_AFTER_US;
        if are_only_others_slow && !has_leader {
            sample.commit_wait_us = 0;
            self.delayed_us = None;
        }

        // A new leader may have truncated the sampled entry.
        let is_done = sample.index <= log.complete() || sample.index > last;
        if is_done || age_us > SYNC_RATIO_MAX * sample.commit_wait_us {
            *sample = Sample { index: last, taken_us: now_us, ..Sample::default() };
        }

        // The syncs of the others cannot be seen, so they get the allowance of this node's disk.
        let is_synced = sample.index <= durable;
        let is_hung = now_us >= self.progress_us + HUNG_AFTER_US
            && !(is_synced && age_us < SYNC_RATIO_MAX * sample.sync_wait_us);
        if sample.commit_wait_us >= SLOW_AFTER_US && !is_hung {
            self.delayed_us = Some(now_us);
        }
    }
}
