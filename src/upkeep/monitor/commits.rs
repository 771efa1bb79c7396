//! Counts the commits of a store, and times a sample of them.
//!
//! The counts are exact. Each thread adds to one of several copies, so that writers on different
//! cores do not contend for a cache line.
//!
//! Reading the clock twice would cost the fastest puts a few percent. In each second, the first
//! [`SAMPLES_PER_STEP`] commits are therefore all timed. The next as many samples are drawn from
//! every second commit, then from every fourth, and so on. A sample counts for all the commits from
//! which it was drawn.

use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;
use strandline_disk::runtime::Runtime;
use strandline_disk::sync::lock;
use strandline_wal::Histogram;

use crate::{Error, Position, Result};

const COPIES: usize = 16;
const SAMPLES_PER_STEP: u32 = 64;
/// At least one in `2^STEPS_MAX` commits is timed.
const STEPS_MAX: u32 = 8;

/// The constants of Knuth's linear congruential generator. Only its upper bits are random.
const MULTIPLIER: u64 = 6_364_136_223_846_793_005;
const INCREMENT: u64 = 1_442_695_040_888_963_407;

thread_local! {
    /// The generator that draws this thread's samples. A fixed stride could miss a pattern.
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    /// The copy of the count to which this thread adds, or `COPIES` until it has one.
    static COPY: Cell<usize> = const { Cell::new(COPIES) };
}

#[derive(Default)]
pub(crate) struct Commits {
    runtime: Runtime,
    committed: [CachePadded<AtomicU64>; COPIES],
    /// The commits that were timed in this second.
    samples: CachePadded<AtomicU32>,
    conflicts: AtomicU64,
    retries: AtomicU64,
    unknown_outcomes: AtomicU64,
    failures: AtomicU64,
    latencies: Mutex<Latencies>,
}

/// The times that successful commits took.
#[derive(Clone, Default)]
pub(crate) struct Latencies {
    pub micros: Histogram,
    pub sum: Duration,
}

/// The counts since the store was opened. `Statistics` describes them.
pub(crate) struct Counts {
    pub commits: u64,
    pub conflicts: u64,
    pub retries: u64,
    pub unknown_outcomes: u64,
    pub failures: u64,
}

/// A commit that is in progress.
pub(crate) enum Timer {
    /// It writes nothing, so its success does not count.
    Empty,
    Untimed,
    Timed {
        began: Instant,
        /// The number of commits for which it stands.
        weight: u32,
    },
}

impl Commits {
    pub(super) fn new(runtime: Runtime) -> Self {
        Self { runtime, ..Self::default() }
    }

    #[inline]
    pub(super) fn begin(&self, is_empty: bool) -> Timer {
        let random = RANDOM.get().wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT);
        RANDOM.set(random);

        let steps = (self.samples.load(Relaxed) / SAMPLES_PER_STEP).min(STEPS_MAX);
        if is_empty {
            Timer::Empty
        } else if random.leading_zeros() < steps {
            Timer::Untimed
        } else {
            self.samples.fetch_add(1, Relaxed);
            Timer::Timed { began: self.runtime.now(), weight: 1 << steps }
        }
    }

    #[inline]
    pub(super) fn end(&self, timer: Timer, outcome: &Result<Position>) {
        let count = match (outcome, timer) {
            (Ok(_), Timer::Empty) => return,
            (Ok(_), Timer::Untimed) => &self.committed[own_copy()],
            (Ok(_), Timer::Timed { began, weight }) => {
                self.record(self.runtime.since(began), weight);
                &self.committed[own_copy()]
            }
            (Err(Error::Conflict), _) => &self.conflicts,
            (Err(Error::Unknown | Error::Storage(_)), _) => &self.unknown_outcomes,
            (Err(_), _) => &self.failures,
        };
        count.fetch_add(1, Relaxed);
    }

    fn record(&self, took: Duration, weight: u32) {
        let mut latencies = lock(&self.latencies);
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        latencies.micros.record_many(micros, weight.into());
        latencies.sum += took * weight;
    }

    /// Notes that a transaction runs again after a conflict.
    pub(crate) fn count_retry(&self) {
        self.retries.fetch_add(1, Relaxed);
    }

    /// Begins a new second.
    pub(super) fn restart_sampling(&self) {
        self.samples.store(0, Relaxed);
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts {
            commits: self.committed.iter().map(|copy| copy.load(Relaxed)).sum(),
            conflicts: self.conflicts.load(Relaxed),
            retries: self.retries.load(Relaxed),
            unknown_outcomes: self.unknown_outcomes.load(Relaxed),
            failures: self.failures.load(Relaxed),
        }
    }

    pub(crate) fn latencies(&self) -> Latencies {
        lock(&self.latencies).clone()
    }
}

#[inline]
fn own_copy() -> usize {
    static THREADS: AtomicU32 = AtomicU32::new(0);

    if COPY.get() >= COPIES {
        COPY.set(THREADS.fetch_add(1, Relaxed) as usize % COPIES);
    }
    COPY.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_commits_of_a_burst_are_timed_but_they_stand_for_all() {
        let commits = Commits::default();
        for _ in 0..1_000_000 {
            commits.end(commits.begin(false), &Ok(Position::START));
        }

        assert_eq!(commits.counts().commits, 1_000_000);
        assert!(commits.samples.load(Relaxed) < 5000);
        assert!((900_000..1_100_000).contains(&commits.latencies().micros.count()));

        commits.restart_sampling();
        assert!(matches!(commits.begin(false), Timer::Timed { weight: 1, .. }));
    }

    #[test]
    fn each_outcome_has_its_own_count() {
        let commits = Commits::default();
        for (error, times) in [(Error::Conflict, 1), (Error::Unknown, 2), (Error::ReadOnly, 3)] {
            for _ in 0..times {
                commits.end(commits.begin(false), &Err(error.clone()));
            }
        }
        commits.end(commits.begin(true), &Ok(Position::START));

        let Counts { commits, conflicts, unknown_outcomes, failures, .. } = commits.counts();
        assert_eq!([commits, conflicts, unknown_outcomes, failures], [0, 1, 2, 3]);
    }
}
