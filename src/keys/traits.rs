//! The types of a keyspace's keys and values, and the arguments that stand for them.

use std::borrow::Cow;
use std::sync::Arc;

use super::losses::Lost;
use super::range::Unordered;
use super::schema::shape::Description;
use crate::{Result, Value};

/// The default type of keys and values, which are stored as they are.
///
/// Anything that is `AsRef<[u8]>` can be passed. Reads return a `Vec<u8>` for a key, and a
/// [`Value`] for a value.
#[derive(Clone, Copy, Debug)]
pub enum Bytes {}

/// A type that the keys of a [`Keyspace`](crate::Keyspace) can have.
///
/// Besides [`Bytes`], the feature `typed` admits all types that implement `Serialize`,
/// `Deserialize` and `PartialEq`. Keys sort by their serialised fields, and variants in the order
/// of their declaration, whatever the type's `Ord` says. `-0.0` and `0.0` are different keys.
/// `Reverse` and hash tables, including `IndexMap` and `IndexSet`, are refused. So are the
/// attributes of `serde` that need the names of fields, such as `flatten`. `serde` supports arrays
/// of up to 32 elements.
///
/// A key that would not be read back as itself is refused, in writes and in reads. That applies to
/// NaN, and to a sequence with an element that starts with an empty string or sequence. If elements
/// can be empty, wrap them in `Some`, as in `Vec<Option<String>>`, which keeps their order.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize, PartialEq)]
/// struct Tide {
///     port: String,
///     hour: i32,
/// }
///
/// # let db = strandline::Db::temporary()?;
/// let tides = db.typed_keyspace::<Tide, String>("tides")?;
/// tides.put(Tide { port: "Brest".into(), hour: 10 }, "high")?;
/// tides.put(Tide { port: "Brest".into(), hour: -2 }, "low")?;
/// assert_eq!(tides.iter().next().unwrap()?.0.hour, -2);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Order
///
/// Some types do not sort like their stored form: paths, `time::OffsetDateTime`, and most types
/// that format themselves as text, such as `chrono::DateTime`. A wrapper with `transparent` or
/// `into` could hide one, unless it holds a string. Such keys can be put, read and scanned in their
/// stored order. But a range or a seek that depends on their order fails with
/// [`InvalidArgument`](crate::Error::InvalidArgument). Numbers, strings, plain newtypes, UUIDs,
/// `SystemTime` and the addresses of `std::net` have ranges. So have the dates and times without a
/// zone of `chrono` and `jiff`, while no stored year is before 0 or after 9999.
///
/// A wrapper of a number has the ranges whose two bounds first differ in it, and ascend there, such
/// as `Id(7)..=Id(u64::MAX)`. Such a range holds the numbers between its bounds.
///
/// # Changing a key type
///
/// Keys are stored without the names or types of their fields. A keyspace therefore records the
/// shape of its key type, and opening it fails with [`WrongType`](crate::Error::WrongType) if a
/// later version would misread the keys. You can add variants at the end of an enum, rename fields,
/// and wrap a field in a newtype. A renamed variant needs its old name, as `#[serde(rename)]` or
/// `alias`. For any other change, copy the pairs to a new keyspace, and
/// [swap](crate::Db::swap_keyspaces) the two. An empty keyspace is instead created again with the
/// new key type, unless that is [`Bytes`], and its earlier handles fail.
///
/// # Limitations
///
/// The shape is what the type's `Deserialize` asks for, which the store calls with made-up data.
///
/// - It does not show what the type's own code makes of a number or a text, such as its unit. The
///   opening only tries the type on a few stored keys.
/// - A wrapper that holds a string sorts like that string, even if it hides a `Reverse`.
/// - In a tuple, it ends at a field that accepts none of that data. A struct has no such limit.
pub trait KeyType: 'static {
    /// The type that a read returns.
    type Owned;

    #[doc(hidden)]
    fn decode_key(key: impl AsRef<[u8]> + Into<Vec<u8>>, keyspace: &str) -> Result<Self::Owned>;

    /// Returns whether a stored key is the one that a lookup of its decoded form would find.
    #[doc(hidden)]
    fn is_found_again(_key: &[u8]) -> Result<bool, String> {
        Ok(true)
    }

    #[doc(hidden)]
    fn describe_key() -> Option<Arc<Description>> {
        None
    }
}

