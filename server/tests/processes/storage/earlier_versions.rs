//! Opens the data directories and the backups in `testdata/version-N-RELEASE/`, which that release
//! wrote at cluster version N. The folders from before the first release have only a version.
//!
//! The files are never regenerated once their version is released. A test that fails here means
//! that users could not upgrade. Each file is a compressed archive, because most of a WAL segment is
//! preallocated zeros.
//!
//! Each holds the same data twice: under the prefix `table` in tables, and under `log` only in the
//! log. The spread cluster has spread the prefix `table`.

use std::path::{Path, PathBuf};

use strandline_disk::RealDisk;
use strandline_replication::cluster::{
    ClusterMap, ClusterVersion, ControlConfig, Controller, Formats,
};

use crate::common::cluster::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, assert_has, await_answer, await_true, clean_command, copy_directory, own_port,
    refused_start, run_line, shell, succeed,
};

const STANDALONE: &str = "standalone.tar.gz";
const CLUSTER_NODE: &str = "cluster-node.tar.gz";
const BACKUP: &str = "backup.tar.gz";
const PAIR: &str = "primary-and-replica.tar.gz";
const SOLE_MASTER: &str = "sole-master.tar.gz";
const PROTECTED: &str = "protected.tar.gz";
const SPREAD_CLUSTER: &str = "spread-cluster.tar.gz";
const SPREAD_BACKUP: &str = "spread-backup.tar.gz";

/// A restarted node calls the ports in its kept map, so they must not be those of another test.
const KEPT_PORTS: [u16; 3] = [9871, 9872, 9873];
const KEPT_PEER_PORTS: [u16; 3] = [9881, 9882, 9883];
const KEPT_PRIMARY_PORT: u16 = 9874;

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

pub(super) fn testdata() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata")
}

/// Returns the directory for the archives that this program writes.
pub(super) fn version_dir() -> PathBuf {
    testdata().join(format!("version-{}-{}", ClusterVersion::NEWEST.0, env!("CARGO_PKG_VERSION")))
}

/// Returns the archive with this name of every version that has one, the oldest first.
pub(super) fn archives(name: &str) -> Vec<PathBuf> {
    let versions = std::fs::read_dir(testdata()).unwrap();
    let archives = versions.map(|version| version.unwrap().path().join(name));
    let mut archives: Vec<_> = archives.filter(|archive| archive.exists()).collect();
    archives.sort();
    assert!(!archives.is_empty());
    archives
}

pub(super) fn unpack(archive: &Path, dir: &Path) {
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

/// A node that gets its slots by commands, as in Redis.
fn sole_master_flags(port: u16, peer_port: u16) -> String {
    format!("--port {port} --cluster-enabled yes --cluster-port {peer_port}")
}

/// The name of a directory, the flags of its server, and the command that has set its password.
const PROTECTED_SERVERS: [(&str, Flags, &str); 3] = [
    ("setting", standalone_flags, "config set requirepass commanded"),
    ("user", standalone_flags, "acl setuser default resetpass >commanded"),
    ("sharded", sole_master_flags, "config set requirepass commanded"),
];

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
    check_data(&node);
}

