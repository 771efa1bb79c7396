//! `strandline fuzz`: injects faults, and checks that every acknowledged write survives them.
//!
//! Without a subcommand it runs the [`crash_fuzzer`] on a simulated disk, and `disk` runs it on a
//! real one. The [`cluster`] fuzzer attacks real server processes, briefly or as a soak test.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use crash_fuzzer::DiskCommand;
use crash_fuzzer::campaign::{self, CampaignArgs};
use strandline_cli_common::{error, interrupt};
use strandline_harness as cluster;

const COMMAND: &str = "strandline fuzz";

/// Flags of `fuzz`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct FuzzArgs {
    #[command(subcommand)]
    target: Option<Target>,
    #[command(flatten)]
    campaign: CampaignArgs,
}

#[derive(Debug, Subcommand)]
enum Target {
    #[command(flatten)]
    Disk(DiskCommand),
    /// Check the history of real server processes under faults.
    Cluster(cluster::ClusterArgs),
    /// Do so for an hour with much data and backups, and chart the use of resources.
    Soak(cluster::soak::SoakArgs),
}

/// Exits with 0 if everything survived, with 1 after a failure, and with 3 if it could not run.
pub(crate) fn run(args: &FuzzArgs) -> ExitCode {
    let outcome = interrupt::watch().and_then(|()| match &args.target {
        Some(Target::Disk(command)) => command.run(COMMAND, &["fuzz"]),
        Some(Target::Cluster(args)) => cluster::run(args),
        Some(Target::Soak(args)) => cluster::soak::run(args),
        None => campaign::run(&args.campaign, COMMAND),
    });
    error::exit("fuzz", outcome)
}
