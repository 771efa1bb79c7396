//! Tests the behaviour of the simulated disk that a [script](super::script) cannot express:
//! distributions of random outcomes, several queues, and the means of inspection.
//!
//! `Survival` is the probability, in thousandths, that an unsynced change survives a power cut. In
//! *stepped* mode, a durable write stays in flight until it is completed explicitly or waited for.

use std::collections::BTreeSet;

use super::*;
use crate::SyncMethod;

/// Returns, for each sector of `bytes`, whether all its bytes equal `fill`.
fn sectors_with(bytes: &[u8], fill: u8) -> Vec<bool> {
    bytes.chunks(512).map(|sector| sector.iter().all(|byte| *byte == fill)).collect()
}

/// Creates a disk with a log file of four blocks and a queue. `per_mille` is its `Survival`.
fn with_log(seed: u64, per_mille: u32) -> (Arc<SimulatedDisk>, Arc<dyn File>, Box<dyn WriteQueue>) {
    let disk = disk(seed, Survival::of(per_mille));
    let log = durable_log(&disk, "log", 4 * 4096);
    let queue = disk.write_queue().unwrap();
    (disk, log, queue)
}

/// Returns a write that fills the `id`th block with ones.
fn block(id: u64, log: &Arc<dyn File>) -> DurableWrite {
    write_of(id, log, id * 4096, &[1; 4096])
}

/// Waits for completions, none of which may be an error, and returns their IDs.
fn complete(queue: &dyn WriteQueue) -> Vec<u64> {
    queue.complete().into_iter().map(|one| one.result.map(|()| one.id).unwrap()).collect()
}

#[test]
fn sectors_of_an_unsynced_write_survive_independently() {
    let mut subsets = BTreeSet::new();
    for seed in 0..64 {
        let disk = disk(seed, Survival::of(500));
        durable_file(&disk, "a", &[1; 4096]).write_at(&[2; 4096], 0).unwrap();
        disk.power_cut();

        let bytes = read(&disk, "a").unwrap();
        let old = sectors_with(&bytes, 1);
        let new = sectors_with(&bytes, 2);
        assert!(old.iter().zip(&new).all(|(old, new)| old != new), "seed {seed}: a torn sector");
        subsets.insert(new);
    }
    assert!(subsets.len() > 40, "only {} different outcomes", subsets.len());
}

#[test]
fn a_length_may_survive_without_its_data_as_zeros_or_stale_bytes() {
    let mut bytes = Vec::new();
    for seed in 0..50 {
        let disk = disk(seed, Survival { sectors: 0, lengths: 1000, names: 1000 });
        durable_file(&disk, "removed", &[7; 1024]);
        disk.remove(&path("removed")).unwrap();
        disk.sync_dir(Path::new(DIR)).unwrap();
        durable_file(&disk, "a", b"").write_at(&[2; 1536], 0).unwrap();
        disk.power_cut();
        bytes.extend(read(&disk, "a").unwrap());
    }

    let count = |fill| bytes.chunks(512).filter(|sector| *sector == [fill; 512]).count();

    // Each of the 150 sectors holds zeros, the removed file's bytes or noise, but never the write.
    let [zeros, stale, written] = [0, 7, 2].map(count);
    assert_eq!((bytes.len(), written), (150 * 512, 0));
    assert!(zeros > 20 && stale > 20 && 150 - zeros - stale > 5, "{zeros} zeros, {stale} stale");
}

#[test]
fn all_handles_end_with_the_process() {
    for crash in [SimulatedDisk::power_cut, SimulatedDisk::kill] {
        let (disk, log, queue) = with_log(1, 1000);
        let file = durable_file(&disk, "a", b"content");
        let mount = disk.mount();
        assert!(exists(&mount, "a"));
        crash(&disk);

        let before = (disk.event_hash(), disk.operations());
        assert!(file.read_at(&mut [0; 1], 0).is_err() && file.write_at(b"x", 0).is_err());
        assert!(file.sync().is_err() && file.len().is_err() && file.allocate(1).is_err());
        assert!(write_now(&*queue, block(0, &log)).is_err() && queue.complete().is_empty());
        assert!(mount.exists(&path("a")).is_err() && mount.remove(&path("a")).is_err());
        assert!(mount.write_queue().is_err());
        let old_file = write_now(&*disk.write_queue().unwrap(), block(0, &log));
        assert!(old_file.is_err(), "a new queue does not revive an old file");
        assert_eq!(before, (disk.event_hash(), disk.operations()), "nothing was counted");
        assert!(exists(&disk.mount(), "a"), "a new mount works");
    }
}

