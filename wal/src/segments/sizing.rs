//! Chooses the size of new segments from the write rate.
//!
//! Small segments keep a small store small. Large segments keep a busy log from spending its time
//! on creating files. The size therefore moves between two bounds:
//!
//! | event | new size |
//! |---|---|
//! | two segments' worth is written within [`WINDOW`] | four times the current size, up to [`BUSY_SIZE_MAX`] |
//! | the same within [`BURST_WINDOW`], on a disk that reserves zeros | sixteen times, up to the same limit |
//! | an append does not fit | the smallest size that fits it |
//! | another [`FILES_PER_SIZE`] sealed segments accumulate | at least the next size, up to [`LONG_LOG_SIZE_MAX`] |
//! | the log is nearly idle for [`SHRINK_AFTER`] | the smallest that the file count allows |
//! | a segment takes more than a sixteenth of the spare disk space | the largest that takes half as much |
//!
//! Each possible size is four times the previous one, and the largest is the configured maximum. By
//! default they are 256 KiB, 1 MiB, 4 MiB, 16 MiB, 64 MiB and 144 MiB.
//!
//! The `SegmentPool` reports the writes and the time, and carries out a resize whenever `target`
//! differs from `size`. See `docs/internals/decisions.md`.

use std::time::Duration;

use crate::format::frame::BLOCK_LEN;
use crate::format::segment::segment_capacity;

/// The ratio between consecutive sizes.
const GROWTH: u64 = 4;
/// The largest size that a high write rate leads to. Starting a segment every 16 MiB costs little,
/// whereas each larger size would make a busy log fill its six or so extra segments with zeros
/// again.
const BUSY_SIZE_MAX: u64 = 16 << 20;
/// The largest size that a high number of sealed segments leads to. Only an append that does not
/// fit leads to a larger one.
const LONG_LOG_SIZE_MAX: u64 = 64 << 20;
/// The period over which written bytes are counted.
const WINDOW: Duration = Duration::from_secs(5);
/// A log that fills two segments in this time would fill two of the next size within a window.
const BURST_WINDOW: Duration = Duration::from_millis(WINDOW.as_millis() as u64 / GROWTH);
/// The log counts as idle while it writes at most `segment size / IDLE_DIVISOR` bytes per window,
/// such as 1 MiB in 5 s with segments of 16 MiB. Growth needs 32 times as much, so a steady rate
/// settles on one size.
const IDLE_DIVISOR: u64 = 16;
/// How long the log must be idle before it shrinks.
const SHRINK_AFTER: Duration = Duration::from_secs(10);
/// Every sealed segment holds a file descriptor. A log that grows slowly and is rarely trimmed
/// moves to the next size after this many files.
const FILES_PER_SIZE: usize = 8;
/// How long the size stays as it is after the disk has refused a resize.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// Segments grow only up to `spare disk space / SPARE_DIVISOR`, and shrink once they are twice as
/// large as that. With 1 GiB to spare, the limit is 32 MiB. The log holds about eight segments that
/// no trim gives back, and the owner's flushes need the space more.
const SPARE_DIVISOR: u64 = 32;
/// The free segments of a busy log may take `spare disk space / BUSY_POOL_DIVISOR` bytes.
const BUSY_POOL_DIVISOR: u64 = 8;

/// The current segment size, and the size that the log is moving to.
#[derive(Debug)]
pub(super) struct SegmentSizer {
    min: u64,
    max: u64,
    size: u64,
    /// Equal to `size` unless a resize is in progress.
    target: u64,
    /// Whether an append waits for the resize. Other resizes are optional.
    is_required: bool,
    window_start: Duration,
    window_bytes: u64,
    /// Whether a new segment costs the same at any size, because it is not written.
    can_reserve: bool,
    /// The last time at which the log was not idle.
    busy_at: Duration,
    /// No optional resize starts before this time.
    paused_until: Duration,
    /// The spare disk space, in bytes.
    spare: u64,
    /// Whether the size was raised for an append that has not been written yet. Low disk space does
    /// not shrink the segments meanwhile, or that append would never fit.
    is_promised: bool,
}

