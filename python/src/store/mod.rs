//! Opens and closes a store, and has its calls that concern no single keyspace.

mod options;
mod pace;
mod shared;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use pyo3::prelude::*;
use strandline::{Db, Error, Options, replicated};
use strandline_disk::sync::lock;

use self::options::Settings;
pub(crate) use self::options::{DEFAULT_STORE_ID, Node, durability, parse};
use self::shared::{Origin, remember};
pub(crate) use self::shared::{Shared, Space};
use crate::errors::{Failure, Result};
use crate::waiting::{
    in_order, in_thread, in_thread_or_cancel, interruptibly, wait_for_interrupted,
};

/// The stores that were opened for writing, also by a parent process.
static WRITERS: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

/// Returns the store that this process has open for writing in the directory `path`.
fn writer_at(path: &Path) -> Option<Arc<Shared>> {
    let all: Vec<_> = lock(&WRITERS).iter().filter_map(Weak::upgrade).collect();
    all.into_iter()
        .find(|store| store.origin.dir() == Some(path) && store.is_open() && !store.is_inherited())
}

#[pyclass(frozen)]
pub(crate) struct Store(pub Arc<Shared>);

/// Explains an error of `stale=True`. To such a reader, a local store looks missing or corrupt.
pub(crate) fn blame_stale(path: &Path, error: Error) -> Failure {
    let may_be_local = matches!(error, Error::NotFound { .. } | Error::Corruption(_));
    if !may_be_local || Db::options().read_only(true).open(path).is_err() {
        return error.into();
    }
    let reason =
        format!("the store in {} is not replicated; leave out `stale=True`", path.display());
    Failure::Named("IncompatibleError", reason)
}

/// Opens the store `default` of a node, which waits for the other nodes at its first start.
fn open_replica(
    py: Python<'_>,
    path: PathBuf,
    node: &Node,
    options: Options,
    origin: Origin,
) -> Result<Shared> {
    let dir = origin.path.clone();
    let settings = node.0.clone();
    let node = in_order(py, dir.as_deref(), move || Ok(replicated::Node::open(path, settings)?))?;
    let own = node.clone();
    let open = move || {
        let db = own.store("default", &options)?;
        Shared::new(origin, db, Some(own))
    };

    // Closing the node releases its directory and its port before the caller sees the error.
    interruptibly(py, open)
        .inspect_err(|_| drop(in_order(py, dir.as_deref(), || Ok(node.close()?))))
}

#[pymethods]
impl Store {
    /// `real_path` is `path` without symbolic links.
    #[new]
    fn new(
        py: Python<'_>,
        path: PathBuf,
        real_path: PathBuf,
        settings: Settings,
        node: Option<Py<Node>>,
    ) -> Result<Self> {
        let origin = Origin {
            path: Some(real_path.clone()),
            options: settings.options()?,
            syncs: settings.sync,
            is_read_only: settings.read_only || settings.stale,
            is_stale: settings.stale,
            is_replica: node.is_some(),
            is_simulated: strandline::testing::is_running(),
        };
        let is_writer = !origin.is_read_only && !origin.is_simulated;
        if is_writer {
            wait_for_interrupted(py, origin.dir())?;
        }
        if is_writer && !path.as_os_str().is_empty() && writer_at(&real_path).is_some() {
            let reason = format!(
                "{} is locked: this process has it open already; share that store, close it first, \
                 or pass `read_only=True`",
                path.display()
            );
            return Err(Failure::Named("LockedError", reason));
        }

        let options = py.detach(|| settings.with_backups(&origin.options))?;
        let store = Arc::new(match node {
            Some(node) => open_replica(py, path, node.get(), options, origin)?,
            None => {
                let open = move || match options.open(&path) {
                    Err(error) if origin.is_stale => Err(blame_stale(&path, error)),
                    db => Shared::new(origin, db?, None),
                };
                if is_writer {
                    in_order(py, Some(&real_path), open)
                } else {
                    interruptibly(py, open)
                }?
            }
        });
        if is_writer {
            remember(&mut lock(&WRITERS), &store);
        }
        Ok(Self(store))
    }

