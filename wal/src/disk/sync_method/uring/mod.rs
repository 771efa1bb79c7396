//! The io_uring sync method: one `Write` or `WriteFixed` with `RWF_DSYNC` to an `O_DIRECT` file for
//! each durable write. Files and large buffers are [registered].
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
mod registered;

use std::fmt;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use io_uring::{EnterFlags, IoUring, opcode, types};
use rustix::io::ReadWriteFlags;

use self::in_flight::{PAUSE, PendingWrite, persist_while_busy};
use self::registered::{BUFFER_LEN_MAX, BUFFER_LEN_MIN, Slots};
use super::event_fd::EventFd;
use super::pwritev2::write_durably;
use crate::Result;
use crate::disk::real::file::RealFile;
use crate::disk::real::transfer::{TRANSFER_MAX, offset_after};
use crate::disk::{Buffer, Completion, DurableWrite, Submitted, WriteQueue, io_error};

/// The maximum number of writes in flight. It is twice the depth at which measurements stopped
/// improving, to allow for devices with deeper queues.
pub(crate) const DEPTH_MAX: usize = 16;

/// The state shared by the submitting threads and the waiting thread.
struct State {
    /// The writes in flight.
    slots: [Option<PendingWrite>; DEPTH_MAX],
    /// Set when the kernel rejects a submission. The ring must not be used afterwards.
    refused: bool,
    /// The registered files and buffers.
    files: Slots,
    buffers: Slots,
}

