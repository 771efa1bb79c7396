//! Checks that logs written by earlier versions stay readable, and that the format has not changed.
//!
//! `testdata/format/v1` holds a small log and a text dump of it. The log has groups of one and
//! several records, a marker, a truncated suffix, a trimmed prefix, a recycled segment with stale
//! groups, and a clean shutdown. The tests open and dump it, and also write it again and compare
//! the files byte for byte.
//!
//! A subdirectory holds a log with a multi-part record.
//!
//! `cargo test -p strandline-wal --test wal golden -- --ignored` writes missing files. It never
//! overwrites one, because a changed file requires a new format version.
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::simulated::SimulatedDisk;
use strandline_disk::{Disk, OpenMode};
use strandline_wal::{Lsn, Options, Tail, Wal, inspect_segment};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format/v1");
const DIR: &str = "/log";
const DUMP: &str = "log.txt";
/// The golden log with a multi-part record.
const IN_PARTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format/v1/parts");

fn options() -> Options {
    Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        group_size_max: 8 << 10,
        pending_size_max: 32 << 10,
        depth_max: 1,
        depth: 0,
        background: false,
        events: false,
        new_log_id: 0x7469_6465_6c6f_6731,
        ..Options::default()
    }
}

/// Returns the payload written to `lsn` for the `turn`th time. Most are short, every seventh is
/// longer than a block, and every eleventh is empty.
fn payload(lsn: u64, turn: u64) -> Vec<u8> {
    let text = format!("tide {lsn}.{turn} ");
    match lsn {
        _ if lsn.is_multiple_of(11) => Vec::new(),
        _ if lsn.is_multiple_of(7) => text.repeat(700).into_bytes(),
        _ => text.into_bytes(),
    }
}

/// Appends `count` records as one batch and makes them durable.
fn append(wal: &Wal, count: u64, turn: u64) {
    let next = wal.last().0 + 1;
    let payloads: Vec<_> = (next..next + count).map(|lsn| payload(lsn, turn)).collect();
    let slices: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
    let lsn = wal.append_all(&slices).unwrap();
    wal.wait(lsn).unwrap();
}

/// The last LSN of the first segment, which is trimmed.
const TRIMMED: u64 = 22;
/// The first LSN that is truncated and written again.
const TRUNCATED: u64 = 28;
/// The last LSN of the log.
const LAST: u64 = 45;

/// Writes the main golden log and returns its disk.
fn written() -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
    // Fill the first segment with groups of one to five records.
    for count in [1, 2, 3, 1, 1, 1, 5, 1, 1, 1, 1, 4] {
        append(&wal, count, 1);
    }
    // The second segment gets a marker and a suffix that is truncated. The header of the third
    // segment invalidates that suffix.
    append(&wal, TRIMMED + 3 - wal.last().0, 1);
    wal.prepare(true).unwrap();
    append(&wal, 8, 1);
    wal.truncate(Lsn(TRUNCATED - 1)).unwrap();
    append(&wal, 6, 2);
    // Trim the first segment, so that it is recycled as the fourth. Its new header records the
    // trimmed LSN, and its old groups remain after the new ones.
    wal.trim(Lsn(TRIMMED));
    wal.prepare(false).unwrap();
    while wal.last().0 < LAST {
        append(&wal, 1, 2);
    }
    wal.prepare(true).unwrap();
    wal.close().unwrap();
    disk
}

/// Writes a log with a two-part record that is followed by another record in the same group.
fn written_in_parts() -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(1);
    let options = Options {
        segment_size: 128 << 10,
        group_size_max: 96 << 10,
        pending_size_max: 96 << 10,
        ..options()
    };
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options).unwrap();
    append(&wal, 1, 1);
    let large = b"tide 2.1 ".repeat(8000);
    let lsn = wal.append_all(&[&large, &payload(3, 1)]).unwrap();
    wal.wait(lsn).unwrap();
    wal.close().unwrap();
    disk
}

/// Dumps every segment as text.
fn inspected(disk: &Arc<SimulatedDisk>) -> String {
    let mut text = String::new();
    for report in disk.files().iter().filter(|report| is_segment(&report.path)) {
        text.push_str(&inspect_segment(&**disk, &report.path).unwrap());
    }
    text
}

