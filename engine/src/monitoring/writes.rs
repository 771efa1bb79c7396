//! Measures how long writes wait for an engine, apart from the syncs of its WAL.
//!
//! A leader hands over by these waits, and the health of a store names them.

use super::stage::{Position, Stage};
use crate::Engine;

/// The bytes whose time at the allowed rate stands for the wait in the throttle.
const THROTTLED_LEN: u64 = 1 << 20;

/// That wait counts for at most the time that the limit has lasted, divided by this. A burst of
/// writes lowers the rate of a healthy store for a moment.
const LIMIT_RATIO: u64 = 4;

/// The present waits, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteWaits {
    /// How long the WAL has lacked a segment, without any progress in creating one.
    pub segment_us: u64,
    /// How long the flushes, compactions or ingestion that hold writes up have made no progress.
    pub tables_us: u64,
    /// The time that 1 MiB takes at the allowed rate.
    pub throttle_us: u64,
}

/// Finds the [`WriteWaits`] of one engine from a series of observations.
#[derive(Debug, Default)]
pub struct WriteWatch {
    segment: Stage,
    tables: Stage,
    limited_since_us: Option<u64>,
}

impl WriteWatch {
    /// `rate` is the bytes per second to which writers are limited, and `now_us` is on a steady
    /// clock.
    pub fn observe(&mut self, engine: &Engine, rate: Option<u64>, now_us: u64) -> WriteWaits {
        let silent_us =
            |stage: &mut Stage, steps| stage.observe(Position::of_steps(steps), now_us).silent_us;
        WriteWaits {
            segment_us: silent_us(&mut self.segment, engine.log().awaited_segment()),
            tables_us: silent_us(&mut self.tables, engine.awaited_tables()),
            throttle_us: self.of_throttle(rate, now_us),
        }
    }

    fn of_throttle(&mut self, rate: Option<u64>, now_us: u64) -> u64 {
        self.limited_since_us = rate.map(|_| self.limited_since_us.unwrap_or(now_us));
        let Some((rate, since_us)) = rate.zip(self.limited_since_us) else { return 0 };
        (THROTTLED_LEN * 1_000_000 / rate.max(1)).min(now_us.saturating_sub(since_us) / LIMIT_RATIO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_low_rate_that_lasts_is_a_long_wait() {
        let mut watch = WriteWatch::default();
        for (seconds, rate, expected_us) in [
            (0, Some(1 << 19), 0),
            (2, Some(1 << 19), 500_000),
            (20, Some(1 << 19), 2_000_000),
            (21, Some(100 << 20), 10_000),
            (22, None, 0),
            (23, Some(1 << 19), 0),
        ] {
            assert_eq!(watch.of_throttle(rate, seconds * 1_000_000), expected_us, "{seconds} s");
        }
    }
}
