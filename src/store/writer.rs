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
//!    [history](crate::store::mutation::history) keeps.
//! 3. If the history has already forgotten some of those writes, it releases the lock, repeats its
//!    reads on the current state, and starts again at step 1 if the results are the same.
//! 4. It checks that no key that it saw has expired, because expiry changes a key without a write.
//! 5. It appends its batch, and releases the lock. Copying the batch to the journal and inserting
//!    its rows into the memtable need no lock, so writers do that in parallel.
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
//! An optimistic transaction can starve. After a conflict it therefore runs again under a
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

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, SystemTime};

use event_listener::Event;
use strandline_disk::{Disk, canary};
use strandline_engine as engine;
use strandline_engine::{Index, KeyspaceCommand, KeyspaceId, PendingBatch, Read, View, Worked};

use super::cleaning::abandoned::Temporaries;
use super::cleaning::orphans::{self, Orphans};
use super::cleaning::sweep::Sweep;
use super::journal::Journal;
use crate::keys::layout::{Deadline, Layout};
use crate::keys::overlay::{Layered, Overlay};
use crate::store::mutation::command::{Command, Context, Effect, MachineSlot, PendingWrites};
use crate::store::mutation::groups::{self, Groups, Limits, Role};
use crate::store::mutation::history::{History, ReadSet, Snapshots, Watch, WriteSet};
use crate::store::mutation::ingestion_space::IngestionSpace;
use crate::store::mutation::key_locks::{Claim, KeyLocks, LockId, TIME_LIMIT_MIN};
use crate::store::mutation::waiting::{self, PeriodicSync};
use crate::store::mutation::{Action, OnConflict, Reads, Write, command_of, lock};
#[cfg(feature = "replicated")]
use crate::store::replicated_log::{ReplicatedLog, proposer::Ticket};
use crate::{Durability, Error, Leadership, Options, Position, Result};

/// A key lock that is announced to all nodes needs time to be granted, and its holder to commit. It
/// therefore lasts for `time_limit + LOCK_ROUND_TRIPS * round trip`. For example, 100 ms become 108
/// ms at a round trip of 2 ms. The first announcement has no measurement yet, and uses
/// [`ROUND_TRIP_GUESS`].
const LOCK_ROUND_TRIPS: u32 = 4;
const ROUND_TRIP_GUESS: Duration = Duration::from_millis(250);

/// A local command reads the pending writes from a copy. Once that copy has this many bytes, the
/// command waits until they are visible instead.
const PENDING_LEN_MAX: usize = 1 << 20;

/// A larger write commits alone. It would gain little from a group, and delay the other members.
const GROUPED_SIZE_MAX: usize = 4 << 10;

/// Every leader of synced writes goes on to compete for the WAL while it waits for the disk, so few
/// and large groups are best. One leader can append while the other inserts its rows.
const SYNCED_LIMITS: Limits = Limits { permits: 2, group_len_max: 16 };

/// A leader of unsynced writes also fills the journal and makes its writes visible, so more of them
/// can work at once. Their groups are small, because each waits for the inserts of all earlier
/// ones.
const UNSYNCED_LIMITS: Limits = Limits { permits: 4, group_len_max: 4 };

/// The term that a store without replication reports. The first leader in Raft has term 1.
const LOCAL_TERM: u64 = 0;

/// Where writes go.
pub(crate) enum Log {
    Local(Box<Journal>),
    ReadOnly,
    #[cfg(feature = "replicated")]
    Replicated(ReplicatedLog),
}

/// The outcome of [`Writer::append`], to be passed to [`Writer::finish`].
pub(crate) enum Appended {
    /// The write is in the local WAL at this index.
    Local(Index, Arc<Write>),
    /// The write is queued for the Raft group.
    #[cfg(feature = "replicated")]
    Proposed(Ticket),
    /// Nothing had to be appended.
    Unneeded {
        /// The sequence number of the last write on which the result depends. A crash can lose that
        /// write while it is pending, so `finish` waits until it is visible.
        wait_for: Option<u64>,
    },
    /// The transaction is invalid, and nothing was appended.
    Conflict {
        /// The sequence number of the conflicting write, if `finish` is to report the conflict only
        /// once that is visible.
        wait_for: Option<u64>,
    },
    /// The write is already visible and durable.
    Finished(Position),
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
    /// The copy of the pending writes that local commands read. It is kept between commands, so
    /// that each adds only the writes since the previous one.
    pending: Mutex<PendingWrites>,
    orphans: Orphans,
    temporaries: Temporaries,
    space: Arc<IngestionSpace>,
    /// Notified when a local commit may have become durable and visible, and on closing.
    committed: Arc<Event>,
    /// Notified when the store is closed.
    closed: Event,
    /// Whether anyone has ever listened to `committed`. Notifying takes a lock, which a store
    /// without change feeds avoids.
    has_listeners: AtomicBool,
    /// The disk whose clock a crash test uses, to be repeatable.
    clock: Option<Arc<dyn Disk>>,
    sweep: Mutex<Sweep>,
}

