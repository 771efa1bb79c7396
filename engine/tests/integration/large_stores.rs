//! Counts the disk reads of stores that are much larger than their memory.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{
    Batch, Error, Index, KEY_LEN_MAX, MemoryBudget, Options, Read, Tree, Worked,
};

use crate::common::{DIR, KEYSPACE, files};

/// Four pairs with values of this length fill a block.
const VALUE_LEN: usize = 940;

type KeyShape = fn(u64) -> Vec<u8>;

fn nested(number: u64) -> Vec<u8> {
    format!("t{}/orders/{number}", number % 20).into()
}

fn open(disk: &SimulatedDisk, limit: usize) -> (Tree, MemoryBudget) {
    let budget = MemoryBudget::new(limit);
    let options = Options { memory_budget: Some(budget.clone()), ..Options::default() };
    (Tree::open(disk.mount(), Path::new(DIR), options).unwrap(), budget)
}

fn work(tree: &Tree) {
    // `Done` means that one piece of work was done, so more may remain.
    while tree.work(tree.applied()).unwrap() == Worked::Done {}
}

/// Adds `keys` as one sorted run, with a flush for each `chunk_len` of them.
fn add_run(disk: &SimulatedDisk, keys: impl Iterator<Item = Vec<u8>>, chunk_len: usize) {
    let (tree, _) = open(disk, 1 << 30);
    let mut keys: Vec<_> = keys.collect();
    keys.sort();

    let mut random = Random::new(1);
    let mut value = [0; VALUE_LEN];
    for keys in keys.chunks(chunk_len) {
        let mut batch = Batch::new();
        for key in keys {
            random.fill(&mut value);
            batch.put(KEYSPACE, key, &value).unwrap();
        }
        tree.apply(Index(tree.applied().0 + 1), &batch);
        tree.seal(Vec::new());
        work(&tree);
    }
}

/// Returns the disk reads of 1,000 gets of random keys among the first `count` of `shape`. `exist`
/// says whether they must be found.
fn reads(disk: &SimulatedDisk, tree: &Tree, shape: KeyShape, count: u64, exist: bool) -> u64 {
    let mut random = Random::new(2);
    let before = disk.counters();
    for _ in 0..1000 {
        assert_eq!(tree.get(KEYSPACE, &shape(random.below(count))).unwrap().is_some(), exist);
    }

    let reads = disk.counters().reads - before.reads;
    let bytes = disk.counters().bytes_read - before.bytes_read;
    println!("{reads} reads, {bytes} bytes");
    assert!(bytes <= reads * (8 << 10), "the reads are short");
    reads
}

#[test]
fn a_cold_get_takes_one_read_with_any_shape_of_key() {
    let shapes: [KeyShape; 4] = [
        |number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes().repeat(2),
        |number| format!("user:{number}").into(),
        nested,
        |number| format!("{}/{}/{number}", number % 3, "folder/".repeat(20)).into(),
    ];
    for shape in shapes {
        let disk = SimulatedDisk::new(1);
        add_run(&disk, (0..8000).map(shape), 2000);
        add_run(&disk, (0..8000).step_by(20).map(shape), 2000);

        // The data is 15 times the memory budget.
        let (tree, _) = open(&disk, disk.used() as usize / 15);
        assert!(reads(&disk, &tree, shape, 8000, true) <= 1020);
    }
}

/// A get takes two reads instead of one: one for the index, and one for the block.
#[test]
fn with_1024_times_more_data_than_memory_a_get_takes_one_read_more() {
    const COUNT: u64 = 140_000;
    let disk = SimulatedDisk::new(1);
    add_run(&disk, (0..COUNT).map(nested), 35_000);
    add_run(&disk, (0..COUNT).step_by(21).map(nested), 35_000);

    let (tree, budget) = open(&disk, disk.used() as usize / 1024);
    assert!(reads(&disk, &tree, nested, COUNT, true) <= 2100);
    let usage = budget.usage();
    assert!(usage.total() <= budget.limit() / 2, "memtables keep their half: {usage:?}");
    assert!(usage.block_cache >= budget.limit() / 16, "{usage:?}");
    assert!(reads(&disk, &tree, nested, 1, true) <= 2, "a hot key is cached");

    // While lookups usually find their keys, a table skips an uncached filter. Absent keys make it
    // read the filter again, which costs one read instead of two.
    let absent = |number| [nested(number), vec![0]].concat();
    assert!(reads(&disk, &tree, absent, COUNT, false) <= 1100);
}

