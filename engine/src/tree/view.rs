//! Views: consistent snapshots for reading.
//!
//! A view holds the memtables and the version that were current when it was created, and reads them
//! at its index. Later writes, flushes and compactions do not affect it. It borrows nothing, so it
//! can be kept and sent to other threads. While it exists, its files are not removed, so a
//! forgotten view wastes space; the statistics count open views.
//!
//! Each view also pins its index. Compaction keeps every cell that is visible at a pinned index.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::compaction::flush::Sealed;
use crate::compaction::merge_cursor::MergeCursor;
use crate::manifest::version::Version;
use crate::memtable::{Memtable, MemtableCursor};
use crate::tree::dead_ranges::DeadRanges;
use crate::tree::visible::Visible;
use crate::types::cursor::Cursor;
use crate::types::key::full_key;
use crate::types::key::{CellKind, Found};
use crate::types::keyspace::Keyspaces;
use crate::{Index, KeyspaceId, Pair, Range, Read, Result, ScanItem, Value};

/// The memtables and tables at one moment. A state is immutable, except that its active memtable
/// grows.
#[derive(Clone)]
pub(crate) struct State {
    /// The memtable that receives writes.
    pub active: Arc<Memtable>,
    /// The memtables waiting for a flush, newest first.
    pub sealed: Vec<Arc<Sealed>>,
    /// The tables.
    pub version: Arc<Version>,
    /// The key ranges that scans can skip. Shared with later states until a checkpoint is
    /// installed.
    pub dead_ranges: Arc<DeadRanges>,
    /// The catalogue as of the last applied entry.
    pub keyspaces: Arc<Keyspaces>,
    /// The corruption because of which the engine was opened without tables. Every read returns it.
    pub missing: Option<Arc<strandline_wal::Error>>,
}

impl State {
    /// Returns the value of `key` as of `at`, which must not be below the flushed index.
    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &[u8], at: Index) -> Result<Option<Value>> {
        self.check()?;
        if !self.keyspaces.is_live(keyspace) {
            return Ok(None);
        }
        let full_key = full_key(keyspace, key);
        self.visible_value(&full_key, self.newest(&full_key, at)?, at)
    }

    /// Returns the value that a reader at `at` sees of `full_key`, given its newest visible cell.
    ///
    /// # Errors
    ///
    /// If the cell is a pointer whose value cannot be read.
    pub(crate) fn visible_value(
        &self,
        full_key: &[u8],
        newest: Option<Found>,
        at: Index,
    ) -> Result<Option<Value>> {
        let Some(Found { index, kind, value }) = newest else { return Ok(None) };
        if self.memtables().any(|memtable| memtable.deleted_ranges.hides(full_key, index, at)) {
            return Ok(None);
        }
        match kind {
            CellKind::Put => Ok(Some(value)),
            CellKind::Delete => Ok(None),
            CellKind::Pointer => self.version.follow(full_key, index, &value).map(Some),
        }
    }

    /// Returns the index of the last entry at or below `at` that changed `key`.
    pub(crate) fn last_change(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        at: Index,
    ) -> Result<Option<Index>> {
        self.check()?;
        Ok(self.newest(&full_key(keyspace, key), at)?.map(|found| found.index))
    }

    /// Returns the newest cell of `full_key` at or below `at`.
    pub(crate) fn newest(&self, full_key: &[u8], at: Index) -> Result<Option<Found>> {
        match self.memtables().find_map(|memtable| memtable.get(full_key, at)) {
            Some(found) => Ok(Some(found)),
            None => self.version.get(full_key, at),
        }
    }

    /// Returns the index of the last entry before the active memtable.
    pub(crate) fn last_sealed(&self) -> Index {
        self.sealed.first().map_or(self.version.flushed, |sealed| sealed.last)
    }

    /// Fails if the engine was opened without tables.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.missing {
            Some(error) => Err(error.duplicate().into()),
            None => Ok(()),
        }
    }

    /// Iterates over the memtables, newest first.
    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        std::iter::once(&self.active).chain(self.sealed.iter().map(|sealed| &sealed.memtable))
    }

    /// Returns a cursor over the cells of all memtables and tables.
    pub(crate) fn cursor(&self) -> StateCursor {
        let mut cursors: Vec<Box<dyn Cursor + Send>> = Vec::new();
        for memtable in self.memtables() {
            cursors.push(Box::new(MemtableCursor::new(Arc::clone(memtable))));
        }
        for cursor in self.version.cursors() {
            cursors.push(cursor);
        }
        MergeCursor::new(cursors)
    }
}

/// A cursor over a whole state. It keeps the memtables and tables alive.
type StateCursor = MergeCursor<Box<dyn Cursor + Send>>;

/// An iterator over a range of a [`View`] that borrows nothing. It ends after its first error.
pub struct Scan(Visible<Arc<State>, StateCursor>);

