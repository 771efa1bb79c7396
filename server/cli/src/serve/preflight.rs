//! Start-up checks for configurations that are valid but probably not what the operator intends.

use std::os::unix::fs::PermissionsExt;

use strandline_cli_common::error::{Error, Result};
use strandline_engine::Durability;
use strandline_server::config::{Config, Deployment};

/// Logs warnings about `config`. Fails if the server would come up empty next to existing data.
pub(super) fn run(config: &Config) -> Result<()> {
    check_redis_files(config)?;
    let ignored = config.without_effect();
    if !ignored.is_empty() {
        tracing::info!("these Redis settings have no effect here: {}", ignored.join(", "));
    }
    config.warn_about_unused(&Config::default());
    if config.durability == Durability::Memory && config.deployment() == Deployment::Standalone {
        tracing::warn!(
            "durability is memory: a crash of the process or the machine loses acknowledged writes"
        );
    }
    // The event that reports this is not logged again by a node that restarts in a cluster.
    if let Some(warning) = strandline_disk::durability_warning(&config.dir) {
        tracing::warn!("{} is not durable: {warning}", config.dir.display());
    }

    let budget = config.memory_budget();
    tracing::info!("the memory budget is {} MiB", budget >> 20);
    if strandline_node::memory::total().is_some_and(|total| budget > total) {
        tracing::warn!("maxmemory exceeds the memory available to this process: lower it");
    }
    warn_about_readable_passwords(config);
    Ok(())
}

/// Looks for the dump or append-only file that Redis would load from the data directory.
fn check_redis_files(config: &Config) -> Result<()> {
    let Some(found) = config.redis_files().find(|path| path.exists()) else { return Ok(()) };
    let path = found.display();
    if strandline_engine::group_dir(&config.dir).exists() {
        tracing::warn!(
            "{path} is a Redis data file; it is neither loaded nor updated: see `strandline import` \
             and `strandline backup`"
        );
        return Ok(());
    }
    let reason = format!(
        "{path} is a Redis data file, which is not loaded, so this server would start empty: move \
         the file away or choose another --dir, and then load it with `strandline import FILE`"
    );
    Err(Error::Refused { reason })
}

fn warn_about_readable_passwords(config: &Config) {
    for path in config.password_files() {
        if path.metadata().is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
            let path = path.display();
            tracing::warn!("{path} contains a password and is readable by all users: chmod o-r it");
        }
    }
}
