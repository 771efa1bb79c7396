//! Decides whether a store may be created in a directory that the user has named.
//!
//! A new store looks like one that has lost all its data, and a program would serve it and back it
//! up. A directory without a store is therefore refused if it has one of these:
//!
//! | contents | likely cause |
//! |---|---|
//! | a *remnant*: something that is created only after a store's WAL is durable | a cleanup job, or a missing mount |
//! | the files of another database | a migration that kept the old path |
//! | backups | the target was opened instead of restored |
//! | the inner directories of a store | the path is too long by a level or more |
//!
//! Other files are ignored. A crash during the first creation leaves no remnant, so the next
//! attempt is accepted. The checks only read.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use strandline_disk::{Disk, Error as DiskError, OpenMode, check_local_path, is_system_file};
use strandline_wal::{WATERMARK_FILE, has_had_records};

use crate::manifest::CURRENT;
use crate::{Error, GroupId, POSITIONS_FILE, RESTORING_FILE, Result};

// The crates that write these files depend on this one, so their names are repeated here.
const MAP_FILE: &str = "cluster-map";
const HARD_STATE_FILE: &str = "hard-state";
const RESTORED_FILE: &str = "RESTORED";
const BACKUP_NAME_FILE: &str = "BACKUP-NAME";
const JOURNAL_PREFIX: &str = "unsynced-";
/// A node writes these only once it has a map.
const FILES_OF_MEMBER: [&str; 5] =
    ["cluster-map.watermark", "peer-positions", "starts", "FENCED", "BACKUP-HISTORY"];
/// With one of these, a node knows that it has no cluster, as after the server's `CLUSTER RESET`.
const FILES_OF_APPLICANT: [&str; 2] = ["directory-id", "membership.json"];

/// Refuses a path that the operating system would take for something in the working directory,
/// although its user has not meant that.
///
/// # Errors
///
/// [`Error::InvalidOption`] if `dir` is empty, or is no [local path](check_local_path).
pub fn check_path(dir: &Path) -> Result<()> {
    if dir.as_os_str().is_empty() {
        let reason = "the path of the directory is empty; check the setting that it comes from, \
                      or write \".\" for the current directory";
        return Err(Error::InvalidOption { reason: reason.into() });
    }
    Ok(check_local_path(dir)?)
}

/// Checks that `dir` has a store, or that a local store may be created there. The directory of a
/// cluster node passes too, so the caller must refuse that.
///
/// # Errors
///
/// [`Error::WrongDirectory`] if a new store would hide a loss or a wrong path,
/// [`Error::InvalidOption`] for an empty path, [`Error::IncompleteRestore`], or an error of the
/// disk.
pub fn check_store_directory(disk: &dyn Disk, dir: &Path) -> Result<()> {
    check(disk, dir, || Ok(has_files(disk, dir, GroupId::FIRST)? || has(disk, dir, MAP_FILE)?))
}

