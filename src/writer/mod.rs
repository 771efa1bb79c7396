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
//! # Write groups
//!
//! When many threads make small blocking writes to a local store, one thread commits those of
//! several (see [`groups`]). It takes the steps above once for all of them, and also compares each
//! transaction with the earlier writes of the group. Each write still becomes an entry of its own.
//!
//! That thread appends only the writes that nothing stands against. It hands any other back to its
//! own thread, which commits it as if there were no group, and so finds its own conflict or error.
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
//! # Commands
//!
//! A *command* is a call of the program's `Machine`. A local store runs it on top of the pending
//! writes while it holds `order` exclusively, and appends its batch. It therefore needs no
//! validation. A replicated store proposes the command, and the leader runs it.
//!
//! Lock order: a permit of `groups`, `order`, the log's lock, `history`, `snapshots`, the wait
//! queue in `key_locks`.

pub(crate) mod backlog;
mod local_commands;
pub(crate) mod queue;

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use strandline_disk::{Disk, canary};
use strandline_engine as engine;
use strandline_engine::{
    Index, KeyspaceCommand, KeyspaceId, PendingBatch, Read, SeenExpired, View, Worked,
};

use self::backlog::laps;
use self::backlog::laps::Orphans;
use self::backlog::sweep::Sweep;
use self::backlog::temporaries::Temporaries;
use self::local_commands::LocalCommands;
use crate::commit::binding::Binding;
use crate::commit::command::{Command, MachineSlot};
use crate::commit::groups;
use crate::commit::groups::{Groups, Limits, Role};
use crate::commit::history::{History, ReadSet, Snapshots, Watch, WriteSet};
use crate::commit::ingestion_space::IngestionSpace;
use crate::commit::key_locks::{Claim, KeyLocks, LockId, TIME_LIMIT_MIN};
use crate::commit::{Action, OnConflict, Reads, Write, command_of, lock};
use crate::keys::layout::{Deadline, Layout};
use crate::keys::overlay::{Layered, Overlay};
use crate::roles::local::journal::Journal;
use crate::roles::{Appended, Log};
use crate::state::gap::Gap;
use crate::state::listeners::Listeners;
use crate::state::waiting;
use crate::state::waiting::{PeriodicSync, Wait};
use crate::{Durability, Error, Options, Position, Result};

/// A key lock that is announced to all nodes needs time to be granted, and its holder to commit. It
/// therefore lasts for `time_limit + LOCK_ROUND_TRIPS * round trip`. For example, 100 ms become 108
/// ms at a round trip of 2 ms. The first announcement has no measurement yet, and uses
/// [`ROUND_TRIP_GUESS`].
const LOCK_ROUND_TRIPS: u32 = 4;
const ROUND_TRIP_GUESS: Duration = Duration::from_millis(250);

/// A transaction of a replicated store is compared with at most this many of its process's latest
/// writes. Comparing each in a full window with all others would take quadratic time.
const COMPARED_WRITES_MAX: u64 = 256;

/// A larger write commits alone. It would gain little from a group, and delay the other members.
const GROUPED_SIZE_MAX: usize = 4 << 10;

/// A larger async write is left to the queue, because copying it would hold up the executor.
const INLINE_SIZE_MAX: usize = 64 << 10;

/// Every leader of synced writes goes on to compete for the WAL while it waits for the disk, so few
/// and large groups are best. One leader can append while the other inserts its rows.
const SYNCED_LIMITS: Limits = Limits { permits: 2, group_len_max: 16 };

/// A leader of unsynced writes also fills the journal and makes its writes visible, so more of them
/// can work at once. Their groups are small, because each waits for the inserts of all earlier
/// ones.
const UNSYNCED_LIMITS: Limits = Limits { permits: 4, group_len_max: 4 };

/// The reason why a write cannot be appended now.
enum Obstacle {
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
enum Claims {
    Respect,
    Ignore,
}

/// How far the leader of a write group has taken one of its writes.
#[derive(Clone, Copy)]
enum Outcome {
    /// It was not appended.
    HandedBack,
    /// It is in the WAL at this index, and its own thread has to wait for it.
    Appended(Index),
    /// It is visible, and as durable as requested.
    Committed(Index),
}

/// A write of a group that its leader still intends to append.
struct Member<'a> {
    /// Its position in the group.
    position: usize,
    write: &'a Write,
    batch: &'a engine::Batch,
    write_set: WriteSet,
    /// See [`Writer::append_in_order`].
    credits: BTreeMap<KeyspaceId, usize>,
}

