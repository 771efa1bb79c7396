//! Backups and checkpoints of directories that are copied, moved, incomplete or corrupt.

use std::fs;
use std::path::Path;

use strandline::backup::{self, Point, Progress, Retention, Target};
use strandline::replicated::{self, Node};
use strandline::{Db, Error};

use crate::cluster::{Cluster, store};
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

/// Copies a node's directory so that nothing in it shows the copy, as when a whole disk is cloned.
fn clone_disk(from: &Path, to: &Path) {
    copy_dir(from, to);
    fs::remove_file(to.join("BACKUP-HISTORY")).unwrap();
}

fn restored_cluster_keys(url: &str) -> String {
    let cluster = Cluster::new(1);
    replicated::restore(&Target::open(url).unwrap(), cluster.dir(1), &Point::Latest).unwrap();
    let node = cluster.node(1);
    let keys = keys(store(&node, "default").iter());
    node.close().unwrap();
    keys
}

/// Regression: the clone became the latest backup of the cluster, and pruned the others.
#[test]
fn the_clone_of_a_cluster_is_refused_once_the_original_has_archived_more() {
    // The clone's log may be shorter or longer than the original's, or may have been trimmed.
    for (writes, is_trimmed) in [(0, false), (20, false), (20, true)] {
        let cluster = Cluster::new(1);
        let target = target_at(&cluster.dir(0));
        let run = |id, work: &dyn Fn(&Db)| {
            let node = Node::open(cluster.dir(id), cluster.options(1)).unwrap();
            work(&store(&node, "default"));
            node.close().unwrap();
        };
        run(1, &|db| _ = back_up(db, "a", &target).unwrap());
        clone_disk(&cluster.dir(1), &cluster.dir(2));
        run(1, &|db| _ = ["b", "c"].map(|key| back_up(db, key, &target).unwrap()));

        run(2, &|db| {
            for _ in 0..writes {
                db.put("staging", "").unwrap();
            }
            if is_trimmed {
                db.erase_deleted().unwrap();
            }
            let mut archiver = db.archiver(&target).unwrap();
            let refusal = archiver.backup(&Progress::default()).unwrap_err();
            assert!(refusal.to_string().contains("cloned or rolled back"), "{refusal}");
            let pruned =
                archiver.archive().prune(Retention::only_newest(1), false, &Progress::default());
            assert!(matches!(pruned, Err(backup::Error::OtherHistory { .. })));
        });

        // The original is not refused, even if its log no longer has the archived entries.
        run(1, &|db| {
            db.delete("b").unwrap();
            db.erase_deleted().unwrap();
            back_up(db, "d", &target).unwrap();
        });
        assert_eq!(restored_cluster_keys(target.url()), "a c d");
    }
}

#[test]
#[ignore = "slow"]
fn a_clone_that_is_recovered_without_its_peers_gets_its_own_archive() {
    let cluster = Cluster::new(3);
    let target = target_at(&cluster.dir(0));
    let back_up_cluster = |key| {
        let nodes = [1, 2, 3].map(|id| cluster.node(id));
        let stores = nodes.each_ref().map(|node| store(node, "default"));
        let url = back_up(&stores[0], key, &target).unwrap();
        for node in nodes {
            node.close().unwrap();
        }
        url
    };
    let original = back_up_cluster("a");

    // The archiver exists before the recovery, as that of a schedule does.
    clone_disk(&cluster.dir(1), &cluster.dir(4));
    let node = Node::open(cluster.dir(4), cluster.options(1)).unwrap();
    let db = store(&node, "default");
    let mut archiver = db.archiver(&target).unwrap();
    node.recover(&[2, 3]).unwrap();
    db.put("staging", "").unwrap();
    archiver.backup(&Progress::default()).unwrap();
    let clone = back_up(&db, "more", &target).unwrap();
    assert_eq!(archiver.archive().store_url(), clone);
    node.close().unwrap();

    assert_eq!(back_up_cluster("b"), original);
    assert_eq!(
        [&original, &clone].map(|url| restored_cluster_keys(url)),
        ["a b", "a more staging"]
    );
}

