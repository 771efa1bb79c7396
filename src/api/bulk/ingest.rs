//! Writes any amount of data to any keyspaces, atomically.
//!
//! The operations are collected in a batch. If they all fit, that is committed like any other.
//! Otherwise each full batch goes to a *sink*, and one small log entry then commits them all. There
//! are two kinds of sink:
//!
//! - A local store writes the batches straight into tables, which the entry names.
//! - Replicas and a log archive receive only what is in the log. If the store has either, the
//!   batches are *staged*: logged as rows of a [temporary](super::temporary) keyspace. Each
//!   replica turns those rows into tables before the entry is proposed, or else when it applies the
//!   entry.
//!
//! The entry also states the range of keys that it changes in each keyspace. Transactions are
//! validated against these ranges, and the change feed reports them.
//!
//! In a keyspace whose keys expire, a put with a time to live also writes an *index row*, by which
//! the background *purge* finds the key when it is due (see `keys::layout`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_engine as engine;
use strandline_engine::{Ingest, IngestSource, KeyspaceId, Op, OpKind, TableIngestion};

use super::deleted_ranges::DeletedRanges;
use super::temporary::Temporary;
use crate::api::handles::closure;
use crate::commit::binding::Bindings;
use crate::commit::ingestion_space::Staged;
use crate::commit::{Action, Write};
use crate::keys::layout::{Deadline, Layout, split_index_key};
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::upkeep::cleaning::abandoned;
use crate::{
    AsKey, AsValue, Batch, Bytes, Db, Error, KeyRange, Keyspace, Position, Result, ValueType,
};

/// A batch is full at `min(BATCH_SIZE_MAX, memtable size / BATCHES_PER_MEMTABLE)` bytes. That is 1
/// MiB for any memtable of at least 8 MiB.
const BATCH_SIZE_MAX: usize = 1 << 20;
const BATCHES_PER_MEMTABLE: usize = 8;

/// The most range deletions in an ingestion. They stay in memory, and go into one manifest record.
const RANGE_DELETIONS_MAX: usize = 16 << 10;

/// Any amount of puts and deletions in any keyspaces that take effect atomically, also across a
/// crash. Create one with [`Db::ingest`], which has an example. Dropping it discards them.
///
/// Keys may come in any order, and the last operation on a key wins. It is fastest to give each
/// keyspace its keys in ascending order, because other data is written a second time to sort it.
///
/// # Errors
///
/// An operation that fails with [`Error::InvalidArgument`] or `Error::UnknownField`, as in a
/// [`Batch`], has no effect. Any operation can also fail like a write to a
/// [`Keyspace`](Keyspace#errors). Nothing is then ingested, and all later calls return that error.
#[must_use = "an ingestion does nothing until it is committed"]
pub struct Ingestion {
    db: Db,
    batch: Batch,
    batch_size: usize,
    targets: BTreeMap<KeyspaceId, Target>,
    range_deletions: usize,
    /// `None` until the first range deletion.
    deleted: Option<DeletedRanges>,
    /// `None` until the first batch is full. After an error, all later calls return that error.
    sink: Result<Option<Sink>>,
}

/// A keyspace that an ingestion writes.
struct Target {
    layout: Arc<Layout>,
    /// Whether a key was put or deleted.
    has_keys: bool,
    /// Whether a full batch may have left index rows without a key.
    has_orphans: bool,
    /// The range of the rows that the full batches change, apart from the index of deadlines.
    changed: Option<Bounds>,
    /// The range of the index rows that the full batches put. The entry states it too, so that a
    /// concurrent purge conflicts. The purge could otherwise read an old index row, and then delete
    /// the new one that has replaced it.
    indexed: Option<Bounds>,
}

/// The keys that one operation changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Key,
    Range,
}

enum Sink {
    Tables(Box<TableIngestion>),
    Staged { keyspace: Temporary, batches: Staged },
}

impl std::fmt::Debug for Ingestion {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Ingestion").finish_non_exhaustive()
    }
}

impl Drop for Ingestion {
    fn drop(&mut self) {
        // After a fork, the tables belong to the parent.
        if self.db.store().lifecycle().is_forked() {
            std::mem::forget(std::mem::replace(&mut self.sink, Ok(None)));
        }
    }
}

