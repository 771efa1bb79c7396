//! The simulator's command line.

mod canaries;
mod seeds;

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use strandline_simulation::world::profile::Profile;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulator::profiles;
use strandline_simulator::runner;

/// With the system's allocator, a run spends a fifth of its time on allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs a Strandline cluster on simulated disks, network and time, injects faults, and checks that
/// it stays correct.
#[derive(Debug, Parser)]
#[command(after_help = "Exit codes: 0 no seed failed, 1 a seed failed, 2 wrong usage.")]
#[command(subcommand_negates_reqs = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    /// Run this many seeds.
    #[arg(long, value_name = "N", required_unless_present_any = ["minutes", "seed"])]
    seeds: Option<u64>,
    /// Stop starting new seeds after this many minutes.
    #[arg(long, value_name = "M")]
    minutes: Option<u64>,
    /// Continue after ten failures.
    #[arg(long)]
    keep_going: bool,
    /// The profile to run, or `all` to cycle through them. See the `profiles` subcommand.
    #[arg(long, default_value = "default", value_parser = parse_profiles)]
    profile: &'static [Profile],
    /// Run one seed twice and print its details.
    #[arg(long, conflicts_with_all = ["seeds", "minutes"])]
    seed: Option<u64>,
    /// With --seed: print every event.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// With --seed: find the fault classes that the failure needs.
    #[arg(long, requires = "seed")]
    minimise: bool,
    /// With --seed: disable these fault classes.
    #[arg(long, requires = "seed", value_name = "CLASS,...")]
    #[arg(value_delimiter = ',', value_parser = parse_class)]
    without: Vec<FaultClass>,
    #[command(flatten)]
    common: Common,
}

// Options that apply both to seeds and to canaries.
#[derive(Debug, Args)]
struct Common {
    /// The first seed [default: derived from the time, or 1 for canaries].
    #[arg(long, global = true, value_name = "SEED")]
    from: Option<u64>,
    /// The number of worker threads.
    #[arg(long, global = true, default_value_t = 2)]
    threads: usize,
    /// Print the result as one JSON object.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check that every deliberate bug is caught (needs `--features canary`).
    Canaries {
        /// Run only the canaries with these names.
        #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
        only: Vec<String>,
    },
    /// List the profiles and fault classes.
    Profiles,
}

fn parse_profiles(name: &str) -> Result<&'static [Profile], &'static str> {
    match name {
        "all" => Ok(profiles::ALL),
        _ => profiles::named(name)
            .map(std::slice::from_ref)
            .ok_or("no such profile; the `profiles` subcommand lists them"),
    }
}

fn parse_class(name: &str) -> Result<FaultClass, &'static str> {
    FaultClass::named(name).ok_or("no such fault class; the `profiles` subcommand lists them")
}

impl Cli {
    /// Checks the constraint that clap's attributes cannot express.
    fn validate(self) -> Result<Self, clap::Error> {
        if self.seed.is_some() && self.profile.len() > 1 {
            let message = "--seed needs a single profile, not `all`";
            return Err(Self::command().error(ErrorKind::ArgumentConflict, message));
        }
        Ok(self)
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse().validate().unwrap_or_else(|error| error.exit());
    runner::catch_panics();
    let passed = match (&cli.command, cli.seed) {
        (Some(Command::Profiles), _) => {
            list_profiles();
            true
        }
        (Some(Command::Canaries { only }), _) => return canaries::run(only, &cli.common),
        (None, Some(seed)) => seeds::run_one(&cli, seed),
        (None, None) => seeds::run_many(&cli),
    };
    ExitCode::from(u8::from(!passed))
}

fn list_profiles() {
    println!("profiles:");
    for profile in profiles::ALL {
        println!("  {:13} {}", profile.name, profile.about);
    }
    let names: Vec<&str> = FaultClass::ALL.iter().map(|class| class.name()).collect();
    println!("fault classes: {}", names.join(" "));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(["simulator"].into_iter().chain(line.split_whitespace()))?.validate()
    }

    #[test]
    fn documented_command_lines_parse() {
        let cli = parse("--seeds 1000 --from 7 --profile votes --minutes 3 --json").unwrap();
        assert_eq!((cli.seeds, cli.common.from, cli.minutes), (Some(1000), Some(7), Some(3)));
        assert_eq!((cli.profile[0].name, cli.common.json), ("votes", true));
        let cli = parse("--seed 5 --without loss,kills --minimise --trace").unwrap();
        assert_eq!(cli.without, [FaultClass::Loss, FaultClass::Kills]);
        assert_eq!(parse("--seeds 9 --profile all").unwrap().profile.len(), profiles::ALL.len());
        let cli = parse("canaries --only raft/leader-counts-unsynced,raft/election-by-half --json")
            .unwrap();
        assert!(
            matches!(cli.command, Some(Command::Canaries { only }) if only == ["raft/leader-counts-unsynced", "raft/election-by-half"])
        );
    }

    #[test]
    fn usage_errors_name_the_wrong_argument() {
        for (line, named) in [
            ("", "--seeds"),
            ("--seeds", "--seeds"),
            ("--seeds many", "many"),
            ("--profile nice", "nice"),
            ("--without rain", "rain"),
            ("--seed 5 --profile all", "profile"),
            ("--frobnicate", "--frobnicate"),
        ] {
            assert!(parse(line).unwrap_err().to_string().contains(named), "{line}");
        }
    }
}
