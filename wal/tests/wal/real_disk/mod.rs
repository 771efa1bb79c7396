//! The real disk, on every sync method that this machine supports.
//!
//! Crashes cannot be tested here. The tests on the simulated disk cover them.

mod event_loop;
mod files;
#[cfg(target_os = "linux")]
mod full_disk;
mod large_groups;
// The crate `strandline-disk` tests the access lists of Windows.
#[cfg(unix)]
mod permissions;
mod probe;
#[cfg(target_os = "linux")]
mod shared_worker;
mod vanished;
mod write_queue;

#[cfg(unix)]
use std::{io, process::Command, process::Output};

use strandline_disk::real::probe::PREFERENCE_ORDER;
use strandline_disk::{Buffer, DurableWrite, File, OpenMode, Submitted, SyncMethod};

use crate::common::*;

/// The variable through which [`rerun_in_child`] passes a directory to the child.
#[cfg(unix)]
const CHILD_DIRECTORY: &str = "STRANDLINE_TEST_CHILD_DIRECTORY";

/// Returns the temporary directory and, in exhaustive mode, also an in-memory file system.
fn test_directories() -> impl Iterator<Item = PathBuf> {
    let all = [std::env::temp_dir(), PathBuf::from("/dev/shm")];
    // Errors name the real path. On macOS the temporary directory is behind a symbolic link, and on
    // Windows it can have a short name.
    let real = |dir: PathBuf| strandline_disk::platform::canonicalize(&dir).ok();
    all.into_iter().take(extent(1, 2)).filter_map(real)
}

/// Calls `test` with an empty directory for every sync method that works, including the one that
/// is chosen automatically.
fn on_every_sync_method(test: impl Fn(&RealDisk, &Path)) {
    for parent in test_directories() {
        for sync_method in PREFERENCE_ORDER.into_iter().map(Some).chain([None]) {
            let dir = tempfile::tempdir_in(&parent).unwrap();
            match RealDisk::open(dir.path(), sync_method) {
                Ok(disk) => {
                    assert!(sync_method.is_none_or(|wanted| wanted == disk.profile().sync_method));
                    assert!(disk.list(dir.path()).unwrap().is_empty(), "the probe left a file");
                    let _case = Case(format!("{sync_method:?} in {}", parent.display()));
                    test(&disk, dir.path());
                }
                Err(error @ Error::InvalidOption { .. }) => eprintln!("skipped: {error}"),
                Err(error) => panic!("{sync_method:?} in {}: {error}", parent.display()),
            }
        }
    }
}

/// Runs only the current test in a child process, through the command `wrapper`. The child gets
/// an empty directory from [`child_directory`].
#[cfg(unix)]
fn rerun_in_child(wrapper: &[&str]) -> io::Result<Output> {
    let dir = tempfile::tempdir()?;
    Command::new(wrapper[0])
        .args(&wrapper[1..])
        .arg(std::env::current_exe()?)
        .args(["--include-ignored", "--exact", std::thread::current().name().unwrap()])
        .env(CHILD_DIRECTORY, dir.path())
        .output()
}

/// Returns the test's directory if this process was started by [`rerun_in_child`].
#[cfg(unix)]
fn child_directory() -> Option<PathBuf> {
    std::env::var_os(CHILD_DIRECTORY).map(PathBuf::from)
}

#[cfg(unix)]
fn assert_passed(child: &Output) {
    let output = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && output.contains("1 passed"), "{output}");
}

/// Returns `len` pseudo-random bytes that depend on `seed`.
fn pattern(seed: u64, len: usize) -> Arc<Buffer> {
    let mut buffer = Buffer::zeroed(len);
    Random::new(seed).fill(buffer.as_mut_slice());
    Arc::new(buffer)
}

/// Creates a file for durable writes.
fn log_file(disk: &RealDisk, dir: &Path) -> Arc<dyn File> {
    disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap()
}

/// Returns the write of the `id`th piece of `len` bytes of a file, with a pattern of its own.
fn piece(file: &Arc<dyn File>, id: u64, len: usize) -> DurableWrite {
    DurableWrite { id, file: file.clone(), offset: id * len as u64, bytes: pattern(id, len) }
}

/// Asserts that the file holds the first `count` [pieces](piece).
#[track_caller]
fn assert_pieces(file: &dyn File, count: u64, len: usize) {
    for id in 0..count {
        assert!(read(file, id * len as u64, len) == pattern(id, len)[..], "piece {id} differs");
    }
}

fn read(file: &dyn File, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0xEE; len];
    let count = file.read_at(&mut bytes, offset).unwrap();
    bytes.truncate(count);
    bytes
}
