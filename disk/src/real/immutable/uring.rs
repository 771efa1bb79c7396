//! Issues a batch of reads with one io_uring submission. `read_together` uses this for immutable
//! files, and falls back to an ordinary read for each range that gets no result here.
//!
//! A ring belongs to one call at a time, and is empty between calls. A few idle rings are kept,
//! because setting one up costs as much as a read from a fast device.

use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

use io_uring::{IoUring, opcode, types};

use super::descriptors::OpenFile;
use crate::ReadRequest;

/// The most reads in flight for one call.
const DEPTH: u16 = 128;

/// The most idle rings that are kept.
const IDLE_MAX: usize = 16;

/// The idle rings, each with the process that set it up. A child of `fork` shares their memory
/// with its parent and must not use them.
static IDLE: Mutex<Vec<(u32, IoUring)>> = Mutex::new(Vec::new());

fn idle() -> MutexGuard<'static, Vec<(u32, IoUring)>> {
    IDLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Performs each of `reads` on the file at the same position in `files`. Returns `None` if io_uring
/// does not work. A read that fails or is short has the result `None`.
pub(super) fn read(files: &[OpenFile], reads: &[ReadRequest<'_>]) -> Option<Vec<Option<Vec<u8>>>> {
    let process = std::process::id();
    let kept = idle().pop().filter(|(owner, _)| *owner == process);
    let mut ring = kept.map(|(_, ring)| ring).or_else(|| {
        crate::platform::fill_closed_streams();
        IoUring::new(DEPTH.into()).ok()
    })?;

    let mut results = Vec::with_capacity(reads.len());
    for (files, reads) in files.chunks(DEPTH.into()).zip(reads.chunks(DEPTH.into())) {
        results.append(&mut read_batch(&mut ring, files, reads)?);
    }

    let mut idle = idle();
    if idle.len() < IDLE_MAX {
        idle.push((process, ring));
    }
    Some(results)
}

/// Performs at most [`DEPTH`] reads. After `None`, the ring must not be used again.
fn read_batch(
    ring: &mut IoUring,
    files: &[OpenFile],
    reads: &[ReadRequest<'_>],
) -> Option<Vec<Option<Vec<u8>>>> {
    let mut buffers: Vec<_> = reads.iter().map(|read| Some(vec![0; read.len])).collect();
    for (number, ((file, read), buffer)) in (0..).zip(files.iter().zip(reads).zip(&mut buffers)) {
        let buffer = buffer.as_mut().expect("every buffer was just allocated");
        let len = u32::try_from(buffer.len()).unwrap_or(u32::MAX);
        let entry = opcode::Read::new(types::Fd(file.as_raw_fd()), buffer.as_mut_ptr(), len);
        let entry = entry.offset(read.offset).build().user_data(number);

        // SAFETY: the buffer has at least `len` bytes. It is neither accessed nor freed until its
        // completion is taken, and is leaked if that never happens. The file outlives the
        // submission, after which the kernel has its own reference.
        let pushed = unsafe { ring.submission().push(&entry) };
        pushed.expect("the ring is empty and has an entry for each read");
    }

    let mut pending = reads.len();
    while pending > 0 {
        if ring.submit_and_wait(pending).is_err_and(|error| error.kind() != ErrorKind::Interrupted)
        {
            // The kernel may still write to the buffers.
            std::mem::forget(buffers);
            return None;
        }

        for completion in ring.completion() {
            let number = usize::try_from(completion.user_data()).expect("a position in the batch");
            if usize::try_from(completion.result()) != Ok(reads[number].len) {
                buffers[number] = None;
            }
            pending -= 1;
        }
    }
    Some(buffers)
}
