//! A group that is not replicated. The caller's event loop drives its log without blocking, so a
//! write normally involves no other thread:
//!
//! 1. `submit` appends entries to the log in memory. If the state machine has an executor, it
//!    queues the request for the executor instead.
//! 2. At the end of each iteration, the event loop calls `flush`. That runs one round of brief
//!    requests in the executor, if there is one, and starts the disk write.
//! 3. The log's completion descriptor becomes readable when the write is durable.
//! 4. The event loop calls `poll_completions`, which applies the entries and completes the
//!    proposals.
//!
//! A *helper* thread takes over steps 3 and 4 when so many entries are in flight that applying them
//! would delay the event loop. It also serves callers that have no event loop. The executor's own
//! thread runs all rounds that step 2 does not.
//!
//! An *executor* runs requests before they are logged. A *round* is one batch of such requests, and
//! its changes become one log entry. A request is *brief* if it is short and never waits for the
//! disk. `GroupHandle` forwards its methods to `Local`, and documents them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use rustix::fd::OwnedFd;
use strandline_engine::{Durability, Engine, Error, Index, KeyspaceId, Result};
use strandline_replication::group::{
    Accepted, Execution, Failure, LogId, Proposal, Refusal, Round, Shared, Waiter, keyspace_entries,
};

use super::worker::{ExecutorThread, run_round};
use crate::platform::channel::{self, Receiver, Sender};
use crate::platform::thread::{self, JoinHandle};
use crate::sync::{join, lock};

/// The helper takes over once this many entries are appended but not applied. Waking it then costs
/// about 1% of applying them. When this many entries are unsubmitted, `submit` also starts the disk
/// write, without waiting for the end of the event loop's iteration.
const HELPER_ENTRIES_MIN: u64 = 256;

/// A local group has no elections, so all its entries have this term.
const LOCAL_TERM: u64 = 0;

/// The value of `Local::stalled_at` while the disk makes progress. No entry has this index.
const NOT_STALLED: u64 = 0;

pub(super) struct Local {
    db: Engine,
    shared: Arc<Shared>,
    /// The names of the state machine's keyspaces, until the entries that create them have been
    /// appended. That happens with the first write and not at startup, because a log that is still
    /// empty can become a copy of another node's log.
    keyspaces: Mutex<Vec<String>>,
    has_keyspaces: AtomicBool,
    /// Whether writes are acknowledged before they are durable, at `Durability::Memory`.
    acknowledges_early: AtomicBool,
    /// Entries that were appended but not yet submitted to the disk.
    unsubmitted: AtomicU64,
    /// The first entry that was not durable when a write timed out, or `NOT_STALLED`.
    stalled_at: AtomicU64,
    /// The index of the executor's last entry, and the generation of its round.
    last_round: Mutex<(Index, u64)>,
    executor: OnceLock<ExecutorThread>,
    helper: Arc<Helper>,
    /// Wakes the helper. It has room for one signal, so signals coalesce.
    wake: Sender<()>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The state that the callers share with the helper thread.
#[derive(Default)]
struct Helper {
    /// The helper waits until the log is durable up to this index, however few entries are in
    /// flight. It is 0 if no caller has asked for that.
    target: AtomicU64,
    is_busy: AtomicBool,
    is_closed: AtomicBool,
}

impl Local {
    pub(super) fn start(
        db: &Engine,
        shared: Arc<Shared>,
        keyspaces: &[(&str, KeyspaceId)],
    ) -> Result<Arc<Self>> {
        let has_other_id = |(name, id): &(&str, _)| db.keyspace(name).is_some_and(|at| at != *id);
        // The first log entry creates the first keyspace, so a non-empty log without that keyspace
        // was written by another program.
        let lacks_first = keyspaces.first().is_some_and(|(name, _)| db.keyspace(name).is_none());
        if keyspaces.iter().any(has_other_id) || lacks_first && db.log().last().0 > 0 {
            let reason = "it holds the keyspaces of another program; use a separate directory";
            return Err(Error::WrongDirectory { reason: reason.into() });
        }

        let helper = Arc::new(Helper::default());
        let (wake, signals) = channel::bounded(1);
        let state = helper.clone();
        let store = db.clone();
        let thread = thread::spawn("apply", move || state.run(&store, &signals));

        let local = Arc::new(Self {
            db: db.clone(),
            shared,
            keyspaces: Mutex::new(keyspaces.iter().map(|(name, _)| (*name).to_owned()).collect()),
            has_keyspaces: AtomicBool::new(false),
            acknowledges_early: AtomicBool::new(false),
            unsubmitted: AtomicU64::new(0),
            stalled_at: AtomicU64::new(NOT_STALLED),
            last_round: Mutex::new((Index(0), 0)),
            executor: OnceLock::new(),
            helper,
            wake,
            thread: Mutex::new(Some(thread.expect("a thread can be started at startup"))),
        });

        local.start_executor();
        Ok(local)
    }

