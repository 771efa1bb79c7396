//! The background thread. It preallocates segments, writes footers and tail hints, marks idle tails
//! and shrinks idle logs.
//!
//! Each log has its own worker, unless several logs share a
//! [`SharedDisk`](crate::disk::SharedDisk). A shared worker serves its logs in turn and creates at
//! most one segment per turn.
//!
//! The worker sleeps until a log notifies it. It sets a timer only while a log needs a marker or
//! has disk space to give back.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

use super::throttle::Throttle;
use super::{Shared, State};
use crate::disk::io_error;
use crate::segments::FooterWrite;
use crate::segments::create::unthrottled;
use crate::{Lsn, Result};

/// How long a log must receive no appends before its tail is marked. This is long compared with a
/// sync, and short compared with the time in which a disk corrupts data.
const MARKER_DELAY: Duration = Duration::from_millis(20);
/// How often the worker checks whether a log has been idle for long enough to shrink.
const SHRINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A thread that serves one or more logs. It runs while at least one of them is open.
#[derive(Default)]
pub(super) struct BackgroundWorker {
    registry: Mutex<Registry>,
}

#[derive(Default)]
struct Registry {
    /// Logs that the thread has not picked up yet.
    new_logs: Vec<Weak<Shared>>,
    thread: Option<Thread>,
}

impl BackgroundWorker {
    /// Serves the log until it is closed. Starts the thread if it is not running.
    pub(super) fn register(self: Arc<Self>, shared: &Arc<Shared>) -> Result<()> {
        let mut registry = self.lock();
        let thread = match &registry.thread {
            Some(thread) => thread.clone(),
            None => {
                let worker = self.clone();
                let builder = std::thread::Builder::new().name("strandline-wal".into());
                let spawned = builder.spawn(move || worker.run());
                let spawned =
                    spawned.map_err(|source| io_error("thread start", &shared.dir, 0, source))?;
                registry.thread.insert(spawned.thread().clone()).clone()
            }
        };
        registry.new_logs.push(Arc::downgrade(shared));
        drop(registry);
        let mut state = shared.lock();
        state.worker.thread = Some(thread);
        state.notify_worker();
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        let mut logs: Vec<ServedLog> = Vec::new();
        loop {
            {
                let mut registry = self.lock();
                logs.extend(registry.new_logs.drain(..).map(ServedLog::new));
                if logs.is_empty() {
                    registry.thread = None;
                    return;
                }
            }
            let is_alone = logs.len() == 1;
            logs.retain_mut(|log| log.turn(self, is_alone));
            match logs.iter().map(|log| log.next).max() {
                Some(NextTurn::WhenNotified) => std::thread::park(),
                Some(NextTurn::ShrinkCheck) => std::thread::park_timeout(SHRINK_CHECK_INTERVAL),
                Some(NextTurn::MarkerCheck) => std::thread::park_timeout(MARKER_DELAY),
                Some(NextTurn::Immediately) | None => {}
            }
        }
    }
}

/// A log's connection to its worker. It is kept under the log's lock.
#[derive(Default)]
pub(super) struct WorkerLink {
    thread: Option<Thread>,
    /// Whether the worker has been woken and has not served this log since.
    is_notified: bool,
    /// Whether the worker will check the tail soon without being woken.
    is_watching: bool,
}

impl WorkerLink {
    pub(super) fn is_running(&self) -> bool {
        self.thread.is_some()
    }

    /// Wakes the worker so that it drops the closed log.
    pub(super) fn detach(&mut self) {
        self.thread.take().inspect(Thread::unpark);
    }
}

impl State {
    /// Wakes the worker if there is work that it would not notice by itself. A busy log does not
    /// wake it for every commit, because the worker then checks the tail on a timer.
    pub(crate) fn notify_worker_if_due(&mut self) {
        let core = &self.core;
        let will_need_marker = core.needs_marker() || core.has_writes_in_flight();
        if core.pool().next_size().is_some()
            || core.segments().is_footer_due()
            || core.is_tail_hint_due()
            || (will_need_marker && !self.worker.is_watching)
        {
            self.notify_worker();
        }
    }

    /// Wakes the worker, at most once per turn.
    pub(crate) fn notify_worker(&mut self) {
        if let Some(thread) = &self.worker.thread
            && !std::mem::replace(&mut self.worker.is_notified, true)
        {
            thread.unpark();
        }
    }
}

/// When a log needs its next turn. Greater means sooner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NextTurn {
    WhenNotified,
    ShrinkCheck,
    MarkerCheck,
    Immediately,
}

