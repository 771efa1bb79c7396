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
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_disk::simulated::SimulatedDisk;
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Options, Tail, Wal};

use crate::common::read_back::{contents, read_until_error};
use crate::common::small_log::{End, Log, written};
use crate::common::sweep::stride;
use crate::common::{DIR, options, write};

const BLOCK: usize = 4096;

const SEGMENT_FIELDS: [(&str, usize, usize); 11] = [
    ("segment.magic", 0, 4),
    ("segment.version", 4, 2),
    ("segment.state", 6, 2),
    ("segment.log_id", 8, 8),
    ("segment.sequence", 16, 8),
    ("segment.first", 24, 8),
    ("segment.chain", 32, 8),
    ("segment.len", 40, 8),
    ("segment.trimmed", 48, 8),
    ("segment.back", 56, 4),
    ("segment.crc32", 60, 4),
];

const GROUP_FIELDS: [(&str, usize, usize); 12] = [
    ("magic", 0, 4),
    ("version", 4, 2),
    ("flags", 6, 2),
    ("sequence", 8, 8),
    ("offset", 16, 8),
    ("first", 24, 8),
    ("count", 32, 4),
    ("body_len", 36, 4),
    ("durable", 40, 8),
    ("chain", 48, 8),
    ("body_crc", 56, 4),
    ("crc32", 60, 4),
];

const FOOTER_FIELDS: [(&str, usize, usize); 10] = [
    ("footer.magic", 0, 4),
    ("footer.version", 4, 2),
    ("footer.count", 6, 2),
    ("footer.log_id", 8, 8),
    ("footer.sequence", 16, 8),
    ("footer.first", 24, 8),
    ("footer.end", 32, 8),
    ("footer.chain", 40, 8),
    ("footer.reserved", 48, 12),
    ("footer.crc32", 60, 4),
];

const RECORD_FIELDS: [(&str, usize, usize); 5] = [
    ("record.length", 0, 4),
    ("record.crc32", 4, 4),
    ("record.kind", 8, 1),
    ("record.form", 9, 1),
    ("record.reserved", 10, 2),
];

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
fn outcome(log: &Log, disk: Arc<SimulatedDisk>, what: &str) -> Outcome {
    let Ok((wal, recovery)) = Wal::open(disk.clone(), Path::new(DIR), options()) else {
        check_repaired(log, &disk, what);
        return Outcome::Corruption;
    };
    let (found, error) = read_until_error(&wal, wal.first());
    for (lsn, payload) in &found {
        assert_eq!(log.records.get(lsn), Some(payload), "{what}: wrong payload at LSN {lsn}");
    }
    if error.is_some() {
        return Outcome::OnReading;
    }
    let missing = log.records.keys().find(|lsn| !found.contains_key(lsn));
    match (recovery.tail, missing) {
        (Tail::Clean, None) => Outcome::Unused,
        (Tail::Clean, Some(lsn)) if log.unproven == Some(*lsn) && !recovery.closed => {
            Outcome::Unclosed
        }
        (Tail::Clean, Some(lsn)) => panic!("{what}: LSN {lsn} was lost silently"),
        (_, None) => Outcome::Suspect,
        (_, Some(lsn)) => {
            let unproven = log.unproven.unwrap_or(u64::MAX);
            assert!(
                *lsn >= unproven,
                "{what}: LSN {lsn} was proven durable, but is reported as suspect"
            );
            Outcome::Suspect
        }
    }
}