#[test]
fn an_operation_interrupted_by_a_power_cut_may_take_effect() {
    type Act = fn(&SimulatedDisk) -> Result<()>;
    let changes: [(&str, Act); 6] = [
        ("created", |disk| disk.open(&path("created"), OpenMode::Create).map(drop)),
        ("renamed", |disk| disk.rename(&path("a"), &path("renamed"))),
        ("a", |disk| disk.remove(&path("a"))),
        ("linked", |disk| disk.link(&path("a"), &path("linked"))),
        ("x/y", |disk| disk.create_dir_all(&path("x/y"))),
        ("LOCK", |disk| disk.lock(&path("LOCK")).map(drop)),
    ];
    for (survival, takes_effect) in [(Survival::NOTHING, false), (Survival::EVERYTHING, true)] {
        for (name, act) in changes {
            let disk = disk(1, survival);
            durable_file(&disk, "a", b"old");
            let existed = exists(&disk, name);
            fail_next(&disk, Fault::PowerCut);
            assert!(act(&disk).is_err() && disk.is_down());

            // A disk that is down does not count the operations that it rejects.
            let operations = disk.operations();
            assert!(act(&disk).is_err() && disk.operations() == operations);
            disk.restart();
            assert_eq!(exists(&disk, name) != existed, takes_effect, "{name}");
        }
    }
}

#[test]
fn a_write_interrupted_by_a_kill_stores_any_prefix() {
    let mut lens = BTreeSet::new();
    for seed in 0..100 {
        let disk = disk(seed, Survival::NOTHING);
        let file = durable_file(&disk, "a", b"");
        fail_next(&disk, Fault::Kill);
        assert!(file.write_at(&[1; 10], 0).is_err());
        assert_eq!(disk.restart(), Some(Fault::Kill));
        lens.insert(read(&disk, "a").unwrap().len());
    }
    assert!(lens.contains(&0) && lens.contains(&10) && lens.len() > 5, "{lens:?}");
}

#[test]
fn a_short_write_performs_a_proper_prefix() {
    for seed in 0..50 {
        let (disk, log, queue) = with_log(seed, 0);
        let file = durable_file(&disk, "a", b"");
        fail_next(&disk, Fault::ShortWrite);
        let error = file.write_at(&[1; 100], 0).unwrap_err();
        assert!(matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::WriteZero));
        let bytes = read(&disk, "a").unwrap();
        assert!(bytes.len() < 100 && bytes.iter().all(|byte| *byte == 1), "seed {seed}");

        fail_next(&disk, Fault::ShortWrite);
        assert!(write_now(&*queue, block(0, &log)).is_err());
        let sectors = sectors_with(&disk.visible_content(&path("log")).unwrap(), 1);
        assert!(sectors.is_sorted_by(|one, next| one >= next), "seed {seed}: {sectors:?}");
        assert!(!sectors[7], "seed {seed}: not all of it");
    }
}

#[test]
fn a_failed_sync_is_never_healed_by_a_later_one() {
    let mut lost = 0;
    let mut saw_new = 0;
    for seed in 0..100 {
        let disk = disk(seed, Survival::of(500));
        let file = durable_file(&disk, "a", &[1; 2048]);
        file.write_at(&[2; 2048], 0).unwrap();
        fail_next(&disk, Fault::Eio);
        file.sync().unwrap_err();
        let seen = disk.visible_content(&path("a")).unwrap();
        assert!(seen == [1; 2048] || seen == [2; 2048], "seed {seed}: the cache holds a mixture");
        saw_new += u32::from(seen[0] == 2);

        file.sync().unwrap();
        file.sync().unwrap();
        disk.set_survival(Survival::EVERYTHING);
        disk.power_cut();
        lost += usize::from(sectors_with(&read(&disk, "a").unwrap(), 2).contains(&false));
    }
    assert!(lost > 80, "{lost} of 100 failed syncs lost something");
    assert!((21..80).contains(&saw_new), "{saw_new} of 100 left the new bytes in the cache");
}