/// Like [`check_store_directory`], for a cluster node, which need not have the first group.
///
/// # Errors
///
/// The same as [`check_store_directory`].
pub fn check_node_directory(disk: &dyn Disk, dir: &Path) -> Result<()> {
    check(disk, dir, || {
        // A restore in parts can leave a node without any group.
        if has(disk, dir, MAP_FILE)? || has(disk, dir, RESTORED_FILE)? {
            return Ok(true);
        }
        for group in groups(disk, dir)? {
            if has_files(disk, dir, group)? {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

fn check(disk: &dyn Disk, dir: &Path, has_store: impl Fn() -> Result<bool>) -> Result<()> {
    check_path(dir)?;
    if has_store()? {
        return Ok(());
    }

    let names = list(disk, dir)?;
    let reason = if names.iter().any(|name| name == RESTORING_FILE) {
        return Err(Error::IncompleteRestore { dir: dir.into() });
    } else if let Some(remnant) = find_remnant(disk, dir, &names)? {
        // Another process may have created the store since the first look.
        if has_store()? {
            return Ok(());
        }
        format!(
            "the files in {} are missing, but {} shows that there was a store; mount them or put \
             them back, or restore a backup into a new directory; to start without any data, use a \
             new directory",
            GroupId::parent_dir(dir).display(),
            remnant.display()
        )
    } else if is_inside_store(disk, dir, &names) {
        format!(
            "{} is part of a store; to open that store, name the directory that contains `groups`",
            dir.display()
        )
    } else if has_backups(disk, dir, &names) {
        format!("{} holds backups; restore one into a new directory, and open that", dir.display())
    } else if let Some(database) = other_database(disk, dir, &names) {
        format!(
            "{} holds a database of {database}, whose format Strandline does not read; use a new \
             directory, and copy the data into it",
            dir.display()
        )
    } else {
        return Ok(());
    };
    Err(Error::WrongDirectory { reason })
}

/// Returns whether `group` has a file with which its recovery can begin, or can report the loss.
fn has_files(disk: &dyn Disk, dir: &Path, group: GroupId) -> Result<bool> {
    Ok(has(disk, &group.state_dir(dir), CURRENT)?
        || has_segments(disk, &group.log_dir(dir))?
        || has(disk, &group.dir(dir), HARD_STATE_FILE)?)
}

/// Returns whether `group` is known to have had a WAL.
pub(crate) fn has_had_log(disk: &dyn Disk, dir: &Path, group: GroupId) -> Result<bool> {
    // If only a spare segment has survived, the WAL itself would take it for a failed creation.
    // An interrupted restore can leave the positions of a store that it has removed.
    let state = group.state_dir(dir);
    let log = group.log_dir(dir);
    let has_positions = || -> Result<bool> {
        Ok(has(disk, dir, POSITIONS_FILE)? && !has(disk, dir, RESTORING_FILE)?)
    };
    Ok(disk.exists(&state.join(CURRENT))?
        || has_segments(disk, &log)?
            && (disk.exists(&state)? || has_positions()? || has_had_records(disk, &log)?))
}

/// Returns whether `dir` has segments of a WAL.
fn has_segments(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    let is_segment = |name: &String| name.strip_suffix(".segment").is_some_and(is_file_number);
    Ok(list(disk, dir)?.iter().any(is_segment))
}

/// Returns something in `dir` that exists only where a store has been opened.
fn find_remnant(disk: &dyn Disk, dir: &Path, names: &[String]) -> Result<Option<PathBuf>> {
    let is_applicant = names.iter().any(|name| FILES_OF_APPLICANT.contains(&name.as_str()));
    let is_remnant = |name: &&String| {
        [BACKUP_NAME_FILE, RESTORED_FILE, POSITIONS_FILE].contains(&name.as_str())
            || FILES_OF_MEMBER.contains(&name.as_str()) && !is_applicant
            || name.strip_prefix(JOURNAL_PREFIX).is_some_and(is_of_journal)
    };
    if let Some(name) = names.iter().find(is_remnant) {
        return Ok(Some(dir.join(name)));
    }

    // Everything of a group is a remnant, except what precedes its first segment. `log` itself may
    // have been prepared as a link or a mount point.
    let comes_first = |name: &str| {
        ["log", "LOCK", "lost+found"].contains(&name)
            || name.starts_with(WATERMARK_FILE)
            || name.starts_with("strandline-remov")
            || name.ends_with(".unfinished")
            || name.ends_with(".segment")
            || name.contains(".aside")
            || name.starts_with('.')
            || is_system_file(name)
    };
    for group in groups(disk, dir)? {
        let log = group.log_dir(dir);
        if unless_missing(has_had_records(disk, &log))? {
            return Ok(Some(log.join(WATERMARK_FILE)));
        }
        for inner in [group.dir(dir), log] {
            if let Some(name) = list(disk, &inner)?.iter().find(|name| !comes_first(name)) {
                return Ok(Some(inner.join(name)));
            }
        }
    }
    Ok(None)
}

/// Returns whether `dir` is `groups`, `groups/ID`, `groups/ID/log` or `groups/ID/state` of a store.
fn is_inside_store(disk: &dyn Disk, dir: &Path, names: &[String]) -> bool {
    // An entry of the user's may be unreadable, which must not keep the store from being created.
    let is_log = |dir: &Path| has_segments(disk, dir).unwrap_or(false);
    names.iter().any(|name| {
        name.strip_prefix("MANIFEST-").or(name.strip_suffix(".segment")).is_some_and(is_file_number)
            || name == "log" && is_log(&dir.join(name))
            || is_number(name) && is_log(&dir.join(name).join("log"))
    })
}

/// Returns whether `dir` is one of the three upper levels of `TARGET/STORE/group-N/chunks`.
fn has_backups(disk: &dyn Disk, dir: &Path, names: &[String]) -> bool {
    let is_group = |dir: &Path| {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.strip_prefix("group-").is_some_and(is_number)
            && ["backups", "chunks"].iter().any(|name| has(disk, dir, name).unwrap_or(false))
    };
    let is_store = |name: &str| {
        let store = dir.join(name);
        (name.starts_with("store-") || name.starts_with("cluster-"))
            && list(disk, &store).unwrap_or_default().iter().any(|name| is_group(&store.join(name)))
    };
    is_group(dir) || names.iter().any(|name| is_group(&dir.join(name)) || is_store(name))
}

/// Returns the name of the database whose marker files are among the `names` in `dir`.
fn other_database(disk: &dyn Disk, dir: &Path, names: &[String]) -> Option<&'static str> {
    let contains = |wanted: &str| names.iter().any(|name| name == wanted);
    let has_numbered = |prefix: &str, suffix: &str| {
        let mut numbers =
            names.iter().filter_map(|name| name.strip_prefix(prefix)?.strip_suffix(suffix));
        numbers.any(is_number)
    };
    // Some markers have names that any program could use. This is `None` for a directory.
    let start_of = |name: &str| {
        let mut start = [0; 3];
        let file = contains(name).then(|| disk.open(&dir.join(name), OpenMode::Read))?.ok()?;
        file.read_at(&mut start, 0).ok().map(|_| start)
    };

    let has_fjall_data = || contains("partitions") || contains("keyspaces");
    if contains("CURRENT")
        || has_numbered("MANIFEST-", "")
        || has_numbered("", ".sst")
        || has_numbered("", ".ldb")
    {
        Some("RocksDB or LevelDB")
    } else if start_of("version").is_some_and(|start| start == *b"FJL" || has_fjall_data()) {
        Some("fjall")
    } else if contains("DO_NOT_PUT_YOUR_FILES_HERE")
        || start_of("conf").is_some() && start_of("db").is_some()
    {
        Some("sled")
    } else {
        contains("data.mdb").then_some("LMDB")
    }
}

fn groups(disk: &dyn Disk, dir: &Path) -> Result<Vec<GroupId>> {
    let names = list(disk, &GroupId::parent_dir(dir))?;
    Ok(names.iter().filter_map(|name| name.parse().ok()).map(GroupId).collect())
}

fn has(disk: &dyn Disk, dir: &Path, name: &str) -> Result<bool> {
    unless_missing(disk.exists(&dir.join(name)))
}

fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>> {
    unless_missing(disk.list(dir))
}

/// Treats a directory that does not exist as an empty one.
fn unless_missing<T: Default>(found: strandline_disk::Result<T>) -> Result<T> {
    match found {
        Err(DiskError::Io { source, .. })
            if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
        {
            Ok(T::default())
        }
        found => Ok(found?),
    }
}

/// The name of a journal continues with its version, or in the first version with a number.
fn is_of_journal(rest: &str) -> bool {
    rest.strip_prefix('v').unwrap_or(rest).starts_with(|first: char| first.is_ascii_digit())
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether `text` has the form of the numbers in the names of segments and manifests.
fn is_file_number(text: &str) -> bool {
    text.len() == 16 && is_number(text)
}