/// Dumps every segment and every record as text.
fn described(disk: &Arc<SimulatedDisk>) -> String {
    let (wal, recovery) = Wal::open(disk.fork(1), Path::new(DIR), options()).unwrap();
    assert!(recovery.closed, "the log was closed cleanly");
    assert_eq!(recovery.tail, Tail::Clean);
    let mut text = inspected(disk);
    let mut reader = wal.reader(wal.first());
    let mut next = wal.first().0;
    while let Some(records) = reader.next_records().unwrap() {
        for record in records.iter() {
            let (lsn, record) = record.unwrap();
            let turn = if lsn.0 < TRUNCATED { 1 } else { 2 };
            assert_eq!(lsn, Lsn(next), "LSNs are consecutive");
            let expected = payload(lsn.0, turn);
            let repeated = record.payload.len() / expected.len().max(1);
            assert_eq!(record.payload, expected.repeat(repeated.max(1)), "LSN {lsn}");
            let start = record.payload.iter().take(10).copied().collect();
            let start = String::from_utf8(start).unwrap();
            let (kind, len) = (record.kind.0, record.payload.len());
            writeln!(text, "record {lsn}: kind {kind}, {len} bytes, {start:?}").unwrap();
            next += 1;
        }
    }
    assert_eq!(next, wal.last().0 + 1, "all records are there");
    text
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "segment")
}

fn golden_files(dir: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = entries.filter(|path| is_segment(path)).collect();
    files.sort();
    files
}

#[test]
fn the_golden_log_is_readable() {
    assert_dump_matches(GOLDEN);
}

#[test]
fn the_golden_log_with_a_large_payload_is_readable() {
    assert_dump_matches(IN_PARTS);
}

/// A simulated disk that holds the golden segments of `dir`.
fn disk_with(dir: &str) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(2);
    disk.create_dir_all(Path::new(DIR)).unwrap();
    for path in golden_files(dir) {
        let at = Path::new(DIR).join(path.file_name().unwrap());
        let file = disk.open(&at, OpenMode::Create).unwrap();
        file.write_at(&std::fs::read(&path).unwrap(), 0).unwrap();
        file.sync().unwrap();
    }
    disk
}

fn assert_dump_matches(dir: &str) {
    let disk = disk_with(dir);
    let expected = std::fs::read_to_string(Path::new(dir).join(DUMP)).unwrap();
    assert_eq!(described(&disk), expected);
    let found = strandline_wal::verify(&*disk, Path::new(DIR)).unwrap();
    assert!(found.corruptions.is_empty(), "{:?}", found.corruptions);
}

#[test]
fn the_same_steps_write_the_same_bytes() {
    let disk = written();
    let names: Vec<_> = disk.files().into_iter().filter(|file| is_segment(&file.path)).collect();
    assert_eq!(names.len(), golden_files(GOLDEN).len(), "the number of segments has changed");
    assert_bytes_match(&disk, GOLDEN);
    assert_bytes_match(&written_in_parts(), IN_PARTS);
}

fn assert_bytes_match(disk: &SimulatedDisk, dir: &str) {
    for path in golden_files(dir) {
        let at = Path::new(DIR).join(path.file_name().unwrap());
        let found = disk.visible_content(&at).unwrap();
        let expected = std::fs::read(&path).unwrap();
        let difference = found.iter().zip(&expected).position(|(found, kept)| found != kept);
        assert_eq!(difference, None, "{} differs from the golden file", path.display());
        assert_eq!(found.len(), expected.len(), "{}", path.display());
    }
}

#[test]
#[ignore = "writes golden files that are missing"]
fn write_missing() {
    write_missing_of(GOLDEN, &written(), |_| true);
    // Preallocated segments are left out of this log.
    write_missing_of(IN_PARTS, &written_in_parts(), |content| content[6] == 2);
}

fn write_missing_of(dir: &str, disk: &Arc<SimulatedDisk>, is_kept: fn(&[u8]) -> bool) {
    std::fs::create_dir_all(dir).unwrap();
    for report in disk.files().into_iter().filter(|report| is_segment(&report.path)) {
        let content = disk.visible_content(&report.path).unwrap();
        if is_kept(&content) {
            write_if_missing(&Path::new(dir).join(report.path.file_name().unwrap()), &content);
        } else {
            disk.remove(&report.path).unwrap();
        }
    }
    write_if_missing(&Path::new(dir).join(DUMP), described(disk).as_bytes());
}

fn write_if_missing(path: &Path, content: &[u8]) {
    if !path.exists() {
        std::fs::write(path, content).unwrap();
    }
}
