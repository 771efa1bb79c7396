//! The pauses between the attempts to recover a store from a disk error. The caller supplies the
//! time, which may be simulated.

use std::ops::{Add, Sub};
use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Decides when a store that has failed is tried again.
///
/// The first pause is 5 s, and each further failure doubles it, up to 60 s. It starts at 5 s again
/// if the store has run for more than 60 s since the last attempt.
///
/// A time is an `Instant`, or the `Duration` since any fixed moment.
#[derive(Debug)]
pub struct Backoff<T = Instant> {
    attempted: Option<T>,
    /// The time of the next attempt, if the store has failed.
    due: Option<T>,
    pause: Duration,
}

impl<T> Default for Backoff<T> {
    fn default() -> Self {
        Self { attempted: None, due: None, pause: Duration::ZERO }
    }
}

impl<T: Copy + Ord + Add<Duration, Output = T> + Sub<Output = Duration>> Backoff<T> {
    /// Notes that the store has failed, and returns whether its pause is over.
    pub fn is_due(&mut self, now: T) -> bool {
        self.pause_left(now).is_zero()
    }

    /// Like [`is_due`](Self::is_due), but returns the rest of the pause.
    pub fn pause_left(&mut self, now: T) -> Duration {
        if self.due.is_none() {
            let has_run = self.attempted.is_some_and(|at| now > at + PAUSE_MAX);
            let pause = if has_run { Duration::ZERO } else { 2 * self.pause };
            self.pause = pause.clamp(PAUSE_MIN, PAUSE_MAX);
        }
        let left = now.max(*self.due.get_or_insert(now + self.pause)) - now;
        self.due.take_if(|_| left.is_zero());
        left
    }

    /// Records an attempt to open or resume the store.
    pub fn note_attempt(&mut self, now: T) {
        self.attempted = Some(now);
    }

    /// Returns whether any attempt has been recorded.
    pub fn has_attempted(&self) -> bool {
        self.attempted.is_some()
    }
}