/// A type that the values of a [`Keyspace`](crate::Keyspace) can have.
///
/// Besides [`Bytes`], the feature `typed` admits all types that implement `Serialize` and
/// `Deserialize`. They are stored as MessagePack, with the names of their fields. A later version
/// of a struct can therefore read old values if its new fields have defaults.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Moon {
///     planet: String,
/// }
///
/// # let db = strandline::Db::temporary()?;
/// let moons = db.typed_keyspace::<u32, Moon>("moons")?;
/// moons.put(1, Moon { planet: "Mars".into() })?;
/// assert_eq!(moons.get(1)?.unwrap().planet, "Mars");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Changing a value type
///
/// A stored value is read as it was written, or the call fails. Two checks see to that:
///
/// 1. A keyspace records the shape of each version of its type. Opening it fails with
///    [`WrongType`](crate::Error::WrongType) if a new version renames a field or variant, changes
///    the type of a field without widening it, or adds a required field. An empty keyspace is
///    created again instead, and its earlier handles fail.
/// 2. Before a put replaces a value that another version may have written, it decodes and encodes
///    that value. Unless this gives the value back, the put fails with
///    [`UnknownField`](crate::Error::UnknownField) or `WrongType`. So does a *move*, which deletes
///    such a value in a batch or transaction that also puts a value of its type. After a read
///    of such a value, so does an ingestion of that type into another keyspace.
///
/// A version can read a value with fields that it lacks. It can also replace that value if those
/// fields are `None`, and have no other default.
///
/// A version that has all that the keyspace records does not read the value that it replaces. The
/// puts of an older one do. In a replicated store they first wait until the node is current, and
/// even the async ones block for that. A type with `tag`, `untagged`, `flatten` or `other` can hide
/// a change from the first check, so its puts always read, but do not wait.
///
/// To remove a field on purpose, keep it in the type, but do not serialise it:
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// # let db = strandline::Db::temporary()?;
/// {
///     #[derive(Serialize, Deserialize)]
///     struct Moon { planet: String, craters: u32 }
///
///     let moons = db.typed_keyspace::<u32, Moon>("moons")?;
///     moons.put(1, Moon { planet: "Mars".into(), craters: 9 })?;
/// }
/// {
///     #[derive(Serialize, Deserialize)]
///     struct Moon { planet: String }
///
///     let moons = db.typed_keyspace::<u32, Moon>("moons")?;
///     let refused = moons.put(1, moons.get(1)?.unwrap());
///     assert!(matches!(refused, Err(strandline::Error::UnknownField { .. })));
/// }
/// {
///     #[derive(Serialize, Deserialize)]
///     struct Moon {
///         planet: String,
///         #[serde(rename = "craters", default, skip_serializing)]
///         _craters: u32,
///     }
///
///     let moons = db.typed_keyspace::<u32, Moon>("moons")?;
///     moons.put(1, moons.get(1)?.unwrap())?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Limitations
///
/// - A Rust value does not show where it came from. A move in several commits cannot be told from a
///   put and a deletion, so make it one batch or transaction.
/// - A put outside of a transaction is checked when it is made, and against the keyspace's record
///   on its own node. Like any such put, it can replace what another thread or node writes at the
///   same time.
/// - The shape is what the type's `Deserialize` asks for, which the store calls with made-up data.
///   It does not show the unit of a number, or a change within the type's own conversions.
/// - Without a recorded shape, or after a downgrade, a set reads a sequence without its repeated
///   elements. It cannot write that value back.
/// - A default other than `None` is unknown inside `tag`, `untagged` and `flatten`, and if no
///   made-up data passes the type's checks. An older version can then erase an explicit `None`.
///
/// A put refuses a value that would not be read back as itself. It decodes each value of a type
/// with `tag`, `untagged`, `flatten`, JSON or conversions of its own, such as `try_from`, and
/// otherwise only a value with a field or variant that it has not seen before. It then compares
/// encodings, so it misses untagged variants that are encoded alike, and fields that are not
/// serialised. Reading a value with `tag`, `untagged`, `flatten` or JSON also encodes it again,
/// because `serde` does not report what it ignores there.
pub trait ValueType: 'static {
    /// The type that a read returns.
    type Owned;

    /// Whether decoding can ignore a part of a value.
    #[doc(hidden)]
    const CAN_LOSE_FIELDS: bool = true;

    #[doc(hidden)]
    fn decode_value(value: Value, keyspace: &str) -> Result<Self::Owned>;

    /// Also returns what the type has lost of the value, if anything. Unless it
    /// `is_thorough`, this looks only if the decoding gives a sign of that.
    #[doc(hidden)]
    fn decode_with_loss(
        value: impl AsRef<[u8]> + Into<Value>,
        keyspace: &str,
        _is_thorough: bool,
    ) -> Result<(Self::Owned, Option<Box<Lost>>)> {
        Ok((Self::decode_value(value.into(), keyspace)?, None))
    }

    #[doc(hidden)]
    fn describe_value() -> Option<Arc<Description>> {
        None
    }
}

