//! The cost of recovery: it reads a few blocks of every segment, and at most one whole segment.

use std::path::Path;

use strandline_disk::Disk;
use strandline_disk::simulated::{Fault, SimulatedDisk};
use strandline_wal::{Lsn, Options, Wal};

use crate::common::write;

const SEGMENT: u64 = 256 << 10;
const BLOCK: u64 = 4096;
/// The bytes read from the start of each segment: its header block and the first group's header.
const FRONT: u64 = BLOCK + 64;

fn options() -> Options {
    Options { segment_size: SEGMENT, background: false, ..Options::default() }
}

/// For comparison, recovering 64 segments of 64 MiB reads 65 MiB of the 4 GiB.
#[test]
fn after_a_kill_headers_are_read_and_at_most_one_segment() {
    // The large segment is read in several slices.
    let cases = [(SEGMENT, 100), (SEGMENT, 5000), (SEGMENT, 40_000), (9 << 20, 10_000_u64)];
    for (segment_size, records) in cases {
        let options = || Options { segment_size, segment_size_min: segment_size, ..options() };
        let disk = SimulatedDisk::new(9);
        let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), options()).unwrap();
        for number in 0..records {
            let lsn = wal.append(&[&number.to_le_bytes()[..], &[5; 1000]].concat()).unwrap();
            if number % 16 == 0 {
                wal.wait(lsn).unwrap();
            }
        }
        wal.sync().unwrap();
        wal.prepare(false).unwrap();
        let count = |count: usize| u64::try_from(count).unwrap();
        let (in_use, unused) = (wal.stats().segments_in_use, wal.stats().preallocated_segments);
        let (sealed, unused) = (count(in_use) - 1, count(unused));
        disk.kill();
        disk.restart();
        let disk = disk.mount();
        let before = disk.counters();
        let (wal, recovery) = Wal::open(disk.clone(), Path::new("/log"), options()).unwrap();
        let after = disk.counters();
        assert_eq!(recovery.last, Lsn(records));
        let read = after.bytes_read - before.bytes_read;
        assert_eq!(recovery.bytes_read, read, "the reported byte count is accurate");
        // The newest segment is read completely, and its header is part of its front.
        let scanned = (sealed + unused + 1) * FRONT + sealed * BLOCK + segment_size - BLOCK;
        // Unused segments are read again so that they can be rewritten, but unproven groups are
        // not. Only the oldest sealed segments are rewritten.
        let headers = (sealed.min(8) + 1) * BLOCK;
        let unproven = recovery.bytes_rewritten - headers;
        assert!(unproven < unused * BLOCK + 64 * 1024, "{unproven} bytes");
        assert_eq!(
            read,
            scanned + unused * BLOCK,
            "{sealed} sealed segments of {segment_size} bytes"
        );
        // Every LSN can be found, although only some group offsets are indexed.
        for lsn in (1..=records).step_by(997) {
            let read = wal.reader(Lsn(lsn)).next_records().unwrap().expect("it is durable");
            let (found, record) = read.iter().next().unwrap().unwrap();
            assert_eq!(found, Lsn(lsn));
            assert_eq!(record.payload[..8], (lsn - 1).to_le_bytes());
        }
    }
}

/// Regression test: a group had grown in a larger segment from an earlier run. When its write
/// failed, it did not fit in a new segment. The log panicked, and the next thread wrote the group
/// to the failed segment.
#[test]
fn a_failed_write_is_rewritten_after_the_segment_size_shrank() {
    let disk = SimulatedDisk::new(3);
    let open = |segment_size| {
        let options = Options { segment_size, segment_size_min: segment_size, ..options() };
        Wal::open(disk.mount(), Path::new("/log"), options).unwrap().0
    };
    let wal = open(4 << 20);
    wal.wait(wal.append(b"before").unwrap()).unwrap();
    wal.close().unwrap();
    let wal = open(64 << 10);
    let last = wal.append_all(&[&[7; 8000][..]; 20]).unwrap();
    disk.fail_writes_from(0, 1);
    wal.wait(last).unwrap();
    assert_eq!(wal.stats().rewrites, 1);
    disk.power_cut();
    drop(wal);
    assert_eq!(open(64 << 10).last(), last);
}

/// Regression test: a kill during preallocation left a file without a header, which recovery read
/// completely.
#[test]
fn an_unfinished_preallocation_does_not_slow_recovery() {
    for fault in [Fault::Kill, Fault::PowerCut] {
        for at in 1..40 {
            let disk = SimulatedDisk::new(at);
            let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), options()).unwrap();
            // Append enough to activate a new segment, so that another must be preallocated.
            let half = vec![7; usize::try_from(SEGMENT / 2).unwrap()];
            wal.append(&half).unwrap();
            let lsn = write(&wal, &half);
            let (_, before) = Wal::open(disk.fork(at), Path::new("/log"), options()).unwrap();
            disk.fail_at(disk.operations() + at, fault);
            let _ = wal.prepare(false);
            if !disk.is_down() {
                assert!(at > 6, "nothing was cut off at {at}");
                break;
            }
            disk.restart();
            let disk = disk.mount();
            let (wal, after) = Wal::open(disk.clone(), Path::new("/log"), options()).unwrap();
            assert_eq!(after.last, lsn);
            // There may be one more segment, if its rename survived.
            let bound = before.bytes_read + FRONT + BLOCK;
            assert!(
                after.bytes_read <= bound,
                "{before:?} and {after:?}, cut off at operation {at}"
            );
            let names = disk.list(Path::new("/log")).unwrap();
            let is_known = |name: &String| name.ends_with(".segment") || name == "LOCK";
            assert!(names.iter().all(is_known), "{names:?}");
            wal.close().unwrap();
        }
    }
}
