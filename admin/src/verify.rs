//! `verify DIR`: checks every checksum of a stopped store, and every file that a start needs.
//!
//! The command reads the log, the manifest and every table, and lists each corruption with its
//! file, offset, and expected and actual contents. It changes nothing. A shared lock keeps other
//! programs out meanwhile. It refuses to check a running store, whose files change constantly.
//!
//! An outdated file has valid checksums, and only a comparison with other files exposes it. A start
//! makes those comparisons. So that they exist only once, the check of a replica, or of a store with
//! a journal, ends with a *trial start*, on a disk that keeps all changes in memory.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::progress_bar;
use strandline_engine::GroupId;
use strandline_wal::{Lsn, Salvage, Tail};

use crate::corruption::Corruption;
use crate::owner::{OwnFiles, Owner};
use crate::store::{OfflineStore, Scope, StoreArgs};

/// The arguments of `verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// Print one JSON object for each report.
    #[arg(long)]
    json: bool,
}

/// Runs the check, and returns whether nothing is corrupt.
pub(crate) fn run(args: &VerifyArgs, owner: &dyn Owner) -> Result<bool> {
    let mut is_valid = true;
    let selections = args.store.each_report()?;
    for store in &selections {
        let report = verify_store(&open(store, owner)?, owner, args.json)?;
        let is_clean = report.corruptions().count() == 0;
        is_valid &= is_clean;

        if store.scope != Scope::Shared {
            store.print(args.json, &report.text(store), report.json(&store.dir));
        } else if !is_clean || selections.len() == 1 {
            let corruptions = &report.other_corruptions;
            let json = json!({"dir": store.dir.display().to_string(), "corruptions": corruptions});
            store.print(args.json, &report.shared_text(store), json);
        }
    }
    Ok(is_valid)
}

/// Finds and locks a store, and refuses one that this program cannot check completely.
pub(crate) fn open(args: &StoreArgs, owner: &dyn Owner) -> Result<OfflineStore> {
    let store = OfflineStore::open(args)?;
    owner.admit(&store)?;

    #[cfg(feature = "replicated")]
    crate::node::check_version(&store)?;
    #[cfg(not(feature = "replicated"))]
    if store.is_of_node() || store.is_restored() {
        let finding = "holds a replicated store";
        return Err(crate::owner::lacks_feature(store.dir(), finding, "replicated"));
    }
    Ok(store)
}

/// The findings.
#[derive(Debug, Default)]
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
    /// The findings of the [`Owner`]. Its corruptions have been moved to the list above.
    pub(crate) own: OwnFiles,
}

/// Reads and checks every file in the scope of a locked store. `is_quiet` hides the progress bar.
///
/// # Errors
///
/// Fails if the check cannot be completed. Corruption is a finding, not an error.
pub(crate) fn verify_store(
    store: &OfflineStore,
    owner: &dyn Owner,
    is_quiet: bool,
) -> Result<Report> {
    let mut report = Report { flushed: Some(0), ..Report::default() };
    if store.scope() != Scope::Shared {
        check_group(store, owner, is_quiet, &mut report)?;
    }
    if store.scope() != Scope::Group {
        let mut own = owner.check_files(store, false)?.corruptions;
        own.retain(|one| !one.is_in(&GroupId::parent_dir(store.dir())));
        report.other_corruptions.extend(own);
        #[cfg(feature = "replicated")]
        report.other_corruptions.extend(crate::node::check_shared(store)?);
    }

    // `repair` tells by a file's path whether the log may be the only good copy of the tables.
    let resolved = strandline_disk::platform::canonicalize(store.dir())
        .map_err(Error::path("resolve", store.dir()))?;
    for corruption in &mut report.other_corruptions {
        corruption.rebase(&resolved, store.dir());
    }
    Ok(report)
}

