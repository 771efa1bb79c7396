//! The callers' side of a replicated group. `GroupHandle` forwards its methods to `Replicated`, and
//! documents them.
//!
//! Requests reach the replica through its [`Mailbox`], where it also publishes its status for any
//! thread to read. The [`runner`](super::runner) decides which thread handles a request.
//!
//! A write takes these steps:
//!
//! 1. `submit` collects proposals, and `flush` passes them to the replica as one input.
//! 2. The replica appends them to the log and sends them to its peers. If the state machine has an
//!    executor, the leader first executes them, and appends the resulting rows instead.
//! 3. A commit worker syncs the log. The log's hook then tells the replica what is durable.
//! 4. Once the entries are committed, they are applied, which completes each proposal's `Waiter`.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use crossbeam::utils::CachePadded;
use strandline_engine::Engine;
use strandline_replication::group::{
    AdminCommand, Copies, Execution, Failure, GroupMember, GroupTime, Input, LogId, Proposal,
    Refusal, Round, Waiter,
};
use strandline_replication::{ApplyTask, Event};
use thread_local::ThreadLocal;
use tokio::sync::{Notify, oneshot};

use super::ClusterStatus;
use super::disk_worker::DiskWorker;
use super::driver::{Driver, Workers};
use super::runner::Runner;
use super::worker::{ExecutorThread, LINGER, Worker, run_round};
use crate::group::network::Network;
use crate::group::network::control::Control;
use crate::group::network::mailbox::{Mailbox, NEVER_FRESH, Query, Request, WantedAge};
use crate::platform::channel::{self, Receiver};
use crate::platform::clock::{self, Delay};
use crate::platform::disk;
use crate::sync::{lock, until};
use crate::transport::Peers;
use crate::{Error, GroupOptions, Result};

/// Two threads write the log, so that one batch of records can fill while another is being synced.
const COMMIT_THREADS: usize = 2;

/// This many proposals are sent to the replica without waiting for a flush.
const PROPOSALS_PER_FLUSH: usize = 64;

/// The shortest timeout for the leader's answer to `copies`.
const COPIES_TIMEOUT_MIN: Duration = Duration::from_millis(250);

thread_local! {
    /// Whether this thread does nothing but write a log. Other threads that happen to complete a
    /// write may hold locks of the engine, so they must not step a replica.
    static IS_COMMIT_THREAD: Cell<bool> = const { Cell::new(false) };
}

pub(super) struct Replicated {
    db: Engine,
    pub(super) mailbox: Arc<Mailbox>,
    execution: Option<Arc<Execution>>,
    pub(super) time: Arc<GroupTime>,
    pub(super) peers: Peers,
    pub(super) control: Arc<Control>,
    /// Proposals that were submitted since the last flush.
    proposals: Mutex<Vec<Proposal>>,
    pub(super) is_witness: bool,
    election_timeout: Duration,
    /// The reads served from local state. Each thread has its own counter, to avoid contention.
    stale_reads: ThreadLocal<CachePadded<AtomicU64>>,
    is_closed: AtomicBool,
    /// `None` once the group is closed.
    running: Mutex<Option<Running>>,
}

/// The parts of an open group that `close` stops or releases.
struct Running {
    driver_ended: Receiver<()>,
    workers: Arc<Workers>,
    executor: Option<ExecutorThread>,
    /// Keeps the node's connections open for as long as the group is.
    network: Arc<Network>,
}

