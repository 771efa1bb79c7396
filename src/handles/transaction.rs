//! Transactions. The [`writer`](crate::commit::writer) explains why they are serializable and finish.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use strandline_engine::{Direction, KeyspaceId, Op, OpKind, Read};

use crate::keys::overlay::{Layered, Merge, Overlay};
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::write::history::ReadSet;
use crate::write::{Reads, Write, lock};
use crate::{Batch, Durability, Error, Iter, KeyRange, Keyspace, Position, Result, Value};

/// A serializable transaction across any keyspaces.
///
/// It reads a snapshot together with its own writes, and blocks nobody. [`commit`](Self::commit)
/// fails with [`Error::Conflict`] if something that it read has changed since the snapshot, by a
/// transaction or by a plain write. There are no lost updates, phantoms or write skew. Dropping a
/// transaction discards its writes. [`Db::transact`](crate::Db::transact) handles conflicts for
/// you.
///
/// - A scan counts as a read of the part of its range that it has passed.
/// - A transaction that only reads or only writes never conflicts.
/// - A write that restores the old value can still cause a conflict.
/// - A transaction also conflicts if it stays open while others write about 32 MiB of keys,
///   counting 256 bytes more for each commit. Values do not count.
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
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction {
    open: Result<OpenSnapshot>,
    workspace: Arc<Mutex<Workspace>>,
    batch: Batch,
}

/// A snapshot for which the writer keeps the history of later writes.
pub(super) struct OpenSnapshot {
    snapshot: Layered,
    sequence: u64,
    is_speculative: bool,
    store: Arc<Store>,
}

impl OpenSnapshot {
    /// Returns the committed index at which `reads` had the same result, or 0 if they have seen a
    /// pending write.
    #[cfg(feature = "replicated")]
    fn index_of(&self, reads: &ReadSet) -> strandline_engine::Index {
        let Layered { view, overlay } = &self.snapshot;
        let is_pending = reads.ranges().iter().any(|(id, bounds)| overlay.touches(*id, bounds));
        if is_pending { strandline_engine::Index(0) } else { view.index() }
    }
}

impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        if let Ok(writer) = self.store.writer() {
            writer.end_transaction(self.sequence);
        }
    }
}

/// The state that a transaction shares with its iterators.
#[derive(Default)]
struct Workspace {
    /// The overlay of the snapshot, followed by the transaction's own writes.
    writes: Overlay,
    keys_read: BTreeSet<(KeyspaceId, Vec<u8>)>,
    ranges_read: Vec<(KeyspaceId, Bounds)>,
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Transaction").field(&self.batch).finish()
    }
}

impl Transaction {
    pub(crate) fn new(store: &Arc<Store>, is_speculative: bool) -> Self {
        let begun = store.writer().and_then(|writer| {
            if is_speculative { writer.begin_speculative() } else { writer.begin() }
        });
        Self::of(store, begun, is_speculative)
    }

    pub(crate) async fn new_async(store: &Arc<Store>) -> Self {
        let current = store.catch_up_async().await;
        let begun = current.and_then(|()| Ok(store.writer()?.begin_visible()));
        Self::of(store, begun, false)
    }

    fn of(store: &Arc<Store>, begun: Result<(Layered, u64)>, is_speculative: bool) -> Self {
        let writes = begun.as_ref().map(|(snapshot, _)| snapshot.overlay.clone());
        let workspace = Workspace { writes: writes.unwrap_or_default(), ..Workspace::default() };

        let open = begun.map(|(snapshot, sequence)| OpenSnapshot {
            snapshot,
            sequence,
            is_speculative,
            store: Arc::clone(store),
        });
        Self { open, workspace: Arc::new(workspace.into()), batch: Batch::new(Arc::clone(store)) }
    }

    pub(super) fn open(&self) -> Result<&OpenSnapshot> {
        self.batch.store().lifecycle().check()?;
        self.open.as_ref().map_err(Error::clone)
    }

    fn source(&self, keyspace: &Keyspace) -> Result<(&OpenSnapshot, KeyspaceId)> {
        let open = self.open()?;
        let id = keyspace.id_in(&open.store)?;
        open.store.check_keyspace_in(&open.snapshot.view, id).map(|()| (open, id))
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let ((open, id), key) = (self.source(keyspace)?, key.as_ref());

        let mut workspace = lock(&self.workspace);
        let written = workspace.writes.get(id, key);
        // In a speculative transaction, the write may be somebody else's.
        if written.is_none() || open.is_speculative {
            workspace.keys_read.insert((id, key.to_vec()));
        }
        drop(workspace);

        written.map_or_else(|| Ok(open.snapshot.view.get(id, key)?), Ok)
    }

    /// Iterates over all pairs of a keyspace. See [`range`](Self::range).
    pub fn iter(&self, keyspace: &Keyspace) -> Iter {
        self.range(keyspace, ..)
    }

    /// Iterates over the pairs in `range`. The iterator includes the transaction's writes so far,
    /// but not those that it makes while iterating.
    pub fn range(&self, keyspace: &Keyspace, range: impl KeyRange) -> Iter {
        self.scan(keyspace, Bounds::of(&range))
    }

