//! The directories in which a store may be created, and how it stays bound to its own.

use std::fs;
use std::path::Path;

use strandline::backup::{self, Point, Progress, Target};
use strandline::replicated::NodeOptions;
use strandline::{Db, Error};

/// Creates files in `dir`, or directories for the names that end with a slash.
fn fill(dir: &Path, names: &str) {
    for name in names.split(' ') {
        if name.ends_with('/') {
            fs::create_dir_all(dir.join(name)).unwrap();
        } else {
            fs::write(dir.join(name), "text").unwrap();
        }
    }
}

/// Returns the paths of all files and directories below `dir`.
fn tree(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = entries.flat_map(|path| [tree(&path), vec![path]].concat()).collect();
    paths.sort();
    paths
}

fn every_way_to_open() -> [strandline::Options; 4] {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    [
        Db::options(),
        Db::options().create(false),
        Db::options().read_only(true),
        Db::options().replicated(NodeOptions::new(&address, &address).init(true)),
    ]
}

#[track_caller]
fn assert_refused(dir: &Path, cause: &str) {
    let before = tree(dir);
    for options in every_way_to_open() {
        let error = options.open(dir).unwrap_err();
        assert!(matches!(error, Error::Incompatible(_)), "{error:?}");
        assert!(error.to_string().contains(cause), "{error}");
    }
    assert_eq!(tree(dir), before);
}

fn create_store(dir: &Path) -> Db {
    let db = Db::open(dir).unwrap();
    db.put("key", "value").unwrap();
    db
}

#[test]
fn no_store_is_created_among_the_files_of_another_database() {
    for (names, database) in [
        ("CURRENT LOCK OPTIONS-000007", "RocksDB"),
        ("LOG 000005.ldb", "LevelDB"),
        ("version 0.jnl keyspaces/", "fjall"),
        ("version journals/ partitions/", "fjall"),
        ("conf db blobs/", "sled"),
        ("data.mdb lock.mdb", "LMDB"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), names);
        assert_refused(dir.path(), database);
    }
}

#[test]
fn a_store_is_created_among_unrelated_files() {
    for names in ["conf/ db/ log/ backups/", "version LOCK log 1 store-1/ cluster-a group-1/"] {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), names);
        create_store(dir.path()).close().unwrap();
    }
}

#[test]
fn an_existing_store_opens_beside_the_files_of_another_database() {
    let dir = tempfile::tempdir().unwrap();
    create_store(dir.path()).close().unwrap();
    fill(dir.path(), "CURRENT data.mdb");
    assert!(Db::open(&dir).unwrap().contains_key("key").unwrap());
}

#[test]
fn no_store_is_created_in_a_backup_target_or_inside_a_store() {
    let parent = tempfile::tempdir().unwrap();
    let [store, backups] = ["store", "backups"].map(|name| parent.path().join(name));
    let db = create_store(&store);
    let target = Target::open(backups.to_str().unwrap()).unwrap();
    db.archiver(&target).unwrap().backup(&Progress::default()).unwrap();
    db.close().unwrap();

    let group = tree(&backups).into_iter().find(|path| path.ends_with("group-1")).unwrap();
    for dir in group.ancestors().take(3) {
        assert_refused(dir, "holds backups");
    }
    for part in ["groups", "groups/1", "groups/1/log", "groups/1/state"] {
        assert_refused(&store.join(part), "is part of a store");
    }

    fs::remove_dir_all(store.join("groups")).unwrap();
    assert_refused(&store, "there was a store");
}

#[test]
fn a_store_whose_files_were_removed_does_not_open_as_empty() {
    let [local, _, _, replicated] = every_way_to_open();
    for options in [local, replicated] {
        let dir = tempfile::tempdir().unwrap();
        let db = options.open(&dir).unwrap();
        db.put("key", "value").unwrap();
        db.close().unwrap();

        for file in tree(dir.path()).iter().filter(|path| path.is_file()) {
            fs::remove_file(file).unwrap();
        }
        assert_refused(dir.path(), "there was a store");
    }
}

#[test]
fn a_store_of_which_only_a_spare_segment_is_left_does_not_open_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), "groups/1/log/ groups/1/state/");
    fs::write(dir.path().join("groups/1/log/0000000000000002.segment"), vec![0; 1 << 20]).unwrap();
    assert!(matches!(Db::open(&dir), Err(Error::Corruption(_))));
}

#[test]
fn an_empty_path_is_not_the_working_directory() {
    let parent = tempfile::tempdir().unwrap();
    let db = create_store(&parent.path().join("store"));
    let target = Target::open(parent.path().join("backups").to_str().unwrap()).unwrap();
    db.archiver(&target).unwrap().backup(&Progress::default()).unwrap();

    let opened = every_way_to_open().map(|options| options.open("").unwrap_err());
    for error in opened.into_iter().chain([db.checkpoint("").unwrap_err()]) {
        assert!(
            matches!(&error, Error::InvalidArgument(text) if text.contains("empty")),
            "{error}"
        );
    }
    let error = backup::restore(&target, "", &Point::Latest).unwrap_err().to_string();
    assert!(error.contains("path of the directory is empty"), "{error}");
}

