//! Tests of installing a checkpoint.
//!
//! A checkpoint is the flushed state of another tree, which a replica receives as a Raft snapshot.
//! `stage` copies its files to the receiver's disk. `prepare_install` also links them into the
//! tree, and `finish_install` then replaces the state with one manifest edit.

use std::collections::BTreeSet;

use strandline_disk::simulated::Survival;

use super::*;
use crate::InstallProgress;
use crate::testing::{STAGING, stage};

/// Returns a store at index 60 with three tables and a second keyspace.
fn source() -> Store {
    let mut store = Store::with(Options::default());
    store.append(Logged::Create("more".into()));
    for index in 2..=60 {
        store.put(0, index % 25, 12);
        if index % 20 == 0 {
            store.settle();
        }
    }
    store
}

/// Returns a store with a state of its own, which is flushed up to index 5.
fn receiver(disk: &Arc<SimulatedDisk>) -> Result<Store> {
    let mut store = Store::open(disk, Options::default(), &[])?;
    for _ in 0..5 {
        store.write(batch(b"old", b"flushed"));
    }
    seal(&store.tree);
    work_all(&store.tree)?;
    store.write(batch(b"old", b"in memory"));
    Ok(store)
}

#[test]
fn checkpoint_replaces_the_whole_state() {
    let mut store = receiver(&SimulatedDisk::new(2)).unwrap();
    store.install(&source()).unwrap();
    store.check();
    assert_eq!((store.tree.applied(), store.tree.flushed()), (Index(60), Index(60)));
    assert_eq!(store.tree.machine_state(), machine_state(Index(60)));

    store.put(0, 61, 12);
    store.settle();
    store.check();
    store.reopen();
    store.check();
}

/// Regression: the new tables became visible at the old index, where they lack most keys.
#[test]
fn a_view_taken_during_an_installation_is_consistent() {
    let source = source();
    let tree = receiver(&SimulatedDisk::new(6)).unwrap().tree;
    let install = prepare_install(&tree, &source.tree.checkpoint()).unwrap();
    std::thread::scope(|scope| {
        // The installation blocks on this lock just after the new tables become visible.
        let obsolete = tree.obsolete.lock().unwrap();
        scope.spawn(|| tree.finish_install(&install).unwrap());
        while tree.flushed() < install.index() {
            std::thread::yield_now();
        }

        let view = tree.view();
        drop(obsolete);
        assert_eq!(view.index(), install.index());
        source.model.check(&view);
    });
}

/// Regression: the linked tables used space until the store was reopened.
#[test]
fn an_abandoned_checkpoint_leaves_no_files() {
    let source = source();
    let mut store = receiver(&SimulatedDisk::new(7)).unwrap();
    let before = tables(&store.disk);
    stage(&*store.disk, &source.tree.checkpoint()).unwrap();
    let mut install = store.tree.begin_install(Path::new(STAGING)).unwrap();
    store.tree.continue_install(&mut install, &mut BTreeSet::new()).unwrap();
    assert_eq!(tables(&store.disk).len(), before.len() + 1);
    drop(install);
    assert_eq!(tables(&store.disk), before);

    store.install(&source).unwrap();
    store.settle();
    assert_eq!(tables(&store.disk).len(), tables(&source.disk).len());
    store.check();
}

#[test]
fn every_fault_at_every_operation_leaves_one_state_or_the_other() {
    install_with_every_fault(true);
}

/// Regression: without hard links, no checkpoint could be installed.
#[test]
fn every_fault_while_tables_are_copied_leaves_one_state_or_the_other() {
    install_with_every_fault(false);
}

