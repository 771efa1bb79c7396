//! The cost of recovery: it reads a few blocks of every segment, and at most one whole segment.
//!
//! `wal.prepare(false)` does the background work of a busy log, such as preallocating and recycling
//! segments.

use crate::common::*;

const SEGMENT: u64 = 256 << 10;
/// The bytes read from the start of each segment: its header block and the first group's header.
const FRONT: u64 = BLOCK + 64;
/// The bytes read from the watermark.
const WATERMARK: u64 = 36;
const DATA: Series = Series(|lsn| numbered(lsn, 1008));

fn options(segment_size: u64) -> Options {
    Options { preallocated_segments: 2, ..fixed_size(segment_size) }
}

/// For comparison, recovering 64 segments of 64 MiB reads 65 MiB of the 4 GiB.
#[test]
fn after_a_kill_headers_are_read_and_at_most_one_segment() {
    // The large segment is read in several slices.
    for (size, records) in [(SEGMENT, 100), (SEGMENT, 5000), (SEGMENT, 40_000), (9 << 20, 10_000)] {
        let _case = Case(format!("{records} records in segments of {size} bytes"));
        let (disk, wal) = create(9, options(size));
        for number in 0..records {
            let lsn = DATA.append(&wal, 1).unwrap();
            if number % 16 == 0 {
                wal.wait(lsn).unwrap();
            }
        }
        wal.sync().unwrap();
        wal.prepare(false).unwrap();
        let sealed = wal.stats().segments_in_use as u64 - 1;
        let unused = wal.stats().preallocated_segments as u64;
        disk.kill();

        let before = disk.counters().bytes_read;
        let (wal, recovery) = recover(&disk, options(size)).unwrap();
        let read = disk.counters().bytes_read - before;
        assert_eq!(recovery.last, Lsn(records));
        assert_eq!(recovery.bytes_read, read, "the reported byte count is accurate");

        // The newest segment is read completely, and its header is part of its front.
        let scanned = (sealed + unused + 1) * FRONT + sealed * BLOCK + size - BLOCK;
        // Unused segments are read again so that they can be rewritten, but the last groups, which
        // nothing proves durable, are rewritten from memory. Recovery rewrites the headers of the
        // active segment and of the eight oldest sealed ones.
        let headers = (sealed.min(8) + 1) * BLOCK;
        let unproven = recovery.bytes_rewritten - headers;
        assert!(unproven < unused * BLOCK + 64 * 1024, "{unproven} bytes");
        assert_eq!(read, scanned + unused * BLOCK + WATERMARK);

        // Every LSN can be found, although only some group offsets are indexed.
        assert!((1..=records).step_by(997).all(|lsn| DATA.is_found(&wal, lsn)));
    }
}

/// Regression test: a kill during preallocation left a file without a header, which recovery read
/// completely.
#[test]
fn an_unfinished_preallocation_does_not_slow_recovery() {
    at_every_operation(&[Fault::Kill, Fault::PowerCut], 1, |injection| {
        let (disk, wal) = create(injection.at, options(SEGMENT));
        // Append enough to activate a new segment, so that another must be preallocated.
        let half = vec![7; usize::try_from(SEGMENT / 2).unwrap()];
        wal.append(&half).unwrap();
        let lsn = write(&wal, &half);
        let (_, before) = recover(&disk.fork(injection.at), options(SEGMENT)).unwrap();

        let _ = injection.run(&disk, || wal.prepare(false));
        if disk.restart().is_none() {
            return assert!(injection.at > 6, "nothing was cut off");
        }

        let (wal, after) = recover(&disk, options(SEGMENT)).unwrap();
        assert_eq!(after.last, lsn);
        // There may be one more segment, if its rename survived.
        assert!(after.bytes_read <= before.bytes_read + FRONT + BLOCK, "{before:?} and {after:?}");
        let names = disk.list(Path::new(DIR)).unwrap();
        let others: Vec<_> = names.iter().filter(|name| !name.ends_with(".segment")).collect();
        assert_eq!(others, ["LOCK", "WATERMARK"]);
        wal.close().unwrap();
    });
}

/// Regression test: groups of the active segment were read one at a time, with two reads each.
/// Replaying many small groups took eleven seconds.
#[test]
fn small_groups_are_not_read_one_by_one() {
    let (disk, wal) = create(5, fixed_size(2 << 20));
    DATA.write(&wal, 500);
    disk.kill();

    let wal = open(&disk, fixed_size(2 << 20));
    let before = disk.counters().reads;
    assert_eq!(DATA.read(&wal, 1).unwrap(), 500);
    let reads = disk.counters().reads - before;
    assert!(reads < 20, "{reads} reads for 500 groups of one block");
}