/// The worker's view of one log.
struct ServedLog {
    log: Weak<Shared>,
    /// The last LSN that the worker saw, and when it first saw it.
    last: Lsn,
    since: Instant,
    /// Whether a write of the worker is in flight that no other thread may ever reap. An event loop
    /// reaps such writes itself.
    must_reap: bool,
    next: NextTurn,
}

impl ServedLog {
    fn new(log: Weak<Shared>) -> Self {
        let since = Instant::now();
        Self { log, last: Lsn(0), since, must_reap: false, next: NextTurn::Immediately }
    }

    /// Does one turn of work. Returns `false` if the log has stopped. Preallocation is throttled
    /// only if the log `is_alone`, because other logs would have to wait as well.
    fn turn(&mut self, worker: &BackgroundWorker, is_alone: bool) -> bool {
        let Some(shared) = self.log.upgrade() else { return false };
        let (may_need_marker, last) = {
            let mut state = shared.lock();
            if state.core.failure().is_some() {
                return false;
            }
            let is_notified = std::mem::take(&mut state.worker.is_notified);
            if !is_notified && self.next == NextTurn::WhenNotified {
                return true;
            }
            state.worker.is_watching = false;
            (state.core.needs_marker() || !state.core.is_idle(), state.core.last())
        };
        if last != self.last {
            (self.last, self.since) = (last, Instant::now());
        }
        // The tail hint comes first, because commits may be about to reach the scan limit.
        let mut has_written = shared.write_tail_hint();
        // Footers come before preallocation, which can take seconds.
        shared.write_footers();
        let mut throttle = Throttle::default();
        let mut pace = |left| match is_alone && worker.lock().new_logs.is_empty() {
            true => throttle.next_slice(&shared, left),
            false => unthrottled(left),
        };
        // An error can be ignored here: an append that needs a segment tries again and reports it.
        let has_more = shared.preallocate_one(&mut pace).unwrap_or(false);
        shared.announce_segment();
        let is_idle =
            self.since.elapsed() >= MARKER_DELAY && shared.lock().core.last() == self.last;
        if may_need_marker && is_idle {
            let _ = shared.write_marker(false);
            has_written = true;
        }
        has_written |= shared.seal_to_free_space();
        self.must_reap |= has_written && shared.completion_fd().is_none();
        if self.must_reap {
            shared.poll();
        }
        self.schedule(&mut shared.lock(), has_more, may_need_marker && !is_idle);
        true
    }

    fn schedule(&mut self, state: &mut State, has_more: bool, is_busy: bool) {
        let core = &state.core;
        self.must_reap &= core.has_writes_in_flight();
        // The marker is still due if a tail hint had to be written first.
        let watches = is_busy || core.needs_marker() || state.loop_awaits_segment || self.must_reap;
        self.next = match () {
            () if has_more => NextTurn::Immediately,
            () if watches => NextTurn::MarkerCheck,
            () if core.can_shrink() => NextTurn::ShrinkCheck,
            () => NextTurn::WhenNotified,
        };
        state.worker.is_watching = watches;
    }
}

impl Shared {
    /// Does the worker's job once, for a log that has no worker.
    pub(crate) fn maintain(&self, is_idle: bool) -> Result<()> {
        self.write_footers();
        self.write_tail_hint();
        self.preallocate_all()?;
        if is_idle {
            self.write_marker(false)?;
            if self.seal_to_free_space() {
                self.preallocate_all()?;
            }
        }
        Ok(())
    }

    /// Starts the write of a tail hint if one is due, and returns whether it did. The core handles
    /// a failure.
    fn write_tail_hint(&self) -> bool {
        let write = self.lock_now().core.tail_hint();
        write.map(|write| self.perform_and_leave(write)).is_some()
    }

    /// Starts a new segment if that lets an idle log free disk space, and returns whether it did.
    /// The core handles a failure.
    fn seal_to_free_space(&self) -> bool {
        let Some(write) = self.lock_now().core.seal_to_free_space() else { return false };
        let _ = self.perform_and_leave(write);
        self.lock().notify_worker();
        true
    }

    /// Writes the footers that are due. Footers are optional, so they are not synced and errors are
    /// ignored.
    pub(super) fn write_footers(&self) {
        loop {
            let next = {
                let core = &mut self.lock().core;
                if core.failure().is_some() { None } else { core.next_footer() }
            };
            let Some(FooterWrite { footer, file, offset }) = next else { return };
            if file.write_at(&footer.encode(), offset).is_ok() {
                self.lock().core.footer_written();
            }
        }
    }
}
