//! Scenarios that depend on a seed. They run as tests, and `canaries.rs` runs them again with a
//! deliberate bug switched on, which they must detect.
//!
//! A `Follower` reads the files of a log that another process writes. It must give up if durable
//! records are missing, and not take the damage for the end of the log.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. On a *stepped* disk, a write
//! stays in flight until the test completes it or waits for it.

use std::mem::ManuallyDrop;

use strandline_wal::{Follower, WATERMARK_FILE};

use super::model::{Family, resizing};
use super::small_log::{self, End};
use super::*;

/// Kills a process with writes in flight, then appends from a new process. The writes of the first
/// reach the disk late, and the records of the second must survive.
pub(crate) fn orphaned_writes(seed: u64) {
    const DATA: Series = Series(|lsn| numbered(lsn, 700));
    let (disk, wal) = create(seed, small());
    disk.set_stepped(true);
    for len in [100, 6000, 9000] {
        wal.append(&vec![1; len]).unwrap();
        wal.pump().unwrap();
    }
    disk.kill();
    disk.set_stepped(false);

    let mut wal = open(&disk, small());
    let recovered = wal.last().0;
    DATA.write(&wal, 12);
    for _ in 0..2 {
        disk.kill();
        wal = open(&disk, small());
    }
    assert_eq!(DATA.read(&wal, recovered + 1).unwrap(), recovered + 12);
}

/// A record that needs larger segments than the smallest, and then small ones.
pub(crate) const GROWING: Series =
    Series(|lsn| numbered(lsn, if lsn == 1 { 100_000 } else { 300 }));

/// Writes small groups into reserved segments, on a disk that completes writes in any order.
pub(crate) fn reordered_zeros(seed: u64) {
    let mut random = Random::new(seed);
    let (disk, wal) = create(seed, resizing(small()));
    disk.set_reserves_zeros(true);
    GROWING.write(&wal, 1);

    disk.set_stepped(true);
    for _ in 0..100 {
        GROWING.append(&wal, 1).and_then(|_| wal.pump()).unwrap();
        for _ in 0..random.index(3) {
            disk.complete_one();
        }
    }
    wal.sync().unwrap();

    disk.power_cut();
    assert_eq!(GROWING.read(&open(&disk, resizing(small())), 1).unwrap(), 101);
}

/// Flips one bit in the active segment, and returns whether the corruption was reported.
pub(crate) fn flipped_bit(seed: u64, bit: Option<u64>, family: Family) -> bool {
    let mut random = Random::new(seed);
    let (disk, options) = family.set_up(seed, small());
    let wal = open(&disk, options.clone());
    let written = (0..8).map(|_| write_random(&wal, &mut random)).collect();
    // Closing writes a marker, which proves that the last group was durable.
    wal.close().unwrap();
    // The segment alone must reveal the corruption, because the watermark can lag.
    disk.lose(&Path::new(DIR).join(WATERMARK_FILE));

    disk.flip_bit(&segment_path(1), bit.unwrap_or_else(|| random.below(10 * BLOCK * 8)));
    recover(&disk, options).map_or(true, |(wal, _)| reading_fails(&wal, &written))
}

/// Misdirects the last write onto an older group of the same segment, then kills the process.
pub(crate) fn misdirected_write(seed: u64, family: Family) {
    let mut random = Random::new(seed);
    let (disk, options) = family.set_up(seed, small());
    let wal = open(&disk, options.clone());
    let count = 2 + random.below(6);
    let mut written: Contents = (0..count).map(|_| write_random(&wal, &mut random)).collect();

    // The intended location stays empty, so it looks like the end of the log.
    disk.misdirect_next_write(BLOCK * (1 + random.below(count)));
    written.extend([write_random(&wal, &mut random)]);
    disk.kill();

    // No later group proves that the last one was durable, so a suspect tail is the best possible
    // report.
    if let Ok((wal, Recovery { tail: Tail::Clean, .. })) = recover(&disk, options) {
        reading_fails(&wal, &written);
    }
}

/// The state of the watermark when a follower reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Mark {
    Current,
    Stale,
    Missing,
}

