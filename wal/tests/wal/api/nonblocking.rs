//! Appends that do not block, and the hook that reports their durability.

use std::path::Path;

use strandline_disk::SimulatedDisk;
use strandline_wal::{Lsn, Options, Wal};

use crate::common::write;

#[test]
fn a_nonblocking_append_is_refused_while_too_much_waits_for_the_disk() {
    let disk = SimulatedDisk::new(3);
    let options = Options { pending_size_max: 16 << 10, ..crate::common::options() };
    let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), options).unwrap();
    disk.set_stepped(true);

    for _ in 0..1000 {
        wal.try_append_all(&[&[9; 1000]]).unwrap();
        assert!(wal.stats().pending_bytes <= 16 << 10);
        // Submitted writes stay in flight.
        wal.pump().unwrap();
    }
    assert!(wal.last() < Lsn(100), "{}", wal.last());
    assert_eq!(wal.durable(), Lsn(0));

    while wal.durable() < wal.last() {
        disk.complete_one();
        wal.pump().unwrap();
    }
    assert!(wal.try_append_all(&[&[9; 1000]]).unwrap().is_some(), "there is room again");
}

/// Regression test: a durability hook could still be running for an LSN after that LSN had been
/// truncated and reassigned. The hook's user then believed that the new record was durable.
#[test]
fn truncation_waits_for_a_running_hook() {
    let disk = SimulatedDisk::new(5);
    let (wal, _) = Wal::open(disk, Path::new("/log"), Options::default()).unwrap();
    let (reached, at_hook) = std::sync::mpsc::channel();
    let (release, released) = std::sync::mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    wal.set_hook(Box::new(move |durable| {
        if durable == Lsn(1) {
            // The hook runs again if an idle marker is written in the meantime.
            let _ = reached.send(());
            let _ = released.lock().unwrap().recv();
        }
    }));
    let writer = wal.clone();
    let first = std::thread::spawn(move || {
        write(&writer, b"first");
    });
    at_hook.recv().unwrap();
    write(&wal, b"second");
    let truncating = wal.clone();
    let truncated = std::thread::spawn(move || truncating.truncate(Lsn(0)).unwrap());
    std::thread::sleep(std::time::Duration::from_millis(50));
    assert!(!truncated.is_finished());
    drop(release);
    first.join().unwrap();
    truncated.join().unwrap();
}
