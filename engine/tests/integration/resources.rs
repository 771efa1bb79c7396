//! Checks that disk space comes back by itself and that memory stays within its budget.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{Batch, Durability, Engine, EngineOptions, Index, MemoryBudget, Range};

use crate::common::{KEYSPACE, defaults, files, open, work};

fn options() -> EngineOptions {
    let mut options = defaults();
    options.wal.segment_size = 1 << 20;
    options.wal.group_size_max = 64 << 10;
    options.engine.memtable_size = 1 << 20;
    options.engine.table_size = 512 << 10;
    options
}

fn new_store(options: &EngineOptions) -> Engine {
    open(&SimulatedDisk::new(1), options).unwrap()
}

/// Opens a store whose memtables are limited only by `budget`.
fn within(budget: &MemoryBudget, mut options: EngineOptions) -> Engine {
    options.engine.memtable_size = 64 << 20;
    options.engine.memory_budget = Some(budget.clone());
    new_store(&options)
}

/// Puts `value` under each key, or deletes the keys.
fn write(engine: &Engine, keys: impl IntoIterator<Item = u32>, value: Option<&[u8]>) {
    let mut batch = Batch::new();
    for key in keys {
        match value {
            Some(value) => batch.put(KEYSPACE, &key.to_le_bytes(), value).unwrap(),
            None => batch.delete(KEYSPACE, &key.to_le_bytes()).unwrap(),
        }
    }
    engine.write(&batch, Durability::Memory).unwrap();
}

/// Writes 20,000 small values, and 100 of 64 KiB among them. Returns the keys of the large ones.
fn load(engine: &Engine) -> impl Iterator<Item = u32> + use<> {
    let mut large = vec![0; 64 << 10];
    Random::new(1).fill(&mut large);
    for group in 0..100 {
        write(engine, group * 200..(group + 1) * 200, Some(b"small"));
        write(engine, [group * 200], Some(&large));
        work(engine).unwrap();
    }
    engine.flush().unwrap();
    work(engine).unwrap();
    assert!(engine.stats().0.stored_bytes() > 6 << 20);
    (0..100).map(|group| group * 200)
}

#[test]
fn a_few_deleted_or_overwritten_large_values_are_reclaimed() {
    // Inline values that are overwritten wait for a regular compaction.
    for (large_value_len_min, replacement) in
        [(1 << 10, None), (1 << 10, Some(&b"small"[..])), (usize::MAX, None)]
    {
        let mut options = options();
        options.engine.large_value_len_min = large_value_len_min;
        let engine = new_store(&options);
        write(&engine, load(&engine), replacement);
        assert!(engine.reclaim_space().unwrap());
        work(&engine).unwrap();
        let stats = engine.stats().0;
        assert!(stats.stored_bytes() < 1 << 20, "{replacement:?}: {stats:?}");
    }
}

#[test]
fn values_that_a_view_kept_alive_are_reclaimed_after_it_closes() {
    let disk = SimulatedDisk::new(1);
    let engine = open(&disk, &options()).unwrap();
    let len = |path: &_| disk.visible_content(path).unwrap().len();
    let table_bytes =
        || files(&disk, ".table").iter().map(|path| len(path.as_path())).sum::<usize>();

    let (large, view) = (load(&engine), engine.view());
    write(&engine, large, None);
    assert!(engine.reclaim_space().unwrap());
    work(&engine).unwrap();
    assert!(table_bytes() > 6 << 20);

    drop(view);
    work(&engine).unwrap();
    assert!(table_bytes() < 1 << 20, "{:?}", engine.stats().0);
}

/// The sealed memtable is not durable, and no writer is left to sync it.
#[test]
fn deletions_behind_an_unsynced_memtable_are_reclaimed() {
    let engine = new_store(&options());
    let large = load(&engine);
    write(&engine, 100_000..110_000, Some(b"small"));
    write(&engine, large, None);
    assert_eq!(engine.stats().0.sealed, 1);
    while engine.reclaim_space().unwrap() {
        work(&engine).unwrap();
    }
    assert!(engine.stats().0.stored_bytes() < 1 << 20, "{:?}", engine.stats().0);
}

#[test]
fn a_few_small_writes_are_not_flushed_early() {
    let engine = new_store(&options());
    write(&engine, 0..5000, Some(b"small"));
    write(&engine, 0..50, None);
    assert!(!engine.reclaim_space().unwrap());
}

