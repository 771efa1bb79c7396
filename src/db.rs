//! The handle of a store.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use strandline_engine::{self as engine, KEYSPACE_DEFAULT_NAME, KeyspaceId};
use strandline_wal::disk::{Disk, RealDisk, SyncMethod};

use crate::write::Store;
use crate::{Batch, ChangeFeed, Error, Keyspace, Options, Position, Result, Snapshot, Transaction};

/// How often [`Db::transact`] runs a transaction before it reports the conflict.
const ATTEMPTS_MAX: usize = 1000;

/// A store in a directory.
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

    pub(crate) fn open_on(disk: Arc<dyn Disk>, path: &Path, options: &Options) -> Result<Db> {
        let store = Arc::new(Store::open(disk, path, options)?);
        Ok(Db { default: Keyspace::new(store, KeyspaceId::DEFAULT, KEYSPACE_DEFAULT_NAME) })
    }

    fn engine(&self) -> &engine::Db {
        self.store().engine()
    }

    /// Returns the keyspace with this name, and creates it durably if it does not exist. Keyspaces
    /// share one WAL and one tree, so a store can have thousands of them.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] unless the name has 1 to 255 bytes, or an error of the disk.
    pub fn keyspace(&self, name: &str) -> Result<Keyspace> {
        let id = self.store().writer().create_keyspace(name)?;
        Ok(Keyspace::new(Arc::clone(self.store()), id, name))
    }

    /// Lists the names of all keyspaces in order of creation, starting with `default`.
    pub fn keyspace_names(&self) -> Vec<String> {
        self.engine().view().keyspaces().into_iter().map(|(_, name)| name).collect()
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
            id => self.store().writer().drop_keyspace(id),
        }
    }

    /// Starts an empty batch of writes.
    pub fn batch(&self) -> Batch {
        Batch::new(Arc::clone(self.store()))
    }

    /// Returns a consistent view of all keyspaces. It includes every acknowledged write.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(Arc::clone(self.store()), self.engine().view())
    }

    /// Starts a transaction. Use [`transact`](Db::transact) to retry conflicts automatically.
    pub fn transaction(&self) -> Transaction {
        Transaction::new(self.store())
    }

    /// Runs `body` in a transaction and commits it. After a conflict it runs `body` again, up to
    /// 1,000 times, so `body` should have no other effects.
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
    /// The error of `body`, in which case nothing is written, or that of [`Transaction::commit`].
    pub fn transact<T, E: From<Error>>(
        &self,
        mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        for _ in 0..ATTEMPTS_MAX {
            let mut transaction = self.transaction();
            let output = body(&mut transaction)?;
            match transaction.commit() {
                Ok(_) => return Ok(output),
                Err(Error::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Conflict.into())
    }

    /// Returns the position of the last commit that readers can see.
    pub fn position(&self) -> Position {
        Position(self.engine().applied().0)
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
        Ok(self.engine().log().sync()?)
    }

    /// Writes a consistent, durable copy of the store to the directory `path`, which can then be
    /// opened like any other store. Returns the position of the last commit in the copy.
    ///
    /// The copy includes every write that was acknowledged before the call, and writes continue
    /// meanwhile. On the same file system the tables are hard-linked, which takes almost no time or
    /// space but does not protect against the loss of that disk. Elsewhere they are copied.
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
    /// an error or a crash, remove the directory. An incomplete copy is refused by
    /// [`open`](Db::open), or is empty if nothing had been written yet.
    pub fn checkpoint(&self, path: impl AsRef<Path>) -> Result<Position> {
        let path = path.as_ref();
        let disk = match self.store().simulated_disk() {
            Some(disk) => Arc::clone(disk),
            // The destination may be another file system, and plain fsync works on all of them.
            None => Arc::new(RealDisk::open(path, Some(SyncMethod::PortableFsync))?),
        };
        Ok(Position(self.engine().checkpoint_to(disk, path, Default::default())?.0))
    }

    /// Returns an error for each corrupt or missing file that the store has found and still uses.
    /// Of the tables, only the first is listed. This call does no I/O, so it can be polled.
    ///
    /// An open store verifies all its files in the background, at the
    /// [scrub rate](crate::Options::scrub_rate). Reads and compactions add what they find.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let db = strandline::Db::open(dir.path())?;
    /// assert!(db.corruption().is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn corruption(&self) -> Vec<crate::Error> {
        self.engine().findings().into_iter().map(crate::Error::from).collect()
    }

    /// Syncs all writes and unlocks the directory. Writes through other handles then fail with
    /// [`Error::Closed`]. Dropping the last handle does the same, but cannot report an error.
    ///
    /// Reads through other handles keep returning the data as it was at closing, even if the
    /// directory is opened again.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] if some writes could not be synced.
    pub fn close(self) -> Result<()> {
        Ok(self.engine().close()?)
    }
}
