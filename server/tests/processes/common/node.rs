//! One server process, which can be killed and restarted with the same port and directory.

use std::process::Command;

use rustix::process::Signal;
use strandline_cluster_fuzzer::ServerProcess;

use super::client::Client;
use super::directory::Directory;
use super::process::{
    await_answer, await_true, clean_command, own_port, run, send_signal, serve, strandline,
};

/// The data directory, and timeouts that suit a loaded machine.
const SERVER_FLAGS: &str = "--dir data --write-timeout-ms 60000";
const CLUSTER_FLAGS: &str =
    "--dir data --write-timeout-ms 20000 --election-ms 1000 --stall-max-ms 0";

/// A server that is killed on drop. It runs in the parent of its data directory, so flags can name
/// files there by relative paths.
pub(crate) struct Node {
    pub(crate) dir: Directory,
    pub(crate) port: u16,
    /// This is 0 on a standalone server.
    pub(crate) peer_port: u16,
    /// The password with which [`client`](Self::client) logs in.
    password: Option<&'static str>,
    flags: String,
    /// The flags that [`restart_with`](Self::restart_with) keeps.
    fixed_flags: &'static str,
    process: Option<ServerProcess>,
}

impl Node {
    /// Returns a node that has not been started yet.
    pub(crate) fn new(dir: Directory, port: u16, flags: String, fixed_flags: &'static str) -> Self {
        Self { dir, port, peer_port: 0, password: None, flags, fixed_flags, process: None }
    }

    /// Starts a standalone server with the space-separated `flags`.
    pub(crate) fn standalone(flags: &str) -> Self {
        Self::standalone_in(Directory::new(), flags, |_| {})
    }

    /// Like `standalone`, in a prepared directory and with a chance to adjust the command.
    pub(crate) fn standalone_in(
        dir: Directory,
        flags: &str,
        adjust: impl FnOnce(&mut Command),
    ) -> Self {
        let port = own_port();
        let mut node = Self::new(dir, port, format!("--port {port} {flags}"), SERVER_FLAGS);
        node.launch(adjust);
        node
    }

    /// Like `standalone`, with the password `tide`, which its clients send.
    pub(crate) fn protected(flags: &str) -> Self {
        let mut node = Self::standalone(&format!("--requirepass tide {flags}"));
        node.password = Some("tide");
        node
    }

    /// Starts a node with `cluster-enabled yes` that has no cluster yet.
    pub(crate) fn sharded(flags: &str) -> Self {
        Self::sharded_in(Directory::new(), flags)
    }

    /// Like `sharded`, in a prepared directory.
    pub(crate) fn sharded_in(dir: Directory, flags: &str) -> Self {
        Self::start_in(dir, |_, port, peer_port| {
            format!("--port {port} --cluster-port {peer_port} --cluster-enabled yes {flags}")
        })
    }

    /// Starts a node whose flags depend on its directory, its port and its peer port.
    pub(crate) fn start_with(flags: impl FnOnce(&Directory, u16, u16) -> String) -> Self {
        Self::start_in(Directory::new(), flags)
    }

    fn start_in(dir: Directory, flags: impl FnOnce(&Directory, u16, u16) -> String) -> Self {
        let [port, peer_port] = [own_port(), own_port()];
        let flags = flags(&dir, port, peer_port);
        let mut node = Self::new(dir, port, flags, CLUSTER_FLAGS);
        node.peer_port = peer_port;
        node.restart();
        node
    }

    /// Takes over a process that the test has started in its own way.
    pub(crate) fn adopt(dir: Directory, command: &mut Command) -> Self {
        let mut node = Self::new(dir, 0, String::new(), "");
        node.process = Some(ServerProcess::adopt(command.spawn().unwrap()));
        node
    }

    fn launch(&mut self, adjust: impl FnOnce(&mut Command)) {
        let flags = format!("{} {}", self.flags, self.fixed_flags);
        self.process = Some(serve(|command| {
            adjust(command.current_dir(self.dir.sibling("")).args(flags.split_whitespace()));
        }));
    }

    /// Kills the node if it runs, and starts it again.
    pub(crate) fn restart(&mut self) {
        self.kill();
        self.launch(|_| {});
    }

    /// Makes a node of a `Cluster` refuse requests as early as those of users do, from its next start.
    pub(crate) fn use_default_write_timeout(&mut self) {
        // The default would grow with the long election timeout of the tests.
        self.fixed_flags = "--write-timeout-ms 900";
    }

    /// Like `restart`, with other flags.
    pub(crate) fn restart_with(&mut self, flags: &str) {
        self.flags = flags.to_owned();
        self.restart();
    }

    /// Like `restart`, as if the disk had been replaced.
    pub(crate) fn wipe(&mut self) {
        self.kill();
        std::fs::remove_dir_all(&self.dir.0).unwrap();
        self.restart();
    }

    /// Kills the node with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(self.pid(), signal);
    }

    /// Sends SIGTERM, without waiting for the node to stop.
    pub(crate) fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Returns whether the node has been started, and not killed since.
    pub(crate) fn is_started(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn has_stopped(&mut self) -> bool {
        self.process.as_mut().is_none_or(|process| process.exit_status().is_some())
    }

    /// Waits for the process to end, and returns whether it has succeeded.
    pub(crate) fn await_exit(&mut self) -> bool {
        await_true("the exit", || self.has_stopped());
        self.process.take().unwrap().exit_status().unwrap().success()
    }

    /// Returns the host and the port, as `REPLICAOF` takes them.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1 {}", self.port)
    }

    pub(crate) fn client(&self) -> Client {
        self.try_client().unwrap()
    }

    /// Connects, or returns `None` if the node is down.
    pub(crate) fn try_client(&self) -> Option<Client> {
        let mut client = Client::connect(self.port)?;
        if let Some(password) = self.password {
            client.ask(&format!("auth {password}"));
        }
        Some(client)
    }

    /// Sends one command on a new connection.
    pub(crate) fn ask(&self, line: &str) -> String {
        self.client().ask(line)
    }

    /// Sends a command whose reply must be `OK`.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) {
        assert_eq!(self.ask(line), "OK", "{line}");
    }

    /// Repeats a command on new connections until the reply contains `word`, and returns it.
    pub(crate) fn await_word(&self, line: &str, word: &str) -> String {
        await_answer(line, || Some(self.try_client()?.ask(line)), |reply| reply.contains(word))
    }

    /// Makes this node a replica of `primary`, and waits until its link is up.
    #[track_caller]
    pub(crate) fn follow(&self, primary: &Node) {
        self.run(&format!("replicaof {}", primary.address()));
        self.await_link();
    }

    pub(crate) fn await_link(&self) {
        self.await_word("info replication", "master_link_status:up");
    }

    /// Runs a subcommand against this node, next to its data directory.
    pub(crate) fn admin(&self, arguments: &str) -> (i32, String) {
        strandline(&self.dir, &format!("{arguments} --node 127.0.0.1:{}", self.port))
    }

    /// Runs redis-cli next to the data directory and returns its output.
    pub(crate) fn redis_cli(&self, arguments: &str) -> String {
        let mut command = clean_command("redis-cli");
        run(command.current_dir(self.dir.sibling("")), arguments).1.trim().to_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process must end before its directory is removed.
        self.kill();
    }
}

/// Starts a primary and a replica that follows it.
pub(crate) fn primary_and_replica() -> (Node, Node) {
    let [primary, replica] = ["", ""].map(Node::standalone);
    replica.follow(&primary);
    (primary, replica)
}
