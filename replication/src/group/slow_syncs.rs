//! Detects that writes are waiting for slow disks, so that their proposers wait instead of timing
//! out.
//!
//! A timeout that follows measured syncs comes too late for the first slow ones. [`SlowSyncs`]
//! therefore watches the sync that is still running. It samples the end of the log, and reports a
//! delay once that entry has been neither durable here nor committed for 100 ms:
//!
//! | This node's disk | A majority of the disks | Result |
//! |---|---|---|
//! | slow | slow | Writes wait, because no other leader would be faster. |
//! | slow or hung | fast | The entry is committed, so timeouts apply as usual. |
//! | fast | slow or hung | The entry is durable here, so timeouts apply as usual. |
//!
//! A disk that has completed no sync for 5 s counts as hung, and no longer delays a timeout.

use crate::Index;

/// An entry that takes this long is waiting for a slow disk.
const SLOW_AFTER_US: u64 = 100_000;

/// An entry that has become durable or committed may take this many times as long to become both.
/// On a disk that is just as slow, it may have had to wait for an earlier sync.
const STEP_RATIO_MAX: u64 = 3;

/// A disk that completes no sync for this long is hung.
const HUNG_AFTER_US: u64 = 5_000_000;

/// Follows the syncs of one log.
#[derive(Debug, Default)]
pub(super) struct SlowSyncs {
    /// The last entry of the log at the time `sampled_us`.
    sampled: Index,
    sampled_us: u64,
    /// For how long that entry has been neither durable here nor committed.
    first_step_us: u64,
    durable: Index,
    /// Whether the whole log is durable.
    is_idle: bool,
    /// When the durable index last moved, or the log was idle.
    progress_us: u64,
    delayed_us: Option<u64>,
}

impl SlowSyncs {
    /// The last time at which writes were seen to wait for slow disks.
    pub(super) fn delayed_us(&self) -> Option<u64> {
        self.delayed_us
    }

    /// Takes the positions of the log at `now_us` on the steady clock.
    pub(super) fn observe(&mut self, last: Index, durable: Index, committed: Index, now_us: u64) {
        let was_idle = std::mem::replace(&mut self.is_idle, durable >= last);
        if std::mem::replace(&mut self.durable, durable) != durable || was_idle {
            self.progress_us = now_us;
        }

        let age_us = now_us.saturating_sub(self.sampled_us);
        if self.sampled > durable.max(committed) {
            self.first_step_us = age_us;
        }

        // A new leader may have truncated the sampled entry.
        let is_done = self.sampled <= durable.min(committed) || self.sampled > last;
        if is_done || age_us > STEP_RATIO_MAX * self.first_step_us {
            self.sampled = last;
            self.sampled_us = now_us;
            self.first_step_us = 0;
        }

        if self.first_step_us >= SLOW_AFTER_US && now_us < self.progress_us + HUNG_AFTER_US {
            self.delayed_us = Some(now_us);
        }
    }
}