impl Writer {
    pub(crate) fn new(
        engine: engine::Engine,
        log: Log,
        disk: &Arc<dyn Disk>,
        options: &Options,
    ) -> Result<Self> {
        let committed = Arc::<Event>::default();
        let start_sync =
            || PeriodicSync::new(engine.log().clone(), options.sync_interval, committed.clone());
        let (key_locks, machine) = match &log {
            #[cfg(feature = "replicated")]
            Log::Replicated(replica) => {
                (Arc::clone(&replica.handler().key_locks), Arc::clone(&replica.handler().machine))
            }
            _ => (Arc::new(KeyLocks::new()), Arc::default()),
        };

        Ok(Self {
            periodic_sync: options.engine.background.then(start_sync).transpose()?,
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
            pending: Mutex::default(),
            orphans: Orphans::default(),
            temporaries: Temporaries::default(),
            committed,
            closed: Event::new(),
            has_listeners: AtomicBool::new(false),
            clock: options.is_simulated.then(|| Arc::clone(disk)),
            sweep: Mutex::new(Sweep::new()),
        })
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

    #[cfg(feature = "replicated")]
    pub(crate) fn replica(&self) -> Option<&ReplicatedLog> {
        match &self.log {
            Log::Replicated(replica) => Some(replica),
            _ => None,
        }
    }

    pub(crate) fn is_replicated(&self) -> bool {
        !matches!(self.log, Log::Local(_) | Log::ReadOnly)
    }

    /// Returns whether this process decides the order of writes.
    pub(crate) fn is_leader(&self) -> bool {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.host().leadership().is_ok_and(|now| now.is_leader);
        }
        true
    }

