//! Opens the stores in `tests/testdata/histories/`, and resumes the change feeds of their consumers.
//!
//! The stores differ in how they began and ended: closed or crashed, copied, restored, or rebuilt
//! by a forced recovery. Beside each store `NAME` lies `NAME.feed`, with what a consumer saw there.
//! Each line of that file is a number and its meaning:
//!
//! | Text after the number | The number is |
//! |---|---|
//! | `timeline` | the store's timeline, or else the line is missing |
//! | `lost` | a position of another history, which the store must refuse |
//! | `start` | the position at which the consumer began |
//! | anything else | the position of the next commit, which the text describes |

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline::backup::{self, Point, Progress};
use strandline::replicated::{self, Node};
use strandline::{
    Change, Commit, Db, Durability, Error, Keyspace, Machine, Options, Position, Transaction,
};
use tempfile::TempDir;

use super::{CENTURY, Tide, high, missing_archive, pack, target, unpack};
use crate::cluster::Cluster;
use crate::{PATIENCE, copy_dir, keys, wait_for};

/// A restarted node calls the addresses in its kept map, so they must not be those of another test.
const KEPT_ADDRESSES: [&str; 3] = ["127.0.0.1:9885", "127.0.0.1:9886", "127.0.0.1:9887"];

/// Long enough for a replicated store to log a write in fragments.
const FRAGMENTED_LEN: usize = 3 << 20;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Berth {
    harbour: String,
    round: u32,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Vessel {
    name: String,
    #[serde(default)]
    signal: Vec<u8>,
    arrives_at: Option<Tide>,
}

mod first_version {
    #[derive(serde::Serialize, serde::Deserialize)]
    pub(super) struct Vessel {
        pub name: String,
    }
}

/// A type that does not show its fields to a deserializer.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Visit {
    guest: String,
    #[serde(flatten)]
    counts: BTreeMap<String, u32>,
}

struct Counter(Keyspace<String, u32>);

impl Machine for Counter {
    type Command = u32;
    type Reply = u32;
    type Error = Error;

    fn apply(&self, tx: &mut Transaction, amount: u32) -> strandline::Result<u32> {
        let sum = tx.get(&self.0, "sum")?.unwrap_or(0) + amount;
        tx.put(&self.0, "sum", sum).map(|()| sum)
    }
}

fn berth(round: u32) -> Berth {
    Berth { harbour: "Leith".into(), round }
}

fn vessel() -> Vessel {
    Vessel { name: "Tern".into(), signal: vec![200, 7], arrives_at: Some(high()) }
}

fn visit(round: u32) -> Visit {
    Visit { guest: "ada".into(), counts: [("round".into(), round)].into() }
}

fn options() -> Options {
    super::portable().retain_commits(10_000)
}

/// Writes what precedes round 1.
fn begin(db: &Db) {
    let vessels = db.typed_keyspace::<Berth, first_version::Vessel>("vessels").unwrap();
    vessels.put(berth(0), first_version::Vessel { name: "Auk".into() }).unwrap();

    db.keyspace("staged").unwrap().put("swapped", "").unwrap();
    db.keyspace("plain").unwrap().put("replaced", "").unwrap();
    db.swap_keyspaces("staged", "plain").unwrap();
    db.put("fragmented", vec![7; FRAGMENTED_LEN]).unwrap();

    let counter = db.register(Counter(db.typed_keyspace("counter").unwrap())).unwrap();
    counter.execute(&5).unwrap();
}

