//! Orders writes, validates transactions and appends to the log.
//!
//! A commit has two phases. `append` validates a write and gives it its place in the log, without
//! waiting for the disk. `finish` then waits until the write is visible and durable. In between,
//! the write is *pending*. Concurrent writers overlap their second phases, and so share an fsync.
//!
//! A write is identified by its *sequence number*. In a local store that is its log index. In a
//! replicated store it counts the writes of this process.
//!
//! # Validation
//!
//! Transactions use optimistic concurrency control. A transaction is valid if no write between its
//! snapshot and its own place in the log has changed anything that it read. It then behaves as if
//! it had run entirely at that place, so the order of the log is a serial order. It commits in
//! these steps:
//!
//! 1. It takes the `order` lock exclusively, which keeps other writes out until it has its place. A
//!    plain write needs no validation, and takes the lock shared.
//! 2. It compares its reads with the keys of all later writes, which the
//!    [history](crate::commit::history) keeps.
//! 3. If the history has already forgotten some of those writes, it releases the lock, repeats its
//!    reads on the current state, and starts again at step 1 if the results are the same.
//! 4. It checks that no key that it saw has expired, because expiry changes a key without a write.
//! 5. It appends its batch, and releases the lock. Copying the batch to the journal and inserting
//!    its rows into the memtable need no lock, so writers do that in parallel.
//!
//! [`Writer::validate`] has the rules, and [`Writer::append_with`] the path of a write.
//!
//! A local WAL gets only the writes of a valid transaction, as an ordinary batch. In a replicated
//! store the history has only this process's writes, so the replicas check the reads once more.
//!
//! # Key locks
//!
//! An optimistic transaction can starve. If it keeps conflicting, it therefore runs again under a
//! [`KeyLock`], which is granted in order of arrival and has a time limit:
//!
//! - The transaction *claims* the keys that its earlier attempts have read and written. Any write
//!   to a key that it read must wait, so the transaction finishes however slow it is. Writes to
//!   other keys do not wait.
//! - Its snapshot is *speculative*, which means that it includes the pending writes. The key lock
//!   can therefore be released as soon as the transaction is appended, and a series of transactions
//!   on one key shares an fsync. Each is acknowledged after those that it has read, since they
//!   precede it in the log.
//!
//! Validation is the same with and without a key lock, so key locks affect only progress, and never
//! safety.
//!
//! Lock order: a permit of the write groups, `order`, the log's lock, `history`, `snapshots`, the wait
//! queue in `key_locks`.

pub(crate) mod backlog;
mod clock;
pub(crate) mod key_lock;
mod periodic_sync;
pub(crate) mod queue;
pub(crate) mod role;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use strandline_disk::Disk;
use strandline_disk::runtime::{Runtime, Wait};
use strandline_engine as engine;
use strandline_engine::{Index, KeyspaceCommand, KeyspaceId, Read, SeenExpired, View, Worked};

use self::backlog::laps::{self, Orphans};
use self::backlog::sweep::Sweep;
use self::backlog::temporaries::Temporaries;
use self::clock::Clock;
use self::key_lock::{KeyLock, Reach};
use self::periodic_sync::PeriodicSync;
use self::role::{Appended, Role};
use crate::commit::binding::{Binding, dropped_error};
use crate::commit::command::MachineSlot;
use crate::commit::history::{History, ReadSet, Snapshots, Watch, WriteSet};
use crate::commit::ingestion_space::IngestionSpace;
use crate::commit::key_locks::{Claim, KeyLocks, TIME_LIMIT_MIN};
use crate::commit::{Action, OnConflict, Reads, Write, command_of, lock};
use crate::keys::layout::Deadline;
use crate::keys::overlay::{Layered, Overlay};
use crate::state::listeners::Listeners;
use crate::state::positions::Positions;
use crate::{Durability, Error, Options, Position, Result};

