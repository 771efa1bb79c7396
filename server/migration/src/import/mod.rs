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
//! A sharded or spread Strandline sends a snapshot and a stream from each of several nodes.
//!
//! The whole snapshot is checked before anything is written, and the result is compared with the
//! source. An interrupted import can resume.

mod compare;
pub(crate) mod databases;
mod destination;
mod division;
mod expiry;
mod extensions;
mod files;
mod follow;
mod keys;
mod load;
mod pieces;
mod places;
mod receipts;
mod resume;
mod router;
mod schedule;
mod source;
mod spool;
mod times;
mod translate;
mod verify;
mod watchdog;

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use memmap2::{Mmap, MmapOptions};
use serde::Serialize;
use strandline_cli_common::error::{self, Error, Result};
use strandline_cli_common::output::print_error;
use strandline_cli_common::{interrupt, outln, progress_bar, temp_dir};
use strandline_node::platform::clock;
use strandline_redis::commands::functions;
use strandline_redis::executor::postponed::Postponed;
use strandline_redis::rdb::{File, FileError, Record};
use strandline_replication::cluster::SlotSet;

use crate::Target;
use compare::Comparison;
use destination::{Destination, command, quote};
use extensions::Positions;
use follow::{Follower, Stream};
use load::load;
use places::Places;
use resume::Origin;
pub(crate) use resume::Progress;
pub(crate) use source::Endpoint;
use source::{COPY_IS_KEPT, Nodes};
use spool::Spool;

/// An error names at most this many unsupported keys.
const NAMED_KEYS_MAX: usize = 10;
/// A source is asked for its snapshots this many times, once a second.
const DOWNLOADS_MAX: u32 = 60;
/// After this many failed attempts, which a failover can take, the user is told why they wait.
const QUIET_DOWNLOADS: u32 = 5;

/// Copy data from an RDB file or from a running Redis or Valkey.
#[derive(Debug, Args)]
pub struct ImportArgs {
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
    /// Those of them that the destination already had from an earlier attempt.
    kept: u64,
    /// The keys of the snapshot that had expired.
    expired: u64,
    /// The keys that were left out because of `--skip-unsupported`.
    unsupported: u64,
    /// The function libraries copied from the snapshot.
    functions: usize,
    /// The commands applied after the snapshot.
    changes: u64,
    comparison: Option<Comparison>,
    /// The named databases of the source that were not copied.
    pub(crate) other_databases: Vec<String>,
    /// Whether the destination may have keys from an earlier attempt.
    #[serde(skip)]
    is_repeated: bool,
    /// The hashes whose fields may have postponed times.
    #[serde(skip)]
    postponed_hashes: Places,
    /// How much of a Strandline source has been copied.
    #[serde(skip)]
    positions: Positions,
}

/// Runs the subcommand. Exits with 1 if the result differs from the source.
pub fn run(args: &ImportArgs) -> ExitCode {
    if watchdog::is_this_process() {
        return error::exit("import", watchdog::run(args).map(|()| true));
    }

    let how = "USER%40DATABASE in the URL and --user USER@DATABASE";
    error::exit(
        "import",
        import(args).map(|report| print(&report, "imported", how, args.target.json)),
    )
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

    let path = Path::new(&args.source);
    let name = source.as_ref().map_or_else(|| files::name_of(path), Endpoint::to_string);
    let mut destination = connect(&Endpoint::of_node(&args.target, source.as_ref())?)?;
    let mut progress = Progress::find(&options, &name, &mut destination)?;
    prepare(&options, &progress, &mut destination)?;
    interrupt::watch()?;

    let result = match source {
        Some(source) => copy_server(&options, &source, &mut progress, &mut destination),
        None => files::import(&options, path, &mut progress, &mut destination),
    };
    progress.end_watchdog(result.is_ok());
    match result {
        Ok(_) => destination.remove_marker()?,
        Err(_) if destination.has_marker() => print_error(format_args!(
            "the import is unfinished; run it again to resume it before you use the destination"
        )),
        Err(_) => {}
    }
    result
}

