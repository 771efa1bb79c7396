//! Checks that corrupt bytes and unreadable sectors never cause a wrong result, and that they are
//! reported. Every byte and every sector of a small tree is damaged in turn, before or after the
//! tree is opened. A read error counts as corruption only if it persists.
//!
//! Several tests damage byte 40 of a table. It is in the first data block, which opening does not
//! read.

use strandline_wal::Lsn;

use super::*;

const SECTOR: usize = 512;

/// Returns the disk of a tree that has flushed 60 entries and was killed, and its state.
fn filled(seed: u64) -> (Arc<SimulatedDisk>, Model) {
    let mut store = Store::new(seed);
    for _ in 0..3 {
        store.write_random(20);
        store.settle();
    }
    store.disk.kill();
    (store.disk, store.model)
}

/// Opens the tree of a standalone store, without reading its data.
fn open(disk: &SimulatedDisk) -> Result<Tree> {
    switch_on_canary();
    Tree::open(disk.mount(), Path::new(DIR), tiny())
}

/// Opens the tree of a replica whose log starts at `log_first`.
///
/// With 1, a corrupt state is rebuilt from the log. With 61, the log lacks the 60 entries of
/// `filled`, so a corrupt state opens *without tables* and fails all reads.
fn open_replica(disk: &SimulatedDisk, log_first: u64) -> Result<Tree> {
    Tree::open_allowing_corruption(disk.mount(), Path::new(DIR), tiny(), Lsn(log_first))
}

/// Reads everything and compares it with the model, unless a read fails.
fn read_all(tree: &Tree, model: &Model) -> Result<()> {
    model.read(&tree.view(), &Range::all())
}

/// Scrubs all tables, and returns the corruption that is known afterwards.
fn scrub(tree: &Tree) -> Option<Error> {
    tree.scrub(1 << 30);
    tree.corruption().map(Error::Wal)
}

/// Applies one more random entry, and seals the memtable after every tenth.
fn write_next(tree: &Tree) {
    let index = tree.applied().0 + 1;
    tree.apply(Index(index), &random_batch(&mut Random::new(index), 1, 5));
    if index.is_multiple_of(10) {
        seal(tree);
    }
}

/// Runs all background work, and returns the number of errors.
fn work_despite_corruption(tree: &Tree) -> usize {
    std::iter::from_fn(|| work_all(tree).err()).take(1000).count()
}

/// Lists every sector of every file.
fn sectors(disk: &SimulatedDisk) -> Vec<(PathBuf, u64)> {
    let files = disk.files().into_iter();
    files
        .flat_map(|file| (0..file.len).step_by(SECTOR).map(move |at| (file.path.clone(), at)))
        .collect()
}

/// Asserts that `error` reports this sector as unreadable.
fn check_named(error: &Error, path: &Path, sector: u64) {
    let Error::Wal(error @ WalError::Io { path: named, offset, .. }) = error else {
        panic!("{error} is of another kind")
    };
    assert!(error.is_unreadable(), "{error}");
    assert_eq!((named.as_path(), *offset), (path, sector), "{error}");
}

#[test]
fn every_flipped_byte_is_noticed_or_harmless() {
    let (disk, model) = filled(21);
    let mut harmless = 0;
    for file in disk.files() {
        for offset in (0..file.len).step_by(sweep_stride(1, 7)) {
            println!("{} at {offset}", file.path.display());
            let fork = disk.fork(offset);
            fork.flip_bit(&file.path, offset * 8 + offset % 8);

            let Ok(tree) = open(&fork) else { continue };
            if read_all(&tree, &model).is_ok() && tree.verify().is_clean() {
                // Only the manifest's final marker can be corrupted unnoticed. It holds no data.
                assert!(file.path.to_string_lossy().contains("MANIFEST"));
                harmless += 1;
            }
        }
    }
    assert!(harmless <= 44, "{harmless} bytes are more than one marker");
}

/// The scrubber must read the file, because the cache may still have the old bytes.
#[test]
fn a_byte_that_flips_while_the_table_is_open_is_found() {
    let (disk, model) = filled(35);
    for path in tables(&disk) {
        let len = disk.visible_content(&path).unwrap().len() as u64;
        for offset in (0..len).step_by(sweep_stride(7, 43)) {
            let fork = disk.fork(offset);
            let tree = open(&fork).unwrap();
            fork.flip_bit(&path, 8 * offset);
            let _ = read_all(&tree, &model);
            let corruption = scrub(&tree).expect("it was found").to_string();
            assert!(corruption.contains(path.to_str().unwrap()), "{corruption}");
        }

        let fork = disk.fork(1);
        let tree = open(&fork).unwrap();
        fork.remove(&path).unwrap();
        assert!(scrub(&tree).unwrap().to_string().contains("no such file"));
    }
}

