//! `strandline verify DIR`: checks every checksum of a stopped store.
//!
//! The command reads the log, the manifest and every table, and lists each corruption with its
//! file, offset, and expected and actual contents. It changes nothing. A shared lock keeps servers
//! out meanwhile. It refuses to check a running store, whose files change constantly.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};
use strandline_backup::RESTORED_FILE;
use strandline_cli_common::error::{self, Result};
use strandline_disk::Disk;
use strandline_engine::{ENTRY_HEADER_LEN, Engine, inspect_manifest, keyspace_create_entry};
use strandline_redis::state::apply::KEYSPACES;
use strandline_server::replicaof::store::state_file;
use strandline_wal::Tail;

use super::store::{OfflineStore, StoreArgs};

/// The file next to the log that holds a cluster node's identity, term and vote.
pub(crate) const HARD_STATE_FILE: &str = "hard-state";

/// Check every checksum of a stopped store.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    /// Print one JSON object for each group.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Runs the check. Exits with 0 if nothing is corrupt, 1 if something is, and 3 if it could not
/// run.
pub(crate) fn run(args: VerifyArgs) -> ExitCode {
    let outcome = args.store.each_group().and_then(|groups| {
        groups.iter().try_fold(true, |is_valid, store| {
            let report = verify(store)?;
            store.print(args.json, &report.text(store), report.json(&store.dir));
            Ok(is_valid && report.corruptions().count() == 0)
        })
    });
    error::exit("verify", outcome)
}

/// The findings.
#[derive(Debug)]
pub(crate) struct Report {
    segments: usize,
    /// The number of sealed segments with a valid footer.
    footers: usize,
    groups: usize,
    /// The first position in the log.
    pub(crate) first: u64,
    last: u64,
    /// Whether an entry may name ingested tables, so that the log alone cannot rebuild the state.
    /// It is checked only if there is corruption outside a log that was never trimmed.
    pub(crate) names_tables: bool,
    tables: u64,
    cells: u64,
    /// The last position stored in tables, or `None` if the manifest is unavailable.
    pub(crate) flushed: Option<u64>,
    /// Whether the log ends before the tables do, because its newest files are missing or it is an
    /// older copy.
    pub(crate) is_short: bool,
    /// The state of the log's tail.
    pub(crate) tail: Tail,
    /// Corruption in the log.
    pub(crate) log_corruptions: Vec<Corruption>,
    /// Corruption outside the log.
    pub(crate) other_corruptions: Vec<Corruption>,
    /// The last position of the full sync that this replica was installing when it stopped.
    pub(crate) copy: Option<u64>,
    /// The path of the server's replication state file, if that file is missing.
    pub(crate) missing_state_file: Option<PathBuf>,
}

/// One corruption. Fields that the underlying error does not provide are empty.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Corruption {
    file: String,
    offset: u64,
    expected: String,
    found: String,
}

impl Corruption {
    /// Returns a corruption that has no offset and no expected contents.
    fn in_file(path: &Path, found: impl ToString) -> Corruption {
        let file = path.display().to_string();
        Corruption { file, found: found.to_string(), ..Corruption::default() }
    }

    /// Converts an error that reports corruption.
    ///
    /// # Errors
    ///
    /// Returns any other error unchanged, because it leaves the store's condition unknown.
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
    let store = OfflineStore::open(args)?;
    // The part that has been restored is valid, and may be empty.
    Engine::refuse_incomplete_restore(&*store.disk, &store.dir)?;
    verify_store(&store)
}

