//! Fills and empties a small real file system. The tests are skipped without the right to mount
//! one. `server/tests/system/end_to_end/full_disk.py` does the same with servers.

use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use strandline::replicated::Node;
use strandline::{Db, Error, Keyspace};
use strandline_disk::simulated::Random;

use crate::cluster::Cluster;

/// Names the store that a copy of this program fills until it is killed.
const CHILD_DIR: &str = "STRANDLINE_FULL_DISK_CHILD";
const BATCH_KEYS: u64 = 100;

/// A file system of 32 MiB.
struct Volume(tempfile::TempDir);

impl Volume {
    fn mount() -> Option<Volume> {
        let dir = tempfile::tempdir().unwrap();
        let options = ["-t", "tmpfs", "-o", "size=32m", "tmpfs"];
        let mounted = Command::new("mount").args(options).arg(dir.path()).output();
        if !mounted.is_ok_and(|mounted| mounted.status.success()) {
            eprintln!("skipped: a full disk, because mounting is not allowed");
            return None;
        }
        Some(Volume(dir))
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

fn key(number: u64) -> String {
    format!("{number:08}")
}

/// An incompressible value. Every other one is long enough for a value file.
fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; if number.is_multiple_of(2) { 2400 } else { 800 }];
    Random::new(number).fill(&mut value);
    value
}

/// Writes the keys until the disk is full, and returns the first one that was not acknowledged.
fn load(db: &Db, keyspace: &Keyspace, keys: Range<u64>) -> u64 {
    let is_refused = |first: &u64| {
        let mut batch = db.batch();
        for number in *first..first + BATCH_KEYS {
            batch.put(keyspace, key(number), value(number)).unwrap();
        }
        let committed = batch.commit();
        assert!(matches!(committed, Ok(_) | Err(Error::DiskFull(_))), "{committed:?}");
        committed.is_err()
    };
    keys.clone().step_by(BATCH_KEYS.try_into().unwrap()).find(is_refused).unwrap_or(keys.end)
}

/// Writes the keys, and waits for space whenever the disk is full.
fn load_patiently(db: &Db, keyspace: &Keyspace, mut keys: Range<u64>) {
    let began = Instant::now();
    while !keys.is_empty() {
        assert!(began.elapsed() < Duration::from_secs(120), "writes have not resumed");
        std::thread::sleep(Duration::from_millis(50));
        keys.start = load(db, keyspace, keys.clone());
    }
}

