//! Ranges of keys: the public `KeyRange`, and the half-open `Bounds` of bytes to which it is
//! converted.
//!
//! The next key after `k` is `k` followed by a zero byte. That turns any range into a half-open
//! one.

use std::borrow::Cow;
use std::ops::{self, Bound, RangeBounds};

use strandline_engine as engine;
use strandline_engine::{Direction, KeyspaceId, Pair, Range, Read};

use super::traits::{AsKey, Bytes};
use crate::{Error, KEY_LEN_MAX, Result};

/// A key of this length is longer than every stored key, and than the key that follows one.
const CLIPPED_LEN: usize = KEY_LEN_MAX + 2;

/// Shortens a key that is far too long to be stored, so that a read does not copy all of it. The
/// result is not stored either, and has the same place among the keys that are.
#[inline]
pub(crate) fn clip(key: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    if key.len() > CLIPPED_LEN { key[..CLIPPED_LEN].to_vec().into() } else { key }
}

/// Refuses a key that [`clip`] would shorten, so that the error of a write gives its real length.
#[inline]
pub(crate) fn check_unclipped(key: &[u8]) -> Result<()> {
    let len = key.len();
    if len > CLIPPED_LEN { Err(engine::Error::KeyLength { len }.into()) } else { Ok(()) }
}

/// A range of keys in Rust's syntax: `..`, `a..`, `..b`, `..=b`, `a..b`, `a..=b`, or a pair of
/// [`Bound`]s. The keys can be anything that is [`AsKey`]. A range that ends before it starts
/// is empty. A range of a type that does not keep its [order](crate::KeyType#order) is refused.
///
/// This trait takes the place of [`RangeBounds`], with which `..` and byte strings would need type
/// annotations. You do not have to import it.
pub trait KeyRange<K = Bytes> {
    #[doc(hidden)]
    fn bounds(&self, has_prefix: HasPrefix<'_>) -> Result<[Bound<Cow<'_, [u8]>>; 2]>;
}

/// Returns whether the keyspace has a key that starts with these bytes.
pub(crate) type HasPrefix<'a> = &'a mut dyn FnMut(&[u8]) -> Result<bool>;

impl<K> KeyRange<K> for ops::RangeFull {
    fn bounds(&self, _: HasPrefix<'_>) -> Result<[Bound<Cow<'_, [u8]>>; 2]> {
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

fn encode_both<'a, K, T: AsKey<K>>(
    keys: [Bound<&'a T>; 2],
    has_prefix: HasPrefix<'_>,
) -> Result<[Bound<Cow<'a, [u8]>>; 2]> {
    let mut bounds = [encode::<K, T>(keys[0])?, encode::<K, T>(keys[1])?];
    let mut parts =
        keys.map(|key| key_of(&key).map(|key| key.unordered_parts()).unwrap_or_default());

    // All keys in the range start like both bounds, so the order of that much does not matter.
    for parts in &mut parts {
        parts.retain(|part| {
            let [start, end] = bounds.each_ref().map(|bound| key_of(bound)?.get(..part.bytes.end));
            start != end
        });
    }

    // Bounds that ascend within a wrapper show that it hides no `Reverse`.
    if parts.iter().all(|parts| !parts.is_empty())
        && let [Some(start), Some(end)] = bounds.each_ref().map(key_of)
        && start < end
    {
        let shared = start.iter().zip(end.iter()).take_while(|(low, high)| low == high).count();
        let decides = |part: &Unordered| part.is_wrapper && part.bytes.contains(&shared);
        if let [Some(low), Some(high)] =
            parts.each_ref().map(|parts| parts.iter().position(decides))
        {
            parts[0].remove(low);
            parts[1].remove(high);
        }
    }

    for (bound, parts) in bounds.iter_mut().zip(parts) {
        if let Bound::Included(key) | Bound::Excluded(key) = bound {
            order(key, parts, has_prefix)?;
        }
    }
    Ok(bounds)
}

/// Fails unless the bound `key` divides the stored keys as its type would, despite these `parts`.
fn order(key: &mut Cow<'_, [u8]>, parts: Vec<Unordered>, has_prefix: HasPrefix<'_>) -> Result<()> {
    for part in parts {
        let (before, date) = key.split_at(part.bytes.start);
        if !part.is_date
            || has_prefix(&[before, b"+"].concat())?
            || has_prefix(&[before, b"-"].concat())?
        {
            return Err(part.error());
        }

        // No stored year has a sign, so one that has is beyond them all. `:` follows the digits.
        if let Some(beyond @ (b'+' | b'-')) = date.first() {
            *key = [before, if *beyond == b'+' { b":" } else { b"-" }].concat().into();
            break;
        }
    }
    Ok(())
}

fn key_of<T>(bound: &Bound<T>) -> Option<&T> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}

/// Encodes the key at which a cursor starts, which is the bound of a range without another.
pub(crate) fn seek_key<'a, K>(
    key: &'a impl AsKey<K>,
    has_prefix: HasPrefix<'_>,
) -> Result<Cow<'a, [u8]>> {
    let mut encoded = key.to_key()?;
    order(&mut encoded, key.unordered_parts(), has_prefix).map(|()| encoded)
}

