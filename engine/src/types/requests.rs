//! Shows an observer whether requests of one kind wait or fail, whatever the cause.
//!
//! A request reads no clock. It only counts itself in the current *phase* while it is in flight.
//! The observer begins a new phase whenever the previous one has no request left. A request of the
//! previous phase is thus at least as old as the current phase, however many others pass it.

use std::cell::Cell;
use std::fmt::Display;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use crossbeam_utils::CachePadded;
use strandline_disk::sync::lock;

use super::stage::{Position, Stage};

/// Each thread counts in one of this many copies, so that cores do not contend for a cache line.
pub const COPIES: usize = 16;

/// A failure counts for this long, unless a request succeeds. That bridges the default timeout of
/// the next request, and lets a node that gets no more requests become healthy again.
const FAILURE_LASTS_US: u64 = 15_000_000;

/// Returns the number of the copy in which this thread counts.
#[inline]
pub fn own_copy() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static COPY: Cell<usize> = const { Cell::new(COPIES) };
    }

    if COPY.get() >= COPIES {
        COPY.set(THREADS.fetch_add(1, Relaxed) % COPIES);
    }
    COPY.get()
}

/// The requests of one kind that are in flight, and their last failure.
#[derive(Debug, Default)]
pub struct Requests {
    phase: AtomicU64,
    /// The requests of the even and of the odd phases.
    in_flight: [CachePadded<[AtomicUsize; 2]>; COPIES],
    /// Whether a request has failed, and none has succeeded since.
    is_failing: AtomicBool,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    stage: Stage,
    failure: String,
    /// When the observer has first seen that failure.
    failed_us: Option<u64>,
}

/// Counts a request until it is dropped.
#[derive(Debug)]
#[must_use = "the request ends when this is dropped"]
pub struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Requests {
    /// Notes that a request begins.
    #[inline]
    pub fn begin(&self) -> InFlight<'_> {
        let count = &self.in_flight[own_copy()][parity(self.phase.load(Relaxed))];
        count.fetch_add(1, Relaxed);
        InFlight(count)
    }

    /// Forgets the last failure, because a request has succeeded or the cause has ended.
    #[inline]
    pub fn clear_failure(&self) {
        if self.is_failing.load(Relaxed) {
            self.is_failing.store(false, Relaxed);
        }
    }

    /// Notes that a request has failed through no fault of its own. `error` must quote no data.
    #[cold]
    pub fn note_failure(&self, error: &dyn Display) {
        let mut seen = lock(&self.seen);
        seen.failure = error.to_string();
        seen.failed_us = None;
        self.is_failing.store(true, Relaxed);
    }

    /// Returns the error with which requests have lately failed. `now_us` is on a steady clock.
    pub fn failure(&self, now_us: u64) -> Option<String> {
        let mut seen = lock(&self.seen);
        let is_recent = self.is_failing.load(Relaxed)
            && now_us < *seen.failed_us.get_or_insert(now_us) + FAILURE_LASTS_US;
        is_recent.then(|| seen.failure.clone())
    }

    /// Returns for how many microseconds the oldest request is known to have waited, if there is
    /// one. A wait counts from the first call that finds it.
    pub fn waited_us(&self, now_us: u64) -> Option<u64> {
        let mut seen = lock(&self.seen);
        let has_requests =
            |phase| self.in_flight.iter().any(|copy| copy[parity(phase)].load(Relaxed) > 0);

        // The previous phase has the same parity as the next.
        let mut phase = self.phase.load(Relaxed);
        if !has_requests(phase + 1) {
            phase += 1;
            self.phase.store(phase, Relaxed);
        }
        let steps = has_requests(phase + 1).then_some(phase);
        let wait = seen.stage.observe(Position::of_steps(steps), now_us);
        steps.map(|_| wait.silent_us)
    }
}

fn parity(phase: u64) -> usize {
    usize::from(phase % 2 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_others_pass_is_seen_to_wait() {
        let requests = Requests::default();
        assert_eq!(requests.waited_us(0), None);

        let stuck = requests.begin();
        let mut passing = requests.begin();
        for now_us in 10..20 {
            assert_eq!(requests.waited_us(now_us), Some(now_us - 10));
            drop(std::mem::replace(&mut passing, requests.begin()));
        }

        // Requests that overlap without a gap are no wait.
        drop(stuck);
        for now_us in 20..30 {
            assert_eq!(requests.waited_us(now_us), Some(0));
            drop(std::mem::replace(&mut passing, requests.begin()));
        }
    }

    #[test]
    fn a_failure_lasts_until_a_success_or_until_it_is_old() {
        let requests = Requests::default();
        requests.note_failure(&"first");
        let found = [7, 6 + FAILURE_LASTS_US, 7 + FAILURE_LASTS_US].map(|us| requests.failure(us));
        assert_eq!(found, [Some("first".into()), Some("first".into()), None]);

        requests.note_failure(&"second");
        assert_eq!(requests.failure(2 * FAILURE_LASTS_US), Some("second".into()));
        requests.clear_failure();
        assert_eq!(requests.failure(2 * FAILURE_LASTS_US), None);
    }
}
