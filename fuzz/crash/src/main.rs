//! `strandline fuzz` as a program of its own, which needs only the library.

use std::process::ExitCode;

use clap::Parser;
use crash_fuzzer::campaign::{self, CampaignArgs};
use strandline_toolkit::{error, interrupt};

const COMMAND: &str = "cargo run --release -p crash-fuzzer --";

/// Attack crash recovery with random programs and faults on a simulated disk.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(flatten)]
    campaign: CampaignArgs,
}

fn main() -> ExitCode {
    let args = Arguments::parse().campaign;
    error::exit("fuzz", interrupt::watch().and_then(|()| campaign::run(&args, COMMAND)))
}
