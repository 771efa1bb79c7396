//! Tests corruption of the WAL and of the journal of unsynced writes. It must be reported, also by
//! a read-only store (a *reader*), unless it hits only data that is no longer needed.

use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline::testing::TestDisk;
use strandline::{Db, Durability, Error, Position};
use strandline_disk::simulated::Random;
use strandline_disk::{Disk, SimulatedDisk};
use strandline_engine::{self as engine, Commit, Engine, EngineOptions, KeyspaceId};

const BLOCK_LEN: usize = 4096;

pub(crate) fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Random::new(len as u64).fill(&mut bytes);
    bytes
}

/// Returns the offset of the WAL group that begins with a write of `key`. A group starts at a block
/// boundary, with the magic `SLGR`.
fn group_of(segment: &[u8], key: &str) -> Option<u64> {
    let has_key = |block: &[u8]| block[..200].windows(key.len()).any(|word| word == key.as_bytes());
    let mut blocks = segment.as_chunks::<BLOCK_LEN>().0.iter();
    let number = blocks.position(|block| block.starts_with(b"SLGR") && has_key(block))?;
    Some((number * BLOCK_LEN) as u64)
}

/// Zeroes the header of the group of `key` in a real directory.
fn erase_header(dir: &Path, key: &str) {
    // The writer may rename or remove a spare segment meanwhile.
    let mut entries = std::fs::read_dir(engine::log_dir(dir)).unwrap();
    let found = entries.find_map(|entry| {
        let path = entry.unwrap().path();
        let offset = group_of(&std::fs::read(&path).ok()?, key)?;
        Some((path, offset))
    });

    let (path, offset) = found.unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    (&file).seek(SeekFrom::Start(offset)).unwrap();
    (&file).write_all(&[0; 512]).unwrap();
    file.sync_all().unwrap();
}

/// Returns the first file of a simulated disk whose path contains `part`.
fn file_with(disk: &SimulatedDisk, part: &str) -> PathBuf {
    let paths = disk.files().into_iter().map(|file| file.path);
    paths.filter(|path| path.to_string_lossy().contains(part)).min().unwrap()
}

/// Checks that `holds` is true, and that it is false with the canary (deliberate bug) `name`. A
/// canary is on for the whole process, so no other test may reach its code or switch on another one
/// meanwhile.
fn assert_with_canary(name: &str, holds: impl Fn() -> bool) {
    static SWITCH: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _switch = SWITCH.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    assert!(holds(), "the rule of {name} is broken");

    #[cfg(debug_assertions)]
    {
        strandline_disk::canary::switch_on(name);
        let is_caught = !holds();
        strandline_disk::canary::switch_off();
        assert!(is_caught, "{name} is not caught");
    }
}

#[test]
fn a_reader_reports_a_lost_header_whatever_the_size_of_its_group() {
    for len in [100, 1100 << 10] {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(&dir).unwrap();
        // This makes the segment large enough for everything that follows.
        db.put("large", noise(5 << 20)).unwrap();
        let reader = Db::options().read_only(true).open(&dir).unwrap();

        db.put("damaged", noise(len)).unwrap();
        db.put("later", "").unwrap();
        erase_header(dir.path(), "damaged");

        // Background work may already have moved the entry to a table.
        let opened = Db::options().read_only(true).open(&dir).map(|new| new.position());
        for reached in [reader.catch_up(), reader.catch_up(), opened] {
            match reached {
                Ok(position) => assert_eq!(position, db.position(), "{len} bytes"),
                Err(error) => assert!(matches!(error, Error::Corruption(_)), "{error}"),
            }
        }

        // The reader continues once the tables hold the entry.
        db.compact_range(..).unwrap();
        assert_eq!(reader.catch_up().unwrap(), db.position());
        let copy = tempfile::tempdir().unwrap();
        reader.checkpoint(&copy).unwrap();
        assert_eq!(crate::keys(Db::open(&copy).unwrap().iter()), "damaged large later");
    }
}