impl Db {
    /// Starts an [`Ingestion`], which is like a [`Batch`] without a limit on its size. Other reads
    /// and writes continue while it is filled, and do not see it until it is committed.
    ///
    /// A local store writes sorted data only once, straight into tables. In a replicated store,
    /// and while an archiver for backups exists, the data passes through the log first.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let squares = db.keyspace("squares")?;
    /// let mut ingestion = db.ingest();
    /// ingestion.delete_range(&squares, ..)?; // Replaces what the keyspace holds.
    /// for n in 0..1000_u64 {
    ///     ingestion.put(&squares, n.to_be_bytes(), (n * n).to_string())?;
    /// }
    /// ingestion.commit()?;
    /// assert_eq!(squares.iter().try_count()?, 1000);
    /// # Ok::<(), strandline::Error>(())
    /// ```
    pub fn ingest(&self) -> Ingestion {
        let memtable_size = self.store().engine().map_or(0, |engine| engine.memtable_size());
        Ingestion {
            db: self.clone(),
            batch: Batch::for_ingestion(Arc::clone(self.store())),
            batch_size: BATCH_SIZE_MAX.min(memtable_size / BATCHES_PER_MEMTABLE),
            targets: BTreeMap::new(),
            range_deletions: 0,
            deleted: None,
            sink: Ok(None),
        }
    }
}

