//! The state that all handles of a store share, and whether they may still use it.
//!
//! Every `Db`, keyspace, snapshot, batch and transaction holds an `Arc<Store>`. Reads go straight
//! to the engine, except for async ones that need the disk. A write takes this path:
//!
//! ```text
//! blocking call -----------------+            +--> local: the engine's WAL, and the journal
//!                                +--> writer -+
//! async call --> queue --> job --+            +--> replicated: proposer --> Raft --> handler
//! ```
//!
//! An async write that need not wait goes to the writer on the caller's thread.

pub(crate) mod async_scan;
pub(crate) mod cold_reads;
pub(crate) mod expiry;
#[cfg(test)]
mod seen_expired_tests;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::Disk;
use strandline_disk::platform::fork;
use strandline_disk::runtime::{Job, Runtime};
use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read, View};

use self::cold_reads::{ColdReads, Lookups};
use self::expiry::ReadTime;
use crate::commit::binding::Binding;
use crate::commit::{Action, Write, lock};
use crate::keys::layout::Deadline;
use crate::keys::losses::Losses;
use crate::state::clock::ClockWatch;
use crate::state::positions::Positions;
use crate::upkeep::cleaning::feeds::Feeds;
use crate::upkeep::cleaning::purge;
use crate::upkeep::monitor::Monitor;
use crate::upkeep::monitor::commits::Timer;
use crate::writer::Writer;
use crate::writer::queue::Queue;
use crate::writer::role::Lapsed;
use crate::{Durability, Error, Options, Position, Result, Value};

/// The most async transactions of a store that are retried at once. Each has a thread, which mostly
/// waits for an fsync that they share.
const RETRY_THREADS_MAX: usize = 32;

/// A permit to start a thread that retries an async transaction. The channel `Store::retries` acts
/// as a semaphore: taking a permit sends one item, and dropping the permit receives one.
pub(crate) struct RetryPermit(async_channel::Receiver<()>);

impl Drop for RetryPermit {
    fn drop(&mut self) {
        self.0.try_recv().expect("each permit has put an item into the channel");
    }
}

/// An open store. Dropping it stops its background work and closes it.
pub(crate) struct Store {
    /// It is declared first, so that its jobs stop before the writer is dropped.
    monitor: Monitor,
    jobs: Option<Jobs>,
    writer: Current,
    lifecycle: Arc<Lifecycle>,
    /// The keyspaces in which a read has dropped an unknown field of a typed value.
    losses: Arc<Losses>,
    cold_reads: Arc<ColdReads>,
    durability: Durability,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    runtime: Runtime,
    /// Whether the job that deletes expired keys has been woken once. It then reschedules itself.
    is_purging: AtomicBool,
    /// Whether that job sleeps until the next deadline, so that a commit must wake it.
    pub(crate) is_purger_resting: Arc<AtomicBool>,
    /// Holds one item for each [`RetryPermit`].
    retries: (async_channel::Sender<()>, async_channel::Receiver<()>),
    pub(crate) clock: ClockWatch,
    /// Held while deleted values are being erased.
    erasure_turn: Mutex<()>,
    feeds: Feeds,
    /// The last position that a local store has recovered, if it had not been closed.
    recovered: Option<Position>,
    /// See `Role::identity`.
    identity: u64,
}

/// The writer of a store, which also holds its engine.
#[derive(Clone)]
enum Current {
    Fixed(Arc<Writer>),
    /// A read-only store may recover again when it catches up, and then gets another writer.
    Replaceable(Arc<Mutex<Arc<Writer>>>),
}

/// The background work of a store that can be written.
struct Jobs {
    queue: Arc<Queue>,
    /// The job that deletes expired keys.
    purger: Job,
    /// The job that resumes a local store after a disk error.
    resumer: Option<engine::Resumer<Writer>>,
}

impl Store {
    /// Returns a store that only reads, and has no background jobs.
    pub(crate) fn reading(
        writer: Writer,
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        let writer = Arc::new(writer);
        let mut store = Self::new(&writer, Lifecycle::new(), disk, dir, options)?;
        store.writer = Current::Replaceable(Arc::new(writer.into()));
        Ok(store)
    }

