//! Footers of sealed segments speed up seeking and reveal a lost newest segment, but reading never
//! depends on them.
//!
//! The tests corrupt, swap or forge the footers of a log and reopen it. To see whether a reader
//! used a footer, they corrupt an earlier group, which a scan from the start would hit.
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Error, Lsn, Options, Salvage, Wal, inspect_segment, verify};

use crate::common::DIR;
use crate::common::read_back;
use crate::common::sweep::extent;

const SEGMENT: u64 = 1 << 20;
const BLOCK: u64 = 4096;
/// The number of 1,000-byte records, which is enough to fill a few segments.
const RECORDS: u64 = 4000;

fn open(disk: &Arc<SimulatedDisk>) -> Result<Wal, Error> {
    let options = Options {
        segment_size: SEGMENT,
        segment_size_min: SEGMENT,
        group_size_max: 16 << 10,
        background: false,
        new_log_id: 7,
        ..Options::default()
    };
    Ok(Wal::open(disk.clone(), Path::new(DIR), options)?.0)
}

fn payload(lsn: u64) -> Vec<u8> {
    [&lsn.to_le_bytes()[..], &[9; 992]].concat()
}

fn append(wal: &Wal, count: u64) {
    for _ in 0..count {
        let lsn = wal.append(&payload(wal.last().0 + 1)).unwrap();
        if lsn.0.is_multiple_of(8) {
            wal.wait(lsn).unwrap();
        }
    }
    wal.sync().unwrap();
}

/// Writes a log of several segments with footers, and kills the process.
fn written() -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(3);
    let wal = open(&disk).unwrap();
    append(&wal, RECORDS);
    let sealed = u64::try_from(wal.stats().segments_in_use).unwrap() - 1;
    assert!(sealed >= 3, "a few segments");
    assert_eq!(wal.stats().footers, sealed, "each one has its footer");
    killed(&disk, wal)
}

/// Kills the process and returns the disk for the next one.
fn killed(disk: &Arc<SimulatedDisk>, wal: Wal) -> Arc<SimulatedDisk> {
    disk.kill();
    drop(wal);
    disk.restart();
    disk.mount()
}

/// Returns the segments in use, ordered by sequence number.
fn segments(disk: &SimulatedDisk) -> Vec<PathBuf> {
    let mut found: Vec<_> = disk
        .files()
        .into_iter()
        .filter(|file| file.path.extension().is_some())
        .map(|file| (disk.visible_content(&file.path).unwrap(), file.path))
        .filter(|(content, _)| content[6] == 2)
        .map(|(content, path)| (u64::from_le_bytes(content[16..24].try_into().unwrap()), path))
        .collect();
    found.sort();
    found.into_iter().map(|(_, path)| path).collect()
}

fn footer(disk: &SimulatedDisk, path: &Path) -> Vec<u8> {
    disk.visible_content(path).unwrap()[usize::try_from(SEGMENT - BLOCK).unwrap()..].to_vec()
}

/// Reads and checks the records from `from` onwards, and returns their number.
fn read(wal: &Wal, from: u64) -> Result<u64, Error> {
    Ok(read_back::read(wal, Lsn(from), payload)?.len() as u64)
}

/// Returns the first LSN after the oldest segment.
fn end_of_oldest(wal: &Wal) -> u64 {
    wal.segment_end(wal.first()).unwrap().0
}

/// Regression test: in segments sealed before the log was opened, readers scanned from the first
/// group.
#[test]
fn readers_of_old_segments_seek_by_the_footer() {
    let disk = written();
    let oldest = segments(&disk)[0].clone();
    let corrupt = disk.fork(1);
    corrupt.flip_bit(&oldest, (BLOCK + 100) * 8);
    let wal = open(&corrupt).unwrap();
    let end = end_of_oldest(&wal);
    assert_eq!(
        read(&wal, end - 1).unwrap(),
        RECORDS - end + 2,
        "the reader skips the corrupt group"
    );
    let mut found = 0;
    for lsn in 1..end {
        found += u64::from(read_one(&wal, lsn));
    }
    // The first group is corrupt, but later groups are reached from a nearby footer entry.
    assert!(found + 80 > end, "{found} of {end}");
    assert!(
        matches!(read(&wal, 1), Err(Error::Corruption { .. })),
        "the corruption is still reported"
    );
    drop(wal);
    // Without the footer, readers hit the corruption and search for the next valid group.
    corrupt.corrupt(&oldest, SEGMENT - BLOCK, &[0; 4096]);
    let wal = open(&corrupt).unwrap();
    assert_eq!(
        (1..end).filter(|lsn| read_one(&wal, *lsn)).count(),
        usize::try_from(found).unwrap()
    );
    assert!(matches!(read(&wal, 1), Err(Error::Corruption { offset: BLOCK, .. })));
    assert_eq!(read(&wal, end).unwrap(), RECORDS - end + 1, "other segments are unaffected");
}

