//! `Db::erase_deleted` on real disks and in clusters. The crash fuzzer tests it through crashes.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use strandline::testing::{Client, TestDisk, cluster_test};
use strandline::{Db, Durability, Error, Holder, Keyspace, Machine, Result, Transaction};
use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::Random;

use crate::cluster::Cluster;
use crate::{contents, open, wait_for};

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Random::new(seed).fill(&mut bytes);
    bytes
}

fn secret() -> Vec<u8> {
    noise(u64::MAX, 32)
}

/// Returns the files below `dir` that have the secret. The store may be changing them.
fn holders(dir: &Path) -> Vec<PathBuf> {
    let secret = secret();
    let Ok(entries) = std::fs::read_dir(dir) else {
        let bytes = std::fs::read(dir).unwrap_or_default();
        let holds = bytes.windows(32).any(|word| word[0] == secret[0] && word == secret);
        return Vec::from_iter(holds.then(|| dir.to_owned()));
    };
    entries.flat_map(|entry| holders(&entry.unwrap().path())).collect()
}

#[track_caller]
fn assert_erases(db: &Db, dir: &Path) {
    assert!(!holders(dir).is_empty(), "the search does not find a value that exists");
    db.erase_deleted().unwrap();
    assert_eq!(holders(dir), [] as [PathBuf; 0]);
}

fn load(db: &Db, rows: std::ops::Range<u64>, len: usize) {
    let mut batch = db.batch();
    for row in rows {
        batch.put(db, format!("{row:08}"), noise(row, len)).unwrap();
    }
    batch.commit().unwrap();
}