/// The reason why a write cannot be appended now.
pub(crate) enum Obstacle {
    /// The write with this sequence number has changed something that the transaction has read.
    Conflict(u64),
    /// The history has forgotten writes that the transaction has not been checked against.
    OlderThanHistory,
    /// The transaction's reads differ from the visible state, because a key has expired or another
    /// node has written it.
    Outdated,
    /// It would change a key that another transaction has claimed to read.
    Claimed,
    /// It creates a keyspace that exists.
    Redundant,
    Invalid(Error),
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Self {
        Self::Invalid(error)
    }
}

/// Whether a write waits for the keys that other transactions have claimed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claims {
    Respect,
    Ignore,
}

/// The keys of a write, which the writer remembers once that is appended.
pub(crate) struct Footprint {
    pub write_set: WriteSet,
    /// For the removal of index rows that the write leaves behind; see `orphans`.
    credits: BTreeMap<KeyspaceId, usize>,
}

impl Footprint {
    pub(crate) fn new(write: &Write, write_set: WriteSet) -> Self {
        Self { write_set, credits: laps::credits_of(write) }
    }
}

/// A guard of the `order` lock.
#[expect(dead_code, reason = "the guards are only dropped")]
pub(crate) enum Order<'a> {
    Shared(RwLockReadGuard<'a, ()>),
    Exclusive(RwLockWriteGuard<'a, ()>),
}

/// The only path by which the library writes.
pub(crate) struct Writer {
    runtime: Runtime,
    /// Only a local store has unsynced writes.
    periodic_sync: Option<PeriodicSync>,
    clock: Clock,
    role: Arc<dyn Role>,
    engine: engine::Engine,
    /// The epochs of a store without replication, which do not change while it is open.
    epochs: Arc<engine::Epochs>,
    /// Plain writes hold it shared. Transactions, commands and changes of keyspaces hold it
    /// exclusively, from their checks until they have their place in the log.
    order: RwLock<()>,
    history: Mutex<History>,
    snapshots: Mutex<Snapshots>,
    key_locks: Arc<KeyLocks>,
    machine: Arc<MachineSlot>,
    orphans: Orphans,
    temporaries: Temporaries,
    space: Arc<IngestionSpace>,
    listeners: Listeners,
    sweep: Mutex<Sweep>,
}

impl Writer {
    pub(crate) fn new(engine: engine::Engine, role: Arc<dyn Role>, options: &Options) -> Self {
        // The parts that are built here take their runtime from the thread.
        let _entered = options.runtime.enter();
        let listeners = Listeners::default();
        let (key_locks, machine) = role.key_locks_and_machine();

        Self {
            runtime: options.runtime.clone(),
            periodic_sync: None,
            epochs: Arc::default(),
            clock: Clock::new(options.runtime.clone(), Arc::clone(&role), Arc::clone(&machine)),
            role,
            space: Arc::new(IngestionSpace::new(engine.clone())),
            engine,
            order: RwLock::default(),
            history: Mutex::default(),
            snapshots: Mutex::default(),
            key_locks,
            machine,
            orphans: Orphans::default(),
            temporaries: Temporaries::default(),
            listeners,
            sweep: Mutex::default(),
        }
    }

    /// Syncs the WAL at this interval while it has writes that no caller syncs.
    pub(crate) fn sync_periodically(&mut self, interval: std::time::Duration) -> Result<()> {
        let log = self.engine.log().clone();
        let sync = PeriodicSync::new(self.runtime.clone(), log, interval, self.listeners.event())?;
        self.periodic_sync = Some(sync);
        Ok(())
    }

    /// Fails if a handle is stale in `view`, or without one in the latest state of this node.
    #[inline]
    pub(crate) fn check_binding(&self, binding: Binding, view: Option<&View>) -> Result<()> {
        // This spares each read and write a lookup of the name.
        if !self.role.may_have_renamed() {
            return Ok(());
        }
        match view {
            Some(view) => binding.check(view),
            None => binding.check(&self.engine.view()),
        }
    }

    pub(crate) fn positions(&self) -> Positions {
        self.role.positions(&self.epochs)
    }

    /// Returns the position of an entry of a local store.
    #[inline]
    pub(crate) fn local_position(&self, index: Index) -> Position {
        Position(self.epochs.position(index))
    }

    /// Keeps the epochs that only `earlier` knows, for the snapshots of a read-only store.
    pub(crate) fn remember_epochs(&mut self, earlier: &engine::Epochs) {
        let mut epochs = earlier.clone();
        epochs.merge(&self.epochs);
        self.epochs = epochs.into();
    }

    /// Ties the writer to the store's directory, which has its epochs, and remembers which keys
    /// were seen as expired.
    pub(crate) fn in_dir(
        mut self,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        self.epochs = self.role.open(&self, disk, dir)?.into();
        let group = self.role.group().unwrap_or(options.engine.group);
        self.clock.remember_in(SeenExpired::new(Arc::clone(disk), &group.dir(dir)));
        Ok(self)
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    pub(crate) fn engine(&self) -> &engine::Engine {
        &self.engine
    }

    pub(crate) fn ingestion_space(&self) -> &Arc<IngestionSpace> {
        &self.space
    }

    pub(crate) fn temporaries(&self) -> &Temporaries {
        &self.temporaries
    }

    pub(crate) fn orphans(&self) -> &Orphans {
        &self.orphans
    }

    pub(crate) fn role(&self) -> &Arc<dyn Role> {
        &self.role
    }

    pub(crate) fn key_locks(&self) -> &KeyLocks {
        &self.key_locks
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    /// Notes that `len` bytes were appended that no write will sync.
    pub(crate) fn note_unsynced(&self, len: usize) {
        if let Some(sync) = &self.periodic_sync {
            sync.cover(len);
        }
    }

    /// Keeps the time of later commands from falling below `now_ms`.
    pub(crate) fn raise_time_floor(&self, now_ms: u64) {
        self.machine.time_floor().raise(now_ms);
    }

    pub(crate) fn machine(&self) -> &MachineSlot {
        &self.machine
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Implements [`Db::reset_time`](crate::Db::reset_time).
    pub(crate) fn reset_time(&self) -> Result<()> {
        self.machine.check_outside_command()?;
        self.role.reset_time(self)
    }

    /// Locks the search for expired keys.
    pub(crate) fn sweep(&self) -> MutexGuard<'_, Sweep> {
        lock(&self.sweep)
    }

    /// Returns whether a key that the transaction saw has expired since.
    pub(crate) fn has_expired(&self, write: &Write) -> bool {
        let deadline = write.reads.as_ref().map_or(Deadline::NEVER, |reads| reads.deadline);
        deadline != Deadline::NEVER && deadline.has_passed(self.clock.now_ms())
    }

    fn shared(&self) -> RwLockReadGuard<'_, ()> {
        self.runtime.yield_to_holder(&self.order);
        self.order.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn exclusive(&self) -> RwLockWriteGuard<'_, ()> {
        self.runtime.yield_to_holder(&self.order);
        self.order.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks `order` for writes that are all `plain`, or for others.
    pub(crate) fn lock_order(&self, is_plain: bool) -> Order<'_> {
        // With the exclusive lock, no write can enter the log between the caller's checks and its
        // append. Plain writes have read nothing, so they need not exclude each other.
        if is_plain { Order::Shared(self.shared()) } else { Order::Exclusive(self.exclusive()) }
    }

    /// Like [`lock_order`](Self::lock_order), but does not wait. Its holder may wait for the disk.
    pub(crate) fn try_lock_order(&self, is_plain: bool) -> Option<Order<'_>> {
        if is_plain {
            return self.order.try_read().ok().map(Order::Shared);
        }
        self.order.try_write().ok().map(Order::Exclusive)
    }

    pub(crate) fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        if keyspace == KeyspaceId::DEFAULT || self.engine.has_keyspace(keyspace) {
            return Ok(());
        }
        Err(dropped_error(&self.engine, keyspace))
    }

    /// Sleeps for as long as the engine's backpressure demands for `write`.
    pub(crate) fn throttle(&self, write: &Write) {
        if !write.is_empty() {
            self.engine.throttle(write.size());
        }
    }

    /// Appends a write and [finishes](Self::finish) it.
    pub(crate) fn commit(&self, write: Arc<Write>) -> Result<Position> {
        self.role.commit(self, write)
    }

    /// Validates a write and appends it, without waiting for the disk.
    pub(crate) fn append(&self, write: Arc<Write>) -> Result<Appended> {
        self.append_with(write, None::<((), _)>)
    }

    /// Like [`append`](Self::append). `first` has a permit and the write set for the first attempt.
    /// The permit ends with it, so that a write that waits for a key lock delays no write to other
    /// keys.
    pub(crate) fn append_with(
        &self,
        write: Arc<Write>,
        mut first: Option<(impl Sized, WriteSet)>,
    ) -> Result<Appended> {
        self.machine.check_outside_command()?;
        if write.is_empty() {
            return self.confirm_reads(write);
        }
        self.role.check_writable()?;
        if let Action::Command(command) = &write.action {
            // A command never conflicts, so a stream of commands could starve a transaction on the
            // same keys. Once a command has hit a claim, later commands wait until its key lock is
            // released.
            if let Some(claim) = self.key_locks.claim_of_command() {
                self.key_lock(Reach::ThisProcess).acquire(&claim, TIME_LIMIT_MIN)?;
            }
            return self.role.append_command(self, &write, command);
        }

        // A write must not change keys that another transaction has claimed. The exception is one
        // from a thread that holds a key lock, for whose release the owner of the claim may be
        // waiting.
        let on_conflict = write.reads.as_ref().map_or(OnConflict::Wait, |reads| reads.on_conflict);
        let is_exempt = on_conflict == OnConflict::Wait && self.has_key_lock();
        let claims = if is_exempt { Claims::Ignore } else { Claims::Respect };

        let mut key_lock = None;
        loop {
            let (permit, write_set) = first.take().unzip();
            let footprint =
                Footprint::new(&write, write_set.unwrap_or_else(|| WriteSet::of(&write)));

            let order = self.lock_order(write.reads.is_none() && !is_catalogue(&write));
            let Err(obstacle) = self.validate(&write, &footprint.write_set, claims) else {
                return self.append_in_order(&write, footprint, order);
            };

            // Resolving an obstacle can take long, so other writes must go on meanwhile. They may
            // raise new obstacles, so validation then starts again.
            drop((order, permit));
            match obstacle {
                Obstacle::Conflict(other) => return Ok(conflict(&write, other)),
                Obstacle::OlderThanHistory => {
                    // A change that this finds is in a view, and so is visible already.
                    if !self.read_again(write.reads.as_ref().expect("it is a transaction"))? {
                        return Ok(Appended::Conflict { wait_for: None });
                    }
                }
                Obstacle::Outdated => return Ok(Appended::Conflict { wait_for: None }),
                // `transact` acquires a key lock itself before its next attempt, and background
                // jobs try again later.
                Obstacle::Claimed if on_conflict == OnConflict::FailAtOnce => {
                    return Ok(Appended::Conflict { wait_for: None });
                }
                Obstacle::Claimed => {
                    let mut claim = Claim::default();
                    claim.extend(&ReadSet::default(), &footprint.write_set.to_set());
                    key_lock
                        .get_or_insert_with(|| self.key_lock(Reach::ThisProcess))
                        .acquire(&claim, TIME_LIMIT_MIN)?;
                }
                Obstacle::Redundant => return Ok(Appended::Unneeded { wait_for: None }),
                Obstacle::Invalid(error) => return Err(error),
            }
        }
    }

    /// Decides whether a write may take the next place in the log. These are all rules of
    /// validation, for lone writes and for write groups. The caller holds `order` until the write
    /// is appended.
    pub(crate) fn validate(
        &self,
        write: &Write,
        write_set: &WriteSet,
        claims: Claims,
    ) -> Result<(), Obstacle> {
        // A renaming holds `order` exclusively until it is visible, so none can follow this check.
        for binding in write.bindings.iter() {
            self.check_binding(binding, None)?;
        }

        if let Some(reads) = &write.reads {
            self.role.check_reads(self, reads)?;
            if self.has_expired(write) {
                return Err(Obstacle::Outdated);
            }
        }
        if claims == Claims::Respect && self.key_locks.blocks(write_set) {
            return Err(Obstacle::Claimed);
        }

        // The engine ignores writes to a dropped keyspace, so they must be refused here. A drop
        // holds `order` exclusively, so none can come between this check and the append.
        match &write.action {
            Action::Batch(batch) => {
                for op in batch.ops() {
                    self.check_keyspace(op.keyspace)?;
                }
            }
            Action::DropKeyspace(keyspace) => {
                assert_ne!(*keyspace, KeyspaceId::DEFAULT, "the default keyspace is never dropped");
                self.check_keyspace(*keyspace)?;
            }
            // A racing creation must not appear twice in the change feed.
            Action::CreateKeyspace(name) if self.engine.keyspace(name).is_some() => {
                return Err(Obstacle::Redundant);
            }
            Action::Entry(entry) => self.check_command(&command_of(entry))?,
            _ => {}
        }
        Ok(())
    }

    /// Appends a valid write.
    pub(crate) fn append_in_order(
        &self,
        write: &Arc<Write>,
        footprint: Footprint,
        order: Order<'_>,
    ) -> Result<Appended> {
        let mut order = Some(order);
        let appended = self.role.append(self, write, footprint, &mut order)?;
        if is_catalogue(write) {
            // Keep the lock until the change is visible. A write that was appended after a drop
            // would be acknowledged and then ignored.
            assert!(order.is_some(), "only a batch releases the lock early");
            return Ok(Appended::Finished(self.finish(appended)?));
        }
        Ok(appended)
    }

    /// Notes a write that has been appended. The caller holds the log's lock, which keeps the
    /// history in log order. It should drop the result, a forgotten write, after that lock.
    pub(crate) fn record(
        &self,
        history: &mut History,
        sequence: u64,
        Footprint { write_set, credits }: Footprint,
    ) -> Option<WriteSet> {
        // `visible` is read under the lock, so a transaction that is not counted yet will get a
        // snapshot that includes those writes.
        let oldest = || lock(&self.snapshots).oldest(self.visible());
        let forgotten = history.record(sequence, write_set, oldest);
        for (keyspace, credit) in credits {
            self.orphans.request(keyspace, sequence, credit);
        }
        forgotten
    }

    /// Fails if the engine would ignore any of `command`. The caller holds `order` exclusively.
    fn check_command(&self, command: &KeyspaceCommand<'_>) -> Result<()> {
        let find = |name: &str| self.engine.keyspace(name);
        match command {
            KeyspaceCommand::Ingest(ingest) => {
                ingest.keyspaces().try_for_each(|id| self.check_keyspace(id))
            }
            KeyspaceCommand::Rename(renaming) if !renaming.is_possible(find) => {
                Err(Error::Conflict)
            }
            _ => Ok(()),
        }
    }

    /// Handles a write without operations. A transaction that only reads is serialized at its
    /// snapshot, and needs no validation. If that snapshot was speculative, the transaction must
    /// still wait until the pending writes that it has read are committed.
    pub(crate) fn confirm_reads(&self, write: Arc<Write>) -> Result<Appended> {
        let Some(reads) = write.reads.as_ref().filter(|reads| reads.is_speculative) else {
            return Ok(Appended::Unneeded { wait_for: None });
        };
        let sequence = reads.sequence;
        self.role.confirm_speculation(write, sequence)
    }

    /// Waits until an appended write is visible and as durable as requested.
    pub(crate) fn finish(&self, appended: Appended) -> Result<Position> {
        let (index, write) = match appended {
            Appended::Local(index, write) => (index, write),
            Appended::Proposed(proposal) => return proposal.wait(),
            Appended::Unneeded { wait_for } => {
                if let Some(sequence) = wait_for {
                    self.wait_until_visible(sequence)?;
                }
                let applied = self.engine.applied();
                return Ok(self.positions().of(applied));
            }
            Appended::Conflict { wait_for } => {
                // Until the other write is visible, a new transaction would fail in the same way.
                if let Some(sequence) = wait_for {
                    self.wait_until_visible(sequence)?;
                }
                return Err(Error::Conflict);
            }
            Appended::Finished(position) => return Ok(position),
        };

        let waited = match write.durability {
            Durability::Disk => self.engine.wait(index).map_err(Error::from),
            Durability::Memory => self.wait_until_visible(index.0),
        };

        // Change feeds are woken after a failure too, so that they report it.
        self.listeners.notify();
        waited?;

        // If the engine has no jobs, the writing thread flushes and compacts. A failure of that does
        // not affect this write.
        while !self.engine.has_jobs() && matches!(self.engine.work(), Ok(Worked::Done)) {}
        Ok(self.local_position(index))
    }

    /// Returns the sequence number up to which no write is pending.
    fn visible(&self) -> u64 {
        self.role.visible(&self.engine)
    }

    fn wait_until_visible(&self, sequence: u64) -> Result<()> {
        if self.visible() >= sequence {
            return Ok(());
        }
        self.role.wait_until_visible(&self.engine, sequence)
    }

    /// Waits until the engine has every write that was acknowledged, on any node, before the call.
    pub(crate) fn catch_up(&self) -> Result<()> {
        self.machine.check_outside_command()?;
        self.role.catch_up()
    }

    /// Waits until all earlier writes are durable.
    pub(crate) fn sync(&self) -> Result<()> {
        self.role.sync(self)
    }

    /// Continues after a disk error. The writes that have failed with an unknown outcome take
    /// effect first.
    pub(crate) fn resume(&self) -> Result<()> {
        // One of those may drop or rename a keyspace, which later writes must be checked against.
        let _order = self.exclusive();
        let resumed = self.engine.resume();
        self.listeners.notify();
        Ok(resumed?)
    }

    pub(crate) fn close(&self) -> Result<()> {
        self.clock.close();
        let closed = self.role.close(&self.engine);
        self.listeners.notify_closed();
        closed
    }

    /// Returns the last index that is committed and applied, and whose entry in this node's WAL can
    /// no longer be replaced.
    pub(crate) fn committed(&self) -> Result<Index> {
        self.role.committed(&self.engine)
    }

    /// Returns a future that completes when there may be a new commit, or the store is closed.
    /// Create it before looking for commits, so that none is missed.
    pub(crate) fn listen(&self) -> Wait<'_> {
        self.role.listen(&self.listeners)
    }

    /// Returns a future that completes when the [leadership](Role::leadership) may have changed
    /// since this call, or the store is closed.
    pub(crate) fn listen_to_leadership(&self) -> Wait<'_> {
        self.role.listen_to_leadership(&self.listeners)
    }

    pub(crate) fn listeners(&self) -> &Listeners {
        &self.listeners
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.clock.close();
        self.role.release(&self.engine);
    }
}