/// Returns a key of 240 digits.
fn long(number: u64) -> Vec<u8> {
    format!("{number:0240}").into()
}

/// Returns a store with 11 MB of indexes, which have an entry for each of its 40,000 keys.
fn store_of_large_indexes() -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(1);
    let options = Options { block_size: 64, ..Options::default() };
    let tree = Tree::open(disk.mount(), Path::new(DIR), options).unwrap();
    for first in (0..40_000).step_by(5000) {
        flush(&tree, (first..first + 5000).map(long));
    }
    disk
}

/// Puts `keys` with empty values, and moves them to tables.
fn flush(tree: &Tree, keys: impl Iterator<Item = Vec<u8>>) {
    let mut batch = Batch::new();
    for key in keys {
        batch.put(KEYSPACE, &key, b"").unwrap();
    }
    tree.apply(Index(tree.applied().0 + 1), &batch);
    tree.seal(Vec::new());
    work(tree);
}

#[test]
fn opening_leaves_most_metadata_to_readers_and_background_work() {
    let disk = store_of_large_indexes();
    let before = disk.counters().bytes_read;
    let (tree, _) = open(&disk, 64 << 20);
    let opening = disk.counters().bytes_read - before;
    assert!(opening < 6 << 20, "{opening}");

    let misses = |number| {
        let mut misses = 0;
        loop {
            let before = disk.counters().reads;
            let outcome = tree.view().without_waiting().get(KEYSPACE, &long(number));
            assert_eq!(disk.counters().reads, before, "the read itself used the disk");
            let Err(Error::NotInMemory(miss)) = outcome else {
                assert!(outcome.unwrap().is_some());
                return misses;
            };
            miss.load().unwrap();
            misses += 1;
        }
    };
    // The first lookup in the last table misses its metadata and a block, and the second only a
    // block. Background work then loads the metadata of all other tables.
    assert_eq!([39_999, 39_998].map(misses), [2, 1]);
    work(&tree);
    assert!((0..39_000).step_by(2500).all(|number| misses(number) == 1));
}

#[test]
fn corrupt_metadata_that_opening_has_skipped_is_reported_like_a_corrupt_block() {
    let disk = store_of_large_indexes();
    let last = files(&disk, ".table").into_iter().max().unwrap();
    let len = disk.visible_content(&last).unwrap().len() as u64;
    // The block index takes most of the file, and is near its end.
    disk.flip_bit(&last, 8 * (len - 70_000));

    for is_reader_first in [false, true] {
        let (tree, _) = open(&disk, 64 << 20);
        assert!(tree.corruption().is_none());
        if is_reader_first {
            tree.get(KEYSPACE, &long(39_999)).unwrap_err();
        } else {
            work(&tree);
        }

        assert!(tree.corruption().unwrap().to_string().contains(last.to_str().unwrap()));
        tree.get(KEYSPACE, &long(39_999)).unwrap_err();
        assert!(tree.get(KEYSPACE, &long(30_000)).unwrap().is_some());
        assert!(!tree.verify().is_clean());
    }
}

#[test]
fn the_first_and_last_keys_of_tables_count_against_the_budget() {
    let reserved = |key_len| {
        let (tree, budget) = open(&SimulatedDisk::new(1), 32 << 20);
        // These keys share all bytes but the last, so the block index takes almost no memory.
        flush(&tree, (0..2).map(|last| [vec![7; key_len - 1], vec![last]].concat()));
        budget.usage().reserved
    };
    assert!(reserved(KEY_LEN_MAX) - reserved(10) > 3 * KEY_LEN_MAX);
}
