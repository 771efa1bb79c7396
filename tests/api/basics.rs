//! Tests of opening a local store: locking, read-only stores, `fork`, options and foreign
//! directories.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_lite::future::block_on;
use strandline::{Db, Durability, Error, MemoryBudget, Position, Snapshot};
use strandline_disk::RealDisk;
use strandline_engine as engine;

use crate::{contents, copy_dir, keys, open};

#[test]
fn a_directory_has_one_writer_and_any_number_of_readers() {
    let (dir, db) = open();
    let _readers = [(); 2].map(|()| Db::options().read_only(true).open(&dir).unwrap());
    assert!(matches!(Db::open(&dir), Err(Error::Locked(_))));
    db.close().unwrap();
    Db::open(&dir).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_reader_sees_whole_commits_while_the_writer_flushes_and_compacts() {
    const KEYS: u8 = 20;
    let dir = tempfile::tempdir().unwrap();
    let db = Db::options().memtable_size(256 << 10).open(&dir).unwrap();

    // Each commit sets all keys to its own number, so a snapshot with only some of a commit is
    // noticed.
    let write = |round: u64| {
        let mut batch = db.batch();
        let value = round.to_le_bytes().repeat(200);
        for key in 0..KEYS {
            batch.put(&db, [key], &value).unwrap();
        }
        batch.set_durability(if round % 50 < 25 { Durability::Disk } else { Durability::Memory });
        assert_eq!(batch.commit().unwrap(), db.position_of(round));
    };
    let check = |snapshot: &Snapshot, reader: &Db| {
        let value = reader.index_of(snapshot.position()).unwrap().to_le_bytes().repeat(200);
        let equal = snapshot.iter(reader).filter(|pair| pair.as_ref().unwrap().1 == value);
        assert_eq!(equal.count(), usize::from(KEYS));
    };

    write(1);
    db.compact_range(..).unwrap();
    let reader = Db::options().read_only(true).open(&dir).unwrap();
    let (first, acknowledged) = (reader.snapshot(), AtomicU64::new(1));

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 2..=400 {
                write(round);
                acknowledged.store(round, Ordering::SeqCst);
            }
        });
        while !writer.is_finished() {
            let before = db.position_of(acknowledged.load(Ordering::SeqCst));
            match reader.catch_up() {
                Err(Error::Unavailable(_)) => continue,
                position => assert!(position.unwrap() >= before),
            }
            check(&reader.snapshot(), &reader);
        }
    });

    // The writer has removed the tables of the first snapshot, and reused the names of new ones.
    assert_eq!(reader.catch_up().unwrap(), db.position_of(400));
    write(401);
    db.compact_range(..).unwrap();
    check(&first, &reader);

    let copy = tempfile::tempdir().unwrap();
    assert_eq!(reader.checkpoint(&copy).unwrap(), db.position_of(400));
    let copy = Db::open(&copy).unwrap();
    check(&copy.snapshot(), &copy);
}

#[test]
fn a_read_only_store_replays_its_log_and_changes_no_file() {
    let (dir, db) = open();
    db.put("flushed", "").unwrap();
    db.compact_range(..).unwrap();
    db.put("logged", "").unwrap();
    db.close().unwrap();
    let before = contents(dir.path());

    let read_only = Db::options().read_only(true);
    let db = read_only.open(&dir).unwrap();
    assert_eq!(keys(db.iter()), "flushed logged");
    let refused = [
        db.put("key", ""),
        block_on(db.delete_async("key")),
        db.transact(|tx| tx.put(&db, "key", "")),
        db.keyspace("new").map(drop),
        db.compact_range(..),
        db.compare_and_swap("absent", Some(b""), None).map(drop),
    ];
    assert!(refused.iter().all(|result| matches!(result, Err(Error::ReadOnly))), "{refused:?}");
    db.close().unwrap();

    assert!(matches!(read_only.open(dir.path().join("absent")), Err(Error::NotFound { .. })));
    assert!(contents(dir.path()) == before && !dir.path().join("absent").exists());
}

