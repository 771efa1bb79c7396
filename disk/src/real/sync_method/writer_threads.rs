//! Turns a blocking write queue into an asynchronous one, for event loops.
//!
//! Threads are started on demand, up to the queue depth. Each takes a waiting write, performs it
//! and stores the completion for [`poll`](WriteQueue::poll). The descriptor is signalled when the
//! list of completions becomes non-empty.
//!
//! ```text
//! submit -> waiting -> writer: inner.submit (blocks) -> ended, event fd -> poll
//! ```
//!
//! A thread that blocks for a completion performs a waiting write itself, which saves a wakeup.
//! Dropping the queue waits until every accepted write has been performed.

use std::collections::VecDeque;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use rustix::fd::{AsFd, BorrowedFd};

use crate::platform::Notifier;
use crate::{Completion, DurableWrite, Result, Submitted, WriteQueue};

/// A [`WriteQueue`] that performs the writes of a blocking queue on a pool of threads.
pub struct WriterThreads {
    shared: Arc<WritersShared>,
    /// The maximum number of threads.
    writers_max: usize,
    /// The threads started so far.
    writers: Mutex<Vec<JoinHandle<()>>>,
}

/// The state shared by the queue and its threads.
struct WritersShared {
    /// The blocking queue.
    inner: Box<dyn WriteQueue>,
    state: Mutex<WritersState>,
    /// Signalled when a write is waiting or the queue is being dropped.
    work: Condvar,
    /// Signalled when a write completes.
    done: Condvar,
    event_fd: Arc<Notifier>,
}

#[derive(Default)]
struct WritersState {
    /// Writes that have been submitted but not started.
    waiting: VecDeque<DurableWrite>,
    /// Completions that have not been fetched.
    ended: Vec<Completion>,
    /// The number of writes that threads are performing.
    busy: usize,
    /// The number of sleeping threads that have not been notified.
    idle: usize,
    /// The number of threads blocked in [`complete`](WriteQueue::complete).
    waiters: usize,
    /// Whether the threads should exit once no write is waiting.
    closing: bool,
}

impl WriterThreads {
    /// Wraps `inner`, which must perform every write in the calling thread, with up to
    /// `writers_max` threads. `dir` is used in error messages.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`](crate::Error::Io) if the process is out of file descriptors.
    pub fn new(inner: Box<dyn WriteQueue>, writers_max: usize, dir: &Path) -> Result<Self> {
        Ok(Self::with_event_fd(inner, writers_max, super::new_event_fd(dir)?))
    }

    /// Like [`new`](WriterThreads::new), but signals an existing descriptor.
    pub(crate) fn with_event_fd(
        inner: Box<dyn WriteQueue>,
        writers_max: usize,
        event_fd: Arc<Notifier>,
    ) -> Self {
        let shared = Arc::new(WritersShared {
            inner,
            state: Mutex::default(),
            work: Condvar::new(),
            done: Condvar::new(),
            event_fd,
        });
        Self { shared, writers_max, writers: Mutex::default() }
    }

    /// Performs a waiting write in the calling thread, if there is one.
    pub(crate) fn perform_one(&self) -> Option<Completion> {
        let write = self.shared.lock().waiting.pop_front()?;
        Some(self.shared.perform(write))
    }

    /// Takes the available completions without resetting the descriptor.
    pub(crate) fn fetch(&self) -> Vec<Completion> {
        std::mem::take(&mut self.shared.lock().ended)
    }

    /// Starts another thread unless the limit is reached. Returns whether any thread exists.
    fn start_writer(&self) -> bool {
        let mut writers = self.writers.lock().unwrap_or_else(PoisonError::into_inner);
        if writers.len() < self.writers_max {
            let shared = self.shared.clone();
            let builder = std::thread::Builder::new().name("strandline-write".into());
            // If spawning fails, the existing threads still perform every write.
            if let Ok(writer) = builder.spawn(move || shared.write()) {
                writers.push(writer);
            }
        }
        !writers.is_empty()
    }
}

impl WritersShared {
    fn lock(&self) -> MutexGuard<'_, WritersState> {
        // No code panics while the state is inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn perform(&self, write: DurableWrite) -> Completion {
        let id = write.id;
        let Submitted::Done(result) = self.inner.submit(write) else {
            unreachable!("the inner queue is a blocking one");
        };
        Completion { id, result }
    }

    /// The main loop of a writer thread.
    fn write(&self) {
        let mut state = self.lock();
        loop {
            if let Some(write) = state.waiting.pop_front() {
                state.busy += 1;
                drop(state);
                let completion = self.perform(write);

                state = self.lock();
                state.busy -= 1;
                state.ended.push(completion);
                let is_first = state.ended.len() == 1;
                let waiters = state.waiters;
                drop(state);

                // One signal covers the whole list, because `poll` resets the descriptor before it
                // takes the list.
                if is_first {
                    self.event_fd.notify();
                }
                if waiters > 0 {
                    self.done.notify_all();
                }

                state = self.lock();
                continue;
            }

            // This comes after the check for work, so that no accepted write is dropped.
            if state.closing {
                return;
            }

            state.idle += 1;
            state = self.work.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl WriteQueue for WriterThreads {
    fn submit(&self, write: DurableWrite) -> Submitted {
        let id = write.id;
        let mut state = self.shared.lock();
        state.waiting.push_back(write);
        if state.idle > 0 {
            // The notifier decrements the count, so that the next write wakes a different thread.
            state.idle -= 1;
            drop(state);
            self.shared.work.notify_one();
            return Submitted::Queued;
        }
        drop(state);
        if self.start_writer() {
            return Submitted::Queued;
        }
        // No thread could be started, so block the caller rather than lose the write.
        let own = {
            let waiting = &mut self.shared.lock().waiting;
            let place = waiting.iter().position(|write| write.id == id);
            place.and_then(|place| waiting.remove(place))
        };
        match own {
            Some(write) => self.shared.inner.submit(write),
            None => Submitted::Queued,
        }
    }

    fn complete(&self) -> Vec<Completion> {
        if let Some(own) = self.perform_one() {
            return vec![own];
        }
        let mut state = self.shared.lock();
        loop {
            if !state.ended.is_empty() || (state.waiting.is_empty() && state.busy == 0) {
                return std::mem::take(&mut state.ended);
            }
            state.waiters += 1;
            state = self.shared.done.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.waiters -= 1;
        }
    }

    fn poll(&self) -> Vec<Completion> {
        // Reset first, so that a completion that arrives after the fetch leaves the descriptor
        // readable.
        self.shared.event_fd.reset();
        self.fetch()
    }

    fn concurrency(&self) -> Option<usize> {
        Some(self.writers_max)
    }

    fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.shared.event_fd.as_fd())
    }

    fn notify(&self) {
        self.shared.event_fd.notify();
    }
}

impl Drop for WriterThreads {
    fn drop(&mut self) {
        self.shared.lock().closing = true;
        self.shared.work.notify_all();
        let writers =
            std::mem::take(self.writers.get_mut().unwrap_or_else(PoisonError::into_inner));
        for writer in writers {
            // A thread that panicked has already printed its message.
            let _ = writer.join();
        }
    }
}

impl fmt::Debug for WriterThreads {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("WriterThreads").field("inner", &self.shared.inner).finish_non_exhaustive()
    }
}
