//! Checks that a large value is written only by its flush, can always be read back, and is
//! reclaimed when nothing points to it. The workloads here count bytes; the model, crash and
//! corruption tests also use value files.
//!
//! A table holds only a pointer to a large value. The value becomes *garbage* when compaction drops
//! that pointer, and a *rewrite* copies the remaining values to a new value file.

use super::*;
use crate::manifest::VALUES;
use crate::manifest::edit::Edit;
use crate::table::pointer::weight;
use crate::value::garbage::Usage;
use crate::verify_state;

const LEN: usize = 1000;

/// Returns settings with which values of [`LEN`] bytes go to value files.
pub(super) fn options() -> Options {
    // With a single level, the first compaction after an overwrite drops the old pointer.
    Options { memtable_size: 64 << 10, table_size: 64 << 10, large_value_len_min: LEN, ..tiny() }
}

/// Writes large values to these keys, flushing and compacting after every 50.
fn fill(store: &mut Store, keyspace: u32, keys: impl IntoIterator<Item = u64>) {
    for (count, key) in (1..).zip(keys) {
        store.put(keyspace, key, LEN);
        if count % 50 == 0 {
            store.settle();
        }
    }
}

fn filled(keys: impl IntoIterator<Item = u64>) -> Store {
    let mut store = Store::with(options());
    fill(&mut store, 0, keys);
    store
}

/// Returns a store in which 75 of 100 values are overwritten. A rewrite is due but has not started.
fn with_garbage() -> Store {
    let mut store = filled(0..100);
    for _ in 0..2 {
        for key in (0..100).filter(|key| key % 4 != 0) {
            store.put(0, key, 10);
        }
        store.flush();
    }
    while store.tree.stats().values.garbage_bytes < 70_000 {
        assert_eq!(store.tree.compact_work().unwrap(), Worked::Done);
    }
    assert_eq!(store.tree.stats().rewrites, 0);
    store
}

/// Lists the tables, excluding value files.
fn tables_in_levels(store: &Store) -> Vec<u64> {
    store.tree.state().version.shape().iter().flatten().map(|table| table.id.0).collect()
}

/// Returns each of 1,000 keys once, in scattered order.
fn scattered() -> impl Iterator<Item = u64> {
    (0..1000).map(|number| number * 617 % 1000)
}

#[test]
fn compaction_does_not_write_large_values_again() {
    let written = |large_value_len_min| {
        let mut store = Store::with(Options { large_value_len_min, ..options() });
        fill(&mut store, 0, scattered());
        store.check();
        let stats = store.tree.stats();
        assert!(stats.compactions > 5, "{stats:?}");
        stats.flushed_bytes + stats.compaction_written_bytes
    };
    let [apart, inline] = [written(LEN), written(LEN + 1)];
    assert!(apart < 1_400_000 && inline > 3 * apart, "{apart} and {inline} for 1 MB");
}

#[test]
fn overwritten_values_take_no_more_space_than_is_allowed() {
    for garbage_percent_max in [10, 50] {
        let mut store = Store::with(Options { garbage_percent_max, ..options() });
        let mut keys = Random::new(2);
        for _ in 0..30 {
            fill(&mut store, 0, (0..50).map(|_| keys.below(200)));
            let values = store.tree.stats().values;
            let all = values.live_bytes + values.garbage_bytes;
            let allowed = u64::from(garbage_percent_max) * all / 100 + 1;
            assert!(values.garbage_bytes <= allowed, "{values:?}");
        }
        store.check();
        assert!(store.tree.stats().rewrites > 5);
    }
}

#[test]
fn deleted_values_leave_no_file() {
    let mut store = filled(scattered());
    let mut batch = Batch::new();
    for number in 0..1000 {
        batch.delete(KEYSPACE, &key(number)).unwrap();
    }
    store.write(batch);
    store.settle();
    store.check();
    assert_eq!(store.tree.stats().values.files, 0);
    assert_eq!(tables(&store.disk).len(), tables_in_levels(&store).len());
}

/// Removing a table unread, or never compacting a shared one, would leak its values.
#[test]
fn a_dropped_keyspace_gives_the_space_of_its_values_back() {
    for others in [0, 3] {
        let mut store = Store::with(options());
        for name in ["dropped", "behind it"] {
            store.append(Logged::Create(name.into()));
        }
        for round in 0..4 {
            for key in 0..others {
                store.put(0, key, 10);
                store.put(2, key, 10);
            }
            fill(&mut store, 1, 50 * round..50 * (round + 1));
        }
        assert!(store.tree.stats().values.bytes > 200_000);
        store.append(Logged::Drop(KeyspaceId(1)));
        store.settle();
        store.check();
        assert_eq!(store.tree.stats().values.files, 0, "beside {others} other keys");
    }
}

#[test]
fn a_rewrite_changes_neither_tables_nor_views() {
    let store = with_garbage();
    let view = store.tree.view();
    let before = store.tree.stats().values.bytes;
    let mut unchanged = tables_in_levels(&store);
    while store.tree.stats().rewrites == 0 {
        unchanged = tables_in_levels(&store);
        assert_eq!(store.tree.compact_work().unwrap(), Worked::Done);
    }
    assert_eq!(tables_in_levels(&store), unchanged);
    store.settle();
    assert!(store.tree.stats().values.bytes < before / 2);
    store.model.check(&view);
    store.check();
}

