//! Checks that unreadable sectors never cause wrong results, and count as corruption only if the
//! failure persists. Every sector of a small engine fails in turn, once or permanently, before or
//! after the engine is opened.

use strandline_disk::simulated::Fault;
use strandline_wal::{Error as Corruption, Lsn};

use super::corruption::filled;
use super::*;
use crate::Error;

const SECTOR: u64 = 512;

/// Lists every sector of every file.
fn sectors(disk: &SimulatedDisk) -> Vec<(std::path::PathBuf, u64)> {
    let sectors = |len: u64| (0..len).step_by(usize::try_from(SECTOR).unwrap());
    let files = disk.files().into_iter();
    files.flat_map(|file| sectors(file.len).map(move |at| (file.path.clone(), at))).collect()
}

fn is_table(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "table")
}

/// Asserts that `error` reports this sector as unreadable.
fn check_named(error: &Error, path: &Path, sector: u64) {
    let Error::Wal(error @ Corruption::Io { path: named, offset, .. }) = error else {
        panic!("{error} is of another kind")
    };
    assert!(error.is_unreadable(), "{error}");
    assert_eq!((named.as_path(), *offset), (path, sector), "{error}");
}

/// Reads everything and compares it with the model, unless a read fails.
fn read_all(engine: &Engine, model: &Model) -> Result<()> {
    let mut read = Vec::new();
    for pair in engine.view().range(KeyspaceId::DEFAULT, Range::all()) {
        let (key, value) = pair?;
        read.push((key, value.to_vec()));
    }
    let pairs = model.pairs(KeyspaceId::DEFAULT).unwrap().clone();
    let expected: Vec<_> = pairs.into_iter().collect();
    assert_eq!(read, expected, "a wrong answer");
    Ok(())
}

fn scrub_round(engine: &Engine) {
    engine.scrub(1 << 30);
}

#[test]
fn a_sector_that_is_bad_before_opening_is_named_or_opens_without_tables() {
    let (disk, model) = filled(31);
    disk.kill();
    let mut without_tables = 0;
    for (path, sector) in sectors(&disk) {
        let fork = disk.fork(sector);
        fork.make_unreadable(&path, sector);
        // A standalone engine fails to open, or finds the sector later.
        let met = match open(&fork) {
            Ok(engine) => read_all(&engine, &model).and_then(|()| {
                scrub_round(&engine);
                engine.corruption().map_or(Ok(()), |corruption| Err(corruption.into()))
            }),
            Err(error) => Err(error),
        };
        check_named(&met.expect_err("the sector is detected"), &path, sector);
        // A replica's engine opens anyway.
        fork.kill();
        let dir = Path::new(DIR);
        let options = tiny();
        let engine = Engine::open_allowing_corruption(fork.clone(), dir, options, Lsn(61)).unwrap();
        if engine.is_without_tables() {
            without_tables += 1;
            assert!(read_all(&engine, &model).is_err());
        } else {
            scrub_round(&engine);
        }
        check_named(&Error::Wal(engine.corruption().unwrap()), &path, sector);
    }
    assert!(without_tables > 3, "{without_tables}");
}

#[test]
fn a_sector_that_becomes_bad_while_it_is_open_is_found() {
    let (disk, model) = filled(32);
    let mut by_reading = 0;
    let mut by_compacting = 0;
    for (path, sector) in sectors(&disk).into_iter().filter(|(path, _)| is_table(path)) {
        // The sector is found first by a reader, by a compaction or by the scrubber.
        for first in 0..3 {
            let fork = disk.fork(sector);
            let engine = open(&fork).unwrap();
            if !fork.files().iter().any(|file| file.path == path) {
                continue;
            }
            fork.make_unreadable(&path, sector);
            match first {
                0 => {
                    if let Err(error) = read_all(&engine, &model) {
                        check_named(&error, &path, sector);
                        assert!(engine.corruption().is_some());
                        by_reading += 1;
                    }
                }
                1 => {
                    for index in 61..=120 {
                        let entry = Logged::Batch(random_batch(&mut Random::new(index), 1, 5));
                        apply(&engine, Index(index), &entry);
                        if index % 10 == 0 {
                            engine.seal(machine_state(engine.applied()));
                        }
                        while !matches!(engine.work(Index(index)), Ok(crate::Worked::Idle)) {}
                    }
                    let has_ended = engine.stats().compaction_error.is_some();
                    by_compacting += usize::from(has_ended);
                    assert!(!has_ended || engine.corruption().is_some());
                    if !engine.state().version.tables().any(|table| table.path() == path) {
                        continue;
                    }
                }
                _ => {}
            }
            scrub_round(&engine);
            check_named(&Error::Wal(engine.corruption().unwrap()), &path, sector);
            assert!(!engine.verify().is_clean());
        }
    }
    assert!(by_reading > 3 && by_compacting > 0, "{by_reading}, {by_compacting}");
}

