//! `strandline bench recovery`: shows that the time to open a store after a crash depends on the
//! unflushed entries, not on the size of the store.
//!
//! For each store size, the benchmark fills, flushes and closes a store. For each number of
//! unflushed entries, a child process writes that many and is killed with SIGKILL. The benchmark
//! then times opening the store, verifies the child's entries, and reopens it several times. Each
//! opening (a *round*) replays the same entries, because nothing is flushed in between.
//!
//! The files are in the page cache, so the result is the store's own work rather than disk speed.

mod data_set;
mod facts;

use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use strandline_cli_common::error::{EXIT_CANNOT, Error, Result};
use strandline_cli_common::interrupt;
use strandline_disk::SyncMethod;
use strandline_engine::{Batch, Durability, Engine, EngineOptions, KeyspaceId, Options, Worked};

use crate::session::{Data, Session};
use crate::{CommonArgs, VALUE_BYTES_MAX, parse_sync_method};
use data_set::{DataSet, Found, VALUE_HEADER_LEN};
use facts::Facts;

/// The number of threads that fill the store.
const THREADS: usize = 4;
/// The line that the child prints after its last write.
const WRITTEN: &str = "written";
/// The name of the store in the directory of the session.
const STORE: &str = "killed-store";
/// A memtable large enough that nothing is flushed before the kill.
const MEMTABLE_SIZE: usize = 1 << 30;
/// What an entry takes in the memtable apart from its value, roughly.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// Flags of `bench recovery`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RecoveryArgs {
    /// The store sizes to measure, in MiB.
    #[arg(long, value_delimiter = ',', default_values_t = [256, 1024],
          value_parser = clap::value_parser!(u64).range(1..=1 << 24))]
    pub(crate) stored_mib: Vec<u64>,
    /// The numbers of unflushed entries to measure.
    #[arg(long, value_delimiter = ',', default_values_t = [10_000, 100_000],
          value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) unflushed: Vec<u64>,
    /// The size of a value in bytes.
    #[arg(long, default_value_t = 256,
          value_parser = clap::value_parser!(u64).range(VALUE_HEADER_LEN..=VALUE_BYTES_MAX))]
    pub(crate) value_bytes: u64,
    /// How many times to open each store. The median is reported.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) rounds: u64,
    /// The disk and the output.
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Flags of the child process.
#[derive(Clone, Debug, Args)]
pub(crate) struct WriterArgs {
    /// The store's directory.
    #[arg(long)]
    dir: PathBuf,
    /// The number of entries to write.
    #[arg(long)]
    count: u64,
    /// The size of a value in bytes.
    #[arg(long)]
    value_bytes: u64,
    /// The version of the values.
    #[arg(long)]
    generation: u64,
    /// The sync method.
    #[arg(long = "wal-sync-method", value_parser = parse_sync_method)]
    sync_method: Option<SyncMethod>,
}

fn options(sync_method: Option<SyncMethod>) -> EngineOptions {
    let engine = Options { memtable_size: MEMTABLE_SIZE, ..Options::default() };
    EngineOptions { engine, sync_method, ..EngineOptions::default() }
}

impl RecoveryArgs {
    /// Refuses entries that would be flushed before the kill, and so would not be replayed.
    pub(crate) fn check(&self) -> Result<()> {
        let unflushed_max = MEMTABLE_SIZE as u64 / (self.value_bytes + ENTRY_OVERHEAD_BYTES);
        if self.unflushed.iter().all(|unflushed| *unflushed <= unflushed_max) {
            return Ok(());
        }
        let reason = format!(
            "only {unflushed_max} entries of this size can stay unflushed; lower --unflushed or \
             --value-bytes"
        );
        Err(Error::Usage { reason })
    }

    /// Returns the size of the largest store.
    pub(crate) fn data(&self) -> Data {
        let stored = self.stored_mib.iter().max().map_or(0, |mib| mib << 20);
        let bytes = stored + self.unflushed.iter().sum::<u64>() * self.value_bytes;
        Data { bytes, flags: Some("--stored-mib or --unflushed") }
    }
}

