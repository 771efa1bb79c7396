//! Transactions.
//!
//! A transaction keeps its writes twice: in a batch for the commit, and in a copy that its next read
//! moves into a sorted overlay. Its `workspace` also records the keys and ranges that it reads. The
//! [`writer`](crate::writer) validates those, and explains why transactions are serializable
//! and do not starve.
//!
//! The writer compares the reads with its *history*, which has the keys of recent writes. A retry
//! of `Db::transact` is *speculative*: its snapshot includes the *pending* writes, which are logged
//! but not visible yet. A *command*, which is a call of the program's `Machine`, also uses a
//! transaction, but needs no validation.

use std::borrow::Cow;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use strandline_disk::canary;
use strandline_engine::{KeyspaceId, Read, Wanted};

use super::batch::Edit;
use super::closure;
use super::snapshot::Base;
use super::view::Source;
use super::workspace::{Bystander, SavedWrites, ScanRecorder, Uncommitted, Workspace};
use crate::commit::binding::Binding;
#[cfg(feature = "typed")]
use crate::commit::command::{Context, Obstacle};
use crate::commit::history::ReadSet;
use crate::commit::{OnConflict, Reads, Write, lock};
use crate::keys::layout::Deadline;
use crate::keys::merge::Merge;
use crate::keys::overlay::Layered;
use crate::keys::range::Bounds;
#[cfg(feature = "simulation")]
use crate::roles::replica::proof;
use crate::store::Store;
use crate::store::cold_reads::Lookups;
use crate::store::expiry::ReadTime;
use crate::{
    AsKey, AsPrefix, AsValue, Batch, Durability, Error, Iter, KeyRange, KeyType, Keyspace,
    Position, Readable, Result, Snapshot, Value, ValueType, View,
};

/// The sequence number of a snapshot that the history does not know. No other snapshot has it, so
/// closing this one releases nothing.
const NOT_IN_HISTORY: u64 = u64::MAX;

/// A serializable transaction across any keyspaces.
///
/// It reads a snapshot together with its own writes, and blocks nobody. [`commit`](Self::commit)
/// fails with [`Error::Conflict`] if something that it read has changed since the snapshot, by a
/// transaction or by a plain write. There are no lost updates, phantoms or write skew. Dropping a
/// transaction discards its writes. [`Db::transact`](crate::Db::transact) handles conflicts for
/// you.
///
/// - A scan counts as a read of the part of its range that it has passed.
/// - An iterator includes the transaction's writes so far, but not those made while iterating.
///   If its range has such writes, it fails with [`Error::RolledBack`] once they are undone.
/// - Keys expire, and times to live start, by the time at which the transaction began. If a key
///   that it has seen expires before the commit, that is a conflict like a deletion.
/// - A transaction that only reads or only writes never conflicts. A put is also a read if its type
///   [lacks a field](crate::ValueType#changing-a-value-type).
/// - A write that restores the old value can still cause a conflict.
/// - Writes to other keys cause no conflict, however many there are. After about 8 MiB of them,
///   counting their keys and 256 bytes for each commit, the commit repeats the transaction's reads.
///
/// Reads fail like those of a [`Snapshot`](crate::Snapshot), and writes like those of a [`Batch`].
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// let mut tx = db.transaction();
/// if tx.prefix(&db, "room 7/").next().is_none() {
///     tx.put(&db, "room 7/ada", "booked")?;
/// }
/// db.put("room 7/bob", "booked")?;
/// assert!(matches!(tx.commit(), Err(strandline::Error::Conflict)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Limitations
///
/// - A transaction that you retry yourself can starve, because it takes no locks. `Db::transact`
///   prevents that.
/// - If a commit has to repeat its reads, other writes normally continue. But if an async commit
///   reaches the 8 MiB only while it is queued, the later writes of its process wait for those
///   reads.
/// - A transaction that commits just before a key expires becomes visible only after its fsync. A
///   reader can therefore find the key expired, and then see it renewed.
/// - In a replicated store, the keys that were read must fit into a log entry. If they exceed 8
///   MiB, they count as one range in each keyspace, so writes between them conflict too.
/// - A replica remembers the keys of its last 16 MiB of writes, counting 256 bytes more for each
///   commit. If a transaction is older than that, or than the replica's start, the replica reads
///   all of the transaction's ranges again, to reach the same decision as the others. It applies no
///   later write meanwhile.
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction {
    open: Result<OpenSnapshot>,
    workspace: Arc<Mutex<Workspace>>,
    uncommitted: Uncommitted,
    batch: Batch,
    savepoints: Vec<Savepoint>,
    time: ReadTime,
    /// The term, if this is the transaction of a command.
    term: Option<u64>,
}

