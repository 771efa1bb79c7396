//! Records returned by a reader never change, even if their segment is recycled.
use std::sync::Arc;

use strandline_disk::RealDisk;
use strandline_wal::{Error, Lsn, Options, Records, Wal};

const SEGMENT: u64 = 64 << 10;

/// Opens a log on the real disk.
fn open(dir: &std::path::Path) -> Wal {
    let options = Options {
        segment_size: SEGMENT,
        preallocated_segments: 1,
        background: false,
        new_log_id: 7,
        ..Options::default()
    };
    let disk = Arc::new(RealDisk::open(dir, None).unwrap());
    Wal::open(disk, &dir.join("log"), options).unwrap().0
}

/// Appends enough records, filled with `byte`, to fill this many segments.
fn fill(wal: &Wal, byte: u8, segments: u64) {
    for _ in 0..segments * SEGMENT / 8192 {
        wal.wait(wal.append(&[byte; 6000]).unwrap()).unwrap();
    }
}

fn assert_are(records: &Records, byte: u8) {
    for record in records.iter() {
        let (lsn, record) = record.unwrap();
        let payload = record.payload;
        assert!(payload.iter().all(|found| *found == byte), "record {lsn} has changed");
    }
}

/// Fills and reopens a log, and returns its first records. Reopening makes the reader use the file
/// instead of the recent groups in memory.
fn filled(dir: &std::path::Path) -> (Wal, Records) {
    let wal = open(dir);
    fill(&wal, 1, 4);
    wal.close().unwrap();
    drop(wal);
    let wal = open(dir);
    let records = wal.reader(Lsn(1)).next_records().unwrap().unwrap();
    (wal, records)
}

/// Trims and appends repeatedly, so that every free segment is recycled.
fn reuse(wal: &Wal) {
    for _ in 0..4 {
        wal.trim(wal.last());
        fill(wal, 3, 3);
    }
}

#[test]
fn records_outlive_their_reader_and_the_trimming_of_their_segment() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, records) = filled(dir.path());
    reuse(&wal);
    assert_are(&records, 1);
    assert_eq!(wal.stats().segments_read, 0, "records do not keep their segment");
}

#[test]
fn records_outlive_a_truncation_of_their_segment() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, records) = filled(dir.path());
    wal.truncate(Lsn(3)).unwrap();
    fill(&wal, 2, 2);
    reuse(&wal);
    assert_are(&records, 1);
}

#[test]
fn records_outlive_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, records) = filled(dir.path());
    wal.reset(Lsn(1000)).unwrap();
    fill(&wal, 2, 2);
    reuse(&wal);
    assert_are(&records, 1);
}

#[test]
fn records_outlive_their_log() {
    for is_trimmed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (wal, records) = filled(dir.path());
        let mut late = wal.reader(Lsn(1));
        if is_trimmed {
            // The next instance then finds the segment free.
            wal.trim(wal.last());
            fill(&wal, 2, 2);
        }
        wal.close().unwrap();
        drop(wal);
        let wal = open(dir.path());
        reuse(&wal);
        assert_are(&records, 1);
        // The closed log does not report its recycled segments as corrupt.
        let error = late.next_records().map(|_| ()).unwrap_err();
        assert!(matches!(error, Error::Closed | Error::OutOfRange { .. }), "{error}");
    }
}