#[track_caller]
fn holder(db: &Db) -> Holder {
    match db.erase_deleted() {
        Err(Error::NotErased(holder)) => holder,
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "slow"]
fn deleted_value_leaves_the_disk() {
    for (rows, len) in [(100, 100), (2000, 1000), (200, 10_000)] {
        let (dir, db) = open();
        let key = format!("{:08} secret", rows / 2);
        load(&db, 0..rows / 2, len);
        db.put(&key, [noise(1 << 40, len), secret()].concat()).unwrap();
        load(&db, rows / 2..rows, len);
        db.compact_range(..).unwrap();

        db.delete(&key).unwrap();
        assert_erases(&db, dir.path());
        db.close().unwrap();
        assert_eq!(Db::open(&dir).unwrap().iter().try_count().unwrap() as u64, rows);
        assert!(holders(dir.path()).is_empty());
    }
}

#[test]
fn every_way_to_lose_a_value_is_covered() {
    let ways: [fn(&Db, &Keyspace) -> Result<()>; 4] = [
        |_, keys| keys.put("key", "another"),
        |_, keys| keys.delete_range(..),
        |db, keys| db.drop_keyspace(keys),
        |_, keys| keys.put_with_ttl("key", secret(), Duration::ZERO),
    ];
    let dir = tempfile::tempdir().unwrap();
    let db = Db::options().durability(Durability::Memory).open(&dir).unwrap();

    for lose in ways {
        let keys: Keyspace = db.expiring_keyspace("keys").unwrap();
        keys.put("key", secret()).unwrap();
        lose(&db, &keys).unwrap();
        assert_erases(&db, dir.path());
    }
}

/// On a simulated disk, the call does not wait for a holder.
#[test]
fn the_holder_of_a_deleted_value_is_named() {
    let disk = SimulatedDisk::new(1);
    let open = |options| TestDisk::new(disk.clone()).open_with("/db", &options).unwrap();
    let plant = |db: &Db| db.put("key", secret()).and_then(|()| db.compact_range(..)).unwrap();
    let db = open(Db::options());

    plant(&db);
    let mut iter = db.iter();
    db.delete("key").unwrap();
    assert_eq!(holder(&db), Holder::Snapshot);
    assert_eq!(*iter.next().unwrap().unwrap().1, *secret());
    drop(iter);

    plant(&db);
    let checkpoint = strandline::testing::engine(&db).unwrap().checkpoint();
    db.delete("key").unwrap();
    assert_eq!(holder(&db), Holder::Backup);
    drop(checkpoint);
    db.erase_deleted().unwrap();
    db.close().unwrap();

    // Retained commits are an obstacle only while one of them has a deleted value.
    let db = open(Db::options().retain_commits(3));
    let erased_through = db.position();
    db.put("key", secret()).and_then(|()| db.delete("key")).unwrap();
    assert_eq!(holder(&db), Holder::ChangeFeed { erased_through });
    let start = db.position();
    for key in ["a", "b", "c"] {
        db.put(key, key).unwrap();
    }
    db.erase_deleted().unwrap();
    let mut feed = db.changes(start).unwrap();
    assert_eq!(std::iter::from_fn(|| feed.try_next().unwrap()).count(), 3);
}

#[test]
fn an_open_feed_keeps_the_commits_that_it_has_not_read() {
    let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
    let other: Keyspace = db.keyspace("other").unwrap();
    let mut feed = db.changes(db.position()).unwrap();
    let mut idle = other.changes(db.position()).unwrap();
    db.put("key", secret()).unwrap();
    feed.try_next().unwrap().unwrap();
    db.delete("key").unwrap();
    assert!(matches!(holder(&db), Holder::ChangeFeed { .. }));

    // The flush would trim the segment that the call has sealed.
    db.put("kept", "").and_then(|()| db.compact_range(..)).unwrap();
    assert_eq!(std::iter::from_fn(|| feed.try_next().unwrap()).count(), 2);
    db.erase_deleted().unwrap();

    // A feed is no obstacle if it needs no deleted value, or has been dropped.
    other.put("key", "value").unwrap();
    db.erase_deleted().unwrap();
    assert!(feed.try_next().unwrap().is_some() && idle.try_next().unwrap().is_some());
    db.put("key", secret()).and_then(|()| db.delete("key")).unwrap();
    drop(feed);
    db.erase_deleted().unwrap();
}

#[test]
#[ignore = "slow"]
fn an_archiver_holds_only_the_commits_that_it_has_not_copied() {
    use strandline::backup::{self, Point, Progress, Target};

    let (dir, db) = open();
    let other = tempfile::tempdir().unwrap();
    let target = Target::open(other.path().join("backups").to_str().unwrap()).unwrap();
    let mut archiver = db.archiver(&target).unwrap();
    db.put("key", secret()).unwrap();
    archiver.backup(&Progress::default()).unwrap();
    db.delete("key").unwrap();

    // The held segment is not copied in vain, which would give it a new time of creation.
    let log_dir = strandline_engine::log_dir(dir.path());
    let held = holders(&log_dir).pop().unwrap();
    let created = || std::fs::metadata(&held).unwrap().created().ok();
    let before = created();
    assert_eq!(holder(&db), Holder::Backup);
    assert_eq!(created(), before);

    archiver.archive_log().unwrap();
    assert_erases(&db, dir.path());

    // The archive continues without a gap.
    db.put("later", "").unwrap();
    archiver.archive_log().unwrap();
    let copy = other.path().join("restored");
    backup::restore(&target, &copy, &Point::Latest).unwrap();
    assert!(Db::open(&copy).unwrap().contains_key("later").unwrap());
}

#[test]
fn an_erasure_that_waits_for_a_holder_can_be_cancelled() {
    let (dir, db) = open();
    db.put("key", "value").and_then(|()| db.compact_range(..)).unwrap();
    let _iter = db.iter();
    db.put("other", secret()).and_then(|()| db.delete_range(..)).unwrap();

    std::thread::scope(|scope| {
        let erasing = scope.spawn(|| db.erase_deleted());
        // The WAL is erased after the tables have been rewritten.
        wait_for(|| holders(&strandline_engine::log_dir(dir.path())).is_empty().then_some(()));
        db.cancel_manual_compactions().unwrap();
        assert!(matches!(erasing.join().unwrap(), Err(Error::Cancelled)));
    });
}

#[test]
fn a_full_disk_is_reported_and_the_store_keeps_working() {
    let disk = SimulatedDisk::new(1);
    let db = TestDisk::new(disk.clone()).open("/db").unwrap();
    db.put("key", secret()).and_then(|()| db.delete("key")).unwrap();

    disk.set_full(true);
    assert!(matches!(db.erase_deleted(), Err(Error::DiskFull(_))));
    disk.set_full(false);
    db.erase_deleted().and_then(|()| db.put("later", "")).unwrap();
}

#[test]
fn a_file_that_a_repair_has_set_aside_is_reported_and_kept() {
    let (dir, db) = open();
    let aside = strandline_engine::log_dir(dir.path()).join("0000000000000001.aside-1");
    std::fs::write(&aside, secret()).unwrap();

    assert_eq!(holder(&db), Holder::File(aside.clone()));
    db.close().unwrap();
    assert!(contents(dir.path()).contains_key(&aside));
    let reader = Db::options().read_only(true).open(&dir).unwrap();
    assert!(matches!(reader.erase_deleted(), Err(Error::ReadOnly)));
}

#[test]
fn a_file_of_an_unknown_kind_is_reported() {
    let (dir, db) = open();
    for name in ["0000000000000001.segment.unreadable", "copy.segment", "copy"] {
        let path = strandline_engine::log_dir(dir.path()).join(name);
        std::fs::write(&path, secret()).unwrap();
        assert_eq!(holder(&db), Holder::File(path.clone()));
        std::fs::remove_file(path).unwrap();
    }
    db.erase_deleted().unwrap();
}

#[test]
#[ignore = "slow"]
fn erasures_finish_under_load_and_end_when_the_store_closes() {
    let dir = tempfile::tempdir().unwrap();
    let options = Db::options().durability(Durability::Memory).memtable_size(256 << 10);
    let db = options.open(&dir).unwrap();
    let written = [0, 1].map(AtomicU64::new);
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        for (writer, written) in written.iter().enumerate() {
            let db = &db;
            let is_done = &is_done;
            scope.spawn(move || {
                for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let value = noise(round, if round % 8 == 0 { 5000 } else { 100 });
                    if db.put(format!("{writer} {}", round % 1000), value).is_ok() {
                        written.store(round + 1, Ordering::Relaxed);
                    }
                }
            });
        }

        // The writers must also stop if an assertion fails.
        let erased = scope.spawn(|| {
            for len in [0, 10_000, 0] {
                db.put("key", [noise(1, len), secret()].concat()).unwrap();
                db.compact_range(..).and_then(|()| db.delete("key")).unwrap();
                db.erase_deleted().unwrap();
                assert_eq!(holders(dir.path()), [] as [PathBuf; 0]);
            }

            let erasing = [(); 2].map(|()| {
                scope.spawn(|| std::iter::repeat_with(|| db.erase_deleted()).find(Result::is_err))
            });
            std::thread::sleep(Duration::from_millis(100));
            db.clone().close().unwrap();
            for ended in erasing.map(|thread| thread.join().unwrap()) {
                assert!(matches!(ended, Some(Err(Error::Closed))), "{ended:?}");
            }
        });
        let erased = erased.join();
        is_done.store(true, Ordering::Relaxed);
        erased.unwrap();
    });

    let keys: u64 = written.iter().map(|count| count.load(Ordering::Relaxed).min(1000)).sum();
    assert!(Db::open(&dir).unwrap().iter().try_count().unwrap() as u64 >= keys);
}

