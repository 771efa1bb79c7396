//! Deletes expired backups, and the objects that only they need.
//!
//! Manifests are deleted first, and durably. An interrupted run therefore leaves unused objects for
//! the next run, and never a backup that lacks an object.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::{BACKUPS, CHUNKS, DETAILS, HEADS, LEASES, LOG, SegmentName};
use crate::lease::{self, Holder, Lease};
use crate::{Archive, Backup, Error, Progress, Result};

/// The result of pruning an archive.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Pruned {
    /// The names of the expired backups.
    pub expired: Vec<String>,
    /// The number of backups that remain.
    pub kept: usize,
    /// The number of objects that were deleted, or would be in a dry run.
    pub objects: usize,
}

impl Archive {
    /// Keeps the newest `keep` backups with the log after them, and deletes everything else. The
    /// backup that leads to the most recent state is always kept. A dry run changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] while a backup or a restore is running, [`Error::Corrupt`] if a manifest or
    /// a head is unreadable, because the objects that it needs are unknown, or [`Error::Target`].
    pub fn prune(&self, keep: usize, is_dry_run: bool, progress: &Progress) -> Result<Pruned> {
        if keep == 0 {
            return Err(Error::InvalidInput("at least one backup must be kept".into()));
        }
        let lease =
            (!is_dry_run).then(|| Lease::take(self, Holder::Prune, progress)).transpose()?;
        let mut catalog = self.catalog()?;
        if let Some((_, error)) = catalog.damaged.pop() {
            return Err(error);
        }
        self.check_heads(&catalog)?;
        let latest = catalog.latest().map(Backup::name);
        let (old, new) = catalog.backups.split_at(catalog.backups.len().saturating_sub(keep));
        let (mut kept, expired): (Vec<&Backup>, Vec<&Backup>) =
            old.iter().partition(|backup| Some(backup.name()) == latest);
        kept.extend(new);
        let expired: Vec<String> = expired.into_iter().map(Backup::name).collect();
        let manifests: Vec<_> = expired.iter().map(|it| format!("{BACKUPS}/{it}.json")).collect();
        let unused = self.unused_objects(&kept)?;
        let pruned = Pruned { expired, kept: kept.len(), objects: manifests.len() + unused.len() };
        let Some(mut lease) = lease else { return Ok(pruned) };
        progress.expect(pruned.objects as u64);
        for keys in [manifests, unused] {
            for key in keys {
                lease.keep(progress)?;
                self.target.delete(&key)?;
                progress.advance(1)?;
            }
            self.target.sync(BACKUPS)?;
        }
        Ok(pruned)
    }

    fn unused_objects(&self, kept: &[&Backup]) -> Result<Vec<String>> {
        let chunks: BTreeSet<&str> =
            kept.iter().flat_map(|backup| backup.0.base.chunks()).map(String::as_str).collect();
        let mut oldest_bases: BTreeMap<&str, u64> = BTreeMap::new();
        for Backup(manifest) in kept {
            let oldest = oldest_bases.entry(&manifest.timeline).or_insert(u64::MAX);
            *oldest = manifest.base.index.min(*oldest);
        }
        let oldest_ms = kept.iter().map(|backup| backup.time_ms()).min().unwrap_or(0);
        let mut unused = Vec::new();
        for dir in [BACKUPS, CHUNKS, LOG, HEADS, DETAILS, LEASES] {
            for name in self.target.list(dir)? {
                // The log is archived without a lease, so a temporary file counts as its object.
                let stem = name.split('.').next().unwrap_or_default();
                let is_unused = match dir {
                    BACKUPS => name.ends_with(".tmp"),
                    CHUNKS => !chunks.contains(&*name),
                    LOG => SegmentName::parse(stem).is_some_and(|segment| {
                        oldest_bases.get(&*segment.timeline).is_none_or(|it| segment.last <= *it)
                    }),
                    HEADS => !oldest_bases.contains_key(stem),
                    DETAILS => stem.parse().is_ok_and(|time_ms: u64| time_ms < oldest_ms),
                    _ => lease::has_expired(&name),
                };
                unused.extend(is_unused.then(|| format!("{dir}/{name}")));
            }
        }
        Ok(unused)
    }
}
