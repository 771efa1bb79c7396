//! Tests of installing a checkpoint.

use strandline_disk::Disk;
use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};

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
    engine.apply(Index(index), &batch);
}

fn flush(engine: &Engine) {
    engine.seal(format!("state at {}", engine.applied()).into_bytes());
    while engine.work(engine.applied()).unwrap() == Worked::Done {}
}

#[track_caller]
fn assert_intact(engine: &Engine) {
    let report = engine.verify();
    assert!(report.is_clean(), "{report:?}");
}

/// Returns an engine at index 60 with three tables and a second keyspace.
fn source() -> Engine {
    let engine = open(&SimulatedDisk::new(1)).unwrap();
    engine.create_keyspace(Index(1), "more").unwrap();
    engine.apply(Index(1), &Batch::new());
    for index in 2..=60 {
        put(&engine, index, &format!("key {}", index % 25));
        if index % 20 == 0 {
            flush(&engine);
        }
    }
    engine
}

/// Returns an engine with a state of its own, and stages the checkpoint next to it.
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

fn link_all(engine: &Engine) -> Result<CheckpointInstall> {
    let mut install = engine.begin_install(Path::new(STAGING))?;
    let mut checked = BTreeSet::new();
    while !matches!(engine.continue_install(&mut install, &mut checked)?, InstallProgress::All) {}
    Ok(install)
}

fn install_checkpoint(disk: &Arc<SimulatedDisk>, checkpoint: &Checkpoint) -> Result<Engine> {
    let engine = prepare(disk, checkpoint)?;
    engine.finish_install(&link_all(&engine)?)?;
    Ok(engine)
}

/// Regression: the new tables became visible at the old index, where they lack most keys.
#[test]
fn a_view_taken_during_an_installation_is_consistent() {
    let source = source();
    let disk = SimulatedDisk::new(6);
    let engine = prepare(&disk, &source.checkpoint()).unwrap();
    let install = link_all(&engine).unwrap();
    std::thread::scope(|scope| {
        // The installation blocks on this lock just after the new tables become visible.
        let obsolete = engine.obsolete.lock().unwrap();
        scope.spawn(|| engine.finish_install(&install).unwrap());
        while engine.flushed() < install.index() {
            std::thread::yield_now();
        }
        let view = engine.view();
        drop(obsolete);
        assert_eq!(view.index(), install.index());
        assert_eq!(view.digest().unwrap(), source.view().digest().unwrap());
    });
}

/// Regression: the linked tables used space until the store was reopened.
#[test]
fn an_abandoned_checkpoint_leaves_no_files() {
    let checkpoint = source().checkpoint();
    let disk = SimulatedDisk::new(7);
    let engine = prepare(&disk, &checkpoint).unwrap();
    let before = tables(&disk);
    let mut install = engine.begin_install(Path::new(STAGING)).unwrap();
    engine.continue_install(&mut install, &mut BTreeSet::new()).unwrap();
    assert_eq!(tables(&disk).len(), before.len() + 1);
    drop(install);
    assert_eq!(tables(&disk), before);
    let install = link_all(&engine).unwrap();
    engine.finish_install(&install).unwrap();
    drop(install);
    while engine.work(engine.applied()).unwrap() == Worked::Done {}
    assert_eq!(tables(&disk).len(), checkpoint.files().len() - 1);
    assert_intact(&engine);
}

#[test]
fn checkpoint_replaces_the_whole_state() {
    let source = source();
    let checkpoint = source.checkpoint();
    let disk = SimulatedDisk::new(2);
    let engine = install_checkpoint(&disk, &checkpoint).unwrap();
    assert_eq!(engine.view().digest().unwrap(), source.view().digest().unwrap());
    assert_eq!((engine.applied(), engine.flushed()), (Index(60), Index(60)));
    assert_eq!(engine.machine_state(), b"state at 60");
    assert_eq!(engine.keyspace("more"), source.keyspace("more"));
    for engine in [&engine, &source] {
        put(engine, 61, "after");
        flush(engine);
    }
    assert_eq!(engine.view().digest().unwrap(), source.view().digest().unwrap());
    drop(engine);
    let engine = open(&disk).unwrap();
    assert_eq!(engine.view().digest().unwrap(), source.view().digest().unwrap());
    assert_intact(&engine);
}

