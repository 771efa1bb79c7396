//! Tracks the progress of one io_uring write across short and cancelled attempts.
//!
//! The queue in the parent module keeps a `PendingWrite` for each write, and calls `advance` with
//! each completion. Every attempt has `RWF_DSYNC`, so the bytes of a short write are already
//! durable.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::real::file::RealFile;
use crate::real::transfer::{TRANSFER_MAX, aligned_progress, no_progress};
use crate::{DurableWrite, Error, Result, io_error};

/// The maximum number of retries of a cancelled write, and of a submission while the kernel is
/// busy. With [`PAUSE`] between submissions, a persistent failure is reported within 0.1 s.
pub(crate) const ATTEMPTS_MAX: u32 = 100;

/// The delay before retrying when the kernel is busy.
pub(crate) const PAUSE: Duration = Duration::from_millis(1);

/// A write that has been submitted to the kernel.
pub(crate) struct PendingWrite {
    pub(crate) write: DurableWrite,
    /// The number of bytes that are already durable.
    pub(crate) done: usize,
    /// The number of retries since the last progress.
    pub(crate) attempts: u32,
}

impl PendingWrite {
    /// Builds a write of 8192 bytes at offset 4096, to a file with an alignment of 512.
    #[cfg(test)]
    pub(crate) fn of_8192_bytes(dir: &Path) -> PendingWrite {
        use crate::real::file::Access;
        use crate::{Buffer, OpenMode, SyncMethod};
        let access = Access::of(SyncMethod::BufferedFdatasync, 512);
        let file = RealFile::open(&dir.join("log"), OpenMode::CreateLog, access).unwrap();
        let bytes = Buffer::zeroed(8192).into();
        let write = DurableWrite { id: 3, file: std::sync::Arc::new(file), offset: 4096, bytes };
        PendingWrite { write, done: 0, attempts: 0 }
    }

    /// Processes the result code of a completion entry, which is a byte count or a negated error
    /// number. Returns the outcome of the write, or `None` if the remainder must be submitted.
    pub(crate) fn advance(&mut self, result: i32) -> Option<Result<()>> {
        let wanted = (self.write.bytes.len() - self.done).min(TRANSFER_MAX);
        let Ok(moved) = usize::try_from(result) else {
            let error = io::Error::from_raw_os_error(-result);
            let again = is_transient(&error) || error.raw_os_error() == Some(CANCELED);
            if again && self.attempts < ATTEMPTS_MAX {
                self.attempts += 1;
                return None;
            }
            return Some(Err(self.failed_at("write", error)));
        };
        let file = match RealFile::of(&self.write) {
            Ok(file) => file,
            Err(error) => return Some(Err(error)),
        };
        let advance = aligned_progress(moved, wanted, file.alignment());
        if advance == 0 && wanted > 0 {
            return Some(Err(self.failed_at("write", no_progress(moved, wanted))));
        }
        self.done += advance;
        self.attempts = 0;
        (self.done == self.write.bytes.len()).then_some(Ok(()))
    }

    pub(crate) fn failed_at(&self, operation: &'static str, error: io::Error) -> Error {
        let position =
            self.write.offset.saturating_add(u64::try_from(self.done).unwrap_or(u64::MAX));
        let path = RealFile::of(&self.write).map_or(Path::new(""), RealFile::path);
        io_error(operation, path, position, error)
    }
}

/// The error of a write that the kernel cancelled, for example because the submitting thread
/// exited.
pub(crate) const CANCELED: i32 = rustix::io::Errno::CANCELED.raw_os_error();

/// Returns whether retrying the call may succeed.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, ResourceBusy, WouldBlock};
    matches!(error.kind(), Interrupted | ResourceBusy | WouldBlock)
}

/// Retries `call` after a signal, and a bounded number of times while the kernel is busy.
pub(crate) fn persist_while_busy(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    let mut attempts = 0;
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if is_transient(&error) && attempts < ATTEMPTS_MAX => {
                attempts += 1;
                std::thread::sleep(PAUSE);
            }
            other => return other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(ended: Option<Result<()>>) -> (u64, io::Error) {
        match ended {
            Some(Err(Error::Io { operation: "write", offset, source, .. })) => (offset, source),
            other => panic!("expected a write error, got {other:?}"),
        }
    }

    #[test]
    fn a_short_write_is_continued() {
        let dir = tempfile::tempdir().unwrap();
        let mut flight = PendingWrite::of_8192_bytes(dir.path());
        assert!(flight.advance(5000).is_none());
        assert_eq!(flight.done, 4608, "the partial block is written again");
        assert!(flight.advance(3072).is_none());
        assert_eq!(flight.done, 7680);
        let (offset, error) = error_of(flight.advance(511));
        assert_eq!((offset, error.kind()), (4096 + 7680, io::ErrorKind::WriteZero));
        assert!(flight.advance(512).unwrap().is_ok());
    }

    #[test]
    fn a_cancelled_write_is_retried_a_bounded_number_of_times() {
        let dir = tempfile::tempdir().unwrap();
        let mut flight = PendingWrite::of_8192_bytes(dir.path());
        for _ in 0..ATTEMPTS_MAX {
            assert!(flight.advance(-CANCELED).is_none());
        }
        let (_, error) = error_of(flight.advance(-CANCELED));
        assert_eq!(error.raw_os_error(), Some(CANCELED));
    }

    #[test]
    fn a_disk_error_is_final_and_keeps_its_kind() {
        let dir = tempfile::tempdir().unwrap();
        let mut flight = PendingWrite::of_8192_bytes(dir.path());
        assert!(flight.advance(4096).is_none());
        let full = rustix::io::Errno::NOSPC.raw_os_error();
        let (offset, error) = error_of(flight.advance(-full));
        assert_eq!((offset, error.kind()), (8192, io::ErrorKind::StorageFull));
    }
}
