//! The native part of the Python package. `strandline/__init__.py` builds the public classes on it.
//!
//! Every call that can wait releases the global interpreter lock (GIL), so that threads share
//! fsyncs. Locks of this module are taken only without the GIL, which rules out a deadlock with it.

mod handle;
mod testing;
mod waiting;

use std::collections::BTreeMap;
use std::ops::Bound as Limit;
use std::path::PathBuf;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use pyo3::exceptions::{PyException, PyFileNotFoundError, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyMemoryView};
use strandline::backup::{Key, Point, Progress, Target};
use strandline::replicated::{self, NodeOptions, Tls, TlsStage};
use strandline::{Change, Db, Durability, Error, MemoryBudget, Position, Readable};
use strandline_disk::sync::lock;

use handle::{Handle, Keyspaces};
use waiting::Waiting;

/// An error on its way to Python.
enum Failure {
    Store(Error),
    Python(PyErr),
    /// A batch or transaction was used after its end.
    Ended,
}

type Result<T> = std::result::Result<T, Failure>;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Store(error)
    }
}

impl From<PyErr> for Failure {
    fn from(error: PyErr) -> Self {
        Failure::Python(error)
    }
}

impl From<strandline::backup::Error> for Failure {
    fn from(error: strandline::backup::Error) -> Self {
        Failure::Python(raise("BackupError", error.to_string()))
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        let error = match failure {
            Failure::Store(error) => error,
            Failure::Python(error) => return error,
            Failure::Ended => {
                return raise("ClosedError", "the batch or transaction has ended".into());
            }
        };

        let class = match error {
            Error::InvalidArgument(reason) => return PyValueError::new_err(reason),
            Error::NestedTransaction => "NestedTransactionError",
            Error::NotFound { .. } => return PyFileNotFoundError::new_err(error.to_string()),
            Error::WrongType { .. } => return PyValueError::new_err(error.to_string()),
            Error::ChangesTrimmed { .. } => "ChangesTrimmedError",
            Error::NotErased(_) => "NotErasedError",
            Error::Conflict => "ConflictError",
            Error::Closed
            | Error::KeyspaceDropped { .. }
            | Error::KeyspaceReplaced { .. }
            | Error::Removed { .. } => "ClosedError",
            Error::Forked => "ForkedError",
            Error::ReadOnly => "ReadOnlyError",
            Error::Locked(_) => "LockedError",
            Error::DiskFull(_) => "DiskFullError",
            Error::Corruption(_) => "CorruptionError",
            Error::Incompatible(_) | Error::Diverged(_) => "IncompatibleError",
            Error::Unavailable(_) => "UnavailableError",
            Error::Unknown => "UnknownOutcomeError",
            _ => "StorageError",
        };
        raise(class, error.to_string())
    }
}

/// Creates an exception of the named class in `strandline/errors.py`.
fn raise(class: &str, message: String) -> PyErr {
    Python::attach(|py| {
        let error =
            py.import("strandline.errors").and_then(|all| all.call_method1(class, (message,)));
        error.map_or_else(|error| error, PyErr::from_value)
    })
}

/// Runs `work` without the GIL.
fn run<T: Send>(py: Python<'_>, work: impl FnOnce() -> strandline::Result<T> + Send) -> Result<T> {
    Ok(py.detach(work)?)
}

fn to_bytes(py: Python<'_>, value: Option<strandline::Value>) -> Option<Py<PyBytes>> {
    value.map(|value| PyBytes::new(py, &value).unbind())
}

/// An argument of type `bytes`, `bytearray` or `memoryview`.
struct Bytes(PyBackedBytes);

impl<'a, 'py> FromPyObject<'a, 'py> for Bytes {
    type Error = PyErr;

    fn extract(object: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
        // The buffer can change once the GIL is released, so it is copied.
        if object.is_instance_of::<PyMemoryView>() {
            return Ok(Self(object.call_method0("tobytes")?.extract()?));
        }
        Ok(Self(object.extract()?))
    }
}

impl AsRef<[u8]> for Bytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// An inclusive start and an exclusive end.
type Range = (Option<Bytes>, Option<Bytes>);

fn limits((start, end): Range) -> (Limit<Bytes>, Limit<Bytes>) {
    (start.map_or(Limit::Unbounded, Limit::Included), end.map_or(Limit::Unbounded, Limit::Excluded))
}

