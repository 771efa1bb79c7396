//! Opens the data directories and the backups in `testdata/VERSION/`, which that version wrote.
//!
//! The files are never regenerated once their version is released. A test that fails here means
//! that users could not upgrade. Each file is a compressed archive, because most of a WAL segment is
//! preallocated zeros.
//!
//! Each holds the same data twice: under the prefix `table` in tables, and under `log` only in the
//! log.

use std::path::{Path, PathBuf};

use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{assert_exit, clean_command, succeed};

const STANDALONE: &str = "standalone.tar.gz";
const CLUSTER_NODE: &str = "cluster-node.tar.gz";
const BACKUP: &str = "backup.tar.gz";

const PREFIXES: [&str; 2] = ["table", "log"];

/// A write, a read and the read's reply. `@` stands for the prefix, and `MANY` for the numbers from
/// 1 to 400, which are too long to be packed into one row.
#[rustfmt::skip]
const CASES: &[(&str, &str, &str)] = &[
    ("set @:string value", "get @:string", "value"),
    ("set @:large \"MANY\"", "get @:large", "MANY"),
    ("set @:expiring 1 pxat 4102444800000", "pexpiretime @:expiring", "4102444800000"),
    ("setrange @:chunked 9000 end", "getrange @:chunked 9000 -1", "end"),
    ("hset @:hash field value", "hgetall @:hash", "field value"),
    ("hset @:large-hash MANY", "hmget @:large-hash 1 399", "2 400"),
    ("hsetex @:fields pxat 4102444800000 fields 1 f v", "hpexpiretime @:fields fields 1 f", "4102444800000"),
    ("rpush @:list a b", "lrange @:list 0 -1", "a b"),
    ("rpush @:large-list MANY", "lrange @:large-list -2 -1", "399 400"),
    ("linsert @:large-list after 200 x", "lrange @:large-list 199 201", "200 x 201"),
    ("sadd @:set a", "smembers @:set", "a"),
    ("sadd @:large-set MANY", "smismember @:large-set 1 400 401", "1 1 0"),
    ("zadd @:sorted -1.5 a 2 b", "zrange @:sorted 0 -1 withscores", "a -1.5 b 2"),
    ("zadd @:large-sorted MANY", "zrank @:large-sorted 400", "199"),
    ("xadd @:stream 5-1 field value", "xrange @:stream - +", "5-1 field value"),
    ("xgroup create @:stream group 0", "xlen @:stream", "1"),
    ("xreadgroup group group reader streams @:stream >", "xpending @:stream group", "1 5-1 5-1 reader 1"),
    ("pfadd @:estimate a b c", "pfcount @:estimate", "3"),
    ("sadd @:deleted MANY", "scard @:deleted", "0"),
    ("del @:deleted", "exists @:deleted", "0"),
    ("acl setuser @ on nopass ~@:* +get", "acl dryrun @ get @:string", "OK"),
];

fn expand(text: &str, prefix: &str) -> String {
    let many: Vec<_> = (1..=400).map(|number| number.to_string()).collect();
    text.replace('@', prefix).replace("MANY", &many.join(" "))
}

fn testdata() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata")
}

/// Returns the archive with this name of every version.
fn archives(name: &str) -> Vec<PathBuf> {
    let versions = std::fs::read_dir(testdata()).unwrap();
    let archives: Vec<_> = versions.map(|version| version.unwrap().path().join(name)).collect();
    assert!(!archives.is_empty());
    archives
}

fn unpack(archive: &Path, dir: &Path) {
    std::fs::create_dir(dir).unwrap();
    let mut tar = clean_command("tar");
    assert!(tar.arg("-xzf").arg(archive).arg("-C").arg(dir).status().unwrap().success());
}

/// Returns the flags of a server with this client port and peer port.
type Flags = fn(u16, u16) -> String;

fn standalone_flags(port: u16, _peer_port: u16) -> String {
    format!("--port {port}")
}

/// The only node of a sharded cluster.
fn cluster_flags(port: u16, peer_port: u16) -> String {
    format!("--port {port} --cluster-enabled yes --join 127.0.0.1:{port}@{peer_port}")
}

fn await_writable(node: &Node) {
    node.client().await_answer("del nothing", "0");
}

/// Verifies the directory that `create` makes, starts a server on it and checks all data.
fn check(create: impl FnOnce(&Directory), flags: Flags) {
    let node = Node::start_with(|dir, port, peer_port| {
        create(dir);
        succeed(&format!("verify {}", dir.0.display()));
        flags(port, peer_port)
    });
    await_writable(&node);

    let mut client = node.client();
    for prefix in PREFIXES {
        for (_, read, reply) in CASES {
            let read = expand(read, prefix);
            assert_eq!(client.ask(&read), expand(reply, prefix), "{read}");
        }
        assert_eq!(client.ask(&expand("zadd @:large-sorted 0 new", prefix)), "1");
    }
}

#[test]
fn the_directory_of_a_standalone_server_is_opened() {
    for archive in archives(STANDALONE) {
        check(|dir| unpack(&archive, &dir.0), standalone_flags);
    }
}

#[test]
fn the_directory_of_a_cluster_node_is_opened() {
    for archive in archives(CLUSTER_NODE) {
        check(|dir| unpack(&archive, &dir.0), cluster_flags);
    }
}

#[test]
fn a_backup_is_restored() {
    for archive in archives(BACKUP) {
        let restore = |dir: &Directory| {
            let backups = dir.sibling("backups");
            unpack(&archive, &backups);
            succeed(&format!("restore {} {}", backups.display(), dir.0.display()));
        };
        check(restore, standalone_flags);
    }
}

fn write(node: &Node, prefix: &str) {
    await_writable(node);
    let mut client = node.client();
    for (write, ..) in CASES {
        let reply = client.ask(&expand(write, prefix));
        assert!(!reply.starts_with('-'), "{write}: {reply}");
    }
}

/// Writes all data. The backup in between flushes the first half to tables.
fn fill(node: &Node) {
    write(node, "table");
    let backups = node.dir.sibling("backups");
    assert_exit(node.admin(&format!("backup create --to {}", backups.display())), 0, "");
    write(node, "log");
}

fn pack(dir: &Path, archive: &Path) {
    let mut tar = clean_command("tar");
    tar.args(["--exclude=RESERVE", "--owner=0", "--group=0", "--numeric-owner", "-czf"]);
    assert!(tar.arg(archive).arg("-C").arg(dir).arg(".").status().unwrap().success());
}

#[test]
#[ignore = "writes the archives of this version if they are missing"]
fn write_missing() {
    let version = testdata().join(env!("CARGO_PKG_VERSION"));
    std::fs::create_dir_all(&version).unwrap();

    let deployments: [(_, Flags); 2] =
        [(STANDALONE, standalone_flags), (CLUSTER_NODE, cluster_flags)];
    for (name, flags) in deployments {
        if version.join(name).exists() {
            continue;
        }
        let mut node = Node::start_with(|_, port, peer_port| flags(port, peer_port));
        if name == CLUSTER_NODE {
            node.init();
        }
        fill(&node);
        node.kill();
        pack(&node.dir.0, &version.join(name));
    }

    if version.join(BACKUP).exists() {
        return;
    }
    let mut node = Node::start_with(|dir, port, _| {
        format!("--port {port} --backup-to {}", dir.sibling("backups").display())
    });
    fill(&node);
    // A server that stops cleanly archives the rest of its log.
    node.terminate();
    node.await_exit();
    pack(&node.dir.sibling("backups"), &version.join(BACKUP));
}
