//! Tickets, used both as futures and by blocking. No failure may leave a ticket hanging.

use std::future::Future;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use strandline_wal::disk::probe::PREFERENCE_ORDER;
use strandline_wal::disk::simulated::SimulatedDisk;
use strandline_wal::disk::{Disk, RealDisk};
use strandline_wal::{Error, Lsn, Options, Ticket, Wal};

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}

fn small() -> Options {
    Options {
        segment_size: 64 << 10,
        group_size_max: 8 << 10,
        pending_size_max: 16 << 10,
        ..Options::default()
    }
}

#[test]
fn futures_and_blocking_waits_work_together_on_every_sync_method() {
    for sync_method in PREFERENCE_ORDER {
        for events in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let disk = match RealDisk::open(dir.path(), Some(sync_method)) {
                Ok(disk) => Arc::new(disk),
                Err(error) => {
                    eprintln!("skipped: {error}");
                    continue;
                }
            };
            let options = Options { segment_size: 256 << 10, events, ..Options::default() };
            let (wal, _) = Wal::open(disk, &dir.path().join("log"), options).unwrap();
            // With `events`, one thread has to act as the event loop.
            let over = std::sync::atomic::AtomicBool::new(false);
            std::thread::scope(|scope| {
                let turned = scope.spawn(|| {
                    while events && !over.load(Ordering::Acquire) {
                        wal.pump().unwrap();
                        std::thread::sleep(Duration::from_micros(200));
                    }
                });
                let workers: Vec<_> = (0..6_u8)
                    .map(|worker| {
                        let wal = &wal;
                        scope.spawn(move || {
                            for round in 0..40_u8 {
                                let ticket = wal.submit(&[&[worker, round], b"second"]).unwrap();
                                let lsn = ticket.lsn();
                                match worker % 2 {
                                    0 => assert_eq!(ticket.wait().unwrap(), lsn),
                                    _ => assert_eq!(block_on(ticket).unwrap(), lsn),
                                }
                                assert!(wal.durable() >= lsn);
                            }
                        })
                    })
                    .collect();
                workers.into_iter().for_each(|worker| worker.join().unwrap());
                wal.sync().unwrap();
                over.store(true, Ordering::Release);
                turned.join().unwrap();
            });
            wal.close().unwrap();
            assert_eq!(wal.last(), Lsn(6 * 40 * 2));
        }
    }
}

/// Opens a log without a background thread, on a disk whose writes the test completes.
fn stepped() -> (Arc<SimulatedDisk>, Wal) {
    let disk = SimulatedDisk::new(3);
    let options = Options { background: false, ..small() };
    let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), options).unwrap();
    disk.set_stepped(true);
    (disk, wal)
}

#[test]
fn try_submit_applies_backpressure() {
    let (disk, wal) = stepped();
    let mut tickets = Vec::new();
    let mut refused = 0;
    for _ in 0..1000 {
        match wal.try_submit(&[&[9; 1000]]).unwrap() {
            Some(ticket) => tickets.push(ticket),
            None => refused += 1,
        }
        assert!(wal.stats().pending_bytes <= 16 << 10);
        // Submitted writes stay in flight.
        wal.pump().unwrap();
    }
    assert!(refused > 900, "{refused}");
    assert!(tickets.iter().all(|ticket| !ticket.is_durable()));
    while tickets.iter().any(|ticket| !ticket.is_durable()) {
        disk.complete_one();
        wal.pump().unwrap();
    }
    assert!(wal.try_submit(&[&[9; 1000]]).unwrap().is_some(), "there is room again");
}

fn poll_once(ticket: &mut Ticket, waker: &Waker) -> Poll<Result<Lsn, Error>> {
    Pin::new(ticket).poll(&mut Context::from_waker(waker))
}

struct Count(AtomicU64);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::AcqRel);
    }
}

#[test]
fn the_last_waker_is_woken_once_and_a_dropped_future_not_at_all() {
    let (disk, wal) = stepped();
    let wakers: Vec<_> = (0..3).map(|_| Arc::new(Count(AtomicU64::new(0)))).collect();
    let mut kept = wal.submit(&[b"kept"]).unwrap();
    let mut dropped = wal.submit(&[b"dropped"]).unwrap();
    assert!(poll_once(&mut kept, &wakers[0].clone().into()).is_pending());
    assert!(poll_once(&mut kept, &wakers[1].clone().into()).is_pending());
    assert!(poll_once(&mut dropped, &wakers[2].clone().into()).is_pending());
    drop(dropped);
    while wal.durable() < Lsn(2) {
        wal.pump().unwrap();
        disk.complete_one();
    }
    let woken: Vec<_> = wakers.iter().map(|waker| waker.0.load(Ordering::Acquire)).collect();
    assert_eq!(woken, [0, 1, 0]);
    assert!(matches!(poll_once(&mut kept, Waker::noop()), Poll::Ready(Ok(Lsn(1)))));
}

