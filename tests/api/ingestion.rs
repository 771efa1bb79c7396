//! Ingestion in a local store: what it writes, and how it meets faults and backups.
//!
//! A large ingestion normally writes tables directly. With replicas or an archiver it is *staged*:
//! its batches are logged into a temporary keyspace, and a last entry turns them into tables.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use strandline::backup::{self, Point, Progress, Target};
use strandline::testing::TestDisk;
use strandline::{Db, Error, Keyspace, Result};
use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::{Fault, Random};
use strandline_engine as engine;
use strandline_engine::{EntryHeader, EntryKind, Ingest, IngestSource, KeyspaceId, Read};

use crate::keys;

fn open(disk: &Arc<SimulatedDisk>, memtable_size: usize) -> Result<Db> {
    let options = Db::options().memtable_size(memtable_size);
    TestDisk::new(Arc::clone(disk)).open_with("/store", &options)
}

fn open_engine(disk: &Arc<SimulatedDisk>) -> engine::Engine {
    let options = engine::EngineOptions { background: false, ..Default::default() };
    engine::Engine::open_on_disk(disk.mount(), "/store".as_ref(), options).unwrap()
}

/// Leaves a store whose writer has died after logging the commit of a staged ingestion, but before
/// applying it. There are `count` batches, which each put a value of `len` bytes. `commit` gets the
/// ingestion's entry and the next log index, and returns the entries to append.
fn leave_unapplied(
    disk: &Arc<SimulatedDisk>,
    (count, len): (u8, usize),
    commit: impl FnOnce(Vec<u8>, engine::Index) -> Vec<Vec<u8>>,
) {
    let db = open_engine(disk);
    let staging = db.create_keyspace("staging").unwrap();
    for number in 0..count {
        let mut batch = engine::Batch::new();
        batch.put(KeyspaceId::DEFAULT, &[number], &vec![7; len]).unwrap();
        let rows = engine::stage_batch(staging, number.into(), &batch).unwrap();
        db.write(&rows, engine::Durability::Disk).unwrap();
    }
    db.close().unwrap();

    let options = engine::EngineOptions { background: false, ..Default::default() };
    let (wal, _) = engine::Engine::open_log(disk.mount(), "/store".as_ref(), &options).unwrap();
    let entry = Ingest { ranges: &[], source: IngestSource::Staged(staging) }.encode().unwrap();
    for entry in commit(entry, engine::Index(db.applied().0 + 1)) {
        wal.append(&entry).unwrap();
    }
    wal.sync().and_then(|_| wal.close()).unwrap();
}

/// Returns the numbers of the tables on the disk. Each table that is written takes the next one.
fn tables(disk: &SimulatedDisk) -> Vec<u64> {
    let number = |name: &str| name.strip_suffix(".table")?.parse().ok();
    disk.files().iter().filter_map(|file| number(file.path.file_name()?.to_str()?)).collect()
}

#[test]
fn sorted_data_is_written_once_however_its_keyspaces_are_interleaved() {
    let disk = SimulatedDisk::new(1);
    let db = open(&disk, 256 << 10).unwrap();
    let plain = db.keyspace("plain").unwrap();
    let expiring: Keyspace = db.expiring_keyspace("expiring").unwrap();

    let mut ingestion = db.ingest();
    for key in (1000..4000).map(|number: u32| number.to_string()) {
        ingestion.put_with_ttl(&expiring, &key, [1; 100], Duration::from_secs(60)).unwrap();
        ingestion.put(&plain, key, [2; 100]).unwrap();
    }
    let before = db.position();
    assert_eq!(ingestion.commit().unwrap().0, before.0 + 1);
    db.compact_range(..).unwrap();

    // The tables are numbered without a gap, so none was rewritten and removed.
    let tables = tables(&disk);
    assert!(tables.len() > 10 && tables.iter().max() == Some(&(tables.len() as u64)), "{tables:?}");
    assert_eq!([plain.iter().count(), expiring.iter().count()], [3000; 2]);
}

