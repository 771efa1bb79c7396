//! Checks that a large value is written only by its flush, can always be read back, and is
//! reclaimed when nothing points to it. The workloads here count bytes; the model, crash and
//! corruption tests also use value files.

use std::collections::BTreeSet;

use strandline_disk::simulated::Fault;

use super::*;
use crate::manifest::VALUES;
use crate::manifest::edit::Edit;
use crate::table::pointer::{self, weight};
use crate::value::garbage::Usage;
use crate::{InstallProgress, Worked, verify_state};

const LEN: usize = 1000;

/// Sums the weights of the values that the engine's tables point to.
pub(super) fn pointed_at(engine: &Engine) -> u64 {
    let mut bytes = 0;
    for mut cursor in engine.state().version.cursors(Default::default()) {
        cursor.first().unwrap();
        while let Some(cell) = cursor.cell() {
            bytes += pointer::pointed(&cell);
            cursor.next().unwrap();
        }
    }
    bytes
}

/// An engine and its model.
pub(super) struct Store {
    pub disk: Arc<SimulatedDisk>,
    pub engine: Engine,
    model: Model,
    random: Random,
}

impl Store {
    fn new() -> Self {
        Self::with(Self::options())
    }

    pub(super) fn options() -> Options {
        // With a single level, the first compaction after an overwrite drops the old pointer.
        Options {
            memtable_size: 64 << 10,
            table_size: 64 << 10,
            level_1_size: 1 << 20,
            large_value_len_min: LEN,
            ..tiny()
        }
    }

    pub(super) fn with(options: Options) -> Self {
        let disk = SimulatedDisk::new(1);
        let engine = Engine::open(disk.mount(), Path::new(DIR), options).unwrap();
        Self { disk, engine, model: Model::new(), random: Random::new(1) }
    }

    pub(super) fn append(&mut self, entry: &Logged) {
        self.model.apply(entry);
        apply(&self.engine, Index(self.engine.applied().0 + 1), entry);
    }

    pub(super) fn put(&mut self, keyspace: u32, key: u64, len: usize) {
        let mut batch = Batch::new();
        let mut value = vec![0; len];
        self.random.fill(&mut value);
        batch.put(KeyspaceId(keyspace), format!("key{key:04}").as_bytes(), &value).unwrap();
        self.append(&Logged::Batch(batch));
    }

    /// Writes large values to these keys, flushing and compacting after every 50.
    fn fill(&mut self, keyspace: u32, keys: impl IntoIterator<Item = u64>) {
        for (count, key) in (1..).zip(keys) {
            self.put(keyspace, key, LEN);
            if count % 50 == 0 {
                self.settle();
            }
        }
    }

    pub(super) fn flush(&self) {
        self.engine.seal(Vec::new());
        while self.engine.flush_work(self.engine.applied()).unwrap() == Worked::Done {}
    }

    pub(super) fn settle(&self) {
        self.flush();
        work_all(&self.engine);
    }

    pub(super) fn check(&self) {
        self.model.check(&self.engine.view(), "large values");
        let report = self.engine.verify();
        assert!(report.is_clean(), "{report:?}");
        assert_eq!(self.engine.stats().values.live_bytes, pointed_at(&self.engine));
    }

    /// Lists the tables, excluding value files.
    fn tree(&self) -> Vec<u64> {
        let version = Arc::clone(&self.engine.state().version);
        version.shape().iter().flatten().map(|table| table.id.0).collect()
    }

    /// Overwrites 75 of 100 keys and compacts until a rewrite is due but has not started.
    fn make_garbage(&mut self) {
        self.fill(0, 0..100);
        for _ in 0..2 {
            (0..100).filter(|key| key % 4 != 0).for_each(|key| self.put(0, key, 10));
            self.flush();
        }
        while self.engine.stats().values.garbage_bytes < 70_000 {
            assert_eq!(self.engine.compact_work().unwrap(), Worked::Done);
        }
        assert_eq!(self.engine.stats().rewrites, 0);
    }
}

/// Returns each of 1,000 keys once, in scattered order.
fn scattered() -> impl Iterator<Item = u64> {
    (0..1000).map(|number| number * 617 % 1000)
}

#[test]
fn compaction_does_not_write_large_values_again() {
    let written = |large_value_len_min| {
        let mut store = Store::with(Options { large_value_len_min, ..Store::options() });
        store.fill(0, scattered());
        store.check();
        let stats = store.engine.stats();
        assert!(stats.compactions > 5, "{stats:?}");
        stats.flushed_bytes + stats.compaction_written_bytes
    };
    let [apart, inline] = [written(LEN), written(LEN + 1)];
    assert!(apart < 1_400_000 && inline > 3 * apart, "{apart} and {inline} for 1 MB");
}

