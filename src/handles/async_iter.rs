//! The async iterator.
//!
//! It drives the same `Scan` as a blocking iterator, but that scan never reads the store itself. An
//! `AsyncScan` supplies each stored row before the step that needs it. Rows that were read ahead
//! are thus not yet part of the `Scan`, and do not count as read in a transaction.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::{FusedStream, Stream};

use super::iter::Scan;
use crate::keys::layout::Layout;
use crate::keys::overlay::{Content, Row};
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::store::async_scan::{AsyncScan, Budget};
use crate::{Bytes, KeyType, Result, ValueType};

/// Like an [`Iter`](crate::Iter), but does not block on the disk, on any runtime. Call
/// [`next`](Self::next), or use it as a [`Stream`].
///
/// Pairs that are in memory are returned at once, on the caller's thread. Otherwise a background
/// thread reads ahead, by at most 1,024 pairs, or 1 MiB and one more pair. After as many pairs,
/// deleted keys or bytes, the iterator also lets the executor run other tasks.
///
/// It reads the store as it was when the iterator was created, borrows nothing, and is `Send`. It
/// ends after its first error, which is [`Error::Closed`](crate::Error::Closed) once the store has
/// been [closed](crate::Db::close). Until it ends, it keeps the store open and old data from being
/// freed, like a [`Snapshot`](crate::Snapshot). In a transaction, pairs that it has only read ahead
/// do not count as read.
///
/// ```
/// # let db = strandline::Db::temporary()?;
/// db.put("mars/deimos", "12 km")?;
/// db.put("mars/phobos", "22 km")?;
/// # futures_lite::future::block_on(async {
/// let mut moons = db.prefix_async("mars/").await.rev();
/// while let Some(pair) = moons.next().await {
///     let (name, size) = pair?;
///     println!("{}: {}", name.escape_ascii(), size.escape_ascii());
/// }
///
/// let snapshot = db.snapshot_async().await;
/// assert_eq!(snapshot.view(&db).range_async("mars/e"..).await.try_count().await?, 1);
/// # Ok::<_, strandline::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct AsyncIter<K = Bytes, V = Bytes> {
    /// `None` once the iterator has ended. An error is its only item.
    rows: Option<Result<Rows>>,
    layout: Arc<Layout>,
    types: PhantomData<fn() -> (K, V)>,
}

type Next<T> = Poll<Option<Result<T>>>;

/// A scan, and the source of its stored rows.
struct Rows {
    scan: Scan,
    stored: AsyncScan,
    budget: Budget,
    /// The last range of a transaction's deletions that has hidden a row since one was supplied.
    hidden_by: Option<Bounds>,
}

impl Rows {
    /// Returns the next key that has not expired.
    fn poll_step(
        &mut self,
        context: &mut Context<'_>,
        layout: &Layout,
    ) -> Poll<Result<Option<Row>>> {
        self.stored.store().lifecycle().check()?;
        let direction = self.stored.direction();
        loop {
            ready!(self.budget.poll_renew(context));
            let supplied = ready!(self.poll_supply(context));
            let row = supplied.and_then(|()| Ok(self.scan.merge.step(direction)?));
            if let Ok(Some(row)) = &row {
                self.budget.spend_on(row);
            }

            if let ControlFlow::Break(row) = self.scan.accept(layout, direction, row)? {
                return Poll::Ready(Ok(row));
            }
        }
    }

    /// Makes sure that the next step of the merge does not read the store.
    fn poll_supply(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let direction = self.stored.direction();
        let merge = &mut self.scan.merge;
        while merge.lacks_stored(direction) {
            let row = ready!(self.stored.poll_row(context, &mut self.budget))?;
            let hidden = row.as_ref().and_then(|row| Some((row, merge.hiding(&row.0)?)));
            let Some((row, range)) = hidden else {
                merge.supply(direction, row, self.hidden_by.take().is_some());
                break;
            };

            // A new scan costs more than a step, so only a range with several keys is jumped over.
            self.budget.spend_on(row);
            if self.hidden_by.as_ref() == Some(&range) {
                self.stored.jump_over(&range);
            }
            self.hidden_by = Some(range);
        }
        Poll::Ready(Ok(()))
    }
}

