//! A [`Server`] of the harness in a temporary directory, with shorthands that panic on errors.

use std::borrow::{Borrow, BorrowMut};
use std::ops::{Deref, DerefMut};
use std::process::Command;

use rustix::process::Signal;
use strandline_harness::{Server, ServerProcess};
use strandline_redis::encoding::slot::slot_of;
use tempfile::TempDir;

use super::client::Client;
use super::directory::Directory;
use super::process::{
    PATIENCE, await_answer, await_true, clean_command, launcher, own_port, run, send_signal,
    strandline,
};

/// The data directory, and timeouts that suit a loaded machine.
const SERVER_FLAGS: &str = "--dir data --write-timeout-ms 60000";
const CLUSTER_FLAGS: &str =
    "--dir data --write-timeout-ms 20000 --election-ms 1000 --stall-max-ms 0";

/// A server that is killed on drop. It runs in the parent of its data directory, so flags can name
/// files there by relative paths.
pub(crate) struct Node {
    // Fields are dropped in this order, so the process ends before its directory is removed.
    server: Server,
    pub(crate) dir: Directory,
    _log_dir: TempDir,
    /// The password with which [`client`](Self::client) logs in.
    password: Option<&'static str>,
    /// The flags that [`restart_with`](Self::restart_with) keeps.
    fixed_flags: &'static str,
}

impl Node {
    /// Returns a node that has not been started yet. A standalone server has the peer port 0.
    pub(crate) fn new(
        dir: Directory,
        port: u16,
        peer_port: u16,
        flags: &str,
        fixed_flags: &'static str,
    ) -> Self {
        let log_dir = tempfile::tempdir().unwrap();
        let launcher = launcher(&dir, log_dir.path()).into();
        let server = Server::new(launcher, dir.0.clone(), ([127, 0, 0, 1], port).into(), peer_port);

        let mut node = Self { server, dir, _log_dir: log_dir, password: None, fixed_flags };
        node.set_flags(flags);
        node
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
        let mut node = Self::new(dir, port, 0, &format!("--port {port} {flags}"), SERVER_FLAGS);
        node.server.start_with(adjust).unwrap();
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

    /// Starts a node that has all slots.
    pub(crate) fn sole_master(flags: &str) -> Self {
        let node = Self::sharded(flags);
        node.run("cluster addslotsrange 0 16383");
        node
    }

    /// Starts a node whose flags depend on its directory, its port and its peer port.
    pub(crate) fn start_with(flags: impl FnOnce(&Directory, u16, u16) -> String) -> Self {
        Self::start_in(Directory::new(), flags)
    }

    fn start_in(dir: Directory, flags: impl FnOnce(&Directory, u16, u16) -> String) -> Self {
        let [port, peer_port] = [own_port(), own_port()];
        let flags = flags(&dir, port, peer_port);
        let mut node = Self::new(dir, port, peer_port, &flags, CLUSTER_FLAGS);
        node.restart();
        node
    }

    /// Takes over a process that the test has started in its own way.
    pub(crate) fn adopt(dir: Directory, command: &mut Command) -> Self {
        let mut node = Self::new(dir, 0, 0, "", "");
        node.server.adopt(ServerProcess::adopt(command.spawn().unwrap()));
        node
    }

    fn set_flags(&mut self, flags: &str) {
        let flags = format!("{flags} {}", self.fixed_flags);
        self.server.flags = flags.split_whitespace().map(Into::into).collect();
    }

    /// Kills the node if it runs, and starts it again.
    pub(crate) fn restart(&mut self) {
        self.kill();
        self.server.start().unwrap();
    }

    /// Like `restart`, with other flags.
    pub(crate) fn restart_with(&mut self, flags: &str) {
        self.set_flags(flags);
        self.restart();
    }

    /// Like `restart`, as if the disk had been replaced.
    pub(crate) fn wipe(&mut self) {
        self.kill();
        self.server.remove_data().unwrap();
        self.restart();
    }

    /// Kills the node with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.server.stop();
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.process_id().unwrap()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(self.pid(), signal);
    }

    /// Sends SIGTERM, without waiting for the node to stop.
    pub(crate) fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Waits for the process to end, and returns whether it has succeeded.
    pub(crate) fn await_exit(&mut self) -> bool {
        let mut status = None;
        await_true("the exit", || {
            status = self.server.reap();
            status.is_some()
        });
        status.unwrap().success()
    }

    /// Founds a cluster of one on a node with `join`.
    #[track_caller]
    pub(crate) fn init(&self) {
        self.server.init().unwrap();
    }

    /// Waits until the node belongs to a cluster.
    #[track_caller]
    pub(crate) fn await_member(&self) {
        self.server.await_member(PATIENCE).unwrap();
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

    pub(crate) fn meet(&self, other: &Node) -> String {
        self.ask(&format!("cluster meet {} {}", other.address(), other.peer_port))
    }

    pub(crate) fn name(&self) -> String {
        self.ask("cluster myid")
    }

    /// Orders the move of the slot of `key` to this node.
    pub(crate) fn take_slot_of(&self, key: &str) {
        let order = format!("cluster setslot {} node {}", slot_of(key.as_bytes()), self.name());
        self.client().await_answer(&order, "OK");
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

impl Deref for Node {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Server {
        &mut self.server
    }
}

impl Borrow<Server> for Node {
    fn borrow(&self) -> &Server {
        &self.server
    }
}

impl BorrowMut<Server> for Node {
    fn borrow_mut(&mut self) -> &mut Server {
        &mut self.server
    }
}

/// Starts a primary and a replica that follows it.
pub(crate) fn primary_and_replica() -> (Node, Node) {
    let [primary, replica] = ["", ""].map(Node::standalone);
    replica.follow(&primary);
    (primary, replica)
}
