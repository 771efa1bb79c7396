//! Injects every fault at every operation of a small store that replaces a file atomically.
//!
//! These tests check that correct code loses nothing on the simulated disk, that code which omits a
//! sync is caught, and that runs are deterministic. The store writes successive versions with the
//! usual steps: create, write, sync, rename and sync the directory. After a fault, a restart and a
//! power cut, the file must hold the last acknowledged version or the one that was being written.

use super::*;
use crate::simulated::Random;

const VERSIONS: u8 = 4;

/// The step that a buggy version of the store omits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Omitted {
    Nothing,
    FileSync,
    DirectorySync,
}

/// Replaces the file with this version. `Ok` acknowledges that it is durable.
fn replace(disk: &SimulatedDisk, version: u8, omitted: Omitted) -> Result<()> {
    let next = path("next");
    if disk.exists(&next)? {
        disk.remove(&next)?;
    }
    let file = disk.open(&next, OpenMode::Create)?;
    file.write_at(&[version; 1500], 0)?;
    if omitted != Omitted::FileSync {
        file.sync()?;
    }
    disk.rename(&next, &path("current"))?;
    if omitted != Omitted::DirectorySync {
        disk.sync_dir(Path::new(DIR))?;
    }
    Ok(())
}

/// Writes versions until an operation fails, and returns the last acknowledged version.
fn run(disk: &SimulatedDisk, omitted: Omitted) -> u8 {
    (1..=VERSIONS)
        .take_while(|version| replace(disk, *version, omitted).is_ok())
        .last()
        .unwrap_or(0)
}

/// Returns whether the file holds an intact copy of the acknowledged version or the next one.
fn is_kept(disk: &SimulatedDisk, acknowledged: u8) -> bool {
    let bytes = match read(disk, "current") {
        Ok(bytes) => bytes,
        Err(error) if error.is_not_found() => return acknowledged == 0,
        Err(error) => panic!("{error}"),
    };
    let version = bytes.first().copied().unwrap_or(0);
    let whole = bytes == [version; 1500];
    whole && (version == acknowledged || version == acknowledged + 1)
}

/// Runs the store with one fault. Returns whether the data survived, and the event hash.
fn run_with_fault(seed: u64, omitted: Omitted, at: u64, fault: Fault) -> (bool, u64) {
    let disk = SimulatedDisk::new(seed);
    disk.create_dir_all(Path::new(DIR)).unwrap();
    disk.fail_at(at, fault);
    let acknowledged = run(&disk, omitted);
    disk.clear_faults();
    disk.restart();
    let before_cut = is_kept(&disk, acknowledged);
    disk.power_cut();
    (before_cut && is_kept(&disk, acknowledged), disk.event_hash())
}

/// Returns the number of operations in a run without faults. Operation 1 creates the directory, so
/// faults start at 2.
fn operations() -> u64 {
    let disk = SimulatedDisk::new(0);
    disk.create_dir_all(Path::new(DIR)).unwrap();
    run(&disk, Omitted::Nothing);
    disk.operations()
}

#[test]
fn correct_code_loses_nothing_at_any_operation() {
    for seed in 0..20 {
        for at in 2..=operations() + 1 {
            for fault in Fault::ALL {
                let (kept, _) = run_with_fault(seed, Omitted::Nothing, at, fault);
                assert!(kept, "lost: seed {seed}, {fault:?} at operation {at}");
            }
        }
    }
}