fn write(db: &Db, round: u32) {
    let plain = db.keyspace("plain").unwrap();
    let vessels = db.typed_keyspace::<Berth, Vessel>("vessels").unwrap();
    db.transact(|tx| {
        assert!(tx.get(&vessels, berth(round))?.is_none());
        tx.put(&vessels, berth(round), vessel())?;
        tx.put(&plain, format!("{round}/deleted"), "")
    })
    .unwrap();
    plain.delete_prefix(format!("{round}/")).unwrap();

    let mut ingestion = db.ingest();
    ingestion.put(&plain, format!("{round}/ingested"), vec![7; FRAGMENTED_LEN]).unwrap();
    ingestion.commit().unwrap();

    // A read that finds an expired key writes the file `seen-expired`.
    let visits = db.expiring_keyspace::<(u32, bool), Visit>("visits").unwrap();
    visits.put_with_ttl((round, true), visit(round), CENTURY).unwrap();
    visits.put_with_ttl((round, false), visit(round), Duration::from_millis(1)).unwrap();
    wait_for(|| visits.get((round, false)).unwrap().is_none().then_some(()));
}

fn check_data(db: &Db, rounds: u32) {
    let vessels = db.typed_keyspace::<Berth, Vessel>("vessels").unwrap();
    let first = Vessel { name: "Auk".into(), signal: Vec::new(), arrives_at: None };
    let mut expected = vec![(berth(0), first)];
    expected.extend((1..=rounds).map(|round| (berth(round), vessel())));
    assert_eq!(Vec::from_iter(vessels.iter().map(Result::unwrap)), expected);
    for (berth, vessel) in expected {
        db.transact(|tx| {
            tx.get(&vessels, &berth)?;
            tx.put(&vessels, &berth, &vessel)
        })
        .unwrap();
    }

    let visits = db.expiring_keyspace::<(u32, bool), Visit>("visits").unwrap();
    let expected = Vec::from_iter((1..=rounds).map(|round| ((round, true), visit(round))));
    assert_eq!(Vec::from_iter(visits.iter().map(Result::unwrap)), expected);

    let ingested: String = (1..=rounds).map(|round| format!("{round}/ingested ")).collect();
    assert_eq!(keys(db.keyspace("plain").unwrap().iter()), ingested + "swapped");
    assert_eq!(keys(db.keyspace("staged").unwrap().iter()), "replaced");
    assert!(*db.get("fragmented").unwrap().unwrap() == *vec![7; FRAGMENTED_LEN]);
    let counter = db.typed_keyspace::<String, u32>("counter").unwrap();
    assert_eq!(counter.get("sum").unwrap(), Some(5));
}

/// Returns the line of a commit. It does not depend on how the library prints its types.
fn line_of(commit: &Commit) -> String {
    let describe = |change: &Change| match change {
        Change::Put { keyspace, key, value, .. } => {
            format!("put {keyspace} {} {}", key.escape_ascii(), crc32fast::hash(value))
        }
        Change::Delete { keyspace, key } => format!("delete {keyspace} {}", key.escape_ascii()),
        Change::DeleteRange { keyspace, .. } => format!("delete-range {keyspace}"),
        Change::Ingest { keyspace, .. } => format!("ingest {keyspace}"),
        Change::CreateKeyspace(name) => format!("create {name}"),
        Change::DropKeyspace(name) => format!("drop {name}"),
        Change::RenameKeyspace { from, to } => format!("rename {from} {to}"),
        Change::SwapKeyspaces(a, b) => format!("swap {a} {b}"),
    };
    let changes = Vec::from_iter(commit.changes.iter().map(describe));
    format!("{} {}", commit.position.0, changes.join(", "))
}

