//! The [`Tree`]: applies committed entries and serves consistent reads.
//!
//! ```text
//!   apply ---> active memtable --seal--> sealed memtables --flush--> level 0 --compact--> 1 .. 11
//!                    ^                        ^                         ^
//!                    +------------------ get, view ---------------------+
//! ```
//!
//! The tree has no log and no threads. Its owner applies committed entries in order, from one
//! thread at a time, and after a restart replays those after [`flushed`](Tree::flushed). Flushes,
//! compactions and file removal run in bounded slices inside [`work`](Tree::work), on whichever
//! thread calls it.
//!
//! The memtables and tables of one moment are a `State`. `current.rs` says how an entry becomes
//! visible in it.
//!
//! Any number of threads may [insert](Tree::insert_into) the rows of entries that are not applied
//! yet. Once the active memtable is full, they insert into the *next* memtable. That becomes the
//! active one when the full one is *sealed* (made immutable).
//!
//! Lock order: the gate of `compactions`, the directory (`Storage::lock_for_changes`), the locks of
//! `flushes` and the other locks of `compactions`, `applier`, `next_memtable`, `manifest`,
//! the lock of `current`, and last the lists, under which no other lock is taken.
//!
//! A *generation* counts the readers that began during one span of entries. It tells the memtable
//! which old versions no reader needs any more (see `memtable/mod.rs`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, Weak};

use arc_swap::Guard;
use strandline_disk::Disk;

use crate::compaction::flush::{Ingested, Sealed};
use crate::compaction::output::Storage;
use crate::manifest::edit::{Edit, MACHINE_STATE_LEN_MAX};
use crate::manifest::version::Version;
use crate::manifest::{Manifest, table_of_name};
use crate::memory::{MemoryBudget, MemtableShare};
use crate::memtable::{Generation, Memtable};
use crate::table::{
    BlockCache, ReadMode, Table, TableId, TableMeta, TableOptions, Tuning, or_missing,
};
use crate::tree::current::Current;
use crate::tree::scrub::Scrub;
use crate::tree::view::State;
use crate::tree::work::WORKERS_DEFAULT;
use crate::tree::work::backlog::Gauges;
use crate::tree::work::compactions::Compactions;
use crate::tree::work::flushes::Flushes;
use crate::types::batch::LARGE_BATCH_LEN;
use crate::types::error::as_corruption;
use crate::types::key::{FullRange, full_key};
use crate::types::keyspace::Keyspaces;
use crate::types::keyspace_entry::Renaming;
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::{Batch, Index, KeyspaceId, Op, OpKind, Options, Range, Result, Stats, Value, View};

/// While a store is small, it seals its memtables earlier than `memtable_size` says:
///
/// ```text
/// size = stored bytes / 8, limited to max(32 MiB, memtable_size / 2) ..= memtable_size
/// ```
///
/// With the default of 64 MiB, that is 32 MiB until the store holds 256 MiB, and 64 MiB from
/// 512 MiB on. A `memtable_size` of up to 32 MiB is used as it is.
const MEMTABLE_SIZE_SMALL: usize = 32 << 20;
const STORED_PER_MEMTABLE: u64 = 8;

/// A memtable is sealed when the state has this many range tombstones for it. Each new state copies
/// the set's list of chunks, which has one pointer for about 100 tombstones, so its cost grows with
/// their number.
const RANGE_TOMBSTONES_MAX: usize = 16 << 10;

/// The number of [generations](Generation) of readers while one memtable fills. By default, a new
/// one starts every 128 KiB. More generations let a hot key drop its old versions sooner, because
/// it keeps those of the last one or two. But each generation replaces the `State`.
const GENERATIONS_PER_MEMTABLE: usize = 512;

/// A large batch is inserted and freed in this many steps. Each step moves the remaining operations
/// to the start of the buffer, so more steps would copy more.
const LARGE_BATCH_PARTS: usize = 8;

/// Opening reads at most this many bytes of filters and indexes, starting with level 0.
const OPENING_METADATA_MAX: usize = 4 << 20;