#[test]
fn a_run_that_several_threads_write_has_every_pair_once() {
    const COUNT: u32 = 1100;
    let db = Db::temporary().unwrap();
    let keyspaces = ["first", "second", "third"].map(|name| db.keyspace(name).unwrap());
    let value_of = |number: u32| number.to_le_bytes().repeat(700);

    let mut ingestion = db.ingest();
    for number in 0..COUNT {
        for keyspace in &keyspaces {
            ingestion.put(keyspace, format!("{number:04}"), value_of(number)).unwrap();
        }
    }
    ingestion.commit().unwrap();

    for keyspace in keyspaces {
        let values = keyspace.iter().map(|pair| pair.unwrap().1.to_vec());
        assert!(values.eq((0..COUNT).map(value_of)), "{keyspace:?}");
    }
}

#[test]
fn the_last_operation_on_a_key_wins_in_any_order() {
    let db = open(&SimulatedDisk::new(1), 12 << 10).unwrap();
    let mut random = Random::new(1);
    let mut model = BTreeMap::new();

    // The small memtable produces more sorted runs than one merge takes, so sorting needs several.
    let mut ingestion = db.ingest();
    for step in 0..8000_u32 {
        let key = random.below(5000).to_string().into_bytes();
        if random.below(4) == 0 {
            ingestion.delete(&db, &key).unwrap();
            model.remove(&key);
        } else {
            ingestion.put(&db, &key, step.to_le_bytes()).unwrap();
            model.insert(key, step.to_le_bytes().to_vec());
        }
    }
    ingestion.commit().unwrap();
    assert!(db.iter().map(Result::unwrap).map(|(key, value)| (key, value.to_vec())).eq(model));
}

#[test]
fn an_ingestion_is_atomic_and_durable_with_any_fault_at_any_operation() {
    let ingest = |db: &Db| {
        let mut ingestion = db.ingest();
        ingestion.delete_range(db, ..)?;
        for key in &["b", "a", "b"] {
            ingestion.put(db, key, [7; 2100])?;
        }
        ingestion.commit()
    };
    let prepared = SimulatedDisk::new(1);
    open(&prepared, 8 << 10).and_then(|db| db.put("old", "").and_then(|()| db.close())).unwrap();

    for fault in Fault::ALL {
        for after in 1.. {
            let disk = prepared.fork(after);
            let db = open(&disk, 8 << 10).unwrap();
            let at = disk.operations() + after;
            disk.fail_at(at, fault);
            let outcome = ingest(&db);
            let is_reached = disk.operations() >= at;

            disk.clear_faults();
            disk.power_cut();
            drop(db);
            disk.restart();

            let found = keys(open(&disk, 8 << 10).unwrap().iter());
            let is_right = match &outcome {
                Ok(_) => found == "a b",
                Err(strandline::Error::DiskFull(_)) => found == "old",
                Err(_) => found == "a b" || found == "old",
            };
            assert!(is_right, "{fault:?} after {after} operations: {outcome:?} leaves {found:?}");
            if !is_reached {
                break;
            }
        }
    }
}

#[test]
fn a_backup_has_an_ingestion_or_reports_the_gap() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path().join("store")).unwrap();
    let target = Target::open(dir.path().join("backups").to_str().unwrap()).unwrap();
    let ingest = |key: &str| {
        let mut ingestion = db.ingest();
        ingestion.put(&db, key, vec![7; 5 << 20]).and_then(|()| ingestion.commit()).unwrap()
    };
    let restored = |position: strandline::Position| {
        let path = dir.path().join(position.to_string());
        backup::restore(&target, &path, &Point::Index(position.0)).unwrap();
        keys(Db::open(path).unwrap().iter())
    };

    let mut archiver = db.archiver(&target).unwrap();
    db.put("base", "").unwrap();
    archiver.backup(&Progress::default()).unwrap();
    let position = ingest("logged");
    archiver.archive_log().unwrap();
    assert_eq!(restored(position), "base logged");

    // The monitor looks at a store only for the start of its log, which is never trimmed here.
    let untrimmed = open_engine(&SimulatedDisk::new(1));
    let gap = |archiver: &backup::Archiver| archiver.gap_monitor().gap(&untrimmed);

    // An ingestion that begins without an archiver bypasses the log.
    drop(archiver);
    let mut ingestion = db.ingest();
    ingestion.put(&db, "unlogged", vec![7; 1 << 20]).unwrap();
    let mut archiver = db.archiver(&target).unwrap();
    archiver.resume().unwrap();
    let position = ingestion.commit().unwrap();
    assert!(matches!(archiver.archive_log(), Err(backup::Error::Gap(_))));
    assert_eq!(gap(&archiver), Some(engine::Index(db.index_of(position).unwrap() - 1)));

    archiver.backup(&Progress::default()).unwrap();
    assert_eq!(gap(&archiver), None);
    assert_eq!(restored(position), "base logged unlogged");
}