#[test]
fn a_rewrite_survives_any_fault_at_any_operation() {
    let undisturbed = with_garbage();
    let before = undisturbed.disk.operations();
    undisturbed.settle();
    assert!(undisturbed.tree.stats().rewrites > 0);

    for fault in Fault::ALL {
        for at in (before + 1..=undisturbed.disk.operations()).step_by(sweep_stride(1, 3)) {
            println!("{fault:?} at {at}");
            let mut store = with_garbage();
            store.disk.fail_at(at, fault);
            let _ = work_all(&store.tree);
            restart(&store.disk);

            store.reopen();
            store.check();
            store.settle();
            store.check();
            let values = store.tree.stats().values;
            assert!(values.garbage_bytes <= values.live_bytes, "{values:?}");
            assert_eq!(tables(&store.disk).len(), tables_in_levels(&store).len() + values.files);
        }
    }
}

/// The workload always leaves a table to compact.
#[test]
fn rewrites_are_not_starved_by_table_compactions() {
    let mut store = with_garbage();
    for _ in 0..20 {
        for _ in 0..2 {
            for key in 0..40 {
                store.put(0, 100 + key, 10);
            }
            store.flush();
        }
        for _ in 0..2 {
            assert_eq!(store.tree.compact_work().unwrap(), Worked::Done);
        }
    }
    assert!(store.tree.stats().rewrites > 0);
}

#[test]
fn a_checkpoint_brings_its_value_files_and_their_garbage() {
    let source = with_garbage();
    let mut store = filled(500..550);
    store.install(&source).unwrap();
    assert_eq!(store.tree.stats().values, source.tree.stats().values);
    store.check();
    store.settle();
    store.check();
    assert!(store.tree.stats().rewrites > 0);
}

#[test]
fn a_corrupt_value_is_an_error_that_names_its_file_and_is_not_rewritten() {
    let store = with_garbage();
    let path = store.tree.state().version.values.all()[0].table.path().to_path_buf();
    drop(store.tree);
    // Byte 500 is within the file's first value, that of `key0000`.
    store.disk.flip_bit(&path, 8 * 500);
    let tree = Tree::open(store.disk.mount(), Path::new(DIR), options()).unwrap();
    let error = tree.get(KEYSPACE, b"key0000").unwrap_err();
    assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
    assert!(tree.corruption().is_some(), "a replica has its state replaced");
    assert_eq!(tree.get(KEYSPACE, b"key0004").unwrap().unwrap().len(), LEN);
    assert_eq!(tree.verify().corruption.len(), 1);
    work_all(&tree).unwrap_err();
    assert!(tree.stats().compaction_error.is_some());
    tree.get(KEYSPACE, b"key0000").unwrap_err();
}

/// All checksums are valid, so only following the pointer detects this.
#[test]
fn a_pointer_without_its_value_is_corruption() {
    let store = filled(0..50);
    let removed = vec![(VALUES, store.tree.state().version.values.all()[0].table.meta().id)];
    store.tree.install(Edit { removed, ..Edit::default() }, &[], |_| ()).unwrap();
    let error = store.tree.get(KEYSPACE, b"key0007").unwrap_err();
    assert!(error.to_string().contains("no value file"), "{error}");
    assert!(store.tree.corruption().is_some());
    assert!(!store.tree.verify().is_clean());
    assert!(!verify_state(&(store.disk as _), Path::new(DIR)).unwrap().is_clean());
}

/// Regression: levels of small pointers never reached their target size, so the values that they
/// overwrote were never counted as garbage.
#[test]
fn overwritten_values_above_many_small_ones_become_garbage() {
    let mut store = Store::with(options());
    fill(&mut store, 0, (0..200).map(|key| 10 * key));
    for part in 0..10 {
        for key in 0..200 {
            store.put(0, 10 * key + part.max(1), 120);
        }
        store.settle();
    }
    for _ in 0..5 {
        fill(&mut store, 0, (0..200).map(|key| 10 * key));
    }

    // A busy store tolerates twice the 200 values, and an idle one far fewer.
    let values = store.tree.stats().values;
    // A full key has 11 bytes.
    assert!(values.live_bytes <= 400 * weight(&[0; 11], LEN), "{values:?}");
    store.disk.advance_clock(std::time::Duration::from_secs(60));
    store.settle();
    store.check();
    let values = store.tree.stats().values;
    assert!(values.live_bytes < 220 * weight(&[0; 11], LEN), "{:?}", store.tree.stats());
}

/// The tables and the manifest disagree about garbage, as after a memory error or a counting bug.
#[test]
fn wrong_usage_totals_never_remove_a_value() {
    for is_marked_dead in [true, false] {
        let store = filled(0..50);
        // Claim that all of the file, or nearly all, is garbage, although every value is live.
        let file = store.tree.state().version.values.all()[0].clone();
        let garbage = file.usage.bytes - if is_marked_dead { 0 } else { 10 };
        let usage = vec![(file.table.meta().id, Usage { garbage, ..file.usage })];
        store.tree.install(Edit { usage, ..Edit::default() }, &[], |_| ()).unwrap();
        assert!(!store.tree.verify().is_clean());
        work_all(&store.tree).unwrap_err();
        assert!(store.tree.stats().compaction_error.is_some());
        store.model.check(&store.tree.view());
    }
}

/// Regression: the same group of files was picked repeatedly although there was no room to rewrite
/// it.
#[test]
fn after_a_full_disk_one_file_is_rewritten_at_a_time() {
    let store = with_garbage();
    store.disk.set_full(true);
    work_all(&store.tree).unwrap_err();
    store.disk.set_full(false);
    while store.tree.stats().rewrites == 0 {
        assert_eq!(store.tree.compact_work().unwrap(), Worked::Done);
    }
    assert_eq!(store.tree.stats().values.files, 2, "only one of the two files is rewritten");
}
