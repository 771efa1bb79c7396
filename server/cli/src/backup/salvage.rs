//! Turns the directory of a stopped server into an RDB file, for `strandline export --dir`.

use std::io::{BufWriter, Write};
use std::path::Path;

use store_admin::OfflineStore;
use strandline_cli_common::error::{Error, Result};
use strandline_node::platform::clock;
use strandline_redis::feed::salvage::{LeftOut, write_intact};
use strandline_server::backup::salvage;

/// Writes the intact keys of the database `name` in `dir` to `path`, and changes nothing in `dir`.
/// Returns the names of the other databases, and what the file lacks.
pub(crate) fn salvage(dir: &Path, name: &str, path: &Path) -> Result<(Vec<String>, LeftOut)> {
    let refused = |reason: &dyn std::fmt::Display| Error::Refused {
        reason: format!("cannot export {}: {reason}", dir.display()),
    };
    let store = OfflineStore::open_all(dir)?;
    if !store.is_of_server() && !store.is_of_node() {
        return Err(refused(&"it holds no store of a server"));
    }

    let scratch = store.scratch_disk();
    let layout = salvage::layout(&scratch, dir, store.is_of_node());
    let layout = layout.map_err(|error| refused(&error))?;
    let database = layout.databases.get(name).ok_or_else(|| Error::Usage {
        reason: format!("{} has no database {name}", dir.display()),
    })?;
    let feeds = salvage::open_feeds(&scratch, dir, database, store.is_of_node());
    let feeds = feeds.map_err(|error| refused(&error))?;

    let failed = Error::path("write", path);
    let mut out = BufWriter::new(std::fs::File::create(path).map_err(&failed)?);
    let left_out = write_intact(&feeds, clock::now_ms(), &mut out);
    let left_out = left_out.map_err(|error| refused(&error))?;
    out.flush().map_err(&failed)?;

    let others = layout.databases.keys().filter(|other| *other != name);
    Ok((others.cloned().collect(), left_out))
}
