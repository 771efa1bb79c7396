//! Range scans of 100 pairs from a random key: in the memtable, in one table, and merged from both.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use strandline::{Db, Durability};
use strandline_benches::random::Random;
use strandline_benches::workloads::writes::{Load, key};

const KEYS: u64 = 100_000;
const VALUE_LEN: usize = 256;
/// The length of one scan.
const PAIRS: usize = 100;

fn fill(db: &Db, seed: u64) {
    let mut load = Load::new(seed, VALUE_LEN);
    for number in 0..KEYS {
        let (_, value) = load.next_pair();
        db.put(key(number), value).expect("write failed");
    }
}

fn scan(criterion: &mut Criterion) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("cannot create a directory");
    let db = Db::options().durability(Durability::Memory).open(&dir).expect("open failed");
    let mut group = criterion.benchmark_group("scan");
    group.throughput(Throughput::Elements(u64::try_from(PAIRS).expect("small")));
    for name in ["memtable", "table", "both"] {
        match name {
            "memtable" => fill(&db, 1),
            "table" => db.compact_range(..).expect("compaction failed"),
            // Overwrite every key, so that a scan must merge the memtable with the table.
            _ => fill(&db, 2),
        }
        let mut random = Random::new(1);
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let start = key(random.below(KEYS));
                // A scan near the last key returns fewer pairs.
                for pair in db.range(start..).take(PAIRS) {
                    black_box(pair.expect("read failed"));
                }
            });
        });
    }
    group.finish();
}

criterion_group!(benches, scan);
criterion_main!(benches);
