//! The change feed, and the feed of leaders.
//!
//! A feed is behind an async lock, because its future borrows it while it waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_lock::{Mutex, MutexGuardArc};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use strandline::{Change, ChangeFeed, Commit, Error};
use strandline_disk::platform::fork;

use super::handle::Handle;
use crate::arguments::{Seconds, timestamp};
use crate::codec::Codec;
use crate::errors::{Failure, Result};
use crate::store::{Space, Store};
use crate::waiting::{Call, wait_without_gil};

fn limit(timeout: Option<Seconds>) -> Duration {
    timeout.map_or(Duration::MAX, |timeout| timeout.0)
}

/// Returns the lock of a feed, unless a thread of the parent process may hold it.
fn own<T>(feed: &Arc<Mutex<T>>, forks: u64) -> Result<Arc<Mutex<T>>> {
    if forks == fork::count() { Ok(Arc::clone(feed)) } else { Err(Error::Forked.into()) }
}

struct Reading {
    feed: ChangeFeed,
    /// A commit stays here until it has been decoded, so that an error never skips one.
    next: Option<Commit>,
}

#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct Feed {
    reading: Arc<Mutex<Reading>>,
    /// A position up to which the caller has received all commits.
    position: Arc<AtomicU64>,
    space: Arc<Space>,
    forks: u64,
}

/// The fields of `Change` in Python: the kind, the keyspace, the key, the value and the expiry.
type Fields<'py> = (&'static str, String, Part<'py>, Part<'py>, Option<f64>);
type Part<'py> = Option<Bound<'py, PyAny>>;

fn fields<'py>(py: Python<'py>, codec: &Codec, change: &Change) -> Result<Fields<'py>> {
    let bytes = |bytes: &[u8]| Some(PyBytes::new(py, bytes).into_any());
    let (kind, keyspace, key, value) = match change {
        Change::Put { keyspace, key, value, expires_at } => {
            let key = Some(codec.decode_key(py, key)?);
            let value = Some(codec.decode_value(py, value)?);
            return Ok(("put", keyspace.clone(), key, value, expires_at.map(timestamp)));
        }
        Change::Delete { keyspace, key } => {
            ("delete", keyspace, Some(codec.decode_key(py, key)?), None)
        }
        Change::DeleteRange { keyspace, start, end } => {
            ("delete_range", keyspace, bytes(start), end.as_deref().and_then(bytes))
        }
        Change::Ingest { keyspace, start, end } => {
            ("ingest", keyspace, bytes(start), end.as_deref().and_then(bytes))
        }
        Change::CreateKeyspace(keyspace) => ("create_keyspace", keyspace, None, None),
        Change::DropKeyspace(keyspace) => ("drop_keyspace", keyspace, None, None),
        Change::RenameKeyspace { from, to } => {
            ("rename_keyspace", from, bytes(to.as_bytes()), None)
        }
        Change::SwapKeyspaces(a, b) => ("swap_keyspaces", a, bytes(b.as_bytes()), None),
    };
    Ok((kind, keyspace.clone(), key, value, None))
}

/// A commit with its keys and values as bytes.
#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct RawCommit {
    commit: Commit,
}

#[pymethods]
impl RawCommit {
    fn changes_in<'py>(&self, py: Python<'py>, handle: &Handle) -> Result<Vec<Fields<'py>>> {
        let changes = self.commit.changes_in(&*handle.0.space.keyspace(py)?)?;
        changes.iter().map(|change| fields(py, handle.0.codec(), change)).collect()
    }
}

impl Feed {
    pub(super) fn new(feed: ChangeFeed, space: &Arc<Space>) -> Self {
        Self {
            position: Arc::new(feed.position().0.into()),
            reading: Arc::new(Reading { feed, next: None }.into()),
            space: Arc::clone(space),
            forks: fork::count(),
        }
    }

    /// Waits until the feed has its next commit.
    fn fill(&self) -> Result<impl Future<Output = Result<MutexGuardArc<Reading>>> + Send + use<>> {
        let reading = own(&self.reading, self.forks)?;
        Ok(async move {
            let mut reading = reading.lock_arc().await;
            if reading.next.is_none() {
                reading.next = Some(reading.feed.next_async().await?);
            }
            Ok(reading)
        })
    }

    /// Returns what turns the next commit into its position, the fields of its changes, whether
    /// it is an expiry, and the commit itself.
    fn deliverer(
        &self,
    ) -> impl FnOnce(Python<'_>, MutexGuardArc<Reading>) -> Result<Py<PyAny>> + Send + use<> {
        let space = Arc::clone(&self.space);
        let position = Arc::clone(&self.position);
        move |py, mut reading| {
            let commit = reading.next.as_ref().expect("the feed was filled");
            let changes = commit.changes.iter().map(|change| fields(py, &space.codec, change));
            let changes = changes.collect::<Result<Vec<_>>>()?;

            let commit = reading.next.take().expect("the feed was filled");
            position.store(commit.position.0, Ordering::Relaxed);
            let at = commit.position.0;
            let is_expiry = commit.is_expiry;
            let raw = RawCommit { commit };
            Ok((at, changes, is_expiry, raw).into_py_any(py)?)
        }
    }
}

#[pymethods]
impl Feed {
    /// A feed that is behind reads the disk, so this polls it without the GIL.
    fn next(&self, py: Python<'_>, timeout: Option<Seconds>) -> Result<Option<Py<PyAny>>> {
        let reading = wait_without_gil(py, limit(timeout), self.fill()?)?;
        reading.map(|reading| self.deliverer()(py, reading)).transpose()
    }

    fn next_async(&self) -> Result<Call> {
        Ok(Call::then(self.fill()?, self.deliverer()))
    }

    fn position(&self) -> Result<u64> {
        // The library's feed has also passed the entries that have no changes.
        if let Some(reading) = own(&self.reading, self.forks)?.try_lock_arc()
            && reading.next.is_none()
        {
            self.position.store(reading.feed.position().0, Ordering::Relaxed);
        }
        Ok(self.position.load(Ordering::Relaxed))
    }

    fn keyspace(&self, name: &str) -> Result<Option<Handle>> {
        let reading = own(&self.reading, self.forks)?.try_lock_arc();
        let reading =
            reading.ok_or_else(|| Failure::invalid("another call is waiting for this feed"))?;
        let found = reading.feed.keyspace(name)?;
        found.map(|keyspace| Handle::of(&self.space.store, keyspace, Codec::default())).transpose()
    }
}

#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct LeadershipFeed {
    feed: Arc<Mutex<strandline::LeadershipFeed>>,
    forks: u64,
}

/// Whether this node leads, the leader, and the term.
type Leadership = (bool, Option<u64>, u64);

impl LeadershipFeed {
    fn change(&self) -> Result<impl Future<Output = Result<Leadership>> + Send + use<>> {
        let feed = own(&self.feed, self.forks)?;
        Ok(async move {
            let next = feed.lock().await.next_async().await?;
            Ok((next.is_leader, next.leader, next.term))
        })
    }
}

#[pymethods]
impl LeadershipFeed {
    #[new]
    fn new(store: &Store) -> Result<Self> {
        Ok(Self { feed: Arc::new(store.0.db()?.leadership().into()), forks: fork::count() })
    }

    fn next(&self, py: Python<'_>, timeout: Option<Seconds>) -> Result<Option<Leadership>> {
        wait_without_gil(py, limit(timeout), self.change()?)
    }

    fn next_async(&self) -> Result<Call> {
        Ok(Call::new(self.change()?))
    }
}
