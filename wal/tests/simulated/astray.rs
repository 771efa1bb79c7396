//! A write that lands in a wrong place of its file is found out, whichever write it is.
//!
//! The header of a segment that was just put to use was not: the segment still looked like a spare, so
//! its records were given up in silence, and the log ended before them. Found by the cluster simulator,
//! profile `corruption`, seed 50386.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use strandline_wal::disk::simulated::SimulatedDisk;
use strandline_wal::{Error, Lsn, Options, Salvage, Tail, Wal, verify};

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

fn append(wal: &Wal, count: u8) {
    for number in 0..count {
        let lsn = wal.append(&[number; 3000]).unwrap();
        wal.wait(lsn).unwrap();
        // Spares are made here, as the log has no thread of its own.
        wal.prepare(true).unwrap();
    }
}

#[test]
fn every_write_that_goes_astray_is_found_out() {
    // The log is cut back first, so that segments of several sequences are there.
    for (before, truncated) in (0..40).flat_map(|before| [(before, false), (before, true)]) {
        let disk = SimulatedDisk::new(u64::from(before));
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
        append(&wal, before);
        if truncated && before > 3 {
            wal.truncate(Lsn(u64::from(before) - 2)).unwrap();
        }
        disk.misdirect_next_write(8 * 4096);
        append(&wal, 5);
        let last = wal.durable();
        let closed = wal.close();
        disk.kill();
        drop(wal);
        match Wal::open(disk.mount(), Path::new(DIR), options()) {
            Err(Error::Corruption { .. }) => {}
            Err(error) => panic!("{before} appends before: {error}, after {closed:?}"),
            Ok((_, recovery)) => {
                let is_suspect = matches!(recovery.tail, Tail::Suspect { .. });
                assert!(is_suspect || recovery.last == last, "{before} before: {recovery:?}");
            }
        }
    }
}

/// The last write before the process ended: nothing stands behind its place, and it looks like one that
/// was never written. Found by the cluster simulator, profile `default`, seed 82126: a replica came back
/// without an acknowledged entry and without doubt.
#[test]
fn the_last_write_that_goes_astray_is_found_out() {
    let cases = (0..32).flat_map(|before| (0..32).map(move |case| (before, case)));
    for (before, case) in cases {
        let (to, len) = (case / 2, [3000, 7000][usize::try_from(case % 2).unwrap()]);
        let disk = SimulatedDisk::new(u64::from(before));
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
        append(&wal, before);
        // The process ends when its last group is written, and before the marker that would claim it.
        disk.set_stepped(true);
        disk.misdirect_next_write(to * 4096);
        let last = wal.append(&vec![7; len]).unwrap();
        loop {
            wal.pump().unwrap();
            let is_header = disk.in_flight().iter().any(|write| write.offset == 0);
            disk.complete_one().unwrap();
            if !is_header {
                break;
            }
        }
        disk.kill();
        disk.set_stepped(false);
        drop(wal);
        // Who has to note it first finds it again after another crash.
        for opening in 1..=3 {
            // A replica goes over the corruption, and has to know all the same.
            let options =
                Options { keep_suspect_tail: true, allow_corrupt_tail: opening > 1, ..options() };
            match Wal::open(disk.mount(), Path::new(DIR), options) {
                Err(Error::Corruption { .. }) => {}
                Err(error) => panic!("{before} appends before, to block {to}: {error}"),
                Ok((_, recovery)) => {
                    let is_suspect = matches!(recovery.tail, Tail::Suspect { .. });
                    let is_told = is_suspect || recovery.last == last;
                    let found = format!("{recovery:?}, opening {opening}");
                    assert!(is_told, "{before} appends before, to block {to}: {found}");
                }
            }
            disk.kill();
        }
    }
}

/// The first header of a log: nothing else is in use, and the file looked like a spare. The log was begun anew, empty.
#[test]
fn the_first_header_that_goes_astray_is_found_out() {
    let disk = SimulatedDisk::new(1);
    disk.misdirect_next_write(8 * 4096);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    append(&wal, 3);
    disk.kill();
    drop(wal);
    let opened = Wal::open(disk.mount(), Path::new(DIR), options()).map(|(_, recovery)| recovery);
    assert!(matches!(opened, Err(Error::Corruption { .. })), "{opened:?}");
    assert_eq!(verify(&*disk, Path::new(DIR)).unwrap().damages.len(), 1);
}

/// The header of a new segment lands on that of another file, which then was the newest, and empty: the new one's
/// records were gone. Both headers can be given back.
#[test]
fn a_header_that_lands_on_another_file_is_found_out() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    while wal.stats().segments_in_use < 2 {
        append(&wal, 1);
    }
    append(&wal, 2);
    let last = wal.last();
    disk.kill();
    drop(wal);
    let header = |path: &Path| disk.visible_content(path).unwrap()[..4096].to_vec();
    let sequence = |path: &Path| u64::from(header(path)[16]);
    let files = disk.files().into_iter().map(|file| file.path);
    let mut files: Vec<_> = files.filter(|path| path.extension().is_some()).collect();
    files.sort_by_key(|path| sequence(path));
    let (spare, newest) = (&files[0], &files[files.len() - 1]);
    assert_eq!((sequence(spare), sequence(newest)), (0, 2));
    let (old, new) = (header(spare), header(newest));
    disk.corrupt(spare, 0, &new);
    disk.corrupt(newest, 0, &old);
    let opened = Wal::open(disk.mount(), Path::new(DIR), options()).map(|(_, recovery)| recovery);
    assert!(matches!(opened, Err(Error::Corruption { .. })), "{opened:?}");
    let salvage = Salvage::apply(&*disk, Path::new(DIR), Lsn(1), None).unwrap();
    assert!(salvage.is_applied && salvage.cut.is_none(), "{salvage:?}");
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    assert_eq!(recovery.last, last);
}
