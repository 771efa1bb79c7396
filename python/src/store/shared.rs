//! The state that all handles of a store share.
//!
//! A store's files stay open until its last handle is dropped, and Windows cannot rename or remove
//! their directory until then. In Python, `db` is still alive after `with open(..) as db`, so
//! closing takes the library's handles back.
//!
//! A child of `fork` cannot use those handles, because the store's threads do not exist there. Its
//! first read opens the directory again, read-only. If the parent is the writer, each read first
//! catches up, so that the handle still shows every acknowledged write.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use async_channel::Receiver;
use async_lock::Semaphore;
use pyo3::prelude::*;
use strandline::{Db, Error, Keyspace, MemoryBudget, Options, bindings, replicated};
use strandline_disk::platform::fork;
use strandline_disk::sync::lock;

use super::pace::Pace;
use crate::codec::Codec;
use crate::errors::{Failure, Result};
use crate::waiting::{
    handles_signals, in_order, in_thread, interruptibly, may_have_hub, wait, wait_for_interrupted,
};

/// The most transactions of a store that are retried on threads of their own at once.
const RETRY_THREADS_MAX: usize = 32;

/// The way in which a store was opened.
#[derive(Clone)]
pub(crate) struct Origin {
    /// The directory, without symbolic links. A temporary store has none.
    pub path: Option<PathBuf>,
    /// They lack the schedule of backups, which only the first opening starts.
    pub options: Options,
    pub syncs: bool,
    pub is_read_only: bool,
    pub is_stale: bool,
    pub is_replica: bool,
    /// Whether the store is under a crash test.
    pub is_simulated: bool,
}

impl Origin {
    pub(crate) fn dir(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    pub(super) fn is_on_disk(&self) -> bool {
        self.path.is_some() && !self.is_simulated
    }
}

/// A handle of the library, and the value of [`fork::count`] in the process that can use it.
struct Opened<T> {
    handle: Arc<T>,
    forks: u64,
}

/// Holds a handle of the library until its store is closed.
struct Slot<T>(Mutex<Option<Opened<T>>>);

impl<T> Slot<T> {
    fn new(handle: T) -> Self {
        Self(Mutex::new(Some(Opened { handle: Arc::new(handle), forks: fork::count() })))
    }

    /// Returns the handle, after replacing one of the parent process by what `reopen` makes of it.
    #[inline]
    fn get(&self, reopen: impl FnOnce(&T) -> Result<T>) -> Result<Arc<T>> {
        let slot = lock(&self.0);
        let opened = slot.as_ref().ok_or(Error::Closed)?;
        let handle = Arc::clone(&opened.handle);
        if opened.forks == fork::count() {
            return Ok(handle);
        }
        drop(slot);
        self.replace(reopen(&handle)?)
    }

    /// Another thread may have reopened or closed the store meanwhile.
    #[cold]
    fn replace(&self, handle: T) -> Result<Arc<T>> {
        let mut slot = lock(&self.0);
        let opened = slot.as_mut().ok_or(Error::Closed)?;
        if opened.forks != fork::count() {
            *opened = Opened { handle: Arc::new(handle), forks: fork::count() };
        }
        Ok(Arc::clone(&opened.handle))
    }

    fn take(&self) -> Option<Arc<T>> {
        lock(&self.0).take().map(|opened| opened.handle)
    }
}

pub(crate) struct Shared {
    pub origin: Origin,
    db: Slot<Db>,
    node: Mutex<Option<replicated::Node>>,
    /// The other stores of the node, which are closed with it. `None` if this is one of those.
    siblings: Option<Mutex<Vec<Weak<Shared>>>>,
    spaces: Mutex<Vec<Weak<Space>>>,
    /// The value of [`fork::count`] when the store was opened.
    forks: u64,
    /// Tells a child of `fork` whether the directory still holds this store.
    timeline: Option<u64>,
    /// Each open block of a transaction holds a clone. Without any, calls need not look.
    pub open_blocks: Arc<()>,
    pub pace: Pace,
    /// Receives the outcome of a closing that Ctrl-C has interrupted.
    closing: Mutex<Option<Receiver<Result<()>>>>,
    pub retry_threads: Arc<Semaphore>,
}

impl Shared {
    pub(super) fn new(origin: Origin, db: Db, node: Option<replicated::Node>) -> Result<Self> {
        let timeline =
            (origin.is_on_disk() && !origin.is_replica).then(|| db.timeline()).transpose()?;
        Ok(Self {
            origin,
            db: Slot::new(db),
            node: node.into(),
            siblings: Some(Mutex::default()),
            spaces: Mutex::default(),
            forks: fork::count(),
            timeline,
            open_blocks: Arc::default(),
            pace: Pace::default(),
            closing: Mutex::default(),
            retry_threads: Arc::new(Semaphore::new(RETRY_THREADS_MAX)),
        })
    }

