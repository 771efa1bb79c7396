//! The types of a keyspace's keys and values, and the arguments that stand for them.

use std::borrow::Cow;
use std::sync::Arc;

use super::range::Unordered;
use super::schema::shape::Shape;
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
/// Some types are stored as text that they format, such as the times of `chrono` and `jiff`. Text
/// does not sort like them, and neither do the fields of `time::OffsetDateTime`. Such keys can be
/// put, read and scanned in their stored order. But a range or a seek that depends on their order
/// fails with [`InvalidArgument`](crate::Error::InvalidArgument), so use a number or a `SystemTime`
/// for that. Strings, the types that wrap one, UUIDs and the addresses of `std::net` have ranges.
///
/// # Changing a key type
///
/// Keys are stored without the names or types of their fields. A keyspace therefore records the
/// shape of its key type, and opening it fails with [`WrongType`](crate::Error::WrongType) if a
/// later version would misread the keys. You can add variants at the end of an enum, rename fields,
/// and wrap a field in a newtype. A renamed variant needs its old name, as `#[serde(rename)]` or
/// `alias`. For any other change, copy the pairs to a new keyspace, and
/// [swap](crate::Db::swap_keyspaces) the two.
///
/// # Limitations
///
/// The shape is what the type's `Deserialize` asks for, which the store calls with made-up data.
///
/// - It does not show what the type's own code makes of a number or a text, such as its unit.
/// - In a tuple, it ends at a field that accepts none of that data. A struct has no such limit.
pub trait KeyType: 'static {
    /// The type that a read returns.
    type Owned;

    #[doc(hidden)]
    fn decode_key(key: impl AsRef<[u8]> + Into<Vec<u8>>, keyspace: &str) -> Result<Self::Owned>;

    #[doc(hidden)]
    fn key_shape() -> Option<Arc<Shape>> {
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
/// # Unknown fields
///
/// A version of a type can read a value with fields that it lacks, but cannot write it back.
/// That would erase them. A field that is `None` does not count. A write fails with
/// [`UnknownField`](crate::Error::UnknownField) if it:
///
/// - replaces a value with an unknown field, or
/// - moves such a value, by deleting it in a batch or transaction that also puts a value of its
///   type.
///
/// A move can also take several commits. Once an open store has read such a value, it therefore
/// refuses to add a value of that type to another keyspace. After a put of that type, it also
/// refuses to delete such a value.
///
/// A keyspace records the fields of each version of its type that has opened it. Only a version
/// that lacks one of them reads the value that it replaces. In a replicated store, its puts first
/// wait until the node is current, and even the async ones block for that. A type with `tag`,
/// `untagged` or `flatten` does not show its fields, so its puts always read, but do not wait.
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
/// - A Rust value does not show where it came from. The store cannot tell a move from a deletion
///   if that is committed before the put, or apart from it after another process did the read, or
///   if the value was converted to another type.
/// - A put outside of a transaction is checked when it is made, and against the keyspace's record
///   on its own node. Like any such put, it can replace what another thread or node writes at the
///   same time.
/// - A type that discards data in its own code, or with `#[serde(other)]` or `skip_serializing`, is
///   assumed to do so on purpose.
/// - If a type writes a stored field under another name or not at all, only 64 variants or parts of
///   that field are searched for unknown fields, because each costs a decoding.
///
/// Reading a value with `tag`, `untagged`, `flatten` or JSON also encodes it again, because `serde`
/// does not report the fields that it ignores there.
///
/// A put refuses a value that would not be read back as itself, but can miss one. It decodes only
/// values that have a field or variant which it has not seen before, or that use `untagged`,
/// `flatten` or JSON. It then compares encodings, so it also misses untagged variants that are
/// encoded alike, and fields that are not serialised.
pub trait ValueType: 'static {
    /// The type that a read returns.
    type Owned;

    /// Whether decoding can ignore a part of a value.
    #[doc(hidden)]
    const CAN_LOSE_FIELDS: bool = true;

    #[doc(hidden)]
    fn decode_value(value: Value, keyspace: &str) -> Result<Self::Owned>;

    /// Also returns the name of a stored field that the type lacks.
    #[doc(hidden)]
    fn decode_with_loss(
        value: impl AsRef<[u8]> + Into<Value>,
        keyspace: &str,
    ) -> Result<(Self::Owned, Option<String>)> {
        Ok((Self::decode_value(value.into(), keyspace)?, None))
    }

    #[doc(hidden)]
    fn value_shape() -> Option<Arc<Shape>> {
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
    fn unordered_part(&self) -> Option<Unordered> {
        None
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