/// Connects to a destination.
pub(crate) fn connect(node: &Endpoint) -> Result<Destination> {
    let mut destination = Destination::connect(node)?;
    // Without `INFO`, a sharded destination would go unnoticed.
    destination.check_allowed(&["INFO cluster", "DBSIZE"], "")?;
    destination.check_version()?;
    destination.enable_failover()?;
    Ok(destination)
}

/// Checks that a destination has no other keys, and allows the commands of the last steps.
pub(crate) fn prepare(
    args: &Options,
    progress: &Progress,
    destination: &mut Destination,
) -> Result<()> {
    let node = destination.address();
    if !args.merge && !progress.has_begun() && !destination.databases()?.is_empty() {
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
    Ok(())
}

/// Copies a running server or cluster, and follows it if that is wanted.
pub(crate) fn copy_server(
    args: &Options,
    source: &Endpoint,
    progress: &mut Progress,
    destination: &mut Destination,
) -> Result<Report> {
    let other_databases = databases::find_others(source)?;

    let report = if args.follow {
        copy_and_follow(args, source, progress, destination)?
    } else {
        let Download { snapshots, origin, .. } =
            download(args, &mut Nodes::new(source), progress.copied(args))?;
        copy(args, origin, &snapshots, progress, destination)?
    };
    Ok(Report { other_databases, ..report })
}

fn copy_and_follow(
    args: &Options,
    source: &Endpoint,
    progress: &mut Progress,
    destination: &mut Destination,
) -> Result<Report> {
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
        // An earlier attempt has checked this, and has then written postponed times itself.
        if !progress.has_begun() {
            expiry::check_merged(destination, &slots, has_fields)?;
        }
    }
    if args.postpones {
        progress.note_postponed(Postponed { slots: slots.clone(), has_fields });
    }

    let mut nodes = Nodes::new(source);
    loop {
        let Download { snapshots, spools, origin } =
            download(args, &mut nodes, progress.copied(args))?;
        let mut report = begin(args, origin, &snapshots, progress, destination)?;
        let databases = load(args, &snapshots, destination, &mut report, |_| true)?;
        drop(snapshots);

        let stream = |(spool, database)| Stream::new(spool, Follower { args, database });
        let streams = spools.into_iter().zip(databases).map(stream).collect();
        match follow::run(args, (&mut nodes, &slots), streams, progress, destination, &mut report) {
            Err(Error::Resync { reason }) if !args.merge && interrupt::check().is_ok() => {
                print_error(format_args!(
                    "{reason}; copying all keys again, unless they are equal"
                ));
                progress.advance(&report.positions);
            }
            result => return result.map(|()| report),
        }
    }
}

/// Returns snapshots that together have all keys of a running server or cluster.
pub(crate) fn fetch(args: &Options, source: &Endpoint) -> Result<Vec<Snapshot>> {
    Ok(download(args, &mut Nodes::new(source), None)?.snapshots)
}

/// The snapshots of a source, and with `--follow` the changes after each.
#[derive(Default)]
struct Download {
    snapshots: Vec<Snapshot>,
    spools: Vec<Arc<Spool>>,
    origin: Origin,
}

