//! A log on a full disk, and readers that pin segments.
//!
//! A reader *pins* the sealed segment that it is in, which keeps the file from being recycled after
//! a trim. `segments_held` counts the trimmed segments that are not recycled or removed yet, and
//! `segments_read` those of them that are pinned. The *reserve* is the last preallocated segment,
//! which is normally kept for failed writes.
//!
//! `wal.prepare(false)` does the background work of a busy log, such as preallocating and recycling
//! segments.

use crate::common::*;

const SEGMENT: u64 = 64 << 10;
/// Room for eight segments.
const CAP: u64 = 8 * SEGMENT + 8192;
const DATA: Series = Series(|lsn| numbered(lsn, 9000));

fn options() -> Options {
    fixed_size(SEGMENT)
}

/// Commits records until an append is refused because the disk is full.
#[track_caller]
fn fill(wal: &Wal) {
    assert!(DATA.fill(wal).is_full());
}

/// Fills a disk and reopens its log, so that readers use the files.
fn filled(capacity: u64) -> (Arc<SimulatedDisk>, Wal) {
    let disk = SimulatedDisk::new(1);
    disk.set_capacity(Some(capacity));
    fill(&open(&disk, options()));
    let wal = open(&disk, options());
    (disk, wal)
}

#[test]
fn appends_are_refused_on_a_full_disk_and_resume_when_the_log_is_trimmed() {
    let (disk, wal) = create(1, options());
    disk.set_capacity(Some(CAP));
    assert_eq!(wal.stats().space, Space::Normal);
    for round in 0..20 {
        fill(&wal);
        let last = wal.last();
        assert_eq!(last, wal.durable(), "a rejected append changes nothing");
        assert!(DATA.try_append(&wal).unwrap_err().is_full());
        assert_eq!(wal.stats().space, Space::Full);
        assert!(disk.used() <= CAP, "round {round}: {} bytes", disk.used());

        // A full log can still be opened.
        if round % 5 == 0 {
            let again = disk.fork(1);
            assert_eq!(open(&again, options()).last(), last);
            assert!(again.used() <= disk.used(), "opening needs no room");
        }

        wal.trim(Lsn(last.0 - 3));
        wal.prepare(false).unwrap();
        assert_eq!(wal.stats().space, Space::Normal);
        assert_eq!(wal.stats().trimmed, Lsn(wal.first().0 - 1));
    }
}

#[test]
fn a_reader_that_never_advances_holds_one_segment_and_no_more() {
    let (disk, wal) = filled(CAP);
    let mut reader = wal.reader(Lsn(1));
    let records = reader.next_records().unwrap().unwrap();
    for _ in 0..20 {
        wal.trim(Lsn(wal.durable().0 - 3));
        wal.prepare(false).unwrap();
        assert_eq!(wal.stats().segments_read, 1, "only the reader's segment is pinned");
        fill(&wal);
        assert_eq!(wal.stats().segments_held, 1);
        assert!(disk.used() <= CAP);
    }
    assert_eq!(records.iter().next().unwrap().unwrap().1.payload, DATA.payload(1));
    assert!(matches!(reader.next_records(), Err(Error::OutOfRange { .. })), "it was overtaken");

    drop((reader, records));
    wal.trim(wal.durable());
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().segments_read, 0);
}

/// Regression test: a reader that had caught up kept pinning the sealed segment that it started in.
#[test]
fn a_reader_at_the_tail_pins_no_segment() {
    let (_, wal) = filled(CAP);
    let mut reader = wal.reader(Lsn(1));
    while reader.next_records().unwrap().is_some() {}
    wal.trim(wal.durable());
    wal.prepare(false).unwrap();
    assert_eq!(wal.stats().segments_read, 0);

    write(&wal, b"more");
    assert_eq!(reader.next_records().unwrap().unwrap().iter().count(), 1);
}

/// Regression test: truncated segments are only freed by the next segment's header. A full log had
/// no room for that header, so it never accepted another append.
#[test]
fn a_full_log_resumes_after_truncation() {
    let (disk, wal) = create(3, options());
    DATA.write(&wal, 15);
    disk.set_full(true);
    fill(&wal);

    wal.truncate(Lsn(5)).unwrap();
    DATA.write(&wal, 1);
    wal.wait(DATA.try_append(&wal).unwrap().unwrap()).unwrap();
    assert_eq!(wal.durable(), Lsn(7));
    fill(&wal);
    assert!(wal.last() > Lsn(10), "truncation frees space: {}", wal.last());
}

/// Segments of another size are not recycled, and only the eight oldest can be recycled before a
/// header records the trim. The reserve segment is used for that header, but only if doing so frees
/// a replacement for it.
#[test]
fn a_full_log_resumes_if_the_oldest_segments_have_another_size() {
    let (disk, _) = filled(2 * CAP);
    disk.set_capacity(None);
    let wal = open(&disk, fixed_size(2 * SEGMENT));
    disk.set_capacity(Some(3 * CAP));
    fill(&wal);

    wal.trim(Lsn(4));
    fill(&wal);
    assert_eq!(wal.stats().preallocated_segments, 1);
    assert_resumes_after_trim(&wal);
}

#[test]
fn a_full_log_resumes_if_readers_pin_the_oldest_segments() {
    let (_, wal) = filled(2 * CAP);
    let _held = hold_oldest(&wal, 8);
    assert_resumes_after_trim(&wal);
    assert_eq!(wal.stats().segments_read, 8);
}

/// Fills and trims the log, and checks that it then accepts more than one segment of data.
fn assert_resumes_after_trim(wal: &Wal) {
    fill(wal);
    let last = wal.last();
    wal.trim(last);

    fill(wal);
    let accepted = wal.last().0 - last.0;
    assert!(accepted > wal.stats().segment_size / 9000, "{accepted} records");
    assert_eq!(wal.stats().preallocated_segments, 1, "the reserve segment is restored");
}