impl SegmentSizer {
    pub(super) fn new((min, max): (u64, u64), size: u64, now: Duration) -> Self {
        assert!((min..=max).contains(&size), "the segment size is within its bounds");
        Self {
            min,
            max,
            size,
            target: size,
            is_required: false,
            window_start: now,
            window_bytes: 0,
            can_reserve: false,
            busy_at: now,
            paused_until: now,
            spare: u64::MAX,
            is_promised: false,
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn target(&self) -> u64 {
        self.target
    }

    pub(super) fn is_required(&self) -> bool {
        self.is_required
    }

    pub(super) fn is_fixed(&self) -> bool {
        self.min == self.max
    }

    pub(super) fn is_idle(&self, now: Duration) -> bool {
        now.saturating_sub(self.busy_at) >= SHRINK_AFTER
    }

    /// Whether the segments have grown to at least `BUSY_SIZE_MAX`, and the disk can spare `len`
    /// bytes for free segments.
    pub(super) fn is_busy_with_space_for(&self, len: u64) -> bool {
        let has_grown = self.size >= BUSY_SIZE_MAX && self.size > self.min;
        has_grown && len <= self.spare / BUSY_POOL_DIVISOR
    }

    /// Whether one segment takes more than a sixteenth of the spare disk space.
    pub(super) fn is_cramped(&self) -> bool {
        self.size / 2 > self.spare / SPARE_DIVISOR
    }

    /// Records that the disk has reserved a segment without writing it.
    pub(super) fn note_reserved(&mut self) {
        self.can_reserve = true;
    }

    /// Counts a group of `bytes` that is written to the log.
    pub(super) fn record_write(&mut self, now: Duration, bytes: u64) {
        if now.saturating_sub(self.window_start) > WINDOW {
            self.window_start = now;
            self.window_bytes = 0;
        }
        self.window_bytes += bytes;
        // A write of at least an eighth of a segment is taken to be the append that needed this
        // size.
        self.is_promised &= bytes < self.size / GROWTH / 2;
        if self.window_bytes > self.size / IDLE_DIVISOR {
            self.mark_busy(now);
        }
    }

    pub(super) fn set_spare(&mut self, bytes: u64) {
        self.spare = bytes;
    }

    pub(super) fn mark_busy(&mut self, now: Duration) {
        self.busy_at = now;
    }

    /// The smallest size allowed for a log with this many sealed segments:
    /// `min * GROWTH^(sealed / FILES_PER_SIZE)`, up to `LONG_LOG_SIZE_MAX`. By default that is 256
    /// KiB for up to 7 segments, and 1 MiB for 8 to 15.
    pub(super) fn floor(&self, sealed: usize) -> u64 {
        let sizes = self.sizes(self.min).take_while(|size| *size <= LONG_LOG_SIZE_MAX);
        sizes.take(sealed / FILES_PER_SIZE + 1).last().unwrap_or(self.min)
    }

    /// The sizes from `from` up to the maximum.
    fn sizes(&self, from: u64) -> impl Iterator<Item = u64> + use<> {
        let max = self.max;
        std::iter::successors(Some(from), move |&size| {
            let limit = if size < LONG_LOG_SIZE_MAX { max.min(LONG_LOG_SIZE_MAX) } else { max };
            (size < max).then(|| limit.min(size * GROWTH))
        })
    }

    /// Starts, continues or abandons an optional resize.
    pub(super) fn update(&mut self, now: Duration, sealed: usize) {
        if self.is_required || now < self.paused_until {
            return;
        }
        let floor = self.floor(sealed);
        let is_fast = self.target > self.size || self.window_bytes >= 2 * self.size;
        self.target = if floor > self.size {
            self.max.min(LONG_LOG_SIZE_MAX).min(self.size * GROWTH)
        } else if self.is_idle(now) {
            floor
        } else if is_fast {
            self.max.min(BUSY_SIZE_MAX).min(self.size * self.fast_growth(now)).max(self.size)
        } else {
            self.size
        };

        // Low disk space overrides that choice: it stops growth, and shrinks segments that are more
        // than twice as large as the limit.
        self.is_promised &= !self.is_idle(now);
        let limit = self.spare / SPARE_DIVISOR;
        if self.target > limit {
            let is_too_large = self.is_cramped() && !self.is_promised;
            let fitting = self.sizes(self.min).take_while(|size| *size <= limit).last();
            self.target =
                if is_too_large { fitting.unwrap_or(self.min) } else { self.target.min(self.size) };
        }
    }

    /// The factor by which the segments of a fast log grow. Appends can wait for each resize, so a
    /// size is skipped if the present rate would outgrow that too.
    fn fast_growth(&self, now: Duration) -> u64 {
        let is_burst = if self.target > self.size {
            self.target > self.size * GROWTH
        } else {
            now.saturating_sub(self.window_start) < BURST_WINDOW
        };
        let has_space = self.size * GROWTH * GROWTH <= self.spare / SPARE_DIVISOR;
        if is_burst && self.can_reserve && has_space { GROWTH * GROWTH } else { GROWTH }
    }

    /// The first size, from the current one on, whose segments hold `len` bytes of records.
    pub(super) fn size_for(&self, len: u64) -> u64 {
        let fits = |size: &u64| segment_capacity(*size) >= len + BLOCK_LEN;
        self.sizes(self.size).find(fits).unwrap_or(self.max)
    }

    /// Starts a resize if one segment cannot hold `len` bytes of records and a larger size exists.
    pub(super) fn require(&mut self, len: u64) {
        let needed = self.size_for(len);
        if needed > self.size {
            self.target = self.target.max(needed);
            self.is_required = true;
        }
    }

    /// Starts a resize to the smallest size.
    pub(super) fn shrink(&mut self) {
        self.target = self.min;
    }

    /// Adopts the target size.
    pub(super) fn finish(&mut self, now: Duration) {
        if self.target > self.size {
            self.mark_busy(now);
        }
        self.is_promised = std::mem::take(&mut self.is_required);
        self.size = self.target;
        self.window_start = now;
        self.window_bytes = 0;
    }

    /// Abandons the resize and delays the next optional one. Returns whether an append waited for
    /// it.
    pub(super) fn abort(&mut self, now: Duration) -> bool {
        self.target = self.size;
        self.paused_until = now + RETRY_AFTER;
        std::mem::take(&mut self.is_required)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: (u64, u64) = (256 << 10, 64 << 20);

    /// Writes `rate` bytes per second for ten minutes. Returns the sizes that were adopted, in KiB.
    fn sizes(initial: u64, rate: u64) -> Vec<u64> {
        let mut sizer = SegmentSizer::new(BOUNDS, initial, Duration::ZERO);
        let mut sizes = Vec::new();
        for now in (0..60_000).map(|tick| Duration::from_millis(10 * tick)) {
            sizer.record_write(now, rate / 100);
            sizer.update(now, 0);
            if sizer.target() != sizer.size() {
                sizer.finish(now);
                sizes.push(sizer.size() >> 10);
            }
        }
        sizes
    }

    #[test]
    fn a_steady_rate_settles_on_one_size() {
        assert_eq!(sizes(BOUNDS.0, 10 << 10), [0; 0]);
        assert_eq!(sizes(BOUNDS.0, 1 << 20), [1024, 4096]);
        assert_eq!(sizes(BOUNDS.0, 32 << 20), [1024, 4096, 16384]);
        assert_eq!(sizes(BOUNDS.1, 2 << 20), [0; 0]);
        assert_eq!(sizes(BOUNDS.1, 500 << 10), [256, 1024, 4096]);
        assert_eq!(sizes(BOUNDS.1, 0), [256]);
    }

    #[test]
    fn segments_shrink_with_the_spare_space_but_not_below_a_waiting_append() {
        let now = Duration::ZERO;
        let mut sizer = SegmentSizer::new(BOUNDS, BOUNDS.1, now);
        sizer.set_spare(40 << 20);
        sizer.update(now, 0);
        assert_eq!(sizer.target(), 1 << 20);
        sizer.finish(now);

        sizer.require(2 << 20);
        sizer.finish(now);
        sizer.update(now, 0);
        assert_eq!(sizer.target(), 4 << 20);

        sizer.record_write(now, 2 << 20);
        sizer.update(now, 0);
        assert_eq!(sizer.target(), 1 << 20);
    }

    #[test]
    fn a_burst_skips_a_size_only_if_segments_are_reserved_and_space_is_ample() {
        for (can_reserve, millis, spare, expected) in [
            (true, 100, u64::MAX, 4 << 20),
            (false, 100, u64::MAX, 1 << 20),
            (true, 2000, u64::MAX, 1 << 20),
            (true, 100, 100 << 20, 1 << 20),
        ] {
            let mut sizer = SegmentSizer::new(BOUNDS, BOUNDS.0, Duration::ZERO);
            sizer.can_reserve = can_reserve;
            sizer.set_spare(spare);
            sizer.record_write(Duration::from_millis(millis), 2 * BOUNDS.0);

            // A resize that has begun keeps its target.
            for now in [millis, millis + 2000].map(Duration::from_millis) {
                sizer.update(now, 0);
                assert_eq!(sizer.target(), expected, "{can_reserve}, {millis} ms, {spare} bytes");
            }
        }
    }

    #[test]
    fn only_a_large_append_leads_to_the_largest_size() {
        let mut sizer = SegmentSizer::new((96 << 10, 144 << 20), 24 << 20, Duration::ZERO);
        sizer.update(Duration::ZERO, 1000);
        assert_eq!((sizer.floor(1000), sizer.target()), (64 << 20, 64 << 20));
        sizer.require(70 << 20);
        assert_eq!(sizer.target(), 144 << 20);
    }

    #[test]
    fn a_failed_resize_is_not_retried_at_once_unless_an_append_needs_it() {
        let mut sizer = SegmentSizer::new(BOUNDS, BOUNDS.0, Duration::ZERO);
        sizer.record_write(Duration::ZERO, 1 << 20);
        sizer.update(Duration::ZERO, 0);
        assert!(!sizer.abort(Duration::ZERO));
        sizer.update(Duration::from_secs(1), 0);
        assert_eq!(sizer.target(), BOUNDS.0);
        sizer.require(2 << 20);
        sizer.update(Duration::from_secs(100), 0);
        assert_eq!(sizer.target(), 4 << 20);
    }
}
