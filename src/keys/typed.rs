//! Encodes Rust types: keys with `storekey`, and values as MessagePack.

use std::borrow::{Borrow, Cow};
use std::fmt::Display;

use postcard::experimental::serialized_size;
use serde::Serialize;
use serde::de::DeserializeOwned;
use storekey::{Decode, Encode};

use super::types::{AsKey, AsPrefix, AsValue, KeyType, ValueType};
use crate::{Error, Result, Value};

impl<K: Encode + Decode + 'static> KeyType for K {
    type Owned = K;

    fn decode_key(key: Vec<u8>, keyspace: &str) -> Result<K> {
        storekey::decode(&key[..]).map_err(|error| wrong_type(keyspace, error))
    }
}

impl<V: Serialize + DeserializeOwned + 'static> ValueType for V {
    type Owned = V;

    fn decode_value(value: Value, keyspace: &str) -> Result<V> {
        rmp_serde::from_slice(&value).map_err(|error| wrong_type(keyspace, error))
    }
}

impl<K: Encode, T: Borrow<K>> AsKey<K> for T {
    fn to_key(&self) -> Result<Cow<'_, [u8]>> {
        encode_key::<K>(self.borrow())
    }
}

impl<V: Serialize + DeserializeOwned, T: Borrow<V>> AsValue<V> for T {
    fn to_value(&self) -> Result<Cow<'_, [u8]>> {
        let value: &V = self.borrow();
        let bytes = rmp_serde::to_vec_named(value).map_err(unstorable)?;

        // Finding out at the next read would be too late. `V` need not be comparable, but the size
        // in another encoding shows what MessagePack can lose, such as the `Some` in `Some(None)`.
        let read: V = rmp_serde::from_slice(&bytes).map_err(unstorable)?;
        if serialized_size(&read).ok() != serialized_size(value).ok() {
            return Err(unstorable("it would be read back as another value"));
        }
        Ok(bytes.into())
    }
}

macro_rules! prefix_of_tuple {
    ($($rest:ident),*) => {
        impl<A: Encode, $($rest,)* T: Borrow<A>> AsPrefix<(A, $($rest),*)> for T {
            fn to_prefix(&self) -> Result<Cow<'_, [u8]>> {
                encode_key::<A>(self.borrow())
            }
        }
    };
}

prefix_of_tuple!(B);
prefix_of_tuple!(B, C);
prefix_of_tuple!(B, C, D);

fn encode_key<K: Encode>(key: &K) -> Result<Cow<'static, [u8]>> {
    storekey::encode_vec(key).map(Cow::Owned).map_err(unstorable)
}

fn wrong_type(keyspace: &str, reason: impl Display) -> Error {
    Error::WrongType { keyspace: keyspace.into(), reason: reason.to_string() }
}

fn unstorable(reason: impl Display) -> Error {
    Error::InvalidArgument(format!("a key or value cannot be stored: {reason}"))
}
