//! `Db`, the handle through which a program opens keyspaces and starts batches, snapshots and
//! transactions.
//!
//! A `Db` is a thin layer over the `Store` that all handles share. A keyspace's name, its types and
//! whether its keys expire form its `Layout`, which is encoded into the name that the engine stores
//! (see `keys::layout`).

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, RealDisk, SyncMethod};
use strandline_engine as engine;
use strandline_engine::{KEYSPACE_DEFAULT_NAME, KeyspaceId};

use super::handles::closure;
use super::handles::retry::{transact, transact_async};
use super::handles::schemas;
use super::operating::erase;
use crate::commit::{Action, Write, is_internal};
use crate::keys::layout::{Layout, TypeNames};
use crate::store::Store;
use crate::upkeep::cleaning::purge;
use crate::{
    Batch, Bytes, ChangeFeed, Error, KeyType, Keyspace, Options, Position, Readable, Result,
    Snapshot, Statistics, Transaction, ValueType, View,
};

/// A store in a directory, which may be one replica of a replicated store.
///
/// A `Db` dereferences to its `default` [`Keyspace`], so `db.put(key, value)` works directly. It is
/// cheap to clone and can be shared between threads. The store closes when the last `Db`, keyspace,
/// batch, transaction, snapshot and change feed has been dropped.
#[derive(Clone, Debug)]
pub struct Db {
    default: Keyspace,
    type_names: Arc<TypeNames>,
}

/// The place to which a copy of a store is written.
pub(crate) struct Destination {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// The options of the copy's WAL.
    pub(crate) wal: strandline_wal::Options,
}

impl Destination {
    pub(crate) fn open(source: &Store, path: &Path) -> Result<Self> {
        let mut wal = Options::default().engine.wal;

        // Under a crash test, the copy goes to the simulated disk.
        let of_test = || Some(super::test_scope::disk_for(path)?.mount());
        let own = source.runtime().is_simulated().then(|| Arc::clone(source.location().0));
        if let Some(disk) = own.or_else(of_test) {
            wal.new_log_id = super::test_scope::log_id(path);
            return Ok(Self { disk, dir: super::test_scope::resolve(path), wal });
        }

        // The destination may be another file system, and plain fsync works on all of them.
        let disk = Arc::new(RealDisk::open(path, Some(SyncMethod::PortableFsync))?);
        Ok(Self { disk, dir: path.into(), wal })
    }
}

impl Deref for Db {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        &self.default
    }
}

impl Readable for Db {
    fn as_view(&self) -> View<'_> {
        self.default.as_view()
    }
}

impl Db {
    /// Returns the default options, to be changed and then [opened](Options::open).
    pub fn options() -> Options {
        Options::default()
    }

    pub(crate) fn of(store: Arc<Store>) -> Db {
        let layout = Arc::new(Layout::decode(KEYSPACE_DEFAULT_NAME));
        Db {
            default: Keyspace::new(store, KeyspaceId::DEFAULT, layout),
            type_names: Arc::default(),
        }
    }

    /// Returns the keyspace with this name, and creates it durably if it does not exist. Keyspaces
    /// share one WAL and one tree, so a store can have tens of thousands of them.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] unless the name has 1 to 255 bytes, has no NUL and does not start
    /// with `strandline.`. [`Error::WrongType`] if the keyspace has other types than bytes.
    /// Otherwise the error of a write.
    pub fn keyspace(&self, name: &str) -> Result<Keyspace> {
        self.typed_keyspace::<Bytes, Bytes>(name)
    }

