//! Encodes Rust types: keys with `storekey`, and values as MessagePack.

use std::borrow::{Borrow, Cow};
use std::fmt::Display;
use std::io::{self, BufRead, Read};

use serde::Serialize;
use serde::de::DeserializeOwned;
use storekey::{Decode, Encode};

use super::types::{AsKey, AsPrefix, AsValue, KeyType, ValueType};
use crate::{Error, Result, Value};

impl<K: Encode + Decode + PartialEq + 'static> KeyType for K {
    type Owned = K;

    fn decode_key(key: Vec<u8>, keyspace: &str) -> Result<K> {
        storekey::decode(KeyReader::new(&key)).map_err(|error| wrong_type(keyspace, error))
    }
}

impl<V: Serialize + DeserializeOwned + 'static> ValueType for V {
    type Owned = V;

    fn decode_value(value: Value, keyspace: &str) -> Result<V> {
        rmp_serde::from_slice(&value).map_err(|error| wrong_type(keyspace, error))
    }
}

impl<K: Encode + Decode + PartialEq, T: Borrow<K>> AsKey<K> for T {
    fn to_key(&self) -> Result<Cow<'_, [u8]>> {
        encode_key::<K>(self.borrow())
    }
}

impl<V: Serialize + DeserializeOwned, T: Borrow<V>> AsValue<V> for T {
    fn to_value(&self) -> Result<Cow<'_, [u8]>> {
        let value: &V = self.borrow();
        let bytes = rmp_serde::to_vec_named(value).map_err(unstorable)?;

        // Finding out at the next read would be too late. `V` need not be comparable, but its
        // encodings are. The second shows what MessagePack loses, like the `Some` in `Some(None)`.
        let read: V = rmp_serde::from_slice(&bytes).map_err(unstorable)?;
        let again = rmp_serde::to_vec_named(&read).map_err(unstorable)?;

        // `postcard` cannot encode a flattened struct, for which the first comparison must do.
        let [before, after] = [value, &read].map(|v| postcard::to_stdvec(v).unwrap_or_default());
        if !has_same_bytes(&bytes, &again) || !has_same_bytes(&before, &after) {
            return Err(unstorable("it would be read back as another value"));
        }
        Ok(bytes.into())
    }
}

macro_rules! prefix_of_tuple {
    ($($rest:ident),*) => {
        impl<A: Encode + Decode + PartialEq, $($rest,)* T: Borrow<A>> AsPrefix<(A, $($rest),*)> for T {
            fn to_prefix(&self) -> Result<Cow<'_, [u8]>> {
                encode_key::<A>(self.borrow())
            }
        }
    };
}

prefix_of_tuple!(B);
prefix_of_tuple!(B, C);
prefix_of_tuple!(B, C, D);

fn encode_key<K: Encode + Decode + PartialEq>(key: &K) -> Result<Cow<'static, [u8]>> {
    let bytes = storekey::encode_vec(key).map_err(unstorable)?;

    // `storekey` writes an empty element like the end of its sequence, so two keys can share bytes.
    if !storekey::decode(KeyReader::new(&bytes)).is_ok_and(|read: K| read == *key) {
        return Err(unstorable(
            "it would be read back as another key; a key cannot contain NaN, or a sequence with an \
             element that starts with an empty string or sequence; wrap such elements in `Some`, \
             as in `Vec<Option<String>>`",
        ));
    }
    Ok(bytes.into())
}

/// Works around a defect in the decoder of `storekey`. After the end of a sequence it still expects
/// an escape byte, which the encoder does not write there. It would drop the first byte of a number
/// that follows if that byte is 1, so this reader supplies the escape byte.
///
/// The decoder calls `consume` only for the end of a sequence, and `read_exact` only for fields of
/// a fixed size. `Cargo.toml` pins the version for that reason.
struct KeyReader<'a> {
    rest: &'a [u8],
    is_after_sequence: bool,
}

impl<'a> KeyReader<'a> {
    const ESCAPE: u8 = 1;

    fn new(key: &'a [u8]) -> Self {
        Self { rest: key, is_after_sequence: false }
    }
}

impl Read for KeyReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.is_after_sequence = false;
        self.rest.read(out)
    }

    fn read_exact(&mut self, out: &mut [u8]) -> io::Result<()> {
        if std::mem::take(&mut self.is_after_sequence) {
            return [Self::ESCAPE].as_slice().read_exact(out);
        }
        self.rest.read_exact(out)
    }
}

impl BufRead for KeyReader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.is_after_sequence = false;
        Ok(self.rest)
    }

    fn consume(&mut self, len: usize) {
        self.is_after_sequence = true;
        self.rest.consume(len);
    }
}

/// Ignores the order of the bytes, because two equal hash maps list their entries differently.
fn has_same_bytes(left: &[u8], right: &[u8]) -> bool {
    let tally = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        bytes.iter().for_each(|&byte| counts[usize::from(byte)] += 1);
        counts
    };
    left == right || tally(left) == tally(right)
}

fn wrong_type(keyspace: &str, reason: impl Display) -> Error {
    Error::WrongType { keyspace: keyspace.into(), reason: reason.to_string() }
}

fn unstorable(reason: impl Display) -> Error {
    Error::InvalidArgument(format!("a key or value cannot be stored: {reason}"))
}
