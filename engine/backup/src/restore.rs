//! Restores backups into an empty directory.
//!
//! 1. `Restore::begin` marks the directory with the file `RESTORING`. No store opens it while that
//!    file exists, so a crash cannot leave a partial restore that looks complete.
//! 2. For each group, `Restore::group` chooses a backup, and downloads and installs its base.
//! 3. It replays the archived log up to the backup's index with the program's own state machine,
//!    and compares the [digest](crate::digest) with that in the manifest.
//! 4. It replays the rest of the log up to the wanted point, flushes the data, and empties the log.
//! 5. `Restore::finish` removes the mark.
//!
//! The result is a standalone store with an empty log: nothing in it refers to the terms or the
//! members of the cluster that was backed up.
//!
//! A backup's *base* is a checkpoint of the tables. Its *timeline* is the archived log that
//! continues the base, and the *tip* is the object that records where that log ends. A `run` is a
//! series of log segments without a gap.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use strandline_disk::{
    Disk, Lock, OpenMode, finish_removals, flush_name, remove_durably, remove_name, replace_file,
};
use strandline_engine::{
    Durability, Engine, EngineOptions, Entry, EntryHeader, EntryKind, GroupId, Index,
    InstallProgress, KeyspaceId, RESTORING_FILE, Range, Read, StateMachine, discard_entry,
};

use crate::digest::{self, Probe, ReplayChecker};
use crate::format::{
    self, Base, CHUNK_LEN, CHUNKS, Invalid, Manifest, NO_FINGERPRINT, SegmentName,
};
use crate::lease::{Holder, Lease};
use crate::{
    Archive, Backup, Catalog, EMBEDDED, Error, Progress, Result, format_time, pipeline, to_ms,
};

/// The file that marks a directory as restored and not yet used by a server or a node.
pub const RESTORED_FILE: &str = "RESTORED";

/// The directory within a group's into which the base is downloaded.
const STAGING_DIR: &str = "state.incoming";

/// Entries are replayed in batches of about this many bytes, with one fsync for each.
const BATCH_LEN: usize = 1 << 20;

/// A time that no entry is after, for a replay that only an index ends.
const NO_TIME_LIMIT: u64 = u64::MAX;

/// The state to which a store is restored.
///
/// ```
/// use strandline_backup::Point;
///
/// assert_eq!("1200".parse::<Point>()?, Point::Index(1200));
/// assert_eq!("1970-01-01T00:00:02Z".parse::<Point>()?, Point::Time(2000));
/// # Ok::<(), strandline_backup::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Point {
    /// The last archived entry.
    #[default]
    Latest,
    /// The state after the entry with this index.
    Index(u64),
    /// The state at this time, in milliseconds since the Unix epoch. The entries of an embedded
    /// store carry no time, so it is restored to the last call that archived them before this time.
    Time(u64),
    /// The backup with this [name](Backup::name), without any later entries.
    Backup(String),
}

impl FromStr for Point {
    type Err = Error;

    /// Accepts an index, an RFC 3339 time in UTC, the name of a backup, or `latest`.
    fn from_str(text: &str) -> Result<Point> {
        let is_number = |text: &str| text.parse::<u64>().is_ok();
        if text == "latest" {
            Ok(Point::Latest)
        } else if let Ok(index) = text.parse() {
            Ok(Point::Index(index))
        } else if text.split_once('-').is_some_and(|(time, at)| is_number(time) && is_number(at)) {
            Ok(Point::Backup(text.into()))
        } else if let Ok(time) = humantime::parse_rfc3339(text) {
            Ok(Point::Time(to_ms(time)))
        } else {
            Err(Error::InvalidInput(format!(
                "'{text}' is not an index, the name of a backup, or a time in UTC such as \
                 2026-01-31T23:59:00Z"
            )))
        }
    }
}

/// The result of restoring one group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The group.
    pub group: GroupId,
    /// The backup from which it was restored.
    pub backup: Backup,
    /// The last entry that was applied.
    pub index: Index,
    /// The position of that entry.
    pub position: u64,
    /// The time of the restored state, in milliseconds since the Unix epoch, as far as it is known.
    pub time_ms: u64,
    /// The [digest of the backup](Backup::digest), which the restore has checked. If later entries
    /// were applied, it is combined with the last of them.
    pub digest: u64,
}

