//! The native part of the Python package. `strandline/__init__.py` builds the public classes on it.
//!
//! Every call that can wait releases the global interpreter lock (GIL), so that threads share
//! fsyncs. Locks of this module are taken only without the GIL, which rules out a deadlock with it.

use std::collections::BTreeMap;
use std::ops::Bound as Limit;
use std::path::PathBuf;
use std::ptr::NonNull;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pyo3::exceptions::{PyException, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes as Bytes;
use pyo3::types::PyBytes;
use strandline::replicated::NodeOptions;
use strandline::{Db, Durability, Error, MemoryBudget};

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
            Error::Conflict => "ConflictError",
            Error::Closed | Error::KeyspaceDropped { .. } | Error::Removed { .. } => "ClosedError",
            Error::Forked => "ForkedError",
            Error::ReadOnly => "ReadOnlyError",
            Error::Locked(_) => "LockedError",
            Error::DiskFull(_) => "DiskFullError",
            Error::Corruption(_) => "CorruptionError",
            Error::Incompatible(_) => "IncompatibleError",
            Error::Unavailable(_) => "UnavailableError",
            Error::Unknown => "UnknownOutcomeError",
            _ => "StorageError",
        };
        raise(class, error.to_string())
    }
}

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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn to_bytes(py: Python<'_>, value: Option<strandline::Value>) -> Option<Py<PyBytes>> {
    value.map(|value| PyBytes::new(py, &value).unbind())
}

/// An inclusive start and an exclusive end.
type Range = (Option<Bytes>, Option<Bytes>);

fn limits((start, end): &Range) -> (Limit<&[u8]>, Limit<&[u8]>) {
    let start = start.as_deref().map_or(Limit::Unbounded, Limit::Included);
    (start, end.as_deref().map_or(Limit::Unbounded, Limit::Excluded))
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
        secret_file: Option<PathBuf>,
        init: bool,
        request_timeout: f64,
    ) -> Result<Self> {
        let mut node = NodeOptions::new(address, join).init(init);
        if let Some(path) = secret_file {
            node = node.secret_file(path);
        }
        Ok(Self(node.request_timeout(seconds(request_timeout)?)))
    }
}

#[pyclass(frozen)]
struct Keyspace(strandline::Keyspace);

/// This class, [`Snapshot`], [`Transaction`] and [`Batch`] have the same methods for the reads and
/// writes that they support.
#[pyclass(frozen)]
struct Store(Db);

impl Store {
    fn group(&self) -> strandline::Result<strandline::replicated::Group> {
        let reason = "the store is not replicated";
        self.0.group().ok_or_else(|| Error::InvalidArgument(reason.into()))
    }
}

#[pymethods]
impl Store {
    #[new]
    fn new(
        py: Python<'_>,
        path: PathBuf,
        syncs: bool,
        is_read_only: bool,
        memory_budget: Option<usize>,
        node: Option<Py<Node>>,
    ) -> Result<Self> {
        let durability = if syncs { Durability::Disk } else { Durability::Memory };
        let mut options = Db::options().durability(durability).read_only(is_read_only);
        if let Some(limit) = memory_budget {
            options = options.memory_budget(MemoryBudget::new(limit));
        }
        if let Some(node) = node {
            options = options.replicated(node.get().0.clone());
        }
        run(py, || options.open(path)).map(Self)
    }

    fn default_keyspace(&self) -> Keyspace {
        Keyspace((*self.0).clone())
    }

    fn keyspace(&self, py: Python<'_>, name: &str) -> Result<Keyspace> {
        run(py, || self.0.keyspace(name)).map(Keyspace)
    }

    fn keyspace_names(&self, py: Python<'_>) -> Result<Vec<String>> {
        run(py, || self.0.keyspace_names())
    }

    fn drop_keyspace(&self, py: Python<'_>, keyspace: &Keyspace) -> Result<()> {
        run(py, || self.0.drop_keyspace(&keyspace.0))
    }