/// Creates a log with a large segment and one record, and a follower at its end.
pub(crate) fn followed_log() -> (Arc<SimulatedDisk>, Wal, Follower) {
    let (disk, wal) = create(1, fixed_size(4 << 20));
    write(&wal, b"first");
    wal.prepare(true).unwrap();
    let follower = Follower::at_end(&*disk, Path::new(DIR)).unwrap();
    (disk, wal, follower)
}

/// Reads the new records. Returns `None` if the follower gives up.
pub(crate) fn follow(disk: &SimulatedDisk, follower: Follower) -> Option<Follower> {
    follower.read(disk, |_, _| Some(()))
}

/// Zeroes the header of a group of `len` times `byte` that a follower has not read yet.
pub(crate) fn follow_lost_header(len: usize, byte: u8, mark: Mark, end: End) {
    let (disk, wal, follower) = followed_log();
    let watermark = Path::new(DIR).join(WATERMARK_FILE);
    let stale = disk.visible_content(&watermark).unwrap();
    let damaged = write(&wal, &vec![byte; len]);
    write(&wal, b"later");
    match end {
        End::Closed => wal.close().unwrap(),
        End::Idle => wal.prepare(true).unwrap(),
        End::Killed => {}
    }
    match mark {
        Mark::Current => {}
        Mark::Stale => disk.corrupt(&watermark, 0, &stale),
        Mark::Missing => disk.lose(&watermark),
    }

    let (path, group) = &groups(&disk)[&damaged.0];
    disk.corrupt(path, group.offset, &[0; 512]);
    let case = format!("{len} times {byte}, {mark:?}, {end:?}");
    assert!(follow(&disk, follower).is_none(), "{case}: no error was reported");
}

/// Erases all groups that a follower has not read yet, so that only the watermark knows of them.
pub(crate) fn follow_lost_end() {
    let (disk, wal, follower) = followed_log();
    let lost = write(&wal, b"lost");
    wal.prepare(true).unwrap();

    let (path, group) = &groups(&disk)[&lost.0];
    disk.corrupt(path, group.offset, &[0; 2 * BLOCK_LEN]);
    assert!(follow(&disk, follower).is_none(), "records are missing, but no error was reported");
}

/// Damages each group of the newest segment that a later one proves durable. The log must open
/// exactly if none of the group's records is needed.
pub(crate) fn skip_unneeded(end: End) {
    let log = small_log::written(end);
    let path = newest_segment(&log.disk);
    let content = log.disk.visible_content(&path).unwrap();
    let last = *log.records.keys().last().unwrap();

    let with_records = groups_in(&content).filter(|group| group.count > 0);
    for group in with_records.filter(|group| !log.is_unproven(group.first.0)) {
        let after = group.first.0 + u64::from(group.count);
        let unneeded = |lsn| Options { unneeded: Some(Lsn(lsn)), ..small() };
        for disk in [
            with_bytes(&log.disk, &path, group.offset, &[0; 512]),
            with_flipped_bit(&log.disk, &path, 8 * (group.offset + 66)),
            with_bad_sector(&log.disk, &path, group.offset),
        ] {
            let before = segment_files(&disk);

            // The group's last record is `after - 1`, so it is still needed here.
            assert!(recover(&disk, unneeded(after - 2)).is_err(), "a needed record was skipped");
            assert!(segment_files(&disk) == before, "a log that is refused is not changed");

            // The first opening starts a new segment, after which the option is not needed.
            for options in [unneeded(after - 1), small()] {
                let wal = open(&disk, options);
                assert_eq!(wal.last(), Lsn(last));
                assert!(read_one(&wal, group.first.0).is_err());
                assert!(contents_from(&wal, Lsn(after)).iter().eq(log.records.range(after..)));
                lose_unsynced(&disk);
            }
        }
    }
}

fn write_random(wal: &Wal, random: &mut Random) -> (u64, Vec<u8>) {
    let mut payload = vec![0; 1 + random.index(300)];
    random.fill(&mut payload);
    (write(wal, &payload).0, payload)
}

/// Reads a corrupted log, which must either return every record or report the corruption.
fn reading_fails(wal: &Wal, written: &Contents) -> bool {
    let (found, error) = read_until_error(&mut wal.reader(Lsn(1)));
    assert!(error.is_some() || found == *written, "records differ, but no error was reported");
    error.is_some()
}

