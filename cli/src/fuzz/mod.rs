//! `strandline fuzz`: injects faults, and checks that every acknowledged write survives them.
//!
//! Without a subcommand it attacks the crash recovery of the [`storage`] on a simulated disk.

mod storage;

use std::process::ExitCode;

use clap::Args;

use crate::error;
use crate::harness::interrupt;

/// Flags of `fuzz`.
#[derive(Debug, Args)]
pub(crate) struct FuzzArgs {
    #[command(flatten)]
    storage: storage::StorageArgs,
}

/// Exits with 0 if everything survived, with 1 after a failure, and with 3 if it could not run.
pub(crate) fn run(args: &FuzzArgs) -> ExitCode {
    let outcome = interrupt::watch().and_then(|()| storage::run(&args.storage));
    error::exit("fuzz", outcome)
}
