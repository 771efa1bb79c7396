//! File handles and lock guards of the simulated disk.

use std::io;
use std::path::PathBuf;

use super::fault::{self, Operation};
use super::names::FileId;
use super::state::{DiskState, Shared, bounded, lock_state, to_u64};
use crate::{Error, Result};
use crate::{File, Lock, OpenMode, io_error};

/// An open file. It counts as a user, which keeps an unlinked file alive, and stops working after a
/// crash.
pub(super) struct SimulatedFile {
    /// The state of the disk.
    pub(super) state: Shared,
    /// The simulated process that opened the file.
    pub(super) generation: u64,
    /// The identity of the file, which does not change when it is renamed.
    pub(super) file: FileId,
    /// The path used to open the file, for error messages.
    pub(super) path: PathBuf,
    pub(super) mode: OpenMode,
}

impl SimulatedFile {
    /// Rejects a durable write that a real disk would reject.
    pub(super) fn check_log(&self, state: &DiskState, offset: u64, len: usize) -> Result<()> {
        if !self.is_log() {
            return Err(Error::InvalidOption {
                reason: format!("{} was not opened for durable writes", self.path.display()),
            });
        }
        self.check_aligned(state, Operation::DurableWrite, offset, len)
    }

    fn is_log(&self) -> bool {
        matches!(self.mode, OpenMode::Log | OpenMode::CreateLog)
    }

    fn check_aligned(
        &self,
        state: &DiskState,
        operation: Operation,
        offset: u64,
        len: usize,
    ) -> Result<()> {
        let alignment = state.alignment;
        if offset.is_multiple_of(to_u64(alignment)) && len.is_multiple_of(alignment) {
            return Ok(());
        }
        let reason = format!("{len} bytes at {offset} are not aligned to {alignment} bytes");
        let source = io::Error::new(io::ErrorKind::InvalidInput, reason);
        Err(self.error(operation, offset, source))
    }

    fn check_writable(&self, operation: Operation, offset: u64) -> Result<()> {
        if matches!(self.mode, OpenMode::Read | OpenMode::Immutable) {
            let source = io::ErrorKind::PermissionDenied.into();
            return Err(self.error(operation, offset, source));
        }
        Ok(())
    }

    fn error(&self, operation: Operation, offset: u64, source: io::Error) -> Error {
        io_error(operation.name(), &self.path, offset, source)
    }
}

impl File for SimulatedFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> Result<usize> {
        let operation = Operation::Read;
        let mut state = lock_state(&self.state);
        let fault = state.begin(Some(self.generation), operation, &self.path, offset, &[])?;
        if let Some(fault) = fault {
            return Err(state.fail(fault, operation, &self.path, offset));
        }
        // An offset that is too large for any file is simply past the end of this one.
        let Ok(start) = usize::try_from(offset) else { return Ok(0) };
        let readable = state.check_readable(self.file, start..start.saturating_add(into.len()));
        let read = readable.and_then(|()| state.content(self.file).cache().read(into, start));
        if let Ok(count) = read {
            state.counters.bytes_read += to_u64(count);
        }
        read.map_err(|bad| self.error(operation, to_u64(bad), fault::unreadable()))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        let operation = Operation::Write;
        self.check_writable(operation, offset)?;
        let mut state = lock_state(&self.state);
        if self.is_log() {
            self.check_aligned(&state, operation, offset, bytes.len())?;
        }
        let start = bounded(offset, bytes.len());
        let start = start.map_err(|error| self.error(operation, offset, error))?;
        let fault = state.begin(Some(self.generation), operation, &self.path, offset, bytes)?;
        let written = state.write(self.file, start, bytes, fault);
        match fault {
            Some(fault) => Err(state.fail(fault, operation, &self.path, offset)),
            None => written.map_err(|error| self.error(operation, offset, error)),
        }
    }

    fn sync(&self) -> Result<()> {
        let operation = Operation::Sync;
        let mut state = lock_state(&self.state);
        let fault = state.begin(Some(self.generation), operation, &self.path, 0, &[])?;
        let synced = state.sync(self.file, fault);
        match fault {
            Some(fault) => Err(state.fail(fault, operation, &self.path, 0)),
            None => synced.map_err(|error| self.error(operation, 0, error)),
        }
    }

    fn len(&self) -> Result<u64> {
        let mut state = lock_state(&self.state);
        state
            .check_alive(Some(self.generation))
            .map_err(|error| io_error("stat", &self.path, 0, error))?;
        Ok(to_u64(state.content(self.file).cache().len()))
    }

    fn allocate(&self, len: u64) -> Result<()> {
        let operation = Operation::Allocate;
        self.check_writable(operation, 0)?;
        let mut state = lock_state(&self.state);
        let end = bounded(len, 0).map_err(|error| self.error(operation, 0, error))?;
        let fault = state.begin(Some(self.generation), operation, &self.path, len, &[])?;
        let Some(fault) = fault else {
            let allocated = state.allocate(self.file, end);
            return allocated.map_err(|error| self.error(operation, 0, error));
        };
        if state.is_issued(fault) {
            // The result does not matter, because the caller only sees the crash.
            let _ = state.allocate(self.file, end);
        }
        Err(state.fail(fault, operation, &self.path, 0))
    }
}

impl Drop for SimulatedFile {
    fn drop(&mut self) {
        let mut state = lock_state(&self.state);
        if state.generation == self.generation {
            state.release(self.file);
        }
    }
}

impl std::fmt::Debug for SimulatedFile {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SimulatedFile")
            .field("path", &self.path)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}

/// The guard of a file that is in the set of held locks.
pub(super) struct SimulatedLock {
    /// The state of the disk.
    pub(super) state: Shared,
    /// The simulated process that holds the lock.
    pub(super) generation: u64,
    pub(super) file: FileId,
}

impl Lock for SimulatedLock {}

impl Drop for SimulatedLock {
    fn drop(&mut self) {
        let mut state = lock_state(&self.state);
        if state.generation == self.generation {
            state.locks.remove(&self.file);
            state.release(self.file);
        }
    }
}

impl std::fmt::Debug for SimulatedLock {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SimulatedLock").field("file", &self.file).finish_non_exhaustive()
    }
}