#[test]
#[allow(unsafe_code)]
#[cfg(unix)] // Windows has no fork.
fn a_forked_child_gets_an_error_and_leaves_the_store_alone() {
    let (dir, db) = open();
    db.put("before", "").unwrap();

    // This ingestion is large enough to write a table at once. The child must not remove that file.
    let other_dir = tempfile::tempdir().unwrap();
    let other = Db::options().memtable_size(64 << 10).open(&other_dir).unwrap();
    let mut ingestion = other.ingest();
    ingestion.put(&other, "ingested", vec![7; 64 << 10]).unwrap();

    // SAFETY: the child only reads atomics and frees memory before it exits.
    let child = unsafe { libc::fork() };
    if child == 0 {
        let is_refused = matches!(db.get("before"), Err(Error::Forked))
            && matches!(db.put("child", ""), Err(Error::Forked))
            && matches!(ingestion.commit(), Err(Error::Forked))
            && matches!(db.close(), Err(Error::Forked));
        // SAFETY: exiting at once skips the destructors of the parent's other tests.
        unsafe { libc::_exit((!is_refused).into()) };
    }
    let mut status = -1;
    // SAFETY: `status` is a valid place for the result.
    assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
    assert_eq!(status, 0);

    ingestion.commit().unwrap();
    assert_eq!(keys(other.iter()), "ingested");

    db.put("later", "").unwrap();
    db.close().unwrap();
    assert_eq!(keys(Db::open(&dir).unwrap().iter()), "before later");
}

#[test]
fn stores_share_a_memory_budget() {
    let (dir, budget) = (tempfile::tempdir().unwrap(), MemoryBudget::new(32 << 20));
    let options = Db::options().memory_budget(budget.clone());
    let stores = ["a", "b"].map(|name| options.open(dir.path().join(name)).unwrap());
    for db in &stores {
        db.put("key", [0; 100_000]).unwrap();
    }
    assert!(budget.usage().memtables >= 200_000);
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
            engine::Engine::open_with(disk, dir.path(), Default::default(), Box::new(Server))
                .unwrap();
        let command = engine::EntryHeader::of_kind(engine::EntryKind::COMMAND).encode();
        server.append(&[&command], Durability::Disk).unwrap();
        if is_flushed {
            server.flush().unwrap();
        }
        server.close().unwrap();
        assert!(matches!(Db::open(&dir), Err(Error::Incompatible(_))));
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

#[test]
fn a_temporary_store_can_be_compacted_and_copied_to_a_real_disk() {
    let (db, dir) = (Db::temporary().unwrap(), tempfile::tempdir().unwrap());
    block_on(db.put_async("key", [1; 5000])).unwrap();
    db.compact_range(..).unwrap();
    assert_eq!(keys(Db::temporary().unwrap().iter()), "");

    db.checkpoint(&dir).unwrap();
    assert_eq!(keys(Db::options().create(false).open(&dir).unwrap().iter()), "key");
}

#[test]
fn keys_and_sizes_are_listed_without_reading_large_values() {
    let (dir, db) = open();
    let value: Vec<u8> = (0..50_000_u32).flat_map(u32::to_le_bytes).collect();
    for key in &["a", "b", "c"] {
        db.put(key, &value).unwrap();
    }
    db.compact_range(..).unwrap();
    db.delete_range("b".."c").unwrap();
    db.close().unwrap();

    // The largest file holds the values, and is now corrupt in the middle of the first.
    let state = contents(&engine::state_dir(dir.path()));
    let (path, mut bytes) = state.into_iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    bytes[1000] ^= 1;
    std::fs::write(path, bytes).unwrap();

    let db = Db::options().scrub_rate(0).open(&dir).unwrap();
    let sizes: Vec<_> = db.iter().sizes().rev().map(Result::unwrap).collect();
    assert_eq!(sizes, [(b"c".into(), 200_000), (b"a".into(), 200_000)]);
    assert!(db.contains_key("a").unwrap() && !db.contains_key("b").unwrap());
    assert!(matches!(db.get("a"), Err(Error::Corruption(_))));
}
