//! The newest segment: what recovery takes for a torn write, and what for corruption.

use crate::common::*;

const SEGMENT: u64 = 4 << 20;
/// Each of these records takes one block.
const DATA: Series = Series(|lsn| numbered(lsn, 1000));

fn options() -> Options {
    Options { preallocated_segments: 2, ..fixed_size(SEGMENT) }
}

/// Writes `count` records to the first segment and kills the process.
fn killed(count: u64, options: Options) -> Arc<SimulatedDisk> {
    let (disk, wal) = create(count, options);
    DATA.write(&wal, count);
    assert_eq!(wal.stats().segments_in_use, 1);
    disk.kill();
    disk
}

/// Returns a copy of the disk with a flipped bit in this block of the first segment.
fn flipped(disk: &SimulatedDisk, block: u64, bit: u64) -> Arc<SimulatedDisk> {
    with_flipped_bit(disk, &segment_path(1), block * BLOCK * 8 + bit)
}

/// A bit in the body of a group.
const IN_BODY: u64 = 800;

#[test]
fn corruption_of_any_group_but_the_last_is_refused_at_opening() {
    let disk = killed(300, options());
    for group in [1, 2, 150, 299] {
        let _case = Case(format!("group {group}"));
        assert_corrupt(&flipped(&disk, group, IN_BODY), options());
    }

    // Nothing was written after the last group, so its durability is unproven.
    let (_, recovery) = recover(&flipped(&disk, 300, IN_BODY), options()).unwrap();
    assert_eq!(suspect_from(&recovery), Some(Lsn(300)));
}

/// Regression test: the log ID in the only segment's header was corrupt, so none of its groups
/// validated. The file was mistaken for an unfinished preallocation, and the log started again
/// empty.
#[test]
fn corruption_of_the_only_header_does_not_reset_the_log() {
    let (disk, wal) = create(2, small());
    DATA.write(&wal, 1);
    drop(wal);

    for bit in 0..64 * 8 {
        let _case = Case(format!("bit {bit}"));
        let disk = flipped(&disk, 0, bit);
        let before = segment_files(&disk);
        assert_eq!(assert_corrupt(&disk, small()).0, segment_path(1));
        assert!(segment_files(&disk) == before, "the corrupt file is left unchanged");
    }
}

/// Regression test: a corrupt header made the last group look unwritten, so the log ended cleanly
/// without it. Without a marker, that cannot be distinguished from a torn tail, but it must be
/// reported as suspect.
#[test]
fn a_corrupt_header_of_the_last_group_is_a_suspect_tail() {
    let disk = killed(2, small());
    let suspect = Tail::Suspect { path: segment_path(1), offset: 2 * BLOCK, first: Lsn(2) };
    for bit in 0..64 * 8 {
        let (wal, recovery) = recover(&flipped(&disk, 2, bit), small()).unwrap();
        assert_eq!((&recovery.tail, wal.last()), (&suspect, Lsn(1)), "bit {bit}");
    }
}

/// A marker after the group proves that it was durable, so the log is rejected.
#[test]
fn a_corrupt_header_before_a_marker_is_corruption() {
    let (disk, wal) = create(4, small());
    DATA.write(&wal, 1);
    wal.prepare(true).unwrap();

    for bit in 0..64 * 8 {
        let _case = Case(format!("bit {bit}"));
        assert_eq!(assert_corrupt(&flipped(&disk, 1, bit), small()).1, BLOCK);
    }
}

/// Regression test: if the last group filled its segment, there was no room for the closing marker.
/// Corruption of that group then looked like a torn tail.
#[test]
fn the_last_group_is_proven_durable_even_if_no_marker_fits() {
    for closes in [true, false] {
        let (disk, wal) = create(6, small());
        DATA.write(&wal, 14);
        assert_eq!(wal.stats().segments_in_use, 1, "the segment is exactly full");
        if closes { wal.close() } else { wal.prepare(true) }.unwrap();
        disk.kill();
        let (_wal, recovery) = recover(&disk, small()).unwrap();
        assert_eq!((recovery.closed, recovery.last), (closes, Lsn(14)));

        // Sealed segments are checked when they are read.
        let read = recover(&flipped(&disk, 14, 100), small()).and_then(|(wal, recovery)| {
            assert_eq!(recovery.last, Lsn(14), "closed: {closes}");
            read_one(&wal, 14)
        });
        assert!(matches!(read, Err(Error::Corruption { .. })), "closed: {closes}: {read:?}");
    }
}

/// Regression test from the `segment` fuzz target: records after a corrupt marker were readable at
/// first, but not after the next reopening.
#[test]
fn records_after_a_corrupt_marker_stay_readable() {
    let options = || Options { allow_corrupt_tail: true, ..fixed_size(64 << 10) };
    let (disk, wal) = create(1, options());
    DATA.write(&wal, 2);
    wal.prepare(true).unwrap();
    DATA.write(&wal, 6);

    // The marker follows the header and two groups.
    let marker = groups_in(&segment_files(&disk)[&segment_path(1)]).find(|group| group.count == 0);
    assert_eq!(marker.unwrap().offset, 3 * BLOCK);
    let disk = flipped(&disk, 3, 30 * 8);

    let wal = open(&disk, options());
    assert_eq!(DATA.read(&wal, 1).unwrap(), 8);
    DATA.write(&wal, 20);
    assert!(wal.stats().segments_in_use > 1);
    wal.close().unwrap();
    assert_eq!(DATA.read(&open(&disk, options()), 1).unwrap(), 28);
}

