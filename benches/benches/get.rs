//! Single-threaded point reads: from the memtable, from tables, and of missing keys.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use strandline::{Db, Durability};
use strandline_benches::random::Random;
use strandline_benches::workloads::writes::{Load, key};

/// The number of keys. They take about 27 MiB and fit in the cache.
const KEYS: u64 = 100_000;
const VALUE_LEN: usize = 256;

fn fill(db: &Db) {
    let mut load = Load::new(1, VALUE_LEN);
    for number in 0..KEYS {
        let (_, value) = load.next_pair();
        db.put(key(number), value).expect("write failed");
    }
}

fn get(criterion: &mut Criterion) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("cannot create a directory");
    let db = Db::options().durability(Durability::Memory).open(&dir).expect("open failed");
    fill(&db);
    let mut group = criterion.benchmark_group("get");
    group.throughput(Throughput::Elements(1));
    for name in ["memtable", "tables"] {
        let mut random = Random::new(1);
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let key = key(random.below(KEYS));
                let value = db.get(black_box(&key)).expect("read failed");
                assert!(value.is_some(), "every key was written");
            });
        });

        // Move the keys from the memtable to tables, for the remaining measurements.
        db.compact_range(..).expect("compaction failed");
    }
    let mut random = Random::new(2);
    group.bench_function("missing, tables", |bencher| {
        bencher.iter(|| {
            let key = key(KEYS + random.below(KEYS));
            assert!(db.get(black_box(&key)).expect("read failed").is_none());
        });
    });
    group.finish();
}

criterion_group!(benches, get);
criterion_main!(benches);
