//! Paces preallocation so that it does not starve commits.
//!
//! On a disk that cannot reserve zeros, the background worker fills each new segment with them. A
//! durable write waits for any large write that the disk is working on. While a segment was filled
//! at full speed, commits took up to 70 times as long. The worker therefore writes the zeros in
//! *slices* of 1 MiB, and spreads them over the time until the segment is needed. Between two
//! slices, the log must write this many bytes:
//!
//! ```text
//! share = 1 MiB * (usable space of the log - segment size / 4) / zeros left to write
//! bytes = max(share, 128 KiB)
//! ```
//!
//! With segments of 16 MiB, 12 MiB of usable space and 16 MiB of zeros left, that is 512 KiB. The
//! new segment is then ready while a quarter of a segment is still free.
//!
//! The minimum applies when preallocation is behind, as it is after a bulk load. It allows at most
//! [`ZEROS_PER_LOG_BYTE_MAX`] bytes of zeros for each byte of the log. Small commits then mostly
//! find the disk free, and large ones still let preallocation catch up. A slice does not wait while
//! the log is idle, an append is blocked or the reserve segment is missing.
//!
//! Smaller slices are worse, because every slice delays one commit. With 256 KiB, one in 64 commits
//! of a lone writer was delayed, which tripled the 99th percentile until the log could recycle its
//! segments. One slice of 1 MiB also takes the disk less time than four of 256 KiB.

use std::time::{Duration, Instant};

use super::Shared;
use crate::Result;
use crate::segments::create::SLICE_LEN;
use crate::write::Core;

/// With 4 KiB commits, at most one commit in 32 runs into a slice.
const ZEROS_PER_LOG_BYTE_MAX: u64 = 8;
/// The fewest bytes that the log must write between two slices: 128 KiB.
const PRICE_MIN: u64 = SLICE_LEN as u64 / ZEROS_PER_LOG_BYTE_MAX;
/// The most bytes of the log that can be saved up for later slices. This bounds a burst to
/// `CREDIT_MAX / PRICE_MIN` = 16 slices.
const CREDIT_MAX: u64 = 2 << 20;
/// How often a waiting slice checks the log's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The longest total wait for the slices of one segment, so that a slow log also gets its segments.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The space that the log can still write to.
#[derive(Clone, Copy, Debug)]
struct Headroom {
    /// The bytes left in the active segment.
    room: u64,
    /// The number of preallocated segments, including the reserve.
    segments: u64,
    segment_size: u64,
}

impl Headroom {
    fn of(core: &Core) -> Self {
        let segment_size = core.pool().segment_size();
        let segments = u64::try_from(core.pool().len()).expect("a pool has few segments");
        Self { room: core.room().min(segment_size), segments, segment_size }
    }

    /// The `share` of the module comment, for `left` bytes of zeros. The reserve segment does not
    /// count as usable space.
    fn share(self, left: u64) -> u64 {
        let usable = self.room + self.segment_size * self.segments.saturating_sub(1);
        let ahead = usable.saturating_sub(self.segment_size / 4);
        (SLICE_LEN as u64).saturating_mul(ahead) / left.max(1)
    }
}

/// The pace for filling one segment.
#[derive(Default)]
pub(super) struct Throttle {
    /// The part of the log's count of written bytes that earlier slices have used up. The rest is
    /// the *credit* for the next slice. `None` before the first slice.
    spent: Option<u64>,
    /// The log's byte count at the last check.
    seen: u64,
    /// The longest wait for one slice.
    patience: Duration,
}