/// An LSM tree: a deterministic, ordered key-value state without a log or threads of its own.
pub struct Tree {
    pub(crate) storage: Storage,
    pub(crate) options: Options,
    pub(crate) cache: Arc<BlockCache>,
    /// This tree's part of the memory budget, if there is one.
    share: Option<MemtableShare>,
    /// The current memtables and tables, and the applied index.
    pub(super) current: Current,
    /// Held while an entry is applied. Its value is the number of the current generation of
    /// readers.
    pub(crate) applier: Mutex<usize>,
    /// The memtable that follows the active one, if a writer has needed it already.
    pub(crate) next_memtable: Mutex<Option<Arc<Memtable>>>,
    manifest: Mutex<Manifest>,
    /// The flushed index that is known to be durable in the manifest. It can be 0 after opening on
    /// a full disk, until the first edit.
    pub(crate) confirmed: AtomicU64,
    /// Each [`Checkpoint`](crate::Checkpoint) holds a reference, which counts them.
    pub(crate) checkpoints: Arc<()>,
    /// The number of checkpoints that have replaced the state.
    pub(crate) installs: AtomicU64,
    /// Whether a checkpoint's rows are visible before the state machine has restored its state.
    pub(crate) is_restoring: AtomicBool,
    /// Whether the entry that is being applied ingests data.
    pub(crate) is_ingesting: AtomicBool,
    /// Whether that entry has found the disk full, and has not succeeded since.
    pub(crate) is_ingestion_postponed: AtomicBool,
    pub(crate) preparations: super::ingest::Preparations,
    pub(crate) flushes: Flushes,
    pub(crate) compactions: Compactions,
    pub(crate) gauges: Gauges,
    /// The number of threads that may work on a flush, and on compactions.
    pub(crate) workers: usize,
    /// The number of threads that really run at once, for the estimate of their capacity. It is 1
    /// if the owner drives the work.
    pub(crate) threads: usize,
    /// Counts the calls without a worker number of their own, which use the numbers in turn.
    pub(crate) next_worker: AtomicUsize,
    /// See [`work_offers`](Tree::work_offers).
    pub(crate) work_offers: AtomicU64,
    pub(crate) has_work_panicked: AtomicBool,
    /// Whether `compaction_corruption` is set. Every write checks this, so it avoids the lock.
    pub(crate) is_compaction_corrupt: AtomicBool,
    /// The corruption on which a compaction last failed. Cleared when no corrupt table is left.
    pub(crate) compaction_corruption: RwLock<Option<String>>,
    /// The corruption that caused the state to be rebuilt from the WAL.
    pub(crate) rebuilt: OnceLock<strandline_wal::Error>,
    /// The progress of the current scrub pass.
    pub(crate) scrub: Mutex<Scrub>,
    /// The files of a state that was opened without tables, with their checkpoint names. Those that
    /// are intact need not be transferred again.
    pub(crate) reusable_files: Mutex<Vec<(String, PathBuf)>>,
    /// The tables whose filter and index opening has left to background work. They are taken from
    /// the end, where those of level 0 are.
    unread: Mutex<Vec<Weak<Table>>>,
    /// Tables that the current version no longer has but that readers may still use.
    pub(crate) obsolete: Mutex<Vec<Arc<Table>>>,
    /// Tables that a manifest on disk may or may not name: those of failed edits, and those of a
    /// state that is being rebuilt. They are removed after the next successful edit.
    pub(crate) uncertain: Mutex<Vec<TableId>>,
    /// The statistics that record events. [`stats`](Tree::stats) adds the current sizes.
    pub(crate) counters: Mutex<Stats>,
}

impl std::fmt::Debug for Tree {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Tree")
            .field("dir", &self.storage.dir)
            .field("applied", &self.applied())
            .field("flushed", &self.flushed())
            .finish_non_exhaustive()
    }
}