fn check_group(
    store: &OfflineStore,
    owner: &dyn Owner,
    is_quiet: bool,
    report: &mut Report,
) -> Result<()> {
    let bar = progress_bar(is_quiet).with_message("reading the tables");
    bar.set_length(3);
    bar.enable_steady_tick(Duration::from_secs(1));
    let has_manifest = report.read_state(store)?;

    bar.inc(1);
    bar.set_message("reading the log");
    report.read_log(store)?;

    bar.inc(1);
    bar.set_message("comparing the files");
    report.own = owner.check_files(store, report.last > 0)?;
    report.own.corruptions.retain(|one| one.is_in(&GroupId::parent_dir(store.dir())));
    report.other_corruptions.append(&mut report.own.corruptions);
    // A replica that stopped during a full sync resumes it at start-up, so a mismatch is expected.
    if report.own.pending_copy.is_none() {
        report.compare(store, has_manifest);
    }

    let may_start = report.may_start(store)?;
    if may_start && !store.is_of_node() {
        report.other_corruptions.extend(check_journal(store)?);
    }
    #[cfg(feature = "replicated")]
    if store.is_of_node() {
        let has_data = report.last > 0 || report.flushed != Some(0);
        report.other_corruptions.extend(crate::node::check_replica(store, has_data, may_start)?);
    }

    let log = store.log();
    if log.is_dir() && report.first <= 1 && !report.other_corruptions.is_empty() {
        report.names_tables = strandline_engine::may_name_tables(&**store.disk(), &log);
    }
    Ok(())
}

/// Checks the journal of unsynced writes, which a local store leaves behind if its process dies.
fn check_journal(store: &OfflineStore) -> Result<Option<Corruption>> {
    let journal = strandline::journal_backups(&**store.disk(), store.dir())?;
    let Some((path, _)) = journal.first() else { return Ok(None) };

    match strandline::Db::options().read_only(true).open(store.dir()) {
        Ok(_) | Err(strandline::Error::NotFound { .. }) => Ok(None),
        Err(error @ strandline::Error::Corruption(_)) => {
            let remedy = "to give up the unsynced writes, move the files unsynced-* away";
            Ok(Some(Corruption::in_file(path, error).with_remedy(remedy)))
        }
        Err(error) => Err(error.into()),
    }
}

impl Report {
    fn corruptions(&self) -> impl Iterator<Item = &Corruption> {
        self.log_corruptions.iter().chain(&self.other_corruptions)
    }

    /// The last position of the full sync that this replica was installing when it stopped.
    pub(crate) fn copy(&self) -> Option<u64> {
        self.own.pending_copy.filter(|last| *last > 0)
    }

    /// Checks the manifest and the tables. Returns whether there is a readable manifest.
    fn read_state(&mut self, store: &OfflineStore) -> Result<bool> {
        let state = store.state();
        // A node that was killed just after its creation has only a log.
        if !state.is_dir() {
            return Ok(false);
        }

        let found = strandline_engine::verify_state(store.disk(), &state)?;
        self.tables = found.tables;
        self.cells = found.checked;
        self.flushed = (found.manifest || found.corruption.is_empty()).then_some(found.flushed.0);
        for error in found.corruption {
            self.other_corruptions.push(Corruption::of_store(error, &state)?);
        }
        Ok(found.manifest)
    }

    fn read_log(&mut self, store: &OfflineStore) -> Result<()> {
        let log = store.log();
        if !log.is_dir() {
            return Ok(());
        }

        let found = strandline_wal::verify(&*store.scratch_disk_for_log()?, &log)?;
        self.segments = found.segments;
        self.footers = found.footers;
        self.groups = found.groups;
        self.first = found.first.0;
        self.last = found.last.0;
        self.tail = found.tail;
        for error in found.corruptions {
            self.log_corruptions.push(Corruption::of(error)?);
        }
        Ok(())
    }

    /// Whether nothing that was found so far prevents a start. A trial start would otherwise only
    /// report the same corruption again.
    fn may_start(&self, store: &OfflineStore) -> Result<bool> {
        let Some(flushed) = self.flushed.filter(|_| self.other_corruptions.is_empty()) else {
            return Ok(false);
        };
        if self.log_corruptions.is_empty() {
            return Ok(true);
        }
        let plan = Salvage::plan(&*store.scratch_disk_for_log()?, &store.log(), Lsn(flushed + 1))?;
        Ok(!plan.is_needed() && plan.blocked_reason.is_none())
    }