impl<K, V> std::fmt::Debug for AsyncIter<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("AsyncIter").finish_non_exhaustive()
    }
}

impl<K: KeyType, V: ValueType> AsyncIter<K, V> {
    pub(super) fn new(scan: Result<Scan>, store: &Arc<Store>, layout: Arc<Layout>) -> Self {
        let rows = scan.map(|scan| {
            let view = Arc::clone(scan.merge.view());
            let keys = scan.merge.remaining().clone();
            let stored = AsyncScan::new(Arc::clone(store), view, scan.keyspace, keys);
            Rows { scan, stored, budget: Budget::default(), hidden_by: None }
        });
        Self { rows: Some(rows), layout, types: PhantomData }
    }

    /// Returns the next pair, or `None` at the end.
    ///
    /// This is cancel safe: if the future is dropped, the next call returns the pair that it would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<(K::Owned, V::Owned)>> {
        poll_fn(|context| self.poll_step(context, Scan::decode::<V>)).await
    }

    /// Reverses the order of the pairs that have not been returned yet.
    pub fn rev(mut self) -> Self {
        if let Some(Ok(rows)) = &mut self.rows {
            let keys = rows.scan.merge.remaining().clone();
            rows.scan.merge.restart(keys.clone());
            rows.stored.reverse(keys);
            rows.hidden_by = None;
        }
        self
    }

    /// Yields each key with the length of its stored value, like
    /// [`Iter::sizes`](crate::Iter::sizes).
    pub fn sizes(self) -> impl Stream<Item = Result<(K::Owned, usize)>> + Send + Unpin {
        self.without_values(|key, len| (key, len))
    }

    /// Yields only the keys, at the cost of [`sizes`](Self::sizes).
    pub fn keys(self) -> impl Stream<Item = Result<K::Owned>> + Send + Unpin {
        self.without_values(|key, _| key)
    }

    /// Counts the keys, at the cost of [`sizes`](Self::sizes).
    ///
    /// # Errors
    ///
    /// The first error of the scan.
    pub async fn try_count(self) -> Result<usize> {
        let mut keys = self.without_values(|_, _| ());
        let mut count = 0;
        while let Some(key) = poll_fn(|context| Pin::new(&mut keys).poll_next(context)).await {
            count += key.map(|()| 1)?;
        }
        Ok(count)
    }

    fn without_values<T>(mut self, item: fn(K::Owned, usize) -> T) -> WithoutValues<K, V, T> {
        if let Some(Ok(rows)) = &mut self.rows
            && !self.layout.expires()
        {
            rows.stored.skip_values();
        }
        WithoutValues { pairs: self, item }
    }

    fn poll_step<T>(
        &mut self,
        context: &mut Context<'_>,
        decode: impl FnOnce(&Scan, Content, &str) -> Result<T>,
    ) -> Next<(K::Owned, T)> {
        let name = self.layout.name();
        let next = match &mut self.rows {
            None => None,
            Some(Err(error)) => Some(Err(error.clone())),
            Some(Ok(rows)) => {
                ready!(rows.poll_step(context, &self.layout)).transpose().map(|row| {
                    let (key, content) = row?;
                    Ok((K::decode_key(key, name)?, decode(&rows.scan, content, name)?))
                })
            }
        };

        if !matches!(next, Some(Ok(_))) {
            self.rows = None;
        }
        Poll::Ready(next)
    }
}

impl<K: KeyType, V: ValueType> Stream for AsyncIter<K, V> {
    type Item = Result<(K::Owned, V::Owned)>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_step(context, Scan::decode::<V>)
    }
}

impl<K: KeyType, V: ValueType> FusedStream for AsyncIter<K, V> {
    fn is_terminated(&self) -> bool {
        self.rows.is_none()
    }
}

/// Makes an item from each key and the length of its value.
struct WithoutValues<K: KeyType, V, T> {
    pairs: AsyncIter<K, V>,
    item: fn(K::Owned, usize) -> T,
}

impl<K: KeyType, V: ValueType, T> Stream for WithoutValues<K, V, T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { pairs, item } = self.get_mut();
        let next = pairs.poll_step(context, |_, content, _| Ok(content.len()));
        next.map_ok(|(key, len)| item(key, len))
    }
}