impl Ingestion {
    /// Sets `key` to `value`.
    pub fn put<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
    ) -> Result<()> {
        self.add(keyspace, Extent::Key, |batch| batch.put(keyspace, key, value))
    }

    /// Sets `key` to `value` until `ttl` has passed, counted from this call. See
    /// [`Keyspace::put_with_ttl`].
    pub fn put_with_ttl<K, V: ValueType>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        key: impl AsKey<K>,
        value: impl AsValue<V>,
        ttl: Duration,
    ) -> Result<()> {
        self.add(keyspace, Extent::Key, |batch| batch.put_with_ttl(keyspace, key, value, ttl))
    }

    /// Sets `key` to `value` until a time in milliseconds since the Unix epoch, for `store-admin`.
    #[doc(hidden)]
    pub fn put_until(
        &mut self,
        keyspace: &Keyspace,
        key: &[u8],
        value: &[u8],
        ms: u64,
    ) -> Result<()> {
        self.add(keyspace, Extent::Key, |batch| batch.put_until(keyspace, key, value, Deadline(ms)))
    }

    /// Deletes `key`.
    pub fn delete<K, V>(&mut self, keyspace: &Keyspace<K, V>, key: impl AsKey<K>) -> Result<()> {
        self.add(keyspace, Extent::Key, |batch| batch.delete(keyspace, key))
    }

    /// Deletes the keys in `range`. If another write changes that range after the ingestion's first
    /// range deletion, the commit fails with [`Error::Conflict`] instead of deleting that write.
    /// From then on, the ingestion keeps old data from being freed, like a snapshot.
    ///
    /// # Errors
    ///
    /// Also [`Error::InvalidArgument`] after a put or a deletion of a key in the same keyspace, and
    /// after 16,384 range deletions.
    pub fn delete_range<K, V>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        range: impl KeyRange<K>,
    ) -> Result<()> {
        let id = keyspace.id_in(self.db.store())?;
        let target = self.targets.get(&id);
        if target.is_some_and(|target| target.has_keys) {
            return Err(Error::InvalidArgument(format!(
                "an ingestion must delete ranges of keyspace {:?} before it writes keys there",
                keyspace.name()
            )));
        }
        if self.range_deletions == RANGE_DELETIONS_MAX {
            let reason = format!("an ingestion can delete at most {RANGE_DELETIONS_MAX} ranges");
            return Err(Error::InvalidArgument(reason));
        }

        let keys = keyspace.bounds_of(&range)?;
        let begin = || DeletedRanges::begin(self.db.store());
        let first = self.deleted.is_none().then(begin).transpose()?;
        self.add(keyspace, Extent::Range, |batch| batch.delete_range(keyspace, range))?;

        let deleted = self.deleted.take().or(first).expect("one of them has a snapshot");
        self.deleted.insert(deleted).add(id, keyspace.layout(), keys);
        self.range_deletions += 1;
        Ok(())
    }

    fn add<K, V>(
        &mut self,
        keyspace: &Keyspace<K, V>,
        extent: Extent,
        write: impl FnOnce(&mut Batch) -> Result<()>,
    ) -> Result<()> {
        self.db.store().lifecycle().check()?;
        self.sink.as_ref().map_err(Error::clone)?;
        write(&mut self.batch)?;

        let new = || Target {
            layout: Arc::clone(keyspace.layout()),
            has_keys: false,
            has_orphans: false,
            changed: None,
            indexed: None,
        };
        let target = self.targets.entry(keyspace.id_in(self.db.store())?).or_insert_with(new);
        target.has_keys |= extent == Extent::Key;

        if self.batch.size() < self.batch_size {
            return Ok(());
        }

        // If `drain_into` panics, the error stays in `sink`, so that an incomplete ingestion cannot
        // be committed.
        let sink = std::mem::replace(&mut self.sink, Err(given_up()))?;
        self.sink = self.drain_into(sink).map(Some);
        self.sink.as_ref().map(drop).map_err(Error::clone)
    }

    /// Moves the operations of the batch to the sink, which it creates if necessary.
    fn drain_into(&mut self, sink: Option<Sink>) -> Result<Sink> {
        let (batch, orphans_in) = self.batch.take();
        for keyspace in orphans_in {
            // A deletion that was refused has no target.
            self.targets.entry(keyspace).and_modify(|target| target.has_orphans = true);
        }
        for op in batch.ops() {
            self.targets.get_mut(&op.keyspace).expect("each keyspace was recorded").cover(&op);
        }

        let sink = sink.map_or_else(|| Sink::new(&self.db), Ok);
        let filled = sink.and_then(|mut sink| sink.add(&self.db, &batch).map(|()| sink));
        self.batch.reuse(batch);

        // A staged batch with an unknown outcome is harmless, because the final entry is never
        // proposed. The ingestion as a whole is therefore known to have failed.
        filled.map_err(|error| if matches!(error, Error::Unknown) { given_up() } else { error })
    }

    /// Applies all operations, waits until they are durable, and returns their position. They take
    /// effect after every write that was committed while the ingestion was being filled.
    ///
    /// If they exceed 1 MiB, or an eighth of a memtable, the change feed reports one
    /// [range](crate::Change::Ingest) for each keyspace instead, from its lowest to its highest
    /// key. A transaction that has read anything in such a range conflicts.
    ///
    /// # Errors
    ///
    /// Those of a write to a [`Keyspace`](Keyspace#errors). [`Error::DiskFull`] also means that
    /// another replica has no room for the data. [`Error::Conflict`] if another write has changed a
    /// [deleted range](Self::delete_range).
    ///
    /// # Limitations
    ///
    /// - An ingestion that passes through the log needs disk space for its data twice, or three
    ///   times if its keys do not ascend in each keyspace.
    /// - A replica that is down cannot be asked for that space. It builds the tables when it
    ///   reaches the commit, and its own reads and writes wait meanwhile.
    /// - If the disk fills up during the commit, the store completes the ingestion by itself once
    ///   it has the space. Until then, a local store takes no writes, and a replica gives up
    ///   leadership and fails its own requests.
    /// - In a replicated store, the commit reads the deleted ranges, and is validated like a
    ///   [transaction](crate::Transaction#limitations) that has scanned them. To replace a large
    ///   keyspace of a busy store, ingest into a new one and [swap](Db::swap_keyspaces) the two.
    pub fn commit(mut self) -> Result<Position> {
        self.db.store().lifecycle().check()?;
        closure::check_outside(self.db.store())?;
        let Some(sink) = std::mem::replace(&mut self.sink, Err(given_up()))? else {
            assert!(
                self.targets.values().all(|target| target.changed.is_none()),
                "without a sink, the batch holds the whole ingestion"
            );
            let (batch, orphans_in) = self.batch.take();
            return self.last_write(orphans_in).commit(|| Action::Batch(batch.clone()), |_| ());
        };
        let sink = self.drain_into(Some(sink))?;

        // These ranges are only encoded like deletions. They delete nothing.
        let mut ranges = engine::Batch::new();
        for (&keyspace, target) in &self.targets {
            for Bounds { start, end } in target.changed.iter().chain(&target.indexed) {
                let kind = OpKind::DeleteRange { end: end.as_deref() };
                ranges.push(Op { keyspace, key: start, kind })?;
            }
        }

        let orphaned = self.targets.iter().filter(|(_, target)| target.has_orphans);
        let orphans_in = orphaned.map(|(keyspace, _)| *keyspace).collect();
        let write = self.last_write(orphans_in);
        match sink {
            Sink::Tables(tables) => commit_tables(&self.db, *tables, &ranges, write),
            Sink::Staged { keyspace, batches } => {
                commit_staged(&self.db, keyspace, &batches, &ranges, write)
            }
        }
    }

    fn last_write(&mut self, orphans_in: Vec<KeyspaceId>) -> LastWrite {
        LastWrite {
            store: Arc::clone(self.db.store()),
            bindings: self.batch.bindings().clone(),
            orphans_in,
            deleted: self.deleted.take(),
        }
    }
}

