//! The threads that read from the disk for callers that must not wait for it. A group's executor
//! and the server's connections hand them the reads that would block.
//!
//! All groups of the process share them. A thread is started only when a job finds none idle, so a
//! process whose data fits in memory has at most the one that measures its free memory.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam::channel::{self, Receiver, Sender};

use crate::platform::simulation::installed;

/// The most threads. A job for a single key has one read in flight, and it takes about this many
/// concurrent reads to saturate an NVMe disk. A job for several keys has more reads in flight.
const THREADS_MAX: usize = 64;

type Job = Box<dyn FnOnce() + Send>;

static QUEUE: LazyLock<(Sender<Job>, Receiver<Job>)> = LazyLock::new(channel::unbounded);
static THREADS: AtomicUsize = AtomicUsize::new(0);
static UNFINISHED: AtomicUsize = AtomicUsize::new(0);

/// Runs `job` on another thread, or on this one if the system cannot start any. The queue has no
/// limit of its own, so each client may have only one job in it.
pub fn spawn_read(job: impl FnOnce() + Send + 'static) {
    if let Some(simulation) = installed() {
        simulation.spawn("disk-read", Box::new(job));
        return;
    }

    let wanted = (UNFINISHED.fetch_add(1, Ordering::Relaxed) + 1).min(THREADS_MAX);
    QUEUE.0.send(Box::new(job)).expect("the receiver is static");

    let grow = |threads| (threads < wanted).then_some(threads + 1);
    if THREADS.try_update(Ordering::Relaxed, Ordering::Relaxed, grow).is_ok() {
        let builder = std::thread::Builder::new().name("disk-read".into());
        let serve = || {
            for read in &QUEUE.1 {
                run(read);
            }
        };
        if builder.spawn(serve).is_err() {
            THREADS.fetch_sub(1, Ordering::Relaxed);
            for read in QUEUE.1.try_iter() {
                run(read);
            }
        }
    }
}

fn run(job: Job) {
    // The panic has been reported, and the thread must stay available for other jobs.
    let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
    UNFINISHED.fetch_sub(1, Ordering::Relaxed);
}
