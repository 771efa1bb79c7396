//! The real disk, on every sync method that this machine supports.
//!
//! Crashes cannot be tested here. The tests on the simulated disk cover them.

mod event_loop;
mod files;
#[cfg(target_os = "linux")]
mod full_disk;
mod permissions;
mod probe;
#[cfg(target_os = "linux")]
mod shared_worker;
mod vanished;
mod write_queue;

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use strandline_disk::real::probe::PREFERENCE_ORDER;
use strandline_disk::{Buffer, Disk, File, RealDisk};
use strandline_wal::Error;

use crate::common::sweep::extent;

/// The variable through which [`rerun_in_child`] passes a directory to the child.
const CHILD_DIRECTORY: &str = "STRANDLINE_TEST_CHILD_DIRECTORY";

/// Returns the temporary directory and, in exhaustive mode, also an in-memory file system.
fn test_directories() -> impl Iterator<Item = PathBuf> {
    let all = [std::env::temp_dir(), PathBuf::from("/dev/shm")];
    all.into_iter().take(extent(1, 2)).filter(|dir| dir.is_dir())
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
                    assert!(disk.list(dir.path()).unwrap().is_empty(), "a trial left a file");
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
fn rerun_in_child(wrapper: &[&str]) -> io::Result<Output> {
    let dir = tempfile::tempdir()?;
    Command::new(wrapper[0])
        .args(&wrapper[1..])
        .arg(std::env::current_exe()?)
        .args(["--exact", std::thread::current().name().unwrap()])
        .env(CHILD_DIRECTORY, dir.path())
        .output()
}

/// Returns the test's directory if this process was started by [`rerun_in_child`].
fn child_directory() -> Option<PathBuf> {
    std::env::var_os(CHILD_DIRECTORY).map(PathBuf::from)
}

fn assert_passed(child: &Output) {
    let output = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && output.contains("1 passed"), "{output}");
}

/// Returns `len` pseudo-random bytes that depend on `seed`.
fn pattern(seed: u64, len: usize) -> Arc<Buffer> {
    let mut buffer = Buffer::with_capacity(len);
    let mut state = seed.wrapping_mul(2).wrapping_add(0x9E37_79B9_7F4A_7C15);
    while buffer.len() < len {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        buffer.extend(&(state >> 11).to_le_bytes());
    }
    buffer.resize(len);
    Arc::new(buffer)
}

fn read(file: &dyn File, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0xEE; len];
    let count = file.read_at(&mut bytes, offset).unwrap();
    bytes.truncate(count);
    bytes
}
