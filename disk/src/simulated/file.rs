//! File handles and lock guards of the simulated disk.
//!
//! An operation first calls `DiskState::begin`, which returns the fault that the test has planned
//! for it, if any. It then takes effect as far as the fault allows, and `DiskState::fail` returns
//! the error. A handle records the *generation*, which is the number of the simulated process that
//! opened it. A crash releases all files and locks, so dropping an older handle does nothing.

use std::io;
use std::ops::Range;
use std::panic::Location;
use std::path::PathBuf;

use super::fault::{self, Operation};
use super::names::FileId;
use super::state::{Call, DiskState, Shared, announce_sync, bounded, lock_state, to_u64};
use crate::{File, Lock, OpenMode, Result, canary, io_error};

/// An open file. It counts as a user, which keeps an unlinked file alive, and stops working after a
/// crash.
#[derive(Debug)]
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
    pub(super) fn call(&self, operation: Operation, offset: u64) -> Call<'_> {
        Call { generation: Some(self.generation), operation, path: &self.path, offset }
    }

    pub(super) fn is_log(&self) -> bool {
        matches!(self.mode, OpenMode::Log | OpenMode::CreateLog)
    }

    fn is_read_only(&self) -> bool {
        matches!(self.mode, OpenMode::Read | OpenMode::Immutable)
    }

    /// Rejects a write of `len` bytes that a real disk would reject. Returns its offset.
    pub(super) fn check_write(
        &self,
        state: &DiskState,
        offset: u64,
        len: usize,
    ) -> io::Result<usize> {
        if self.is_read_only() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        state.check_not_locked(self.file)?;

        let alignment = if self.is_log() { state.alignment } else { 1 };
        if !offset.is_multiple_of(to_u64(alignment)) || !len.is_multiple_of(alignment) {
            let reason = format!("{len} bytes at {offset} are not aligned to {alignment} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        bounded(offset, len)
    }

    /// Performs an operation that fails like a sync. `effect` is what it does if it succeeds.
    fn sync_with(&self, effect: impl FnOnce(&mut DiskState)) -> Result<()> {
        let call = self.call(Operation::Sync, 0);
        let state = &mut *lock_state(&self.state);
        let fault = state.begin(call, &[])?;
        if state.has_windows_rules && self.is_read_only() && fault.is_none() {
            return Err(call.error(io::ErrorKind::PermissionDenied.into()));
        }

        let content = state.files.get_mut(&self.file).expect("an open file has content");
        match fault {
            None if !state.lying => effect(state),
            Some(fault) if !fault.is_crash() => {
                content.sync_failed(&state.survival, &mut state.random)
            }
            // After a crash, or on a disk that only pretends to sync, the data stays unsynced.
            _ => {}
        }
        fault.map_or(Ok(()), |fault| Err(state.fail(fault, call)))
    }
}

impl File for SimulatedFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> Result<usize> {
        let call = self.call(Operation::Read, offset);
        let mut state = lock_state(&self.state);
        if let Some(fault) = state.begin(call, &[])? {
            return Err(state.fail(fault, call));
        }
        state.check_not_locked(self.file).map_err(|error| call.error(error))?;

        // An offset that is too large for any file is simply past the end of this one.
        let Ok(start) = usize::try_from(offset) else { return Ok(0) };
        let readable = state.check_readable(self.file, start..start.saturating_add(into.len()));
        let read = readable.and_then(|()| state.content(self.file).cache().read(into, start));
        state.counters.bytes_read += to_u64(read.unwrap_or(0));
        read.map_err(|bad| self.call(Operation::Read, to_u64(bad)).error(fault::unreadable()))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        let call = self.call(Operation::Write, offset);
        let mut state = lock_state(&self.state);
        let start =
            self.check_write(&state, offset, bytes.len()).map_err(|error| call.error(error))?;
        let Some(fault) = state.begin(call, bytes)? else {
            return state.write(self.file, start, bytes).map_err(|error| call.error(error));
        };

        let count = state.stored_prefix(fault, bytes.len());
        state.content(self.file).write(start, &bytes[..count]);
        Err(state.fail(fault, call))
    }

    fn write_back(&self, _: Range<u64>) -> Result<()> {
        // The data may still be in the device's cache, so a power cut can lose it.
        self.sync_with(|_| ())
    }

    fn sync(&self) -> Result<()> {
        if canary::skips_sync(|| true) {
            return Ok(());
        }
        announce_sync(&self.state, Some(self.generation), Some(Location::caller()));
        self.sync_with(|state| {
            state.files.get_mut(&self.file).expect("an open file has content").sync();
            if state.has_windows_rules {
                state.names.sync_path(&self.path, self.file);
            }
        })
    }

    fn len(&self) -> Result<u64> {
        let mut state = lock_state(&self.state);
        state
            .check_alive(Some(self.generation))
            .map_err(|error| io_error("stat", &self.path, 0, error))?;
        Ok(to_u64(state.content(self.file).cache().len()))
    }

    fn allocate(&self, len: u64) -> Result<()> {
        let call = self.call(Operation::Allocate, 0);
        let mut state = lock_state(&self.state);
        let end = self.check_write(&state, 0, 0).and_then(|_| bounded(len, 0));
        let end = end.map_err(|error| call.error(error))?;
        let Some(fault) = state.begin(Call { offset: len, ..call }, &[])? else {
            return state.allocate(self.file, end).map_err(|error| call.error(error));
        };

        if state.is_issued(fault) {
            // The result does not matter, because the caller only sees the crash.
            let _ = state.allocate(self.file, end);
        }
        Err(state.fail(fault, call))
    }

    fn reserve_zeros(&self, len: u64) -> Result<bool> {
        if !self.is_log() || !lock_state(&self.state).reserves_zeros {
            return Ok(false);
        }
        self.allocate(len)?;

        // Another thread may have crashed the process, which frees a file without a durable name.
        if let Some(content) = lock_state(&self.state).files.get_mut(&self.file) {
            content.is_reserved = true;
        }
        Ok(true)
    }

    fn has_reserved_blocks(&self) -> bool {
        let state = lock_state(&self.state);
        self.is_log() && state.files.get(&self.file).is_some_and(|content| content.is_reserved)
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

/// The guard of a file that is in the set of held locks.
#[derive(Debug)]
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