fn seconds(seconds: f64) -> Result<Duration> {
    let duration = Duration::try_from_secs_f64(seconds);
    Ok(duration.map_err(|error| Error::InvalidArgument(error.to_string()))?)
}

#[pyclass(frozen)]
struct Node(NodeOptions);

#[pymethods]
impl Node {
    #[new]
    fn new(
        address: &str,
        join: &str,
        cluster_name: &str,
        secret_file: Option<PathBuf>,
        init: bool,
        request_timeout: f64,
    ) -> Result<Self> {
        let mut node = NodeOptions::new(address, join).cluster_name(cluster_name).init(init);
        if let Some(path) = secret_file {
            node = node.secret_file(path);
        }
        Ok(Self(node.request_timeout(seconds(request_timeout)?)))
    }

    fn with_tls(
        &self,
        certificate: PathBuf,
        key: PathBuf,
        authority: PathBuf,
        stage: &str,
    ) -> Result<Self> {
        let stage = stage.parse::<TlsStage>();
        let stage = stage.map_err(|error| Error::InvalidArgument(error.to_string()))?;

        let tls = Tls::load(&certificate, &key, &authority);
        let tls = tls.map_err(|error| Error::InvalidArgument(error.to_string()))?;
        Ok(Self(self.0.clone().tls(tls.in_stage(stage))))
    }
}

#[pyclass(frozen)]
struct Keyspace(Arc<Handle<strandline::Keyspace>>);

#[pymethods]
impl Keyspace {
    fn name(&self) -> Result<String> {
        Ok(self.0.get()?.current_name())
    }
}

/// This class, [`Snapshot`], [`Transaction`] and [`Batch`] have the same methods for the reads and
/// writes that they support.
#[pyclass(frozen, subclass)]
struct Store {
    db: Handle<Db>,
    node: Option<Handle<replicated::Node>>,
    keyspaces: Keyspaces,
    waiting: Waiting,
}

impl Store {
    fn of(db: Db, node: Option<replicated::Node>) -> Self {
        let waiting = Waiting { uses_network: node.is_some() };
        let node = node.map(Handle::new);
        Self { db: Handle::new(db), node, keyspaces: Keyspaces::default(), waiting }
    }

    fn handle_for(&self, keyspace: strandline::Keyspace) -> Keyspace {
        Keyspace(self.keyspaces.add(keyspace))
    }

    /// Runs a call that may wait for other nodes.
    fn call<T: Send + 'static>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(Db) -> strandline::Result<T> + Send + 'static,
    ) -> Result<T> {
        let db = self.db.get()?;
        self.waiting.run(py, || work(db))
    }

    /// Like `call`, for work on one keyspace.
    fn call_in<T: Send + 'static>(
        &self,
        py: Python<'_>,
        keyspace: &Keyspace,
        work: impl FnOnce(strandline::Keyspace) -> strandline::Result<T> + Send + 'static,
    ) -> Result<T> {
        let keyspace = keyspace.0.get()?;
        self.waiting.run(py, || work(keyspace))
    }

    fn group(&self) -> strandline::Result<replicated::Group> {
        self.db.get()?.group().ok_or_else(not_replicated)
    }
}

fn not_replicated() -> Error {
    Error::InvalidArgument("the store is not replicated".into())
}

/// The name of a keyspace, its compression, its cache priority and the length of its prefixes.
type Tuning = (String, Option<String>, Option<String>, Option<usize>);

fn tune(options: strandline::Options, tuning: Tuning) -> strandline::Result<strandline::Options> {
    use strandline::{CachePriority, Compression};

    let (name, compression, priority, prefix_len) = tuning;
    let unknown =
        |option, value: &str| Error::InvalidArgument(format!("{value:?} is not a {option}"));
    let options = match compression.as_deref() {
        None => options,
        Some("none") => options.compression(&name, Compression::None),
        Some("lz4") => options.compression(&name, Compression::Lz4),
        Some("zstd") => options.compression(&name, Compression::Zstd),
        Some(other) => return Err(unknown("compression", other)),
    };
    let options = match priority.as_deref() {
        None => options,
        Some("low") => options.cache_priority(&name, CachePriority::Low),
        Some("normal") => options.cache_priority(&name, CachePriority::Normal),
        Some("high") => options.cache_priority(&name, CachePriority::High),
        Some(other) => return Err(unknown("cache priority", other)),
    };
    Ok(match prefix_len {
        Some(len) => options.prefix_filter(&name, len),
        None => options,
    })
}

