//! The policy for repeating a request to a group.
//!
//! A request is repeated only in three cases: it has had no effect, executing it twice does no
//! harm, or it has a *receipt*, an ID by which the group recognizes the repetition. Retries are
//! limited by a deadline, not by a count. The deadline starts again after progress, and after a
//! wait that was not spent on attempts, such as that of a blocking command.

use std::time::Duration;

use strandline_node::platform::clock::Instant;
use tokio::time::sleep;

/// A pause is this fraction of the time so far. The end of an election is thus noticed at once, and
/// a long outage costs little.
const PAUSE_DIVISOR: u32 = 50;
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The time for the attempts at one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retry {
    began: Instant,
    limit: Duration,
}

impl Retry {
    pub(crate) fn within(limit: Duration) -> Self {
        Self::since(Instant::now(), limit)
    }

    pub(crate) fn since(began: Instant, limit: Duration) -> Self {
        Self { began, limit }
    }

    /// Returns the time after which no attempt begins.
    pub(crate) fn deadline(self) -> Instant {
        self.began + self.limit
    }

    pub(crate) fn is_over(self) -> bool {
        self.began.elapsed() >= self.limit
    }

    /// Waits before the next attempt.
    pub(crate) async fn pause(self) {
        sleep((self.began.elapsed() / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}