/// With `keep_suspect_tail`, the tail is reported on every opening until the caller fences it.
#[test]
fn a_suspect_tail_is_kept_until_it_is_fenced() {
    let disk = flipped(&killed(30, options()), 30, IN_BODY);
    let open = || recover(&disk, Options { keep_suspect_tail: true, ..options() }).unwrap();
    for _ in 0..3 {
        let (wal, recovery) = open();
        assert_eq!(suspect_from(&recovery), Some(Lsn(30)));
        wal.prepare(true).unwrap();
        wal.close().unwrap();
    }

    open().0.fence().unwrap();
    assert_eq!(open().1.tail, Tail::Clean);
    assert_eq!(DATA.read(&open().0, 1).unwrap(), 29);
}

/// The header and the closing footer can be misdirected onto the unproven last group.
/// After a power cut, that block must not look unwritten.
#[test]
fn a_misdirected_header_or_footer_hides_no_group() {
    let disk = killed(100, options());
    let closed = disk.fork(1);
    drop(open(&closed, options()));

    let content = closed.visible_content(&segment_path(1)).unwrap();
    for block in [&content[..BLOCK_LEN], &content[content.len() - BLOCK_LEN..]] {
        let disk = with_bytes(&disk, &segment_path(1), 100 * BLOCK, block);
        assert_eq!(suspect_from(&recover(&disk, options()).unwrap().1), Some(Lsn(100)));
    }
}

#[test]
fn by_default_a_suspect_tail_is_fenced_without_an_append() {
    let disk = flipped(&killed(2, small()), 2, IN_BODY);
    let (wal, recovery) = recover(&disk, small()).unwrap();
    assert_eq!(suspect_from(&recovery), Some(Lsn(2)));
    wal.close().unwrap();

    lose_unsynced(&disk);
    let (wal, recovery) = recover(&disk, small()).unwrap();
    assert_eq!((recovery.tail, wal.last()), (Tail::Clean, Lsn(1)));
}

/// A fence has nothing to do if an append has already invalidated the suspect tail. It also works
/// if there is not enough space to preallocate every segment.
#[test]
fn a_fence_works_with_pending_appends_and_little_space() {
    for room in [None, Some(2 * SEGMENT + 3 * BLOCK)] {
        let disk = flipped(&killed(30, options()), 30, IN_BODY);
        disk.set_capacity(room.map(|room| disk.used() + room));
        let options = Options { keep_suspect_tail: true, preallocated_segments: 3, ..options() };
        let wal = open(&disk, options);
        if room.is_none() {
            wal.append(b"new").unwrap();
        }

        for _ in 0..2 {
            wal.fence().unwrap();
            assert_eq!(wal.stats().segments_in_use, 2, "room for {room:?}");
        }
    }
}

/// Regression test: the end of a cleanly closed log, including its marker, was overwritten with
/// zeros. It looked like a shorter log, and the last record was lost silently.
#[test]
fn a_zeroed_end_of_a_closed_log_is_detected() {
    for count in [1, 2, 40, 300] {
        let disk = SimulatedDisk::new(count);
        for run in 1..=2 {
            let _case = Case(format!("run {run} of {count} records"));
            let (wal, recovery) = recover(&disk, options()).unwrap();
            assert!(recovery.closed);
            DATA.write(&wal, count);
            wal.close().unwrap();

            // There is a marker between the two runs.
            let last = count * run + (run - 1);
            let corrupt = with_bytes(&disk, &segment_path(1), last * BLOCK, &[0; 3 * BLOCK_LEN]);
            assert_eq!(verify(&corrupt).corruptions.len(), 1);
            assert_corrupt(&corrupt, options());
        }
    }
}

/// Creates a closed log whose second segment truncates the first. Returns the path and the content
/// of the second.
fn truncated() -> (Arc<SimulatedDisk>, PathBuf, Vec<u8>) {
    let (disk, wal) = create(1, small());
    DATA.write(&wal, 4);
    wal.truncate(Lsn(2)).unwrap();
    DATA.write(&wal, 4);
    drop(wal);

    let path = newest_segment(&disk);
    let content = disk.visible_content(&path).unwrap();
    (disk, path, content)
}

/// Regression test: corruption of the first 8 KiB of the newest segment destroyed its header and
/// first group. The log opened without an error, with acknowledged records missing and truncated
/// ones back.
#[test]
fn a_header_lost_together_with_the_first_group_is_detected() {
    let (disk, path, mut content) = truncated();

    // The file is also cut off.
    content[..BLOCK_LEN].fill(0);
    put_file(&disk, &path, &content[..4200]);
    assert_corrupt(&disk, small());

    // On the second disk, it is the only segment.
    content[..2 * BLOCK_LEN].fill(0);
    for disk in [truncated().0, SimulatedDisk::new(1)] {
        put_file(&disk, &path, &content);
        assert_corrupt(&disk, small());
    }
}

/// Regression test: a file that was cut off between two groups was taken for the end of the log.
#[test]
fn a_segment_that_was_cut_off_is_corrupt() {
    let (disk, path, content) = truncated();
    put_file(&disk, &path, &content[..2 * BLOCK_LEN]);
    assert_corrupt(&disk, small());
    assert_eq!(verify(&disk).corruptions.len(), 1);
}