/// The writes of a transaction at one moment.
struct Savepoint {
    batch_len: usize,
    batch_size: usize,
    writes: SavedWrites,
}

/// A transaction whose write is on its way into the log.
pub(crate) struct Committing {
    /// It must stay open until the write has been validated.
    pub open: OpenSnapshot,
    pub uncommitted: Uncommitted,
}

/// A snapshot for which the writer keeps the history of later writes.
pub(crate) struct OpenSnapshot {
    snapshot: Layered,
    /// The sequence number of the last write in the snapshot. Later writes can cause a conflict.
    sequence: u64,
    is_speculative: bool,
    store: Arc<Store>,
}

impl OpenSnapshot {
    /// Takes a snapshot with every acknowledged write.
    pub(crate) fn begin(store: &Arc<Store>) -> Result<Self> {
        let (snapshot, sequence) = store.writer()?.begin()?;
        Ok(Self { snapshot, sequence, is_speculative: false, store: Arc::clone(store) })
    }

    pub(crate) fn state(&self) -> &Layered {
        &self.snapshot
    }

    /// Returns what the writer needs to validate that `set` is unchanged since this snapshot.
    pub(crate) fn reads(
        &self,
        set: ReadSet,
        deadline: Deadline,
        on_conflict: OnConflict,
    ) -> Result<Option<Reads>> {
        if set.ranges().is_empty() {
            return Ok(None);
        }
        Ok(Some(Reads {
            // The history lacks the writes of other nodes, so the replicas validate the reads
            // again, by the hashes in this proof.
            proof: self.store.writer_unchecked().role().prove(&set, &self.snapshot, deadline)?,
            set,
            snapshot: self.snapshot.clone(),
            sequence: self.sequence,
            is_speculative: self.is_speculative,
            on_conflict,
            deadline,
            forbids_puts: false,
            watch: std::sync::OnceLock::new(),
        }))
    }
}

impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        if let Ok(writer) = self.store.writer() {
            writer.end_transaction(self.sequence);
        }
    }
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Transaction").field(&self.batch).finish()
    }
}

impl Transaction {
    pub(crate) fn new(store: &Arc<Store>) -> Self {
        Self::of(store, closure::check_outside(store).and_then(|()| store.writer()?.begin()))
    }

    /// Returns the committed state on which this transaction is based, for its bystanders.
    pub(super) fn base(&self) -> Result<Base> {
        let view = Arc::clone(&self.open()?.snapshot.view);
        let bystander = Bystander::of(&self.workspace, self.sees_pending_writes());
        Ok(Base { view, time: self.time, bystander })
    }

    /// Returns that state as a snapshot whose reads count for this transaction. If it `is_plain`,
    /// it refuses the keys that the transaction has written. It is for the Python package.
    #[doc(hidden)]
    pub fn bystander(&self, is_plain: bool) -> Result<Snapshot> {
        Ok(self.base()?.into_snapshot(self.store(), is_plain))
    }

    /// Returns a handle for reads of this transaction, which leaves this one free for writes while
    /// they wait. It must not be written or committed. It is for the Python package.
    #[doc(hidden)]
    pub fn reader(&self) -> Result<Self> {
        let OpenSnapshot { snapshot, is_speculative, store, .. } = self.open()?;
        let open = OpenSnapshot {
            snapshot: snapshot.clone(),
            sequence: NOT_IN_HISTORY,
            is_speculative: *is_speculative,
            store: Arc::clone(store),
        };
        Ok(Self {
            open: Ok(open),
            workspace: Arc::clone(&self.workspace),
            uncommitted: Uncommitted::new(None),
            batch: Batch::new(Arc::clone(store)),
            savepoints: Vec::new(),
            time: self.time,
            term: None,
        })
    }

