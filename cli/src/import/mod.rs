//! `strandline import`: copies the data of Redis, Valkey or Strandline from files or a running server.
//!
//! The import is an ordinary client of both servers, so `strandline export` uses it too.
//!
//! ```text
//!   RDB or AOF file ---+
//!                      +--> snapshot --RESTORE, or commands for a large key--> destination
//!   Redis --PSYNC------+
//!                      +--> spool file --the source's commands (--follow)----> destination
//! ```
//!
//! A sharded Strandline sends one snapshot and one stream from each node.
//!
//! The whole snapshot is checked before anything is written, and the result is compared with the
//! source at the end.

mod compare;
mod destination;
mod expiry;
mod extensions;
mod files;
mod follow;
mod keys;
mod pieces;
mod source;
mod spool;
mod translate;

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use memmap2::Mmap;
use serde::Serialize;
use strandline_node::clock;
use strandline_redis::commands::functions;
use strandline_redis::error::CommandError;
use strandline_redis::rdb::{File, FileError, Record, Value};
use strandline_replication::cluster::SlotSet;

use super::cluster::Target;
use super::error::{self, Error, Result};
use super::harness::{interrupt, progress_bar, temp_dir};
use super::output::print_error;
use compare::Comparison;
use destination::{Destination, command, quote};
use extensions::Positions;
use follow::{Follower, Stream};
pub(crate) use source::Endpoint;
use source::{COPY_IS_KEPT, Nodes};
use spool::Spool;

/// An error names at most this many unsupported keys.
const NAMED_KEYS_MAX: usize = 10;
/// A Strandline source is asked for its snapshots this many times, once a second.
const DOWNLOADS_MAX: u32 = 60;

/// Copy data from an RDB file or from a running Redis or Valkey.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// An RDB file, an append-only file or its directory, or redis://[[USER]:PASSWORD@]HOST[:PORT]. With rediss:// the source is reached
    /// with TLS, using --cacert, --cert, --key and --insecure unless the URL ends with
    /// ?cacert=FILE&cert=FILE&key=FILE&insecure=yes, or with some of those.
    source: String,
    /// Read the password for the URL from this file, which keeps it out of the list of processes.
    /// The URL can still name a user, as redis://USER@HOST.
    #[arg(long, value_name = "FILE")]
    url_password_file: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: Options,
}

/// The choices that an import and an export share. The flags are those of the import.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Options {
    /// Keep applying the source's changes. To switch over, stop writing to the source and press
    /// Ctrl-C, or send SIGTERM.
    #[arg(long)]
    pub(crate) follow: bool,
    /// Allow a destination that already has keys. Keys with the same name are replaced.
    #[arg(long)]
    pub(crate) merge: bool,
    /// Leave out the keys that need an unsupported feature, such as a module.
    #[arg(long, conflicts_with = "follow")]
    pub(crate) skip_unsupported: bool,
    /// Do not compare the result with the source.
    #[arg(long)]
    pub(crate) no_compare: bool,
    /// The directory for a running source's snapshot and changes. The default is TMPDIR.
    #[arg(long, value_name = "DIR")]
    pub(crate) temp_dir: Option<PathBuf>,
    #[arg(skip)]
    pub(crate) json: bool,
    /// Whether expiry times are [postponed](expiry) until the end.
    #[arg(skip)]
    pub(crate) postpones: bool,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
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
    /// Whether the switch must restore the expiry times of hash fields.
    #[serde(skip)]
    has_postponed_fields: bool,
    /// How much of a Strandline source has been copied.
    #[serde(skip)]
    positions: Positions,
}

/// Runs the subcommand. Exits with 1 if the result differs from the source.
pub(crate) fn run(args: &ImportArgs) -> ExitCode {
    error::exit("import", import(args).map(|report| print(&report, "imported", args.target.json)))
}

fn import(args: &ImportArgs) -> Result<Report> {
    let source = Endpoint::parse(
        &args.source,
        &args.target.access.certificates,
        args.url_password_file.as_deref(),
    )?;
    let options = Options { json: args.target.json, ..args.options.clone() };
    if options.follow && source.is_none() {
        let reason = "--follow needs a running source, such as redis://127.0.0.1:6379".into();
        return Err(Error::Usage { reason });
    }

    let mut destination = prepare(&options, &Endpoint::of_node(&args.target, source.as_ref())?)?;
    interrupt::watch()?;
    match source {
        Some(source) => copy_server(&options, &source, &mut destination),
        None => files::import(&options, Path::new(&args.source), &mut destination),
    }
}

