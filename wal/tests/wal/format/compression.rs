//! Compressed groups: reading, space savings, rewrites and repair.
//!
//! The simulation and the corruption matrix also run with compression.
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_wal::disk::simulated::{Random, SimulatedDisk, Survival};
use strandline_wal::frame::GroupHeader;
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Error, Lsn, Options, Tail, Wal, inspect_segment, verify};

use crate::common::sweep::stride;
use crate::common::{DIR, options, read_back, set_compress};

const LOG_ID: u64 = 77;

fn open(disk: &Arc<SimulatedDisk>) -> Wal {
    Wal::open(disk.mount(), Path::new(DIR), options()).unwrap().0
}

/// Returns a payload of which one third is incompressible.
fn payload(lsn: u64) -> Vec<u8> {
    let mut payload = vec![b'w'; 7500];
    Random::new(lsn).fill(&mut payload[..2500]);
    payload
}

fn append(wal: &Wal) -> Lsn {
    let lsn = wal.append(&payload(wal.last().0 + 1)).unwrap();
    wal.wait(lsn).unwrap();
    lsn
}

fn read(wal: &Wal, from: Lsn) -> Result<Vec<u64>, Error> {
    read_back::read(wal, from, payload)
}

fn group_of(disk: &SimulatedDisk, lsn: u64) -> (PathBuf, u64, GroupHeader) {
    read_back::group_of(disk, LOG_ID, lsn)
}

/// Reads from memory, the active segment and sealed segments of a log that mixes both settings.
#[test]
fn compressed_groups_are_readable_with_either_setting() {
    let disk = SimulatedDisk::new(1);
    for compress in [true, false, true] {
        set_compress(compress);
        let wal = open(&disk);
        for _ in 0..30 {
            append(&wal);
        }
        assert_eq!(read(&wal, Lsn(1)).unwrap().len(), wal.last().0.try_into().unwrap());
        for from in (1..=wal.last().0).step_by(7) {
            assert_eq!(read(&wal, Lsn(from)).unwrap()[0], from);
        }
        wal.close().unwrap();
        drop(wal);
        let wal = open(&disk);
        assert_eq!(read(&wal, Lsn(1)).unwrap().last(), Some(&wal.last().0));
        wal.close().unwrap();
    }
    let found = verify(&*disk, Path::new(DIR)).unwrap();
    assert!(found.corruptions.is_empty() && found.tail == Tail::Clean, "{found:?}");
    assert_eq!(found.groups, 90);
    let (path, ..) = group_of(&disk, 5);
    let text = inspect_segment(&*disk, &path).unwrap();
    assert!(text.contains("bytes compressed"), "{text}");
}

/// Space is planned from uncompressed lengths, so the savings must be returned to the plan. That
/// must also work when pending records have already been planned for later segments.
#[test]
fn compression_saves_segments() {
    for batch in [1, 3] {
        let segments = |compress| {
            set_compress(compress);
            let disk = SimulatedDisk::new(2);
            let wal = open(&disk);
            let mut last = Lsn(0);
            for _ in 0..60 / batch {
                for _ in 0..batch {
                    last = wal.append(&payload(wal.last().0 + 1)).unwrap();
                }
                wal.wait(last).unwrap();
                wal.prepare(false).unwrap();
            }
            assert_eq!(read(&wal, Lsn(1)).unwrap().len(), 60);
            (wal.stats().segments_in_use, wal.stats().payload_bytes)
        };
        let ((raw, raw_bytes), (compressed, bytes)) = (segments(false), segments(true));
        // A record takes two blocks uncompressed and one compressed. A segment holds fourteen
        // blocks.
        assert_eq!((raw, compressed), (9, 5), "{batch} at a time");
        assert_eq!(raw_bytes, bytes, "the payload bytes are the same");
    }
}

/// A failed group is rewritten in another segment from its uncompressed records.
#[test]
fn a_group_whose_write_fails_is_compressed_again() {
    set_compress(true);
    let disk = SimulatedDisk::new(3);
    let wal = open(&disk);
    append(&wal);
    disk.fail_writes_from(disk.operations() + 1, 1);
    append(&wal);
    append(&wal);
    assert_eq!(wal.stats().rewrites, 1);
    disk.set_survival(Survival::NOTHING);
    disk.power_cut();
    assert_eq!(read(&open(&disk), Lsn(1)).unwrap(), [1, 2, 3]);
}

