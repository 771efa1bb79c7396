//! Checks that no corrupt byte causes a wrong result. Every byte of every file of a small engine is
//! flipped in turn. Opening or reading must fail, or verification must report the corruption.

use strandline_wal::Lsn;

use super::*;

pub(super) fn filled(seed: u64) -> (Arc<SimulatedDisk>, Model) {
    let disk = SimulatedDisk::new(seed);
    let engine = open(&disk).unwrap();
    let mut random = Random::new(seed);
    let mut model = Model::new();
    for number in 1..=60_u64 {
        let entry = Logged::Batch(random_batch(&mut random, 1, 5));
        model.apply(&entry);
        apply(&engine, Index(number), &entry);
        if number % 20 == 0 {
            engine.seal(machine_state(engine.applied()));
            work_all(&engine);
        }
    }
    (disk, model)
}

/// Returns whether opening, reading or verifying detects the corruption.
fn is_noticed(disk: &Arc<SimulatedDisk>, model: &Model, context: &str) -> bool {
    let Ok(engine) = open(disk) else { return true };
    let view = engine.view();
    let mut read = Vec::new();
    for pair in view.range(KeyspaceId::DEFAULT, Range::all()) {
        let Ok((key, value)) = pair else { return true };
        read.push((key, value.to_vec()));
    }
    let pairs = model.pairs(KeyspaceId::DEFAULT).unwrap().clone();
    let expected: Vec<_> = pairs.into_iter().collect();
    assert_eq!(read, expected, "{context}: a wrong answer");
    !engine.verify().is_clean()
}

#[test]
fn every_flipped_byte_is_noticed_or_harmless() {
    let (disk, model) = filled(21);
    disk.kill();
    let files = disk.files();
    let mut harmless = 0;
    for file in &files {
        for offset in (0..file.len).step_by(sweep_stride(1, 7)) {
            let corrupt = disk.fork(offset);
            corrupt.flip_bit(&file.path, offset * 8 + offset % 8);
            let context = format!("{} at {offset}", file.path.display());
            if !is_noticed(&corrupt, &model, &context) {
                harmless += 1;
                // Only the manifest's final marker can be corrupted unnoticed, because it holds no
                // data.
                assert!(file.path.to_string_lossy().contains("MANIFEST"), "{context} unnoticed");
            }
        }
    }
    assert!(harmless <= 44, "{harmless} bytes are more than one marker");
}

#[test]
fn a_file_that_is_missing_is_named() {
    let (disk, _) = filled(22);
    for file in disk.files() {
        let fork = disk.fork(1);
        fork.remove(&file.path).unwrap();
        let error = open(&fork).expect_err("a file is missing").to_string();
        let name = file.path.file_name().unwrap().to_string_lossy().into_owned();
        assert!(error.contains(&name), "{error} does not name {name}");
    }
}

#[test]
fn corrupt_tables_stop_neither_reads_nor_flushes() {
    let (disk, _) = filled(23);
    let engine = open(&disk).unwrap();
    let mut random = Random::new(23);
    let tables = disk.files().into_iter().map(|file| file.path);
    let tables = tables.filter(|path| path.to_string_lossy().ends_with(".table"));
    drop(engine);
    // The first bytes after the header belong to the first data block.
    for path in tables {
        disk.corrupt(&path, 40, &[0xa5; 8]);
    }
    let Ok(engine) = open(&disk) else { return };
    let mut errors = 0;
    for number in 61..=300_u64 {
        let batch = random_batch(&mut random, 1, 5);
        engine.apply(Index(number), &batch);
        if number % 10 == 0 {
            engine.seal(machine_state(engine.applied()));
        }
        errors += u32::from(engine.work(Index(number)).is_err());
    }
    assert!(errors > 0, "corruption is returned");
    assert!(engine.stats().compaction_error.is_some());
    let flushed = engine.flushed();
    let last_errors = work_despite_corruption(&engine);
    assert!(last_errors <= self::tables(&disk).len(), "at most one error for each table");
    assert!(engine.flushed() >= flushed && engine.flushed() == Index(300));
    assert!(!engine.stalled(), "writers do not wait for a blocked compaction");
    assert!(!engine.verify().is_clean());
}

/// Runs all background work, and returns the number of errors.
fn work_despite_corruption(engine: &Engine) -> usize {
    let results = std::iter::repeat_with(|| engine.work(engine.applied()));
    let results = results.take_while(|result| !matches!(result, Ok(crate::Worked::Idle)));
    results.filter(Result::is_err).take(1000).count()
}

/// Regression: one corrupt table stopped all compaction for good, even after its keys were deleted.
#[test]
fn compaction_works_around_a_corrupt_table_until_its_corrupt_block_is_deleted() {
    let key = |number: u32| format!("key{number:04}").into_bytes();
    for deleted_end in [150, 200] {
        let disk = SimulatedDisk::new(25);
        let options = Options {
            memtable_size: 1 << 20,
            table_size: 1 << 20,
            level_1_size: 1 << 20,
            ..tiny()
        };
        let engine = Engine::open(disk.mount(), Path::new(DIR), options).unwrap();
        let flush = |batch: &Batch| {
            engine.apply(Index(engine.applied().0 + 1), batch);
            engine.seal(machine_state(engine.applied()));
            work_despite_corruption(&engine)
        };
        let write = |numbers: std::ops::Range<u32>| {
            let mut batch = Batch::new();
            numbers.for_each(|number| batch.put(KeyspaceId::DEFAULT, &key(number), b"v").unwrap());
            flush(&batch)
        };

        // The error is returned once, and level 0 is blocked by the table below it.
        assert_eq!(write(0..200), 0);
        let corrupt = tables(&disk).remove(0);
        disk.flip_bit(&corrupt, 8 * 40);
        let errors: usize = (0..4).map(|_| write(190..200)).sum();
        assert_eq!(errors, 1);
        assert!(engine.stats().compaction_error.is_some());

        let mut batch = Batch::new();
        let range = Range::half_open(b"", Some(&key(deleted_end)));
        batch.delete_range(KeyspaceId::DEFAULT, &range).unwrap();
        assert_eq!(flush(&batch), 0);

        assert!(!tables(&disk).contains(&corrupt));
        assert!(engine.corruption().is_none() && engine.stats().compaction_error.is_none());
        let left = collect(&engine.view(), KeyspaceId::DEFAULT, Range::all());
        assert!(left.into_iter().map(|(key, _)| key).eq((deleted_end..200).map(key)));
    }
}

/// Regression: the old tables stayed until the engine was reopened.
#[test]
fn first_flush_after_a_rebuild_removes_the_old_tables() {
    let (disk, _) = filled(24);
    disk.kill();
    let old = tables(&disk);
    disk.corrupt(&Path::new(DIR).join("CURRENT"), 0, &[0xa5; 8]);
    let engine =
        Engine::open_allowing_corruption(disk.clone(), Path::new(DIR), tiny(), Lsn(1)).unwrap();
    assert!(engine.rebuilt().is_some());
    assert_eq!(tables(&disk), old, "no file is removed until the state is replaced");
    apply(&engine, Index(1), &Logged::Create("new".into()));
    engine.seal(machine_state(engine.applied()));
    work_all(&engine);
    assert_eq!(tables(&disk), Vec::<PathBuf>::new());
    drop(engine);
    assert_eq!(open(&disk).unwrap().flushed(), Index(1));
}
