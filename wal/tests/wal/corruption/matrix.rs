//! The corruption matrix: every bit of every header field, and every byte of a small log.
//!
//! No corruption may cause a silent loss of acknowledged records, or return bytes that were not
//! written. Each case corrupts one place of the log in `small_log`, then opens and reads it. The
//! possible outcomes are:
//!
//! - *corruption*: the log refuses to open;
//! - *suspect*: the log opens and reports a suspect tail;
//! - *on reading*: reading the corrupt group fails;
//! - *unused*: all records are returned.
//!
//! A closed or idle log ends with a marker that proves its last group durable. It is only suspect
//! if that marker is corrupt, and then no record is missing. A killed log may also be suspect about
//! its last group, and may lose at most that group.
//!
//! Release builds try every case, and debug builds a sample. `--nocapture` prints the matrix.

use std::collections::BTreeMap;

use crate::common::small_log::{End, Log, written};
use crate::common::*;

/// The names and lengths of the fields of a header, in order.
type Layout = &'static [(&'static str, usize)];

const SEGMENT_FIELDS: Layout = &[
    ("magic", 4),
    ("version", 2),
    ("state", 2),
    ("log_id", 8),
    ("sequence", 8),
    ("first", 8),
    ("chain", 8),
    ("len", 8),
    ("trimmed", 8),
    ("back", 4),
    ("crc32", 4),
];

const GROUP_FIELDS: Layout = &[
    ("magic", 4),
    ("version", 2),
    ("flags", 2),
    ("sequence", 8),
    ("offset", 8),
    ("first", 8),
    ("count", 4),
    ("body_len", 4),
    ("durable", 8),
    ("chain", 8),
    ("body_crc", 4),
    ("crc32", 4),
];

const FOOTER_FIELDS: Layout = &[
    ("magic", 4),
    ("version", 2),
    ("count", 2),
    ("log_id", 8),
    ("sequence", 8),
    ("first", 8),
    ("end", 8),
    ("chain", 8),
    ("reserved", 12),
    ("crc32", 4),
];

const RECORD_FIELDS: Layout =
    &[("length", 4), ("crc32", 4), ("kind", 1), ("form", 1), ("reserved", 2)];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Corruption,
    Suspect,
    OnReading,
    Unused,
    /// The last group of a killed log looks as if it was never written. A single disk cannot detect
    /// that, so recovery only reports that the log was not closed.
    Unclosed,
}

/// Opens and reads a corrupted log. Panics on a silent loss or on wrong data.
fn outcome(log: &Log, disk: &SimulatedDisk) -> Outcome {
    let Ok((wal, recovery)) = recover(disk, small()) else {
        check_repaired(log, disk);
        return Outcome::Corruption;
    };
    let (found, error) = read_until_error(&mut wal.reader(wal.first()));
    for (lsn, payload) in &found {
        assert_eq!(log.records.get(lsn), Some(payload), "wrong payload at LSN {lsn}");
    }
    if error.is_some() {
        return Outcome::OnReading;
    }

    let missing = log.records.keys().find(|lsn| !found.contains_key(lsn));
    match (recovery.tail, missing) {
        (Tail::Clean, None) => Outcome::Unused,
        (Tail::Clean, Some(lsn)) if log.is_unproven(*lsn) && !recovery.closed => Outcome::Unclosed,
        (Tail::Clean, Some(lsn)) => panic!("LSN {lsn} was lost silently"),
        (_, Some(lsn)) if !log.is_unproven(*lsn) => panic!("suspect LSN {lsn} was proven durable"),
        _ => Outcome::Suspect,
    }
}

/// If the log opens with `allow_corrupt_tail`, repairs it from the original records and checks that
/// it is intact again.
fn check_repaired(log: &Log, disk: &SimulatedDisk) {
    let options = Options { allow_corrupt_tail: true, ..small() };
    let Ok((wal, recovery)) = recover(disk, options) else { return };
    let last = wal.last().0;
    let mut expected = log.records.clone();
    let cut = expected.split_off(&(last + 1));
    assert!(cut.keys().all(|lsn| log.is_unproven(*lsn)), "the log ends at {last}");
    assert_eq!(recovery.tail == Tail::Clean, cut.is_empty(), "{recovery:?}");

    assert!(!scrub_all(&wal).is_empty(), "nothing is corrupt");
    let mut expected = expected.split_off(&wal.first().0);
    repair_with(&wal, wal.first().0, &Vec::from_iter(expected.values().cloned())).unwrap();

    assert_eq!(write(&wal, b"next").0, last + 1);
    expected.insert(last + 1, b"next".to_vec());
    assert!(contents(&open(&disk.fork(1), small())) == expected, "the repaired log differs");
}

/// Lists the name, the file and the bits of every field of every header that is in use.
fn fields(log: &Log) -> Vec<(String, PathBuf, std::ops::Range<usize>)> {
    let mut fields = Vec::new();
    for (path, content) in segment_files(&log.disk) {
        let mut push = |header: &str, layout: Layout, mut at: usize| {
            for (name, len) in layout {
                fields.push((format!("{header}.{name}"), path.clone(), at * 8..(at + len) * 8));
                at += len;
            }
        };

        push(if is_in_use(&content) { "segment" } else { "preallocated" }, SEGMENT_FIELDS, 0);
        let footer = content.len() - BLOCK_LEN;
        if content[footer..].starts_with(b"SLSF") {
            push("footer", FOOTER_FIELDS, footer);
        }

        for group in groups_in(&content) {
            let mut at = usize::try_from(group.offset).unwrap();
            push(if group.count == 0 { "marker" } else { "group" }, GROUP_FIELDS, at);
            at += 64;
            for _ in 0..group.count {
                push("record", RECORD_FIELDS, at);
                at += strandline_wal::record::decode(&content[at..]).unwrap().1;
            }
        }
    }
    fields
}

