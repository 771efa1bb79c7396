//! Backups and checkpoints of directories that are copied, moved, incomplete or corrupt.

use std::fs;
use std::path::Path;

use strandline::backup::{self, Point, Progress, Retention, Target};
use strandline::replicated::{self, Node};
use strandline::{Db, Error};

use crate::cluster::Cluster;
use crate::{copy_dir, keys};

fn target_at(path: &Path) -> Target {
    Target::open(path.to_str().unwrap()).unwrap()
}

/// Adds `key`, takes a backup and deletes all earlier ones. Returns the store's URL in the target.
fn back_up(db: &Db, key: &str, target: &Target) -> backup::Result<String> {
    db.put(key, "").unwrap();
    let mut archiver = db.archiver(target)?;
    archiver.backup(&Progress::default())?;
    archiver.archive().prune(Retention::only_newest(1), false, &Progress::default())?;
    Ok(archiver.archive().store_url().into())
}

fn restored_keys(url: &str) -> backup::Result<String> {
    let dir = tempfile::tempdir().unwrap();
    backup::restore(&Target::open(url)?, &dir, &Point::Latest)?;
    Ok(keys(Db::open(&dir).unwrap().iter()))
}

/// Regression: the copy became the latest backup of the original, and pruned the others.
#[test]
fn a_copy_gets_its_own_archive_even_if_it_is_the_first_to_back_up() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let target = target_at(&path("backups"));
    let back_up = |name, key| back_up(&Db::open(path(name)).unwrap(), key, &target).unwrap();

    let original = back_up("original", "a");
    copy_dir(&path("original"), &path("copy"));
    let copy = back_up("copy", "b");
    assert_eq!([&original, &copy].map(|url| restored_keys(url).unwrap()), ["a", "a b"]);

    assert_eq!([back_up("original", "c"), back_up("copy", "d")], [&*original, &*copy]);
    let question = restored_keys(target.url()).unwrap_err().to_string();
    assert!(question.contains(&original) && question.contains(&copy), "{question}");
}

#[test]
fn a_directory_that_is_moved_keeps_its_archive() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let target = target_at(&path("backups"));
    let back_up = |name| back_up(&Db::open(path(name)).unwrap(), name, &target).unwrap();

    back_up("a");
    fs::rename(path("a"), path("b")).unwrap();
    back_up("b");
    // This is how a directory moves to another file system.
    copy_dir(&path("b"), &path("c"));
    fs::remove_dir_all(path("b")).unwrap();
    back_up("c");
    assert_eq!(restored_keys(target.url()).unwrap(), "a b c");
}

#[test]
fn the_copy_of_a_node_needs_another_target() {
    let cluster = Cluster::new(1);
    let [shared, own] = [8, 9].map(|id| target_at(&cluster.dir(id)));
    let back_up = |id, target| {
        let node = Node::open(cluster.dir(id), cluster.options(1)).unwrap();
        let result = back_up(&node.store("default", &Db::options()).unwrap(), "key", target);
        node.close().unwrap();
        result
    };

    back_up(1, &shared).unwrap();
    copy_dir(&cluster.dir(1), &cluster.dir(2));
    for _ in 0..2 {
        assert!(matches!(back_up(2, &shared), Err(backup::Error::OtherHistory { .. })));
        back_up(2, &own).unwrap();
    }
    back_up(1, &shared).unwrap();
}

/// Regression: the backups succeeded, but none could be restored.
#[test]
fn a_restore_names_the_stores_that_were_never_backed_up() {
    for (saved, missing) in [("default", ["cache", "orders"]), ("orders", ["cache", "default"])] {
        let cluster = Cluster::new(1);
        let target = target_at(&cluster.dir(0));
        let node = cluster.node(1);
        let store = |node: &Node, name| node.store(name, &Db::options()).unwrap();
        for name in ["default", "cache", "orders"] {
            store(&node, name).put("early", "").unwrap();
        }
        back_up(&store(&node, saved), "late", &target).unwrap();
        node.close().unwrap();

        let restored = replicated::restore(&target, cluster.dir(2), &Point::Latest).unwrap();
        assert_eq!(restored.len(), 1);
        assert_eq!(restored.missing, missing);
        let node = Node::open(cluster.dir(2), cluster.options(1)).unwrap();
        assert_eq!(keys(store(&node, saved).iter()), "early late");
        assert_eq!(missing.map(|name| keys(store(&node, name).iter())), ["", ""]);
        node.close().unwrap();
    }
}

#[test]
fn a_running_archiver_waits_for_its_volume() {
    let dir = tempfile::tempdir().unwrap();
    let [mounted, away] = ["backups", "away"].map(|name| dir.path().join(name));
    let db = Db::open(dir.path().join("store")).unwrap();
    let mut archiver = db.archiver(&target_at(&mounted)).unwrap();
    archiver.backup(&Progress::default()).unwrap();

    fs::rename(&mounted, &away).unwrap();
    db.put("key", "").unwrap();
    assert!(matches!(archiver.archive_log(), Err(backup::Error::Vanished { .. })));
    assert!(!mounted.exists());

    fs::rename(&away, &mounted).unwrap();
    archiver.archive_log().unwrap();
    assert_eq!(restored_keys(mounted.to_str().unwrap()).unwrap(), "key");
}

/// Regression: the checkpoint succeeded, and could not be read.
#[test]
fn a_store_that_has_found_a_corrupt_table_is_not_copied() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let db = Db::open(path("store")).unwrap();
    db.put("key", crate::damage::noise(900)).unwrap();
    db.compact_range(..).unwrap();
    db.close().unwrap();

    for (file, mut bytes) in crate::contents(&path("store")) {
        if file.extension().is_some_and(|extension| extension == "table") {
            bytes[450] ^= 1;
            fs::write(file, bytes).unwrap();
        }
    }
    let db = Db::open(path("store")).unwrap();
    db.get("key").unwrap_err();

    assert!(matches!(db.checkpoint(path("copy")), Err(Error::Corruption(_))));
    assert!(!path("copy").exists());
    let error = back_up(&db, "other", &target_at(&path("backups"))).unwrap_err();
    assert!(matches!(error.into(), Error::Corruption(_)));
}