/// Measures every combination of store size and unflushed entries, or stops at the first loss.
/// Fails on a store error or if the child cannot run.
pub(crate) fn run(session: &Session, args: &RecoveryArgs) -> Result<Facts> {
    let mut rows = Vec::new();
    let mut all = Found::default();
    let dir = &session.dir().join(STORE);

    'sizes: for &stored_mib in &args.stored_mib {
        session.announce(format!("filling a store of {stored_mib} MiB"));
        let set = DataSet::of_bytes(stored_mib << 20, args.value_bytes);
        fill(&set, dir, args.common.sync_method)?;

        // `fill` has written version 1 of the values. Each child writes a new version, so that an
        // older value cannot pass for a write that was lost.
        let mut baseline = None;
        for (version, &unflushed) in (2..).zip(&args.unflushed) {
            session.describe(format!("recovering {unflushed} writes after a kill"));
            if baseline.is_some() {
                // Closing flushes nothing, so this run would also replay the earlier runs' entries.
                let db = Engine::open(dir, options(args.common.sync_method))?;
                flush_and_compact(db, dir, args.common.sync_method)?;
            }

            kill_writer(args, dir, unflushed, version)?;
            let run = measure(args, &set, dir, unflushed, version)?;
            let baseline = *baseline.get_or_insert((unflushed, run.median()));
            rows.push(run.row(unflushed, baseline));
            all.add(run.found);

            if all.missing + all.wrong > 0 {
                session.keep();
                break 'sizes;
            }
            session.check()?;
        }
        std::fs::remove_dir_all(dir).map_err(Error::path("remove", dir))?;
    }

    let pairs = vec![
        ("bench", "recovery".into()),
        ("value_bytes", args.value_bytes.into()),
        ("rounds", args.rounds.into()),
        ("runs", Value::Array(rows)),
        ("read_right", all.right.into()),
        ("read_missing", all.missing.into()),
        ("read_wrong", all.wrong.into()),
    ];
    Ok(Facts { pairs, good: all.missing == 0 && all.wrong == 0 })
}

/// Creates a closed store that holds `set` in tables.
fn fill(set: &DataSet, dir: &Path, sync_method: Option<SyncMethod>) -> Result<()> {
    let db = Engine::open(dir, EngineOptions { sync_method, ..EngineOptions::default() })?;
    set.write(&db, THREADS)?;
    flush_and_compact(db, dir, sync_method)
}

/// Closes `db`, which is in `dir`, and leaves nothing to replay or to compact.
fn flush_and_compact(db: Engine, dir: &Path, sync_method: Option<SyncMethod>) -> Result<()> {
    db.flush()?;
    db.close()?;
    drop(db);

    // Finish compaction now so that it does not disturb the measurement.
    let options = EngineOptions { background: false, sync_method, ..EngineOptions::default() };
    let db = Engine::open(dir, options)?;
    while db.work()? == Worked::Done {
        interrupt::check()?;
    }
    Ok(db.close()?)
}

fn millis(time: Duration) -> Value {
    let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
    (f64::from(micros) / 1000.0).into()
}

/// Starts a child process, waits until it has written its entries, and kills it.
fn kill_writer(args: &RecoveryArgs, dir: &Path, count: u64, version: u64) -> Result<()> {
    let mut command = crate::child("recovery-writer")?;
    command.arg("--dir").arg(dir);
    for (name, value) in
        [("--count", count), ("--value-bytes", args.value_bytes), ("--generation", version)]
    {
        command.arg(name).arg(value.to_string());
    }
    if let Some(sync_method) = args.common.sync_method {
        command.args(["--wal-sync-method", sync_method.name()]);
    }
    let program = command.get_program().into();
    let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut writer = Writer(spawned.map_err(|source| Error::Spawn { program, source })?);
    let stdout = writer.0.stdout.take().expect("standard output is a pipe");
    let mut line = String::new();
    // A read error is reported as an early exit.
    let _ = BufReader::new(stdout).read_line(&mut line);
    match line.trim() {
        WRITTEN => Ok(()),
        other => Err(Error::EarlyExit { output: other.to_owned() }),
    }
}

/// A child process that is killed on drop.
struct Writer(Child);