    /// Like [`keyspace`](Db::keyspace), with keys of type `K` and values of type `V`. Types other
    /// than [`Bytes`] need the feature `typed`; see [`KeyType`] and [`ValueType`].
    ///
    /// The keyspace records the names of its types, without their modules, and can be opened only
    /// with the same ones. After you rename a type, declare its original name with
    /// [`with_type_name`](Db::with_type_name). The keyspace's own name is limited to 228 bytes.
    ///
    /// It also records the [shape of its keys](KeyType#changing-a-key-type) and that
    /// [of its values](ValueType#changing-a-value-type). Opening it with a new version of a type is
    /// therefore a write, unless the store is read-only. An empty keyspace whose key type or shapes
    /// do not fit is created again, and its earlier handles fail.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let tides = db.typed_keyspace::<(String, i32), f64>("tides")?;
    /// tides.put(("Brest", 10), 6.1)?;
    /// db.transact(|tx| tx.put(&tides, ("Brest", -2), 0.8))?;
    ///
    /// let ((_, hour), metres) = tides.prefix("Brest").next().unwrap()?;
    /// assert_eq!((hour, metres), (-2, 0.8));
    /// assert!(db.typed_keyspace::<(String, u32), f64>("tides").is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`keyspace`](Db::keyspace).
    pub fn typed_keyspace<K: KeyType, V: ValueType>(&self, name: &str) -> Result<Keyspace<K, V>> {
        self.open_keyspace(&self.layout::<K, V>(name, false))
    }

    /// Returns a handle of the same store that knows the type `T` as `name`, also within other
    /// types. Use it after you have renamed a type, with the name that it had at first.
    ///
    /// The handle and its clones open and create keyspaces as if `T` still had that name. Nothing
    /// changes on disk, so programs from before and after the renaming can use the same keyspaces.
    /// Other handles are not affected. Chain the calls for several types.
    ///
    /// `name` has no modules. For a generic type it includes the parameters, as in `Page<u64>`.
    ///
    /// ```
    /// # use serde::{Deserialize, Serialize};
    /// # let db = strandline::Db::temporary()?;
    /// #[derive(Serialize, Deserialize)]
    /// struct Account { balance: u64 }
    /// db.typed_keyspace::<u32, Vec<Account>>("branches")?.put(1, vec![Account { balance: 5 }])?;
    ///
    /// // The next version of the program:
    /// #[derive(Serialize, Deserialize)]
    /// struct Customer { balance: u64 }
    /// let db = db.with_type_name::<Customer>("Account")?;
    /// let branches = db.typed_keyspace::<u32, Vec<Customer>>("branches")?;
    /// assert_eq!(branches.get(1)?.unwrap()[0].balance, 5);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if `name` is empty, or contains NUL, `+` or `@`.
    pub fn with_type_name<T>(&self, name: &str) -> Result<Db> {
        let mut db = self.clone();
        Arc::make_mut(&mut db.type_names).insert::<T>(name)?;
        Ok(db)
    }

    /// Returns the layout of a keyspace that this handle opens or creates.
    pub(crate) fn layout<K, V>(&self, name: &str, expires: bool) -> Layout {
        Layout::with_type_names::<K, V>(name, expires, &self.type_names)
    }

    /// Like [`typed_keyspace`](Db::typed_keyspace), for a keyspace whose keys can have a time to
    /// live. It keeps that property however it is opened later.
    ///
    /// A key is invisible once its time has passed by the system clock, or in a replicated store by
    /// those of a majority. The store then deletes it in the background, normally within a second,
    /// and the change feed reports that. A key that a read has found expired stays expired, even if
    /// the clock is set back. Keys are limited to 9 bytes less than usual, and values to 8.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # let db = strandline::Db::temporary()?;
    /// let sessions: strandline::Keyspace = db.expiring_keyspace("sessions")?;
    /// sessions.put_with_ttl("ada", "token", Duration::from_secs(3600))?;
    /// sessions.put_with_ttl("bob", "token", Duration::ZERO)?;
    /// assert!(sessions.contains_key("ada")? && !sessions.contains_key("bob")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`keyspace`](Db::keyspace). [`Error::WrongType`] also means that the keyspace
    /// was created without expiry.
    ///
    /// # Limitations
    ///
    /// - A key that was found expired can return if the clock is set back before its deletion, and
    ///   the read could not record that: the power was cut, the store is read-only, or most clocks
    ///   of several nodes were ahead.
    /// - Listing the keys of such a keyspace also reads their values, which hold the deadlines.
    /// - Deleting a key leaves small rows in the index of deadlines, because a deletion reads
    ///   nothing. Some of them stay until the key would have expired, or until `compact_range(..)`.
    /// - The search for expired keys covers about 2,000 keyspaces a second. With more keyspaces,
    ///   the deletion can take a few seconds. In an idle store, it can take a minute after the
    ///   clock has jumped ahead.
    pub fn expiring_keyspace<K: KeyType, V: ValueType>(
        &self,
        name: &str,
    ) -> Result<Keyspace<K, V>> {
        self.open_keyspace(&self.layout::<K, V>(name, true))
    }

