//! The properties of a keyspace, and the rows of one whose keys expire. See
//! `docs/format/library.md`.
//!
//! The properties are the names of its types, and whether its keys expire. They are appended to the
//! keyspace's name in the engine's *catalogue*, which is its list of keyspaces. They are thus
//! created atomically with it, and every replica, checkpoint and backup has them.
//!
//! An ordinary keyspace stores each pair as it is. An expiring keyspace has two kinds of row:
//!
//! ```text
//! data row:   'd' key       ->  deadline value
//! index row:  'i' time key  ->  deadline
//! ```
//!
//! The *deadline* is the time at which the key expires. Reads use only the data row. The index rows
//! sort by time, and let the background job find expired keys without scanning the data.

use std::any::type_name;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use strandline_engine::KEYSPACE_NAME_LEN_MAX;

use super::losses::Guard;
use super::range::{Bounds, clip};
use crate::types::error::StorageError;
use crate::{Error, KEY_LEN_MAX, Result, VALUE_LEN_MAX, Value};

/// A data row is this tag and the key. Its value is the deadline and the value.
const DATA: u8 = b'd';
/// An index row is this tag, a time and the key, so that the rows that are due come first. Its
/// value is the deadline, or empty if that is the time.
const INDEX: u8 = b'i';

/// The bytes that precede the key and the value in a data row.
pub(crate) const TAG_LEN: usize = 1;
pub(crate) const DEADLINE_LEN: usize = size_of::<Deadline>();

/// The names of the store's own keyspaces start with this.
pub(crate) const RESERVED_PREFIX: &str = "strandline.";

/// The bytes of a stored name that are reserved for the separator and the flags, between the
/// keyspace's own name and its types.
const FLAGS_LEN_MAX: usize = 19;

/// The types of a keyspace that was created without any.
const UNTYPED: &str = "Bytes, Bytes";

/// The time at which a key expires, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline(pub u64);

impl Deadline {
    /// A deadline that has passed by any clock.
    pub(crate) const PAST: Self = Self(0);
    pub(crate) const NEVER: Self = Self(u64::MAX);

    pub(crate) fn after(now_ms: u64, ttl: Duration) -> Self {
        Self(now_ms.saturating_add(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)))
    }

    pub(crate) fn has_passed(self, now_ms: u64) -> bool {
        self.0 <= now_ms
    }

    pub(crate) fn to_time(self) -> Option<SystemTime> {
        let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(self.0));
        time.filter(|_| self != Self::NEVER)
    }

    /// Returns the time under which a put of `key` with this deadline is indexed.
    ///
    /// The deadline is rounded down, so that a renewal usually overwrites the index row of the
    /// previous put without reading it:
    ///
    /// ```text
    /// step = the largest power of two that is at most (time to live / 2), in ms, but at least 1
    /// time = deadline - (deadline + hash of key) % step
    /// ```
    ///
    /// For a time to live of one hour, the step is about 17 minutes, so the row is due 43 to 60
    /// minutes after the put. A key that is always renewed for the same time has at most five index
    /// rows.
    pub(crate) fn index_time(self, key: &[u8], now_ms: u64) -> Self {
        let step = 1 << (self.0.saturating_sub(now_ms) / 2).max(1).ilog2();

        // Without an offset, the rows of all keys would come due at the same moment.
        // Multiplying by this large odd number spreads the 32-bit hash over 64 bits.
        let offset = u64::from(crc32fast::hash(key)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self(self.0 - self.0.wrapping_add(offset) % step)
    }

    #[expect(clippy::big_endian_bytes, reason = "index rows must sort by deadline")]
    pub(crate) fn encode(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }

    #[expect(clippy::big_endian_bytes, reason = "index rows must sort by deadline")]
    fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (deadline, rest) = bytes.split_first_chunk()?;
        Some((Self(u64::from_be_bytes(*deadline)), rest))
    }
}