/// Reads and checks every file of a locked store.
///
/// # Errors
///
/// Fails if the check cannot be completed. Corruption is a finding, not an error.
pub(crate) fn verify_store(store: &OfflineStore) -> Result<Report> {
    let OfflineStore { dir, group, log, disk, .. } = store;
    let mut report = Report {
        segments: 0,
        footers: 0,
        groups: 0,
        first: 0,
        last: 0,
        names_tables: false,
        tables: 0,
        cells: 0,
        flushed: Some(0),
        is_short: false,
        tail: Tail::Clean,
        log_corruptions: Vec::new(),
        other_corruptions: Vec::new(),
        copy: None,
        missing_state_file: None,
    };

    let state = store.state();
    let mut has_manifest = false;
    // A node that was killed just after its creation has only a log.
    if state.is_dir() {
        let found = strandline_engine::verify_state(disk, &state)?;
        report.tables = found.tables;
        report.cells = found.checked;
        has_manifest = found.manifest;
        report.flushed = (has_manifest || found.corruption.is_empty()).then_some(found.flushed.0);
        for error in found.corruption {
            report.other_corruptions.push(of_store(error, &state)?);
        }
    }

    let state_path = store.file(state_file::STATE_FILE);
    let mut is_being_copied = false;
    if state_path.is_file() {
        match state_file::read(&**disk, &state_path) {
            Ok(content) => {
                is_being_copied = content.copy.is_some();
                report.copy = content.copy.map(|copy| copy.0).filter(|copy| *copy > 0);
            }
            Err(error) => report.other_corruptions.push(of_store(error, &state_path)?),
        }
    }

    let identity = strandline_replication::stored_replica(&**disk, dir, *group);
    let is_replica = !matches!(identity, Ok(None));
    if let Err(error) = identity {
        report.other_corruptions.push(Corruption::in_file(&store.file(HARD_STATE_FILE), error));
    }

    if log.is_dir() {
        let found = strandline_wal::verify(&**disk, log)?;
        report.segments = found.segments;
        report.footers = found.footers;
        report.groups = found.groups;
        report.first = found.first.0;
        report.last = found.last.0;
        report.tail = found.tail;
        for error in found.corruptions {
            report.log_corruptions.push(Corruption::of(error)?);
        }
    }

    // The first server to open a restored directory creates the file.
    let is_restored = dir.join(RESTORED_FILE).exists();
    if !is_replica && !is_restored && !state_path.exists() && report.last > 0 {
        if is_server_store(&**disk, log, &state) {
            let found = "the file is missing, and no server starts without it";
            report.other_corruptions.push(Corruption::in_file(&state_path, found));
        }
        report.missing_state_file = Some(state_path);
    }

    // A replica that stopped during a full sync resumes it at start-up, so a mismatch is expected.
    if !is_being_copied {
        report.compare(store, has_manifest, is_replica);
    }

    if log.is_dir() && report.first <= 1 && !report.other_corruptions.is_empty() {
        report.names_tables = strandline_engine::may_name_tables(&**disk, log);
    }
    Ok(report)
}

