//! Turns a backup into an RDB file, for `strandline export --backup`.

use std::io::{BufWriter, Write};
use std::path::Path;

use strandline_cli_common::error::{Error, Result};
use strandline_migration::export::BackupSource;
use strandline_redis::feed::Feed;
use strandline_server::backup::restore::{self, Kept};

use super::{open_store, restore_store};

/// Restores a backup beside `path`, and writes one of its databases to that file. Returns the names
/// of the others.
pub(crate) fn dump(source: &BackupSource<'_>, path: &Path) -> Result<Vec<String>> {
    let BackupSource { url, key_file, point, database: name, is_quiet } = *source;
    let store = path.with_file_name("store");
    let failed = |source| Error::Path { operation: "write", path: path.into(), source };
    std::fs::create_dir(&store).map_err(failed)?;
    let archives = open_store(url, key_file, is_quiet)?;
    let outcome = restore_store(Kept::All, &archives, &store, point, is_quiet)?;

    let database = outcome.layout.as_ref().and_then(|layout| layout.databases.get(name));
    let database = database.ok_or_else(|| Error::Refused {
        reason: format!("{url} is not the backup of a server that has the database {name}"),
    })?;
    let unreadable = |error| Error::Refused { reason: format!("cannot export {url}: {error}") };
    let feeds = restore::open_feeds(&store, database).map_err(unreadable)?;

    // Keys expire as of the backup's time. The server that loads the result drops the others.
    let time_ms = outcome.groups.iter().map(|group| group.time_ms).min().unwrap_or(0);
    let mut out = BufWriter::new(std::fs::File::create(path).map_err(failed)?);
    Feed::write_snapshot(&feeds, time_ms, &mut out).map_err(unreadable)?;
    out.flush().map_err(failed)?;

    let names = outcome.layout.iter().flat_map(|layout| layout.databases.keys());
    Ok(names.filter(|other| *other != name).cloned().collect())
}
