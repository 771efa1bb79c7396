//! Footers of sealed segments speed up seeking and reveal a lost newest segment, but reading never
//! depends on them.
//!
//! The tests corrupt, swap or forge the footers of a log and reopen it. To see whether a reader
//! used a footer, they corrupt an earlier group, which a scan from the start would hit.
//!
//! A footer is the last block of a segment. It has 64 bytes of fields, with the number of index
//! entries at offset 6 and the checksum at 60. Each entry then has 4 bytes for a group's LSN and 4
//! for its block.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. `fail_writes_from(0, n)`
//! fails the next `n` durable writes or syncs. On a *stepped* disk, a write stays in flight until
//! the test completes it or waits for it.

use strandline_wal::{Salvage, inspect_segment};

use crate::common::*;

const SEGMENT: u64 = 1 << 20;
/// The offset of the footer in a segment.
const FOOTER: u64 = SEGMENT - BLOCK;
/// The number of records, which is enough to fill a few segments.
const RECORDS: u64 = 4000;
const DATA: Series = Series(|lsn| numbered(lsn, 1000));

fn options() -> Options {
    Options { group_size_max: 16 << 10, preallocated_segments: 2, ..fixed_size(SEGMENT) }
}

fn append(wal: &Wal, count: u64) {
    for _ in 0..count {
        let lsn = DATA.append(wal, 1).unwrap();
        if lsn.0.is_multiple_of(8) {
            wal.wait(lsn).unwrap();
        }
    }
    wal.sync().unwrap();
}

/// Writes a log of several segments with footers.
fn written() -> (Arc<SimulatedDisk>, Wal) {
    let (disk, wal) = create(3, options());
    append(&wal, RECORDS);
    let sealed = wal.stats().segments_in_use as u64 - 1;
    assert!(sealed >= 3, "a few segments");
    assert_eq!(wal.stats().footers, sealed, "each one has its footer");
    (disk, wal)
}

/// Like [`written`], but kills the process. Also returns the segments, oldest first.
fn killed() -> (Arc<SimulatedDisk>, Vec<PathBuf>) {
    let (disk, _wal) = written();
    disk.kill();
    let paths = segments_in_use(&disk);
    (disk, paths)
}

fn footer(disk: &SimulatedDisk, path: &Path) -> Vec<u8> {
    disk.visible_content(path).unwrap()[usize::try_from(FOOTER).unwrap()..].to_vec()
}

/// Returns the first LSN after the oldest segment.
fn end_of_oldest(wal: &Wal) -> u64 {
    wal.segment_end(wal.first()).unwrap().0
}

/// Asserts that seeking finds every `step`th record of the log.
#[track_caller]
fn assert_seekable(wal: &Wal, step: usize) {
    let mut lsns = (wal.first().0..=wal.last().0).step_by(step);
    assert_eq!(lsns.find(|lsn| !DATA.is_found(wal, *lsn)), None);
}

#[track_caller]
fn assert_loss_of_newest_is_detected(disk: &SimulatedDisk) {
    disk.kill();
    disk.lose(&newest_segment(disk));
    assert_corrupt(disk, options());
}

/// Regression test: in segments sealed before the log was opened, readers scanned from the first
/// group.
#[test]
fn readers_of_old_segments_seek_by_the_footer() {
    let (disk, paths) = killed();
    disk.flip_bit(&paths[0], (BLOCK + 100) * 8);
    let wal = open(&disk, options());
    let end = end_of_oldest(&wal);
    let count_found = |wal| (1..end).filter(|lsn| DATA.is_found(wal, *lsn)).count() as u64;
    assert_eq!(DATA.read(&wal, end - 1).unwrap(), RECORDS, "the reader skips the corrupt group");

    // The first group is corrupt, but later groups are reached from a nearby footer entry.
    let found = count_found(&wal);
    assert!(found + 80 > end, "{found} of {end}");
    assert!(matches!(DATA.read(&wal, 1), Err(Error::Corruption { .. })), "it is still reported");
    wal.close().unwrap();

    // Without the footer, readers hit the corruption and search for the next valid group.
    disk.corrupt(&paths[0], FOOTER, &[0; BLOCK_LEN]);
    let wal = open(&disk, options());
    assert_eq!(count_found(&wal), found);
    assert!(matches!(DATA.read(&wal, 1), Err(Error::Corruption { offset: BLOCK, .. })));
    assert_eq!(DATA.read(&wal, end).unwrap(), RECORDS, "other segments are unaffected");
}

