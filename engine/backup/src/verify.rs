//! Checks every object of an archive, without restoring anything.
//!
//! It checks the manifests of the backups, the *chunks* of their tables, the *segments* of the log,
//! the *tips* that record where each timeline (an unbroken log) ends, and the program's details. A
//! lease keeps pruning from deleting objects meanwhile. Only a restore checks a backup's digest.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::{self, SegmentName, TIPS};
use crate::lease::{Holder, Lease};
use crate::{Archive, Backup, Error, Progress, Result};

/// The result of verifying an archive.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Verified {
    /// The number of backups.
    pub backups: usize,
    /// The number of objects that were checked.
    pub objects: usize,
    /// One error for each corrupt or missing object, and [`Error::NoBackup`] if there is no backup.
    /// The archive can be restored if this is empty.
    pub problems: Vec<Error>,
}

impl Verified {
    fn record<T>(&mut self, result: Result<T>) -> Result<()> {
        self.objects += 1;
        match result {
            Err(error) if error.is_damage() => self.problems.push(error),
            result => drop(result?),
        }
        Ok(())
    }
}

impl Archive {
    /// Reads every object and checks its checksum, and checks that no backup lacks an object.
    ///
    /// # Errors
    ///
    /// If the target cannot be read. Damage is listed in the result.
    pub fn verify(&self, progress: &Progress) -> Result<Verified> {
        let mut lease = Lease::take(self, Holder::Restore, progress)?;
        let mut catalog = self.catalog()?;
        let problems: Vec<Error> = catalog.damaged.drain(..).map(|(_, error)| error).collect();
        let backups = catalog.backups.len() + problems.len();
        let mut verified = Verified { backups, objects: backups, problems };
        if backups == 0 {
            verified.problems.push(self.no_backup());
        } else {
            verified.problems.extend(catalog.lost.iter().map(|lost| self.missing_manifest(lost)));
        }

        // Unused objects are checked too, because a later backup may adopt them.
        let manifests = || catalog.backups.iter().map(|Backup(manifest)| manifest);
        let mut chunks = self.chunks()?;
        // A name with a dot is the temporary file of an unfinished write.
        chunks.retain(|name| !name.contains('.'));
        chunks.extend(manifests().flat_map(|manifest| manifest.chunks()).cloned());
        let tips = self.target.list(TIPS)?;
        let mut timelines: BTreeSet<&str> =
            tips.iter().filter_map(|name| name.strip_suffix(".json")).collect();
        timelines.extend(manifests().map(|manifest| &*manifest.timeline));
        let segments = self.segments()?;

        progress.expect((chunks.len() + segments.0.len()) as u64);
        let mut step = || lease.keep(progress).and_then(|()| progress.advance(1));
        for hash in &chunks {
            step()?;
            verified.record(self.read_chunk(hash))?;
        }
        let mut ends = BTreeMap::new();
        for name in &segments.0 {
            step()?;
            verified.record(self.check_segment(name, &mut ends))?;
        }
        for timeline in timelines {
            verified.record(self.read_tip(timeline))?;
        }
        for time_ms in self.details_times(&catalog)? {
            verified.record(self.read_details(time_ms))?;
        }
        if let Some(orphans) = self.read_orphans().transpose() {
            verified.record(orphans)?;
        }
        // The log after each backup's tables must reach as far as its manifest and its tip
        // promise.
        let mut gaps = BTreeSet::new();
        for backup in &catalog.backups {
            let reached = segments.after_base(&backup.0).1;
            gaps.extend((reached < catalog.archived_until(backup).0.0).then_some(reached));
        }
        verified.problems.extend(gaps.into_iter().map(|last| self.missing_log(last)));
        Ok(verified)
    }

    /// Reads only the objects from which the most recent state is restored.
    ///
    /// # Errors
    ///
    /// The first [damage](Error::is_damage), or if the target cannot be read.
    #[doc(hidden)]
    pub fn verify_latest(&self, progress: &Progress) -> Result<()> {
        let mut lease = Lease::take(self, Holder::Restore, progress)?;
        let catalog = self.catalog()?;
        let latest = catalog.latest().ok_or_else(|| self.no_backup())?;
        let segments = self.segments()?;
        let (run, reached) = segments.after_base(&latest.0);
        if reached < catalog.archived_until(latest).0.0 {
            return Err(self.missing_log(reached));
        }

        progress.expect((latest.0.chunks().count() + run.len()) as u64);
        let mut step = || lease.keep(progress).and_then(|()| progress.advance(1));
        for hash in latest.0.chunks() {
            step()?;
            self.read_chunk(hash)?;
        }
        let mut ends = BTreeMap::new();
        for name in run {
            step()?;
            self.check_segment(name, &mut ends)?;
        }
        Ok(())
    }

    /// Checks a segment, and that it agrees with the earlier ones. `ends` has the fingerprints of
    /// their last entries, by timeline and index.
    fn check_segment<'a>(
        &self,
        name: &'a SegmentName,
        ends: &mut BTreeMap<(&'a str, u64), u64>,
    ) -> Result<()> {
        let timeline = name.timeline.as_str();
        let mut buffer = Vec::new();
        let segment = self.read_segment(name, &mut buffer)?;

        let mut shared =
            ends.range((timeline, name.first.saturating_sub(1))..=(timeline, name.last));
        if shared.any(|((_, index), fingerprint)| segment.contradicts(*index, *fingerprint)) {
            return Err(self.invalid(&name.key(), format::other_history()));
        }
        ends.extend(segment.fingerprint_at(name.last).map(|last| ((timeline, name.last), last)));
        Ok(())
    }
}