impl Tree {
    /// Opens the tree in `dir`, creating it if necessary. Reads the manifest and the header and
    /// footer of each table, and removes files that the manifest does not name. Filters and indexes
    /// beyond the first 4 MiB are read by [`work`](Tree::work), or at their first use.
    ///
    /// # Errors
    ///
    /// If the options are invalid, a file is corrupt or has a newer format, or the disk fails. A
    /// full disk is an error only for a new tree.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<Tree> {
        Self::open_keeping(disk, dir, options, |_, _| Ok(Vec::new()))
    }

    /// Like [`open`](Tree::open), but does not remove the tables that `needed` returns. `needed` is
    /// called with the flushed index and the tables that the manifest does not name, if there are
    /// any.
    pub(crate) fn open_keeping(
        disk: Arc<dyn Disk>,
        dir: &Path,
        mut options: Options,
        needed: impl FnOnce(Index, &[TableId]) -> Result<Vec<TableId>>,
    ) -> Result<Tree> {
        options.validate()?;
        disk.create_dir_all(dir)?;
        let names = disk.list(dir)?;
        let manifest = Manifest::open(&disk, dir, &names)?;
        let contents = manifest.contents();

        // A table that the manifest does not name is usually the output of a job that a crash has
        // interrupted. But it may also belong to an ingestion whose entry is still to be replayed.
        let is_unnamed = |id: &TableId| !contents.has_table(*id);
        let unnamed: Vec<_> =
            names.iter().filter_map(|name| table_of_name(name)).filter(is_unnamed).collect();
        let kept =
            if unnamed.is_empty() { Vec::new() } else { needed(contents.flushed, &unnamed)? };
        let kept = BTreeSet::from_iter(kept);
        let mut removable = names.clone();
        removable.retain(|name| table_of_name(name).is_none_or(|id| !kept.contains(&id)));

        // The options are kept, and must not keep the predecessor's tables open.
        let predecessor = options.predecessor.take();
        let cache = predecessor.as_ref().map_or_else(|| options.block_cache(), |old| old.cache());
        let mut metadata_len = 0;
        let open = |meta: &TableMeta| {
            if options.is_reader && options.allows_lost_tables {
                return open_table(&disk, dir, meta, &cache, |_| true).or_else(|error| {
                    Ok(Table::lost(dir, meta.clone(), Arc::clone(&cache), as_corruption(error)?))
                });
            }
            let reads_metadata = |len: usize| {
                metadata_len = len.saturating_add(metadata_len);
                metadata_len <= OPENING_METADATA_MAX
            };
            let known = predecessor.as_ref().and_then(|old| old.table(meta));
            known.map_or_else(|| open_table(&disk, dir, meta, &cache, reads_metadata), Ok)
        };
        let version = Arc::new(Version::open(contents, open)?);

        // Orphans are removed last. If a table is missing, the manifest may be an older copy, and
        // the tables that it does not name may then hold the only copy of the data.
        let uncertain = remove_orphans(&*disk, dir, &removable, &manifest);
        let tree = Self::of(disk, dir, options, (manifest, &names), cache, version);
        tree.uncertain.lock().expect(LIST_LOCK).extend(uncertain);
        Ok(tree)
    }

    /// Builds the tree from a manifest and its version. `names` is the listing of `dir`.
    pub(crate) fn of(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        (manifest, names): (Manifest, &[String]),
        cache: Arc<BlockCache>,
        version: Arc<Version>,
    ) -> Tree {
        let contents = manifest.contents();
        // Skip the numbers of orphans that could not be removed.
        let seen = names.iter().filter_map(|name| table_of_name(name));
        let unused = seen.map(|id| id.0.saturating_add(1)).max().unwrap_or(0);
        let next_table = Arc::new(AtomicU64::new(contents.next_table.max(unused)));

        let unread = version.tables().filter(|table| !table.has_metadata());
        let mut unread: Vec<_> = unread.map(Arc::downgrade).collect();
        unread.reverse();

        let flushed = version.flushed;
        let confirmed = if manifest.is_confirmed() { flushed } else { Index(0) };
        let share = options.memory_budget.as_ref().map(MemoryBudget::join);
        let gauges = Gauges::new(&version, disk.now());
        let state = State {
            active: Memtable::new(share.as_ref().map(MemtableShare::counter)),
            generation: Generation::default(),
            range_tombstones: RangeTombstones::default(),
            dead_ranges: Arc::default(),
            sealed: Vec::new(),
            keyspaces: Arc::clone(&version.keyspaces),
            version,
            estimates: Arc::default(),
            applied_min: flushed,
            open_views: Arc::default(),
            missing: None,
            mode: ReadMode::Cached,
        };

        let tuning = options.keyspaces.clone().map(|rules| {
            Arc::clone(cache.tuning.get_or_init(|| Tuning::new(rules, &state.keyspaces)))
        });
        // A cache that was taken over from another tree still has the catalogue of that one.
        if let Some(tuning) = &tuning {
            tuning.set_catalogue(&state.keyspaces);
        }

        Tree {
            storage: Storage {
                disk,
                dir: dir.to_path_buf(),
                options: TableOptions {
                    block_size: options.block_size,
                    allows_zstd: options.allows_zstd,
                    tuning,
                    ..TableOptions::default()
                },
                next_table,
                is_closed: Arc::default(),
            },
            options,
            cache,
            share,
            current: Current::new(state),
            applier: Mutex::default(),
            next_memtable: Mutex::default(),
            counters: Mutex::new(Stats { manifest: manifest.number(), ..Stats::default() }),
            manifest: Mutex::new(manifest),
            confirmed: AtomicU64::new(confirmed.0),
            checkpoints: Arc::default(),
            installs: AtomicU64::new(0),
            is_restoring: AtomicBool::new(false),
            is_ingesting: AtomicBool::new(false),
            is_ingestion_postponed: AtomicBool::new(false),
            preparations: Mutex::default(),
            flushes: Flushes::default(),
            compactions: Compactions::default(),
            gauges,
            workers: WORKERS_DEFAULT,
            threads: 1,
            next_worker: AtomicUsize::new(0),
            work_offers: AtomicU64::new(0),
            has_work_panicked: AtomicBool::new(false),
            is_compaction_corrupt: AtomicBool::new(false),
            compaction_corruption: RwLock::default(),
            rebuilt: OnceLock::new(),
            scrub: Mutex::default(),
            reusable_files: Mutex::default(),
            unread: Mutex::new(unread),
            obsolete: Mutex::default(),
            uncertain: Mutex::default(),
        }
    }

    /// Returns the index up to which all entries are in tables. Replay starts after it.
    pub fn flushed(&self) -> Index {
        self.state().version.flushed
    }

    /// Returns the index up to which the log may be trimmed. This equals
    /// [`flushed`](Tree::flushed), except after opening on a full disk. It can then be 0 until the
    /// next manifest edit, because the manifest is not known to be durable.
    pub fn trimmable(&self) -> Index {
        Index(self.confirmed.load(Ordering::Acquire))
    }

    /// Makes the manifest durable, so that a power cut cannot bring back an earlier state that
    /// needs more of the log. Does nothing if the tree was opened without tables.
    ///
    /// # Errors
    ///
    /// If the disk fails or is still full.
    pub(crate) fn confirm(&self) -> Result<()> {
        if self.is_without_tables() || self.trimmable() >= self.flushed() {
            return Ok(());
        }
        let _guard = self.storage.lock_for_changes()?;
        // Any edit, even an empty one, makes an unconfirmed manifest write and sync a new file.
        self.install(Edit::default(), &[], |_| ())
    }

    /// Replaces a failed manifest with a new one, which is written from memory.
    ///
    /// # Errors
    ///
    /// If the disk still fails.
    pub(crate) fn resume(&self) -> Result<()> {
        let _guard = self.storage.lock_for_changes()?;
        let has_failed = self.manifest().resume();
        if !has_failed || self.is_without_tables() {
            return Ok(());
        }
        self.install(Edit::default(), &[], |_| ())
    }

    /// Asserts that the state needs no entry before `first`, even after a power cut (invariant E5).
    /// A tree without tables needs none, because only a checkpoint can make it usable.
    pub(crate) fn assert_log_may_start_at(&self, first: Index) {
        let is_flushed = first.0 <= self.trimmable().0 + 1 || self.is_without_tables();
        assert!(is_flushed, "the entries before {first} are durably flushed");
    }

    /// Returns the state machine's state as of [`flushed`](Tree::flushed).
    pub fn machine_state(&self) -> Vec<u8> {
        self.manifest().contents().machine_state.clone()
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> Index {
        self.current.applied()
    }

    /// Applies the writes of the entry at `index` atomically. Writes to a keyspace that does not
    /// exist are ignored. An empty batch only advances the applied index.
    ///
    /// # Panics
    ///
    /// If `index` is not above [`applied`](Tree::applied), unless the entry has changed
    /// keyspaces.
    pub fn apply(&self, index: Index, ops: &Batch) {
        let mut generation = self.applier.lock().expect("an earlier apply panicked");
        let is_new = index > self.applied() || index == self.applied() && ops.is_empty();
        assert!(is_new, "entries are applied in order, each once");

        self.insert(index, ops);
        self.advance(&self.state(), index, &mut generation);
    }

    /// Like [`apply`](Tree::apply), but frees a large batch while the memtable grows.
    pub(crate) fn apply_owned(&self, index: Index, mut ops: Batch) {
        // A batch with a range deletion cannot be inserted in steps, because the deletion cancels
        // earlier operations of the same batch.
        let is_point = |op: Op<'_>| !matches!(op.kind, OpKind::DeleteRange { .. });
        if ops.encoded().len() < LARGE_BATCH_LEN || !ops.ops().all(is_point) {
            return self.apply(index, &ops);
        }

        let mut generation = self.applier.lock().expect("an earlier apply panicked");
        assert!(index > self.applied(), "entries are applied in order, each once");

        let part_len = ops.encoded().len() / LARGE_BATCH_PARTS;
        while !ops.is_empty() {
            let (count, len) = ops.front(part_len);
            self.insert_ops(index, ops.ops().take(count));
            ops.free_front(count, len);
        }
        self.advance(&self.state(), index, &mut generation);
    }

    /// Returns the memtable into which a writer should insert the rows of its next entry: the
    /// active one, or the next one if that is full. Returns `None` if both are full.
    pub(crate) fn memtable_with_room(&self) -> Option<Arc<Memtable>> {
        let state = self.state();
        let size = self.memtable_size_in(&state);
        let with_room =
            |memtable: &Arc<Memtable>| (memtable.size() < size).then(|| Arc::clone(memtable));

        with_room(&state.active).or_else(|| {
            // The full memtable may have been sealed meanwhile.
            let mut next = self.next_memtable.lock().expect(STATE_LOCK);
            with_room(&self.state().active)
                .or_else(|| with_room(next.get_or_insert_with(|| self.new_memtable())))
        })
    }

    pub(crate) fn is_active(&self, memtable: &Arc<Memtable>) -> bool {
        Arc::ptr_eq(&self.state().active, memtable)
    }

    pub(crate) fn is_next(&self, memtable: &Arc<Memtable>) -> bool {
        let next = self.next_memtable.lock().expect(STATE_LOCK);
        next.as_ref().is_some_and(|next| Arc::ptr_eq(next, memtable))
    }

    /// Inserts the rows of a later entry, which stay invisible until it is
    /// [published](Tree::publish). The batch has no range deletion, and no entry between the
    /// applied one and this one changes a keyspace.
    pub(crate) fn insert_into(&self, memtable: &Memtable, index: Index, ops: &Batch) {
        let state = self.state();
        memtable.insert(index, ops.ops().filter(|op| state.keyspaces.is_live(op.keyspace)));
    }

    /// Applies the `encoded` batch at `index`, whose rows are in the active memtable already.
    pub(crate) fn publish(&self, index: Index, encoded: &[u8]) {
        let mut generation = self.applier.lock().expect("an earlier apply panicked");
        assert!(index > self.applied(), "entries are applied in order, each once");

        let state = self.state();
        let ops = Batch::decode(encoded).map(|op| op.expect("its writer has encoded the batch"));
        // This must come before the entry is visible, or a scan could skip the keys that it puts.
        state.dead_ranges.invalidate(index, ops);
        self.advance(&state, index, &mut generation);
    }

    /// Makes the entry at `index` visible, and starts a new generation if one is due.
    fn advance(&self, state: &State, index: Index, generation: &mut usize) {
        debug_assert!(index >= state.last_sealed(), "no entry is added to a sealed memtable");
        self.current.set_applied(index);

        let generation_len = (self.options.memtable_size / GENERATIONS_PER_MEMTABLE).max(1);
        let due = state.active.size() / generation_len;
        if std::mem::replace(generation, due) != due {
            self.replace_state(|state| state.active.end_generation(&mut state.generation, index));
        }
    }

    /// Inserts the puts and deletions of the entry at `index` without making them visible. They
    /// become visible when that entry changes a keyspace or is applied.
    pub(crate) fn stage(&self, index: Index, ops: &Batch) {
        let _applier = self.applier.lock().expect("an earlier apply panicked");
        assert!(index > self.applied(), "entries are applied in order, each once");
        let is_point = |op: Op<'_>| !matches!(op.kind, OpKind::DeleteRange { .. });
        assert!(ops.ops().all(is_point), "a range deletion would be visible at once");
        self.insert(index, ops);
    }

    fn insert(&self, index: Index, ops: &Batch) {
        if !ops.is_empty() {
            self.insert_ops(index, ops.ops());
        }
    }

    fn insert_ops<'b>(&self, index: Index, ops: impl Iterator<Item = Op<'b>> + Clone) {
        let state = self.state();
        state.dead_ranges.invalidate(index, ops.clone());
        let ops = ops.filter(|op| state.keyspaces.is_live(op.keyspace));
        if ops.clone().any(|op| matches!(op.kind, OpKind::DeleteRange { .. })) {
            self.apply_with_ranges(&state.active, index, ops);
        } else {
            state.active.insert(index, ops);
        }
    }

    /// Applies a batch with range deletions.
    fn apply_with_ranges<'b>(
        &self,
        memtable: &Memtable,
        index: Index,
        ops: impl Iterator<Item = Op<'b>> + Clone,
    ) {
        // All cells of an entry have the same index, so a range tombstone cannot hide the writes
        // that precede it in the same batch. Those writes are left out instead. To find them, a
        // temporary set of tombstones uses positions in the batch in place of indexes.
        let mut ranges = Vec::new();
        if ops.clone().nth(1).is_none() {
            ranges.extend(ops.filter_map(|op| op.deleted_range()));
        } else {
            let positioned = || (1..).map(Index).zip(ops.clone());
            let mut by_position = RangeTombstones::default();
            for (position, op) in positioned() {
                if let Some(range) = op.deleted_range() {
                    by_position.set(RangeTombstone { range, index: position });
                }
            }
            let kept = positioned().filter(|(position, op)| {
                !by_position.hides(&full_key(op.keyspace, op.key), *position)
            });
            memtable.insert(index, kept.map(|(_, op)| op));
            ranges.extend(by_position.iter().map(|deletion| deletion.range.clone()));
        }

        // The rows are inserted first, because the tombstones may make the whole entry visible.
        let tombstones = ranges.into_iter().map(|range| RangeTombstone { range, index });
        let charge = |tombstone: &RangeTombstone| memtable.charge(tombstone.size());
        self.current.add_tombstones(tombstones.inspect(charge));
    }

    /// Returns whether the active memtable is large enough to be sealed.
    pub fn wants_seal(&self) -> bool {
        let state = self.state();
        state.active.size() >= self.memtable_size_in(&state)
            || state.range_tombstones.len() >= RANGE_TOMBSTONES_MAX
    }

    /// Returns whether the active memtable must be sealed without further delay, because it has
    /// reached twice its size limit or the limit on range tombstones.
    pub(crate) fn is_seal_overdue(&self) -> bool {
        let state = self.state();
        state.active.size() / 2 >= self.memtable_size_in(&state)
            || state.range_tombstones.len() >= RANGE_TOMBSTONES_MAX
    }

    /// Returns the size at which a memtable is sealed. The memory budget can change it at any time.
    pub(crate) fn memtable_size(&self) -> usize {
        self.memtable_size_in(&self.state())
    }

    /// Like [`memtable_size`](Self::memtable_size), for a caller that has loaded the state. A load
    /// takes two atomic operations, and each write needs this size several times.
    pub(crate) fn memtable_size_in(&self, state: &State) -> usize {
        let count = self.options.sealed_max.saturating_add(1);
        let share = self.share.as_ref().map_or(usize::MAX, |share| share.memtable_size(count));
        let size = self.options.memtable_size.min(share);
        if size <= MEMTABLE_SIZE_SMALL {
            return size;
        }

        // The WAL, the reserve and the garbage that compaction has yet to find each grow with the
        // memtable. In a small store they would take several times as much space as the data.
        let version = &state.version;
        let stored = version.bytes.iter().sum::<u64>() + version.values.usage().live();
        let fitting = usize::try_from(stored / STORED_PER_MEMTABLE).unwrap_or(usize::MAX);
        fitting.clamp(MEMTABLE_SIZE_SMALL.max(size / 2), size)
    }

    /// Returns the number of keys at which a compaction starts another table.
    pub(crate) fn table_keys_max(&self) -> u64 {
        self.share.as_ref().map_or(u64::MAX, |share| share.table_keys_max(self.threads))
    }

    /// Seals the active memtable so that it can be flushed. `machine_state` is the state machine's
    /// state as of [`applied`](Tree::applied). Call this between entries. It does nothing if no
    /// entry was applied since the last call.
    ///
    /// # Panics
    ///
    /// If `machine_state` is larger than 8 MiB.
    pub fn seal(&self, machine_state: Vec<u8>) {
        let fits = machine_state.len() <= MACHINE_STATE_LEN_MAX;
        assert!(fits, "the state machine's state exceeds its limit");
        let _applier = self.applier.lock().expect("an earlier apply panicked");
        let mut next = self.next_memtable.lock().expect(STATE_LOCK);
        let last = self.applied();

        self.replace_state(|state| {
            let sealed_last = state.last_sealed();
            assert!(sealed_last <= last, "the applied index never decreases");
            if sealed_last == last && next.is_none() {
                return;
            }

            // A memtable without any applied entry has nothing to flush.
            let next = next.take().unwrap_or_else(|| self.new_memtable());
            let memtable = std::mem::replace(&mut state.active, next);
            if sealed_last < last {
                memtable.seal(last);
                let range_tombstones = std::mem::take(&mut state.range_tombstones);
                let keyspaces = Arc::clone(&state.keyspaces);
                let sealed = Sealed {
                    memtable,
                    range_tombstones,
                    last,
                    keyspaces,
                    machine_state,
                    ingested: None,
                };
                state.sealed.insert(0, Arc::new(sealed));
            }
        });
    }

    /// Seals the active memtable, even if it is empty, so that its flush also applies the next
    /// entry. `keyspaces` and `machine_state` are as of that entry.
    pub(super) fn seal_before(
        &self,
        ingested: Ingested,
        keyspaces: Keyspaces,
        machine_state: Vec<u8>,
    ) {
        let fits = machine_state.len() <= MACHINE_STATE_LEN_MAX;
        assert!(fits, "the state machine's state exceeds its limit");
        let _applier = self.applier.lock().expect("an earlier apply panicked");
        let mut next = self.next_memtable.lock().expect(STATE_LOCK);
        let last = self.applied();
        assert!(ingested.index > last, "entries are applied in order, each once");

        self.replace_state(|state| {
            let next = next.take().unwrap_or_else(|| self.new_memtable());
            let memtable = std::mem::replace(&mut state.active, next);
            memtable.seal(last);
            let sealed = Sealed {
                memtable,
                range_tombstones: std::mem::take(&mut state.range_tombstones),
                last,
                keyspaces: Arc::new(keyspaces),
                machine_state,
                ingested: Some(ingested),
            };
            state.sealed.insert(0, Arc::new(sealed));
        });
    }

    /// Returns a consistent snapshot of everything applied so far.
    pub fn view(&self) -> View {
        let (state, applied) = self.current.for_reading();
        View::new(state, applied)
    }

    /// Returns the newest value of `key`, without the cost of creating a view.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        let (state, applied) = self.current.for_reading();
        state.get(keyspace, key, applied)
    }

    /// Creates the keyspace `name` for the entry at `index`, unless it exists, and returns its
    /// number. Numbers are assigned in order, so they are the same on every replica. The caller
    /// then applies an empty batch at `index`.
    ///
    /// # Errors
    ///
    /// If the name is empty or too long.
    pub fn create_keyspace(&self, index: Index, name: &str) -> Result<KeyspaceId> {
        self.change_keyspaces(index, None, |keyspaces| keyspaces.create(index, name))
    }

    /// Drops a keyspace for the entry at `index`. Only earlier views can still read it, and a range
    /// tombstone over its keys reclaims its space. Dropping it again has no effect.
    ///
    /// # Errors
    ///
    /// If the keyspace never existed or is the default keyspace.
    pub fn drop_keyspace(&self, index: Index, id: KeyspaceId) -> Result<()> {
        let keys = FullRange::new(id, &Range::all());
        self.change_keyspaces(index, Some(keys), |keyspaces| keyspaces.drop(index, id))?;
        self.discard_preparations();
        Ok(())
    }

    /// Renames keyspaces for the entry at `index`, if that is possible.
    pub(crate) fn rename_keyspaces(&self, index: Index, renaming: &Renaming<'_>) -> Result<()> {
        self.change_keyspaces(index, None, |keyspaces| {
            keyspaces.rename(index, renaming);
            Ok(())
        })
    }

    fn change_keyspaces<T>(
        &self,
        index: Index,
        deleted: Option<FullRange>,
        change: impl FnOnce(&mut Keyspaces) -> Result<T>,
    ) -> Result<T> {
        let _applier = self.applier.lock().expect("an earlier apply panicked");
        let mut keyspaces = Keyspaces::clone(&self.state().keyspaces);
        let answer = change(&mut keyspaces)?;
        self.replace_state(|state| {
            state.keyspaces = Arc::new(keyspaces);
            if let Some(range) = deleted {
                state.delete_range(range, index);
            }
            state.applied_min = index;
        });
        Ok(answer)
    }

    /// Looks up a keyspace by name.
    pub fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.state().keyspaces.find(name)
    }

    /// Returns whether the keyspace exists.
    pub fn has_keyspace(&self, id: KeyspaceId) -> bool {
        self.state().keyspaces.is_live(id)
    }

    /// Returns whether compaction has failed on a corrupt table that is still in use.
    pub(crate) fn is_compaction_corrupt(&self) -> bool {
        self.is_compaction_corrupt.load(Ordering::Relaxed)
    }

    /// Returns the current state, which may lack the latest range tombstones.
    pub(crate) fn state(&self) -> Guard<Arc<State>> {
        self.current.state()
    }

    /// Replaces the state with a modified copy, and advances `applied` to its `applied_min`.
    pub(crate) fn replace_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.current.replace(|state| {
            let answer = change(state);
            if let Some(tuning) = &self.storage.options.tuning {
                tuning.set_catalogue(&state.keyspaces);
            }
            answer
        })
    }

    /// Locks the manifest.
    pub(crate) fn manifest(&self) -> MutexGuard<'_, Manifest> {
        strandline_disk::blocking::assert_allowed("lock the manifest");
        self.manifest.lock().expect("the manifest lock is not poisoned")
    }

    /// Opens a finished table.
    pub(crate) fn open_table(&self, meta: &TableMeta) -> Result<Arc<Table>> {
        open_table(&self.storage.disk, &self.storage.dir, meta, &self.cache, |_| true)
    }

    /// Reads the metadata of one table that opening has skipped. Returns false if none is left.
    pub(crate) fn load_next_metadata(&self) -> bool {
        let Some(table) = self.unread.lock().expect(LIST_LOCK).pop() else { return false };
        if let Some(table) = table.upgrade() {
            // The table records corruption, and its next reader tries again and gets the error.
            let _ = table.load_metadata();
        }
        true
    }

    /// Creates a memtable that is charged to the memory budget, if there is one.
    pub(crate) fn new_memtable(&self) -> Arc<Memtable> {
        Memtable::new(self.share.as_ref().map(MemtableShare::counter))
    }
}