/// Deletes a key, and replies with its value.
struct Take(Keyspace);

impl Take {
    fn open(db: &Db) -> Result<Self> {
        db.keyspace("default").map(Self)
    }
}

impl Machine for Take {
    type Command = String;
    type Reply = Option<String>;
    type Error = Error;

    fn apply(&self, tx: &mut Transaction, key: String) -> Result<Option<String>> {
        let value = tx.get(&self.0, &key)?;
        tx.delete(&self.0, &key)?;
        Ok(value.map(|value| String::from_utf8_lossy(&value).into()))
    }
}

#[test]
#[ignore = "slow"]
fn each_replica_is_erased_and_one_that_was_down_catches_up() {
    let cluster = Cluster::new(3);
    let [first, second, third] = [1, 2, 3].map(|id| cluster.open(id));
    let expiring: Keyspace = first.expiring_keyspace("expiring").unwrap();
    first.put("key", secret()).and_then(|()| first.put("kept", "value")).unwrap();
    assert!(third.contains_key("key").unwrap());
    third.close().unwrap();

    // Each of these writes is acknowledged by another node than the one that erases next.
    wait_for(|| second.delete("key").ok());
    assert_erases(&first, &cluster.dir(1));
    expiring.put_with_ttl("key", secret(), Duration::ZERO).unwrap();
    assert_erases(&second, &cluster.dir(2));
    assert_erases(&first, &cluster.dir(1));

    let third = cluster.open(3);
    assert!(third.contains_key("kept").unwrap() && !third.contains_key("key").unwrap());
    third.erase_deleted().unwrap();
    first.put("later", "").unwrap();
    for (id, db) in [(1, first), (2, second), (3, third)] {
        db.close().unwrap();
        assert_eq!(holders(&cluster.dir(id)), [] as [PathBuf; 0]);
    }
}

#[test]
#[ignore = "slow"]
fn an_idle_feed_outlives_the_entries_that_an_erasure_logs() {
    let cluster = Cluster::new(1);
    let db = cluster.open(1);
    let machine = db.register(Take::open(&db).unwrap()).unwrap();
    let mut feed = db.changes(db.position()).unwrap();
    db.put("key", secret()).unwrap();
    machine.execute(&"key".to_owned()).unwrap();
    for _ in 0..2 {
        wait_for(|| feed.try_next().unwrap());
    }

    assert_erases(&db, &cluster.dir(1));
    db.put("later", "").unwrap();
    wait_for(|| feed.try_next().unwrap());
}

/// Node 3 is the witness. It has no change feed, so its `retain_commits` must have no effect.
fn open_beside_witness(cluster: &Cluster, id: u64) -> Db {
    let options = Db::options().retain_commits(if id == 3 { 1000 } else { 0 });
    options.replicated(cluster.options(id).witness(id == 3)).open(cluster.dir(id)).unwrap()
}

