//! The durability benchmark, which is also `strandline bench`: measures this build on this machine.
//!
//! Without arguments it reports what durability costs, and the scaling with threads. With the flags
//! of a [`workload`] it runs that load instead. With `--replicas` or `--listen`, the store has
//! nodes in separate processes. `recovery` measures how fast a store opens after a crash.
//!
//! Each run uses a new temporary directory under `--dir`. Compare only results from the same
//! machine, directory and minute. `store-admin doctor` shows what the disk can do.

#![deny(clippy::print_stdout)]

pub mod disk;
mod durability;
pub mod measure;
mod recovery;
mod session;
mod store;
pub mod workload;

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use clap::{Args, Subcommand};
use strandline_cli_common::error::{self, Error, Result};
use strandline_cli_common::output::print_error;
use strandline_cli_common::{interrupt, out, outln, program, quoted};
use strandline_disk::real::probe::PREFERENCE_ORDER;
use strandline_disk::simulated::Random;
use strandline_disk::{SyncMethod, durability_warning};

use session::Session;

/// The maximum duration of a run.
const SECONDS_MAX: u64 = 3600;
/// The maximum value size. Larger values would mostly measure memory bandwidth.
const VALUE_BYTES_MAX: u64 = 16 << 20;

/// Flags of `bench`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BenchArgs {
    /// The one layer to measure.
    #[command(subcommand)]
    target: Option<Target>,
    /// The flags without a subcommand.
    #[command(flatten)]
    durability: durability::DurabilityArgs,
}

/// Flags of every benchmark.
#[derive(Clone, Debug, Args)]
pub(crate) struct CommonArgs {
    /// An existing directory, in which the temporary directory is created. The default is the
    /// system's temporary directory, or /var/tmp if only that is durable.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The sync method: io_uring, pwritev2, direct-fdatasync, buffered-fdatasync or fsync. The
    /// default is to probe the disk.
    #[arg(long = "wal-sync-method", value_parser = parse_sync_method)]
    sync_method: Option<SyncMethod>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

impl CommonArgs {
    /// Returns the directory whose disk is measured.
    fn dir(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(|| {
            // Many distributions keep /tmp in memory, but /var/tmp must survive a reboot.
            let usual = std::env::temp_dir();
            let persistent = PathBuf::from("/var/tmp");
            let is_chosen = std::env::var_os("TMPDIR").is_some();
            let is_better = || {
                durability_warning(&usual).is_some() && durability_warning(&persistent).is_none()
            };
            if !is_chosen && persistent.is_dir() && is_better() { persistent } else { usual }
        })
    }

    #[cfg(test)]
    fn in_dir(dir: &std::path::Path) -> CommonArgs {
        CommonArgs { dir: Some(dir.into()), sync_method: None, json: false }
    }

    fn warn_if_not_durable(&self) {
        if let Some(warning) = durability_warning(&self.dir()) {
            print_error(format_args!("warning: {}", explain_warning(&warning)));
        }
    }
}

/// The available benchmarks.
#[derive(Debug, Subcommand)]
pub(crate) enum Target {
    /// Measure how long opening takes after a crash.
    Recovery(recovery::RecoveryArgs),
    /// The child process that `recovery` kills.
    #[command(hide = true)]
    RecoveryWriter(recovery::WriterArgs),
    /// The child process that holds one replica.
    #[cfg(feature = "replicated")]
    #[command(hide = true)]
    Replica,
}

/// Returns a command that runs a subcommand of this benchmark in a child process.
fn child(subcommand: &str) -> Result<Command> {
    let mut command = Command::new(program()?);
    // In the binary `strandline`, the benchmark is itself a subcommand.
    command.args(std::env::args_os().nth(1).filter(|word| word == "bench")).arg(subcommand);
    Ok(command)
}

/// Says how to repeat this command in a build that has the feature `replicated`.
fn without_replicas() -> String {
    let words: Vec<_> = std::env::args_os().skip(1).map(quoted).collect();
    format!(
        "this build has no replicas; run: cargo run --release -p durability-bench --features \
         replicated -- {}",
        words.join(" ")
    )
}

/// Returns incompressible bytes, which are the same in every run.
fn noise(len: u64) -> Vec<u8> {
    let mut bytes = vec![0; to_usize(len)];
    Random::new(1).fill(&mut bytes);
    bytes
}

/// Converts a number that the argument parser has already bounded.
fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("bounded by the parser of arguments")
}

/// Parses the name of a sync method.
fn parse_sync_method(name: &str) -> std::result::Result<SyncMethod, Error> {
    let found = PREFERENCE_ORDER.into_iter().find(|sync_method| sync_method.name() == name);
    found.ok_or_else(|| {
        let names: Vec<&str> =
            PREFERENCE_ORDER.iter().map(|sync_method| sync_method.name()).collect();
        Error::Usage { reason: format!("unknown sync method; choose one of {}", names.join(", ")) }
    })
}

/// Runs a benchmark. Exits with 0 on success, 1 if data read back was wrong or corrupt, 2 for wrong
/// usage, and 3 if it could not run.
pub fn run(args: BenchArgs) -> ExitCode {
    let outcome = match &args.target {
        None => durability::run(&args.durability),
        Some(Target::Recovery(args)) => report_recovery(args),
        Some(Target::RecoveryWriter(args)) => {
            interrupt::watch().and_then(|()| Err(recovery::write_and_wait(args)))
        }
        #[cfg(feature = "replicated")]
        Some(Target::Replica) => Err(durability::cluster::serve_parent()),
    };

    // A wrong read ends the run without figures, but it is a result that a script wants to read.
    let common = match &args.target {
        Some(Target::Recovery(args)) => &args.common,
        _ => &args.durability.common,
    };
    if let Err(Error::Wrong { reason }) = &outcome
        && common.json
    {
        outln!("{}", serde_json::json!({ "failure": reason }));
    }
    error::exit("bench", outcome)
}

fn report_recovery(args: &recovery::RecoveryArgs) -> Result<bool> {
    args.check()?;
    interrupt::watch()?;

    let mut facts = Session::run(&args.common, args.data(), |session| {
        session.expect(args.stored_mib.len());
        recovery::run(session, args)
    })?;
    let warning = durability_warning(&args.common.dir());
    facts.pairs.extend(warning.map(|warning| ("durability_warning", warning.into())));

    if args.common.json {
        outln!("{}", facts.json())
    } else {
        out!("{}", facts.table())
    }
    Ok(facts.good)
}

/// Says what a [`durability_warning`] means for the results.
fn explain_warning(warning: &str) -> String {
    format!(
        "These writes are not durable, so their speed proves nothing: {warning}. Use --dir to name \
         a directory on another mount."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_methods_are_found_by_name() {
        assert_eq!(parse_sync_method("pwritev2").unwrap(), SyncMethod::Pwritev2);
        let error = parse_sync_method("simulated").expect_err("only for tests");
        assert!(error.to_string().contains("io_uring"), "{error}");
    }
}
