//! Decides which event loops watch the log's completion descriptor.
//!
//! A loop that watches the descriptor learns directly that its write is durable. Any other loop has
//! to be woken by a watcher, which costs a context switch. Yet every completion wakes all watchers,
//! so at most [`WATCHERS_MAX`] loops watch at a time:
//!
//! 1. A loop that submits a write starts to watch, if there is room.
//! 2. A loop that has stopped submitting leaves, unless it is the last watcher.
//!
//! A lone writer's loop thus becomes the only watcher. Under load, the watchers do not change.
//!
//! Any watcher delivers the completions of all loops, so these rules affect only the speed. No
//! completion is lost, because there is always a watcher, and one that leaves makes another poll.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

/// With two, a loop can start to watch without the help of the present watcher, which may be busy.
const WATCHERS_MAX: usize = 2;

/// A watcher leaves after this many wake-ups or ticks without a write of its own. Loops that take
/// turns at writing thus stay, and do not pay for a registration with each write.
const IDLE_WAKES_MAX: u32 = 8;

/// The log's completion descriptor, which all event loops share.
#[derive(Debug)]
pub(crate) struct Descriptor {
    fd: Arc<OwnedFd>,
    /// The number of loops that watch. A loop is registered for as long as it is counted.
    watchers: AtomicUsize,
    /// Makes one of the remaining watchers poll, after another has left.
    has_left: Notify,
}

impl Descriptor {
    pub(crate) fn new(fd: OwnedFd) -> Arc<Self> {
        Arc::new(Self { fd: Arc::new(fd), watchers: AtomicUsize::new(0), has_left: Notify::new() })
    }

    /// Changes the number of watchers, unless `change` returns `None`. Returns whether it has.
    fn recount(&self, change: impl FnMut(usize) -> Option<usize>) -> bool {
        self.watchers.try_update(Ordering::AcqRel, Ordering::Acquire, change).is_ok()
    }
}

/// One event loop's use of the descriptor. Its methods must be called within that loop's runtime.
#[derive(Debug)]
pub(super) struct Watch {
    descriptor: Arc<Descriptor>,
    /// Set while this loop watches.
    registration: RefCell<Option<Rc<AsyncFd<Arc<OwnedFd>>>>>,
    /// The wake-ups and ticks since this loop last submitted a write.
    idle_wakes: Cell<u32>,
}

impl Watch {
    /// The first loop to get here starts as a watcher.
    pub(super) fn new(descriptor: Arc<Descriptor>) -> io::Result<Self> {
        let watch = Self { descriptor, registration: RefCell::default(), idle_wakes: Cell::new(0) };
        watch.join(1)?;
        Ok(watch)
    }

    /// Notes that this loop has submitted a write. Returns whether it has started to watch, in
    /// which case [`ready`](Self::ready) must be called again.
    pub(super) fn note_write(&self) -> bool {
        self.idle_wakes.set(0);

        // After an error, the present watcher still delivers the completion.
        self.registration.borrow().is_none() && self.join(WATCHERS_MAX).unwrap_or(false)
    }

    /// Starts to watch if fewer than `limit` loops do. Returns whether it has.
    #[expect(
        deprecated,
        reason = "the replacement is unsafe; an owned descriptor already meets its requirement"
    )]
    fn join(&self, limit: usize) -> io::Result<bool> {
        if self.descriptor.watchers.load(Ordering::Acquire) >= limit {
            return Ok(false);
        }

        // Register first. The other watcher may leave as soon as this one is counted.
        let registration = AsyncFd::with_interest(self.descriptor.fd.clone(), Interest::READABLE)?;
        let has_joined = self.descriptor.recount(|count| (count < limit).then_some(count + 1));
        self.registration.replace(has_joined.then(|| Rc::new(registration)));
        Ok(has_joined)
    }

    /// Counts a wake-up or a tick, and stops watching if this loop has had no write for a while.
    pub(super) fn note_wake(&self) {
        self.idle_wakes.set(self.idle_wakes.get().saturating_add(1));
        let is_idle = self.idle_wakes.get() > IDLE_WAKES_MAX;

        if is_idle
            && self.registration.borrow().is_some()
            && self.descriptor.recount(|count| (count > 1).then(|| count - 1))
        {
            self.registration.take();

            // The log lets one thread poll at a time, and turns the others away. The other watcher
            // may thus have left a completion to this loop, which will no longer hear of it.
            self.descriptor.has_left.notify_one();
        }
    }

    /// Waits until this loop must poll the log. It never returns if the loop does not watch.
    pub(super) async fn ready(&self) -> io::Result<()> {
        let Some(registration) = self.registration.borrow().clone() else {
            return std::future::pending().await;
        };

        tokio::select! {
            biased;
            ready = registration.readable() => ready?.clear_ready(),
            () = self.descriptor.has_left.notified() => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use tokio::runtime::{Builder, Runtime};

    use super::*;

    /// An event loop that runs only when the test asks it to.
    struct Loop {
        watch: Watch,
        runtime: Runtime,
    }

    impl Loop {
        fn write(&self) -> bool {
            self.runtime.block_on(async { self.watch.note_write() })
        }

        fn idle(&self) {
            for _ in 0..=IDLE_WAKES_MAX {
                self.watch.note_wake();
            }
        }

        fn is_woken(&self) -> bool {
            self.runtime.block_on(async {
                // The runtime asks the kernel for events when its task yields.
                tokio::task::yield_now().await;
                tokio::select! {
                    biased;
                    ready = self.watch.ready() => ready.is_ok(),
                    () = std::future::ready(()) => false,
                }
            })
        }
    }

    /// Returns three loops, and a function that signals a completion and lists the woken loops.
    fn loops() -> ([Loop; 3], impl Fn(&[Loop; 3]) -> [bool; 3]) {
        let (reader, writer) = UnixStream::pair().unwrap();
        let descriptor = Descriptor::new(reader.into());
        let start = |()| {
            let runtime = Builder::new_current_thread().enable_io().build().unwrap();
            let watch = runtime.block_on(async { Watch::new(descriptor.clone()) }).unwrap();
            Loop { watch, runtime }
        };
        let complete = move |loops: &[Loop; 3]| {
            (&writer).write_all(&[1]).unwrap();
            loops.each_ref().map(Loop::is_woken)
        };
        ([(); 3].map(start), complete)
    }

    #[test]
    fn a_completion_wakes_the_loop_that_writes_and_always_some_loop() {
        let (loops, complete) = loops();
        assert_eq!(complete(&loops), [true, false, false]);

        assert!(loops[1].write(), "the first loop need not run for this");
        assert!(!loops[2].write(), "there is no room for a third watcher");
        assert_eq!(complete(&loops), [true, true, false]);

        loops[0].idle();
        loops[1].idle();
        assert_eq!(complete(&loops), [false, true, false], "the last watcher stays");

        assert!(loops[2].write());
        loops[1].idle();
        assert_eq!(complete(&loops), [false, false, true]);
    }

    #[test]
    fn a_loop_that_leaves_makes_the_other_watcher_poll() {
        let (loops, complete) = loops();
        loops[1].write();
        complete(&loops);
        assert!(!loops[1].is_woken());

        loops[0].idle();
        assert!(loops[1].is_woken());
    }
}