#[test]
fn a_failure_reaches_every_waiter() {
    let disk = SimulatedDisk::new(4);
    let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), small()).unwrap();
    wal.submit(&[b"before"]).unwrap().wait().unwrap();
    let (sender, outcomes) = channel();
    disk.fail_writes_from(disk.operations() + 1, u64::MAX >> 1);
    std::thread::scope(|scope| {
        for kind in 0..9 {
            let (wal, sender) = (&wal, sender.clone());
            scope.spawn(move || {
                let ticket = match wal.submit(&[b"lost"]) {
                    Ok(ticket) => ticket,
                    Err(error) => return sender.send(Err(error)).unwrap(),
                };
                match kind % 2 {
                    0 => sender.send(ticket.wait()).unwrap(),
                    _ => sender.send(block_on(ticket)).unwrap(),
                }
            });
        }
    });
    for _ in 0..9 {
        let outcome = outcomes.recv_timeout(Duration::from_secs(60)).expect("no waiter hangs");
        assert!(matches!(outcome, Err(Error::Poisoned { .. })), "{outcome:?}");
    }
    // Later appends fail too.
    assert!(matches!(wal.submit(&[b"late"]), Err(Error::Poisoned { .. })));
}

/// Regression test: polling the ticket of a truncated record never finished.
#[test]
fn the_ticket_of_a_truncated_record_fails() {
    let (disk, wal) = stepped();
    let mut tickets = [b"kept", b"gone", b"gone"].map(|payload| wal.submit(&[payload]).unwrap());
    disk.set_stepped(false);
    wal.truncate(Lsn(1)).unwrap();
    let polled = tickets.each_mut().map(|ticket| poll_once(ticket, Waker::noop()));
    assert!(matches!(polled[0], Poll::Ready(Ok(Lsn(1)))), "{polled:?}");
    for late in &polled[1..] {
        assert!(matches!(late, Poll::Ready(Err(Error::OutOfRange { .. }))), "{polled:?}");
    }
}

#[test]
fn closing_resolves_every_pending_future() {
    let disk = SimulatedDisk::new(5);
    let (wal, _) = Wal::open(disk, Path::new("/log"), small()).unwrap();
    let mut tickets: Vec<_> = (0..50).map(|_| wal.submit(&[b"record"]).unwrap()).collect();
    tickets.retain_mut(|ticket| poll_once(ticket, Waker::noop()).is_pending());
    wal.close().unwrap();
    for ticket in tickets {
        let lsn = ticket.lsn();
        assert_eq!(block_on(ticket).unwrap(), lsn);
    }
    assert!(matches!(wal.submit(&[b"late"]), Err(Error::Closed)));
}

/// If a ticket is the last handle, the log stays open until the ticket is dropped.
#[test]
fn tickets_keep_the_log_open() {
    let disk = SimulatedDisk::new(6);
    let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), small()).unwrap();
    let tickets: Vec<_> = (0..4).map(|_| wal.submit(&[b"record"]).unwrap()).collect();
    drop(wal);
    for (number, ticket) in tickets.into_iter().enumerate() {
        match number {
            0 => drop(ticket),
            1 => assert_eq!(block_on(ticket).unwrap(), Lsn(2)),
            2 => assert_eq!(block_on(ticket).unwrap(), Lsn(3)),
            _ => assert_eq!(ticket.wait().unwrap(), Lsn(4)),
        }
    }
    let (wal, _) = Wal::open(disk, Path::new("/log"), small()).unwrap();
    assert_eq!(wal.last(), Lsn(4));
    assert_eq!(wal.stats().sync_method, Some(wal_sync_method()));
}

fn wal_sync_method() -> strandline_wal::disk::SyncMethod {
    SimulatedDisk::new(1).profile().sync_method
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
        let lsn = writer.append(b"first").unwrap();
        writer.wait(lsn).unwrap();
    });
    at_hook.recv().unwrap();
    let lsn = wal.append(b"second").unwrap();
    wal.wait(lsn).unwrap();
    let truncating = wal.clone();
    let truncated = std::thread::spawn(move || truncating.truncate(Lsn(0)).unwrap());
    std::thread::sleep(std::time::Duration::from_millis(50));
    assert!(!truncated.is_finished());
    drop(release);
    first.join().unwrap();
    truncated.join().unwrap();
}