#[test]
#[cfg_attr(windows, ignore = "NTFS cannot rename or remove a directory with an open file")]
fn sync_and_close_report_a_directory_that_was_just_moved_away() {
    let parent = tempfile::tempdir().unwrap();
    let db = Db::open(parent.path().join("data")).unwrap();
    db.put("key", "value").unwrap();

    std::fs::rename(parent.path().join("data"), parent.path().join("elsewhere")).unwrap();
    assert!(matches!(db.sync(), Err(Error::Storage(_))));
    assert!(matches!(db.close(), Err(Error::Storage(_))));
}

/// The other tests use absolute paths, so this one may change the working directory.
#[test]
fn a_store_with_a_relative_path_survives_a_change_of_directory() {
    let parent = tempfile::tempdir().unwrap();
    let original = std::env::current_dir().unwrap();
    let open_in = |name: &str| {
        std::fs::create_dir_all(parent.path().join(name)).unwrap();
        std::env::set_current_dir(parent.path().join(name)).unwrap();
        Db::open("data").unwrap()
    };

    // Both stores use the same file names, so either could remove the other's tables.
    let stores = ["first", "second"].map(|name| (name, open_in(name)));
    for round in 0..3 {
        for (name, db) in &stores {
            db.put(round.to_string(), name).unwrap();
            db.compact_range(..).unwrap();
        }
    }
    drop(stores);

    for name in ["first", "second"] {
        let values = open_in(name).multi_get(&["0", "1", "2"]).unwrap();
        assert!(values.into_iter().all(|value| value.unwrap() == name));
    }
    std::env::set_current_dir(original).unwrap();
}

#[test]
#[cfg(unix)] // Windows has no table of mounts.
fn the_statistics_warn_about_a_store_or_a_wal_in_memory() {
    let Some(memory) =
        tempfile::tempdir_in("/dev/shm").ok().filter(|_| !strandline_disk::is_portable())
    else {
        return eprintln!("skipped: a store in memory, which needs /dev/shm on Linux");
    };
    let warning = |db: &Db| db.statistics().unwrap().durability_warning.unwrap_or_default();

    let db = Db::open(memory.path().join("store")).unwrap();
    db.put("key", "value").unwrap();
    assert!(warning(&db).contains("power cut"), "{}", warning(&db));

    let dir = tempfile::tempdir().unwrap();
    let log = strandline_engine::log_dir(dir.path());
    std::fs::create_dir_all(log.parent().unwrap()).unwrap();
    std::fs::create_dir(memory.path().join("log")).unwrap();
    std::os::unix::fs::symlink(memory.path().join("log"), log).unwrap();
    assert!(warning(&Db::open(&dir).unwrap()).contains("is in memory"));
}

#[test]
#[ignore = "slow"]
fn no_subset_of_the_files_of_a_store_opens_as_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let db = create_store(&store);
    db.compact_range(..).unwrap();
    db.close().unwrap();

    // A first opening creates these before the WAL, so they show nothing.
    let mut files = crate::contents(&store);
    files.retain(|path, _| !path.ends_with("LOCK") && !path.ends_with("RESERVE"));
    let is_spare = |bytes: &[u8]| !bytes.windows(5).any(|word| word == b"value");
    files.retain(|path, bytes| path.extension() != Some("segment".as_ref()) || !is_spare(bytes));

    for subset in 1..1 << files.len() {
        let copy = dir.path().join(subset.to_string());
        for (_, (path, bytes)) in files.iter().enumerate().filter(|(at, _)| subset >> at & 1 == 1) {
            let path = copy.join(path.strip_prefix(&store).unwrap());
            fs::create_dir_all(path.parent().unwrap())
                .and_then(|()| fs::write(path, bytes))
                .unwrap();
        }
        let found = Db::open(&copy).and_then(|db| db.contains_key("key"));
        assert!(found.unwrap_or(true), "{:?}", tree(&copy));
        fs::remove_dir_all(copy).unwrap();
    }
}

#[test]
fn a_url_or_a_tilde_is_refused_as_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let db = create_store(&store);
    let target = Target::open(dir.path().join("backups").to_str().unwrap()).unwrap();
    db.archiver(&target).unwrap().backup(&Progress::default()).unwrap();

    for path in ["s3://bucket/monday", "file:/data", "ann@nas:data", "~/data", "~"] {
        let mut outcomes = Vec::from(every_way_to_open().map(|way| way.open(path).map(drop)));
        outcomes.extend([
            db.checkpoint(path).map(drop),
            strandline::salvage(&store, path).map(drop),
            backup::restore(&target, path, &Point::Latest).map(drop).map_err(Error::from),
        ]);
        for outcome in outcomes {
            assert!(matches!(outcome, Err(Error::InvalidArgument(_))), "{path}: {outcome:?}");
        }
    }
}
