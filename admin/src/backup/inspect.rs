//! `backup list` and `backup verify`.

use std::collections::BTreeMap;

use indicatif::HumanBytes;
use serde_json::json;
use strandline_backup::format_time;
use strandline_cli_common::error::Result;
use strandline_cli_common::outln;
use strandline_node::backup::{self, Archive, Backup, Catalog, Layout, Point, Progress, Verified};

use super::{TargetArgs, backup_failed, with_progress};

/// Runs `operation` on every archive in the target.
fn for_each_archive<T: Send>(
    args: &TargetArgs,
    activity: &'static str,
    operation: impl Fn(&Archive, &Progress) -> backup::Result<T> + Sync,
) -> Result<Vec<(Archive, T)>> {
    with_progress(activity, args.json, |progress| {
        let archives = args.open()?.stores()?.into_iter().flatten();
        archives
            .map(|archive| operation(&archive, progress).map(|result| (archive, result)))
            .collect()
    })
}

/// The backups of an archive.
struct Listing {
    catalog: Catalog,
    /// For the name of each backup, the position up to which its log is archived.
    ends: BTreeMap<String, u64>,
}

impl Listing {
    fn read(archive: &Archive) -> backup::Result<Self> {
        let catalog = archive.catalog()?;
        let mut ends = BTreeMap::new();
        for backup in &catalog.backups {
            let position = archive.position_at(backup, catalog.archived_until(backup).0)?;
            ends.insert(backup.name(), position);
        }
        Ok(Self { catalog, ends })
    }

    fn end(&self, backup: &Backup) -> u64 {
        self.ends[&backup.name()]
    }
}

/// Prints the backups. Returns false if there is none, or a manifest is damaged.
pub fn list(args: &TargetArgs) -> Result<bool> {
    let listings = for_each_archive(args, "listing", |archive, _| Listing::read(archive))?;
    if args.json {
        let archives: Vec<_> = listings.iter().map(|(a, listing)| describe(a, listing)).collect();
        outln!("{}", json!({ "archives": archives }));
    } else {
        for (archive, listing) in &listings {
            print(archive, listing);
        }
    }
    let has_backup = listings.iter().any(|(_, listing)| !listing.catalog.backups.is_empty());
    Ok(has_backup && listings.iter().all(|(_, listing)| listing.catalog.damaged.is_empty()))
}

fn describe(archive: &Archive, listing: &Listing) -> serde_json::Value {
    let catalog = &listing.catalog;
    let backup = |backup: &Backup| {
        let (index, time_ms) = catalog.archived_until(backup);
        json!({
            "name": backup.name(),
            "time": format_time(backup.time_ms()),
            "index": backup.index().0,
            "position": backup.position(),
            "digest": format!("{:016x}", backup.digest()),
            "table_bytes": backup.table_bytes(),
            "archived_index": index.0,
            "archived_position": listing.end(backup),
            "archived_time": format_time(time_ms),
        })
    };
    json!({
        "url": archive.url(),
        "group": archive.group().0,
        "backups": catalog.backups.iter().map(backup).collect::<Vec<_>>(),
        "damaged": catalog.damaged.iter().map(|(name, _)| name).collect::<Vec<_>>(),
    })
}

fn print(archive: &Archive, listing: &Listing) {
    let catalog = &listing.catalog;
    outln!("{}", archive.url());
    outln!("  {:<26} {:<24} {:>16} {:>12}", "backup", "time", "position", "tables");
    let mut reached = None;
    for backup in &catalog.backups {
        if let Some(((_, time_ms), end)) = reached.filter(|((index, _), _)| *index < backup.index())
        {
            outln!("  the log has a gap after {}, position {end}", format_time(time_ms));
        }
        reached = reached.max(Some((catalog.archived_until(backup), listing.end(backup))));

        let name = backup.name();
        let time = format_time(backup.time_ms());
        let size = HumanBytes(backup.table_bytes()).to_string();
        outln!("  {name:<26} {time:<24} {:>16} {size:>12}", backup.position());
    }
    for (_, error) in &catalog.damaged {
        outln!("  {error}");
    }
    if let Some(latest) = catalog.latest() {
        let time = format_time(catalog.archived_until(latest).1);
        outln!("  the log is archived until {time}, position {}", listing.end(latest));
    } else {
        outln!("  there is no complete backup");
    }
}

/// Reads every object. Returns false if one is damaged or missing.
pub fn verify(args: &TargetArgs) -> Result<bool> {
    let results = for_each_archive(args, "verifying", Archive::verify)?;
    let stores = results.chunk_by(|(one, _), (next, _)| one.store_url() == next.store_url());
    let problems = stores.map(problems_of_store).collect::<Result<Vec<_>>>()?.concat();

    let results = || results.iter().map(|(_, verified)| verified);
    let backups: usize = results().map(|verified| verified.backups).sum();
    let objects: usize = results().map(|verified| verified.objects).sum();
    if args.json {
        outln!("{}", json!({ "backups": backups, "objects": objects, "problems": problems }));
    } else {
        for problem in &problems {
            outln!("{problem}");
        }
        let verdict = match problems.len() {
            0 => "all are intact".into(),
            1 => "1 is damaged or missing".into(),
            count => format!("{count} are damaged or missing"),
        };
        outln!(
            "checked {} of {}: {verdict}",
            counted(objects, "object"),
            counted(backups, "backup")
        );
    }
    Ok(problems.is_empty())
}

/// Returns `count` followed by the singular or the plural of `noun`.
pub fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Describes the damage to one store's archives, and the groups that a restore would lack.
fn problems_of_store(results: &[(Archive, Verified)]) -> Result<Vec<String>> {
    let problems = || results.iter().flat_map(|(_, verified)| &verified.problems);
    let archives: Vec<Archive> = results.iter().map(|(archive, _)| archive.clone()).collect();
    let layout = match Layout::at(&archives, &Point::Latest) {
        Err(error) if error.is_damage() && problems().next().is_some() => None,
        layout => layout.map_err(backup_failed)?,
    };
    // An embedded store has no layout, and neither has a store without any backup.
    let Some(layout) = layout else { return Ok(problems().map(ToString::to_string).collect()) };

    // The layout says which groups need a backup. One may have been removed before its first.
    let damage = problems().filter(|problem| problem.is_damage()).map(ToString::to_string);

    let has_backup = |group| {
        results.iter().any(|(archive, verified)| archive.group() == group && verified.backups > 0)
    };
    let url = archives[0].store_url();

    // A new group needs none until it has slots.
    let needed = layout.groups().filter(|(group, database)| !database.groups[&group.0].is_empty());
    let missing = needed.map(|(group, _)| group).filter(|group| !has_backup(*group));
    let missing = missing.map(|group| {
        format!("{url} has no backup of group {group}; all nodes must share the target")
    });
    Ok(damage.chain(missing).collect())
}
