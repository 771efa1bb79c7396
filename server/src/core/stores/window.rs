//! A congestion window for large batches: limits the bytes that a node has proposed to a group and
//! that are not committed yet.
//!
//! The executor, the log and the network links all work in order, so a small write waits behind all
//! proposed bytes. The window makes large batches queue before they are proposed instead. There,
//! small writes can overtake them, and a batch can still be refused without having had any effect.
//!
//! The size of the window follows the latency of commits, as in TCP Vegas. `base` is the latency
//! without queueing, which is measured while the window is at its smallest. After each commit:
//!
//! ```text
//! target latency = 2 * base + 10 ms, at most the caller's limit
//! window         = bytes in flight * target latency / measured latency, from 256 KiB to 8 MiB
//! ```
//!
//! For example, if `base` is 5 ms and 4 MiB in flight took 40 ms, the window becomes 2 MiB. A
//! commit that meets the target never shrinks the window. A window of this size is enough to keep
//! the slowest stage busy, whichever that is.
//!
//! Before it enters the window, a batch takes a [`Turn`], which is a permit for its bytes. A store
//! that throttles writers delays their replies after the write, and the batch keeps its turn during
//! that delay. This bounds the bytes that can be written before the throttling takes effect.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::sync::lock;

/// The bounds of the window, in bytes.
const LEN_MIN: usize = 256 << 10;
const LEN_MAX: usize = 8 << 20;

/// A queue of this length is always allowed, because shorter delays are mostly noise.
const QUEUE_TIME_MIN: Duration = Duration::from_millis(10);

/// The pause before the second half of the window is filled. If all batches shared one entry, they
/// would end together, and the link would be idle for a round trip each time.
const HALF_PAUSE: Duration = Duration::from_millis(1);

/// The window of one group on one node.
#[derive(Debug)]
pub(crate) struct Window {
    /// One permit for each byte of [`LEN_MAX`].
    turns: Arc<Semaphore>,
    state: Mutex<State>,
    /// Held by the batch that is next. The others wait for it in their order.
    front: tokio::sync::Mutex<()>,
    freed: Notify,
}

impl Default for Window {
    fn default() -> Self {
        let turns = Arc::new(Semaphore::new(LEN_MAX));
        Self { turns, state: Mutex::default(), front: ().into(), freed: Notify::new() }
    }
}

/// The right of a batch to wait for room in a [`Window`].
pub(crate) type Turn = OwnedSemaphorePermit;

#[derive(Debug, Default)]
struct State {
    used: usize,
    /// The size that the measurements suggest. [`LEN_MIN`] applies if that is more.
    limit: usize,
    /// The time of the last batch in the smallest window, or of a faster one since.
    base: Duration,
    /// When a batch was last committed.
    committed_at: Option<Instant>,
}

impl State {
    fn begins_second_half(&self, len: usize) -> bool {
        self.used > 0 && (self.used..self.used + len).contains(&(self.limit / 2))
    }

    /// Adds a batch if it fits, and returns the bytes that are ahead of it.
    fn enter(&mut self, len: usize) -> Option<usize> {
        let ahead = self.used;
        if ahead > 0 && ahead + len > self.limit.max(LEN_MIN) {
            return None;
        }

        self.used += len;
        Some(ahead)
    }

    /// Learns from a batch of `len` bytes that was committed behind `ahead` others.
    fn adjust(&mut self, ahead: usize, len: usize, elapsed: Duration, time_max: Duration) {
        self.committed_at = Some(Instant::now());

        // In a larger window, even the first batch may have shared its entry with later ones.
        let is_smallest =
            self.limit < LEN_MIN.max(2 * len) && (ahead == 0 || ahead + len <= LEN_MIN);
        self.base = if is_smallest { elapsed } else { self.base.min(elapsed) };

        let target = (2 * self.base + QUEUE_TIME_MIN).min(time_max);
        let scaled = |len: usize| {
            let len = len as u128 * target.as_micros() / elapsed.as_micros().max(1);
            usize::try_from(len).unwrap_or(usize::MAX).min(LEN_MAX)
        };

        self.limit = if elapsed <= target {
            self.limit.max(scaled(ahead + len))
        } else {
            scaled(self.used.max(ahead + len))
        };
    }
}

/// Returns the bytes that a batch counts for. Two of any size can overlap, if they are fast enough.
fn cost(len: usize) -> usize {
    len.min(LEN_MAX / 2)
}

impl Window {
    /// Whether a batch of `len` bytes would get its turn at once.
    pub(crate) fn has_turn_for(&self, len: usize) -> bool {
        self.turns.available_permits() >= cost(len)
    }

    /// Waits until a batch of `len` bytes fits. Returns `None` if it has no turn by `turn_deadline`,
    /// or if earlier batches then keep it waiting for `patience`. The next one waits only for
    /// proposals, which have their own timeout.
    pub(crate) async fn enter(
        self: Arc<Self>,
        len: usize,
        turn_deadline: Option<Instant>,
        patience: Duration,
    ) -> Option<(Turn, Flight)> {
        let arrived = Instant::now();
        let len = cost(len);
        let turn =
            self.turns.clone().acquire_many_owned(u32::try_from(len).expect("it is bounded"));
        let turn = match turn_deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, turn).await.ok()?,
            None => turn.await,
        };
        let turn = turn.expect("the semaphore is never closed");

        // The wait for the turn counts only while nothing is committed. In an outage, all batches
        // are thus refused together, and do not time out one after another.
        let deadline = lock(&self.state).committed_at.unwrap_or(arrived).max(arrived) + patience;
        let _front = tokio::time::timeout_at(deadline, self.front.lock()).await.ok()?;
        if lock(&self.state).begins_second_half(len) {
            tokio::time::sleep(HALF_PAUSE).await;
        }

        loop {
            if let Some(ahead) = lock(&self.state).enter(len) {
                let flight = Flight { window: self.clone(), ahead, len, began: Instant::now() };
                return Some((turn, flight));
            }
            self.freed.notified().await;
        }
    }
}

/// The place of a batch in a [`Window`]. Dropping it frees the place.
#[derive(Debug)]
pub(crate) struct Flight {
    window: Arc<Window>,
    ahead: usize,
    len: usize,
    began: Instant,
}

impl Flight {
    /// Reports that the batch has been committed. The window aims at no more than `time_max`.
    pub(crate) fn complete(self, time_max: Duration) {
        lock(&self.window.state).adjust(self.ahead, self.len, self.began.elapsed(), time_max);
    }
}

impl Drop for Flight {
    fn drop(&mut self) {
        lock(&self.window.state).used -= self.len;
        self.window.freed.notify_one();
    }
}
