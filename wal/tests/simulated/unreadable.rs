//! What cannot be read while the log is opened must not be written over.
//!
//! A block that the disk refused to read was taken for a block of ones, and the end of the log, which
//! is written once more at each opening, was written from that: a read that failed for a moment
//! destroyed the header of the newest segment, and acknowledged records with it. Found by the cluster
//! simulator, profile `default`, seed 22355.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use strandline_wal::disk::simulated::{Fault, SimulatedDisk};
use strandline_wal::{Lsn, Options, Tail, Wal};

const DIR: &str = "/log";

fn options() -> Options {
    Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        group_size_max: 8 << 10,
        pending_size_max: 32 << 10,
        background: false,
        new_log_id: 7,
        ..Options::default()
    }
}

/// Every pair of neighbouring operations of an opening fails in turn; the opening after that finds
/// what was acknowledged.
#[test]
fn a_read_that_fails_while_opening_destroys_nothing() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    for number in 0..5_u8 {
        let lsn = wal.append(&[number; 3000]).unwrap();
        wal.wait(lsn).unwrap();
    }
    let last = wal.durable();
    disk.kill();
    drop(wal);
    for ahead in 1.. {
        let disk = disk.fork(ahead);
        let operations = disk.operations();
        disk.fail_at(operations + ahead, Fault::Eio);
        disk.fail_at(operations + ahead + 1, Fault::Eio);
        let opened = Wal::open(disk.mount(), Path::new(DIR), options());
        let is_past = disk.operations() < operations + ahead;
        // Whoever opens a log learns that its end is in doubt, and decides.
        let is_suspect = opened
            .as_ref()
            .is_ok_and(|(_, recovery)| matches!(recovery.tail, Tail::Suspect { .. }));
        disk.clear_faults();
        disk.kill();
        drop(opened);
        let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), options())
            .unwrap_or_else(|error| panic!("after a fault at operation {ahead}: {error}"));
        assert!(is_suspect || recovery.last >= last, "lost at operation {ahead}: {recovery:?}");
        let mut reader = wal.reader(Lsn(1));
        let records = reader.next_records().unwrap().map_or(0, |records| records.iter().count());
        assert!(is_suspect || records > 0, "nothing is left at operation {ahead}");
        if is_past {
            return;
        }
    }
}

/// One read of a sealed segment brings its header and its first group's: if it fails, the header is asked for
/// alone. Whatever fails once, the log opens whole the next time, and what opens at once is whole.
#[test]
fn a_read_of_a_sealed_segment_that_fails_hides_nothing() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    for number in 0..60_u8 {
        let lsn = wal.append(&[number; 3000]).unwrap();
        wal.wait(lsn).unwrap();
    }
    let last = wal.durable();
    assert!(wal.stats().segments_in_use > 3);
    wal.close().unwrap();
    drop(wal);
    disk.kill();
    let mut opened_at_once = 0;
    for ahead in 1.. {
        let disk = disk.fork(ahead);
        let operations = disk.operations();
        disk.fail_at(operations + ahead, Fault::Eio);
        let opened = Wal::open(disk.mount(), Path::new(DIR), options());
        let is_past = disk.operations() < operations + ahead;
        if let Ok((_, recovery)) = &opened {
            opened_at_once += 1;
            assert_eq!((recovery.last, &recovery.tail), (last, &Tail::Clean), "operation {ahead}");
        }
        disk.clear_faults();
        disk.kill();
        drop(opened);
        let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
        assert_eq!(recovery.last, last, "after a fault at operation {ahead}");
        let read = wal.reader(Lsn(1)).next_records().unwrap().map_or(0, |all| all.iter().count());
        assert!(read > 0, "nothing is left at operation {ahead}");
        if is_past {
            break;
        }
    }
    assert!(opened_at_once > 3, "a front that is not read at once is no reason not to open");
}

/// Whoever asks for the tail to be voided does not mean one that could not be read for a moment: the record that was
/// acknowledged last was gone for good, though nobody had appended.
#[test]
fn a_tail_that_could_not_be_read_for_a_moment_is_not_voided() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    for number in 0..3_u8 {
        let lsn = wal.append(&[number; 3000]).unwrap();
        wal.wait(lsn).unwrap();
    }
    disk.kill();
    drop(wal);
    // The header, and three groups of a block each.
    let path = Path::new(DIR).join("0000000000000001.segment");
    disk.fail_reads(&path, 3 * 4096, 20);
    let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    assert!(matches!(recovery.tail, Tail::Suspect { first: Lsn(3), .. }), "{recovery:?}");
    wal.fence().unwrap();
    wal.prepare(true).unwrap();
    disk.kill();
    drop(wal);
    disk.fail_reads(&path, 3 * 4096, 0);
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    assert_eq!((recovery.last, recovery.tail), (Lsn(3), Tail::Clean));
}

/// Ones that an earlier use of a segment left behind its end were taken for a block that could not be read: a log that was
/// closed in order came back with its tail in doubt.
#[test]
fn old_records_of_ones_are_no_unreadable_block() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    for _ in 0..8 {
        let lsn = wal.append(&[0xff; 40_000]).unwrap();
        wal.wait(lsn).unwrap();
        wal.trim(lsn);
        wal.prepare(false).unwrap();
    }
    let lsn = wal.append(&[7; 30_000]).unwrap();
    wal.wait(lsn).unwrap();
    wal.close().unwrap();
    drop(wal);
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    assert_eq!((recovery.closed, recovery.tail), (true, Tail::Clean));
}

/// The last group cannot be read, and one in the middle is corrupt: who goes over the corruption has to know that its end is in
/// doubt, although the blocks of both were read at once.
#[test]
fn an_end_that_cannot_be_read_is_in_doubt_behind_corruption_too() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    for number in 0..8_u8 {
        let lsn = wal.append(&[number; 3000]).unwrap();
        wal.wait(lsn).unwrap();
    }
    disk.kill();
    drop(wal);
    let path = disk.files().into_iter().find(|file| file.len > 0).unwrap().path;
    disk.corrupt(&path, 3 * 4096 + 100, &[0xff; 8]);
    let options = || Options { keep_suspect_tail: true, allow_corrupt_tail: true, ..options() };
    let (_, recovery) = Wal::open(disk.fork(1), Path::new(DIR), options()).unwrap();
    assert_eq!((recovery.last, recovery.tail), (Lsn(8), Tail::Clean), "the rest is there");
    disk.make_unreadable(&path, 8 * 4096);
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    assert!(matches!(recovery.tail, Tail::Suspect { first: Lsn(8), .. }), "{recovery:?}");
}
