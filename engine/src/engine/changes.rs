//! `Changes`: the writes of the entry that a state machine is applying.
//!
//! The applier (`commit.rs`) passes one to `StateMachine::apply` for each command, and afterwards
//! applies the collected writes atomically.
//!
//! Writes are only appended to a batch, so the tree is unchanged if the entry fails. Reads must see
//! those writes, as with RocksDB's `WriteBatchWithIndex`. The first read after a write therefore
//! adds it to a sorted *overlay*, which is merged with the state before the entry.

use std::cell::{OnceCell, Ref, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;

use crate::tree::lsm::Tree;
use crate::tree::view::View;
use crate::types::batch::LARGE_BATCH_LEN;
use crate::types::key::{FullRange, KEYSPACE_LEN, full_key};
use crate::types::keyspace_entry;
use crate::types::pending::merge_pending;
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::{Batch, Direction, Index, KeyspaceId, Op, OpKind, Pair, Range, Read, Result, Value};

/// The writes of one entry. Reads see these writes on top of the state before the entry.
///
/// A write that fails changes nothing.
pub struct Changes<'a> {
    /// The state before the entry.
    base: &'a dyn Read,
    /// The same state, if it is that of a store.
    applied: Option<&'a AtApplied<'a>>,
    /// The entry's writes, in order.
    batch: &'a mut Batch,
    /// The encoded length of the operations that the batch held before this entry.
    start: usize,
    /// Built on demand, because most entries read nothing after they have written.
    overlay: RefCell<Overlay>,
    deferred: Option<Deferred>,
}

/// An effect of an entry that is not among the operations in its batch. The applier carries it out
/// after the state machine has returned.
pub(crate) enum Deferred {
    /// The argument of [`change_keyspaces`](Changes::change_keyspaces).
    KeyspaceCommand(Vec<u8>),
    /// The length of a large argument of [`put_command_end`](Changes::put_command_end).
    CommandEnd(usize),
}

/// A new value, or `None` for a deletion.
type Write = Option<Value>;

/// A sorted index of a prefix of the batch.
#[derive(Default)]
struct Overlay {
    /// The last write to each full key, unless a range deletion followed it.
    writes: BTreeMap<Vec<u8>, Write>,
    /// The deleted ranges. They hide every earlier version, so their log index is `Index::NEWEST`.
    deleted: RangeTombstones,
    /// The number of encoded bytes that are indexed.
    indexed_len: usize,
}

impl Overlay {
    fn add(&mut self, op: Op<'_>) {
        let write = match op.kind {
            OpKind::Put(value) => Some(Value::from(value.to_vec())),
            OpKind::Delete => None,
            OpKind::DeleteRange { .. } => return self.delete_range(op),
        };
        self.writes.insert(full_key(op.keyspace, op.key), write);
    }

    fn delete_range(&mut self, op: Op<'_>) {
        let Some(range) = op.deleted_range() else { return };
        while let Some((key, _)) = self.writes.range::<Vec<u8>, _>(&range.start..&range.end).next()
        {
            let key = key.clone();
            self.writes.remove(&key);
        }
        self.deleted.set(RangeTombstone { range, index: Index::NEWEST });
    }
}

impl<'a> Changes<'a> {
    /// Starts with no writes on top of `base`. Writes are appended to `batch`.
    pub fn new(base: &'a dyn Read, batch: &'a mut Batch) -> Self {
        let start = batch.encoded().len();
        let overlay = RefCell::new(Overlay { indexed_len: start, ..Overlay::default() });
        Self { base, applied: None, batch, start, overlay, deferred: None }
    }

    pub(super) fn of_entry(base: &'a AtApplied<'a>, batch: &'a mut Batch) -> Self {
        Self { applied: Some(base), ..Self::new(base, batch) }
    }