/// Returns whether a server, rather than an embedding program, wrote this store. A server's
/// keyspaces appear in the first log entries and later in the manifest. The store cannot be opened
/// here, so this searches the raw bytes.
fn is_server_store(disk: &dyn Disk, log: &Path, state: &Path) -> bool {
    const LEN_MAX: u64 = 64 << 10;
    let files =
        |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path());
    let makes = |path: PathBuf| {
        let mut begin = Vec::new();
        let read = fs::File::open(path).and_then(|file| file.take(LEN_MAX).read_to_end(&mut begin));
        read.is_ok()
            && KEYSPACES.iter().all(|(name, _)| {
                let entry = keyspace_create_entry(name).expect("the name is valid");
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

/// Converts an engine error about `path` into a corruption.
fn of_store(error: strandline_engine::Error, path: &Path) -> Result<Corruption> {
    match error {
        strandline_engine::Error::Wal(error) => Corruption::of(error),
        other => Ok(Corruption::in_file(path, other)),
    }
}

impl Corruption {
    /// Returns whether the corrupt file is `dir` or is inside it.
    pub(crate) fn is_in(&self, dir: &Path) -> bool {
        Path::new(&self.file).starts_with(dir)
    }

    /// Formats the corruption as a line of text.
    pub(crate) fn line(&self) -> String {
        let Corruption { file, offset, expected, found } = self;
        if expected.is_empty() {
            format!("CORRUPT {file}: {found}\n")
        } else {
            format!("CORRUPT {file} at {offset}: expected {expected}, found {found}\n")
        }
    }
}

impl Report {
    fn corruptions(&self) -> impl Iterator<Item = &Corruption> {
        self.log_corruptions.iter().chain(&self.other_corruptions)
    }

    /// Checks that the log reaches the end of the tables, which fails if files are missing or come
    /// from different backups. A cluster node's log may briefly end earlier after it installs a
    /// snapshot.
    fn compare(&mut self, store: &OfflineStore, has_manifest: bool, is_replica: bool) {
        let Some(flushed) = self.flushed else { return };
        let first = self.first;
        let last = self.last;

        // Without tables, the log must start at the first position.
        if !has_manifest && first > 1 {
            self.flushed = None;
            self.other_corruptions.push(Corruption {
                file: store.state().display().to_string(),
                offset: 0,
                expected: format!(
                    "tables up to position {}, after which the log begins",
                    first - 1
                ),
                found: "no manifest: files are missing, or a volume is not mounted".into(),
            });
            return;
        }

        // The log is created before the manifest and always has at least one segment. Empty
        // directories must not pass for a valid store.
        let is_gone = self.segments == 0;
        self.is_short = last < flushed && !is_replica;
        // A corrupt log has already been reported.
        if !self.log_corruptions.is_empty() || !(is_gone || self.is_short || first > flushed + 1) {
            return;
        }

        self.other_corruptions.push(Corruption {
            file: store.log.display().to_string(),
            offset: 0,
            expected: format!(
                "a log that continues after position {flushed}, where the tables end"
            ),
            found: if is_gone {
                "no log: files are missing, or a volume is not mounted".into()
            } else {
                format!("positions {first} to {last}")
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
            describe_flushed(self.flushed)
        );

        if let Tail::Suspect { path, offset, first } = &self.tail {
            text += &format!(
                "suspect {} at {offset}: position {first} and later were being written during a \
                 crash or are corrupt\n",
                path.display()
            );
        }
        for corruption in self.corruptions() {
            text += &corruption.line();
        }

        // The newest segment has no footer.
        let lacking = self.segments.saturating_sub(self.footers + 1);
        if lacking > 0 {
            text +=
                &format!("{lacking} sealed segments have no valid footer: the log needs none\n");
        }
        if let Some(copy) = self.copy {
            text += &format!(
                "unfinished: this replica was installing a full sync up to position {copy}, \
                 which is not checked here; start the store to resume it\n"
            );
        }
        if let Some(path) = &self.missing_state_file
            && self.other_corruptions.is_empty()
        {
            text += &format!(
                "neither {} nor {HARD_STATE_FILE} exists: an embedded store needs neither, but a \
                 standalone server needs the first and a cluster node the second\n",
                path.display()
            );
        }

        text += &match (self.corruptions().count(), &self.tail) {
            (0, _) if self.copy.is_some() => String::new(),
            (0, Tail::Clean) => "every record and every table is valid\n".to_owned(),
            (0, Tail::Suspect { first, .. }) => {
                format!("every record before position {first} and every table is valid\n")
            }
            (count, _) => format!(
                "{count} corrupt; `{}` shows what can be repaired and what would be lost\n",
                store.command("repair")
            ),
        };
        text
    }

    fn json(&self, dir: &Path) -> Value {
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
            "suspect_tail": suspect_tail(&self.tail),
            "unfinished_full_sync": self.copy,
            "lacks_replication_state": self.missing_state_file.is_some(),
            "corruptions": self.corruptions().collect::<Vec<_>>(),
        })
    }
}

/// Describes a suspect tail as JSON, and any other as null.
pub(crate) fn suspect_tail(tail: &Tail) -> Value {
    let Tail::Suspect { path, offset, first } = tail else { return Value::Null };
    json!({"file": path.display().to_string(), "offset": offset, "first": first.0})
}

/// Describes the last position stored in tables.
pub(crate) fn describe_flushed(flushed: Option<u64>) -> String {
    flushed.map_or("an unknown position".into(), |flushed| format!("position {flushed}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;
    use strandline_cli_common::error::Error;
    use strandline_engine::{EngineOptions, GroupId, KeyspaceId, state_dir};
    use strandline_wal::Lsn;
    use tempfile::TempDir;

    /// Creates a closed store with a few keys in a table and one in the log.
    fn store() -> TempDir {
        let temp = tempfile::tempdir().unwrap();
        let db = Engine::open(temp.path(), EngineOptions::default()).unwrap();
        // These bytes are the names of a server's keyspaces, and must not be mistaken for them.
        db.put(KeyspaceId::DEFAULT, b"expiry", b"replies").unwrap();
        for number in 0..100 {
            let key = format!("key{number}");
            db.put(KeyspaceId::DEFAULT, key.as_bytes(), b"value").unwrap();
        }
        db.flush().unwrap();
        db.put(KeyspaceId::DEFAULT, b"last", b"value").unwrap();
        db.close().unwrap();
        temp
    }

    fn args(temp: &TempDir) -> StoreArgs {
        StoreArgs { dir: temp.path().to_path_buf(), group: None }
    }

    fn verify(temp: &TempDir) -> Result<Report> {
        super::verify(&args(temp))
    }

    #[test]
    fn each_group_of_a_directory_is_checked_separately() {
        let temp = store();
        let db = Engine::open(
            temp.path(),
            EngineOptions { group: GroupId(12), ..EngineOptions::default() },
        )
        .unwrap();
        db.put(KeyspaceId::DEFAULT, b"key", b"value").unwrap();
        db.flush().unwrap();
        db.close().unwrap();
        flip_bit(&GroupId(12).state_dir(temp.path()), "table", 3);
        let [first, other] = &args(&temp).each_group().unwrap()[..] else { panic!("two groups") };
        assert_eq!(super::verify(first).unwrap().other_corruptions, []);
        let text = super::verify(other).unwrap().text(other);
        assert!(text.contains("groups/12/state") && text.contains("--group 12"), "{text}");
        assert!(super::verify(&StoreArgs { group: Some(5), ..args(&temp) }).is_err());
    }

    /// Flips a bit in the first file in `dir` whose name has the given ending.
    fn flip_bit(dir: &Path, ending: &str, offset: u64) {
        let mut entries = fs::read_dir(dir).unwrap().flatten();
        let path = entries
            .find(|entry| entry.file_name().to_string_lossy().ends_with(ending))
            .unwrap()
            .path();
        let file = fs::File::options().read(true).write(true).open(path).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
    }

    #[test]
    fn a_closed_store_is_valid() {
        let temp = store();
        let report = verify(&temp).unwrap();
        assert_eq!(report.corruptions().count(), 0, "{report:?}");
        assert!(report.groups > 0 && report.tables > 0, "{report:?}");
        assert!(report.text(&args(&temp)).contains("every record and every table is valid"));
    }

    /// The summary must not claim that everything is valid when the tail or a footer is not.
    #[test]
    fn the_summary_mentions_a_suspect_tail_and_missing_footers() {
        let temp = store();
        let mut report = verify(&temp).unwrap();
        report.segments += 1;
        assert!(report.text(&args(&temp)).contains("\n1 sealed segments have no valid footer"));
        report.tail = Tail::Suspect { path: "1.segment".into(), offset: 4096, first: Lsn(7) };
        assert!(
            report
                .text(&args(&temp))
                .ends_with("\nevery record before position 7 and every table is valid\n")
        );
    }

    #[test]
    fn finds_a_flipped_bit_in_a_table() {
        let temp = store();
        flip_bit(&state_dir(temp.path()), ".table", 100);
        let report = verify(&temp).unwrap();
        assert_eq!(report.other_corruptions.len(), 1, "{report:?}");
        assert!(report.other_corruptions[0].file.ends_with(".table"));
        let advice = format!("`strandline repair {}`", temp.path().display());
        assert!(report.text(&args(&temp)).contains(&advice), "it can be pasted");
        assert_eq!(
            report.json(temp.path())["corruptions"][0]["file"],
            report.other_corruptions[0].file
        );
    }

    #[test]
    fn empty_directories_and_an_unfinished_restore_do_not_pass() {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir_all(GroupId::FIRST.log_dir(temp.path())).unwrap();
        assert!(verify(&temp).unwrap().text(&args(&temp)).contains("no log: files are missing"));

        let temp = store();
        fs::write(temp.path().join(strandline_engine::RESTORING_FILE), "").unwrap();
        assert!(verify(&temp).is_err());
    }

    #[test]
    fn a_store_in_use_is_refused() {
        let temp = store();
        let db = Engine::open(temp.path(), EngineOptions::default()).unwrap();
        let error = verify(&temp).expect_err("it is open");
        assert!(matches!(error, Error::Log(strandline_wal::Error::Locked { .. })), "{error}");
        drop(db);
    }
}
