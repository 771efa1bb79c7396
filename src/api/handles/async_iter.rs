//! The async iterator.
//!
//! It drives the same `Scan` as a blocking iterator, but that scan pauses instead of waiting for
//! the disk, and an `AsyncScan` then reads ahead for it. A row counts as read in a transaction only
//! once the `Scan` has moved to it.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::{FusedStream, Stream};
use strandline_engine::{Direction, ScanStep};

use super::scan::Scan;
use crate::keys::merge::spend;
use crate::store::Store;
use crate::store::async_scan::AsyncScan;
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
    types: PhantomData<fn() -> (K, V)>,
}

type Next<T> = Poll<Option<Result<T>>>;

/// A scan, and the means by which it waits.
struct Rows {
    scan: Scan,
    direction: Direction,
    waiting: AsyncScan,
}

impl Rows {
    /// Moves to the next key that has not expired, and returns whether there is one.
    #[inline(always)]
    fn poll_advance(&mut self, context: &mut Context<'_>) -> Poll<Result<bool>> {
        let Self { scan, direction, waiting } = self;
        scan.check_open()?;
        loop {
            let budget = ready!(waiting.poll_budget(context, &mut scan.merge));
            let budget = budget.map_err(|error| scan.fail(*direction, error))?;
            match scan.step(*direction, budget)? {
                ScanStep::Found => {
                    spend(budget, scan.merge.key(), scan.merge.read_value());
                    return Poll::Ready(Ok(true));
                }
                ScanStep::Ended => return Poll::Ready(Ok(false)),
                ScanStep::Paused => {
                    if let Some(unread) = scan.merge.missed() {
                        waiting.read(unread);
                    }
                }
            }
        }
    }
}

impl<K, V> std::fmt::Debug for AsyncIter<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("AsyncIter").finish_non_exhaustive()
    }
}

impl<K: KeyType, V: ValueType> AsyncIter<K, V> {
    pub(super) fn new(scan: Result<Scan>, store: &Arc<Store>) -> Self {
        let rows = scan.map(|mut scan| {
            let waiting = AsyncScan::new(Arc::clone(store), &mut scan.merge);
            Rows { scan, direction: Direction::Forward, waiting }
        });
        Self { rows: Some(rows), types: PhantomData }
    }

    /// Returns the next pair, or `None` at the end.
    ///
    /// This is cancel safe: if the future is dropped, the next call returns the pair that it would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<(K::Owned, V::Owned)>> {
        poll_fn(|context| self.poll_decoded(context, Scan::decode_pair::<K, V>)).await
    }

    /// Reverses the order of the pairs that have not been returned yet.
    pub fn rev(mut self) -> Self {
        if let Some(Ok(rows)) = &mut self.rows {
            let keys = rows.scan.merge.remaining().clone();
            rows.scan.merge.restart(keys);
            rows.waiting.cancel();
            rows.direction = match rows.direction {
                Direction::Forward => Direction::Backward,
                Direction::Backward => Direction::Forward,
            };
        }
        self
    }

    /// Yields each key with the length of its stored value, like
    /// [`Iter::sizes`](crate::Iter::sizes).
    pub fn sizes(self) -> impl Stream<Item = Result<(K::Owned, usize)>> + Send + Unpin {
        Decoded { pairs: self.without_values(), decode: Scan::decode_size::<K> }
    }

    /// Yields only the keys, at the cost of [`sizes`](Self::sizes).
    pub fn keys(self) -> impl Stream<Item = Result<K::Owned>> + Send + Unpin {
        Decoded { pairs: self.without_values(), decode: Scan::decode_key::<K> }
    }

    /// Counts the keys, like [`Iter::try_count`](crate::Iter::try_count).
    ///
    /// # Errors
    ///
    /// The first error of the scan.
    pub async fn try_count(mut self) -> Result<usize> {
        if let Some(Ok(rows)) = &mut self.rows {
            rows.scan.only_count();
        }
        let mut count = 0;
        while poll_fn(|context| self.poll_decoded(context, |_| Ok(()))).await.transpose()?.is_some()
        {
            count += 1;
        }
        Ok(count)
    }

    /// Lets the scan skip the values. Only keys and sizes may be taken from it afterwards.
    #[doc(hidden)]
    pub fn without_values(mut self) -> Self {
        if let Some(Ok(rows)) = &mut self.rows {
            rows.scan.skip_values();
        }
        self
    }

    /// Moves to the next pair, and returns what `decode` makes of it.
    #[inline(always)]
    fn poll_decoded<T>(
        &mut self,
        context: &mut Context<'_>,
        decode: impl FnOnce(&Scan) -> Result<T>,
    ) -> Next<T> {
        let Some(Ok(rows)) = &mut self.rows else {
            return Poll::Ready(self.rows.take().and_then(Result::err).map(Err));
        };
        let error = match ready!(rows.poll_advance(context)) {
            Ok(true) => match decode(&rows.scan) {
                Ok(decoded) => return Poll::Ready(Some(Ok(decoded))),
                Err(error) => Some(error),
            },
            Ok(false) => None,
            Err(error) => Some(error),
        };
        self.rows = None;
        Poll::Ready(error.map(Err))
    }
}

impl AsyncIter {
    /// Like [`next`](Self::next), but lends the key and the value until the next call. It allocates
    /// nothing for a pair that is in memory. See [`Iter::next_ref`](crate::Iter::next_ref).
    pub async fn next_ref(&mut self) -> Option<Result<(&[u8], &[u8])>> {
        let found = poll_fn(|context| self.poll_decoded(context, |_| Ok(()))).await?;
        match &self.rows {
            Some(Ok(rows)) => Some(Ok(rows.scan.pair())),
            _ => found.err().map(Err),
        }
    }

    /// Polls for the next pair, and lends it to `make`. It is for the Python package.
    #[doc(hidden)]
    #[inline]
    pub fn poll_pair<T>(
        &mut self,
        context: &mut Context<'_>,
        make: impl FnOnce((&[u8], &[u8])) -> T,
    ) -> Next<T> {
        self.poll_decoded(context, |scan| Ok(make(scan.pair())))
    }

    /// Like [`poll_pair`](Self::poll_pair), with the length of the value in its place. It suits a
    /// scan [`without_values`](Self::without_values).
    #[doc(hidden)]
    #[inline]
    pub fn poll_size<T>(
        &mut self,
        context: &mut Context<'_>,
        make: impl FnOnce(&[u8], usize) -> T,
    ) -> Next<T> {
        self.poll_decoded(context, |scan| Ok(make(scan.key(), scan.value_len())))
    }
}

impl<K: KeyType, V: ValueType> Stream for AsyncIter<K, V> {
    type Item = Result<(K::Owned, V::Owned)>;

    #[inline]
    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_decoded(context, Scan::decode_pair::<K, V>)
    }
}

impl<K: KeyType, V: ValueType> FusedStream for AsyncIter<K, V> {
    fn is_terminated(&self) -> bool {
        self.rows.is_none()
    }
}

/// Makes an item from each pair of a scan.
struct Decoded<K, V, T> {
    pairs: AsyncIter<K, V>,
    decode: fn(&Scan) -> Result<T>,
}

impl<K: KeyType, V: ValueType, T> Stream for Decoded<K, V, T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { pairs, decode } = self.get_mut();
        pairs.poll_decoded(context, *decode)
    }
}