/// If the log opens with `allow_corrupt_tail`, repairs it from the original records and checks that
/// it is intact again.
fn check_repaired(log: &Log, disk: &Arc<SimulatedDisk>, what: &str) {
    let corrupt = Options { allow_corrupt_tail: true, ..options() };
    let Ok((wal, recovery)) = Wal::open(disk.clone(), Path::new(DIR), corrupt) else { return };
    let last = wal.last().0;
    let is_cut = log.records.range(last + 1..).next().is_some_and(|(lsn, _)| {
        assert!(log.unproven.is_some_and(|unproven| *lsn >= unproven), "{what}: {lsn} is gone");
        true
    });
    assert_eq!(recovery.tail != Tail::Clean, is_cut, "{what}: {recovery:?}");
    while !wal.scrub(1 << 20).unwrap().finished {}
    assert!(!wal.corruptions().is_empty(), "{what}: nothing is corrupt");
    let record = |payload| Record { kind: Kind::ENTRY, payload };
    let records = log.records.range(wal.first().0..=last).map(|(_, payload)| record(payload));
    let records: Vec<Record<'_>> = records.collect();
    wal.repair(wal.first(), &records).unwrap();
    let next = write(&wal, b"next");
    assert_eq!(next.0, last + 1, "{what}");
    let (wal, _) = Wal::open(disk.fork(1), Path::new(DIR), options()).unwrap();
    let found = contents(&wal);
    for (lsn, payload) in &found {
        let expected = if *lsn == next.0 { &b"next"[..] } else { &log.records[lsn] };
        assert_eq!(payload, expected, "{what}: wrong payload at LSN {lsn}");
    }
    assert_eq!(found.len(), records.len() + 1, "{what}");
}

/// The location of one header field.
struct Field {
    path: PathBuf,
    name: String,
    offset: usize,
    len: usize,
}

/// Lists every field of every header that is in use.
fn places(log: &Log) -> Vec<Field> {
    let mut places = Vec::new();
    for file in log.disk.files() {
        if file.path.extension().is_none() {
            continue;
        }
        let content = log.disk.visible_content(&file.path).unwrap();
        let mut push = |prefix: &str, fields: &[(&str, usize, usize)], at: usize| {
            places.extend(fields.iter().map(|(name, offset, len)| Field {
                path: file.path.clone(),
                name: format!("{prefix}{name}"),
                offset: at + offset,
                len: *len,
            }));
        };
        let in_use = content[6] == 2;
        push(if in_use { "" } else { "preallocated " }, &SEGMENT_FIELDS, 0);
        let footer = content.len() - BLOCK;
        if content[footer..].starts_with(b"SLSF") {
            push("", &FOOTER_FIELDS, footer);
        }
        let mut at = BLOCK;
        while in_use && at < content.len() && content[at + 8..at + 16] == content[16..24] {
            let number =
                |from: usize| u32::from_le_bytes(content[from..from + 4].try_into().unwrap());
            let (count, body_len) = (number(at + 32), number(at + 36));
            push(if count == 0 { "marker." } else { "group." }, &GROUP_FIELDS, at);
            let mut record = at + 64;
            for _ in 0..count {
                push("", &RECORD_FIELDS, record);
                record += 12 + usize::try_from(number(record)).unwrap();
            }
            let len = 64 + usize::try_from(body_len).unwrap();
            at += len.next_multiple_of(BLOCK);
        }
    }
    places
}

fn unclosed(matrix: &Matrix) -> u64 {
    matrix.values().filter_map(|row| row.get(&Outcome::Unclosed)).sum()
}

type Matrix = BTreeMap<String, BTreeMap<Outcome, u64>>;

fn print(end: End, matrix: &Matrix) {
    println!("{end:?}: corrupt, corruption, suspect, on reading, unused, unclosed");
    for (name, row) in matrix {
        let of = |outcome| row.get(&outcome).copied().unwrap_or(0);
        println!(
            "{name:22} {:7} {:7} {:5} {:7} {:7} {:3}",
            row.values().sum::<u64>(),
            of(Outcome::Corruption),
            of(Outcome::Suspect),
            of(Outcome::OnReading),
            of(Outcome::Unused),
            of(Outcome::Unclosed)
        );
    }
}

