//! `strandline import`: copies the data of Redis or Valkey from an RDB file or a running server.
//!
//! The import is an ordinary client of both servers.
//!
//! ```text
//!   RDB file ----------+
//!                      +--> snapshot --RESTORE, or commands for a large key--> destination
//!   Redis --PSYNC------+
//!                      +--> spool file --the source's commands (--follow)----> destination
//! ```
//!
//! The whole snapshot is checked before anything is written, and the result is compared with the
//! source at the end.

mod compare;
mod destination;
mod expiry;
mod follow;
mod keys;
mod source;
mod spool;
mod translate;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use memmap2::Mmap;
use serde::Serialize;
use strandline_node::clock;
use strandline_redis::commands::functions;
use strandline_redis::error::CommandError;
use strandline_redis::rdb::{File, FileError, Record};

use super::cluster::Target;
use super::error::{self, Error, Result};
use super::harness::{interrupt, progress_bar, temp_dir};
use super::output::print_error;
use compare::Comparison;
use destination::{Destination, command, quote};
use source::Source;

/// An error names at most this many unsupported keys.
const NAMED_KEYS_MAX: usize = 10;

/// Copy data from an RDB file or from a running Redis or Valkey.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// An RDB file, or redis://[[USER]:PASSWORD@]HOST[:PORT]. With rediss:// the source is reached
    /// with TLS, using --cacert, --cert and --key unless the URL ends with
    /// ?cacert=FILE&cert=FILE&key=FILE.
    source: String,
    #[command(flatten)]
    target: Target,
    /// Keep applying the source's changes. To switch over, stop writing to the source and press
    /// Ctrl-C, or send SIGTERM.
    #[arg(long)]
    follow: bool,
    /// Allow a destination that already has keys. Keys with the same name are replaced.
    #[arg(long)]
    merge: bool,
    /// Leave out the keys that need an unsupported feature, such as a module or hash field expiry.
    #[arg(long, conflicts_with = "follow")]
    skip_unsupported: bool,
    /// Do not compare the result with the source.
    #[arg(long)]
    no_compare: bool,
    /// The directory for a running source's snapshot and changes. The default is TMPDIR.
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// The keys copied from the snapshot.
    keys: u64,
    /// The keys of the snapshot that had expired.
    expired: u64,
    /// The keys that were left out because of `--skip-unsupported`.
    unsupported: u64,
    /// The function libraries copied from the snapshot.
    functions: usize,
    /// The commands applied after the snapshot.
    changes: u64,
    comparison: Option<Comparison>,
}

/// Runs the subcommand. Exits with 1 if the result differs from the source.
pub(crate) fn run(args: &ImportArgs) -> ExitCode {
    error::exit("import", import(args).map(|report| print(&report, args.target.json)))
}

fn import(args: &ImportArgs) -> Result<Report> {
    let source = Source::parse(&args.source, &args.target.access.certificates)?;
    if args.follow && source.is_none() {
        let reason = "--follow needs a running source, such as redis://127.0.0.1:6379".into();
        return Err(Error::Usage { reason });
    }
    let mut target = args.target.clone();
    if !target.access.tls && source.as_ref().is_some_and(Source::has_tls) {
        // The files were meant for the source.
        target.access.certificates = Default::default();
    }
    let mut destination = Destination::connect(&target)?;
    if !args.merge && !destination.databases()?.is_empty() {
        let node = &args.target.node;
        return Err(refused(format!(
            "{node} already has keys; run FLUSHALL there, or add --merge"
        )));
    }
    interrupt::watch()?;
    let Some(source) = source else {
        return import_snapshot(args, &Snapshot::open(Path::new(&args.source))?, &mut destination);
    };
    if args.follow {
        follow::check_source(args, &source)?;
    }
    let dir = temp_dir(args.temp_dir.as_deref(), "import")?;
    let path = dir.path().join("snapshot.rdb");
    let link = source.download(&path, &progress_bar(args.target.json))?;
    // The source drops a replica that does not read, so its changes are spooled from now on.
    let changes = args.follow.then(|| link.spool(&dir.path().join("changes"))).transpose()?;
    let snapshot = Snapshot::open(&path)?;
    let Some(changes) = changes else { return import_snapshot(args, &snapshot, &mut destination) };

    let (mut report, database) = load(args, &snapshot, &mut destination)?;
    drop((snapshot, std::fs::remove_file(&path)));
    print_error(format_args!(
        "following {source}; to switch over, stop writing to it and press Ctrl-C"
    ));
    report.changes = follow::run(args, &source, &changes, database, &mut destination)?;
    drop(changes);
    report.comparison = follow::finish(args, &source, &mut destination)?;
    Ok(report)
}

fn import_snapshot(
    args: &ImportArgs,
    snapshot: &Snapshot,
    destination: &mut Destination,
) -> Result<Report> {
    let (mut report, _) = load(args, snapshot, destination)?;
    if !args.no_compare {
        report.comparison = Some(compare::with_snapshot(args, snapshot, destination)?);
    }
    Ok(report)
}