impl Replicated {
    pub(super) fn start(
        replica: GroupMember,
        network: Arc<Network>,
        options: &GroupOptions,
        progress: Arc<Notify>,
    ) -> Result<Self> {
        let db = replica.replica().engine().clone();
        let nodes = replica.nodes().clone();
        let time = replica.shared().time().clone();
        let (requests, received) = channel::unbounded();
        let mailbox = Arc::new(Mailbox {
            requests,
            runner: Runner::new()?,
            has_work: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            frame_bytes: AtomicUsize::new(0),
            queries: AtomicUsize::new(0),
            status: Mutex::new((Arc::new(replica.replica().status()), nodes.clone())),
            mode: Mutex::new(replica.mode_status()),
            progress,
            role_change: Notify::new(),
            on_missed_broadcast: OnceLock::new(),
            fresh_us: AtomicU64::new(NEVER_FRESH),
            wanted_age: WantedAge::new(),
            has_stopped: AtomicBool::new(false),
            is_resuming: AtomicBool::new(false),
            has_panicked: AtomicBool::new(false),
        });
        let notified = mailbox.clone();
        replica.replica().set_log_hook(Box::new(move || {
            if IS_COMMIT_THREAD.get() {
                notified.step_here(Input::Flush);
            } else {
                notified.step(Input::Flush);
            }
        }));

        // The replica has at most one apply task in flight.
        let (tasks, queue) = channel::bounded(1);
        let workers = Arc::new(start_workers(&db, &mailbox, queue)?);
        let execution = replica.execution().cloned();
        let start_executor = |execution: Arc<Execution>| {
            let mailbox = mailbox.clone();
            let source = execution.clone();
            ExecutorThread::start(execution, db.clone(), move |round| {
                emit(&mailbox, &source, round)
            })
        };
        let executor = execution.clone().map(start_executor).transpose()?;

        // Attach the mailbox before the driver starts, so that its first pass has the cluster map
        // and no answer to its first messages is dropped.
        network.mailboxes.attach(options.db.group, mailbox.clone());
        let (driver, driver_ended) = Driver::new(
            replica,
            network.clone(),
            mailbox.clone(),
            received,
            tasks,
            workers.clone(),
            options,
        );
        mailbox.runner.start(driver);
        disk::run_store(&db);

        Ok(Self {
            db,
            mailbox,
            execution,
            time,
            peers: network.peers.clone(),
            control: network.control.clone(),
            proposals: Mutex::default(),
            is_witness: nodes.own().is_witness,
            election_timeout: options.election_timeout,
            stale_reads: ThreadLocal::new(),
            is_closed: AtomicBool::new(false),
            running: Mutex::new(Some(Running { driver_ended, workers, executor, network })),
        })
    }

    pub(super) fn submit(&self, entries: Vec<Vec<u8>>, waiter: Waiter) -> bool {
        let mut proposals = lock(&self.proposals);
        proposals.push(Proposal { entries, waiter });
        if proposals.len() >= PROPOSALS_PER_FLUSH {
            self.send_proposals(proposals, false);
        }
        true
    }

    pub(super) fn flush(&self, may_step: bool) {
        self.send_proposals(lock(&self.proposals), may_step);
    }

    pub(super) fn has_unflushed(&self) -> bool {
        !lock(&self.proposals).is_empty()
    }

    /// Passes the collected proposals to the replica. With `may_step`, this thread steps the
    /// replica itself if it can. The lock on `proposals` is held until they are queued or this
    /// thread has the driver. Otherwise another thread could pass a client's later proposals first.
    fn send_proposals(&self, mut proposals: MutexGuard<'_, Vec<Proposal>>, may_step: bool) {
        // A fenced node closes its groups on another thread, and must accept nothing meanwhile.
        if self.is_closed() || self.control.fenced().is_some() {
            for late in proposals.drain(..) {
                late.waiter.fail(Failure::Refused(Refusal::Closed));
            }
        }
        if proposals.is_empty() {
            return;
        }

        let input = Input::Propose(std::mem::take(&mut proposals));
        let Some(mut guard) = may_step.then(|| self.mailbox.try_lock_brief(&input)).flatten()
        else {
            return self.mailbox.step(input);
        };
        drop(proposals);
        let must_execute = guard.run(|driver| driver.brief_proposal(input)) == Some(true);
        // Release the driver before the executor runs, so that a slow command delays no heartbeat.
        drop(guard);

        if let Some(execution) = &self.execution
            && must_execute
        {
            // `true` limits the round to brief requests, because this is a client's thread.
            run_round(execution, &self.db, true, |round| emit(&self.mailbox, execution, round));
        }
    }

    pub(super) async fn confirm_read(&self) -> std::result::Result<(), Refusal> {
        if self.is_witness {
            return Err(Refusal::Witness);
        }
        if self.control.fenced().is_some() {
            return Err(Refusal::Closed);
        }

        let (responder, answer) = oneshot::channel();
        self.mailbox.read(responder)?;
        answer.await.unwrap_or(Err(Refusal::Closed))
    }

    pub(super) async fn copies(&self, entry: LogId) -> Option<Copies> {
        // The published status may be a tick old, but an entry that was durable stays durable. A
        // status from before the entry was applied could show no copy of an acknowledged write.
        let status = self.status().replica;
        if status.applied >= entry.index
            && let Some(copies) = Copies::count(&status, entry)
        {
            return Some(copies);
        }
        let (responder, answer) = oneshot::channel();
        self.mailbox.query(Query::Copies(entry, responder)).ok()?;
        // A partitioned leader never answers. The caller asks again and reaches its successor.
        let mut deadline = Delay::new(COPIES_TIMEOUT_MIN.max(self.election_timeout));
        until(&mut deadline, answer).await?.ok()?
    }

    pub(super) async fn admin(&self, command: AdminCommand) -> std::result::Result<(), Refusal> {
        let (responder, answer) = oneshot::channel();
        self.mailbox.query(Query::Admin(command, responder))?;
        answer.await.unwrap_or(Err(Refusal::Closed))
    }