/// The write that commits an ingestion, without its action.
struct LastWrite {
    store: Arc<Store>,
    bindings: Bindings,
    orphans_in: Vec<KeyspaceId>,
    deleted: Option<DeletedRanges>,
}

impl LastWrite {
    /// `on_attempt` is shown each write before it is committed. At most the last one is appended.
    fn commit(
        self,
        action: impl Fn() -> Action,
        mut on_attempt: impl FnMut(&Arc<Write>),
    ) -> Result<Position> {
        let mut attempt = |reads| {
            let write = Arc::new(Write {
                reads,
                bindings: self.bindings.clone(),
                orphans_in: self.orphans_in.clone(),
                ..Write::durable(action())
            });
            on_attempt(&write);
            self.store.commit(write)
        };
        match self.deleted {
            Some(deleted) => deleted.commit(&self.store, attempt),
            None => attempt(None),
        }
    }
}

impl Target {
    /// Extends the ranges to the rows of `op`.
    fn cover(&mut self, op: &Op<'_>) {
        let is_index = self.layout.expires() && split_index_key(op.key).is_some();
        let range = if is_index { &mut self.indexed } else { &mut self.changed };
        let start = || Bounds { start: op.key.to_vec(), end: Some(Vec::new()) };
        let range = range.get_or_insert_with(start);

        // The bounds keep their memory, because ascending keys move the end every time.
        if op.key < &range.start[..] {
            op.key.clone_into(&mut range.start);
        }
        match (op.kind, &mut range.end) {
            (OpKind::DeleteRange { end }, _) => range.extend_to(end),
            (_, Some(end)) if &end[..] <= op.key => {
                op.key.clone_into(end);
                end.push(0);
            }
            _ => {}
        }
    }
}

impl Sink {
    fn new(db: &Db) -> Result<Self> {
        let writer = db.store().writer()?;
        writer.role().check_writable()?;
        // An interrupted attempt may still hold the space that this one needs.
        abandoned::discard(&writer)?;

        if writer.role().accepts_tables(writer.engine()) {
            return Ok(Sink::Tables(Box::new(writer.engine().begin_ingestion())));
        }
        let keyspace = Temporary::create(db, &Layout::new::<Bytes, Bytes>("", false))?;
        Ok(Sink::Staged { keyspace, batches: Staged::default() })
    }

    fn add(&mut self, db: &Db, batch: &engine::Batch) -> Result<()> {
        match self {
            Sink::Tables(tables) => Ok(tables.add(batch)?),
            Sink::Staged { keyspace, batches } => {
                let rows = engine::stage_batch(keyspace.id(), batches.count(), batch)?;
                let position = db.store().commit(Write::durable(Action::Batch(rows)))?;
                batches.add(batch, index_of(db, position)?);
                Ok(())
            }
        }
    }
}

/// Tables whose entry is being committed. Once that is in the WAL they belong to the store, whatever
/// error or panic follows. Otherwise dropping this removes them.
struct Committing {
    tables: Option<TableIngestion>,
    write: Option<Arc<Write>>,
}

impl Drop for Committing {
    fn drop(&mut self) {
        if self.write.as_ref().is_some_and(|write| write.is_appended.load(Ordering::Acquire))
            && let Some(tables) = self.tables.take()
        {
            tables.keep();
        }
    }
}

fn commit_tables(
    db: &Db,
    mut tables: TableIngestion,
    ranges: &engine::Batch,
    write: LastWrite,
) -> Result<Position> {
    assert!(db.store().writer()?.role().is_local(), "other replicas would lack these tables");
    let entry = tables.finish(ranges)?;
    let mut committing = Committing { tables: Some(tables), write: None };
    write
        .commit(|| Action::Entry(entry.clone()), |write| committing.write = Some(Arc::clone(write)))
}

