//! `strandline bench` as a program of its own, which needs only the library.

use std::process::ExitCode;

use clap::Parser;

/// Measure what durability costs on this machine, or run your own load.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    #[command(flatten)]
    bench: durability_bench::BenchArgs,
}

fn main() -> ExitCode {
    durability_bench::run(Arguments::parse().bench)
}
