//! The double-ended iterator.
//!
//! A `Merge` yields the rows. `Scan` hides those that have expired and reports the reads to a
//! transaction, and `Iter` decodes the keys and values.

use std::iter::FusedIterator;
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::sync::Arc;

use strandline_engine::{Direction, KeyspaceId};

use crate::handles::transaction::ScanRecorder;
use crate::keys::layout::Layout;
use crate::keys::losses::Losses;
use crate::keys::overlay::{Content, Merge, Row};
use crate::keys::range::Bounds;
use crate::store::Lifecycle;
use crate::store::expiry::ScanExpiry;
use crate::{Bytes, Error, KeyType, Result, ValueType};

/// An iterator over keys and values in key order. Use [`rev`](Iterator::rev) or
/// [`next_back`](DoubleEndedIterator::next_back) to read from the end.
///
/// It reads the store as it was when the iterator was created, borrows nothing, and can move to
/// another thread. It ends after its first error, which is [`Error::Closed`] once the store has
/// been [closed](crate::Db::close). Like a [`Snapshot`](crate::Snapshot), it keeps old data from
/// being freed while it exists. It blocks on the disk, so async code should use an
/// [`AsyncIter`](crate::AsyncIter).
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// db.put("photos/reef", vec![0; 500_000])?;
/// for entry in db.prefix("photos/").sizes() {
///     let (key, bytes) = entry?;
///     assert_eq!((&key[..], bytes), (&b"photos/reef"[..], 500_000));
/// }
/// assert_eq!(db.iter().try_count()?, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Iter<K = Bytes, V = Bytes> {
    /// `None` once the iterator has ended. An error is its only item.
    scan: Option<Result<Scan>>,
    lifecycle: Arc<Lifecycle>,
    layout: Arc<Layout>,
    types: PhantomData<fn() -> (K, V)>,
}

/// A scan of the rows of a snapshot or a transaction.
pub(crate) struct Scan {
    pub merge: Merge,
    /// Set in a transaction, whose commit is validated against the keys that the scan has passed.
    pub recorder: Option<ScanRecorder>,
    pub expiry: ScanExpiry,
    pub keyspace: KeyspaceId,
    /// Remembers the stored fields that decoding has ignored, so that no later move erases them.
    pub losses: Arc<Losses>,
}

impl Scan {
    /// Starts again on other rows of the same state.
    pub(super) fn restart(&mut self, bounds: Bounds) {
        if let Some(recorder) = &mut self.recorder {
            recorder.restart(&bounds);
        }
        self.merge.restart(bounds);
    }

    /// Decodes the value of a row of the keyspace `name`.
    pub(super) fn decode<V: ValueType>(&self, content: Content, name: &str) -> Result<V::Owned> {
        let decoded = self.losses.decode::<V>(content.into_value(), self.keyspace, name);
        decoded.inspect_err(|error| self.note_error(error))
    }

    #[cold]
    fn note_error(&self, error: &Error) {
        if let Some(recorder) = &self.recorder {
            recorder.note_error(error);
        }
    }

    /// Returns the next key that has not expired.
    pub(super) fn step(&mut self, layout: &Layout, direction: Direction) -> Result<Option<Row>> {
        loop {
            let row = self.merge.step(direction).map_err(Error::from);
            if let ControlFlow::Break(row) = self.accept(layout, direction, row)? {
                return Ok(row);
            }
        }
    }

    /// Records a step of the merge. Returns the outcome of the scan's step, unless the row has
    /// expired.
    #[inline(always)]
    pub(super) fn accept(
        &mut self,
        layout: &Layout,
        direction: Direction,
        row: Result<Option<Row>>,
    ) -> Result<ControlFlow<Option<Row>>> {
        if let Some(recorder) = &mut self.recorder {
            recorder.record(&mut self.merge, direction, matches!(row, Ok(Some(_))));
        }

        let Some((key, content)) = row.inspect_err(|error| self.note_error(error))? else {
            return Ok(ControlFlow::Break(None));
        };
        if !layout.expires() {
            return Ok(ControlFlow::Break(Some((key, content))));
        }
        let live = self.expiry.live((self.keyspace, layout), &key, content.into_value())?;
        let Some((deadline, value)) = live else {
            return Ok(ControlFlow::Continue(()));
        };

        if let Some(recorder) = &self.recorder {
            recorder.record_live(&key, deadline);
        }
        let key = layout.key_of(key).expect("the scan covers only data rows");
        Ok(ControlFlow::Break(Some((key, Content::Value(value)))))
    }
}

impl<K, V> std::fmt::Debug for Iter<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Iter").finish_non_exhaustive()
    }
}

impl<K: KeyType, V: ValueType> Iter<K, V> {
    pub(crate) fn new(scan: Result<Scan>, lifecycle: Arc<Lifecycle>, layout: Arc<Layout>) -> Self {
        Self { scan: Some(scan), lifecycle, layout, types: PhantomData }
    }

    /// Yields each key with the length of its stored value, in bytes.
    ///
    /// Large values are not read, except in a keyspace whose keys expire, where the deadline is
    /// stored with the value.
    pub fn sizes(mut self) -> impl DoubleEndedIterator<Item = Result<(K::Owned, usize)>> {
        if let Some(Ok(scan)) = &mut self.scan
            && !self.layout.expires()
        {
            scan.merge.skip_values();
        }
        Sizes(self)
    }

    /// Yields only the keys, at the cost of [`sizes`](Self::sizes).
    pub fn keys(self) -> impl DoubleEndedIterator<Item = Result<K::Owned>> {
        self.sizes().map(|entry| entry.map(|(key, _)| key))
    }

    /// Counts the keys, at the cost of [`sizes`](Self::sizes).
    ///
    /// # Errors
    ///
    /// The first error of the scan, which [`count`](Iterator::count) would count as a key.
    pub fn try_count(self) -> Result<usize> {
        self.sizes().try_fold(0, |count, entry| entry.map(|_| count + 1))
    }

    fn step<T>(
        &mut self,
        direction: Direction,
        decode: impl FnOnce(&Scan, Content, &str) -> Result<T>,
    ) -> Option<Result<(K::Owned, T)>> {
        let name = self.layout.name();
        let next = match (self.scan.as_mut()?, self.lifecycle.check()) {
            (Err(error), _) => Some(Err(error.clone())),
            (_, Err(error)) => Some(Err(error)),
            (Ok(scan), Ok(())) => scan.step(&self.layout, direction).transpose().map(|row| {
                let (key, content) = row?;
                Ok((K::decode_key(key, name)?, decode(scan, content, name)?))
            }),
        };

        if !matches!(next, Some(Ok(_))) {
            self.scan = None;
        }
        next
    }
}

impl<K: KeyType, V: ValueType> Iterator for Iter<K, V> {
    type Item = Result<(K::Owned, V::Owned)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(Direction::Forward, Scan::decode::<V>)
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl<K: KeyType, V: ValueType> DoubleEndedIterator for Iter<K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(Direction::Backward, Scan::decode::<V>)
    }
}

impl<K: KeyType, V: ValueType> FusedIterator for Iter<K, V> {}

struct Sizes<K, V>(Iter<K, V>);

impl<K: KeyType, V: ValueType> Iterator for Sizes<K, V> {
    type Item = Result<(K::Owned, usize)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.step(Direction::Forward, |_, content, _| Ok(content.len()))
    }
}

impl<K: KeyType, V: ValueType> DoubleEndedIterator for Sizes<K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.step(Direction::Backward, |_, content, _| Ok(content.len()))
    }
}