/// Regression test: after a failure, the groups in flight were planned again at their uncompressed
/// size. They needed more segments than were preallocated, and the log stopped. The second case
/// starts in a larger segment from an earlier run.
#[test]
fn failed_groups_are_rewritten_into_one_segment() {
    set_compress(true);
    let runs = [(64 << 10, 5000), (1 << 20, 9000)];
    for (segment_size, noise) in runs {
        // Four blocks uncompressed, and two or three compressed.
        let payload = |lsn| {
            let mut payload = vec![b'w'; 15_000];
            Random::new(lsn).fill(&mut payload[..noise]);
            payload
        };
        let disk = SimulatedDisk::new(6);
        let open = |segment_size| {
            let options = Options {
                segment_size,
                segment_size_min: segment_size,
                tail_hint_interval: 0,
                ..options()
            };
            Wal::open(disk.mount(), Path::new(DIR), options).unwrap().0
        };
        open(segment_size).close().unwrap();
        let wal = open(64 << 10);
        disk.set_stepped(true);
        disk.fail_writes_from(disk.operations() + 1, 1);
        // Submit in pairs, so that at some point the second record is planned for the next segment.
        while let Some(last) = wal.try_append_all(&[&payload(wal.last().0 + 1)]).unwrap() {
            if !last.0.is_multiple_of(2) {
                wal.submit_due().unwrap();
            }
        }
        assert!(disk.in_flight().len() > 3, "{:?}", disk.in_flight());
        wal.sync().unwrap();
        assert_eq!(wal.stats().rewrites, 1);
        let last = wal.last().0;
        disk.set_survival(Survival::NOTHING);
        disk.power_cut();
        let found = read_back::read(&open(64 << 10), Lsn(1), payload).unwrap();
        assert_eq!(found, (1..=last).collect::<Vec<_>>());
    }
}

/// Writes a log with several sealed segments and reopens it.
fn sealed(disk: &Arc<SimulatedDisk>) -> Wal {
    set_compress(true);
    let wal = open(disk);
    while wal.stats().segments_in_use < 4 {
        append(&wal);
        wal.prepare(false).unwrap();
    }
    wal.close().unwrap();
    drop(wal);
    open(disk)
}

fn repair(wal: &Wal, lsn: u64, payload: &[u8]) -> Result<strandline_wal::Repaired, Error> {
    wal.repair(Lsn(lsn), &[Record { kind: Kind::ENTRY, payload }])
}

/// Corrupts the compressed block, the preamble or the header. The scrub must locate it and the
/// repair must be verified.
#[test]
fn corruption_is_found_and_repaired_and_wrong_records_are_refused() {
    for (at, is_verifiable) in [(1000, true), (64, false), (76, false), (20, false)] {
        let disk = SimulatedDisk::new(4);
        let wal = sealed(&disk);
        let (path, offset, group) = group_of(&disk, 20);
        assert!(group.is_compressed());
        disk.flip_bit(&path, (offset + at) * 8);
        let mut corruptions = Vec::new();
        let mut is_finished = false;
        while !is_finished {
            let step = wal.scrub(1 << 20).unwrap();
            corruptions.extend(step.corruptions);
            is_finished = step.finished;
        }
        assert_eq!(
            (corruptions.len(), corruptions[0].first, corruptions[0].end),
            (1, Lsn(20), Lsn(21))
        );
        assert!(matches!(read(&wal, Lsn(20)), Err(Error::Corruption { .. })), "byte {at}");
        let other = repair(&open_copy(&disk), 20, &payload(21));
        assert_eq!(
            matches!(other, Err(Error::Mismatch { lsn: 20, .. })),
            is_verifiable,
            "byte {at}"
        );
        let done = repair(&wal, 20, &payload(20)).unwrap();
        assert_eq!((done.records, done.proven), (1, 1), "byte {at}");
        let all = u64::try_from(read(&wal, Lsn(1)).unwrap().len()).unwrap();
        assert_eq!(all, wal.last().0, "byte {at}");
        let (_, _, group) = group_of(&disk, 20);
        assert!(group.is_compressed(), "the repaired group must fit in the same space");
        wal.close().unwrap();
        assert!(verify(&*disk, Path::new(DIR)).unwrap().corruptions.is_empty());
    }
}

/// Opens the log on a copy of the disk.
fn open_copy(disk: &Arc<SimulatedDisk>) -> Wal {
    open(&disk.fork(9))
}

/// Tears the last group at every byte. Recovery must return the complete groups and report the
/// rest.
#[test]
fn a_group_torn_at_any_byte_is_reported() {
    set_compress(true);
    let disk = SimulatedDisk::new(5);
    let wal = open(&disk);
    for _ in 0..4 {
        append(&wal);
    }
    disk.kill();
    let (path, offset, group) = group_of(&disk, 4);
    let end = offset + group.len_on_disk();
    for at in (offset..end).step_by(stride(37, 13)) {
        let cut = disk.fork(1);
        let zeros = vec![0; usize::try_from(end - at).unwrap()];
        cut.corrupt(&path, at, &zeros);
        let (wal, recovery) = Wal::open(cut.mount(), Path::new(DIR), options()).unwrap();
        let found = read(&wal, Lsn(1)).unwrap();
        let is_whole = at >= offset + 64 + u64::from(group.body_len);
        assert_eq!(found.len(), if is_whole { 4 } else { 3 }, "cut at {at}");
        // A torn group is detectable once its magic number is present.
        let is_there = at >= offset + 4;
        assert_eq!(recovery.tail == Tail::Clean, is_whole || !is_there, "cut at {at}");
    }
}
