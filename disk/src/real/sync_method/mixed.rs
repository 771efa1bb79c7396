//! An event-loop queue that sends lone small writes to io_uring and all others to writer threads.
//!
//! A write is *lone* if no other write is in flight when it is submitted. This queue is for devices
//! that must flush their cache for each durable write. On those, the two paths compare as follows:
//!
//! - With io_uring (the *ring*), the kernel passes the write to a kernel worker on the submitting
//!   CPU. If that CPU is idle, this is the fastest path, because none of our threads has to wake
//!   up. If it is busy, the worker waits for the CPU twice while the disk idles.
//! - A [writer thread](super::writer_threads) must be woken for each write, but can run on any free
//!   CPU.
//!
//! A lone small write indicates light load, so it goes to the ring. Both paths signal the same
//! descriptor.
//!
//! When all CPUs are busy, the kernel worker can be delayed for milliseconds. If a ring write takes
//! more than twice as long as the threads usually do, the ring is avoided for a while, with
//! exponential backoff.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};

use super::uring::UringQueue;
use super::writer_threads::WriterThreads;
use crate::platform::Notifier;
use crate::{ALIGNMENT_MAX, Completion, DurableWrite, Result, Submitted, WriteQueue};

/// The largest write sent to the ring. A larger one holds enough records to amortize waking a
/// thread.
const SMALL_LEN_MAX: usize = ALIGNMENT_MAX;

/// The bounds of the backoff: how many lone writes go to the threads after a slow ring write.
const PAUSE_MIN: u32 = 16;
const PAUSE_MAX: u32 = 16 << 10;

/// Routes each write to either an io_uring or the writer threads.
#[derive(Debug)]
pub(crate) struct MixedQueue {
    ring: UringQueue,
    threads: WriterThreads,
    event_fd: Arc<Notifier>,
    /// The number of writes whose completion has not been fetched yet.
    in_flight: AtomicUsize,
    router: Mutex<Router>,
}

/// Decides where a lone write goes.
#[derive(Debug)]
struct Router {
    /// The most recent lone write.
    alone: Option<LoneWrite>,
    /// The moving average latency of a lone write in the threads, or zero before the first.
    usual: Duration,
    /// The number of lone writes that still go to the threads. It starts above zero so that the
    /// threads are measured first.
    pausing: u32,
    /// The length of the next backoff, in writes.
    pause: u32,
}

#[derive(Debug)]
struct LoneWrite {
    id: u64,
    began: Instant,
    in_ring: bool,
}

impl Default for Router {
    fn default() -> Self {
        Self { alone: None, usual: Duration::ZERO, pausing: PAUSE_MIN, pause: PAUSE_MIN }
    }
}

impl Router {
    /// Records the submission of a lone write, and returns whether it goes to the ring.
    fn begin(&mut self, id: u64, now: Instant) -> bool {
        let in_ring = self.pausing == 0;
        self.pausing = self.pausing.saturating_sub(1);
        self.alone = Some(LoneWrite { id, began: now, in_ring });
        in_ring
    }

    /// Records the completion of a write. Only the most recent lone write has an effect:
    ///
    /// - If it went to the threads, it updates the average: `usual = (7 * usual + latency) / 8`.
    /// - If it went to the ring and took more than `2 * usual`, the next `pause` lone writes go to
    ///   the threads, and `pause` doubles.
    /// - Otherwise the ring was fast, and `pause` shrinks by one.
    fn end(&mut self, id: u64, now: Instant) {
        let Some(LoneWrite { began, in_ring, .. }) = self.alone.take_if(|write| write.id == id)
        else {
            return;
        };
        let took = now.saturating_duration_since(began);
        if !in_ring {
            self.usual = if self.usual.is_zero() { took } else { (self.usual * 7 + took) / 8 };
        } else if took > self.usual * 2 {
            self.pausing = self.pause;
            self.pause = (self.pause * 2).min(PAUSE_MAX);
        } else if self.pause > PAUSE_MIN {
            self.pause -= 1;
        }
    }
}