fn install_with_every_fault(has_hard_links: bool) {
    let source = source();
    let install = |disk: &Arc<SimulatedDisk>| {
        disk.set_hard_links(has_hard_links);
        receiver(disk)?.install(&source)
    };
    let undisturbed = SimulatedDisk::new(2);
    install(&undisturbed).unwrap();

    for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio] {
        for at in 1..=undisturbed.operations() {
            println!("{fault:?} at {at}");
            let disk = SimulatedDisk::new(at);
            // Each unsynced change survives with a probability of 500 in 1,000.
            disk.set_survival(Survival::of(500));
            disk.fail_at(at, fault);
            let _ = install(&disk);
            restart(&disk);

            let tree = Tree::open(disk, Path::new(DIR), Options::default()).unwrap();
            assert!(tree.verify().is_clean());
            match tree.flushed() {
                Index(60) => source.model.check(&tree.view()),
                flushed => assert!(flushed <= Index(5), "{flushed}"),
            }
        }
    }
}

#[test]
fn a_large_table_is_copied_in_steps_and_an_unfinished_copy_is_removed() {
    let mut source = Store::with(Options::default());
    source.put(0, 1, 9 << 20);
    source.flush();
    let mut store = Store::with(Options::default());
    store.disk.set_hard_links(false);
    stage(&*store.disk, &source.tree.checkpoint()).unwrap();

    // The first call copies the table with the pointer, and the second starts on the value file.
    let mut install = store.tree.begin_install(Path::new(STAGING)).unwrap();
    let before = store.disk.used();
    for _ in 0..2 {
        let progress = store.tree.continue_install(&mut install, &mut BTreeSet::new());
        assert!(matches!(progress, Ok(InstallProgress::Part)), "{progress:?}");
    }
    assert_eq!((store.disk.used() - before) >> 20, 8);
    drop(install);
    assert_eq!(store.disk.used(), before);

    store.install(&source).unwrap();
    store.check();
}

#[test]
fn a_copy_is_verified_even_if_its_source_was_verified_before() {
    let checkpoint = source().tree.checkpoint();
    let first = Path::new(STAGING).join(checkpoint.files().remove(1).name);
    for is_unreadable in [false, true] {
        let Store { disk, tree, .. } = Store::new(3);
        disk.set_hard_links(false);
        stage(&*disk, &checkpoint).unwrap();
        if is_unreadable {
            disk.make_unreadable(&first, 100);
        } else {
            disk.flip_bit(&first, 8 * 100);
        }

        let mut install = tree.begin_install(Path::new(STAGING)).unwrap();
        let mut checked = checkpoint.files().into_iter().map(|file| file.name).collect();
        let progress = tree.continue_install(&mut install, &mut checked);
        assert!(matches!(progress, Ok(InstallProgress::Corrupt { .. })), "{progress:?}");
        assert!(tables(&disk).is_empty());
    }
}

#[test]
fn a_corrupt_table_is_kept_aside_without_hard_links() {
    let mut store = receiver(&SimulatedDisk::new(2)).unwrap();
    store.disk.set_hard_links(false);
    let path = tables(&store.disk).remove(0);
    store.disk.flip_bit(&path, 8 * 40);
    assert!(!store.tree.verify().is_clean());

    let corrupt = store.disk.visible_content(&path);
    store.install(&source()).unwrap();
    assert_eq!(store.disk.visible_content(&path.with_extension("table.aside-1")), corrupt);
}

/// Regression: the edit became durable and then caused a panic, and the store no longer opened.
#[test]
fn a_checkpoint_with_conflicting_keyspaces_is_refused() {
    let mut store = receiver(&SimulatedDisk::new(2)).unwrap();
    // Keyspace 1 is `other` here, and `more` in the checkpoint.
    store.append(Logged::Create("other".into()));
    store.flush();

    let install = prepare_install(&store.tree, &source().tree.checkpoint()).unwrap();
    assert!(matches!(store.tree.finish_install(&install), Err(Error::Malformed { .. })));
    drop(install);
    store.check();
    store.reopen();
    store.check();
}

