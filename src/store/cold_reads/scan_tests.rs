//! Tests of async scans whose rows are not in memory.

use futures_lite::StreamExt;
use futures_lite::future::{block_on, poll_once};
use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::Random;

use super::tests::{cold_store, hold_jobs, started, value};
use crate::testing::TestDisk;
use crate::{AsyncIter, Db, Error, MemoryBudget, Readable, Result, Value, View};

type Pair = (Vec<u8>, Value);

#[expect(clippy::big_endian_bytes, reason = "keys are compared as bytes")]
fn key_of(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Returns the next pair, but drops each future that is not ready at once.
fn next_impatiently(pairs: &mut AsyncIter) -> Option<Result<Pair>> {
    loop {
        match block_on(poll_once(pairs.next())) {
            Some(next) => return next,
            None => std::thread::yield_now(),
        }
    }
}

/// Compares random async scans with blocking ones. They change their direction now and then.
fn compare(view: View<'_>, random: &mut Random) {
    for _ in 0..8 {
        let [start, end] = [random.below(1000), 1000 + random.below(3000)].map(key_of);
        let mut found = block_on(view.range_async(start..end));
        let mut expected = view.range(start..end);
        let mut is_forward = true;
        for step in 0.. {
            if random.below(if step == 0 { 2 } else { 200 }) == 0 {
                found = found.rev();
                is_forward = !is_forward;
            }
            let pair = next_impatiently(&mut found).transpose().unwrap();
            let wanted = if is_forward { expected.next() } else { expected.next_back() };
            assert_eq!(pair, wanted.transpose().unwrap());
            if pair.is_none() {
                break;
            }
        }

        let sizes = block_on(view.range_async(start..end)).sizes().map(Result::unwrap);
        let expected: Vec<_> = view.range(start..end).sizes().map(Result::unwrap).collect();
        assert_eq!(block_on(sizes.collect::<Vec<_>>()), expected);
    }
}

/// The smaller budget has no room for any block, so that every batch is cold.
#[test]
fn async_scans_return_what_blocking_ones_do() {
    for limit in [0, 64 << 20] {
        let (_disk, db) = cold_store(Db::options().memory_budget(MemoryBudget::new(limit)));
        let mut random = Random::new(1);
        let mut batch = db.batch();
        for key in 0..3000_u64 {
            let len = if key.is_multiple_of(50) { 3000 } else { 40 };
            batch.put(&db, key_of(key), &value(0)[..len]).unwrap();
        }
        batch.commit().unwrap();
        db.compact_range(..).unwrap();

        // The runs of deleted keys have many lengths, and one is longer than any batch.
        let mut batch = db.batch();
        for key in (0..3000_u64).filter(|key| (1200..2400).contains(key) || random.below(10) < 7) {
            batch.delete(&db, key_of(key)).unwrap();
        }
        batch.commit().unwrap();
        compare(db.as_view(), &mut random);

        let mut tx = db.transaction();
        for _ in 0..60 {
            let key = random.below(3000);
            let end = key + 1 + random.below(40);
            tx.delete_range(&db, key_of(key)..key_of(end)).unwrap();
            tx.put(&db, key_of(key + random.below(50)), "own").unwrap();
        }
        compare(tx.view(&db), &mut random);
    }
}

/// The first batch ends after about 16 deleted keys. With one of these lengths, it ends on a row.
#[test]
fn a_batch_that_ends_among_deleted_keys_skips_no_row() {
    for deleted in 1..40 {
        let (_disk, db) = cold_store(Db::options().memory_budget(MemoryBudget::new(0)));
        let mut batch = db.batch();
        for key in 0..deleted {
            batch.delete(&db, [key]).unwrap();
        }
        batch.commit().unwrap();

        let mut pairs = block_on(db.iter_async());
        assert_eq!(block_on(pairs.next()).unwrap().unwrap().0, [deleted]);
    }
}

/// A canary affects its whole process, so this test runs in a process of its own.
#[test]
#[cfg(debug_assertions)]
fn the_canary_of_async_scans_is_caught() {
    const IS_CHILD: &str = "STRANDLINE_TEST_CANARIES";
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.arg("the_canary_of_async_scans").env(IS_CHILD, "1").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }

    strandline_disk::canary::switch_on("library/async-scan-resumes-late");
    assert!(std::panic::catch_unwind(a_batch_that_ends_among_deleted_keys_skips_no_row).is_err());
}

