//! The types of a keyspace's keys and values, and the arguments that stand for them.

use std::borrow::Cow;

use super::losses::Loss;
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
pub trait KeyType: 'static {
    /// The type that a read returns.
    type Owned;

    #[doc(hidden)]
    fn decode_key(key: Vec<u8>, keyspace: &str) -> Result<Self::Owned>;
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
/// That would erase them. A field that is `None` does not count. After such a read, and until the
/// store is closed, a put of that type fails with [`UnknownField`](crate::Error::UnknownField) if:
///
/// - it replaces a value with an unknown field,
/// - its transaction or command has read such a value,
/// - it equals one of the last 1,024 such values that were read, or
/// - it adds a key to another keyspace than the one that was read, as a migration does.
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
/// A Rust value does not show where it came from, so the store cannot always tell one that has lost
/// a field from a new one. Move values within one transaction to be safe.
///
/// - The store accepts a value that was read through another process or another opening of the
///   store, or that was converted to another type.
/// - Outside of the transaction that has read it, the store also accepts a changed value under
///   another key of its keyspace, or under its own key after a committed deletion.
/// - Conversely, the store can refuse a new value of a type that has lost a field. A deletion in
///   the same batch or transaction does not prevent that.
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

    #[doc(hidden)]
    fn decode_value(value: Value, keyspace: &str) -> Result<Self::Owned>;

    #[doc(hidden)]
    fn decode_with_loss(value: Value, keyspace: &str) -> Result<(Self::Owned, Option<Loss>)> {
        Ok((Self::decode_value(value, keyspace)?, None))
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

    fn decode_key(key: Vec<u8>, _: &str) -> Result<Vec<u8>> {
        Ok(key)
    }
}

impl ValueType for Bytes {
    type Owned = Value;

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
