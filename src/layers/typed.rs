//! Keyspaces of Rust types.

use std::fmt::Display;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use serde::Serialize;
use serde::de::DeserializeOwned;
use storekey::{Decode, Encode};

use crate::{Error, Iter, Keyspace, Result, Transaction};

/// A keyspace with keys of type `K` and values of type `V`.
///
/// Keys are encoded by the `storekey` crate, so numbers, strings and tuples of them keep their
/// order. Values are encoded by `postcard`. Neither encoding names its type, so a keyspace must
/// always be opened with the same types. Data that cannot be decoded causes [`Error::WrongType`].
/// So does a value whose type needs a self-describing format, such as one with the `serde`
/// attributes `untagged` or `skip_serializing_if`: it can be written, but not read.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// let tides = strandline::Typed::<(String, i32), f64>::new(db.keyspace("tides")?);
/// tides.put(&("Brest".into(), 10), &6.1)?;
/// tides.put(&("Brest".into(), -2), &0.8)?;
/// let (first, _) = tides.prefix(&"Brest")?.next().unwrap()?;
/// assert_eq!(first.1, -2);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// For batches and snapshots, combine [`keyspace`](Self::keyspace) with the methods that encode and
/// decode.
#[derive(Debug)]
pub struct Typed<K, V> {
    keyspace: Keyspace,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Clone for Typed<K, V> {
    fn clone(&self) -> Self {
        Self { keyspace: self.keyspace.clone(), types: PhantomData }
    }
}

impl<K: Encode + Decode, V: Serialize + DeserializeOwned> Typed<K, V> {
    /// Wraps a keyspace that is empty or has always been used with these types.
    pub fn new(keyspace: Keyspace) -> Self {
        Self { keyspace, types: PhantomData }
    }

    /// Returns the keyspace of the encoded pairs.
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: &K) -> Result<Option<V>> {
        let value = self.keyspace.get(self.encode_key(key)?)?;
        value.map(|value| self.decode_value(&value)).transpose()
    }

    /// Sets `key` to `value`.
    pub fn put(&self, key: &K, value: &V) -> Result<()> {
        self.keyspace.put(self.encode_key(key)?, self.encode_value(value)?)
    }

    /// Deletes `key`.
    pub fn delete(&self, key: &K) -> Result<()> {
        self.keyspace.delete(self.encode_key(key)?)
    }

    /// Like [`get`](Self::get), within a transaction.
    pub fn get_in(&self, tx: &Transaction, key: &K) -> Result<Option<V>> {
        let value = tx.get(&self.keyspace, self.encode_key(key)?)?;
        value.map(|value| self.decode_value(&value)).transpose()
    }

    /// Like [`put`](Self::put), within a transaction.
    pub fn put_in(&self, tx: &mut Transaction, key: &K, value: &V) -> Result<()> {
        tx.put(&self.keyspace, self.encode_key(key)?, self.encode_value(value)?)
    }

    /// Like [`delete`](Self::delete), within a transaction.
    pub fn delete_in(&self, tx: &mut Transaction, key: &K) -> Result<()> {
        tx.delete(&self.keyspace, self.encode_key(key)?)
    }

    /// Iterates over the pairs in `range`, in the order of their keys.
    pub fn range<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> Result<impl DoubleEndedIterator<Item = Result<(K, V)>> + use<K, V, R>> {
        let encode = |bound: Bound<&K>| match bound {
            Bound::Included(key) => self.encode_key(key).map(Bound::Included),
            Bound::Excluded(key) => self.encode_key(key).map(Bound::Excluded),
            Bound::Unbounded => Ok(Bound::Unbounded),
        };
        let bounds = (encode(range.start_bound())?, encode(range.end_bound())?);
        Ok(self.decode_pairs(self.keyspace.range(bounds)))
    }

    /// Iterates over the pairs whose keys are tuples that start with the field or fields `prefix`.
    pub fn prefix<P: Encode>(
        &self,
        prefix: &P,
    ) -> Result<impl DoubleEndedIterator<Item = Result<(K, V)>> + use<K, V, P>> {
        let prefix = storekey::encode_vec(prefix).map_err(unencodable)?;
        Ok(self.decode_pairs(self.keyspace.prefix(prefix)))
    }

    /// Returns the bytes under which `key` is stored.
    pub fn encode_key(&self, key: &K) -> Result<Vec<u8>> {
        storekey::encode_vec(key).map_err(unencodable)
    }

    /// Returns the bytes as which `value` is stored.
    pub fn encode_value(&self, value: &V) -> Result<Vec<u8>> {
        postcard::to_stdvec(value).map_err(unencodable)
    }

    /// Decodes a stored value.
    pub fn decode_value(&self, bytes: &[u8]) -> Result<V> {
        match postcard::take_from_bytes(bytes) {
            Ok((value, [])) => Ok(value),
            Ok(_) => Err(self.wrong_type("a value is longer than its type")),
            Err(error) => Err(self.wrong_type(error)),
        }
    }

    /// Decodes the pairs of an iterator over [`keyspace`](Self::keyspace).
    pub fn decode_pairs(
        &self,
        pairs: Iter,
    ) -> impl DoubleEndedIterator<Item = Result<(K, V)>> + use<K, V> {
        let own = self.clone();
        pairs.map(move |pair| {
            let (key, value) = pair?;
            let key = storekey::decode(&key[..]).map_err(|error| own.wrong_type(error))?;
            Ok((key, own.decode_value(&value)?))
        })
    }

    fn wrong_type(&self, reason: impl Display) -> Error {
        Error::WrongType { keyspace: self.keyspace.name().into(), reason: reason.to_string() }
    }
}

fn unencodable(reason: impl Display) -> Error {
    Error::InvalidArgument(format!("a key or value cannot be encoded: {reason}"))
}
