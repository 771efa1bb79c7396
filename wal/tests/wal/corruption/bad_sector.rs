//! A sealed segment with an unreadable sector.
//!
//! Readers must report its offset, and still return every other record.
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_disk::simulated::SimulatedDisk;
use strandline_wal::frame::GroupHeader;
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Error, Lsn, Options, Reader, Wal};

use crate::common::write;

const DIR: &str = "/log";
const LOG_ID: u64 = 7;
const SECTOR: u64 = 512;

fn open(disk: Arc<dyn Disk>, dir: &Path) -> Wal {
    let options = Options {
        segment_size: 256 << 10,
        preallocated_segments: 1,
        background: false,
        new_log_id: LOG_ID,
        ..Options::default()
    };
    Wal::open(disk, dir, options).unwrap().0
}

/// Payloads range from less than a sector to more than a reader touches at once.
fn payload(lsn: u64) -> Vec<u8> {
    let len = [100, 5000, 20_000, 90_000][usize::try_from(lsn % 4).unwrap()];
    vec![u8::try_from(lsn).unwrap(); len]
}

/// Writes three sealed segments and an active one, with one record per group. Reopens the log so
/// that nothing is cached.
fn written(disk: &dyn Fn() -> Arc<dyn Disk>, dir: &Path) -> Wal {
    let wal = open(disk(), dir);
    while wal.stats().segments_in_use < 4 {
        write(&wal, &payload(wal.last().0 + 1));
        wal.prepare(false).unwrap();
    }
    wal.close().unwrap();
    drop(wal);
    open(disk(), dir)
}

/// Reads from the start, and returns the last LSN read and the error that stopped the reader.
fn read(wal: &Wal) -> (u64, Option<Error>) {
    read_on(&mut wal.reader(wal.first()))
}

fn read_on(reader: &mut Reader) -> (u64, Option<Error>) {
    loop {
        match reader.next_records() {
            Ok(Some(records)) => {
                for record in records.iter() {
                    let (lsn, record) = record.unwrap();
                    assert!(record.payload == payload(lsn.0), "LSN {lsn}");
                }
            }
            Ok(None) => return (reader.next_lsn().0 - 1, None),
            Err(error) => return (reader.next_lsn().0 - 1, Some(error)),
        }
    }
}

fn check_named(error: &Error, path: &Path, sector: u64) {
    let Error::Io { operation: "read", path: named, offset, .. } = error else {
        panic!("expected a read error, got {error}")
    };
    assert!(error.is_unreadable(), "{error}");
    assert_eq!((named.as_path(), *offset), (path, sector), "{error}");
}

/// Returns the file, start offset and end offset of each group, by first LSN.
fn places(disk: &SimulatedDisk) -> BTreeMap<u64, (PathBuf, u64, u64)> {
    let mut places = BTreeMap::new();
    for file in disk.files() {
        let content = disk.visible_content(&file.path).unwrap();
        for offset in (4096..file.len).step_by(4096) {
            let bytes = &content[usize::try_from(offset).unwrap()..];
            let sequence = u64::from_le_bytes(bytes[8..16].try_into().unwrap());
            let Ok(group) = GroupHeader::decode(bytes, LOG_ID, sequence, offset) else {
                continue;
            };
            if group.count > 0 {
                let end = offset + 64 + u64::from(group.body_len);
                places.insert(group.first.0, (file.path.clone(), offset, end));
            }
        }
    }
    places
}

/// Returns the LSNs of the second segment.
fn second_segment(wal: &Wal) -> Range<u64> {
    let start = wal.segment_end(Lsn(1)).unwrap();
    start.0..wal.segment_end(start).unwrap().0
}