/// Corrupts single bytes of a footer, and then all of it. Every record must stay readable.
#[test]
fn corrupt_footers_are_ignored() {
    let (disk, paths) = killed();
    let old = footer(&disk, &paths[0]);
    let entries = usize::from(u16::from_le_bytes([old[6], old[7]]));
    assert!(entries > 1);
    for byte in (0..64 + 8 * entries).step_by(extent(47, 7)).chain([4095]) {
        let corrupt = with_bytes(&disk, &paths[1], FOOTER + byte as u64, &[old[byte] ^ 0x55]);
        let wal = open(&corrupt, options());
        let end = end_of_oldest(&wal);
        assert!((end..end + 100).all(|lsn| DATA.is_found(&wal, lsn)), "byte {byte}");
    }

    // The last case is the footer of another segment, as after a misdirected write.
    for content in [vec![0; BLOCK_LEN], vec![0xff; BLOCK_LEN], old] {
        let corrupt = disk.fork(1);
        for path in &paths[1..] {
            corrupt.corrupt(path, FOOTER, &content);
        }
        let found = verify(&corrupt);
        assert_eq!((found.footers, found.corruptions.len()), (1, 0), "{found:?}");
        assert_eq!(DATA.read(&open(&corrupt, options()), 1).unwrap(), RECORDS);
    }

    for path in &paths {
        disk.make_unreadable(path, SEGMENT - 512);
    }
    assert_eq!(DATA.read(&open(&disk, options()), 1).unwrap(), RECORDS);
}

/// If a footer has wrong offsets but a valid checksum, readers find the groups without it.
#[test]
fn a_forged_footer_is_detected() {
    let (disk, paths) = killed();
    for (shift_of_position, shift_of_block) in [(3, 0), (0, 1), (200, 0), (0, 40)] {
        let _case = Case(format!("{shift_of_position} positions, {shift_of_block} blocks"));
        let forged = disk.fork(1);
        for path in &paths[..paths.len() - 1] {
            let mut footer = footer(&disk, path);
            // Drop the last entry, so that the shifted offsets stay inside the segment.
            let count = u16::from_le_bytes([footer[6], footer[7]]) - 1;
            footer[6..8].copy_from_slice(&count.to_le_bytes());
            let (index, rest) = footer[64..].split_at_mut(8 * usize::from(count));
            rest.fill(0);

            let shifts = [shift_of_position, shift_of_block].into_iter().cycle();
            for (field, shift) in index.as_chunks_mut().0.iter_mut().zip(shifts) {
                *field = (u32::from_le_bytes(*field) + shift).to_le_bytes();
            }
            let crc = crc32fast::hash(&[&footer[..60], &footer[64..]].concat());
            footer[60..64].copy_from_slice(&crc.to_le_bytes());
            forged.corrupt(path, FOOTER, &footer);
        }

        let found = verify(&forged);
        assert_eq!((found.footers, found.corruptions.len(), found.last.0), (0, 0, RECORDS));
        assert_seekable(&open(&forged, options()), extent(7, 1));
    }
}

/// A recycled file gets its old footer back, whose groups no longer exist.
#[test]
fn the_stale_footer_of_a_recycled_segment_is_ignored() {
    let (disk, wal) = written();
    wal.prepare(false).unwrap();
    let old = disk.fork(1);
    wal.trim(Lsn(RECORDS));
    wal.prepare(false).unwrap();
    append(&wal, 2 * RECORDS);
    wal.close().unwrap();

    let mut reused = segments_in_use(&disk);
    let sealed = reused.len() - 1;
    reused.retain(|path| segments_in_use(&old).contains(path));
    assert!(!reused.is_empty(), "files were used again");
    for path in &reused {
        disk.corrupt(path, FOOTER, &footer(&old, path));
    }

    let footers = verify(&disk).footers;
    assert!(footers <= sealed - (reused.len() - 1), "{footers} of {sealed}, {reused:?}");
    let wal = open(&disk, options());
    assert_eq!(wal.last().0, 3 * RECORDS);
    assert_seekable(&wal, extent(7, 1));
}