/// The names under which some types are recorded instead of their own, by their full Rust names.
/// See [`Db::with_type_name`](crate::Db::with_type_name).
#[derive(Clone, Debug, Default)]
pub(crate) struct TypeNames(BTreeMap<&'static str, String>);

impl TypeNames {
    pub(crate) fn insert<T>(&mut self, name: &str) -> Result<()> {
        // These characters have a meaning of their own in a keyspace's stored name.
        if name.is_empty() || name.contains(['\0', '+', '@']) {
            return Err(Error::InvalidArgument(format!("{name:?} cannot name a type")));
        }

        self.0.insert(type_name::<T>(), name.into());
        Ok(())
    }

    /// Returns the name under which `T` is recorded.
    fn of<T>(&self) -> String {
        let is_in_path = |letter: char| is_in_name(letter) || letter == ':';
        let mut rest = type_name::<T>();
        let mut replaced = String::new();

        while let Some(letter) = rest.chars().next() {
            // Only a whole type is replaced, so `Account` matches no part of `AccountId`.
            let found = self.0.iter().find_map(|(own, name)| {
                let after = rest.strip_prefix(own)?;
                let is_whole = !replaced.ends_with(is_in_path) && !after.starts_with(is_in_path);
                is_whole.then_some((name.as_str(), after))
            });
            let (part, after) = found.unwrap_or_else(|| rest.split_at(letter.len_utf8()));
            replaced.push_str(part);
            rest = after;
        }
        without_paths(&replaced)
    }
}

/// The name and the properties of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    name: String,
    types: String,
    expires: bool,
    /// Set in the layout of a handle whose values have fields. It is not stored.
    guard: Option<Arc<Guard>>,
}

impl Layout {
    pub(crate) fn new<K, V>(name: &str, expires: bool) -> Self {
        Self::with_type_names::<K, V>(name, expires, &TypeNames::default())
    }

    pub(crate) fn with_type_names<K, V>(name: &str, expires: bool, names: &TypeNames) -> Self {
        let types = [names.of::<K>(), names.of::<V>()].join(", ");
        Self { name: String::new(), types, expires, guard: None }.renamed(name)
    }

    /// Returns the layout of a keyspace with these [`type_names`](Self::type_names).
    pub(crate) fn described(name: &str, types: Option<&str>, expires: bool) -> Result<Self> {
        let types = types.unwrap_or(UNTYPED);
        if types.is_empty() || types.starts_with(['+', '@']) || types.contains('\0') {
            return Err(Error::InvalidArgument(format!("{types:?} cannot name two types")));
        }
        let layout = Self { name: name.into(), types: types.into(), expires, guard: None };
        layout.check_name().map(|()| layout.renamed(name))
    }

    /// Returns the recorded names of the types, unless both are plain bytes.
    pub(crate) fn type_names(&self) -> Option<&str> {
        Some(self.types.as_str()).filter(|types| *types != UNTYPED)
    }

    /// Returns the same properties under another name.
    pub(crate) fn renamed(&self, name: &str) -> Self {
        // If the names of the types do not fit, their hash is stored instead. That must not depend
        // on `expires`, which a later caller need not know when it opens the keyspace.
        let is_long = name.len() + FLAGS_LEN_MAX + self.types.len() > KEYSPACE_NAME_LEN_MAX;
        let types =
            if is_long && self.types != UNTYPED { self.types_hash() } else { self.types.clone() };
        Self { name: name.into(), types, ..self.clone() }
    }

    /// Returns what stands for the types where their names do not fit.
    fn types_hash(&self) -> String {
        // The names of two types are separated by a comma, which a hash does not have.
        if !self.types.contains(',') {
            return self.types.clone();
        }
        format!("{:08x}", crc32fast::hash(self.types.as_bytes()))
    }

    /// Decodes a name from the engine's catalogue. It is `NAME` for plain bytes, `NAME\0TYPES` with
    /// types, and `NAME\0+TYPES` if keys expire.
    pub(crate) fn decode(stored: &str) -> Self {
        let (name, attributes) = stored.split_once('\0').unwrap_or((stored, UNTYPED));
        let expiring = attributes.strip_prefix('+');
        let types = expiring.unwrap_or(attributes).into();
        Self { name: name.into(), types, expires: expiring.is_some(), guard: None }
    }

    /// Like [`decode`](Self::decode), but refuses a keyspace that an earlier version has bulk
    /// loaded. It may be incomplete.
    pub(crate) fn decode_supported(stored: &str) -> Result<Self> {
        let layout = Self::decode(stored);
        if layout.types.starts_with('@') {
            let reason = format!(
                "keyspace {:?} was bulk loaded by an earlier version; use that version to copy its \
                 pairs to an ordinary keyspace, and to drop it",
                layout.name
            );
            return Err(Error::Incompatible(StorageError::new(std::io::Error::other(reason))));
        }
        Ok(layout)
    }

    pub(crate) fn encode(&self) -> String {
        let Self { name, types, expires, .. } = self;
        if !expires && types == UNTYPED {
            return name.clone();
        }
        format!("{name}\0{}{types}", if *expires { "+" } else { "" })
    }

