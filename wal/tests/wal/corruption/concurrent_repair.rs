//! Operations that must not overtake a repair wait while the repair is blocked on the disk.
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use strandline_disk::{Disk, File, Lock, OpenMode, Profile, RealDisk, SyncMethod, WriteQueue};
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Lsn, Options, Result, Wal};

use crate::common::read_back::contents_from;

/// Lets a set number of calls through, and blocks later ones until it is opened.
#[derive(Debug, Default)]
struct Blocker {
    passed: AtomicUsize,
    closes_at: AtomicUsize,
    is_open: Mutex<bool>,
    opened: Condvar,
}

impl Blocker {
    fn pass(&self) {
        if self.passed.fetch_add(1, Ordering::Relaxed) < self.closes_at.load(Ordering::Relaxed) {
            return;
        }
        let open = self.is_open.lock().unwrap();
        drop(self.opened.wait_while(open, |is_open| !*is_open).unwrap());
    }

    fn open(&self) {
        *self.is_open.lock().unwrap() = true;
        self.opened.notify_all();
    }
}

/// A disk on which opening a segment file can be blocked.
#[derive(Debug)]
struct BlockingDisk {
    disk: RealDisk,
    blocker: Arc<Blocker>,
}

impl Disk for BlockingDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.disk.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.disk.list(dir)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let is_segment = mode == OpenMode::CreateLog || path.to_string_lossy().contains("segment");
        if is_segment {
            self.blocker.pass();
        }
        self.disk.open(path, mode)
    }
    fn exists(&self, path: &Path) -> Result<bool> {
        self.disk.exists(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        self.disk.remove(path)
    }
    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.link(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.disk.sync_dir(dir)
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.disk.lock(path)
    }
    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        self.disk.write_queue()
    }
    fn profile(&self) -> Profile {
        self.disk.profile()
    }
}

/// A repair rewrites its segment with the records that it had at the start, so none may be
/// truncated in the meantime.
#[test]
fn a_truncation_waits_for_a_repair() {
    let dir = tempfile::tempdir().unwrap();
    let blocker = Arc::new(Blocker { closes_at: usize::MAX.into(), ..Blocker::default() });
    let disk = RealDisk::open(dir.path(), Some(SyncMethod::PortableFsync)).unwrap();
    let disk = Arc::new(BlockingDisk { disk, blocker: blocker.clone() });
    let options = Options { segment_size: 64 << 10, background: false, ..Options::default() };
    let open = || Wal::open(disk.clone(), dir.path(), options.clone()).unwrap().0;
    let wal = open();
    for number in 1..=20 {
        wal.wait(wal.append(&[number; 3000]).unwrap()).unwrap();
    }
    // This offset is in the first record, after the header block.
    let first = dir.path().join("0000000000000001.segment");
    std::fs::File::options().write(true).open(first).unwrap().write_all_at(&[0], 5000).unwrap();

    let passed = blocker.passed.load(Ordering::Relaxed);
    blocker.closes_at.store(passed, Ordering::Relaxed);
    let repaired = [Record { kind: Kind::ENTRY, payload: &[1; 3000] }];
    let last_meanwhile = std::thread::scope(|scope| {
        let repair = scope.spawn(|| wal.repair(Lsn(1), &repaired));
        while blocker.passed.load(Ordering::Relaxed) == passed && !repair.is_finished() {
            std::thread::sleep(Duration::from_millis(1));
        }
        scope.spawn(|| wal.truncate(Lsn(3)).unwrap());
        // Give the truncation time to run too early. On a slow machine the test is weaker but
        // passes.
        std::thread::sleep(Duration::from_millis(100));
        let last = wal.last();
        blocker.open();
        assert_eq!(repair.join().unwrap().unwrap().places, 1);
        last
    });
    assert_eq!(last_meanwhile, Lsn(20));
    wal.wait(wal.append(&[99; 3000]).unwrap()).unwrap();
    wal.close().unwrap();

    let found: Vec<_> = contents_from(&open(), Lsn(1)).into_values().collect();
    assert_eq!(found, [1, 2, 3, 99].map(|number| vec![number; 3000]));
}
