//! Tests of taking over a checkpoint.

use strandline_wal::disk::Disk;
use strandline_wal::disk::simulated::{Fault, SimulatedDisk, Survival};

use super::*;
use crate::tree::tests::{stage, tables};
use crate::{Batch, Checkpoint, KeyspaceId, Options, Worked};

const DIR: &str = "/engine";
const STAGING: &str = "/staging";

fn open(disk: &Arc<SimulatedDisk>) -> Result<Engine> {
    Engine::open(disk.clone(), Path::new(DIR), Options::default())
}

fn put(engine: &Engine, index: u64, key: &str) {
    let mut batch = Batch::new();
    let value = format!("{key} at {index}");
    batch.put(KeyspaceId::DEFAULT, key.as_bytes(), value.as_bytes()).unwrap();
    engine.apply(Index(index), &batch).unwrap();
}

fn flush(engine: &Engine) {
    engine.seal(format!("state at {}", engine.applied()).into_bytes());
    while engine.work(engine.applied()).unwrap() == Worked::Done {}
}

#[track_caller]
fn assert_sound(engine: &Engine) {
    let report = engine.verify().unwrap();
    assert!(report.is_clean(), "{report:?}");
}

/// A state with three tables, a keyspace and tombstones, at index 60.
fn source() -> Engine {
    let engine = open(&SimulatedDisk::new(1)).unwrap();
    engine.create_keyspace(Index(1), "more").unwrap();
    engine.apply(Index(1), &Batch::new()).unwrap();
    for index in 2..=60 {
        put(&engine, index, &format!("key {}", index % 25));
        if index % 20 == 0 {
            flush(&engine);
        }
    }
    engine
}

/// An engine with a state of its own, and the checkpoint beside it.
fn prepare(disk: &Arc<SimulatedDisk>, checkpoint: &Checkpoint) -> Result<Engine> {
    let engine = open(disk)?;
    for index in 1..=5 {
        put(&engine, index, "old");
    }
    engine.seal(b"old state".to_vec());
    while engine.work(Index(5))? == Worked::Done {}
    put(&engine, 6, "in memory");
    stage(disk, Path::new(STAGING), checkpoint)?;
    Ok(engine)
}

fn adopt_all(engine: &Engine) -> Result<CheckpointInstall> {
    let mut adoption = engine.begin_install(Path::new(STAGING))?;
    let mut checked = BTreeSet::new();
    while !matches!(engine.continue_install(&mut adoption, &mut checked)?, InstallProgress::All) {}
    Ok(adoption)
}

fn take_over(disk: &Arc<SimulatedDisk>, checkpoint: &Checkpoint) -> Result<Engine> {
    let engine = prepare(disk, checkpoint)?;
    engine.finish_install(&adopt_all(&engine)?)?;
    Ok(engine)
}

/// The new tables could be read while the old index still counted, at which they lack most keys.
#[test]
fn a_view_taken_during_the_installation_is_of_one_state() {
    let source = source();
    let disk = SimulatedDisk::new(6);
    let engine = prepare(&disk, &source.checkpoint()).unwrap();
    let adoption = adopt_all(&engine).unwrap();
    std::thread::scope(|scope| {
        // The installation comes to this list when the new tables can be read.
        let obsolete = engine.obsolete.lock().unwrap();
        scope.spawn(|| engine.finish_install(&adoption).unwrap());
        while engine.flushed() < adoption.index() {
            std::thread::yield_now();
        }
        let view = engine.view();
        drop(obsolete);
        assert_eq!(view.index(), adoption.index());
        assert_eq!(view.digest().unwrap(), source.digest().unwrap());
    });
}

/// The names of its tables stayed, and with them their space, until the store was opened again.
#[test]
fn a_checkpoint_that_is_given_up_leaves_nothing_behind() {
    let checkpoint = source().checkpoint();
    let disk = SimulatedDisk::new(7);
    let engine = prepare(&disk, &checkpoint).unwrap();
    let before = tables(&disk);
    let mut adoption = engine.begin_install(Path::new(STAGING)).unwrap();
    engine.continue_install(&mut adoption, &mut BTreeSet::new()).unwrap();
    assert_eq!(tables(&disk).len(), before.len() + 1);
    drop(adoption);
    assert_eq!(tables(&disk), before);
    let adoption = adopt_all(&engine).unwrap();
    engine.finish_install(&adoption).unwrap();
    drop(adoption);
    while engine.work(engine.applied()).unwrap() == Worked::Done {}
    assert_eq!(tables(&disk).len(), checkpoint.files().len() - 1);
    assert_sound(&engine);
}

#[test]
fn a_checkpoint_takes_the_place_of_all_that_was_there() {
    let source = source();
    let checkpoint = source.checkpoint();
    let disk = SimulatedDisk::new(2);
    let engine = take_over(&disk, &checkpoint).unwrap();
    assert_eq!(engine.digest().unwrap(), source.digest().unwrap());
    assert_eq!((engine.applied(), engine.flushed()), (Index(60), Index(60)));
    assert_eq!(engine.machine_state(), b"state at 60");
    assert_eq!(engine.keyspace("more"), source.keyspace("more"));
    for engine in [&engine, &source] {
        put(engine, 61, "after");
        flush(engine);
    }
    assert_eq!(engine.digest().unwrap(), source.digest().unwrap());
    drop(engine);
    let engine = open(&disk).unwrap();
    assert_eq!(engine.digest().unwrap(), source.digest().unwrap());
    assert_sound(&engine);
}