    /// Fails unless a program may use this name.
    pub(crate) fn check_name(&self) -> Result<()> {
        let name = &self.name;
        if name.is_empty() || name.contains('\0') || name.starts_with(RESERVED_PREFIX) {
            return Err(Error::InvalidArgument(format!("{name:?} cannot name a keyspace")));
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    #[inline]
    pub(crate) fn expires(&self) -> bool {
        self.expires
    }

    pub(crate) fn with_guard(self, guard: Option<Guard>) -> Self {
        Self { guard: guard.map(Arc::new), ..self }
    }

    pub(crate) fn guard(&self) -> Option<&Guard> {
        self.guard.as_deref()
    }

    /// Fails unless this keyspace can be used as `wanted`.
    pub(crate) fn check(&self, wanted: &Layout) -> Result<()> {
        // A keyspace that once had a long name knows only the hash of its types.
        if self.types != wanted.types && self.types != wanted.types_hash() {
            let found = &self.types;
            let wanted = &wanted.types;
            return Err(self.wrong_type(&format!(
                "it was created as <{found}>, not <{wanted}>; open it with its own types, or if \
                 one of them was renamed, give its original name to `Db::with_type_name`"
            )));
        }
        if wanted.expires && !self.expires {
            return Err(self.wrong_type("it was not created with `expiring_keyspace`"));
        }
        Ok(())
    }

    /// Returns the layout that an empty keyspace like this one gets when it is opened as `wanted`,
    /// if the two differ at most in their key types. Plain bytes never stand for a new type.
    pub(crate) fn successor(&self, wanted: &Layout) -> Option<Layout> {
        let values = |layout: &Layout| {
            let names = layout.type_names()?;
            Some(split_first(names).map_or(names, |(_, values)| values).to_owned())
        };
        let is_alike = values(self).is_some_and(|own| Some(own) == values(wanted));
        let forgets_keys = wanted.types.starts_with("Bytes,") && self.types != wanted.types;
        (is_alike && !forgets_keys && self.expires >= wanted.expires)
            .then(|| Self { expires: self.expires, ..wanted.clone() })
    }

    fn wrong_type(&self, reason: &str) -> Error {
        Error::WrongType { keyspace: self.name.clone(), reason: reason.into() }
    }

    /// Checks the lengths of a pair that gets a deadline, whose rows are longer than the pair.
    pub(crate) fn check_lengths(&self, key: &[u8], value: &[u8], deadline: Deadline) -> Result<()> {
        let key_overhead = if deadline == Deadline::NEVER { 1 } else { 1 + size_of::<Deadline>() };
        let limits = [
            ("key", key.len(), KEY_LEN_MAX - key_overhead),
            ("value", value.len(), VALUE_LEN_MAX - size_of::<Deadline>()),
        ];
        match limits.into_iter().find(|(_, len, limit)| len > limit) {
            Some((part, len, limit)) => Err(Error::InvalidArgument(format!(
                "{part} has {len} bytes, but the limit in the expiring keyspace {:?} is {limit}",
                self.name
            ))),
            None => Ok(()),
        }
    }

    /// Returns the key of the row that holds `key`.
    #[inline]
    pub(crate) fn row_key<'a>(&self, key: Cow<'a, [u8]>) -> Cow<'a, [u8]> {
        let key = clip(key);
        if self.expires { data_key(&key).into() } else { key }
    }

    /// Returns the range of the rows that hold the keys in `bounds`.
    pub(crate) fn row_bounds(&self, bounds: Bounds) -> Bounds {
        if !self.expires {
            return bounds;
        }
        let tagged = |key: Vec<u8>| self.row_key(key.into()).into_owned();
        Bounds { start: tagged(bounds.start), end: Some(bounds.end.map_or(vec![DATA + 1], tagged)) }
    }

    /// Returns the range of rows to delete for the keys in `bounds`. If those are all keys, it
    /// includes the index rows.
    pub(crate) fn rows_to_delete(&self, bounds: Bounds) -> Bounds {
        let is_all = bounds == Bounds::default();
        let rows = self.row_bounds(bounds);
        if is_all { Bounds { end: None, ..rows } } else { rows }
    }

    /// Reverses [`row_key`](Self::row_key). An index row has no key, and neither has the bound
    /// after all data rows.
    pub(crate) fn key_of(&self, mut row_key: Vec<u8>) -> Option<Vec<u8>> {
        let is_data = !self.expires || !row_key.is_empty() && row_key.remove(0) == DATA;
        is_data.then_some(row_key)
    }

    /// Splits the value of a data row.
    pub(crate) fn split(&self, row: Value) -> Result<(Deadline, Value)> {
        if !self.expires {
            return Ok((Deadline::NEVER, row));
        }
        Ok((self.deadline_of(&row)?, row.without_first(DEADLINE_LEN)))
    }