#[test]
fn a_store_opens_if_only_flushed_entries_are_damaged() {
    for key in ["flushed-1", "flushed-2", "needed-1"] {
        let disk = SimulatedDisk::new(1);
        let open = |is_reader| {
            TestDisk::new(Arc::clone(&disk)).open_with("/db", &Db::options().read_only(is_reader))
        };
        let db = open(false).unwrap();
        db.put("flushed-1", "").and_then(|()| db.put("flushed-2", "")).unwrap();
        db.compact_range(..).unwrap();
        let flushed = db.position();
        db.put("needed-1", "").and_then(|()| db.put("needed-2", "")).unwrap();
        disk.power_cut();
        drop(db);

        let path = file_with(&disk, ".segment");
        let offset = group_of(&disk.visible_content(&path).unwrap(), key).unwrap();
        disk.corrupt(&path, offset, &[0; 512]);
        for is_reader in [true, false, true, false] {
            if key.starts_with("needed") {
                assert!(matches!(open(is_reader), Err(Error::Corruption(_))));
                continue;
            }
            let db = open(is_reader).unwrap();
            assert_eq!(db.catch_up().unwrap(), db.position());
            assert_eq!(crate::keys(db.iter()), "flushed-1 flushed-2 needed-1 needed-2");
            assert!(db.changes(flushed).unwrap().try_next().unwrap().is_some());

            let from_start = db.changes(Position::default()).and_then(|mut feed| {
                while feed.try_next()?.is_some() {}
                Ok(())
            });
            assert!(matches!(from_start, Err(Error::Corruption(_) | Error::ChangesTrimmed { .. })));
        }
    }
}

#[test]
fn a_replica_opens_without_an_old_segment_unless_that_held_its_flushed_entry() {
    // The first segment is lost. With `flushed_later` = 0 it held the last flushed entry, and with
    // 1 only an older one.
    let opens = |commit, flushed_later| {
        let disk = SimulatedDisk::new(1);
        let options =
            EngineOptions { background: false, retained_entries: 9, ..Default::default() };
        let engine = Engine::open_on_disk(disk.mount(), "/db".as_ref(), options.clone()).unwrap();
        engine.put(KeyspaceId::DEFAULT, b"old", b"").unwrap();
        engine.log().seal().unwrap();
        for key in 0..flushed_later {
            engine.put(KeyspaceId::DEFAULT, &[key], b"").unwrap();
        }
        engine.flush().unwrap();
        engine.put(KeyspaceId::DEFAULT, b"new", b"").unwrap();
        disk.power_cut();
        drop(engine);

        disk.lose(&file_with(&disk, ".segment"));
        let options = EngineOptions { commit, ..options };
        Engine::open_on_disk(disk.mount(), "/db".as_ref(), options).is_ok()
    };

    // These modes are those of a local store, a replica, and a witness, which has only its log.
    assert!(opens(Commit::WhenDurable, 0));
    assert!(opens(Commit::External, 1));
    assert!(!opens(Commit::WithoutState, 1));
    assert_with_canary("engine/replica-drops-flushed-entry", || !opens(Commit::External, 0));
}

#[test]
fn a_bad_sector_in_the_journal_matters_only_if_it_may_hide_an_unsynced_write() {
    // Returns the number of recovered keys if a page of the journal is unreadable, or `None` if
    // opening fails. Each write takes about one page. The first five are also synced to the WAL.
    let count_without = |page: usize, is_reader| {
        let disk = SimulatedDisk::new(1);
        let options = Db::options().durability(Durability::Memory);
        let open = |options| TestDisk::new(Arc::clone(&disk)).open_with("/db", &options);
        let db = open(options.clone()).unwrap();
        for key in 0..10 {
            db.put([key], [key; BLOCK_LEN]).unwrap();
            if key == 4 {
                db.sync().unwrap();
            }
        }
        let path = file_with(&disk, "unsynced-");
        disk.open(&path, strandline_disk::OpenMode::Write).unwrap().sync().unwrap();
        disk.kill();
        drop(db);

        disk.make_unreadable(&path, (page * BLOCK_LEN) as u64);
        open(options.read_only(is_reader)).map(|db| db.iter().count()).ok()
    };

    for is_reader in [false, true] {
        assert_eq!([0, 3].map(|page| count_without(page, is_reader)), [Some(10); 2]);
        assert_with_canary("library/unreadable-journal-ignored", || {
            [7, 10].map(|page| count_without(page, is_reader)) == [None; 2]
        });
    }
}
