//! Writes that complete before the call that submits them has returned.
//!
//! Regression tests. On a fast disk, the background worker submitted a marker, and the event loop
//! was woken before the write had been counted. The loop found nothing queued and slept, and
//! nothing was written again. The same happened when the worker performed a write itself while the
//! loop's next group was waiting for it.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock};

use strandline_disk::{Completion, DurableWrite, Submitted, WriteQueue};

use crate::common::hooked_disk::{HookedDisk, Hooks};
use crate::common::*;

/// An event loop that runs on another thread in the middle of a submission.
#[derive(Default)]
struct EventLoop {
    wal: OnceLock<Wal>,
    /// If set, writes are performed in the calling thread. Otherwise they count as queued, and the
    /// loop polls for their completions at once.
    is_inline: bool,
    /// Whether the loop appends and pumps during the next write.
    is_due: AtomicBool,
    /// The number of times that the loop was notified.
    notifications: AtomicU32,
    ended: Mutex<Vec<Completion>>,
}

impl EventLoop {
    fn open(is_inline: bool, options: Options) -> (Arc<EventLoop>, Wal) {
        let event_loop = Arc::new(EventLoop { is_inline, ..EventLoop::default() });
        let disk = HookedDisk { inner: SimulatedDisk::new(1), hooks: event_loop.clone() };
        let options = Options { events: true, ..options };
        let (wal, _) = Wal::open(Arc::new(disk), Path::new(DIR), options).unwrap();
        assert!(event_loop.wal.set(wal.clone()).is_ok());
        (event_loop, wal)
    }

    fn run(&self, turn: fn(&Wal)) {
        if let Some(wal) = self.wal.get() {
            in_threads(1, |_| turn(wal));
        }
    }
}

impl std::fmt::Debug for EventLoop {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("EventLoop")
    }
}

impl Hooks for EventLoop {
    fn event_queue(self: Arc<Self>, inner: Box<dyn WriteQueue>) -> Box<dyn WriteQueue> {
        Box::new(EagerQueue { inner, event_loop: self })
    }
}

/// A write queue that runs the event loop before `submit` returns.
#[derive(Debug)]
struct EagerQueue {
    inner: Box<dyn WriteQueue>,
    event_loop: Arc<EventLoop>,
}

impl WriteQueue for EagerQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        if self.event_loop.is_due.swap(false, Ordering::SeqCst) {
            self.event_loop.run(|wal| wal.append(b"meanwhile").and_then(|_| wal.pump()).unwrap());
        }

        let id = write.id;
        match self.inner.submit(write) {
            Submitted::Done(result) if !self.event_loop.is_inline => {
                self.event_loop.ended.lock().unwrap().push(Completion { id, result });
                self.event_loop.run(Wal::poll_completions);
                Submitted::Queued
            }
            submitted => submitted,
        }
    }
    fn complete(&self) -> Vec<Completion> {
        self.poll()
    }
    fn poll(&self) -> Vec<Completion> {
        std::mem::take(&mut self.event_loop.ended.lock().unwrap())
    }
    fn notify(&self) {
        self.event_loop.notifications.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_completion_during_submission_is_not_lost() {
    let (_, wal) = EventLoop::open(false, fixed_size(256 << 10));
    for round in 0..500 {
        let lsn = wal.append(&[7; 1000]).unwrap();
        wal.submit_due().unwrap();
        assert_eq!(wal.durable(), lsn, "round {round}");
        wal.prepare(true).unwrap();
    }
}

/// Regression test: a single client's write hung until another request arrived.
#[test]
fn the_event_loop_is_woken_after_another_thread_wrote() {
    let (event_loop, wal) = EventLoop::open(true, Options { depth_max: 1, ..small() });
    wal.append(b"first").unwrap();
    wal.pump().unwrap();

    // This thread acts as the worker and writes a marker. The loop appends during that write, but
    // cannot submit, because only one write may be in flight.
    event_loop.is_due.store(true, Ordering::SeqCst);
    event_loop.notifications.store(0, Ordering::SeqCst);
    wal.prepare(true).unwrap();
    assert!(!event_loop.is_due.load(Ordering::SeqCst), "something was written");
    assert!(wal.durable() < wal.last(), "the loop's group had to wait");
    assert!(event_loop.notifications.load(Ordering::SeqCst) > 0, "the loop must be notified");

    wal.pump().unwrap();
    assert_eq!(wal.durable(), wal.last());
}
