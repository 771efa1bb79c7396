//! `verify DIR`: reads every checksum of a store that no process has open.
//!
//! The log, the manifest and every table are read from front to back, and everything that is corrupt
//! is listed: file, offset, what belongs there, what stands there. Nothing is changed. A shared lock
//! keeps a node from opening the directory meanwhile; while one has it open, this refuses, since
//! files come and go then.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde_json::{Value, json};
use strandline_engine::{
    ENTRY_HEADER_LEN, group_dir, inspect_manifest, keyspace_create_entry, log_dir, state_dir,
};
use strandline_wal::Tail;
use strandline_wal::disk::Disk;

use super::store::{StoreArgs, StoreAtRest};
use crate::cli::error::{self, Result};
use crate::replicaof::state_file;
use strandline_redis::state::apply::KEYSPACES;

/// What a replica of a cluster never forgets stands here, beside the log.
pub(crate) const HARD_STATE_FILE: &str = "hard-state";

/// Read every checksum of a store that is not running.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Verifies: exit code 0 if nothing is corrupt, 1 if something is, 3 if it could not run.
pub(crate) fn run(args: VerifyArgs) -> ExitCode {
    let outcome = verify(&args.store).map(|report| {
        match args.json {
            true => say_line!("{}", report.json(&args.store.dir)),
            false => say!("{}", report.text(&args.store)),
        }
        report.damages.is_empty() && report.others.is_empty()
    });
    error::exit("verify", outcome)
}

/// What was found.
#[derive(Debug)]
pub(crate) struct Report {
    segments: u64,
    /// Sealed segments with a footer that agrees with them.
    footers: u64,
    groups: u64,
    /// The first position that the log holds.
    pub(crate) first: u64,
    last: u64,
    tables: u64,
    cells: u64,
    /// The last position that the tables hold; none if the manifest is not there to say so.
    pub(crate) flushed: Option<u64>,
    /// Whether the log ends before the tables do: its newest files are missing, or it is from another time.
    pub(crate) is_short: bool,
    /// The end of the log.
    pub(crate) tail: Tail,
    /// What is wrong with the log.
    pub(crate) damages: Vec<Corruption>,
    /// What is wrong with everything else.
    pub(crate) others: Vec<Corruption>,
    /// Up to where a state goes that this backup was taking over when it ended.
    pub(crate) copy: Option<u64>,
    /// Where a server keeps who the node is, if nothing of that is there.
    pub(crate) lacks_standing: Option<PathBuf>,
}

/// One corruption. Where an error tells no file or offset, the fields are empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Corruption {
    file: String,
    offset: u64,
    expected: String,
    found: String,
}

impl Corruption {
    /// What an error says of corruption.
    ///
    /// # Errors
    ///
    /// The error itself if it speaks of no corruption: then the answer is not known.
    pub(crate) fn of(error: strandline_wal::Error) -> Result<Corruption> {
        use strandline_wal::Error as Log;
        let is_unreadable = error.is_unreadable();
        match error {
            Log::Corruption { path, offset, expected, found } => {
                Ok(Corruption { file: path.display().to_string(), offset, expected, found })
            }
            Log::Foreign { path, expected, found } => {
                Ok(Corruption { file: path.display().to_string(), offset: 0, expected, found })
            }
            Log::Io { operation, path, offset, source }
                if is_unreadable || source.kind() == std::io::ErrorKind::NotFound =>
            {
                Ok(Corruption {
                    file: path.display().to_string(),
                    offset,
                    expected: "bytes that can be read".into(),
                    found: format!("{operation}: {source}"),
                })
            }
            error => Err(error.into()),
        }
    }
}

fn verify(args: &StoreArgs) -> Result<Report> {
    verify_store(&StoreAtRest::open(args)?)
}