    fn open_keyspace<K: KeyType, V: ValueType>(&self, wanted: &Layout) -> Result<Keyspace<K, V>> {
        self.open_with(wanted, |id, found| self.typed_handle(id, found))
    }

    /// Finds or creates the keyspace, and lets `adopt` make its handle. An empty keyspace whose
    /// types do not fit is created again.
    pub(crate) fn open_with<T>(
        &self,
        wanted: &Layout,
        adopt: impl Fn(KeyspaceId, Layout) -> Result<T>,
    ) -> Result<T> {
        wanted.check_name()?;
        loop {
            let (id, found) = self.find_or_create(wanted)?;
            match found.check(wanted).and_then(|()| adopt(id, found.clone())) {
                Err(Error::WrongType { .. }) if self.replace_if_empty(id, &found, wanted)? => {}
                outcome => return outcome,
            }
        }
    }

    /// Like [`handle`](Self::handle), but first compares the types with the keyspace's schema.
    pub(crate) fn typed_handle<K: KeyType, V: ValueType>(
        &self,
        id: KeyspaceId,
        found: Layout,
    ) -> Result<Keyspace<K, V>> {
        let (layout, unrecorded) = schemas::adopt::<K, V>(self.store(), id, found)?;
        Ok(self.handle(id, layout).with_unrecorded(unrecorded))
    }

    /// Returns a handle of an existing keyspace. If its keys expire, this also starts the
    /// background job that deletes them.
    pub(crate) fn handle<K, V>(&self, id: KeyspaceId, found: Layout) -> Keyspace<K, V> {
        if found.expires() {
            self.store().wake_purger();
        }
        Keyspace::new(Arc::clone(self.store()), id, found.into()).bound_to_name()
    }

    /// Returns the keyspace with this name, even if it is hidden.
    pub(crate) fn find(&self, name: &str) -> Result<Option<(KeyspaceId, Layout)>> {
        let view = self.store().current()?.view();
        let Some(id) = view.keyspace(name) else { return Ok(None) };
        Ok(Some((id, Layout::decode_supported(view.keyspace_name(id).unwrap_or_default())?)))
    }

    /// Returns the keyspace with the name of `wanted`, which may have other properties.
    pub(crate) fn find_or_create(&self, wanted: &Layout) -> Result<(KeyspaceId, Layout)> {
        // The loop repeats only if somebody drops the keyspace right after its creation.
        loop {
            if let Some(found) = self.find(wanted.name())? {
                return Ok(found);
            }

            // The entry is encoded here only to refuse an invalid name before anything is written.
            engine::keyspace_create_entry(&wanted.encode())?;
            schemas::reserve_internal_keyspace(self.store())?;
            self.store().commit(Write::durable(Action::CreateKeyspace(wanted.encode())))?;
        }
    }

    /// Lists the names of all keyspaces in order of creation, starting with `default`.
    ///
    /// # Errors
    ///
    /// Those of a read from a [`Keyspace`](Keyspace#errors).
    pub fn keyspace_names(&self) -> Result<Vec<String>> {
        let keyspaces = self.store().view()?.keyspaces().into_iter();
        let names = keyspaces.map(|(_, stored)| Layout::decode(&stored).name().to_owned());
        Ok(names.filter(|name| !is_internal(name)).collect())
    }

