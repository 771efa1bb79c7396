//! `inspect KIND PATH`: prints a file of the store as annotated text.
//!
//! The command only reads, and shows as much of a corrupt file as it can. `docs/format/` lists
//! the formats. It takes no lock, so for a file of a running node it shows the contents at that
//! moment.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{out, outln};
use strandline_disk::Disk;
use strandline_engine::Error::{Malformed, Wal};
use strandline_wal::Error::Corruption;

use crate::owner::Owner;
use crate::store::reading_disk;

/// The arguments of `inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// The kind of file.
    #[arg(value_enum)]
    kind: FileKind,
    /// The path of the file.
    path: PathBuf,
    /// Print one JSON object that contains the text.
    #[arg(long)]
    json: bool,
}

/// The kinds of file that can be inspected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FileKind {
    /// A segment of the write-ahead log.
    Wal,
    /// A sorted table.
    Table,
    /// A file of large values. The manifest shows which tables are value files.
    ValueFile,
    /// A manifest, which lists the tables.
    Manifest,
    /// A replica's identity, term and vote.
    HardState,
    /// A server's REPLICAOF state: its primary and the timeline history of its log.
    ReplicationState,
}

/// Prints the file. That succeeds even if it is corrupt, unless no part of it can be shown.
pub(crate) fn run(args: &InspectArgs, owner: &dyn Owner) -> Result<()> {
    let text = describe(args, owner).map_err(|error| match error {
        Error::Store(Wal(Corruption { .. }) | Malformed { .. }) => {
            Error::Wrong { reason: error.to_string() }
        }
        error => error,
    })?;
    if args.json {
        outln!("{}", serde_json::json!({"path": args.path.display().to_string(), "text": text}));
    } else {
        out!("{text}");
    }
    Ok(())
}

fn describe(args: &InspectArgs, owner: &dyn Owner) -> Result<String> {
    let path = &args.path;
    let found = std::fs::metadata(path).map_err(Error::path("read", path))?;
    if !found.is_file() {
        let reason = format!("{} is not a file: name one of the files in it", path.display());
        return Err(Error::Usage { reason });
    }
    let disk = reading_disk(path)?;
    let text = match args.kind {
        FileKind::Wal => strandline_wal::inspect_segment(&*disk, path)?,
        FileKind::Table | FileKind::ValueFile => strandline_engine::inspect_table(&disk, path)?,
        FileKind::Manifest => strandline_engine::inspect_manifest(&*disk, path)?,
        FileKind::HardState => inspect_hard_state(&*disk, path)?,
        FileKind::ReplicationState => owner.inspect_replication_state(&*disk, path)?,
    };
    Ok(text)
}

#[cfg(feature = "replicated")]
fn inspect_hard_state(disk: &dyn Disk, path: &Path) -> Result<String> {
    use strandline_replication::Error as Replica;

    strandline_replication::inspect_hard_state(disk, path).map_err(|error| match error {
        Replica::Wal(error) => Error::Log(error),
        Replica::Engine(error) => Error::Store(error),
        other => Error::path("read", path)(std::io::Error::other(other)),
    })
}

#[cfg(not(feature = "replicated"))]
fn inspect_hard_state(_: &dyn Disk, path: &Path) -> Result<String> {
    Err(crate::owner::lacks_feature(path, "is a file of a replicated store", "replicated"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use strandline_cli_common::error;
    use strandline_disk::{RealDisk, SyncMethod};
    use strandline_wal::{Options, Wal};

    fn inspect(kind: FileKind, path: PathBuf) -> Result<String> {
        describe(&InspectArgs { kind, path, json: false }, &crate::Library)
    }

    #[test]
    fn describes_a_segment() {
        let temp = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(temp.path(), Some(SyncMethod::PortableFsync)).unwrap());
        let options = Options { segment_size: 1 << 20, ..Options::default() };
        let (wal, _) = Wal::open(disk, temp.path(), options).unwrap();
        let lsn = wal.append(b"record").unwrap();
        wal.wait(lsn).unwrap();
        wal.close().unwrap();
        let mut texts = Vec::new();
        for entry in std::fs::read_dir(temp.path()).unwrap().flatten() {
            if entry.file_name() != "LOCK" {
                texts.push(inspect(FileKind::Wal, entry.path()).unwrap());
            }
        }
        let text = texts.join("\n");
        assert!(text.contains("positions 1 to 1, 1 records"), "{text}");
    }

    #[test]
    fn rejects_a_directory_and_a_missing_file() {
        let error = inspect(FileKind::Table, std::env::temp_dir()).expect_err("a directory");
        assert_eq!(error.exit_code(), error::EXIT_USAGE);
        let error = inspect(FileKind::Manifest, "/nowhere/at/all".into()).expect_err("missing");
        assert_eq!(error.exit_code(), error::EXIT_CANNOT);
    }
}