/// Puts a bad sector at the start, middle and end of each group of a segment.
#[test]
fn only_the_record_in_the_bad_sector_is_unreadable() {
    let disk = SimulatedDisk::new(1);
    let wal = written(&|| disk.mount(), Path::new(DIR));
    let (places, last, segment) = (places(&disk), wal.last().0, second_segment(&wal));
    assert!(segment.end - segment.start > 4 && places.keys().copied().eq(1..=last), "{places:?}");
    for bad in segment {
        let (path, start, end) = &places[&bad];
        for offset in [*start, (start + end) / 2, end - 1] {
            let disk = disk.fork(bad);
            let wal = open(disk.mount(), Path::new(DIR));
            disk.make_unreadable(path, offset);
            let sector = offset / SECTOR * SECTOR;
            let (read_last, error) = read(&wal);
            assert_eq!(read_last, bad - 1);
            check_named(&error.unwrap(), path, sector);
            for lsn in 1..=last {
                match wal.reader(Lsn(lsn)).next_records() {
                    Ok(records) => assert!(lsn != bad && records.unwrap().first() == Lsn(lsn)),
                    Err(error) => {
                        assert_eq!(lsn, bad, "{error}");
                        check_named(&error, path, sector);
                    }
                }
            }
        }
    }
}

/// A bad sector is treated like other corruption: a scrub finds it and a repair fixes it.
#[test]
fn a_bad_sector_is_found_by_a_scrub_and_repaired() {
    let disk = SimulatedDisk::new(2);
    let wal = written(&|| disk.mount(), Path::new(DIR));
    let bad = second_segment(&wal).start + 1;
    let (path, start, _) = &places(&disk)[&bad];
    disk.make_unreadable(path, start + 64);
    let mut reader = wal.reader(Lsn(bad));
    check_named(&reader.next_records().err().unwrap(), path, *start);
    while !wal.scrub(1 << 20).unwrap().finished {}
    let corruptions = wal.corruptions();
    assert_eq!(corruptions.len(), 1, "{corruptions:?}");
    assert_eq!((corruptions[0].first, corruptions[0].end), (Lsn(bad), Lsn(bad + 1)));
    let record = Record { kind: Kind::ENTRY, payload: &payload(bad) };
    wal.repair(Lsn(bad), &[record]).unwrap();
    assert_eq!(reader.next_records().unwrap().unwrap().first(), Lsn(bad), "the reader continues");
    let (read_last, error) = read(&wal);
    assert!(error.is_none() && read_last == wal.last().0, "{error:?}");
}

/// A failed read is retried once, in the active segment too.
#[test]
fn a_transient_read_error_is_retried() {
    let disk = SimulatedDisk::new(3);
    let wal = written(&|| disk.mount(), Path::new(DIR));
    for (path, start, end) in places(&disk).values() {
        for offset in [*start, end - 1] {
            disk.fail_reads(path, offset, 1);
            let (read_last, error) = read(&wal);
            assert!(error.is_none() && read_last == wal.last().0, "{error:?}");
        }
    }
}

#[test]
fn a_segment_that_is_truncated_under_its_reader_is_an_error() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path();
    let wal = written(&|| Arc::new(strandline_disk::RealDisk::open(dir, None).unwrap()), dir);
    let segment = second_segment(&wal);
    let path = (1..).map(|id| dir.join(format!("{id:016}.segment"))).find(|path| {
        // The first group follows the header block and records its first LSN.
        std::fs::read(path).unwrap()[4096 + 24..4096 + 32] == segment.start.to_le_bytes()
    });
    let path = path.unwrap();
    let mut reader = wal.reader(Lsn(segment.start));
    assert_eq!(reader.next_records().unwrap().unwrap().first(), Lsn(segment.start));
    let len = 200 << 10;
    std::fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(len).unwrap();
    let (read_last, error) = read_on(&mut reader);
    assert!(segment.contains(&read_last) && read_last > segment.start, "{read_last}");
    assert!(
        matches!(&error, Some(Error::Corruption { path: named, .. }) if *named == path),
        "{error:?}"
    );
    let behind = wal.reader(Lsn(segment.end)).next_records().unwrap().unwrap();
    assert_eq!(behind.first(), Lsn(segment.end));
}
