//! `strandline fuzz`: injects faults, and checks that every acknowledged write survives them.
//!
//! Without a subcommand it attacks the crash recovery of the [`storage`] on a simulated disk.
//! [`cluster`] attacks real server processes, briefly or as a soak test. The demos run on its
//! nodes too.

mod cluster;
mod storage;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use crate::error;
use crate::harness::interrupt;
pub(crate) use cluster::{Endpoints, Nodes, Preset, Sandbox, Topology};

/// Flags of `fuzz`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct FuzzArgs {
    #[command(subcommand)]
    target: Option<Target>,
    #[command(flatten)]
    storage: storage::StorageArgs,
}

#[derive(Debug, Subcommand)]
enum Target {
    /// Check the history of real server processes under faults.
    Cluster(cluster::ClusterArgs),
    /// Do so for an hour with much data and backups, and chart the use of resources.
    Soak(cluster::soak::SoakArgs),
}

/// Exits with 0 if everything survived, with 1 after a failure, and with 3 if it could not run.
pub(crate) fn run(args: &FuzzArgs) -> ExitCode {
    let outcome = interrupt::watch().and_then(|()| match &args.target {
        Some(Target::Cluster(args)) => cluster::run(args),
        Some(Target::Soak(args)) => cluster::soak::run(args),
        None => storage::run(&args.storage),
    });
    error::exit("fuzz", outcome)
}
