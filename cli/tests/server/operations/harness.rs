//! A server process with arbitrary flags, and helpers that run other programs.

use std::path::Path;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

use crate::common::directory::Directory;
use crate::common::process::{Client, await_answer, clean_command, own_port, serve};

/// A server that is killed on drop. It runs in the parent of its data directory, so flags can name
/// files there by relative paths.
pub(super) struct Server {
    pub(super) dir: Directory,
    pub(super) port: u16,
    pub(super) child: Child,
}

impl Server {
    /// Starts a server with the space-separated `flags`.
    pub(super) fn start(flags: &str) -> Self {
        Self::start_in(Directory::new(), flags, |_| {})
    }

    /// Like `start`, in a prepared directory and with a chance to adjust the command.
    pub(super) fn start_in(dir: Directory, flags: &str, adjust: impl FnOnce(&mut Command)) -> Self {
        let port = own_port();
        let child = serve(|command| {
            let common = format!("--dir data --port {port} --write-timeout-ms 60000");
            command.current_dir(dir.sibling(""));
            adjust(command.args(common.split(' ')).args(flags.split_whitespace()));
        });
        Self { dir, port, child }
    }

    pub(super) fn client(&self) -> Client {
        Client::connect(self.port).unwrap()
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Runs redis-cli next to the data directory and returns its output.
    pub(super) fn redis_cli(&self, arguments: &str) -> String {
        run("redis-cli", &self.dir.sibling(""), arguments).1
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a program in `dir` and returns its exit code and combined output.
pub(super) fn run(program: &str, dir: &Path, arguments: &str) -> (i32, String) {
    let mut command = clean_command(program);
    let output = command.current_dir(dir).args(arguments.split_whitespace()).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
    (output.status.code().unwrap(), text)
}

/// Runs the `strandline` binary next to a data directory.
pub(super) fn strandline(dir: &Directory, arguments: &str) -> (i32, String) {
    run(env!("CARGO_BIN_EXE_strandline"), &dir.sibling(""), arguments)
}

/// Returns whether a command line succeeds on this machine, and prints a note if it does not.
pub(super) fn is_available(command_line: &str) -> bool {
    let works = clean_command("sh").args(["-c", command_line]).output().unwrap().status.success();
    if !works {
        println!("skipped: `{command_line}` fails here");
    }
    works
}

/// Waits until a file contains `expected`, and returns its contents.
pub(super) fn await_file(path: &Path, expected: &str) -> String {
    await_answer(expected, || std::fs::read_to_string(path).ok(), |text| text.contains(expected))
}
