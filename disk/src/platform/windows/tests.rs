//! Tests of the real disk under the rules of Windows.

use super::*;
use crate::{Disk, OpenMode, RealDisk};

/// Opens a file as a virus scanner does, which keeps others from renaming or removing it.
fn hold(path: &Path) -> File {
    File::options().read(true).share_mode(FILE_SHARE_READ).open(path).unwrap()
}

#[test]
fn operations_wait_for_a_scanner_that_holds_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path(), None).unwrap();
    let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
    fs::write(&old, "old").unwrap();
    fs::write(&new, "new").unwrap();

    let while_held = |path: &Path, operation: &dyn Fn() -> crate::Result<()>| {
        let held = hold(path);
        fs::remove_file(path).unwrap_err();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(held);
        });
        operation().unwrap();
    };
    while_held(&new, &|| disk.open(&new, OpenMode::Write).map(drop));
    while_held(&old, &|| disk.rename(&new, &old));
    while_held(&old, &|| disk.rename(&old, &new));
    assert_eq!(fs::read(&new).unwrap(), b"new");
    while_held(&new, &|| disk.remove(&new));
}

#[test]
#[ignore = "slow"]
fn a_file_that_is_never_released_gives_an_error_with_advice() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path(), None).unwrap();
    let path = dir.path().join("table");
    fs::write(&path, "").unwrap();

    let _held = hold(&path);
    let error = disk.remove(&path).unwrap_err().to_string();
    assert!(error.contains("virus scanner"), "{error}");
}

#[test]
fn new_files_are_private_even_under_a_long_path() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("long".repeat(50)).join("path".repeat(50));
    let disk = RealDisk::open(&dir, None).unwrap();
    disk.open(&dir.join("table"), OpenMode::Create).unwrap();
    drop(disk.lock(&dir.join("LOCK")).unwrap());

    for path in [dir.join("table"), dir.join("LOCK"), dir] {
        let mut options = File::options();
        let file = options.read(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(&path).unwrap();
        assert_eq!(other_account_with_access(&file).unwrap(), None, "{path:?}");
    }
}

#[test]
fn threads_that_share_a_handle_read_their_own_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("table");
    fs::write(&path, (0..8).flat_map(|byte| [byte; 4096]).collect::<Vec<u8>>()).unwrap();
    let file = &open_for_parallel_reads(&path).unwrap();

    std::thread::scope(|scope| {
        for byte in 0..8 {
            scope.spawn(move || {
                for _ in 0..100 {
                    let mut page = [9; 4096];
                    assert_eq!(read_at(file, &mut page, u64::from(byte) * 4096).unwrap(), 4096);
                    assert_eq!(page, [byte; 4096]);
                }
            });
        }
    });
    assert_eq!(read_at(file, &mut [0; 8], 8 * 4096 - 3).unwrap(), 3);
    assert_eq!(read_at(file, &mut [0; 8], 1 << 32).unwrap(), 0);
}
