//! The pauses between the attempts to recover a store from a disk error.

use std::time::Duration;

use crate::platform::clock::Instant;

const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Decides when a store that has failed is tried again.
///
/// The first pause is 5 s, and each further failure doubles it, up to 60 s. It starts at 5 s again
/// if the store has run for more than 60 s since the last attempt.
#[derive(Debug, Default)]
pub struct Backoff {
    attempted: Option<Instant>,
    /// The time of the next attempt, if the store has failed.
    due: Option<Instant>,
    pause: Duration,
}

impl Backoff {
    /// Notes that the store has failed, and returns whether its pause is over.
    pub fn is_due(&mut self) -> bool {
        if self.due.is_none() {
            let has_run = self.attempted.is_some_and(|at| at.elapsed() > PAUSE_MAX);
            let pause = if has_run { Duration::ZERO } else { 2 * self.pause };
            self.pause = pause.clamp(PAUSE_MIN, PAUSE_MAX);
        }
        let now = Instant::now();
        self.due.get_or_insert(now + self.pause);
        self.due.take_if(|at| *at <= now).is_some()
    }

    /// Records an attempt to open or resume the store.
    pub fn note_attempt(&mut self) {
        self.attempted = Some(Instant::now());
    }

    pub(crate) fn has_attempted(&self) -> bool {
        self.attempted.is_some()
    }
}
