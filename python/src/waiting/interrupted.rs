//! Keeps later calls behind one that continues on another thread after Ctrl-C.
//!
//! Otherwise an interrupted write could replace a later one, and an interrupted opening or closing
//! would hold the directory's lock against the next opening. Calls are matched by their directory.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use async_channel::{Receiver, Sender};
use pyo3::prelude::*;
use strandline_disk::platform::fork;
use strandline_disk::sync::lock;

use super::blocking::block_on;
use super::worker::interruptibly;
use crate::errors::Result;

/// Each has a thread, which bounds their number.
static UNFINISHED: Mutex<Vec<Unfinished>> = Mutex::new(Vec::new());

/// Spares each write the lock of `UNFINISHED`.
static HAS_UNFINISHED: AtomicBool = AtomicBool::new(false);

struct Unfinished {
    dir: Option<PathBuf>,
    /// The value of [`fork::count`] in the process that runs it.
    forks: u64,
    end: End,
}

/// The other thread drops this when its call has ended.
pub(crate) type Running = Sender<Infallible>;

/// Tells when its [`Running`] has been dropped.
#[derive(Clone)]
pub(crate) struct End(Receiver<Infallible>);

impl End {
    pub(crate) fn new() -> (Running, Self) {
        let (running, end) = async_channel::bounded(1);
        (running, Self(end))
    }

    /// Makes [`wait_for_interrupted`] wait for this call.
    pub(crate) fn note_interrupted(self, dir: Option<&Path>) {
        let call = Unfinished { dir: dir.map(Path::to_owned), forks: fork::count(), end: self };
        lock(&UNFINISHED).push(call);
        HAS_UNFINISHED.store(true, Ordering::Relaxed);
    }
}

/// Runs `work` [`interruptibly`], and notes it for [`wait_for_interrupted`] if it is interrupted.
pub(crate) fn in_order<T: Send + 'static>(
    py: Python<'_>,
    dir: Option<&Path>,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    // An output that nobody takes, such as an open store, is dropped before `running`.
    let (running, end) = End::new();
    let outcome = interruptibly(py, move || Ok((work(), running)));
    outcome.inspect_err(|_| end.note_interrupted(dir))?.0
}

/// Waits until the interrupted calls on the store in `dir` have ended.
#[inline]
pub(crate) fn wait_for_interrupted(py: Python<'_>, dir: Option<&Path>) -> Result<()> {
    while HAS_UNFINISHED.load(Ordering::Relaxed)
        && let Some(End(end)) = unfinished_in(dir)
    {
        let _ = block_on(py, end.recv())?;
    }
    Ok(())
}

#[cold]
fn unfinished_in(dir: Option<&Path>) -> Option<End> {
    let mut all = lock(&UNFINISHED);

    // A thread of the parent process may have held a lock of the channel.
    for inherited in all.extract_if(.., |call| call.forks != fork::count()) {
        std::mem::forget(inherited);
    }
    all.retain(|call| !call.end.0.is_closed());
    HAS_UNFINISHED.store(!all.is_empty(), Ordering::Relaxed);
    all.iter().find(|call| call.dir.as_deref() == dir).map(|call| call.end.clone())
}