/// Writes the keys from `first` on until the refusals last. Returns the end of those written.
fn fill(db: &Db, keyspace: &Keyspace, first: u64) -> u64 {
    let mut count = first + BATCH_KEYS;
    load_patiently(db, keyspace, first..count);
    loop {
        let before = count;
        count = load(db, keyspace, before..100_000);
        assert!(count < 100_000, "nothing was refused");
        if count == before {
            return count;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn check(keyspace: &Keyspace, keys: impl Iterator<Item = u64>) {
    let found = keyspace.iter().map(|pair| pair.map(|(key, value)| (key, value.to_vec())).unwrap());
    assert!(found.eq(keys.map(|number| (key(number).into_bytes(), value(number)))));
}

fn delete(db: &Db, keyspace: &Keyspace, keys: impl Iterator<Item = u64>) {
    for numbers in keys.collect::<Vec<_>>().chunks(100) {
        let mut batch = db.batch();
        for number in numbers {
            batch.delete(keyspace, key(*number)).unwrap();
        }
        batch.commit().unwrap();
    }
}

/// Waits until 3 MiB can be written, and removes them again.
fn resume(db: &Db) {
    load_patiently(db, db, 0..2000);
    db.delete_range(..).unwrap();
}

/// Fills the store in another process, and kills that while the disk is full.
fn fill_and_kill(dir: &Path) -> u64 {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["a_full_disk_is_emptied", "--include-ignored", "--nocapture"])
        .env(CHILD_DIR, dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let count = lines.find_map(|line| line.unwrap().split_once("acknowledged ")?.1.parse().ok());
    child.kill().unwrap();
    child.wait().unwrap();
    count.unwrap()
}

#[test]
#[ignore = "slow"]
fn a_full_disk_is_emptied_five_times() {
    // This branch is the child process of `fill_and_kill`. It blocks on its input until it is
    // killed.
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        let db = Db::open(dir).unwrap();
        let [data, _] = ["data", "other"].map(|name| db.keyspace(name).unwrap());
        println!("acknowledged {}", fill(&db, &data, 0));
        std::io::stdin().read_line(&mut String::new()).unwrap();
        return;
    }
    let Some(volume) = Volume::mount() else { return };
    let dir = volume.0.path().join("store");

    // The process is killed, and the next one deletes a third of the keys.
    let count = fill_and_kill(&dir);
    let db = Db::open(&dir).unwrap();
    let data = db.keyspace("data").unwrap();
    check(&data, 0..count);
    delete(&db, &data, (0..count).step_by(3));
    resume(&db);
    check(&data, (0..count).filter(|number| !number.is_multiple_of(3)));

    // A keyspace is dropped.
    let other = db.keyspace("other").unwrap();
    let count = fill(&db, &other, 0);
    db.drop_keyspace(&data).unwrap();
    resume(&db);

    // The oldest half is deleted as a range, and then everything.
    let count = fill(&db, &other, count);
    other.delete_range(..key(count / 2)).unwrap();
    resume(&db);
    check(&other, count / 2..count);
    fill(&db, &other, count);
    other.delete_range(..).unwrap();
    resume(&db);

    // Another program takes the last byte, and the store is reopened.
    load_patiently(&db, &other, 0..6000);
    let mut filler = std::fs::File::create(volume.0.path().join("filler")).unwrap();
    drop((db, data, other));
    while filler.write_all(&[1; 4096]).is_ok() {}
    let db = Db::open(&dir).unwrap();
    let other = db.keyspace("other").unwrap();
    check(&other, 0..6000);
    delete(&db, &other, 1000..6000);
    resume(&db);
    check(&other, 0..1000);
}

#[test]
#[ignore = "slow"]
fn an_ingestion_that_fills_the_disk_gives_its_space_back() {
    let Some(volume) = Volume::mount() else { return };
    let db = Db::open(volume.0.path().join("store")).unwrap();
    let target =
        strandline::backup::Target::open(volume.0.path().join("backups").to_str().unwrap());

    // With an archiver, the data is staged in a hidden keyspace.
    for is_archived in [false, true] {
        let _archiver = is_archived.then(|| db.archiver(target.as_ref().unwrap()).unwrap());
        let data = db.keyspace("data").unwrap();
        let mut ingestion = db.ingest();
        let filled = (0..100_000).try_for_each(|n| ingestion.put(&data, key(n), value(n)));
        assert!(matches!(filled, Err(Error::DiskFull(_))), "{filled:?}");
        assert!(matches!(ingestion.commit(), Err(Error::DiskFull(_))));
        assert!(data.iter().next().is_none());
        resume(&db);
    }
}

/// Regression: the WAL filled the disk with segments for a large value, which could then be neither
/// flushed nor deleted.
#[test]
fn a_value_whose_segments_would_fill_the_disk_is_refused() {
    let Some(volume) = Volume::mount() else { return };
    let db = Db::open(volume.0.path().join("store")).unwrap();

    let large: Vec<u8> = (0..3200).flat_map(value).collect();
    let refused = db.put("large", &large);
    assert!(matches!(refused, Err(Error::DiskFull(_))), "{refused:?}");

    db.put("smaller", &large[..large.len() / 10]).unwrap();
    resume(&db);
}

/// Regression: only the committing node checked its disk, and a smaller replica stopped.
#[test]
#[ignore = "slow"]
fn an_ingestion_is_refused_if_another_replica_has_no_room_for_it() {
    let Some(volume) = Volume::mount() else { return };
    let cluster = Cluster::unfounded(2);
    let small = Node::open(volume.0.path().join("node"), cluster.options(2)).unwrap();
    let nodes = [cluster.node(1), small];

    // Small batches keep the segments of the WAL small.
    let options = Db::options().memtable_size(256 << 10);
    let [db, other] = nodes.each_ref().map(|node| node.store("default", &options).unwrap());

    // The small replica has room for the 10 MiB that arrive through the log, but not for sorting
    // them into tables. Multiplying by 997 shuffles the keys.
    let mut ingestion = db.ingest();
    for n in 0..6500 {
        ingestion.put(&db, key(n * 997 % 6500), value(n)).unwrap();
    }
    let error = ingestion.commit().unwrap_err();
    assert!(matches!(error, Error::DiskFull(_)), "{error}");
    assert!(error.to_string().contains("node 2 lacks"), "{error}");

    load_patiently(&db, &db, 0..100);
    check(&other, 0..100);
}

#[test]
#[ignore = "slow"]
fn a_replica_that_falls_behind_names_its_full_disk() {
    let Some(volume) = Volume::mount() else { return };
    let cluster = Cluster::unfounded(3);
    let impatient = cluster.options(3).request_timeout(Duration::from_secs(3));
    let small = Node::open(volume.0.path().join("node"), impatient).unwrap();
    let nodes = [cluster.node(1), cluster.node(2), small];
    let [db, _other, full] =
        nodes.each_ref().map(|node| node.store("default", &Db::options()).unwrap());

    load_patiently(&db, &db, 0..100);
    let mut filler = std::fs::File::create(volume.0.path().join("filler")).unwrap();
    std::io::copy(&mut std::io::repeat(1), &mut filler).unwrap_err();
    load_patiently(&db, &db, 100..8000);

    let error = full.get(key(0)).unwrap_err();
    assert!(error.to_string().contains("this node's disk is full"), "{error}");
}
