//! Compares large values stored inline and in value files on a real disk, and asserts nothing. It
//! needs Linux's `/proc/self/io`. Run it alone: `cargo test --release -p strandline-engine
//! tests::measure_values -- --ignored --nocapture --test-threads 1`.

use std::time::Instant;

use strandline_wal::Wal;
use strandline_wal::disk::RealDisk;

use super::*;
use crate::{Db, DbOptions, Durability, Worked};

/// The total bytes of values in the store, and the bytes per write.
const DATA_LEN: usize = 1 << 30;
const WRITE_LEN: usize = 1 << 20;
const ROUNDS: usize = 3;

/// Returns the bytes that this process has written to disk.
fn written() -> f64 {
    let text = std::fs::read_to_string("/proc/self/io").unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    line.unwrap().parse().unwrap()
}

/// Maps numbers to scattered keys.
fn key(number: usize) -> [u8; 8] {
    u64::try_from(number).unwrap().wrapping_mul(0x9e37_79b9_7f4a_7c15).swap_bytes().to_le_bytes()
}

/// Writes `DATA_LEN` bytes, waits for background work, and describes the cost.
fn put_all(db: &Db, len: usize, mut number: impl FnMut(usize) -> usize) -> String {
    let (start, before) = (Instant::now(), written());
    let (mut random, mut value, mut batch) = (Random::new(1), vec![0; len], Batch::new());
    for at in 0..DATA_LEN / len {
        random.fill(&mut value);
        batch.put(KeyspaceId::DEFAULT, &key(number(at)), &value).unwrap();
        if batch.encoded().len() >= WRITE_LEN || at + 1 == DATA_LEN / len {
            db.write(&batch, Durability::Disk).unwrap();
            batch.clear();
        }
    }
    db.flush().unwrap();
    // A background thread may still be working.
    for _ in 0..3 {
        while db.work().unwrap() == Worked::Done {}
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    let [bytes, space] = [written() - before, db.stats().0.stored_bytes() as f64];
    let [bytes, space] = [bytes, space].map(|bytes| bytes / DATA_LEN as f64);
    format!("{:.1?}, written {bytes:.2}x, space {space:.2}x", start.elapsed())
}

fn read_all(db: &Db, len: usize) -> String {
    let (count, mut random) = (DATA_LEN / len, Random::new(2));
    let scan = || db.view().range(KeyspaceId::DEFAULT, Range::all()).count();
    // Warm up, because each block is verified on its first read.
    assert_eq!(scan(), count);
    let start = Instant::now();
    for _ in 0..200_000 {
        db.get(KeyspaceId::DEFAULT, &key(random.index(count))).unwrap().unwrap();
    }
    let (get, start) = (start.elapsed() / 200_000, Instant::now());
    scan();
    format!("get {get:.2?}, scan {:.2?} a pair", start.elapsed() / u32::try_from(count).unwrap())
}

#[test]
#[ignore = "measures; asserts nothing"]
fn inline_and_in_value_files() {
    for round in 0..ROUNDS {
        for len in [1 << 10, 4 << 10, 16 << 10] {
            for (name, large_value_len_min) in [("inline", usize::MAX), ("apart ", len)] {
                let dir = tempfile::tempdir().unwrap();
                let engine = Options { large_value_len_min, ..Options::default() };
                let db =
                    Db::open(dir.path(), DbOptions { engine, ..DbOptions::default() }).unwrap();
                let inserts = put_all(&db, len, |at| at);
                let reads = read_all(&db, len);
                println!("{len:5} {name} inserts {inserts}; {reads}");
                // Overwrite until the amount of garbage is stable.
                let mut random = Random::new(3);
                for _ in 0..if round == 0 && len == 16 << 10 { 4 } else { 0 } {
                    let overwrites = put_all(&db, len, |_| random.index(DATA_LEN / len));
                    println!("{len:5} {name} overwrites {overwrites}");
                }
            }
        }
    }
}

/// Measures the WAL alone, to compare keeping values in it with trimming it.
#[test]
#[ignore = "measures; asserts nothing"]
fn a_log_that_is_kept_and_one_that_is_trimmed() {
    for is_kept in [true, false].repeat(ROUNDS) {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
        let (wal, _) = Wal::open(disk, dir.path(), strandline_wal::Options::default()).unwrap();
        let (start, before, value) = (Instant::now(), written(), [7; 16 << 10]);
        for _ in 0..4 * DATA_LEN / WRITE_LEN {
            let last = wal.append_then(&[&value[..]; WRITE_LEN >> 14], |_| ()).unwrap();
            wal.wait(last).unwrap();
            if !is_kept {
                wal.trim(last);
            }
        }
        let bytes = (written() - before) / (4 * DATA_LEN) as f64;
        println!("kept: {is_kept}: {:.1?}, written {bytes:.2}x", start.elapsed());
    }
}
