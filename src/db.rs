//! The handle of a store.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use strandline_engine as engine;
use strandline_engine::{KEYSPACE_DEFAULT_NAME, KeyspaceId};
use strandline_wal::disk::{Disk, RealDisk, SyncMethod};

use crate::commit::journal::PageCache;
use crate::handles::transaction::transact;
use crate::store::Store;
use crate::write::{Action, INTERNAL_KEYSPACE, Write};
use crate::{
    Batch, ChangeFeed, Error, Keyspace, Options, Position, Result, Snapshot, Statistics,
    Transaction,
};

/// A store in a directory, which may be one replica of a replicated store.
///
/// A `Db` dereferences to its `default` [`Keyspace`], so `db.put(key, value)` works directly. It is
/// cheap to clone and can be shared between threads. The store closes when the last `Db`, keyspace,
/// batch, transaction, snapshot and change feed has been dropped.
#[derive(Clone, Debug)]
pub struct Db {
    default: Keyspace,
}

impl Deref for Db {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        &self.default
    }
}

impl Db {
    /// Opens the store in the directory `path` with the default options. It creates the store if
    /// necessary, and recovers it after a crash.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`], [`Error::Corruption`], [`Error::Incompatible`], or an error of the disk.
    pub fn open(path: impl AsRef<Path>) -> Result<Db> {
        Options::default().open(path)
    }

    /// Returns the default options, to be changed and then [opened](Options::open).
    pub fn options() -> Options {
        Options::default()
    }

    /// Opens a local store. `page_cache` is called once its directory exists.
    pub(crate) fn open_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: &Options,
        page_cache: impl FnOnce(&Path) -> PageCache,
    ) -> Result<Db> {
        Ok(Db::of(Arc::new(Store::open(disk, path, options, page_cache)?)))
    }

    pub(crate) fn of(store: Arc<Store>) -> Db {
        Db { default: Keyspace::new(store, KeyspaceId::DEFAULT, KEYSPACE_DEFAULT_NAME) }
    }

    /// Returns the keyspace with this name, and creates it durably if it does not exist. Keyspaces
    /// share one WAL and one tree, so a store can have thousands of them.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] unless the name has 1 to 255 bytes and differs from
    /// `strandline.internal`, or the error of a write.
    pub fn keyspace(&self, name: &str) -> Result<Keyspace> {
        if name == INTERNAL_KEYSPACE {
            return Err(Error::InvalidArgument(format!("the keyspace name {name} is reserved")));
        }

        // The loop repeats only if somebody drops the keyspace right after its creation.
        loop {
            if let Some(id) = self.store().current()?.keyspace(name) {
                return Ok(Keyspace::new(Arc::clone(self.store()), id, name));
            }
            engine::keyspace_create_entry(name)?;
            self.store().commit(Write::durable(Action::CreateKeyspace(name.into())))?;
        }
    }

    /// Lists the names of all keyspaces in order of creation, starting with `default`.
    ///
    /// # Errors
    ///
    /// Those of a read from a [`Keyspace`](Keyspace#errors).
    pub fn keyspace_names(&self) -> Result<Vec<String>> {
        let names = self.store().view()?.keyspaces().into_iter().map(|(_, name)| name);
        Ok(names.filter(|name| name != INTERNAL_KEYSPACE).collect())
    }

    /// Durably drops a keyspace with all its keys, in constant time. Its handles then return
    /// [`Error::KeyspaceDropped`], even if the name is used again. Older snapshots can still read
    /// it.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for the `default` keyspace, or an error of the disk.
    pub fn drop_keyspace(&self, keyspace: &Keyspace) -> Result<()> {
        match keyspace.id_in(self.store())? {
            KeyspaceId::DEFAULT => {
                Err(Error::InvalidArgument("the default keyspace cannot be dropped".into()))
            }
            id => {
                self.store().current()?;
                self.store().commit(Write::durable(Action::DropKeyspace(id))).map(drop)
            }
        }
    }

    /// Starts an empty batch of writes.
    pub fn batch(&self) -> Batch {
        Batch::new(Arc::clone(self.store()))
    }

    /// Returns a consistent view of all keyspaces. It includes every acknowledged write.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(Arc::clone(self.store()), self.store().view())
    }

    /// Starts a transaction. Use [`transact`](Db::transact) to retry conflicts automatically.
    pub fn transaction(&self) -> Transaction {
        Transaction::new(self.store(), false)
    }

    /// Runs `body` in a transaction and commits it. After a conflict it runs `body` again, so
    /// `body` should have no other effects.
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
    /// [`Error::Conflict`] means that `body` itself keeps changing what it has read, outside of the
    /// transaction.
    pub fn transact<T, E: From<Error>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        transact(self.store(), body)
    }

    /// Returns the position of the last commit that this node has applied.
    pub fn position(&self) -> Position {
        Position(self.store().applied().0)
    }

    /// Returns the sizes and the activity of the store on this node.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] or [`Error::Forked`].
    pub fn statistics(&self) -> Result<Statistics> {
        Ok(Statistics::of(self.store().engine()?))
    }

    /// Returns a feed of the commits after the position `after`. See [`ChangeFeed`].
    ///
    /// # Errors
    ///
    /// [`Error::ChangesTrimmed`] if those commits are no longer in the WAL, and
    /// [`Error::InvalidArgument`] if the store has not reached `after`.
    pub fn changes(&self, after: Position) -> Result<ChangeFeed> {
        ChangeFeed::new(Arc::clone(self.store()), after)
    }

    /// Waits until all earlier writes are on disk. Only writes at
    /// [`Durability::Memory`](crate::Durability::Memory) need this.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] if the disk fails.
    pub fn sync(&self) -> Result<()> {
        self.store().writer()?.sync()
    }

    /// Writes a consistent, durable copy of the store to the directory `path`, which can then be
    /// opened like any other store. Returns the position of the last commit in the copy.
    ///
    /// The copy includes every write that was acknowledged before the call, and writes continue
    /// meanwhile. On the same file system the tables are hard-linked, which takes almost no time or
    /// space but does not protect against the loss of that disk. Elsewhere they are copied. The
    /// copy of a replicated store is not replicated.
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
    /// [`Error::InvalidArgument`] if `path` exists and is not empty, or an error of the disk. After
    /// an error or a crash, remove the directory. Its first file marks it as incomplete, so
    /// [`open`](Db::open) refuses it.
    pub fn checkpoint(&self, path: impl AsRef<Path>) -> Result<Position> {
        let (path, engine) = (path.as_ref(), self.store().current()?);
        self.store().writer()?.check_writable()?;
        let mut wal = strandline_wal::Options::default();
        let disk: Arc<dyn Disk> = match self.store().simulated_disk() {
            Some(disk) => {
                wal.new_log_id = crate::testing::log_id(path);
                Arc::clone(disk)
            }
            // The destination may be another file system, and plain fsync works on all of them.
            None => Arc::new(RealDisk::open(path, Some(SyncMethod::PortableFsync))?),
        };
        let index = engine.checkpoint_to(Arc::clone(&disk), path, wal)?;

        // Without the state of replication, the copy is an ordinary store.
        if !engine.machine_state().is_empty() {
            let options = engine::DbOptions { background: false, ..Default::default() };
            engine::Db::open_on_disk(disk, path, options)?.close_with_machine_state(Vec::new())?;
        }
        Ok(Position(index.0))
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
    /// [`Error::Storage`] if some writes could not be synced.
    pub fn close(self) -> Result<()> {
        self.store().close()
    }
}