impl Iterator for Scan {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next()
    }
}

/// The number of open views at each index.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    held: Mutex<BTreeMap<Index, usize>>,
}

impl Pins {
    /// Pins the index returned by `now`. It is read under the lock, so no floor above it can be
    /// computed meanwhile.
    fn pin(self: &Arc<Self>, now: impl FnOnce() -> Index) -> Pin {
        let mut held = self.held.lock().expect("the pin lock is not poisoned");
        let index = now();
        *held.entry(index).or_insert(0) += 1;
        Pin { pins: Arc::clone(self), index }
    }

    /// Returns the lowest index that any current or future reader can use.
    pub(crate) fn floor(&self, now: impl FnOnce() -> Index) -> Index {
        let held = self.held.lock().expect("the pin lock is not poisoned");
        let now = now();
        held.keys().next().map_or(now, |oldest| now.min(*oldest))
    }

    /// Returns the number of open views.
    pub(crate) fn count(&self) -> usize {
        self.held.lock().expect("the pin lock is not poisoned").values().sum()
    }
}

/// Keeps one index pinned until it is dropped.
struct Pin {
    pins: Arc<Pins>,
    index: Index,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut held = self.pins.held.lock().expect("the pin lock is not poisoned");
        let count = held.get_mut(&self.index).expect("a pin is registered until it is dropped");
        *count -= 1;
        if *count == 0 {
            held.remove(&self.index);
        }
    }
}

/// A consistent snapshot of the store at one index.
pub struct View {
    state: Arc<State>,
    pin: Pin,
}

impl std::fmt::Debug for View {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("View").field("index", &self.index()).finish_non_exhaustive()
    }
}

impl View {
    /// Creates a view of `state` at the index returned by `applied`. The caller must prevent
    /// sealing meanwhile, so that the state holds every entry up to that index.
    pub(crate) fn new(
        state: Arc<State>,
        pins: &Arc<Pins>,
        applied: impl FnOnce() -> Index,
    ) -> View {
        let pin = pins.pin(applied);
        View { state, pin }
    }

    /// Returns the index of the last entry that this view sees.
    pub fn index(&self) -> Index {
        self.pin.index
    }

    /// Returns the state that the view reads.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Like [`Read::range`], but the iterator can outlive the view and move to another thread.
    pub fn scan(&self, keyspace: KeyspaceId, range: &Range) -> Scan {
        let state = Arc::clone(&self.state);
        Scan(Visible::new(self.state.cursor(), state, self.index(), keyspace, range))
    }

    /// Looks up a keyspace by name, as of the view's index.
    pub fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.state.keyspaces.find(name)
    }

    /// Lists the keyspaces as of the view's index, in order of their numbers.
    pub fn keyspaces(&self) -> Vec<(KeyspaceId, String)> {
        let live = self.state.keyspaces.live();
        live.map(|keyspace| (keyspace.id, keyspace.name.clone())).collect()
    }

    /// Reads and hashes all visible data. The digest depends only on keyspaces, keys and values,
    /// not on the layout of tables or on the entries that wrote them.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn digest(&self) -> Result<u64> {
        let mut digest = Digest::new();
        for (id, name) in self.keyspaces() {
            digest.add(&id.0.to_le_bytes());
            digest.add(name.as_bytes());
            let mut count = 0_u64;
            for pair in self.range(id, Range::all()) {
                let (key, value) = pair?;
                digest.add(&key);
                digest.add(&value);
                count += 1;
            }
            // Without the count, a pair could hash like an empty keyspace.
            digest.add(&count.to_le_bytes());
        }
        Ok(digest.finish())
    }
}

impl Read for View {
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.state.get(keyspace, key, self.index())
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        Box::new(Visible::new(self.state.cursor(), self.state(), self.index(), keyspace, &range))
    }

    fn range_bounded<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
        skip_limit: usize,
    ) -> Box<dyn Iterator<Item = Result<ScanItem>> + 'a> {
        let mut scan =
            Visible::new(self.state.cursor(), self.state(), self.index(), keyspace, &range);
        scan.limit_skips(skip_limit);
        Box::new(std::iter::from_fn(move || scan.next_item()))
    }
}

/// A 64-bit FNV-1a hash of length-prefixed byte strings. It compares replicas that trust each other
/// and does not resist deliberate collisions.
struct Digest(u64);

impl Digest {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    fn new() -> Self {
        Self(Self::OFFSET)
    }

    fn add(&mut self, bytes: &[u8]) {
        let len = u64::try_from(bytes.len()).expect("lengths fit 64 bits").to_le_bytes();
        for byte in len.iter().chain(bytes) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(Self::PRIME);
        }
    }

    fn finish(self) -> u64 {
        self.0
    }
}
