//! Starts the processes of servers and of subcommands, and knows where each server has logged.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use strandline_cli_common::error::Result;
use strandline_disk::sync::lock;

use super::process::{self, ServerProcess, clean_command};
use super::{Network, Sandbox};

/// The program, the logs and the settings that the processes of some servers share.
pub struct Launcher {
    program: fn() -> Result<PathBuf>,
    log_dir: PathBuf,
    timeout: Duration,
    adjust: Box<dyn Fn(&mut Command) + Send + Sync>,
    /// The process group of a sandbox, which all children join.
    group: Option<i32>,
    network: Option<Network>,
    /// The node of each process that has been started. Each process has its own log file.
    starts: Mutex<Vec<u64>>,
}

impl Launcher {
    /// Creates a launcher for the `strandline` whose path `program` returns.
    ///
    /// The servers log to files in `log_dir`, and must be ready within `timeout`. `adjust` changes
    /// the command of each server, after its own flags have been added.
    pub fn new(
        program: fn() -> Result<PathBuf>,
        log_dir: &Path,
        timeout: Duration,
        adjust: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Launcher {
        Launcher {
            program,
            log_dir: log_dir.to_owned(),
            timeout,
            adjust: Box::new(adjust),
            group: None,
            network: None,
            starts: Mutex::default(),
        }
    }

    /// Makes all children end with the sandbox, and makes the servers known to the relays.
    pub(super) fn within(self, sandbox: &Sandbox, network: &Network) -> Launcher {
        Launcher { group: Some(sandbox.group()), network: Some(network.clone()), ..self }
    }

    /// Returns a command for `strandline`.
    pub(super) fn command(&self) -> Result<Command> {
        Ok(clean_command((self.program)()?))
    }

    /// Starts a process of the node `id`, and waits until it accepts connections. `command` must
    /// end with the path of `strandline`, and `add_flags` adds the flags of `serve`.
    pub(super) fn launch(
        &self,
        id: u64,
        command: Command,
        add_flags: impl FnOnce(&mut Command),
    ) -> Result<ServerProcess> {
        let log = self.next_log(id);
        let mut process = ServerProcess::spawn(command, &log, |command| {
            add_flags(command);
            (self.adjust)(command);
            self.confine(command);
        })?;

        // A node calls its peers before it is ready.
        if let Some(network) = &self.network {
            network.register(id, process.id());
        }
        process.await_ready(self.timeout)?;
        Ok(process)
    }

    /// Runs a subcommand to its end, with `paths` after its `words`.
    pub(super) fn run(&self, words: &str, paths: &[&Path]) -> Result<()> {
        let mut command = self.command()?;
        self.confine(&mut command);
        process::run_command(command, words, paths).map(drop)
    }

    /// Makes a command join the process group of the sandbox, if there is one.
    pub(super) fn confine(&self, command: &mut Command) {
        if let Some(group) = self.group {
            command.process_group(group);
        }
    }

    /// Returns the node and the log file of each process that has been started, oldest first.
    pub(super) fn logs(&self) -> Vec<(u64, PathBuf)> {
        let starts = lock(&self.starts);
        starts.iter().enumerate().map(|(start, id)| (*id, self.log_path(start))).collect()
    }

    fn next_log(&self, id: u64) -> PathBuf {
        let mut starts = lock(&self.starts);
        starts.push(id);
        self.log_path(starts.len() - 1)
    }

    fn log_path(&self, start: usize) -> PathBuf {
        self.log_dir.join(format!("log-{start}"))
    }
}