#[test]
fn overwritten_values_take_no_more_space_than_is_allowed() {
    for garbage_percent_max in [10, 50] {
        let mut store = Store::with(Options { garbage_percent_max, ..Store::options() });
        let mut keys = Random::new(2);
        for _ in 0..30 {
            store.fill(0, (0..50).map(|_| keys.below(200)));
            let values = store.engine.stats().values;
            let all = values.live_bytes + values.garbage_bytes;
            let allowed = u64::from(garbage_percent_max) * all / 100 + 1;
            assert!(values.garbage_bytes <= allowed, "{values:?}");
        }
        store.check();
        assert!(store.engine.stats().rewrites > 5);
    }
}

#[test]
fn deleted_values_leave_no_file() {
    let mut store = Store::new();
    store.fill(0, scattered());
    let mut batch = Batch::new();
    for key in 0..1000 {
        batch.delete(KeyspaceId::DEFAULT, format!("key{key:04}").as_bytes()).unwrap();
    }
    store.append(&Logged::Batch(batch));
    store.settle();
    store.check();
    assert_eq!(store.engine.stats().values.files, 0);
    assert_eq!(tables(&store.disk).len(), store.tree().len());
}

/// Removing a table unread, or never compacting a shared one, would leak its values.
#[test]
fn a_dropped_keyspace_gives_the_space_of_its_values_back() {
    for others in [0, 3] {
        let mut store = Store::new();
        for name in ["dropped", "behind it"] {
            store.append(&Logged::Create(name.into()));
        }
        for round in 0..4 {
            for key in 0..others {
                store.put(0, key, 10);
                store.put(2, key, 10);
            }
            store.fill(1, 50 * round..50 * (round + 1));
        }
        assert!(store.engine.stats().values.bytes > 200_000);
        store.append(&Logged::Drop(KeyspaceId(1)));
        store.settle();
        store.check();
        assert_eq!(store.engine.stats().values.files, 0, "beside {others} other keys");
    }
}

#[test]
fn a_rewrite_changes_neither_tables_nor_views() {
    let mut store = Store::new();
    store.make_garbage();
    let view = store.engine.view();
    let before = store.engine.stats().values.bytes;
    let mut tree = store.tree();
    while store.engine.stats().rewrites == 0 {
        tree = store.tree();
        assert_eq!(store.engine.compact_work().unwrap(), Worked::Done);
    }
    assert_eq!(store.tree(), tree);
    work_all(&store.engine);
    assert!(store.engine.stats().values.bytes < before / 2);
    store.model.check(&view, "a view from before");
    store.check();
}

#[test]
fn a_rewrite_survives_any_fault_at_any_operation() {
    let operations = {
        let mut store = Store::new();
        store.make_garbage();
        let before = store.disk.operations();
        work_all(&store.engine);
        assert!(store.engine.stats().rewrites > 0);
        store.disk.operations() - before
    };
    for fault in Fault::ALL {
        for at in (1..=operations).step_by(sweep_stride(1, 3)) {
            let mut store = Store::new();
            store.make_garbage();
            store.disk.fail_at(store.disk.operations() + at, fault);
            while matches!(store.engine.compact_work(), Ok(Worked::Done)) {}
            store.disk.clear_faults();
            if store.disk.restart().is_none() {
                store.disk.power_cut();
            }
            store.engine =
                Engine::open(store.disk.mount(), Path::new(DIR), Store::options()).unwrap();
            store.check();
            work_all(&store.engine);
            store.check();
            let values = store.engine.stats().values;
            assert!(values.garbage_bytes <= values.live_bytes, "{fault:?} at {at}: {values:?}");
            assert_eq!(tables(&store.disk).len(), store.tree().len() + values.files);
        }
    }
}

/// The workload always leaves a table to compact.
#[test]
fn rewrites_are_not_starved_by_table_compactions() {
    let mut store = Store::new();
    store.make_garbage();
    for _ in 0..20 {
        for _ in 0..2 {
            (0..40).for_each(|key| store.put(0, 100 + key, 10));
            store.flush();
        }
        for _ in 0..2 {
            assert_eq!(store.engine.compact_work().unwrap(), Worked::Done);
        }
    }
    assert!(store.engine.stats().rewrites > 0);
}