fn commit_staged(
    db: &Db,
    staging: Temporary,
    batches: &Staged,
    ranges: &engine::Batch,
    write: LastWrite,
) -> Result<Position> {
    let writer = db.store().writer()?;

    // A committed entry cannot be refused, so the space is reserved and the tables are written
    // before it is proposed.
    writer.ingestion_space().require(staging.id(), batches)?;
    writer.role().prepare_ingestion(staging.id(), batches)?;
    writer.ingestion_space().prepare(staging.id(), batches.last())?;

    let source = IngestSource::Staged(staging.id());
    let entry = Ingest { ranges: ranges.encoded(), source }.encode()?;
    let outcome = match write.commit(|| Action::Entry(entry.clone()), |_| ()) {
        Err(Error::Unknown) => resolve(db, &staging),
        outcome => outcome,
    };

    // Applying the entry has dropped the staging keyspace, so it needs no discarding.
    outcome.inspect(|_| staging.hand_over())
}

/// Finds out whether a commit that has timed out takes effect. It discards the staging keyspace,
/// after which the entry has either been applied or can no longer succeed.
fn resolve(db: &Db, staging: &Temporary) -> Result<Position> {
    let engine = staging.discard().and_then(|()| db.store().current());
    let index = engine.map_err(|_| Error::Unknown)?.ingested_at(staging.id());
    index.map(|index| db.store().positions().of(index)).ok_or_else(given_up)
}

/// Returns the index of a commit that this process has made.
fn index_of(db: &Db, position: Position) -> Result<engine::Index> {
    // A replica knows the epoch of the commit once it has applied it.
    db.store().current()?;
    db.store().positions().index(position).ok_or_else(given_up)
}

