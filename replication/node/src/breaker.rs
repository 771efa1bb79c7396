//! A circuit breaker for calls that leave the process. The server uses it for scheduled backups and
//! for sending alerts.
//!
//! Without one, every call to a dead destination waits for its own timeout, and the waiting calls
//! pile up. The breaker reads no clock: callers pass the time of a monotonic clock, such as
//! [`steady_us`](crate::platform::clock::steady_us).
//!
//! ```text
//! closed --five failures in a row--> open --cooldown--> one probe --success--> closed
//!                                     ^---------------- failure -----'
//! ```

use std::time::Duration;

/// The number of consecutive failures that open the breaker.
const FAILURES_MAX: u32 = 5;

/// Refuses calls to a destination that keeps failing, and probes it with one call at a time.
///
/// ```
/// use std::time::Duration;
/// use strandline_node::breaker::CircuitBreaker;
///
/// let mut breaker = CircuitBreaker::new(Duration::from_secs(1));
/// for _ in 0..5 {
///     breaker.record(false, 0);
/// }
/// assert_eq!(breaker.check(250_000), Err(Duration::from_millis(750)));
/// assert_eq!(breaker.check(1_000_000), Ok(()));
/// breaker.record(true, 1_000_100);
/// assert!(!breaker.is_open());
/// ```
#[derive(Clone, Debug)]
pub struct CircuitBreaker {
    cooldown_us: u64,
    failures: u32,
    /// While the breaker is open, the time of the next probe.
    probe_at_us: u64,
}

impl CircuitBreaker {
    /// Creates a closed breaker that, once open, allows one call per `cooldown`.
    pub fn new(cooldown: Duration) -> Self {
        let cooldown_us = u64::try_from(cooldown.as_micros()).unwrap_or(u64::MAX);
        Self { cooldown_us, failures: 0, probe_at_us: 0 }
    }

    /// Asks whether a call may be made now. Report its outcome with [`record`](Self::record).
    ///
    /// # Errors
    ///
    /// If the breaker is open, returns the time until the next probe.
    pub fn check(&mut self, now_us: u64) -> Result<(), Duration> {
        if !self.is_open() {
            return Ok(());
        }
        if now_us < self.probe_at_us {
            return Err(Duration::from_micros(self.probe_at_us - now_us));
        }
        // The next probe is scheduled now, because this one may be cancelled and never reported.
        self.probe_at_us = now_us.saturating_add(self.cooldown_us);
        Ok(())
    }

    /// Records the outcome of a call.
    pub fn record(&mut self, has_succeeded: bool, now_us: u64) {
        self.failures = if has_succeeded { 0 } else { self.failures.saturating_add(1) };
        self.probe_at_us = now_us.saturating_add(self.cooldown_us);
    }

    /// Returns whether calls other than probes are refused.
    pub fn is_open(&self) -> bool {
        self.failures >= FAILURES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_failures_open_the_breaker() {
        let mut breaker = CircuitBreaker::new(Duration::from_micros(100));
        for has_succeeded in [false, false, false, false, true, false, false, false, false] {
            breaker.record(has_succeeded, 0);
            assert_eq!(breaker.check(0), Ok(()));
        }
        breaker.record(false, 0);
        assert!(breaker.check(99).is_err());
    }

    #[test]
    fn an_open_breaker_allows_one_probe_per_cooldown_even_if_a_probe_is_lost() {
        let mut breaker = CircuitBreaker::new(Duration::from_micros(100));
        for _ in 0..FAILURES_MAX {
            breaker.record(false, 0);
        }
        let allowed = [100, 101, 199, 200].map(|now_us| breaker.check(now_us).is_ok());
        assert_eq!(allowed, [true, false, false, true]);
        breaker.record(false, 250);
        assert_eq!(breaker.check(300), Err(Duration::from_micros(50)));
    }
}
