//! Protects the file that an export is about to replace.
//!
//! A scheduled export also runs after the server has lost its data, and the earlier file may then
//! be the only copy. Neither an empty source nor its number of keys shows that reliably, because
//! the application goes on writing. The names of the keys are therefore compared. If most are gone,
//! the earlier file is kept as `FILE.earlier-N`, which no later export replaces.

use std::io::Read;
use std::path::{Path, PathBuf};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::interrupt;
use strandline_redis::rdb::Writer;

use crate::import::{Options, Snapshot, absent_from, now_ms};

/// Refuses to replace anything but an earlier export. With `export` typed in place of `import`, the
/// file may be the only copy of a Redis.
pub(super) fn check_replaceable(path: &Path) -> Result<()> {
    let Ok(found) = path.metadata() else { return Ok(()) };
    if found.is_file() {
        let mut start = Vec::new();
        let read = std::fs::File::open(path).and_then(|file| file.take(10).read_to_end(&mut start));
        read.map_err(Error::path("read", path))?;
        if start.is_empty() || Writer::has_written(&start) {
            return Ok(());
        }
    }

    let reason = format!(
        "{} exists and is not an earlier export; move it away, or choose another file",
        path.display()
    );
    Err(Error::Refused { reason })
}

/// Gives the export at `path` another name if the `snapshots` lack most of its keys, and returns
/// that name. The caller must sync the directory.
pub(super) fn keep_if_needed(
    path: &Path,
    options: &Options,
    snapshots: &[Snapshot],
) -> Result<Option<PathBuf>> {
    if !path.metadata().is_ok_and(|found| found.len() > 0) || !is_needed(path, options, snapshots)?
    {
        return Ok(None);
    }

    let mut names =
        (1..=u64::MAX).map(|number| path.with_added_extension(format!("earlier-{number}")));
    let kept = names.find(|name| name.symlink_metadata().is_err()).expect("some number is unused");
    std::fs::rename(path, &kept).map_err(Error::path("rename", path))?;
    Ok(Some(kept))
}

/// Returns whether the `snapshots` lack more than half of the unexpired keys in the file at `path`.
fn is_needed(path: &Path, options: &Options, snapshots: &[Snapshot]) -> Result<bool> {
    // A collision of hashes miscounts only one key.
    let is_absent = absent_from(options, snapshots)?;

    let now_ms = now_ms();
    let mut unexpired = 0_u64;
    let mut missing = 0_u64;
    let earlier = Snapshot::open(path, "the earlier export")?;
    let read = earlier.read("comparing", options, |record| {
        if record.expire_ms.is_none_or(|expire_ms| expire_ms > now_ms) {
            unexpired += 1;
            missing += u64::from(is_absent(record.database, &record.key));
        }
        Ok(())
    });
    interrupt::check()?;

    // The rest of a damaged file may have any keys.
    Ok(read.is_err() || 2 * missing > unexpired)
}
