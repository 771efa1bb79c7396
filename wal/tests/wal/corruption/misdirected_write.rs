//! Every misdirected write, which is stored at the wrong offset, must be detected.
//!
//! Regression tests. A misdirected header of a newly activated segment was missed. The segment
//! still looked preallocated, so its records were dropped silently. (Cluster simulator, profile
//! `corruption`, seed 50386.)
use std::path::Path;

use strandline_disk::simulated::SimulatedDisk;
use strandline_wal::{Error, Lsn, Options, Salvage, Tail, Wal, verify};

use crate::common::sweep::extent;
use crate::common::{DIR, plain_options, write};

fn append(wal: &Wal, count: u8) {
    for number in 0..count {
        write(wal, &[number; 3000]);
        // This preallocates segments, because the log has no background thread.
        wal.prepare(true).unwrap();
    }
}

#[test]
fn every_misdirected_write_is_detected() {
    // Some cases truncate first, so that segments with several sequence numbers exist.
    for (before, truncated) in (0..40).flat_map(|before| [(before, false), (before, true)]) {
        let disk = SimulatedDisk::new(u64::from(before));
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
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
        match Wal::open(disk.mount(), Path::new(DIR), plain_options()) {
            Err(Error::Corruption { .. }) => {}
            Err(error) => panic!("{before} appends before: {error}, after {closed:?}"),
            Ok((_, recovery)) => {
                let is_suspect = matches!(recovery.tail, Tail::Suspect { .. });
                assert!(is_suspect || recovery.last == last, "{before} before: {recovery:?}");
            }
        }
    }
}

/// Nothing follows the last write, so its intended location looks unwritten. A replica restarted
/// without an acknowledged entry and did not notice. (Cluster simulator, profile `default`, seed
/// 82126.)
#[test]
fn a_misdirected_last_write_is_detected() {
    let cases = (0..32).flat_map(|before| (0..32).map(move |case| (before, case)));
    for (before, case) in cases.step_by(extent(5, 1)) {
        let (to, len) = (case / 2, [3000, 7000][usize::try_from(case % 2).unwrap()]);
        let disk = SimulatedDisk::new(u64::from(before));
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
        append(&wal, before);
        // Kill the process after its last group is written, but before a marker proves that.
        disk.set_stepped(true);
        disk.misdirect_next_write(to * 4096);
        let last = wal.append(&vec![7; len]).unwrap();
        loop {
            wal.pump().unwrap();
            // A segment's header and the previous footer come before the group.
            let is_group = disk.in_flight().iter().all(|it| ![0, 60 << 10].contains(&it.offset));
            disk.complete_one().unwrap();
            if is_group {
                break;
            }
        }
        disk.kill();
        disk.set_stepped(false);
        drop(wal);
        // With `keep_suspect_tail`, the tail must still be reported after further crashes.
        for opening in 1..=3 {
            // A replica opens the log despite corruption, and must still see the suspect tail.
            let options = Options {
                keep_suspect_tail: true,
                allow_corrupt_tail: opening > 1,
                ..plain_options()
            };
            match Wal::open(disk.mount(), Path::new(DIR), options) {
                Err(Error::Corruption { .. }) => {}
                Err(error) => panic!("{before} appends before, to block {to}: {error}"),
                Ok((_, recovery)) => {
                    let is_suspect = matches!(recovery.tail, Tail::Suspect { .. });
                    let is_detected = is_suspect || recovery.last == last;
                    let found = format!("{recovery:?}, opening {opening}");
                    assert!(is_detected, "{before} appends before, to block {to}: {found}");
                }
            }
            disk.kill();
        }
    }
}

/// Regression test: with its first header misdirected, the only segment looked preallocated, and
/// the log started again empty.
#[test]
fn a_misdirected_first_header_is_detected() {
    let disk = SimulatedDisk::new(1);
    disk.misdirect_next_write(8 * 4096);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
    append(&wal, 3);
    disk.kill();
    drop(wal);
    let opened =
        Wal::open(disk.mount(), Path::new(DIR), plain_options()).map(|(_, recovery)| recovery);
    assert!(matches!(opened, Err(Error::Corruption { .. })), "{opened:?}");
    assert_eq!(verify(&*disk, Path::new(DIR)).unwrap().corruptions.len(), 1);
}

/// Regression test: the header of a new segment was written to another file. That file became the
/// newest segment and was empty, so records were lost. A salvage can restore both headers.
#[test]
fn a_header_written_to_another_file_is_detected() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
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
    let (unused, newest) = (&files[0], &files[files.len() - 1]);
    assert_eq!((sequence(unused), sequence(newest)), (0, 2));
    let (old, new) = (header(unused), header(newest));
    disk.corrupt(unused, 0, &new);
    disk.corrupt(newest, 0, &old);
    let opened =
        Wal::open(disk.mount(), Path::new(DIR), plain_options()).map(|(_, recovery)| recovery);
    assert!(matches!(opened, Err(Error::Corruption { .. })), "{opened:?}");
    let salvage = Salvage::apply(&*disk, Path::new(DIR), Lsn(1), None).unwrap();
    assert!(salvage.is_applied && salvage.cut.is_none(), "{salvage:?}");
    let (_, recovery) = Wal::open(disk.mount(), Path::new(DIR), plain_options()).unwrap();
    assert_eq!(recovery.last, last);
}