    /// Opens another store of the same node.
    pub(super) fn sibling(&self, py: Python<'_>, name: String) -> Result<Arc<Self>> {
        let Some(siblings) = &self.siblings else {
            return Err(Failure::invalid("call this on the store that `open` has returned"));
        };
        let node = self.node()?;
        let origin = self.origin.clone();
        let sibling = in_thread(py, move || {
            let db = node.store(&name, &origin.options)?;
            Ok(Arc::new(Self { siblings: None, ..Self::new(origin, db, Some(node))? }))
        })?;
        remember(&mut lock(siblings), &sibling);
        Ok(sibling)
    }

    #[inline]
    pub(crate) fn is_inherited(&self) -> bool {
        self.forks != fork::count()
    }

    pub(super) fn is_open(&self) -> bool {
        lock(&self.db.0).is_some()
    }

    /// Fails in a child of `fork`.
    #[inline]
    pub(crate) fn check_own(&self) -> Result<()> {
        if self.is_inherited() { Err(Error::Forked.into()) } else { Ok(()) }
    }

    /// Returns the store for a call that a child of `fork` cannot make.
    pub(crate) fn db(&self) -> Result<Arc<Db>> {
        self.check_own()?;
        self.db.get(|_| Err(Error::Forked.into()))
    }

    /// Returns the store for a read of its latest state.
    pub(crate) fn reader(&self, py: Python<'_>) -> Result<Arc<Db>> {
        let db = self.db.get(|_| self.reopen(py))?;
        if self.is_inherited() && !self.origin.is_read_only {
            py.detach(|| db.catch_up())?;
        }
        Ok(db)
    }

    fn reopen(&self, py: Python<'_>) -> Result<Db> {
        let (Some(path), Some(timeline)) = (&self.origin.path, self.timeline) else {
            return Err(Error::Forked.into());
        };

        // A thread of the parent may have held a lock of the memory budget at the fork.
        let options = self.origin.options.clone().with_engine(|options| {
            let budget = &mut options.engine.memory_budget;
            *budget = budget.as_ref().map(|inherited| MemoryBudget::new(inherited.limit()));
        });
        let db = py.detach(|| options.read_only(true).open(path))?;
        if db.timeline()? != timeline {
            let reason = format!("{} now holds another store; open it again", path.display());
            return Err(Failure::Named("IncompatibleError", reason));
        }
        Ok(db)
    }

    pub(crate) fn node(&self) -> Result<replicated::Node> {
        self.db()?;
        lock(&self.node).clone().ok_or_else(|| Failure::invalid("the store is not replicated"))
    }

    /// Runs a call that has no future, and that takes long only if it waits for other nodes.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        py: Python<'_>,
        work: impl FnOnce() -> strandline::Result<T> + Send + 'static,
    ) -> Result<T> {
        let work = || Ok(work()?);
        if self.origin.is_replica { interruptibly(py, work) } else { py.detach(work) }
    }

    /// Returns whether a write may wait on the caller's thread, where Ctrl-C cannot end it. It may
    /// if Ctrl-C does not reach that thread anyway, or if the write should be quick. See [`Pace`].
    /// It never may among greenlets, because one of them could hold the key lock that it waits for.
    pub(crate) fn may_block(&self, py: Python<'_>) -> bool {
        if !self.origin.is_simulated && may_have_hub(py) {
            return false;
        }
        if !self.origin.is_on_disk() || !handles_signals(py) {
            return true;
        }
        let is_throttled = || self.db().is_ok_and(|db| bindings::is_throttled(&db));
        !self.origin.is_replica && self.pace.is_quick() && !is_throttled()
    }

