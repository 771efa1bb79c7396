//! Appends that do not block, and the hook that reports their durability.
//!
//! On a *stepped* disk, a write stays in flight until the test completes it or waits for it.

use std::sync::{Mutex, mpsc};

use crate::common::*;

#[test]
fn a_nonblocking_append_is_refused_while_too_much_waits_for_the_disk() {
    let (disk, wal) = create(3, Options { pending_size_max: 16 << 10, ..small() });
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

/// A non-blocking caller makes progress only as the disk completes writes, and never blocks.
#[test]
fn a_log_driven_by_an_event_loop_never_blocks() {
    let (disk, wal) = create(1, small());
    disk.set_stepped(true);
    let mut appended = 0;
    for _ in 0..200 {
        if let Some(lsn) = wal.try_append_all(&[&[7; 3000]]).unwrap() {
            appended += 1;
            assert_eq!(lsn, Lsn(appended));
        } else {
            disk.complete_one();
        }
        wal.pump().unwrap();
    }
    assert!(appended < 200 && wal.durable() < wal.last());

    while disk.complete_one().is_some() {
        wal.pump().unwrap();
    }
    assert_eq!(wal.durable(), Lsn(appended));
}

/// Regression test: a durability hook could still be running for an LSN after that LSN had been
/// truncated and reassigned. The hook's user then believed that the new record was durable.
#[test]
fn truncation_waits_for_a_running_hook() {
    let (_, wal) = create(5, Options::default());
    let (reached, at_hook) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    wal.set_hook(Box::new(move |durable| {
        if durable == Lsn(1) {
            // The hook runs again if an idle marker is written in the meantime.
            let _ = reached.send(());
            let _ = released.lock().unwrap().recv();
        }
    }));

    std::thread::scope(|scope| {
        // The hook for the first record blocks until `release` is dropped. The second commit
        // acknowledges both records, so only that hook can hold the truncation back.
        scope.spawn(|| write(&wal, b"first"));
        at_hook.recv().unwrap();
        write(&wal, b"second");
        let truncation = scope.spawn(|| wal.truncate(Lsn(0)).unwrap());
        std::thread::sleep(Duration::from_millis(50));
        assert!(!truncation.is_finished());
        drop(release);
    });
}
