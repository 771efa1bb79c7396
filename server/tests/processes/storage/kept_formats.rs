//! Checks that every format has a sample, and keeps the samples of the library that need zstd or
//! encryption. The library's own tests are built without those features.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};
use strandline::backup::{self, Key, Point, Progress, Target};
use strandline::replicated::{self, NodeOptions};
use strandline::{Db, Durability, Keyspace, Machine, Transaction};
use strandline_replication::cluster::ClusterVersion;

use super::earlier_versions::{archives, pack, testdata, unpack, version_dir};
use crate::common::directory::Directory;
use crate::common::node::{Node, primary_and_replica};
use crate::common::process::{await_true, copy_directory, own_port};

const LIBRARY: &str = "library.tar.gz";

/// A restarted node calls the port in its kept map, so it must not be that of another test.
const KEPT_PORT: u16 = 9884;

/// The name of a store, whether it uses zstd, and whether it has a prefix filter. Each store has a
/// small and a large table, so that together they have all eight versions of a table.
const STORES: [(&str, bool, bool); 4] = [
    ("lz4", false, false),
    ("zstd", true, false),
    ("lz4-prefixes", false, true),
    ("zstd-prefixes", true, true),
];

/// The keyspaces of these stores, with the number of their keys.
const KEYSPACES: [(&str, u32); 2] = [("small", 10), ("large", 3000)];

/// Long enough for a write to be logged in fragments.
const FRAGMENTED_LEN: usize = 3 << 20;

/// The deposits are 1 to this number.
const DEPOSITS: i64 = 20;

#[derive(Serialize, Deserialize)]
struct Deposit {
    account: String,
    amount: i64,
}

struct Ledger(Keyspace<String, i64>);

impl Machine for Ledger {
    type Command = Deposit;
    type Reply = i64;
    type Error = strandline::Error;

    fn apply(&self, tx: &mut Transaction, deposit: Deposit) -> strandline::Result<i64> {
        let balance = tx.get(&self.0, &deposit.account)?.unwrap_or(0) + deposit.amount;
        tx.put(&self.0, deposit.account, balance).map(|()| balance)
    }
}

fn pairs(count: u32) -> impl Iterator<Item = (String, String)> {
    (0..count).map(|number| (format!("{number:06}"), format!("{number:-<200}")))
}

fn target(dir: &Path, store: &str) -> Target {
    Target::open(dir.join(format!("{store}-backup")).to_str().unwrap()).unwrap()
}

fn encrypted(dir: &Path, store: &str) -> Target {
    target(dir, store).with_key(Key::new(b"5b0f1c9d7e3a48a6b2c4d8e0f6a17395").unwrap())
}

fn open_replicated(dir: &Path, port: u16) -> Db {
    let address = format!("127.0.0.1:{port}");
    Db::options().replicated(NodeOptions::new(&address, &address).init(true)).open(dir).unwrap()
}

fn write_local(dir: &Path, (name, has_zstd, has_prefixes): (&str, bool, bool)) {
    let mut options = Db::options().with_engine(move |db| db.engine.allows_zstd = has_zstd);
    if has_prefixes {
        options = options.prefix_filter("*", 4);
    }

    let db = options.durability(Durability::Memory).open(dir.join(name)).unwrap();
    for (keyspace, count) in KEYSPACES {
        let keyspace = db.keyspace(keyspace).unwrap();
        for (key, value) in pairs(count) {
            keyspace.put(key, value).unwrap();
        }
        // Only the last level uses zstd.
        keyspace.compact_range(..).unwrap();
    }
    db.archiver(&encrypted(dir, name)).unwrap().backup(&Progress::default()).unwrap();
    db.close().unwrap();
}

fn write_replicated(dir: &Path, port: u16) {
    let live = Directory::new();
    let db = open_replicated(&live.0, port);
    // Encrypted, the fragments would not shrink in the archive.
    let target = target(dir, "replicated");
    let mut archiver = db.archiver(&target).unwrap();
    archiver.backup(&Progress::default()).unwrap();

    let ledger = db.register(Ledger(db.typed_keyspace("balances").unwrap())).unwrap();
    for amount in 1..=DEPOSITS {
        ledger.execute(&Deposit { account: "ada".into(), amount }).unwrap();
    }
    db.put("fragmented", vec![7; FRAGMENTED_LEN]).unwrap();
    archiver.archive_log().unwrap();

    // The store is copied while it is open, as a crash would leave it.
    copy_directory(&live.0, &dir.join("replicated"));
    replicated::restore(&target, dir.join("restored"), &Point::Latest).unwrap();
}

fn write_library(dir: &Path, port: u16) {
    std::fs::create_dir_all(dir).unwrap();
    for store in STORES {
        write_local(dir, store);
    }
    write_replicated(dir, port);
}

fn check_local(dir: &Path) {
    let db = Db::open(dir).unwrap();
    for (keyspace, count) in KEYSPACES {
        let keyspace = db.keyspace(keyspace).unwrap();
        assert_eq!(keyspace.iter().count(), count as usize);
        assert_eq!(keyspace.prefix("000000").count(), 1);
        for (key, value) in pairs(count) {
            assert_eq!(&*keyspace.get(key).unwrap().unwrap(), value.as_bytes());
        }
    }
}

