//! Runs a replicated store in three processes, kills the leader with SIGKILL, keeps writing, and
//! checks that every acknowledged write can be read back.
//!
//! ```text
//! cargo run --release --features replicated --example replicated
//! ```
//!
//! Only `run_node` uses the store. The rest starts the processes and sends them commands.

use std::io::{BufRead, BufReader, Write, stdin};
use std::net::TcpListener;
use std::process::{Child, ChildStdout, Command, Stdio};

use strandline::replicated::{Batch, GroupOptions, KeyspaceId, Node, NodeOptions, Read};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

// BEGIN: the part that uses the store
/// Runs one node, which answers the commands `put KEY VALUE`, `get KEY` and `leader` on stdin.
fn run_node(id: u64, peers: &str, dir: &str) -> Result<()> {
    let node = Node::open(dir, NodeOptions::new(id, peers)?)?;
    let store = node.group(GroupOptions::default())?;
    let mut session = store.open_session()?;
    for line in stdin().lines() {
        match line?.split(' ').collect::<Vec<_>>()[..] {
            ["put", key, value] => {
                let mut batch = Batch::new();
                batch.put(KeyspaceId::DEFAULT, key.as_bytes(), value.as_bytes())?;
                // Works on any node. If the leader dies, the write is retried and applied once.
                store.write_once(session.next_request(), &batch)?;
                println!("ok");
            }
            ["get", key] => {
                // Sees every acknowledged write, whichever node acknowledged it.
                let value = store.read()?.get(KeyspaceId::DEFAULT, key.as_bytes())?;
                println!("{}", String::from_utf8_lossy(value.as_deref().unwrap_or(b"missing")));
            }
            _ => println!("{}", store.status().leader.map_or(0, |leader| leader.0)),
        }
    }
    Ok(node.close()?)
}
// END

/// A child process that runs a node.
struct Process {
    id: u64,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn start(id: u64, peers: &str, dir: &std::path::Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(id.to_string()).arg(peers).arg(dir.join(format!("node-{id}")));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("no stdout")?);
        Ok(Self { id, child, output })
    }

    fn ask(&mut self, command: &str) -> Result<String> {
        writeln!(self.child.stdin.as_mut().ok_or("no stdin")?, "{command}")?;
        let mut reply = String::new();
        match self.output.read_line(&mut reply)? {
            0 => Err(format!("node {} exited", self.id).into()),
            _ => Ok(reply.trim_end().to_owned()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // On Unix this sends SIGKILL.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes the keys through the nodes in turn.
fn write(nodes: &mut [Process], keys: std::ops::Range<usize>) -> Result<()> {
    for key in keys {
        nodes[key % nodes.len()].ask(&format!("put key-{key} value-{key}"))?;
    }
    Ok(())
}

fn main() -> Result<()> {
    if let [id, peers, dir] = &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        return run_node(id.parse()?, peers, dir);
    }
    let dir = tempfile::tempdir()?;
    let (mut peers, mut reserved) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        peers.push(format!("{id}={}", listener.local_addr()?));
        reserved.push(listener);
    }
    drop(reserved);
    let peers = peers.join(",");
    let mut nodes: Vec<_> =
        (1..=3).map(|id| Process::start(id, &peers, dir.path())).collect::<Result<_>>()?;
    println!("started three nodes: {peers}");

    write(&mut nodes, 0..100)?;
    let leader = loop {
        match nodes[0].ask("leader")?.parse()? {
            0 => std::thread::yield_now(),
            leader => break leader,
        }
    };
    println!("wrote 100 keys; killing the leader, node {leader}");
    nodes.retain(|node| node.id != leader);

    write(&mut nodes, 100..200)?;
    println!("wrote 100 more; node {} is the leader now", nodes[0].ask("leader")?);

    for node in &mut nodes {
        for key in 0..200 {
            let value = node.ask(&format!("get key-{key}"))?;
            if value != format!("value-{key}") {
                return Err(format!("node {} has {value} for key-{key}", node.id).into());
            }
        }
        println!("node {} has all 200 acknowledged writes", node.id);
    }
    Ok(())
}
