//! Slows writers down to the rate that the store [allows](crate::compaction::backpressure).
//!
//! Each writer pauses in proportion to the bytes that it writes, on its own thread or task and
//! without holding a lock. The writers that are pausing share the rate equally:
//!
//! ```text
//! pause = bytes * number of pausing writers / allowed rate
//! ```
//!
//! For example, at 1 MB/s and with four writers pausing, a write of 10 kB waits for 40 ms. Together
//! the writers therefore reach the allowed rate however many they are, and a small write never
//! queues behind a large one. A pause is computed again every 50 ms, so it follows changes of the
//! rate and ends when the backlog is gone.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use strandline_disk::canary;

use crate::engine::background::Background;
use crate::stats::{ThrottleCause, ThrottleStats};
use crate::{Engine, Tree};

/// Shorter pauses are added up, because timers are not finer than this.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// A pause looks at the rate again after this time.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// The throttle of one store.
pub(crate) struct Throttle {
    tree: Arc<Tree>,
    background: Arc<Background>,
    /// The rate that [`Engine::limit_write_rate`] has set, or 0 if there is no such limit.
    replica_rate: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of writers that are pausing.
    pausing: u64,
    /// The bytes of writes that were too small for a pause of their own. The next pause includes
    /// them.
    unpaid: u64,
    /// The total times for which writers have paused and stopped. Its other fields are unused.
    stats: ThrottleStats,
}