#[test]
fn a_checkpoint_brings_its_value_files_and_their_garbage() {
    let mut source = Store::new();
    source.make_garbage();
    let mut store = Store::new();
    store.fill(0, 500..550);
    let staging = Path::new("/staging");
    stage(&store.disk, staging, &source.engine.checkpoint()).unwrap();
    let mut install = store.engine.begin_install(staging).unwrap();
    let mut checked = BTreeSet::new();
    while !matches!(
        store.engine.continue_install(&mut install, &mut checked).unwrap(),
        InstallProgress::All
    ) {}
    store.engine.finish_install(&install).unwrap();
    store.model = source.model;
    assert_eq!(store.engine.stats().values, source.engine.stats().values);
    store.check();
    store.settle();
    store.check();
    assert!(store.engine.stats().rewrites > 0);
}

#[test]
fn a_corrupt_value_is_an_error_that_names_its_file_and_is_not_rewritten() {
    let mut store = Store::new();
    store.make_garbage();
    let path = store.engine.state().version.values.all()[0].table.path().to_path_buf();
    drop(store.engine);
    store.disk.flip_bit(&path, 8 * 500);
    let engine = Engine::open(store.disk.mount(), Path::new(DIR), Store::options()).unwrap();
    let error = engine.get(KeyspaceId::DEFAULT, b"key0000").unwrap_err();
    assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    assert!(engine.corruption().is_some(), "a replica has its state replaced");
    assert_eq!(engine.get(KeyspaceId::DEFAULT, b"key0004").unwrap().unwrap().len(), LEN);
    assert_eq!(engine.verify().corruption.len(), 1);
    while matches!(engine.compact_work(), Ok(Worked::Done)) {}
    assert!(engine.stats().compaction_error.is_some());
    engine.get(KeyspaceId::DEFAULT, b"key0000").unwrap_err();
}

/// All checksums are valid, so only following the pointer detects this.
#[test]
fn a_pointer_without_its_value_is_corruption() {
    let mut store = Store::new();
    store.fill(0, 0..50);
    let removed = vec![(VALUES, store.engine.state().version.values.all()[0].table.meta().id)];
    store.engine.install(Edit { removed, ..Edit::default() }, &[], |_| ()).unwrap();
    let error = store.engine.get(KeyspaceId::DEFAULT, b"key0007").unwrap_err();
    assert!(error.to_string().contains("no value file"), "{error}");
    assert!(store.engine.corruption().is_some());
    assert!(!store.engine.verify().is_clean());
    let disk: Arc<dyn Disk> = store.disk.mount();
    assert!(!verify_state(&disk, Path::new(DIR)).unwrap().is_clean());
}

/// Regression: levels of small pointers never reached their target size, so the values that they
/// overwrote were never counted as garbage.
#[test]
fn overwritten_values_above_many_small_ones_become_garbage() {
    let mut store = Store::with(Options { level_1_size: 64 << 10, ..Store::options() });
    store.fill(0, (0..200).map(|key| 10 * key));
    for part in 0..10 {
        (0..200).for_each(|key| store.put(0, 10 * key + part.max(1), 120));
        store.settle();
    }
    for _ in 0..5 {
        store.fill(0, (0..200).map(|key| 10 * key));
    }
    store.check();
    let values = store.engine.stats().values;
    assert!(values.live_bytes < 350 * weight(&[0; 11], LEN), "{values:?}");
}

/// The tables and the manifest disagree about garbage, as after a memory error or a counting bug.
#[test]
fn wrong_usage_totals_never_remove_a_value() {
    for is_marked_dead in [true, false] {
        let mut store = Store::new();
        store.fill(0, 0..50);
        let file = store.engine.state().version.values.all()[0].clone();
        let garbage = file.usage.bytes - if is_marked_dead { 0 } else { 10 };
        let usage = vec![(file.table.meta().id, Usage { garbage, ..file.usage })];
        store.engine.install(Edit { usage, ..Edit::default() }, &[], |_| ()).unwrap();
        assert!(!store.engine.verify().is_clean());
        while matches!(store.engine.compact_work(), Ok(Worked::Done)) {}
        assert!(store.engine.stats().compaction_error.is_some());
        store.model.check(&store.engine.view(), "with a wrong count");
    }
}

/// Regression: the same group of files was picked repeatedly although there was no room to rewrite
/// it.
#[test]
fn after_a_full_disk_one_file_is_rewritten_at_a_time() {
    let mut store = Store::new();
    store.make_garbage();
    store.disk.set_full(true);
    while store.engine.compact_work().is_ok_and(|worked| worked == Worked::Done) {}
    store.disk.set_full(false);
    while store.engine.stats().rewrites == 0 {
        assert_eq!(store.engine.compact_work().unwrap(), Worked::Done);
    }
    assert_eq!(store.engine.stats().values.files, 2, "only one of the two files is rewritten");
}