fn check_replicated(dir: &Path) {
    let db = open_replicated(dir, own_port());
    assert!(*db.get("fragmented").unwrap().unwrap() == *vec![7; FRAGMENTED_LEN]);

    let ledger = db.register(Ledger(db.typed_keyspace("balances").unwrap())).unwrap();
    let balance = ledger.execute(&Deposit { account: "ada".into(), amount: 1000 }).unwrap();
    assert_eq!(balance, (1..=DEPOSITS).sum::<i64>() + 1000);
}

#[test]
fn every_version_of_a_table_is_read_and_restored_from_an_encrypted_backup() {
    for archive in archives(LIBRARY) {
        let dir = Directory::new();
        unpack(&archive, &dir.0);
        for (name, ..) in STORES {
            check_local(&dir.0.join(name));
            backup::restore(&encrypted(&dir.0, name), dir.sibling(name), &Point::Latest).unwrap();
            check_local(&dir.sibling(name));
        }
    }
}

#[test]
fn commands_and_fragments_are_read_from_a_log_and_from_its_backup() {
    for archive in archives(LIBRARY) {
        let dir = Directory::new();
        unpack(&archive, &dir.0);
        let target = target(&dir.0, "replicated");
        replicated::restore(&target, dir.0.join("restored-now"), &Point::Latest).unwrap();
        for name in ["replicated", "restored", "restored-now"] {
            check_replicated(&dir.0.join(name));
        }
    }
}

/// Returns the formats of a file, each with its version. Most files start with a magic and a
/// version of 16 bits.
fn formats_of(name: &str, bytes: &[u8]) -> Vec<String> {
    let version = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    let magic = |len: usize| format!("{} {}", bytes[..len].escape_ascii(), version(len));
    match bytes {
        _ if name.starts_with("unsynced-") => vec![name.split('-').take(2).collect()],
        [_, _, _, _, _, _, ..] if name == "cluster-map" => vec![format!("{name} {}", version(4))],
        // These have no version, and their first bytes can look like any magic.
        _ if ["starts", "peer-positions", "RESERVE"].contains(&name) => Vec::new(),
        // This has its version in its magic.
        [b'S', b'L', b'P', number, ..] if name == "POSITIONS" => vec![format!("{name} {number}")],
        [b'S', b'L', ..] => vec![magic(4)],
        [b'S', b't', b'r', ..] => vec![magic(8)],
        [b'S', b'T', b'R', ..] => {
            // A manifest holds the saved states of the group and of the library.
            let is_state = |four: &&[u8]| matches!(four, [b'S', b'L', b'G' | b'E', b'0'..=b'9']);
            let states = bytes.windows(4).filter(is_state);
            states.map(|state| state.escape_ascii().to_string()).chain([magic(8)]).collect()
        }
        [b'{', b'"' | b'\n', ..] => {
            let json: serde_json::Value = serde_json::from_slice(bytes).unwrap();
            // The objects of a backup have numbers in their names, and share one version.
            let is_object = json.get("sha256").is_some() && name.ends_with(".json");
            let kind = if is_object { "backup object" } else { name };
            vec![format!("{kind} {}", json["version"])]
        }
        _ => Vec::new(),
    }
}

fn formats_below(path: &Path) -> BTreeSet<String> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| formats_below(&entry.unwrap().path())).collect(),
        Err(_) => {
            let name = path.file_name().unwrap().to_str().unwrap();
            formats_of(name, &std::fs::read(path).unwrap()).into_iter().collect()
        }
    }
}

fn kept_formats(path: &Path) -> BTreeSet<String> {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flat_map(|entry| kept_formats(&entry.unwrap().path())).collect();
    }
    let dir = Directory::new();
    unpack(path, &dir.0);
    formats_below(&dir.0)
}

#[test]
fn every_format_that_this_program_writes_has_a_kept_sample() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let releases = root.join("tests/testdata/releases");
    for (dir, first) in [(&releases, 1), (&testdata(), 3)] {
        let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
        let version = |name: &str| name.split(['-', '.']).nth(1).unwrap().parse().unwrap();
        let kept: BTreeSet<_> = names.map(|name| version(name.to_str().unwrap())).collect();
        let needed: BTreeSet<_> = (first..=ClusterVersion::NEWEST.0).collect();
        assert!(kept.is_superset(&needed), "see docs/format/README.md");
    }

    let library = Directory::new();
    write_library(&library.0, own_port());
    let mut written = formats_below(&library.0);
    assert_eq!(written.iter().filter(|format| format.starts_with("StrTable")).count(), 8);

    let (primary, replica) = primary_and_replica();
    let sharded = Node::sole_master("");
    await_true("a write", || sharded.ask("set key value") == "OK");
    for mut node in [primary, replica, sharded] {
        node.kill();
        written.extend(formats_below(&node.dir.0));
    }

    let mut kept = &kept_formats(&testdata()) | &kept_formats(&releases);
    kept.extend(kept_formats(&root.join("tests/testdata/histories")));
    // The archives leave out `BACKUP-HISTORY`, which has a golden file.
    kept.extend(formats_below(&root.join("engine/backup/testdata")));
    assert_eq!(&written - &kept, BTreeSet::new(), "these formats have no sample");
}

#[test]
#[ignore = "writes the archive of this version if it is missing"]
fn write_missing() {
    let archive = version_dir().join(LIBRARY);
    if !archive.exists() {
        let dir = Directory::new();
        write_library(&dir.0, KEPT_PORT);
        std::fs::create_dir_all(version_dir()).unwrap();
        pack(&dir.0, &archive);
    }
}
