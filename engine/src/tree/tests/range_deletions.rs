//! Checks what range deletions cost, and that their space and their tombstones go away. The model
//! and crash tests check what they delete.
//!
//! Values of 100 bytes stay in the tables, and those of 1,000 bytes go to value files. `flush` only
//! flushes, while `settle` also compacts until nothing is due.

use super::values::options;
use super::*;

const KEYS: u64 = 2000;

fn delete(store: &mut Store, keys: std::ops::Range<u64>) {
    store.delete_range(&Range::half_open(&key(keys.start), Some(&key(keys.end))));
}

/// Returns a store with many tables, whose values have `len` bytes.
fn filled(len: usize) -> Store {
    // 617 has no factor in common with `KEYS`, so each key is written once, in scattered order.
    filled_by(617, len)
}

/// Like [`filled`], with this distance between the keys of consecutive writes.
fn filled_by(stride: u64, len: usize) -> Store {
    let mut store = Store::with(Options { table_size: 16 << 10, ..options() });
    for number in 0..KEYS {
        store.put(0, number * stride % KEYS, len);
        if number % 250 == 249 {
            store.settle();
        }
    }
    store
}

/// Regression: a leader that was short of space read tables on the thread that sends its heartbeats.
#[test]
fn a_thread_that_keeps_time_searches_no_table_for_deleted_data() {
    let mut store = filled(100);
    delete(&mut store, 100..1900);

    let _keeps_time = strandline_disk::blocking::forbid();
    assert!(!store.tree.is_flush_worthwhile());
}

#[test]
fn a_flush_writes_no_tombstone_for_the_keys_of_a_range() {
    let mut store = filled(100);
    let before = store.tree.stats();

    delete(&mut store, 100..1900);
    assert!(store.tree.is_flush_worthwhile());
    store.flush();

    let after = store.tree.stats();
    assert_eq!((after.flushed_bytes, after.range_tombstones), (before.flushed_bytes, 1));
    store.check();
}

#[test]
fn hidden_tables_are_removed_without_reading_or_writing_a_table() {
    for len in [100, 1000] {
        let mut store = filled(len);
        let before = store.tree.stats();

        delete(&mut store, 0..KEYS);
        store.settle();

        let after = store.tree.stats();
        assert_eq!((tables(&store.disk).len(), after.range_tombstones), (0, 0));
        assert_eq!(after.compaction_written_bytes, before.compaction_written_bytes);
        assert_eq!(after.compaction_read_bytes, before.compaction_read_bytes);
        store.check();
    }
}

#[test]
fn value_files_that_other_tables_point_to_stay() {
    // Keys that are written in order have value files of their own, and scattered ones share them.
    for (stride, is_read) in [(1, false), (617, true)] {
        let mut store = filled_by(stride, 1000);
        let before = store.tree.stats();

        delete(&mut store, 0..1500);
        store.settle();

        let after = store.tree.stats();
        assert_eq!(after.compaction_read_bytes > before.compaction_read_bytes, is_read);
        assert_eq!(after.values.live_bytes, before.values.live_bytes / 4);
        store.check();
    }
}

#[test]
fn the_space_of_partly_hidden_tables_returns() {
    for len in [100, 1000] {
        let mut store = filled(len);
        let before = store.tree.stats().stored_bytes();

        // Each table keeps some keys.
        for first in (0..KEYS).step_by(10) {
            delete(&mut store, first + 1..first + 10);
        }
        store.settle();

        let after = store.tree.stats();
        assert!(after.stored_bytes() < before / 4, "{after:?} of {before} bytes");
        store.check();
    }
}

#[test]
fn a_few_small_deletions_cause_no_flush_and_no_compaction() {
    let mut store = filled(100);
    let before = store.tree.stats();

    for first in (0..KEYS).step_by(200) {
        delete(&mut store, first..first + 2);
    }
    assert!(!store.tree.wants_seal() && !store.tree.is_flush_worthwhile());
    store.settle();

    let after = store.tree.stats();
    assert_eq!((after.compactions, after.range_tombstones), (before.compactions, 10));
    store.check();
}

