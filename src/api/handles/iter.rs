//! The double-ended iterators. Each takes a step of a `Scan`, and decodes, copies or lends what it
//! needs of the pair.

use std::iter::FusedIterator;
use std::marker::PhantomData;

use strandline_engine::Direction;

use super::scan::Scan;
use crate::{Bytes, Error, KeyType, Result, ValueType};

/// An iterator over keys and values in key order. Use [`rev`](Iterator::rev) or
/// [`next_back`](DoubleEndedIterator::next_back) to read from the end.
///
/// It reads the store as it was when the iterator was created, borrows nothing, and can move to
/// another thread. It ends after its first error, which is [`Error::Closed`] once
/// the store has been [closed](crate::Db::close). Like a [`Snapshot`](crate::Snapshot), it keeps
/// old data from being freed while it exists. It blocks on the disk, so async code should use an
/// [`AsyncIter`](crate::AsyncIter).
///
/// Each key of bytes costs an allocation, which [`next_ref`](Iter::next_ref) avoids.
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
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> std::fmt::Debug for Iter<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Iter").finish_non_exhaustive()
    }
}

impl<K: KeyType, V: ValueType> Iter<K, V> {
    pub(super) fn new(scan: Result<Scan>) -> Self {
        Self { scan: Some(scan), types: PhantomData }
    }

    /// Yields each key with the length of its stored value, in bytes.
    ///
    /// Large values are not read, except in a keyspace whose keys expire, where the deadline is
    /// stored with the value.
    pub fn sizes(self) -> impl DoubleEndedIterator<Item = Result<(K::Owned, usize)>> {
        Sizes(self.without_values())
    }

    /// Yields only the keys, at the cost of [`sizes`](Self::sizes).
    pub fn keys(self) -> Keys<K, V> {
        Keys(self.without_values())
    }

    /// Counts the keys. It reads what [`sizes`](Self::sizes) does, but copies and decodes nothing.
    ///
    /// # Errors
    ///
    /// The first error of the scan, which [`count`](Iterator::count) would count as a key.
    pub fn try_count(mut self) -> Result<usize> {
        if let Some(Ok(scan)) = &mut self.scan {
            scan.only_count();
        }
        let mut count = 0;
        while self.advance(Direction::Forward).transpose()?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    fn without_values(mut self) -> Self {
        if let Some(Ok(scan)) = &mut self.scan {
            scan.skip_values();
        }
        self
    }

    /// Moves to the next pair, and returns the scan that is on it.
    #[inline(always)]
    fn advance(&mut self, direction: Direction) -> Option<Result<&Scan>> {
        let Ok(scan) = self.scan.as_mut()? else { return self.scan.take()?.err().map(Err) };
        if let Err(error) = scan.check_open() {
            return self.end(Some(error));
        }
        match scan.advance(direction) {
            Ok(true) => self.scan.as_ref()?.as_ref().ok().map(Ok),
            Ok(false) => self.end(None),
            Err(error) => self.end(Some(error)),
        }
    }

    /// Ends the iterator, and returns its last item.
    #[inline(always)]
    fn end<T>(&mut self, error: Option<Error>) -> Option<Result<T>> {
        self.release();
        error.map(Err)
    }

    #[cold]
    fn release(&mut self) {
        self.scan = None;
    }

    #[inline(always)]
    fn decode_next<T>(
        &mut self,
        direction: Direction,
        decode: impl FnOnce(&Scan) -> Result<T>,
    ) -> Option<Result<T>> {
        match self.advance(direction)?.and_then(decode) {
            Ok(decoded) => Some(Ok(decoded)),
            Err(error) => self.end(Some(error)),
        }
    }
}

impl Iter {
    /// Like [`next`](Iterator::next), but lends the key and the value until the next call, and
    /// allocates nothing for them. It can be mixed with the other ways to advance.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// db.put("mars/deimos", "12 km")?;
    /// db.put("mars/phobos", "22 km")?;
    ///
    /// let mut moons = db.prefix("mars/");
    /// let mut bytes = 0;
    /// while let Some(pair) = moons.next_ref() {
    ///     let (key, value) = pair?;
    ///     bytes += key.len() + value.len();
    /// }
    /// assert_eq!(bytes, 32);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn next_ref(&mut self) -> Option<Result<(&[u8], &[u8])>> {
        Some(self.advance(Direction::Forward)?.map(Scan::pair))
    }

    /// Like [`next_ref`](Self::next_ref), from the end.
    #[inline]
    pub fn next_back_ref(&mut self) -> Option<Result<(&[u8], &[u8])>> {
        Some(self.advance(Direction::Backward)?.map(Scan::pair))
    }
}

impl<K: KeyType, V: ValueType> Iterator for Iter<K, V> {
    type Item = Result<(K::Owned, V::Owned)>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.decode_next(Direction::Forward, Scan::decode_pair::<K, V>)
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl<K: KeyType, V: ValueType> DoubleEndedIterator for Iter<K, V> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.decode_next(Direction::Backward, Scan::decode_pair::<K, V>)
    }
}

impl<K: KeyType, V: ValueType> FusedIterator for Iter<K, V> {}

/// An iterator over keys alone. See [`Iter::keys`].
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Keys<K = Bytes, V = Bytes>(Iter<K, V>);

impl<K, V> std::fmt::Debug for Keys<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl<V: ValueType> Keys<Bytes, V> {
    /// Lends the next key, like [`Iter::next_ref`].
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// db.put("mars/deimos", "12 km")?;
    /// assert_eq!(db.iter().keys().next_ref().transpose()?, Some(&b"mars/deimos"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn next_ref(&mut self) -> Option<Result<&[u8]>> {
        Some(self.0.advance(Direction::Forward)?.map(Scan::key))
    }

    /// Like [`next_ref`](Self::next_ref), from the end.
    #[inline]
    pub fn next_back_ref(&mut self) -> Option<Result<&[u8]>> {
        Some(self.0.advance(Direction::Backward)?.map(Scan::key))
    }
}

impl<K: KeyType, V: ValueType> Iterator for Keys<K, V> {
    type Item = Result<K::Owned>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.0.decode_next(Direction::Forward, Scan::decode_key::<K>)
    }
}

impl<K: KeyType, V: ValueType> DoubleEndedIterator for Keys<K, V> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.decode_next(Direction::Backward, Scan::decode_key::<K>)
    }
}

impl<K: KeyType, V: ValueType> FusedIterator for Keys<K, V> {}

struct Sizes<K, V>(Iter<K, V>);

impl<K: KeyType, V: ValueType> Iterator for Sizes<K, V> {
    type Item = Result<(K::Owned, usize)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.decode_next(Direction::Forward, Scan::decode_size::<K>)
    }
}

impl<K: KeyType, V: ValueType> DoubleEndedIterator for Sizes<K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.decode_next(Direction::Backward, Scan::decode_size::<K>)
    }
}