#[test]
fn a_failed_write_leaves_no_dirty_sectors() {
    for seed in 0..50 {
        let (disk, log, queue) = with_log(seed, 500);
        fail_next(&disk, Fault::Eio);
        let error = write_now(&*queue, block(0, &log)).unwrap_err();
        let expected = Some(crate::platform::MEDIA_ERROR);
        assert!(matches!(error, Error::Io { source, .. } if source.raw_os_error() == expected));
        let seen = disk.visible_content(&path("log")).unwrap();
        assert!(seen.chunks(512).all(|sector| sector == [sector[0]; 512]), "seed {seed}: torn");

        log.sync().unwrap();
        let durable = disk.durable_content(&path("log")).unwrap();
        disk.set_survival(Survival::EVERYTHING);
        disk.power_cut();
        assert_eq!(read(&disk, "log").unwrap(), durable, "seed {seed}: nothing was left unsynced");
    }
}

#[test]
fn a_waiting_caller_makes_progress_in_any_order() {
    let mut orders = BTreeSet::new();
    for seed in 0..100 {
        let (disk, log, queue) = with_log(seed, 0);
        disk.set_stepped(true);
        queue.submit_all((0..4).map(|id| block(id, &log)).collect());
        assert!(disk.in_flight().iter().map(|write| write.offset).eq([0, 4096, 8192, 12288]));

        let order: Vec<_> = (0..5).flat_map(|_| complete(&*queue)).collect();
        assert_eq!(order.len(), 4, "seed {seed}");
        orders.insert(order);
    }
    assert!(orders.len() > 15, "only {} of 24 orders", orders.len());
}

#[test]
fn a_queue_sees_neither_the_completions_of_another_nor_the_files_of_another_disk() {
    let (disk, log, one) = with_log(1, 0);
    let other = disk.write_queue().unwrap();
    disk.set_stepped(true);
    one.submit(block(1, &log));
    other.submit(block(2, &log));
    assert_eq!([&other, &other, &one].map(|queue| complete(&**queue)), [&[2][..], &[], &[1]]);

    let foreign = write_now(&*one, block(0, &with_log(2, 0).1));
    assert!(matches!(foreign, Err(Error::InvalidOption { .. })), "{foreign:?}");
}

#[test]
fn writes_in_flight_are_torn_by_a_power_cut() {
    let mut torn = 0;
    for seed in 0..50 {
        let (disk, log, queue) = with_log(seed, 500);
        disk.set_stepped(true);
        queue.submit(block(0, &log));
        disk.power_cut();
        assert!(queue.complete()[0].result.is_err(), "the process that waited is gone");
        assert!(queue.complete().is_empty());

        let survived = sectors_with(&read(&disk, "log").unwrap()[..4096], 1);
        torn += usize::from(survived.contains(&true) && survived.contains(&false));
    }
    assert!(torn > 40, "{torn} of 50 torn");
}

#[test]
fn the_disk_reports_its_profile_and_the_state_of_its_files() {
    let disk = disk(1, Survival::NOTHING);
    let profile = disk.profile();
    assert_eq!(profile.sync_method, SyncMethod::Simulated);
    assert_eq!((profile.alignment, profile.depth_max), (4096, 8));

    durable_file(&disk, "a", b"first").write_at(b"SECOND", 5).unwrap();
    let report = &disk.files()[0];
    assert_eq!((report.len, report.durable_len, report.unsynced_sectors), (11, Some(5), 1));
}

#[test]
#[should_panic(expected = "none: entity not found")]
fn corrupting_a_missing_file_panics() {
    disk(1, Survival::NOTHING).flip_bit(&path("none"), 0);
}