    /// Returns the store's state before the entry, or `None` if [`new`](Self::new) has created
    /// this. A state machine may use only what is the same in the views of all replicas.
    pub fn view_before(&self) -> Option<&'a View> {
        self.applied.map(AtApplied::view)
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// The same as [`Batch::put`].
    pub fn put(&mut self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<()> {
        self.batch.put(keyspace, key, value)
    }

    /// Deletes `key`.
    ///
    /// # Errors
    ///
    /// The same as [`put`](Changes::put).
    pub fn delete(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Result<()> {
        self.batch.delete(keyspace, key)
    }

    /// Deletes the keys in `range`, at a cost that does not depend on their number.
    ///
    /// # Errors
    ///
    /// The same as [`Batch::delete_range`].
    pub fn delete_range(&mut self, keyspace: KeyspaceId, range: &Range) -> Result<()> {
        self.batch.delete_range(keyspace, range)
    }

    /// Adds all operations of an encoded batch, or none of them.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid batch, or the entry's writes would exceed their limit.
    pub fn put_batch(&mut self, encoded: &[u8]) -> Result<()> {
        let count = self.batch.len();
        let len = self.batch.encoded().len();
        for op in Batch::decode(encoded) {
            let added = op.and_then(|op| self.batch.push(op));
            added.inspect_err(|_| self.batch.truncate(count, len))?;
        }
        Ok(())
    }

    /// Like [`put_batch`](Changes::put_batch), where `encoded` must be the last bytes of the
    /// entry's command. A large batch is then not copied, but taken from the command afterwards.
    /// This is only for [`StateMachine::apply`](crate::StateMachine::apply).
    ///
    /// The entry must not otherwise write the keys of that batch, read them afterwards, delete a
    /// range or change keyspaces.
    ///
    /// # Errors
    ///
    /// The same as [`put_batch`](Changes::put_batch). A large batch is decoded only afterwards.
    ///
    /// # Panics
    ///
    /// On a second call with a large batch for one entry.
    pub fn put_command_end(&mut self, encoded: &[u8]) -> Result<()> {
        if !(LARGE_BATCH_LEN..=crate::BATCH_LEN_MAX).contains(&encoded.len()) {
            return self.put_batch(encoded);
        }

        assert!(self.deferred.is_none(), "an entry defers at most one effect");
        self.deferred = Some(Deferred::CommandEnd(encoded.len()));
        Ok(())
    }

    /// Changes keyspaces, given the command of a `KEYSPACE` entry. This is only for
    /// [`StateMachine::apply`](crate::StateMachine::apply).
    ///
    /// The change takes effect together with the entry's writes, which must not delete a range. The
    /// entry's own reads do not see it.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`](crate::Error::Malformed) if the command is invalid.
    ///
    /// # Panics
    ///
    /// On a second call for one entry.
    pub fn change_keyspaces(&mut self, command: &[u8]) -> Result<()> {
        assert!(self.deferred.is_none(), "an entry defers at most one effect");
        keyspace_entry::decode(command)?;
        self.deferred = Some(Deferred::KeyspaceCommand(command.to_vec()));
        Ok(())
    }

    pub(crate) fn into_deferred(self) -> Option<Deferred> {
        self.deferred
    }

    fn has_writes(&self) -> bool {
        self.batch.encoded().len() > self.start
    }

    /// Returns the overlay, after indexing the writes made since the last read.
    fn overlay(&self) -> Ref<'_, Overlay> {
        let encoded = self.batch.encoded();
        // Writing needs `&mut self`, so no iterator borrows the overlay while it is out of date.
        if self.overlay.borrow().indexed_len < encoded.len() {
            let overlay = &mut *self.overlay.borrow_mut();
            for op in Batch::decode(&encoded[overlay.indexed_len..]) {
                overlay.add(op.expect("a batch decodes its own operations"));
            }
            overlay.indexed_len = encoded.len();
        }
        self.overlay.borrow()
    }

    /// Iterates over the pairs of the earlier state in `range` that no range deletion covers.
    fn base_pairs(
        &self,
        keyspace: KeyspaceId,
        mut range: Range,
    ) -> impl Iterator<Item = Result<Pair>> + use<'_, 'a> {
        let overlay = self.overlay();
        let full = FullRange::new(keyspace, &range);
        let mut pairs = self.base.range(keyspace, range.clone());

        std::iter::from_fn(move || {
            loop {
                let pair = pairs.next()?;
                let deleted = match &pair {
                    Ok(_) if overlay.deleted.is_empty() => None,
                    Ok((key, _)) => overlay.deleted.covering(&full_key(keyspace, key)),
                    Err(_) => None,
                };
                let Some(RangeTombstone { range: deleted, .. }) = deleted else {
                    return Some(pair);
                };

                // Start again behind the deleted range, which may hold any number of keys.
                match range.direction {
                    Direction::Forward if deleted.end < full.end => {
                        range.start = Bound::Included(deleted.end[KEYSPACE_LEN..].to_vec());
                    }
                    Direction::Backward if deleted.start > full.start => {
                        range.end = Bound::Excluded(deleted.start[KEYSPACE_LEN..].to_vec());
                    }
                    _ => return None,
                }
                pairs = self.base.range(keyspace, range.clone());
            }
        })
        .fuse()
    }

    /// Iterates over the entry's own writes in `range`, with one seek per step.
    fn writes_in(
        &self,
        keyspace: KeyspaceId,
        range: &Range,
    ) -> impl Iterator<Item = (Vec<u8>, Write)> + use<'_, 'a> {
        let mut rest = FullRange::new(keyspace, range);
        let direction = range.direction;
        let overlay = self.overlay();
        std::iter::from_fn(move || {
            if rest.start >= rest.end {
                return None;
            }
            let bounds = (Bound::Included(&rest.start[..]), Bound::Excluded(&rest.end[..]));
            let mut writes = overlay.writes.range::<[u8], _>(bounds);
            let (key, write) = match direction {
                Direction::Forward => writes.next()?,
                Direction::Backward => writes.next_back()?,
            };
            rest.advance_past(key, direction);
            Some((key[KEYSPACE_LEN..].to_vec(), write.clone()))
        })
    }
}

impl Read for Changes<'_> {
    fn find_keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.base.find_keyspace(name)
    }

    fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.base.has_keyspace(keyspace)
    }

    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        if self.has_writes() {
            let overlay = self.overlay();
            let key = full_key(keyspace, key);
            if let Some(write) = overlay.writes.get(&key) {
                return Ok(write.clone());
            }
            if overlay.deleted.covering(&key).is_some() {
                return Ok(None);
            }
        }
        self.base.get(keyspace, key)
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        if !self.has_writes() {
            return self.base.range(keyspace, range);
        }

        let direction = range.direction;
        let writes = self.writes_in(keyspace, &range);
        // The closure ignores the report that the scan began with many deletions.
        Box::new(merge_pending(self.base_pairs(keyspace, range), writes, direction, |_| ()))
    }
}