#[test]
fn every_fault_at_every_operation_leaves_one_state_or_the_other() {
    let source = source();
    let checkpoint = source.checkpoint();
    let wanted = source.view().digest().unwrap();
    let operations = {
        let disk = SimulatedDisk::new(2);
        install_checkpoint(&disk, &checkpoint).unwrap();
        disk.operations()
    };
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio] {
        for at in 1..=operations {
            let disk = SimulatedDisk::new(at);
            disk.set_survival(Survival::of(500));
            disk.fail_at(at, fault);
            let _ = install_checkpoint(&disk, &checkpoint);
            disk.clear_faults();
            if disk.restart().is_none() {
                disk.power_cut();
            }
            let engine = open(&disk).unwrap();
            assert_intact(&engine);
            match engine.flushed() {
                Index(60) => {
                    assert_eq!(engine.view().digest().unwrap(), wanted, "{fault:?} at {at}")
                }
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
    let mut install = engine.begin_install(Path::new(STAGING)).unwrap();
    let mut checked = BTreeSet::new();
    let (corrupt, error) = loop {
        match engine.continue_install(&mut install, &mut checked).unwrap() {
            InstallProgress::Corrupt { name, error } => break (name, error),
            InstallProgress::Part => {}
            InstallProgress::All => panic!("the corruption was not seen"),
        }
    };
    assert_eq!(corrupt, name, "{error}");
    // Repair the file, and the installation continues from there.
    disk.flip_bit(&Path::new(STAGING).join(name), 8 * 100);
    while !matches!(
        engine.continue_install(&mut install, &mut checked).unwrap(),
        InstallProgress::All
    ) {}
    // A restarted installation must not verify the tables again. For a large state that could take
    // longer than the leader retains its log.
    let mut again = engine.begin_install(Path::new(STAGING)).unwrap();
    assert!(matches!(
        engine.continue_install(&mut again, &mut checked).unwrap(),
        InstallProgress::All
    ));
    drop(again);
    engine.finish_install(&install).unwrap();
    assert_intact(&engine);
}

/// Regression: tables with the same number and section lengths have the same CRC-32. They had the
/// same name, and a node mistook its own table for the one being sent.
#[test]
fn table_with_the_same_crc_and_other_values_is_rejected() {
    let [ours, theirs] = [b"ours", b"them"].map(|value| {
        let engine = open(&SimulatedDisk::new(1)).unwrap();
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", value).unwrap();
        engine.apply(Index(1), &batch);
        flush(&engine);
        engine.checkpoint()
    });
    let [own, meant] = [&ours, &theirs].map(|checkpoint| checkpoint.files().remove(1));
    assert_eq!((own.len, own.checksum), (meant.len, meant.checksum));
    assert_ne!(own.name, meant.name);
    // The wrong table is also rejected under the right name.
    let disk = SimulatedDisk::new(2);
    let staging = Path::new(STAGING);
    stage(&disk, staging, &ours).unwrap();
    stage(&disk, staging, &theirs).unwrap();
    disk.rename(&staging.join(own.name), &staging.join(meant.name)).unwrap();
    let engine = open(&disk).unwrap();
    let progress =
        engine.continue_install(&mut engine.begin_install(staging).unwrap(), &mut BTreeSet::new());
    assert!(matches!(progress, Ok(InstallProgress::Corrupt { .. })), "{progress:?}");
}

/// An installed table is the same file and keeps its content name.
#[test]
fn files_that_the_store_already_has_are_recognized() {
    let source = source();
    let disk = SimulatedDisk::new(4);
    let engine = install_checkpoint(&disk, &source.checkpoint()).unwrap();
    for file in source.checkpoint().files().iter().skip(1) {
        let path = engine.files()[&file.name].clone();
        assert_eq!(crc32fast::hash(&disk.visible_content(&path).unwrap()), file.checksum);
    }
    assert_eq!(engine.checkpoint().files()[1..], source.checkpoint().files()[1..]);
    // The state can be passed on to a third engine.
    let disk = SimulatedDisk::new(5);
    let third = install_checkpoint(&disk, &engine.checkpoint()).unwrap();
    assert_eq!(third.view().digest().unwrap(), source.view().digest().unwrap());
    assert_intact(&third);
}