    /// Returns whether this transaction has had a reader that must not depend on pending writes: a
    /// bystander, or an iterator that is still alive and so can outlast the validation.
    pub(super) fn has_outside_readers(&self) -> bool {
        /// The fields `workspace` and `uncommitted`.
        const OWN_REFERENCES: usize = 2;
        Arc::strong_count(&self.workspace) > OWN_REFERENCES || lock(&self.workspace).has_bystanders
    }

    pub(super) fn sees_pending_writes(&self) -> bool {
        self.open.as_ref().is_ok_and(|open| !open.snapshot.overlay.is_empty())
    }

    /// Starts a transaction that also reads the writes that are logged but not visible yet.
    pub(super) fn speculative(store: &Arc<Store>) -> Self {
        let mut new = Self::of(store, store.writer().and_then(|writer| writer.begin_speculative()));
        if let Ok(open) = &mut new.open {
            open.is_speculative = true;
        }
        new
    }

    pub(crate) async fn new_async(store: &Arc<Store>) -> Self {
        if let Err(error) = closure::check_outside(store) {
            return Self::of(store, Err(error));
        }
        let current = store.catch_up_async().await;
        let begun = current.and_then(|()| Ok(store.writer()?.begin_visible()));
        Self::of(store, begun)
    }

    /// If `begun` is an error, all calls of the transaction fail with it.
    pub(crate) fn of(store: &Arc<Store>, begun: Result<(Layered, u64)>) -> Self {
        let writes = begun.as_ref().map(|(snapshot, _)| snapshot.overlay.clone());
        let workspace = Arc::new(Mutex::new(Workspace::on_top_of(writes.unwrap_or_default())));
        let time = store.read_time(begun.as_ref().ok().map(|(snapshot, _)| &*snapshot.view));

        let open = begun.map(|(snapshot, sequence)| OpenSnapshot {
            snapshot,
            sequence,
            is_speculative: false,
            store: Arc::clone(store),
        });
        let batch = Batch::new(Arc::clone(store));
        Self {
            open,
            uncommitted: Uncommitted::new(Some(Arc::clone(&workspace))),
            workspace,
            batch,
            savepoints: Vec::new(),
            time,
            term: None,
        }
    }

    /// Returns the transaction of a command. No other write can come between its reads and its
    /// writes, so it is never validated, and is not registered with the history.
    #[cfg(feature = "typed")]
    pub(crate) fn of_command(store: &Arc<Store>, context: Context) -> Self {
        let Context { state, now_ms, term, progress, .. } = context;
        let time = ReadTime { now_ms, current_ms: 0 };
        let tx = Self { time, term: Some(term), ..Self::of(store, Ok((state, NOT_IN_HISTORY))) };
        lock(&tx.workspace).progress = progress;
        tx
    }

    /// Returns the error that this transaction has met because of its node, whatever the command has
    /// made of it.
    #[cfg(feature = "typed")]
    pub(crate) fn obstacle(&self) -> Option<Obstacle> {
        lock(&self.workspace).obstacle.clone()
    }

    #[cfg(feature = "typed")]
    pub(crate) fn into_command_batch(self) -> Batch {
        self.batch
    }

    /// Returns a test for whether a transaction is this one, even after it has been moved.
    #[cfg(feature = "typed")]
    pub(crate) fn identity(&self) -> impl Fn(&Self) -> bool + use<> {
        let workspace = Arc::clone(&self.workspace);
        move |other| Arc::ptr_eq(&workspace, &other.workspace)
    }

