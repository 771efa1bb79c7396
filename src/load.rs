//! Creates a keyspace together with any amount of data, atomically.
//!
//! The data is written in ordinary batches, so it needs little memory and is replicated like any
//! other. The keyspace carries a random token, and cannot be opened until an internal row marks that
//! token as complete. A later load of the same name marks it as abandoned before it drops the
//! keyspace. The row is written only once, so a load cannot both succeed and be dropped.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use strandline_engine::KeyspaceId;

use crate::handles::retry::refuse_nesting;
use crate::keys::layout::Layout;
use crate::write::{COMPLETE, LOADS_KEYSPACE, is_complete};
use crate::{
    AsKey, AsValue, Batch, Bytes, Db, Durability, Error, KeyType, Keyspace, Result, ValueType,
};

/// A batch is committed once it has this many bytes. Other writes get their turn in between.
const BATCH_SIZE: usize = 4 << 20;

const ABANDONED: &[u8] = b"abandoned";

/// Takes the pairs of [`Db::load_keyspace`], which has an example.
#[derive(Debug)]
pub struct Loader<K = Bytes, V = Bytes> {
    keyspace: Keyspace<K, V>,
    batch: Batch,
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
        if self.batch.size() >= BATCH_SIZE { self.commit() } else { Ok(()) }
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
    /// again. Only the change feed shows the pairs as they arrive. They are followed by
    /// [`FinishLoad`](crate::Change::FinishLoad), or by the drop of the keyspace if the load fails.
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
        let token = self.store().new_token();
        let wanted = Layout::of_load::<K, V>(name, token);
        wanted.check_name()?;

        let keyspace = loop {
            let (id, found) = self.find_or_create(&wanted)?;
            if found == wanted {
                break Keyspace::new(Arc::clone(self.store()), id, found.into());
            }
            if !self.abandon(id, found)? {
                return Err(Error::InvalidArgument(format!("keyspace {name:?} exists")).into());
            }
        };

        let mut loader = Loader { keyspace, batch: self.batch(), committed: Ok(()) };
        let run = || fill(&mut loader).and_then(|()| Ok(loader.commit()?));
        let filled = catch_unwind(AssertUnwindSafe(run));
        if !matches!(filled, Ok(Ok(()))) {
            // If this fails too, the keyspace stays hidden.
            let _ = self.abandon(loader.keyspace.id_in(self.store())?, wanted);
        }
        filled.unwrap_or_else(|panic| resume_unwind(panic))?;

        if !self.decide_load(token, COMPLETE)? {
            return Err(Error::KeyspaceDropped { name: name.into() }.into());
        }
        Ok(loader.keyspace)
    }

    /// Drops a keyspace if its load is unfinished, and returns whether it was.
    fn abandon(&self, id: KeyspaceId, layout: Layout) -> Result<bool> {
        let Some(token) = layout.load() else { return Ok(false) };
        if !self.decide_load(token, ABANDONED)? {
            return Ok(false);
        }

        let keyspace: Keyspace = Keyspace::new(Arc::clone(self.store()), id, layout.into());
        match self.drop_keyspace(&keyspace) {
            Ok(()) | Err(Error::KeyspaceDropped { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Records the outcome of a load unless it has one, and returns whether that is `outcome`.
    fn decide_load(&self, token: u64, outcome: &[u8]) -> Result<bool> {
        let (id, layout) = self.find_or_create(&Layout::decode(LOADS_KEYSPACE))?;
        let loads: Keyspace = Keyspace::new(Arc::clone(self.store()), id, layout.into());

        self.transact(|tx| {
            tx.set_durability(Durability::Disk);
            match tx.get(&loads, token.to_le_bytes())? {
                Some(decided) => Ok(decided == outcome),
                None => tx.put(&loads, token.to_le_bytes(), outcome).map(|()| true),
            }
        })
    }

    /// Returns whether a keyspace is hidden because its load is not complete.
    pub(crate) fn is_loading(&self, layout: &Layout) -> Result<bool> {
        let Some(token) = layout.load() else { return Ok(false) };
        Ok(!is_complete(&*self.store().view()?, token)?)
    }
}
