//! GlueSQL's own test suite, and a failover between real processes.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use gluesql_core::prelude::Glue;
use strandline::Db;
use strandline::replicated::{Node, NodeOptions};
use strandline_gluesql::Storage;

/// Returns the list of three new nodes. Each process has its own loopback address, and the ports
/// are below the ephemeral range, so nothing takes one while its node is down.
fn peers() -> String {
    static CLUSTERS: AtomicU32 = AtomicU32::new(0);
    let port = 7100 + 10 * CLUSTERS.fetch_add(1, Ordering::Relaxed);
    let [low, middle, high, _] = std::process::id().to_le_bytes();
    [1, 2, 3].map(|id| format!("127.{}.{middle}.{low}:{}", high + 1, port + id)).join(",")
}

fn address(peers: &str, id: usize) -> &str {
    peers.split(',').nth(id - 1).unwrap()
}

/// A session on a local store, or on a follower of three.
struct Session<const IS_REPLICATED: bool> {
    glue: Glue<Storage>,
    _nodes: Vec<Db>,
    _dir: tempfile::TempDir,
}

impl<const IS_REPLICATED: bool> gluesql_test_suite::Tester<Storage> for Session<IS_REPLICATED> {
    fn new(_: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        if !IS_REPLICATED {
            let glue = Glue::new(Storage::new(Db::open(&dir).unwrap()).unwrap());
            return Self { glue, _nodes: Vec::new(), _dir: dir };
        }

        let peers = peers();
        let nodes = [1, 2, 3].map(|id| {
            let options = NodeOptions::new(address(&peers, id), &peers);
            let options = options.request_timeout(Duration::from_secs(60));
            Node::open(dir.path().join(id.to_string()), options).unwrap()
        });
        let nodes = nodes.map(|node| node.store("default", &Db::options()).unwrap());
        // A read waits for the election.
        nodes[0].get("").unwrap();
        let leader = nodes[0].group().unwrap().status().unwrap().leader;

        // Use node 2 if node 1 leads, and node 1 otherwise.
        let follower = nodes[usize::from(leader == Some(1))].clone();
        Self { glue: Glue::new(Storage::new(follower).unwrap()), _nodes: nodes.into(), _dir: dir }
    }

    fn get_glue(&mut self) -> &mut Glue<Storage> {
        &mut self.glue
    }
}

mod local {
    use gluesql_test_suite::*;

    type Local = super::Session<false>;

    generate_store_tests!(test, Local);
    generate_index_tests!(test, Local);
    generate_transaction_tests!(test, Local);
    generate_alter_table_tests!(test, Local);
    generate_alter_table_index_tests!(test, Local);
    generate_transaction_alter_table_tests!(test, Local);
    generate_transaction_index_tests!(test, Local);
    generate_metadata_index_tests!(test, Local);
}

mod follower {
    use gluesql_test_suite::*;

    type Follower = super::Session<true>;

    generate_index_tests!(test, Follower);
    generate_transaction_tests!(test, Follower);
    generate_transaction_index_tests!(test, Follower);
}

/// A process that runs the SQL shell as one node. Dropping it sends SIGKILL.
struct Shell {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Shell {
    fn start(dir: &Path, id: usize, peers: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_gluesql"));
        command.arg(dir.join(id.to_string())).arg(address(peers, id)).arg(peers);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { output: BufReader::new(child.stdout.take().unwrap()), child }
    }

    fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    fn reply(&mut self) -> String {
        let mut line = String::new();
        assert!(self.output.read_line(&mut line).unwrap() > 0, "the node has exited");
        line.trim_end().into()
    }

    fn ask(&mut self, line: &str) -> String {
        self.send(line);
        self.reply()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn transactions_and_indexes_survive_the_death_of_the_leader() {
    const TRANSFERS: usize = 20;
    const TRANSFER: &str = "BEGIN; \
        UPDATE accounts SET balance = balance - 1 WHERE id = 1; \
        UPDATE accounts SET balance = balance + 1 WHERE id = 2; \
        COMMIT";

    let (dir, peers) = (tempfile::tempdir().unwrap(), peers());
    let mut shells = Vec::from([1, 2, 3].map(|id| Shell::start(dir.path(), id, &peers)));
    let created = shells[0].ask(
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER); \
         CREATE INDEX by_balance ON accounts (balance); \
         INSERT INTO accounts VALUES (1, 1000), (2, 0)",
    );
    assert_eq!(created, "Insert(2)");

    for _ in 0..2 {
        let leader = loop {
            match shells[0].ask(".leader").parse::<usize>().unwrap() {
                0 => std::thread::yield_now(),
                leader => break leader,
            }
        };

        // The leader dies while a follower is working through the transfers.
        let old_leader = shells.remove(leader - 1);
        for _ in 0..TRANSFERS {
            shells[0].send(TRANSFER);
        }
        assert_eq!(shells[0].reply(), "Commit");
        drop(old_leader);
        for _ in 1..TRANSFERS {
            assert_eq!(shells[0].reply(), "Commit");
        }
        shells.insert(leader - 1, Shell::start(dir.path(), leader, &peers));
    }

    // Each of the 2 * 20 transfers must have been applied once. The second query uses the index.
    for shell in &mut shells {
        assert_eq!(shell.ask("SELECT * FROM accounts"), "1 960, 2 40");
        assert_eq!(shell.ask("SELECT * FROM accounts WHERE balance < 960"), "2 40");
    }
}