/// Reads everything in a store that is locked.
///
/// # Errors
///
/// What keeps the answer from being known; corruption is none.
pub(crate) fn verify_store(store: &StoreAtRest) -> Result<Report> {
    let StoreAtRest { dir, log, disk, .. } = store;
    let mut report = Report {
        segments: 0,
        footers: 0,
        groups: 0,
        first: 0,
        last: 0,
        tables: 0,
        cells: 0,
        flushed: Some(0),
        is_short: false,
        tail: Tail::Clean,
        damages: Vec::new(),
        others: Vec::new(),
        copy: None,
        lacks_standing: None,
    };
    let state = state_dir(dir);
    let mut has_manifest = false;
    // A node that was killed in its first moment has a log and nothing else yet.
    if state.is_dir() {
        let found = strandline_engine::verify_state(disk, &state)?;
        report.tables = found.tables;
        report.cells = found.checked;
        has_manifest = found.manifest;
        report.flushed = (has_manifest || found.corruption.is_empty()).then_some(found.flushed.0);
        for error in found.corruption {
            report.others.push(of_store(error, &state)?);
        }
    }
    let standing = group_dir(dir).join(state_file::STATE_FILE);
    let mut is_being_copied = false;
    if standing.is_file() {
        match state_file::read(&**disk, &standing) {
            Ok(content) => {
                is_being_copied = content.copy.is_some();
                report.copy = content.copy.map(|copy| copy.0).filter(|copy| *copy > 0);
            }
            Err(error) => report.others.push(of_store(error, &standing)?),
        }
    }
    let identity = strandline_replication::identity(&**disk, dir);
    let is_replica = !matches!(identity, Ok(None));
    if let Err(error) = identity {
        let file = group_dir(dir).join(HARD_STATE_FILE).display().to_string();
        report.others.push(Corruption { file, found: error.to_string(), ..Corruption::default() });
    }
    if log.is_dir() {
        let found = strandline_wal::verify(&**disk, log)?;
        report.segments = u64::try_from(found.segments).unwrap_or(u64::MAX);
        report.footers = u64::try_from(found.footers).unwrap_or(u64::MAX);
        report.groups = u64::try_from(found.groups).unwrap_or(u64::MAX);
        report.first = found.first.0;
        report.last = found.last.0;
        report.tail = found.tail;
        for error in found.damages {
            report.damages.push(Corruption::of(error)?);
        }
    }
    if !is_replica && !standing.exists() && report.last > 0 {
        if is_servers(&**disk, log, &state) {
            let found = "there is no such file, and no server starts without it".into();
            let file = standing.display().to_string();
            report.others.push(Corruption { file, found, ..Corruption::default() });
        }
        report.lacks_standing = Some(standing);
    }
    // A backup that was stopped while it took its primary's data over goes on with that when it is started.
    if !is_being_copied {
        report.compare(dir, has_manifest, is_replica);
    }
    Ok(report)
}

/// Whether a server wrote this store, and not another program: the first entries of its log make its keyspaces, which the manifest
/// names later on. They are looked for as they are written, since nothing can be opened here.
fn is_servers(disk: &dyn Disk, log: &Path, state: &Path) -> bool {
    const LEN_MAX: u64 = 64 << 10;
    let files =
        |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path());
    let makes = |path: PathBuf| {
        let mut begin = Vec::new();
        let read = fs::File::open(path).and_then(|file| file.take(LEN_MAX).read_to_end(&mut begin));
        read.is_ok()
            && KEYSPACES.iter().all(|(name, _)| {
                let entry = keyspace_create_entry(name).expect("a short name is a name");
                let command = &entry[ENTRY_HEADER_LEN..];
                begin.windows(command.len()).any(|part| part == command)
            })
    };
    let names = |path: PathBuf| {
        let text = inspect_manifest(disk, &path).unwrap_or_default();
        KEYSPACES.iter().all(|(name, id)| text.contains(&format!("keyspace {} {name:?} ", id.0)))
    };
    let is_table = |path: &PathBuf| path.extension().is_some_and(|end| end == "table");
    files(log).any(makes) || files(state).filter(|path| !is_table(path)).any(names)
}

/// What an error of the store says of corruption to `path`.
fn of_store(error: strandline_engine::Error, path: &Path) -> Result<Corruption> {
    match error {
        strandline_engine::Error::Wal(error) => Corruption::of(error),
        other => Ok(Corruption {
            file: path.display().to_string(),
            found: other.to_string(),
            ..Corruption::default()
        }),
    }
}

impl Corruption {
    /// Whether it is of something in `dir`, or of that itself.
    pub(crate) fn is_in(&self, dir: &Path) -> bool {
        Path::new(&self.file).starts_with(dir)
    }

    /// For people.
    pub(crate) fn line(&self) -> String {
        let Corruption { file, offset, expected, found } = self;
        match expected.is_empty() {
            true => format!("CORRUPT {file}: {found}\n"),
            false => format!("CORRUPT {file} at {offset}: expected {expected}, found {found}\n"),
        }
    }

