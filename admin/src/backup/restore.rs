//! `store-admin restore`, for the backups of local and of replicated stores.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use strandline_backup::{EMBEDDED, format_time};
use strandline_cli_common::error::Result;
use strandline_cli_common::outln;
use strandline_node::backup::{self, Point, Progress, Restored, Target};

use super::{TargetArgs, restore_failed, with_progress};
use crate::store::refuse_nested;

/// The arguments of `restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// The new directory of the store.
    dir: PathBuf,
    /// A time in UTC such as 2026-01-31T23:59:00Z, a position, or the name of a backup.
    #[arg(long, value_name = "TIME|POSITION|BACKUP", default_value = "latest")]
    at: Point,
}

/// The stores that were restored, and for a cluster the names of those that had no backup.
type Outcome = (Vec<Restored>, Option<Vec<String>>);

/// Restores a store or a cluster, and prints what it has restored.
pub fn restore(args: &RestoreArgs) -> Result<bool> {
    refuse_nested(&args.dir)?;
    args.target.open_store()?;
    let run = |progress: &Progress| Ok(restore_either(args, &args.target.open()?, progress));
    let outcome = with_progress("restoring", args.target.json, run)?;
    let (stores, missing) = outcome.map_err(|error| restore_failed(error, &args.at))?;

    if args.target.json {
        let describe = |store: &Restored| {
            json!({
                "group": store.group.0,
                "backup": store.backup.name(),
                "index": store.index.0,
                "position": store.position,
                "time": format_time(store.time_ms),
            })
        };
        let stores: Vec<_> = stores.iter().map(describe).collect();
        outln!("{}", json!({ "groups": stores, "missing": missing.unwrap_or_default() }));
        return Ok(true);
    }

    for Restored { group, backup, position, time_ms, .. } in &stores {
        let name = backup.name();
        let time = format_time(*time_ms);
        outln!("restored group {group} from backup {name}, up to position {position} at {time}");
    }
    if let Some(missing) = missing {
        for name in missing {
            outln!("the store {name} had no backup, and was not restored");
        }
        outln!("open it as one founder of a new cluster, whose other founders are empty");
    }
    Ok(true)
}

fn restore_either(
    args: &RestoreArgs,
    target: &Target,
    progress: &Progress,
) -> backup::Result<Outcome> {
    let archives = target.only_store()?;
    let catalog = archives[0].catalog()?;
    let is_local = catalog.latest().map(|backup| backup.program() == EMBEDDED);
    if is_local.unwrap_or(archives.len() == 1) {
        let store = strandline::backup::restore_with(target, &args.dir, &args.at, progress)?;
        return Ok((vec![store], None));
    }
    let cluster = strandline::replicated::restore_with(target, &args.dir, &args.at, progress)?;
    Ok((cluster.stores, Some(cluster.missing)))
}
