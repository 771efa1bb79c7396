//! Creates a keyspace together with any amount of data, atomically.
//!
//! The data is written in ordinary batches, so it needs little memory and is replicated like any
//! other. The keyspace carries a random token, and cannot be opened until an internal row marks that
//! token as complete.
//!
//! That row is written before the keyspace is created, and first says that the load is running. A
//! load that fails, or a later one of the same name, deletes the row and then drops the keyspace.
//! Neither step adds data, so both work on a disk that the load has filled. Only a running load can
//! be completed or abandoned, so a load cannot both succeed and be dropped.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use strandline_disk::reserve::Reserve;
use strandline_engine::{KeyspaceId, keyspace_create_entry};

use crate::handles::retry::refuse_nesting;
use crate::keys::layout::Layout;
use crate::write::{COMPLETE, LOADS_KEYSPACE, is_complete};
use crate::{
    AsKey, AsValue, Batch, Bytes, Db, Durability, Error, KeyType, Keyspace, Result, ValueType,
};

/// A batch is committed once it has this many bytes. Other writes get their turn in between.
const BATCH_SIZE_MAX: u64 = 4 << 20;

/// On a small volume, a batch is at most this fraction of the reserve's working space, like a
/// memtable. Larger ones can fill the disk with WAL segments and leave no room for their flush.
const BATCHES_PER_WORKING_SPACE: u64 = 16;

const RUNNING: &[u8] = b"running";

/// Takes the pairs of [`Db::load_keyspace`], which has an example.
#[derive(Debug)]
pub struct Loader<K = Bytes, V = Bytes> {
    keyspace: Keyspace<K, V>,
    batch: Batch,
    batch_size: u64,
    /// The error of a commit, which fails the load even if the caller ignores it.
    committed: Result<()>,
}

impl<K, V> Loader<K, V> {
    /// Adds a pair. Any order works, but sorted keys cause the least compaction.
    ///
    /// # Errors
    ///
    /// Those of [`Batch::put`] and [`Batch::commit`].
    pub fn put(&mut self, key: impl AsKey<K>, value: impl AsValue<V>) -> Result<()> {
        self.committed.clone()?;
        self.batch.put(&self.keyspace, key, value)?;
        if self.batch.size() as u64 >= self.batch_size { self.commit() } else { Ok(()) }
    }

    fn commit(&mut self) -> Result<()> {
        self.committed.clone()?;
        let next = Batch::new(Arc::clone(self.keyspace.store()));
        let mut full = std::mem::replace(&mut self.batch, next);

        full.set_durability(Durability::Disk);
        self.committed = full.commit().map(drop);
        self.committed.clone()
    }
}

impl Db {
    /// Creates a keyspace with the pairs that `fill` puts, atomically and durably. There is no limit
    /// on their number or total size, and other reads and writes continue meanwhile.
    ///
    /// The keyspace cannot be opened until the call has succeeded. After an error or a crash it does
    /// not appear at all. The space of a load that has crashed returns when the same name is loaded
    /// again, also on a full disk. Only the change feed shows the pairs as they arrive. They are
    /// followed by [`FinishLoad`](crate::Change::FinishLoad), or by the drop of the keyspace if the
    /// load fails.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let squares: strandline::Keyspace = db.load_keyspace("squares", |loader| {
    ///     (0..1000_u64).try_for_each(|n| loader.put(n.to_be_bytes(), (n * n).to_string()))
    /// })?;
    /// assert_eq!(squares.iter().try_count()?, 1000);
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The error of `fill`, or those of [`typed_keyspace`](Db::typed_keyspace), with a name of at
    /// most 228 bytes. [`Error::InvalidArgument`] if the keyspace exists, and
    /// [`Error::KeyspaceDropped`] if a later load of the same name has taken over.
    /// [`Error::NestedTransaction`] within the closure of a transaction.
    pub fn load_keyspace<K: KeyType, V: ValueType, E: From<Error>>(
        &self,
        name: &str,
        fill: impl FnOnce(&mut Loader<K, V>) -> Result<(), E>,
    ) -> Result<Keyspace<K, V>, E> {
        refuse_nesting()?;
        let space = self.store().engine()?.reserve().map_or(u64::MAX, Reserve::working_space);
        let batch_size = BATCH_SIZE_MAX.min(space / BATCHES_PER_WORKING_SPACE);

        let token = self.store().new_token();
        let keyspace = self.begin_load(Layout::of_load::<K, V>(name, token), token)?;
        let id = keyspace.id_in(self.store())?;

        let mut loader = Loader { keyspace, batch: self.batch(), batch_size, committed: Ok(()) };
        let run = || fill(&mut loader).and_then(|()| Ok(loader.commit()?));
        let filled = catch_unwind(AssertUnwindSafe(run));
        let completed = matches!(filled, Ok(Ok(()))).then(|| self.end_load(token, Some(COMPLETE)));

        if matches!(completed, None | Some(Ok(false) | Err(Error::DiskFull(_)))) {
            // If this fails too, the keyspace stays hidden.
            let _ = self.abandon(id, Layout::clone(loader.keyspace.layout()));
        }
        filled.unwrap_or_else(|panic| resume_unwind(panic))?;

        if completed.transpose()? != Some(true) {
            return Err(Error::KeyspaceDropped { name: name.into() }.into());
        }
        Ok(loader.keyspace)
    }