/// Whether a recovery is needed, the silent nodes, and the stores without a copy.
type Recovery = (bool, Vec<u64>, Vec<u64>);

#[pymethods]
impl Store {
    #[new]
    fn new(
        py: Python<'_>,
        path: PathBuf,
        flags: (bool, bool, bool, bool),
        limits: (Option<usize>, u64),
        retained_commits: u64,
        node: Option<Py<Node>>,
        keyspaces: Vec<Tuning>,
    ) -> Result<Self> {
        let (syncs, is_read_only, creates, is_stale) = flags;
        let (memory_budget, compaction_rate) = limits;
        let durability = if syncs { Durability::Disk } else { Durability::Memory };
        let options = Db::options().durability(durability).retain_commits(retained_commits);
        let options = options.compaction_rate(compaction_rate);
        let mut options = options.read_only(is_read_only).create(creates);
        if let Some(limit) = memory_budget {
            options = options.memory_budget(MemoryBudget::new(limit));
        }
        for tuning in keyspaces {
            options = tune(options, tuning)?;
        }
        if is_stale {
            // Open a replica's directory read-only, without its cluster. Group 1 is the default
            // store.
            options = options.stale_replica(1);
        }

        run(py, || {
            let Some(node) = node else {
                return Ok(Self::of(options.open(path)?, None));
            };
            let node = replicated::Node::open(path, node.get().0.clone())?;
            Ok(Self::of(node.store("default", &options)?, Some(node)))
        })
    }

    fn default_keyspace(&self) -> Result<Keyspace> {
        Ok(self.handle_for((*self.db.get()?).clone()))
    }

    fn keyspace(&self, py: Python<'_>, name: String, expires: bool) -> Result<Keyspace> {
        let open =
            move |db: Db| if expires { db.expiring_keyspace(&name) } else { db.keyspace(&name) };
        Ok(self.handle_for(self.call(py, open)?))
    }

    fn raw_keyspace(&self, py: Python<'_>, name: String) -> Result<Option<Keyspace>> {
        let found = self.call(py, move |db| db.raw_keyspace(&name))?;
        Ok(found.map(|keyspace| self.handle_for(keyspace)))
    }

    fn rename_keyspace(&self, py: Python<'_>, old: String, new: String) -> Result<()> {
        self.call(py, move |db| db.rename_keyspace(&old, &new))
    }

    fn copy_keyspace(&self, py: Python<'_>, source: String, new: String) -> Result<()> {
        self.call(py, move |db| db.copy_keyspace(&source, &new))
    }

    fn swap_keyspaces(&self, py: Python<'_>, a: String, b: String) -> Result<()> {
        self.call(py, move |db| db.swap_keyspaces(&a, &b))
    }

    fn keyspace_names(&self, py: Python<'_>) -> Result<Vec<String>> {
        self.call(py, |db| db.keyspace_names())
    }

    fn drop_keyspace(&self, py: Python<'_>, keyspace: &Keyspace) -> Result<()> {
        let keyspace = keyspace.0.get()?;
        self.call(py, move |db| db.drop_keyspace(&keyspace))
    }

