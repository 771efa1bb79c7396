//! `strandline backup prune`.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use store_admin::backup::counted;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_node::backup::{Archive, Pruned, Retention};
use strandline_server::backup::removed;
use strandline_server::config::parse_interval;

use super::{TargetArgs, with_progress};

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
    for (archive, Pruned { expired, kept, objects, .. }) in results {
        let url = archive.url();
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
