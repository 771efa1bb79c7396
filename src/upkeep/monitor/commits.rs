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
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;
use strandline_disk::runtime::Runtime;
use strandline_disk::sync::lock;
use strandline_engine::monitoring::{COPIES, InFlight, Requests, own_copy};
use strandline_wal::Histogram;

use crate::commit::command::Command;
use crate::commit::{Action, Write, note_outcome};
use crate::{Error, Position, Result};

const SAMPLES_PER_STEP: u32 = 64;
/// At least one in `2^STEPS_MAX` commits is timed.
const STEPS_MAX: u32 = 8;

/// The constants of Knuth's linear congruential generator. Only its upper bits are random.
const MULTIPLIER: u64 = 6_364_136_223_846_793_005;
const INCREMENT: u64 = 1_442_695_040_888_963_407;

thread_local! {
    /// The generator that draws this thread's samples. A fixed stride could miss a pattern.
    static RANDOM: Cell<u64> = const { Cell::new(0) };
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
    pub(super) requests: Requests,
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
pub(crate) struct Timer<'a> {
    sample: Sample,
    /// A command can have failed although its commit succeeds.
    command: Option<Arc<Command>>,
    _in_flight: Option<InFlight<'a>>,
}

impl Timer<'_> {
    /// For a future, which may stay unfinished only because its program does not poll it.
    pub(crate) fn without_wait(self) -> Self {
        Self { _in_flight: None, ..self }
    }
}

enum Sample {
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
    pub(super) fn begin(&self, write: &Write) -> Timer<'_> {
        let command =
            if let Action::Command(command) = &write.action { Some(command) } else { None };

        // An ingestion takes a time that follows its size, and the engine watches its progress.
        let _in_flight = (!matches!(write.action, Action::Entry(_))).then(|| self.requests.begin());
        Timer { sample: self.sample(write.is_empty()), command: command.cloned(), _in_flight }
    }

    #[inline]
    fn sample(&self, is_empty: bool) -> Sample {
        let random = RANDOM.get().wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT);
        RANDOM.set(random);

        let steps = (self.samples.load(Relaxed) / SAMPLES_PER_STEP).min(STEPS_MAX);
        if is_empty {
            Sample::Empty
        } else if random.leading_zeros() < steps {
            Sample::Untimed
        } else {
            self.samples.fetch_add(1, Relaxed);
            Sample::Timed { began: self.runtime.now(), weight: 1 << steps }
        }
    }

    #[inline]
    pub(super) fn end(&self, timer: Timer<'_>, outcome: &Result<Position>) {
        if outcome.is_err() || !matches!(timer.sample, Sample::Empty) {
            note_outcome(&self.requests, outcome);
        }
        let count = match (outcome, timer.sample) {
            (Ok(_), Sample::Empty) => return,
            (Ok(_), _) if timer.command.is_some_and(|one| one.reply().is_err()) => &self.failures,
            (Ok(_), Sample::Untimed) => &self.committed[own_copy()],
            (Ok(_), Sample::Timed { began, weight }) => {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_commits_of_a_burst_are_timed_but_they_stand_for_all() {
        let commits = Commits::default();
        let write = Write::durable(Action::CreateKeyspace("name".into()));
        for _ in 0..1_000_000 {
            commits.end(commits.begin(&write), &Ok(Position::START));
        }

        assert_eq!(commits.counts().commits, 1_000_000);
        assert!(commits.samples.load(Relaxed) < 5000);
        assert!((900_000..1_100_000).contains(&commits.latencies().micros.count()));

        commits.restart_sampling();
        assert!(matches!(commits.sample(false), Sample::Timed { weight: 1, .. }));
    }

    #[test]
    fn each_outcome_has_its_own_count() {
        let commits = Commits::default();
        let write = Write::durable(Action::CreateKeyspace("name".into()));
        for (error, times) in [(Error::Conflict, 1), (Error::Unknown, 2), (Error::ReadOnly, 3)] {
            for _ in 0..times {
                commits.end(commits.begin(&write), &Err(error.clone()));
            }
        }
        commits.end(
            commits.begin(&Write::durable(Action::Batch(Default::default()))),
            &Ok(Position::START),
        );

        let Counts { commits, conflicts, unknown_outcomes, failures, .. } = commits.counts();
        assert_eq!([commits, conflicts, unknown_outcomes, failures], [0, 1, 2, 3]);
    }
}