#[test]
fn a_missing_sync_is_caught() {
    for omitted in [Omitted::FileSync, Omitted::DirectorySync] {
        let caught = (0..20).any(|seed| {
            (2..=operations() + 1).any(|at| !run_with_fault(seed, omitted, at, Fault::PowerCut).0)
        });
        assert!(caught, "without {omitted:?} nothing was lost");
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 0..20 {
        for fault in Fault::ALL {
            let at = 2 + seed % operations();
            let once = run_with_fault(seed, Omitted::Nothing, at, fault);
            let again = run_with_fault(seed, Omitted::Nothing, at, fault);
            assert_eq!(once, again, "seed {seed}, {fault:?} at {at}");
        }
    }
    let hashes: std::collections::BTreeSet<u64> =
        (0..20).map(|seed| run_with_fault(seed, Omitted::Nothing, 5, Fault::Kill).1).collect();
    assert_eq!(hashes.len(), 20, "other seeds give other runs");
}

/// Performs random operations of all kinds and returns the event hash.
fn run_random_operations(seed: u64) -> u64 {
    let disk = SimulatedDisk::new(seed);
    disk.create_dir_all(Path::new(DIR)).unwrap();
    disk.set_stepped(true);
    disk.set_capacity(Some(200_000));
    let mut random = Random::new(seed);
    let mut queue = disk.write_queue().unwrap();
    for id in 0..300 {
        let one = path(["a", "b", "c"][random.index(3)]);
        let other = path("d");
        if random.chance(50) {
            let fault = Fault::ALL[random.index(Fault::ALL.len())];
            disk.fail_at(disk.operations() + 1 + random.below(5), fault);
        }
        // Errors are expected here.
        let _ = match random.below(10) {
            0 => disk.open(&one, OpenMode::CreateLog).map(drop),
            1 => disk.rename(&one, &other),
            2 => disk.link(&other, &one),
            3 => disk.remove(&one),
            4 => disk.sync_dir(Path::new(DIR)),
            5 => disk.open(&one, OpenMode::Write).and_then(|file| file.sync()),
            6 => disk
                .open(&one, OpenMode::Write)
                .and_then(|file| file.write_at(&vec![1; random.index(9000)], random.below(9000))),
            7 | 8 => disk.open(&one, OpenMode::Log).map(|file| {
                queue.submit(write_of(id, &file, random.below(8) * 4096, &[3; 4096]));
            }),
            _ => {
                queue.complete();
                Ok(())
            }
        };
        if disk.restart().is_some() || random.chance(20) {
            if random.chance(500) {
                disk.kill()
            } else {
                disk.power_cut()
            }
            queue = disk.write_queue().unwrap();
        }
        if id % 10 == 0 {
            check_durable_is_kept(&disk, seed);
        }
    }
    disk.event_hash()
}

/// Checks that `durable_content` predicts the result of a power cut that keeps nothing unsynced.
fn check_durable_is_kept(disk: &SimulatedDisk, seed: u64) {
    let cut = disk.fork(seed);
    cut.set_survival(Survival::NOTHING);
    cut.power_cut();
    for name in ["a", "b", "c", "d"] {
        let durable = disk.durable_content(&path(name));
        assert_eq!(durable, cut.visible_content(&path(name)), "seed {seed}: {name}");
    }
    let used: u64 = cut.files().iter().map(|file| file.len).sum();
    assert!(cut.used() <= used, "seed {seed}: an unlinked file outlived its process");
}

#[test]
fn random_operations_are_deterministic_and_keep_the_invariants() {
    for seed in 0..20 {
        assert_eq!(run_random_operations(seed), run_random_operations(seed), "seed {seed}");
    }
}

#[test]
fn one_seed_decides_differently_at_different_operations() {
    // Regression test. The generator used to advance only at faults, so for a given seed a killed
    // operation either always or never took effect. That hid a log that trusted the page cache.
    let took_place = |at: u64| {
        let disk = disk(1, Survival::NOTHING);
        for _ in 0..at {
            disk.exists(&path("a")).unwrap();
        }
        fail_next(&disk, Fault::Kill);
        assert!(disk.open(&path("a"), OpenMode::Create).is_err());
        disk.restart();
        exists(&disk, "a")
    };
    let count = (0..40).filter(|at| took_place(*at)).count();
    assert!((5..35).contains(&count), "{count} of 40");
}

#[test]
fn seeds_cover_every_survival_probability() {
    let drawn: std::collections::BTreeSet<u32> =
        (0..100).map(|seed| SimulatedDisk::new(seed).survival().sectors).collect();
    assert!(drawn.into_iter().eq([0, 100, 500, 900, 1000]));
}

#[test]
fn the_disk_is_thread_safe() {
    let disk = disk(1, Survival::NOTHING);
    let log = durable_log(&disk, "log", 4 * 65536);
    let queue = disk.write_queue().unwrap();
    let writes: Vec<_> = (0..64).map(|id| write_of(id, &log, id * 4096, &[7; 4096])).collect();
    crate::parallel_map(&writes, 4, |write| write_now(&*queue, write.clone()).unwrap());
    disk.power_cut();
    assert!(read(&disk, "log").unwrap().iter().all(|byte| *byte == 7));
    assert_eq!(disk.counters().durable_writes, 64);
}
