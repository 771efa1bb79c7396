//! Imitates a virus scanner on Windows. It holds each new file below a directory for 50 ms, in a
//! way that keeps others from renaming or removing it.
//!
//! Usage: `scanner DIR`. It ends when `DIR/stop` exists, and prints how many files it has held.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const HOLD_TIME: Duration = Duration::from_millis(50);
/// `FILE_SHARE_READ` and `FILE_SHARE_WRITE`, without `FILE_SHARE_DELETE`.
const SHARING: u32 = 3;

fn add_files(dir: &Path, files: &mut HashSet<PathBuf>) {
    for entry in dir.read_dir().into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            add_files(&entry.path(), files);
        } else {
            files.insert(entry.path());
        }
    }
}

fn main() {
    let dir = PathBuf::from(std::env::args_os().nth(1).expect("name a directory"));
    let mut known = HashSet::new();
    let mut held = VecDeque::new();
    let mut count = 0;

    while dir.exists() && !dir.join("stop").exists() {
        let mut found = HashSet::new();
        add_files(&dir, &mut found);
        for path in found.difference(&known) {
            if let Ok(file) = File::options().read(true).share_mode(SHARING).open(path) {
                held.push_back((Instant::now(), file));
                count += 1;
            }
        }

        known = found;
        held.retain(|(since, _)| since.elapsed() < HOLD_TIME);
        std::thread::sleep(Duration::from_millis(5));
    }
    println!("{count}");
}