    /// For programs.
    pub(crate) fn json(&self) -> Value {
        json!({
            "file": self.file,
            "offset": self.offset,
            "expected": self.expected,
            "found": self.found,
        })
    }
}

impl Report {
    /// Files that are missing or of two times: the log must reach to where the tables end. That of a replica may end
    /// before, for a moment: when it was given a whole state.
    fn compare(&mut self, dir: &Path, has_manifest: bool, is_replica: bool) {
        let Some(flushed) = self.flushed else { return };
        let (first, last) = (self.first, self.last);
        // The log of a store that has no state yet begins with the first position.
        if !has_manifest && first > 1 {
            self.flushed = None;
            self.others.push(Corruption {
                file: state_dir(dir).display().to_string(),
                offset: 0,
                expected: format!(
                    "tables up to position {}, behind which the log begins",
                    first - 1
                ),
                found: "no manifest: files are missing, or a volume is not mounted".into(),
            });
            return;
        }
        // The log is made first, and never without a segment.
        let is_gone = has_manifest && self.segments == 0;
        self.is_short = last < flushed && !is_replica;
        // A log that is corrupt anyway has been told of.
        if !self.damages.is_empty() || !(is_gone || self.is_short || first > flushed + 1) {
            return;
        }
        self.others.push(Corruption {
            file: log_dir(dir).display().to_string(),
            offset: 0,
            expected: format!("a log that goes on behind position {flushed}, where the tables end"),
            found: match is_gone {
                true => "no log: files are missing, or a volume is not mounted".into(),
                false => format!("positions {first} to {last}"),
            },
        });
    }

    fn text(&self, store: &StoreArgs) -> String {
        let mut text = format!(
            "log: {} segments, {} footers, {} groups, positions {} to {}\nstate: {} tables, {} cells, up to \
             {}\n",
            self.segments,
            self.footers,
            self.groups,
            self.first,
            self.last,
            self.tables,
            self.cells,
            reach(self.flushed)
        );
        if let Tail::Suspect { path, offset, first } = &self.tail {
            text += &format!(
                "suspect {} at {offset}: position {first} and what follows was under way in a crash, or \
                 has gone bad\n",
                path.display()
            );
        }
        for corruption in self.damages.iter().chain(&self.others) {
            text += &corruption.line();
        }
        // A segment gets its footer when the next one has begun, and not durably.
        let lacking = self.segments.saturating_sub(self.footers + 1);
        if lacking > 0 {
            text +=
                &format!("{lacking} sealed segments have no valid footer: the log needs none\n");
        }
        if let Some(copy) = self.copy {
            text += &format!(
                "not finished: this backup was taking over its primary's state up to position {copy}, which is not checked \
                 here; start the store, and it goes on with that\n"
            );
        }
        if let Some(path) = self.lacks_standing.as_ref().filter(|_| self.others.is_empty()) {
            text += &format!(
                "there is neither {} nor {HARD_STATE_FILE} beside it: a program's own store has none, but no server starts without \
                 its own: the first if it stood alone, the second in a cluster\n",
                path.display()
            );
        }
        text += &match (self.damages.len() + self.others.len(), &self.tail) {
            (0, _) if self.copy.is_some() => String::new(),
            (0, Tail::Clean) => "every record and every table is right\n".to_owned(),
            (0, Tail::Suspect { first, .. }) => {
                format!("every record before position {first} and every table is right\n")
            }
            (count, _) => format!(
                "{count} corrupt; `{}` says what can be repaired and what that costs\n",
                store.command("repair")
            ),
        };
        text
    }

    fn json(&self, dir: &Path) -> Value {
        let damages: Vec<Value> =
            self.damages.iter().chain(&self.others).map(Corruption::json).collect();
        let suspect = match &self.tail {
            Tail::Suspect { path, offset, first } => {
                json!({"file": path.display().to_string(), "offset": offset, "first": first.0})
            }
            _ => Value::Null,
        };
        json!({
            "dir": dir.display().to_string(),
            "segments": self.segments,
            "footers": self.footers,
            "groups": self.groups,
            "first": self.first,
            "last": self.last,
            "tables": self.tables,
            "cells": self.cells,
            "flushed": self.flushed,
            "suspect_tail": suspect,
            "unfinished_copy": self.copy,
            "lacks_standing": self.lacks_standing.is_some(),
            "damages": damages,
        })
    }
}

