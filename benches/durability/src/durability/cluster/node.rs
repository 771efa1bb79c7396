//! Starts, kills and talks to the process that holds the replica of a node.
//!
//! That process is a child of the command that the user has started on its machine. The command
//! thus survives when the replica is killed, and either of the two can clean up after the other.

use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use strandline_cli_common::error::{Error, Result};

use super::link::{Link, Role};
use super::replica::{Request, Setup};
use crate::session::Session;

/// A killed process does not end while it waits for a hung disk, so the wait for it is limited.
const KILL_WAIT_MAX: Duration = Duration::from_secs(30);
const KILL_POLL: Duration = Duration::from_millis(2);

/// A node, as the first node sees it.
pub(super) enum Node {
    Local(Process),
    /// The command on another machine, which runs [`relay`].
    Remote(Link),
}

impl Node {
    pub(super) fn link(&self) -> &Link {
        match self {
            Node::Local(process) => &process.link,
            Node::Remote(link) => link,
        }
    }

    /// Sends a request, whose reply will arrive on [`Node::link`].
    pub(super) fn send(&mut self, request: &Request) -> Result<()> {
        match self {
            Node::Local(process) => process.send(request)?,
            Node::Remote(link) => link.send(request),
        }
        Ok(())
    }
}

/// The child process of a replica. Dropping this kills it.
pub(super) struct Process {
    setup: Box<Setup>,
    child: Child,
    link: Link,
}

impl Process {
    pub(super) fn start(setup: Setup) -> Result<Process> {
        let mut command = crate::child("replica")?;
        let program = command.get_program().into();
        // In a process group of its own, it survives a SIGKILL for the group, and can clean up.
        strandline_cli_common::process::use_own_group(&mut command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|source| Error::Spawn { program, source })?;

        let (input, output) = child.stdout.take().zip(child.stdin.take()).expect("both are pipes");
        let link = Link::over_pipes(format!("node {}", setup.name), Role::Dialler, input, output);
        link.send(&setup);
        Ok(Process { setup: setup.into(), child, link })
    }

    fn send(&mut self, request: &Request) -> Result<()> {
        if let Request::Kill = request {
            // The new process only waits. It starts first, so that there is always one to clean up.
            *self = Process::start(Setup::clone(&self.setup))?;
        }
        self.link.send(request);
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This comes before the pipes close, which would make the child remove the directory.
        // Both calls fail only if it has already exited.
        let _ = self.child.kill();
        let start = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) && start.elapsed() < KILL_WAIT_MAX {
            std::thread::sleep(KILL_POLL);
        }
    }
}

/// Passes the requests of the first node to this node's replica, until the run has ended.
pub(super) fn relay(session: &Session, first: &Link, process: &mut Process) -> Result<()> {
    session.describe("running the requests of the first node".into());
    loop {
        let request = first.receive(|| session.check().and_then(|()| process.link.check()))?;
        process.send(&request)?;
        let reply: Value = process.link.receive(|| session.check().and_then(|()| first.check()))?;
        first.send(&reply);

        if let Request::Finish = request {
            return Ok(());
        }
    }
}
