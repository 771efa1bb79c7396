//! The io_uring sync method: one `Write` with `RWF_DSYNC` to an `O_DIRECT` file for each durable
//! write.
//!
//! Any thread can submit. Under the state lock it takes a free slot, pushes an entry and enters the
//! kernel, so the submission queue is empty between calls. One thread at a time waits for
//! completions under a separate lock, which lets others submit while it sleeps. An entry's user
//! data is its slot number.
//!
//! ```text
//! submit:   state lock { slot = write; push entry; enter(submit 1) }
//! complete: waiter lock {
//!               take entries -> state lock { slot = free, or push the rest }
//!               enter(wait 1)
//!           }
//! ```
//!
//! Invariant: a slot holds its file and buffer from the push of the entry until the completion is
//! taken, so the kernel never sees a closed file or reused memory. Dropping the queue waits for all
//! writes.
//!
//! # Failures
//!
//! - After a short write, the remainder is submitted. A cancelled or interrupted write is retried a
//!   bounded number of times. The kernel cancels writes when the thread that submitted them exits.
//! - If the kernel rejects a submission, the entry stays in the ring. The next submission would
//!   send it, and a write that was reported as failed would reach the file later. The ring is
//!   therefore never used again. Later writes use `pwritev2` in the calling thread, as do writes
//!   that find no free slot.
//! - If waiting fails, the writes are still in flight and must not be reported as failed.
//!   Completions appear in shared memory without a system call, so they are polled every
//!   millisecond instead.

mod in_flight;

use std::fmt;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use io_uring::{EnterFlags, IoUring, opcode, types};
use rustix::io::ReadWriteFlags;

use self::in_flight::{PAUSE, PendingWrite, persist_while_busy};
use super::pwritev2::write_durably;
use crate::platform::Notifier;
use crate::real::file::RealFile;
use crate::real::transfer::{TRANSFER_MAX, offset_after};
use crate::{Completion, DurableWrite, Result, Submitted, WriteQueue, io_error};

/// The maximum number of writes in flight. It is twice the depth at which measurements stopped
/// improving, to allow for devices with deeper queues.
pub(crate) const DEPTH_MAX: usize = 16;

/// The state shared by the submitting threads and the waiting thread.
struct RingState {
    /// The writes in flight.
    slots: [Option<PendingWrite>; DEPTH_MAX],
    /// Set when the kernel rejects a submission. The ring must not be used afterwards.
    refused: bool,
}

/// A write queue backed by one io_uring.
pub(crate) struct UringQueue {
    /// The descriptor that the kernel signals at each completion, for event loops.
    event_fd: Option<Arc<Notifier>>,
    /// Invariant: the submission queue is accessed only under `state`, and the completion queue
    /// only under `waiter`.
    ring: IoUring,
    state: Mutex<RingState>,
    /// Held by the thread that takes completions. Lock it before `state`.
    waiter: Mutex<()>,
}

impl fmt::Debug for UringQueue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let in_flight = self.state().slots.iter().flatten().count();
        out.debug_struct("UringQueue").field("in_flight", &in_flight).finish()
    }
}

impl UringQueue {
    /// Sets up a ring, and fails if io_uring is unavailable. `dir` is used in error messages.
    pub(crate) fn new(dir: &Path) -> Result<Self> {
        let ring = set_up().map_err(|error| io_error("io_uring_setup", dir, 0, error))?;
        let slots = std::array::from_fn(|_| None);
        let state = Mutex::new(RingState { slots, refused: false });
        Ok(Self { event_fd: None, ring, state, waiter: Mutex::new(()) })
    }

    /// Like [`UringQueue::new`], but the kernel signals `event_fd` at every completion.
    ///
    /// The `_async` variant of the registration is unsuitable. It only signals for requests that
    /// went through a kernel worker, which most direct writes do not.
    pub(crate) fn with_event_fd(event_fd: Arc<Notifier>, dir: &Path) -> Result<Self> {
        let mut queue = Self::new(dir)?;
        let registered = queue.ring.submitter().register_eventfd(event_fd.as_fd().as_raw_fd());
        registered.map_err(|error| io_error("io_uring_register", dir, 0, error))?;
        queue.event_fd = Some(event_fd);
        Ok(queue)
    }

