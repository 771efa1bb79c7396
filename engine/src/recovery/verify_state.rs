//! Offline verification of a state directory, which holds a store's manifest, tables and value
//! files. `store-admin verify` calls it, and checks the WAL separately.
//!
//! Every table that the manifest names is read in full, bypassing the block cache. Nothing is
//! changed, and all corruption is reported. Files that the manifest does not name are leftovers of
//! a crash and are ignored.
//!
//! If the manifest is unreadable, it is unknown which tables belong to the state, so only the
//! manifest is reported.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;

use crate::manifest::replay::replay;
use crate::manifest::version::Version;
use crate::manifest::{CURRENT, check_never_used, manifest_name, read_current, read_file};
use crate::table::{BlockCache, Table, TableMeta};
use crate::{Error, Result, VerifyReport};

/// The cache for following pointers, which reads the same blocks and indexes many times.
const CACHE_SIZE: usize = 32 << 20;

/// Verifies the manifest and every table in `dir`, the state directory of a store that is not open.
///
/// # Errors
///
/// If the directory cannot be listed, or with [`Error::NeedsZstd`]. Corruption and read errors are
/// listed in the report.
pub fn verify_state(disk: &Arc<dyn Disk>, dir: &Path) -> Result<VerifyReport> {
    let mut report = VerifyReport::default();
    let names = disk.list(dir)?;
    let has_current = names.iter().any(|name| name == CURRENT);
    if !has_current && check_never_used(&**disk, dir, &names).is_ok() {
        // The process crashed while creating its first manifest, so there is no data yet.
        return Ok(report);
    }
    match verify_named(disk, dir, &mut report) {
        Ok(()) => {}
        Err(error @ Error::NeedsZstd { .. }) => return Err(error),
        Err(error) => report.corruption.push(error),
    }
    Ok(report)
}

fn verify_named(disk: &Arc<dyn Disk>, dir: &Path, report: &mut VerifyReport) -> Result<()> {
    let path = dir.join(manifest_name(read_current(&**disk, dir)?));
    let replayed = replay(&path, &read_file(&**disk, &path)?)?;
    // A torn tail is normal after a crash. `replay` has checked that no durable record follows it.
    report.manifest = true;
    report.flushed = replayed.contents.flushed;
    let cache = BlockCache::new(CACHE_SIZE);
    let open = |meta: &TableMeta| Table::open(disk, dir, meta.clone(), Arc::clone(&cache));
    for (_, meta) in replayed.contents.tables() {
        match open(meta) {
            Err(error @ Error::NeedsZstd { .. }) => return Err(error),
            opened => report.add(opened.and_then(|table| table.verify())),
        }
    }
    if report.is_clean() {
        report.check_pointers(&Version::open(&replayed.contents, open)?);
    }
    Ok(())
}