impl MixedQueue {
    /// Creates a ring, and up to `writers_max` threads that submit to the blocking queue `inner`.
    /// `dir` is used in error messages. Fails if io_uring is unavailable.
    pub(crate) fn new(inner: Box<dyn WriteQueue>, writers_max: usize, dir: &Path) -> Result<Self> {
        let event_fd = super::new_event_fd(dir)?;
        let ring = UringQueue::with_event_fd(event_fd.clone(), dir)?;
        let threads = WriterThreads::with_event_fd(inner, writers_max, event_fd.clone());
        Ok(Self {
            ring,
            threads,
            event_fd,
            in_flight: AtomicUsize::new(0),
            router: Mutex::default(),
        })
    }

    /// Records completions and passes them through.
    fn ended(&self, ended: Vec<Completion>) -> Vec<Completion> {
        if !ended.is_empty() {
            let in_flight = self.in_flight.fetch_sub(ended.len(), Ordering::AcqRel);
            assert!(ended.len() <= in_flight, "a write completes once");
            let now = Instant::now();
            let mut router = self.router();
            for completion in &ended {
                router.end(completion.id, now);
            }
        }
        ended
    }

    fn router(&self) -> MutexGuard<'_, Router> {
        // The fields are only heuristics, so poisoning is harmless.
        self.router.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WriteQueue for MixedQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        let is_alone = self.in_flight.fetch_add(1, Ordering::AcqRel) == 0;
        // A ring that has rejected a write would block the calling thread from then on.
        let is_alone = is_alone && write.bytes.len() <= SMALL_LEN_MAX && !self.ring.has_refused();
        let submitted = if is_alone && self.router().begin(write.id, Instant::now()) {
            self.ring.submit(write)
        } else {
            self.threads.submit(write)
        };
        if let Submitted::Done(_) = submitted {
            self.in_flight.fetch_sub(1, Ordering::AcqRel);
        }
        submitted
    }

    fn complete(&self) -> Vec<Completion> {
        loop {
            let ended = self.poll();
            if !ended.is_empty() || self.in_flight.load(Ordering::Acquire) == 0 {
                return ended;
            }
            if let Some(own) = self.threads.perform_one() {
                return self.ended(vec![own]);
            }
            // Polling again is correct after any error, such as an interruption by a signal.
            let _ = poll(&mut [PollFd::new(&self.event_fd, PollFlags::IN)], None);
        }
    }

    fn poll(&self) -> Vec<Completion> {
        // Reset first, so that a completion that arrives after the fetch leaves the descriptor
        // readable.
        self.event_fd.reset();
        let mut ended = self.ring.fetch();
        ended.extend(self.threads.fetch());
        self.ended(ended)
    }

    fn concurrency(&self) -> Option<usize> {
        self.threads.concurrency()
    }

    fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.event_fd.as_fd())
    }

    fn notify(&self) {
        self.event_fd.notify();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates `count` lone writes and returns how many went to the ring. A write takes `ring_us`
    /// microseconds there, and `thread_us` in the threads.
    fn run(router: &mut Router, count: u64, ring_us: u64, thread_us: u64) -> u64 {
        let mut now = Instant::now();
        let mut in_ring = 0;
        for id in 0..count {
            let ring = router.begin(id, now);
            now += Duration::from_micros(if ring { ring_us } else { thread_us });
            router.end(id, now);
            in_ring += u64::from(ring);
        }
        in_ring
    }

    #[test]
    fn the_ring_is_avoided_while_it_is_slow() {
        let mut router = Router::default();
        let quick = run(&mut router, 10_000, 100, 130);
        assert_eq!(quick, 10_000 - u64::from(PAUSE_MIN), "all except the initial measurements");
        let late = run(&mut router, 1_000_000, 8000, 130);
        assert!(late < 100, "{late} of a million were late");
        let again = run(&mut router, 100_000, 100, 130);
        assert!(again > 80_000, "{again} of a hundred thousand");
    }

    #[test]
    fn a_slow_disk_does_not_trigger_the_backoff() {
        let mut router = Router::default();
        assert!(run(&mut router, 1000, 9000, 8000) > 900);
    }
}