fn read_one(wal: &Wal, lsn: u64) -> bool {
    let Ok(Some(records)) = wal.reader(Lsn(lsn)).next_records() else { return false };
    let (found, record) = records.iter().next().unwrap().unwrap();
    (found, record.payload) == (Lsn(lsn), &payload(lsn)[..])
}

/// Corrupts single bytes of a footer, and then all of it. Every record must stay readable.
#[test]
fn corrupt_footers_are_ignored() {
    let disk = written();
    let paths = segments(&disk);
    let old = footer(&disk, &paths[0]);
    let entries = 64..64 + 8 * usize::from(u16::from_le_bytes([old[6], old[7]]));
    assert!(entries.len() > 8);
    for byte in (0..entries.end).step_by(extent(47, 7)).chain([4095]) {
        let corrupt = disk.fork(1);
        corrupt.corrupt(
            &paths[1],
            SEGMENT - BLOCK + u64::try_from(byte).unwrap(),
            &[old[byte] ^ 0x55],
        );
        let wal = open(&corrupt).unwrap();
        let end = end_of_oldest(&wal);
        assert!((end..end + 100).all(|lsn| read_one(&wal, lsn)), "byte {byte}");
    }
    for content in [vec![0; 4096], vec![0xff; 4096], old] {
        // The last case is the footer of another segment, as after a misdirected write.
        let corrupt = disk.fork(1);
        for path in &paths[1..] {
            corrupt.corrupt(path, SEGMENT - BLOCK, &content);
        }
        let found = verify(&*corrupt, Path::new(DIR)).unwrap();
        assert!(found.corruptions.is_empty(), "{:?}", found.corruptions);
        assert_eq!(found.footers, 1);
        let wal = open(&corrupt).unwrap();
        assert_eq!(read(&wal, 1).unwrap(), RECORDS);
    }
    let unreadable = disk.fork(1);
    paths.iter().for_each(|path| unreadable.make_unreadable(path, SEGMENT - 512));
    assert_eq!(read(&open(&unreadable).unwrap(), 1).unwrap(), RECORDS);
}

/// If a footer has wrong offsets but a valid checksum, readers find the groups without it.
#[test]
fn a_forged_footer_is_detected() {
    let disk = written();
    let paths = segments(&disk);
    for (shift_of_position, shift_of_block) in [(3, 0), (0, 1), (200, 0), (0, 40)] {
        let forged = disk.fork(1);
        for path in &paths[..paths.len() - 1] {
            let mut footer = footer(&disk, path);
            let count = usize::from(u16::from_le_bytes([footer[6], footer[7]]));
            // Drop the last entry, so that the shifted offsets stay inside the segment.
            footer[6..8].copy_from_slice(&u16::try_from(count - 1).unwrap().to_le_bytes());
            footer[64 + 8 * (count - 1)..].fill(0);
            for place in footer[64..64 + 8 * (count - 1)].chunks_exact_mut(8) {
                for (half, shift) in [(0, shift_of_position), (4, shift_of_block)] {
                    let number = u32::from_le_bytes(place[half..half + 4].try_into().unwrap());
                    place[half..half + 4].copy_from_slice(&(number + shift).to_le_bytes());
                }
            }
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(&footer[..60]);
            hasher.update(&footer[64..]);
            let crc = hasher.finalize();
            footer[60..64].copy_from_slice(&crc.to_le_bytes());
            forged.corrupt(path, SEGMENT - BLOCK, &footer);
        }
        let found = verify(&*forged, Path::new(DIR)).unwrap();
        assert_eq!((found.footers, found.corruptions.len()), (0, 0));
        let wal = open(&forged).unwrap();
        let missed = (1..=RECORDS).step_by(extent(7, 1)).find(|lsn| !read_one(&wal, *lsn));
        assert_eq!(missed, None, "{shift_of_position} positions, {shift_of_block} blocks");
    }
}

