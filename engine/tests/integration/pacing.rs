//! The limit on the rate of compaction, its cancellation, and the work of an idle store.

use std::time::Duration;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_disk::{Disk, OpenMode};
use strandline_engine::{Batch, Durability, Engine, EngineOptions, Error, Range, Worked};

use crate::common::{DIR, KEYSPACE, contents, defaults, files, open, options, paced, work};

/// Writes random values of `len` bytes in one batch.
fn write(engine: &Engine, keys: impl IntoIterator<Item = u64>, len: usize) {
    let mut random = Random::new(engine.applied().0);
    let mut batch = Batch::new();
    let mut value = vec![0; len];
    for key in keys {
        random.fill(&mut value);
        batch.put(KEYSPACE, format!("{key:08}").as_bytes(), &value).unwrap();
    }
    engine.write(&batch, Durability::Disk).unwrap();
}

/// Flushes `count` overlapping runs. Compaction counts 100,000 bytes for each.
fn flush_runs(engine: &Engine, count: usize) {
    for _ in 0..count {
        // A key has 4 + 8 bytes, and each cell counts 32 more.
        write(engine, 0..500, 200 - 44);
        engine.flush().unwrap();
    }
}

fn limited(rate: u64) -> EngineOptions {
    let mut options = defaults();
    options.wal.segment_size = 1 << 20;
    options.engine.compaction_rate = Some(rate);
    options
}

fn wait_until(is_reached: impl Fn() -> bool) {
    let reached = (0..60_000).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        is_reached()
    });
    assert!(reached, "the condition is never reached");
}

#[test]
fn compaction_keeps_to_its_rate_and_flushes_do_not_wait() {
    for is_manual in [false, true] {
        let disk = SimulatedDisk::new(1);
        let engine = open(&disk, &limited(10_000)).unwrap();
        flush_runs(&engine, 4);
        work(&engine).unwrap();
        flush_runs(&engine, 1);
        assert!(disk.now() < Duration::from_secs(1));

        if is_manual {
            engine.compact_range(KEYSPACE, &Range::all()).unwrap();
        }
        while engine.stats().0.compactions == 0 {
            disk.advance_clock(Duration::from_millis(50));
            work(&engine).unwrap();
        }

        // The first merge reads four runs. The manual one then reads its output and the fifth.
        let seconds = disk.now().as_secs_f64().round();
        assert_eq!(seconds, if is_manual { 60.0 } else { 40.0 });
    }
}

#[test]
fn the_limit_gives_way_to_a_backlog() {
    paced::run(1).unwrap();
}

#[test]
fn the_limit_gives_way_on_a_nearly_full_disk() {
    let disk = SimulatedDisk::new(1);
    disk.set_capacity(Some(16 << 20));
    let reserved = strandline_engine::with_reserve(disk.mount(), DIR.as_ref());
    let engine = Engine::open_on_disk(reserved, DIR.as_ref(), limited(1 << 10)).unwrap();
    flush_runs(&engine, 4);
    work(&engine).unwrap();
    assert_eq!(engine.stats().0.compactions, 0);

    let other = disk.open("/other".as_ref(), OpenMode::Create).unwrap();
    other.allocate((16 << 20) - disk.used() - (200 << 10)).unwrap();
    engine.reserve().unwrap().measure();
    work(&engine).unwrap();
    assert!(engine.stats().0.compactions > 0);
}

#[test]
fn background_threads_finish_a_paced_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { background: true, ..limited(1 << 20) };
    let engine = Engine::open(dir.path(), options).unwrap();
    flush_runs(&engine, 4);
    wait_until(|| engine.stats().0.compactions > 0);
}

/// At this rate the compaction would take five minutes.
#[test]
fn a_paced_manual_compaction_ends_when_it_is_cancelled_or_the_store_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { background: true, ..limited(1 << 10) };
    let engine = Engine::open(dir.path(), options).unwrap();
    flush_runs(&engine, 3);

    for closes in [false, true] {
        std::thread::scope(|scope| {
            let compaction = scope.spawn(|| engine.compact_range(KEYSPACE, &Range::all()));
            wait_until(|| engine.stats().0.debt_bytes > 0);
            if closes {
                engine.close().unwrap();
                assert!(matches!(compaction.join().unwrap(), Err(Error::Closed)));
            } else {
                engine.cancel_manual_compactions();
                assert!(matches!(compaction.join().unwrap(), Err(Error::Cancelled)));
            }
        });
    }
}

