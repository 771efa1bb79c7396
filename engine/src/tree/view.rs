//! Views: consistent snapshots for reading.
//!
//! A view holds the memtables and the version (the set of tables) that were current when it was
//! created, and reads them at its index. Later writes, flushes and compactions do not affect it. It
//! borrows nothing, so it can be kept and sent to other threads. While it exists, its files are not
//! removed, so a forgotten view wastes space; the statistics count open views.

use std::sync::Arc;

use arc_swap::Guard;

use crate::compaction::flush::{Ingested, Sealed};
use crate::compaction::merge_cursor::MergeCursor;
use crate::manifest::version::Version;
use crate::memtable::{Generation, Memtable};
use crate::stats::StripedCount;
use crate::table::ReadMode;
use crate::table::pointer;
use crate::tree::dead_ranges::DeadRanges;
use crate::tree::estimate::Memo;
use crate::tree::scan::{Scan, Source};
use crate::tree::visible::{Plan, Visible};
use crate::types::key::{CellKind, Found, FullRange, with_full_key};
use crate::types::keyspace::{KeyspaceName, Keyspaces};
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::{Direction, Index, KeyspaceId, Pair, Range, Read, Result, ScanItem, Value, Wanted};

/// The memtables and tables at one moment. A state is immutable, except that its active memtable
/// grows.
#[derive(Clone)]
pub(crate) struct State {
    /// The memtable that receives writes.
    pub active: Arc<Memtable>,
    /// Keeps the active memtable from replacing the cells that readers of this state can see.
    pub generation: Generation,
    /// The range deletions of the entries in the active memtable.
    pub range_tombstones: RangeTombstones,
    /// The memtables waiting for a flush, newest first.
    pub sealed: Vec<Arc<Sealed>>,
    /// The tables.
    pub version: Arc<Version>,
    /// The key ranges that scans can skip. Shared with later states until a checkpoint is
    /// installed.
    pub dead_ranges: Arc<DeadRanges>,
    /// The recent estimates of this state and of all others of the tree.
    pub estimates: Arc<Memo>,
    /// The catalogue of keyspaces as of the last applied entry.
    pub keyspaces: Arc<Keyspaces>,
    /// The lowest index at which the state may be read. It is the index of the last entry or
    /// checkpoint that did more than add cells to the active memtable, such as a range deletion.
    /// Such a change cannot be hidden from a reader at an earlier index.
    pub applied_min: Index,
    /// The number of open views of this state and of all others of the tree.
    pub open_views: Arc<StripedCount>,
    /// If the tree was opened without tables, the corruption that caused this. Every read returns
    /// it.
    pub missing: Option<Arc<strandline_wal::Error>>,
    /// Whether reads of tables wait for the disk.
    pub mode: ReadMode,
}

