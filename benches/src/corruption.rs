//! Compares how Strandline's WAL and raft-engine respond to a flipped bit.
//!
//! A small log is written with a sync after every record. Then, for every used byte of its files,
//! one bit is flipped, the log is opened and every record is read. [`Row`] lists the possible
//! outcomes. Only silent loss and wrong data are correctness failures.

use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use raft_engine::{Config, Engine, LogBatch, ReadableSize, RecoveryMode};
use serde::Serialize;
use strandline_disk::{RealDisk, SyncMethod};
use strandline_wal::{Lsn, Options, Tail, Wal};

use crate::random::Random;
use crate::workloads::raft_engine::Indexed;

/// The number of records in each log.
const RECORDS: u64 = 40;
/// The raft-engine region that holds the records.
const REGION: u64 = 1;

/// A log implementation and the way in which it is closed and opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Strandline after a clean close, which writes a marker after the last group.
    Closed,
    /// Strandline after a kill.
    Killed,
    /// raft-engine with its default recovery mode.
    RaftEngine,
    /// raft-engine with its strictest recovery mode.
    RaftEngineStrict,
}

impl Subject {
    /// All subjects.
    pub const ALL: [Subject; 4] =
        [Subject::Closed, Subject::Killed, Subject::RaftEngine, Subject::RaftEngineStrict];

    /// Returns the name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Subject::Closed => "strandline, closed",
            Subject::Killed => "strandline, killed",
            Subject::RaftEngine => "raft-engine",
            Subject::RaftEngineStrict => "raft-engine, absolute-consistency",
        }
    }

    /// Returns true for Strandline's WAL.
    pub fn is_ours(self) -> bool {
        matches!(self, Subject::Closed | Subject::Killed)
    }
}

/// The number of cases with each outcome, for one subject.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Row {
    /// The subject's name.
    pub log: &'static str,
    /// The total number of cases.
    pub corrupt: u64,
    /// Every record was read correctly.
    pub unused: u64,
    /// Opening the log returned an error.
    pub refused: u64,
    /// The log opened and reported a suspect tail. Only Strandline can do this.
    pub suspect: u64,
    /// The log opened, and reading a record returned an error.
    pub on_reading: u64,
    /// Opening or reading panicked.
    pub panicked: u64,
    /// The log opened without an error, but an acknowledged record was missing.
    pub lost_silently: u64,
    /// A read returned data that was never written.
    pub wrong_bytes: u64,
}

impl Row {
    /// Formats the row as one line of a table.
    pub fn line(&self) -> String {
        format!(
            "{:34} {:>8} {:>8} {:>8} {:>8} {:>10} {:>8} {:>13} {:>11}",
            self.log,
            self.corrupt,
            self.unused,
            self.refused,
            self.suspect,
            self.on_reading,
            self.panicked,
            self.lost_silently,
            self.wrong_bytes
        )
    }

    /// Returns the heading of the table.
    pub fn heading() -> String {
        format!(
            "{:34} {:>8} {:>8} {:>8} {:>8} {:>10} {:>8} {:>13} {:>11}",
            "log",
            "corrupt",
            "unused",
            "refused",
            "suspect",
            "on reading",
            "panicked",
            "lost silently",
            "wrong bytes"
        )
    }
}

/// The result of opening and reading a log.
enum Read {
    Refused,
    /// The records read, whether a read failed, and whether recovery reported a suspect tail.
    Opened {
        records: BTreeMap<u64, Vec<u8>>,
        refused: bool,
        suspect: bool,
    },
}

/// Corrupts every `stride`th byte of a log that it creates in a new directory under `dir`.
///
/// # Errors
///
/// Fails if the log cannot be written or its files cannot be copied.
pub fn matrix(subject: Subject, dir: &Path, stride: usize) -> Result<Row> {
    let made = tempfile::tempdir_in(dir)?;
    let (original, work) = (made.path().join("original"), made.path().join("work"));
    for dir in [&original, &work] {
        fs::create_dir(dir)?;
    }
    write(subject, &original)?;
    let files = files(&original)?;
    let mut row = Row { log: subject.name(), ..Row::default() };
    for (name, content) in &files {
        let used = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        for at in (0..used).step_by(stride) {
            restore(&work, &files)?;
            let mut corrupt = content.clone();
            corrupt[at] ^= 1 << (at % 8);
            fs::write(work.join(name), corrupt)?;
            row.corrupt += 1;
            let read =
                || if subject.is_ours() { read_ours(&work) } else { read_theirs(subject, &work) };
            let read = catch_unwind(AssertUnwindSafe(read));
            *outcome(&mut row, read.ok()) += 1;
        }
    }
    Ok(row)
}

