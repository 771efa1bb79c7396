//! Deletes expired backups, and the objects that only they need.
//!
//! 1. Take a lease, so that no backup starts to use an object that is about to be deleted.
//! 2. Read all manifests, and choose the backups to keep by the rule in `retention`.
//! 3. List the objects that none of the kept backups needs. Those that no expired backup has used
//!    either may belong to a manifest that is not listed yet, so `orphans` puts them off.
//! 4. Delete the expired manifests, and make that durable.
//! 5. Delete the unused objects.
//!
//! An interrupted run therefore leaves unused objects for a later run, and never a backup that
//! lacks an object.
//!
//! A backup's manifest needs the chunks of its *base* (a checkpoint of the tables) and of its lists
//! of keys, the log segments of its *timeline* after that base, and the *tip* that records where
//! the timeline ends. Backups share these objects. The *era* rises whenever the store's clock goes
//! back.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::{BACKUPS, CHUNKS, DETAILS, EPOCHS, LEASES, LOG, ORPHANS, SegmentName, TIPS};
use crate::lease::{self, Holder, Lease};
use crate::{Archive, Backup, Catalog, Error, Progress, Result, Retention};

/// The directories of an archive. The manifests come first.
const DIRS: [&str; 8] = [BACKUPS, CHUNKS, LOG, TIPS, EPOCHS, DETAILS, ORPHANS, LEASES];

/// The result of pruning an archive.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Pruned {
    /// The names of the backups that were deleted, or would be in a dry run.
    pub expired: Vec<String>,
    /// How many of those are extra: an earlier backup and the log still restore all their moments.
    pub extra: usize,
    /// The number of backups that remain.
    pub kept: usize,
    /// The number of objects that were deleted, or would be in a dry run.
    pub objects: usize,
}

impl Archive {
    /// Keeps the backups and the log that restore any moment of the period of `retention`, and
    /// deletes everything else. Its newest backups are always kept, and so are the one that leads
    /// to the most recent state and the last day before a jump of the clock. A dry run changes
    /// nothing.
    ///
    /// The objects of an interrupted backup or pruning are deleted by a later call, once the
    /// backups that existed when they were first found have expired.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] while a backup or a restore is running, or [`Error::Target`].
    /// [`Error::OtherHistory`] if an archiver's store has diverged from its archive.
    /// [`Error::Corrupt`] or [`Error::Missing`] if a manifest or a tip is unreadable or the newest
    /// manifest is lost, because the objects that it needs are unknown.
    pub fn prune(
        &self,
        retention: Retention,
        is_dry_run: bool,
        progress: &Progress,
    ) -> Result<Pruned> {
        if retention.keep == 0 {
            return Err(Error::InvalidInput("at least one backup must be kept".into()));
        }
        // The lease comes before the catalog. A backup that finished between the two would
        // otherwise be missing from the catalog, and lose its objects.
        let lease =
            (!is_dry_run).then(|| Lease::take(self, Holder::Prune, progress)).transpose()?;
        let mut catalog = self.catalog()?;
        if let Some(owner) = &self.owner
            && !owner.owns(self, &catalog)?
        {
            return Err(owner.other_history(self));
        }
        if let Some((_, error)) = catalog.damaged.pop() {
            return Err(error);
        }
        if let Some(lost) = catalog.lost.first() {
            return Err(self.missing_manifest(lost));
        }
        self.check_tips(&catalog)?;

        let unexpired = retention.unexpired(&catalog);
        let kept = self.without_extra(retention, &catalog, &unexpired)?;
        let names: BTreeSet<String> = kept.iter().map(|backup| backup.name()).collect();
        assert!(
            catalog.latest().is_none_or(|latest| names.contains(&latest.name())),
            "the most recent state stays restorable"
        );

        let expired: Vec<&Backup> =
            catalog.backups.iter().filter(|backup| !names.contains(&backup.name())).collect();
        let manifests: Vec<_> = expired.iter().map(|backup| backup.0.id().key()).collect();
        let (mut unused, orphans) =
            split_off_orphans(self.unused_objects(&catalog, &kept)?, &expired);
        unused.extend(self.review_orphans(orphans, &kept, is_dry_run)?);
        assert_unneeded(&unused, &kept);

        let extra = unexpired.len() - kept.len();
        let objects = manifests.len() + unused.len();
        let expired = expired.into_iter().map(Backup::name).collect();
        let pruned = Pruned { expired, extra, kept: kept.len(), objects };
        let Some(mut lease) = lease else { return Ok(pruned) };
        progress.expect(pruned.objects as u64);
        for keys in [manifests, unused] {
            for key in keys {
                lease.keep(progress)?;
                self.target.delete(&key)?;
                progress.advance(1)?;
            }
            // The deletion of the manifests must be durable before any of their objects is deleted,
            // or a power cut could bring back a backup without its data.
            self.target.sync(BACKUPS)?;
        }
        Ok(pruned)
    }