/// The next segment's header decides where a segment ends, even if the footer disagrees.
#[test]
fn a_truncation_overrides_the_footer() {
    let (disk, wal) = written();
    wal.prepare(false).unwrap();
    let last = end_of_oldest(&wal) + 300;
    wal.truncate(Lsn(last)).unwrap();
    append(&wal, 50);
    wal.prepare(true).unwrap();
    wal.close().unwrap();

    let found = verify(&disk);
    assert_eq!((found.segments, found.footers, found.corruptions.len()), (3, 2, 0));
    let wal = open(&disk, options());
    assert_eq!((wal.last().0, DATA.read(&wal, 1).unwrap()), (last + 50, last + 50));
    assert_seekable(&wal, 1);
}

/// Opens a log with a corrupt group in its oldest segment, and returns the LSNs of that group.
fn with_corrupt_group() -> (Arc<SimulatedDisk>, Wal, std::ops::Range<u64>) {
    let (disk, paths) = killed();
    disk.flip_bit(&paths[0], (8 * BLOCK + 100) * 8);
    let wal = open(&disk, options());
    let corruption = &scrub_all(&wal)[0];
    (disk, wal, corruption.first.0..corruption.end.0)
}

#[test]
fn a_repaired_segment_gets_a_new_footer() {
    let (disk, wal, corrupt) = with_corrupt_group();
    DATA.repair(&wal, corrupt).unwrap();
    let end = end_of_oldest(&wal);
    wal.close().unwrap();

    let found = verify(&disk);
    assert_eq!((found.segments - found.footers, found.corruptions.len()), (1, 0));
    disk.flip_bit(&segments_in_use(&disk)[0], (BLOCK + 100) * 8);
    assert!(DATA.is_found(&open(&disk, options()), end - 1), "the reader seeks with the footer");
}

/// A footer must not be written before the next segment's header is durable. Here that header fails
/// twice, and then a repair makes a footer due.
#[test]
fn a_footer_waits_for_a_header_that_failed() {
    let (disk, wal, corrupt) = with_corrupt_group();
    disk.set_survival(Survival::NOTHING);
    // Repairing the active segment seals it first, which needs a new header.
    disk.fail_writes_from(0, 2);
    DATA.repair(&wal, RECORDS..RECORDS + 1).unwrap_err();
    disk.clear_faults();

    assert_eq!(DATA.repair(&wal, corrupt).unwrap().places, 1);
    wal.prepare(false).unwrap();
    disk.kill();
    assert_eq!(open(&disk, options()).last(), Lsn(RECORDS));
}

/// A failed footer write does not affect the log.
#[test]
fn a_footer_that_cannot_be_written_is_left_out() {
    let (disk, wal) = written();
    wal.seal().unwrap();
    let footers = wal.stats().footers;
    disk.fail_at(disk.operations() + 1, Fault::Eio);
    append(&wal, 10);
    let stats = wal.stats();
    assert_eq!((disk.counters().faults, stats.footers, stats.rewrites), (1, footers, 0));

    disk.power_cut();
    assert_eq!(DATA.read(&open(&disk, options()), 1).unwrap(), RECORDS + 10);
}

#[test]
fn the_background_worker_writes_footers() {
    let (_, wal) = create(3, Options { background: true, ..options() });
    append(&wal, RECORDS);
    // No commit follows that would write the last footer.
    wal.seal().unwrap();
    let sealed = wal.stats().segments_in_use as u64 - 1;
    wait_until("every sealed segment has a footer", || wal.stats().footers >= sealed);
}

