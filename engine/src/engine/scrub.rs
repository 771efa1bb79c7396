//! Scrubbing: verifies the files of an open store a little at a time.
//!
//! Data that is never read could stay corrupt until no peer and no backup has a good copy. A pass
//! therefore reads the manifest, the tables and value files, and the WAL, and checks that each of
//! them still exists and matches its checksums.
//!
//! A job in `background.rs` calls `Scrubber::step` at the rate that `ScrubRate` allows.
//!
//! | finding | consequence |
//! |---|---|
//! | table or value file | reported; a replica replaces its state from a peer |
//! | WAL segment | flushed from memory and trimmed; a replica fetches the entries from a peer |
//! | manifest | written again from memory, and counted; reported only if that fails |

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use strandline_disk::Pacer;
use strandline_disk::pool::Next;
use strandline_wal::Wal;

use crate::{Engine, Tree};

/// After each pass, a store rests for the time that this many bytes take at the scrub rate, which
/// is 4 s by default. Otherwise a small store would be scrubbed continuously.
const PASS_LEN_MIN: u64 = 4 << 20;
/// The shortest rest after a pass, however high the rate is.
const REST_MIN: Duration = Duration::from_millis(100);
/// Steps follow each other at once until they are this many bytes ahead of the rate, so that an
/// idle process sleeps for seconds at a time.
const BURST_LEN: u64 = 4 << 20;
/// The most time by which a burst gets ahead of a low rate.
const BURST_TIME_MAX: Duration = Duration::from_secs(4);
/// The longest time for which one step keeps other stores from scrubbing.
const TURN_MAX: Duration = Duration::from_secs(1);

impl Engine {
    /// Verifies about `len` more bytes of the store's files, and returns whether a pass over all
    /// of them has ended. [`findings`](Engine::findings) reports the result.
    ///
    /// A store with [background work](crate::EngineOptions::background) calls this by itself.
    pub fn scrub(&self, len: u64) -> bool {
        let inner = &*self.inner;
        inner.background.scrubber.step(&inner.tree, &inner.wal, len).has_ended_pass
    }

    /// Returns the corrupt or missing files that scrubbing, reads or compactions have found, and
    /// that the store still uses. Each error names its file. Only the first corrupt table is
    /// listed; [`verify`](Engine::verify) finds all of them. This call does no I/O.
    pub fn findings(&self) -> Vec<strandline_wal::Error> {
        let in_log = self.inner.wal.corruptions().into_iter().map(|corruption| {
            let expected = format!("the log entries from {} on", corruption.first);
            let path = corruption.path;
            let offset = corruption.offset;
            strandline_wal::Error::Corruption { path, offset, expected, found: corruption.found }
        });

        let in_manifest = self.inner.background.scrubber.manifest_finding();
        let in_manifest = in_manifest.as_ref().map(strandline_wal::Error::duplicate);
        self.corruption().into_iter().chain(in_manifest).chain(in_log).collect()
    }

    /// Returns the number of scrub passes that have ended since the store was opened.
    pub fn scrub_passes(&self) -> u64 {
        self.inner.background.scrubber.passes.load(Ordering::Relaxed)
    }

    /// Counts the repair of a file that the store's owner keeps beside it and scrubs by itself.
    pub fn count_scrub_repair(&self) {
        self.inner.tree.counters().scrub_repairs += 1;
    }
}

/// The progress of a store's scrub.
#[derive(Default)]
pub(super) struct Scrubber {
    /// Locked during each step.
    phase: Mutex<Phase>,
    /// The number of passes that have ended. A replica reads it often, so it needs no lock.
    passes: AtomicU64,
    /// The corruption in a manifest that could not be written again.
    manifest_finding: Mutex<Option<strandline_wal::Error>>,
    /// Whether the present corruption has been logged.
    has_logged: AtomicBool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Manifest,
    Tables,
    Log,
}

/// The result of [`Scrubber::step`].
pub(super) struct Step {
    /// The bytes that were read.
    len: u64,
    has_ended_pass: bool,
}

impl Scrubber {
    /// Continues the pass for about `len` bytes, but not beyond its end.
    pub(super) fn step(&self, tree: &Tree, wal: &Wal, len: u64) -> Step {
        let mut phase = self.phase.lock().unwrap_or_else(PoisonError::into_inner);
        let mut step = Step { len: 0, has_ended_pass: false };

        if *phase == Phase::Manifest {
            let known = self.manifest_finding().as_ref().map(strandline_wal::Error::duplicate);
            let finding = tree.scrub_manifest(known);
            *self.manifest_finding() = finding;
            *phase = Phase::Tables;
        }

        if *phase == Phase::Tables {
            let scrubbed = || tree.counters().scrubbed_bytes;
            let before = scrubbed();
            if tree.scrub(len) {
                *phase = Phase::Log;
            }
            step.len = scrubbed() - before;
        }

        // The WAL fails only if the store is closed.
        if *phase == Phase::Log
            && step.len < len
            && let Ok(log) = wal.scrub(len - step.len)
        {
            tree.counters().scrubbed_bytes += log.bytes;
            step = Step { len: step.len + log.bytes, has_ended_pass: log.finished };
        }

        self.log_new_finding(tree, wal);
        if step.has_ended_pass {
            self.passes.fetch_add(1, Ordering::Relaxed);
            *phase = Phase::Manifest;
        }
        step
    }