/// The `expect` message for the lock of the state.
const STATE_LOCK: &str = "the state lock is not poisoned";
/// The `expect` message for the lock of the compaction error.
pub(crate) const ERROR_LOCK: &str = "the compaction error lock is not poisoned";
/// The `expect` message for the locks of table lists.
pub(crate) const LIST_LOCK: &str = "the table list lock is not poisoned";

fn open_table(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    meta: &TableMeta,
    cache: &Arc<BlockCache>,
    reads_metadata: impl FnOnce(usize) -> bool,
) -> Result<Arc<Table>> {
    let opened = Table::open_with(disk, dir, meta.clone(), Arc::clone(cache), reads_metadata);
    opened.map_err(|error| match error {
        crate::Error::Wal(error) => {
            or_missing(&dir.join(crate::table::file_name(meta.id)), error).into()
        }
        other => other,
    })
}

/// Removes *orphans*: the tables and manifests that a crash left behind and that are not in use.
/// Failed removals are retried at the next opening. Files with unknown names are left alone.
///
/// If the manifest is not known to be durable, a power cut could bring back an earlier state that
/// needs those files. Nothing is removed then, and the orphaned tables are returned, to be removed
/// after the first edit.
pub(crate) fn remove_orphans(
    disk: &dyn Disk,
    dir: &Path,
    names: &[String],
    manifest: &Manifest,
) -> Vec<TableId> {
    use crate::manifest::{CURRENT_TEMPORARY, manifest_number};
    let in_use: BTreeSet<TableId> =
        manifest.contents().tables().map(|(_, table)| table.id).collect();
    let mut kept = Vec::new();
    for name in names {
        let table = table_of_name(name).filter(|id| !in_use.contains(id));
        let is_orphan = table.is_some()
            || manifest_number(name).is_some_and(|number| number != manifest.number())
            || name == CURRENT_TEMPORARY;
        if !manifest.is_confirmed() {
            kept.extend(table);
        } else if is_orphan {
            let _ = disk.remove(&dir.join(name));
        }
    }
    kept
}
