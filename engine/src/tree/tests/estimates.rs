//! Checks that estimates follow the data, and that repeated ones read nothing.

use super::*;

const KEYS: u32 = 30_000;

fn key_of(number: u32) -> Vec<u8> {
    format!("{number:06}").into_bytes()
}

fn between(start: u32, end: u32) -> Range {
    Range::half_open(&key_of(start), Some(&key_of(end)))
}

/// Returns a store without a block cache whose keys are in a table. Their values have `len(number)`
/// bytes, and those of 100 bytes or more are in a value file.
fn flushed(len: impl Fn(u32) -> usize) -> Store {
    let options = Options {
        block_cache_size: 0,
        block_size: 512,
        large_value_len_min: 100,
        ..Options::default()
    };
    let mut store = Store::with(options);
    let mut batch = Batch::new();
    for number in 0..KEYS {
        batch.put(KEYSPACE, &key_of(number), &vec![0; len(number)]).unwrap();
    }
    store.write(batch);
    store.flush();
    store
}

fn delete(store: &mut Store, numbers: std::ops::Range<u32>) {
    let mut batch = Batch::new();
    for number in numbers {
        batch.delete(KEYSPACE, &key_of(number)).unwrap();
    }
    store.write(batch);
}

fn count(store: &Store, range: &Range) -> u64 {
    store.tree.view().estimate_count(KEYSPACE, range).unwrap()
}

#[track_caller]
fn assert_about(estimate: u64, actual: u64) {
    assert!(estimate.abs_diff(actual) <= actual / 10, "{estimate} instead of {actual}");
}

#[test]
fn a_repeated_estimate_reads_nothing_until_writes_can_have_changed_it() {
    let mut store = flushed(|_| 8);
    let all = Range::all();
    let few = between(100, 200);
    let size = |store: &Store| store.tree.view().estimate_size(KEYSPACE, &few).unwrap();
    let first = [count(&store, &all), count(&store, &few), size(&store)];
    assert_eq!(first[1], 100);

    let before = store.disk.counters().bytes_read;
    assert_eq!([count(&store, &all), count(&store, &few), size(&store)], first);
    delete(&mut store, 150..153);
    assert_eq!(count(&store, &all), first[0]);
    assert_eq!(store.disk.counters().bytes_read, before);
    assert_eq!(count(&store, &few), 97);

    let earlier = store.tree.view();
    delete(&mut store, 0..KEYS / 3);
    // The memtable already has the batch that this view does not see.
    let rest = between(1, KEYS);
    assert_about(earlier.estimate_count(KEYSPACE, &rest).unwrap(), 30_000);
    assert_about(count(&store, &rest), 20_000);
    assert_about(count(&store, &all), 20_000);

    store.delete_range(&between(0, KEYS - 7));
    assert_about(count(&store, &between(KEYS - 100, KEYS)), 7);
    assert!(count(&store, &all) <= 7);
}

#[test]
fn the_size_of_a_range_includes_the_large_values_of_each_part() {
    let len = |number| if number < KEYS / 2 { 200 } else { 600 };
    let store = flushed(len);
    for (start, end) in [(5, 9), (100, 900), (9_000, 21_000), (9_100, 21_100), (20_000, 29_999)] {
        let size = store.tree.view().estimate_size(KEYSPACE, &between(start, end)).unwrap();
        assert_about(size, (start..end).map(|number| len(number) as u64 + 20).sum());
    }
}
