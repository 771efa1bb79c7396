//! Opens the stores and the backups in `tests/testdata/releases/`. There is one archive for each
//! release, and one for each cluster version from before the first release.
//!
//! The files are never regenerated once their version is released. A test that fails here means
//! that users could not upgrade. Each store has the same data in tables and in the log. The local
//! one has it in the journal of unsynced writes too.

mod histories;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline::backup::{self, Point, Progress, Target};
use strandline::{Db, Durability, Keyspace, Options, replicated};
use strandline_replication::cluster::ClusterVersion;
use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::waiting::wait_for;
use crate::{copy_dir, keys};

const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Long enough for a value file.
const LARGE: [u8; 5000] = [7; 5000];

/// Enough large values for an ingestion to write tables.
const INGESTED: u16 = 300;

/// A restarted node calls the address in its kept map, so it must not be that of another test.
const KEPT_ADDRESS: &str = "127.0.0.1:9880";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Tide {
    Slack,
    High { metres: f64, notes: Vec<Option<String>> },
}

fn high() -> Tide {
    Tide::High { metres: 6.5, notes: vec![None, Some("spring".into())] }
}

/// Makes every kind of write. `place` labels the data by where the archived store has it, such as
/// `table`, `log` or `journal`.
fn write(db: &Db, place: &str) {
    db.put(place, "value").unwrap();

    let plain = db.keyspace("unnamed").unwrap();
    for key in &["a", "b", "c", "d"] {
        plain.put(key, LARGE).unwrap();
    }
    plain.delete("a").unwrap();
    plain.delete_range("c".."d").unwrap();
    db.rename_keyspace("unnamed", place).unwrap();
    db.drop_keyspace(&db.keyspace("dropped").unwrap()).unwrap();

    let tides = db.typed_keyspace::<(String, i32), Tide>("tides").unwrap();
    tides.put((place, 3), Tide::Slack).unwrap();
    db.transact(|tx| {
        tx.get(&tides, (place, 3))?;
        tx.put(&tides, (place, -2), high())
    })
    .unwrap();

    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    sessions.put_with_ttl(place, "live", CENTURY).unwrap();
    sessions.put_with_ttl(format!("{place}-expired"), "", Duration::ZERO).unwrap();
}

fn check(db: &Db, places: &[&str]) {
    let tides = db.typed_keyspace::<(String, i32), Tide>("tides").unwrap();
    let sessions = db.keyspace("sessions").unwrap();
    for place in places.iter().copied() {
        assert_eq!(&*db.get(place).unwrap().unwrap(), b"value");
        let plain = db.keyspace(place).unwrap();
        assert_eq!(keys(plain.iter()), "b d");
        assert_eq!(&*plain.get("d").unwrap().unwrap(), LARGE);

        let found: Vec<_> = tides.prefix(place).map(Result::unwrap).collect();
        assert_eq!(found, [((place.into(), -2), high()), ((place.into(), 3), Tide::Slack)]);
        assert_eq!(keys(sessions.prefix(place)), place);
        assert_eq!(&*sessions.get(place).unwrap().unwrap(), b"live");
    }

    let ingested = db.keyspace("ingested").unwrap().iter().map(Result::unwrap);
    assert_eq!(ingested.filter(|(_, value)| **value == LARGE).count(), usize::from(INGESTED));
    assert!(!db.keyspace_names().unwrap().contains(&"dropped".into()));
}

/// Checks the kept data, and again after it has been compacted together with new data.
fn check_and_extend(db: &Db, places: &[&str]) {
    check(db, places);
    write(db, "new");
    for name in db.keyspace_names().unwrap() {
        db.raw_keyspace(&name).unwrap().unwrap().compact_range(..).unwrap();
    }
    check(db, &[places, &["new"]].concat());
}

fn testdata(folder: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata").join(folder)
}

/// Returns the path of the archive that this program writes into `folder`, unless it exists.
fn missing_archive(folder: &str) -> Option<PathBuf> {
    let name = format!("version-{}-{}.tar.gz", ClusterVersion::NEWEST.0, env!("CARGO_PKG_VERSION"));
    Some(testdata(folder).join(name)).filter(|archive| !archive.exists())
}

fn tar(dir: &Path, mode: &str, archive: &Path, rest: &[&str]) {
    let status = Command::new("tar").current_dir(dir).arg(mode).arg(archive).args(rest).status();
    assert!(status.unwrap().success());
}

fn pack(dir: &Path, archive: &Path) {
    // `BACKUP-HISTORY` names this host, and would make the unpacked stores count as copies.
    let rest = [
        "--exclude=RESERVE",
        "--exclude=BACKUP-HISTORY",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        ".",
    ];
    tar(dir, "-czf", archive, &rest);
}