/// How often each kind of corruption of one log had each outcome.
struct Matrix {
    end: End,
    log: Log,
    rows: BTreeMap<String, BTreeMap<Outcome, u64>>,
}

impl Matrix {
    fn new(end: End) -> Matrix {
        Matrix { end, log: written(end), rows: BTreeMap::new() }
    }

    /// Adds the outcome for `disk`, which is corrupt at `place`, to the row `name`.
    fn add(&mut self, name: &str, place: String, disk: &SimulatedDisk) {
        let _case = Case(format!("{:?}: {name}, {place}", self.end));
        let row = self.rows.entry(name.to_owned()).or_default();
        *row.entry(outcome(&self.log, disk)).or_default() += 1;
    }

    /// Returns the names of the rows in which an outcome matches.
    fn rows_with(&self, matches: impl Fn(Outcome) -> bool) -> Vec<&String> {
        let rows = self.rows.iter().filter(|(_, row)| row.keys().copied().any(&matches));
        rows.map(|(name, _)| name).collect()
    }

    fn print(&self) {
        use Outcome::*;
        println!("{:?}: corrupt, corruption, suspect, on reading, unused, unclosed", self.end);
        for (name, row) in &self.rows {
            let columns = [Corruption, Suspect, OnReading, Unused, Unclosed]
                .map(|outcome| format!(" {:7}", row.get(&outcome).unwrap_or(&0)));
            println!("{name:24} {:7}{}", row.values().sum::<u64>(), columns.concat());
        }
    }
}

#[test]
fn every_bit_of_every_header_field() {
    for end in [End::Closed, End::Idle, End::Killed] {
        let mut matrix = Matrix::new(end);
        let fields = fields(&matrix.log);
        for header in ["segment.", "preallocated.", "group.", "marker.", "record.", "footer."] {
            assert!(fields.iter().any(|(name, ..)| name.starts_with(header)), "{header}");
        }

        let bits = fields.iter().flat_map(|field| field.2.clone().map(move |bit| (field, bit)));
        for ((name, path, _), bit) in bits.step_by(stride(353, 59)) {
            let disk = with_flipped_bit(&matrix.log.disk, path, bit as u64);
            matrix.add(name, format!("bit {bit} of {path:?}"), &disk);
        }
        matrix.print();

        let used = matrix.rows_with(|outcome| outcome != Outcome::Unused);
        assert!(!used.iter().any(|name| name.starts_with("footer.")), "recovery needs a footer");
        let unclosed = matrix.rows_with(|outcome| outcome == Outcome::Unclosed);
        assert!(unclosed.is_empty(), "one flipped bit must not make a group look unwritten");
        let suspects = matrix.rows_with(|outcome| outcome == Outcome::Suspect);
        let of_markers = suspects.iter().all(|name| name.starts_with("marker."));
        assert_eq!(of_markers, end != End::Killed, "{end:?}: {suspects:?}");
    }
}

#[test]
fn every_byte_of_a_small_log() {
    let distance = std::env::var("STRANDLINE_MATRIX_DISTANCE");
    let at_least = distance.map_or(1, |distance| distance.parse().expect("a number of bytes"));
    for end in [End::Closed, End::Idle, End::Killed] {
        let mut matrix = Matrix::new(end);
        for file in matrix.log.disk.files() {
            let name = file.path.file_name().unwrap().to_string_lossy();
            for at in (0..file.len).step_by(stride(7499, 1499).max(at_least)) {
                let disk = with_flipped_bit(&matrix.log.disk, &file.path, at * 8 + at % 8);
                matrix.add(&name, format!("byte {at}"), &disk);
            }
        }

        matrix.print();
        let unclosed = matrix.rows_with(|outcome| outcome == Outcome::Unclosed);
        assert!(unclosed.is_empty(), "one changed byte must not make a group look unwritten");
    }
}

/// Replaces each block with zeros, ones or another block, makes it unreadable, and removes each
/// file.
#[test]
fn every_block_and_every_file() {
    for end in [End::Closed, End::Killed] {
        let mut matrix = Matrix::new(end);
        let original = matrix.log.disk.clone();
        for (path, content) in segment_files(&original) {
            for at in (0..content.len()).step_by(BLOCK_LEN * stride(11, 9)) {
                let place = || format!("block {at} of {path:?}");
                let next = &content[(at + BLOCK_LEN) % content.len()..];
                for (name, bytes) in [
                    ("zeros", &[0; BLOCK_LEN][..]),
                    ("ones", &[0xff; BLOCK_LEN]),
                    ("a copy of the next block", &next[..BLOCK_LEN]),
                    ("half of the next block", &next[..BLOCK_LEN / 2]),
                ] {
                    matrix.add(name, place(), &with_bytes(&original, &path, at as u64, bytes));
                }
                matrix.add("unreadable", place(), &with_bad_sector(&original, &path, at as u64));
            }

            let disk = original.fork(1);
            disk.remove(&path).unwrap();
            matrix.add("a file that is gone", format!("{path:?}"), &disk);
        }
        matrix.print();
    }
}