    /// Deletes the whole archive. The caller must know that its group has been removed, and that no
    /// restore needs it any more. A dry run changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] while a backup or a restore is running, or [`Error::Target`].
    #[doc(hidden)]
    pub fn prune_all(&self, is_dry_run: bool, progress: &Progress) -> Result<Pruned> {
        let mut lease =
            (!is_dry_run).then(|| Lease::take(self, Holder::Prune, progress)).transpose()?;
        let mut pruned = Pruned::default();

        // As in `prune`, the manifests are durably gone before anything that they need.
        for dir in DIRS {
            let mut names = self.target.list(dir)?;
            names.retain(|name| dir != LEASES || lease::has_expired(name));
            pruned.objects += names.len();
            if dir == BACKUPS {
                let stems = names.iter().filter_map(|name| name.strip_suffix(".json"));
                pruned.expired = stems.map(str::to_owned).collect();
            }

            let Some(lease) = &mut lease else { continue };
            progress.expect(names.len() as u64);
            for name in names {
                lease.keep(progress)?;
                self.target.delete(&format!("{dir}/{name}"))?;
                progress.advance(1)?;
            }
            self.target.sync(dir)?;
        }

        if let Some(lease) = lease {
            drop(lease);
            for dir in DIRS.into_iter().chain([""]) {
                self.target.remove_empty_dir(dir)?;
            }
        }
        Ok(pruned)
    }

    /// Thins out the `unexpired` backups. One that was taken because an object had gone missing
    /// stays, because the earlier backup cannot replace it. So does one with other details, of which
    /// its manifest can be the only record.
    fn without_extra<'a>(
        &self,
        retention: Retention,
        catalog: &Catalog,
        unexpired: &[&'a Backup],
    ) -> Result<Vec<&'a Backup>> {
        // None can be extra, and an object store charges for listings.
        if unexpired.len() <= retention.keep {
            return Ok(unexpired.to_vec());
        }

        let segments = self.segments()?;
        let chunks = self.chunks()?;
        let leads_to = |Backup(earlier): &Backup, Backup(later): &Backup| {
            (earlier.index..=segments.after_base(earlier).1).contains(&later.index)
                && earlier.details == later.details
                && earlier.chunks().all(|chunk| chunks.contains(chunk))
        };
        Ok(retention.thin_out(catalog, unexpired, leads_to))
    }

    /// Returns the keys of the objects that none of the `kept` backups needs, other than manifests.
    fn unused_objects(&self, catalog: &Catalog, kept: &[&Backup]) -> Result<Vec<String>> {
        let chunks: BTreeSet<&str> =
            kept.iter().flat_map(|backup| backup.0.chunks()).map(String::as_str).collect();
        let mut oldest_bases: BTreeMap<&str, u64> = BTreeMap::new();
        for Backup(manifest) in kept {
            let oldest = oldest_bases.entry(&manifest.timeline).or_insert(u64::MAX);
            *oldest = manifest.base.index.min(*oldest);
        }

        // Details from before the oldest kept backup are unused. But after the clock has gone back,
        // the current details can have an earlier time than all backups, and must stay.
        let tip = catalog.latest().and_then(|Backup(latest)| {
            catalog.tips.get(&latest.timeline).filter(|tip| tip.era > latest.era)
        });
        let times = kept.iter().map(|backup| backup.time_ms());
        let oldest_ms = times.chain(tip.map(|tip| tip.details_ms)).min().unwrap_or(0);

        let mut unused = Vec::new();
        for dir in DIRS {
            for name in self.target.list(dir)? {
                // The log is archived without a lease, so a temporary file of a segment, a tip or
                // details may be a write in progress. It is kept if its final object would be.
                let stem = name.split('.').next().unwrap_or_default();
                let is_unused = match dir {
                    BACKUPS | ORPHANS => name.ends_with(".tmp"),
                    CHUNKS => !chunks.contains(&*name),
                    LOG => SegmentName::parse(stem).is_some_and(|segment| {
                        oldest_bases
                            .get(&*segment.timeline)
                            .is_none_or(|base| segment.last <= *base)
                    }),
                    TIPS | EPOCHS => !oldest_bases.contains_key(stem),
                    DETAILS => stem.parse().is_ok_and(|time_ms: u64| time_ms < oldest_ms),
                    _ => lease::has_expired(&name),
                };
                unused.extend(is_unused.then(|| format!("{dir}/{name}")));
            }
        }
        Ok(unused)
    }
}

/// Divides the keys of `unused` objects into those that the manifests of the `expired` backups
/// account for or that no manifest can name, and the orphans.
fn split_off_orphans(unused: Vec<String>, expired: &[&Backup]) -> (Vec<String>, Vec<String>) {
    let chunks: BTreeSet<&str> =
        expired.iter().flat_map(|backup| backup.0.chunks()).map(String::as_str).collect();
    let is_expired = |timeline: &str| expired.iter().any(|backup| backup.0.timeline == timeline);

    unused.into_iter().partition(|key| match key.split_once('/') {
        Some((CHUNKS, name)) => chunks.contains(name) || name.ends_with(".tmp"),
        Some((LOG | TIPS | EPOCHS, name)) => name.split(['-', '.']).next().is_some_and(is_expired),
        Some((DETAILS, _)) => !expired.is_empty(),
        _ => true,
    })
}

/// Checks the keys that are about to be deleted against each manifest that stays.
fn assert_unneeded(keys: &[String], kept: &[&Backup]) {
    let names_in = |dir: &'static str| {
        keys.iter().filter_map(move |key| key.strip_prefix(dir)?.strip_prefix('/'))
    };
    let chunks: BTreeSet<&str> = names_in(CHUNKS).collect();
    let segments: Vec<SegmentName> = names_in(LOG).filter_map(SegmentName::parse).collect();

    for Backup(manifest) in kept {
        let name = manifest.name();
        for chunk in manifest.chunks() {
            assert!(!chunks.contains(chunk.as_str()), "backup {name} needs the chunk {chunk}");
        }
        for segment in segments.iter().filter(|segment| segment.timeline == manifest.timeline) {
            assert!(segment.last <= manifest.base.index, "backup {name} needs {}", segment.key());
        }
    }
}
