//! Turns the directory of a stopped server into an RDB file, for `strandline export --dir`.

use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

use store_admin::OfflineStore;
use strandline_cli_common::error::{self, Error, Result};
use strandline_migration::export::{self, DirectorySource, ExportArgs};
use strandline_node::platform::clock;
use strandline_redis::feed::salvage::{LeftOut, write_intact};
use strandline_server::backup::salvage;

use super::{dump, refuse_nested};

/// Runs `strandline export`, unless it would write among the files of a store.
pub(crate) fn export(args: &ExportArgs) -> ExitCode {
    match args.salvage_file().map_or(Ok(()), refuse_nested) {
        Ok(()) => export::run(args, dump, salvage),
        Err(error) => error::exit("export", Err(error)),
    }
}

/// Writes the intact keys of `source` to `path`, and changes nothing in its directory. Returns the
/// names of the other databases, and what the file lacks.
fn salvage(source: &DirectorySource<'_>, path: &Path) -> Result<(Vec<String>, LeftOut)> {
    let DirectorySource { dir, database: name, without_peers } = *source;
    let refused = |reason: &dyn std::fmt::Display| Error::Refused {
        reason: format!("cannot export {}: {reason}", dir.display()),
    };
    let store = OfflineStore::open_all(dir)?;
    if !store.is_of_server() && !store.is_of_node() {
        return Err(refused(&"it holds no store of a server"));
    }

    let layout = if store.is_of_node() {
        salvage::node_layout(&store.scratch_disk(), dir, &store.groups()?, without_peers)
    } else {
        salvage::standalone_layout(&*store.scratch_disk(), dir)
    };
    let layout = layout.map_err(|error| refused(&error))?;
    let database = layout.databases.get(name).ok_or_else(|| {
        let names: Vec<&str> = layout.databases.keys().map(String::as_str).collect();
        let reason = format!("{} has no database {name}, only {}", dir.display(), names.join(", "));
        Error::Usage { reason }
    })?;
    let scratch = store.scratch_disk();
    let feeds = salvage::open_feeds(&scratch, dir, &layout, database, store.is_of_node());
    let feeds = feeds.map_err(|error| refused(&error))?;

    let failed = Error::path("write", path);
    let mut out = BufWriter::new(std::fs::File::create(path).map_err(&failed)?);
    let left_out = write_intact(&feeds, clock::now_ms(), &mut out);
    let left_out = left_out.map_err(|error| refused(&error))?;
    out.flush().map_err(&failed)?;

    let others = layout.databases.keys().filter(|other| *other != name);
    Ok((others.cloned().collect(), left_out))
}
