//! The command line of the comparisons. `benches/README.md` describes the workloads.

use std::process::ExitCode;

use anyhow::Result;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use strandline_benches::suites::Plan;
use strandline_benches::sustained;

/// The exit code for a comparison that could not run.
const COULD_NOT_RUN: u8 = 3;

/// Measures Strandline and other stores on this machine, at equal durability. Each comparison takes
/// about three minutes by default, and a sustained load takes that long for each store.
#[derive(Debug, Parser)]
#[command(name = "compare")]
struct Cli {
    #[command(flatten)]
    plan: Plan,
    /// Print one JSON object per result instead of text.
    #[arg(long, global = true)]
    json: bool,
}

fn main() -> ExitCode {
    // A sustained load starts this program again, as a child process for each store.
    let result = if let Some(result) = sustained::child::run_if_requested() {
        result.map(|()| ExitCode::SUCCESS)
    } else {
        run(&Cli::parse())
    };
    result.unwrap_or_else(|error| {
        eprintln!("compare: {error:#}");
        ExitCode::from(COULD_NOT_RUN)
    })
}

fn run(cli: &Cli) -> Result<ExitCode> {
    if let Some(heading) = cli.plan.heading()
        && !cli.json
    {
        println!("{heading}");
    }

    let mut is_empty = true;
    let mut is_all_skipped = true;
    cli.plan.run(&mut |entry| {
        println!("{}", if cli.json { entry.json() } else { entry.text() });
        is_empty = false;
        is_all_skipped &= entry.is_skipped();
    })?;

    if is_empty {
        let message = "no row matches --workload, --peer, --concurrency and --pipeline";
        Cli::command().error(ErrorKind::InvalidValue, message).exit();
    }
    if is_all_skipped {
        eprintln!("compare: nothing could be measured; each result gives the reason");
        return Ok(ExitCode::from(COULD_NOT_RUN));
    }
    Ok(ExitCode::SUCCESS)
}
