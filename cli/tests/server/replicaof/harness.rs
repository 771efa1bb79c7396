//! Standalone server processes that can be killed and restarted on the same port and directory.

use std::process::Child;

use crate::common::directory::Directory;
use crate::common::process::{Client, await_answer, own_port, serve};

/// A restartable server process.
pub(crate) struct Process {
    pub(crate) dir: Directory,
    pub(crate) port: u16,
    flags: Vec<String>,
    child: Option<Child>,
}

impl Process {
    /// Starts a node with an empty directory.
    pub(crate) fn start(flags: &[&str]) -> Self {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let mut process = Self { dir: Directory::new(), port: own_port(), flags, child: None };
        process.restart();
        process
    }

    /// Starts the process again.
    pub(crate) fn restart(&mut self) {
        self.child = Some(serve(|command| {
            command
                .args(["--listen", &format!("127.0.0.1:{}", self.port), "--dir"])
                .arg(&self.dir.0)
                .args(&self.flags)
                .env("STRANDLINE_WRITE_TIMEOUT_MS", "60000");
        }));
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Deletes the data directory, as if the disk had been replaced.
    pub(crate) fn wipe(&self) {
        std::fs::remove_dir_all(&self.dir.0).unwrap();
    }

    pub(crate) fn client(&self) -> Client {
        client_of(self.port)
    }

    /// Sends one command on a new connection, like redis-cli.
    pub(crate) fn ask(&self, line: &str) -> String {
        self.client().ask(line)
    }

    /// Waits until the reply to `line` contains `expected`.
    pub(crate) fn await_answer(&self, line: &str, expected: &str) -> String {
        let ask = || Some(authenticated(self.port)?.ask(line));
        await_answer(line, ask, |answer| answer.contains(expected))
    }

    /// Waits until the link to the primary is up.
    pub(crate) fn await_link(&self) {
        self.await_answer("info replication", "master_link_status:up");
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1 {}", self.port)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Connects to `port` and authenticates with the password of these tests.
pub(crate) fn client_of(port: u16) -> Client {
    authenticated(port).unwrap()
}

/// Like `client_of`, but returns `None` if the node is down.
fn authenticated(port: u16) -> Option<Client> {
    let mut client = Client::connect(port)?;
    // The error from a node without a password is harmless.
    client.ask("auth tide");
    Some(client)
}