    /// Returns a store that can be written, and starts the jobs that all such stores have.
    pub(crate) fn writing(
        writer: &Arc<Writer>,
        lifecycle: Lifecycle,
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        let mut store = Self::new(writer, lifecycle, disk, dir, options)?;
        let purger = purge::start(writer, Arc::clone(&store.is_purger_resting))?;
        let queue = Arc::new(Queue::new(Arc::clone(writer)));
        store.jobs = Some(Jobs { queue, purger, resumer: None });
        Ok(store)
    }

    /// Makes a store that writes to its own WAL resume after a disk error. `recovered` is its last
    /// position, if it had not been closed.
    pub(crate) fn resuming(mut self, recovered: Option<Position>) -> Result<Self> {
        let resumer = engine::Resumer::start(&self.writer_unchecked())?;
        self.jobs.as_mut().expect("the store can be written").resumer = Some(resumer);
        self.recovered = recovered;
        Ok(self)
    }

    fn new(
        writer: &Arc<Writer>,
        lifecycle: Lifecycle,
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        Ok(Self {
            monitor: Monitor::new(writer, &disk, dir, options)?,
            writer: Current::Fixed(Arc::clone(writer)),
            jobs: None,
            lifecycle: Arc::new(lifecycle),
            losses: Arc::default(),
            cold_reads: Arc::new(ColdReads::new(options.runtime.clone())),
            durability: options.durability,
            disk,
            dir: dir.into(),
            runtime: options.runtime.clone(),
            is_purging: AtomicBool::new(false),
            is_purger_resting: Arc::default(),
            retries: async_channel::bounded(RETRY_THREADS_MAX),
            clock: ClockWatch::default(),
            erasure_turn: Mutex::default(),
            feeds: Feeds::default(),
            recovered: None,
            identity: writer.role().identity(writer.engine()),
        })
    }

