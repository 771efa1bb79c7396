//! Recovery must not overwrite a block that it could not read.
//!
//! Recovery used to treat an unreadable block as all ones and then rewrite the tail from that. A
//! transient read error thus destroyed the newest header and acknowledged records. (Cluster
//! simulator, profile `default`, seed 22355.)
use std::path::Path;
use std::sync::Arc;

use strandline_disk::simulated::{Fault, SimulatedDisk};
use strandline_wal::{Lsn, Options, Tail, Wal};

use crate::common::{DIR, plain_options, write};

/// Writes `count` groups of one block each.
fn written(count: u8) -> (Arc<SimulatedDisk>, Wal) {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
    for number in 0..count {
        write(&wal, &[number; 3000]);
    }
    (disk, wal)
}

/// Fails every pair of consecutive operations of a recovery. The next recovery must find all
/// acknowledged records.
#[test]
fn a_read_that_fails_while_opening_destroys_nothing() {
    let (disk, wal) = written(5);
    let last = wal.durable();
    disk.kill();
    drop(wal);
    for ahead in 1.. {
        let disk = disk.fork(ahead);
        let operations = disk.operations();
        disk.fail_at(operations + ahead, Fault::Eio);
        disk.fail_at(operations + ahead + 1, Fault::Eio);
        let opened = Wal::open(disk.mount(), Path::new(DIR), plain_options());
        let is_past = disk.operations() < operations + ahead;
        // If the tail was reported as suspect, the loss is not silent.
        let is_suspect = opened
            .as_ref()
            .is_ok_and(|(_, recovery)| matches!(recovery.tail, Tail::Suspect { .. }));
        disk.clear_faults();
        disk.kill();
        drop(opened);
        let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), plain_options())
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

/// One read fetches a sealed segment's header and first group header. If it fails, the segment
/// header is read alone. After any single failure, this or the next recovery finds the whole log.
#[test]
fn a_read_of_a_sealed_segment_that_fails_hides_nothing() {
    let (disk, wal) = written(60);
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
        let opened = Wal::open(disk.mount(), Path::new(DIR), plain_options());
        let is_past = disk.operations() < operations + ahead;
        if let Ok((_, recovery)) = &opened {
            opened_at_once += 1;
            assert_eq!((recovery.last, &recovery.tail), (last, &Tail::Clean), "operation {ahead}");
        }
        disk.clear_faults();
        disk.kill();
        drop(opened);
        let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
        assert_eq!(recovery.last, last, "after a fault at operation {ahead}");
        let read = wal.reader(Lsn(1)).next_records().unwrap().map_or(0, |all| all.iter().count());
        assert!(read > 0, "nothing is left at operation {ahead}");
        if is_past {
            break;
        }
    }
    assert!(opened_at_once > 3, "one failed read must not always prevent opening");
}

/// Regression test: a fence invalidated a tail that was only temporarily unreadable, which lost the
/// last acknowledged record although nothing had been appended.
#[test]
fn a_fence_keeps_a_temporarily_unreadable_tail() {
    let (disk, wal) = written(3);
    disk.kill();
    drop(wal);
    // The segment holds its header and three groups of one block each.
    let path = Path::new(DIR).join("0000000000000001.segment");
    disk.fail_reads(&path, 3 * 4096, 20);
    let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
    assert!(matches!(recovery.tail, Tail::Suspect { first: Lsn(3), .. }), "{recovery:?}");
    wal.fence().unwrap();
    wal.prepare(true).unwrap();
    disk.kill();
    drop(wal);
    disk.fail_reads(&path, 3 * 4096, 0);
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
    assert_eq!((recovery.last, recovery.tail), (Lsn(3), Tail::Clean));
}

/// Regression test: stale `0xff` payloads in a recycled segment were mistaken for an unreadable
/// block, so a cleanly closed log reported a suspect tail.
#[test]
fn stale_0xff_payloads_are_not_mistaken_for_an_unreadable_block() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
    for _ in 0..8 {
        let lsn = write(&wal, &[0xff; 40_000]);
        wal.trim(lsn);
        wal.prepare(false).unwrap();
    }
    write(&wal, &[7; 30_000]);
    wal.close().unwrap();
    drop(wal);
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
    assert_eq!((recovery.closed, recovery.tail), (true, Tail::Clean));
}

/// The last group is unreadable and an earlier one is corrupt. With `allow_corrupt_tail`, the tail
/// must still be reported as suspect, although one read covered both blocks.
#[test]
fn an_unreadable_tail_after_corruption_is_suspect() {
    let (disk, wal) = written(8);
    disk.kill();
    drop(wal);
    let path = disk.files().into_iter().find(|file| file.len > 0).unwrap().path;
    disk.corrupt(&path, 3 * 4096 + 100, &[0xff; 8]);
    let options =
        || Options { keep_suspect_tail: true, allow_corrupt_tail: true, ..plain_options() };
    let (_, recovery) = Wal::open(disk.fork(1), Path::new(DIR), options()).unwrap();
    assert_eq!((recovery.last, recovery.tail), (Lsn(8), Tail::Clean), "the rest is there");
    disk.make_unreadable(&path, 8 * 4096);
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    assert!(matches!(recovery.tail, Tail::Suspect { first: Lsn(8), .. }), "{recovery:?}");
}
