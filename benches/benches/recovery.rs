//! Recovery time of a WAL and of a store, by the amount of unflushed data.
//!
//! Neither is closed explicitly before it is reopened. The time includes choosing a sync method.

use std::path::Path;
use std::sync::Arc;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use strandline_benches::random::Random;
use strandline_benches::workloads::writes::Load;
use strandline_engine::{Batch, Db, DbOptions, Durability, KeyspaceId};
use strandline_wal::disk::RealDisk;
use strandline_wal::{Options, Wal};

const RECORD_LEN: u64 = 1024;

fn open(dir: &Path) -> Wal {
    let disk = RealDisk::open(dir, None).expect("disk error");
    // Disable preallocation and trimming, so that only recovery is measured.
    let options = Options { background: false, ..Options::default() };
    Wal::open(Arc::new(disk), dir, options).expect("open failed").0
}

fn recovery(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("recovery");
    group.sample_size(10);
    for mebibytes in [1, 16, 128] {
        let dir =
            tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("cannot create a directory");
        let disk = RealDisk::open(dir.path(), None).expect("disk error");
        let (wal, _) =
            Wal::open(Arc::new(disk), dir.path(), Options::default()).expect("open failed");
        let record = Random::new(1).bytes(usize::try_from(RECORD_LEN).expect("small"));
        for _ in 0..(mebibytes << 20) / RECORD_LEN {
            wal.append(&record).expect("write failed");
        }
        wal.sync().expect("disk error");
        drop(wal);
        group.throughput(Throughput::Bytes(mebibytes << 20));
        group.bench_function(BenchmarkId::new("log, MiB", mebibytes), |bencher| {
            bencher.iter_with_large_drop(|| open(dir.path()));
        });
    }
    group.finish();
}

fn open_db(dir: &Path) -> Db {
    // Disable flushes, which would empty the log that the next iteration has to replay.
    let options = DbOptions { background: false, ..DbOptions::default() };
    Db::open(dir, options).expect("open failed")
}

fn store(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("recovery");
    group.sample_size(10);
    for mebibytes in [1, 16] {
        let dir =
            tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("cannot create a directory");
        let db = open_db(dir.path());
        let value_len = usize::try_from(RECORD_LEN).expect("small");
        let mut load = Load::new(1, value_len);
        for _ in 0..(mebibytes << 20) / RECORD_LEN {
            let (key, value) = load.next_pair();
            let mut batch = Batch::new();
            batch.put(KeyspaceId::DEFAULT, &key, value).expect("the pair is within the limits");
            db.write(&batch, Durability::Memory).expect("write failed");
        }
        drop(db);
        group.throughput(Throughput::Bytes(mebibytes << 20));
        group.bench_function(BenchmarkId::new("store, MiB", mebibytes), |bencher| {
            bencher.iter_with_large_drop(|| open_db(dir.path()));
        });
    }
    group.finish();
}

criterion_group!(benches, recovery, store);
criterion_main!(benches);
