//! Runs a bank in three processes, and kills three leaders with SIGKILL during concurrent transfers.
//! The total must stay intact, and every acknowledged transfer must be applied exactly once.
//!
//! ```text
//! cargo run --release --features replicated --example replicated
//! ```
//!
//! Only `run_node` uses the store. The rest starts the processes and sends them commands.

use std::io::{BufRead, BufReader, Write, stdin};
use std::net::TcpListener;
use std::process::{Child, ChildStdout, Command, Stdio};

use strandline::replicated::NodeOptions;
use strandline::{Db, Value};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const ACCOUNTS: u64 = 5;
const TOTAL: u64 = 1000;
/// The command `transfer` makes this many transfers on each of four threads.
const TRANSFERS: u64 = 10;
const FAILOVERS: u64 = 3;

fn number(value: Option<Value>) -> u64 {
    value.and_then(|value| value.first_chunk().copied()).map_or(0, u64::from_le_bytes)
}

/// Moves half of one account to the next, and counts the transfer.
fn transfer(db: &Db) -> strandline::Result<()> {
    db.transact(|tx| {
        let count = number(tx.get(db, "count")?);
        let [from, to] = [count, count + 1].map(|turn| format!("account {}", turn % ACCOUNTS));
        let (source, target) = (number(tx.get(db, &from)?), number(tx.get(db, &to)?));
        tx.put(db, from, (source - source / 2).to_le_bytes())?;
        tx.put(db, to, (target + source / 2).to_le_bytes())?;
        tx.put(db, "count", (count + 1).to_le_bytes())
    })
}

/// Runs one node, which answers the commands `deposit`, `transfer`, `audit` and `leader` on stdin.
fn run_node(address: &str, peers: &str, dir: &str) -> Result<()> {
    // This is the only line that differs from a program with a local store.
    let db = Db::options().replicated(NodeOptions::new(address, peers)).open(dir)?;

    for line in stdin().lines() {
        match line?.as_str() {
            "deposit" => db.put("account 0", TOTAL.to_le_bytes()).map(|()| println!("ok"))?,
            "transfer" => {
                let run = || -> strandline::Result<()> {
                    for _ in 0..TRANSFERS {
                        transfer(&db)?;
                    }
                    Ok(())
                };
                std::thread::scope(|scope| {
                    let threads = [(); 4].map(|()| scope.spawn(run));
                    threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
                })?;
                println!("ok");
            }
            "audit" => {
                let snapshot = db.snapshot();
                let accounts = snapshot.prefix(&db, "account ");
                let total: strandline::Result<u64> =
                    accounts.map(|pair| Ok(number(Some(pair?.1)))).sum();
                println!("{} after {} transfers", total?, number(snapshot.get(&db, "count")?));
            }
            _ => println!("{}", db.group().ok_or("closed")?.status()?.leader.unwrap_or(0)),
        }
    }
    Ok(db.close()?)
}

/// A child process that runs a node.
struct Process {
    id: u64,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn start(id: u64, peers: &str, dir: &std::path::Path) -> Result<Self> {
        // The founders get their ids in the order of the list.
        let address = peers.split(',').nth(usize::try_from(id)? - 1).ok_or("no such node")?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(address).arg(peers).arg(dir.join(format!("node-{id}")));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("no stdout")?);
        Ok(Self { id, child, output })
    }

    fn send(&mut self, command: &str) -> Result<()> {
        Ok(writeln!(self.child.stdin.as_mut().ok_or("no stdin")?, "{command}")?)
    }

    fn ask(&mut self, command: &str) -> Result<String> {
        self.send(command)?;
        self.reply()
    }

    fn reply(&mut self) -> Result<String> {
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

fn main() -> Result<()> {
    // With arguments, this process is one of the nodes that the code below starts.
    if let [address, peers, dir] = &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        return run_node(address, peers, dir);
    }
    let dir = tempfile::tempdir()?;
    let (mut peers, mut reserved) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        peers.push(listener.local_addr()?.to_string());
        reserved.push(listener);
    }
    drop(reserved);
    let peers = peers.join(",");
    let mut nodes: Vec<_> =
        (1..=3).map(|id| Process::start(id, &peers, dir.path())).collect::<Result<_>>()?;
    println!("started three nodes: {peers}");

    nodes[0].ask("deposit")?;
    for round in 0..FAILOVERS {
        let leader = loop {
            match nodes[0].ask("leader")?.parse()? {
                // The node knows no leader yet.
                0 => std::thread::yield_now(),
                leader => break leader,
            }
        };

        // Both followers transfer at once. The leader dies as soon as it has seen them start.
        let mut old_leader =
            nodes.remove(nodes.iter().position(|node| node.id == leader).ok_or("lost")?);
        for node in &mut nodes {
            node.send("transfer")?;
        }
        while old_leader.ask("audit")? == expected_audit(round) {}
        println!("killing the leader, node {leader}");
        drop(old_leader);
        for node in &mut nodes {
            node.reply()?;
        }

        nodes.push(Process::start(leader, &peers, dir.path())?);
        for node in &mut nodes {
            let audit = node.ask("audit")?;
            println!("node {} has {audit}", node.id);
            if audit != expected_audit(round + 1) {
                return Err("a transfer was lost or repeated".into());
            }
        }
    }
    Ok(())
}

/// In each round, two nodes transfer on four threads.
fn expected_audit(rounds: u64) -> String {
    format!("{TOTAL} after {} transfers", rounds * 2 * 4 * TRANSFERS)
}