    fn get(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<Option<Py<PyBytes>>> {
        Ok(to_bytes(py, self.call_in(py, keyspace, |keyspace| keyspace.get(key))?))
    }

    fn contains(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<bool> {
        self.call_in(py, keyspace, |keyspace| keyspace.contains_key(key))
    }

    fn scan(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<Pairs> {
        self.call_in(py, keyspace, |keyspace| Ok(Pairs::of(keyspace.range(limits(range)))))
    }

    fn estimate_size(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<u64> {
        self.call_in(py, keyspace, |keyspace| keyspace.estimate_size(limits(range)))
    }

    fn estimate_count(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<u64> {
        self.call_in(py, keyspace, |keyspace| keyspace.estimate_count(limits(range)))
    }

    fn cursor(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<Cursor> {
        self.call_in(py, keyspace, |keyspace| Ok(Cursor(keyspace.cursor(limits(range)).into())))
    }

    fn put(
        &self,
        py: Python<'_>,
        keyspace: &Keyspace,
        key: Bytes,
        value: Bytes,
        ttl: Option<f64>,
    ) -> Result<()> {
        let ttl = ttl.map(seconds).transpose()?;
        self.call_in(py, keyspace, move |keyspace| match ttl {
            Some(ttl) => keyspace.put_with_ttl(key, value, ttl),
            None => keyspace.put(key, value),
        })
    }

    fn delete(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<()> {
        self.call_in(py, keyspace, |keyspace| keyspace.delete(key))
    }

    fn delete_range(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<()> {
        self.call_in(py, keyspace, |keyspace| keyspace.delete_range(limits(range)))
    }

    fn batch(&self) -> Result<Batch> {
        Ok(Batch(Some(Writes::Batch(Box::new(self.db.get()?.batch()))).into(), self.waiting))
    }

    fn ingest(&self) -> Result<Batch> {
        Ok(Batch(Some(Writes::Ingestion(Box::new(self.db.get()?.ingest()))).into(), self.waiting))
    }

    fn snapshot(&self, py: Python<'_>) -> Result<Snapshot> {
        self.call(py, |db| Ok(Snapshot(db.snapshot())))
    }

    fn transaction(&self, py: Python<'_>) -> Result<Transaction> {
        let tx = self.call(py, |db| Ok(Box::new(db.transaction())))?;
        Ok(Transaction(Slot::Owned(tx).into(), self.waiting))
    }

    fn transact(&self, py: Python<'_>, body: Py<PyAny>) -> Result<Py<PyAny>> {
        if waiting::is_in_body() {
            return Err(Error::NestedTransaction.into());
        }

        // After a conflict, the store discards the error of an attempt and calls again. That must
        // not swallow a `KeyboardInterrupt` or a `SystemExit`, so `exit` keeps such an exception,
        // and the next attempt returns it without running the body.
        let mut exit: Option<PyErr> = None;
        let mut attempt = |tx: &mut strandline::Transaction| {
            if let Some(exit) = exit.take() {
                return Err(Failure::Python(exit));
            }

            let slot = Transaction(Slot::Lent(NonNull::from(tx)).into(), self.waiting);
            let loan = Loan(Python::attach(|py| Py::new(py, slot)).map_err(Failure::Python)?);
            Python::attach(|py| {
                waiting::run_body(|| body.call1(py, (&loan.0,))).map_err(|error| {
                    exit = (!error.is_instance_of::<PyException>(py)).then(|| error.clone_ref(py));
                    Failure::Python(error)
                })
            })
        };

        // `Db::transact` waits on this thread, where it cannot notice Ctrl-C. If no majority
        // answers, the first attempt is the one that waits, so begin and commit that one through
        // `Waiting`. Only a conflict goes on to `Db::transact`.
        if self.waiting.uses_network {
            let mut tx = self.call(py, |db| Ok(db.transaction()))?;
            let output = py.detach(|| attempt(&mut tx))?;
            match self.waiting.run(py, || tx.commit()) {
                Err(Failure::Store(Error::Conflict)) => {}
                committed => return committed.map(|_| output),
            }
        }
        let db = self.db.get()?;
        py.detach(|| db.transact(attempt))
    }

    fn changes(&self, py: Python<'_>, keyspace: Option<&Keyspace>, after: u64) -> Result<Feed> {
        let feed = match keyspace {
            Some(keyspace) => self.call_in(py, keyspace, move |own| own.changes(Position(after))),
            None => self.call(py, move |db| db.changes(Position(after))),
        };
        Ok(Feed(feed?.into()))
    }

    fn position(&self) -> Result<u64> {
        Ok(self.db.get()?.position().0)
    }

    fn timeline(&self, py: Python<'_>) -> Result<u64> {
        let db = self.db.get()?;
        run(py, || db.timeline())
    }

    fn catch_up(&self, py: Python<'_>) -> Result<u64> {
        let db = self.db.get()?;
        run(py, || Ok(db.catch_up()?.0))
    }

    fn sync(&self, py: Python<'_>) -> Result<()> {
        let db = self.db.get()?;
        run(py, || db.sync())
    }

    fn erase_deleted(&self, py: Python<'_>) -> Result<()> {
        self.call(py, |db| db.erase_deleted())
    }

    fn checkpoint(&self, py: Python<'_>, path: PathBuf) -> Result<()> {
        self.call(py, |db| db.checkpoint(path).map(drop))
    }

    fn backup(&self, py: Python<'_>, target: String, key: Option<&[u8]>) -> Result<()> {
        let key = key.map(Key::new).transpose()?;
        let back_up = move |db: Db| {
            db.archiver(&Target::open(&target)?.with_key(key))?.backup(&Progress::default())
        };
        self.call(py, move |db| Ok(back_up(db).map(drop)))?.map_err(Failure::from)
    }

    /// Returns the numbers by name, and the durability warning.
    fn statistics(&self, py: Python<'_>) -> Result<(BTreeMap<&'static str, u64>, Option<String>)> {
        let db = self.db.get()?;
        let all = run(py, || db.statistics())?;
        let mut numbers = BTreeMap::from([
            ("has_suspect_tail", u64::from(all.has_suspect_tail)),
            (
                "clock_set_back_ms",
                u64::try_from(all.clock_set_back.as_millis()).unwrap_or(u64::MAX),
            ),
            ("table_bytes", all.table_bytes),
            ("wal_bytes", all.wal_bytes),
            ("memtable_bytes", all.memtable_bytes),
            ("cache_bytes", all.cache_bytes),
            ("syncs", all.syncs),
            ("flushes", all.flushes),
            ("compactions", all.compactions),
            ("written_bytes", all.written_bytes),
            ("flush_written_bytes", all.flush_written_bytes),
            ("compaction_written_bytes", all.compaction_written_bytes),
            ("debt_bytes", all.debt_bytes),
            ("throttled_ms", u64::try_from(all.throttled.as_millis()).unwrap_or(u64::MAX)),
            ("cache_hits", all.cache_hits),
            ("cache_misses", all.cache_misses),
            ("filter_checks", all.filter_checks),
            ("filter_rejections", all.filter_rejections),
            ("table_reopenings", all.table_reopenings),
        ]);

        numbers.extend(all.recovered_position.map(|position| ("recovered_position", position.0)));
        Ok((numbers, all.durability_warning))
    }

    fn leader(&self, py: Python<'_>) -> Result<Option<u64>> {
        let group = self.group()?;
        run(py, || Ok(group.status()?.leader))
    }

    fn preferred_leader(&self, py: Python<'_>) -> Result<Option<u64>> {
        let group = self.group()?;
        run(py, || Ok(group.status()?.preferred_leader))
    }

    fn set_preferred_leader(&self, py: Python<'_>, id: Option<u64>) -> Result<()> {
        let group = self.group()?;
        self.waiting.run(py, move || group.set_preferred_leader(id))
    }

    fn snapshot_failure(&self, py: Python<'_>) -> Result<Option<String>> {
        let group = self.group()?;
        run(py, || Ok(group.status()?.snapshot_failure))
    }

    fn remove_node(&self, py: Python<'_>, id: u64) -> Result<()> {
        let group = self.group()?;
        self.waiting.run(py, move || group.remove_node(id))
    }

    /// Only plans the recovery unless the `lost` nodes are confirmed.
    fn recover(&self, py: Python<'_>, lost: Option<Vec<u64>>) -> Result<Recovery> {
        let node = self.node.as_ref().ok_or_else(not_replicated)?.get()?;
        let recover = move || lost.map_or_else(|| node.plan_recovery(), |lost| node.recover(&lost));
        let recovery = self.waiting.run(py, recover)?;
        Ok((recovery.is_needed, recovery.silent_nodes, recovery.stores_without_copy))
    }

    fn close(&self, py: Python<'_>) -> Result<()> {
        let Ok(db) = self.db.get() else { return Ok(()) };
        let node = self.node.as_ref().map(Handle::get).transpose()?;
        let closed = py.detach(|| node.map_or_else(|| db.close(), replicated::Node::close));

        // A child of `fork` has not closed anything.
        if !matches!(closed, Err(Error::Forked)) {
            let node = self.node.as_ref().and_then(Handle::take);
            let handles = (self.keyspaces.take_all(), self.db.take(), node);
            py.detach(|| drop(handles));
        }
        Ok(closed?)
    }
}

#[pyfunction]
fn restore(
    py: Python<'_>,
    target: &str,
    path: PathBuf,
    is_replicated: bool,
    key: Option<&[u8]>,
) -> Result<Vec<String>> {
    let key = key.map(Key::new).transpose()?;
    let restored = py.detach(|| {
        let target = Target::open(target)?.with_key(key);
        if is_replicated {
            replicated::restore(&target, path, &Point::Latest).map(|cluster| cluster.missing)
        } else {
            strandline::backup::restore(&target, path, &Point::Latest).map(|_| Vec::new())
        }
    });
    Ok(restored?)
}

#[pyclass(frozen)]
struct Feed(Mutex<strandline::ChangeFeed>);

/// The fields of `Change` in Python: the kind, the keyspace, two byte strings and the expiry.
type Fields = (&'static str, String, Option<Vec<u8>>, Option<Vec<u8>>, Option<f64>);

#[pymethods]
impl Feed {
    fn next(&self, py: Python<'_>, timeout: Option<f64>) -> Result<Option<(u64, Vec<Fields>)>> {
        let timeout = timeout.map_or(Ok(Duration::MAX), seconds)?;
        let commit = waiting::poll_until(py, timeout, |slice| lock(&self.0).next_timeout(slice))?;
        Ok(commit
            .map(|commit| (commit.position.0, commit.changes.into_iter().map(fields).collect())))
    }
}

fn fields(change: Change) -> Fields {
    match change {
        Change::Put { keyspace, key, value, expires_at } => {
            let since =
                expires_at.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
            (
                "put",
                keyspace,
                Some(key),
                Some(value.to_vec()),
                since.map(|since| since.as_secs_f64()),
            )
        }
        Change::Delete { keyspace, key } => ("delete", keyspace, Some(key), None, None),
        Change::DeleteRange { keyspace, start, end } => {
            ("delete_range", keyspace, Some(start), end, None)
        }
        Change::CreateKeyspace(keyspace) => ("create_keyspace", keyspace, None, None, None),
        Change::DropKeyspace(keyspace) => ("drop_keyspace", keyspace, None, None, None),
        Change::RenameKeyspace { from, to } => {
            ("rename_keyspace", from, Some(to.into_bytes()), None, None)
        }
        Change::SwapKeyspaces(a, b) => ("swap_keyspaces", a, Some(b.into_bytes()), None, None),
        Change::Ingest { keyspace, start, end } => ("ingest", keyspace, Some(start), end, None),
    }
}

#[pyclass(frozen)]
struct Snapshot(strandline::Snapshot);

#[pymethods]
impl Snapshot {
    fn get(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<Option<Py<PyBytes>>> {
        let keyspace = keyspace.0.get()?;
        Ok(to_bytes(py, run(py, || self.0.get(&keyspace, &key))?))
    }

    fn contains(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<bool> {
        let keyspace = keyspace.0.get()?;
        run(py, || self.0.view(&keyspace).contains_key(key))
    }

    fn scan(&self, keyspace: &Keyspace, range: Range) -> Result<Pairs> {
        let keyspace = keyspace.0.get()?;
        Ok(Pairs::of(self.0.range(&keyspace, limits(range))))
    }

    fn cursor(&self, keyspace: &Keyspace, range: Range) -> Result<Cursor> {
        let keyspace = keyspace.0.get()?;
        Ok(Cursor(self.0.view(&keyspace).cursor(limits(range)).into()))
    }
}

type Pair = (Py<PyBytes>, Py<PyBytes>);

fn to_pair(py: Python<'_>, (key, value): (Vec<u8>, strandline::Value)) -> Pair {
    (PyBytes::new(py, &key).into(), PyBytes::new(py, &value).into())
}

#[pyclass(frozen)]
struct Cursor(Mutex<strandline::Cursor>);

#[pymethods]
impl Cursor {
    /// Without a key, this goes to the end from which a scan in that direction starts.
    fn seek(&self, py: Python<'_>, is_reverse: bool, key: Option<Bytes>) -> Result<Option<Pair>> {
        let pair = run(py, || match key {
            Some(key) if is_reverse => lock(&self.0).seek_for_prev(key),
            Some(key) => lock(&self.0).seek(key),
            None if is_reverse => lock(&self.0).seek_to_last(),
            None => lock(&self.0).seek_to_first(),
        })?;
        Ok(pair.map(|pair| to_pair(py, pair)))
    }

    fn step(&self, py: Python<'_>, is_reverse: bool) -> Result<Option<Pair>> {
        let pair =
            run(py, || if is_reverse { lock(&self.0).prev() } else { lock(&self.0).next() })?;
        Ok(pair.map(|pair| to_pair(py, pair)))
    }
}

/// The iterator is `None` once it has been turned into [`Sizes`].
#[pyclass(frozen)]
struct Pairs(Mutex<Option<strandline::Iter>>);

impl Pairs {
    fn of(pairs: strandline::Iter) -> Self {
        Self(Some(pairs).into())
    }
}

#[pymethods]
impl Pairs {
    fn step(&self, py: Python<'_>, is_reverse: bool) -> Result<Option<(Py<PyBytes>, Py<PyBytes>)>> {
        let pair =
            run(py, || lock(&self.0).as_mut().map_or(Ok(None), |all| step(all, is_reverse)))?;
        Ok(pair.map(|pair| to_pair(py, pair)))
    }

    fn sizes(&self, py: Python<'_>) -> Result<Sizes> {
        let pairs = py.detach(|| lock(&self.0).take()).ok_or(Failure::Ended)?;
        Ok(Sizes(Mutex::new(Box::new(pairs.sizes()))))
    }
}

fn step<T>(
    items: &mut impl DoubleEndedIterator<Item = strandline::Result<T>>,
    is_reverse: bool,
) -> strandline::Result<Option<T>> {
    if is_reverse { items.next_back() } else { items.next() }.transpose()
}

type Size = (Vec<u8>, usize);

#[pyclass(frozen)]
struct Sizes(Mutex<Box<dyn DoubleEndedIterator<Item = strandline::Result<Size>> + Send>>);

#[pymethods]
impl Sizes {
    fn step(&self, py: Python<'_>, is_reverse: bool) -> Result<Option<Size>> {
        run(py, || step(&mut *lock(&self.0), is_reverse))
    }

    fn count(&self, py: Python<'_>) -> Result<usize> {
        run(py, || lock(&self.0).try_fold(0, |count, size| size.map(|_| count + 1)))
    }
}

/// The writes are `None` once they have been committed or discarded.
#[pyclass(frozen)]
struct Batch(Mutex<Option<Writes>>, Waiting);

/// To Python, an ingestion is a batch without a limit on its size.
enum Writes {
    Batch(Box<strandline::Batch>),
    Ingestion(Box<strandline::Ingestion>),
}

/// Evaluates an expression with either kind of [`Writes`] of a [`Batch`], without the GIL.
macro_rules! with_writes {
    ($batch:expr, $py:expr, |$writes:ident| $body:expr) => {
        $py.detach(|| match &mut *lock(&$batch.0) {
            Some(Writes::Batch($writes)) => Ok($body?),
            Some(Writes::Ingestion($writes)) => Ok($body?),
            None => Err(Failure::Ended),
        })
    };
}

#[pymethods]
impl Batch {
    fn put(
        &self,
        py: Python<'_>,
        keyspace: &Keyspace,
        key: Bytes,
        value: Bytes,
        ttl: Option<f64>,
    ) -> Result<()> {
        let keyspace = keyspace.0.get()?;
        let ttl = ttl.map(seconds).transpose()?;
        with_writes!(self, py, |writes| match ttl {
            Some(ttl) => writes.put_with_ttl(&keyspace, key, value, ttl),
            None => writes.put(&keyspace, key, value),
        })
    }

    fn delete(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<()> {
        let keyspace = keyspace.0.get()?;
        with_writes!(self, py, |writes| writes.delete(&keyspace, &key))
    }

    fn delete_range(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<()> {
        let keyspace = keyspace.0.get()?;
        with_writes!(self, py, |writes| writes.delete_range(&keyspace, limits(range)))
    }

    fn end(&self, py: Python<'_>, commits: bool) -> Result<()> {
        match py.detach(|| lock(&self.0).take()).ok_or(Failure::Ended)? {
            Writes::Batch(batch) if commits => self.1.run(py, move || batch.commit().map(drop)),
            Writes::Batch(_) => Ok(()),
            // Discarding it can wait too, because it drops the staged data.
            Writes::Ingestion(ingestion) => {
                self.1.run(py, move || if commits { ingestion.commit().map(drop) } else { Ok(()) })
            }
        }
    }
}

#[pyclass(frozen)]
struct Transaction(Mutex<Slot>, Waiting);

enum Slot {
    Owned(Box<strandline::Transaction>),
    /// The transaction of a running [`Db::transact`]. Python objects cannot carry a lifetime, so a
    /// [`Loan`] empties the slot before the borrow ends.
    Lent(NonNull<strandline::Transaction>),
    Ended,
}

// SAFETY: the pointer stands for a `&mut Transaction`, which is `Send`.
#[allow(unsafe_code)]
unsafe impl Send for Slot {}

/// Ends a `Slot::Lent` when it is dropped. Python code that has kept the transaction then gets a
/// `ClosedError` instead of a dangling pointer.
struct Loan(Py<Transaction>);

impl Drop for Loan {
    fn drop(&mut self) {
        *lock(&self.0.get().0) = Slot::Ended;
    }
}

impl Transaction {
    #[allow(unsafe_code)]
    fn with<T: Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&mut strandline::Transaction) -> strandline::Result<T> + Send,
    ) -> Result<T> {
        py.detach(|| match &mut *lock(&self.0) {
            Slot::Owned(tx) => Ok(work(tx)?),
            // SAFETY: the borrow is alive, because its `Loan` needs this lock to end it. The lender
            // does not use it meanwhile, and the lock keeps other threads out.
            Slot::Lent(tx) => Ok(work(unsafe { tx.as_mut() })?),
            Slot::Ended => Err(Failure::Ended),
        })
    }
}

#[pymethods]
impl Transaction {
    fn get(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<Option<Py<PyBytes>>> {
        let keyspace = keyspace.0.get()?;
        Ok(to_bytes(py, self.with(py, |tx| tx.get(&keyspace, &key))?))
    }

    fn scan(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<Pairs> {
        let keyspace = keyspace.0.get()?;
        self.with(py, |tx| Ok(Pairs::of(tx.range(&keyspace, limits(range)))))
    }

    fn cursor(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<Cursor> {
        let keyspace = keyspace.0.get()?;
        self.with(py, |tx| Ok(Cursor(tx.view(&keyspace).cursor(limits(range)).into())))
    }

    fn contains(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<bool> {
        let keyspace = keyspace.0.get()?;
        self.with(py, |tx| tx.view(&keyspace).contains_key(key))
    }

    fn put(
        &self,
        py: Python<'_>,
        keyspace: &Keyspace,
        key: Bytes,
        value: Bytes,
        ttl: Option<f64>,
    ) -> Result<()> {
        let keyspace = keyspace.0.get()?;
        let ttl = ttl.map(seconds).transpose()?;
        self.with(py, |tx| match ttl {
            Some(ttl) => tx.put_with_ttl(&keyspace, key, value, ttl),
            None => tx.put(&keyspace, key, value),
        })
    }

    fn delete(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<()> {
        let keyspace = keyspace.0.get()?;
        self.with(py, |tx| tx.delete(&keyspace, &key))
    }

    fn delete_range(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<()> {
        let keyspace = keyspace.0.get()?;
        self.with(py, |tx| tx.delete_range(&keyspace, limits(range)))
    }

    fn set_savepoint(&self, py: Python<'_>) -> Result<()> {
        self.with(py, |tx| {
            tx.set_savepoint();
            Ok(())
        })
    }

    fn end_savepoint(&self, py: Python<'_>, keeps: bool) -> Result<()> {
        self.with(py, |tx| if keeps { tx.pop_savepoint() } else { tx.rollback_to_savepoint() })
    }

    fn end(&self, py: Python<'_>, commits: bool) -> Result<()> {
        let tx = py.detach(|| {
            let mut slot = lock(&self.0);
            if matches!(*slot, Slot::Lent(_)) {
                return Err(
                    Error::InvalidArgument("transact() ends its own transaction".into()).into()
                );
            }
            match std::mem::replace(&mut *slot, Slot::Ended) {
                Slot::Owned(tx) => Ok(tx),
                _ => Err(Failure::Ended),
            }
        })?;
        if commits { self.1.run(py, || tx.commit().map(drop)) } else { Ok(()) }
    }
}

#[pymodule]
mod _native {
    #[pymodule_export]
    use super::{
        Batch, Cursor, Feed, Keyspace, Node, Pairs, Sizes, Snapshot, Store, Transaction, restore,
    };

    #[pymodule_export]
    use super::testing::{Disk, crash_test, is_in_crash_test};
}
