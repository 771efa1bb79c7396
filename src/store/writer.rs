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
//! # Turns
//!
//! An optimistic transaction can starve. After a conflict it therefore runs again in a [`Turn`],
//! which is a lock on some keys that is granted in order of arrival and has a time limit:
//!
//! - The transaction *claims* the keys that its earlier attempts have read and written. Any write
//!   to a key that it read must wait, so the transaction finishes however slow it is. Writes to
//!   other keys do not wait.
//! - Its snapshot is *speculative*, which means that it includes the pending writes. The turn can
//!   therefore end as soon as the transaction is appended, and a series of transactions on one key
//!   shares an fsync. Each is acknowledged after those that it has read, since they precede it in
//!   the log.
//!
//! Validation is the same with and without a turn, so turns affect only progress, and never safety.
//!
//! # Commands
//!
//! A *command* is a call of the program's `Machine`. A local store runs it on top of the pending
//! writes while it holds `order` exclusively, and appends its batch. It therefore needs no
//! validation. A replicated store proposes the command, and the leader runs it.
//!
//! Lock order: `order`, the log's lock, `history`, the wait queue in `turns`.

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
use crate::store::mutation::history::{Footprint, History, ReadSet, Watch};
use crate::store::mutation::ingestion_space::IngestionSpace;
use crate::store::mutation::turns::{Claim, PlaceId, TURN_MIN, Turns};
use crate::store::mutation::waiting::{self, PeriodicSync};
use crate::store::mutation::{Action, OnConflict, Reads, Write, command_of, lock};
#[cfg(feature = "replicated")]
use crate::store::replicated_log::{ReplicatedLog, proposer::Ticket};
use crate::{Durability, Error, Leadership, Options, Position, Result};

/// A turn that is announced to all nodes needs time to begin and to commit, so it is granted
/// `length + TURN_ROUND_TRIPS * round trip`. For example, 100 ms become 108 ms at a round trip of 2
/// ms. The first announcement has no measurement yet, and uses [`ROUND_TRIP_GUESS`].
const TURN_ROUND_TRIPS: u32 = 4;
const ROUND_TRIP_GUESS: Duration = Duration::from_millis(250);

/// A local command reads the pending writes from a copy. Once that copy has this many bytes, the
/// command waits until they are visible instead.
const PENDING_LEN_MAX: usize = 1 << 20;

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

/// The only path by which the library writes.
pub(crate) struct Writer {
    /// `None` if the store runs without background threads.
    periodic_sync: Option<PeriodicSync>,
    log: Log,
    engine: engine::Engine,
    /// Plain writes hold it shared. Transactions, commands and changes of keyspaces hold it
    /// exclusively, from their checks until they have their place in the log.
    order: RwLock<()>,
    history: Mutex<History>,
    turns: Arc<Turns>,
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
        let (turns, machine) = match &log {
            #[cfg(feature = "replicated")]
            Log::Replicated(replica) => {
                (Arc::clone(&replica.handler().turns), Arc::clone(&replica.handler().machine))
            }
            _ => (Arc::new(Turns::new()), Arc::default()),
        };