    pub(crate) fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.lifecycle
    }

    pub(crate) fn monitor(&self) -> &Monitor {
        &self.monitor
    }

    pub(crate) fn erasure_turn(&self) -> &Mutex<()> {
        &self.erasure_turn
    }

    pub(crate) fn feeds(&self) -> &Feeds {
        &self.feeds
    }

    pub(crate) fn losses(&self) -> &Arc<Losses> {
        &self.losses
    }

    /// Returns the writer, unless the store is closed or belongs to the parent process.
    #[cfg_attr(feature = "simulation", track_caller)]
    pub(crate) fn writer(&self) -> Result<Cow<'_, Arc<Writer>>> {
        self.lifecycle.check().map(|()| self.writer_unchecked())
    }

    /// Returns the writer, unless the store may replace it.
    #[cfg(feature = "replicated")]
    pub(crate) fn lasting_writer(&self) -> Option<&Writer> {
        let Current::Fixed(writer) = &self.writer else { return None };
        Some(writer)
    }

    /// Returns the writer even if the store is closed.
    pub(crate) fn writer_unchecked(&self) -> Cow<'_, Arc<Writer>> {
        match &self.writer {
            Current::Fixed(writer) => Cow::Borrowed(writer),
            Current::Replaceable(writer) => Cow::Owned(Arc::clone(&lock(writer))),
        }
    }

    /// Returns this node's engine, under the same condition as [`writer`](Self::writer).
    #[cfg_attr(feature = "simulation", track_caller)]
    pub(crate) fn engine(&self) -> Result<Cow<'_, engine::Engine>> {
        Ok(match self.writer()? {
            Cow::Borrowed(writer) => Cow::Borrowed(writer.engine()),
            Cow::Owned(writer) => Cow::Owned(writer.engine().clone()),
        })
    }

    /// Returns the engine once it has every write that was acknowledged before the call.
    #[cfg_attr(feature = "simulation", track_caller)]
    pub(crate) fn current(&self) -> Result<Cow<'_, engine::Engine>> {
        self.writer()?.catch_up()?;
        self.engine()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.jobs.is_none()
    }

    /// Gives a read-only store every write that its writer has acknowledged before the call.
    pub(crate) fn catch_up_with_files(&self) -> Result<()> {
        let role = Arc::clone(self.writer()?.role());
        let Current::Replaceable(writer) = &self.writer else { return Ok(()) };
        role.follow_files(writer)
    }

    /// Handles a row whose deadline has passed by `now_ms`. Returns it only if it was renewed.
    fn confirm_expiry(&self, row: Lapsed<'_>, now_ms: u64) -> Result<Option<(Deadline, Value)>> {
        let writer = self.writer_unchecked();
        writer.role().confirm_expiry(&writer, row, now_ms)
    }

    /// Waits like [`current`](Self::current), but does not block.
    pub(crate) async fn catch_up_async(&self) -> Result<()> {
        let writer = self.writer()?;
        writer.machine().check_outside_command()?;
        match writer.role().catch_up_async() {
            Some(caught_up) => caught_up.await,
            None => Ok(()),
        }
    }

    pub(crate) async fn retry_permit(&self) -> RetryPermit {
        self.retries.0.send(()).await.expect("the store holds the receiver");
        RetryPermit(self.retries.1.clone())
    }

    /// Returns the latest value of a row. This is cheaper than taking a view.
    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        let value = self.current()?.get(keyspace, key)?;
        self.lifecycle.show_read();

        // The engine treats a dropped keyspace as empty, so only a miss needs the check.
        match value {
            None => self.check_keyspace(keyspace).map(|()| None),
            value => Ok(value),
        }
    }

    /// Puts the result of each of `lookups` into `rows`, without blocking on the disk.
    pub(crate) async fn look_up_async(
        &self,
        lookups: Lookups<'_>,
        rows: &mut [Option<Value>],
    ) -> Result<()> {
        let mut cold = Vec::new();
        for (position, row) in rows.iter_mut().enumerate() {
            let read = lookups.at(position);
            *row = match read.run_without_waiting() {
                Err(engine::Error::NotInMemory(_)) => {
                    cold.push(position);
                    continue;
                }
                outcome => outcome?,
            };
        }
        if cold.is_empty() {
            return Ok(());
        }

        // The box keeps the future small for the reads that do not get here.
        let outcome = Box::pin(self.cold_reads.run(lookups, &cold, rows)).await;

        // If the store was closed meanwhile, its files may be gone, which is not corruption.
        self.lifecycle.check().and(outcome)
    }

    /// Returns the time by which keys expire.
    pub(crate) fn now_ms(&self) -> u64 {
        let writer = self.writer_unchecked();
        let clock_ms = writer.clock().lift(self.clock.observe(|| writer.clock().wall_ms()));
        let seen_ms = writer.clock().seen_expired_ms();
        if seen_ms > clock_ms
            && let Some(Jobs { purger, .. }) = &self.jobs
        {
            // Until the job has run, new keys get deadlines by the time that was wrong.
            purger.wake();
        }
        clock_ms.max(seen_ms)
    }

    /// Returns the time for a read of `view`, or of the latest state.
    pub(crate) fn read_time(&self, view: Option<&View>) -> ReadTime {
        let of_view = |view: &View| self.writer_unchecked().role().current_ms(view.index());
        let current_ms = view.map_or(0, of_view);
        ReadTime { now_ms: self.now_ms(), current_ms }
    }

    /// Returns the deadline of a key that is to live for `ttl` from `now_ms`.
    pub(crate) fn deadline(&self, ttl: Duration, now_ms: impl FnOnce() -> u64) -> Result<Deadline> {
        let ttl = self.writer_unchecked().role().time_to_live(ttl)?;
        Ok(Deadline::after(now_ms(), ttl))
    }

    pub(crate) fn clock_set_back(&self) -> Duration {
        // The floor also shows a step that happened before this process, or on another leader. A
        // follower learns the group's time late, so a small difference means nothing.
        let writer = self.writer_unchecked();
        let wall_ms = writer.clock().wall_ms();
        let lead = Duration::from_millis(writer.clock().lift(wall_ms) - wall_ms);
        self.clock.set_back().max(if lead.as_secs() > 0 { lead } else { Duration::ZERO })
    }

    /// This works on a closed store too.
    pub(crate) fn positions(&self) -> Positions {
        self.writer_unchecked().positions()
    }

    pub(crate) fn identity(&self) -> u64 {
        self.identity
    }

    pub(crate) fn recovered(&self) -> Option<Position> {
        self.recovered
    }

    /// Returns a number that no other call for this store returns, on any node or after a restart.
    pub(crate) fn new_token(&self) -> u64 {
        self.runtime.random()
    }

    /// Returns the name of a keyspace as the engine stores it, including the encoded `Layout`. This
    /// works on a closed store too.
    pub(crate) fn keyspace_name(&self, keyspace: KeyspaceId) -> Option<String> {
        let _ = self.lifecycle.show_call();
        self.writer_unchecked().engine().keyspace_name(keyspace)
    }

    pub(crate) fn wake_purger(&self) {
        if let Some(Jobs { purger, .. }) = &self.jobs
            && (!self.is_purging.swap(true, Ordering::Relaxed)
                | self.is_purger_resting.swap(false, Ordering::Relaxed))
        {
            purger.wake();
        }
    }

    /// Returns a view with every write that was acknowledged before the call.
    pub(crate) fn view(&self) -> Result<Arc<View>> {
        Ok(Arc::new(self.current()?.view()))
    }

    /// Returns the index of the last applied entry. This works on a closed store too.
    #[cfg_attr(feature = "simulation", track_caller)]
    pub(crate) fn applied(&self) -> engine::Index {
        let _ = self.lifecycle.show_call();
        self.writer_unchecked().engine().applied()
    }

    pub(crate) fn durability(&self) -> Durability {
        self.durability
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    pub(crate) fn location(&self) -> (&Arc<dyn Disk>, &Path) {
        (&self.disk, &self.dir)
    }

    pub(crate) fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        self.writer()?.check_keyspace(keyspace)
    }

    /// Fails if the keyspace was dropped before `view` was taken. A keyspace that was created after
    /// the view is missing from it too, but reads as empty.
    pub(crate) fn check_keyspace_in(&self, view: &View, keyspace: KeyspaceId) -> Result<()> {
        if view.has_keyspace(keyspace) { Ok(()) } else { self.check_keyspace(keyspace) }
    }

    /// Returns the binding for a new handle of `keyspace`.
    pub(crate) fn bind(&self, keyspace: KeyspaceId, name: &str) -> Option<Binding> {
        Binding::new(self.writer_unchecked().engine(), keyspace, name)
    }

    /// Fails if a handle is stale in `view`, or without one in the latest state of this node.
    pub(crate) fn check_binding(&self, binding: Binding, view: Option<&View>) -> Result<()> {
        self.writer_unchecked().check_binding(binding, view)
    }

    /// Commits a write after all async writes that were submitted before it.
    pub(crate) fn commit(&self, write: impl Into<Arc<Write>>) -> Result<Position> {
        let write = write.into();
        let timer = self.monitor.begin_commit(&write);
        self.end_commit(timer, self.commit_uncounted(write))
    }

    /// Counts the outcome of a commit.
    #[inline]
    pub(crate) fn end_commit(
        &self,
        timer: Timer<'_>,
        outcome: Result<Position>,
    ) -> Result<Position> {
        self.monitor.end_commit(timer, &outcome);
        if self.is_purger_resting.load(Ordering::Relaxed) && outcome.is_ok() {
            self.wake_purger();
        }
        outcome
    }

    fn commit_uncounted(&self, write: Arc<Write>) -> Result<Position> {
        let writer = self.writer()?;
        writer.machine().check_outside_command()?;

        match &self.jobs {
            // A blocking write must not overtake queued async writes, so it joins the queue. The
            // exception is a thread that holds a key lock (see `key_locks`): the queue may be
            // waiting for that lock.
            Some(Jobs { queue, .. }) if !queue.is_empty() && !writer.has_key_lock() => {
                queue.submit(write)?.wait()
            }
            // The size of a command's writes is known only once it has run, so it is throttled
            // afterwards.
            _ if matches!(write.action, Action::Command(_)) => {
                let position = writer.finish(writer.append(Arc::clone(&write))?)?;
                writer.engine().throttle(write.size());
                Ok(position)
            }
            _ => {
                // Throttling sleeps. It comes before any lock, so that it delays no other writer.
                writer.throttle(&write);
                writer.commit(write)
            }
        }
    }

    pub(crate) async fn commit_async(&self, write: impl Into<Arc<Write>>) -> Result<Position> {
        let write = write.into();
        let timer = self.monitor.begin_commit(&write).without_wait();
        self.end_commit(timer, self.commit_uncounted_async(write).await)
    }

    async fn commit_uncounted_async(&self, write: Arc<Write>) -> Result<Position> {
        self.writer()?.machine().check_outside_command()?;

        match &self.jobs {
            Some(Jobs { queue, .. }) => queue.commit(write).await,
            _ => self.commit_uncounted(write),
        }
    }

    /// Drops the registered machine, even if the store is closed.
    #[cfg(feature = "typed")]
    pub(crate) fn unregister_machine(&self) {
        // After a fork, a thread that no longer exists may hold the lock.
        if !self.lifecycle.is_forked() {
            self.writer_unchecked().machine().unregister();
        }
    }

    pub(crate) fn close(&self) -> Result<()> {
        if let Ok(writer) = self.writer() {
            writer.machine().check_outside_command()?;
        }

        // The store is marked as closed first, so that no new call starts while its parts stop.
        let was_open = self.lifecycle.check().is_ok();
        self.lifecycle.close()?;
        self.cold_reads.close();
        let writer = self.writer_unchecked();
        let Some(Jobs { queue, .. }) = &self.jobs else { return writer.close() };

        self.stop_jobs();
        self.monitor.stop();
        let found = if was_open { self.check_directory() } else { Ok(()) };

        // Stopping the queue waits for its current writes, which may be waiting for a leader.
        // Closing the writer first ends that wait.
        let closed = writer.close();
        queue.stop();
        closed.and(found)
    }

    /// Stops the jobs that use the writer.
    pub(crate) fn stop_jobs(&self) {
        let Some(Jobs { purger, resumer, .. }) = &self.jobs else { return };
        purger.stop();
        if let Some(resumer) = resumer {
            resumer.stop();
        }
    }

    pub(crate) fn check_directory(&self) -> Result<()> {
        self.writer_unchecked().role().check_directory(&*self.disk, &self.dir)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // After a fork, the files belong to the parent, and the threads do not exist.
        if self.lifecycle.is_forked() {
            std::mem::forget((Arc::clone(&self.cold_reads), self.jobs.take(), self.writer.clone()));
        } else if let Some(Jobs { queue, .. }) = &self.jobs {
            self.stop_jobs();
            queue.stop();
        }
    }
}

