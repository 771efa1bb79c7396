//! Every misdirected write, which is stored at the wrong offset, must be detected.
//!
//! Regression tests. A misdirected header of a newly activated segment was missed. The segment
//! still looked preallocated, so its records were dropped silently. (Cluster simulator, profile
//! `corruption`, seed 50386.)
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. On a *stepped* disk, a write
//! stays in flight until the test completes it or waits for it.

use strandline_wal::Salvage;

use crate::common::*;

fn options() -> Options {
    // 0 lets the log tune its number of writes in flight, as it does by default.
    Options { depth: 0, ..small() }
}

fn append(wal: &Wal, count: u64) {
    for number in 0..count {
        write(wal, &numbered(number, 3000));
        // This preallocates segments, because the log has no background thread.
        wal.prepare(true).unwrap();
    }
}

/// Kills the process. The next one must find `last`, or report that records may be missing.
fn assert_detected(disk: &SimulatedDisk, options: Options, last: Lsn) {
    disk.kill();
    match recover(disk, options) {
        Err(error) => assert!(matches!(error, Error::Corruption { .. }), "{error}"),
        Ok((_, found)) => assert!(found.tail != Tail::Clean || found.last == last, "{found:?}"),
    }
}

#[test]
fn every_misdirected_write_is_detected() {
    // Some cases truncate first, so that segments with several sequence numbers exist.
    for (before, truncates) in (0..40).flat_map(|before| [(before, false), (before, true)]) {
        let _case = Case(format!("{before} appends before, truncated: {truncates}"));
        // `before` also serves as the seed.
        let (disk, wal) = create(before, options());
        append(&wal, before);
        if truncates && before > 3 {
            wal.truncate(Lsn(before - 2)).unwrap();
        }

        // The next durable write lands at block 8 of its file.
        disk.misdirect_next_write(8 * BLOCK);
        append(&wal, 5);
        let _ = wal.close();
        assert_detected(&disk, options(), wal.durable());
    }
}

/// Nothing follows the last write, so its intended location looks unwritten. A replica restarted
/// without an acknowledged entry and did not notice. (Cluster simulator, profile `default`, seed
/// 82126.)
#[test]
fn a_misdirected_last_write_is_detected() {
    let targets = || (0..16).flat_map(|block| [(block, 3000), (block, 7000)]);
    let cases = (0..32).flat_map(|before| targets().map(move |target| (before, target)));
    // A quick run takes every fifth case, and a full run takes all.
    for (before, (block, len)) in cases.step_by(extent(5, 1)) {
        let _case = Case(format!("{before} appends before, {len} bytes to block {block}"));
        let (disk, wal) = create(before, options());
        append(&wal, before);

        // Kill the process after its last group is written, but before a marker proves that.
        disk.set_stepped(true);
        disk.misdirect_next_write(block * BLOCK);
        let last = wal.append(&vec![7; len]).unwrap();
        let mut is_group = false;
        while !is_group {
            wal.pump().unwrap();
            // A segment's header and the previous footer come before the group. They are at the
            // offsets 0 and 60 KiB.
            is_group = disk.in_flight().iter().all(|write| ![0, 60 << 10].contains(&write.offset));
            disk.complete_one().unwrap();
        }
        disk.set_stepped(false);

        // With `keep_suspect_tail`, the tail must still be reported after further crashes. A
        // replica opens the log despite corruption, and must still see the suspect tail.
        for allow_corrupt_tail in [false, true, true] {
            let options = Options { keep_suspect_tail: true, allow_corrupt_tail, ..options() };
            assert_detected(&disk, options, last);
        }
    }
}

/// Regression test: with its first header misdirected, the only segment looked preallocated, and
/// the log started again empty.
#[test]
fn a_misdirected_first_header_is_detected() {
    let disk = SimulatedDisk::new(1);
    // The first durable write lands at block 8 of its file.
    disk.misdirect_next_write(8 * BLOCK);
    let wal = open(&disk, options());
    append(&wal, 3);
    disk.kill();

    assert_corrupt(&disk, options());
    assert_eq!(verify(&disk).corruptions.len(), 1);
}

/// Regression test: the header of a new segment was written to another file. That file became the
/// newest segment and was empty, so records were lost. A salvage can restore both headers.
#[test]
fn a_header_written_to_another_file_is_detected() {
    let (disk, wal) = create(1, options());
    while wal.stats().segments_in_use < 2 {
        append(&wal, 1);
    }
    append(&wal, 2);
    disk.kill();

    let files = segment_files(&disk);
    let file_of = |sequence| files.iter().find(|file| sequence_of(file.1) == sequence).unwrap();

    // Swap the headers of a preallocated file, whose sequence number is 0, and the newest segment.
    let (unused, old) = file_of(0);
    let (newest, new) = file_of(2);
    assert_eq!(*newest, newest_segment(&disk));
    disk.corrupt(unused, 0, &new[..BLOCK_LEN]);
    disk.corrupt(newest, 0, &old[..BLOCK_LEN]);
    assert_corrupt(&disk, options());

    // Records are needed from LSN 1 on, and `None` gives no consent to lose any.
    let salvage = Salvage::apply(&*disk, Path::new(DIR), Lsn(1), None).unwrap();
    assert!(salvage.is_applied && salvage.cut.is_none(), "{salvage:?}");
    assert_eq!(open(&disk, options()).last(), wal.last());
}