    fn get(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<Option<Py<PyBytes>>> {
        Ok(to_bytes(py, run(py, || keyspace.0.get(&key))?))
    }

    fn scan(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Pairs {
        Pairs(py.detach(|| keyspace.0.range(limits(&range))).into())
    }

    fn put(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes, value: Bytes) -> Result<()> {
        run(py, || keyspace.0.put(&key, &value))
    }

    fn delete(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<()> {
        run(py, || keyspace.0.delete(&key))
    }

    fn delete_range(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<()> {
        run(py, || keyspace.0.delete_range(limits(&range)))
    }

    fn batch(&self) -> Batch {
        Batch(Some(self.0.batch()).into())
    }

    fn snapshot(&self, py: Python<'_>) -> Snapshot {
        Snapshot(py.detach(|| self.0.snapshot()))
    }

    fn transaction(&self, py: Python<'_>) -> Transaction {
        Transaction(Slot::Owned(Box::new(py.detach(|| self.0.transaction()))).into())
    }

    fn transact(&self, py: Python<'_>, body: Py<PyAny>) -> Result<Py<PyAny>> {
        // After a conflict, the store discards the error of an attempt and calls again. That must
        // not swallow a `KeyboardInterrupt` or a `SystemExit`.
        let mut exit: Option<PyErr> = None;
        let attempt = |tx: &mut strandline::Transaction| {
            if let Some(exit) = exit.take() {
                return Err(Failure::Python(exit));
            }

            let slot = Transaction(Slot::Lent(NonNull::from(tx)).into());
            let loan = Loan(Python::attach(|py| Py::new(py, slot)).map_err(Failure::Python)?);
            Python::attach(|py| {
                body.call1(py, (&loan.0,)).map_err(|error| {
                    exit = (!error.is_instance_of::<PyException>(py)).then(|| error.clone_ref(py));
                    Failure::Python(error)
                })
            })
        };
        py.detach(|| self.0.transact(attempt))
    }

    fn sync(&self, py: Python<'_>) -> Result<()> {
        run(py, || self.0.sync())
    }

    fn checkpoint(&self, py: Python<'_>, path: PathBuf) -> Result<()> {
        run(py, || self.0.checkpoint(path).map(drop))
    }

    fn statistics(&self, py: Python<'_>) -> Result<BTreeMap<&'static str, u64>> {
        let all = run(py, || self.0.statistics())?;
        Ok(BTreeMap::from([
            ("table_bytes", all.table_bytes),
            ("wal_bytes", all.wal_bytes),
            ("memtable_bytes", all.memtable_bytes),
            ("cache_bytes", all.cache_bytes),
            ("syncs", all.syncs),
            ("flushes", all.flushes),
            ("compactions", all.compactions),
        ]))
    }

    fn leader(&self, py: Python<'_>) -> Result<Option<u64>> {
        run(py, || Ok(self.group()?.status()?.leader))
    }

    fn remove_node(&self, py: Python<'_>, id: u64) -> Result<()> {
        run(py, || self.group()?.remove_node(id))
    }

    fn close(&self, py: Python<'_>) -> Result<()> {
        run(py, || self.0.clone().close())
    }
}

#[pyclass(frozen)]
struct Snapshot(strandline::Snapshot);

#[pymethods]
impl Snapshot {
    fn get(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<Option<Py<PyBytes>>> {
        Ok(to_bytes(py, run(py, || self.0.get(&keyspace.0, &key))?))
    }

    fn scan(&self, keyspace: &Keyspace, range: Range) -> Pairs {
        Pairs(self.0.range(&keyspace.0, limits(&range)).into())
    }
}

#[pyclass(frozen)]
struct Pairs(Mutex<strandline::Iter>);

#[pymethods]
impl Pairs {
    fn step(&self, py: Python<'_>, is_reverse: bool) -> Result<Option<(Py<PyBytes>, Py<PyBytes>)>> {
        let pair = run(py, || {
            let mut pairs = lock(&self.0);
            if is_reverse { pairs.next_back() } else { pairs.next() }.transpose()
        })?;
        Ok(pair
            .map(|(key, value)| (PyBytes::new(py, &key).into(), PyBytes::new(py, &value).into())))
    }

    fn count(&self, py: Python<'_>) -> Result<usize> {
        run(py, || lock(&self.0).try_fold(0, |count, pair| pair.map(|_| count + 1)))
    }
}

#[pyclass(frozen)]
struct Batch(Mutex<Option<strandline::Batch>>);

impl Batch {
    fn with(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&mut strandline::Batch) -> strandline::Result<()> + Send,
    ) -> Result<()> {
        py.detach(|| Ok(work(lock(&self.0).as_mut().ok_or(Failure::Ended)?)?))
    }
}

#[pymethods]
impl Batch {
    fn put(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes, value: Bytes) -> Result<()> {
        self.with(py, |batch| batch.put(&keyspace.0, &key, &value))
    }

    fn delete(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<()> {
        self.with(py, |batch| batch.delete(&keyspace.0, &key))
    }

    fn delete_range(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<()> {
        self.with(py, |batch| batch.delete_range(&keyspace.0, limits(&range)))
    }

    fn end(&self, py: Python<'_>, commits: bool) -> Result<()> {
        py.detach(|| {
            let batch = lock(&self.0).take().ok_or(Failure::Ended)?;
            if commits { Ok(batch.commit().map(drop)?) } else { Ok(()) }
        })
    }
}

#[pyclass(frozen)]
struct Transaction(Mutex<Slot>);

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
        Ok(to_bytes(py, self.with(py, |tx| tx.get(&keyspace.0, &key))?))
    }

    fn scan(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<Pairs> {
        self.with(py, |tx| Ok(Pairs(tx.range(&keyspace.0, limits(&range)).into())))
    }

    fn put(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes, value: Bytes) -> Result<()> {
        self.with(py, |tx| tx.put(&keyspace.0, &key, &value))
    }

    fn delete(&self, py: Python<'_>, keyspace: &Keyspace, key: Bytes) -> Result<()> {
        self.with(py, |tx| tx.delete(&keyspace.0, &key))
    }

    fn delete_range(&self, py: Python<'_>, keyspace: &Keyspace, range: Range) -> Result<()> {
        self.with(py, |tx| tx.delete_range(&keyspace.0, limits(&range)))
    }

    fn end(&self, py: Python<'_>, commits: bool) -> Result<()> {
        py.detach(|| {
            let mut slot = lock(&self.0);
            if matches!(*slot, Slot::Lent(_)) {
                return Err(
                    Error::InvalidArgument("transact() ends its own transaction".into()).into()
                );
            }
            match std::mem::replace(&mut *slot, Slot::Ended) {
                Slot::Owned(tx) if commits => Ok(tx.commit().map(drop)?),
                Slot::Owned(_) => Ok(()),
                _ => Err(Failure::Ended),
            }
        })
    }
}

#[pymodule]
mod _native {
    #[pymodule_export]
    use super::{Batch, Keyspace, Node, Pairs, Snapshot, Store, Transaction};
}