    #[staticmethod]
    fn temporary(py: Python<'_>) -> Result<Self> {
        let origin = Origin {
            path: None,
            options: Db::options(),
            syncs: true,
            is_read_only: false,
            is_stale: false,
            is_replica: false,
            is_simulated: false,
        };
        Ok(Self(Arc::new(Shared::new(origin, py.detach(Db::temporary)?, None)?)))
    }

    #[staticmethod]
    fn writer_at(real_path: PathBuf) -> Option<Self> {
        writer_at(&real_path).map(Self)
    }

    fn sibling(&self, py: Python<'_>, name: String) -> Result<Self> {
        self.0.sibling(py, name).map(Self)
    }

    /// Returns the real directory, unless the store exists only in this process.
    fn path(&self) -> Option<&std::ffi::OsStr> {
        self.0.origin.dir().filter(|_| self.0.origin.is_on_disk()).map(Path::as_os_str)
    }

    fn is_read_only(&self) -> bool {
        self.0.origin.is_read_only
    }

    fn is_stale(&self) -> bool {
        self.0.origin.is_stale
    }

    fn is_replica(&self) -> bool {
        self.0.origin.is_replica
    }

    fn keyspace_names(&self, py: Python<'_>) -> Result<Vec<String>> {
        let db = self.0.reader(py)?;
        self.0.call(py, move || db.keyspace_names())
    }

    fn rename_keyspace(&self, py: Python<'_>, old: String, new: String) -> Result<()> {
        let db = self.0.db()?;
        self.0.write(py, move || db.rename_keyspace(&old, &new))
    }

    fn swap_keyspaces(&self, py: Python<'_>, a: String, b: String) -> Result<()> {
        let db = self.0.db()?;
        self.0.write(py, move || db.swap_keyspaces(&a, &b))
    }

    fn copy_keyspace(&self, py: Python<'_>, source: String, new: String) -> Result<()> {
        let db = self.0.db()?;
        in_thread(py, move || Ok(db.copy_keyspace(&source, &new)?))
    }

    fn position(&self, py: Python<'_>) -> Result<u64> {
        Ok(self.0.reader(py)?.position().0)
    }

    fn timeline(&self, py: Python<'_>) -> Result<u64> {
        let db = self.0.reader(py)?;
        self.0.call(py, move || db.timeline())
    }

    fn catch_up(&self, py: Python<'_>) -> Result<u64> {
        let db = self.0.reader(py)?;
        Ok(py.detach(|| db.catch_up())?.0)
    }

    fn sync(&self, py: Python<'_>) -> Result<()> {
        let db = self.0.db()?;
        self.0.write(py, move || db.sync())
    }

    fn reset_time(&self, py: Python<'_>) -> Result<()> {
        let db = self.0.db()?;
        self.0.write(py, move || db.reset_time())
    }

    fn erase_deleted(&self, py: Python<'_>) -> Result<()> {
        let db = self.0.db()?;
        compact(py, &self.0, move || db.erase_deleted())
    }

    fn cancel_manual_compactions(&self) -> Result<()> {
        Ok(self.0.db()?.cancel_manual_compactions()?)
    }

    fn checkpoint(&self, py: Python<'_>, path: PathBuf) -> Result<u64> {
        let db = self.0.reader(py)?;
        in_thread(py, move || Ok(db.checkpoint(path)?.0))
    }

    fn close(&self, py: Python<'_>) -> Result<()> {
        self.0.close(py)
    }
}

/// Runs a manual compaction, and cancels it after Ctrl-C.
pub(crate) fn compact(
    py: Python<'_>,
    store: &Shared,
    work: impl FnOnce() -> std::result::Result<(), Error> + Send + 'static,
) -> Result<()> {
    let db = store.db()?;
    in_thread_or_cancel(py, || Ok(work()?), || db.cancel_manual_compactions().is_ok())
}