#[test]
fn every_fault_at_every_operation_leaves_one_state_or_the_other() {
    let source = source();
    let checkpoint = source.checkpoint();
    let wanted = source.digest().unwrap();
    let operations = {
        let disk = SimulatedDisk::new(2);
        take_over(&disk, &checkpoint).unwrap();
        disk.operations()
    };
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio] {
        for at in 1..=operations {
            let disk = SimulatedDisk::new(at);
            disk.set_survival(Survival::of(500));
            disk.fail_at(at, fault);
            let _ = take_over(&disk, &checkpoint);
            disk.clear_faults();
            if disk.restart().is_none() {
                disk.power_cut();
            }
            let engine = open(&disk).unwrap();
            assert_sound(&engine);
            match engine.flushed() {
                Index(60) => assert_eq!(engine.digest().unwrap(), wanted, "{fault:?} at {at}"),
                flushed => assert!(flushed <= Index(5), "{fault:?} at {at}: {flushed}"),
            }
        }
    }
}

#[test]
fn a_corrupt_table_is_refused() {
    let checkpoint = source().checkpoint();
    let disk = SimulatedDisk::new(3);
    let engine = open(&disk).unwrap();
    stage(&disk, Path::new(STAGING), &checkpoint).unwrap();
    let name = checkpoint.files()[1].name.clone();
    disk.flip_bit(&Path::new(STAGING).join(&name), 8 * 100);
    let mut adoption = engine.begin_install(Path::new(STAGING)).unwrap();
    let mut checked = BTreeSet::new();
    let (corrupt, error) = loop {
        match engine.continue_install(&mut adoption, &mut checked).unwrap() {
            InstallProgress::Corrupt { name, error } => break (name, error),
            InstallProgress::Part => {}
            InstallProgress::All => panic!("the corruption was not seen"),
        }
    };
    assert_eq!(corrupt, name, "{error}");
    // It is brought anew, and the rest goes on from there.
    disk.flip_bit(&Path::new(STAGING).join(name), 8 * 100);
    while !matches!(
        engine.continue_install(&mut adoption, &mut checked).unwrap(),
        InstallProgress::All
    ) {}
    // A large state that came anew was read anew, which could take longer than its leader kept the log behind it.
    let mut again = engine.begin_install(Path::new(STAGING)).unwrap();
    assert!(matches!(
        engine.continue_install(&mut again, &mut checked).unwrap(),
        InstallProgress::All
    ));
    drop(again);
    engine.finish_install(&adoption).unwrap();
    assert_sound(&engine);
}

/// Tables of one number whose sections are equally long have one CRC-32, whatever is in them. They went by one name, and
/// a node took its own for the one that it was sent. Found by reading.
#[test]
fn a_table_with_other_values_is_not_taken_for_the_one_that_is_meant() {
    let [ours, theirs] = [b"ours", b"them"].map(|value| {
        let engine = open(&SimulatedDisk::new(1)).unwrap();
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", value).unwrap();
        engine.apply(Index(1), &batch).unwrap();
        flush(&engine);
        engine.checkpoint()
    });
    let [own, meant] = [&ours, &theirs].map(|checkpoint| checkpoint.files().remove(1));
    assert_eq!((own.len, own.checksum), (meant.len, meant.checksum));
    assert_ne!(own.name, meant.name);
    // Nor under the right name.
    let (disk, staging) = (SimulatedDisk::new(2), Path::new(STAGING));
    stage(&disk, staging, &ours).unwrap();
    stage(&disk, staging, &theirs).unwrap();
    disk.rename(&staging.join(own.name), &staging.join(meant.name)).unwrap();
    let engine = open(&disk).unwrap();
    let adopted =
        engine.continue_install(&mut engine.begin_install(staging).unwrap(), &mut BTreeSet::new());
    assert!(matches!(adopted, Ok(InstallProgress::Corrupt { .. })), "{adopted:?}");
}

/// What was taken over is the same file, and is found by the name of its content.
#[test]
fn files_that_are_here_already_are_found() {
    let source = source();
    let disk = SimulatedDisk::new(4);
    let engine = take_over(&disk, &source.checkpoint()).unwrap();
    for file in source.checkpoint().files().iter().skip(1) {
        let path = engine.files()[&file.name].clone();
        assert_eq!(crc32fast::hash(&disk.visible_content(&path).unwrap()), file.checksum);
    }
    assert_eq!(engine.checkpoint().files()[1..], source.checkpoint().files()[1..]);
    // And from there to a third.
    let disk = SimulatedDisk::new(5);
    let third = take_over(&disk, &engine.checkpoint()).unwrap();
    assert_eq!(third.digest().unwrap(), source.digest().unwrap());
    assert_sound(&third);
}
