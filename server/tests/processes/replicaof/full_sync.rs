//! Full sync of a replica that needs entries which the primary has already trimmed.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{RealDisk, SyncMethod};
use strandline_engine::EngineOptions;
use strandline_server::replicaof::store::StandaloneStore;
use strandline_server::runtime::start::{RunningServer, start_with};

use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::in_process::{config, connect};
use crate::common::node::Node;

/// Starts a node whose log is trimmed after a few hundred kilobytes.
fn short_log(dir: &Directory) -> RunningServer {
    let open = |dir: &Path| {
        let mut options = EngineOptions::default();
        options.wal.segment_size = 256 << 10;
        options.wal.group_size_max = 64 << 10;
        options.engine.memtable_size = 128 << 10;
        let disk = RealDisk::open(dir, Some(SyncMethod::BufferedFdatasync)).unwrap();
        Ok(StandaloneStore::open_on(Arc::new(disk), dir, options)?)
    };
    start_with(config(&dir.0, &[]), open).unwrap()
}

fn fill(client: &mut Client, name: &str) {
    let value = "v".repeat(10_000);
    for number in 0..300 {
        assert_eq!(client.ask(&format!("set {name}:{number} {value}")), "OK");
    }
}

fn first(client: &mut Client) -> u64 {
    client.info("repl_backlog_first_byte_offset")
}

#[test]
#[ignore = "slow"]
fn a_replica_that_is_too_far_behind_gets_a_full_sync() {
    let dir = Directory::new();
    let primary = short_log(&dir);
    let port = primary.addresses()[0].port();
    let mut client = connect(&primary);
    assert_eq!(client.ask("acl setuser alice on >secret"), "OK");
    fill(&mut client, "before");
    assert!(first(&mut client) > 1, "the log has been trimmed");
    // One replica is new, one was flushed, and one has data and uses `DISCARD`.
    let [fresh, emptied, diverged] = [""; 3].map(Node::standalone);
    emptied.client().run(&["set own 1", "flushall"]);
    diverged.run("set own 1");
    let order = format!("replicaof 127.0.0.1 {port}");
    assert_eq!(fresh.ask(&order), "OK");
    assert_eq!(emptied.ask(&order), "OK");
    assert!(diverged.ask(&order).starts_with("-DIVERGED"));
    assert_eq!(diverged.ask(&format!("{order} discard")), "OK");
    let mut replicas = [fresh, emptied, diverged];
    for replica in &replicas {
        replica.await_link();
    }
    assert_eq!(client.ask("set last one"), "OK");
    assert_eq!(client.ask("wait 3 60000"), "3");
    assert!(client.info("sync_full") >= 3 && client.info("sync_partial_ok") >= 3);
    for replica in &replicas {
        assert_eq!(replica.ask("dbsize"), "301");
        assert_eq!(replica.ask("auth alice secret"), "OK", "users are part of a full sync");
        assert_eq!(replica.ask("debug digest"), client.ask("debug digest"));
        assert_eq!(replica.ask("get own"), "(nil)");
    }
    // The primary retains the log for a replica that is down, and the replica keeps its synced
    // data.
    let away = &mut replicas[0];
    away.kill();
    let begins = first(&mut client);
    fill(&mut client, "meanwhile");
    // The replica has 305 entries: three keyspaces, a user, 300 values and the last write.
    let kept = first(&mut client);
    assert!(kept <= begins.max(306), "{kept}: the log is kept for a disconnected replica");
    away.restart();
    assert_eq!(client.ask("wait 3 60000"), "3");
    assert_eq!(away.ask("debug digest"), client.ask("debug digest"));
    // The primary restarts while the replica is down, and so forgets to retain the log for it.
    away.kill();
    primary.finish().unwrap();
    let primary = short_log(&dir);
    let port = primary.addresses()[0].port();
    let mut client = connect(&primary);
    fill(&mut client, "before");
    fill(&mut client, "after");
    assert!(first(&mut client) > 700);
    away.restart();
    let reply = away.ask(&format!("replicaof 127.0.0.1 {port}"));
    assert_eq!(reply, "OK", "its log is a prefix, although the primary has trimmed it");
    away.await_link();
    assert_eq!(client.ask("wait 1 60000"), "1");
    assert_eq!(away.ask("debug digest"), client.ask("debug digest"));
    away.restart();
    assert_eq!(away.ask("dbsize"), client.ask("dbsize"));
    primary.finish().unwrap();
}

/// A node whose log has no unflushed entries must not consider itself empty.
#[test]
fn a_fully_flushed_node_is_not_empty_after_a_restart() {
    let dir = Directory::new();
    let node = short_log(&dir);
    assert_eq!(connect(&node).ask("set own 1"), "OK");
    node.server().main_store().unwrap().engine().flush().unwrap();
    node.finish().unwrap();
    let node = short_log(&dir);
    let mut client = connect(&node);
    assert_eq!(client.ask("dbsize"), "1");
    let empty = Node::standalone("");
    let refused = client.ask(&format!("replicaof {}", empty.address()));
    assert!(refused.starts_with("-DIVERGED"), "{refused}");
    assert_eq!(client.ask("get own"), "1");
    node.finish().unwrap();
}

/// Writes made during a full sync must stay in the log, or the replica would need another full
/// sync.
#[test]
#[ignore = "slow"]
fn the_log_is_retained_during_a_full_sync() {
    let dir = Directory::new();
    let primary = short_log(&dir);
    let port = primary.addresses()[0].port();
    let mut client = connect(&primary);
    fill(&mut client, "before");
    let mut replica = TcpStream::connect(("127.0.0.1", port)).unwrap();
    replica.write_all(b"FOLLOW COPY 4 1\r\n").unwrap();
    // Read the reply, a frame header and the index of the checkpoint.
    let mut bytes = [0; 11 + 12 + 8];
    replica.read_exact(&mut bytes).unwrap();
    assert!(bytes.starts_with(b"+FULLSYNC\r\n"));
    let index = u64::from_le_bytes(*bytes.last_chunk().unwrap());
    fill(&mut client, "meanwhile");
    let kept = first(&mut client);
    assert!(kept <= index + 1, "{kept}: the copy is as of {index}");
    assert_eq!(client.ask("wait 1 1"), "0", "it does not count as a replica yet");
    primary.finish().unwrap();
}