/// Returns the outcome of a transaction that conflicts with the write numbered `other`.
pub(crate) fn conflict(write: &Write, other: u64) -> Appended {
    let waits = write.reads.as_ref().is_some_and(|reads| reads.on_conflict == OnConflict::Wait);
    Appended::Conflict { wait_for: waits.then_some(other) }
}

/// Returns whether a write changes the *catalogue*, which is the engine's list of keyspaces. An
/// ingestion counts too, because it is logged as the same kind of entry.
fn is_catalogue(write: &Write) -> bool {
    matches!(write.action, Action::CreateKeyspace(_) | Action::DropKeyspace(_) | Action::Entry(_))
}

/// Transactions.
impl Writer {
    /// Returns a snapshot and its sequence number. The history keeps the later writes until
    /// `end_transaction` is called with that number, unless it runs out of memory.
    pub(crate) fn begin(&self) -> Result<(Layered, u64)> {
        self.catch_up()?;
        Ok(self.begin_visible())
    }

    /// Like [`begin`](Self::begin), for a caller that has caught up.
    pub(crate) fn begin_visible(&self) -> (Layered, u64) {
        // The view is taken under the lock. Otherwise the history could forget a write that follows
        // the view before it knows of this transaction.
        let mut snapshots = lock(&self.snapshots);
        let (view, sequence) = self.role.view(&self.engine);
        snapshots.begin(sequence);
        drop(snapshots);
        (Layered { view: Arc::new(view), overlay: Overlay::default() }, sequence)
    }