    /// Like [`may_block`](Self::may_block), for a write that begins now.
    pub(crate) fn begin_write(&self, py: Python<'_>) -> bool {
        let may_block = self.may_block(py);
        self.pace.note_write(py);
        may_block
    }

    /// Runs a write that has no future.
    pub(crate) fn write<T: Send + 'static>(
        &self,
        py: Python<'_>,
        work: impl FnOnce() -> strandline::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.check_own()?;
        wait_for_interrupted(py, self.origin.dir())?;
        let work = || Ok(work()?);
        if self.begin_write(py) { py.detach(work) } else { in_order(py, self.origin.dir(), work) }
    }

    /// A child of `fork` closes only its own handles.
    pub(super) fn close(&self, py: Python<'_>) -> Result<()> {
        let siblings = self.siblings.as_ref().map(|all| std::mem::take(&mut *lock(all)));
        let mut closed = Ok(());
        for sibling in siblings.iter().flatten().filter_map(Weak::upgrade) {
            closed = closed.and(sibling.close(py));
        }

        let Some(db) = self.db.take() else { return closed.and(self.finish_closing(py)) };
        let node = lock(&self.node).take();
        let owned_node = node.filter(|_| siblings.is_some());
        let spaces = std::mem::take(&mut *lock(&self.spaces));
        let keyspaces: Vec<_> =
            spaces.iter().filter_map(|all| all.upgrade()?.slot.take()).collect();

        let close = move || {
            drop(keyspaces);
            match owned_node.map_or_else(|| Db::clone(&db).close(), replicated::Node::close) {
                Err(Error::Forked) => Ok(()),
                closed => Ok(closed?),
            }
        };
        if !self.origin.is_on_disk() || self.is_inherited() {
            return closed.and(py.detach(close));
        }

        let (report, outcome) = async_channel::bounded(1);
        // A signal handler or another thread may close the store too, and must wait for this call.
        *lock(&self.closing) = Some(outcome);
        let ended = in_order(py, self.origin.dir(), move || {
            drop(report.try_send(close()));
            Ok(())
        });
        closed.and(ended.and_then(|()| self.finish_closing(py)))
    }

    /// Waits for the outcome of closing, unless a call has returned it already.
    fn finish_closing(&self, py: Python<'_>) -> Result<()> {
        let outcome = lock(&self.closing).as_ref().filter(|_| !self.is_inherited()).cloned();
        let Some(outcome) = outcome else { return Ok(()) };
        wait(py, async { outcome.recv().await.unwrap_or(Ok(())) })
    }
}

/// Adds to a list. It forgets the dropped items only when it is full, so most calls scan nothing.
pub(super) fn remember<T>(all: &mut Vec<Weak<T>>, item: &Arc<T>) {
    if all.len() == all.capacity() {
        all.retain(|earlier| earlier.strong_count() > 0);
    }
    all.push(Arc::downgrade(item));
}

/// A keyspace with its conversions.
pub(crate) struct Space {
    pub store: Arc<Shared>,
    pub codec: Codec,
    slot: Slot<Keyspace>,
}

impl Space {
    pub(crate) fn new(store: &Arc<Shared>, keyspace: Keyspace, codec: Codec) -> Result<Arc<Self>> {
        if !store.is_open() {
            return Err(Error::Closed.into());
        }
        let space = Arc::new(Self { store: Arc::clone(store), codec, slot: Slot::new(keyspace) });
        remember(&mut lock(&store.spaces), &space);
        Ok(space)
    }

    /// Returns the keyspace in this process, without catching up.
    #[inline]
    pub(crate) fn keyspace(&self, py: Python<'_>) -> Result<Arc<Keyspace>> {
        self.slot.get(|inherited| Ok(bindings::same_keyspace(&*self.store.reader(py)?, inherited)?))
    }

    /// Returns the keyspace for a read of its latest state.
    #[inline]
    pub(crate) fn reader(&self, py: Python<'_>) -> Result<Arc<Keyspace>> {
        if self.store.is_inherited() && !self.store.origin.is_read_only {
            self.store.reader(py)?;
        }
        self.keyspace(py)
    }
}