    /// Durably drops a keyspace with all its keys, in constant time. Its handles then return
    /// [`Error::KeyspaceDropped`], even if the name is used again. Older snapshots can still read
    /// it. [`raw_keyspace`](Db::raw_keyspace) gives a handle without the keyspace's types. A handle
    /// from before a [swap](Db::swap_keyspaces) drops the data that it was opened with.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for the `default` keyspace, or an error of the disk.
    ///
    /// # Limitations
    ///
    /// The name of a dropped keyspace stays in memory and in the manifest, at about 100 bytes each.
    /// The log refers to keyspaces by number, and the change feed needs their names.
    pub fn drop_keyspace<K, V>(&self, keyspace: &Keyspace<K, V>) -> Result<()> {
        closure::check_outside(self.store())?;
        match keyspace.id_in(self.store())? {
            KeyspaceId::DEFAULT => {
                Err(Error::InvalidArgument("the default keyspace cannot be dropped".into()))
            }
            id => {
                self.store().current()?;
                self.store().commit(Write::durable(Action::DropKeyspace(id)))?;

                // The drop has succeeded. A schema that stays behind is never read again.
                let _ = schemas::delete(self.store(), id);
                Ok(())
            }
        }
    }

    /// Starts an empty batch of writes.
    pub fn batch(&self) -> Batch {
        Batch::new(Arc::clone(self.store()))
    }

    /// Returns a consistent view of all keyspaces. It includes every acknowledged write.
    pub fn snapshot(&self) -> Snapshot {
        let store = self.store();
        Snapshot::in_closure(store)
            .unwrap_or_else(|| Snapshot::new(Arc::clone(store), store.view()))
    }