/// An argument that stands for a key of type `K`: a `K` or a reference to one. A `&str` also
/// stands for a `String`, alone or in a tuple of up to four fields, and a slice for a `Vec`.
pub trait AsKey<K = Bytes> {
    /// Returns the bytes by which the key is sorted.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) if it could not be read back.
    fn to_key(&self) -> Result<Cow<'_, [u8]>>;

    #[doc(hidden)]
    fn unordered_parts(&self) -> Vec<Unordered> {
        Vec::new()
    }
}

/// An argument that stands for a value of type `V`: a `V` or a reference to one. A `&str` also
/// stands for a `String`, and a slice for a `Vec`.
pub trait AsValue<V = Bytes> {
    #[doc(hidden)]
    fn to_value(&self) -> Result<Cow<'_, [u8]>>;
}

/// An argument that stands for the start of keys of type `K`: some bytes, the start of a
/// `String`, or the first field of a tuple. To select by two fields, nest them, as in
/// `((A, B), C)`.
pub trait AsPrefix<K = Bytes> {
    #[doc(hidden)]
    fn to_prefix(&self) -> Result<Cow<'_, [u8]>>;
}

impl KeyType for Bytes {
    type Owned = Vec<u8>;

    #[inline]
    fn decode_key(key: impl AsRef<[u8]> + Into<Vec<u8>>, _: &str) -> Result<Vec<u8>> {
        Ok(key.into())
    }
}

impl ValueType for Bytes {
    type Owned = Value;

    const CAN_LOSE_FIELDS: bool = false;

    #[inline]
    fn decode_value(value: Value, _: &str) -> Result<Value> {
        Ok(value)
    }
}

impl<T: AsRef<[u8]>> AsKey<Bytes> for T {
    fn to_key(&self) -> Result<Cow<'_, [u8]>> {
        Ok(self.as_ref().into())
    }
}

impl<T: AsRef<[u8]>> AsValue<Bytes> for T {
    fn to_value(&self) -> Result<Cow<'_, [u8]>> {
        Ok(self.as_ref().into())
    }
}

impl<T: AsRef<[u8]>> AsPrefix<Bytes> for T {
    fn to_prefix(&self) -> Result<Cow<'_, [u8]>> {
        Ok(self.as_ref().into())
    }
}
