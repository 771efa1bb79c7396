//! A backup that the log does not reach back to.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use strandline_engine::DbOptions;
use strandline_server::config::{Config, Origin};
use strandline_server::runtime::start::{Node, Opened, start_with};
use strandline_server::runtime::store::Store;
use strandline_wal::disk::{RealDisk, SyncMethod};

use super::harness::{Process, client_of};
use crate::common::directory::Directory;
use crate::common::process::Client;

/// A node whose log is trimmed after a few hundred kilobytes.
fn short_log(dir: &Directory) -> Node {
    let mut config = Config::default();
    let settings = [("port", "0"), ("dir", dir.0.to_str().unwrap()), ("write-timeout-ms", "60000")];
    for (name, value) in settings {
        config.set(name, value, Origin::Command).unwrap();
    }
    let open = |dir: &Path| {
        let mut options = DbOptions::default();
        options.wal.segment_size = 256 << 10;
        options.wal.group_size_max = 64 << 10;
        options.engine.memtable_size = 128 << 10;
        let disk = RealDisk::open(dir, Some(SyncMethod::BufferedFdatasync)).unwrap();
        Ok(Opened::alone(Store::open_on(Arc::new(disk), dir, options)?))
    };
    start_with(config, open).unwrap()
}

fn fill(client: &mut Client, name: &str) {
    let value = "v".repeat(10_000);
    for number in 0..300 {
        assert_eq!(client.ask(&format!("set {name}:{number} {value}")), "OK");
    }
}

fn first(client: &mut Client) -> u64 {
    let info = client.ask("info replication");
    let line = info.lines().find_map(|line| line.strip_prefix("repl_backlog_first_byte_offset:"));
    line.unwrap().parse().unwrap()
}

#[test]
fn who_is_too_far_behind_gets_a_copy() {
    let dir = Directory::new();
    let primary = short_log(&dir);
    let port = primary.addresses()[0].port();
    let mut client = client_of(port);
    fill(&mut client, "before");
    assert!(first(&mut client) > 1, "the log has been trimmed");
    // One that is empty, one that has been emptied, and one that is told to discard.
    let fresh = Process::start(&[]);
    let emptied = Process::start(&[]);
    emptied.ask("set own 1");
    emptied.ask("flushall");
    let told = Process::start(&[]);
    told.ask("set own 1");
    let order = format!("replicaof 127.0.0.1 {port}");
    assert_eq!(fresh.ask(&order), "OK");
    assert_eq!(emptied.ask(&order), "OK");
    assert!(told.ask(&order).starts_with("-DIVERGED"));
    assert_eq!(told.ask(&format!("{order} discard")), "OK");
    let mut backups = [fresh, emptied, told];
    for backup in &backups {
        backup.await_link();
    }
    assert_eq!(client.ask("set last one"), "OK");
    assert_eq!(client.ask("wait 3 60000"), "3");
    for backup in &backups {
        assert_eq!(backup.ask("dbsize"), "301");
        assert_eq!(backup.ask("debug digest"), client.ask("debug digest"));
        assert_eq!(backup.ask("get own"), "(nil)");
    }
    // Away for a while: what it lacks is kept for it. It keeps what it took over.
    let away = &mut backups[0];
    away.kill();
    let begins = first(&mut client);
    fill(&mut client, "meanwhile");
    // It has 303 entries: the two that create keyspaces, 300, and the last one.
    let kept = first(&mut client);
    assert!(kept <= begins.max(304), "{kept}: the log is kept for a backup that is away");
    away.restart();
    assert_eq!(client.ask("wait 3 60000"), "3");
    assert_eq!(away.ask("debug digest"), client.ask("debug digest"));
    // The primary restarts and remembers nobody; the backup was away meanwhile.
    away.kill();
    primary.finish().unwrap();
    let primary = short_log(&dir);
    let port = primary.addresses()[0].port();
    let mut client = client_of(port);
    fill(&mut client, "before");
    fill(&mut client, "after");
    assert!(first(&mut client) > 700);
    away.restart();
    let told = away.ask(&format!("replicaof 127.0.0.1 {port}"));
    assert_eq!(told, "OK", "its log is a prefix, though no entry of it is left there");
    away.await_link();
    assert_eq!(client.ask("wait 1 60000"), "1");
    assert_eq!(away.ask("debug digest"), client.ask("debug digest"));
    away.kill();
    away.restart();
    assert_eq!(away.ask("dbsize"), client.ask("dbsize"));
    primary.finish().unwrap();
}

/// A log that ended with the tables brought nothing to the readers: the node took itself for empty.
#[test]
fn who_has_everything_in_tables_has_data_after_a_restart() {
    let dir = Directory::new();
    let node = short_log(&dir);
    assert_eq!(client_of(node.addresses()[0].port()).ask("set own 1"), "OK");
    node.server().store.db().flush().unwrap();
    node.finish().unwrap();
    let node = short_log(&dir);
    let mut client = client_of(node.addresses()[0].port());
    assert_eq!(client.ask("dbsize"), "1");
    let empty = Process::start(&[]);
    let refused = client.ask(&format!("replicaof {}", empty.address()));
    assert!(refused.starts_with("-DIVERGED"), "{refused}");
    assert_eq!(client.ask("get own"), "1");
    node.finish().unwrap();
}

/// What was written while a copy travelled was gone when the backup asked for it, and another copy had to come.
#[test]
fn the_log_behind_a_copy_is_kept_while_it_travels() {
    let dir = Directory::new();
    let primary = short_log(&dir);
    let port = primary.addresses()[0].port();
    let mut client = client_of(port);
    fill(&mut client, "before");
    let mut backup = TcpStream::connect(("127.0.0.1", port)).unwrap();
    backup.write_all(b"FOLLOW COPY 1 1\r\n").unwrap();
    // The answer, a frame's header, and as of when the copy is.
    let mut bytes = [0; 7 + 12 + 8];
    backup.read_exact(&mut bytes).unwrap();
    assert!(bytes.starts_with(b"+COPY\r\n"));
    let index = u64::from_le_bytes(*bytes.last_chunk().unwrap());
    fill(&mut client, "meanwhile");
    let kept = first(&mut client);
    assert!(kept <= index + 1, "{kept}: the copy is as of {index}");
    assert_eq!(client.ask("wait 1 1"), "0", "it is no backup yet");
    primary.finish().unwrap();
}