/// A restore in progress. Dropping it before [`finish`](Restore::finish) removes the restored data
/// and leaves the directory marked as incomplete. Another restore can then use the directory.
#[derive(Debug)]
pub struct Restore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    is_finished: bool,
    _lock: Box<dyn Lock>,
}

impl Restore {
    /// Takes over `dir`, which must be missing, empty or left by an unfinished restore.
    ///
    /// # Errors
    ///
    /// [`Error::NotEmpty`], or an error of the disk.
    pub fn begin(disk: Arc<dyn Disk>, dir: &Path) -> Result<Restore> {
        let take_over = || {
            disk.create_dir_all(dir)?;
            let names = disk.list(dir)?;
            if !names.iter().any(|name| name == RESTORING_FILE)
                && let Some(found) = names.into_iter().next()
            {
                return Err(Error::NotEmpty { dir: dir.into(), found });
            }
            let lock = disk.lock(&dir.join(RESTORING_FILE))?;
            // The mark must be durable before any data is written, or a power cut could leave
            // partial data without it.
            flush_name(&*disk, &dir.join(RESTORING_FILE))?;
            finish_removals(&*disk, dir)?;
            disk.sync_dir(dir)?;
            remove_files(&*disk, &GroupId::parent_dir(dir), dir)?;
            Ok(lock)
        };
        let _lock = take_over().map_err(|error| explain(dir, error))?;
        Ok(Restore { disk, dir: dir.into(), is_finished: false, _lock })
    }

    /// Restores the group of `archive` to `point`. `machine` returns the state machine for the
    /// chosen backup, or `None` for a store without one.
    ///
    /// Every object is checked against its checksum, and the data against the backup's digest.
    ///
    /// # Errors
    ///
    /// [`Error::NoBackup`], [`Error::DiskFull`], [damage](Error::is_damage) to the backup, an error
    /// of the target or the disk, or the error of `machine`.
    pub fn group(
        &self,
        archive: &Archive,
        point: &Point,
        options: EngineOptions,
        machine: impl FnOnce(&Backup) -> Result<Option<Box<dyn StateMachine>>>,
        progress: &Progress,
    ) -> Result<Restored> {
        self.group_then(archive, point, options, machine, progress, |db, _| close_empty(db))
    }

    /// Like [`group`](Restore::group), but leaves it to `close` to empty the log of the flushed
    /// store and to close it.
    ///
    /// # Errors
    ///
    /// As for [`group`](Restore::group), and the error of `close`.
    pub fn group_then(
        &self,
        archive: &Archive,
        point: &Point,
        options: EngineOptions,
        machine: impl FnOnce(&Backup) -> Result<Option<Box<dyn StateMachine>>>,
        progress: &Progress,
        close: impl FnOnce(&Engine, &Restored) -> strandline_engine::Result<()>,
    ) -> Result<Restored> {
        let group = archive.group();
        let restore = || {
            let lease = Lease::take(archive, Holder::Restore, progress)?;
            let catalog = archive.catalog()?;
            let (backup, last) = match point {
                // If the clock has gone back, times do not ascend along the log. Translate the time
                // into an index first.
                Point::Time(time_ms) if catalog.has_several_eras() => {
                    let (backup, index) = archive.locate(&catalog, *time_ms, progress)?;
                    (backup, Point::Index(index))
                }
                Point::Index(position)
                    if let Some((index, backups)) =
                        archive.find_position(&catalog, *position)? =>
                {
                    let point = Point::Index(index.0);
                    (choose(archive, Catalog { backups, ..catalog }, &point)?, point)
                }
                _ => (choose(archive, catalog, point)?, point.clone()),
            };

            let disk = self.disk.clone();
            let dir = &self.dir;
            remove_files(&*disk, &group.dir(dir), dir)?;
            let options = for_any_build(EngineOptions { group, ..options });
            let db = match machine(&backup)? {
                Some(machine) => Engine::open_with(disk, dir, options, machine)?,
                None => Engine::open_on_disk(disk, dir, options)?,
            };
            let Backup(manifest) = &backup;
            let time_ms = manifest.time_ms;
            let mut replay = Replay {
                archive,
                manifest,
                db: &db,
                lease,
                progress,
                fingerprint: NO_FINGERPRINT,
                time_ms,
            };
            let staging = group.dir(dir).join(STAGING_DIR);
            replay.install(&*self.disk, &staging)?;
            remove_files(&*self.disk, &staging, dir)?;
            let (digest, time_ms) = replay.run(&last)?;
            let time_ms = if let Point::Time(time_ms) = point { *time_ms } else { time_ms };
            let index = db.applied();
            discard_fragments(&db)?;
            // The replayed entries are durable only in the log, so the flush must precede its
            // reset.
            db.flush()?;
            let position = archive.position_at(&backup, index)?;
            let backup = backup.clone();
            let restored = Restored { group, backup, index, position, time_ms, digest };
            close(&db, &restored)?;
            Ok(restored)
        };
        restore().map_err(|error| explain(&self.dir, error))
    }

