//! Decides which backups of a cluster's removed groups have expired.
//!
//! A removed group gets no new backups that would push its old ones out. Its backups instead expire
//! with those of the remaining groups. The *horizon* is the oldest backup that any of those keeps.
//!
//! ```text
//!                             horizon
//! remaining group   . . . . . . B-------B-------B----->
//! removed later     b-------B-------B----|
//! removed earlier   b-------b-|
//! ```
//!
//! `B` is kept, and `b` has expired. Only the archives decide, and not the cluster map, because a
//! restore also knows nothing else.

use std::collections::BTreeMap;

use strandline_node::GroupId;
use strandline_node::backup::{
    Archive, Backup, Layout, Point, Progress, Pruned, Result, Retention,
};

/// Returns the number of backups that each removed group among the `archives` of one cluster must
/// keep, if the other groups have `retention`. `will_prune` says that the caller is about to prune
/// those. Otherwise all backups that they still have stay restorable.
///
/// # Errors
///
/// If the target cannot be read.
pub fn backups_to_keep(
    archives: &[Archive],
    retention: Retention,
    will_prune: bool,
) -> Result<BTreeMap<GroupId, usize>> {
    let mut counts = BTreeMap::new();
    if archives.len() < 2 {
        return Ok(counts);
    }

    let Some(latest) = Layout::at(archives, &Point::Latest)? else { return Ok(counts) };
    let (removed, remaining): (Vec<_>, Vec<_>) =
        archives.iter().partition(|archive| is_removed(&latest, archive.group()));
    let Some(horizon_ms) = horizon_ms(&remaining, retention, will_prune)? else {
        return Ok(counts);
    };

    // Ids are never used again, so no later layout has a group that this one has lost.
    let layout = Layout::at(archives, &Point::Time(horizon_ms))?;

    for archive in removed {
        let catalog = archive.catalog()?;
        let has_ended =
            catalog.backups.iter().all(|one| catalog.archived_until(one).1 < horizon_ms);

        if has_ended && layout.as_ref().is_some_and(|layout| is_removed(layout, archive.group())) {
            counts.insert(archive.group(), 0);
        } else {
            let last_before = catalog.backups.iter().rposition(|one| one.time_ms() <= horizon_ms);
            let expired = last_before.filter(|_| !catalog.has_several_eras()).unwrap_or(0);
            counts.insert(archive.group(), (catalog.backups.len() - expired).max(1));
        }
    }
    Ok(counts)
}

/// Prunes the archive of a removed group to `count` backups, which may be none.
///
/// # Errors
///
/// As for [`Archive::prune`].
pub fn prune(
    archive: &Archive,
    count: usize,
    is_dry_run: bool,
    progress: &Progress,
) -> Result<Pruned> {
    match count {
        0 => archive.prune_all(is_dry_run, progress),
        _ => archive.prune(Retention::only_newest(count), is_dry_run, progress),
    }
}

/// A group with a higher id than the layout knows has been created after it.
fn is_removed(layout: &Layout, group: GroupId) -> bool {
    group.0 <= layout.last_group && layout.groups().all(|(id, _)| id != group)
}

/// Returns the time of the oldest backup that the `remaining` groups keep. It is `None` if earlier
/// times may not have expired.
fn horizon_ms(
    remaining: &[&Archive],
    retention: Retention,
    will_prune: bool,
) -> Result<Option<u64>> {
    let mut times = Vec::new();
    let mut is_period_filled = false;
    for archive in remaining {
        let catalog = archive.catalog()?;
        // Times say nothing about the order after the clock has gone back.
        if catalog.has_several_eras() || !catalog.damaged.is_empty() {
            return Ok(None);
        }

        let oldest = if will_prune {
            retention.unexpired(&catalog).first().copied()
        } else {
            catalog.backups.first()
        };
        times.extend(oldest.map(Backup::time_ms));
        is_period_filled |= retention.is_filled_by(&catalog);
    }

    // If all remaining groups are young, the removed ones have the history that is still wanted.
    Ok(times.into_iter().min().filter(|_| is_period_filled && retention.keep > 0))
}