    /// Logs that the store has become corrupt. An idle store has no caller who would get an error.
    fn log_new_finding(&self, tree: &Tree, wal: &Wal) {
        let in_tree = tree.corruption().map(|error| error.to_string());
        let in_manifest = || self.manifest_finding().as_ref().map(ToString::to_string);
        let in_log = || wal.corruptions().first().map(|found| found.path.display().to_string());
        let finding = in_tree.or_else(in_manifest).or_else(in_log);

        if !self.has_logged.swap(finding.is_some(), Ordering::Relaxed)
            && let Some(finding) = finding
        {
            tracing::error!(%finding, "a file of the store is corrupt; check the disk");
        }
    }

    fn manifest_finding(&self) -> MutexGuard<'_, Option<strandline_wal::Error>> {
        self.manifest_finding.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Spaces the steps of a background scrub.
pub(super) struct ScrubRate {
    bytes_per_second: u64,
    has_started: bool,
    /// The time by which the present burst is ahead of the rate, beyond the usual limit.
    ahead: Duration,
    /// Each store of the process that scrubs has one reference, and a static has another.
    stores: Arc<()>,
}

impl ScrubRate {
    /// Returns `None` if scrubbing is off.
    pub(super) fn new(bytes_per_second: u64) -> Option<Self> {
        static STORES: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

        let stores = Arc::clone(&STORES);
        let rate = Self { bytes_per_second, has_started: false, ahead: Duration::ZERO, stores };
        (bytes_per_second > 0).then_some(rate)
    }

    /// Runs one step, and returns when the next one is due. `idle_rest` extends the rest after a
    /// pass, and the bursts.
    pub(super) fn run_slice(
        &mut self,
        pacer: &mut Pacer,
        idle_rest: Duration,
        step: impl FnOnce(u64) -> Step,
    ) -> Next {
        /// The time until which the scrub rate is used up by the steps that all stores have made.
        /// Each step extends it by `bytes read / rate`. If each store had a rate of its own, a
        /// process with a hundred of them would never be idle.
        static PAID_UNTIL: Mutex<Option<Instant>> = Mutex::new(None);

        // A store that has just been opened has better uses for the disk.
        let rest = self.time_for(PASS_LEN_MIN).max(REST_MIN) + idle_rest;
        if !std::mem::replace(&mut self.has_started, true) {
            return Next::After(rest);
        }

        // A step reads a quarter of a second's worth of bytes, and at most one slice of the pacer.
        let len = (self.bytes_per_second / 4).clamp(1, Pacer::SLICE_LEN as u64);
        let step = pacer.run(len as usize, || step(len));
        let pause = pacer.pause();
        let may_continue = !step.has_ended_pass && pause.is_none() && step.len > 0;
        let cost = self.time_for(step.len);
        if may_continue && self.works_ahead(cost, idle_rest) {
            return Next::Now;
        }

        let mut paid_until = PAID_UNTIL.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let queued = paid_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(now));
        *paid_until = Some(now + queued + cost.min(TURN_MAX));

        let delay = (queued + cost).max(pause.unwrap_or_default());
        let burst = self.time_for(BURST_LEN).min(BURST_TIME_MAX);
        if may_continue && cost <= TURN_MAX && delay < burst {
            return Next::Now;
        }
        let delay = delay + std::mem::take(&mut self.ahead);
        Next::After(if step.has_ended_pass { delay.max(rest) } else { delay })
    }

    /// Returns whether a step of this `cost` is paid for by a longer sleep after the burst. A
    /// resting store thus keeps its rate with few wake-ups. Several stores must take turns instead.
    fn works_ahead(&mut self, cost: Duration, idle_rest: Duration) -> bool {
        let is_alone = Arc::strong_count(&self.stores) <= 2;
        let works_ahead = is_alone && self.ahead + cost <= idle_rest;
        if works_ahead {
            self.ahead += cost;
        }
        works_ahead
    }

    fn time_for(&self, len: u64) -> Duration {
        Duration::from_secs_f64(len as f64 / self.bytes_per_second as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resting_store_that_is_alone_scrubs_in_long_bursts_at_the_same_rate() {
        let mut rate = ScrubRate::new(1 << 20).unwrap();
        rate.has_started = true;
        rate.stores = Arc::default();
        let rest = Duration::from_secs(57);
        let mut run = |len| {
            let step = |_| Step { len, has_ended_pass: false };
            rate.run_slice(&mut Pacer::default(), rest, step)
        };

        for _ in 0..57 * 4 {
            assert_eq!(run(1 << 18), Next::Now);
        }
        assert!(matches!(run(0), Next::After(sleep) if sleep >= rest));

        let _others = [rate.stores.clone(), rate.stores.clone()];
        assert!(!rate.works_ahead(Duration::from_millis(250), rest));
    }
}