    /// Applies one more entry to the restored group that `options` names.
    ///
    /// # Errors
    ///
    /// If the disk fails or `machine` cannot apply the entry.
    pub fn append(
        &self,
        options: EngineOptions,
        machine: Box<dyn StateMachine>,
        entry: &[u8],
    ) -> Result<()> {
        let append = || {
            let db =
                Engine::open_with(self.disk.clone(), &self.dir, for_any_build(options), machine)?;
            db.wait(db.append(&[entry], Durability::Disk)?)?;
            db.flush()?;
            Ok(close_empty(&db)?)
        };
        append().map_err(|error| explain(&self.dir, error))
    }

    /// Deletes the restored groups for which `is_kept` does not hold.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn retain(&self, is_kept: impl Fn(GroupId) -> bool) -> Result<()> {
        let parent = GroupId::parent_dir(&self.dir);
        if !self.disk.exists(&parent)? {
            return Ok(());
        }

        let stored = self.disk.list(&parent)?.into_iter().filter_map(|name| name.parse().ok());
        for group in stored.map(GroupId).filter(|group| !is_kept(*group)) {
            remove_files(&*self.disk, &group.dir(&self.dir), &self.dir)?;

            // The empty directories are harmless, and a `Disk` cannot remove them.
            let _ = std::fs::remove_dir_all(group.dir(&self.dir));
        }
        Ok(self.disk.sync_dir(&parent)?)
    }

    /// Makes the directory usable. A `note` is saved as [`RESTORED_FILE`], for the program that
    /// opens the directory first.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn finish(mut self, note: Option<&[u8]>) -> Result<()> {
        // The note is saved before the mark is removed, so a usable directory never lacks it.
        if let Some(note) = note {
            let saved = replace_file(&*self.disk, &self.dir.join(RESTORED_FILE), note);
            saved.map_err(|error| explain(&self.dir, error.into()))?;
        }
        // Even if the removal reports an error, the mark may be gone. `drop` must then not delete
        // the data, which would leave an empty directory that looks like a finished restore.
        self.is_finished = true;
        Ok(remove_durably(&*self.disk, &self.dir.join(RESTORING_FILE))?)
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        if !self.is_finished {
            // This only frees space. The next restore removes whatever is left.
            let _ = remove_files(&*self.disk, &GroupId::parent_dir(&self.dir), &self.dir);
        }
    }
}

/// Empties the log of a flushed store, and closes it.
fn close_empty(db: &Engine) -> strandline_engine::Result<()> {
    db.reset_log(Index(db.applied().0 + 1))?;
    db.close()
}

/// Keeps the compactions of a restore from using zstd. The program that will open the store may
/// lack it, even if the one that restores has it.
fn for_any_build(mut options: EngineOptions) -> EngineOptions {
    options.engine.allows_zstd = false;
    options
}

/// Replaces the engine's error for a full disk, whose message is worded for a store that keeps
/// running.
fn explain(dir: &Path, error: Error) -> Error {
    match error {
        Error::Store(error) if error.is_full() => Error::DiskFull { dir: dir.into() },
        error => error,
    }
}

/// Durably removes the file at `path`, or all files below it. Tombstones go to the restored
/// directory `top`, because the store removes those that stay there.
fn remove_files(disk: &dyn Disk, path: &Path, top: &Path) -> Result<()> {
    if !disk.exists(path)? {
        return Ok(());
    }
    let Ok(names) = disk.list(path) else { return Ok(remove_name(disk, path, top)?) };
    for name in &names {
        remove_files(disk, &path.join(name), top)?;
    }
    Ok(disk.sync_dir(path)?)
}