    pub(crate) fn leadership(&self) -> Result<Leadership> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.host().leadership();
        }
        Ok(Leadership { is_leader: self.is_local(), leader: None, term: LOCAL_TERM })
    }

    /// Returns a future that completes when the [leadership](Self::leadership) may have changed
    /// since this call, or the store is closed.
    pub(crate) fn listen_to_leadership(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.host().role_change();
        }

        // The leadership of a local or read-only store never changes, so only closing matters. But
        // a read-only store replaces its writer when it catches up, and then notifies only
        // `committed`.
        if self.is_local() { Box::pin(self.closed.listen()) } else { self.listen() }
    }

    /// Returns the time by which keys expire, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.machine.time_floor().lift(self.wall_ms())
    }

    /// Returns whether [`now_ms`](Self::now_ms) can be relied on. A replica that has just started
    /// has only its own clock, which may be wrong.
    pub(crate) fn knows_time(&self) -> bool {
        #[cfg(feature = "replicated")]
        if let Some(host) = self.replica().and_then(|replica| replica.host().real()) {
            return host.group().knows_time();
        }
        true
    }

    /// Implements [`Db::reset_time`](crate::Db::reset_time).
    pub(crate) fn reset_time(&self) -> Result<()> {
        self.machine.check_outside_command()?;
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.reset_time();
        }

        // A command holds this lock from reading the time until it has raised the floor.
        let _order = self.exclusive();
        self.machine.time_floor().clear();
        Ok(())
    }

    /// Returns the wall clock, or on a replica the group's time, in milliseconds since the Unix
    /// epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        if let Some(disk) = &self.clock {
            return disk.now().as_millis() as u64;
        }
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.host().now_ms();
        }
        SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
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

    pub(crate) fn check_writable(&self) -> Result<()> {
        if matches!(self.log, Log::ReadOnly) { Err(Error::ReadOnly) } else { Ok(()) }
    }

    pub(crate) fn check_keyspace(&self, keyspace: KeyspaceId) -> Result<()> {
        if keyspace == KeyspaceId::DEFAULT || self.engine.has_keyspace(keyspace) {
            return Ok(());
        }
        let name = self.engine.keyspace_name(keyspace).unwrap_or_default();
        Err(Error::KeyspaceDropped { name: Layout::decode(&name).name().into() })
    }

    fn check_keyspaces_of(&self, batch: &engine::Batch) -> Result<()> {
        batch.ops().try_for_each(|op| self.check_keyspace(op.keyspace))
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
        self.check_writable()?;
        if let Action::Command(command) = &write.action {
            return self.append_command(&write, command);
        }

        // A write must not change keys that another transaction has claimed. The exception is one
        // that a transaction's closure makes outside of its transaction: the owner of the claim may
        // be waiting for this thread to release its key lock.
        let on_conflict = write.reads.as_ref().map_or(OnConflict::Wait, |reads| reads.on_conflict);
        let respects_claims = on_conflict == OnConflict::FailAtOnce || !self.has_key_lock();

        let mut key_lock = None;
        loop {
            if let Some(appended) = self.try_append(&write, respects_claims, first.take())? {
                return Ok(appended);
            }

            // The write is blocked by a claim. `transact` acquires a key lock itself before its
            // next attempt, and background jobs try again later.
            if on_conflict == OnConflict::FailAtOnce {
                return Ok(Appended::Conflict { wait_for: None });
            }

            // Any other write acquires a lock on the keys that it writes, and tries again.
            self.send_proposals();
            let mut claim = Claim::default();
            claim.extend(&ReadSet::default(), &WriteSet::of(&write).to_set());
            key_lock
                .get_or_insert_with(|| self.key_lock(Reach::ThisProcess))
                .acquire(&claim, TIME_LIMIT_MIN)?;
        }
    }

    /// Proposes the writes that are queued for the Raft group. Call this before waiting for a key
    /// lock: the async queue appends many writes before it waits for any, and the earlier ones must
    /// not be delayed.
    fn send_proposals(&self) {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            replica.proposer().send();
        }
    }

    /// Validates and appends a write. Returns `None` if it `respects_claims` and would change a
    /// key that another transaction has claimed to read.
    fn try_append(
        &self,
        write: &Arc<Write>,
        respects_claims: bool,
        first: Option<(Permit<'_>, WriteSet)>,
    ) -> Result<Option<Appended>> {
        let (permit, write_set) = first.unzip();
        let write_set = write_set.unwrap_or_else(|| WriteSet::of(write));
        let credits = orphans::credits_of(write);
        let order = self.lock_order(write.reads.is_none() && !is_catalogue(write));

        if let Some(reads) = &write.reads
            && let Some(other) = self.conflict(reads)
        {
            let wait_for = (reads.on_conflict == OnConflict::Wait).then_some(other);
            return Ok(Some(Appended::Conflict { wait_for }));
        }
        if let Some(reads) = &write.reads
            && self.must_read_again(reads)
        {
            // The history has forgotten writes that this transaction must be checked against.
            // Repeating its reads can take long, so other writes must go on meanwhile.
            drop((order, permit));
            if !self.read_again(reads)? {
                // The change was found in a view, so it is visible already.
                return Ok(Some(Appended::Conflict { wait_for: None }));
            }

            // Writes may have arrived while the lock was released, so validation starts again.
            assert!(reads.watch.get().is_some(), "a transaction repeats its reads only once");
            return self.try_append(write, respects_claims, None);
        }

        // The history lacks the writes of other nodes. If this replica has already applied one that
        // conflicts, proposing the transaction would only waste a round trip.
        #[cfg(feature = "replicated")]
        if let (Some(replica), Some(reads)) = (self.replica(), &write.reads)
            && replica.is_outdated(&reads.proof)?
        {
            return Ok(Some(Appended::Conflict { wait_for: None }));
        }

        // A key that the transaction read has expired. No write is the cause, so it may retry at
        // once.
        if self.has_expired(write) {
            return Ok(Some(Appended::Conflict { wait_for: None }));
        }
        if respects_claims && self.key_locks.blocks(&write_set) {
            return Ok(None);
        }
        self.append_in_order(write, write_set, credits, order).map(Some)
    }

    /// Appends a write whose reads are valid. `order` is the caller's guard of the `order` lock.
    /// `credits` are for the removal of index rows that the write leaves behind; see `orphans`.
    fn append_in_order(
        &self,
        write: &Arc<Write>,
        write_set: WriteSet,
        credits: BTreeMap<KeyspaceId, usize>,
        order: impl Sized,
    ) -> Result<Appended> {
        assert!(!matches!(self.log, Log::ReadOnly), "a read-only store appends no write");

        // The engine ignores writes to a dropped keyspace, so they must be refused here. A drop
        // holds `order` exclusively, so none can come between this check and the append.
        match &write.action {
            Action::Batch(batch) => self.check_keyspaces_of(batch)?,
            Action::DropKeyspace(keyspace) => {
                assert_ne!(*keyspace, KeyspaceId::DEFAULT, "the default keyspace is never dropped");
                self.check_keyspace(*keyspace)?;
            }
            // A racing creation must not appear twice in the change feed.
            Action::CreateKeyspace(name) if self.engine.keyspace(name).is_some() => {
                return Ok(Appended::Unneeded { wait_for: None });
            }
            Action::Entry(entry) => self.check_command(&command_of(entry))?,
            _ => {}
        }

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

        let appended = self.append_to_log(write, record)?;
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
                for id in ingest.keyspaces() {
                    self.check_keyspace(id)?;
                }
                Ok(())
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

    /// Appends a write other than a local batch, and calls `record` with its sequence number. The
    /// caller holds `order`.
    fn append_to_log(&self, write: &Arc<Write>, record: impl FnOnce(u64)) -> Result<Appended> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.propose(Arc::clone(write), record).map(Appended::Proposed);
        }

        // The journal holds only batches, so any other entry needs a sync to survive a killed
        // process.
        assert!(write.durability == Durability::Disk, "a change of keyspaces is synced");
        assert!(!write.is_appended.load(Ordering::Acquire), "a write is appended once");

        let entry = match &write.action {
            Action::CreateKeyspace(name) => engine::keyspace_create_entry(name)?,
            Action::DropKeyspace(keyspace) => engine::keyspace_drop_entry(*keyspace),
            Action::Entry(entry) => entry.clone(),
            _ => unreachable!("a local store has only batches and changes of the catalogue"),
        };
        let index = self.engine.append_then(&[&entry], Durability::Disk, |index| {
            // Recovery may find the entry even if this call fails, so from now on an ingestion must
            // keep its tables.
            write.is_appended.store(true, Ordering::Release);
            record(index.0);
        })?;
        Ok(Appended::Local(index, Arc::clone(write)))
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
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.propose(write, |_| ()).map(Appended::Proposed);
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
                return Ok(Position(self.engine.applied().0));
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
        self.notify_listeners();
        waited?;

        // Without background threads, the writing thread flushes and compacts. A failure of that
        // does not affect this write.
        while self.periodic_sync.is_none() && matches!(self.engine.work(), Ok(Worked::Done)) {}
        Ok(Position(index.0))
    }

    /// Returns the sequence number up to which no write is pending.
    fn visible(&self) -> u64 {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.proposer().settled();
        }
        self.engine.applied().0
    }

    fn wait_until_visible(&self, sequence: u64) -> Result<()> {
        if self.visible() >= sequence {
            return Ok(());
        }
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            replica.proposer().wait_until_settled(sequence);
            return Ok(());
        }
        Ok(self.engine.wait_until_applied(Index(sequence))?)
    }

    /// Waits until the engine has every write that was acknowledged, on any node, before the call.
    pub(crate) fn catch_up(&self) -> Result<()> {
        self.machine.check_outside_command()?;
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.catch_up(Duration::ZERO);
        }
        Ok(())
    }

    /// Waits until all earlier writes are durable.
    pub(crate) fn sync(&self) -> Result<()> {
        if matches!(self.log, Log::Local(_)) {
            self.engine.log().sync()?;
            self.notify_listeners();
        }
        Ok(())
    }

    pub(crate) fn close(&self) -> Result<()> {
        // Closing the engine unlocks the directory, after which another process may be recovering
        // from the journal. Its files are therefore removed first.
        self.close_journal();
        let closed = match &self.log {
            #[cfg(feature = "replicated")]
            Log::Replicated(replica) => replica.close(),
            _ => self.engine.close().map_err(Error::from),
        };
        self.notify_listeners();
        self.closed.notify(usize::MAX);
        closed
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(self.log, Log::Local(_))
    }

    fn close_journal(&self) {
        if let Log::Local(journal) = &self.log {
            journal.close(&self.engine);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close_journal();
    }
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
                let credits = orphans::credits_of(write);
                members.push(Member { position, write, batch, write_set, credits });
            }
        }

        // As for a single write, the lock is held from the checks until the history has the writes.
        let is_plain = members.iter().all(|member| member.write.reads.is_none());
        let order = self.lock_order(is_plain);
        if !is_plain {
            let history = lock(&self.history);
            members.retain(|member| {
                let Some(reads) = &member.write.reads else { return true };
                reads.conflict_in(&history).is_none() && !reads.is_older_than(&history)
            });
        }
        members.retain(|member| {
            !self.has_expired(member.write)
                && !self.key_locks.blocks(&member.write_set)
                && self.check_keyspaces_of(member.batch).is_ok()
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
    pub(crate) fn machine(&self) -> &MachineSlot {
        &self.machine
    }

    fn append_command(&self, write: &Arc<Write>, command: &Command) -> Result<Appended> {
        // A command never conflicts, so a stream of commands could starve a transaction on the same
        // keys. Once a command has hit a claim, later commands wait until its key lock is released.
        if let Some(claim) = self.key_locks.claim_of_command() {
            self.send_proposals();
            self.key_lock(Reach::ThisProcess).acquire(&claim, TIME_LIMIT_MIN)?;
        }
        if self.is_replicated() {
            return self.append_to_log(write, |_| ());
        }

        // The lock is held until the batch is appended, so nothing that the command reads can
        // change before its writes.
        let order = self.exclusive();
        let (state, last) = self.state_after_all_writes()?;
        let now_ms = self.now_ms();

        // The clock of a crash test never runs backwards, and a floor would rise in real time.
        if self.clock.is_none() {
            self.machine.time_floor().raise(now_ms);
        }

        let sender_version = command.version();
        let context = Context { state, now_ms, term: LOCAL_TERM, sender_version, progress: None };
        let (write, reply) =
            match self.machine.run(command.bytes(), context).ok_or(Error::Closed)?.result {
                Ok(Effect { write, reply }) => (Some(write), Ok(reply)),
                Err(failure) => (None, Err(failure)),
            };
        command.answer(reply);

        // The command has written nothing. Its reply or error may still stem from a pending write,
        // which a crash can lose, so it must not be returned before that write is visible.
        let Some(write) = write.filter(|write| !write.is_empty()).map(Arc::new) else {
            return Ok(Appended::Unneeded { wait_for: Some(last) });
        };

        command.note_written(write.size());
        let write_set = WriteSet::of(&write);

        // If the command has changed a claimed key, later commands wait for that claim.
        self.key_locks.contest(&write_set);
        self.append_in_order(&write, write_set, orphans::credits_of(&write), order)
    }

    /// Returns the state after all writes in a local log, including the pending ones, and the index
    /// of the last write. The caller holds `order` exclusively.
    fn state_after_all_writes(&self) -> Result<(Layered, u64)> {
        let mut pending = lock(&self.pending);
        let (mut view, visible) = self.view();
        pending.forget_through(visible);

        let history = lock(&self.history);
        let last = history.last().max(visible);
        let missing = history.pending(visible.max(pending.last()));
        drop(history);

        match missing {
            Some(writes) if pending.len() < PENDING_LEN_MAX => {
                for batch in writes.iter().filter_map(|write| write.batch()) {
                    pending.push(last, batch.encoded());
                }
            }
            // The pending writes are too large to copy, or are not all batches.
            _ => {
                self.wait_until_visible(last)?;
                pending.forget_through(last);
                (view, _) = self.view();
            }
        }
        Ok((pending.on_top_of(&view), last))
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
            #[cfg(feature = "replicated")]
            if self.replica().is_some_and(|replica| !replica.is_valid(&write, &snapshot)) {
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
        let sequence = if matches!(self.log, Log::Local(_)) { view.index().0 } else { visible };
        (Arc::new(view), sequence)
    }

    /// Returns a write that is known to have changed what a transaction has read.
    fn conflict(&self, reads: &Reads) -> Option<u64> {
        reads.conflict_in(&lock(&self.history))
    }

    /// Returns whether the history has forgotten writes that a transaction has not been checked
    /// against yet. A replicated store never needs this, because its replicas compare the reads by
    /// value.
    fn must_read_again(&self, reads: &Reads) -> bool {
        self.is_local() && reads.is_older_than(&lock(&self.history))
    }

    /// Does the slow part of validating a transaction that is older than the history, so that
    /// [`append`](Self::append) need not. Returns `false` if that has found a conflict.
    pub(crate) fn validate_if_old(&self, write: &Write) -> Result<bool> {
        let Some(reads) = &write.reads else { return Ok(true) };
        if write.is_empty() || !self.must_read_again(reads) || self.conflict(reads).is_some() {
            return Ok(true);
        }
        self.read_again(reads)
    }

    /// Validates a transaction against the writes that the history has forgotten, by comparing its
    /// snapshot with the current state in the ranges that it has read. If they are equal, the
    /// transaction gets a `Watch`, which checks the writes that are forgotten from now on.
    fn read_again(&self, reads: &Reads) -> Result<bool> {
        // The watch begins first, so that each write is either in the view or seen by the watch.
        let watch = Arc::new(Watch::new(reads.sequence, reads.set.clone()));
        let missed = lock(&self.history).watch(&watch);
        self.wait_until_visible(missed)?;
        let view = self.engine.view();

        let old = &reads.snapshot;
        let is_dropped = |id| old.view.has_keyspace(id) && !view.has_keyspace(id);
        let is_valid = !reads.set.ranges().iter().any(|(id, _)| is_dropped(*id))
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

/// The change feed.
impl Writer {
    /// Returns the last index that is committed and applied, and whose entry in this node's WAL can
    /// no longer be replaced.
    pub(crate) fn committed(&self) -> Result<Index> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.host().committed();
        }
        self.engine.check_running()?;
        Ok(self.engine.applied())
    }

    /// Returns a future that completes when there may be a new commit, or the store is closed.
    /// Create it before looking for commits, so that none is missed.
    pub(crate) fn listen(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            return replica.host().progress();
        }
        self.has_listeners.store(true, Ordering::SeqCst);
        Box::pin(self.committed.listen())
    }

    pub(crate) fn notify_listeners(&self) {
        // Pairs with the fence in `Event::listen`: the listener sees the commit, or is seen here.
        fence(Ordering::SeqCst);
        if self.has_listeners.load(Ordering::Relaxed) {
            self.committed.notify(usize::MAX);
        }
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
    #[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
    fn announce(&self, claim: &Claim, time_limit: Duration) -> Result<Duration> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.writer.replica().filter(|_| self.reach == Reach::AllNodes) {
            let began = waiting::now();
            replica.announce(self.id, claim, time_limit)?.wait()?;
            return Ok(waiting::since(began));
        }
        Ok(Duration::ZERO)
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.writer.replica()
            && self.reach == Reach::AllNodes
        {
            // A time limit of zero releases the lock. If this fails, the lock expires at its time
            // limit.
            let _ = replica.announce(self.id, &Claim::default(), Duration::ZERO);
        }
        self.writer.key_locks.release(self.id);
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::keys::range::Bounds;
    use crate::store::journal::PageCache;

    fn open() -> Writer {
        let mut options = Options::default();
        options.engine.background = false;
        let disk: Arc<dyn Disk> = SimulatedDisk::new(1);
        let dir = "/db".as_ref();
        let engine =
            engine::Engine::open_on_disk(disk.clone(), dir, options.engine.clone()).unwrap();
        let journal =
            Journal::recover(disk.clone(), dir, &engine, PageCache::UNKNOWN, true).unwrap();
        Writer::new(engine, Log::Local(journal.into()), &disk, &options).unwrap()
    }

    fn reads(set: ReadSet, (snapshot, sequence): (Layered, u64)) -> Reads {
        Reads {
            set,
            snapshot,
            sequence,
            is_speculative: false,
            on_conflict: OnConflict::Wait,
            deadline: Deadline::NEVER,
            watch: std::sync::OnceLock::new(),
            #[cfg(feature = "replicated")]
            proof: Vec::new(),
        }
    }

    /// Appends a transaction that has read `key` in `snapshot`, and makes its value longer.
    fn extend(writer: &Writer, (snapshot, sequence): (Layered, u64), key: &[u8]) -> Appended {
        let len = snapshot.get(KeyspaceId::DEFAULT, key).unwrap().map_or(0, |value| value.len());
        let mut batch = engine::Batch::new();
        batch.put(KeyspaceId::DEFAULT, key, &vec![0; len + 1]).unwrap();
        let set = ReadSet::new([(KeyspaceId::DEFAULT, Bounds::of_key(key))].into_iter());
        let write = Write {
            reads: Some(reads(set, (snapshot, sequence))),
            ..Write::durable(Action::Batch(batch))
        };
        writer.append(Arc::new(write)).unwrap()
    }

    #[test]
    fn pending_transactions_are_validated_against_each_other_and_share_one_fsync() {
        let writer = open();
        let [first, _, _, last] =
            [b"a", b"b", b"c", b"a"].map(|key| extend(&writer, writer.begin().unwrap(), key));
        assert_eq!(writer.engine.durable(), Index(0));
        writer.finish(first).unwrap();
        assert_eq!(writer.engine.durable(), Index(3));
        assert!(matches!(writer.finish(last), Err(Error::Conflict)));
    }

    #[test]
    fn speculative_transactions_on_one_key_share_one_fsync() {
        let writer = open();
        let [first, ..] =
            [(); 10].map(|()| extend(&writer, writer.begin_speculative().unwrap(), b"key"));
        assert_eq!(writer.engine.durable(), Index(0));
        writer.finish(first).unwrap();
        assert_eq!(writer.engine.get(KeyspaceId::DEFAULT, b"key").unwrap().unwrap().len(), 10);
    }

    #[test]
    fn a_result_that_depends_on_a_pending_write_waits_for_its_fsync() {
        let writer = open();
        let _pending = extend(&writer, writer.begin().unwrap(), b"key");
        let reads = reads(ReadSet::default(), writer.begin_speculative().unwrap());
        let reads = Reads { is_speculative: true, on_conflict: OnConflict::FailAtOnce, ..reads };
        let empty = Write::durable(Action::Batch(engine::Batch::new()));
        let appended = writer.append(Arc::new(Write { reads: Some(reads), ..empty })).unwrap();
        writer.finish(appended).unwrap();
        assert_eq!(writer.engine.durable(), Index(1));
    }

    #[test]
    fn an_old_transaction_is_validated_before_it_is_appended() {
        let writer = open();
        let [kept, changed] = [b"a", b"b"].map(|key| {
            let mut batch = engine::Batch::new();
            batch.delete(KeyspaceId::DEFAULT, b"result").unwrap();
            let set = ReadSet::new([(KeyspaceId::DEFAULT, Bounds::of_key(key))].into_iter());
            let reads = Some(reads(set, writer.begin().unwrap()));
            Arc::new(Write { reads, ..Write::durable(Action::Batch(batch)) })
        });

        // These keys exceed the 8 MiB of the history, so it forgets the write to `b`.
        let mut batch = engine::Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"b", b"").unwrap();
        while batch.encoded().len() <= 8 << 20 {
            batch.delete(KeyspaceId::DEFAULT, &vec![0; engine::KEY_LEN_MAX]).unwrap();
        }
        let appended = writer.append(Arc::new(Write::durable(Action::Batch(batch))));
        writer.finish(appended.unwrap()).unwrap();

        assert!(!writer.validate_if_old(&changed).unwrap());
        assert!(writer.validate_if_old(&kept).unwrap());
        assert!(!writer.must_read_again(kept.reads.as_ref().unwrap()));
        writer.finish(writer.append(kept).unwrap()).unwrap();
    }
}

#[cfg(test)]
mod group_tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Fault;

    use super::*;
    use crate::keys::range::Bounds;
    use crate::testing::TestDisk;
    use crate::{Db, Keyspace};

    type Commit<'a> = Box<dyn FnOnce() -> Result<Position> + Send + 'a>;

    fn open(disk: &Arc<SimulatedDisk>, durability: Durability) -> Db {
        TestDisk::new(disk.clone()).open_with("/db", &Db::options().durability(durability)).unwrap()
    }

    fn put(db: &Db, keyspace: &Keyspace, key: &str) -> Commit<'static> {
        let mut batch = db.batch();
        batch.put(keyspace, key, "").unwrap();
        Box::new(|| batch.commit())
    }

    /// Begins a transaction that reads one key and writes another.
    fn transaction(db: &Db, read: &str, written: &str) -> Commit<'static> {
        let mut tx = db.transaction();
        tx.get(db, read).and_then(|_| tx.put(db, written, "")).unwrap();
        Box::new(|| tx.commit())
    }

    fn keys(db: &Db) -> Vec<String> {
        db.iter().map(|pair| String::from_utf8(pair.unwrap().0).unwrap()).collect()
    }

    /// Takes all permits but `left`.
    fn take_permits(writer: &Writer, durability: Durability, left: usize) -> impl Sized {
        let limits = if durability == Durability::Disk { SYNCED_LIMITS } else { UNSYNCED_LIMITS };
        (left..limits.permits)
            .map(|_| writer.groups(durability).join(WriteSet::of_ops([])))
            .collect::<Vec<_>>()
    }

    /// Makes the commits wait in one group, in this order, and calls `meanwhile` before they go on.
    /// A commit that panics counts as `Forked`, which none of them can return.
    fn in_one_group<const N: usize>(
        db: &Db,
        commits: [Commit<'_>; N],
        meanwhile: impl FnOnce(),
    ) -> [Result<Position>; N] {
        let writer = db.store().writer().unwrap();
        let groups = writer.groups(db.store().durability());
        std::thread::scope(|scope| {
            let permits = take_permits(&writer, db.store().durability(), 0);
            let threads = commits.map(|commit| {
                let before = groups.len();
                let thread = scope.spawn(commit);
                while groups.len() == before {
                    assert!(!thread.is_finished(), "the write joins the group");
                    std::thread::yield_now();
                }
                thread
            });

            meanwhile();
            drop(permits);
            threads.map(|thread| thread.join().unwrap_or(Err(Error::Forked)))
        })
    }

    #[test]
    fn each_write_of_a_group_is_a_commit_of_its_own_and_survives_a_crash() {
        for durability in [Durability::Disk, Durability::Memory] {
            let disk = SimulatedDisk::new(1);
            let db = open(&disk, durability);
            let commits = [put(&db, &db, "a"), transaction(&db, "x", "b"), put(&db, &db, "c")];
            let positions = in_one_group(&db, commits, || ()).map(Result::unwrap);
            assert_eq!(positions, [1, 2, 3].map(Position));
            assert_eq!(keys(&db), ["a", "b", "c"]);

            if durability == Durability::Disk {
                disk.power_cut()
            } else {
                disk.kill()
            }
            drop(db);
            let db = open(&disk, durability);
            assert_eq!(keys(&db), ["a", "b", "c"]);

            let mut feed = db.changes(Position(0)).unwrap();
            for position in positions {
                let commit = feed.try_next().unwrap().unwrap();
                assert_eq!((commit.position, commit.changes.len()), (position, 1));
            }
        }
    }

    #[test]
    fn a_transaction_conflicts_with_an_earlier_write_of_its_group_but_not_with_a_later_one() {
        let db = open(&SimulatedDisk::new(1), Durability::Disk);
        let commits = [("a", "b"), ("b", "a"), ("a", "c"), ("d", "a")]
            .map(|(read, written)| transaction(&db, read, written));

        // The third is valid, because the second is not committed.
        let outcomes = in_one_group(&db, commits, || ());
        assert!(matches!(outcomes, [Ok(_), Err(Error::Conflict), Ok(_), Ok(_)]), "{outcomes:?}");
    }

    #[test]
    fn each_write_of_a_group_gets_its_own_error() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk, Durability::Disk);
        let dropped = db.keyspace("dropped").unwrap();
        let expiring: Keyspace = db.expiring_keyspace("expiring").unwrap();
        expiring.put_with_ttl("key", "", Duration::from_secs(60)).unwrap();

        // These keys exceed the 8 MiB of the history, so it forgets the write to `forgotten`.
        let old = transaction(&db, "forgotten", "old");
        let mut batch = db.batch();
        batch.put(&db, "forgotten", "").unwrap();
        for _ in 0..=128 {
            batch.delete(&db, vec![0; engine::KEY_LEN_MAX]).unwrap();
        }
        batch.commit().unwrap();

        let outdated = transaction(&db, "changed", "outdated");
        db.put("changed", "").unwrap();
        let mut late = db.transaction();
        late.get(&expiring, "key").and_then(|_| late.put(&db, "late", "")).unwrap();

        let late = Box::new(|| late.commit());
        let commits = [put(&db, &dropped, "key"), old, outdated, late, put(&db, &db, "valid")];
        let [refused, conflicts @ .., valid] = in_one_group(&db, commits, || {
            db.drop_keyspace(&dropped).unwrap();
            disk.advance_clock(Duration::from_secs(61));
        });
        assert!(matches!(refused, Err(Error::KeyspaceDropped { .. })), "{refused:?}");
        assert!(conflicts.iter().all(|outcome| matches!(outcome, Err(Error::Conflict))));
        valid.unwrap();
        assert_eq!(keys(&db), ["changed", "forgotten", "valid"]);
    }

    #[test]
    fn a_full_disk_refuses_the_puts_of_a_group_but_takes_its_deletions() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk, Durability::Disk);
        db.put("old", "").unwrap();

        let mut deletion = db.batch();
        deletion.delete(&db, "old").unwrap();
        let outcomes =
            in_one_group(&db, [put(&db, &db, "a"), Box::new(|| deletion.commit())], || {
                disk.set_capacity(Some(disk.used()));
                db.store().engine().unwrap().reserve().unwrap().measure();
            });
        assert!(matches!(outcomes, [Err(Error::DiskFull(_)), Ok(_)]), "{outcomes:?}");
        assert!(keys(&db).is_empty());
    }

    #[test]
    fn a_group_that_the_journal_refuses_is_synced() {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk, Durability::Memory);
        db.put("a", "").unwrap();

        let fail = || disk.fail_at(disk.operations() + 1, Fault::ShortWrite);
        let outcomes = in_one_group(&db, ["b", "c"].map(|key| put(&db, &db, key)), fail);
        assert!(outcomes.iter().all(Result::is_ok));
        disk.power_cut();
        drop(db);
        assert_eq!(keys(&open(&disk, Durability::Memory)), ["a", "b", "c"]);
    }

    #[test]
    fn no_write_of_a_group_succeeds_if_the_disk_fails_or_the_store_is_closed() {
        for durability in [Durability::Disk, Durability::Memory] {
            let disk = SimulatedDisk::new(1);
            let db = open(&disk, durability);
            let fail = || disk.fail_at(disk.operations() + 1, Fault::Kill);
            let outcomes = in_one_group(&db, ["a", "b"].map(|key| put(&db, &db, key)), fail);
            assert!(outcomes.iter().all(Result::is_err), "{outcomes:?}");

            let db = open(&SimulatedDisk::new(1), durability);
            let close = || db.clone().close().unwrap();
            let outcomes = in_one_group(&db, ["a", "b"].map(|key| put(&db, &db, key)), close);
            assert!(matches!(outcomes, [Err(Error::Closed), Err(Error::Closed)]), "{outcomes:?}");
        }
    }

    #[test]
    fn the_members_of_a_leader_that_panics_learn_that_their_outcome_is_unknown() {
        let db = open(&SimulatedDisk::new(1), Durability::Disk);
        let writer = db.store().writer().unwrap();

        // The leader panics on this write, because it is not a batch.
        let fatal = Box::new(|| {
            let write = Arc::new(Write::durable(Action::CreateKeyspace("name".into())));
            drop(writer.groups(Durability::Disk).join(WriteSet::of(&write)));
            Ok(Position(0))
        });
        let outcomes = in_one_group(&db, [put(&db, &db, "a"), put(&db, &db, "b"), fatal], || ());
        assert!(matches!(outcomes, [Err(Error::Forked), Err(Error::Unknown), _]), "{outcomes:?}");

        assert_eq!(writer.groups(Durability::Disk).len(), 0);
        db.put("later", "").unwrap();
    }

    #[test]
    fn writes_that_wait_for_a_key_lock_delay_no_other_write() {
        let db = open(&SimulatedDisk::new(1), Durability::Disk);
        let writer = db.store().writer().unwrap();
        let reads = ReadSet::new([(KeyspaceId::DEFAULT, Bounds::of_key(b"claimed"))].into_iter());
        let key_lock = writer.key_lock(Reach::ThisProcess);
        key_lock.acquire(&Claim { reads, ..Claim::default() }, Duration::from_secs(3600)).unwrap();

        // The last commit releases the key lock, so the first can only follow it.
        let free = put(&db, &db, "free");
        let last = Box::new(move || free().inspect(|_| drop(key_lock)));
        let positions = in_one_group(&db, [put(&db, &db, "claimed"), last], || ());
        assert_eq!(positions.map(Result::unwrap), [2, 1].map(Position));
    }

    #[test]
    fn many_threads_lose_no_update_and_get_distinct_positions() {
        const THREADS: usize = 24;
        const ROUNDS: usize = 20;
        let db = Db::temporary().unwrap();
        let writer = db.store().writer().unwrap();
        let levels = [Durability::Disk, Durability::Memory];

        // With one permit left, groups form on two cores too.
        let _permits = levels.map(|level| take_permits(&writer, level, 1));
        let increment = |key: u8, durability| loop {
            let mut tx = db.transaction();
            tx.set_durability(durability);
            let len = tx.get(&db, [key]).unwrap().map_or(0, |value| value.len());
            tx.put(&db, [key], vec![0; len + 1]).unwrap();
            match tx.commit() {
                Err(Error::Conflict) => {}
                outcome => return outcome.unwrap(),
            }
        };
        let run = |thread: usize| {
            let step = |round| increment(((thread + round) % 10) as u8, levels[thread % 2]);
            (0..ROUNDS).map(step).collect::<Vec<_>>()
        };

        let mut positions = std::thread::scope(|scope| {
            let threads: [_; THREADS] = std::array::from_fn(|n| scope.spawn(move || run(n)));
            threads.map(|thread| thread.join().unwrap()).concat()
        });
        positions.sort_unstable();
        assert!(positions.into_iter().eq((1..=THREADS * ROUNDS).map(|n| Position(n as u64))));
        assert_eq!(db.iter().map(|pair| pair.unwrap().1.len()).sum::<usize>(), THREADS * ROUNDS);
    }

    /// A canary affects its whole process, so this test runs in a process of its own.
    #[test]
    #[cfg(debug_assertions)]
    fn the_canaries_of_groups_are_caught() {
        const IS_CHILD: &str = "STRANDLINE_TEST_CANARIES";
        if std::env::var_os(IS_CHILD).is_none() {
            let mut child = std::process::Command::new(std::env::current_exe().unwrap());
            let output = child.arg("the_canaries_of_groups").env(IS_CHILD, "1").output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
            return;
        }

        let canaries: [(&str, fn()); 2] = [
            (
                "library/group-acknowledged-without-waiting",
                each_write_of_a_group_is_a_commit_of_its_own_and_survives_a_crash,
            ),
            (
                "library/conflict-in-group-ignored",
                a_transaction_conflicts_with_an_earlier_write_of_its_group_but_not_with_a_later_one,
            ),
        ];
        for (canary, test) in canaries {
            canary::switch_on(canary);
            assert!(std::panic::catch_unwind(test).is_err(), "{canary} is not caught");
        }
    }
}
