//! Paces preallocation so that it does not starve commits.
//!
//! A durable write waits for any large write that the disk is working on. While a segment was
//! filled at full speed, commits took up to 70 times as long. The worker therefore writes the zeros
//! in slices. Each slice waits until the log has used a share of its remaining space, so that new
//! segments are ready shortly before they are needed.
//!
//! Even when preallocation is behind, as it is after a bulk load, it writes at most
//! [`ZEROS_PER_LOG_BYTE_MAX`] bytes for each byte of the log. Small commits then mostly find the
//! disk free, and large ones still let preallocation catch up. There is no limit while the log is
//! idle, an append is blocked or the reserve segment is missing.

use std::time::{Duration, Instant};

use super::Shared;
use crate::Result;
use crate::segments::create::SLICE_LEN_MAX;
use crate::write::Core;

/// The size of one write of zeros while commits are running, in bytes.
const SLICE_LEN: usize = 256 << 10;
/// With 4 KiB commits, at most one commit in eight runs into a slice.
const ZEROS_PER_LOG_BYTE_MAX: u64 = 8;
/// How many recently written log bytes count towards that limit. This bounds a burst of slices.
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

    /// How many bytes the log may write per slice if `left` bytes of zeros are to be done while a
    /// quarter of a segment is still free.
    fn share(self, left: u64) -> u64 {
        let usable = self.room + self.segment_size * self.segments.saturating_sub(1);
        let ahead = usable.saturating_sub(self.segment_size / 4);
        (SLICE_LEN as u64).saturating_mul(ahead) / left.max(1)
    }
}

/// The pace for filling one segment.
#[derive(Default)]
pub(super) struct Throttle {
    /// The log's byte count up to which slices have been issued. `None` before the first slice.
    spent: Option<u64>,
    /// The log's byte count at the last check.
    seen: u64,
    /// The longest wait for one slice.
    patience: Duration,
}

impl Throttle {
    /// Waits until the next slice is due and returns its length. `left` bytes remain to be filled.
    ///
    /// # Errors
    ///
    /// The log's own error if it has stopped and needs no more segments.
    pub(super) fn next_slice(&mut self, shared: &Shared, left: u64) -> Result<usize> {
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
                if is_awaited || pool.is_full() || shared.preallocator.has_waiters() {
                    self.spent = Some(written);
                    return Ok(SLICE_LEN_MAX);
                }
                if is_idle || began.elapsed() >= self.patience {
                    self.spent = Some(written);
                    return Ok(SLICE_LEN);
                }

                let left = left + pool.bytes_after_next();
                if let Some(len) = self.earned_slice(Headroom::of(core), written, left) {
                    return Ok(len);
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The length of the next slice, if the log has `written` enough since the last one.
    fn earned_slice(&mut self, headroom: Headroom, written: u64, left: u64) -> Option<usize> {
        let Some(spent) = self.spent.filter(|_| headroom.segments > 0) else {
            self.spent = Some(written);
            return Some(SLICE_LEN);
        };
        let price = |len: usize| len as u64 / ZEROS_PER_LOG_BYTE_MAX;
        let credit = written - spent;
        let share = headroom.share(left);
        let (len, unspent) = if share >= price(SLICE_LEN) {
            (credit >= share).then_some((SLICE_LEN, 0))?
        } else {
            let len = [SLICE_LEN_MAX, SLICE_LEN].into_iter().find(|len| credit >= price(*len))?;
            (len, credit.min(CREDIT_MAX) - price(len))
        };
        self.spent = Some(written - unspent);
        Some(len)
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
                (self.headroom.room, self.headroom.segments) = (LEN, self.headroom.segments - 1);
            }
            self.headroom.room -= len;
            self.written += len;
            let mut zeros = 0;
            while self.headroom.segments < 3
                && let Some(len) =
                    self.throttle.earned_slice(self.headroom, self.written, self.left)
            {
                zeros += len as u64;
                self.left = self.left.saturating_sub(len as u64);
                if self.left == 0 {
                    self.headroom.segments += 1;
                    (self.left, self.throttle) = (LEN, Throttle::default());
                }
            }
            zeros
        }
    }

    #[test]
    fn segments_are_ready_before_they_are_needed() {
        for group in [4 << 10, 64 << 10, 1 << 20] {
            let mut model = Model::new(LEN);
            (0..20 * LEN / group).for_each(|_| _ = model.commit(group));
        }
    }

    /// A bulk load leaves only the reserve and a nearly full active segment.
    #[test]
    fn small_commits_after_a_bulk_load_rarely_wait_for_preallocation() {
        let mut model = Model::new(LEN / 5);
        let zeros: Vec<u64> = (0..1000).map(|_| model.commit(4096)).collect();
        assert!(zeros.iter().all(|zeros| *zeros <= SLICE_LEN as u64), "one small slice at a time");
        assert!(zeros.iter().filter(|zeros| **zeros > 0).count() <= 1000 / 8 + 1);
        // Preallocation still catches up in time.
        (0..LEN / 4096).for_each(|_| _ = model.commit(4096));
    }

    #[test]
    fn a_missing_reserve_is_not_throttled() {
        let headroom = Headroom { room: LEN, segments: 0, segment_size: LEN };
        let mut throttle = Throttle::default();
        assert!((0..10).all(|_| throttle.earned_slice(headroom, 0, LEN).is_some()));
    }
}