        Ok(Self {
            periodic_sync: options.engine.background.then(start_sync).transpose()?,
            log,
            space: Arc::new(IngestionSpace::new(engine.clone())),
            engine,
            order: RwLock::default(),
            history: Mutex::default(),
            turns,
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

    /// Returns the leader's wall clock, in milliseconds since the Unix epoch.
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

    /// Validates a write and appends it, without waiting for the disk.
    pub(crate) fn append(&self, write: Arc<Write>) -> Result<Appended> {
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
        // be waiting for this thread's turn to end.
        let on_conflict = write.reads.as_ref().map_or(OnConflict::Wait, |reads| reads.on_conflict);
        let respects_claims = on_conflict == OnConflict::FailAtOnce || !self.has_turn();

        let mut turn = None;
        loop {
            if let Some(appended) = self.try_append(&write, respects_claims)? {
                return Ok(appended);
            }

            // The write is blocked by a claim. `transact` takes a turn itself before its next
            // attempt, and background jobs try again later.
            if on_conflict == OnConflict::FailAtOnce {
                return Ok(Appended::Conflict { wait_for: None });
            }

            // Any other write waits for a turn on the keys that it writes, and tries again.
            self.send_proposals();
            let mut claim = Claim::default();
            claim.extend(&ReadSet::default(), &Footprint::of(&write).to_set());
            turn.get_or_insert_with(|| self.turn(Reach::ThisProcess)).take(&claim, TURN_MIN)?;
        }
    }

    /// Proposes the writes that are queued for the Raft group. Call this before waiting for a turn:
    /// the async queue appends many writes before it waits for any, and the earlier ones must not
    /// be delayed.
    fn send_proposals(&self) {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.replica() {
            replica.proposer().send();
        }
    }

    /// Validates and appends a write. Returns `None` if it `respects_claims` and would change a
    /// key that another transaction has claimed to read.
    fn try_append(&self, write: &Arc<Write>, respects_claims: bool) -> Result<Option<Appended>> {
        let footprint = Footprint::of(write);
        let credits = orphans::credits_of(write);
        let is_plain = write.reads.is_none() && !is_catalogue(write);

        // With the exclusive lock, no write can enter the log between the checks below and the
        // append. Plain writes have read nothing, so they need not exclude each other.
        let order = (is_plain.then(|| self.shared()), (!is_plain).then(|| self.exclusive()));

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
            drop(order);
            if !self.read_again(reads)? {
                // The change was found in a view, so it is visible already.
                return Ok(Some(Appended::Conflict { wait_for: None }));
            }

            // Writes may have arrived while the lock was released, so validation starts again.
            assert!(reads.watch.get().is_some(), "a transaction repeats its reads only once");
            return self.try_append(write, respects_claims);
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
        if respects_claims && self.turns.blocks(&footprint) {
            return Ok(None);
        }
        self.append_in_order(write, footprint, credits, order).map(Some)
    }

    /// Appends a write whose reads are valid. `order` is the caller's guard of the `order` lock.
    /// `credits` are for the removal of index rows that the write leaves behind; see `orphans`.
    fn append_in_order(
        &self,
        write: &Arc<Write>,
        footprint: Footprint,
        credits: BTreeMap<KeyspaceId, usize>,
        order: impl Sized,
    ) -> Result<Appended> {
        assert!(!matches!(self.log, Log::ReadOnly), "a read-only store appends no write");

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
                return Ok(Appended::Unneeded { wait_for: None });
            }
            Action::Entry(entry) => self.check_command(&command_of(entry))?,
            _ => {}
        }

        // This runs under the log's lock, which keeps the history in log order.
        let record = |sequence| {
            lock(&self.history).record(sequence, footprint, self.visible());
            for (keyspace, credit) in credits {
                self.orphans.request(keyspace, sequence, credit);
            }
        };

        if let (Log::Local(journal), Action::Batch(batch)) = (&self.log, &write.action) {
            let pending =
                self.engine.append_batch(batch, write.durability, |index| record(index.0))?;

            // The batch has its index and is in the history, so later transactions will see it.
            drop(order);
            let index = self.prepare(journal, pending, batch.as_entry(), write.durability)?;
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

    /// Does the part of a local batch that needs no lock: it records the entry in the journal if it
    /// will not wait for a sync, and then lets the engine apply it.
    fn prepare(
        &self,
        journal: &Journal,
        mut pending: PendingBatch<'_>,
        entry: &[u8],
        durability: Durability,
    ) -> Result<Index> {
        if durability == Durability::Memory {
            // The journal comes before `finish`, so that a visible write survives the death of the
            // process. If the journal fails, the entry is already in the WAL and cannot be
            // withdrawn, so it must be synced before it becomes visible.
            if !journal.record(&self.engine, pending.index(), entry) {
                pending.require_disk();
            }
            if let Some(sync) = &self.periodic_sync {
                sync.cover(entry.len());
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

/// Commands.
impl Writer {
    pub(crate) fn machine(&self) -> &MachineSlot {
        &self.machine
    }

    fn append_command(&self, write: &Arc<Write>, command: &Command) -> Result<Appended> {
        // A command never conflicts, so a stream of commands could starve a transaction on the same
        // keys. Once a command has hit a claim, later commands wait until that turn has ended.
        if let Some(claim) = self.turns.claim_of_command() {
            self.send_proposals();
            self.turn(Reach::ThisProcess).take(&claim, TURN_MIN)?;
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
        let footprint = Footprint::of(&write);

        // If the command has changed a claimed key, later commands wait for that claim.
        self.turns.contest(&footprint);
        self.append_in_order(&write, footprint, orphans::credits_of(&write), order)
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
        let mut history = lock(&self.history);
        let (view, sequence) = self.view();
        history.begin(sequence);
        (Layered { view, overlay: Overlay::default() }, sequence)
    }

    /// Like [`begin`](Self::begin), but the snapshot includes the pending writes.
    pub(crate) fn begin_speculative(&self) -> Result<(Layered, u64)> {
        let mut history = lock(&self.history);
        let (view, visible) = self.view();
        let last = history.last().max(visible);

        // If the pending writes cannot be copied, wait until an ordinary snapshot includes them.
        let Some(pending) = history.pending(visible) else {
            drop(history);
            self.wait_until_visible(last)?;
            return Ok(self.begin_visible());
        };
        history.begin(last);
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
        let history = lock(&self.history);
        history.conflict(reads.sequence, &reads.set).or_else(|| reads.watch.get()?.conflict())
    }

    /// Returns whether the history has forgotten writes that a transaction has not been checked
    /// against yet. A replicated store never needs this, because its replicas compare the reads by
    /// value.
    fn must_read_again(&self, reads: &Reads) -> bool {
        reads.watch.get().is_none()
            && self.is_local()
            && lock(&self.history).forgotten() > reads.sequence
            && !canary!("library/forgotten-writes-ignored")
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
        lock(&self.history).end(sequence);
    }

    /// Returns a turn that has not been requested yet. It joins the wait queue when it is first
    /// [taken](Turn::take).
    pub(crate) fn turn(&self, reach: Reach) -> Turn<'_> {
        Turn { writer: self, id: self.turns.new_id(), reach }
    }

    /// Returns whether the current thread has a turn, or is in the wait queue for one.
    pub(crate) fn has_turn(&self) -> bool {
        self.turns.has_turn()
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

/// The writers that must wait for a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    ThisProcess,
    /// The claim is announced in the replicated log, which costs round trips.
    AllNodes,
}

/// A thread's place in the wait queue of `Turns`. Dropping it ends the turn and releases its claim.
pub(crate) struct Turn<'a> {
    writer: &'a Writer,
    id: PlaceId,
    reach: Reach,
}

impl Turn<'_> {
    pub(crate) fn reach(&self) -> Reach {
        self.reach
    }

    /// Waits for a turn that lasts for at most `length`. Calling this again keeps the place in the
    /// queue. Returns the length that was granted, which includes time for the network.
    pub(crate) fn take(&self, claim: &Claim, length: Duration) -> Result<Duration> {
        // A turn on all nodes is announced twice. The first announcement gives the claim the
        // same position in the queues of all nodes. The second follows the wait. It restarts the
        // time limit on all nodes, and commits after the writes that were already in flight, so
        // that the snapshot includes those.
        let round_trip = self.announce(claim, length + TURN_ROUND_TRIPS * ROUND_TRIP_GUESS)?;
        let length = length + TURN_ROUND_TRIPS * round_trip;
        self.writer.turns.take(self.id, claim, length);
        self.announce(claim, length)?;

        // Taking `order` waits for any write that passed its check of the claims just before this
        // claim was added. Such a write holds the lock until it is in the history, where the
        // speculative snapshot finds it.
        drop(self.writer.exclusive());
        Ok(length)
    }

    /// Announces a turn on all nodes in the log, and returns the time that this took. For any
    /// other turn, it does nothing and returns zero.
    #[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
    fn announce(&self, claim: &Claim, length: Duration) -> Result<Duration> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.writer.replica().filter(|_| self.reach == Reach::AllNodes) {
            let began = waiting::now();
            replica.announce(self.id, claim, length)?.wait()?;
            return Ok(waiting::since(began));
        }
        Ok(Duration::ZERO)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.writer.replica()
            && self.reach == Reach::AllNodes
        {
            // A length of zero ends the turn. If this fails, the turn ends at its time limit.
            let _ = replica.announce(self.id, &Claim::default(), Duration::ZERO);
        }
        self.writer.turns.leave(self.id);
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