    /// Like [`begin_visible`](Self::begin_visible), but first waits for the pending writes.
    pub(crate) fn begin_settled(&self) -> Result<(Layered, u64)> {
        let last = lock(&self.history).last();
        self.wait_until_visible(last)?;
        Ok(self.begin_visible())
    }

    /// Like [`begin`](Self::begin), but the snapshot includes the pending writes.
    pub(crate) fn begin_speculative(&self) -> Result<(Layered, u64)> {
        // The history forgets nothing under its lock, which is held until the snapshot is counted.
        let history = lock(&self.history);
        let (view, visible) = self.role.view(&self.engine);
        let last = history.last().max(visible);

        // If the pending writes cannot be copied, wait until an ordinary snapshot includes them.
        let Some(pending) = history.pending(visible) else {
            drop(history);
            return self.begin_settled();
        };
        lock(&self.snapshots).begin(last);
        drop(history);

        let mut snapshot = Layered { view: Arc::new(view), overlay: Overlay::default() };
        for write in pending {
            // A write from another node may have invalidated this pending transaction, so that the
            // replicas will reject it. Including it would show a state that no serial order
            // produces.
            if self.role.would_reject(&write, &snapshot) {
                continue;
            }
            if let Action::Batch(batch) = &write.action {
                for op in batch.ops() {
                    snapshot.overlay.apply(&op);
                }
            }
        }
        Ok((snapshot, last))
    }

