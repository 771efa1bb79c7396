//! Counts the allocations of scans. That takes an allocator, and thus a program, of its own.

#![allow(clippy::unwrap_used)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use futures_lite::future::block_on;
use strandline::{Db, Keyspace, Readable, View};

const PAIRS: usize = 5000;

/// A scan allocates when it starts, and a few times for the cells that it copies from a memtable.
const OVERHEAD_MAX: usize = PAIRS / 20;

thread_local! {
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[expect(unsafe_code, reason = "there is no other way to count allocations")]
// SAFETY: Each method passes its arguments on to the system's allocator, and allocates nothing.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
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
