//! Nodes with `cluster-enabled yes` that start without a cluster.

use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};
use strandline_redis::encoding::slot::slot_of;

use crate::cluster::harness::run_line;
use crate::common::directory::Directory;
use crate::common::process::{Client, own_port, serve};

/// A node that is killed when it is dropped.
pub(crate) struct Node {
    pub(crate) dir: Directory,
    pub(crate) port: u16,
    pub(crate) peer_port: u16,
    arguments: Vec<String>,
    child: Option<Child>,
}

impl Node {
    /// Starts a node with these further flags.
    pub(crate) fn start(flags: &str) -> Node {
        Node::start_with(|_, port, peer_port| {
            format!("--port {port} --cluster-port {peer_port} --cluster-enabled yes {flags}")
        })
    }

    /// Starts a node whose arguments depend on its directory, its port and its peer port.
    pub(crate) fn start_with(arguments: impl FnOnce(&Directory, u16, u16) -> String) -> Node {
        let (dir, port) = (Directory::new(), own_port());
        let peer_port = own_port();
        let arguments = arguments(&dir, port, peer_port);
        let arguments = arguments.split_whitespace().map(str::to_owned).collect();
        let mut node = Node { dir, port, peer_port, arguments, child: None };
        node.restart();
        node
    }

    pub(crate) fn restart(&mut self) {
        self.child = Some(serve(|command| {
            command.args(&self.arguments).arg("--dir").arg(&self.dir.0);
            // These suit a loaded machine.
            command.args(["--write-timeout-ms", "20000", "--election-ms", "1000"]);
            command.args(["--stall-max-ms", "0"]);
        }));
    }

    /// Kills the node with SIGKILL.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM, without waiting for the node to stop.
    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(self.child.as_ref().unwrap()), Signal::TERM).unwrap();
    }

    #[cfg(target_os = "linux")]
    pub(crate) fn thread_count(&self) -> usize {
        let tasks = format!("/proc/{}/task", self.child.as_ref().unwrap().id());
        std::fs::read_dir(tasks).unwrap().count()
    }

    pub(crate) fn has_stopped(&mut self) -> bool {
        self.child.as_mut().is_none_or(|child| child.try_wait().unwrap().is_some())
    }

    /// Kills the node, and starts it with other arguments.
    pub(crate) fn restart_with(&mut self, arguments: &str) {
        self.kill();
        self.arguments = arguments.split_whitespace().map(str::to_owned).collect();
        self.restart();
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.port).unwrap()
    }

    /// Sends one command on a new connection.
    pub(crate) fn ask(&self, line: &str) -> String {
        self.client().ask(line)
    }

    /// Sends a command that must succeed.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) {
        assert_eq!(self.ask(line), "OK", "{line}");
    }

    pub(crate) fn meet(&self, other: &Node) -> String {
        self.ask(&other.meeting())
    }

    /// Returns the command with which another node meets this one.
    pub(crate) fn meeting(&self) -> String {
        format!("cluster meet 127.0.0.1 {} {}", self.port, self.peer_port)
    }

    /// Founds a cluster of one on a node with `join`.
    #[track_caller]
    pub(crate) fn init(&self) {
        let (code, output) = run_line(&format!("cluster init --node 127.0.0.1:{}", self.port));
        assert_eq!(code, Some(0), "{output}");
    }

    pub(crate) fn name(&self) -> String {
        self.ask("cluster myid")
    }

    /// Returns the reply that sends a client to this node for `key`.
    pub(crate) fn moved(&self, key: &str) -> String {
        format!("-MOVED {} 127.0.0.1:{}", slot_of(key.as_bytes()), self.port)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Forms a cluster as `redis-cli --cluster create` does. The keys `b`, `c` and `a` belong to the
/// first, second and third node.
pub(crate) fn three_nodes() -> [Node; 3] {
    let nodes = ["0 5460", "5461 10922", "10923 16383"].map(|slots| {
        let node = Node::start("");
        node.run(&format!("cluster addslotsrange {slots}"));
        node
    });
    for node in &nodes[1..] {
        assert_eq!(node.meet(&nodes[0]), "OK");
    }
    for (node, key) in nodes.iter().zip(["b", "c", "a"]) {
        node.client().await_answer(&format!("del {key}"), "0");
    }
    for node in &nodes {
        node.client().await_word("cluster info", "cluster_state:ok");
        node.client().await_word("cluster info", "cluster_size:3");
    }
    nodes
}

/// Checks that a reply contains `part`.
#[track_caller]
pub(crate) fn assert_has(reply: String, part: &str) {
    assert!(reply.contains(part), "expected {part:?} in {reply:?}");
}
