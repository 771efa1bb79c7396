//! Ties an archive to the directory whose history it holds.
//!
//! A copy of a directory has the name of the original, and would replace and prune its backups. The
//! directory therefore keeps a `Record` of where it is and of what it has archived, which reveals a
//! copy in two ways:
//!
//! 1. The directory is not the one in the record. See `place`.
//! 2. The archive has log that the record lacks. An archiver updates the record before it uploads,
//!    so of two directories with one name, the second to archive its own entries notices the first.
//!
//! A standalone store then takes a new name, and so begins another archive. The nodes of a cluster
//! share their archives and must agree on the name. Only the first way applies to them, and a copy
//! is refused by every archive that had backups before it came.
//!
//! The clone of a node's whole disk is noticed by its history instead. If it needs a recovery to
//! get a majority, that gives its cluster a new name. Otherwise the first of the two clusters to
//! archive an entry of its own keeps the archive, and the archiver refuses the other.
//!
//! The record also lists the archives that the store has used. If their target has become empty,
//! its volume is probably not mounted, and nothing is written there.

mod place;
mod record;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use strandline_disk::Disk;
use strandline_engine::GroupId;

use crate::{Archive, Backup, Catalog, Error, Result, Target};
use place::Place;
pub use record::NAME_FILE;
use record::{HISTORY_FILE, Record};

/// While a target has an object of this name, stores whose backups there are gone may begin again.
const AFRESH_FILE: &str = "BEGIN-AFRESH";

/// Serialises the changes of records, because a directory can have several archivers.
static RECORDS: Mutex<()> = Mutex::new(());

/// The directory of a store or a node that is backed up to one target.
#[derive(Debug)]
pub(crate) struct Owner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    target: Target,
    /// The name of the cluster, or `None` for a standalone store.
    cluster: Option<String>,
    /// The record, while the disk is too full to save it.
    unsaved: Mutex<Option<Record>>,
    /// Whether the archiver last found that the cluster lacks the archive's most recent entry.
    has_diverged: AtomicBool,
}

impl Target {
    /// Returns the archive to which the directory `dir` backs up `group`. `cluster` is the name of
    /// its cluster, or `None` for a standalone store. The target is not used yet.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    #[doc(hidden)]
    pub fn archive_of(
        &self,
        disk: Arc<dyn Disk>,
        dir: &Path,
        cluster: Option<String>,
        group: GroupId,
    ) -> Result<Archive> {
        let target = self.clone();
        let owner = Owner {
            disk,
            dir: dir.into(),
            target,
            cluster,
            unsaved: Mutex::default(),
            has_diverged: AtomicBool::new(false),
        };
        owner.check_place()?;
        Arc::new(owner).archive(group)
    }
}

impl Owner {
    pub(crate) fn is_standalone(&self) -> bool {
        self.cluster.is_none()
    }

    /// Returns the archive under the present name, which another archiver may have changed.
    pub(crate) fn archive(self: &Arc<Self>, group: GroupId) -> Result<Archive> {
        Ok(self.target.archive(&self.record()?.name, group).owned_by(self.clone()))
    }

    /// Returns the archive of a cluster whose last forced recovery was at `recovery_ms`, or 0.
    /// The lost nodes may be alive and use the earlier one, or have left writes that only it has.
    pub(crate) fn archive_after(
        self: &Arc<Self>,
        recovery_ms: u64,
        group: GroupId,
    ) -> Option<Archive> {
        let cluster = self.cluster.as_ref()?;
        let name =
            if recovery_ms == 0 { cluster.clone() } else { format!("{cluster}-{recovery_ms}") };
        Some(self.target.archive(&name, group).owned_by(self.clone()))
    }

    /// Notes whether the cluster lacks the most recent entry of its archive, and so must not prune.
    pub(crate) fn set_diverged(&self, has_diverged: bool) {
        self.has_diverged.store(has_diverged, Ordering::Relaxed);
    }

    fn has_diverged(&self) -> bool {
        self.has_diverged.load(Ordering::Relaxed)
    }

    /// Gives a standalone store a new name, unless it has already left `archive`.
    pub(crate) fn leave(&self, archive: &Archive) -> Result<()> {
        assert!(self.is_standalone(), "the nodes of a cluster must agree on its name");
        self.update(|record| {
            if self.is_named_in(record, archive) {
                let place = record.place.take();
                *record = Record { place, ..record::choose_name(&*self.disk, &self.dir)? };
            }
            Ok(())
        })
    }

    /// Returns whether this directory may add to and prune `archive`, of which `catalog` must have
    /// been read before the call.
    pub(crate) fn owns(&self, archive: &Archive, catalog: &Catalog) -> Result<bool> {
        let record = self.record()?;
        if !self.is_standalone() {
            let is_used = record.archives.contains(&absolute(archive.url()));
            let may_use = !record.is_copy || is_used || catalog.backups.is_empty();
            return Ok(may_use && !self.has_diverged());
        }

        let is_own = |backup: &Backup| {
            let (index, time_ms) = catalog.archived_until(backup);
            match record.last_of(&backup.0.timeline) {
                Some(last) => index.0 <= last,
                None => time_ms <= record.complete_after_ms,
            }
        };
        // Each writer has made this check, so the earlier backups are of the same history as these.
        let mut newest = catalog.latest().into_iter().chain(catalog.backups.last());
        Ok(self.is_named_in(&record, archive) && newest.all(is_own))
    }