impl Throttle {
    /// Waits until the next slice is due. `left` bytes remain to be filled.
    ///
    /// # Errors
    ///
    /// The log's own error if it has stopped and needs no more segments.
    pub(super) fn await_slice(&mut self, shared: &Shared, left: u64) -> Result<()> {
        if self.spent.is_none() {
            let slices = u32::try_from(left / SLICE_LEN as u64).unwrap_or(u32::MAX);
            self.patience = WAIT_MAX / slices.max(1);
        }

        let began = Instant::now();
        loop {
            {
                let core = &shared.lock().core;
                if let Some(error) = core.failure() {
                    return Err(error);
                }

                let pool = core.pool();
                let written = core.counters().device_bytes;
                let is_idle = std::mem::replace(&mut self.seen, written) == written
                    && !core.has_writes_in_flight();
                // A disk that was full is reported as full until the pool is complete again.
                let is_awaited = pool.is_awaited() || core.lacks_segment();
                let is_urgent = is_awaited || pool.is_full() || shared.preallocator.has_waiters();
                if is_urgent || is_idle || began.elapsed() >= self.patience {
                    self.spent = Some(written);
                    return Ok(());
                }

                let left = left + pool.bytes_after_next();
                if self.earn_slice(Headroom::of(core), written, left) {
                    return Ok(());
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether the log has `written` enough since the last slice for another one.
    fn earn_slice(&mut self, headroom: Headroom, written: u64, left: u64) -> bool {
        // The first slice does not wait, nor does any slice while the reserve segment is missing.
        let Some(spent) = self.spent.filter(|_| headroom.segments > 0) else {
            self.spent = Some(written);
            return true;
        };
        let credit = written - spent;
        let share = headroom.share(left);
        if credit < share.max(PRICE_MIN) {
            return false;
        }

        // Preallocation that is behind keeps the rest of its credit, so that it can catch up.
        let unspent = if share < PRICE_MIN { credit.min(CREDIT_MAX) - PRICE_MIN } else { 0 };
        self.spent = Some(written - unspent);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 64 << 20;

    /// A log that writes groups of one size while the throttle fills its pool.
    struct Model {
        headroom: Headroom,
        throttle: Throttle,
        written: u64,
        left: u64,
    }

    impl Model {
        fn new(room: u64) -> Self {
            let headroom = Headroom { room, segments: 1, segment_size: LEN };
            Self { headroom, throttle: Throttle::default(), written: 0, left: LEN }
        }

        /// Commits one group. Returns the bytes of zeros written before the next commit.
        fn commit(&mut self, len: u64) -> u64 {
            if self.headroom.room < len {
                assert!(self.headroom.segments >= 2, "an append had to wait for a segment");
                self.headroom.room = LEN;
                self.headroom.segments -= 1;
            }
            self.headroom.room -= len;
            self.written += len;
            let mut zeros = 0;
            while self.headroom.segments < 3
                && self.throttle.earn_slice(self.headroom, self.written, self.left)
            {
                zeros += SLICE_LEN as u64;
                self.left = self.left.saturating_sub(SLICE_LEN as u64);
                if self.left == 0 {
                    self.headroom.segments += 1;
                    self.left = LEN;
                    self.throttle = Throttle::default();
                }
            }
            zeros
        }
    }

    #[test]
    fn segments_are_ready_before_they_are_needed() {
        for group in [4 << 10, 64 << 10, 1 << 20] {
            let mut model = Model::new(LEN);
            for _ in 0..20 * LEN / group {
                model.commit(group);
            }
        }
    }

    /// Regression: more than 1% of the commits were delayed, which tripled the 99th percentile of a
    /// new store.
    #[test]
    fn fewer_than_one_small_commit_in_200_is_delayed_while_nothing_is_recycled() {
        let mut model = Model::new(LEN);
        let commits = 10 * LEN / 4096;
        let delayed = (0..commits).filter(|_| model.commit(4096) > 0).count() as u64;
        assert!(delayed < commits / 200, "{delayed} of {commits}");
    }

    /// A bulk load leaves only the reserve and a nearly full active segment.
    #[test]
    fn small_commits_after_a_bulk_load_rarely_wait_for_preallocation() {
        let mut model = Model::new(LEN / 5);
        let zeros: Vec<u64> = (0..1000).map(|_| model.commit(4096)).collect();
        assert!(zeros.iter().all(|zeros| *zeros <= SLICE_LEN as u64), "one slice at a time");
        assert!(zeros.iter().filter(|zeros| **zeros > 0).count() <= 1000 / 32 + 1);
        // Preallocation still catches up in time.
        for _ in 0..LEN / 4096 {
            model.commit(4096);
        }
    }

    #[test]
    fn a_missing_reserve_is_not_throttled() {
        let headroom = Headroom { room: LEN, segments: 0, segment_size: LEN };
        let mut throttle = Throttle::default();
        assert!((0..10).all(|_| throttle.earn_slice(headroom, 0, LEN)));
    }
}