/// Reads the tree as of the last applied entry.
pub(super) struct AtApplied<'a> {
    tree: &'a Tree,
    /// Created when it is first needed.
    view: OnceCell<View>,
}

impl<'a> AtApplied<'a> {
    pub(super) fn new(tree: &'a Tree) -> Self {
        Self { tree, view: OnceCell::new() }
    }

    fn view(&self) -> &View {
        self.view.get_or_init(|| self.tree.view())
    }
}

impl Read for AtApplied<'_> {
    fn find_keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.tree.keyspace(name)
    }

    fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.tree.has_keyspace(keyspace)
    }

    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.tree.get(keyspace, key)
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        self.view().range(keyspace, range)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use strandline_disk::simulated::Random;

    use super::*;
    use crate::testing::{KEYSPACE, Pairs, batch, collect, key, random_range, select};

    /// A state that counts the pairs that scans take from it.
    struct Base(Pairs, Cell<usize>);

    impl Base {
        fn of(numbers: impl IntoIterator<Item = u64>) -> Base {
            Base(numbers.into_iter().map(|number| (key(number), vec![1])).collect(), Cell::new(0))
        }
    }

    impl Read for Base {
        fn get(&self, _: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
            Ok(self.0.get(key).cloned().map(Value::from))
        }

        fn range<'a>(
            &'a self,
            _: KeyspaceId,
            range: Range,
        ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
            Box::new(select(&self.0, &range).into_iter().map(|(key, value)| {
                self.1.set(self.1.get() + 1);
                Ok((key, value.into()))
            }))
        }
    }

    #[test]
    fn an_entry_reads_its_own_writes_like_a_sorted_map() {
        let base = Base::of([0, 2, 4]);
        let random_key = |random: &mut Random| key(random.below(7));
        for seed in 0..2000 {
            let mut random = Random::new(seed);
            let mut batch = Batch::new();
            let mut changes = Changes::new(&base, &mut batch);
            let mut model = base.0.clone();

            for step in 0..30 {
                let key = random_key(&mut random);
                let range = random_range(&mut random, random_key);
                match random.below(10) {
                    0 => {
                        changes.delete_range(KEYSPACE, &range).unwrap();
                        model.retain(|key, _| !range.contains(key));
                    }
                    1..4 => {
                        changes.put(KEYSPACE, &key, &[step]).unwrap();
                        model.insert(key, vec![step]);
                    }
                    4..6 => {
                        changes.delete(KEYSPACE, &key).unwrap();
                        model.remove(&key);
                    }
                    _ => {
                        let value = changes.get(KEYSPACE, &key).unwrap();
                        assert_eq!(value.as_deref(), model.get(&key).map(Vec::as_slice));
                        let found = collect(&changes, KEYSPACE, &range).unwrap();
                        assert_eq!(found, select(&model, &range), "seed {seed}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_scan_seeks_past_a_range_that_the_entry_deleted() {
        let base = Base::of(0..1000);
        let mut batch = Batch::new();
        let mut changes = Changes::new(&base, &mut batch);
        changes.delete_range(KEYSPACE, &Range::half_open(&key(1), Some(&key(999)))).unwrap();

        for range in [Range::all(), Range::all().backward()] {
            assert_eq!(changes.range(KEYSPACE, range).count(), 2);
        }
        assert!(base.1.get() < 10, "{} pairs were read", base.1.get());
    }

    #[test]
    fn a_batch_that_exceeds_the_limit_of_the_entry_adds_nothing() {
        let base = Base::of([]);
        let mut written = Batch::new();
        let mut changes = Changes::new(&base, &mut written);
        let large = vec![0; crate::VALUE_LEN_MAX];
        // Three of the largest values leave room for a small pair, but not for a fourth such value.
        for _ in 1..crate::BATCH_LEN_MAX / large.len() {
            changes.put(KEYSPACE, b"a", &large).unwrap();
        }

        let mut added = batch(b"fits", b"");
        added.put(KEYSPACE, b"b", &large).unwrap();
        assert!(matches!(
            changes.put_batch(added.encoded()),
            Err(crate::Error::BatchLength { .. })
        ));
        changes.put(KEYSPACE, b"c", b"").unwrap();
        assert!(written.ops().map(|op| op.key).eq([b"a", b"a", b"a", b"c"]));
    }
}
