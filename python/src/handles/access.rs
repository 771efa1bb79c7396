//! The operations on a keyspace, which the blocking classes and those for `asyncio` share.
//!
//! An operation first finds its state and checks its arguments, in the caller's thread and task.
//! Any wait is left to a future that owns all it needs.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::Poll;

use pyo3::prelude::*;
use strandline::{AsyncIter, Batch, Error, Keyspace, Readable, Snapshot, Transaction, Value, View};
use strandline_disk::platform::fork;

use super::blocks::{self, Cover};
use super::unit::{Edit, Unit, Writes};
use crate::codec::{Codec, Range};
use crate::errors::{Failure, Result};
use crate::store::{Shared, Space, durability};
use crate::waiting::wait_for_interrupted;

/// One keyspace, as seen through a store, snapshot, batch or transaction.
#[derive(Clone)]
pub(super) struct Access {
    pub space: Arc<Space>,
    pub source: Source,
}

#[derive(Clone)]
pub(super) enum Source {
    Latest,
    /// The number is [`fork::count`] in the process that has taken it.
    Snapshot(Arc<Snapshot>, u64),
    Unit(Arc<Unit>),
}

impl Source {
    pub(super) fn of(snapshot: Snapshot) -> Self {
        Source::Snapshot(Arc::new(snapshot), fork::count())
    }
}

/// The keyspace and the state of a read that may wait.
pub(super) struct Target {
    keyspace: Arc<Keyspace>,
    state: State,
}

enum State {
    Latest,
    Snapshot(Arc<Snapshot>),
    Transaction(Box<Transaction>),
}

impl Target {
    pub(super) fn view(&self) -> View<'_> {
        match &self.state {
            State::Latest => self.keyspace.as_view(),
            State::Snapshot(snapshot) => snapshot.view(&self.keyspace),
            State::Transaction(tx) => tx.view(&self.keyspace),
        }
    }

    /// Returns the value of `key`. Unless it `needs_value`, an existing key may have an empty one.
    pub(super) async fn get(&self, key: &[u8], needs_value: bool) -> Result<Option<Value>> {
        Ok(match self.view().get_in_memory(key, needs_value)? {
            Poll::Ready(value) => value,
            Poll::Pending if needs_value => self.view().get_async(key).await?,
            Poll::Pending => self.view().contains_key_async(key).await?.then(empty),
        })
    }

    /// Like [`get`](Self::get), but reads the disk on this thread.
    pub(super) fn get_from_disk(&self, key: &[u8], needs_value: bool) -> Result<Option<Value>> {
        let view = self.view();
        Ok(if needs_value { view.get(key)? } else { view.contains_key(key)?.then(empty) })
    }

    pub(super) async fn multi_get(self, keys: Vec<Vec<u8>>) -> Result<Vec<Option<Value>>> {
        Ok(self.view().multi_get_async(&keys).await?)
    }

    pub(super) async fn scan(self, range: Range<'_>, is_reverse: bool) -> AsyncIter {
        let pairs = self.view().range_async(range).await;
        if is_reverse { pairs.rev() } else { pairs }
    }

    pub(super) async fn count(self, range: Range<'_>) -> Result<usize> {
        Ok(self.scan(range, false).await.try_count().await?)
    }

    /// Returns a target whose reads never use the network.
    pub(super) async fn pinned(self, store: &Shared) -> Result<Self> {
        if !store.origin.is_replica || !matches!(self.state, State::Latest) {
            return Ok(self);
        }
        let snapshot = store.db()?.snapshot_async().await;
        Ok(Self { state: State::Snapshot(Arc::new(snapshot)), ..self })
    }
}

fn empty() -> Value {
    Vec::new().into()
}

impl Access {
    pub(super) fn store(&self) -> &Arc<Shared> {
        &self.space.store
    }

    pub(super) fn codec(&self) -> &Codec {
        &self.space.codec
    }

    pub(super) fn with(&self, source: Source) -> Self {
        Self { space: Arc::clone(&self.space), source }
    }

    pub(super) fn unit(&self) -> Result<&Arc<Unit>> {
        match &self.source {
            Source::Unit(unit) => Ok(unit),
            _ => Err(Failure::invalid("this is not a batch or a transaction")),
        }
    }