/// Fetches the snapshots. Fails unless they continue what has been `copied` from the source before.
fn download(args: &Options, nodes: &mut Nodes, copied: Option<&Origin>) -> Result<Download> {
    let positions = &copied.map(|copied| copied.positions.clone()).unwrap_or_default();
    let attempt = |nodes: &mut Nodes| {
        nodes.discover()?;
        let mut node = nodes.connect()?;

        // The files stay open after the directory has been removed.
        let dir = temp_dir(args.temp_dir.as_deref(), "import")?;
        let Download { mut snapshots, mut spools, mut origin } = Download::default();
        let mut parts = VecDeque::from(node.parts()?);
        let mut rules = None;
        while let Some(part) = parts.pop_front() {
            let path = dir.path().join(format!("{}.rdb", snapshots.len()));
            let link =
                part.download(&path, positions, &progress_bar(args.json)).map_err(|error| {
                    match error {
                        // Another node takes over the slots of one that has failed.
                        Error::Connection { .. } if !part.slots.is_empty() => {
                            Error::Resync { reason: error.to_string() }
                        }
                        error => error,
                    }
                })?;

            // Under other rules, a key could be in two of the snapshots or in none.
            if *rules.get_or_insert_with(|| link.rules.clone()) != link.rules {
                let reason = "a prefix of the source was spread or gathered meanwhile".into();
                return Err(Error::Resync { reason });
            }
            parts.extend(link.rest());

            if part.is_strandline {
                origin.positions.update(&link.id);
            } else {
                // After a failover, the second id is that of the former primary.
                let ids =
                    ["run_id", "master_replid", "master_replid2"].map(|name| node.field(name));
                let ids =
                    ids.into_iter().flatten().filter(|id| id.bytes().any(|byte| byte != b'0'));
                origin.ids = ids.chain([link.id.as_str()]).map(str::to_owned).collect();
            }

            // The source drops a replica that does not read, so its changes are spooled from now on.
            if args.follow {
                spools.push(link.spool(&path.with_extension("changes"))?);
            }
            snapshots.push(Snapshot::open(&path, "the snapshot")?);
        }

        if copied.is_some_and(|copied| !origin.continues(copied)) {
            let source = nodes.current();
            return Err(refused(format!(
                "{source} is not the source of the keys that were copied, or has restarted \
                 without its history; {COPY_IS_KEPT}, and to start again, empty the destination"
            )));
        }
        Ok(Download { snapshots, spools, origin })
    };

    for count in 1..DOWNLOADS_MAX {
        match attempt(nodes) {
            Err(error) if nodes.fail_over(&error) => {
                if count == QUIET_DOWNLOADS {
                    print_error(format_args!("{error}; trying up to {DOWNLOADS_MAX} times"));
                }
            }
            // The only node may be restarting.
            Err(Error::Connection { .. }) if copied.is_some() => {}
            result => return result.map_err(name_snapshot_failure),
        }
        if !nodes.has_met_stranger() {
            std::thread::sleep(Duration::from_secs(1));
        }
        interrupt::check()?;
    }
    attempt(nodes).map_err(name_snapshot_failure)
}

/// Replaces the error for a broken connection if the source has said why it has closed it.
fn name_snapshot_failure(error: Error) -> Error {
    match error {
        Error::Connection { address, source }
            if source.get_ref().is_some_and(|inner| inner.is::<source::SnapshotFailure>()) =>
        {
            refused(format!("{address} cannot read all of its data: {source}"))
        }
        error => error,
    }
}

/// Checks, copies and compares the snapshot of a backup.
pub(crate) fn copy_snapshot(
    args: &Options,
    snapshot: Snapshot,
    destination: &mut Destination,
) -> Result<Report> {
    copy(args, Origin::default(), &[snapshot], &mut Progress::default(), destination)
}

/// Checks, copies and compares snapshots.
fn copy(
    args: &Options,
    origin: Origin,
    snapshots: &[Snapshot],
    progress: &mut Progress,
    destination: &mut Destination,
) -> Result<Report> {
    let mut report = begin(args, origin, snapshots, progress, destination)?;
    load(args, snapshots, destination, &mut report, |_| true)?;
    if !args.no_compare {
        report.comparison = Some(compare::with_snapshot(args, snapshots, destination)?);
    }
    Ok(report)
}

/// Checks snapshots, prepares the destination for them, and copies their function libraries.
fn begin(
    args: &Options,
    origin: Origin,
    snapshots: &[Snapshot],
    progress: &mut Progress,
    destination: &mut Destination,
) -> Result<Report> {
    let libraries = snapshots.iter().map(|snapshot| check(args, snapshot, destination));
    let libraries = libraries.collect::<Result<Vec<_>>>()?.concat();

    let positions = origin.positions.clone();
    let is_repeated = progress.begin(args, origin, snapshots, destination)?;
    Ok(Report { positions, is_repeated, ..load_libraries(&libraries, destination)? })
}