#[test]
fn a_corrupt_table_is_refused() {
    let checkpoint = source().tree.checkpoint();
    let Store { disk, tree, .. } = Store::new(3);
    let staging = Path::new(STAGING);
    stage(&*disk, &checkpoint).unwrap();
    // File 0 is the manifest, so this is the first table.
    let first = checkpoint.files().remove(1).name;
    disk.flip_bit(&staging.join(&first), 8 * 100);

    let mut install = tree.begin_install(staging).unwrap();
    let mut checked = BTreeSet::new();
    let mut proceed = |install: &mut _| tree.continue_install(install, &mut checked).unwrap();
    assert!(
        matches!(proceed(&mut install), InstallProgress::Corrupt { name, .. } if name == first)
    );

    // Repair the file, and the installation continues from there.
    disk.flip_bit(&staging.join(first), 8 * 100);
    while matches!(proceed(&mut install), InstallProgress::Part) {}

    // A restarted installation must not verify the tables again. For a large state that could take
    // longer than the leader retains its log.
    assert!(matches!(proceed(&mut tree.begin_install(staging).unwrap()), InstallProgress::All));
    tree.finish_install(&install).unwrap();
    assert!(tree.verify().is_clean());
}

/// Regression: tables with the same number and section lengths have the same CRC-32. They had the
/// same name, and a node mistook its own table for the one being sent.
#[test]
fn table_with_the_same_crc_and_other_values_is_rejected() {
    let Store { disk, tree, .. } = Store::new(2);
    let [own, meant] = [b"ours", b"them"].map(|value| {
        let mut source = Store::new(1);
        source.write(batch(b"key", value));
        source.flush();
        stage(&*disk, &source.tree.checkpoint()).unwrap();
        source.tree.checkpoint().files().remove(1)
    });
    assert_eq!((own.len, own.checksum), (meant.len, meant.checksum));
    assert_ne!(own.name, meant.name);

    // The wrong table is also rejected under the right name.
    let staging = Path::new(STAGING);
    disk.rename(&staging.join(own.name), &staging.join(meant.name)).unwrap();
    let mut install = tree.begin_install(staging).unwrap();
    let progress = tree.continue_install(&mut install, &mut BTreeSet::new());
    assert!(matches!(progress, Ok(InstallProgress::Corrupt { .. })), "{progress:?}");
}

/// An installed table is the same file and keeps its content name, so it can be passed on.
#[test]
fn files_that_the_store_already_has_are_recognized() {
    let mut source = source();
    let files = source.tree.checkpoint().files().split_off(1);
    for seed in [4, 5] {
        let mut store = receiver(&SimulatedDisk::new(seed)).unwrap();
        store.install(&source).unwrap();
        store.check();

        assert_eq!(store.tree.checkpoint().files()[1..], files);
        for file in &files {
            let bytes = store.disk.visible_content(&store.tree.files()[&file.name]).unwrap();
            assert_eq!(crc32fast::hash(&bytes), file.checksum);
        }
        source = store;
    }
}

/// Regression: both calls kept the directory locked while they waited. With a closing thread and a
/// writer that flushes on a full disk, that was a deadlock (see `Compactions::suspend`).
#[test]
fn waiting_to_suspend_compactions_does_not_hold_up_closing() {
    for installs in [false, true] {
        let tree = receiver(&SimulatedDisk::new(2)).unwrap().tree;
        let install = prepare_install(&tree, &source().tree.checkpoint()).unwrap();
        std::thread::scope(|scope| {
            // Hold the gate as a running compaction does, so that the other thread has to wait.
            let gate = tree.compactions.gate.read().unwrap();
            let waiter = scope.spawn(|| {
                if installs {
                    tree.finish_install(&install)
                } else {
                    tree.with_space_of_compactions(|| ())
                }
            });
            // The lock refuses new readers once a writer waits for it.
            while tree.compactions.gate.try_read().is_ok() {
                std::thread::yield_now();
            }

            assert!(tree.storage.is_closed.try_write().is_ok(), "the directory is locked");
            tree.close();
            drop(gate);
            assert!(matches!(waiter.join().unwrap(), Err(Error::Closed)));
        });
    }
}