    pub(super) fn is_readable(&self, max_age: Duration) -> bool {
        let is_fresh = self.staleness(max_age).is_some_and(|age| age <= max_age);
        if is_fresh {
            self.stale_reads.get_or_default().fetch_add(1, Ordering::Relaxed);
        }
        is_fresh
    }

    pub(super) fn staleness(&self, max_age: Duration) -> Option<Duration> {
        if self.is_witness || max_age.is_zero() || self.control.fenced().is_some() {
            return None;
        }
        self.mailbox.wanted_age.request(max_age);

        // `fresh_us` is the last time at which the state was known to be current. The clock is read
        // after it, so the age is never underestimated.
        let fresh_us = self.mailbox.fresh_us.load(Ordering::Acquire);
        (fresh_us != NEVER_FRESH)
            .then(|| Duration::from_micros(clock::steady_us().saturating_sub(fresh_us)))
    }

    pub(super) fn status(&self) -> ClusterStatus {
        let (replica, nodes) = lock(&self.mailbox.status).clone();
        ClusterStatus {
            nodes,
            replica,
            stale_reads: self.stale_reads.iter().map(|count| count.load(Ordering::Relaxed)).sum(),
            has_stopped: self.mailbox.has_stopped.load(Ordering::Acquire),
            is_resuming: self.mailbox.is_resuming.load(Ordering::Acquire),
            has_panicked: self.mailbox.has_panicked.load(Ordering::Acquire),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    pub(super) fn begin_close(&self) {
        if !self.is_closed.swap(true, Ordering::AcqRel) {
            self.mailbox.role_change.notify_waiters();
            // The group is now closed, so this refuses the proposals that were never flushed.
            self.flush(false);
            // The replica transfers leadership while the links and the log still work.
            self.mailbox.send(Request::Stop);
        }
    }

    pub(super) fn close(&self) -> Result<()> {
        // The lock is held to the end, so that a second caller waits for the first.
        let mut running = lock(&self.running);
        let Some(Running { driver_ended, workers, executor, network }) = running.take() else {
            return Ok(());
        };

        self.begin_close();
        // The driver's leadership transfer needs the workers, the peers' messages and the log, so
        // they stop only after the driver has ended.
        let _ = driver_ended.recv();
        let mut results =
            vec![self.mailbox.runner.stop(), workers.apply.stop(), workers.disk.stop()];
        results.extend(executor.as_ref().map(ExecutorThread::close));
        network.mailboxes.detach(&self.mailbox);
        drop(network);

        // Close the engine before stopping the commit workers. Stopping waits for a worker, which
        // may stay in `Engine::lead` until the log is closed.
        results.push(self.db.close().map_err(Error::from));
        results.extend(workers.commit.iter().map(Worker::stop));
        // Nothing more will be applied, so release the callers whose entries are still uncommitted.
        self.db.stop(strandline_engine::Error::Closed);
        results.into_iter().collect()
    }
}

/// Creates the workers of a driver. A simulation has no commit workers, because it
/// drives the log itself.
fn start_workers(
    db: &Engine,
    mailbox: &Arc<Mailbox>,
    tasks: Receiver<ApplyTask>,
) -> Result<Workers> {
    let start_commit = |db: Engine| {
        Worker::dedicated("commit", move || {
            IS_COMMIT_THREAD.set(true);
            // The log also reports its errors to the replica.
            let _ = db.lead();
            IS_COMMIT_THREAD.set(false);
        })
    };
    let count = if disk::has_store_threads() { COMMIT_THREADS } else { 0 };
    let commit = (0..count).map(|_| start_commit(db.clone())).collect::<Result<_>>()?;

    let owner = mailbox.clone();
    let disk = DiskWorker::new(move |done| owner.step(Input::Replica(Event::DiskDone(done))))?;

    let mailbox = mailbox.clone();
    let apply = Worker::dedicated("apply", move || {
        while let Ok(task) = tasks.recv_timeout(LINGER) {
            mailbox.step_here(Input::Applied(task.run()));
        }
    })?;
    Ok(Workers { commit, apply, disk })
}

/// Passes a *round*, the result of one batch of executed requests, to the replica for appending.
fn emit(mailbox: &Mailbox, execution: &Arc<Execution>, round: Round) {
    // The input comes back only if the replica has ended, which has already invalidated the round.
    // `accept` then refuses the round's proposals, so that their callers do not wait.
    if let Some(Request::Step(Input::Round(round))) = mailbox.step_here(Input::Round(round)) {
        execution.accept(round);
    }
}