/// Whether a store was closed, and whether this is still the process that opened it.
///
/// Every call of a handle [checks](Self::check) this, so it is also where a cluster test holds
/// threads up. A check must therefore not be made under a lock that the replica needs.
pub(crate) struct Lifecycle {
    /// The value of `fork::count` when the store was opened.
    forks: u64,
    is_closed: AtomicBool,
    #[cfg(feature = "simulation")]
    simulated_host: Option<Arc<dyn crate::roles::replica::host::Host>>,
}

#[cfg(feature = "simulation")]
impl Lifecycle {
    /// Returns a lifecycle that shows each call to the simulated host of a cluster test.
    pub(crate) fn observed_by(host: Arc<dyn crate::roles::replica::host::Host>) -> Self {
        Self { simulated_host: Some(host), ..Self::new() }
    }

    pub(crate) fn observer(&self) -> Option<&dyn crate::roles::replica::host::Host> {
        self.simulated_host.as_deref()
    }

    /// The destructors of a process that has crashed still run, and must not be held up.
    fn running_host(&self) -> Option<&dyn crate::roles::replica::host::Host> {
        self.simulated_host.as_deref().filter(|_| !self.is_closed.load(Ordering::Acquire))
    }
}

impl Lifecycle {
    pub(crate) fn new() -> Self {
        Self {
            forks: fork::count(),
            is_closed: AtomicBool::new(false),
            #[cfg(feature = "simulation")]
            simulated_host: None,
        }
    }

