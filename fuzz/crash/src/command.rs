//! The subcommands that `strandline fuzz` and the program `crash-fuzzer` share.

use std::process::Command;

use clap::Subcommand;
use strandline_cli_common::error::Result;

use crate::disk::witness::{self, WitnessArgs};
use crate::disk::{self, DiskArgs};

/// A subcommand that works on a real disk.
#[derive(Debug, Subcommand)]
pub enum DiskCommand {
    /// Crash a real store with many threads, or test whether a disk survives a power cut.
    Disk(DiskArgs),
    /// Record the acknowledged writes of `fuzz disk`, on another machine.
    Witness(WitnessArgs),
    /// The child process of `fuzz disk`.
    #[command(hide = true)]
    DiskChild,
}

impl DiskCommand {
    /// Returns whether the result is good.
    ///
    /// `command` is how the user starts the fuzzer, such as `strandline fuzz`. `arguments` are
    /// those that this executable needs before a subcommand of the fuzzer, such as `fuzz`.
    pub fn run(&self, command: &str, arguments: &[&str]) -> Result<bool> {
        match self {
            DiskCommand::Disk(args) => {
                let program = strandline_cli_common::program()?;
                disk::run(args, command, &|| {
                    let mut child = Command::new(&program);
                    child.args(arguments).arg("disk-child");
                    child
                })
            }
            DiskCommand::Witness(args) => witness::serve(args),
            DiskCommand::DiskChild => disk::child::run(),
        }
    }
}
