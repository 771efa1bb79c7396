//! Opening, keyspaces, ranges, errors and async writes.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use strandline::{Db, Durability, Error, KEY_LEN_MAX, MemoryBudget, Position};
use strandline_engine as engine;
use strandline_wal::disk::RealDisk;

use crate::{keys, open};

#[test]
fn every_kind_of_range_is_accepted() {
    let (_dir, db) = open();
    for key in ["a", "b", "ba", "c"] {
        db.put(key, "").unwrap();
    }
    assert_eq!(keys(db.range(..)), "a b ba c");
    assert_eq!(keys(db.range("b".."c")), "b ba");
    assert_eq!(keys(db.range(b"b"..=b"c").rev()), "c ba b");
    assert_eq!(keys(db.range(vec![b'b']..)), "b ba c");
    assert_eq!(keys(db.range(..="b")), "a b");
    assert_eq!(keys(db.range((Bound::Excluded("b"), Bound::Unbounded))), "ba c");
    assert_eq!(keys(db.range("c".."a")), "");
    assert_eq!(keys(db.prefix("b")), "b ba");
}

#[test]
fn an_iterator_outlives_its_store_on_another_thread() {
    let (_dir, db) = open();
    db.put("a", "").unwrap();
    let pairs = db.iter();
    db.put("b", "").unwrap();
    db.close().unwrap();
    assert_eq!(std::thread::spawn(|| keys(pairs)).join().unwrap(), "a");
}

#[test]
fn mistakes_return_typed_errors_and_change_nothing() {
    let ((dir, db), (_other_dir, other)) = (open(), open());
    let invalid = [
        db.put("", "value"),
        db.put(vec![0; KEY_LEN_MAX + 1], "value"),
        db.delete_prefix(vec![0; KEY_LEN_MAX + 2]),
        db.keyspace("").map(drop),
        db.drop_keyspace(&db),
        db.batch().put(&other, "key", "value"),
        db.transaction().iter(&other).next().unwrap().map(drop),
        db.changes(Position(1)).map(drop),
        db.checkpoint(&dir).map(drop),
        Db::options().sync_interval(Duration::ZERO).open(&dir).map(drop),
        Db::options().memtable_size(0).open(&dir).map(drop),
    ];
    for (case, result) in invalid.iter().enumerate() {
        assert!(matches!(result, Err(Error::InvalidArgument(_))), "case {case}: {result:?}");
    }
    assert_eq!(db.position(), Position::START);
    assert!(matches!(Db::open(&dir), Err(Error::Locked(_))));
    db.clone().close().unwrap();
    assert!(matches!(db.put("key", "value"), Err(Error::Closed)));
    assert!(matches!(block_on(db.put_async("key", "value")), Err(Error::Closed)));
}

#[test]
fn a_dropped_keyspace_is_readable_only_through_older_snapshots() {
    let (_dir, db) = open();
    let old = db.keyspace("moons").unwrap();
    old.put("io", "").unwrap();
    let (snapshot, mut batch) = (db.snapshot(), db.batch());
    batch.put(&db, "key", "").unwrap();
    batch.put(&old, "europa", "").unwrap();
    db.drop_keyspace(&old).unwrap();
    assert_eq!(db.keyspace_names(), ["default"]);
    assert_eq!(keys(db.keyspace("moons").unwrap().iter()), "");
    let scan = old.iter().next().unwrap().map(drop);
    for result in [batch.commit().map(drop), old.get("io").map(drop), old.delete_range(..), scan] {
        assert!(matches!(result, Err(Error::KeyspaceDropped { name }) if name == "moons"));
    }
    assert_eq!(keys(db.iter()), "");
    assert_eq!(keys(snapshot.iter(&old)), "io");
}

#[test]
fn stores_share_a_memory_budget() {
    let (dir, budget) = (tempfile::tempdir().unwrap(), MemoryBudget::new(32 << 20));
    let options = Db::options().memory_budget(budget.clone());
    let stores = ["a", "b"].map(|name| options.open(dir.path().join(name)).unwrap());
    stores.iter().for_each(|db| db.put("key", [0; 100_000]).unwrap());
    assert!(budget.usage().memtables >= 200_000);
}

#[test]
fn many_async_writes_complete_from_one_thread() {
    fn sendable<T: Send>(future: T) -> T {
        future
    }
    let (dir, db) = open();
    // More than the queue holds, so that some futures wait for room.
    let mut writes: Vec<_> =
        (0..3000).map(|key| Box::pin(sendable(db.put_async(key.to_string(), "")))).collect();
    while !writes.is_empty() {
        writes.retain_mut(|write| block_on(poll_once(write)).transpose().unwrap().is_none());
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(writes);
    block_on(sendable(db.transaction().commit_async())).unwrap();
    block_on(db.delete_async("0")).unwrap();
    // Dropping the last handle stops the thread and unlocks the directory.
    drop(db);
    assert_eq!(Db::open(&dir).unwrap().iter().count(), 2999);
}

#[test]
fn writes_at_level_memory_become_durable_by_themselves() {
    let dir = tempfile::tempdir().unwrap();
    let options = Db::options().durability(Durability::Memory);
    let db = options.sync_interval(Duration::from_millis(5)).open(&dir).unwrap();
    let mut feed = db.changes(Position::START).unwrap();
    for _ in 0..3 {
        db.put("key", "value").unwrap();
        // The feed returns only durable commits.
        assert!(feed.next_timeout(Duration::from_secs(60)).unwrap().is_some());
    }
}

/// Stands in for a server, whose commands the library cannot execute.
struct Server;

impl engine::StateMachine for Server {
    fn apply(&mut self, _: &engine::Entry<'_>, _: &mut engine::Changes<'_>) -> engine::Result<()> {
        Ok(())
    }

    fn state(&self) -> Vec<u8> {
        b"state".to_vec()
    }
}

#[test]
fn the_directory_of_a_server_is_refused() {
    for is_flushed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
        let server =
            engine::Db::open_with(disk, dir.path(), Default::default(), Box::new(Server)).unwrap();
        let command = engine::EntryHeader::of_kind(engine::EntryKind::COMMAND).encode();
        server.append(&[&command], Durability::Disk).unwrap();
        if is_flushed {
            server.flush().unwrap();
        }
        server.close().unwrap();
        assert!(matches!(Db::open(&dir), Err(Error::Incompatible(_))));
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &to.join(entry.file_name())),
            false => drop(std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

/// The directory has a manifest of format version 2.
#[test]
fn a_directory_of_an_earlier_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let earlier = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata/earlier-build");
    copy_dir(&earlier, dir.path());
    let error = Db::open(&dir).unwrap_err().to_string();
    assert!(error.contains("has format version"), "{error}");
}