    /// Lets a cluster test hold this thread up. It fails on a thread that the test does not
    /// simulate, and the test then fails too, even if the caller cannot return the error.
    #[inline]
    #[cfg_attr(feature = "simulation", track_caller)]
    fn show_call(&self) -> Result<()> {
        #[cfg(feature = "simulation")]
        if let Some(host) = self.running_host() {
            return host.observe_call(std::panic::Location::caller());
        }
        Ok(())
    }

    /// Lets a cluster test hold this thread up once a read that may have waited has its data.
    #[inline]
    pub(crate) fn show_read(&self) {
        #[cfg(feature = "simulation")]
        if let Some(host) = self.running_host() {
            host.observe_read();
        }
    }

    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        fork::count() != self.forks
    }

    #[inline]
    #[cfg_attr(feature = "simulation", track_caller)]
    pub(crate) fn check(&self) -> Result<()> {
        self.show_call()?;
        if self.is_forked() {
            return Err(Error::Forked);
        }
        if self.is_closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        Ok(())
    }

    /// Marks the store as closed. Closing twice is harmless.
    pub(crate) fn close(&self) -> Result<()> {
        if self.is_forked() {
            return Err(Error::Forked);
        }
        self.is_closed.store(true, Ordering::SeqCst);
        Ok(())
    }
}