    fn start_executor(self: &Arc<Self>) {
        let Some(execution) = self.shared.execution() else { return };
        let weak = Arc::downgrade(self);
        let db = self.db.clone();
        let appending = execution.clone();
        let thread = ExecutorThread::start(execution.clone(), db, move |round| {
            // The proposers may have no event loop, so the helper waits for the disk.
            if let Some(local) = weak.upgrade().filter(|local| local.append(&appending, round)) {
                let _ = local.db.submit_due();
                local.drive();
            }
        });
        self.executor.get_or_init(|| thread.expect("a thread can be started at startup"));
        // A local group is always its own leader.
        execution.lead(Some(LOCAL_TERM), &Refusal::Closed);
    }

    /// Appends the entry that a round of the executor has produced, if any. Returns whether the log
    /// must still be driven to make that entry durable or to apply it.
    fn append(&self, execution: &Arc<Execution>, round: Round) -> bool {
        let (entries, base, generation, waiter) = match execution.accept(round) {
            Some(Accepted::Append { entries, base, generation, waiter }) => {
                (entries, base, generation, waiter)
            }
            // The round has changed nothing. A replicated group would now confirm that it still
            // leads, but a local group cannot be deposed.
            Some(Accepted::Confirm(serial)) => {
                execution.confirm(serial, Ok(()));
                return false;
            }
            None => return false,
        };

        let [entry] = &entries[..] else {
            unreachable!("only replicated groups rewrite proposals")
        };

        // With `REPLICAOF`, entries from a primary enter this log without passing the executor. A
        // round that has not seen them was computed from outdated rows. So the log must end with
        // `base`, the last committed entry that the round has read, or with the executor's own
        // previous entry. After a disk error the executor has forgotten that entry, but the log
        // still commits it when it is resumed, so the entry must be of the same generation.
        let last = Index(self.db.log().last().0);
        if last != base && (last, generation) != *lock(&self.last_round) {
            let stopped = self.db.check_running().and_then(|()| self.db.submit_due()).err();
            let refusal = stopped.as_ref().map_or(Refusal::Overwritten, refusal);
            execution.refuse_append(waiter, &refusal);
            self.drive();
            return false;
        }

        let mut waiter = Some(waiter);
        let register = |index: Index| {
            *lock(&self.last_round) = (index, generation);
            let waiter = waiter.take().expect("it is called once");
            self.shared.register(LogId { index, term: LOCAL_TERM }, 1, waiter);
        };
        let appended = self
            .create_keyspaces()
            .and_then(|()| self.db.append_then(&[entry], self.durability(), register));
        if let (Err(error), Some(waiter)) = (&appended, waiter) {
            execution.refuse_append(waiter, &refusal(error));
        }
        appended
            .is_ok_and(|index| self.durability() == Durability::Disk || self.db.applied() < index)
    }