#[test]
fn every_bit_of_every_header_field() {
    for end in [End::Closed, End::Idle, End::Killed] {
        let log = written(end);
        let mut matrix = Matrix::new();
        let places = places(&log);
        let has = |name: &str| places.iter().any(|place| place.name == name);
        for (name, ..) in SEGMENT_FIELDS {
            assert!(has(name) && has(&format!("preallocated {name}")), "{name}");
        }
        for (name, ..) in GROUP_FIELDS {
            assert!(has(&format!("group.{name}")) && has(&format!("marker.{name}")), "{name}");
        }
        for (name, ..) in RECORD_FIELDS.iter().chain(&FOOTER_FIELDS) {
            assert!(has(name), "{name}");
        }
        let bits = places
            .iter()
            .flat_map(|place| (0..place.len * 8).map(move |bit| (place, place.offset * 8 + bit)));
        for (place, bit) in bits.step_by(stride(353, 59)) {
            let disk = log.disk.fork(1);
            disk.flip_bit(&place.path, u64::try_from(bit).unwrap());
            let what = format!("{end:?}: {}, bit {bit} of {}", place.name, place.path.display());
            let outcome = outcome(&log, disk, &what);
            *matrix.entry(place.name.clone()).or_default().entry(outcome).or_default() += 1;
        }
        print(end, &matrix);
        let of_footers = matrix.iter().filter(|(name, _)| name.starts_with("footer."));
        let is_unused = |row: &BTreeMap<_, _>| row.keys().eq([&Outcome::Unused]);
        assert!(
            of_footers.into_iter().all(|(_, row)| is_unused(row)),
            "recovery does not depend on footers"
        );
        assert_eq!(unclosed(&matrix), 0, "one flipped bit must not make a group look unwritten");
        let suspects = matrix.iter().filter(|(_, row)| row.contains_key(&Outcome::Suspect));
        let names: Vec<_> = suspects.map(|(name, _)| name).collect();
        let of_markers = names.iter().all(|name| name.starts_with("marker."));
        assert_eq!(of_markers, end != End::Killed, "{end:?}: {names:?}");
    }
}

#[test]
fn every_byte_of_a_small_log() {
    let distance = std::env::var("STRANDLINE_MATRIX_DISTANCE");
    let at_least = distance.map_or(1, |distance| distance.parse().expect("a number of bytes"));
    for end in [End::Closed, End::Idle, End::Killed] {
        let log = written(end);
        let mut matrix = Matrix::new();
        for file in log.disk.files() {
            for at in (0..file.len).step_by(stride(7499, 1499).max(at_least)) {
                let disk = log.disk.fork(1);
                disk.flip_bit(&file.path, at * 8 + at % 8);
                let what = format!("{end:?}: byte {at} of {}", file.path.display());
                let outcome = outcome(&log, disk, &what);
                let name = file.path.file_name().unwrap().to_string_lossy().into_owned();
                *matrix.entry(name).or_default().entry(outcome).or_default() += 1;
            }
        }
        print(end, &matrix);
        assert_eq!(unclosed(&matrix), 0, "one changed byte must not make a group look unwritten");
    }
}

/// Replaces each block with zeros, ones or another block, makes it unreadable, and removes each
/// file.
#[test]
fn every_block_and_every_file() {
    for end in [End::Closed, End::Killed] {
        let log = written(end);
        let mut matrix = Matrix::new();
        let mut count = |name: &str, disk, what: String| {
            let outcome = outcome(&log, disk, &what);
            *matrix.entry(name.to_owned()).or_default().entry(outcome).or_default() += 1;
        };
        let files = log.disk.files().into_iter().filter(|file| file.path.extension().is_some());
        for file in files {
            let content = log.disk.visible_content(&file.path).unwrap();
            for at in (0..content.len()).step_by(BLOCK * stride(11, 9)) {
                let what = format!("{end:?}: block {at} of {}", file.path.display());
                let offset = u64::try_from(at).unwrap();
                let behind = (at + BLOCK) % content.len();
                for (name, bytes) in [
                    ("zeros", vec![0; BLOCK]),
                    ("ones", vec![0xff; BLOCK]),
                    ("a copy of the next block", content[behind..behind + BLOCK].to_vec()),
                    ("half of the next block", content[behind..behind + BLOCK / 2].to_vec()),
                ] {
                    let disk = log.disk.fork(1);
                    disk.corrupt(&file.path, offset, &bytes);
                    count(name, disk, format!("{what}: {name}"));
                }
                let disk = log.disk.fork(1);
                disk.make_unreadable(&file.path, offset);
                count("unreadable", disk, format!("{what}: unreadable"));
            }
            let disk = log.disk.fork(1);
            disk.remove(&file.path).unwrap();
            count("a file that is gone", disk, format!("{end:?}: {} gone", file.path.display()));
        }
        print(end, &matrix);
    }
}