    /// In a command of a `Machine`, returns the [term](crate::Leadership::term) of the leader that
    /// runs it. Its writes enter the log in that term or never. A command that carries the term of
    /// a leader's task can thus refuse to act for a deposed leader. Elsewhere this returns `None`.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Returns the time at which the transaction began, in whole milliseconds. It sees exactly the
    /// keys that expire later than this, and its times to live start here.
    ///
    /// In a command of a `Machine`, the time is never before that of an earlier command, even if
    /// the clock is set back. Two commands can have the same time. A replicated store takes its
    /// time from the clocks of a majority of its voters, so a minority of wrong clocks changes
    /// nothing.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use strandline::Readable;
    /// # let db = strandline::Db::temporary()?;
    /// let leases: strandline::Keyspace = db.expiring_keyspace("leases")?;
    /// let mut tx = db.transaction();
    /// tx.put_with_ttl(&leases, "printer", "ada", Duration::from_secs(30))?;
    /// assert_eq!(tx.view(&leases).expires_at("printer")?, Some(tx.now() + Duration::from_secs(30)));
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Limitations
    ///
    /// - If a command has run while most clocks were ahead, or the only one, the store's time stays
    ///   ahead. It runs at 90 % of its speed until the clock has caught up, or until you call
    ///   [`Db::reset_time`](crate::Db::reset_time).
    ///   [`Statistics::clock_set_back`](crate::Statistics) shows the difference.
    /// - A local store saves that time only with a command that writes. If the clock is set back
    ///   while the store is closed, the time can fall below what a later command has seen that
    ///   wrote nothing. Let a command write if you rely on its time.
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.time.now_ms)
    }

    /// Returns a new random number with each call. It is not meant for cryptography.
    ///
    /// In the tests of the module [`testing`](crate::testing), the seed determines the numbers, so
    /// that a failure can be replayed. A command that runs again gets other numbers.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let tx = db.transaction();
    /// assert_ne!(tx.random(), tx.random());
    /// # Ok::<(), strandline::Error>(())
    /// ```
    pub fn random(&self) -> u64 {
        // The tokens of a crash test only count up.
        BuildHasherDefault::<DefaultHasher>::default().hash_one(self.store().new_token())
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn prove_reads(&self) -> Result<Vec<u8>> {
        Ok(proof::prove(&lock(&self.workspace).reads(), &self.open()?.snapshot)?)
    }

    pub(super) fn open(&self) -> Result<&OpenSnapshot> {
        self.batch.store().lifecycle().check()?;
        self.open.as_ref().map_err(Error::clone)
    }

    /// Returns `keyspace` as this transaction sees it, with all reads of [`Readable`].
    pub fn view<'a, K: KeyType, V: ValueType>(
        &'a self,
        keyspace: &'a Keyspace<K, V>,
    ) -> View<'a, K, V> {
        View::new(keyspace, Source::Transaction(self))
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
    ) -> Result<Option<V::Owned>> {
        self.view(keyspace).get(key)
    }

    /// Like [`get`](Self::get), but does not block on the disk. See [`View::get_async`].
    pub async fn get_async<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
    ) -> Result<Option<V::Owned>> {
        self.view(keyspace).get_async(key).await
    }

    /// Iterates over all pairs of a keyspace.
    pub fn iter<K: KeyType, V: ValueType>(&self, keyspace: &Keyspace<K, V>) -> Iter<K, V> {
        self.view(keyspace).iter()
    }

    /// Iterates over the pairs in `range`.
    pub fn range<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        range: impl KeyRange<K>,
    ) -> Iter<K, V> {
        self.view(keyspace).range(range)
    }

    /// Iterates over the pairs whose keys start with `prefix`.
    pub fn prefix<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
        prefix: impl AsPrefix<K>,
    ) -> Iter<K, V> {
        self.view(keyspace).prefix(prefix)
    }

    /// Sets `key` to `value`. If the transaction has not read the key, this removes any time to live
    /// that it had, like [`Keyspace::put`].
    ///
    /// # Errors
    ///
    /// [`Error::WouldRemoveTtl`] if the transaction has read the key, and it has a time to live,
    /// or had one until [`delete`](Self::delete). Counting the keys does not read them.
    /// Call [`put_keeping_ttl`](Self::put_keeping_ttl), [`put_with_ttl`](Self::put_with_ttl) or
    /// [`put_without_ttl`](Self::put_without_ttl) then.
    pub fn put<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
    ) -> Result<()> {
        let key = key.to_key()?;
        if self.was_read_with_deadlines(keyspace, &key)?
            && self.deadline_of(keyspace, &key)?.is_some()
        {
            return Err(Error::WouldRemoveTtl { keyspace: keyspace.name().into() });
        }
        self.write(keyspace, Edit::Put(key, &value.to_value()?, None))
    }

    #[inline]
    fn was_read_with_deadlines<K, V>(&self, keyspace: &Keyspace<K, V>, key: &[u8]) -> Result<bool> {
        if !keyspace.layout().expires() {
            return Ok(false);
        }
        let id = keyspace.id_in(self.store())?;
        let row_key = keyspace.layout().row_key(key.into());
        Ok(lock(&self.workspace).was_read_with_deadlines(id, &row_key))
    }

    /// Reads the deadline of `key`, if it has one. A key that was read and then deleted keeps it.
    fn deadline_of<K, V>(&self, keyspace: &Keyspace<K, V>, key: &[u8]) -> Result<Option<Deadline>> {
        let id = keyspace.id_in(self.store())?;
        let layout = keyspace.layout();
        if !layout.expires() {
            return Ok(None);
        }

        let row_key = layout.row_key(key.into());
        let Some(row) = self.row(id, &row_key)? else {
            return Ok(lock(&self.workspace).deleted_deadline(id, &row_key));
        };
        let live = self.time.live(|| Some(&**self.store()), (id, layout), &row_key, row)?;
        let deadline = live.map(|(deadline, _)| deadline).filter(|own| *own != Deadline::NEVER);
        Ok(deadline.inspect(|deadline| self.record_live(id, &row_key, *deadline)))
    }

    /// Sets `key` to `value`, and keeps the time at which it expires, like `KEEPTTL` in Redis. A key
    /// that does not exist gets no time to live, unless the transaction has read and then deleted
    /// it. In an expiring keyspace, this reads the key.
    ///
    /// ```
    /// # use strandline::Readable;
    /// # let db = strandline::Db::temporary()?;
    /// let visits = db.expiring_keyspace::<String, u32>("visits")?;
    /// visits.put_with_ttl("ada", 0, std::time::Duration::from_secs(3600))?;
    /// db.transact(|tx| {
    ///     let count = tx.get(&visits, "ada")?.unwrap_or(0);
    ///     tx.put_keeping_ttl(&visits, "ada", count + 1)
    /// })?;
    /// assert!(visits.expires_at("ada")?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn put_keeping_ttl<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
    ) -> Result<()> {
        let deadline = self.deadline_of(keyspace, &key.to_key()?)?;
        match deadline {
            Some(deadline) => self.put_until(keyspace, key, value, deadline),
            None => self.put_without_ttl(keyspace, key, value),
        }
    }

    /// Sets `key` to `value`, and removes any time to live, even if the transaction has read the key.
    pub fn put_without_ttl<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
    ) -> Result<()> {
        self.write(keyspace, Edit::Put(key.to_key()?, &value.to_value()?, None))
    }

    /// Sets `key` to `value` until `ttl` has passed. See [`Keyspace::put_with_ttl`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # let db = strandline::Db::temporary()?;
    /// let leases = db.expiring_keyspace::<u64, String>("leases")?;
    /// db.transact(|tx| match tx.get(&leases, 7)? {
    ///     Some(_) => Ok(()),
    ///     None => tx.put_with_ttl(&leases, 7, "ada".to_owned(), Duration::from_secs(30)),
    /// })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn put_with_ttl<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
        ttl: Duration,
    ) -> Result<()> {
        let deadline = self.store().deadline(ttl, || self.time.now_ms)?;
        self.put_until(keyspace, key, value, deadline)
    }

    fn put_until<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
        deadline: Deadline,
    ) -> Result<()> {
        let key = key.to_key()?;
        self.write(keyspace, Edit::Put(key.clone(), &value.to_value()?, Some(deadline)))?;

        let id = keyspace.id_in(self.store())?;
        let row_key = keyspace.layout().row_key(key).into_owned();
        lock(&self.workspace).own_deadlines.insert_mut((id, deadline, row_key));
        Ok(())
    }

    /// Deletes `key`.
    pub fn delete<K, V>(&mut self, keyspace: &Keyspace<K, V>, key: impl AsKey<K>) -> Result<()> {
        let key = key.to_key()?;
        if self.was_read_with_deadlines(keyspace, &key)? {
            let id = keyspace.id_in(self.store())?;
            let row_key = keyspace.layout().row_key(key.clone());
            let deadline = self.deadline_of(keyspace, &key)?;
            lock(&self.workspace).record_deletion(id, &row_key, deadline);
        }
        self.write(keyspace, Edit::Delete(key))
    }

    /// Deletes all keys in `range`, without reading them.
    pub fn delete_range<K, V>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        range: impl KeyRange<K>,
    ) -> Result<()> {
        // A range of dates depends on the years in the keyspace, including those put so far.
        let bounds = Bounds::to_delete(&range, &mut |prefix| {
            let id = keyspace.id_in(self.store())?;
            let raw: Keyspace =
                Keyspace::new(Arc::clone(self.store()), id, Arc::clone(keyspace.layout()));
            Ok(self.prefix(&raw, prefix).next().transpose()?.is_some())
        })?;
        self.write(keyspace, Edit::DeleteRange(bounds))
    }

    fn write<K, V>(&mut self, keyspace: &Keyspace<K, V>, edit: Edit<'_>) -> Result<()> {
        let open = self.open()?;

        // The replicas do not check the handles of a command. No swap can come between its state
        // and its writes.
        if self.term.is_some() {
            let id = keyspace.id_in(self.store())?;
            self.note_if_recreated(keyspace, id);
            let bound = keyspace.check_binding(Some(&open.snapshot.view));
            bound.inspect_err(|error| self.note_error(error))?;
            if let (Edit::Put(..), Some(types)) = (&edit, keyspace.unrecorded()) {
                let recorded = types.record_in(self, id, keyspace.name());
                recorded.inspect_err(|error| self.note_error(error))?;
            }
        }

        let snapshot = self.open.as_ref().ok().map(|open| &open.snapshot);
        let checked = self.batch.check_fields(snapshot, keyspace, &edit);

        // A newer program may still give the key a field before the commit.
        if checked.inspect_err(|error| self.note_error(error))?
            && let Edit::Put(key, ..) = &edit
        {
            let row_key = keyspace.layout().row_key(key.clone());
            lock(&self.workspace).record_key(keyspace.id_in(self.store())?, &row_key);
        }

        self.batch.add(keyspace, edit, |op| lock(&self.workspace).write(op))
    }

    /// Marks the writes so far, so that [`rollback_to_savepoint`](Self::rollback_to_savepoint) can
    /// undo the later ones. Savepoints form a stack. Setting one does not copy the writes.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let mut tx = db.transaction();
    /// tx.put(&db, "order", "placed")?;
    /// tx.set_savepoint();
    /// tx.put(&db, "coupon", "used")?;
    /// tx.rollback_to_savepoint()?;
    /// tx.commit()?;
    /// assert!(db.contains_key("order")? && !db.contains_key("coupon")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_savepoint(&mut self) {
        self.savepoints.push(Savepoint {
            batch_len: self.batch.len(),
            batch_size: self.batch.size(),
            writes: lock(&self.workspace).save(),
        });
    }

    /// Undoes the writes since the latest savepoint, and removes that savepoint.
    ///
    /// The reads since then can still cause a conflict, because the program may have acted on them.
    /// An iterator that was created after an undone write fails with [`Error::RolledBack`], unless
    /// the transaction had written nothing in its range.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if there is no savepoint.
    pub fn rollback_to_savepoint(&mut self) -> Result<()> {
        let savepoint = self.take_savepoint()?;
        if !canary!("library/undone-writes-committed") {
            self.batch.truncate(savepoint.batch_len, savepoint.batch_size);
        }
        lock(&self.workspace).roll_back(savepoint.writes);
        Ok(())
    }

    /// Removes the latest savepoint, and keeps the writes since then.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if there is no savepoint.
    pub fn pop_savepoint(&mut self) -> Result<()> {
        self.take_savepoint().map(drop)
    }

    fn take_savepoint(&mut self) -> Result<Savepoint> {
        let missing = || Error::InvalidArgument("the transaction has no savepoint".into());
        self.savepoints.pop().ok_or_else(missing)
    }

    /// Overrides the store's [durability](crate::Options::durability) for this transaction.
    pub fn set_durability(&mut self, durability: Durability) {
        self.batch.set_durability(durability);
    }

    /// Validates the reads, applies the writes atomically, and returns their position.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`], after which nothing was written, and the errors of [`Batch::commit`].
    pub fn commit(self) -> Result<Position> {
        closure::check_outside(self.store())?;
        let (Committing { open, uncommitted }, write) = self.into_write(OnConflict::Wait)?;
        uncommitted.settle(open.store.commit(write))
    }

    /// Like [`commit`](Self::commit), but does not block to write. See [`Batch::commit_async`].
    /// If the reads must be repeated, the first poll does that.
    ///
    /// # Errors
    ///
    /// The same as [`commit`](Self::commit).
    pub async fn commit_async(self) -> Result<Position> {
        closure::check_outside(self.store())?;
        let (Committing { open, uncommitted }, write) = self.into_write(OnConflict::Wait)?;
        uncommitted.settle(open.store.commit_async(write).await)
    }

    /// Forgets the writes, but not the reads.
    pub(super) fn discard_writes(&mut self) {
        self.batch = Batch::new(Arc::clone(self.batch.store()));
        self.uncommitted = Uncommitted::new(None);
    }

    /// Returns the write, and what the caller must hold while it commits that.
    pub(crate) fn into_write(self, on_conflict: OnConflict) -> Result<(Committing, Write)> {
        self.open()?;

        // A command can keep its transaction with `mem::replace`. The history does not know that
        // snapshot, so it would find no conflict.
        if self.term.is_some() {
            let reason = "the transaction of a command commits only when that command returns";
            return Err(Error::InvalidArgument(reason.into()));
        }

        let open = self.open?;
        let has_writes = !self.batch.is_empty();

        // Even without writes, a speculative transaction may have read a write that never commits.
        let needs_check = has_writes || open.is_speculative;
        let mut write = self.batch.into_write();

        let workspace = lock(&self.workspace);
        let set = workspace.reads();

        // A transaction that only reads is serialized at its snapshot, so neither later expiry nor
        // a later swap of keyspaces matters.
        let deadline = if has_writes { workspace.deadline() } else { Deadline::NEVER };
        for binding in workspace.bindings.iter().filter(|_| has_writes) {
            write.bindings.insert(binding);
        }
        drop(workspace);

        if needs_check {
            write.reads = open.reads(set, deadline, on_conflict)?.map(Box::new);
        }
        Ok((Committing { open, uncommitted: self.uncommitted }, write))
    }
}