/// A write queue backed by one io_uring.
pub(crate) struct UringQueue {
    /// The descriptor that the kernel signals at each completion, for event loops.
    event_fd: Option<EventFd>,
    /// Invariant: the submission queue is accessed only under `state`, and the completion queue
    /// only under `waiter`.
    ring: IoUring,
    state: Mutex<State>,
    /// Held by the thread that takes completions. Lock it before `state`.
    waiter: Mutex<()>,
    /// The process that set up the ring. A forked child shares the ring, and must not change it.
    owner: u32,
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
        let files = Slots::for_files(|count| ring.submitter().register_files_sparse(count));
        let buffers = Slots::for_buffers(|count| ring.submitter().register_buffers_sparse(count));
        let state = Mutex::new(State { slots, refused: false, files, buffers });
        Ok(Self { event_fd: None, ring, state, waiter: Mutex::new(()), owner: std::process::id() })
    }

    /// Like [`UringQueue::new`], but the kernel signals `event_fd` at every completion.
    ///
    /// The `_async` variant of the registration is unsuitable. It only signals for requests that
    /// went through a kernel worker, which most direct writes do not.
    pub(crate) fn with_event_fd(event_fd: EventFd, dir: &Path) -> Result<Self> {
        let mut queue = Self::new(dir)?;
        let registered = queue.ring.submitter().register_eventfd(event_fd.as_fd().as_raw_fd());
        registered.map_err(|error| io_error("io_uring_register", dir, 0, error))?;
        queue.event_fd = Some(event_fd);
        Ok(queue)
    }

    /// Locks the state. The slots stay consistent even after a panic, so poisoning is ignored.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Submits the remainder of the writes in `slots` with one system call. Returns how many of
    /// them, from the front, the kernel accepted. After an error it will never see the others.
    fn start(&self, state: &mut State, slots: &[usize]) -> (usize, Result<()>) {
        let mut pushed = 0;
        let mut result = Ok(());
        state.files.begin_batch();
        state.buffers.begin_batch();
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
    fn push(&self, state: &mut State, slot: usize) -> Result<()> {
        let State { slots, refused, files, buffers } = state;
        let flight = slots[slot].as_ref().expect("only a slot in use is started");
        let DurableWrite { offset, bytes, .. } = &flight.write;
        let file = RealFile::of(&flight.write)?;
        let position = offset_after(file.path(), *offset, flight.done)?;
        if *refused {
            let error = io::Error::other("the ring refused an earlier write");
            return Err(flight.failed_at("io_uring_enter", error));
        }
        file.verify_path()?;
        file.mark();
        let rest = &bytes[flight.done..];
        let len = u32::try_from(rest.len().min(TRANSFER_MAX)).expect("a transfer fits a u32");
        let flags = i32::try_from(ReadWriteFlags::DSYNC.bits()).expect("the flag fits an i32");
        let plain = types::Fd(file.as_fd().as_raw_fd());
        let known = files.find(file.handle_id(), 0, |slot| {
            self.ring.submitter().register_files_update(slot, &[plain.0]).map(|_| ())
        });
        let memory = self.registered_buffer(buffers, bytes);
        macro_rules! write {
            ($descriptor:expr) => {
                match memory {
                    Some(memory) => {
                        opcode::WriteFixed::new($descriptor, rest.as_ptr(), len, memory)
                            .offset(position)
                            .rw_flags(flags)
                            .build()
                    }
                    None => opcode::Write::new($descriptor, rest.as_ptr(), len)
                        .offset(position)
                        .rw_flags(flags)
                        .build(),
                }
            };
        }
        let entry = match known {
            Some(known) => write!(types::Fixed(u32::from(known))),
            None => write!(plain),
        };
        let entry = entry.user_data(u64::try_from(slot).expect("the number of a slot fits a u64"));
        // SAFETY: the submission queue is accessed only under the `state` lock. The caller holds
        // it, because `state` is borrowed from its guard.
        let mut submission = unsafe { self.ring.submission_shared() };
        // SAFETY: by the queue's invariant, the slot keeps the file and the buffer alive until the
        // completion is taken. See the test `dropping_a_queue_waits_for_writes_in_flight`.
        let pushed = unsafe { submission.push(&entry) };
        pushed.expect("the ring has an entry for each slot, and every entry is submitted");
        Ok(())
    }

    /// Returns the registration slot of `bytes`, registering it first if that is worthwhile.
    fn registered_buffer(&self, buffers: &mut Slots, bytes: &Buffer) -> Option<u16> {
        if !(BUFFER_LEN_MIN..=BUFFER_LEN_MAX).contains(&bytes.len()) {
            return None;
        }
        buffers.find(bytes.allocation(), bytes.len(), |slot| {
            let memory = [io::IoSlice::new(bytes)];
            // SAFETY: `IoSlice` is documented to have the layout of `iovec`. The kernel pins the
            // pages, so they stay valid even if the allocation is freed. It reads them only for
            // entries that name this slot. `Slots` returns the slot only for this allocation, which
            // the queue's invariant keeps alive. See the test
            // `a_new_buffer_at_a_reused_address_is_written_correctly`.
            let result = unsafe {
                let memory = std::slice::from_raw_parts(memory.as_ptr().cast(), 1);
                self.ring.submitter().register_buffers_update(slot, memory, None)
            };
            result.map(|_| ())
        })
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
    fn settle(&self, state: &mut State, slot: usize, result: i32) -> Option<Completion> {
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

    fn release_memory(&self) {
        let mut state = self.state();
        // The remainder of a write in flight, or a refused entry, may still name a slot.
        if state.refused || state.slots.iter().any(Option::is_some) || state.buffers.is_unused() {
            return;
        }

        let submitter = self.ring.submitter();
        state.buffers = Slots::for_buffers(|count| {
            submitter.unregister_buffers()?;
            submitter.register_buffers_sparse(count)
        });
    }

    fn concurrency(&self) -> Option<usize> {
        Some(DEPTH_MAX)
    }

    fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        self.event_fd.as_ref().map(EventFd::as_fd)
    }

    fn notify(&self) {
        self.event_fd.iter().for_each(EventFd::notify);
    }
}

impl Drop for UringQueue {
    fn drop(&mut self) {
        while self.is_busy() {
            // There is no caller left to receive the results.
            self.complete();
        }

        // The kernel destroys a closed ring in the background. Until then, its registered files
        // would stay open for writing, and their file system could not be unmounted.
        if self.owner == std::process::id() {
            let _ = self.ring.submitter().unregister_files();
        }
    }
}

/// Creates a ring, falling back to the default flags on older kernels.
fn set_up() -> io::Result<IoUring> {
    let entries = u32::try_from(DEPTH_MAX).expect("the depth fits a u32");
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

    #[test]
    fn a_dropped_queue_closes_its_files_even_if_its_ring_lives_on() {
        let dir = tempfile::tempdir().unwrap();
        let queue = match UringQueue::new(dir.path()) {
            Ok(queue) => queue,
            Err(error) => return eprintln!("skipped: {error}"),
        };
        queue.submit(PendingWrite::of_8192_bytes(dir.path()).write);
        // SAFETY: The queue keeps the descriptor open until after this statement.
        let ring = rustix::io::dup(unsafe { BorrowedFd::borrow_raw(queue.ring.as_raw_fd()) });
        let ring = ring.unwrap();

        drop(queue);

        let info = format!("/proc/self/fdinfo/{}", ring.as_raw_fd());
        let info = std::fs::read_to_string(info).unwrap();
        assert!(!info.contains(dir.path().to_str().unwrap()), "{info}");
    }

    #[test]
    fn a_reused_buffer_is_registered_once() {
        let dir = tempfile::tempdir().unwrap();
        let queue = match UringQueue::new(dir.path()) {
            Ok(queue) => queue,
            Err(error) => return eprintln!("skipped: {error}"),
        };
        let mut bytes = Buffer::with_capacity(BUFFER_LEN_MIN);
        bytes.resize(BUFFER_LEN_MIN);
        let write =
            DurableWrite { bytes: bytes.into(), ..PendingWrite::of_8192_bytes(dir.path()).write };
        for _ in 0..4 {
            assert!(matches!(queue.submit(write.clone()), Submitted::Queued));
            queue.complete().pop().unwrap().result.unwrap();
        }
        let state = queue.state();
        let known = (format!("{:?}", state.files), format!("{:?}", state.buffers));
        if known != ("3 of 4, on".to_string(), "3 of 4, on".to_string()) {
            assert!(known.0.ends_with("off") || known.1.ends_with("off"), "{known:?}");
            eprintln!("skipped: this kernel does not support registration: {known:?}");
        }
    }
}
