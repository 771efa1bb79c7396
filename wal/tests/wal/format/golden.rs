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
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log.
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;

use strandline_wal::inspect_segment;

use crate::common::*;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format/v1");
const DUMP: &str = "log.txt";
/// The golden log with a multi-part record.
const IN_PARTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format/v1/parts");

fn options() -> Options {
    Options { depth_max: 1, depth: 0, new_log_id: 0x7469_6465_6c6f_6731, ..small() }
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
    wal.wait(append_each(wal, &payloads).unwrap()).unwrap();
}

/// The last LSN of the first segment, which is trimmed.
const TRIMMED: u64 = 22;
/// The first LSN that is truncated and written again.
const TRUNCATED: u64 = 28;
/// The last LSN of the log.
const LAST: u64 = 45;

/// Writes the main golden log and returns its disk.
fn written() -> Arc<SimulatedDisk> {
    let (disk, wal) = create(1, options());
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
    let sizes = Options { group_size_max: 96 << 10, pending_size_max: 96 << 10, ..options() };
    let (disk, wal) =
        create(1, Options { segment_size: 128 << 10, segment_size_min: 128 << 10, ..sizes });
    append(&wal, 1, 1);
    let large = b"tide 2.1 ".repeat(8000);
    let lsn = wal.append_all(&[&large, &payload(3, 1)]).unwrap();
    wal.wait(lsn).unwrap();
    wal.close().unwrap();
    disk
}

/// Dumps every segment and every record as text.
fn described(disk: &SimulatedDisk) -> String {
    let (wal, recovery) = recover(&disk.fork(1), options()).unwrap();
    assert_eq!((recovery.closed, recovery.tail), (true, Tail::Clean));
    let inspected = segment_files(disk).into_keys().map(|path| inspect_segment(disk, &path));
    let mut text = inspected.collect::<Result<String>>().unwrap().replace('\\', "/");

    let mut reader = wal.reader(wal.first());
    let mut next = wal.first().0;
    while let Some(records) = reader.next_records().unwrap() {
        for record in records.iter() {
            let (lsn, record) = record.unwrap();
            assert_eq!(lsn, Lsn(next), "LSNs are consecutive");
            let expected = payload(lsn.0, if lsn.0 < TRUNCATED { 1 } else { 2 });
            let len = record.payload.len();
            let repeated = len / expected.len().max(1);
            assert_eq!(record.payload, expected.repeat(repeated.max(1)), "LSN {lsn}");

            let start = str::from_utf8(&record.payload[..len.min(10)]).unwrap();
            writeln!(text, "record {lsn}: kind {}, {len} bytes, {start:?}", record.kind.0).unwrap();
            next += 1;
        }
    }
    assert_eq!(next, wal.last().0 + 1, "all records are there");
    text
}

/// Returns the contents of the golden segments in `dir`, by their paths on a simulated disk.
fn golden_files(dir: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let segments = paths.filter(|path| path.extension().is_some_and(|name| name == "segment"));
    let on_disk = |path: &Path| Path::new(DIR).join(path.file_name().unwrap());
    segments.map(|path| (on_disk(&path), fs::read(&path).unwrap())).collect()
}

#[test]
fn the_golden_logs_are_readable() {
    for dir in [GOLDEN, IN_PARTS] {
        let disk = SimulatedDisk::new(2);
        for (path, content) in &golden_files(dir) {
            put_file(&disk, path, content);
        }

        let expected = fs::read_to_string(Path::new(dir).join(DUMP)).unwrap();
        assert_eq!(described(&disk), expected, "{dir}");
        let found = verify(&disk);
        assert!(found.corruptions.is_empty(), "{dir}: {found:?}");
    }
}

/// Returns the directory of each golden log, and the disk that this version writes for it.
fn written_logs() -> [(&'static str, Arc<SimulatedDisk>); 2] {
    // Preallocated segments are left out of this log.
    let in_parts = written_in_parts();
    let free = segment_files(&in_parts).into_iter().filter(|(_, content)| !is_in_use(content));
    for (path, _) in free {
        in_parts.lose(&path);
    }
    [(GOLDEN, written()), (IN_PARTS, in_parts)]
}

#[test]
fn the_same_steps_write_the_same_bytes() {
    for (dir, disk) in written_logs() {
        let written = segment_files(&disk);
        let golden = golden_files(dir);
        assert!(written.keys().eq(golden.keys()), "{dir}: the segments have changed");

        for ((path, found), kept) in written.iter().zip(golden.values()) {
            let difference = found.iter().zip(kept).position(|(found, kept)| found != kept);
            assert_eq!((difference, found.len()), (None, kept.len()), "{path:?} of {dir}");
        }
    }
}

#[test]
#[ignore = "writes golden files that are missing"]
fn write_missing() {
    for (dir, disk) in written_logs() {
        fs::create_dir_all(dir).unwrap();
        let dump = (DUMP.into(), described(&disk).into_bytes());
        for (path, content) in segment_files(&disk).into_iter().chain([dump]) {
            let path = Path::new(dir).join(path.file_name().unwrap());
            if !path.exists() {
                fs::write(path, content).unwrap();
            }
        }
    }
}