    /// Locks the state. The slots stay consistent even after a panic, so poisoning is ignored.
    fn state(&self) -> MutexGuard<'_, RingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Submits the remainder of the writes in `slots` with one system call. Returns how many of
    /// them, from the front, the kernel accepted. After an error it will never see the others.
    fn start(&self, state: &mut RingState, slots: &[usize]) -> (usize, Result<()>) {
        let mut pushed = 0;
        let mut result = Ok(());
        for slot in slots {
            match self.push(state, *slot) {
                Ok(()) => pushed += 1,
                Err(error) => {
                    result = Err(error);
                    break;
                }
            }
        }

        let mut started = 0;
        while started < pushed {
            match persist_while_busy(|| match self.ring.submitter().submit()? {
                0 => Err(io::ErrorKind::WouldBlock.into()),
                count => Ok(count),
            }) {
                Ok(count) => started += count,
                Err(error) => {
                    // The rejected entries stay in the ring, and any later submission would send
                    // them after their writes were reported as failed.
                    state.refused = true;
                    let flight = state.slots[slots[started]].as_ref();
                    let flight = flight.expect("only a slot in use is started");
                    return (started, Err(flight.failed_at("io_uring_enter", error)));
                }
            }
        }

        assert_eq!(started, pushed, "the ring holds only the entries just pushed");
        (started, result)
    }

    /// Pushes an entry for the remainder of the write in `slot`.
    fn push(&self, state: &mut RingState, slot: usize) -> Result<()> {
        let RingState { slots, refused } = state;
        let flight = slots[slot].as_ref().expect("only a slot in use is started");
        let DurableWrite { offset, bytes, .. } = &flight.write;
        let file = RealFile::of(&flight.write)?;
        let position = offset_after(file.path(), *offset, flight.done)?;
        if *refused {
            let error = io::Error::other("the ring refused an earlier write");
            return Err(flight.failed_at("io_uring_enter", error));
        }
        file.verify_path()?;
        // The mark must exist before the kernel sees the write. If this process is killed, it makes
        // the next process wait until the write has ended.
        file.mark();
        let rest = &bytes[flight.done..];
        let len = u32::try_from(rest.len().min(TRANSFER_MAX)).expect("a transfer fits a u32");
        let flags = i32::try_from(ReadWriteFlags::DSYNC.bits()).expect("the flag fits an i32");
        let entry = opcode::Write::new(types::Fd(file.as_fd().as_raw_fd()), rest.as_ptr(), len)
            .offset(position)
            .rw_flags(flags)
            .build()
            .user_data(u64::try_from(slot).expect("the number of a slot fits a u64"));

        // SAFETY: the submission queue is accessed only under the `state` lock. The caller holds
        // it, because `state` is borrowed from its guard.
        let mut submission = unsafe { self.ring.submission_shared() };
        // SAFETY: by the queue's invariant, the slot keeps the file and the buffer alive until the
        // completion is taken. See the test `dropping_a_queue_waits_for_writes_in_flight`.
        let pushed = unsafe { submission.push(&entry) };
        pushed.expect("the ring has an entry for each slot, and every entry is submitted");
        Ok(())
    }

    /// Takes the available completions. The caller must hold `waiter`.
    fn take(&self) -> Vec<Completion> {
        // SAFETY: the completion queue is accessed only under the `waiter` lock, which the caller
        // holds.
        let finished: Vec<_> = unsafe { self.ring.completion_shared() }.collect();
        let mut state = self.state();
        let settle = |entry: io_uring::cqueue::Entry| {
            let slot = usize::try_from(entry.user_data()).expect("the number of a slot");
            self.settle(&mut state, slot, entry.result())
        };
        finished.into_iter().filter_map(settle).collect()
    }

    /// Processes one completion entry. Returns `None` if the write continues.
    fn settle(&self, state: &mut RingState, slot: usize, result: i32) -> Option<Completion> {
        let mut flight = state.slots[slot].take().expect("the kernel finishes slots in use");
        let id = flight.write.id;
        match flight.advance(result) {
            Some(result) => return Some(Completion { id, result }),
            None => state.slots[slot] = Some(flight),
        }
        let error = self.start(state, &[slot]).1.err()?;
        state.slots[slot] = None;
        Some(Completion { id, result: Err(error) })
    }

    /// Waits for a completion, or briefly if waiting fails. The caller must hold `waiter`.
    fn wait(&self) {
        // `submit_and_wait` is unsuitable, because it could submit an entry that another thread is
        // pushing.
        //
        // SAFETY: no argument pointer is passed, and `GETEVENTS` only uses the count.
        let waited =
            unsafe { self.ring.submitter().enter::<()>(0, 1, EnterFlags::GETEVENTS.bits(), None) };
        match waited {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => std::thread::sleep(PAUSE),
            _ => {}
        }
    }

    /// Takes the available completions without resetting the descriptor.
    pub(crate) fn fetch(&self) -> Vec<Completion> {
        let _turn = self.waiter.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_busy() { self.take() } else { Vec::new() }
    }

