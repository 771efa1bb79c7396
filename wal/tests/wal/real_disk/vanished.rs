//! A log stops acknowledging writes when its directory or active segment disappears.
//!
//! Writes and syncs to a removed file still succeed, but recovery would not find them. The real
//! disk therefore checks the file's path before a write, at most once in 100 ms.

use std::fs;
use std::time::Instant;

use super::*;

const ACTIVE: &str = "data/log/0000000000000001.segment";

/// Moves the active segment away and puts a copy in its place.
fn replace_segment(dir: &Path) {
    fs::copy(dir.join(ACTIVE), dir.join("copy")).unwrap();
    fs::rename(dir.join("copy"), dir.join(ACTIVE)).unwrap();
}

/// The open log can create a file while its directory is being removed.
fn remove_directory(dir: &Path) {
    while let Err(error) = fs::remove_dir_all(dir.join("data")) {
        assert_eq!(error.kind(), std::io::ErrorKind::DirectoryNotEmpty, "{error}");
    }
}

fn replace_directory(dir: &Path) {
    fs::rename(dir.join("data"), dir.join("old")).unwrap();
    fs::create_dir_all(dir.join("data/log")).unwrap();
    fs::copy(dir.join(ACTIVE.replace("data", "old")), dir.join(ACTIVE)).unwrap();
}

#[test]
#[cfg_attr(windows, ignore = "NTFS cannot rename or remove a directory with an open file")]
fn a_log_stops_when_its_storage_vanishes() {
    let accidents: [fn(&Path); 6] = [
        remove_directory,
        |dir| fs::rename(dir.join("data"), dir.join("old")).unwrap(),
        replace_directory,
        |dir| fs::remove_file(dir.join(ACTIVE)).unwrap(),
        |dir| fs::rename(dir.join(ACTIVE), dir.join("data/log/old")).unwrap(),
        replace_segment,
    ];
    on_every_sync_method(|disk, dir| {
        in_threads(accidents.len(), |number| {
            assert_stops(disk, &dir.join(number.to_string()), number % 2 == 0, accidents[number]);
        });
    });
}

fn assert_stops(disk: &RealDisk, dir: &Path, events: bool, accident: fn(&Path)) {
    let options = Options { events, ..fixed_size(256 << 10) };
    let (wal, _) = Wal::open(Arc::new(disk.clone()), &dir.join("data/log"), options).unwrap();
    let commit = || commit(&wal, b"record");
    commit().unwrap();
    accident(dir);
    let began = Instant::now();
    let error = loop {
        // Write slowly enough that the log is still in its first segment when the check is due.
        std::thread::sleep(Duration::from_millis(50));
        match commit() {
            Ok(_) => assert!(began.elapsed().as_secs() < 60, "writes are still acknowledged"),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Poisoned { .. }), "{error}");
    assert!(error.to_string().contains("removed, renamed or replaced"), "{error}");
    assert!(matches!(wal.resume(), Err(Error::Vanished { .. })));
    assert!(matches!(commit(), Err(Error::Poisoned { .. })), "the log stays stopped");
}