    /// Iterates over the pairs whose keys start with `prefix`. See [`range`](Self::range).
    pub fn prefix(&self, keyspace: &Keyspace, prefix: impl AsRef<[u8]>) -> Iter {
        self.scan(keyspace, Bounds::of_prefix(prefix.as_ref()))
    }

    fn scan(&self, keyspace: &Keyspace, bounds: Bounds) -> Iter {
        let store = self.batch.store();
        let (open, keyspace) = match self.source(keyspace) {
            Ok(source) => source,
            Err(error) => return Iter::new(store, Err(error), None),
        };

        let overlay = lock(&self.workspace).writes.clone();
        let source = Layered { view: Arc::clone(&open.snapshot.view), overlay };
        let merge = Merge::new(source, keyspace, bounds.clone());
        let workspace = Arc::clone(&self.workspace);
        let recorder = ScanRecorder { workspace, keyspace, bounds, slots: [None; 2] };
        Iter::new(store, Ok(merge), Some(recorder))
    }

    /// Sets `key` to `value`.
    pub fn put(
        &mut self,
        keyspace: &Keyspace,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        self.write(keyspace, key.as_ref(), OpKind::Put(value.as_ref()))
    }

    /// Deletes `key`.
    pub fn delete(&mut self, keyspace: &Keyspace, key: impl AsRef<[u8]>) -> Result<()> {
        self.write(keyspace, key.as_ref(), OpKind::Delete)
    }

    /// Deletes all keys in `range`, without reading them.
    pub fn delete_range(&mut self, keyspace: &Keyspace, range: impl KeyRange) -> Result<()> {
        let bounds = Bounds::of(&range);
        if bounds.is_empty() {
            return keyspace.id_in(&self.open()?.store).map(drop);
        }
        self.write(keyspace, &bounds.start, OpKind::DeleteRange { end: bounds.end.as_deref() })
    }

    fn write(&mut self, keyspace: &Keyspace, key: &[u8], kind: OpKind<'_>) -> Result<()> {
        let op = Op { keyspace: keyspace.id_in(&self.open()?.store)?, key, kind };
        self.batch.push(op)?;
        lock(&self.workspace).writes.apply(&op);
        Ok(())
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
        let (open, write) = self.into_write(false)?;
        Ok(open.store.commit(write)?.position)
    }

    /// Like [`commit`](Self::commit), but does not block. See [`Batch::commit_async`].
    ///
    /// # Errors
    ///
    /// The same as [`commit`](Self::commit).
    pub async fn commit_async(self) -> Result<Position> {
        let (open, write) = self.into_write(false)?;
        Ok(open.store.commit_async(write).await?.position)
    }

    /// Forgets the writes, but not the reads.
    pub(super) fn discard_writes(&mut self) {
        self.batch = Batch::new(Arc::clone(self.batch.store()));
    }

    /// Returns the write, and the snapshot that must stay open until the write is validated.
    pub(super) fn into_write(self, is_retried: bool) -> Result<(OpenSnapshot, Write)> {
        self.open()?;
        let open = self.open?;
        let needs_check = !self.batch.is_empty() || open.is_speculative;
        let mut write = self.batch.into_write();

        let workspace = lock(&self.workspace);
        let keys = workspace.keys_read.iter().map(|(id, key)| (*id, Bounds::of_key(key)));
        let set = ReadSet::new(keys.chain(workspace.ranges_read.iter().cloned()));
        drop(workspace);

        if needs_check && !set.ranges().is_empty() {
            write.reads = Some(Reads {
                #[cfg(feature = "replicated")]
                proof: match open.store.writer()?.replica() {
                    Some(_) => {
                        crate::raft::format::prove(&set, &open.snapshot, open.index_of(&set))?
                    }
                    None => Vec::new(),
                },
                set,
                sequence: open.sequence,
                is_speculative: open.is_speculative,
                is_retried,
            });
        }
        Ok((open, write))
    }
}

/// Tells a transaction how far one of its iterators has read.
pub(crate) struct ScanRecorder {
    workspace: Arc<Mutex<Workspace>>,
    keyspace: KeyspaceId,
    /// The whole range of the iterator.
    bounds: Bounds,
    /// The positions in `ranges_read` of what the front and the back have passed.
    slots: [Option<usize>; 2],
}

impl ScanRecorder {
    /// Records a step of `merge`. Unless it has found a pair, the whole range counts as read.
    pub(crate) fn record(&mut self, merge: &mut Merge, direction: Direction, has_found: bool) {
        let workspace = &mut *lock(&self.workspace);
        if let Some(skipped) = merge.take_skipped() {
            workspace.writes.skip(self.keyspace, skipped);
        }

        let is_forward = direction == Direction::Forward;
        let slot = *self.slots[usize::from(is_forward)].get_or_insert_with(|| {
            workspace.ranges_read.push((self.keyspace, self.bounds.clone()));
            workspace.ranges_read.len() - 1
        });
        let (passed, remaining) = (&mut workspace.ranges_read[slot].1, merge.remaining());
        match &remaining.end {
            _ if !has_found => passed.clone_from(&self.bounds),
            _ if is_forward => passed.end.get_or_insert_default().clone_from(&remaining.start),
            end => passed.start.clone_from(end.as_ref().expect("the back has passed a key")),
        }
    }
}
