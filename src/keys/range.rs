//! Ranges of keys.

use std::ops::{self, Bound, RangeBounds};

use strandline_engine::Range;

/// A range of keys in Rust's syntax: `..`, `a..`, `..b`, `..=b`, `a..b`, `a..=b`, or a pair of
/// [`Bound`]s. The keys can be anything that is `AsRef<[u8]>`. A range that ends before it starts
/// is empty.
///
/// This trait takes the place of [`RangeBounds`], with which `..` and byte strings would need type
/// annotations. You do not have to import it.
pub trait KeyRange {
    /// Returns the lower and the upper bound.
    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>);
}

impl KeyRange for ops::RangeFull {
    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

macro_rules! key_range {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> KeyRange for $range {
            fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
                (self.start_bound().map(K::as_ref), self.end_bound().map(K::as_ref))
            }
        }
    )*};
}

key_range!(
    ops::Range<K>,
    ops::RangeInclusive<K>,
    ops::RangeFrom<K>,
    ops::RangeTo<K>,
    ops::RangeToInclusive<K>,
    (Bound<K>, Bound<K>)
);

/// A half-open range of keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bounds {
    /// The inclusive lower bound. The empty string is below every key.
    pub start: Vec<u8>,
    /// The exclusive upper bound, if there is one.
    pub end: Option<Vec<u8>>,
}

impl Bounds {
    pub(crate) fn of(range: &impl KeyRange) -> Self {
        let successor = |key: &[u8]| [key, &[0]].concat();
        let (start, end) = range.bounds();
        Self {
            start: match start {
                Bound::Included(key) => key.to_vec(),
                Bound::Excluded(key) => successor(key),
                Bound::Unbounded => Vec::new(),
            },
            end: match end {
                Bound::Included(key) => Some(successor(key)),
                Bound::Excluded(key) => Some(key.to_vec()),
                Bound::Unbounded => None,
            },
        }
    }

    pub(crate) fn of_key(key: &[u8]) -> Self {
        Self { start: key.to_vec(), end: Some([key, &[0]].concat()) }
    }

    pub(crate) fn of_prefix(prefix: &[u8]) -> Self {
        let Range { start, end, .. } = Range::prefix(prefix);
        Self::of(&(start, end))
    }

    pub(crate) fn to_range(&self) -> Range {
        Range::half_open(&self.start, self.end.as_deref())
    }

    pub(crate) fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && self.ends_after(key)
    }

    /// Raises the upper bound to `end`, if that is higher.
    pub(crate) fn extend_to(&mut self, end: Option<&[u8]>) {
        if end.is_none_or(|end| !self.ends_after(end)) {
            self.end = end.map(<[u8]>::to_vec);
        }
    }

    /// Returns the total length of both bounds.
    pub(crate) fn key_bytes(&self) -> usize {
        self.start.len() + self.end.as_ref().map_or(0, Vec::len)
    }
}
