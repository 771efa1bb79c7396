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
    !engine.verify().unwrap().is_clean()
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
fn a_corrupt_table_ends_compaction_but_not_reads_and_flushes() {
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
        engine.apply(Index(number), &batch).unwrap();
        if number % 10 == 0 {
            engine.seal(machine_state(engine.applied()));
        }
        errors += u32::from(engine.work(Index(number)).is_err());
    }
    assert_eq!(errors, 1, "corruption is returned once");
    assert!(engine.stats().compaction_error.is_some());
    let flushed = engine.flushed();
    while engine.work(Index(300)).unwrap() == crate::Worked::Done {}
    assert!(engine.flushed() >= flushed && engine.flushed() == Index(300));
    assert!(!engine.stalled(), "writers do not wait for a stopped compaction");
    assert!(!engine.verify().unwrap().is_clean());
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