impl Drop for Writer {
    fn drop(&mut self) {
        // Both calls fail only if the child has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The main function of the child: writes the entries, prints a line and waits to be killed.
///
/// Returns only if the store cannot be opened or written.
pub(crate) fn write_and_wait(args: &WriterArgs) -> Error {
    match write(args) {
        Ok(_db) => {
            // This fails only if the parent has exited.
            let _ = writeln!(std::io::stdout(), "{WRITTEN}");
            // Standard input closes if the parent dies, so the child does not outlive it.
            let _ = std::io::stdin().read(&mut [0]);
            std::process::abort();
        }
        // The parent has got the same signal, and reports it.
        Err(Error::Interrupted) => std::process::exit(EXIT_CANNOT.into()),
        Err(error) => error,
    }
}

fn write(args: &WriterArgs) -> Result<Engine> {
    // The entries would overwrite keys in the store of a user who runs this command by hand.
    if !args.dir.ends_with(STORE) {
        return Err(Error::Usage { reason: "this command is internal; run `recovery`".into() });
    }

    let db = Engine::open(&args.dir, options(args.sync_method))?;
    let set = DataSet { count: args.count, value_len: args.value_bytes };
    for number in 0..args.count {
        interrupt::check()?;
        let mut batch = Batch::new();
        let value = set.value(number, args.generation);
        batch.put(KeyspaceId::DEFAULT, &DataSet::key(number), &value)?;
        // There is one log, so syncing the last entry makes all of them durable.
        let is_last = number + 1 == args.count;
        db.write(&batch, if is_last { Durability::Disk } else { Durability::Memory })?;
    }
    Ok(db)
}

/// The measurements of one store.
struct Run {
    /// The duration of the first open after the kill.
    first: Duration,
    /// The durations of all opens, sorted.
    times: Vec<Duration>,
    log_bytes_read: u64,
    log_bytes_rewritten: u64,
    tables: usize,
    stored_bytes: u64,
    found: Found,
}

impl Run {
    fn median(&self) -> Duration {
        self.times[self.times.len() / 2]
    }

    /// Returns a row of the report. `baseline` has the entries and the time of the first run on the
    /// same store. Subtracting it cancels the fixed cost of opening:
    /// `us_per_entry = (time - baseline time) / (entries - baseline entries)`.
    fn row(&self, unflushed: u64, baseline: (u64, Duration)) -> Value {
        let more = unflushed.saturating_sub(baseline.0);
        let longer = self.median().saturating_sub(baseline.1).as_nanos();
        let each = u32::try_from(longer / u128::from(more.max(1))).unwrap_or(u32::MAX);
        json!({
            "stored_bytes": self.stored_bytes,
            "tables": self.tables,
            "unflushed": unflushed,
            "open_first_ms": millis(self.first),
            "open_ms": millis(self.median()),
            "open_min_ms": millis(self.times[0]),
            "open_max_ms": millis(self.times[self.times.len() - 1]),
            "us_per_entry": (more > 0).then(|| f64::from(each) / 1000.0),
            "log_bytes_read": self.log_bytes_read,
            "log_bytes_rewritten": self.log_bytes_rewritten,
            "lost": self.found.missing + self.found.wrong,
        })
    }
}

fn measure(
    args: &RecoveryArgs,
    set: &DataSet,
    dir: &Path,
    unflushed: u64,
    version: u64,
) -> Result<Run> {
    let open = || {
        let started = Instant::now();
        let db = Engine::open(dir, options(args.common.sync_method))?;
        Ok::<_, Error>((started.elapsed(), db))
    };

    let (first, db) = open()?;
    let replayed = db.applied().0 - db.flushed().0;
    assert!(replayed <= unflushed, "{replayed} entries were replayed instead of {unflushed}");

    let stats = db.stats().0;
    let mut run = Run {
        first,
        times: vec![first],
        log_bytes_read: db.recovery().bytes_read,
        log_bytes_rewritten: db.recovery().bytes_rewritten,
        tables: stats.levels.iter().map(|level| level.tables).sum::<usize>() + stats.values.files,
        stored_bytes: stats.stored_bytes(),
        found: read_back(&db, set, unflushed, version)?,
    };
    db.close()?;
    drop(db);

    for _ in 1..args.rounds {
        interrupt::check()?;
        let (took, db) = open()?;
        run.times.push(took);
        db.close()?;
    }
    run.times.sort();
    Ok(run)
}

/// Verifies every entry that the killed child wrote.
fn read_back(db: &Engine, set: &DataSet, unflushed: u64, version: u64) -> Result<Found> {
    let mut found = Found::default();
    for number in 0..unflushed {
        let value = db.get(KeyspaceId::DEFAULT, &DataSet::key(number))?;
        found.take(value.as_deref(), &set.value(number, version));
    }
    Ok(found)
}