/// Unpacks every archive in `folder`.
fn unpack(folder: &str) -> Vec<TempDir> {
    let mut dirs = Vec::new();
    if cfg!(windows) && Command::new("tar").arg("--version").output().is_err() {
        eprintln!("skipped: the stores of earlier versions, because Wine has no tar");
        return dirs;
    }

    for archive in std::fs::read_dir(testdata(folder)).unwrap() {
        let dir = tempfile::tempdir().unwrap();
        tar(dir.path(), "-xzf", &archive.unwrap().path(), &[]);
        dirs.push(dir);
    }
    assert!(!dirs.is_empty());
    dirs
}

fn target(dir: &TempDir, name: &str) -> Target {
    Target::open(dir.path().join(name).to_str().unwrap()).unwrap()
}

#[test]
fn a_local_store_is_opened_and_its_backup_restored() {
    for dir in unpack("releases") {
        check_and_extend(
            &Db::open(dir.path().join("local")).unwrap(),
            &["table", "log", "journal"],
        );

        let restored = dir.path().join("restored");
        backup::restore(&target(&dir, "local-backup"), &restored, &Point::Latest).unwrap();
        check_and_extend(&Db::open(restored).unwrap(), &["table", "log"]);
    }
}

#[test]
fn a_local_store_goes_on_backing_up_into_its_archive() {
    for dir in unpack("releases") {
        let backups = target(&dir, "local-backup");
        let db = Db::open(dir.path().join("local")).unwrap();
        for key in ["first", "second"] {
            db.put(key, "").unwrap();
            db.archiver(&backups).unwrap().backup(&Progress::default()).unwrap();
        }

        let restored = dir.path().join("restored");
        backup::restore(&backups, &restored, &Point::Latest).unwrap();
        assert!(Db::open(restored).unwrap().contains_key("second").unwrap());
    }
}

#[test]
fn a_replicated_store_is_opened_and_its_backup_restored() {
    for dir in unpack("releases") {
        let [kept, restored] = [1, 1].map(Cluster::unfounded);
        copy_dir(&dir.path().join("replicated"), &kept.dir(1));
        let backups = target(&dir, "replicated-backup");
        replicated::restore(&backups, restored.dir(1), &Point::Latest).unwrap();

        for cluster in [kept, restored] {
            let db = cluster.open(1);
            check_and_extend(&db, &["table", "log"]);

            let group = db.group().unwrap();
            // Version 4 needs no operator.
            wait_for(|| group.status().unwrap().cluster_version.filter(|version| *version >= 4));
            let version = group.raise_cluster_version().unwrap();
            assert_eq!(group.status().unwrap().cluster_version, Some(version));

            // The session of the writes above is still open.
            db.put("after the upgrade", "").unwrap();
            assert!(db.position().0 > 1 << 24, "the first write is in an epoch");
        }
    }
}

/// Builds without the feature `zstd` run these tests too.
fn portable() -> Options {
    Db::options().prefix_filter("tides", 3).with_engine(|db| db.engine.allows_zstd = false)
}

/// Writes all data. The backup in between flushes the first half to tables.
fn fill(db: &Db, target: &Target) {
    let ingested = db.keyspace("ingested").unwrap();
    let mut ingestion = db.ingest();
    for key in 0..INGESTED {
        ingestion.put(&ingested, key.to_string(), LARGE).unwrap();
    }
    ingestion.commit().unwrap();

    write(db, "table");
    let mut archiver = db.archiver(target).unwrap();
    archiver.backup(&Progress::default()).unwrap();
    write(db, "log");
    db.sync().unwrap();
    archiver.archive_log().unwrap();
}

#[test]
#[ignore = "writes the archive of this version if it is missing"]
fn write_missing() {
    let Some(archive) = missing_archive("releases") else { return };
    let [dir, live] = [(); 2].map(|()| tempfile::tempdir().unwrap());

    // The stores are copied while they are open, as a crash would leave them.
    let db = portable().durability(Durability::Memory).sync_interval(CENTURY).open(&live).unwrap();
    fill(&db, &target(&dir, "local-backup"));
    write(&db, "journal");
    copy_dir(live.path(), &dir.path().join("local"));

    let mut cluster = Cluster::unfounded(1);
    cluster.peers = vec![KEPT_ADDRESS.into()];
    let db = portable().replicated(cluster.options(1)).open(cluster.dir(1)).unwrap();
    fill(&db, &target(&dir, "replicated-backup"));
    copy_dir(&cluster.dir(1), &dir.path().join("replicated"));
    pack(dir.path(), &archive);
}
