//! The command line of `strandline`. The tools, the import and the export have their own crates.
//!
//! | exit code | meaning |
//! |---|---|
//! | 0 | success |
//! | 1 | a bad result, such as lost writes or corruption |
//! | 2 | wrong usage |
//! | 3 | the subcommand could not run |

#![deny(clippy::print_stdout)]

mod admin;
mod backup;
mod cluster;
mod config;
mod fuzz;
mod notify;
mod serve;
mod server_error;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use strandline_cli_common::{error, out};
use strandline_harness::demo;
use strandline_migration::{export, import};

use config::flags::{self, SettingFlags};

/// Strandline: a persistent key-value server that does not lose acknowledged writes.
#[derive(Debug, Parser)]
#[command(name = "strandline", version, propagate_version = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node.
    ///
    /// Every setting can also be given in the configuration file, or in the environment as
    /// STRANDLINE_NAME. Flags override the environment, which overrides the file.
    Serve(SettingFlags),
    /// Inspect and change a cluster.
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Take, list, check and expire backups.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Restore a backup into an empty directory.
    Restore(backup::RestoreArgs),
    /// Copy data from an RDB file or from a running Redis or Valkey.
    Import(import::ImportArgs),
    /// Copy data to an RDB file or to a running Redis or Valkey.
    Export(export::ExportArgs),
    /// Check or show the settings.
    #[command(subcommand)]
    Config(config::Command),
    /// Check the alert channels.
    #[command(subcommand)]
    Notify(notify::Command),
    /// Write at full speed, kill the server, restart it and verify every acknowledged write.
    Demo(demo::DemoArgs),
    /// Measure what durability costs on this machine, or run your own load.
    Bench(durability_bench::BenchArgs),
    /// Attack crash recovery on a simulated disk, on a real one, or in a cluster.
    Fuzz(fuzz::FuzzArgs),
    #[command(flatten)]
    Admin(store_admin::Command),
    /// Print a completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

/// Runs the subcommand that the arguments of this process name.
pub fn run() -> ExitCode {
    strandline_disk::set_admin_program("strandline");
    let arguments = flags::join_values(std::env::args_os().collect());
    let arguments = match flags::hide_secrets(&arguments) {
        Ok(arguments) => arguments,
        Err(error) => return error::exit("start-up", Err(error)),
    };
    let arguments = match Arguments::try_parse_from(arguments) {
        Ok(arguments) => arguments,
        Err(error) => {
            // A failure to print cannot be reported. Clap's code is 0 for help and 2 for errors.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(error::EXIT_USAGE));
        }
    };

    match arguments.command {
        Command::Serve(settings) => serve::run(&settings),
        Command::Cluster(command) => cluster::run(&command),
        Command::Backup(command) => backup::run(&command),
        Command::Restore(arguments) => backup::restore(&arguments),
        Command::Import(arguments) => import::run(&arguments),
        Command::Export(arguments) => backup::export(&arguments),
        Command::Config(command) => error::exit("config", config::run(&command).map(|()| true)),
        Command::Notify(command) => error::exit("notify test", notify::run(&command)),
        Command::Demo(arguments) => demo::run(arguments),
        Command::Bench(arguments) => durability_bench::run(arguments),
        Command::Fuzz(arguments) => fuzz::run(&arguments),
        Command::Admin(command) => error::exit(command.name(), command.run(&admin::Server)),
        Command::Completions { shell } => print_completions(shell),
    }
}

fn print_completions(shell: clap_complete::Shell) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "strandline", &mut script);
    out!("{}", String::from_utf8_lossy(&script));
    ExitCode::SUCCESS
}