fn given_up() -> Error {
    Error::Unavailable("the ingestion was interrupted; start it again".into())
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_engine::Index;

    use super::*;
    use crate::fixture::{open_replicated, wait_until};
    use crate::testing::TestDisk;

    #[test]
    fn a_commit_that_has_timed_out_is_found_or_prevented() {
        for has_arrived in [false, true] {
            let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
            let staging = Temporary::create(&db, &Layout::decode("plain")).unwrap();
            let commit = |action| db.store().commit(Write::durable(action));

            let mut batch = engine::Batch::new();
            batch.put(KeyspaceId::DEFAULT, b"key", b"").unwrap();
            commit(Action::Batch(engine::stage_batch(staging.id(), 0, &batch).unwrap())).unwrap();
            let entry = Ingest { ranges: &[], source: IngestSource::Staged(staging.id()) };
            let commit = || commit(Action::Entry(entry.encode().unwrap()));

            // The entry arrives either before `resolve`, which must find it, or afterwards, when it
            // must be refused.
            let position = has_arrived.then(|| commit().unwrap());
            assert_eq!(resolve(&db, &staging).ok(), position);
            assert!(matches!(commit(), Err(Error::KeyspaceDropped { .. })));
            assert_eq!(db.contains_key("key").unwrap(), has_arrived);
        }
    }

    /// Returns a store, and a keyspace in which a put of `key` into `target` is staged and prepared.
    fn prepared(disk: &Arc<SimulatedDisk>, target: &str) -> (Db, Temporary) {
        let db = TestDisk::new(disk.clone()).open("/db").unwrap();
        let staging = Temporary::create(&db, &Layout::decode("plain")).unwrap();
        let target = db.keyspace(target).unwrap().id_in(db.store()).unwrap();

        let mut batch = engine::Batch::new();
        batch.put(target, b"key", b"").unwrap();
        let rows = engine::stage_batch(staging.id(), 0, &batch).unwrap();
        let last = db.store().commit(Write::durable(Action::Batch(rows))).unwrap();
        let last = db.index_of(last).unwrap();
        db.store().writer().unwrap().ingestion_space().prepare(staging.id(), Index(last)).unwrap();
        (db, staging)
    }

    #[test]
    fn prepared_tables_are_used_by_the_commit_and_are_otherwise_removed() {
        for (drops_target, commits) in [(false, true), (true, true), (false, false)] {
            let disk = SimulatedDisk::new(1);
            let (db, staging) = prepared(&disk, "rows");
            let tables = || {
                let paths = disk.files().into_iter().map(|file| file.path);
                Vec::from_iter(paths.filter(|path| path.extension() == Some("table".as_ref())))
            };
            let [table] = &tables()[..] else { panic!("{:?}", tables()) };

            if drops_target {
                db.drop_keyspace(&db.keyspace("rows").unwrap()).unwrap();
            }
            if commits {
                let entry = Ingest { ranges: &[], source: IngestSource::Staged(staging.id()) };
                db.store().commit(Write::durable(Action::Entry(entry.encode().unwrap()))).unwrap();
            }
            drop(staging);

            let is_used = commits && !drops_target;
            assert_eq!(tables().contains(table), is_used);
            assert_eq!(db.keyspace("rows").unwrap().contains_key("key").unwrap(), is_used);
        }
    }

    /// Regression: an error while the entry was applied stopped the store until it was reopened.
    #[test]
    fn a_store_resumes_after_a_fault_at_any_operation_of_a_commit() {
        let faults: [fn(&SimulatedDisk, u64); 3] = [
            |disk, at| disk.fail_writes_from(at, u64::MAX),
            |disk, at| disk.fail_writes_from(at, 2),
            |disk, at| disk.fill_at(at),
        ];
        for is_staged in [false, true] {
            for inject in faults {
                let last = (0..1000).find(|after| !commit_and_resume(is_staged, inject, *after));
                assert!(last > Some(5), "{last:?}");
            }
        }
    }

    /// Returns whether the commit has reached the fault.
    fn commit_and_resume(is_staged: bool, inject: fn(&SimulatedDisk, u64), after: u64) -> bool {
        let disk = SimulatedDisk::new(after);
        let options = Db::options().memtable_size(8 << 10);
        let open = || TestDisk::new(disk.clone()).open_with("/db", &options).unwrap();
        let keys = |db: &Db| Vec::from_iter(db.iter().keys().map(Result::unwrap)).concat();
        let db = open();
        db.put("a", "").unwrap();

        let target = crate::api::operating::backup::Target::on_disk(
            SimulatedDisk::new(1),
            "/backups".as_ref(),
        );
        let archiver = is_staged.then(|| db.archiver(&target).unwrap());
        let mut ingestion = db.ingest();
        ingestion.delete_range(&db, ..).unwrap();
        ingestion.put(&db, "b", [7; 2000]).unwrap();
        assert_eq!(matches!(ingestion.sink, Ok(Some(Sink::Staged { .. }))), is_staged);

        let at = disk.operations() + after;
        inject(&disk, at);
        let outcome = ingestion.commit();
        let is_reached = disk.operations() > at;

        // The first attempt comes too early.
        let resume = || db.store().writer().unwrap().resume();
        let _ = resume();
        disk.clear_faults();
        disk.set_capacity(None);
        disk.advance_clock(Duration::from_secs(10));
        resume().unwrap_or_else(|error| panic!("after {after} operations: {error}"));
        db.put("c", "").and_then(|()| db.compact_range(..)).unwrap();
        let found = keys(&db);
        assert!(found == b"bc" || found == b"ac" && outcome.is_err(), "after {after} operations");

        disk.power_cut();
        drop((archiver, db));
        assert_eq!(keys(&open()), found, "after {after} operations");
        is_reached
    }

    #[test]
    fn a_replica_writes_its_tables_when_it_is_asked() {
        fn count_tables(path: &std::path::Path) -> usize {
            let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            let below: usize = entries.map(|entry| count_tables(&entry.path())).sum();
            below + usize::from(path.extension() == Some("table".as_ref()))
        }

        let dir = tempfile::tempdir().unwrap();
        let db = open_replicated(dir.path());
        let mut ingestion = db.ingest();
        ingestion.put(&db, "key", "").unwrap();
        let Ok(Sink::Staged { keyspace, batches }) = ingestion.drain_into(None) else { panic!() };

        let before = count_tables(dir.path());
        let host = db.store().replica().unwrap().real_host().unwrap();
        crate::roles::replica::preparation::prepare(host, keyspace.id(), &batches).unwrap();
        assert!(count_tables(dir.path()) > before);
    }

    /// Regression: the writes behind a long ingestion timed out with `Unknown`.
    #[test]
    fn applying_an_ingestion_extends_the_timeouts_of_other_requests() {
        let dir = tempfile::tempdir().unwrap();
        let db = open_replicated(dir.path());
        let group = db.store().replica().unwrap().host();
        let since_busy = || group.delays().since(strandline_replication::group::Delay::Busy);
        assert_eq!(since_busy(), None);

        // The replica notices an ingestion only if one of its ticks meets it.
        wait_until(|| {
            let mut ingestion = db.ingest();
            for key in 0..500 {
                ingestion.put(&db, key.to_string(), [7; 500]).unwrap();
            }
            ingestion.commit().unwrap();
            since_busy().is_some()
        });
    }
}