/// Connects to a destination, and checks that it is empty and allows the commands of the last steps.
pub(crate) fn prepare(args: &Options, node: &Endpoint) -> Result<Destination> {
    let mut destination = Destination::connect(node)?;
    // Without `INFO`, a sharded destination would go unnoticed.
    destination.check_allowed(&["INFO cluster", "DBSIZE"], "")?;
    destination.check_version()?;
    if !args.merge && !destination.databases()?.is_empty() {
        return Err(refused(format!(
            "{node} already has keys; check that they are not the last copy of your data, and \
             then run FLUSHALL there or add --merge"
        )));
    }

    // A probe for a write has an invalid time, so it changes nothing.
    destination.check_allowed(&["RESTORE k invalid x", "PEXPIREAT k invalid"], "")?;
    if args.follow {
        destination.check_allowed(&["SCAN 0 COUNT 1", "PEXPIRETIME k"], "")?;
    }
    if args.follow && !destination.has_field_expiry() {
        print_error(format_args!(
            "{node} has no hash field expiry, so the copy stops if the application begins to use it"
        ));
    }
    if !args.no_compare {
        destination.check_allowed(&["DUMP k", "PEXPIRETIME k"], ", or add --no-compare")?;
    }
    Ok(destination)
}

/// Copies a running server or cluster, and follows it if that is wanted.
pub(crate) fn copy_server(
    args: &Options,
    source: &Endpoint,
    destination: &mut Destination,
) -> Result<Report> {
    if !args.follow {
        return copy(args, &fetch(args, source)?, destination);
    }
    follow::check_source(args, source)?;
    // Strandline can send a whole key again, which repairs an early expiry.
    let is_strandline = Destination::of_source(source)?.is_strandline();
    let args = &Options { postpones: !is_strandline, ..args.clone() };
    let has_fields = Destination::of_source(source)?.has_field_expiry();
    if args.postpones && has_fields {
        destination.check_allowed(&expiry::RESTORE_FIELDS_PROBES, "")?;
    }

    let mut slots = SlotSet::all();
    if args.postpones && args.merge {
        slots = Destination::of_source(source)?.replicated_slots()?;
        expiry::check_merged(destination, &slots, has_fields)?;
    }

    let mut nodes = Nodes::new(source);
    let mut copied = None;
    loop {
        let Download { snapshots, spools, positions } =
            download(args, &mut nodes, copied.as_ref())?;
        let source = nodes.current();
        if copied.is_some() {
            delete_stale(args, &snapshots, destination)?;
        }

        let mut report = Report { positions, ..begin(args, &snapshots, destination)? };
        let mut streams = Vec::new();
        for (snapshot, spool) in snapshots.into_iter().zip(spools) {
            let database = load(args, &snapshot, destination, &mut report, |_| true)?;
            streams.push(Stream::new(spool, Follower { args, database }));
        }

        print_error(format_args!(
            "following {source}; to switch over, stop writing to it and press Ctrl-C"
        ));
        match follow::run(args, source, is_strandline, &mut streams, destination, &mut report) {
            Err(Error::Resync { reason }) if !args.merge && interrupt::check().is_ok() => {
                print_error(format_args!("{reason}; copying all keys again"));
                copied = Some(report.positions);
                continue;
            }
            result => result?,
        }
        drop(streams);

        // A node that sends no stream can have failed unnoticed.
        let source = nodes.reachable()?;
        if args.postpones {
            follow::restore_times(args, Some(source), &slots, destination, &report)?;
        }
        if !args.no_compare {
            report.comparison = Some(compare::with_source(args, source, destination)?);
        }
        return Ok(report);
    }
}

/// Returns snapshots that together have all keys of a running server or cluster.
pub(crate) fn fetch(args: &Options, source: &Endpoint) -> Result<Vec<Snapshot>> {
    Ok(download(args, &mut Nodes::new(source), None)?.snapshots)
}

/// Deletes what an earlier copy has and the snapshots lack. The other keys stay until they are
/// replaced, so the destination never lacks a key that the source has had all along.
fn delete_stale(
    args: &Options,
    snapshots: &[Snapshot],
    destination: &mut Destination,
) -> Result<()> {
    // The names could take too much memory. A collision leaves a key, which the comparison reports.
    let hasher = RandomState::new();
    let mut hashes = Vec::new();
    for snapshot in snapshots {
        snapshot.read("listing", args, |record| {
            hashes.push(hasher.hash_one((record.database, &*record.key)));
            Ok(())
        })?;
    }
    hashes.sort_unstable();

    destination.scan_databases(|destination, database, keys| {
        let is_stale =
            |key: &[u8]| hashes.binary_search(&hasher.hash_one((database, key))).is_err();
        let mut stale = keys.iter().filter(|key| is_stale(key));
        stale.try_for_each(|key| destination.write(command(&[b"DEL", key]), 0))
    })?;
    destination.write_everywhere(&command(&[b"FUNCTION", b"FLUSH"]))
}