type Permit<'a> = groups::Permit<'a, WriteSet, Outcome>;

/// The only path by which the library writes.
pub(crate) struct Writer {
    /// `None` if the store runs without background threads.
    periodic_sync: Option<PeriodicSync>,
    log: Log,
    engine: engine::Engine,
    gap: Gap,
    /// Whether a keyspace may have been renamed since the store was opened. A local store knows,
    /// because no other process writes to it.
    may_have_renamed: AtomicBool,
    /// Plain writes hold it shared. Transactions, commands and changes of keyspaces hold it
    /// exclusively, from their checks until they have their place in the log.
    order: RwLock<()>,
    /// The writers at each level of durability. A group has only one level, so that it needs
    /// either the journal or a sync.
    synced_groups: Groups<WriteSet, Outcome>,
    unsynced_groups: Groups<WriteSet, Outcome>,
    history: Mutex<History>,
    snapshots: Mutex<Snapshots>,
    key_locks: Arc<KeyLocks>,
    machine: Arc<MachineSlot>,
    commands: LocalCommands,
    orphans: Orphans,
    temporaries: Temporaries,
    space: Arc<IngestionSpace>,
    listeners: Listeners,
    /// The disk whose clock a crash test uses, to be repeatable.
    clock: Option<Arc<dyn Disk>>,
    sweep: Mutex<Sweep>,
    /// `None` in a simulation, whose files must not depend on what was read.
    seen_expired: Option<SeenExpired>,
}

impl Writer {
    pub(crate) fn new(
        engine: engine::Engine,
        log: Log,
        disk: &Arc<dyn Disk>,
        options: &Options,
    ) -> Result<Self> {
        let listeners = Listeners::default();
        let start_sync =
            || PeriodicSync::new(engine.log().clone(), options.sync_interval, listeners.event());
        let (key_locks, machine) = log.key_locks_and_machine();

        Ok(Self {
            periodic_sync: options.engine.background.then(start_sync).transpose()?,
            gap: if log.is_replicated() { Gap::default() } else { Gap::find(engine.log()) },
            may_have_renamed: AtomicBool::new(!log.is_local()),
            log,
            space: Arc::new(IngestionSpace::new(engine.clone())),
            engine,
            order: RwLock::default(),
            synced_groups: Groups::new(SYNCED_LIMITS),
            unsynced_groups: Groups::new(UNSYNCED_LIMITS),
            history: Mutex::default(),
            snapshots: Mutex::default(),
            key_locks,
            machine,
            commands: LocalCommands::default(),
            orphans: Orphans::default(),
            temporaries: Temporaries::default(),
            listeners,
            clock: options.is_simulated.then(|| Arc::clone(disk)),
            sweep: Mutex::default(),
            seen_expired: None,
        })
    }

    /// Must be called before a keyspace gets a name that a handle may have.
    pub(crate) fn expect_renaming(&self) {
        self.may_have_renamed.store(true, Ordering::Release);
    }

    /// Fails if a handle is stale in `view`, or without one in the latest state of this node.
    #[inline]
    pub(crate) fn check_binding(&self, binding: Binding, view: Option<&View>) -> Result<()> {
        // This spares each read and write a lookup of the name.
        if !self.may_have_renamed.load(Ordering::Acquire) {
            return Ok(());
        }
        match view {
            Some(view) => binding.check(view),
            None => binding.check(&self.engine.view()),
        }
    }

    pub(crate) fn gap(&self) -> Gap {
        self.gap
    }

    /// Makes the writer remember in the store's directory which keys were seen as expired.
    pub(crate) fn in_dir(mut self, disk: &Arc<dyn Disk>, dir: &Path, options: &Options) -> Self {
        let own = (!self.log.is_replicated()).then_some(options.engine.group);
        let group = self.log.group().or(own).filter(|_| !options.is_simulated);
        self.seen_expired = group.map(|group| SeenExpired::new(Arc::clone(disk), &group.dir(dir)));
        self.load_seen_expired();
        self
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

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) fn machine(&self) -> &MachineSlot {
        &self.machine
    }

