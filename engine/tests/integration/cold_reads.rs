//! Checks how much a read fetches from the disk, and the reads that do not wait for it.

use std::sync::Arc;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{
    Batch, Durability, Engine, EngineOptions, Error, MemoryBudget, PointRead, Range, Read,
    ReadStats, Wanted,
};

use crate::common::{KEYSPACE, files, open, options};

const COUNT: u64 = 3000;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:05}").into_bytes()
}

/// Every tenth value goes to a value file.
fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; if number.is_multiple_of(10) { 2000 } else { 800 }];
    Random::new(number).fill(&mut value);
    value
}

/// Returns a store whose data is all in tables.
fn cold_store(budget: &MemoryBudget) -> (Arc<SimulatedDisk>, Engine) {
    let disk = SimulatedDisk::new(1);
    let mut options = EngineOptions { engine: Default::default(), ..options() };
    options.engine.memory_budget = Some(budget.clone());
    let engine = open(&disk, &options).unwrap();
    for number in 0..COUNT {
        let mut batch = Batch::new();
        batch.put(KEYSPACE, &key(number), &value(number)).unwrap();
        engine.write(&batch, Durability::Memory).unwrap();
    }
    engine.compact_range(KEYSPACE, &Range::all()).unwrap();
    (disk, engine)
}

#[test]
fn a_point_read_fetches_at_most_16_kib_and_the_budget_holds() {
    // The smaller budget has no room for the filters and indexes.
    for limit in [64 << 20, 100 << 10] {
        let budget = MemoryBudget::new(limit);
        let (disk, engine) = cold_store(&budget);
        for number in (1..COUNT).step_by(70) {
            let before = disk.counters().bytes_read;
            assert_eq!(engine.get(KEYSPACE, &key(number)).unwrap().unwrap(), value(number));
            let fetched = disk.counters().bytes_read - before;
            assert!(fetched <= 16 << 10, "{fetched} bytes with a budget of {limit}");
        }
        assert!(budget.usage().total() <= limit, "{:?}", budget.usage());
    }
}

#[test]
fn a_read_without_waiting_leaves_the_disk_to_its_misses() {
    let (disk, engine) = cold_store(&MemoryBudget::new(64 << 20));
    let view = engine.view().without_waiting();
    let lookup = || Ok(vec![view.get(KEYSPACE, &key(100))?.unwrap()]);
    let scan = || {
        let pairs = view.range(KEYSPACE, Range::half_open(&key(200), Some(&key(230))));
        pairs.map(|pair| Ok(pair?.1)).collect()
    };

    let reads: [(&dyn Fn() -> Result<Vec<_>, Error>, _); 2] =
        [(&lookup, 100..101), (&scan, 200..230)];
    for (read, numbers) in reads {
        let mut misses = 0;
        let values = loop {
            let before = disk.counters().reads;
            let outcome = read();
            assert_eq!(disk.counters().reads, before, "the read itself used the disk");
            match outcome {
                Err(Error::NotInMemory(miss)) => miss.load().unwrap(),
                outcome => break outcome.unwrap(),
            }
            misses += 1;
        };
        assert!(misses > 0);
        assert_eq!(values, numbers.map(value).collect::<Vec<_>>());
    }
}

#[test]
fn a_multi_get_returns_each_value_in_its_place_with_any_cache() {
    for limit in [64 << 20, 0] {
        let (_, engine) = cold_store(&MemoryBudget::new(limit));
        let mut random = Random::new(7);
        let numbers: Vec<_> = (0..200).map(|_| random.below(COUNT + 300)).collect();
        let keys: Vec<_> = numbers.iter().copied().map(key).collect();

        let values = engine.view().multi_get(KEYSPACE, &keys).unwrap();
        for (number, found) in numbers.into_iter().zip(values) {
            assert_eq!(found.map(|found| found.to_vec()), (number < COUNT).then(|| value(number)));
        }
    }
}

#[test]
fn statistics_count_each_foreground_read_once() {
    let (_, engine) = cold_store(&MemoryBudget::new(64 << 20));
    assert_eq!(engine.stats().0.reads, ReadStats::default(), "compaction is not counted");
    let blocks =
        || (engine.stats().0.reads.block_cache_hits, engine.stats().0.reads.block_cache_misses);

    engine.get(KEYSPACE, &key(1)).unwrap();
    assert_eq!(blocks(), (0, 1));
    std::thread::scope(|scope| {
        scope.spawn(|| engine.get(KEYSPACE, &key(1)).unwrap()).join().unwrap()
    });
    assert_eq!(blocks(), (1, 1));

    // These lookups are repeated after their blocks have been loaded.
    engine.view().multi_get(KEYSPACE, &[key(1001), key(2001)]).unwrap();
    assert_eq!(blocks(), (1, 3));
    let expected = ReadStats {
        block_cache_hits: 1,
        block_cache_misses: 3,
        filter_checks: 4,
        ..ReadStats::default()
    };
    assert_eq!(engine.stats().0.reads, expected);

    // These keys do not exist, but are within the table's range, so each is checked in the filter.
    for number in 0..1000 {
        assert_eq!(engine.get(KEYSPACE, &[&key(number)[..], b"+"].concat()).unwrap(), None);
    }
    let reads = engine.stats().0.reads;
    assert_eq!(reads.filter_checks, 1004);
    assert_eq!(reads.filter_rejections + reads.filter_false_positives, 1000);
    assert!((1..50).contains(&reads.filter_false_positives), "{reads:?}");
}

#[test]
fn a_lookup_that_fails_does_not_affect_those_that_run_with_it() {
    let (disk, engine) = cold_store(&MemoryBudget::new(64 << 20));
    let damaged = value(1001);
    for path in files(&disk, ".table") {
        let bytes = disk.visible_content(&path).unwrap();
        if let Some(at) = bytes.windows(100).position(|found| found == &damaged[..100]) {
            disk.flip_bit(&path, 8 * at as u64);
        }
    }

    // The damaged block is missed twice, but read once in that round.
    let view = &engine.view();
    let keys = [1, 1001, 1001, 2000].map(key);
    let read = |key| PointRead { view, keyspace: KEYSPACE, key, wanted: Wanted::Value };
    let mut failed = 0;
    let check = |key: &Vec<u8>, outcome: Result<_, Error>| {
        failed += usize::from(outcome.is_err());
        assert_eq!(format!("{outcome:?}"), format!("{:?}", view.get(KEYSPACE, key)));
        Ok::<_, Error>(())
    };
    PointRead::run_together(keys.iter().map(|key| (read(key), key)), check).unwrap();
    assert_eq!(failed, 2);
}