    pub(super) fn submit(&self, entries: &[&[u8]], waiter: Waiter) -> bool {
        // More appends would fill the log's buffer, and then block the caller's event loop.
        if self.is_stalled() {
            waiter.fail(Failure::Refused(Refusal::Overloaded));
            return false;
        }

        if let Some(execution) = self.shared.execution() {
            let entries = entries.iter().map(|entry| entry.to_vec()).collect();
            execution.submit(Proposal { entries, waiter }, None, 0);
            return true;
        }

        let count = u64::try_from(entries.len()).expect("a length fits 64 bits");
        let durability = self.durability();
        let mut waiter = Some(waiter);
        // The callback runs under the log's lock, before the entries can be applied. Registering
        // the waiter later could miss its replies, because another thread may apply the entries.
        let register = |last: Index| {
            let first = LogId { index: Index(last.0 + 1 - count), term: LOCAL_TERM };
            self.shared.register(first, count, waiter.take().expect("it is called once"));
        };
        let appended = self
            .create_keyspaces()
            .and_then(|()| self.db.append_then(entries, durability, register));

        match appended {
            // The entries are already applied and acknowledged, so the caller need not flush.
            Ok(last) if durability == Durability::Memory && self.db.applied() >= last => false,
            Ok(_) => {
                if self.unsubmitted.fetch_add(count, Ordering::Relaxed) + count
                    >= HELPER_ENTRIES_MIN
                {
                    self.flush();
                    self.wake_helper();
                }
                true
            }
            Err(error) => {
                // If the waiter was registered, the machine has reported the outcome as unknown.
                if let Some(waiter) = waiter {
                    waiter.fail(Failure::Refused(refusal(&error)));
                }
                false
            }
        }
    }

    fn create_keyspaces(&self) -> Result<()> {
        if self.has_keyspaces.load(Ordering::Acquire) {
            return Ok(());
        }
        // Hold the lock through the append, so that a concurrent first write neither creates the
        // keyspaces again nor enters the log before them.
        let mut names = lock(&self.keyspaces);
        let entries = keyspace_entries(&self.db, &names)?;
        if !entries.is_empty() {
            let entries: Vec<&[u8]> = entries.iter().map(Vec::as_slice).collect();
            self.db.append(&entries, self.durability())?;
        }
        names.clear();
        self.has_keyspaces.store(true, Ordering::Release);
        Ok(())
    }

    pub(super) fn flush(&self) {
        if let Some(execution) = self.shared.execution() {
            if self.db.stalled() {
                // Flushes or compactions are so far behind that the append would block, and with it
                // the reads of this event loop. Leave the round to the executor's thread.
                execution.wake();
            } else {
                // `true` limits the round to brief requests, because this is the event loop's
                // thread.
                run_round(execution, &self.db, true, |round| {
                    self.append(execution, round);
                });
            }
        }
        self.unsubmitted.store(0, Ordering::Relaxed);
        // An error also reaches the machine, which fails the waiting proposals.
        let _ = self.db.submit_due();
    }

    pub(super) fn drive(&self) {
        if let Some(execution) = self.shared.execution() {
            execution.wake();
        }
        // Raise the target before the wake-up, or the helper could read the old one and sleep.
        self.helper.target.fetch_max(self.db.log().last().0, Ordering::Release);
        self.wake_helper();
    }

    fn wake_helper(&self) {
        let _ = self.wake.try_send(());
    }

    pub(super) fn completion_fd(&self) -> std::io::Result<Option<OwnedFd>> {
        self.db.log().completion_fd().map(|fd| fd.try_clone_to_owned()).transpose()
    }

    pub(super) fn poll_completions(&self) -> bool {
        if in_flight(&self.db) >= HELPER_ENTRIES_MIN || self.helper.is_busy.load(Ordering::Acquire)
        {
            self.wake_helper();
            return false;
        }
        self.db.poll_completions();
        true
    }

    pub(super) fn wait(&self, index: Index) -> Result<()> {
        let waited = self.db.wait(index);
        // This thread may have consumed a completion event that was meant for the event loop.
        self.wake_helper();
        waited
    }

    pub(super) fn resume(&self) -> Result<()> {
        // An error that stopped the store meanwhile must not be cleared with the earlier one.
        let resumed = self.db.resume().and_then(|()| {
            self.shared.set_failure(None);
            self.db.check_running().and_then(|()| self.db.submit_due())
        });
        // This thread may have consumed a completion event that was meant for the event loop.
        self.wake_helper();
        resumed.inspect_err(|error| self.shared.set_failure(Some(error)))
    }

