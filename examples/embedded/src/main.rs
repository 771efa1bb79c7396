//! Stores files, kills the writer in the middle, and verifies every acknowledged write.
//!
//! ```text
//! child:   put, put, put, ... kill -9
//!            \    \    \   a checksum of each acknowledged write, through a pipe
//! parent:                         recover -> verify -> store everything -> reopen -> verify
//! ```
//!
//! The calls of the library are all in [`store`]. A kill leaves the kernel's cache intact, so it is
//! milder than the power cuts that `cargo run --release -p crash-fuzzer` simulates.

mod input;
mod store;

use std::collections::HashSet;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Instant;

use clap::Parser;
use strandline_cli_common::error::{EXIT_BAD, EXIT_CANNOT};
use strandline_cli_common::process::{KILL, is_kill, kill_self};
use strandline_cli_common::report::{count, duration};
use strandline_cli_common::{outln, program, progress_bar, quoted, require_free_space};

use input::Input;
use store::FileStore;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const DOCUMENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");
const DEFAULT_STORE: &str = "file-store";
/// The room that a store needs for its log and its reserve.
const OVERHEAD_BYTES: u64 = 256 << 20;

/// Store files, kill the writer in the middle, recover, and verify every acknowledged write.
#[derive(Parser)]
struct Arguments {
    /// The file or folder to store. The default is Strandline's documentation.
    #[arg(group = "action")]
    input: Option<PathBuf>,
    /// The directory of the store. Each run replaces the files that an earlier one stored there.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_STORE)]
    store: PathBuf,
    /// Only list the files in the store.
    #[arg(long, group = "action")]
    list: bool,
    /// Only print this file from the store.
    #[arg(long, value_name = "NAME", group = "action")]
    get: Option<PathBuf>,
    /// Be the child process that is killed.
    #[arg(long, hide = true)]
    child: bool,
}

fn main() -> ExitCode {
    let is_closed_pipe = |error: &io::Error| error.kind() == ErrorKind::BrokenPipe;
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_BAD),
        Err(error) if error.downcast_ref().is_some_and(is_closed_pipe) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(EXIT_CANNOT)
        }
    }
}

/// Returns false if a write was lost.
fn run(args: &Arguments) -> Result<bool> {
    let dir = &args.store;
    let path = args.input.as_deref().unwrap_or(Path::new(DOCUMENTS));

    if args.list {
        FileStore::open_read_only(dir)?.list(&mut io::stdout())?;
    } else if let Some(name) = &args.get {
        FileStore::open_read_only(dir)?.get(name, &mut io::stdout())?;
    } else if args.child {
        write_until_killed(&Input::find(path, dir)?, dir)?;
    } else {
        return demonstrate(&Input::find(path, dir)?, dir);
    }
    Ok(true)
}

fn demonstrate(input: &Input, dir: &Path) -> Result<bool> {
    outln!("input      {input}");
    FileStore::prepare(dir)?;
    // Half of the input is written twice, and compactions need room too.
    require_free_space(dir, input.bytes().saturating_mul(3).saturating_add(OVERHEAD_BYTES))?;

    let acknowledged = run_child(input, dir)?;
    let done = count(acknowledged.len() as f64);
    outln!(
        "killed     the writer with {KILL} after {done} of {} writes",
        count(input.writes() as f64)
    );

    let started = Instant::now();
    let store = FileStore::open(dir)?;
    outln!("recovered  in {}", duration(started.elapsed().as_micros() as f64));
    if !verify(&store, acknowledged)? {
        return Ok(false);
    }

    // A put can safely be repeated, so it does not matter which unacknowledged ones have survived.
    let acknowledged = write_all(input, &store)?;
    store.close()?;
    let is_intact = verify(&FileStore::open_read_only(dir)?, acknowledged)?;

    let is_default = dir == Path::new(DEFAULT_STORE);
    let flag = if is_default { String::new() } else { format!(" --store {}", quoted(dir)) };
    outln!("\nThe store stays in {}. Open it with Db::open, or with:", dir.display());
    outln!("  cargo run --release -p embedded --{flag} --list");
    outln!("  cargo run --release -p embedded --{flag} --get={}", quoted(input.first_name()));
    Ok(is_intact)
}

/// The child process. It sends the signal itself, because its parent might not be scheduled before
/// the last write. The other threads are then in the middle of their puts.
fn write_until_killed(input: &Input, dir: &Path) -> Result<()> {
    let half = input.writes().div_ceil(2);
    let done = AtomicU64::new(0);

    FileStore::open(dir)?.write(input, |checksum| {
        writeln!(io::stdout(), "{checksum}")?;
        if done.fetch_add(1, Ordering::Relaxed) + 1 >= half {
            kill_self()?;
        }
        Ok(())
    })
}

/// Returns the checksums of the writes that the child has seen acknowledged before its death.
fn run_child(input: &Input, dir: &Path) -> Result<HashSet<u64>> {
    let mut command = Command::new(program()?);
    command.arg(input.path()).args(["--child", "--store"]).arg(std::path::absolute(dir)?);
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let output = BufReader::new(child.stdout.take().expect("standard output is a pipe"));

    let bar = progress_bar(false).with_message("writing until the kill");
    bar.set_length(input.writes());
    let mut acknowledged = HashSet::new();
    for line in output.lines() {
        acknowledged.insert(line?.parse()?);
        bar.inc(1);
    }

    let status = child.wait()?;
    if !is_kill(status) {
        return Err(format!("the writer ended before the kill ({status})").into());
    }
    Ok(acknowledged)
}

/// Stores the whole input, prints the rate and the syncs, and returns the checksums of the writes.
fn write_all(input: &Input, store: &FileStore) -> Result<HashSet<u64>> {
    let bar = progress_bar(false).with_message("writing everything");
    bar.set_length(input.writes());
    let (sender, checksums) = channel();

    let syncs_before = store.syncs()?;
    let started = Instant::now();
    store.write(input, |checksum| {
        bar.inc(1);
        Ok(sender.send(checksum)?)
    })?;
    let seconds = started.elapsed().as_secs_f64();
    bar.finish_and_clear();

    outln!(
        "stored     everything with {} syncs, at {} durable writes/s ({:.1} MB/s)",
        count((store.syncs()? - syncs_before) as f64),
        count(input.writes() as f64 / seconds),
        input.bytes() as f64 / 1e6 / seconds,
    );
    Ok(checksums.try_iter().collect())
}

/// Prints and returns whether the store has every acknowledged write, unchanged.
fn verify(store: &FileStore, acknowledged: HashSet<u64>) -> Result<bool> {
    let total = count(acknowledged.len() as f64);
    let lost = store.count_missing(acknowledged)?;
    outln!("verified   {total} acknowledged writes: {lost} lost or changed");
    Ok(lost == 0)
}
