//! Holds the program's threads up inside the calls of the store, so that time passes and other
//! writes happen between two calls even if neither of them waits.
//!
//! There are two kinds of places:
//!
//! | place | reported by | who waits |
//! |---|---|---|
//! | a read that may have waited has its data | `Lifecycle::show_read` | this thread |
//! | any call begins, or takes a further step | `Lifecycle::check` | all threads of the program |
//!
//! A correct program may hold a blocking lock during a call that does not wait, as when it fills a
//! cache from a snapshot. Another thread that blocked on that lock would stop the simulation, so
//! the event loop runs none of that process. Its replica and the other nodes go on.
//!
//! A crash ends such a holdup, and the thread dies at its next real wait. If it unwound inside the
//! call, it would poison its lock, which the destructors of the other threads may need.
//!
//! Races hide in code that runs seldom, such as the start of a process, whereas a long scan passes
//! one place thousands of times. A place therefore holds its `n`th call in a process up with a
//! chance of `1 / (FIRST_CALL_ONE_IN * n)`.

use std::collections::BTreeMap;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use event_listener::Event;
use strandline_disk::runtime::{block_on, sleep};
use strandline_disk::simulated::Random;
use strandline_simulation::scheduler::Scheduler;
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::violation::{Checker, Violation};

use super::audit::ProcessId;
use super::program::Run;
use crate::commit::lock;
use crate::{Error, Result};

/// One first call in this many is held up at each place.
const FIRST_CALL_ONE_IN: u64 = 8;

/// The `n`th read of a process is held up with a chance of `1 / min(2 * n, READ_ONE_IN)` once it
/// has its data. The first reads are those that fill the memory of the process.
const READ_ONE_IN: u64 = 12;

/// The longest holdup. The clients write about every 40 ms, so most holdups meet a write.
const HOLDUP_MAX_MS: u64 = 80;

/// The holdups of one process.
pub(super) struct Holdups {
    node: u64,
    run: Arc<Run>,
    is_enabled: AtomicBool,
    ended: Event,
    random: Mutex<Random>,
    /// The number of calls that have passed each place.
    calls: Mutex<BTreeMap<&'static Location<'static>, u64>>,
    reads: AtomicU64,
    is_at_call: AtomicBool,
}

impl Holdups {
    pub(super) fn new(process: ProcessId, run: Arc<Run>, swarm: &Swarm) -> Self {
        let ProcessId { node, lifetime } = process;
        Self {
            node,
            is_enabled: (run.program.has_holdups && swarm.has(FaultClass::Pauses)).into(),
            ended: Event::new(),
            run,
            random: swarm.stream(&format!("holdups {node} {lifetime}")).into(),
            calls: Mutex::default(),
            reads: AtomicU64::new(0),
            is_at_call: AtomicBool::new(false),
        }
    }

    /// Returns whether the thread that has just run is held up in [`at_call`](Self::at_call), so
    /// that no other may run.
    pub(super) fn take_at_call(&self) -> bool {
        self.is_at_call.swap(false, Ordering::Relaxed)
    }

    /// Wakes the thread that is held up in [`at_call`](Self::at_call), and holds up no other.
    pub(super) fn end(&self) {
        self.is_enabled.store(false, Ordering::Relaxed);
        self.ended.notify(usize::MAX);
    }

    pub(super) fn at_call(&self, place: &'static Location<'static>) -> Result<()> {
        if Scheduler::is_outside() {
            return Err(self.refuse_thread());
        }
        if !self.may_hold_up() {
            return Ok(());
        }

        let count = *lock(&self.calls).entry(place).and_modify(|count| *count += 1).or_insert(1);
        if let Some(duration) = self.choose(FIRST_CALL_ONE_IN * count, "in a call of the store") {
            self.is_at_call.store(true, Ordering::Relaxed);
            block_on(duration, self.ended.listen());
        }
        Ok(())
    }

    pub(super) fn after_read(&self) {
        if !self.may_hold_up() {
            return;
        }

        let count = 1 + self.reads.fetch_add(1, Ordering::Relaxed);
        if let Some(duration) = self.choose(READ_ONE_IN.min(2 * count), "after a read") {
            sleep(duration);
        }
    }

    fn may_hold_up(&self) -> bool {
        // Commands run on the event loop, which cannot wait. All nodes share the lock of the notes.
        self.is_enabled.load(Ordering::Relaxed)
            && self.run.has_faults()
            && Scheduler::can_block()
            && !std::thread::panicking()
            && self.run.notes.try_lock().is_ok()
    }

    /// Returns the length of a holdup, with a chance of one in `one_in`.
    fn choose(&self, one_in: u64, moment: &str) -> Option<Duration> {
        let mut random = lock(&self.random);
        let ms = (random.below(one_in) == 0).then(|| 1 + random.below(HOLDUP_MAX_MS))?;

        let mut audit = lock(&self.run.audit);
        let text = format!("a thread of node {} is held up for {ms} ms {moment}", self.node);
        audit.history.push(text, false);
        audit.report.holdups += 1;
        Some(Duration::from_millis(ms))
    }

    /// Fails the test, because the program may ignore the error that this returns.
    fn refuse_thread(&self) -> Error {
        let reason = format!(
            "the store of node {} was called from a thread that the cluster test does not \
             simulate; use `Process::spawn` in place of a new thread, `spawn_blocking` or an async \
             runtime",
            self.node
        );
        lock(&self.run.audit).keep(Err(Violation::new(Checker::Determinism, reason.clone())));
        Error::InvalidArgument(reason)
    }
}