#[test]
fn a_cancelled_compaction_leaves_no_output_and_the_next_one_works() {
    let disk = SimulatedDisk::new(1);
    let mut options = limited(1 << 20);
    options.engine.table_size = 32 << 10;
    let engine = open(&disk, &options).unwrap();
    flush_runs(&engine, 3);
    let expected = contents(&engine.view()).unwrap();

    // Cancel as soon as one part has been installed.
    let watched = engine.clone();
    disk.watch_syncs(move |_, _| {
        if watched.stats().0.compaction_written_bytes > 0 {
            watched.cancel_manual_compactions();
        }
    });
    assert!(matches!(engine.compact_range(KEYSPACE, &Range::all()), Err(Error::Cancelled)));
    disk.watch_syncs(|_, _| {});

    let stats = engine.stats().0;
    let tables: usize = stats.levels.iter().map(|level| level.tables).sum();
    assert_eq!((stats.compactions, stats.debt_bytes), (0, 0));
    assert_eq!(files(&disk, ".table").len(), tables + stats.obsolete_tables);
    assert_eq!(contents(&engine.view()).unwrap(), expected);

    engine.compact_range(KEYSPACE, &Range::all()).unwrap();
    assert_eq!(engine.stats().0.level_0_runs, 0);
    assert_eq!(contents(&engine.view()).unwrap(), expected);
}

/// Regression: the idle store kept 1.65 times the size of its data.
#[test]
fn an_idle_store_frees_overwritten_large_values_and_comes_to_rest() {
    const KEYS: u64 = 512;
    const LEN: usize = 8 << 10;
    let disk = SimulatedDisk::new(1);
    let mut options = options();
    options.engine.memtable_size = 256 << 10;
    options.engine.table_size = 128 << 10;
    let engine = open(&disk, &options).unwrap();
    let percent = || engine.stats().0.stored_bytes() * 100 / (KEYS * LEN as u64);

    let mut random = Random::new(1);
    for number in 0..3 * KEYS {
        write(&engine, [if number < KEYS { number } else { random.below(KEYS) }], LEN);
        // About 400 KiB/s is a light load, but the store is not idle.
        disk.advance_clock(Duration::from_millis(20));
        work(&engine).unwrap();
    }
    assert!(percent() > 150, "{} % under load", percent());

    let rest = || {
        for _ in 0..40 {
            disk.advance_clock(Duration::from_secs(1));
            work(&engine).unwrap();
        }
    };

    // A rewrite would only add to the files that this reader keeps on disk.
    let view = engine.view();
    rest();
    assert!(percent() > 140, "{} % with a reader", percent());
    drop(view);

    rest();
    assert!(percent() <= 133, "{} % when idle", percent());

    disk.advance_clock(Duration::from_secs(3600));
    assert_eq!(engine.work().unwrap(), Worked::Idle);
}

/// Regression: it left up to 40% of garbage, which stayed if the store was then closed.
#[test]
fn a_manual_compaction_leaves_no_more_garbage_than_an_idle_store() {
    let engine = open(&SimulatedDisk::new(1), &defaults()).unwrap();
    for count in [100, 50] {
        write(&engine, 0..count, 4000);
        engine.flush().unwrap();
    }
    engine.compact_range(KEYSPACE, &Range::all()).unwrap();
    assert!(engine.stats().0.stored_bytes() < 100 * 5000);
}

#[test]
fn a_manual_compaction_does_not_wait_for_a_paced_merge_of_other_keys() {
    let disk = SimulatedDisk::new(1);
    let engine = open(&disk, &limited(1 << 10)).unwrap();
    flush_runs(&engine, 4);
    work(&engine).unwrap();

    engine.compact_range(KEYSPACE, &Range::prefix(b"other")).unwrap();
    assert_eq!(engine.stats().0.compactions, 0);
}
