//! The read interface that views and state machines share.

use std::ops::{Bound, Deref, RangeBounds};
use std::sync::Arc;

use crate::{KeyspaceId, Result};

/// A value that was read. It shares memory with the block or memtable that it came from, so cloning
/// is cheap. It is compared, ordered and hashed like its bytes.
#[derive(Clone)]
pub struct Value {
    /// The buffer that holds the bytes.
    owner: Owner,
    /// The part of the buffer that is the value.
    range: std::ops::Range<usize>,
}

#[derive(Clone)]
enum Owner {
    Any(Arc<dyn AsRef<[u8]> + Send + Sync>),
    /// A slice needs one allocation, where a vector behind a pointer needs two.
    Slice(Arc<[u8]>),
    /// Unlike `Any`, this is read without a virtual call.
    Buffer(Arc<Vec<u8>>),
}

impl Value {
    /// Creates a value from `range` of the bytes of `owner`.
    ///
    /// # Panics
    ///
    /// If the range is out of bounds.
    pub fn new(owner: Arc<dyn AsRef<[u8]> + Send + Sync>, range: std::ops::Range<usize>) -> Self {
        assert!(range.start <= range.end, "a value's range is ordered");
        assert!(range.end <= (*owner).as_ref().len(), "a value is within its buffer");
        Self { owner: Owner::Any(owner), range }
    }

    /// Creates a value from the bytes of `owner` after the first `start`.
    #[doc(hidden)]
    #[inline]
    pub fn tail_of(owner: Arc<[u8]>, start: usize) -> Self {
        assert!(start <= owner.len(), "a value is within its buffer");
        Self { range: start..owner.len(), owner: Owner::Slice(owner) }
    }

    /// Like [`new`](Value::new), for a slice.
    pub(crate) fn part_of(owner: Arc<[u8]>, range: std::ops::Range<usize>) -> Self {
        assert!(owner.get(range.clone()).is_some(), "a value is within its buffer");
        Self { owner: Owner::Slice(owner), range }
    }

    /// Like [`new`](Value::new), for a vector.
    #[inline]
    pub(crate) fn in_buffer(owner: Arc<Vec<u8>>, range: std::ops::Range<usize>) -> Self {
        assert!(owner.get(range.clone()).is_some(), "a value is within its buffer");
        Self { owner: Owner::Buffer(owner), range }
    }

    /// Sets `place` to `range` of `buffer`. If it has a part of that buffer already, as it usually
    /// does in a scan, no reference count is written.
    #[inline(always)]
    pub(crate) fn share(
        place: &mut Option<Self>,
        buffer: &Arc<Vec<u8>>,
        range: std::ops::Range<usize>,
    ) {
        match place {
            Some(Self { owner: Owner::Buffer(held), range: part }) if Arc::ptr_eq(held, buffer) => {
                *part = range;
            }
            _ => *place = Some(Self::in_buffer(Arc::clone(buffer), range)),
        }
    }

    /// Returns the value without its first `len` bytes.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn without_first(mut self, len: usize) -> Self {
        assert!(len <= self.range.len(), "a value is within its buffer");
        self.range.start += len;
        self
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        let range = 0..bytes.len();
        Self { owner: Owner::Buffer(Arc::new(bytes)), range }
    }
}

impl Deref for Value {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.owner {
            Owner::Any(owner) => &(**owner).as_ref()[self.range.clone()],
            Owner::Slice(owner) => &owner[self.range.clone()],
            Owner::Buffer(owner) => &owner[self.range.clone()],
        }
    }
}

impl std::fmt::Debug for Value {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Value({})", self.escape_ascii())
    }
}

impl AsRef<[u8]> for Value {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Value {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}

impl Eq for Value {}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (**self).cmp(&**other)
    }
}

