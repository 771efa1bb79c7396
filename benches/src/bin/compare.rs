//! The command line of the comparisons. `docs/benchmarks/README.md` describes the workloads.

use std::process::ExitCode;

use anyhow::Result;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use strandline_benches::report;
use strandline_benches::suites::Plan;
use strandline_benches::workloads::log_process;

/// The exit code for a comparison that could not run.
const COULD_NOT_RUN: u8 = 3;

/// Measures Strandline and other stores on this machine, at equal durability. Each comparison takes
/// about three minutes by default, and `engine` ends with ten minutes of overwrites for each store.
#[derive(Debug, Parser)]
#[command(name = "compare")]
struct Cli {
    #[command(flatten)]
    plan: Plan,
    /// Print one JSON object per row instead of a table.
    #[arg(long, global = true)]
    json: bool,
}

fn main() -> ExitCode {
    let result = match log_process::run_if_requested() {
        Some(error) => Err(error),
        None => run(&Cli::parse()),
    };
    result.unwrap_or_else(|error| {
        eprintln!("compare: {error:#}");
        ExitCode::from(COULD_NOT_RUN)
    })
}

fn run(cli: &Cli) -> Result<ExitCode> {
    if !cli.json {
        println!("{}", report::HEADING);
    }
    let mut rows = Vec::new();
    cli.plan.run(&mut |row| {
        println!("{}", if cli.json { row.json() } else { row.line() });
        rows.push(row);
    })?;
    if rows.is_empty() {
        let message = "no row matches --workload, --peer and --concurrency";
        Cli::command().error(ErrorKind::InvalidValue, message).exit();
    }
    if rows.iter().all(report::Row::is_skipped) {
        eprintln!("compare: nothing could be measured; each skipped row gives the reason");
        return Ok(ExitCode::from(COULD_NOT_RUN));
    }
    Ok(ExitCode::SUCCESS)
}
