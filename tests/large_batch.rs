//! Counts the memory of a large replicated batch. The count covers all threads, so no other test
//! may run in this program.

#![allow(clippy::unwrap_used)]

#[path = "api/cluster.rs"]
#[allow(dead_code, reason = "this program starts only one node")]
mod cluster;
#[path = "../replication/node/tests/integration/relay.rs"]
mod relay;
#[path = "api/waiting.rs"]
mod waiting;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Duration;

use strandline::Db;

use cluster::Cluster;
use waiting::{PATIENCE, wait_for};

const BATCH_LEN: usize = 60 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

static HELD: AtomicIsize = AtomicIsize::new(0);
static PEAK: AtomicIsize = AtomicIsize::new(0);

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn count(change: isize) {
    PEAK.fetch_max(HELD.fetch_add(change, Ordering::Relaxed) + change, Ordering::Relaxed);
}

#[expect(unsafe_code, reason = "there is no other way to count allocations")]
// SAFETY: Each method passes its arguments on to the system's allocator, and allocates nothing.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: The caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: As above.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size.cast_signed() - layout.size().cast_signed());
        // SAFETY: As above.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// Opens the only node of a cluster. No election can make it repeat a write, and its memtables are
/// so small that the speed of their flushes hardly affects the count.
fn open(cluster: &Cluster) -> Db {
    let node = cluster.options(1).request_timeout(REQUEST_TIMEOUT);
    Db::options().memtable_size(2 << 20).replicated(node).open(cluster.dir(1)).unwrap()
}

#[test]
fn a_replica_holds_one_copy_of_a_large_batch() {
    for value_len in [1000, 1 << 20] {
        let cluster = Cluster::new(1);
        let db = open(&cluster);
        let count = BATCH_LEN / value_len;
        let key = |number: usize| format!("{number:08}");
        let value = |number: usize| vec![number as u8; value_len];

        // The last operation on a key must win, although the batch is inserted in parts.
        let mut batch = db.batch();
        batch.put(&db, key(count - 1), "replaced").unwrap();
        batch.put(&db, "deleted", "").unwrap();
        for number in 0..count {
            batch.put(&db, key(number), value(number)).unwrap();
        }
        batch.delete(&db, "deleted").unwrap();

        let before = HELD.load(Ordering::Relaxed);
        PEAK.store(before, Ordering::Relaxed);
        batch.commit().unwrap();

        // The caller's batch is already in `before`. The commit may add one copy, and less than
        // another for the log's caches and the memtables.
        let copies = (PEAK.load(Ordering::Relaxed) - before) as f64 / BATCH_LEN as f64;
        println!("values of {value_len} bytes: {copies:.2} times the batch");
        assert!(copies < 2.0);

        let found = db.iter().map(Result::unwrap).map(|(key, value)| (key, value.to_vec()));
        assert!(found.eq((0..count).map(|number| (key(number).into_bytes(), value(number)))));
        db.close().unwrap();
    }
}
