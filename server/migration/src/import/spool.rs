//! A queue on disk for the source's commands.
//!
//! The source disconnects a replica whose output buffer grows too large, and loading the snapshot
//! can take hours. The commands therefore wait in a file, which is reused whenever it has been
//! drained.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use strandline_cli_common::error::{Error, Result};

use super::destination::{Command, command};

/// The most bytes that one read returns.
const READ_LEN_MAX: u64 = 1 << 20;

pub(super) struct Spool {
    path: PathBuf,
    file: File,
    state: Mutex<SpoolState>,
    appended: Condvar,
}

#[derive(Default)]
struct SpoolState {
    /// The unread part of the file.
    start: u64,
    end: u64,
    /// The replication offset of the last byte that was appended.
    received: u64,
    /// The replication offset up to which the destination has everything, or 0 during the snapshot.
    applied: u64,
    /// The commands that wait to be sent to a Strandline source.
    requests: Vec<Command>,
    /// The reason why nothing more will be appended.
    failure: Option<Error>,
}

impl Spool {
    /// Creates a spool for the stream after `offset`.
    pub(super) fn create(path: &Path, offset: u64) -> Result<Spool> {
        let file = File::options().read(true).write(true).create_new(true).open(path);
        let file = file.map_err(Error::path("create", path))?;
        let state = Mutex::new(SpoolState { received: offset, ..SpoolState::default() });
        Ok(Spool { path: path.into(), file, state, appended: Condvar::new() })
    }

    pub(super) fn append(&self, bytes: &[u8]) -> Result<()> {
        let mut state = self.lock();
        self.file.write_all_at(bytes, state.end).map_err(Error::path("write", &self.path))?;
        state.end += bytes.len() as u64;
        state.received += bytes.len() as u64;
        self.appended.notify_one();
        Ok(())
    }

    pub(super) fn fail(&self, error: Error) {
        self.lock().failure = Some(error);
    }

    /// Appends the next bytes to `into`, after waiting up to `timeout` for some. Returns the
    /// replication offset at the end of `into`.
    pub(super) fn read(&self, into: &mut Vec<u8>, timeout: Duration) -> Result<u64> {
        let waited = self
            .appended
            .wait_timeout_while(self.lock(), timeout, |state| state.start == state.end);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        if let Some(error) = state.failure.take() {
            return Err(error);
        }
        let count = (state.end - state.start).min(READ_LEN_MAX);
        let len = into.len();
        into.resize(len + count as usize, 0);
        self.file
            .read_exact_at(&mut into[len..], state.start)
            .map_err(Error::path("read", &self.path))?;
        state.start += count;
        if state.start == state.end {
            state.start = 0;
            state.end = 0;
        }
        Ok(state.received - (state.end - state.start))
    }

    /// Asks a Strandline source to mark its present position in the stream.
    pub(super) fn request_mark(&self) {
        self.request(command(&[b"REPLCONF", b"GETACK", b"*"]));
    }

    pub(super) fn request(&self, command: Command) {
        self.lock().requests.push(command);
    }

    pub(super) fn take_requests(&self) -> Vec<Command> {
        std::mem::take(&mut self.lock().requests)
    }

    pub(super) fn received(&self) -> u64 {
        self.lock().received
    }

    pub(super) fn applied(&self) -> u64 {
        self.lock().applied
    }

    pub(super) fn set_applied(&self, offset: u64) {
        self.lock().applied = offset;
    }

    fn lock(&self) -> MutexGuard<'_, SpoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
