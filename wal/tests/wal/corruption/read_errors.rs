//! Recovery must not overwrite a block that it could not read.
//!
//! Recovery used to treat an unreadable block as all ones and then rewrite the tail from that. A
//! transient read error thus destroyed the newest header and acknowledged records. (Cluster
//! simulator, profile `default`, seed 22355.)
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log.

use crate::common::*;

/// Each of these records takes one block.
const DATA: Series = Series(|lsn| numbered(lsn, 3000));

/// Commits `count` records and kills the process. Record `n` is in block `n` of the first segment.
fn killed(count: u64) -> Arc<SimulatedDisk> {
    let (disk, wal) = create(1, small());
    DATA.write(&wal, count);
    disk.kill();
    disk
}

/// Fails every pair of consecutive operations of a recovery. The next recovery must find all
/// acknowledged records.
#[test]
fn a_read_that_fails_while_opening_destroys_nothing() {
    let written = killed(5);
    at_every_operation(&[Fault::Eio], 1, |injection| {
        let disk = written.fork(injection.at);
        disk.fail_at(disk.operations() + injection.at + 1, Fault::Eio);
        let opened = injection.run(&disk, || recover(&disk, small()));
        disk.kill();

        // If the tail was reported as suspect, the loss is not silent.
        let is_suspect = opened.is_ok_and(|(_, recovery)| recovery.tail != Tail::Clean);
        let last = DATA.read(&open(&disk, small()), 1).unwrap();
        assert!(is_suspect || last == 5, "the log ends at {last}");
    });
}

/// One read fetches a sealed segment's header and first group header. If it fails, the segment
/// header is read alone. After any single failure, this or the next recovery finds the whole log.
#[test]
fn a_read_of_a_sealed_segment_that_fails_hides_nothing() {
    let (written, wal) = create(1, small());
    DATA.write(&wal, 60);
    assert!(wal.stats().segments_in_use > 3);
    wal.close().unwrap();

    let mut opened_at_once = 0;
    at_every_operation(&[Fault::Eio], 1, |injection| {
        let disk = written.fork(injection.at);
        let opened = injection.run(&disk, || recover(&disk, small()));
        if let Ok((_, recovery)) = &opened {
            opened_at_once += 1;
            assert_eq!((recovery.last, &recovery.tail), (Lsn(60), &Tail::Clean));
        }

        disk.kill();
        assert_eq!(DATA.read(&open(&disk, small()), 1).unwrap(), 60);
    });
    assert!(opened_at_once > 3, "one failed read must not always prevent opening");
}

/// Regression test: a fence invalidated a tail that was only temporarily unreadable, which lost the
/// last acknowledged record although nothing had been appended.
#[test]
fn a_fence_keeps_a_temporarily_unreadable_tail() {
    let disk = killed(3);

    // Twenty failures outlast all retries of the first recovery. The count 0 below ends the fault.
    disk.fail_reads(&segment_path(1), 3 * BLOCK, 20);
    let (wal, recovery) = recover(&disk, small()).unwrap();
    assert_eq!(suspect_from(&recovery), Some(Lsn(3)));
    wal.fence().unwrap();
    wal.prepare(true).unwrap();
    disk.kill();

    disk.fail_reads(&segment_path(1), 3 * BLOCK, 0);
    let (_, recovery) = recover(&disk, small()).unwrap();
    assert_eq!((recovery.last, recovery.tail), (Lsn(3), Tail::Clean));
}

/// Regression test: stale `0xff` payloads in a recycled segment were mistaken for an unreadable
/// block, so a cleanly closed log reported a suspect tail.
#[test]
fn stale_0xff_payloads_are_not_mistaken_for_an_unreadable_block() {
    let (disk, wal) = create(1, small());
    for _ in 0..8 {
        wal.trim(write(&wal, &[0xff; 40_000]));
        wal.prepare(false).unwrap();
    }
    write(&wal, &[7; 30_000]);
    wal.close().unwrap();

    let (_, recovery) = recover(&disk, small()).unwrap();
    assert_eq!((recovery.closed, recovery.tail), (true, Tail::Clean));
}

/// The last group is unreadable and an earlier one is corrupt. With `allow_corrupt_tail`, the tail
/// must still be reported as suspect, although one read covered both blocks.
#[test]
fn an_unreadable_tail_after_corruption_is_suspect() {
    let disk = with_bytes(&killed(8), &segment_path(1), 3 * BLOCK + 100, &[0xff; 8]);
    let options = || Options { keep_suspect_tail: true, allow_corrupt_tail: true, ..small() };
    let (_, recovery) = recover(&disk.fork(1), options()).unwrap();
    assert_eq!((recovery.last, recovery.tail), (Lsn(8), Tail::Clean), "the rest is there");

    disk.make_unreadable(&segment_path(1), 8 * BLOCK);
    assert_eq!(suspect_from(&recover(&disk, options()).unwrap().1), Some(Lsn(8)));
}