#[test]
fn a_file_that_is_missing_is_named() {
    let (disk, _) = filled(22);
    for file in disk.files() {
        let fork = disk.fork(1);
        fork.remove(&file.path).unwrap();
        let error = open(&fork).expect_err("a file is missing").to_string();
        assert!(error.contains(file.path.file_name().unwrap().to_str().unwrap()), "{error}");
    }
}

#[test]
fn offline_verification_lists_each_damaged_table_or_else_the_manifest() {
    let mut store = Store::with(Options::default());
    for number in 0..2 {
        store.put(0, number, 5);
        store.flush();
    }
    let verify = || {
        let report = crate::verify_state(&(store.disk.clone() as _), Path::new(DIR)).unwrap();
        (report.manifest, report.tables, report.checked, report.corruption.len())
    };
    assert_eq!(verify(), (true, 2, 2, 0));

    let paths = tables(&store.disk);
    store.disk.flip_bit(&paths[0], 8 * 40);
    store.disk.remove(&paths[1]).unwrap();
    assert_eq!(verify(), (true, 2, 0, 2));

    store.disk.remove(&Path::new(DIR).join("CURRENT")).unwrap();
    assert_eq!(verify(), (false, 0, 0, 1));

    // Even without any table, the manifest shows that the store is not new.
    store.disk.remove(&paths[0]).unwrap();
    assert_eq!(verify(), (false, 0, 0, 1));
}

#[test]
fn corrupt_tables_stop_neither_reads_nor_flushes() {
    let (disk, _) = filled(23);
    let tree = open(&disk).unwrap();
    // The first bytes after the header belong to the first data block.
    for path in tables(&disk) {
        disk.corrupt(&path, 40, &[0xa5; 8]);
    }

    let mut errors = 0;
    while tree.applied() < Index(300) {
        write_next(&tree);
        errors += u32::from(tree.work(tree.applied()).is_err());
    }
    assert!(errors > 0, "corruption is returned");
    assert!(tree.stats().compaction_error.is_some());

    let last_errors = work_despite_corruption(&tree);
    assert!(last_errors <= tables(&disk).len(), "at most one error for each table");
    assert_eq!(tree.flushed(), Index(300));
    assert!(!tree.stalled(), "writers do not wait for a blocked compaction");
    assert!(!tree.verify().is_clean());
}

/// Regression: one corrupt table stopped all compaction for good, even after its keys were deleted.
#[test]
fn compaction_works_around_a_corrupt_table_until_its_corrupt_block_is_deleted() {
    let flush = |store: &Store| {
        seal(&store.tree);
        work_despite_corruption(&store.tree)
    };
    let write = |store: &mut Store, numbers: std::ops::Range<u64>| {
        for number in numbers {
            store.put(0, number, 1);
        }
        flush(store)
    };

    // The range deletion covers the corrupt first block, and then also the whole table.
    for deleted_end in [150, 200] {
        let size = 1 << 20;
        let options = Options { memtable_size: 1 << 20, table_size: size, ..tiny() };
        let mut store = Store::with(options);

        // The error is returned once, and level 0 is blocked by the table below it.
        assert_eq!(write(&mut store, 0..200), 0);
        let corrupt = tables(&store.disk).remove(0);
        store.disk.flip_bit(&corrupt, 8 * 40);
        assert_eq!((0..4).map(|_| write(&mut store, 190..200)).sum::<usize>(), 1);
        assert!(store.tree.stats().compaction_error.is_some());

        store.delete_range(&Range::half_open(b"", Some(&key(deleted_end))));
        assert_eq!(flush(&store), 0);
        assert!(!tables(&store.disk).contains(&corrupt));
        assert!(store.tree.corruption().is_none());
        assert!(store.tree.stats().compaction_error.is_none());
        store.check();
    }
}

/// Regression: the old tables stayed until the tree was reopened.
#[test]
fn first_flush_after_a_rebuild_removes_the_old_tables() {
    let (disk, _) = filled(24);
    let old = tables(&disk);
    disk.corrupt(&Path::new(DIR).join("CURRENT"), 0, &[0xa5; 8]);
    let tree = open_replica(&disk, 1).unwrap();
    assert!(tree.rebuilt.get().is_some());
    assert_eq!(tables(&disk), old, "no file is removed until the state is replaced");

    tree.create_keyspace(Index(1), "new").unwrap();
    seal(&tree);
    work_all(&tree).unwrap();
    assert_eq!(tables(&disk), Vec::<PathBuf>::new());
    assert_eq!(open(&disk).unwrap().flushed(), Index(1));
}

