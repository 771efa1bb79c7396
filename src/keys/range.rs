//! Ranges of keys: the public `KeyRange`, and the half-open `Bounds` of bytes to which it is
//! converted.
//!
//! The next key after `k` is `k` followed by a zero byte. That turns any range into a half-open
//! one.

use std::borrow::Cow;
use std::ops::{self, Bound, RangeBounds};

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Pair, Range, Read};

use super::traits::{AsKey, Bytes};
use crate::Result;

/// A range of keys in Rust's syntax: `..`, `a..`, `..b`, `..=b`, `a..b`, `a..=b`, or a pair of
/// [`Bound`]s. The keys can be anything that is [`AsKey`]. A range that ends before it starts
/// is empty.
///
/// This trait takes the place of [`RangeBounds`], with which `..` and byte strings would need type
/// annotations. You do not have to import it.
pub trait KeyRange<K = Bytes> {
    #[doc(hidden)]
    fn bounds(&self) -> Result<[Bound<Cow<'_, [u8]>>; 2]>;
}

impl<K> KeyRange<K> for ops::RangeFull {
    fn bounds(&self) -> Result<[Bound<Cow<'_, [u8]>>; 2]> {
        Ok([Bound::Unbounded, Bound::Unbounded])
    }
}

fn encode<K, T: AsKey<K>>(bound: Bound<&T>) -> Result<Bound<Cow<'_, [u8]>>> {
    Ok(match bound {
        Bound::Included(key) => Bound::Included(key.to_key()?),
        Bound::Excluded(key) => Bound::Excluded(key.to_key()?),
        Bound::Unbounded => Bound::Unbounded,
    })
}

macro_rules! key_range {
    ($($range:ty),*) => {$(
        impl<K, T: AsKey<K>> KeyRange<K> for $range {
            fn bounds(&self) -> Result<[Bound<Cow<'_, [u8]>>; 2]> {
                Ok([encode::<K, T>(self.start_bound())?, encode::<K, T>(self.end_bound())?])
            }
        }
    )*};
}

key_range!(
    ops::Range<T>,
    ops::RangeInclusive<T>,
    ops::RangeFrom<T>,
    ops::RangeTo<T>,
    ops::RangeToInclusive<T>,
    (Bound<T>, Bound<T>)
);

/// A half-open range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// The inclusive lower bound. The empty string is below every key.
    pub start: Vec<u8>,
    /// The exclusive upper bound, if there is one.
    pub end: Option<Vec<u8>>,
}

impl Bounds {
    pub(crate) fn of<K>(range: &impl KeyRange<K>) -> Result<Self> {
        let [start, end] = range.bounds()?;
        Ok(Self::between(start.map(Cow::into_owned), end.map(Cow::into_owned)))
    }

    pub(crate) fn between(start: Bound<Vec<u8>>, end: Bound<Vec<u8>>) -> Self {
        let successor = |key: Vec<u8>| [key, vec![0]].concat();
        Self {
            start: match start {
                Bound::Included(key) => key,
                Bound::Excluded(key) => successor(key),
                Bound::Unbounded => Vec::new(),
            },
            end: match end {
                Bound::Included(key) => Some(successor(key)),
                Bound::Excluded(key) => Some(key),
                Bound::Unbounded => None,
            },
        }
    }

    pub(crate) fn of_key(key: &[u8]) -> Self {
        Self { start: key.to_vec(), end: Some([key, &[0]].concat()) }
    }

    pub(crate) fn of_prefix(prefix: &[u8]) -> Self {
        let Range { start, end, .. } = Range::prefix(prefix);
        Self::between(start, end)
    }

    pub(crate) fn to_range(&self) -> Range {
        Range::half_open(&self.start, self.end.as_deref())
    }

    pub(crate) fn is_one_key(&self) -> bool {
        self.end.as_ref().and_then(|end| end.strip_prefix(&self.start[..])) == Some(&[0])
    }

    /// Iterates over the pairs that `state` has in this range.
    pub(crate) fn pairs<'a>(
        &self,
        state: &'a dyn Read,
        keyspace: KeyspaceId,
    ) -> Box<dyn Iterator<Item = engine::Result<Pair>> + 'a> {
        if !self.is_one_key() {
            return state.range(keyspace, self.to_range());
        }

        // A point lookup can use the Bloom filters, which a scan cannot.
        let value = state.get(keyspace, &self.start).transpose();
        Box::new(value.map(|value| Ok((self.start.clone(), value?))).into_iter())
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

    /// Returns the keys that are also in `outer`.
    pub(crate) fn within(mut self, outer: &Bounds) -> Self {
        if self.start < outer.start {
            self.start.clone_from(&outer.start);
        }
        if outer.end.as_ref().is_some_and(|end| self.ends_after(end)) {
            self.end.clone_from(&outer.end);
        }
        self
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
