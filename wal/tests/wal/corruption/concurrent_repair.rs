//! Operations that must not overtake a repair wait while the repair is blocked on the disk.

use std::io::{Seek, SeekFrom, Write};
use std::sync::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use strandline_disk::{OpenMode, SyncMethod};

use crate::common::hooked_disk::{HookedDisk, Hooks};
use crate::common::*;

/// Counts how often a segment file is opened, and blocks that while the test holds the gate.
#[derive(Debug, Default)]
struct Gate {
    arrived: AtomicUsize,
    gate: RwLock<()>,
}

impl Hooks for Gate {
    fn opening(&self, path: &Path, mode: OpenMode) {
        if mode == OpenMode::CreateLog || path.to_string_lossy().contains("segment") {
            self.arrived.fetch_add(1, Ordering::Relaxed);
            drop(self.gate.read());
        }
    }
}

/// A repair rewrites its segment with the records that it had at the start, so none may be
/// truncated in the meantime.
#[test]
fn a_truncation_waits_for_a_repair() {
    let dir = tempfile::tempdir().unwrap();
    let hooks = Arc::new(Gate::default());
    let inner = Arc::new(RealDisk::open(dir.path(), Some(SyncMethod::PortableFsync)).unwrap());
    let disk = Arc::new(HookedDisk { inner, hooks: hooks.clone() });
    let open = || Wal::open(disk.clone(), dir.path(), fixed_size(64 << 10)).unwrap().0;
    let wal = open();
    for number in 1..=20 {
        write(&wal, &[number; 3000]);
    }

    // This offset is in the first record, after the header block.
    let first = dir.path().join("0000000000000001.segment");
    let mut file = std::fs::File::options().write(true).open(first).unwrap();
    file.seek(SeekFrom::Start(5000)).and_then(|_| file.write_all(&[0])).unwrap();
    drop(file);

    std::thread::scope(|scope| {
        let closed = hooks.gate.write().unwrap();
        hooks.arrived.store(0, Ordering::Relaxed);
        let repair = scope.spawn(|| repair_with(&wal, 1, &[vec![1; 3000]]));
        wait_until("the repair is blocked", || hooks.arrived.load(Ordering::Relaxed) > 0);

        scope.spawn(|| wal.truncate(Lsn(3)).unwrap());
        // Give the truncation time to run too early. On a slow machine the test is weaker but
        // passes.
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(wal.last(), Lsn(20));
        drop(closed);
        assert_eq!(repair.join().unwrap().unwrap().places, 1);
    });
    write(&wal, &[99; 3000]);
    wal.close().unwrap();

    let found: Vec<_> = contents_from(&open(), Lsn(1)).into_values().collect();
    assert_eq!(found, [1, 2, 3, 99].map(|number| vec![number; 3000]));
}