#[test]
fn a_sector_that_is_bad_before_opening_is_named_or_opens_without_tables() {
    let (disk, model) = filled(31);
    let mut without_tables = 0;
    for (path, sector) in sectors(&disk) {
        let fork = disk.fork(sector);
        fork.make_unreadable(&path, sector);

        // A standalone tree fails to open, or finds the sector later.
        let find = |tree| read_all(&tree, &model).err().or_else(|| scrub(&tree));
        check_named(&open(&fork).map_or_else(Some, find).expect("it is detected"), &path, sector);

        // A replica's tree opens anyway.
        fork.kill();
        let tree = open_replica(&fork, 61).unwrap();
        if tree.is_without_tables() {
            without_tables += 1;
            assert!(read_all(&tree, &model).is_err());
        }
        check_named(&scrub(&tree).unwrap(), &path, sector);
    }
    assert!(without_tables > 3, "{without_tables}");
}

#[test]
fn a_sector_that_becomes_bad_while_it_is_open_is_found() {
    let (disk, model) = filled(32);
    let mut by_reading = 0;
    let mut by_compacting = 0;
    for (path, sector) in
        sectors(&disk).into_iter().filter(|(path, _)| tables(&disk).contains(path))
    {
        for finder in ["reader", "compaction", "scrubber"] {
            let fork = disk.fork(sector);
            let tree = open(&fork).unwrap();
            let is_in_use = || tree.files().values().any(|used| *used == path);
            if !is_in_use() {
                continue;
            }
            fork.make_unreadable(&path, sector);

            if finder == "reader"
                && let Err(error) = read_all(&tree, &model)
            {
                check_named(&error, &path, sector);
                assert!(tree.corruption().is_some());
                by_reading += 1;
            }
            if finder == "compaction" {
                for _ in 0..60 {
                    write_next(&tree);
                    work_despite_corruption(&tree);
                }
                let has_ended = tree.stats().compaction_error.is_some();
                assert!(!has_ended || tree.corruption().is_some());
                by_compacting += usize::from(has_ended);
            }
            if is_in_use() {
                check_named(&scrub(&tree).unwrap(), &path, sector);
                assert!(!tree.verify().is_clean());
            }
        }
    }
    assert!(by_reading > 3 && by_compacting > 0, "{by_reading}, {by_compacting}");
}

#[test]
fn a_transient_read_error_is_not_corruption() {
    let (disk, model) = filled(33);
    for (path, sector) in sectors(&disk) {
        for is_opened_before in [true, false] {
            let fork = disk.fork(sector);
            let early = is_opened_before.then(|| open(&fork).unwrap());
            if fork.exists(&path).unwrap() {
                fork.fail_reads(&path, sector, 1);
            }

            let tree = early.unwrap_or_else(|| open(&fork).unwrap());
            read_all(&tree, &model).unwrap();
            assert!(scrub(&tree).is_none());
        }
    }
}

/// A single failed operation during opening must not be mistaken for corruption, even if it opens a
/// file for writing. Found by the cluster simulator (profile `state`, seed 31028442).
#[test]
fn a_transient_error_never_opens_the_store_without_tables() {
    let (disk, model) = filled(36);
    // The first opening starts a new manifest, and the second reuses it.
    for _ in 0..2 {
        let whole = disk.fork(0);
        open_replica(&whole, 61).unwrap();

        let mut opened = 0;
        for at in disk.operations() + 1..=whole.operations() {
            let fork = disk.fork(at);
            fork.fail_at(at, Fault::Eio);
            let Ok(tree) = open_replica(&fork, 61) else { continue };
            assert_eq!(tree.corruption().map(|error| error.to_string()), None, "at {at}");
            read_all(&tree, &model).unwrap();
            opened += 1;
        }
        assert!((1..whole.operations() - disk.operations()).contains(&opened), "{opened}");

        open_replica(&disk, 61).unwrap();
        disk.kill();
    }
}

/// Any one operation fails once. Reads are retried, and a failed write says nothing about stored
/// data.
#[test]
fn a_failed_write_is_not_reported_as_corruption() {
    let run = |disk: &SimulatedDisk| -> Result<()> {
        let tree = open(disk)?;
        for _ in 0..40 {
            write_next(&tree);
            let worked = tree.work(tree.applied());
            assert!(tree.corruption().is_none() && tree.stats().compaction_error.is_none());
            worked?;
        }
        Ok(())
    };

    let (disk, _) = filled(34);
    let whole = disk.fork(0);
    run(&whole).unwrap();
    for fault in [Fault::Eio, Fault::Enospc] {
        for at in disk.operations() + 1..=whole.operations() {
            let fork = disk.fork(at);
            fork.fail_at(at, fault);
            let _ = run(&fork);
        }
    }
}