/// Regression: each store was silently restored to that position of its own.
#[test]
fn several_stores_are_not_restored_to_one_position() {
    let cluster = Cluster::new(1);
    let target = target_at(&cluster.dir(0));
    let node = cluster.node(1);
    let stores = ["default", "orders"].map(|name| store(&node, name));
    let mut archivers = stores.each_ref().map(|db| db.archiver(&target).unwrap());
    for (db, archiver) in stores.iter().zip(&mut archivers) {
        archiver.backup(&Progress::default()).unwrap();
        db.put("key", "").unwrap();
        archiver.archive_log().unwrap();
    }
    let point = Point::Index(stores[0].position().0);
    node.close().unwrap();

    let refusal = replicated::restore(&target, cluster.dir(2), &point).unwrap_err();
    assert!(matches!(refusal, backup::Error::InvalidInput(_)), "{refusal}");
}

/// Regression: the restore said that the position was before the oldest backup.
#[test]
fn a_restored_store_is_restored_to_the_position_before_its_first_commit() {
    let dir = tempfile::tempdir().unwrap();
    let path = |generation: u32| dir.path().join(format!("store-{generation}"));
    let mut db = Db::open(path(0)).unwrap();
    db.put("kept", "").unwrap();
    let position = db.position();

    for generation in 1..=3 {
        let target = target_at(&dir.path().join(format!("backups-{generation}")));
        let mut archiver = db.archiver(&target).unwrap();
        archiver.backup(&Progress::default()).unwrap();
        db.put("undone", "").unwrap();
        archiver.archive_log().unwrap();

        backup::restore(&target, path(generation), &Point::Index(position.0)).unwrap();
        db = Db::open(path(generation)).unwrap();
        assert_eq!((db.position(), keys(db.iter())), (position, "kept".into()));
    }
}

#[test]
fn files_of_several_chunks_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let target = target_at(&dir.path().join("backups"));
    let db = Db::open(dir.path().join("store")).unwrap();
    let value = crate::damage::noise(20 << 20);
    db.put("large", &value).unwrap();
    back_up(&db, "small", &target).unwrap();

    backup::restore(&target, dir.path().join("restored"), &Point::Latest).unwrap();
    let restored = Db::open(dir.path().join("restored")).unwrap();
    assert!(restored.get("large").unwrap().unwrap()[..] == value);
}

/// Adds the files of macOS and Windows, and the directory of a file system's root, at every level.
fn add_system_files(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap).collect::<Vec<_>>() {
        if entry.path().is_dir() {
            add_system_files(&entry.path());
        }
        fs::write(dir.join(format!("._{}", entry.file_name().display())), "attributes").unwrap();
    }
    for name in [".DS_Store", "Thumbs.db", "desktop.ini"] {
        fs::write(dir.join(name), "settings").unwrap();
    }
    fs::create_dir(dir.join("lost+found")).unwrap();
}

/// Regression: they were taken for files of the store, and made an empty directory look used.
#[test]
fn files_that_a_system_adds_to_a_store_or_a_destination_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let target = target_at(&path("backups"));
    let db = Db::open(path("store")).unwrap();
    back_up(&db, "a", &target).unwrap();
    db.close().unwrap();
    for name in ["checkpoint", "restored"] {
        fs::create_dir(path(name)).unwrap();
    }
    add_system_files(dir.path());

    let db = Db::open(path("store")).unwrap();
    back_up(&db, "b", &target).unwrap();
    db.erase_deleted().unwrap();
    db.checkpoint(path("checkpoint")).unwrap();
    backup::restore(&target, path("restored"), &Point::Latest).unwrap();
    for name in ["store", "checkpoint", "restored"] {
        let reader = Db::options().read_only(true).open(path(name)).unwrap();
        assert_eq!(keys(reader.iter()), "a b");
    }
}

/// Regression: the backups succeeded, but none could be restored.
#[test]
fn a_restore_names_the_stores_that_were_never_backed_up() {
    for (saved, missing) in [("default", ["cache", "orders"]), ("orders", ["cache", "default"])] {
        let cluster = Cluster::new(1);
        let target = target_at(&cluster.dir(0));
        let node = cluster.node(1);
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