#[test]
#[ignore = "slow"]
fn tombstones_are_compacted_under_a_trickle_of_writes() {
    let engine = new_store(&EngineOptions { background: true, ..options() });
    write(&engine, 1..5000, Some(b"small"));
    engine.flush().unwrap();
    write(&engine, 1..5000, None);
    let is_reclaimed = (0..1200).any(|_| {
        write(&engine, [0], Some(b"pulse"));
        std::thread::sleep(Duration::from_millis(100));
        engine.stats().0.stored_bytes() < 1000
    });
    assert!(is_reclaimed, "{:?}", engine.stats().0);
}

#[test]
fn several_stores_stay_within_one_budget() {
    let budget = MemoryBudget::new(4 << 20);
    let stores = [(); 3].map(|()| within(&budget, options()));
    let value = [7; 500];
    for group in 0..600 {
        for engine in &stores {
            write(engine, group * 10..(group + 1) * 10, Some(&value));
            assert!(engine.get(KEYSPACE, &(group * 5).to_le_bytes()).unwrap().is_some());
            assert!(budget.usage().total() <= budget.limit(), "{:?}", budget.usage());
        }
    }
    let usage = budget.usage();
    assert!(usage.memtables > 0 && usage.block_cache > 1 << 20, "{usage:?}");

    // The block cache shares its half of the budget with reservations, and this takes all of it.
    let reservation = budget.reserve(2 << 20);
    assert_eq!(budget.usage().block_cache, 0);
    drop((reservation, stores));
    assert_eq!(budget.usage().total(), 0);
}

#[test]
fn a_store_keeps_writing_after_its_budget_shrinks() {
    let budget = MemoryBudget::new(1 << 30);
    let engine = within(&budget, options());
    for group in 0..100 {
        write(&engine, group * 100..(group + 1) * 100, Some(&[7; 500]));
    }
    budget.set_limit(2 << 20);
    assert!(budget.usage().total() > budget.limit());
    // The first write seals the oversized memtable, and the second has to wait for its flush.
    for key in 0..2 {
        write(&engine, [key], Some(b"small"));
    }
    assert!(budget.usage().total() <= budget.limit(), "{:?}", budget.usage());
}

/// Regression: each store reserved at least one WAL group, which left no room for the block cache.
#[test]
fn many_stores_stay_within_one_budget() {
    let budget = MemoryBudget::new(16 << 20);
    let stores = [(); 20].map(|()| within(&budget, defaults()));

    for engine in &stores {
        for group in 0..4 {
            write(engine, group * 50..(group + 1) * 50, Some(&[7; 500]));
        }
        assert!(engine.stats().1.pending_bytes <= budget.limit() / 16 / stores.len());
    }
    assert!(budget.usage().total() <= budget.limit(), "{:?}", budget.usage());
}

#[test]
fn a_store_with_one_key_and_default_options_is_small() {
    let disk = SimulatedDisk::new(1);
    let engine = open(&disk, &EngineOptions::default()).unwrap();
    write(&engine, [1], Some(b"value"));
    engine.close().unwrap();
    assert!(disk.used() <= 2 << 20, "{} bytes", disk.used());
}

#[test]
fn a_closing_store_trims_its_log_except_for_a_reader_that_was_just_stopped() {
    for is_held in [false, true] {
        let disk = SimulatedDisk::new(1);
        let open = || open(&disk, &EngineOptions { shrink_on_close: true, ..defaults() }).unwrap();
        let engine = open();
        let hold = is_held.then(|| engine.hold_log(Index(1)));
        for key in 0..40 {
            write(&engine, [key], Some(&[7; 64 << 10]));
        }
        drop(hold);
        engine.close().unwrap();
        disk.power_cut();

        let engine = open();
        assert_eq!((engine.flushed().0, engine.applied().0), (40, 40));
        // A reader that stops with the store needs the same entries after the next opening.
        assert_eq!(engine.log().first().0, if is_held { 1 } else { 41 });
    }
}

/// Regression: it waited for a moment without any compaction, which never came.
#[test]
#[ignore = "slow"]
fn a_manual_compaction_ends_beside_a_writer_that_never_rests() {
    let engine = new_store(&EngineOptions { background: true, ..options() });
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut random = Random::new(1);
            while !is_done.load(Ordering::Relaxed) {
                write(&engine, (0..500).map(|_| random.below(100_000) as u32), Some(&[7; 100]));
            }
        });

        while engine.stats().0.compactions < 2 {
            std::thread::sleep(Duration::from_millis(10));
        }
        let compacted = engine.compact_range(KEYSPACE, &Range::all());
        is_done.store(true, Ordering::Relaxed);
        compacted.unwrap();
    });
}
