//! `strandline backup list`, `verify` and `prune`.

use std::time::Duration;

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;
use strandline_backup::format_time;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_node::backup::{
    self, Archive, Backup, Catalog, Layout, Point, Progress, Pruned, Retention, Verified,
};
use strandline_server::backup::removed;
use strandline_server::config::parse_interval;

use super::{TargetArgs, backup_failed, with_progress};

/// Delete old backups and the objects that only they need.
#[derive(Debug, Args)]
pub(crate) struct PruneArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Keep every moment of this many intervals restorable, like the setting backup-keep.
    #[arg(long, value_name = "COUNT", default_value_t = 7)]
    keep: usize,
    /// The interval, like the setting backup-every. With 0, only the newest --keep backups remain.
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = parse_every)]
    every: Duration,
    /// Also delete the backups from before those intervals, whose moments are then lost.
    #[arg(long)]
    yes: bool,
    /// Show what would be deleted, and delete nothing.
    #[arg(long)]
    dry_run: bool,
}

fn parse_every(text: &str) -> std::result::Result<Duration, &'static str> {
    let every = if text == "0" { Some(Duration::ZERO) } else { parse_interval(text) };
    every.ok_or("give a time such as 90s, 15m, 6h or 1d, or 0")
}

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

pub(super) fn list(args: &TargetArgs) -> Result<bool> {
    let catalogs = for_each_archive(args, "listing", |archive, _| archive.catalog())?;
    if args.json {
        let archives: Vec<_> = catalogs.iter().map(|(a, catalog)| describe(a, catalog)).collect();
        outln!("{}", json!({ "archives": archives }));
    } else {
        for (archive, catalog) in &catalogs {
            print(archive, catalog);
        }
    }
    let has_backup = catalogs.iter().any(|(_, catalog)| !catalog.backups.is_empty());
    Ok(has_backup && catalogs.iter().all(|(_, catalog)| catalog.damaged.is_empty()))
}

fn describe(archive: &Archive, catalog: &Catalog) -> serde_json::Value {
    let backup = |backup: &Backup| {
        let (index, time_ms) = catalog.archived_until(backup);
        json!({
            "name": backup.name(),
            "time": format_time(backup.time_ms()),
            "index": backup.index().0,
            "digest": format!("{:016x}", backup.digest()),
            "table_bytes": backup.table_bytes(),
            "archived_index": index.0,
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

fn print(archive: &Archive, catalog: &Catalog) {
    outln!("{}", archive.url());
    outln!("  {:<26} {:<24} {:>12} {:>12}", "backup", "time", "index", "tables");
    let mut reached = None;
    for backup in &catalog.backups {
        if let Some((index, time_ms)) = reached.filter(|(index, _)| *index < backup.index()) {
            outln!("  the log has a gap after {}, index {index}", format_time(time_ms));
        }
        reached = reached.max(Some(catalog.archived_until(backup)));

        let name = backup.name();
        let time = format_time(backup.time_ms());
        let size = HumanBytes(backup.table_bytes()).to_string();
        outln!("  {name:<26} {time:<24} {:>12} {size:>12}", backup.index().0);
    }
    for (_, error) in &catalog.damaged {
        outln!("  {error}");
    }
    if let Some((index, time_ms)) = catalog.latest().map(|backup| catalog.archived_until(backup)) {
        outln!("  the log is archived until {}, index {index}", format_time(time_ms));
    } else {
        outln!("  there is no complete backup");
    }
}

pub(super) fn verify(args: &TargetArgs) -> Result<bool> {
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

fn counted(count: usize, noun: &str) -> String {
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

/// Prunes the `archives` of one store.
fn prune_store(
    args: &PruneArgs,
    archives: &[Archive],
    is_dry_run: bool,
) -> Result<Vec<(Archive, Pruned)>> {
    let retention = Retention { every: args.every, keep: args.keep };
    with_progress("pruning", args.target.json, |progress| {
        let counts = removed::backups_to_keep(archives, retention, true)?;
        let mut results = Vec::new();
        for archive in archives {
            let pruned = match counts.get(&archive.group()) {
                Some(count) => removed::prune(archive, *count, is_dry_run, progress)?,
                None => archive.prune(retention, is_dry_run, progress)?,
            };
            results.push((archive.clone(), pruned));
        }
        Ok(results)
    })
}

/// Fails if the latest state is damaged, because the `plan` may then delete the last good backup.
/// A restore needs all groups, so damage to one protects the backups of all.
fn check_latest_is_intact(args: &PruneArgs, plan: &[(Archive, Pruned)]) -> Result<()> {
    if plan.iter().all(|(_, pruned)| pruned.expired.is_empty()) {
        return Ok(());
    }
    with_progress("verifying", args.target.json, |progress| {
        let mut remaining = plan.iter().filter(|(_, pruned)| pruned.kept > 0);
        remaining.try_for_each(|(archive, _)| archive.verify_latest(progress))
    })
}

/// Fails if the `plan` would lose a moment. The arguments may differ from the server's settings.
fn check_nothing_is_lost(plan: &[(Archive, Pruned)]) -> Result<()> {
    let lost: usize = plan.iter().map(|(_, pruned)| pruned.expired.len() - pruned.extra).sum();
    if lost == 0 {
        return Ok(());
    }

    let reason = format!(
        "this would delete {} without which the oldest moments cannot be restored; check that \
         --keep and --every match the server's backup-keep and backup-every, and add --yes, or \
         --dry-run to list the backups",
        counted(lost, "backup")
    );
    Err(Error::Refused { reason })
}

pub(super) fn prune(args: &PruneArgs) -> Result<bool> {
    let PruneArgs { target, yes, dry_run, .. } = args;
    // Another store in the target may have other settings, so only one is pruned.
    let store = target.open_store()?;
    let mut results = prune_store(args, &store, true)?;
    if !dry_run {
        if !yes {
            check_nothing_is_lost(&results)?;
        }
        check_latest_is_intact(args, &results)?;
        results = prune_store(args, &store, false)?;
    }

    let mut archives = Vec::new();
    for (archive, pruned) in results {
        let url = archive.url();
        let expired = pruned.expired;
        let kept = pruned.kept;
        let objects = pruned.objects;
        if !target.json {
            let verb = if *dry_run { "would delete" } else { "deleted" };
            let backups = counted(expired.len(), "backup");
            let remain = if kept == 1 { "remains" } else { "remain" };
            outln!("{url}: {verb} {backups} and {}, {kept} {remain}", counted(objects, "object"));
            for name in &expired {
                outln!("  {name}");
            }
        }
        archives.push(json!({ "url": url, "expired": expired, "kept": kept, "objects": objects }));
    }
    if target.json {
        outln!("{}", json!({ "dry_run": dry_run, "archives": archives }));
    }
    Ok(true)
}