    pub(super) fn report_timeout(&self) {
        self.stalled_at.store(self.db.durable().0 + 1, Ordering::Relaxed);
    }

    /// Whether the disk has made no progress since a write timed out.
    fn is_stalled(&self) -> bool {
        let stalled_at = self.stalled_at.load(Ordering::Relaxed);
        // A failed log refuses appends itself, with a more useful error.
        if stalled_at == NOT_STALLED || self.shared.failure().is_some() {
            return false;
        }
        let is_stalled = self.db.durable().0 < stalled_at && self.db.log().last().0 >= stalled_at;
        if is_stalled {
            self.wake_helper()
        } else {
            self.stalled_at.store(NOT_STALLED, Ordering::Relaxed)
        }
        is_stalled
    }

    pub(super) fn durability(&self) -> Durability {
        if self.acknowledges_early.load(Ordering::Relaxed) {
            Durability::Memory
        } else {
            Durability::Disk
        }
    }

    pub(super) fn set_durability(&self, durability: Durability) {
        self.acknowledges_early.store(durability == Durability::Memory, Ordering::Relaxed);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.helper.is_closed.load(Ordering::Acquire)
    }

    pub(super) fn close(&self) -> crate::Result<()> {
        let Some(thread) = lock(&self.thread).take() else { return Ok(()) };
        // Stop the executor first, so that no round is appended while the engine closes.
        let stopped = self.executor.get().map_or(Ok(()), ExecutorThread::close);
        let closed = self.db.close();
        self.helper.is_closed.store(true, Ordering::Release);
        self.wake_helper();
        join(thread)?;
        stopped?;
        Ok(closed?)
    }
}

impl Helper {
    /// Errors are ignored here because they also reach the machine, which fails the proposals.
    fn run(&self, db: &Engine, signals: &Receiver<()>) {
        while signals.recv().is_ok() && !self.is_closed.load(Ordering::Acquire) {
            self.is_busy.store(true, Ordering::Release);
            let mut is_healthy = db.submit_due().is_ok();
            let target = Index(self.target.swap(0, Ordering::Acquire));
            if is_healthy && target > db.durable() {
                is_healthy = db.wait(target).is_ok();
            }
            while is_healthy && in_flight(db) >= HELPER_ENTRIES_MIN {
                is_healthy = db.wait(Index(db.log().last().0)).is_ok();
            }
            // The event loop left its completion events to this thread while it was busy.
            db.poll_completions();
            let _ = db.submit_due();
            self.is_busy.store(false, Ordering::Release);
        }
    }
}

/// The number of entries that were appended but not applied.
fn in_flight(db: &Engine) -> u64 {
    db.log().last().0.saturating_sub(db.applied().0)
}

/// Explains why an append failed, and when a retry can help.
fn refusal(error: &Error) -> Refusal {
    match error {
        error if error.is_full() => Refusal::DiskFull,
        Error::Closed | Error::Wal(strandline_wal::Error::Closed) => Refusal::Closed,
        Error::Wal(strandline_wal::Error::TooLarge { size, size_max }) => Refusal::Invalid(
            format!("a write of {size} bytes is over the limit of {size_max} bytes"),
        ),
        Error::Stalled { reason } => Refusal::Storage(format!(
            "tables cannot be written ({reason}): nothing was written; writes resume when that is \
             repaired"
        )),
        // If the cause lasts, replaying the entry will also fail at the next start.
        Error::Stopped { reason } => Refusal::Storage(format!(
            "writes are refused, reads are served: an entry could not be applied: {reason}; nothing \
             was written; do not restart, because the store may not open again; if writes do not \
             resume by themselves, copy out the readable data first, then see `{} repair`",
            strandline_disk::admin_program()
        )),
        // The advice of this error is for a program that has opened the log itself.
        Error::Wal(strandline_wal::Error::Poisoned { reason }) => disk_failure(reason),
        error => disk_failure(&error.to_string()),
    }
}

fn disk_failure(reason: &str) -> Refusal {
    Refusal::Storage(format!(
        "writes are refused, reads are served: {reason}; nothing was written; writes resume when \
         the disk works again"
    ))
}