    /// Returns the error for an archive that this directory does not [own](Owner::owns).
    pub(crate) fn other_history(&self, archive: &Archive) -> Error {
        let remedy = if self.is_standalone() {
            "take a backup, which begins an archive for this store".into()
        } else if self.has_diverged() {
            "they have writes that this cluster lacks, so its disks were cloned or rolled back; \
             back up to another target"
                .into()
        } else {
            format!(
                "back up to another target, or, if this node was only moved and its old directory \
                 will never run again, delete {}",
                self.dir.join(HISTORY_FILE).display()
            )
        };
        Error::OtherHistory { url: archive.store_url().into(), remedy }
    }

    /// Returns whether the entries of `timeline` up to `last` can be this directory's own uploads,
    /// or those of another node of its cluster.
    pub(crate) fn has_archived(&self, timeline: &str, last: u64) -> Result<bool> {
        Ok(!self.is_standalone() || self.record()?.last_of(timeline).is_none_or(|own| last <= own))
    }

    /// Records that the entries of `timeline` up to `last` are about to be uploaded.
    pub(crate) fn note_entries(&self, timeline: &str, last: u64) -> Result<()> {
        if !self.is_standalone() {
            return Ok(());
        }
        self.update(|record| {
            record.add_entries(timeline, last);
            Ok(())
        })
    }

    /// Records that `archive` has a backup of this store.
    pub(crate) fn note_backup(&self, archive: &Archive) -> Result<()> {
        self.update(|record| {
            record.add_archive(absolute(archive.url()));
            Ok(())
        })
    }

    /// Fails if the store must not take the first backup in `archive`.
    pub(crate) fn check_may_begin(&self, archive: &Archive) -> Result<()> {
        self.check_not_vanished(archive)?;
        self.target.check_may_be_plain(archive)
    }

    /// Fails if the store has had backups beside `archive`, and no trace of them is left.
    pub(crate) fn check_not_vanished(&self, archive: &Archive) -> Result<()> {
        // The name of a recovered cluster starts with the one that it had before.
        let record = self.record()?;
        let prefix = absolute(&self.target.url_of(&record.name));
        if !record.archives.iter().any(|url| url.starts_with(&prefix)) || has_trace(archive)? {
            return Ok(());
        }

        for name in self.target.list("")? {
            let is_own = name.starts_with(&record.name);
            if name == AFRESH_FILE
                || is_own && has_trace(&self.target.archive(&name, archive.group()))?
            {
                return Ok(());
            }
        }
        let url = archive.store_url().into();
        Err(Error::Vanished { url, marker: self.target.url_of(AFRESH_FILE) })
    }

    /// Records where the directory is, and separates it from the original if it is a copy.
    fn check_place(&self) -> Result<()> {
        let place = Place::of(&self.dir);
        self.update(|record| {
            let has_store = |dir: PathBuf| {
                // An unreadable directory, such as another user's, may well be the original.
                !matches!(Record::read(&*self.disk, &dir, &record.name), Ok(None))
            };
            let places = place.as_ref().zip(record.place.as_ref());
            if places.is_some_and(|(place, earlier)| place.is_copy_of(earlier, has_store)) {
                *record = match &self.cluster {
                    Some(name) => Record { name: name.clone(), is_copy: true, ..Record::default() },
                    None => record::choose_name(&*self.disk, &self.dir)?,
                };
            }
            record.place = place;
            Ok(())
        })
    }

    fn is_named_in(&self, record: &Record, archive: &Archive) -> bool {
        self.target.url_of(&record.name) == archive.store_url()
    }

    fn record(&self) -> Result<Record> {
        self.update(|record| Ok(record.clone()))
    }

    /// Reads or creates the record, and saves it if `change` has changed it.
    fn update<T>(&self, change: impl FnOnce(&mut Record) -> Result<T>) -> Result<T> {
        let _guard = RECORDS.lock();
        let mut unsaved = self.unsaved.lock().unwrap_or_else(PoisonError::into_inner);
        let disk = &*self.disk;
        let name = match &self.cluster {
            Some(name) => Some(name.clone()),
            None => record::read_name(disk, &self.dir)?,
        };

        let mut saved = None;
        let mut record = match name {
            Some(name) => {
                saved = Record::read(disk, &self.dir, &name)?;
                let newer = unsaved.clone().filter(|record| record.name == name);
                newer.or_else(|| saved.clone()).unwrap_or_else(|| Record::of_used_name(name))
            }
            None => record::choose_name(disk, &self.dir)?,
        };
        let result = change(&mut record)?;

        if saved.as_ref() != Some(&record) {
            *unsaved = match record.write(disk, &self.dir) {
                Ok(()) => None,
                // A full disk must not stop the backups. If the record stays behind, the next
                // archiver at worst takes this one's entries for a copy's, and begins an archive.
                Err(error) if error.is_full() => Some(record),
                Err(error) => return Err(error.into()),
            };
        }
        Ok(result)
    }
}

/// Returns whether any group of the store to which `archive` belongs has had a backup there. Other
/// objects prove nothing: a backup may have written them after the volume had gone.
fn has_trace(archive: &Archive) -> Result<bool> {
    for archive in archive.of_all_groups()? {
        if archive.newest_of_group(archive.group())?.is_some()
            || archive.tips()?.values().any(|tip| tip.backup.is_some())
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns a form of `url` that does not depend on the working directory.
fn absolute(url: &str) -> String {
    let path = std::path::absolute(url).ok().filter(|_| !url.contains("://"));
    path.map_or_else(|| url.into(), |path| path.display().to_string())
}
