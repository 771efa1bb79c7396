//! Notices when the clock by which keys expire is set back, which can make expired keys visible
//! again. `Store::now_ms` passes each reading through here, and `Statistics::clock_set_back`
//! reports the largest step.
//!
//! The store still follows such a clock. If it kept the later time, a clock that was a year ahead
//! for a moment would stop all expiry for that year.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Compares each reading of a clock with the earlier ones.
#[derive(Default)]
pub(super) struct ClockWatch {
    latest_ms: AtomicU64,
    set_back_ms: AtomicU64,
}

impl ClockWatch {
    /// Returns the time that `read` gives, in milliseconds.
    pub(super) fn observe(&self, read: impl FnOnce() -> u64) -> u64 {
        // The latest time is loaded before the clock is read. In the other order, a later reading
        // by another thread could come in between, and look like a step back.
        let latest_ms = self.latest_ms.load(Ordering::Acquire);
        let now_ms = read();

        // Most calls write nothing, so readers on different cores do not slow each other down.
        if now_ms > latest_ms {
            self.latest_ms.fetch_max(now_ms, Ordering::Release);
        } else if latest_ms - now_ms > self.set_back_ms.load(Ordering::Relaxed) {
            self.set_back_ms.fetch_max(latest_ms - now_ms, Ordering::Relaxed);
        }
        now_ms
    }

    /// Returns the most by which a reading has been behind an earlier one.
    pub(super) fn set_back(&self) -> Duration {
        Duration::from_millis(self.set_back_ms.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::testing::TestDisk;

    #[test]
    fn the_statistics_show_that_a_read_has_used_an_earlier_time_than_another() {
        let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
        let now_ms = db.store().now_ms();
        drop(db.snapshot());
        assert_eq!(db.statistics().unwrap().clock_set_back, Duration::ZERO);

        db.store().clock.observe(|| now_ms + 60_000);
        drop(db.snapshot());
        assert!(db.statistics().unwrap().clock_set_back > Duration::from_secs(59));
    }

    #[test]
    fn overlapping_readings_are_no_step_back() {
        let watch = ClockWatch::default();

        // The outer call reads 8, but another call reads 9 and finishes first.
        watch.observe(|| watch.observe(|| 9) - 1);
        assert_eq!(watch.set_back(), Duration::ZERO);
    }
}