#[test]
fn a_cold_scan_reads_only_in_a_job_and_a_cached_one_needs_none() {
    let (disk, db) = cold_store(Db::options());
    let release = hold_jobs(&db);
    let bytes_read = || disk.counters().bytes_read;
    let before = bytes_read();
    let mut pairs = block_on(db.iter_async());
    for _ in 0..3 {
        drop(started(pairs.next()));
    }
    assert_eq!((db.store().cold_reads.requests.len(), bytes_read()), (1, before));

    // The first batch is a small part of the 128 kB.
    release();
    assert_eq!(block_on(pairs.next()).unwrap().unwrap().1, value(0));
    assert!(bytes_read() - before < 50_000, "{} bytes", bytes_read() - before);
    assert_eq!(block_on(pairs.count()), 63);

    let _release = hold_jobs(&db);
    let mut pairs = block_on(db.iter_async());
    for key in 0..64 {
        assert_eq!(block_on(poll_once(pairs.next())).unwrap().unwrap().unwrap().1, value(key));
    }
}

#[test]
fn a_long_cached_scan_yields_among_rows_and_among_deleted_keys() {
    for is_deleted in [false, true] {
        let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
        let mut batch = db.batch();
        for key in (0..5000_u64).map(key_of) {
            if is_deleted { batch.delete(&db, key) } else { batch.put(&db, key, "") }.unwrap();
        }
        batch.commit().unwrap();

        let mut count = Box::pin(block_on(db.iter_async()).try_count());
        let yields = (0..).take_while(|_| block_on(poll_once(&mut count)).is_none()).count();
        assert_eq!(yields, 4);
    }
}

#[test]
fn rows_that_were_only_read_ahead_cause_no_conflict() {
    for (written, conflicts) in [(1, true), (2, false)] {
        let (_disk, db) = cold_store(Db::options());
        let mut tx = db.transaction();
        let mut pairs = block_on(tx.view(&db).iter_async());
        for key in 0..2 {
            assert_eq!(block_on(pairs.next()).unwrap().unwrap().0, [key]);
        }

        tx.put(&db, "own", "").unwrap();
        db.put([written], "").unwrap();
        assert_eq!(matches!(tx.commit(), Err(Error::Conflict)), conflicts);
    }
}

#[test]
fn closing_the_store_ends_a_scan_that_waits() {
    let (_disk, db) = cold_store(Db::options());
    let _release = hold_jobs(&db);
    let mut pairs = block_on(db.iter_async());
    let next = started(pairs.next());

    db.clone().close().unwrap();
    assert!(matches!(block_on(next), Some(Err(Error::Closed))));
    assert!(block_on(pairs.next()).is_none());
}

#[test]
fn a_scan_returns_the_rows_before_a_damaged_one_and_then_its_error() {
    let (disk, db) = cold_store(Db::options());
    let start = &value(30)[..50];
    for file in disk.files().iter().filter(|file| file.path.extension() == Some("table".as_ref())) {
        let bytes = disk.visible_content(&file.path).unwrap_or_default();
        if let Some(at) = bytes.windows(start.len()).position(|found| found == start) {
            disk.flip_bit(&file.path, 8 * at as u64);
        }
    }

    let found: Vec<_> = block_on(block_on(db.iter_async()).collect());
    assert!(matches!(found.last(), Some(Err(Error::Corruption(_)))));
    assert_eq!(found.len(), db.iter().count());
}
