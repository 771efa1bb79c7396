//! Turns the library's errors into the exceptions of `strandline/errors.py`.

use pyo3::exceptions::{PyFileNotFoundError, PyValueError};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;
use strandline::{Error, backup};

/// The remedies in the library's messages that only Rust has, each with its counterpart.
const REMEDIES: &[(&str, &str)] = &[
    ("`expiring_keyspace`", "`expiring=True`"),
    ("`Db::ingest`", "`db.ingest()`"),
    ("`Options::stale_replica`", "`stale=True` without `replicated`"),
    ("`strandline cluster recover` (`Node::recover` in the library)", "`db.recover`"),
    ("`cluster recover` (`Node::recover` in the library)", "`db.recover`"),
    ("`Node::recover`", "`db.recover`"),
    ("`Options::backups`", "`backups`"),
    ("as in `tx.put`", "as in `tx.put` or `tx[key] = value`"),
    ("a transaction on this thread", "the transaction that has started this task"),
    (
        "inside a transaction or a command",
        "inside a transaction, or in a task that the transaction has started",
    ),
    (
        "run `strandline cluster init` to found one here (`NodeOptions::init` in the library)",
        "pass `init=True` to `Node` to found one here",
    ),
    (
        "a server or a replicated store; it may be part of another store, so check the settings \
         and the mounts",
        "a server or a replicated store; open it with `replicated=Node(...)`, or read it with \
         `stale=True`",
    ),
    (
        "'replicated', not 'embedded'; restore it with `strandline::replicated::restore`",
        "'replicated', not 'embedded'; pass `replicated=True`",
    ),
    (
        "'embedded', not 'replicated'; restore it with `strandline::backup::restore`",
        "'embedded', not 'replicated'; leave out `replicated=True`",
    ),
    (
        "its own types, or if one of them was renamed, give its original name to \
         `Db::with_type_name`",
        "the `keys` and `values` that it was created with",
    ),
    (
        "cannot be used after a fork",
        "a child of `fork` cannot use this handle; it can only read a store that is not \
         replicated, with snapshots and iterators of its own; otherwise open the store after the \
         fork, or read a node's directory with `stale=True`",
    ),
];

/// The names in `strandline/errors.py`.
static CLASSES: PyOnceLock<Py<PyDict>> = PyOnceLock::new();

/// An error on its way to Python.
pub(crate) enum Failure {
    Store(Error),
    Backup(Box<backup::Error>),
    Python(PyErr),
    /// An exception by the name of its class, and its message.
    Named(&'static str, String),
}

pub(crate) type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    pub(crate) fn invalid(reason: impl ToString) -> Self {
        Error::InvalidArgument(reason.to_string()).into()
    }
}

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

impl From<backup::Error> for Failure {
    fn from(error: backup::Error) -> Self {
        Failure::Backup(Box::new(error))
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Store(error) => of_store(&error),
            Failure::Backup(error) => of_backup(*error),
            Failure::Python(error) => error,
            Failure::Named(class, message) => raise(class, message),
        }
    }
}

fn of_store(error: &Error) -> PyErr {
    let class = match error {
        Error::InvalidArgument(_) | Error::WrongType { .. } => {
            return PyValueError::new_err(message(error));
        }
        Error::NotFound { .. } => return PyFileNotFoundError::new_err(message(error)),
        Error::NestedTransaction | Error::UncommittedRead => "NestedTransactionError",
        Error::WouldRemoveTtl { .. } => "TtlError",
        Error::ChangesTrimmed { .. } => "ChangesTrimmedError",
        Error::NotErased(_) => "NotErasedError",
        Error::Conflict => "ConflictError",
        Error::Cancelled => "CompactionCancelledError",
        Error::Closed
        | Error::RolledBack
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
        Error::Backup(_) => "BackupError",
        _ => "StorageError",
    };

    raise(class, message(error))
}

/// A failure of the store itself has its usual class. Any other is also a `BackupError`.
fn of_backup(error: backup::Error) -> PyErr {
    if matches!(error, backup::Error::Gap(_)) {
        return raise("BackupGapError", message(error));
    }
    let is_of_store = matches!(error, backup::Error::Store(_));
    let error = Error::from(error);
    let class = match error {
        Error::InvalidArgument(_) => "_BackupValueError",
        _ if is_of_store => return of_store(&error),
        Error::Unavailable(_) => "_BackupUnavailableError",
        Error::DiskFull(_) => "_BackupDiskFullError",
        Error::Incompatible(_) => "_BackupIncompatibleError",
        _ => return of_store(&error),
    };
    raise(class, message(&error))
}

/// Returns what the library says, with the remedies of Python.
pub(crate) fn message(text: impl ToString) -> String {
    REMEDIES.iter().fold(text.to_string(), |text, (rust, python)| text.replace(rust, python))
}

fn raise(name: &str, message: String) -> PyErr {
    Python::attach(|py| {
        let error = class(py, name).and_then(|class| class.call1((message,)));
        error.map_or_else(|error| error, PyErr::from_value)
    })
}

pub(crate) fn class<'py>(py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
    load_classes(py)?.as_any().get_item(name)
}

pub(crate) fn load_classes(py: Python<'_>) -> PyResult<&Bound<'_, PyDict>> {
    let load = || py.import("strandline.errors")?.dict().copy().map(Bound::unbind);
    Ok(CLASSES.get_or_try_init(py, load)?.bind(py))
}