#[test]
fn inspection_shows_the_footer() {
    let (disk, paths) = killed();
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
    let (lost, _) = killed();
    let newest = newest_segment(&lost);
    let old = with_bytes(&lost, &newest, 0, &vec![0; usize::try_from(SEGMENT).unwrap()]);
    lost.lose(&newest);

    for disk in [lost, old] {
        let before = segment_files(&disk);
        for _ in 0..2 {
            assert_corrupt(&disk, options());
        }
        assert!(segment_files(&disk) == before, "the files are not changed");
        let found = verify(&disk);
        assert_eq!(found.corruptions.len(), 1);

        // This also holds if the caller needs only LSNs beyond the remaining log.
        for needed in [Lsn(1), found.last, found.last.next(), Lsn(RECORDS), Lsn(2 * RECORDS)] {
            let disk = disk.fork(1);
            let apply = |consent| Salvage::apply(&*disk, Path::new(DIR), needed, consent).unwrap();
            let plan = apply(None);
            let cut = plan.cut.unwrap();
            assert!(!plan.is_applied && cut.first == needed.max(found.last.next()), "{plan:?}");
            assert!(apply(Some(cut.first)).is_applied);
            assert_eq!(open(&disk, options()).last().next(), cut.first);
        }
    }
}

/// Regression test: the footer was written late and without a sync. Until then, the newest file
/// could be lost with acknowledged records, and the log opened without them.
#[test]
fn a_lost_file_is_detected_from_its_first_acknowledged_record_on() {
    for is_stepped in [false, true] {
        let (disk, wal) = create(3, options());
        disk.set_stepped(is_stepped);
        for count in 2..5 {
            let _case = Case(format!("{count} segments, stepped: {is_stepped}"));
            Series(|lsn| numbered(lsn, 100_000)).write_segments(&wal, count);
            let copy = disk.fork(1);
            lose_unsynced(&copy);
            assert_loss_of_newest_is_detected(&copy);
        }
    }
}

/// Regression test: a footer that a crash had prevented was never written later, so a loss of the
/// newest segment went undetected.
#[test]
fn a_footer_that_a_crash_prevented_is_written_after_reopening() {
    let (disk, wal) = create(8, options());
    append(&wal, 8);
    wal.seal().unwrap();
    assert_eq!(wal.stats().footers, 0);
    disk.kill();

    let wal = open(&disk, options());
    append(&wal, 8);
    assert_eq!(wal.stats().footers, 1);
    wal.close().unwrap();
    assert_loss_of_newest_is_detected(&disk);
}

/// Regression test: a segment without live records got no footer. If its successor was lost, it
/// passed for the newest segment, so dropped records came back and acknowledged ones disappeared.
#[test]
fn a_lost_file_is_detected_after_a_segment_without_live_records() {
    let drops: [fn(&Wal); 3] = [
        |wal| wal.truncate(Lsn(end_of_oldest(wal) - 5)).unwrap(),
        |wal| wal.reset(Lsn(RECORDS + 100)).unwrap(),
        |wal| {
            DATA.write_segments(wal, wal.stats().segments_in_use + 1);
            wal.trim(wal.last());
        },
    ];
    for (case, drop_some) in drops.into_iter().cycle().take(6).enumerate() {
        let _case = Case(format!("case {case}"));
        let (disk, _) = killed();
        let mut wal = open(&disk, options());
        drop_some(&wal);
        if case >= 3 {
            // Kill the process before the footer of a reset is written.
            disk.kill();
            wal = open(&disk, options());
        }

        append(&wal, 3);
        assert_loss_of_newest_is_detected(&disk);
    }
}

/// The same applies after a segment whose first group failed and was rewritten in the lost one.
#[test]
fn a_lost_file_is_detected_after_a_failed_segment() {
    // Fail the header of a new segment or its first group. The footer comes between them.
    for nth in [1, 3] {
        let _case = Case(format!("write {nth}"));
        let (disk, _) = killed();
        let wal = open(&disk, options());
        wal.truncate(Lsn(RECORDS - 1)).unwrap();
        disk.fail_writes_from(disk.operations() + nth, 1);
        append(&wal, 3);
        wal.prepare(false).unwrap();
        assert_eq!(wal.stats().rewrites, 1);
        assert_loss_of_newest_is_detected(&disk);
    }
}
