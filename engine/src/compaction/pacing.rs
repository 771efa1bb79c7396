//! Limits the rate of compaction, and lets a manual compaction be cancelled.
//!
//! The limit is a token bucket that all compactions of a store share. A slice runs when the earlier
//! ones have been paid for, and is charged afterwards, when its size is known. No thread sleeps
//! within a slice, so a pause holds no lock. The caller supplies all times.
//!
//! `tree/work/backlog.rs` decides when the limit gives way.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::{Error, Result};

/// A slice processes at most the bytes of this much time, and no more unused time is saved up. It
/// is also the longest pause, after which the caller checks whether the limit must give way.
const PERIOD: Duration = Duration::from_millis(100);

/// The token bucket.
#[derive(Default)]
pub(crate) struct RateLimit {
    /// The time at which all slices so far are paid for.
    paid_at: Duration,
}

impl RateLimit {
    /// Returns the most bytes that one slice should process at `rate` bytes per second.
    pub(crate) fn slice_len(rate: u64) -> usize {
        usize::try_from(u128::from(rate) * PERIOD.as_millis() / 1000).unwrap_or(usize::MAX)
    }

    /// Returns how long to wait before asking again, or `None` if a slice may run.
    pub(crate) fn pause(&self, now: Duration) -> Option<Duration> {
        (self.paid_at > now).then(|| (self.paid_at - now).min(PERIOD))
    }

    /// Records that a slice has processed `bytes` under a limit of `rate` bytes per second.
    pub(crate) fn charge(&mut self, now: Duration, bytes: usize, rate: u64) {
        let cost = Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate);
        self.paid_at = self.paid_at.max(now.saturating_sub(PERIOD)) + cost;
    }
}

/// Counts the requests to cancel the manual compactions of a store.
#[derive(Debug, Default)]
pub(crate) struct Cancellations(Arc<AtomicU64>);

impl Cancellations {
    /// Cancels all tokens that exist.
    pub(crate) fn cancel(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn token(&self) -> CancelToken {
        CancelToken { count: Arc::clone(&self.0), seen: self.0.load(Ordering::Relaxed) }
    }
}

/// Tells a manual compaction whether it has been cancelled since it began. See
/// [`Engine::cancel_token`](crate::Engine::cancel_token).
#[derive(Clone, Debug)]
pub struct CancelToken {
    count: Arc<AtomicU64>,
    seen: u64,
}

impl CancelToken {
    /// Checks that the work is still wanted.
    ///
    /// # Errors
    ///
    /// [`Error::Cancelled`] if it is not.
    pub fn check(&self) -> Result<()> {
        if self.count.load(Ordering::Relaxed) == self.seen { Ok(()) } else { Err(Error::Cancelled) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_hour_pays_for_only_one_period() {
        let now = Duration::from_secs(3600);
        let mut limit = RateLimit::default();
        limit.charge(now, 100, 1000);
        assert_eq!(limit.pause(now), None);

        limit.charge(now, 30, 1000);
        assert_eq!(limit.pause(now), Some(Duration::from_millis(30)));
        limit.charge(now, 1 << 20, 1000);
        assert_eq!(limit.pause(now), Some(PERIOD));
    }
}