impl Throttle {
    pub(crate) fn new(tree: Arc<Tree>, background: Arc<Background>) -> Arc<Throttle> {
        let replica_rate = AtomicU64::new(0);
        Arc::new(Throttle { tree, background, replica_rate, state: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the lowest rate that is in force, in bytes per second, and its cause.
    fn limit(&self) -> Option<(u64, ThrottleCause)> {
        let rate = self.replica_rate.load(Ordering::Relaxed);
        let is_in_force = rate > 0 && !self.background.is_closing();
        let of_replica = is_in_force.then_some((rate, ThrottleCause::Replica));
        self.own_limit().into_iter().chain(of_replica).min_by_key(|(rate, _)| *rate)
    }

    /// Returns the limit that the store's own backlog demands. There is none while background work
    /// is failing or the store is closing. A pause would then only delay the writer's error, or the
    /// deletions that a full disk needs.
    fn own_limit(&self) -> Option<(u64, ThrottleCause)> {
        self.tree.write_limit().filter(|_| !self.background.is_failing_or_closing())
    }

    /// Records that a writer was stopped at the limit of the backlog.
    pub(crate) fn note_stop(&self, time: Duration) {
        self.lock().stats.stopped += time;
    }

    pub(crate) fn stats(&self) -> ThrottleStats {
        let (rate, cause) = self.limit().unzip();
        ThrottleStats { rate, cause, ..self.lock().stats.clone() }
    }
}

/// The time that a writer must wait for one write. See [`Engine::pause_for`].
///
/// It takes a share of the allowed rate until it is dropped.
pub struct Pause {
    throttle: Arc<Throttle>,
    /// The bytes for which the writer has yet to wait.
    bytes: u64,
    /// The start of the current sleep, this writer's share of the rate during it, and its cause.
    sleep: Option<(Duration, u64, ThrottleCause)>,
}

impl Pause {
    /// Returns how long to sleep before calling this again, which is at most 50 ms, or `None` when
    /// the pause is over. The time is that of the disk's [clock](strandline_disk::Disk::now).
    pub fn next_sleep(&mut self) -> Option<Duration> {
        let now = self.throttle.tree.storage.disk.now();
        let limit = self.throttle.limit();
        let mut state = self.throttle.lock();

        if let Some((began, share, cause)) = self.sleep.take() {
            let slept = now.saturating_sub(began);
            let paid = (u128::from(share) * slept.as_nanos()).div_ceil(1_000_000_000);
            self.bytes = self.bytes.saturating_sub(u64::try_from(paid).unwrap_or(u64::MAX));
            state.stats.paused[cause as usize] += slept;
        }

        let (rate, cause) = limit?;
        if self.bytes == 0 {
            return None;
        }
        let share = (rate / state.pausing).max(1);
        self.sleep = Some((now, share, cause));
        Some(time_for(self.bytes, share).min(SLEEP_MAX))
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.throttle.lock().pausing -= 1;
    }
}

impl std::fmt::Debug for Pause {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Pause").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// Returns the time that `bytes` take at `rate` bytes per second.
fn time_for(bytes: u64, rate: u64) -> Duration {
    let nanos = (u128::from(bytes) * 1_000_000_000).div_ceil(u128::from(rate.max(1)));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

impl Engine {
    /// Charges a write of `bytes` bytes of keys and values, and returns the pause that its writer
    /// owes, if any. It does not block, and takes no lock unless the store is throttled.
    ///
    /// [`write`](Engine::write) pauses by itself. A caller of [`append`](Engine::append) or a
    /// replica's proposer must pause before or after each write, without holding up other writers.
    /// Otherwise the backlog grows until the store [stalls](Engine::stalled).
    ///
    /// ```
    /// use strandline_engine::{Engine, EngineOptions};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// let engine = Engine::open(dir.path(), EngineOptions::default())?;
    /// assert!(engine.pause_for(10_000).is_none());
    ///
    /// engine.limit_write_rate(Some(1_000_000));
    /// let mut pause = engine.pause_for(10_000).expect("this takes 10 ms");
    /// while let Some(time) = pause.next_sleep() {
    ///     std::thread::sleep(time);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn pause_for(&self, bytes: usize) -> Option<Pause> {
        let throttle = &self.inner.throttle;
        let (rate, _) = throttle.limit()?;
        if canary!("engine/writers-not-throttled") {
            return None;
        }

        let mut state = throttle.lock();
        state.unpaid += bytes as u64;
        if time_for(state.unpaid, rate / (state.pausing + 1)) < PAUSE_MIN {
            return None;
        }

        state.pausing += 1;
        let bytes = std::mem::take(&mut state.unpaid);
        Some(Pause { throttle: Arc::clone(throttle), bytes, sleep: None })
    }

    /// Returns whether the engine does its own [background work](crate::EngineOptions::background).
    #[inline]
    pub fn has_jobs(&self) -> bool {
        self.inner.background.has_jobs()
    }

    /// Sleeps for the [pause](Engine::pause_for) of a write of `bytes` bytes. In a store without
    /// [background work](crate::EngineOptions::background) it returns at once, because nothing
    /// would shrink the backlog meanwhile.
    pub fn throttle(&self, bytes: usize) {
        if !self.has_jobs() {
            return;
        }

        let Some(mut pause) = self.pause_for(bytes) else { return };
        while let Some(time) = pause.next_sleep() {
            std::thread::sleep(time);
        }
    }

    /// Returns the bytes per second that this store's own backlog allows, or `None` without a
    /// limit.
    pub fn write_rate(&self) -> Option<u64> {
        self.inner.throttle.own_limit().map(|(rate, _)| rate)
    }

    /// While writes are held up by flushes, by merges of level 0 or by an ingestion, returns a number
    /// that rises with each step of that work. Work that fails is no wait, because it has an error.
    pub fn awaited_tables(&self) -> Option<u64> {
        use ThrottleCause::{Level0, Memtables};
        let Throttle { tree, background, .. } = &*self.inner.throttle;
        let is_limited = matches!(self.inner.throttle.own_limit(), Some((_, Memtables | Level0)));
        let ingested = tree.ingestion_progress();
        (is_limited || ingested.is_some()).then(|| {
            let slices = background.slices.load(Ordering::Relaxed);
            slices + ingested.unwrap_or(0) + tree.storage.disk.slow_operations()
        })
    }

    /// Also limits writers to `rate` bytes per second, or with `None` ends that limit. A leader
    /// uses this to slow its writers down to the rate that its followers allow.
    pub fn limit_write_rate(&self, rate: Option<u64>) {
        let rate = rate.map_or(0, |rate| rate.max(1));
        self.inner.throttle.replica_rate.store(rate, Ordering::Relaxed);
    }
}