/// Up to where the tables reach, for people.
pub(crate) fn reach(flushed: Option<u64>) -> String {
    flushed.map_or("a position that nobody knows".into(), |flushed| format!("position {flushed}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::error::Error;
    use crate::cli::harness::scratch::Scratch;
    use std::os::unix::fs::FileExt;
    use strandline_engine::{Db, DbOptions, KeyspaceId};
    use strandline_wal::Lsn;

    /// A closed store with a few keys in its log and in a table.
    fn store() -> Scratch {
        let scratch = Scratch::create(None, "test").expect("there is a temporary directory");
        let db = Db::open(scratch.path(), DbOptions::default()).expect("it is empty");
        // It was taken for a server's store, whose keyspaces have these names.
        db.put(KeyspaceId::DEFAULT, b"expiry", b"answers").expect("there is room");
        for number in 0..100 {
            let key = format!("key{number}");
            db.put(KeyspaceId::DEFAULT, key.as_bytes(), b"value").expect("there is room");
        }
        db.flush().expect("there is room");
        db.put(KeyspaceId::DEFAULT, b"last", b"value").expect("there is room");
        db.close().expect("the disk works");
        scratch
    }

    fn args(scratch: &Scratch) -> StoreArgs {
        StoreArgs { dir: scratch.path().to_path_buf() }
    }

    fn verify(scratch: &Scratch) -> Result<Report> {
        super::verify(&args(scratch))
    }

    /// Turns a bit of the first file in `dir` whose name ends like this.
    fn corruption(dir: &Path, ending: &str, offset: u64) {
        let mut entries = fs::read_dir(dir).expect("it is there").flatten();
        let path = entries
            .find(|entry| entry.file_name().to_string_lossy().ends_with(ending))
            .expect("there is such a file")
            .path();
        let file = fs::File::options().read(true).write(true).open(path).expect("it is ours");
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).expect("it is long enough");
        file.write_all_at(&[byte[0] ^ 0x10], offset).expect("it is ours");
    }

    #[test]
    fn a_store_that_was_closed_is_clean() {
        let scratch = store();
        let report = verify(&scratch).expect("it can be read");
        assert!(report.damages.is_empty() && report.others.is_empty(), "{report:?}");
        assert!(report.groups > 0 && report.tables > 0, "{report:?}");
        assert!(report.text(&args(&scratch)).contains("every record and every table is right"));
    }

    /// It said that every checksum was right, whatever stood at the end or in the footers.
    #[test]
    fn no_more_is_said_to_be_right_than_is() {
        let scratch = store();
        let mut report = verify(&scratch).expect("it can be read");
        report.segments += 1;
        assert!(report.text(&args(&scratch)).contains("\n1 sealed segments have no valid footer"));
        report.tail = Tail::Suspect { path: "1.segment".into(), offset: 4096, first: Lsn(7) };
        assert!(
            report
                .text(&args(&scratch))
                .ends_with("\nevery record before position 7 and every table is right\n")
        );
    }

    #[test]
    fn a_turned_bit_in_a_table_is_found() {
        let scratch = store();
        corruption(&state_dir(scratch.path()), ".table", 100);
        let report = verify(&scratch).expect("it can be read");
        assert_eq!(report.others.len(), 1, "{report:?}");
        assert!(report.others[0].file.ends_with(".table"));
        let advice = format!("`strandline repair {}`", scratch.path().display());
        assert!(report.text(&args(&scratch)).contains(&advice), "it can be pasted");
        assert_eq!(report.json(scratch.path())["damages"][0]["file"], report.others[0].file);
    }

    #[test]
    fn a_store_in_use_is_refused() {
        let scratch = store();
        let db = Db::open(scratch.path(), DbOptions::default()).expect("it was closed");
        let error = verify(&scratch).expect_err("it is open");
        assert!(matches!(error, Error::Log(strandline_wal::Error::Locked { .. })), "{error}");
        drop(db);
    }

    #[test]
    fn what_is_no_store_is_refused() {
        let scratch = Scratch::create(None, "test").expect("there is a temporary directory");
        let error = verify(&scratch).expect_err("it is empty");
        assert!(error.to_string().contains("holds no store: name the directory"), "{error}");
    }
}