/// The ranges are between the keys, so they free no space that would justify a compaction.
#[test]
fn the_number_of_tombstones_is_bounded() {
    let mut store = filled(100);

    for number in 0..KEYS {
        store.delete_range(&Range::prefix(&[&key(number)[..], b"-"].concat()));

        if number % 20 == 0 {
            store.settle();
            assert!(store.tree.stats().range_tombstones < 40, "{:?}", store.tree.stats());
        }
    }
    store.check();
}

/// The compaction started without the tombstone, so its output still has the deleted keys.
#[test]
fn a_tombstone_outlives_a_compaction_that_started_before_it() {
    let mut store = filled(100);
    for _ in 0..2 {
        for number in (0..KEYS).step_by(7) {
            store.put(0, number, 100);
        }
        store.flush();
    }
    // Start a compaction, and check that it has not ended.
    let compactions = store.tree.stats().compactions;
    assert_eq!(store.tree.compact_work().unwrap(), Worked::Done);
    assert_eq!(store.tree.stats().compactions, compactions);

    delete(&mut store, 700..702);
    store.settle();

    assert!(store.tree.stats().compactions > compactions);
    store.check();
}

/// Regression: tables that a dropped keyspace shared with a live one were never compacted.
#[test]
fn dropped_keyspaces_give_back_the_space_of_shared_tables() {
    let mut store = Store::with(Options { table_size: 1 << 20, ..options() });
    for name in ["dropped", "behind it"] {
        store.append(Logged::Create(name.into()));
    }
    for keyspace in [0, 2] {
        store.put(keyspace, 0, 10);
    }
    for number in 0..KEYS {
        store.put(1, number, 100);
    }
    store.settle();

    store.append(Logged::Drop(KeyspaceId(1)));
    assert!(store.tree.is_flush_worthwhile());
    store.settle();

    let stats = store.tree.stats();
    assert!(stats.stored_bytes() < 1000 && stats.range_tombstones == 0, "{stats:?}");
    store.check();
}

/// Applies the deletion of one key as a range, and returns whether that has replaced the state.
fn replaces_state(tree: &Tree, number: u64) -> bool {
    let mut batch = Batch::new();
    batch.delete_range(KEYSPACE, &Range::half_open(&key(number), Some(&key(number + 1)))).unwrap();

    let before = Arc::clone(&tree.state());
    tree.apply(Index(tree.applied().0 + 1), &batch);
    !Arc::ptr_eq(&before, &tree.state())
}

fn in_memory() -> Tree {
    let tree = Tree::open(SimulatedDisk::new(1), Path::new(DIR), Options::default()).unwrap();
    let mut batch = Batch::new();
    for number in 0..KEYS {
        batch.put(KEYSPACE, &key(number), b"").unwrap();
    }
    tree.apply(Index(1), &batch);
    tree
}

#[test]
fn range_deletions_rarely_replace_the_state_unless_they_are_read() {
    let tree = in_memory();
    let before = tree.view();
    assert!((0..1500).filter(|number| replaces_state(&tree, *number)).count() < 10);

    assert_eq!(collect(&tree.view(), KEYSPACE, &Range::all()).unwrap().len(), 500);
    assert_eq!(collect(&before, KEYSPACE, &Range::all()).unwrap().len(), 2000);
    assert!((1500..1600).all(|number| replaces_state(&tree, number)), "readers would wait");
}

#[test]
fn a_range_deletion_that_nobody_has_read_is_flushed_with_its_memtable() {
    let tree = in_memory();
    assert!(!replaces_state(&tree, 7));

    tree.seal(Vec::new());
    assert_eq!(tree.state().sealed[0].range_tombstones.len(), 1);
    assert!(tree.state().range_tombstones.is_empty());
    assert!(tree.get(KEYSPACE, &key(7)).unwrap().is_none());
}