impl State {
    /// Returns the value of `key` as of `at`, which must not be below `applied_min`.
    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &[u8], at: Index) -> Result<Option<Value>> {
        self.look_up(keyspace, key, at, self.mode, Wanted::Value)
    }

    /// Like [`get`](Self::get), but reads tables in the given `mode`, and only what is `wanted`.
    pub(crate) fn look_up(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        at: Index,
        mode: ReadMode,
        wanted: Wanted,
    ) -> Result<Option<Value>> {
        self.check()?;
        if !self.keyspaces.is_live(keyspace) {
            return Ok(None);
        }

        with_full_key(keyspace, key, |full_key| {
            let newest = self.newest_in(mode, full_key, at)?;
            match wanted {
                Wanted::Value => self.visible_value(mode, full_key, newest),
                Wanted::Presence => {
                    let len = self.visible_len(full_key, newest)?;
                    Ok(len.map(|_| Value::tail_of(Arc::default(), 0)))
                }
            }
        })
    }

    /// Returns the value that a reader sees of `full_key`, given its newest visible cell.
    ///
    /// # Errors
    ///
    /// If the cell is a pointer whose value cannot be read.
    fn visible_value(
        &self,
        mode: ReadMode,
        full_key: &[u8],
        newest: Option<Found>,
    ) -> Result<Option<Value>> {
        let newest = newest.filter(|found| !self.hides(full_key, found.index));
        let Some(Found { index, kind, value }) = newest else { return Ok(None) };
        match kind {
            CellKind::Put => Ok(Some(value)),
            CellKind::Delete => Ok(None),
            CellKind::Pointer => {
                self.version.follow(full_key, index, pointer::value_len(&value), mode).map(Some)
            }
        }
    }

    /// Like [`visible_value`](Self::visible_value), but returns the length and follows no pointer.
    pub(crate) fn visible_len(
        &self,
        full_key: &[u8],
        newest: Option<Found>,
    ) -> Result<Option<usize>> {
        if let Some(found) = &newest
            && found.kind == CellKind::Pointer
            && let Some(len) = pointer::value_len(&found.value)
        {
            return Ok((!self.hides(full_key, found.index)).then_some(len));
        }
        Ok(self.visible_value(self.mode, full_key, newest)?.map(|value| value.len()))
    }

    /// Returns whether a range tombstone hides the cell of `full_key` at `index`.
    pub(crate) fn hides(&self, full_key: &[u8], index: Index) -> bool {
        self.range_tombstone(full_key).is_some_and(|tombstone| index < tombstone.index)
    }

    /// Records that the entry at `index` deletes `range`.
    pub(crate) fn delete_range(&mut self, range: FullRange, index: Index) {
        let tombstone = RangeTombstone { range, index };
        self.active.charge(tombstone.size());
        self.range_tombstones.set(tombstone);
    }

    /// Returns the newest range tombstone that covers `full_key`.
    pub(crate) fn range_tombstone(&self, full_key: &[u8]) -> Option<&RangeTombstone> {
        self.range_tombstone_sets().find_map(|tombstones| tombstones.covering(full_key))
    }

    pub(crate) fn has_range_tombstones(&self) -> bool {
        self.range_tombstone_sets().any(|tombstones| !tombstones.is_empty())
    }

    /// Iterates over the sets of range tombstones, newest first.
    fn range_tombstone_sets(&self) -> impl Iterator<Item = &RangeTombstones> {
        let sealed = self.sealed.iter().map(|sealed| &sealed.range_tombstones);
        std::iter::once(&self.range_tombstones)
            .chain(sealed)
            .chain([&self.version.range_tombstones])
    }

    /// Returns the newest cell of `full_key` at or below `at`.
    pub(crate) fn newest(&self, full_key: &[u8], at: Index) -> Result<Option<Found>> {
        self.newest_in(self.mode, full_key, at)
    }

    fn newest_in(&self, mode: ReadMode, full_key: &[u8], at: Index) -> Result<Option<Found>> {
        match self.memtables().find_map(|memtable| memtable.get(full_key, at)) {
            Some(found) => Ok(Some(found)),
            None => self.version.get(full_key, at, mode),
        }
    }

    /// Returns the index of the last entry before the active memtable.
    pub(crate) fn last_sealed(&self) -> Index {
        self.sealed.first().map_or(self.version.flushed, |sealed| sealed.last)
    }

    /// Returns the ingestion that takes effect when the newest sealed memtable is flushed.
    pub(crate) fn ingested(&self) -> Option<&Ingested> {
        self.sealed.first()?.ingested.as_ref()
    }

    /// Returns the memory of the sealed memtables, in bytes.
    pub(crate) fn sealed_size(&self) -> usize {
        self.sealed.iter().map(|sealed| sealed.memtable.size()).sum()
    }

    /// Fails if the tree was opened without tables.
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

    /// Returns a cursor for a scan. It finds every cell within the plan's range, but may miss cells
    /// outside it. It keeps its memtables and tables alive.
    pub(crate) fn cursor(&self, plan: &Plan) -> MergeCursor<Source> {
        // An empty memtable has one leaf, for whose lock all scans would contend.
        let filled = self.memtables().filter(|memtable| !memtable.is_empty());
        let mut sources = Vec::with_capacity(self.sealed.len() + 1 + self.version.runs().len());
        sources.extend(filled.map(|memtable| Source::Memtable(memtable.cursor(plan.at))));
        sources.extend(self.version.cursors(&plan.range, plan.mode).map(Source::Run));
        MergeCursor::new(sources)
    }
}

/// A consistent snapshot of the store at one index.
pub struct View {
    /// A guard, unlike a cloned `Arc`, does not write to memory that all readers share.
    state: Guard<Arc<State>>,
    index: Index,
    /// The stripe of `open_views` that counts this view.
    stripe: usize,
}

impl Drop for View {
    fn drop(&mut self) {
        self.state.open_views.decrement(self.stripe);
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("View").field("index", &self.index()).finish_non_exhaustive()
    }
}

impl View {
    /// Creates a view of `state`, which must hold every entry up to `index`.
    pub(crate) fn new(state: Guard<Arc<State>>, index: Index) -> View {
        assert!(index >= state.applied_min, "a state is not read before its last change");
        View { stripe: state.open_views.increment(), state, index }
    }