    /// Returns the keyspace and the source of a read. A read of the store counts for the
    /// transaction that [covers](blocks) it.
    #[inline]
    fn for_read(&self, py: Python<'_>) -> Result<(Arc<Keyspace>, Cow<'_, Source>)> {
        match &self.source {
            Source::Latest => {
                let Some(Cover { unit, is_own }) = blocks::covering(py, self.store())? else {
                    return Ok((self.space.reader(py)?, Cow::Borrowed(&self.source)));
                };
                let source = if is_own {
                    Source::Unit(unit)
                } else {
                    Source::of(unit.transaction(|tx| tx.bystander(true))?)
                };
                return Ok((self.space.keyspace(py)?, Cow::Owned(source)));
            }
            Source::Snapshot(_, forks) if *forks == fork::count() => {}
            Source::Snapshot(..) => return Err(Error::Forked.into()),
            Source::Unit(_) => self.store().check_own()?,
        }
        Ok((self.space.keyspace(py)?, Cow::Borrowed(&self.source)))
    }

    pub(super) fn target(&self, py: Python<'_>) -> Result<Target> {
        let (keyspace, source) = self.for_read(py)?;
        let state = match &*source {
            Source::Latest => State::Latest,
            Source::Snapshot(snapshot, _) => State::Snapshot(Arc::clone(snapshot)),
            Source::Unit(unit) => State::Transaction(Box::new(unit.transaction(|tx| tx.reader())?)),
        };
        Ok(Target { keyspace, state })
    }

    /// Like [`Target::get`], but cheaper, and gives up if it would have to wait.
    #[inline]
    pub(super) fn get_in_memory(
        &self,
        py: Python<'_>,
        key: &[u8],
        needs_value: bool,
    ) -> Result<Poll<Option<Value>>> {
        let (keyspace, source) = self.for_read(py)?;
        let get = |view: View<'_>| view.get_in_memory(key, needs_value);
        match &*source {
            Source::Latest => Ok(get(keyspace.as_view())?),
            Source::Snapshot(snapshot, _) => Ok(get(snapshot.view(&keyspace))?),
            Source::Unit(unit) => unit.transaction(|tx| get(tx.view(&keyspace))),
        }
    }

    /// Fails unless the caller may write to the store directly, or begin a batch or a transaction.
    /// Then waits for any write that continues after Ctrl-C.
    #[inline]
    pub(super) fn check_writable(&self, py: Python<'_>) -> Result<()> {
        self.store().check_own()?;
        blocks::check_outside(py, self.store())?;
        wait_for_interrupted(py, self.store().origin.dir())
    }

    /// Returns a batch with only this write.
    #[inline]
    pub(super) fn batch_of(&self, py: Python<'_>, edit: Edit<'_>) -> Result<Batch> {
        self.check_writable(py)?;
        let mut batch = self.store().db()?.batch();
        edit.add_to_batch(&mut batch, &*self.space.keyspace(py)?)?;
        Ok(batch)
    }

    /// Returns the snapshot whose reads count for the transaction that covers the caller, if any.
    pub(super) fn covered_snapshot(&self, py: Python<'_>) -> Result<Option<Snapshot>> {
        let cover = blocks::covering(py, self.store())?;
        cover.map(|cover| cover.unit.transaction(|tx| tx.bystander(false))).transpose()
    }

    pub(super) fn snapshot(
        &self,
        py: Python<'_>,
    ) -> Result<impl Future<Output = Result<Self>> + Send + use<>> {
        let db = self.store().reader(py)?;
        let space = Arc::clone(&self.space);
        let covered = self.covered_snapshot(py)?;
        Ok(async move {
            let snapshot = match covered {
                Some(snapshot) => snapshot,
                None => db.snapshot_async().await,
            };
            Ok(Self { space, source: Source::of(snapshot) })
        })
    }

    /// `syncs` overrides the store's durability.
    pub(super) fn batch(&self, py: Python<'_>, syncs: Option<bool>) -> Result<Self> {
        self.check_writable(py)?;
        let syncs = syncs.unwrap_or(self.store().origin.syncs);
        let mut batch = self.store().db()?.batch();
        batch.set_durability(durability(syncs));
        Ok(self.with_writes(Writes::Batch(Box::new(batch)), syncs))
    }

    pub(super) fn transaction(
        &self,
        py: Python<'_>,
        syncs: Option<bool>,
    ) -> Result<impl Future<Output = Result<Self>> + Send + use<>> {
        self.check_writable(py)?;
        let syncs = syncs.unwrap_or(self.store().origin.syncs);
        let db = self.store().db()?;
        let this = self.clone();
        Ok(async move {
            let mut tx = Box::new(db.transaction_async().await);
            tx.set_durability(durability(syncs));
            Ok(this.with_writes(Writes::Transaction(tx), syncs))
        })
    }

    pub(super) fn with_writes(&self, writes: Writes, syncs: bool) -> Self {
        self.with(Source::Unit(Unit::new(self.store(), writes, syncs)))
    }
}
