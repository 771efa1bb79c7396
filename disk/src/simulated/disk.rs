//! The implementation of [`Disk`] for [`SimulatedDisk`]: directories, opening files, and locks.
//!
//! Each operation locks the shared state, and takes three steps: `begin` numbers it and returns the
//! fault that the test has planned for it, the operation is performed as far as that fault allows,
//! and `fail` returns the fault's error. Operations on an open file are in the module `file`, and
//! durable writes in `queue`.
//!
//! A *generation* is the number of a simulated process. Every crash increments it, which
//! invalidates the older handles. A *lying* disk reports successful syncs without making anything
//! durable.

use std::io;
use std::panic::Location;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::SimulatedDisk;
use super::fault::Operation;
use super::file::{SimulatedFile, SimulatedLock};
use super::names::FileId;
use super::queue::SimulatedQueue;
use super::state::{Call, DiskState, announce_sync, lock_state};
use crate::{Disk, File, Lock, OpenMode, Profile, SyncMethod, Volume, WriteQueue, io_error};
use crate::{Error, Result, canary};

/// The amount by which the simulated clock advances at each event.
const EVENT_TIME: Duration = Duration::from_micros(40);

/// The maximum number of durable writes in flight, comparable to the fastest real sync methods.
pub(super) const DEPTH_MAX: usize = 8;

impl SimulatedDisk {
    fn call<'a>(&self, operation: Operation, path: &'a Path) -> Call<'a> {
        Call { generation: self.generation, operation, path, offset: 0 }
    }

    /// Numbers and performs an operation. If a fault is injected, the operation fails, and it takes
    /// effect only if the fault is a crash that happens after the operation was issued.
    fn operate<T>(
        &self,
        operation: Operation,
        path: &Path,
        perform: impl FnOnce(&mut DiskState) -> io::Result<T>,
    ) -> Result<T> {
        let call = self.call(operation, path);
        let mut state = lock_state(&self.state);
        let Some(fault) = state.begin(call, &[])? else {
            return perform(&mut state).map_err(|error| call.error(error));
        };
        if state.is_issued(fault) {
            // The result does not matter, because the caller only sees the crash.
            let _ = perform(&mut state);
        }
        Err(state.fail(fault, call))
    }
}

/// Opens or creates a file and increments its user count. Returns the file and the current
/// generation.
fn open_file(state: &mut DiskState, path: &Path, is_new: bool) -> io::Result<(FileId, u64)> {
    state.check_not_doomed(path)?;
    let file = if is_new { create_file(state, path)? } else { state.names.file(path)? };
    state.content(file).users += 1;
    Ok((file, state.generation))
}

fn create_file(state: &mut DiskState, path: &Path) -> io::Result<FileId> {
    let file = state.new_file();
    let created = state.names.create(path, file);
    if created.is_err() {
        state.collect(file);
    }
    created.map(|()| file)
}

/// Takes a lock, or returns `None` if it is already held.
fn lock_file(state: &mut DiskState, path: &Path) -> io::Result<Option<(FileId, u64)>> {
    state.check_not_doomed(path)?;
    let file = match state.names.file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => create_file(state, path)?,
        found => found?,
    };
    if !state.locks.insert(file) {
        return Ok(None);
    }
    // As on the real disk, taking a lock waits for the writes that a killed process still has in
    // flight.
    if !canary!("disk/late-writes-not-awaited") {
        state.apply_orphaned_writes(true);
    }
    state.content(file).users += 1;
    Ok(Some((file, state.generation)))
}

impl Disk for SimulatedDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        let call = self.call(Operation::CreateDirectory, dir);
        let mut state = lock_state(&self.state);
        if let Some(fault) = state.begin(call, &[])? {
            if state.is_issued(fault) {
                // The directories were created, but the crash came before they were synced.
                let _ = state.names.create_directories(dir, false);
            }
            return Err(state.fail(fault, call));
        }
        let durably = !state.lying && !state.has_windows_rules;
        state.names.create_directories(dir, durably).map_err(|error| call.error(error))
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        self.operate(Operation::CreateDirectory, dir, |state| {
            state.names.create_directories(dir, false)
        })
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.operate(Operation::List, dir, |state| state.names.list(dir))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let is_new = matches!(mode, OpenMode::Create | OpenMode::CreateLog);
        let operation = if is_new { Operation::Create } else { Operation::Open };
        let (file, generation) =
            self.operate(operation, path, |state| open_file(state, path, is_new))?;
        let state = Arc::clone(&self.state);
        Ok(Arc::new(SimulatedFile { state, generation, file, path: path.to_path_buf(), mode }))
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        self.operate(Operation::Exists, path, |state| state.names.exists(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.operate(Operation::Rename, from, |state| {
            // Include the new name in the event hash, as well as the old one.
            state.record_event(&to.to_string_lossy(), 0);
            state.check_rename(from, to)?;
            let replaced = state.names.file(to).ok();
            state.names.rename(from, to)?;
            if let Some(file) = replaced {
                state.collect(file);
            }
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.operate(Operation::Remove, path, |state| state.remove(path))
    }

    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        self.operate(Operation::Link, to, |state| {
            state.record_event(&from.to_string_lossy(), 0);
            if !state.has_hard_links {
                // Linux reports this with `EPERM`.
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            state.check_not_doomed(from)?;
            state.names.link(from, to)
        })
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        if canary::skips_sync(|| true) {
            return Ok(());
        }
        announce_sync(&self.state, self.generation, Some(Location::caller()));

        let call = self.call(Operation::SyncDirectory, dir);
        let mut state = lock_state(&self.state);
        if let Some(fault) = state.begin(call, &[])? {
            return Err(state.fail(fault, call));
        }
        let directory = state.names.directory(dir).map_err(|error| call.error(error))?;
        if !state.lying && !state.has_windows_rules {
            state.names.sync(directory);
            state.collect_all();
        }
        Ok(())
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        let locked = self.operate(Operation::Lock, path, |state| lock_file(state, path))?;
        let (file, generation) =
            locked.ok_or_else(|| Error::Locked { path: path.to_path_buf() })?;
        Ok(Box::new(SimulatedLock { state: Arc::clone(&self.state), generation, file }))
    }

    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        lock_state(&self.state)
            .check_alive(self.generation)
            .map_err(|error| io_error("open queue", Path::new("/"), 0, error))?;
        Ok(Box::new(SimulatedQueue::new(&self.state)))
    }

    fn has_windows_rules(&self) -> bool {
        lock_state(&self.state).has_windows_rules
    }

    fn readers_max(&self) -> usize {
        lock_state(&self.state).readers_max
    }

    fn slow_operations(&self) -> u64 {
        lock_state(&self.state).slow_operations
    }

    fn now(&self) -> Duration {
        let state = lock_state(&self.state);
        EVENT_TIME * state.events + state.idle_time
    }

    fn sleep(&self, time: Duration) {
        self.advance_clock(time);
    }

    fn volume(&self, _dir: &Path) -> Option<Volume> {
        let state = lock_state(&self.state);
        state.capacity.map(|total| Volume { total, available: state.free_space() })
    }

    fn profile(&self) -> Profile {
        let alignment = lock_state(&self.state).alignment;
        Profile { sync_method: SyncMethod::Simulated, alignment, depth_max: DEPTH_MAX }
    }
}