#[test]
fn a_transient_read_error_is_not_corruption() {
    let (disk, model) = filled(33);
    for (path, sector) in sectors(&disk) {
        for opened_before in [true, false] {
            let fork = disk.fork(sector);
            let fail = || fork.fail_reads(&path, sector, 1);
            if !opened_before {
                fail();
            }
            let engine = open(&fork).unwrap();
            if opened_before && fork.exists(&path).unwrap() {
                fail();
            }
            read_all(&engine, &model).unwrap();
            scrub_round(&engine);
            assert!(engine.corruption().is_none());
        }
    }
}

/// A single failed operation during opening must not be mistaken for corruption, even if it opens a
/// file for writing. Found by the cluster simulator (profile `state`, seed 31028442).
#[test]
fn a_transient_error_never_opens_the_store_without_tables() {
    let (disk, model) = filled(36);
    disk.kill();
    let open = |disk: &Arc<SimulatedDisk>| {
        Engine::open_allowing_corruption(disk.clone(), Path::new(DIR), tiny(), Lsn(61))
    };
    // The first opening starts a new manifest, and the second reuses it.
    for _ in 0..2 {
        let whole = disk.fork(0);
        open(&whole).unwrap();
        let mut refused = 0;
        let mut opened = 0;
        for at in disk.operations() + 1..=whole.operations() {
            let fork = disk.fork(at);
            fork.fail_at(at, Fault::Eio);
            match open(&fork) {
                Ok(engine) => {
                    assert!(
                        engine.corruption().is_none(),
                        "{at}: {}",
                        engine.corruption().unwrap()
                    );
                    read_all(&engine, &model).unwrap();
                    opened += 1;
                }
                Err(_) => refused += 1,
            }
        }
        assert!(refused > 0 && opened > 0, "{refused}, {opened}");
        open(&disk).unwrap();
        disk.kill();
    }
}

/// Any one operation fails once. Reads are retried, and a failed write says nothing about stored
/// data.
#[test]
fn a_failed_write_is_not_reported_as_corruption() {
    let run = |disk: &Arc<SimulatedDisk>| -> Result<()> {
        let engine = open(disk)?;
        for index in 61..=100 {
            let entry = Logged::Batch(random_batch(&mut Random::new(index), 1, 5));
            apply(&engine, Index(index), &entry);
            if index % 10 == 0 {
                engine.seal(machine_state(engine.applied()));
            }
            let worked = engine.work(Index(index));
            assert!(engine.corruption().is_none() && engine.stats().compaction_error.is_none());
            worked?;
        }
        Ok(())
    };
    let (disk, _) = filled(34);
    let whole = disk.fork(0);
    run(&whole).unwrap();
    for fault in [Fault::Eio, Fault::Enospc] {
        for at in 1..=whole.operations() - disk.operations() {
            let fork = disk.fork(at);
            fork.fail_at(disk.operations() + at, fault);
            let _ = run(&fork);
        }
    }
}

/// The scrubber must read the file, because the cache may still have the old bytes.
#[test]
fn a_byte_that_flips_while_the_table_is_open_is_found() {
    let (disk, model) = filled(35);
    for file in disk.files().into_iter().filter(|file| is_table(&file.path)) {
        for offset in (0..file.len).step_by(sweep_stride(7, 43)) {
            let fork = disk.fork(offset);
            let engine = open(&fork).unwrap();
            fork.flip_bit(&file.path, 8 * offset);
            let _ = read_all(&engine, &model);
            scrub_round(&engine);
            let corruption = engine.corruption().expect("it was found").to_string();
            assert!(corruption.contains(&file.path.display().to_string()), "{corruption}");
        }
        let fork = disk.fork(1);
        let engine = open(&fork).unwrap();
        fork.remove(&file.path).unwrap();
        scrub_round(&engine);
        assert!(engine.corruption().unwrap().to_string().contains("no such file"));
    }
}