    /// Returns the index of the last entry that this view sees.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Returns the state that the view reads.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Returns a view of the same state whose reads never wait for the disk. A lookup or scan that
    /// would have to fails with [`Error::NotInMemory`](crate::Error::NotInMemory), so that an event
    /// loop can leave the [`Miss`](crate::Miss) to another thread and serve other clients.
    ///
    /// ```
    /// use strandline_engine::{Engine, EngineOptions, Error, KeyspaceId, Read};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// let engine = Engine::open(dir.path(), EngineOptions::default())?;
    /// engine.put(KeyspaceId::DEFAULT, b"tide", b"high")?;
    /// engine.flush()?;
    ///
    /// let view = engine.view();
    /// if let Err(Error::NotInMemory(miss)) = view.without_waiting().get(KeyspaceId::DEFAULT, b"tide") {
    ///     std::thread::spawn(move || miss.load()).join().unwrap()?;
    /// }
    /// assert!(view.without_waiting().get(KeyspaceId::DEFAULT, b"tide")?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn without_waiting(&self) -> View {
        self.with_mode(ReadMode::InMemory)
    }

    pub(crate) fn with_mode(&self, mode: ReadMode) -> View {
        let state = Arc::new(State { mode, ..State::clone(&self.state) });
        View::new(state.into(), self.index)
    }

    /// Like [`Read::range`], but the iterator can outlive the view and move to another thread.
    pub fn scan(&self, keyspace: KeyspaceId, range: &Range) -> Scan {
        Scan::new(Arc::clone(&self.state), self.plan(keyspace, range))
    }

    /// Like [`scan`](View::scan), for the keys from `start` up to but excluding `end`. Unless the
    /// scan `may_wait`, it fails with [`Error::NotInMemory`](crate::Error::NotInMemory) where it
    /// would need the disk.
    pub fn scan_between(
        &self,
        keyspace: KeyspaceId,
        (start, end): (&[u8], Option<&[u8]>),
        direction: Direction,
        may_wait: bool,
    ) -> Scan {
        let mut range = FullRange::default();
        range.set(keyspace, start, end);
        let mode = if may_wait { self.state.mode } else { ReadMode::InMemory };
        Scan::new(
            Arc::clone(&self.state),
            Plan { at: self.index, keyspace, range, direction, mode },
        )
    }

    pub(super) fn plan(&self, keyspace: KeyspaceId, range: &Range) -> Plan {
        let direction = range.direction;
        let range = FullRange::new(keyspace, range);
        Plan { at: self.index, keyspace, range, direction, mode: self.state.mode }
    }

    fn visible(&self, keyspace: KeyspaceId, range: &Range) -> Visible<&State, MergeCursor<Source>> {
        let plan = self.plan(keyspace, range);
        Visible::new(self.state.cursor(&plan), self.state(), plan)
    }

    /// Returns the length of the value of `key`, without reading a value file.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn value_len(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<usize>> {
        self.state.check()?;
        if !self.has_keyspace(keyspace) {
            return Ok(None);
        }
        with_full_key(keyspace, key, |full_key| {
            self.state.visible_len(full_key, self.state.newest(full_key, self.index)?)
        })
    }

    /// Looks up a keyspace by name, as of the view's index.
    pub fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.state.keyspaces.find(name)
    }

    /// Returns the name of a keyspace that exists or was dropped, as of the view's index.
    pub fn keyspace_name(&self, keyspace: KeyspaceId) -> Option<&str> {
        self.state.keyspaces.get(keyspace).map(|keyspace| keyspace.name.as_str())
    }

    /// Returns the names that a keyspace has had from `index` up to the view's index, oldest first.
    /// It is `None` if the keyspace was never created, or has been renamed 1,024 times since.
    pub fn keyspace_names_since(
        &self,
        keyspace: KeyspaceId,
        index: Index,
    ) -> Option<impl Iterator<Item = KeyspaceName<'_>> + Clone> {
        self.state.keyspaces.get(keyspace)?.names_since(index)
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
        let mut digest = Digest(Digest::OFFSET);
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
        Ok(digest.0)
    }
}

impl Read for View {
    fn find_keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.keyspace(name)
    }

    fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.state.keyspaces.is_live(keyspace)
    }

    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.state.get(keyspace, key, self.index())
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        Box::new(self.visible(keyspace, &range))
    }

    fn range_bounded<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
        skip_limit: usize,
    ) -> Box<dyn Iterator<Item = Result<ScanItem>> + 'a> {
        let mut scan = self.visible(keyspace, &range);
        let mut skips_left = skip_limit.max(1);
        Box::new(std::iter::from_fn(move || scan.next_item(&mut skips_left)))
    }
}

/// A 64-bit FNV-1a hash of length-prefixed byte strings. It compares replicas that trust each other
/// and does not resist deliberate collisions.
struct Digest(u64);

impl Digest {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    fn add(&mut self, bytes: &[u8]) {
        let len = u64::try_from(bytes.len()).expect("lengths fit 64 bits").to_le_bytes();
        for byte in len.iter().chain(bytes) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(Self::PRIME);
        }
    }
}