/// Deletes the fragments of a large entry that was still incomplete at the restored point.
fn discard_fragments(db: &Engine) -> Result<()> {
    let first = db.view().range(KeyspaceId::FRAGMENTS, Range::all()).next().transpose()?;
    if first.is_some() {
        db.wait(db.append(&[&discard_entry()[..]], Durability::Disk)?)?;
    }
    Ok(())
}

/// Chooses the backup from which `point` is reached.
fn choose(archive: &Archive, mut catalog: Catalog, point: &Point) -> Result<Backup> {
    let backups = || catalog.backups.iter();
    // The last index and the time to which the log after a backup is archived.
    let reach = |backup: &&Backup| catalog.archived_until(backup);
    let chosen = match point {
        Point::Latest => catalog.latest(),
        Point::Backup(name) => backups().find(|backup| backup.name() == *name),
        // Of the backups that precede the point, prefer the newest whose log also reaches it.
        Point::Index(index) => (backups().filter(|backup| backup.index().0 <= *index))
            .max_by_key(|backup| reach(backup).0.0.min(*index)),
        Point::Time(time_ms) => (backups().filter(|backup| backup.time_ms() <= *time_ms))
            .max_by_key(|backup| reach(backup).1.min(*time_ms)),
    };
    let chosen = chosen.cloned();
    let oldest = backups().next().cloned();

    // A newer backup that is unreadable may belong to a newer timeline. Ignoring it would silently
    // restore an old state.
    let is_needed = |name: &String| match point {
        Point::Backup(wanted) => name == wanted,
        Point::Latest => chosen.as_ref().is_none_or(|chosen| *name > chosen.name()),
        Point::Index(_) | Point::Time(_) => chosen.is_none(),
    };
    if let Some(at) = catalog.damaged.iter().rposition(|(name, _)| is_needed(name)) {
        return Err(catalog.damaged.swap_remove(at).1);
    }
    if *point == Point::Latest {
        archive.check_tips(&catalog)?;
    }

    let oldest = oldest.ok_or_else(|| archive.no_backup())?;
    chosen.ok_or_else(|| {
        let url = archive.url();
        Error::NoBackup(match point {
            Point::Backup(name) => format!(
                "{url} holds no backup named {name}; if it has been thinned out, restore to its \
                 time, or to its index, which ends the name"
            ),
            _ => format!(
                "the oldest backup in {url} is at index {} and time {}; choose a later point",
                oldest.index(),
                format_time(oldest.time_ms())
            ),
        })
    })
}

/// Brings an empty store to the state of a backup, and then on to a point.
struct Replay<'a> {
    archive: &'a Archive,
    manifest: &'a Manifest,
    db: &'a Engine,
    lease: Lease,
    progress: &'a Progress,
    /// The fingerprint of the last applied entry, or `NO_FINGERPRINT`.
    fingerprint: u64,
    /// The time of the last applied entry that has one.
    time_ms: u64,
}