/// The reads of undecoded rows, which a [`View`] calls.
impl Transaction {
    pub(super) fn store(&self) -> &Arc<Store> {
        self.batch.store()
    }

    pub(super) fn time(&self) -> ReadTime {
        self.time
    }

    pub(super) fn engine_view(&self) -> Result<&strandline_engine::View> {
        self.open.as_ref().map(|open| &*open.snapshot.view).map_err(Error::clone)
    }

    fn source(&self, keyspace: KeyspaceId) -> Result<&OpenSnapshot> {
        let open = self.open()?;
        open.store.check_keyspace_in(&open.snapshot.view, keyspace).map(|()| open)
    }

    /// Notes an error that the program is about to get.
    pub(super) fn note_error(&self, error: &Error) {
        lock(&self.workspace).note_error(error);
    }

    /// In a command, notes a handle whose keyspace was dropped, and whose name another one has. It
    /// reports the drop, but a node with a newer handle could run the command.
    pub(super) fn note_if_recreated<K, V>(&self, keyspace: &Keyspace<K, V>, id: KeyspaceId) {
        if self.term.is_some()
            && let Ok(view) = self.engine_view()
            && !view.has_keyspace(id)
            && view.keyspace(keyspace.name()).is_some()
        {
            self.note_error(&Error::KeyspaceReplaced { name: keyspace.name().into() });
        }
    }