fn found_with_witness(cluster: &Cluster) -> [Db; 3] {
    std::thread::scope(|scope| {
        let opening = [1, 2, 3].map(|id| scope.spawn(move || open_beside_witness(cluster, id)));
        opening.map(|thread| thread.join().unwrap())
    })
}

#[test]
#[ignore = "slow"]
fn a_witness_keeps_the_second_copy_of_a_write() {
    let cluster = Cluster::unfounded(3);
    let [first, second, witness] = found_with_witness(&cluster);
    second.put("earlier", "").and_then(|()| second.close()).unwrap();
    wait_for(|| first.put("key", secret()).ok());
    assert_eq!(holder(&witness), Holder::Replica);

    // Only the witness can now bring the write to the other data node.
    first.close().unwrap();
    let second = open_beside_witness(&cluster, 2);
    assert!(wait_for(|| second.contains_key("key").ok()));
}

/// A canary is on for a whole process, so this runs the test above in another one.
#[test]
#[ignore = "slow"]
#[cfg(debug_assertions)]
fn the_canary_of_an_erased_second_copy_is_caught() {
    const IS_CHILD: &str = "STRANDLINE_TEST_SECOND_COPY";
    if std::env::var_os(IS_CHILD).is_some() {
        strandline_disk::canary::switch_on("raft/witness-erases-second-copy");
        assert!(std::panic::catch_unwind(a_witness_keeps_the_second_copy_of_a_write).is_err());
        return;
    }

    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--ignored", "the_canary_of_an_erased_second_copy"]).env(IS_CHILD, "1");
    let output = child.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}

#[test]
#[ignore = "slow"]
fn a_witness_erases_its_log() {
    let cluster = Cluster::unfounded(3);
    let nodes = found_with_witness(&cluster);

    nodes[0].put("key", secret()).and_then(|()| nodes[0].delete("key")).unwrap();
    wait_for(|| holders(&cluster.dir(3)).pop());
    for (id, db) in (1..).zip(&nodes) {
        db.erase_deleted().unwrap();
        assert_eq!(holders(&cluster.dir(id)), [] as [PathBuf; 0]);
    }

    // The witness still counts toward the majority.
    let [first, second, _witness] = nodes;
    second.close().unwrap();
    wait_for(|| first.put("later", "").ok());
}

#[test]
#[ignore = "slow"]
fn erasures_on_all_nodes_lose_no_write_through_failovers() {
    static ERASURES: AtomicU64 = AtomicU64::new(0);
    let client = async |client: &Client<Take, Vec<String>>| {
        let db = client.db();
        let key = client.random(u64::MAX).to_string();
        db.put(&key, &key)?;
        match client.random(24) {
            0 => db.erase_deleted().map(|()| ERASURES.fetch_add(1, Ordering::Relaxed)).map(drop)?,
            1..12 => assert_eq!(client.machine().execute(&key)?, Some(key)),
            _ => client.notes(|kept| kept.push(key)),
        }
        Ok(())
    };

    cluster_test(Take::open, client, |db, kept| {
        for key in kept {
            assert!(db.contains_key(key)?);
        }
        Ok(())
    });
    assert!(ERASURES.load(Ordering::Relaxed) > 0);
}

#[test]
fn tombstones_from_windows_are_erased_but_no_files_of_others() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(&dir).unwrap();
    let tombstone = dir.path().join("strandline-removed-0-journal");
    std::fs::write(&tombstone, "secret").unwrap();
    let own = dir.path().join("removed-1-users.log");
    std::fs::write(&own, "a file of the program").unwrap();
    std::fs::create_dir(dir.path().join("groups/1/log/lost+found")).unwrap();

    db.erase_deleted().unwrap();
    assert!(!tombstone.exists() && own.exists());
}

#[test]
fn a_deleted_key_leaves_the_disk() {
    let ways: [fn(&Keyspace) -> Result<()>; 4] = [
        |keys| keys.delete(secret()),
        |keys| keys.delete_prefix(secret()),
        |keys| keys.put_with_ttl(secret(), "", Duration::ZERO),
        |keys| keys.delete(secret()).and_then(|()| keys.put([0], "")),
    ];
    for (way, is_compacted) in ways.into_iter().flat_map(|way| [(way, false), (way, true)]) {
        let (dir, db) = open();
        let keys: Keyspace = db.expiring_keyspace("keys").unwrap();
        keys.put("neighbour", "").unwrap();
        keys.put_with_ttl(secret(), "", Duration::from_secs(86_400)).unwrap();
        if is_compacted {
            keys.compact_range(..).unwrap();
        }
        way(&keys).unwrap();
        assert_erases(&db, dir.path());
    }
}

#[test]
fn a_retained_commit_with_a_deleted_key_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::options().retain_commits(10).open(&dir).unwrap();
    db.delete(secret()).unwrap();
    assert!(matches!(holder(&db), Holder::ChangeFeed { .. }));
}