/// A recycled file gets its old footer back, whose groups no longer exist.
#[test]
fn the_stale_footer_of_a_recycled_segment_is_ignored() {
    let disk = SimulatedDisk::new(3);
    let wal = open(&disk).unwrap();
    append(&wal, RECORDS);
    wal.prepare(false).unwrap();
    let olds: Vec<_> =
        segments(&disk).iter().map(|path| (path.clone(), footer(&disk, path))).collect();
    wal.trim(Lsn(RECORDS));
    wal.prepare(false).unwrap();
    append(&wal, 2 * RECORDS);
    wal.close().unwrap();
    let mut count = 0;
    for path in segments(&disk) {
        if let Some((_, old)) = olds.iter().find(|(other, _)| *other == path) {
            disk.corrupt(&path, SEGMENT - BLOCK, old);
            count += 1;
        }
    }
    assert!(count > 0, "files were used again");
    let sealed = segments(&disk).len() - 1;
    let found = verify(&*disk, Path::new(DIR)).unwrap();
    assert!(found.footers <= sealed - (count - 1), "{} of {sealed}, {count}", found.footers);
    let wal = open(&disk).unwrap();
    let missed =
        (wal.first().0..=3 * RECORDS).step_by(extent(7, 1)).find(|lsn| !read_one(&wal, *lsn));
    assert_eq!(missed, None);
}

/// The next segment's header decides where a segment ends, even if the footer disagrees.
#[test]
fn a_truncation_overrides_the_footer() {
    let disk = SimulatedDisk::new(3);
    let wal = open(&disk).unwrap();
    append(&wal, RECORDS);
    wal.prepare(false).unwrap();
    let last = end_of_oldest(&wal) + 300;
    wal.truncate(Lsn(last)).unwrap();
    append(&wal, 50);
    wal.prepare(true).unwrap();
    wal.close().unwrap();
    let found = verify(&*disk, Path::new(DIR)).unwrap();
    assert_eq!((found.segments, found.footers, found.corruptions.len()), (3, 2, 0));
    let wal = open(&disk).unwrap();
    assert_eq!(wal.last(), Lsn(last + 50));
    assert!((1..=last + 50).all(|lsn| read_one(&wal, lsn)));
    assert_eq!(read(&wal, 1).unwrap(), last + 50);
}

#[test]
fn a_repaired_segment_gets_a_new_footer() {
    let disk = written();
    let oldest = segments(&disk)[0].clone();
    disk.flip_bit(&oldest, (8 * BLOCK + 100) * 8);
    let wal = open(&disk).unwrap();
    while !wal.scrub(SEGMENT).unwrap().finished {}
    let corruption = wal.corruptions()[0].clone();
    let payloads: Vec<_> = (corruption.first.0..corruption.end.0).map(payload).collect();
    let kind = strandline_wal::record::Kind::ENTRY;
    let records: Vec<_> =
        payloads.iter().map(|payload| strandline_wal::record::Record { kind, payload }).collect();
    wal.repair(corruption.first, &records).unwrap();
    let end = end_of_oldest(&wal);
    wal.close().unwrap();
    let found = verify(&*disk, Path::new(DIR)).unwrap();
    assert_eq!((found.segments - found.footers, found.corruptions.len()), (1, 0));
    disk.flip_bit(&oldest, (BLOCK + 100) * 8);
    let wal = open(&disk).unwrap();
    assert!(read_one(&wal, end - 1), "the reader seeks with the footer");
}

