//! Checks that concurrent readers never see a partial batch, a missing key or an older state after
//! a newer one. Every batch writes the same number under all keys, and the readers compare them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::*;
use crate::testing::returns;

const KEYS: u8 = 12;
const ENTRIES: u64 = 1500;

fn number_of(value: &[u8]) -> u64 {
    u64::from_le_bytes(*value.first_chunk().unwrap())
}

/// Scans a new view and then looks up a key. Returns the number in that key's value, which must not
/// be below `last`.
fn read(tree: &Tree, range: &Range, last: u64) -> u64 {
    let view = tree.view();
    let pairs = collect(&view, KEYSPACE, range).unwrap();
    assert_eq!(pairs.len(), if view.index() == Index(0) { 0 } else { usize::from(KEYS) });
    assert!(pairs.iter().all(|(_, value)| number_of(value) == view.index().0));

    let number = tree.get(KEYSPACE, &[KEYS - 1]).unwrap().map_or(0, |value| number_of(&value));
    assert!(number >= view.index().0.max(last), "a later read is older than an earlier one");
    number
}

#[test]
fn readers_see_whole_batches_in_order() {
    let tree = &Store::new(1).tree;
    let is_done = &AtomicBool::new(false);
    let flush = |tree: &Tree| tree.flush_work(tree.applied());
    thread::scope(|scope| {
        for range in [Range::all(), Range::all().backward()] {
            scope.spawn(move || {
                let mut last = 0;
                while !is_done.load(Ordering::Relaxed) {
                    last = read(tree, &range, last);
                }
            });
        }
        for work in [flush, Tree::compact_work] {
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    if work(tree).unwrap() == Worked::Idle {
                        thread::yield_now();
                    }
                }
            });
        }

        for index in (1..=ENTRIES).map(Index) {
            let mut batch = Batch::new();
            if index.0.is_multiple_of(3) {
                // This replaces the state, which readers must not see apart from the puts.
                batch.delete_range(KEYSPACE, &Range::all()).unwrap();
            }
            for key in 0..KEYS {
                let mut value = index.0.to_le_bytes().to_vec();
                value.resize(40, key);
                batch.put(KEYSPACE, &[key], &value).unwrap();
            }
            tree.apply(index, &batch);
            if tree.wants_seal() {
                tree.seal(Vec::new());
            }
            while tree.stalled() {
                thread::yield_now();
            }
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(tree.stats().flushes > 0);
}

#[test]
fn the_engine_and_its_views_can_be_sent_to_other_threads() {
    fn check<T: Send + Sync + 'static>() {}
    check::<Tree>();
    check::<View>();
}

#[test]
fn reads_do_not_wait_while_the_state_is_replaced() {
    let tree = Arc::new(Store::new(1).tree);
    // The closure runs under the lock for replacing the state. `returns` reads on another thread,
    // and fails if that hangs.
    tree.replace_state(|_| {
        let tree = Arc::clone(&tree);
        returns(move || (tree.view().index(), tree.get(KEYSPACE, b"key").unwrap()));
    });
}

/// Regression: `stats` held several locks at once, against the lock order, and deadlocked with a
/// compaction. It must return even while both jobs and the manifest are locked.
#[test]
fn statistics_wait_for_no_background_work() {
    let tree = Store::new(1).tree;
    let _flushing = (tree.flushes.suspend(), tree.flushes.job());
    let _compacting = (tree.compactions.suspend(), tree.compactions.picking());
    let manifest = tree.manifest();
    assert_eq!(tree.stats().manifest, manifest.number());
}

/// Starts with three sorted runs, and looks up 60,000 keys if `reads` is set. Returns the number of
/// runs afterwards, and the bytes that compaction has written meanwhile.
///
/// `writes_per_1000` is the number of puts for every 1,000 lookups. The puts are made even without
/// the lookups.
fn serve(reads: bool, writes_per_1000: u64) -> (usize, u64) {
    let mut store = Store::with(Options::default());
    for run in 0..3 {
        for number in (run..900).step_by(3) {
            store.put(0, number, 20);
        }
        store.settle();
    }

    let before = store.tree.stats().compaction_written_bytes;
    for round in 0..60 {
        for number in (0..1000).filter(|_| reads) {
            assert!(store.tree.get(KEYSPACE, &key(number % 900)).unwrap().is_some());
        }
        for number in 0..writes_per_1000 {
            store.put(0, round * writes_per_1000 + number, 20);
        }
        work_all(&store.tree).unwrap();
    }
    let runs = store.tree.state().version.runs().len();
    let outcome = (runs, store.tree.stats().compaction_written_bytes - before);

    // Earlier reads do not pay for another merge.
    if outcome.0 == 1 {
        store.put(0, 5, 20);
        store.settle();
        assert_eq!(store.tree.state().version.runs().len(), 2);
    }
    store.check();
    outcome
}

#[test]
fn a_store_that_is_only_read_merges_its_runs() {
    assert_eq!(serve(false, 0), (3, 0));
    assert_eq!(serve(true, 0).0, 1);
}

#[test]
fn readers_add_no_writes_to_a_mixed_workload() {
    for writes_per_1000 in [5, 50] {
        assert_eq!(serve(true, writes_per_1000), serve(false, writes_per_1000));
    }
}