    /// Validates a transaction against the writes that the history has forgotten, by comparing its
    /// snapshot with the current state in the ranges that it has read. If they are equal, the
    /// transaction gets a `Watch`, which checks the writes that are forgotten from now on.
    pub(crate) fn read_again(&self, reads: &Reads) -> Result<bool> {
        assert!(reads.watch.get().is_none(), "a transaction repeats its reads only once");

        // The watch begins first, so that each write is either in the view or seen by the watch.
        let watch = Arc::new(Watch::new(reads.sequence, reads.set.clone()));
        let missed = lock(&self.history).watch(&watch);
        self.wait_until_visible(missed)?;
        let view = self.engine.view();

        let old = &reads.snapshot;
        let is_dropped = |id| old.view.has_keyspace(id) && !view.has_keyspace(id);
        let is_valid = !reads.set.ranges().iter().any(|(id, _)| is_dropped(*id))
            && !(reads.forbids_puts && reads.set.has_put_since(old.view.index(), &view)?)
            && reads.set.is_alike_in(old, &view)?;
        if is_valid {
            reads.watch.get_or_init(|| watch);
        }
        Ok(is_valid)
    }

    pub(crate) fn end_transaction(&self, sequence: u64) {
        lock(&self.snapshots).end(sequence);
    }

    /// Returns a key lock that has not been requested yet. It joins the wait queue with the first
    /// call of [`KeyLock::acquire`].
    pub(crate) fn key_lock(&self, reach: Reach) -> KeyLock<'_> {
        KeyLock::new(self, reach)
    }

    /// Returns whether the current thread holds a key lock, or is in the wait queue for one.
    pub(crate) fn has_key_lock(&self) -> bool {
        self.key_locks.has_key_lock()
    }
}

#[cfg(test)]
mod tests;