    /// Checks that the log reaches the end of the tables, which fails if files are missing or come
    /// from different backups. A cluster node's log may briefly end earlier after it installs a
    /// snapshot.
    fn compare(&mut self, store: &OfflineStore, has_manifest: bool) {
        let Some(flushed) = self.flushed else { return };
        let Report { first, last, .. } = *self;

        // Without tables, the log must start at the first position.
        if !has_manifest && first > 1 {
            self.flushed = None;
            self.other_corruptions.push(Corruption::unexpected(
                &store.state(),
                format!("tables up to position {}, after which the log begins", first - 1),
                "no manifest: files are missing, or a volume is not mounted".into(),
            ));
            return;
        }

        // The log is created before the manifest and always has at least one segment. Empty
        // directories must not pass for a valid store.
        let is_gone = self.segments == 0;
        self.is_short = last < flushed && !store.is_of_node();
        // A corrupt log has already been reported.
        if !self.log_corruptions.is_empty() || !(is_gone || self.is_short || first > flushed + 1) {
            return;
        }

        let expected =
            format!("a log that continues after position {flushed}, where the tables end");
        let found = if is_gone {
            "no log: files are missing, or a volume is not mounted".into()
        } else {
            format!("positions {first} to {last}")
        };
        self.other_corruptions.push(Corruption::unexpected(&store.log(), expected, found));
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
        if let Some(copy) = self.copy() {
            text += &format!(
                "unfinished: this replica was installing a full sync up to position {copy}, \
                 which is not checked here; start the store to resume it\n"
            );
        }
        if let Some(note) = self.own.note.as_ref().filter(|_| self.other_corruptions.is_empty()) {
            text += &format!("{note}\n");
        }

        text += &match (self.corruptions().count(), &self.tail) {
            (0, _) if self.copy().is_some() => String::new(),
            (0, Tail::Clean) => "every record and every table is valid\n".to_owned(),
            (0, Tail::Suspect { first, .. }) => {
                format!("every record before position {first} and every table is valid\n")
            }
            (count, _) => summary(count, store),
        };
        text
    }

    /// The text for the files that all groups share.
    fn shared_text(&self, store: &StoreArgs) -> String {
        let lines = self.corruptions().map(Corruption::line).collect::<String>();
        match self.corruptions().count() {
            0 => "they are valid, and the node has no replica\n".into(),
            count => lines + &summary(count, store),
        }
    }

    fn json(&self, dir: &Path) -> Value {
        let mut json = json!({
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
            "corruptions": self.corruptions().collect::<Vec<_>>(),
        });
        for (name, value) in &self.own.json {
            json[name] = value.clone();
        }
        json
    }
}

fn summary(corruptions: usize, store: &StoreArgs) -> String {
    let command = store.command("repair");
    format!(
        "{corruptions} corrupt; `{command}` shows what can be repaired and what would be lost\n"
    )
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
    use crate::Library;
    use std::fs;
    use std::io::{Read, Seek, SeekFrom, Write};
    use strandline_engine::{Engine, EngineOptions, KeyspaceId, state_dir};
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
        StoreArgs { dir: temp.path().to_path_buf(), ..StoreArgs::default() }
    }

    fn verify_group(args: &StoreArgs) -> Result<Report> {
        verify_store(&open(args, &Library)?, &Library, true)
    }

    fn verify(temp: &TempDir) -> Result<Report> {
        verify_group(&args(temp))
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
        let [first, other, _] = &args(&temp).each_report().unwrap()[..] else {
            panic!("two groups")
        };
        assert_eq!(verify_group(first).unwrap().other_corruptions, []);
        let text = verify_group(other).unwrap().text(other);
        let text = text.replace(std::path::MAIN_SEPARATOR, "/");
        assert!(text.contains("groups/12/state") && text.contains("--group 12"), "{text}");
        assert!(verify_group(&StoreArgs { group: Some(5), ..args(&temp) }).is_err());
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
        (&file).seek(SeekFrom::Start(offset)).and_then(|_| (&file).read_exact(&mut byte)).unwrap();
        byte[0] ^= 0x10;
        (&file).seek(SeekFrom::Start(offset)).and_then(|_| (&file).write_all(&byte)).unwrap();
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
        let advice = format!("`store-admin repair {}`", strandline_cli_common::quoted(temp.path()));
        assert!(report.text(&args(&temp)).contains(&advice), "it can be pasted");
        let json = report.json(temp.path());
        assert!(json["corruptions"][0]["file"].as_str().unwrap().ends_with(".table"), "{json}");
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