/// The snapshots of a source, and with `--follow` the changes after each.
#[derive(Default)]
struct Download {
    snapshots: Vec<Snapshot>,
    spools: Vec<Arc<Spool>>,
    positions: Positions,
}

/// Fetches the snapshots. Fails unless they continue what has been `copied` from the source before.
fn download(args: &Options, nodes: &mut Nodes, copied: Option<&Positions>) -> Result<Download> {
    let has_copy = copied.is_some();
    let copied = &copied.cloned().unwrap_or_default();
    let attempt = |nodes: &mut Nodes| {
        if args.follow {
            nodes.discover()?;
        }

        // The files stay open after the directory has been removed.
        let dir = temp_dir(args.temp_dir.as_deref(), "import")?;
        let Download { mut snapshots, mut spools, mut positions } = Download::default();
        for (number, part) in nodes.connect()?.parts()?.iter().enumerate() {
            let path = dir.path().join(format!("{number}.rdb"));
            let link =
                part.download(&path, copied, &progress_bar(args.json)).map_err(
                    |error| match error {
                        // Another node takes over the slots of one that has failed.
                        Error::Connection { .. } if !part.slots.is_empty() => {
                            Error::Resync { reason: error.to_string() }
                        }
                        error => error,
                    },
                )?;
            positions.update(&link.id);

            // The source drops a replica that does not read, so its changes are spooled from now on.
            if args.follow {
                spools.push(link.spool(&path.with_extension("changes"))?);
            }
            snapshots.push(Snapshot::open(&path, "the snapshot")?);
        }

        if !positions.continues(copied) {
            let source = nodes.current();
            return Err(refused(format!("{source} has none of the copied groups; {COPY_IS_KEPT}")));
        }
        Ok(Download { snapshots, spools, positions })
    };

    for _ in 1..DOWNLOADS_MAX {
        match attempt(nodes) {
            Err(error) if nodes.fail_over(&error) => {}
            // The only node may be restarting.
            Err(Error::Connection { .. }) if has_copy => {}
            result => return result,
        }
        if !nodes.has_met_stranger() {
            std::thread::sleep(Duration::from_secs(1));
        }
        interrupt::check()?;
    }
    attempt(nodes)
}

/// Checks, copies and compares snapshots.
pub(crate) fn copy(
    args: &Options,
    snapshots: &[Snapshot],
    destination: &mut Destination,
) -> Result<Report> {
    let mut report = begin(args, snapshots, destination)?;
    for snapshot in snapshots {
        load(args, snapshot, destination, &mut report, |_| true)?;
    }
    if !args.no_compare {
        report.comparison = Some(compare::with_snapshot(args, snapshots, destination)?);
    }
    Ok(report)
}

/// Checks snapshots, and copies their function libraries.
fn begin(args: &Options, snapshots: &[Snapshot], destination: &mut Destination) -> Result<Report> {
    let libraries = snapshots.iter().map(|snapshot| check(args, snapshot, destination));
    load_libraries(&libraries.collect::<Result<Vec<_>>>()?.concat(), destination)
}

/// The libraries come first, so that no key has been written if the destination refuses one.
fn load_libraries(libraries: &[Vec<u8>], destination: &mut Destination) -> Result<Report> {
    if !libraries.is_empty() {
        let payload = functions::payload(libraries);
        destination.write_everywhere(&command(&[b"FUNCTION", b"RESTORE", &payload, b"REPLACE"]))?;
    }
    Ok(Report { functions: libraries.len(), ..Report::default() })
}

