//! Finds the [details](crate::Source::details) that belong to the point of a restore. They are
//! facts that the restoring program needs and that are not in the log.
//!
//! A restore replays the log beyond its backup, so the details in the manifest can be a whole backup
//! interval out of date. For a cluster they list the groups and the users.
//!
//! The archiver therefore saves them under `details/` whenever they change, and notes that time in
//! the *tip*, the object that records the end of the archived log. `details_at` chooses the newest
//! of those objects and the manifests.

use serde_json::Value;

use crate::format::{DETAILS, details_key, details_time};
use crate::{Archive, Backup, Catalog, Point, Result};

/// Returns the details that were current at `point`, or `None` if no backup precedes it. All
/// `archives` must belong to one store or cluster. For an index, these are the latest details.
///
/// # Errors
///
/// If the target cannot be read, or if an object that may hold newer details is corrupt or missing.
pub fn details_at(archives: &[Archive], point: &Point) -> Result<Option<Value>> {
    let until_ms = if let Point::Time(time_ms) = point { *time_ms } else { u64::MAX };
    let mut catalogs = archives.iter().map(Archive::catalog).collect::<Result<Vec<_>>>()?;
    let backups = || catalogs.iter().flat_map(|catalog| &catalog.backups);
    if let Point::Backup(name) = point {
        return Ok(backups()
            .find(|backup| backup.name() == *name)
            .map(|backup| backup.details().clone()));
    }

    // Find the newest backup before the point. After the clock has gone back, a backup can have a
    // time that is still to come. It counts with the time 0, and so is used only if there is no
    // other.
    let is_timed = matches!(point, Point::Time(_));
    let limit_ms = |catalog: &Catalog| if is_timed { until_ms } else { catalog.details_limit_ms() };
    let dated = catalogs.iter().flat_map(|catalog| {
        catalog.backups.iter().filter_map(move |backup| {
            let is_earlier = backup.time_ms() <= limit_ms(catalog);
            let is_undated = catalog.has_several_eras();
            (is_earlier.then(|| backup.time_ms()).or(is_undated.then_some(0))).zip(Some(backup))
        })
    });
    let Some((backup_ms, backup)) = dated.max_by_key(|(time_ms, _)| *time_ms) else {
        return Ok(None);
    };
    let backup = backup.clone();

    // Look for details that any group has archived between that backup and the point.
    let mut changes = Vec::new();
    for (archive, catalog) in archives.iter().zip(&catalogs) {
        let times = archive.details_times(catalog)?.into_iter();
        let times = times.filter(|time_ms| (backup_ms..=limit_ms(catalog)).contains(time_ms));
        changes.extend(times.map(|time_ms| (time_ms, archive)));
    }
    let change = changes.into_iter().max_by_key(|(time_ms, _)| *time_ms);

    // An unreadable manifest may be the only one that mentions a new group.
    let after_ms = change.map_or(backup_ms, |(time_ms, _)| time_ms);
    let is_newer = |name: &str| {
        let time_ms = name.split('-').next().and_then(|time| time.parse::<u64>().ok());
        time_ms.is_some_and(|time_ms| time_ms > after_ms && time_ms <= until_ms)
    };
    let mut damaged = catalogs.iter_mut().flat_map(|catalog| catalog.damaged.drain(..));
    if let Some((_, error)) = damaged.find(|(name, _)| is_newer(name)) {
        return Err(error);
    }
    match change {
        Some((time_ms, archive)) => archive.read_details(time_ms).map(Some),
        None => Ok(Some(backup.details().clone())),
    }
}

impl Catalog {
    /// Returns the latest time that a backup or details can really have. Objects with a later time
    /// were written by a clock that was ahead. There is no limit if the clock has never gone back.
    fn details_limit_ms(&self) -> u64 {
        let tip = self.latest().and_then(|Backup(latest)| self.tips.get(&latest.timeline));
        match self.present() {
            // Era 0 means that the clock has never gone back.
            (0, _) => u64::MAX,
            (_, time_ms) => time_ms.max(tip.map_or(0, |tip| tip.details_ms)),
        }
    }
}

impl Archive {
    /// Returns the times of the archived details. These include the ones that a tip promises, so
    /// that a missing object is noticed.
    pub(crate) fn details_times(&self, catalog: &Catalog) -> Result<Vec<u64>> {
        let oldest_ms = catalog.backups.iter().map(Backup::time_ms).min().unwrap_or(u64::MAX);
        let promised = catalog.tips.values().map(|tip| tip.details_ms);
        let mut times: Vec<u64> = promised.filter(|time_ms| *time_ms >= oldest_ms).collect();
        times.extend(self.target.list(DETAILS)?.iter().filter_map(|name| details_time(name)));
        times.sort_unstable();
        times.dedup();
        Ok(times)
    }

    pub(crate) fn read_details(&self, time_ms: u64) -> Result<Value> {
        self.read_json(&details_key(time_ms))
    }
}
