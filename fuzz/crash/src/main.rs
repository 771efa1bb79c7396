//! `strandline fuzz` as a program of its own, which needs only the library.

use std::process::ExitCode;

use clap::Parser;
use crash_fuzzer::DiskCommand;
use crash_fuzzer::campaign::{self, CampaignArgs};
use strandline_cli_common::{error, interrupt};

const COMMAND: &str = if cfg!(feature = "replicated") {
    "cargo run --release -p crash-fuzzer --features replicated --"
} else {
    "cargo run --release -p crash-fuzzer --"
};

/// Attack crash recovery with random programs and faults on a simulated disk, or on a real one.
#[derive(Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<DiskCommand>,
    #[command(flatten)]
    campaign: CampaignArgs,
}

fn main() -> ExitCode {
    let args = Arguments::parse();
    let outcome = interrupt::watch().and_then(|()| match &args.command {
        Some(command) => command.run(COMMAND, &[]),
        None => campaign::run(&args.campaign, COMMAND),
    });
    error::exit("fuzz", outcome)
}