/// Copies a snapshot. Also returns the database in which the replication stream starts.
fn load(
    args: &ImportArgs,
    snapshot: &Snapshot,
    destination: &mut Destination,
) -> Result<(Report, u64)> {
    let libraries = check(args, snapshot, destination)?;

    // These come first, so that no key has been written if the destination refuses one.
    let mut report = Report { functions: libraries.len(), ..Report::default() };
    if !libraries.is_empty() {
        let payload = functions::payload(&libraries);
        destination.write_everywhere(&command(&[b"FUNCTION", b"RESTORE", &payload, b"REPLACE"]))?;
    }
    let file = snapshot.read("importing", args, |mut record| {
        if args.follow {
            record.expire_ms = record.expire_ms.map(expiry::postpone);
        }
        if record.expire_ms.is_some_and(expiry::has_passed) {
            report.expired += 1;
            return Ok(());
        }
        if let Some(feature) = record.unsupported {
            print_error(format_args!("skipped key {}, which has {feature}", quote(&record.key)));
            report.unsupported += 1;
            return Ok(());
        }
        report.keys += 1;
        keys::write(&record, destination)
    })?;
    destination.flush()?;
    Ok((report, file.stream_database()))
}

/// Checks that the destination can hold every key of a snapshot. Returns its function libraries.
fn check(
    args: &ImportArgs,
    snapshot: &Snapshot,
    destination: &Destination,
) -> Result<Vec<Vec<u8>>> {
    let (mut count, mut named) = (0, Vec::new());
    let file = snapshot.read("checking", args, |record| {
        let Some(feature) = record.unsupported else { return destination.check_record(&record) };
        count += 1;
        if named.len() < NAMED_KEYS_MAX {
            named.push(format!("{} has {feature}", quote(&record.key)));
        }
        Ok(())
    })?;
    if count == 0 || args.skip_unsupported {
        return Ok(file.libraries().to_vec());
    }

    let more = if count > named.len() { ", and others" } else { "" };
    let advice = if args.follow { "" } else { ", or add --skip-unsupported" };
    Err(refused(format!(
        "nothing was written, because unsupported features are used by {count} of the keys: \
         {}{more}; change them in the source{advice}",
        named.join(", ")
    )))
}

/// An RDB file that is mapped into memory.
struct Snapshot {
    bytes: Mmap,
}

impl Snapshot {
    fn open(path: &Path) -> Result<Snapshot> {
        let failed = |source| Error::Path { operation: "read", path: path.into(), source };
        let file = std::fs::File::open(path).map_err(failed)?;

        // SAFETY: the bytes must not change while they are mapped. The file is either this
        // program's own copy of a snapshot, which is complete, or a dump. Redis writes a new dump
        // under another name and renames it, which does not affect the mapping.
        #[allow(unsafe_code)]
        let bytes = unsafe { Mmap::map(&file) }.map_err(failed)?;
        Ok(Snapshot { bytes })
    }

    /// Passes every key to `each`, with a progress bar.
    fn read(
        &self,
        activity: &'static str,
        args: &ImportArgs,
        mut each: impl FnMut(Record<'_>) -> Result<()>,
    ) -> Result<File<'_>> {
        let invalid = |error: FileError| {
            let name = if args.source.contains("://") { "the snapshot" } else { &args.source };
            refused(format!("cannot import {name}: {error}"))
        };
        let bar = progress_bar(args.target.json).with_message(activity);
        bar.set_length(self.bytes.len() as u64);
        let mut file = File::open(&self.bytes).map_err(invalid)?;
        while let Some(record) = file.next_record().map_err(invalid)? {
            interrupt::check()?;
            each(record)?;
            bar.set_position(file.offset() as u64);
        }
        bar.finish_and_clear();
        Ok(file)
    }
}

fn refused(reason: String) -> Error {
    Error::Refused { reason }
}

impl From<CommandError> for Error {
    fn from(error: CommandError) -> Self {
        refused(format!("a value cannot be decoded: {error}"))
    }
}

fn now_ms() -> i64 {
    i64::try_from(clock::now_ms()).unwrap_or(i64::MAX)
}

/// Prints the report, and returns whether no difference was found.
fn print(report: &Report, is_json: bool) -> bool {
    let is_equal = report.comparison.as_ref().is_none_or(|comparison| comparison.different == 0);
    if is_json {
        outln!("{}", serde_json::json!(report));
        return is_equal;
    }
    let Report { keys, expired, unsupported, functions, changes, comparison } = report;
    outln!("imported {keys} keys and {changes} later changes; skipped {expired} expired keys");
    if *unsupported > 0 {
        outln!("skipped {unsupported} keys that use unsupported features");
    }
    if *functions > 0 {
        outln!("imported {functions} function libraries");
    }
    comparison.iter().for_each(|comparison| outln!("{comparison}"));
    is_equal
}