fn check_data(node: &Node) {
    await_writable(node);

    // The groups of a cluster may still be electing their leaders.
    let ask = |line: &str| {
        await_answer(
            line,
            || Some(node.try_client()?.ask(line)),
            |reply| !reply.starts_with(['-', '(']),
        )
    };
    for prefix in PREFIXES {
        for (_, read, reply) in CASES {
            let read = expand(read, prefix);
            assert_eq!(ask(&read), expand(reply, prefix), "{read}");
        }
        ask(&expand("zadd @:large-sorted 0 new", prefix));
        assert_eq!(ask(&expand("zrank @:large-sorted 400", prefix)), "200");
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
fn the_directory_of_a_node_without_a_list_of_peers_is_opened() {
    for archive in archives(SOLE_MASTER) {
        check(|dir| unpack(&archive, &dir.0), sole_master_flags);
    }
}

#[test]
fn the_directories_of_a_primary_and_its_replica_are_opened() {
    for archive in archives(PAIR) {
        let pair = Directory::new();
        unpack(&archive, &pair.0);
        let [primary, replica] = ["primary", "replica"].map(|name| {
            Node::start_with(|dir, port, peer_port| {
                copy_directory(&pair.0.join(name), &dir.0);
                standalone_flags(port, peer_port)
            })
        });
        check_data(&primary);

        assert_has(replica.ask("info replication"), "role:slave");
        assert_has(replica.ask("config get masteruser"), "default");
        replica.run("replicaof no one");
        check_data(&replica);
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

/// The servers were started with the password `configured`, which a command then replaced.
#[test]
fn the_password_that_a_command_has_set_outlasts_an_upgrade() {
    for archive in archives(PROTECTED) {
        let kept = Directory::new();
        unpack(&archive, &kept.0);
        for (name, flags, _) in PROTECTED_SERVERS {
            let node = Node::start_with(|dir, port, peer_port| {
                copy_directory(&kept.0.join(name), &dir.0);
                format!("{} --requirepass configured", flags(port, peer_port))
            });
            let mut client = node.client();
            client.await_answer("auth commanded", "OK");
            client.await_answer("get key", "value");
            assert_eq!(client.ask("exists expired"), "0");
            assert_has(node.ask("auth configured"), "WRONGPASS");
        }
    }
}

fn check_spread(cluster: Cluster) {
    let cluster = cluster.found();
    check_data(&cluster.nodes[0]);

    let status = cluster.status(0);
    assert!(status["groups"].as_array().unwrap().len() > 1, "{status}");
    assert_eq!(status["prefixes"][0]["prefix"], "table:");

    await_true("the upgrade", || cluster.admin(1, "upgrade").0 == 0);
    assert_eq!(cluster.status(1)["cluster_version"]["active"], ClusterVersion::NEWEST.0);
}

fn unpack_spread(archive: &Path) -> Cluster {
    let cluster = Cluster::prepare(3);
    let nodes = cluster.dir.sibling("nodes");
    unpack(archive, &nodes);
    for index in 0..3 {
        std::fs::rename(nodes.join(index.to_string()), cluster.data(index)).unwrap();
        succeed(&format!("verify {}", cluster.data(index).display()));
    }
    cluster
}

#[test]
fn the_directories_of_a_spread_cluster_are_opened() {
    for archive in archives(SPREAD_CLUSTER) {
        check_spread(unpack_spread(&archive));
    }
}

#[test]
fn an_old_cluster_raises_its_version_by_itself_while_a_node_is_down() {
    let mut cluster = unpack_spread(&archives(SPREAD_CLUSTER)[0]);
    let await_baseline = |cluster: &Cluster, index| {
        let active = || cluster.status(index)["cluster_version"]["active"].as_u64();
        await_true("the new version", || active() >= Some(ClusterVersion::BASELINE.0.into()));
    };

    cluster.restart(0);
    cluster.restart(1);
    await_baseline(&cluster, 0);
    await_baseline(&cluster, 1);

    cluster.restart(2);
    await_baseline(&cluster, 2);
    check_data(&cluster.nodes[2]);
}

#[test]
fn the_backup_of_a_spread_cluster_is_restored() {
    for archive in archives(SPREAD_BACKUP) {
        let cluster = Cluster::prepare(3);
        let backups = cluster.dir.sibling("backups");
        unpack(&archive, &backups);
        succeed(&format!("restore {} {}", backups.display(), cluster.data(0).display()));
        check_spread(cluster);
    }
}

#[test]
fn a_directory_of_a_later_cluster_version_is_refused_and_left_unchanged() {
    let dir = Directory::new();
    unpack(&archives(CLUSTER_NODE)[0], &dir.0);

    let later = ClusterVersion(99);
    let config = ControlConfig { supported: later, ..ControlConfig::new(1000, 1) };
    let disk = std::sync::Arc::new(RealDisk::open(&dir.0, None).unwrap());
    let kept = Controller::open(disk.clone(), &dir.0, config.clone()).unwrap().unwrap();
    let map = ClusterMap { formats: Formats::of(later), ..ClusterMap::clone(kept.map()) };
    let own = kept.own();
    let directory = kept.directory();
    drop(kept);
    Controller::create(disk, &dir.0, config, own, directory, map).unwrap();
    copy_directory(&dir.0, &dir.sibling("before"));

    let path = dir.0.display();
    let flags = cluster_flags(own_port(), own_port());
    assert_has(refused_start(&format!("--dir {path} {flags}")), "needs cluster version 99");
    assert_exit(run_line(&format!("repair {path}")), 3, "needs cluster version 99");
    assert_exit(shell(&dir.0, "diff -r -x RESERVE -x cluster-map.lock . ../before"), 0, "");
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

pub(super) fn pack(dir: &Path, archive: &Path) {
    let mut tar = clean_command("tar");
    // `BACKUP-HISTORY` names this host, and would make the unpacked stores count as copies.
    tar.args(["--exclude=RESERVE", "--exclude=BACKUP-HISTORY"]);
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "-czf"]);
    assert!(tar.arg(archive).arg("-C").arg(dir).arg(".").status().unwrap().success());
}

fn write_spread_cluster(version: &Path) {
    let mut cluster = Cluster::prepare_at(KEPT_PORTS.into_iter().zip(KEPT_PEER_PORTS)).found();
    cluster.await_well(0);
    write(&cluster.nodes[0], "table");
    cluster.run(0, "spread table: --trial 0");
    cluster.await_well(0);

    let backups = cluster.dir.sibling("backups");
    for node in &cluster.nodes {
        node.run(&format!("config set backup-to {}", backups.display()));
    }
    cluster.client(0).await_backup();
    write(&cluster.nodes[0], "log");
    let written_ms = cluster.status(0)["time_ms"].as_u64();
    await_true("the archived log", || {
        cluster.status(0)["backup"]["last_archive_ms"].as_u64() > written_ms
    });

    let nodes = cluster.dir.sibling("nodes");
    std::fs::create_dir(&nodes).unwrap();
    for index in 0..3 {
        cluster.kill(index);
        std::fs::rename(cluster.data(index), nodes.join(index.to_string())).unwrap();
    }
    pack(&nodes, &version.join(SPREAD_CLUSTER));
    pack(&backups, &version.join(SPREAD_BACKUP));
}

/// The replica has a `masteruser`, so the two have both versions of `replication-state`.
fn write_pair(archive: &Path) {
    let flags = format!("--dir data --port {KEPT_PRIMARY_PORT}");
    let mut primary = Node::new(Directory::new(), KEPT_PRIMARY_PORT, own_port(), &flags, "");
    primary.restart();
    let replica = Node::standalone("");
    replica.run("config set masteruser default masterauth ebb");
    replica.follow(&primary);
    fill(&primary);
    primary.client().await_answer("wait 1 1000", "1");

    let pair = Directory::new();
    std::fs::create_dir(&pair.0).unwrap();
    for (name, mut node) in [("replica", replica), ("primary", primary)] {
        node.kill();
        copy_directory(&node.dir.0, &pair.0.join(name));
    }
    pack(&pair.0, archive);
}

fn write_protected(archive: &Path) {
    let kept = Directory::new();
    std::fs::create_dir(&kept.0).unwrap();
    for (name, flags, command) in PROTECTED_SERVERS {
        let mut node = Node::start_with(|_, port, _| {
            format!("{} --requirepass configured", flags(port, KEPT_PEER_PORTS[0]))
        });
        let mut client = node.client();
        client.await_answer("auth configured", "OK");
        if name == "sharded" {
            assert_eq!(client.ask("cluster addslotsrange 0 16383"), "OK");
        }
        client.await_answer("set key value", "OK");
        // A read that finds an expired key writes the file `seen-expired`.
        client.await_answer("set expired value px 1", "OK");
        client.await_answer("exists expired", "0");
        assert_eq!(client.ask(command), "OK");
        node.kill();
        copy_directory(&node.dir.0, &kept.0.join(name));
    }
    pack(&kept.0, archive);
}

#[test]
#[ignore = "writes the archives of this version if they are missing"]
fn write_missing() {
    let version = version_dir();
    std::fs::create_dir_all(&version).unwrap();
    if !version.join(SPREAD_CLUSTER).exists() {
        write_spread_cluster(&version);
    }

    if !version.join(PAIR).exists() {
        write_pair(&version.join(PAIR));
    }

    if !version.join(PROTECTED).exists() {
        write_protected(&version.join(PROTECTED));
    }

    let deployments: [(_, Flags); 3] = [
        (STANDALONE, standalone_flags),
        (CLUSTER_NODE, cluster_flags),
        (SOLE_MASTER, sole_master_flags),
    ];
    for (name, flags) in deployments {
        if version.join(name).exists() {
            continue;
        }
        let mut node = Node::start_with(|_, port, _| flags(port, KEPT_PEER_PORTS[0]));
        if name == CLUSTER_NODE {
            node.init();
        } else if name == SOLE_MASTER {
            node.run("cluster addslotsrange 0 16383");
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