impl std::hash::Hash for Value {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl std::borrow::Borrow<[u8]> for Value {
    fn borrow(&self) -> &[u8] {
        self
    }
}

/// A key and its value.
pub type Pair = (Vec<u8>, Value);

/// The direction of an iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// In ascending key order.
    Forward,
    /// In descending key order.
    Backward,
}

/// A range of keys and the order in which to visit them.
#[derive(Clone, Debug)]
pub struct Range {
    /// The lower bound, in both directions.
    pub start: Bound<Vec<u8>>,
    /// The upper bound, in both directions.
    pub end: Bound<Vec<u8>>,
    /// The order of iteration.
    pub direction: Direction,
}

impl Range {
    /// Returns the range of all keys, in ascending order.
    pub fn all() -> Self {
        Self { start: Bound::Unbounded, end: Bound::Unbounded, direction: Direction::Forward }
    }

    /// Returns the keys from `start` up to but excluding `end`, in ascending order.
    pub fn half_open(start: &[u8], end: Option<&[u8]>) -> Self {
        let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.to_vec()));
        Self { start: Bound::Included(start.to_vec()), end, direction: Direction::Forward }
    }

    /// Returns the range of keys that start with `prefix`, in ascending order.
    pub fn prefix(prefix: &[u8]) -> Self {
        let mut end = prefix.to_vec();
        while end.last() == Some(&u8::MAX) {
            end.pop();
        }
        let end = match end.last_mut() {
            Some(last) => {
                *last += 1;
                Bound::Excluded(end)
            }
            None => Bound::Unbounded,
        };
        Self { start: Bound::Included(prefix.to_vec()), end, direction: Direction::Forward }
    }

    /// Returns the same range in descending order.
    #[must_use]
    pub fn backward(mut self) -> Self {
        self.direction = Direction::Backward;
        self
    }

    /// Returns whether `key` is within the bounds.
    pub fn contains(&self, key: &[u8]) -> bool {
        let [start, end] = [&self.start, &self.end].map(|bound| bound.as_ref().map(Vec::as_slice));
        RangeBounds::<[u8]>::contains(&(start, end), key)
    }
}

/// An item of [`Read::range_bounded`].
#[derive(Clone, Debug)]
pub enum ScanItem {
    /// A key and its value.
    Pair(Pair),
    /// The scan reached its limit on skipped keys. This is the last item.
    Paused {
        /// The first key that was not examined. It may turn out to be deleted. To continue, scan
        /// again with this key as the inclusive bound.
        resume_at: Vec<u8>,
    },
}

/// Reads from one consistent state.
pub trait Read {
    /// Returns the value of `key`, or `None` if the key does not exist.
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>>;
    /// Iterates over the pairs in `range`. The iterator ends after its first error.
    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a>;

    /// Looks up a keyspace by name. A state without a catalogue knows none.
    fn find_keyspace(&self, _name: &str) -> Option<KeyspaceId> {
        None
    }

    /// Returns whether the keyspace exists. A state without a catalogue accepts any.
    fn has_keyspace(&self, _keyspace: KeyspaceId) -> bool {
        true
    }

    /// Like [`range`](Read::range), but pauses after skipping `skip_limit` deleted keys in total,
    /// so that the work is bounded by that limit plus the number of pairs taken. A scan always
    /// makes progress, even with a limit of 0.
    ///
    /// Where a scan pauses depends on compaction and differs between replicas. Only a
    /// [`View`](crate::View) pauses; reads inside a state machine ignore the limit.
    fn range_bounded<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
        _skip_limit: usize,
    ) -> Box<dyn Iterator<Item = Result<ScanItem>> + 'a> {
        Box::new(self.range(keyspace, range).map(|pair| pair.map(ScanItem::Pair)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_of_ff_bytes_has_an_end() {
        let range = Range::prefix(&[1, 0xff, 0xff]);
        assert!(range.contains(&[1, 0xff, 0xff, 9]));
        assert!(!range.contains(&[2]));
        assert!(Range::prefix(&[0xff]).contains(&[0xff, 0xff]));
    }
}