/// Copies the wanted keys of a snapshot that has been checked. Returns the database in which the
/// replication stream starts.
fn load(
    args: &Options,
    snapshot: &Snapshot,
    destination: &mut Destination,
    report: &mut Report,
    is_wanted: impl Fn(&Record<'_>) -> bool,
) -> Result<u64> {
    let file = snapshot.read("copying", args, |mut record| {
        if !is_wanted(&record) {
            return Ok(());
        }
        if args.postpones {
            let postpone = |expire_ms| expiry::postpone(&record.key, expire_ms);
            record.expire_ms = record.expire_ms.map(postpone).transpose()?;
        }
        if record.expire_ms.is_some_and(expiry::has_passed) {
            report.expired += 1;
            if args.follow && !args.merge {
                // An earlier copy can have the key with a later time.
                destination.select(record.database)?;
                destination.write(command(&[b"DEL", &record.key]), 0)?;
            }
            return Ok(());
        }
        if let Some(feature) = record.unsupported {
            print_error(format_args!("skipped key {}, which has {feature}", quote(&record.key)));
            report.unsupported += 1;
            return Ok(());
        }
        report.keys += 1;

        let payload = if args.postpones { expiry::postpone_fields(&record)? } else { None };
        report.has_postponed_fields |= payload.is_some();
        let value = payload.as_deref().and_then(Value::from_payload).unwrap_or(record.value);
        keys::write(&Record { value, ..record }, destination)
    })?;
    destination.flush()?;
    Ok(file.stream_database())
}

/// Checks that the destination can hold every key of a snapshot. Returns its function libraries.
fn check(args: &Options, snapshot: &Snapshot, destination: &Destination) -> Result<Vec<Vec<u8>>> {
    let mut count = 0;
    let mut named = Vec::new();
    let file = snapshot.read("checking", args, |record| {
        let Some(feature) = record.unsupported else {
            if args.postpones {
                expiry::check_record(&record)?;
            }
            return destination.check_record(&record);
        };
        count += 1;
        if named.len() < NAMED_KEYS_MAX {
            named.push(format!("{} has {feature}", quote(&record.key)));
        }
        Ok(())
    })?;
    if count == 0 || args.skip_unsupported {
        return Ok(file.libraries().to_vec());
    }
    Err(refuse_unsupported(args, count, named.into_iter()))
}

/// Returns the error for `count` unsupported keys, of which `named` describes the first.
fn refuse_unsupported(args: &Options, count: usize, named: impl Iterator<Item = String>) -> Error {
    let named: Vec<_> = named.take(NAMED_KEYS_MAX).collect();
    let more = if count > named.len() { ", and others" } else { "" };
    let advice = if args.follow { "" } else { ", or add --skip-unsupported" };
    refused(format!(
        "nothing was written, because unsupported features are used by {count} of the keys: \
         {}{more}; change them in the source{advice}",
        named.join(", ")
    ))
}

/// An RDB file or an append-only file that is mapped into memory.
pub(crate) struct Snapshot {
    /// Its name in messages.
    name: String,
    bytes: Mmap,
}

impl Snapshot {
    pub(crate) fn open(path: &Path, name: &str) -> Result<Snapshot> {
        let failed = |source| Error::Path { operation: "read", path: path.into(), source };
        let file = std::fs::File::open(path).map_err(failed)?;

        // SAFETY: the bytes must not change while they are mapped. The file is either this
        // program's own copy of a snapshot, which is complete, or a dump. Redis writes a new dump
        // under another name and renames it, which does not affect the mapping. It
        // only adds to an append-only file, beyond the end of the mapping.
        #[allow(unsafe_code)]
        let bytes = unsafe { Mmap::map(&file) }.map_err(failed)?;
        Ok(Snapshot { name: name.into(), bytes })
    }

    fn is_rdb(&self) -> bool {
        !matches!(File::open(&self.bytes), Err(FileError::NotRdb))
    }

    /// Passes every key to `each`, with a progress bar.
    pub(crate) fn read(
        &self,
        activity: &'static str,
        args: &Options,
        mut each: impl FnMut(Record<'_>) -> Result<()>,
    ) -> Result<File<'_>> {
        let invalid = |error: FileError| refused(format!("cannot import {}: {error}", self.name));
        let bar = progress_bar(args.json).with_message(activity);
        bar.set_length(self.bytes.len() as u64);
        let mut file = File::open(&self.bytes).map_err(invalid)?;
        loop {
            let record = match file.next_record() {
                // In an append-only file, commands follow.
                Ok(None) | Err(FileError::Trailing) => break,
                Ok(Some(record)) => record,
                Err(error) => return Err(invalid(error)),
            };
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
pub(crate) fn print(report: &Report, verb: &str, is_json: bool) -> bool {
    let is_equal = report.comparison.as_ref().is_none_or(Comparison::has_passed);
    if is_json {
        outln!("{}", serde_json::json!(report));
        return is_equal;
    }
    let Report { keys, expired, unsupported, functions, changes, comparison, .. } = report;
    outln!("{verb} {keys} keys and {changes} later changes; skipped {expired} expired keys");
    if *unsupported > 0 {
        outln!("skipped {unsupported} keys that use unsupported features");
    }
    if *functions > 0 {
        outln!("{verb} {functions} function libraries");
    }
    comparison.iter().for_each(|comparison| outln!("{comparison}"));
    is_equal
}