    /// Returns whether the kernel has rejected a submission, which disables the ring.
    pub(crate) fn has_refused(&self) -> bool {
        self.state().refused
    }

    /// Returns whether any write is in flight.
    fn is_busy(&self) -> bool {
        self.state().slots.iter().any(Option::is_some)
    }
}

impl WriteQueue for UringQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        if let Err(error) = RealFile::of(&write) {
            return Submitted::Done(Err(error));
        }
        let mut state = self.state();
        let free = state.slots.iter().position(Option::is_none);
        let Some(slot) = free.filter(|_| !state.refused) else {
            drop(state);
            return Submitted::Done(write_durably(&write));
        };
        state.slots[slot] = Some(PendingWrite { write, done: 0, attempts: 0 });
        match self.start(&mut state, &[slot]) {
            (_, Ok(())) => Submitted::Queued,
            (_, Err(error)) => {
                state.slots[slot] = None;
                Submitted::Done(Err(error))
            }
        }
    }

    fn submit_all(&self, writes: Vec<DurableWrite>) -> Vec<Submitted> {
        let mut outcomes: Vec<Option<Submitted>> = Vec::with_capacity(writes.len());
        let mut rest = Vec::new();
        let mut slots = Vec::new();
        let mut state = self.state();

        for write in writes {
            let free = state.slots.iter().position(Option::is_none).filter(|_| !state.refused);
            match (RealFile::of(&write), free) {
                (Ok(_), Some(slot)) => {
                    state.slots[slot] = Some(PendingWrite { write, done: 0, attempts: 0 });
                    slots.push((outcomes.len(), slot));
                    outcomes.push(Some(Submitted::Queued));
                }
                // Invalid writes and those without a free slot are handled below, outside the lock.
                _ => {
                    rest.push((outcomes.len(), write));
                    outcomes.push(None);
                }
            }
        }

        let in_ring: Vec<usize> = slots.iter().map(|(_, slot)| *slot).collect();
        let (started, result) = self.start(&mut state, &in_ring);
        if let Err(error) = result {
            for (outcome, slot) in &slots[started..] {
                state.slots[*slot] = None;
                outcomes[*outcome] = Some(Submitted::Done(Err(error.duplicate())));
            }
        }
        drop(state);

        for (outcome, write) in rest {
            outcomes[outcome] = Some(Submitted::Done(write_durably(&write)));
        }
        outcomes.into_iter().map(|outcome| outcome.expect("every write has an outcome")).collect()
    }

    fn complete(&self) -> Vec<Completion> {
        let _turn = self.waiter.lock().unwrap_or_else(PoisonError::into_inner);
        while self.is_busy() {
            let finished = self.take();
            if !finished.is_empty() {
                return finished;
            }
            self.wait();
        }
        Vec::new()
    }

    fn poll(&self) -> Vec<Completion> {
        if let Some(event_fd) = &self.event_fd {
            // Reset first, so that a completion that arrives after the fetch leaves the descriptor
            // readable.
            event_fd.reset();
        }
        self.fetch()
    }

    fn concurrency(&self) -> Option<usize> {
        Some(DEPTH_MAX)
    }

    fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        self.event_fd.as_deref().map(Notifier::as_fd)
    }

    fn notify(&self) {
        if let Some(event_fd) = &self.event_fd {
            event_fd.notify();
        }
    }
}

impl Drop for UringQueue {
    fn drop(&mut self) {
        while self.is_busy() {
            // There is no caller left to receive the results.
            self.complete();
        }
    }
}

/// Creates a ring, falling back to the default flags on older kernels.
fn set_up() -> io::Result<IoUring> {
    let entries = u32::try_from(DEPTH_MAX).expect("the depth fits a u32");
    crate::platform::fill_closed_streams();
    // Flags such as `SINGLE_ISSUER` cannot be used, because any thread may submit.
    let newest = IoUring::builder().setup_no_sqarray().build(entries);
    match newest {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            IoUring::builder().build(entries)
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rejected entry stays in the ring, so any later submission would send it.
    #[test]
    fn writes_bypass_the_ring_after_a_rejected_submission() {
        let dir = tempfile::tempdir().unwrap();
        let queue = match UringQueue::new(dir.path()) {
            Ok(queue) => queue,
            Err(error) => return eprintln!("skipped: {error}"),
        };
        queue.state().refused = true;
        match queue.submit(PendingWrite::of_8192_bytes(dir.path()).write) {
            Submitted::Done(result) => result.unwrap(),
            Submitted::Queued => panic!("submitted to a ring that must not be used"),
        }
        assert!(queue.complete().is_empty());
    }
}
