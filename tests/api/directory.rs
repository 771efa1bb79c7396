//! A store stays bound to the directory that it opened.

use strandline::{Db, Error};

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
