//! Counts the allocations of scans, and of calls with a huge key. That takes an allocator, and thus
//! a program, of its own.

#![allow(clippy::unwrap_used)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use futures_lite::future::block_on;
use strandline::{Db, KEY_LEN_MAX, Keyspace, Readable, View};

const PAIRS: usize = 5000;

/// A scan allocates when it starts, and a few times for the cells that it copies from a memtable.
const OVERHEAD_MAX: usize = PAIRS / 20;

thread_local! {
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
    static LARGEST: Cell<usize> = const { Cell::new(0) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[expect(unsafe_code, reason = "there is no other way to count allocations")]
// SAFETY: Each method passes its arguments on to the system's allocator, and allocates nothing.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        LARGEST.set(LARGEST.get().max(layout.size()));
        // SAFETY: The caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: As above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Checks that `scan` finds all pairs, with at most `per_pair` allocations for each.
#[track_caller]
fn check(per_pair: usize, scan: impl Fn() -> usize) {
    // The first scan fills the cache.
    scan();
    let before = ALLOCATIONS.get();
    assert_eq!(scan(), PAIRS);
    let allocations = ALLOCATIONS.get() - before;
    assert!(allocations <= per_pair * PAIRS + OVERHEAD_MAX, "{allocations} allocations");
}

fn count_steps<T>(mut scan: T, step: impl Fn(&mut T) -> bool) -> usize {
    (0..).take_while(|_| step(&mut scan)).count()
}

fn check_all(view: View<'_>) {
    check(0, || count_steps(view.iter(), |pairs| pairs.next_ref().is_some()));
    check(0, || count_steps(view.iter(), |pairs| pairs.next_back_ref().is_some()));
    check(0, || count_steps(view.iter().keys(), |keys| keys.next_ref().is_some()));
    check(0, || view.iter().try_count().unwrap());
    check(1, || view.iter().count());
    check(1, || view.iter().rev().count());

    let start = || block_on(view.iter_async());
    check(0, || count_steps(start(), |pairs| block_on(pairs.next_ref()).is_some()));
    check(1, || count_steps(start(), |pairs| block_on(pairs.next()).is_some()));
}

#[test]
fn a_borrowed_pair_costs_no_allocation_and_an_owned_one_only_its_key() {
    let db = Db::temporary().unwrap();
    let expiring: Keyspace = db.expiring_keyspace("expiring").unwrap();
    let mut batch = db.batch();
    for number in 0..PAIRS {
        for keyspace in [&db, &expiring] {
            batch.put(keyspace, format!("{number:05}"), vec![1; [8, 80][number % 2]]).unwrap();
        }
    }
    batch.commit().unwrap();

    for _ in ["in the memtable", "in a table"] {
        check_all(db.as_view());
        check_all(expiring.as_view());

        let mut tx = db.transaction();
        tx.put(&db, "own", "").unwrap();
        tx.delete(&db, "00100").unwrap();
        check_all(tx.view(&db));
        db.compact_range(..).unwrap();
    }
}

#[test]
fn a_key_that_is_far_too_long_is_not_copied() {
    let huge = vec![7; 16 << 20];
    let [key, longest] = [&huge[..], &huge[..KEY_LEN_MAX - 1]];
    let db = Db::temporary().unwrap();
    for keyspace in [&db, &db.expiring_keyspace("expiring").unwrap()] {
        keyspace.put(longest, "below").unwrap();
        keyspace.put([8], "above").unwrap();
        let mut ingestion = db.ingest();
        let mut tx = db.transaction();
        let snapshot = db.snapshot();
        LARGEST.set(0);

        for view in [keyspace.as_view(), snapshot.view(keyspace), tx.view(keyspace)] {
            check_reads(&view, key);
        }
        keyspace.estimate_size(key..).and(keyspace.estimate_count(..=key)).unwrap();

        let writes = [
            keyspace.put(key, ""),
            keyspace.delete(key),
            keyspace.delete_prefix(key),
            keyspace.delete_range(..key),
            keyspace.compare_and_swap(key, None, Some(b"")).map(drop),
            block_on(keyspace.delete_async(key)),
            tx.put(keyspace, key, ""),
            tx.delete(keyspace, key),
            tx.delete_range(keyspace, key..),
            ingestion.delete_range(keyspace, key..),
            ingestion.put(keyspace, key, ""),
        ];
        for (case, result) in writes.into_iter().enumerate() {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(&key.len().to_string()), "case {case}: {error}");
        }
        assert!(LARGEST.get() < key.len() / 2, "{} bytes were allocated", LARGEST.get());
    }
}

/// `key` lies between the only two keys of `view`.
fn check_reads(view: &View<'_>, key: &[u8]) {
    assert!(view.get(key).unwrap().is_none() && block_on(view.get_async(key)).unwrap().is_none());
    assert!(view.multi_get(&[key]).unwrap()[0].is_none() && !view.contains_key(key).unwrap());

    let scans = [view.prefix(key), view.range(..=key), view.range(key..), view.range(key..=key)];
    assert_eq!(scans.map(|scan| scan.try_count().unwrap()), [0, 1, 1, 0]);
    let mut cursor = view.cursor(..);
    assert_eq!(cursor.seek(key).unwrap().unwrap().0, [8]);
}