/// Repairs an open segment with the rules of Windows, which refuse to rename over it. A fault hits
/// each operation in turn, and a power cut follows. The log must then open and be repairable.
pub(crate) fn repair_with_windows_rules(seed: u64) {
    const DATA: Series = Series(|lsn| numbered(lsn, 5000));
    let written = SimulatedDisk::new(seed);
    written.set_windows_rules(true);
    written.set_survival(Survival::of(500));
    DATA.write(&open(&written, small()), 20);
    let (path, group) = groups(&written).remove(&10).unwrap();
    written.flip_bit(&path, (group.offset + 100) * 8);

    // A short write does not apply to a rename, and stands for up to two sharing violations there.
    let faults = [Fault::PowerCut, Fault::Kill, Fault::Eio, Fault::ShortWrite];
    at_every_operation(&faults, 1, |injection| {
        let disk = written.fork(seed + injection.at);
        let wal = open(&disk, small());
        if injection.fault == Fault::ShortWrite {
            disk.hold_files_from(disk.operations() + injection.at, 1 + injection.at % 2);
        }
        let outcome = injection.run(&disk, || DATA.repair(&wal, 10..11));
        assert!(outcome.is_ok() || injection.was_reached(), "{outcome:?}");
        if disk.restart() == Some(Fault::Kill) {
            drop(open(&disk, small()));
        }

        disk.power_cut();
        let wal = open(&disk, small());
        let repaired = DATA.repair(&wal, 10..11).unwrap();
        assert!(outcome.is_err() || repaired.records == 0, "the repair was undone");
        assert_eq!(DATA.read(&wal, 1).unwrap(), 20);
        drop(wal);
        assert!(disk.files().iter().all(|file| !file.path.to_string_lossy().contains(".replace")));
    });
}

/// Lets the disk fail for a while, several times, and resumes the log after each outage. The disk
/// may fail again or lose its power meanwhile. Returns how often the log was poisoned.
pub(crate) fn resume_after_outages(seed: u64, family: Family) -> u32 {
    const DATA: Series = Series(|lsn| numbered(lsn, 900 + 2000 * (lsn % 4) as usize));
    let (disk, options) = family.set_up(seed, small());
    let mut random = Random::new(seed);
    disk.set_survival(Survival::draw(&mut random));
    // Closing a log whose assertion has failed would panic again, and abort the process.
    let wal = ManuallyDrop::new(open(&disk, options.clone()));
    let mut poisonings = 0;

    while poisonings < 5 && !disk.is_down() {
        let soon = disk.operations() + random.index(40) as u64;
        disk.fail_writes_from(soon, [2, 3, 4, 7, 1000][random.index(5)]);
        for _ in 0..20 {
            let _ = DATA.append(&wal, 1 + random.index(4)).and_then(|_| wal.pump());
            if random.index(3) == 0 {
                let _ = wal.sync();
                wal.trim(Lsn(wal.durable().0.saturating_sub(20)));
                let _ = wal.prepare(random.index(2) == 0);
            }
        }
        poisonings += u32::from(wal.stats().space == Space::Poisoned);

        for _ in 0..random.index(4) {
            let soon = disk.operations() + random.index(25) as u64;
            disk.fail_writes_from(soon, 1 + random.index(4) as u64);
            if random.index(10) == 0 {
                disk.fail_at(soon + random.index(10) as u64, Fault::PowerCut);
            }
            let _ = wal.resume();
        }
        if !disk.is_down() {
            disk.clear_faults();
            wal.resume().unwrap();
            assert_eq!(wal.durable(), wal.last(), "an accepted record is missing");
            DATA.assert_intact(&wal, wal.first().0);
        }
    }

    let first = wal.first();
    let durable = wal.durable();
    reboot(&disk);
    disk.clear_faults();
    drop(ManuallyDrop::into_inner(wal));
    let wal = open(&disk, options);
    assert!(wal.first() <= first && wal.last() >= durable, "a durable record is missing");
    DATA.assert_intact(&wal, first.0);
    poisonings
}