    /// Returns the deadline in the value of a data row of an expiring keyspace.
    pub(crate) fn deadline_of(&self, row: &[u8]) -> Result<Deadline> {
        let split = Deadline::decode(row).ok_or_else(|| self.wrong_type("a row has no deadline"));
        Ok(split?.0)
    }

    /// Like [`split`](Self::split), unless the row has expired.
    pub(crate) fn live(&self, row: Value, now_ms: u64) -> Result<Option<(Deadline, Value)>> {
        Ok(Some(self.split(row)?).filter(|(deadline, _)| !deadline.has_passed(now_ms)))
    }
}

/// Returns the key of the row that holds `key` in an expiring keyspace.
pub(crate) fn data_key(key: &[u8]) -> Vec<u8> {
    [&[DATA], key].concat()
}

pub(crate) fn index_key(deadline: Deadline, key: &[u8]) -> Vec<u8> {
    [&[INDEX], &deadline.encode()[..], key].concat()
}

/// Reverses [`index_key`].
pub(crate) fn split_index_key(row_key: &[u8]) -> Option<(Deadline, &[u8])> {
    Deadline::decode(row_key.strip_prefix(&[INDEX])?)
}

/// Returns the deadline for which an index row with this `time` and `value` was written.
pub(crate) fn indexed_deadline(time: Deadline, value: &[u8]) -> Deadline {
    Deadline::decode(value).map_or(time, |(deadline, _)| deadline)
}

/// Returns the range of all index rows.
pub(crate) fn index_bounds() -> Bounds {
    Bounds::of_prefix(&[INDEX])
}

/// Returns the range of the index rows whose times have passed.
pub(crate) fn due_bounds(now_ms: u64) -> Bounds {
    Bounds { start: vec![INDEX], end: Some(index_key(Deadline(now_ms + 1), b"")) }
}

/// Splits a list of types at its first comma outside of all brackets.
pub(crate) fn split_first(names: &str) -> Option<(&str, &str)> {
    let mut depth = 0;
    let (first, rest) = names.split_once(|letter| {
        depth += i32::from("(<[".contains(letter)) - i32::from(")>]".contains(letter));
        letter == ',' && depth == 0
    })?;
    Some((first, rest.trim_start()))
}

/// Removes the modules from the name of a type, so that the type can move between them.
pub(crate) fn without_paths(name: &str) -> String {
    // Any other `Bytes` is encoded, so it must not pass for the raw type.
    if name.ends_with("::Bytes") && name != type_name::<crate::Bytes>() {
        return "::Bytes".into();
    }

    let mut parts: Vec<_> = name.split("::").collect();
    let last = parts.pop().unwrap_or_default();
    parts.into_iter().map(|part| part.trim_end_matches(is_in_name)).chain([last]).collect()
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bytes;

    #[test]
    fn renewals_share_a_few_index_rows_in_the_second_half_of_the_time_to_live() {
        for ttl in [0, 1, 7, 4095, 4096, 30 * 86_400_000, u64::MAX / 4] {
            let mut times = std::collections::BTreeSet::new();
            for now_ms in (0..1000).map(|step| 1_700_000_000_000 + ttl / 1000 * step) {
                let time = Deadline(now_ms + ttl).index_time(b"key", now_ms);
                assert!((now_ms + ttl / 2..=now_ms + ttl).contains(&time.0));
                times.insert(time);
            }
            assert!(times.len() <= 5, "{ttl}: {times:?}");
        }
    }

    #[test]
    fn attributes_and_rows_have_a_fixed_encoding() {
        let long = "n".repeat(228);
        let golden = [
            (Layout::new::<Bytes, Bytes>("a", false), "a".into()),
            (Layout::new::<Bytes, Bytes>("a", true), "a\0+Bytes, Bytes".into()),
            (Layout::new::<(String, u8), Vec<i8>>("a", false), "a\0(String, u8), Vec<i8>".into()),
            (Layout::new::<u128, u128>(&long, true), format!("{long}\0+9b5194a1")),
        ];
        for (layout, stored) in golden {
            assert_eq!(layout.encode(), stored);
            assert_eq!(Layout::decode(&stored), layout);
        }

        let layout = Layout::new::<Bytes, Bytes>("a", true);
        assert_eq!(*layout.row_key(b"key".into()), *b"dkey");
        assert_eq!(index_key(Deadline(0x102), b"key"), b"i\0\0\0\0\0\0\x01\x02key");
    }
}