    /// Creates the hidden keyspace of a load, in place of that of any unfinished one.
    fn begin_load<K, V>(&self, wanted: Layout, token: u64) -> Result<Keyspace<K, V>> {
        wanted.check_name()?;
        keyspace_create_entry(&wanted.encode())?;

        loop {
            // On a full disk, nothing can be written until an earlier load has been dropped.
            let (id, found) = match self.find(wanted.name())? {
                Some(existing) => existing,
                None => {
                    let mut batch = self.batch();
                    batch.put(&self.loads()?, token.to_le_bytes(), RUNNING)?;
                    batch.set_durability(Durability::Disk);
                    batch.commit()?;
                    self.find_or_create(&wanted)?
                }
            };

            if found == wanted {
                return Ok(Keyspace::new(Arc::clone(self.store()), id, found.into()));
            }
            if !self.abandon(id, found)? {
                return Err(Error::InvalidArgument(format!("keyspace {:?} exists", wanted.name())));
            }
        }
    }

    /// Drops a keyspace if its load is unfinished, and returns whether it was.
    fn abandon(&self, id: KeyspaceId, layout: Layout) -> Result<bool> {
        let Some(token) = layout.load() else { return Ok(false) };
        if !self.end_load(token, None)? {
            return Ok(false);
        }

        let keyspace: Keyspace = Keyspace::new(Arc::clone(self.store()), id, layout.into());
        match self.drop_keyspace(&keyspace) {
            Ok(()) | Err(Error::KeyspaceDropped { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Replaces or deletes the row of a running load. Returns whether the row is now `outcome`.
    fn end_load(&self, token: u64, outcome: Option<&[u8]>) -> Result<bool> {
        let loads = self.loads()?;
        self.transact(|tx| {
            let row = tx.get(&loads, token.to_le_bytes())?;
            if row.as_deref().is_none_or(|row| row == COMPLETE) {
                return Ok(row.as_deref() == outcome);
            }

            tx.set_durability(Durability::Disk);
            match outcome {
                Some(row) => tx.put(&loads, token.to_le_bytes(), row)?,
                None => tx.delete(&loads, token.to_le_bytes())?,
            }
            Ok(true)
        })
    }

    fn loads(&self) -> Result<Keyspace> {
        let (id, layout) = self.find_or_create(&Layout::decode(LOADS_KEYSPACE))?;
        Ok(Keyspace::new(Arc::clone(self.store()), id, layout.into()))
    }

    /// Returns whether a keyspace is hidden because its load is not complete.
    pub(crate) fn is_loading(&self, layout: &Layout) -> Result<bool> {
        let Some(token) = layout.load() else { return Ok(false) };
        Ok(!is_complete(&*self.store().view()?, token)?)
    }
}