    /// Records the binding of a handle through which the transaction reads.
    pub(super) fn record_binding(&self, binding: Option<Binding>) {
        if let Some(binding) = binding {
            lock(&self.workspace).bindings.insert(binding);
        }
    }

    /// Records that a row was read before its deadline.
    pub(super) fn record_live(&self, keyspace: KeyspaceId, row_key: &[u8], deadline: Deadline) {
        lock(&self.workspace).record_live(keyspace, row_key, deadline);
    }

    /// Looks `key` up in the overlay. Returns `None` if it was not written, and `Some(None)` if it
    /// was deleted. Records the read, unless it can only have found the transaction's own write.
    pub(super) fn written(
        &self,
        open: &OpenSnapshot,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> Result<Option<Option<Value>>> {
        let mut workspace = lock(&self.workspace);
        let written = workspace.written(keyspace, key)?;
        // The overlay of a speculative transaction also has the pending writes of others.
        if written.is_none() || open.is_speculative {
            workspace.record_key(keyspace, key);
        }
        Ok(written)
    }

    fn noting_errors<T>(&self, read: strandline_engine::Result<T>) -> Result<T> {
        read.map_err(Error::from).inspect_err(|error| self.note_error(error))
    }

    pub(super) fn row(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        let open = self.source(keyspace)?;
        match self.written(open, keyspace, key)? {
            Some(value) => Ok(value),
            None => self.noting_errors(open.snapshot.view.get(keyspace, key)),
        }
    }

    pub(super) fn rows(
        &self,
        keyspace: KeyspaceId,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        let open = self.source(keyspace)?;
        let written = keys.iter().map(|key| self.written(open, keyspace, key.as_ref()));
        let written = written.collect::<Result<Vec<_>>>()?;
        let unwritten = keys.iter().zip(&written).filter(|(_, value)| value.is_none());
        let unwritten: Vec<_> = unwritten.map(|(key, _)| key.as_ref()).collect();

        let mut stored =
            self.noting_errors(open.snapshot.view.multi_get(keyspace, &unwritten))?.into_iter();
        let mut next_stored = || stored.next().expect("each key has a result");
        Ok(written.into_iter().map(|value| value.unwrap_or_else(&mut next_stored)).collect())
    }

    pub(super) async fn rows_async(
        &self,
        keyspace: KeyspaceId,
        keys: &[Cow<'_, [u8]>],
        wanted: Wanted,
        rows: &mut [Option<Value>],
    ) -> Result<()> {
        let open = self.source(keyspace)?;
        let mut unwritten = Vec::new();
        let mut places = Vec::new();
        for (key, row) in keys.iter().zip(rows) {
            if let Some(written) = self.written(open, keyspace, key)? {
                *row = written;
            } else {
                unwritten.push(Cow::Borrowed(&key[..]));
                places.push(row);
            }
        }

        let mut stored = vec![None; unwritten.len()];
        let lookups = Lookups { view: &open.snapshot.view, keyspace, keys: &unwritten, wanted };
        let outcome = open.store.look_up_async(lookups, &mut stored).await;
        outcome.inspect_err(|error| self.note_error(error))?;

        for (place, row) in places.into_iter().zip(stored) {
            *place = row;
        }
        Ok(())
    }

    pub(super) fn has_row(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<bool> {
        let open = self.source(keyspace)?;
        match self.written(open, keyspace, key)? {
            Some(value) => Ok(value.is_some()),
            None => Ok(self.noting_errors(open.snapshot.view.value_len(keyspace, key))?.is_some()),
        }
    }

    pub(super) fn scan(
        &self,
        keyspace: KeyspaceId,
        bounds: Bounds,
    ) -> Result<(Merge, ScanRecorder)> {
        let view = Arc::clone(&self.source(keyspace)?.snapshot.view);
        let (recorder, overlay) = ScanRecorder::new(Arc::clone(&self.workspace), keyspace, &bounds);
        Ok((Merge::new(Layered { view, overlay }, keyspace, bounds), recorder))
    }
}
