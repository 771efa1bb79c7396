//! The disk space and the descriptors that stores take.

use std::path::Path;

use strandline::Db;
use strandline_disk::simulated::Random;

use crate::contents;

fn size_of(path: &Path) -> usize {
    contents(path).values().map(Vec::len).sum()
}

/// Commits one batch of incompressible values of 500 bytes.
fn put_all(db: &Db, keys: std::ops::Range<u64>) {
    let mut batch = db.batch();
    let mut value = [0; 500];
    for key in keys {
        Random::new(key).fill(&mut value);
        batch.put(db, format!("{key:08}"), value).unwrap();
    }
    batch.commit().unwrap();
}

#[test]
fn a_closed_store_takes_little_more_space_than_its_data() {
    for (batches, batch_len, size_max) in [(1, 1, 240 << 10), (25, 400, 8 << 20)] {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(&dir).unwrap();
        for at in 0..batches {
            put_all(&db, at * batch_len..(at + 1) * batch_len);
        }
        drop(db);
        assert!(size_of(dir.path()) < size_max, "{} bytes", size_of(dir.path()));

        let db = Db::open(&dir).unwrap();
        assert_eq!(db.iter().count() as u64, batches * batch_len);
        db.close().unwrap();
        assert!(size_of(dir.path()) < size_max, "{} bytes", size_of(dir.path()));
    }
}

/// To save time, this opens 25 stores with a limit of 256 descriptors. The limit belongs to the
/// process, so the test runs itself in another one.
#[test]
#[ignore = "slow"]
#[cfg(unix)] // Windows has no limit that a test could lower.
fn a_hundred_small_stores_fit_in_1024_descriptors() {
    const IS_LIMITED: &str = "STRANDLINE_TEST_IS_LIMITED";
    if std::env::var_os(IS_LIMITED).is_none() {
        let mut command = std::process::Command::new("sh");
        command
            .args(["-c", "ulimit -n 256 && exec \"$0\" --include-ignored a_hundred_small_stores"]);
        let output = command.arg(std::env::current_exe().unwrap()).env(IS_LIMITED, "1").output();
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        return assert!(output.status.success() && text.contains("1 passed"), "{text}");
    }

    let dir = tempfile::tempdir().unwrap();
    let open = |number: u32| {
        let db = Db::open(dir.path().join(number.to_string())).unwrap();
        // This fills several segments of the WAL.
        for at in 0..20 {
            put_all(&db, at * 100..(at + 1) * 100);
        }
        db
    };
    let stores: Vec<Db> = (0..25).map(open).collect();

    for db in &stores {
        // The feed reads the segments that have given up their descriptors.
        let mut feed = db.changes(strandline::Position::START).unwrap();
        assert_eq!(std::iter::from_fn(|| feed.try_next().unwrap()).count(), 20);
    }
}
