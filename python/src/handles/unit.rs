//! A *unit* is a batch, an ingestion or a transaction. All its handles share it, whatever their
//! keyspaces. It commits at the end of its outermost `with` block, unless one of its blocks raises.

use std::borrow::Cow;
use std::ffi::CStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use strandline::{Batch, Ingestion, Keyspace, Position, Transaction};
use strandline_disk::sync::lock;

use super::blocks::Block;
use crate::arguments::Seconds;
use crate::codec::{Codec, Range};
use crate::errors::{self, Failure, Result};
use crate::store::Shared;
use crate::waiting::{block_on, in_order, in_thread};

/// The most bytes of keys and values that are committed with the GIL. Copying more takes longer
/// than passing the GIL to another thread.
const SMALL_SIZE_MAX: usize = 32 << 10;

/// A larger commit can take long on any disk, and passing it to another thread costs little.
const QUICK_SIZE_MAX: usize = 4 << 20;

/// One write, with its key and value encoded.
pub(super) enum Edit<'a> {
    Put(Cow<'a, [u8]>, Cow<'a, [u8]>, Option<Duration>),
    Delete(Cow<'a, [u8]>),
    DeleteRange(Range<'a>),
}

/// The three kinds of writes have the same methods, but no common trait.
macro_rules! add {
    ($edit:expr, $writes:expr, $keyspace:expr) => {
        match $edit {
            Edit::Put(key, value, None) => $writes.put($keyspace, key, value),
            Edit::Put(key, value, Some(ttl)) => $writes.put_with_ttl($keyspace, key, value, ttl),
            Edit::Delete(key) => $writes.delete($keyspace, key),
            Edit::DeleteRange(range) => $writes.delete_range($keyspace, range),
        }
    };
}

impl<'a> Edit<'a> {
    #[inline]
    pub(super) fn put(
        codec: &Codec,
        key: &'a Bound<'_, PyAny>,
        value: &'a Bound<'_, PyAny>,
        ttl: Option<Seconds>,
    ) -> Result<Self> {
        Ok(Edit::Put(codec.key(key)?, codec.value(value)?, ttl.map(|ttl| ttl.0)))
    }

    /// Returns roughly the bytes that it adds to the log.
    pub(super) fn size(&self) -> usize {
        const OVERHEAD: usize = 16;
        match self {
            Edit::Put(key, value, _) => OVERHEAD + key.len() + value.len(),
            Edit::Delete(key) => OVERHEAD + key.len(),
            Edit::DeleteRange(_) => OVERHEAD,
        }
    }

    #[inline]
    pub(super) fn add_to_batch(self, batch: &mut Batch, keyspace: &Keyspace) -> Result<()> {
        Ok(add!(self, batch, keyspace)?)
    }
}

/// Returns whether a blocking commit that begins now should wait on its future, which Ctrl-C can
/// end. A small unsynced one is normally complete at its first poll, and so keeps the GIL. One that
/// has to wait for the disk is faster on the caller's own thread.
pub(super) fn commits_by_future(py: Python<'_>, store: &Shared, syncs: bool, size: usize) -> bool {
    if store.origin.is_simulated {
        return store.origin.is_replica;
    }
    let needs_no_disk = size == 0 || !syncs && size <= SMALL_SIZE_MAX;
    store.origin.is_replica || needs_no_disk || size > QUICK_SIZE_MAX || !store.begin_write(py)
}

pub(super) enum Writes {
    Batch(Box<Batch>),
    Transaction(Box<Transaction>),
    /// A transaction that the library commits.
    Lent(Loan),
    /// Its calls can block, so its lock is taken only without the GIL. A child of `fork` is refused
    /// before that.
    Ingestion(Arc<Mutex<Option<Ingestion>>>),
}

/// A transaction that a thread has taken out of `Db::transact`. Dropping the loan sends it back.
pub(super) struct Loan {
    tx: Option<Box<Transaction>>,
    commits: bool,
    lender: async_channel::Sender<(Box<Transaction>, bool)>,
}

impl Loan {
    /// Also returns where the transaction comes back, with whether it should be committed.
    pub(super) fn new(
        tx: Transaction,
    ) -> (Self, async_channel::Receiver<(Box<Transaction>, bool)>) {
        let (lender, returned) = async_channel::bounded(1);
        (Self { tx: Some(Box::new(tx)), commits: false, lender }, returned)
    }

    fn commit(mut self) {
        self.commits = true;
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        if let Some(tx) = self.tx.take() {
            let _ = self.lender.try_send((tx, self.commits));
        }
    }
}

impl Writes {
    fn transaction(&mut self) -> Option<&mut Transaction> {
        match self {
            Writes::Transaction(tx) => Some(tx),
            Writes::Lent(loan) => loan.tx.as_deref_mut(),
            Writes::Batch(_) | Writes::Ingestion(_) => None,
        }
    }
}

pub(super) struct Unit {
    pub store: Arc<Shared>,
    is_transaction: bool,
    syncs: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` once they have been committed or discarded.
    writes: Option<Writes>,
    size: usize,
    /// The number of blocks that have been entered and not left.
    depth: usize,
    is_in_body: bool,
    /// Set while the function or the outermost `with` block of a transaction is open.
    block: Option<Arc<Block>>,
    has_failed: bool,
    position: Option<Position>,
}

fn ended() -> Failure {
    Failure::Named("ClosedError", "the batch or transaction has ended".into())
}

impl Unit {
    pub(super) fn new(store: &Arc<Shared>, mut writes: Writes, syncs: bool) -> Arc<Self> {
        let is_transaction = writes.transaction().is_some();
        let state = State { writes: Some(writes), ..State::default() };
        Arc::new(Self { store: Arc::clone(store), is_transaction, syncs, state: state.into() })
    }

    /// `work` must not wait.
    #[inline]
    pub(super) fn transaction<T>(
        &self,
        work: impl FnOnce(&mut Transaction) -> strandline::Result<T>,
    ) -> Result<T> {
        self.store.check_own()?;
        let mut state = lock(&self.state);
        Ok(work(state.writes.as_mut().and_then(Writes::transaction).ok_or_else(ended)?)?)
    }

    #[inline]
    pub(super) fn add(&self, py: Python<'_>, keyspace: &Keyspace, edit: Edit<'_>) -> Result<()> {
        let mut state = lock(&self.state);
        state.size += edit.size();
        match state.writes.as_mut().ok_or_else(ended)? {
            Writes::Batch(batch) => edit.add_to_batch(batch, keyspace),
            Writes::Ingestion(ingestion) => {
                let ingestion = Arc::clone(ingestion);
                drop(state);
                py.detach(|| {
                    let mut ingestion = lock(&ingestion);
                    let ingestion = ingestion.as_mut().ok_or_else(ended)?;
                    Ok(add!(edit, ingestion, keyspace)?)
                })
            }
            writes => {
                let tx = writes.transaction().ok_or_else(ended)?;
                Ok(add!(edit, tx, keyspace)?)
            }
        }
    }

    /// Puts a key in a transaction, and keeps or else removes its time to live.
    pub(super) fn replace(
        &self,
        keyspace: &Keyspace,
        [key, value]: [&[u8]; 2],
        keeps_ttl: bool,
    ) -> Result<()> {
        lock(&self.state).size += Edit::Put(key.into(), value.into(), None).size();
        self.transaction(|tx| {
            if keeps_ttl {
                tx.put_keeping_ttl(keyspace, key, value)
            } else {
                tx.put_without_ttl(keyspace, key, value)
            }
        })
    }

    /// Returns whether entering a block would begin the outermost one of a transaction.
    pub(super) fn would_begin_covering(&self) -> bool {
        self.is_transaction && lock(&self.state).depth == 0
    }

    pub(super) fn block(&self) -> Option<Arc<Block>> {
        lock(&self.state).block.clone()
    }

    /// Enters a `with` block. Only the outermost one of a transaction has a `block`.
    pub(super) fn enter(&self, mut block: Option<Arc<Block>>) {
        let mut state = lock(&self.state);
        state.depth += 1;
        if state.depth == 1 {
            state.block = block.take();
        }
    }

    /// Leaves a block. After the outermost one, returns the writes.
    pub(super) fn leave(self: &Arc<Self>, has_succeeded: bool) -> Result<Option<Ending>> {
        let mut state = lock(&self.state);
        if state.depth == usize::from(state.is_in_body) {
            return Err(Failure::invalid("this block of a batch or transaction was never entered"));
        }
        state.depth -= 1;
        state.has_failed |= !has_succeeded;
        if state.depth > 0 {
            return Ok(None);
        }

        // Dropping the block can run Python code.
        let block = state.block.take();
        let ending = self.end(&mut state);
        drop((state, block));
        ending.map(Some)
    }

    /// Enters the outermost block for the function of `transact`. No `with` statement can end it.
    pub(super) fn begin_body(&self, block: Arc<Block>) {
        let mut state = lock(&self.state);
        state.depth += 1;
        state.is_in_body = true;
        state.block = Some(block);
    }

    pub(super) fn is_in_body(&self) -> bool {
        lock(&self.state).is_in_body
    }

    pub(super) fn take_block(&self) -> Option<Arc<Block>> {
        lock(&self.state).block.take()
    }

    /// A block that the function has left open, as in a generator, counts as one that has raised.
    pub(super) fn end_body(self: &Arc<Self>) -> Ending {
        let mut state = lock(&self.state);
        state.has_failed |= std::mem::take(&mut state.depth) > 1;
        state.is_in_body = false;
        self.end(&mut state).ok().expect("only the end of the function takes its transaction")
    }

    fn end(self: &Arc<Self>, state: &mut State) -> Result<Ending> {
        let writes = state.writes.take().ok_or_else(ended)?;
        Ok(Ending { unit: Arc::clone(self), writes, size: state.size, is_whole: !state.has_failed })
    }

    pub(super) fn note_commit(&self, position: Position) {
        lock(&self.state).position = Some(position);
    }

    /// Returns the position of the commit, once that has succeeded.
    pub(super) fn position(&self) -> Option<Position> {
        lock(&self.state).position
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        let state = lock(&self.state);
        let is_lost = state.size > 0 && state.writes.is_some() && !self.store.is_inherited();
        drop(state);

        if is_lost {
            Python::try_attach(|py| {
                let message = if self.is_transaction {
                    c"the writes of a transaction were never committed; use it in a `with` block"
                } else {
                    c"the writes of a batch were never committed; use it in a `with` block"
                };
                warn(py, message);
            });
        }
    }
}

/// Warns from a destructor, which can run while an exception is on its way.
fn warn(py: Python<'_>, message: &CStr) {
    let raised = PyErr::take(py);
    let class = errors::class(py, "UncommittedWarning");
    if let Err(error) = class.and_then(|class| PyErr::warn(py, &class, message, 1)) {
        error.write_unraisable(py, None);
    }
    if let Some(raised) = raised {
        raised.restore(py);
    }
}

/// The writes of a unit whose outermost block has ended. Dropping it discards them.
pub(super) struct Ending {
    unit: Arc<Unit>,
    pub writes: Writes,
    pub size: usize,
    /// Whether none of its blocks has raised.
    is_whole: bool,
}

impl Ending {
    pub(super) fn check_whole(&self) -> Result<()> {
        self.unit.store.check_own()?;
        if self.is_whole {
            return Ok(());
        }
        let reason =
            "an inner block of this batch or transaction has raised, so nothing was written";
        Err(Failure::Named("ClosedError", reason.into()))
    }

    pub(super) async fn commit_async(self) -> Result<()> {
        let position = match self.writes {
            Writes::Batch(batch) => batch.commit_async().await?,
            Writes::Transaction(tx) => tx.commit_async().await?,
            Writes::Lent(loan) => {
                loan.commit();
                return Ok(());
            }
            Writes::Ingestion(_) => return Err(Failure::invalid("an ingestion cannot be awaited")),
        };
        self.unit.note_commit(position);
        Ok(())
    }

    pub(super) fn commit(self, py: Python<'_>) -> Result<()> {
        let store = &self.unit.store;
        let is_direct = || !commits_by_future(py, store, self.unit.syncs, self.size);
        let position = match self.writes {
            Writes::Batch(batch) if is_direct() => py.detach(|| batch.commit())?,
            Writes::Batch(batch) => block_on(py, batch.commit_async())??,
            Writes::Transaction(tx) if is_direct() => py.detach(|| tx.commit())?,
            Writes::Transaction(tx) => block_on(py, tx.commit_async())??,
            Writes::Lent(loan) => {
                loan.commit();
                return Ok(());
            }
            Writes::Ingestion(ingestion) => in_order(py, store.origin.dir(), move || {
                let ingestion = lock(&ingestion).take().ok_or_else(ended)?;
                Ok(ingestion.commit()?)
            })?,
        };
        self.unit.note_commit(position);
        Ok(())
    }

    /// Discarding an ingestion can wait, because it drops the staged data.
    pub(super) fn discard(self, py: Python<'_>) -> Result<()> {
        match self.writes {
            Writes::Ingestion(ingestion) if !self.unit.store.is_inherited() => {
                in_thread(py, move || {
                    drop(lock(&ingestion).take());
                    Ok(())
                })
            }
            _ => Ok(()),
        }
    }
}