/// Returns the counter for the outcome of one case. `read` is `None` after a panic.
fn outcome(row: &mut Row, read: Option<Read>) -> &mut u64 {
    let (records, refused, suspect) = match read {
        None => return &mut row.panicked,
        Some(Read::Refused) => return &mut row.refused,
        Some(Read::Opened { records, refused, suspect }) => (records, refused, suspect),
    };
    if records.iter().any(|(index, bytes)| *index > RECORDS || *bytes != payload(*index)) {
        return &mut row.wrong_bytes;
    }
    if refused {
        return &mut row.on_reading;
    }
    if suspect {
        return &mut row.suspect;
    }
    match u64::try_from(records.len()) {
        Ok(RECORDS) => &mut row.unused,
        _ => &mut row.lost_silently,
    }
}

/// Returns the payload of a record. It starts with the index, which the raft-engine adapter needs.
fn payload(index: u64) -> Vec<u8> {
    let mut random = Random::new(index);
    let len = if index.is_multiple_of(8) { 6000 } else { 20 + random.below(400) };
    let bytes = (0..len).map(|_| random.below(256) as u8);
    index.to_le_bytes().into_iter().chain(bytes).collect()
}

fn write(subject: Subject, dir: &Path) -> Result<()> {
    if !subject.is_ours() {
        let engine = theirs(subject, dir)?;
        for index in 1..=RECORDS {
            let mut batch = LogBatch::with_capacity(1);
            batch.add_entries::<Indexed>(REGION, &[Indexed::entry(index, &payload(index))])?;
            engine.write(&mut batch, true)?;
        }
        return Ok(());
    }

    let (wal, _) = ours(dir)?;
    for index in 1..=RECORDS {
        wal.wait(wal.append(&payload(index))?)?;
    }

    // Before closing, the files are in the state that a kill would leave.
    let killed = files(dir)?;
    wal.close()?;
    if subject == Subject::Killed { restore(dir, &killed) } else { Ok(()) }
}

fn ours(dir: &Path) -> strandline_wal::Result<(Wal, strandline_wal::Recovery)> {
    let disk = Arc::new(RealDisk::open(dir, Some(SyncMethod::BufferedFdatasync))?);
    let options = Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        group_size_max: 8 << 10,
        background: false,
        ..Options::default()
    };
    Wal::open(disk, dir, options)
}

fn read_ours(dir: &Path) -> Read {
    let Ok((wal, recovery)) = ours(dir) else { return Read::Refused };
    let suspect = recovery.tail != Tail::Clean;
    let mut records = BTreeMap::new();
    let mut reader = wal.reader(Lsn(1));
    loop {
        match reader.next_records() {
            Ok(Some(some)) => {
                for record in some.iter() {
                    let Ok((lsn, record)) = record else {
                        return Read::Opened { records, refused: true, suspect };
                    };
                    records.insert(lsn.0, record.payload.to_vec());
                }
            }
            Ok(None) => return Read::Opened { records, refused: false, suspect },
            Err(_) => return Read::Opened { records, refused: true, suspect },
        }
    }
}

fn theirs(subject: Subject, dir: &Path) -> raft_engine::Result<Engine> {
    let recovery_mode = match subject {
        Subject::RaftEngineStrict => RecoveryMode::AbsoluteConsistency,
        _ => Config::default().recovery_mode,
    };
    Engine::open(Config {
        dir: dir.to_string_lossy().into_owned(),
        target_file_size: ReadableSize::kb(64),
        enable_log_recycle: false,
        recovery_mode,
        ..Config::default()
    })
}

fn read_theirs(subject: Subject, dir: &Path) -> Read {
    let Ok(engine) = theirs(subject, dir) else { return Read::Refused };
    let mut records = BTreeMap::new();
    let mut refused = false;
    for index in 1..=RECORDS {
        match engine.get_entry::<Indexed>(REGION, index) {
            Ok(Some(entry)) => drop(records.insert(index, entry.value)),
            Ok(None) => {}
            Err(_) => refused = true,
        }
    }
    if engine.last_index(REGION).is_some_and(|last| last > RECORDS) {
        records.insert(RECORDS + 1, Vec::new());
    }
    Read::Opened { records, refused, suspect: false }
}

/// Reads the files of a log, except lock files.
fn files(dir: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if name.as_os_str().eq_ignore_ascii_case("lock") {
            continue;
        }
        let content = fs::read(entry.path())?;
        files.push((name, content));
    }
    files.sort();
    Ok(files)
}

/// Replaces the contents of a directory with `files`.
fn restore(dir: &Path, files: &[(PathBuf, Vec<u8>)]) -> Result<()> {
    for entry in fs::read_dir(dir)?.flatten() {
        fs::remove_file(entry.path())?;
    }
    for (name, content) in files {
        fs::write(dir.join(name), content)?;
    }
    Ok(())
}
