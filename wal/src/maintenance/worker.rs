//! The thread that keeps spares ready, writes footers and recovery points and marks idle tails, off the
//! commit path: one for a log, or one for all logs of a [shared disk](crate::disk::SharedDisk).
//!
//! It sleeps until it is told that there is something to do, and while a tail is unproven it looks
//! again after a while: idle means that nothing was appended for [`IDLE`].
//!
//! The logs have their turns one after the other. Making a spare fills a whole segment, so a log gets one in a
//! turn, however many it lacks, and the others come first before it gets the next.

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

use crate::segments::create;
use crate::wal::Shared;
use crate::{Error, Lsn, Result};

/// How long a log must be quiet before its tail is marked. Long against a sync, short against the
/// time in which a disk goes bad.
const IDLE: Duration = Duration::from_millis(20);

/// One thread that does the background work of logs, in turn. It runs while there is a log: see
/// [`Disk::background_worker`](crate::disk::Disk::background_worker).
#[derive(Default)]
pub(crate) struct BackgroundWorker {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Logs that the thread has not seen yet.
    joining: Vec<Weak<Shared>>,
    /// While it runs.
    thread: Option<Thread>,
}

impl fmt::Debug for BackgroundWorker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_running = self.lock().thread.is_some();
        out.debug_struct("BackgroundWorker").field("is_running", &is_running).finish()
    }
}

impl BackgroundWorker {
    /// Takes on a log until it is closed, and starts the thread if there is none.
    pub(crate) fn keep(self: Arc<Self>, shared: &Arc<Shared>) -> Result<()> {
        let thread = {
            let mut state = self.lock();
            let thread = match &state.thread {
                Some(thread) => thread.clone(),
                None => {
                    let keeper = self.clone();
                    let builder = std::thread::Builder::new().name("strandline-wal".into());
                    let spawned = builder.spawn(move || keeper.run());
                    let spawned = spawned.map_err(|source| Error::Io {
                        operation: "thread start",
                        path: Default::default(),
                        offset: 0,
                        source,
                    })?;
                    state.thread.insert(spawned.thread().clone()).clone()
                }
            };
            state.joining.push(Arc::downgrade(shared));
            thread
        };
        let mut state = shared.lock();
        state.background_worker = Some(thread);
        state.tell_background_worker();
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing panics while it is held.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        let mut logs: Vec<Kept> = Vec::new();
        loop {
            {
                let mut state = self.lock();
                logs.extend(state.joining.drain(..).map(Kept::new));
                if logs.is_empty() {
                    state.thread = None;
                    return;
                }
            }
            let mut next = Next::Sleep;
            // Others would wait as well.
            let is_alone = logs.len() == 1;
            logs.retain_mut(|log| match log.turn(self, is_alone) {
                None => false,
                Some(wants) => {
                    next = next.max(wants);
                    true
                }
            });
            match next {
                _ if logs.is_empty() => {}
                Next::Sleep => std::thread::park(),
                Next::Watch => std::thread::park_timeout(IDLE),
                Next::Again => {}
            }
        }
    }
}

/// When the next turn of a log is, if nobody tells: the sooner the greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Next {
    /// Never.
    Sleep,
    /// When it may have become idle.
    Watch,
    /// When the others have had theirs.
    Again,
}

/// A log, as the thread saw it last.
struct Kept {
    log: Weak<Shared>,
    /// Its last record, and since when.
    last: Lsn,
    since: Instant,
    /// Whether a marker or a recovery point is under way that nobody may wait for. It has a place of the disk's queue until
    /// somebody looks, and other logs may want that. Where an event loop drives the log that one looks.
    has_marked: bool,
    /// What its last turn came to.
    next: Next,
}

impl Kept {
    fn new(log: Weak<Shared>) -> Self {
        let since = Instant::now();
        Self { log, last: Lsn(0), since, has_marked: false, next: Next::Again }
    }

    /// Does a turn's share of what is due; `None` if the log has ended. One that is alone may take its time.
    fn turn(&mut self, keeper: &BackgroundWorker, is_alone: bool) -> Option<Next> {
        let shared = self.log.upgrade()?;
        let (unproven, last) = {
            let mut state = shared.lock();
            if state.core.failure().is_some() {
                return None;
            }
            let is_told = std::mem::take(&mut state.housekeeping_told);
            if !is_told && self.next == Next::Sleep {
                return Some(Next::Sleep);
            }
            state.background_worker_watches = false;
            let core = &state.core;
            let moves = core.has_pending() || core.in_flight() > 0;
            (core.is_unproven() || moves, core.last())
        };
        if last != self.last {
            (self.last, self.since) = (last, Instant::now());
        }
        // First of all: groups may come to the reach of the last one.
        let has_written = shared.write_recovery_point();
        self.has_marked |= has_written && shared.event_fd().is_none();
        // Before a spare, which may take its time: opening reads what has no footer.
        shared.write_footers();
        // Errors show where they matter: an append that finds no spare tries by itself.
        let last = Cell::new(0);
        let pace = |left| match is_alone && keeper.lock().joining.is_empty() {
            true => shared.await_slice(&last, left),
            false => create::at_once(left),
        };
        let lacks_spares = shared.prepare_one(&pace).unwrap_or(false);
        if self.has_marked {
            shared.poll();
        }
        // Making a spare may have taken longer than that.
        let is_idle = self.since.elapsed() >= IDLE && shared.lock().core.last() == self.last;
        if unproven && is_idle {
            let _ = shared.mark(false);
            self.has_marked = shared.event_fd().is_none();
        }
        let mut state = shared.lock();
        self.has_marked &= state.core.in_flight() > 0;
        // Where a recovery point had to come first, the marker is due yet.
        let is_due = state.core.is_unproven() || state.loop_waits;
        let watches = (unproven && !is_idle) || is_due || self.has_marked;
        state.background_worker_watches = watches;
        self.next = match (lacks_spares, watches) {
            (true, _) => Next::Again,
            (false, true) => Next::Watch,
            (false, false) => Next::Sleep,
        };
        Some(self.next)
    }
}

impl Shared {
    /// Writes the recovery point that is due, or begins to; whether there was one. A failure is the core's to handle.
    pub(crate) fn write_recovery_point(&self) -> bool {
        let write = self.lock_now().core.recovery_point();
        let Some(write) = write else { return false };
        let _ = self.perform_and_leave(write);
        true
    }

    /// Writes the footers that are due. They are not synced, and one that cannot be written is left out:
    /// nothing relies on them.
    pub(crate) fn write_footers(&self) {
        loop {
            let footer = {
                let mut state = self.lock();
                if state.core.failure().is_some() {
                    return;
                }
                state.core.next_footer()
            };
            let Some((footer, offset, file)) = footer else { return };
            if file.write_at(&footer.encode(), offset).is_ok() {
                self.lock().core.counters.footers += 1;
            }
        }
    }
}