    /// Returns the time by which keys expire, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock_ms().max(self.seen_expired_ms())
    }

    /// Like [`now_ms`](Self::now_ms), without regard to the keys that were seen as expired.
    pub(crate) fn clock_ms(&self) -> u64 {
        self.machine.time_floor().lift(self.wall_ms())
    }

    /// Returns the latest deadline that a read has found passed, or 0.
    pub(crate) fn seen_expired_ms(&self) -> u64 {
        self.seen_expired.as_ref().map_or(0, SeenExpired::mark_ms)
    }

    pub(crate) fn load_seen_expired(&self) {
        if let Some(seen) = &self.seen_expired {
            seen.load();
        }
    }

    /// Notes that a read has found a key with this deadline expired.
    pub(crate) fn note_expired(&self, deadline: Deadline) {
        if let Some(seen) = &self.seen_expired
            && deadline.0 > seen.mark_ms()
            && self.log.is_only_writer()
        {
            // A snapshot may have its time from before a correction of the clock.
            seen.raise(deadline.0, || deadline.has_passed(self.clock_ms()));
        }
    }

    /// Forgets that keys up to `deleted_ms` were seen as expired, because they are deleted.
    pub(crate) fn forget_expired(&self, deleted_ms: u64) -> Result<()> {
        Ok(self.seen_expired.as_ref().map_or(Ok(()), |seen| seen.clear(deleted_ms))?)
    }

    fn close_seen_expired(&self) {
        if let Some(seen) = &self.seen_expired {
            seen.close();
        }
    }

    /// Implements [`Db::reset_time`](crate::Db::reset_time).
    pub(crate) fn reset_time(&self) -> Result<()> {
        self.machine.check_outside_command()?;
        if let Some(outcome) = self.log.reset_time_on_replicas() {
            return outcome;
        }

        // A command holds this lock from reading the time until it has raised the floor.
        let _order = self.exclusive();
        self.machine.time_floor().clear();
        Ok(())
    }

    /// Returns the wall clock, or on a replica the group's time, in milliseconds since the Unix
    /// epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.clock.as_ref().map_or_else(|| self.log.wall_ms(), |disk| disk.now().as_millis() as u64)
    }

    /// Locks the search for expired keys.
    pub(crate) fn sweep(&self) -> MutexGuard<'_, Sweep> {
        lock(&self.sweep)
    }

    /// Returns whether a key that the transaction saw has expired since.
    pub(crate) fn has_expired(&self, write: &Write) -> bool {
        let deadline = write.reads.as_ref().map_or(Deadline::NEVER, |reads| reads.deadline);
        deadline != Deadline::NEVER && deadline.has_passed(self.now_ms())
    }

    fn shared(&self) -> RwLockReadGuard<'_, ()> {
        waiting::yield_to_holder(&self.order);
        self.order.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn exclusive(&self) -> RwLockWriteGuard<'_, ()> {
        waiting::yield_to_holder(&self.order);
        self.order.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks `order` for writes that are all `plain`, or for others.
    fn lock_order(&self, is_plain: bool) -> impl Sized {
        // With the exclusive lock, no write can enter the log between the caller's checks and its
        // append. Plain writes have read nothing, so they need not exclude each other.
        (is_plain.then(|| self.shared()), (!is_plain).then(|| self.exclusive()))
    }

    /// Like [`lock_order`](Self::lock_order), but does not wait. Its holder may wait for the disk.
    fn try_lock_order(&self, is_plain: bool) -> Option<impl Sized> {
        if is_plain {
            return Some((Some(self.order.try_read().ok()?), None));
        }
        Some((None, Some(self.order.try_write().ok()?)))
    }

    pub(crate) fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        if keyspace == KeyspaceId::DEFAULT || self.engine.has_keyspace(keyspace) {
            return Ok(());
        }
        let name = self.engine.keyspace_name(keyspace).unwrap_or_default();
        Err(Error::KeyspaceDropped { name: Layout::decode(&name).name().into() })
    }

    /// Sleeps for as long as the engine's backpressure demands for `write`.
    pub(crate) fn throttle(&self, write: &Write) {
        if !write.is_empty() {
            self.engine.throttle(write.size());
        }
    }

    /// Validates a write and appends it, without waiting for the disk.
    pub(crate) fn append(&self, write: Arc<Write>) -> Result<Appended> {
        self.append_with(write, None)
    }

    /// Like [`append`](Self::append). `first` has a permit and the write set for the first attempt.
    /// The permit ends with it, so that a write that waits for a key lock delays no write to other
    /// keys.
    fn append_with(
        &self,
        write: Arc<Write>,
        mut first: Option<(Permit<'_>, WriteSet)>,
    ) -> Result<Appended> {
        self.machine.check_outside_command()?;
        if write.is_empty() {
            return self.confirm_reads(write);
        }
        self.log.check_writable()?;
        if let Action::Command(command) = &write.action {
            return self.append_command(&write, command);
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
            let write_set = write_set.unwrap_or_else(|| WriteSet::of(&write));
            let credits = laps::credits_of(&write);

            let order = self.lock_order(write.reads.is_none() && !is_catalogue(&write));
            let Err(obstacle) = self.validate(&write, &write_set, claims) else {
                return self.append_in_order(&write, write_set, credits, order);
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
                    claim.extend(&ReadSet::default(), &write_set.to_set());
                    key_lock
                        .get_or_insert_with(|| self.key_lock(Reach::ThisProcess))
                        .acquire(&claim, TIME_LIMIT_MIN)?;
                }
                Obstacle::Redundant => return Ok(Appended::Unneeded { wait_for: None }),
                Obstacle::Invalid(error) => return Err(error),
            }
        }
    }

    /// Like [`append`](Self::append) for a small unsynced batch of a local store, but never waits
    /// for a sync, a stall or a key lock. Returns `None`, and has changed nothing, for any other
    /// write, and for one that would wait or fail.
    pub(crate) fn try_append(&self, write: &Arc<Write>) -> Option<Appended> {
        let (Log::Local(journal), Some(batch)) = (&self.log, write.batch()) else { return None };
        if batch.is_empty() {
            return self.confirm_reads(Arc::clone(write)).ok();
        }
        if write.durability == Durability::Disk || write.size() > INLINE_SIZE_MAX {
            return None;
        }

        let write_set = WriteSet::of(write);
        let credits = laps::credits_of(write);
        let order = self.try_lock_order(write.reads.is_none())?;
        match self.validate(write, &write_set, Claims::Respect) {
            Ok(()) => {}
            Err(Obstacle::Conflict(other)) => return Some(conflict(write, other)),
            Err(_) => return None,
        }

        let mut _forgotten = None;
        let pending = self.engine.try_append_batch(batch, |index| {
            _forgotten = self.record(&mut lock(&self.history), index.0, write_set, credits);
        })?;
        drop(order);

        // This fails only if the store has stopped, which `finish` reports.
        let index = pending.index();
        let _ = self.prepare(journal, pending, &[batch], write.durability);
        Some(Appended::Local(index, Arc::clone(write)))
    }

    /// Decides whether a write may take the next place in the log. These are all rules of
    /// validation, for lone writes and for write groups. The caller holds `order` until the write
    /// is appended.
    fn validate(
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
            self.check_history(reads)?;
            if self.log.is_outdated(reads)? || self.has_expired(write) {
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

    /// Compares the reads of a transaction with the writes after its snapshot.
    fn check_history(&self, reads: &Reads) -> Result<(), Obstacle> {
        let mut history = lock(&self.history);

        // The replicas compare the reads by value, so this check only saves a round trip.
        if self.log.is_replicated() {
            let after = reads.sequence.max(history.last().saturating_sub(COMPARED_WRITES_MAX));
            return history.conflict(after, &reads.set).map(Obstacle::Conflict).map_or(Ok(()), Err);
        }

        if let Some(other) = reads.conflict_in(&mut history) {
            return Err(Obstacle::Conflict(other));
        }
        if reads.is_older_than(&history) { Err(Obstacle::OlderThanHistory) } else { Ok(()) }
    }

    /// Appends a valid write. `order` is the caller's guard of the `order` lock.
    /// `credits` are for the removal of index rows that the write leaves behind; see `orphans`.
    fn append_in_order(
        &self,
        write: &Arc<Write>,
        write_set: WriteSet,
        credits: BTreeMap<KeyspaceId, usize>,
        order: impl Sized,
    ) -> Result<Appended> {
        let mut _forgotten = None;
        let record = |sequence| {
            _forgotten = self.record(&mut lock(&self.history), sequence, write_set, credits);
        };
        if let (Log::Local(journal), Action::Batch(batch)) = (&self.log, &write.action) {
            let pending =
                self.engine.append_batch(batch, write.durability, |index| record(index.0))?;

            // The batch has its index and is in the history, so later transactions will see it.
            drop(order);
            let index = self.prepare(journal, pending, &[batch], write.durability)?;
            return Ok(Appended::Local(index, Arc::clone(write)));
        }

        let appended = self.log.append(&self.engine, write, record)?;
        if is_catalogue(write) {
            // Keep the lock until the change is visible. A write that was appended after a drop
            // would be acknowledged and then ignored.
            return Ok(Appended::Finished(self.finish(appended)?));
        }
        Ok(appended)
    }

    /// Notes a write that has been appended. The caller holds the log's lock, which keeps the
    /// history in log order. It should drop the result, a forgotten write, after that lock.
    fn record(
        &self,
        history: &mut History,
        sequence: u64,
        write_set: WriteSet,
        credits: BTreeMap<KeyspaceId, usize>,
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

    /// Does the part of local batches that needs no lock: it records their entries in the journal
    /// if they will not wait for a sync, and then lets the engine apply them. Returns the last
    /// index.
    fn prepare(
        &self,
        journal: &Journal,
        mut pending: PendingBatch<'_, impl Borrow<engine::Batch>>,
        batches: &[&engine::Batch],
        durability: Durability,
    ) -> Result<Index> {
        if durability == Durability::Memory {
            // The journal comes before `finish`, so that a visible write survives the death of the
            // process. If the journal fails, the entry is already in the WAL and cannot be
            // withdrawn, so it must be synced before it becomes visible.
            let entries = batches.iter().map(|batch| batch.as_entry());
            if !journal.record(&self.engine, pending.index(), entries.clone()) {
                pending.require_disk();
            }
            if let Some(sync) = &self.periodic_sync {
                sync.cover(entries.map(<[u8]>::len).sum());
            }
        }
        Ok(pending.finish()?)
    }

    /// Handles a write without operations. A transaction that only reads is serialized at its
    /// snapshot, and needs no validation. If that snapshot was speculative, the transaction must
    /// still wait until the pending writes that it has read are committed.
    fn confirm_reads(&self, write: Arc<Write>) -> Result<Appended> {
        let Some(reads) = write.reads.as_ref().filter(|reads| reads.is_speculative) else {
            return Ok(Appended::Unneeded { wait_for: None });
        };

        // A pending write of a replicated store can still fail, so the replicas must check the
        // reads.
        if self.log.is_replicated() {
            return self.log.append(&self.engine, &write, |_| ());
        }
        Ok(Appended::Unneeded { wait_for: Some(reads.sequence) })
    }

    /// Waits until an appended write is visible and as durable as requested.
    pub(crate) fn finish(&self, appended: Appended) -> Result<Position> {
        let (index, write) = match appended {
            Appended::Local(index, write) => (index, write),
            #[cfg(feature = "replicated")]
            Appended::Proposed(ticket) => return ticket.wait(),
            Appended::Unneeded { wait_for } => {
                if let Some(sequence) = wait_for {
                    self.wait_until_visible(sequence)?;
                }
                return Ok(self.gap.position(self.engine.applied()));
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

        // Without background threads, the writing thread flushes and compacts. A failure of that
        // does not affect this write.
        while self.periodic_sync.is_none() && matches!(self.engine.work(), Ok(Worked::Done)) {}
        Ok(Position(index.0))
    }

    /// Returns the sequence number up to which no write is pending.
    fn visible(&self) -> u64 {
        self.log.visible(&self.engine)
    }

    fn wait_until_visible(&self, sequence: u64) -> Result<()> {
        self.log.wait_until_visible(&self.engine, sequence)
    }

    /// Waits until the engine has every write that was acknowledged, on any node, before the call.
    pub(crate) fn catch_up(&self) -> Result<()> {
        self.machine.check_outside_command()?;
        self.log.catch_up()
    }

    /// Waits until all earlier writes are durable.
    pub(crate) fn sync(&self) -> Result<()> {
        if self.log.is_local() {
            self.engine.log().sync()?;
            self.listeners.notify();
        }
        Ok(())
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
        self.close_seen_expired();
        let closed = self.log.close(&self.engine);
        self.listeners.notify_closed();
        closed
    }

    /// Returns the last index that is committed and applied, and whose entry in this node's WAL can
    /// no longer be replaced.
    pub(crate) fn committed(&self) -> Result<Index> {
        self.log.committed(&self.engine)
    }

    /// Returns a future that completes when there may be a new commit, or the store is closed.
    /// Create it before looking for commits, so that none is missed.
    pub(crate) fn listen(&self) -> Wait<'_> {
        self.log.listen(&self.listeners)
    }

    /// Returns a future that completes when the [leadership](Log::leadership) may have changed
    /// since this call, or the store is closed.
    pub(crate) fn listen_to_leadership(&self) -> Wait<'_> {
        self.log.listen_to_leadership(&self.listeners)
    }

    pub(crate) fn listeners(&self) -> &Listeners {
        &self.listeners
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close_seen_expired();
        self.log.close_journal(&self.engine);
    }
}

/// Returns the outcome of a transaction that conflicts with the write numbered `other`.
fn conflict(write: &Write, other: u64) -> Appended {
    let waits = write.reads.as_ref().is_some_and(|reads| reads.on_conflict == OnConflict::Wait);
    Appended::Conflict { wait_for: waits.then_some(other) }
}

/// Returns whether a write changes the *catalogue*, which is the engine's list of keyspaces. An
/// ingestion counts too, because it is logged as the same kind of entry.
fn is_catalogue(write: &Write) -> bool {
    matches!(write.action, Action::CreateKeyspace(_) | Action::DropKeyspace(_) | Action::Entry(_))
}

/// Write groups.
impl Writer {
    /// Appends a write and [finishes](Self::finish) it, perhaps with those of other threads.
    pub(crate) fn commit(&self, write: Arc<Write>) -> Result<Position> {
        // A replicated store has its proposer to combine writes. A thread that holds a key lock is
        // exempt from some claims, which a leader would not know.
        let is_small = write.batch().is_some() && write.size() <= GROUPED_SIZE_MAX;
        let journal = match &self.log {
            Log::Local(journal) if is_small && !write.is_empty() && !self.has_key_lock() => journal,
            _ => return self.finish(self.append(write)?),
        };

        // The write set is built here, where all threads work in parallel. A permit ends before
        // `finish`, so that later writers can share its fsync.
        let outcome = match self.groups(write.durability).join(WriteSet::of(&write)) {
            Role::Alone(permit, write_set) => {
                return self.finish(self.append_with(write, Some((permit, write_set)))?);
            }
            Role::Leader(permit, write_sets, leader) => {
                // The members need not wait while the forgotten writes are freed.
                let mut forgotten = Vec::with_capacity(write_sets.len());
                leader.answer(self.commit_group(journal, write_sets, permit, &mut forgotten))
            }
            // A leader may have appended the write before it panicked, so it must not be repeated.
            Role::Member(outcome) => outcome.ok_or(Error::Unknown)?,
        };

        match outcome {
            Outcome::HandedBack => self.finish(self.append(write)?),
            Outcome::Appended(index) => self.finish(Appended::Local(index, write)),
            Outcome::Committed(index) => Ok(Position(index.0)),
        }
    }

    fn groups(&self, durability: Durability) -> &Groups<WriteSet, Outcome> {
        match durability {
            Durability::Disk => &self.synced_groups,
            Durability::Memory => &self.unsynced_groups,
        }
    }

    /// Commits the batches of a group as far as it can, and returns the outcome of each.
    fn commit_group(
        &self,
        journal: &Journal,
        write_sets: Vec<WriteSet>,
        permit: Permit<'_>,
        forgotten: &mut Vec<WriteSet>,
    ) -> Vec<Outcome> {
        let write_of = |write_set: &WriteSet| write_set.write().expect("its thread waits");
        let writes: Vec<_> = write_sets.iter().map(write_of).collect();
        let appended = self.append_group(journal, &writes, write_sets, forgotten);
        drop(permit);

        let mut outcomes = vec![Outcome::HandedBack; writes.len()];
        let Some(&(member, last)) = appended.last() else { return outcomes };

        // Entries become durable and visible in log order, so one wait covers all. If it fails, the
        // first ones may still have succeeded, and each thread must find out for itself. They also
        // do so if a write was handed back, because its retry can then still share their fsync.
        let is_committed = canary!("library/group-acknowledged-without-waiting")
            || appended.len() == writes.len()
                && self.finish(Appended::Local(last, Arc::clone(&writes[member]))).is_ok();
        for (member, index) in appended {
            outcomes[member] =
                if is_committed { Outcome::Committed(index) } else { Outcome::Appended(index) };
        }
        outcomes
    }

    /// Appends those batches of a group that can be appended at once. Returns the position in
    /// `writes` and the index of each, in log order. `candidates` has the write set of each write,
    /// and `forgotten` receives those that the history gives up.
    fn append_group(
        &self,
        journal: &Journal,
        writes: &[Arc<Write>],
        candidates: Vec<WriteSet>,
        forgotten: &mut Vec<WriteSet>,
    ) -> Vec<(usize, Index)> {
        // Conflicts within the group are checked before the lock, which limits the rate of
        // all transactions. The earlier writes of the group are in no snapshot and not in the history.
        let mut members = Vec::with_capacity(writes.len());
        for (position, (write, write_set)) in writes.iter().zip(candidates).enumerate() {
            let batch = write.batch().expect("only batches join a group");
            let is_changed_in_group = write.reads.as_ref().is_some_and(|reads| {
                members.iter().any(|earlier: &Member<'_>| reads.set.intersects(&earlier.write_set))
            });
            if !is_changed_in_group || canary!("library/conflict-in-group-ignored") {
                let credits = laps::credits_of(write);
                members.push(Member { position, write, batch, write_set, credits });
            }
        }

        // As for a single write, the lock is held from the checks until the history has the writes.
        let is_plain = members.iter().all(|member| member.write.reads.is_none());
        let order = self.lock_order(is_plain);
        members.retain(|member| {
            self.validate(member.write, &member.write_set, Claims::Respect).is_ok()
        });
        if members.is_empty() {
            return Vec::new();
        }

        let durability = writes[0].durability;
        let (positions, batches): (Vec<_>, Vec<_>) =
            members.iter().map(|member| (member.position, member.batch)).unzip();
        let record = |first: Index| {
            let mut history = lock(&self.history);
            for (sequence, Member { write_set, credits, .. }) in (first.0..).zip(members) {
                forgotten.extend(self.record(&mut history, sequence, write_set, credits));
            }
        };

        // After an error nothing is appended. The error need not apply to all: a full disk refuses
        // a put, but takes a deletion.
        let Ok(pending) = self.engine.append_batches(&batches, durability, record) else {
            return Vec::new();
        };
        drop(order);

        // The batches are in the WAL whatever happens now. This fails only if the store has
        // stopped, which `finish` reports for each batch that was not applied.
        let indexes = (pending.index().0..).map(Index);
        let _ = self.prepare(journal, pending, &batches, durability);
        positions.into_iter().zip(indexes).collect()
    }
}

/// Commands.
impl Writer {
    fn append_command(&self, write: &Arc<Write>, command: &Command) -> Result<Appended> {
        // A command never conflicts, so a stream of commands could starve a transaction on the same
        // keys. Once a command has hit a claim, later commands wait until its key lock is released.
        if let Some(claim) = self.key_locks.claim_of_command() {
            self.key_lock(Reach::ThisProcess).acquire(&claim, TIME_LIMIT_MIN)?;
        }
        if self.log.is_replicated() {
            return self.log.append(&self.engine, write, |_| ());
        }

        // The lock is held until the batch is appended, so nothing that the command reads can
        // change before its writes.
        let order = self.exclusive();
        let (state, last) = self.commands.state_after_all_writes(&self.engine, &self.history)?;
        let now_ms = self.now_ms();

        // The clock of a crash test never runs backwards, and a floor would rise in real time.
        if self.clock.is_none() {
            self.machine.time_floor().raise(now_ms);
        }

        // If the command writes nothing, its reply or error may still stem from a pending write. A
        // crash can lose that, so the reply must not be returned before it is visible.
        let Some(write) = LocalCommands::run(&self.machine, command, state, now_ms)? else {
            return Ok(Appended::Unneeded { wait_for: Some(last) });
        };

        // The command has run, so it cannot wait for a claim. Later commands wait in its place.
        let write_set = WriteSet::of(&write);
        self.key_locks.contest(&write_set);
        match self.validate(&write, &write_set, Claims::Ignore) {
            Ok(()) => self.append_in_order(&write, write_set, laps::credits_of(&write), order),
            Err(Obstacle::Invalid(error)) => Err(error),
            Err(_) => unreachable!("a command writes a batch without reads"),
        }
    }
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
        let (view, sequence) = self.view();
        snapshots.begin(sequence);
        drop(snapshots);
        (Layered { view, overlay: Overlay::default() }, sequence)
    }

    /// Like [`begin`](Self::begin), but the snapshot includes the pending writes.
    pub(crate) fn begin_speculative(&self) -> Result<(Layered, u64)> {
        // The history forgets nothing under its lock, which is held until the snapshot is counted.
        let history = lock(&self.history);
        let (view, visible) = self.view();
        let last = history.last().max(visible);

        // If the pending writes cannot be copied, wait until an ordinary snapshot includes them.
        let Some(pending) = history.pending(visible) else {
            drop(history);
            self.wait_until_visible(last)?;
            return Ok(self.begin_visible());
        };
        lock(&self.snapshots).begin(last);
        drop(history);

        let mut snapshot = Layered { view, overlay: Overlay::default() };
        for write in pending {
            // A write from another node may have invalidated this pending transaction, so that the
            // replicas will reject it. Including it would show a state that no serial order
            // produces.
            if self.log.would_reject(&write, &snapshot) {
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

    /// Returns a view, and the sequence number of the last write that it certainly includes.
    fn view(&self) -> (Arc<View>, u64) {
        // In a replicated store, sequence numbers are not log indexes. The number is read before
        // the view, so that it can only be too low. That may cause a needless conflict, but never
        // hides one.
        let visible = self.visible();
        let view = self.engine.view();
        let sequence = if self.log.is_local() { view.index().0 } else { visible };
        (Arc::new(view), sequence)
    }

    /// Does the slow part of validating a transaction that is older than the history, so that
    /// [`append`](Self::append) need not. Returns `false` if that has found a conflict.
    pub(crate) fn validate_if_old(&self, write: &Write) -> Result<bool> {
        let Some(reads) = write.reads.as_ref().filter(|_| !write.is_empty() && self.log.is_local())
        else {
            return Ok(true);
        };
        match self.check_history(reads) {
            Err(Obstacle::OlderThanHistory) => self.read_again(reads),
            _ => Ok(true),
        }
    }

    /// Validates a transaction against the writes that the history has forgotten, by comparing its
    /// snapshot with the current state in the ranges that it has read. If they are equal, the
    /// transaction gets a `Watch`, which checks the writes that are forgotten from now on.
    fn read_again(&self, reads: &Reads) -> Result<bool> {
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
        KeyLock { writer: self, id: self.key_locks.new_id(), reach }
    }

    /// Returns whether the current thread holds a key lock, or is in the wait queue for one.
    pub(crate) fn has_key_lock(&self) -> bool {
        self.key_locks.has_key_lock()
    }
}

/// The writers that must wait for a key lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    ThisProcess,
    /// The claim is announced in the replicated log, which costs round trips.
    AllNodes,
}

/// A thread's request in the wait queue of [`KeyLocks`]. Dropping it releases the lock.
pub(crate) struct KeyLock<'a> {
    writer: &'a Writer,
    id: LockId,
    reach: Reach,
}

impl KeyLock<'_> {
    pub(crate) fn reach(&self) -> Reach {
        self.reach
    }

    /// Waits until the lock is granted with `time_limit`. Calling this again keeps the position in
    /// the queue. Returns the time limit that was granted, which includes time for the network.
    pub(crate) fn acquire(&self, claim: &Claim, time_limit: Duration) -> Result<Duration> {
        // The async queue appends many writes before it sends any. They must not wait for this lock.
        self.writer.log.send_proposals();

        // A lock on all nodes is announced twice. The first announcement gives the claim the same
        // position in the queues of all nodes. The second follows the wait. It restarts the time
        // limit on all nodes, and commits after the writes that were already in flight, so that the
        // snapshot includes those.
        let round_trip = self.announce(claim, time_limit + LOCK_ROUND_TRIPS * ROUND_TRIP_GUESS)?;
        let time_limit = time_limit + LOCK_ROUND_TRIPS * round_trip;
        self.writer.key_locks.acquire(self.id, claim, time_limit);
        self.announce(claim, time_limit)?;

        // Taking `order` waits for any write that passed its check of the claims just before this
        // claim was added. Such a write holds `order` until it is in the history, where the
        // speculative snapshot finds it.
        drop(self.writer.exclusive());
        Ok(time_limit)
    }

    /// Announces a lock on all nodes in the log, and returns the time that this took. For any other
    /// lock, it does nothing and returns zero.
    fn announce(&self, claim: &Claim, time_limit: Duration) -> Result<Duration> {
        if self.reach == Reach::ThisProcess {
            return Ok(Duration::ZERO);
        }

        let began = waiting::now();
        self.writer.finish(self.writer.log.announce(self.id, claim, time_limit)?)?;
        Ok(waiting::since(began))
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        if self.reach == Reach::AllNodes {
            // A time limit of zero releases the lock. If this fails, the lock expires at its time
            // limit.
            let _ = self.writer.log.announce(self.id, &Claim::default(), Duration::ZERO);
        }
        self.writer.key_locks.release(self.id);
    }
}

#[cfg(test)]
mod group_tests;
#[cfg(test)]
mod tests;