/// A failed footer write does not affect the log.
#[test]
fn a_footer_that_cannot_be_written_is_left_out() {
    let disk = SimulatedDisk::new(3);
    let wal = open(&disk).unwrap();
    append(&wal, RECORDS);
    wal.seal().unwrap();
    let footers = wal.stats().footers;
    disk.fail_at(disk.operations() + 1, Fault::Eio);
    append(&wal, 10);
    let stats = wal.stats();
    assert_eq!((disk.counters().faults, stats.footers, stats.rewrites), (1, footers, 0));
    disk.power_cut();
    drop(wal);
    disk.restart();
    let disk = disk.mount();
    let wal = open(&disk).unwrap();
    assert_eq!(read(&wal, 1).unwrap(), RECORDS + 10);
}

#[test]
fn the_background_worker_writes_footers() {
    let disk = SimulatedDisk::new(3);
    let options = Options {
        segment_size: SEGMENT,
        segment_size_min: SEGMENT,
        group_size_max: 16 << 10,
        ..Options::default()
    };
    let (wal, _) = Wal::open(disk, Path::new(DIR), options).unwrap();
    append(&wal, RECORDS);
    // No commit follows that would write the last footer.
    wal.seal().unwrap();
    let sealed = u64::try_from(wal.stats().segments_in_use).unwrap() - 1;
    let since = std::time::Instant::now();
    while wal.stats().footers < sealed {
        assert!(since.elapsed().as_secs() < 300, "{:?}", wal.stats());
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

#[test]
fn inspection_shows_the_footer() {
    let disk = written();
    let paths = segments(&disk);
    let text = inspect_segment(&*disk, &paths[0]).unwrap();
    let line = text.lines().last().unwrap();
    assert!(line.starts_with("1044480: footer of sequence 1, positions 1 to "), "{line}");
    let newest = inspect_segment(&*disk, paths.last().unwrap()).unwrap();
    assert!(!newest.contains("footer"), "{newest}");
}

/// Regression test: if the newest segment was lost or replaced by an old copy, the log silently
/// ended before it. The footer of the previous segment proves that it existed.
#[test]
fn the_previous_footer_reveals_a_lost_newest_segment() {
    let disk = written();
    let newest = segments(&disk).pop().unwrap();
    let lost = disk.fork(1);
    lost.lose(&newest);
    let old = disk.fork(1);
    old.corrupt(&newest, 0, &vec![0; usize::try_from(SEGMENT).unwrap()]);
    for disk in [lost, old] {
        let before: Vec<_> = segments(&disk).iter().map(|path| footer(&disk, path)).collect();
        for _ in 0..2 {
            assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
        }
        let after: Vec<_> = segments(&disk).iter().map(|path| footer(&disk, path)).collect();
        assert_eq!(after, before, "the footers are not changed");
        let found = verify(&*disk, Path::new(DIR)).unwrap();
        assert_eq!(found.corruptions.len(), 1);
        // This also holds if the caller needs only LSNs beyond the remaining log.
        for needed in [Lsn(1), found.last, found.last.next(), Lsn(RECORDS), Lsn(2 * RECORDS)] {
            let disk = disk.fork(1);
            let dir = Path::new(DIR);
            let plan = Salvage::apply(&*disk, dir, needed, None).unwrap();
            let cut = plan.cut.unwrap();
            assert!(!plan.is_applied && cut.first == needed.max(found.last.next()), "{plan:?}");
            let salvage = Salvage::apply(&*disk, dir, needed, Some(cut.first)).unwrap();
            assert!(salvage.is_applied);
            assert_eq!(open(&disk).unwrap().last().next(), cut.first);
        }
    }
}

/// Regression test: the footer was written late and without a sync. Until then, the newest file
/// could be lost with acknowledged records, and the log opened without them.
#[test]
fn a_lost_file_is_detected_from_its_first_acknowledged_record_on() {
    for is_stepped in [false, true] {
        let disk = SimulatedDisk::new(3);
        disk.set_survival(Survival::NOTHING);
        disk.set_stepped(is_stepped);
        let wal = open(&disk).unwrap();
        for count in 2..5 {
            while wal.stats().segments_in_use < count {
                wal.wait(wal.append(&[7; 100_000]).unwrap()).unwrap();
            }

            let lost = disk.fork(1);
            lost.power_cut();
            lost.lose(segments(&lost).last().unwrap());
            let opened = open(&lost).map(|wal| wal.last());
            assert!(matches!(opened, Err(Error::Corruption { .. })), "{count}: {opened:?}");
        }
    }
}

/// A footer must not be written before the next segment's header is durable. Here that header fails
/// twice, and then a repair makes a footer due.
#[test]
fn a_footer_waits_for_a_header_that_failed() {
    let disk = written();
    let oldest = segments(&disk)[0].clone();
    disk.flip_bit(&oldest, (8 * BLOCK + 100) * 8);
    disk.set_survival(Survival::NOTHING);
    let wal = open(&disk).unwrap();
    while !wal.scrub(SEGMENT).unwrap().finished {}
    let corruption = wal.corruptions()[0].clone();
    let repair = |first: u64, end: u64| {
        let payloads: Vec<_> = (first..end).map(payload).collect();
        let kind = Kind::ENTRY;
        let records: Vec<_> = payloads.iter().map(|payload| Record { kind, payload }).collect();
        wal.repair(Lsn(first), &records)
    };
    // Repairing the active segment seals it first, which needs a new header.
    disk.fail_writes_from(0, 2);
    repair(RECORDS, RECORDS + 1).unwrap_err();
    disk.clear_faults();
    assert_eq!(repair(corruption.first.0, corruption.end.0).unwrap().places, 1);
    wal.prepare(false).unwrap();
    disk.kill();
    assert_eq!(open(&disk.mount()).unwrap().last(), Lsn(RECORDS));
}

/// Regression test: a footer that a crash had prevented was never written later, so a loss of the
/// newest segment went undetected.
#[test]
fn a_footer_that_a_crash_prevented_is_written_after_reopening() {
    let disk = SimulatedDisk::new(8);
    let wal = open(&disk).unwrap();
    append(&wal, 8);
    wal.seal().unwrap();
    assert_eq!(wal.stats().footers, 0);
    disk.kill();
    drop(wal);
    disk.restart();
    let disk = disk.mount();
    let wal = open(&disk).unwrap();
    append(&wal, 8);
    assert_eq!(wal.stats().footers, 1);
    wal.close().unwrap();
    disk.lose(&segments(&disk).pop().unwrap());
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// Regression test: a segment without live records got no footer. If its successor was lost, it
/// passed for the newest segment, so dropped records came back and acknowledged ones disappeared.
#[test]
fn a_lost_file_is_detected_after_a_segment_without_live_records() {
    let drops: [fn(&Wal); 3] = [
        |wal| wal.truncate(Lsn(end_of_oldest(wal) - 5)).unwrap(),
        |wal| wal.reset(Lsn(RECORDS + 100)).unwrap(),
        |wal| {
            let segments = wal.stats().segments_in_use;
            while wal.stats().segments_in_use == segments {
                append(wal, 1);
            }
            wal.trim(wal.last());
        },
    ];
    for (case, drop_some) in drops.into_iter().cycle().take(6).enumerate() {
        let mut disk = written();
        let mut wal = open(&disk).unwrap();
        drop_some(&wal);
        if case >= 3 {
            // Kill the process before the footer of a reset is written.
            disk = killed(&disk, wal);
            wal = open(&disk).unwrap();
        }
        append(&wal, 3);
        let disk = killed(&disk, wal);
        disk.remove(segments(&disk).last().unwrap()).unwrap();
        let opened = open(&disk).map(|wal| wal.last());
        assert!(matches!(opened, Err(Error::Corruption { .. })), "case {case}: {opened:?}");
    }
}

/// The same applies after a segment whose first group failed and was rewritten in the lost one.
#[test]
fn a_lost_file_is_detected_after_a_failed_segment() {
    // Fail the header of a new segment or its first group. The footer comes between them.
    for nth in [1, 3] {
        let disk = written();
        let wal = open(&disk).unwrap();
        wal.truncate(Lsn(RECORDS - 1)).unwrap();
        disk.fail_writes_from(disk.operations() + nth, 1);
        append(&wal, 3);
        wal.prepare(false).unwrap();
        assert_eq!(wal.stats().rewrites, 1, "write {nth}");
        let disk = killed(&disk, wal);
        disk.remove(segments(&disk).last().unwrap()).unwrap();
        let opened = open(&disk).map(|wal| wal.last());
        assert!(matches!(opened, Err(Error::Corruption { .. })), "write {nth}: {opened:?}");
    }
}