/// The libraries come first, so that no key has been written if the destination refuses one.
fn load_libraries(libraries: &[Vec<u8>], destination: &mut Destination) -> Result<Report> {
    if !libraries.is_empty() {
        let payload = functions::payload(libraries);
        destination.write_everywhere(&command(&[b"FUNCTION", b"RESTORE", &payload, b"REPLACE"]))?;
    }
    Ok(Report { functions: libraries.len(), ..Report::default() })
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

        // The mapping is private, because some FUSE file systems refuse shared ones.
        //
        // SAFETY: the bytes must not change while they are mapped. The file is either this
        // program's own copy of a snapshot, which is complete, or a dump. Redis writes a new dump
        // under another name and renames it, which does not affect the mapping. It
        // only adds to an append-only file, beyond the end of the mapping.
        #[allow(unsafe_code)]
        let bytes = unsafe { MmapOptions::new().map_copy_read_only(&file) }.map_err(failed)?;
        Ok(Snapshot { name: name.into(), bytes })
    }

    fn is_rdb(&self) -> bool {
        !matches!(File::open(&self.bytes), Err(FileError::NotRdb))
    }

    /// Passes every key to `each`, with a progress bar.
    pub(crate) fn read<'a>(
        &'a self,
        activity: &'static str,
        args: &Options,
        mut each: impl FnMut(Record<'a>) -> Result<()>,
    ) -> Result<File<'a>> {
        self.read_with_places(activity, args, |record, _, _| each(record))
    }

    /// Like [`read`](Self::read), and also passes a reader that starts at the key, and the offset
    /// after the key.
    fn read_with_places<'a>(
        &'a self,
        activity: &'static str,
        args: &Options,
        mut each: impl FnMut(Record<'a>, File<'a>, usize) -> Result<()>,
    ) -> Result<File<'a>> {
        let invalid = |error: FileError| refused(format!("cannot import {}: {error}", self.name));
        let bar = progress_bar(args.json).with_message(activity);
        bar.set_length(self.bytes.len() as u64);
        let mut file = File::open(&self.bytes).map_err(invalid)?;
        loop {
            let start = file.fork();
            let record = match file.next_record() {
                // In an append-only file, commands follow.
                Ok(None) | Err(FileError::Trailing) => break,
                Ok(Some(record)) => record,
                Err(error) => return Err(invalid(error)),
            };
            interrupt::check()?;
            each(record, start, file.offset())?;
            bar.set_position(file.offset() as u64);
        }
        bar.finish_and_clear();
        Ok(file)
    }
}

/// Returns a function that tells whether the `snapshots` lack a key of a database. It keeps only
/// hashes, because the names could take too much memory, so it can mistake a key for present.
pub(crate) fn absent_from(
    args: &Options,
    snapshots: &[Snapshot],
) -> Result<impl Fn(u64, &[u8]) -> bool> {
    let hasher = RandomState::new();
    let mut hashes = Vec::new();
    for snapshot in snapshots {
        snapshot.read("listing", args, |record| {
            hashes.push(hasher.hash_one((record.database, &*record.key)));
            Ok(())
        })?;
    }
    hashes.sort_unstable();
    Ok(move |database: u64, key: &[u8]| {
        hashes.binary_search(&hasher.hash_one((database, key))).is_err()
    })
}

fn refused(reason: String) -> Error {
    Error::Refused { reason }
}

pub(crate) fn now_ms() -> i64 {
    i64::try_from(clock::now_ms()).unwrap_or(i64::MAX)
}

/// Prints the report, and returns whether no difference was found. `how` tells how to select a
/// named database.
pub(crate) fn print(report: &Report, verb: &str, how: &str, is_json: bool) -> bool {
    let is_equal = report.comparison.as_ref().is_none_or(Comparison::has_passed);
    if is_json {
        outln!("{}", serde_json::json!(report));
        return is_equal;
    }
    let Report { keys, kept, expired, unsupported, functions, changes, comparison, .. } = report;
    outln!("{verb} {keys} keys and {changes} later changes; skipped {expired} expired keys");
    if *kept > 0 {
        outln!("{kept} of the keys were there from an earlier attempt");
    }
    if *unsupported > 0 {
        outln!("skipped {unsupported} keys that use unsupported features");
    }
    if *functions > 0 {
        outln!("{verb} {functions} function libraries");
    }
    if let Some(comparison) = &comparison {
        outln!("{comparison}");
    }
    databases::print_others(&report.other_databases, how);
    is_equal
}