    /// Like [`snapshot`](Db::snapshot), but does not block while a replicated store confirms that
    /// it is current. Reads of the snapshot never use the network.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// # futures_lite::future::block_on(async {
    /// db.put_async("tide", "high").await?;
    /// let snapshot = db.snapshot_async().await;
    /// assert!(snapshot.get_async(&db, "tide").await?.is_some());
    /// # Ok::<_, strandline::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub async fn snapshot_async(&self) -> Snapshot {
        Snapshot::new_async(self.store()).await
    }

    /// Starts a transaction. Use [`transact`](Db::transact) to retry conflicts automatically.
    pub fn transaction(&self) -> Transaction {
        Transaction::new(self.store())
    }

    /// Runs `body` in a transaction and commits it. After a conflict it runs `body` again, so
    /// `body` should have no other effects.
    ///
    /// While `body` runs, the commit also validates the plain reads of this store on the same
    /// thread, such as `db.get`, and the reads of a [`Snapshot`] that is taken there. They see the
    /// committed state on which the transaction is based. A plain read of a key that `body` has
    /// written fails with [`Error::UncommittedRead`], and a plain write is refused. A snapshot or an
    /// iterator that existed before is not validated, and neither are plain reads on other threads.
    ///
    /// The transaction finishes however slow it is and however busy its keys are: when it runs
    /// again, other writes to what it has read wait for it. It may then read writes that are still
    /// being synced, and returns only once those are committed. Transactions on one key thus share
    /// fsyncs like plain writes.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// let is_new = db.transact(|tx| {
    ///     let is_new = tx.get(&db, "user/ada")?.is_none();
    ///     if is_new {
    ///         tx.put(&db, "user/ada", "Ada Lovelace")?;
    ///     }
    ///     Ok::<_, strandline::Error>(is_new)
    /// })?;
    /// assert!(is_new);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The error of `body`, in which case nothing is written, or that of [`Batch::commit`].
    /// [`Error::NestedTransaction`] if this is called from the `body` of a transaction in any
    /// store. Within `body`, plain writes and new transactions of this store get that error too.
    ///
    /// [`Error::Conflict`] means that keys which `body` reads keep expiring while it runs, or that
    /// it keeps waiting for a thread that changes what it has read. So do not take a lock in `body`
    /// that a writer of those keys holds: that writer stalls in each attempt, for 100 ms or about
    /// twice the time that `body` needs otherwise.
    ///
    /// # Limitations
    ///
    /// - While `body` runs again, writes to the keys that it has read wait for it. If it reads
    ///   other keys in each attempt, writes to the whole keyspace wait. If its node dies, the wait
    ///   lasts for up to about a second plus twice its run time.
    /// - An async write that waits in this way also delays the later writes of its process, to keep
    ///   their order.
    /// - The call fails with `Conflict` after 32 attempts during which a key that `body` had read
    ///   expired. To scan many short-lived keys, take a snapshot before the call.
    pub fn transact<T, E: From<Error>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        transact(self.store(), body).map(|(output, _)| output)
    }

    /// Like [`transact`](Db::transact), but also returns the position of the commit. A consumer of
    /// the [change feed](Db::changes) has seen the transaction once it has reached that position.
    ///
    /// A transaction that writes nothing gets a position that includes all that it has read.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let mut feed = db.changes(db.position())?;
    /// let ((), position) = db.transact_with_position(|tx| tx.put(&db, "order/17", "paid"))?;
    /// assert_eq!(feed.try_next()?.unwrap().position, position);
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`transact`](Db::transact).
    pub fn transact_with_position<T, E: From<Error>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<(T, Position), E> {
        transact(self.store(), body)
    }

    /// Like [`transaction`](Db::transaction), but does not block while a replicated store confirms
    /// that it is current. Reads of the transaction never use the network.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// # futures_lite::future::block_on(async {
    /// let mut tx = db.transaction_async().await;
    /// tx.put(&db, "tide", "high")?;
    /// tx.commit_async().await
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub async fn transaction_async(&self) -> Transaction {
        Transaction::new_async(self.store()).await
    }

    /// Like [`transact`](Db::transact), but waits for the network, for fsyncs and for other
    /// transactions without blocking, on any async runtime.
    ///
    /// `body` first runs in the caller's task. After a conflict it runs on another thread, so it
    /// must own what it uses. If the future is dropped, the transaction commits once or not at all.
    ///
    /// The reads of `body` block if they need the disk. To avoid that, use
    /// [`transaction_async`](Db::transaction_async) with [`Transaction::get_async`].
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(&dir)?;
    /// let visits = db.keyspace("visits")?;
    /// let visit = db.transact_async(move |tx| {
    ///     let count = tx.get(&visits, "home")?.map_or(0, |count| count[0]);
    ///     tx.put(&visits, "home", [count + 1])
    /// });
    /// futures_lite::future::block_on(visit)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same as [`transact`](Db::transact).
    pub async fn transact_async<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        transact_async(self.store(), body).await.map(|(output, _)| output)
    }

    /// Like [`transact_with_position`](Db::transact_with_position), but waits like
    /// [`transact_async`](Db::transact_async).
    ///
    /// # Errors
    ///
    /// The same as [`transact`](Db::transact).
    pub async fn transact_with_position_async<
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    >(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E> + Send + 'static,
    ) -> Result<(T, Position), E> {
        transact_async(self.store(), body).await
    }

    /// Returns the position of the last commit that this node has applied.
    pub fn position(&self) -> Position {
        // The epochs are read last, so that they cover the index.
        let applied = self.store().applied();
        self.store().positions().of(applied)
    }

    /// Returns the number of log entries up to `position`, for a fuzzer that counts commits.
    #[doc(hidden)]
    pub fn index_of(&self, position: Position) -> Option<u64> {
        self.store().positions().index(position).map(|index| index.0)
    }

    /// Reverses [`index_of`](Db::index_of).
    #[doc(hidden)]
    pub fn position_of(&self, index: u64) -> Position {
        self.store().positions().of(engine::Index(index))
    }

    /// Returns a number that identifies the series of commits to which [`Position`]s refer, like a
    /// timeline in PostgreSQL. It stays the same across restarts and elections, and on all nodes.
    ///
    /// A restored backup, a checkpoint, a local store that becomes replicated and a store that
    /// `Node::recover` has rebuilt each have a new timeline.
    ///
    /// The change feed refuses the positions of commits that another timeline has lost, so a
    /// consumer need not compare timelines.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let saved_timeline = db.timeline()?;
    /// let saved_position = db.position();
    ///
    /// let feed = db.changes(saved_position)?;
    /// assert_eq!(db.timeline()?, saved_timeline);
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Those of a read from a [`Keyspace`](Keyspace#errors).
    ///
    /// # Limitations
    ///
    /// A plain copy of a store's files has the same timeline, and so has a store that has lost its
    /// last commits. Only their positions differ.
    pub fn timeline(&self) -> Result<u64> {
        let engine = self.store().current()?;
        self.store().writer()?.role().timeline(&engine)
    }

    /// Lets a [read-only](Options::read_only) store see what its writer has acknowledged since it
    /// was opened, and returns the new position. Existing snapshots and iterators keep their state.
    /// Any other store is always current.
    ///
    /// This reads only the new writes. If the writer has flushed or compacted meanwhile, it opens
    /// the new tables and replays the writes that are not in a table yet.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let writer = strandline::Db::open(&dir)?; // Usually in another process.
    /// let reader = strandline::Db::options().read_only(true).open(&dir)?;
    /// writer.put("key", "value")?;
    /// assert!(!reader.contains_key("key")?);
    /// reader.catch_up()?;
    /// assert!(reader.contains_key("key")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Those of [`Options::open`], and [`Error::Incompatible`] if the directory now holds
    /// another store, or one that lacks commits which the reader has seen. It then keeps its state.
    ///
    /// # Limitations
    ///
    /// - A stale replica replays its unflushed writes in every call.
    /// - If the writer replaces its files faster than the reader can recover, the call fails with
    ///   `Unavailable`. So it does while an ingestion of more than 16 MiB is in the log but not yet
    ///   in tables, because the reader would have to build those in memory. Both apply to opening
    ///   too.
    /// - Corruption at the end of the WAL looks like a write in progress. It is reported only once
    ///   a later write or the WAL's watermark proves that the missing writes were durable.
    pub fn catch_up(&self) -> Result<Position> {
        self.store().catch_up_with_files()?;
        Ok(self.position())
    }

    /// Returns the sizes and the activity of the store on this node.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] or [`Error::Forked`].
    pub fn statistics(&self) -> Result<Statistics> {
        Ok(Statistics::of(self.store(), &*self.store().engine()?))
    }

    /// Returns a feed of the commits after the position `after`. See [`ChangeFeed`]. It reports
    /// typed keys and values as bytes; [`Commit::changes_in`](crate::Commit::changes_in) and
    /// [`Keyspace::changes`] decode them.
    ///
    /// # Errors
    ///
    /// [`Error::ChangesTrimmed`] if those commits are no longer in the WAL, or `after` is of a
    /// commit that this store does not have, or from before a forced recovery.
    /// [`Error::InvalidArgument`] if the store has not reached `after`, or is a stale replica.
    pub fn changes(&self, after: Position) -> Result<ChangeFeed> {
        ChangeFeed::new(Arc::clone(self.store()), after, None)
    }

    /// Waits until all earlier writes are on disk. Only writes at
    /// [`Durability::Memory`](crate::Durability::Memory) need this.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] if the disk fails, or the directory was removed.
    pub fn sync(&self) -> Result<()> {
        self.store().writer()?.sync()?;
        self.store().check_directory()
    }

    /// Removes from this node's files every key and value that was deleted, overwritten or expired
    /// before the call, in any keyspace. That includes range deletions and dropped keyspaces.
    ///
    /// Once the call has returned `Ok`, no crash brings such a value back. After an error or a crash
    /// during the call, the store is intact, and you call it again. Reads and writes continue
    /// meanwhile. The call rewrites all tables, like `compact_range(..)` in every keyspace, so erase
    /// many deletions at once. It keeps to [`compaction_rate`](Options::compaction_rate).
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// db.put("user/17", "Ada Lovelace")?;
    /// db.delete("user/17")?;
    /// db.erase_deleted()?;
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// In a replicated store, call it on every node, and on the leader first. On a data node it
    /// covers the deletions that any node has acknowledged. It trims the Raft log, so a node that is
    /// down catches up from a snapshot. It also deletes the stored replies of commands, so a write
    /// whose reply is lost at that moment ends with [`Error::Unknown`]. On a witness it succeeds only
    /// while all data nodes are running.
    ///
    /// # Errors
    ///
    /// - [`Error::NotErased`] names the [`Holder`](crate::Holder) of a file that must stay, such as
    ///   a snapshot or the change feed. The call first waits up to 5 seconds for each holder.
    /// - [`Error::DiskFull`] if there is no room for a few WAL segments and tables.
    /// - [`Error::Closed`] if the store is closed meanwhile.
    /// - [`Error::Cancelled`] after [`cancel_manual_compactions`](Db::cancel_manual_compactions).
    /// - Otherwise as for a write to a [`Keyspace`](Keyspace#errors).
    ///
    /// # Limitations
    ///
    /// - The call trims the WAL as far as [`retain_commits`](Options::retain_commits) and the open
    ///   change feeds of this `Db` allow. A feed that is opened later at an older position, or that is
    ///   in another process, can get [`Error::ChangesTrimmed`].
    /// - The names of dropped keyspaces remain, so keep personal data out of them.
    /// - Backups, checkpoints and other copies keep their values. So can the free blocks of the
    ///   file system and of the device, because files are removed and not overwritten.
    /// - A replica that has not been erased can pass the values on, if it leads and sends a
    ///   snapshot.
    pub fn erase_deleted(&self) -> Result<()> {
        #[cfg(feature = "backup")]
        let _hurry = self.store().monitor().backups().map(|backups| backups.hurry());
        erase::run(self.store())
    }

    /// Returns [the store's time](Transaction::now) to that of the clock, after a clock that was
    /// ahead has been corrected.
    ///
    /// The time of commands never runs backwards by itself, so one command under such a clock keeps
    /// the store ahead. A replicated store is affected only if most of its clocks were wrong, or
    /// its only one. Call this once, on any node. The effect is durable and reaches all replicas.
    ///
    /// Later commands can then have earlier times than those before the call. Deadlines and other
    /// times that were stored meanwhile stay as they are. A key that had expired only by the wrong
    /// time, and is not deleted yet, [can return](Db::expiring_keyspace).
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # let db = strandline::Db::temporary()?;
    /// if db.transaction().now() > SystemTime::now() + Duration::from_secs(60) {
    ///     db.reset_time()?;
    /// }
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::NestedTransaction`] inside a command. Otherwise as for a write to a
    /// [`Keyspace`](Keyspace#errors). It is safe to call this again after any error.
    pub fn reset_time(&self) -> Result<()> {
        let writer = self.store().writer()?;
        writer.reset_time()?;
        purge::follow_clock(&writer)
    }

    /// Writes a consistent, durable copy of the store to the directory `path`, which can then be
    /// opened like any other store. Returns the position of the last commit in the copy.
    ///
    /// The copy includes every write that was acknowledged before the call, and writes continue
    /// meanwhile. On the same file system the tables are hard-linked, which takes almost no time or
    /// space but does not protect against the loss of that disk. Elsewhere, without hard links, and
    /// from a read-only store, they are copied. The copy of a replicated store is not replicated.
    ///
    /// A read-only store copies the state that it shows, so [`catch_up`](Db::catch_up) first.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let db = strandline::Db::open(dir.path().join("store"))?;
    /// # let backup = dir.path().join("backup");
    /// db.put("key", "value")?;
    /// db.checkpoint(&backup)?;
    /// assert!(strandline::Db::open(&backup)?.contains_key("key")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if `path` is not empty, is a URL or starts with `~`,
    /// [`Error::Corruption`] if a table is [known to be corrupt](Db::corruption), or an error of
    /// the disk. After an error or a crash, remove the directory. Its first file marks it as
    /// incomplete, so [`open`](Db::open) refuses it.
    pub fn checkpoint(&self, path: impl AsRef<Path>) -> Result<Position> {
        let path = path.as_ref();
        engine::check_path(path)?;
        let engine = self.store().current()?;
        // Tables are linked or copied unchecked. The copy gets a new WAL and manifest, so damage
        // to those does not reach it.
        if let Some(corruption) = engine.corruption() {
            return Err(corruption.into());
        }
        let is_writer = !self.store().is_read_only();
        let Destination { disk, dir, wal } = Destination::open(self.store(), path)?;

        let position = |index| self.store().positions().of(index);
        let position_of = |index| Some(position(index).0);

        // Only a writer may use hard links. A table that a reader has flushed exists only in
        // memory, so a link would get the writer's table of the same name.
        Ok(position(engine.checkpoint_with(disk, &dir, wal, is_writer, position_of)?))
    }

    /// Cancels the calls of [`compact_range`](Keyspace::compact_range), in all keyspaces, and of
    /// [`erase_deleted`](Db::erase_deleted) that are in progress on this node. It does not wait for
    /// them. An erasure that has rewritten the tables ends early only if it has to wait.
    ///
    /// Each fails with [`Error::Cancelled`] once its current step has ended, which is at most a
    /// flush of the memtables. The space that it has freed so far stays free. Automatic compaction
    /// and later calls are not affected, so repeat this if the call may not have begun yet:
    ///
    /// ```
    /// # use std::{thread, time::Duration};
    /// # let db = strandline::Db::temporary()?;
    /// let handle = db.clone();
    /// let compaction = thread::spawn(move || handle.compact_range(..));
    /// while !compaction.is_finished() {
    ///     db.cancel_manual_compactions()?;
    ///     thread::sleep(Duration::from_millis(10));
    /// }
    /// assert!(matches!(compaction.join(), Ok(Ok(()) | Err(strandline::Error::Cancelled))));
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] if the store is closed, which has ended those calls too.
    pub fn cancel_manual_compactions(&self) -> Result<()> {
        self.store().engine()?.cancel_manual_compactions();
        Ok(())
    }

    /// Returns an error for each corrupt or missing file that the store has found and still uses.
    /// Of the tables, only the first is listed. This call does no I/O, so it can be polled.
    ///
    /// An open store verifies all its files in the background, at the
    /// [scrub rate](crate::Options::scrub_rate). Reads and compactions add what they find. A closed
    /// store returns only [`Error::Closed`].
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let db = strandline::Db::open(dir.path())?;
    /// assert!(db.corruption().is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn corruption(&self) -> Vec<Error> {
        match self.store().engine() {
            Ok(engine) => engine.findings().into_iter().map(Error::from).collect(),
            Err(error) => vec![error],
        }
    }

    /// Syncs all writes and unlocks the directory. All other handles, snapshots, iterators and
    /// feeds then fail with [`Error::Closed`]. Dropping the last handle also closes the store, but
    /// cannot report an error.
    ///
    /// A WAL of more than 1 MiB is flushed and trimmed, so that the directory is small and opens
    /// without a replay.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] if some writes could not be synced, the disk failed while the store was
    /// being marked as closed, or the directory was removed.
    pub fn close(self) -> Result<()> {
        self.store().close()
    }
}