impl Replay<'_> {
    /// Downloads the backup's base into `staging`, and installs it in the engine.
    fn install(&mut self, disk: &dyn Disk, staging: &Path) -> Result<()> {
        let base = &self.manifest.base;
        // A base at index 0 is the empty state.
        if base.index == 0 {
            return Ok(());
        }
        self.download(base, disk, staging)?;
        let mut install = self.db.begin_install(staging)?;
        // Remove replication's part of the saved state, such as the old cluster's membership.
        let state = install.machine_state().get(base.replication_state_len..).unwrap_or_default();
        install.set_machine_state(state.to_vec());
        let mut checked = BTreeSet::new();
        loop {
            match self.db.continue_install(&mut install, &mut checked)? {
                InstallProgress::Part => self.lease.keep(self.progress)?,
                InstallProgress::All => break,
                InstallProgress::Corrupt { error, .. } => return Err(error.into()),
            }
        }
        self.db.install(&install)?;
        Ok(())
    }

    fn download(&mut self, base: &Base, disk: &dyn Disk, staging: &Path) -> Result<()> {
        self.progress.expect(base.len());
        disk.create_dir_all(staging)?;
        for file in &base.files {
            if leaves_directory(&file.name) {
                let reason = format!("a manifest names the file {}", file.name);
                return Err(self.archive.invalid(format::BACKUPS, Invalid::Corrupt(reason)));
            }
            disk.open(&staging.join(&file.name), OpenMode::Create)?;
        }

        let archive = self.archive;
        let chunks = base.files.iter().flat_map(|file| {
            let offsets = (0..).step_by(CHUNK_LEN as usize);
            file.chunks.iter().zip(offsets).map(|(hash, offset)| Ok((&file.name, hash, offset)))
        });
        let copy = |(name, hash, offset): (&String, &String, u64)| {
            let bytes = archive.read_chunk(hash)?;
            let local = disk.open(&staging.join(name), OpenMode::Write)?;
            local.write_at(&bytes, offset)?;
            local.sync()?;
            Ok(bytes.len() as u64)
        };
        let done = |len| self.lease.keep(self.progress).and_then(|()| self.progress.advance(len));
        pipeline::run(archive.target.width().min(disk.readers_max()), chunks, copy, done)?;
        Ok(disk.sync_dir(staging)?)
    }

    /// Replays the log up to `point`. Returns the digest and the time of the state.
    fn run(&mut self, point: &Point) -> Result<(u64, u64)> {
        let Manifest { index, digest: expected, timeline, .. } = self.manifest;
        // Read the tip before the segments are listed. In the other order, a running archiver
        // could advance the tip past the listing, and the log would seem to have a gap.
        let tip = match point {
            Point::Latest | Point::Time(_) => Some(self.archive.read_tip(timeline)?),
            Point::Index(_) | Point::Backup(_) => None,
        };
        let segments = self.archive.segments()?;
        let (run, reached) = segments.after_base(self.manifest);
        let (last, until_ms) = match point {
            Point::Latest => (reached.max(tip.map_or(0, |tip| tip.index)), NO_TIME_LIMIT),
            Point::Time(time_ms) => (reached, *time_ms),
            Point::Index(index) => (*index, NO_TIME_LIMIT),
            Point::Backup(_) => (*index, NO_TIME_LIMIT),
        };
        if reached < last.max(*index) {
            return Err(self.explain_end(point, reached)?);
        }
        self.progress.expect(
            run.iter().filter(|segment| segment.first <= last).map(|segment| segment.len).sum(),
        );

        // Stop at the backup's own index first, because the digest is known only there.
        let found = self.apply_backup(&run)?;
        if found != *expected {
            let backup = self.manifest.name();
            let expected = *expected;
            return Err(Error::DigestMismatch { backup, expected, found });
        }
        self.apply(&run, last, until_ms)?;

        let applied = self.db.applied().0;
        // The replay has used up the archived log. The tip tells whether segments are missing at
        // the end, and until what time no further write was acknowledged.
        if let Some(tip) = tip
            && applied == reached
        {
            if reached < tip.index {
                return Err(self.archive.missing_log(reached));
            }
            // After the clock has gone back, earlier entries have later times.
            let is_new_era = tip.era > self.manifest.era;
            self.time_ms = if is_new_era { tip.time_ms } else { self.time_ms.max(tip.time_ms) };
            if matches!(point, Point::Time(_)) && self.time_ms < until_ms {
                return Err(Error::NoBackup(format!(
                    "the log in {} is archived only until {}; choose that time or the latest state",
                    self.archive.url(),
                    format_time(self.time_ms)
                )));
            }
        }
        let later = (applied > *index).then(|| digest::extend(found, applied, self.fingerprint));
        Ok((later.unwrap_or(found), self.time_ms))
    }

    /// Applies the entries up to the backup's index, and returns the digest of the result.
    fn apply_backup(&mut self, run: &[&SegmentName]) -> Result<u64> {
        let Manifest { index, base, checks, .. } = self.manifest;
        if checks.is_empty() {
            self.apply(run, *index, NO_TIME_LIMIT)?;
            return Ok(self.db.digest()?);
        }

        let mut found = digest::of_base(base);
        for check in checks {
            let before = self.db.view();
            self.apply(run, check.index, NO_TIME_LIMIT)?;
            let view = self.db.view();
            let mut checker = ReplayChecker::new(&before, &view)?;
            for hash in &check.keys {
                self.lease.keep(self.progress)?;
                let invalid = |why| self.archive.invalid(&format!("{CHUNKS}/{hash}"), why);
                let list = self.archive.read_chunk(hash)?;
                let mut rest = &list[..];
                while !rest.is_empty() {
                    checker.read(Probe::decode(&mut rest).map_err(invalid)?)?;
                }
            }
            found = digest::extend(found, view.index().0, checker.finish()?);
        }
        Ok(found)
    }

    /// Returns the error for a log that ends at `reached`, before `point`. It is no damage if the
    /// wanted index was never archived.
    fn explain_end(&self, point: &Point, reached: u64) -> Result<Error> {
        let Manifest { index, timeline, .. } = self.manifest;
        if matches!(point, Point::Index(_))
            && reached >= *index
            && reached >= self.archive.read_tip(timeline)?.index
        {
            return Ok(Error::NoBackup(format!(
                "the log in {} is archived only until index {reached}; choose that index, a later \
                 backup or the latest state",
                self.archive.url()
            )));
        }
        Ok(self.archive.missing_log(reached))
    }

    /// Applies the entries up to index `last`, and stops before the first that is after `until_ms`.
    fn apply(&mut self, run: &[&SegmentName], last: u64, until_ms: u64) -> Result<()> {
        let mut buffer = Vec::new();
        for name in run {
            let applied = self.db.applied().0;
            if applied >= last {
                break;
            } else if name.last <= applied {
                continue;
            }
            self.lease.keep(self.progress)?;
            let segment = self.archive.read_segment(name, &mut buffer)?;
            let skipped =
                usize::try_from(applied + 1 - name.first).expect("the entries are in memory");
            if segment.contradicts(applied, self.fingerprint) {
                return Err(self.archive.invalid(&name.key(), format::other_history()));
            }
            let wanted = usize::try_from(last - applied).unwrap_or(usize::MAX);
            let entries = &segment.entries[skipped..];
            self.append(&entries[..wanted.min(entries.len())], segment.time_ms, until_ms)?;
            // The replay has stopped within this segment, at `last` or at `until_ms`.
            if self.db.applied().0 < name.last {
                break;
            }
            self.progress.advance(name.len)?;
        }
        Ok(())
    }

    /// Applies `entries`, and stops before the first that is after `until_ms`. Entries of an
    /// embedded store have no time, so `archived_ms`, the time of their segment, stands in for it.
    fn append(&mut self, entries: &[&[u8]], archived_ms: u64, until_ms: u64) -> Result<()> {
        let noop = EntryHeader::of_kind(EntryKind::NOOP).encode();
        let mut batch = Vec::new();
        let mut len = 0;
        let mut newest = None;
        for payload in entries {
            let header = Entry::decode(Index(0), payload)?.header;
            let has_time = self.manifest.program != EMBEDDED;
            let time_ms = if has_time { header.time_ms } else { archived_ms };
            if time_ms > until_ms {
                break;
            }
            self.time_ms = self.time_ms.max(time_ms);
            newest = Some(payload);
            if len + payload.len() > BATCH_LEN {
                self.commit(&std::mem::take(&mut batch))?;
                len = 0;
            }
            // A membership entry of the old cluster becomes a no-op. Dropping it would change the
            // indexes of the later entries.
            batch.push(if header.kind == EntryKind::MEMBERSHIP { &noop[..] } else { payload });
            len += payload.len();
        }
        self.fingerprint = newest.map_or(self.fingerprint, |entry| format::fingerprint(entry));
        self.commit(&batch)
    }

    fn commit(&self, batch: &[&[u8]]) -> Result<()> {
        if !batch.is_empty() {
            self.db.wait(self.db.append(batch, Durability::Disk)?)?;
        }
        Ok(self.db.check_running()?)
    }
}

/// Returns whether a file of this name could be outside its directory, on any system.
fn leaves_directory(name: &str) -> bool {
    name.contains(['/', '\\', ':'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_names_no_file_outside_the_store() {
        assert!(["../file", r"..\file", "C:file"].into_iter().all(leaves_directory));
        assert!(!leaves_directory("0000000000000001.table"));
    }
}