#[test]
fn a_reader_applies_only_a_small_staged_ingestion_itself() {
    // A read-only store builds the tables in memory, but only up to 16 MiB. `Err(true)` stands for
    // `Unavailable`.
    for (count, expected) in [(1, Ok(1)), (17, Err(true))] {
        let disk = SimulatedDisk::new(1);
        leave_unapplied(&disk, (count, 1 << 20), |entry, _| vec![entry]);
        let reader = TestDisk::new(disk).open_with("/store", &Db::options().read_only(true));
        let found = reader.map(|reader| reader.iter().count());
        assert_eq!(found.map_err(|error| matches!(error, Error::Unavailable(_))), expected);
    }
}

#[test]
fn a_fragmented_entry_that_ingests_deletes_its_fragments() {
    let disk = SimulatedDisk::new(1);
    leave_unapplied(&disk, (1, 1), |entry, first| {
        let command = &entry[engine::ENTRY_HEADER_LEN..];
        let len = command.len() as u32;
        let join = engine::Join { may_grow: true, kind: EntryKind::KEYSPACE, first, count: 1, len };
        vec![engine::fragment_entry(command, true), join.encode(EntryHeader::of_kind(join.kind))]
    });

    let view = open_engine(&disk).view();
    let count = |keyspace| view.range(keyspace, engine::Range::all()).count();
    assert_eq!([KeyspaceId::DEFAULT, KeyspaceId::FRAGMENTS].map(count), [1, 0]);
}

#[test]
fn keyspaces_of_the_former_load_are_refused() {
    let disk = SimulatedDisk::new(1);
    let db = open_engine(&disk);

    // An earlier version marked a bulk-loaded keyspace with `@` in its stored name.
    db.create_keyspace("loaded\0@000000000000001fBytes, Bytes").unwrap();
    db.close().unwrap();

    let db = open(&disk, 8 << 10).unwrap();
    assert!(matches!(db.keyspace("loaded"), Err(Error::Incompatible(_))));
    assert!(matches!(db.raw_keyspace("loaded"), Err(Error::Incompatible(_))));
}

#[test]
fn unsorted_batches_need_room_for_their_tables_twice() {
    for (keys, factor) in [([b"a", b"b"], 1), ([b"b", b"a"], 2), ([b"a", b"a"], 2)] {
        let mut size = engine::IngestionSize::default();
        for key in keys {
            let mut batch = engine::Batch::new();
            batch.put(KeyspaceId(2), key, b"").unwrap();
            batch.put(KeyspaceId(1), key, b"").unwrap();
            size.add(&batch);
        }
        assert_eq!(size.peak(), factor * size.total());
    }
}

#[test]
fn a_log_that_names_ingested_tables_is_recognized() {
    for is_large in [false, true] {
        let disk = SimulatedDisk::new(1);
        let db = open(&disk, 64 << 10).unwrap();
        let mut ingestion = db.ingest();
        let value = vec![7; if is_large { 9000 } else { 1 }];
        ingestion.put(&db.keyspace("data").unwrap(), "key", value).unwrap();
        ingestion.commit().unwrap();

        let log_dir = engine::log_dir("/store".as_ref());
        assert_eq!(engine::may_name_tables(&*disk.mount(), &log_dir), is_large);
    }
}