/// Resumes at every position in `NAME.feed`, and at last checks that a new commit follows them.
fn check_feed(db: &Db, dir: &TempDir, name: &str) {
    let text = std::fs::read_to_string(dir.path().join(format!("{name}.feed"))).unwrap();
    let lines = Vec::from_iter(text.lines());
    let ((), new) = db.transact_with_position(|tx| tx.put(db, "new", "")).unwrap();

    for (at, line) in lines.iter().enumerate() {
        let (number, meaning) = line.split_once(' ').unwrap();
        let number = number.parse().unwrap();
        let feed = db.changes(Position(number));
        match meaning {
            "timeline" => assert_eq!(db.timeline().unwrap(), number, "{name}"),
            "lost" => assert!(matches!(feed, Err(Error::ChangesTrimmed { .. })), "{name}: {line}"),
            _ => {
                let mut feed = feed.unwrap_or_else(|error| panic!("{name}: {line}: {error}"));
                let mut next = || feed.next_timeout(PATIENCE).unwrap().unwrap();
                for expected in &lines[at + 1..] {
                    assert_eq!(line_of(&next()), *expected, "{name}: after {line}");
                }
                while next().position != new {}
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_consumers_of_a_local_store_resume_at_their_saved_positions() {
    for dir in unpack("histories") {
        for (name, rounds) in [
            ("closed", 3),
            ("crashed", 3),
            ("new-checkpoint", 1),
            ("used-checkpoint", 2),
            ("new-restore", 1),
            ("used-restore", 2),
        ] {
            // The second opening finds what the first one has migrated.
            for _ in 0..2 {
                let db = options().open(dir.path().join(name)).unwrap();
                check_feed(&db, &dir, name);
                check_data(&db, rounds);
                db.close().unwrap();
            }
        }
    }
}

fn open_store(node: &Node) -> Db {
    node.store("default", &options()).unwrap()
}

#[test]
#[ignore = "slow"]
fn the_consumers_of_a_replicated_store_resume_at_their_saved_positions() {
    for dir in unpack("histories") {
        for (name, size, rounds) in [
            ("closed-cluster", 3, 2),
            ("crashed-cluster", 3, 2),
            ("recovered-cluster", 1, 3),
            ("restored-cluster", 1, 2),
            ("converted-cluster", 1, 2),
        ] {
            let cluster = Cluster::unfounded(size);
            for id in 1..=size {
                copy_dir(&dir.path().join(name).join(id.to_string()), &cluster.dir(id));
            }

            // The first opening migrates, the second raises the version, and the third uses it.
            for opening in 1..=3 {
                let nodes = Vec::from_iter((1..=size).map(|id| cluster.node(id)));
                let stores = Vec::from_iter(nodes.iter().map(open_store));
                for db in &stores {
                    check_feed(db, &dir, name);
                    check_data(db, rounds);
                }
                // The lost nodes of a recovered cluster would have to be removed first.
                let is_raised = name != "recovered-cluster";
                if is_raised && opening == 2 {
                    wait_for(|| stores[0].group().unwrap().raise_cluster_version().ok());
                } else if is_raised && opening == 3 {
                    stores[0].put("after the upgrade", "").unwrap();
                    assert!(stores[0].position().0 > 1 << 24, "{name} has begun no epoch");
                }
                for node in nodes {
                    node.close().unwrap();
                }
            }
        }
    }
}

/// Returns the lines of a consumer that has followed `db` from `start`.
fn consume(db: &Db, start: Position) -> String {
    db.sync().unwrap();
    let mut text = format!("{} timeline\n{} start\n", db.timeline().unwrap(), start.0);
    let mut feed = db.changes(start).unwrap();
    while let Some(commit) = feed.try_next().unwrap() {
        text += &(line_of(&commit) + "\n");
    }
    text
}

fn save(dir: &TempDir, name: &str, lost: Option<Position>, lines: &str) {
    let lost = lost.map_or(String::new(), |lost| format!("{} lost\n", lost.0));
    std::fs::write(dir.path().join(format!("{name}.feed")), lost + lines).unwrap();
}

fn write_local(dir: &TempDir) {
    let path = |name: &str| dir.path().join(name);
    let unsynced = options().durability(Durability::Memory).sync_interval(CENTURY);
    let db = unsynced.open(path("closed")).unwrap();
    begin(&db);
    write(&db, 1);
    // The copies must be of one position, so the expired key has to be deleted first.
    wait_for(|| consume(&db, Position::START).contains(" delete visits").then_some(()));

    let scratch = tempfile::tempdir().unwrap();
    let backups = target(&scratch, "backups");
    db.archiver(&backups).unwrap().backup(&Progress::default()).unwrap();
    let copied = db.position();
    for name in ["new", "used"] {
        assert_eq!(db.checkpoint(path(&format!("{name}-checkpoint"))).unwrap(), copied);
        backup::restore(&backups, path(&format!("{name}-restore")), &Point::Latest).unwrap();
    }

    write(&db, 2);
    write(&db, 3);
    let lost = Some(db.position());
    save(dir, "crashed", None, &consume(&db, Position::START));
    db.put("only in the journal", "").unwrap();
    copy_dir(&path("closed"), &path("crashed"));
    save(dir, "closed", None, &consume(&db, Position::START));
    db.close().unwrap();

    for kind in ["checkpoint", "restore"] {
        save(dir, &format!("new-{kind}"), lost, &format!("{} start\n", copied.0));
        let name = format!("used-{kind}");
        let copy = options().open(path(&name)).unwrap();
        write(&copy, 2);
        save(dir, &name, lost, &consume(&copy, copied));
        copy.close().unwrap();
    }
}

fn kept_cluster(size: u64) -> Cluster {
    let mut cluster = Cluster::unfounded(size);
    cluster.peers = KEPT_ADDRESSES[..size as usize].iter().map(ToString::to_string).collect();
    cluster
}

/// Copies the directories of all nodes. That of a running node is as a crash would leave it.
fn keep(cluster: &Cluster, size: u64, to: &Path) {
    for id in 1..=size {
        copy_dir(&cluster.dir(id), &to.join(id.to_string()));
    }
}

/// Writes a last round on the only node of a cluster, and keeps its directory.
fn finish(
    dir: &TempDir,
    name: &str,
    cluster: &Cluster,
    db: &Db,
    round: u32,
    lost: Option<Position>,
) {
    let start = db.snapshot().position();
    write(db, round);
    save(dir, name, lost, &consume(db, start));
    keep(cluster, 1, &dir.path().join(name));
}

fn write_replicated(dir: &TempDir) {
    let cluster = kept_cluster(3);
    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    wait_for(|| (1..=3).all(|id| cluster.dir(id).join("cluster-map").exists()).then_some(()));
    let stores = nodes.each_ref().map(open_store);
    begin(&stores[0]);
    write(&stores[1], 1);

    let backups = target(dir, "backups");
    stores[1].archiver(&backups).unwrap().backup(&Progress::default()).unwrap();
    write(&stores[0], 2);
    let lost = Some(stores[0].position());
    for name in ["crashed-cluster", "closed-cluster"] {
        save(dir, name, None, &consume(&stores[0], Position::START));
    }
    for db in &stores {
        db.get("fragmented").unwrap();
    }
    keep(&cluster, 3, &dir.path().join("crashed-cluster"));
    for node in nodes {
        node.close().unwrap();
    }
    keep(&cluster, 3, &dir.path().join("closed-cluster"));

    let survivor = cluster.node(1);
    let db = open_store(&survivor);
    wait_for(|| survivor.plan_recovery().ok());
    survivor.recover(&[2, 3]).unwrap();
    finish(dir, "recovered-cluster", &cluster, &db, 3, lost);
    survivor.close().unwrap();

    let restored = kept_cluster(1);
    replicated::restore(&backups, restored.dir(1), &Point::Latest).unwrap();
    std::fs::remove_dir_all(dir.path().join("backups")).unwrap();
    let node = restored.node(1);
    finish(dir, "restored-cluster", &restored, &open_store(&node), 2, lost);
    node.close().unwrap();

    let converted = kept_cluster(1);
    let local = options().open(converted.dir(1)).unwrap();
    begin(&local);
    write(&local, 1);
    local.close().unwrap();
    let node = converted.node(1);
    finish(dir, "converted-cluster", &converted, &open_store(&node), 2, None);
    node.close().unwrap();
}

#[test]
#[ignore = "writes the archive of this version if it is missing"]
fn write_missing() {
    let Some(archive) = missing_archive("histories") else { return };
    let dir = tempfile::tempdir().unwrap();
    write_local(&dir);
    write_replicated(&dir);
    pack(dir.path(), &archive);
}