/// A part of a key whose bytes do not sort like its type.
#[derive(Debug)]
pub struct Unordered {
    pub(crate) rust_type: &'static str,
    /// Its place in the encoded key.
    pub(crate) bytes: ops::Range<usize>,
    /// Whether only the years before 0 and after 9999 are out of order.
    pub(crate) is_date: bool,
    /// Whether it passes on something that is in order, or else the `Reverse` of that.
    pub(crate) is_wrapper: bool,
}

impl Unordered {
    fn error(&self) -> Error {
        let cause = if self.is_date {
            "a stored key has a year before 0 or after 9999"
        } else if self.is_wrapper {
            "it could hide a `Reverse` (give the range both bounds, which first differ in this \
             wrapper and ascend there, as in `Id(7)..=Id(u64::MAX)`; or derive `Serialize` without \
             `transparent` or `into`, which stores the same bytes)"
        } else {
            "its stored form may not sort like it (for a wrapper, derive `Serialize` without \
             `transparent` or `into`, which stores the same bytes)"
        };
        Error::InvalidArgument(format!(
            "a range of `{}` could hold the wrong keys, because {cause}; filter `iter()` instead, \
             or convert the keyspace to keys that are numbers or strings; for the order of the \
             stored bytes, pass the result of `AsKey::to_key` to a `Db::raw_keyspace`",
            self.rust_type
        ))
    }
}

macro_rules! key_range {
    ($($range:ty),*) => {$(
        impl<K, T: AsKey<K>> KeyRange<K> for $range {
            fn bounds(&self, has_prefix: HasPrefix<'_>) -> Result<[Bound<Cow<'_, [u8]>>; 2]> {
                encode_both::<K, T>([self.start_bound(), self.end_bound()], has_prefix)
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
    pub(crate) fn of<K>(range: &impl KeyRange<K>, has_prefix: HasPrefix<'_>) -> Result<Self> {
        range.bounds(has_prefix).map(Self::clipped)
    }

    /// Like [`of`](Self::of), for a write.
    pub(crate) fn to_delete<K>(
        range: &impl KeyRange<K>,
        has_prefix: HasPrefix<'_>,
    ) -> Result<Self> {
        let bounds = range.bounds(has_prefix)?;
        for key in bounds.iter().filter_map(key_of) {
            check_unclipped(key)?;
        }
        Ok(Self::clipped(bounds))
    }

    fn clipped(bounds: [Bound<Cow<'_, [u8]>>; 2]) -> Self {
        let [start, end] = bounds.map(|bound| bound.map(|key| clip(key).into_owned()));
        Self::between(start, end)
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

    /// Returns a range without any key.
    pub(crate) fn empty() -> Self {
        Self { start: Vec::new(), end: Some(Vec::new()) }
    }

    pub(crate) fn of_range(Range { start, end, .. }: Range) -> Self {
        Self::between(start, end)
    }

    pub(crate) fn of_key(key: &[u8]) -> Self {
        Self { start: key.to_vec(), end: Some([key, &[0]].concat()) }
    }

    pub(crate) fn of_prefix(prefix: &[u8]) -> Self {
        Self::of_range(Range::prefix(&clip(prefix.into())[..]))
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

    /// Shrinks the range to the keys that follow `key` in `direction`.
    pub(crate) fn pass(&mut self, key: &[u8], direction: Direction) {
        let is_forward = direction == Direction::Forward;
        let bound = if is_forward { &mut self.start } else { self.end.get_or_insert_default() };
        bound.clear();
        bound.extend_from_slice(key);
        if is_forward {
            bound.push(0);
        }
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
