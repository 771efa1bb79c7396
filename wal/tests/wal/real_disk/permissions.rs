//! Files and directories are private to their owner, even with a permissive umask.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use strandline_disk::replace_file;

use super::*;

#[test]
fn new_files_and_directories_are_private() {
    let Some(parent) = child_directory() else {
        // The umask belongs to the whole process, so it is changed in a child.
        return assert_passed(
            &rerun_in_child(&["sh", "-c", "umask 0; exec \"$@\"", "sh"]).unwrap(),
        );
    };
    let dir = parent.join("new/data");
    let disk = Arc::new(RealDisk::open(&dir, None).unwrap());
    replace_file(&*disk, &dir.join("settings"), b"secret").unwrap();
    let options = Options { segment_size: 64 << 10, ..Options::default() };
    let (wal, _) = Wal::open(disk, &dir.join("log"), options).unwrap();
    write(&wal, b"secret");
    wal.close().unwrap();
    assert!(count_private_files(&parent.join("new")) >= 3, "settings, a lock and a segment");
}

/// Asserts that everything at and below `path` is private, and returns the number of files.
fn count_private_files(path: &Path) -> usize {
    let mode = fs::metadata(path).unwrap().permissions().mode() & 0o777;
    if !path.is_dir() {
        assert_eq!(mode, 0o600, "{}", path.display());
        return 1;
    }
    assert_eq!(mode, 0o700, "{}", path.display());
    fs::read_dir(path).unwrap().map(|entry| count_private_files(&entry.unwrap().path())).sum()
}
