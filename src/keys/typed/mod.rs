//! Encodes Rust types through `serde`: keys so that they keep their order, and values as
//! MessagePack.
//!
//! | module | purpose |
//! |---|---|
//! | `key_encoder`, `key_decoder` | the encoding of keys |
//! | `order` | tells whether a part of a key sorts like its type |
//! | `value` | encodes a value, and checks that it can be read back |
//! | `tracer`, `probe` | observe the encoding and the decoding of a value for that check |
//! | `limits` | the limits of size and depth |
//! | `comparison` | finds what a type loses of a stored value |
//! | `shapes` | finds the shape of a type, and whether it has code of its own |
//! | `packing` | stores sequences of `u8` compactly |
//!
//! This module also lists the arguments that may stand for a type, such as `&str` for `String`.

mod comparison;
pub(crate) mod key_decoder;
mod key_encoder;
mod limits;
mod order;
mod packing;
mod probe;
mod shapes;
mod tracer;
pub(crate) mod value;

use std::borrow::Cow;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::losses::Lost;
use super::range::Unordered;
use super::schema::shape::Description;
use super::traits::{AsKey, AsPrefix, AsValue, KeyType, ValueType};
use crate::{Error, Result, Value};

impl<K: Serialize + DeserializeOwned + PartialEq + 'static> KeyType for K {
    type Owned = K;

    fn decode_key(key: impl AsRef<[u8]> + Into<Vec<u8>>, keyspace: &str) -> Result<K> {
        key_decoder::decode(key.as_ref()).map_err(|error| wrong_type(keyspace, error))
    }

    fn is_found_again(key: &[u8]) -> Result<bool, String> {
        let decoded = key_decoder::decode::<K>(key).map_err(|error| error.to_string())?;
        Ok(key_encoder::encode(&decoded).is_ok_and(|again| again == key))
    }

    fn describe_key() -> Option<Arc<Description>> {
        Some(shapes::describe::<K>())
    }
}

impl<V: Serialize + DeserializeOwned + 'static> ValueType for V {
    type Owned = V;

    fn decode_value(value: Value, keyspace: &str) -> Result<V> {
        value::decode(&value).map_err(|error| wrong_type(keyspace, error))
    }

    fn decode_with_loss(
        value: impl AsRef<[u8]> + Into<Value>,
        keyspace: &str,
        is_thorough: bool,
    ) -> Result<(V, Option<Box<Lost>>)> {
        let decoded = value::decode_with_loss(value.as_ref(), is_thorough);
        decoded.map_err(|error| wrong_type(keyspace, error))
    }

    fn describe_value() -> Option<Arc<Description>> {
        Some(shapes::describe::<V>())
    }
}

/// Lets a type, and the pointers to it, be passed for that type. A single implementation for every
/// `Borrow<T>` would overlap with those for strings, slices and tuples below.
macro_rules! pointers {
    ($($argument:ty),*) => {$(
        impl<T: Serialize + DeserializeOwned + PartialEq + 'static> AsKey<T> for $argument {
            fn to_key(&self) -> Result<Cow<'_, [u8]>> {
                let key: &T = self;
                encode_key(key, |read: T| read == *key)
            }

            fn unordered_parts(&self) -> Vec<Unordered> {
                let key: &T = self;
                order::unordered_parts::<T>(key)
            }
        }

        impl<T: Serialize + DeserializeOwned + 'static> AsValue<T> for $argument {
            fn to_value(&self) -> Result<Cow<'_, [u8]>> {
                let value: &T = self;
                value::encode::<T>(value).map(Cow::Owned)
            }
        }
    )*};
}

pointers!(T, &T, &mut T, Box<T>, Rc<T>, Arc<T>);

macro_rules! strings {
    ($($argument:ty),*) => {$(
        impl AsKey<String> for $argument {
            fn to_key(&self) -> Result<Cow<'_, [u8]>> {
                Ok(key_encoder::encode(&self[..]).map_err(unstorable)?.into())
            }
        }

        impl AsValue<String> for $argument {
            fn to_value(&self) -> Result<Cow<'_, [u8]>> {
                value::encode::<String>(&self[..]).map(Cow::Owned)
            }
        }
    )*};
}

strings!(&str, &&str, Cow<'_, str>, Box<str>, Rc<str>, Arc<str>);

macro_rules! slices {
    ($($argument:ty $(where $len:ident)?),*) => {$(
        impl<T, $(const $len: usize)?> AsKey<Vec<T>> for $argument
        where
            T: Serialize + DeserializeOwned + PartialEq + 'static,
        {
            fn to_key(&self) -> Result<Cow<'_, [u8]>> {
                encode_key(&self[..], |read: Vec<T>| read == self[..])
            }

            fn unordered_parts(&self) -> Vec<Unordered> {
                order::unordered_parts::<Vec<T>>(&self[..])
            }
        }

        impl<T, $(const $len: usize)?> AsValue<Vec<T>> for $argument
        where
            T: Serialize + DeserializeOwned + 'static,
        {
            fn to_value(&self) -> Result<Cow<'_, [u8]>> {
                value::encode::<Vec<T>>(&self[..]).map(Cow::Owned)
            }
        }
    )*};
}

slices!(&[T], &[T; LEN] where LEN);

/// Lets `&str` stand for any of the `String`s in a tuple. For pairs, this implements `AsKey` for
/// `(&str, &str)`, `(&str, B)` and `(A, &str)`.
///
/// The last rule makes the next field once a `&str` and once generic. The three brackets collect a
/// mark for each `&str`, the generic types, and the position and both types of each field. The
/// first rule drops the tuple without a mark, `(A, B)`, which `pointers!` covers.
macro_rules! tuples_with_str {
    ([] $generics:tt $fields:tt) => {};
    ([$($mark:tt)+] [$($generic:ident)*] [$(($position:tt, $argument:ty, $field:ty))*]) => {
        impl<$($generic),*> AsKey<($($field),*)> for ($($argument),*)
        where
            $($generic: Serialize + DeserializeOwned + PartialEq + 'static,)*
        {
            fn to_key(&self) -> Result<Cow<'_, [u8]>> {
                encode_key(self, |read: ($($field),*)| $(read.$position == self.$position)&&*)
            }

            fn unordered_parts(&self) -> Vec<Unordered> {
                order::unordered_parts::<($($field),*)>(self)
            }
        }
    };
    ([$($mark:tt)*] [$($generic:ident)*] [$($field:tt)*] $at:tt $next:ident $($rest:tt)*) => {
        tuples_with_str!([$($mark)* x] [$($generic)*] [$($field)* ($at, &str, String)] $($rest)*);
        tuples_with_str!(
            [$($mark)*] [$($generic)* $next] [$($field)* ($at, $next, $next)] $($rest)*
        );
    };
}

tuples_with_str!([] [] [] 0 A 1 B);
tuples_with_str!([] [] [] 0 A 1 B 2 C);
tuples_with_str!([] [] [] 0 A 1 B 2 C 3 D);

macro_rules! prefix_of_tuple {
    ($($rest:ident),*) => {
        impl<A: Serialize, $($rest,)* T: AsKey<A>> AsPrefix<(A, $($rest),*)> for T {
            fn to_prefix(&self) -> Result<Cow<'_, [u8]>> {
                self.to_key()
            }
        }
    };
}

prefix_of_tuple!(B);
prefix_of_tuple!(B, C);
prefix_of_tuple!(B, C, D);

impl<T: AsRef<str>> AsPrefix<String> for T {
    fn to_prefix(&self) -> Result<Cow<'_, [u8]>> {
        let mut bytes = key_encoder::encode(self.as_ref()).map_err(unstorable)?;
        assert_eq!(bytes.pop(), Some(key_encoder::END), "a string has an end");
        Ok(bytes.into())
    }
}

/// Encodes something that stands for a `K`, and asks whether it `is_same` when it is read back.
fn encode_key<K: DeserializeOwned>(
    key: &(impl Serialize + ?Sized),
    is_same: impl FnOnce(K) -> bool,
) -> Result<Cow<'static, [u8]>> {
    let bytes = key_encoder::encode(key).map_err(unstorable)?;

    // An empty element is written like the end of its sequence, so two keys can share bytes.
    let reason = match key_decoder::decode(&bytes).map(is_same) {
        Ok(true) => return Ok(bytes.into()),
        Ok(false) => "it would be read back as another key".into(),
        Err(error) => format!("it could not be read back ({error})"),
    };
    Err(unstorable(format!(
        "{reason}; a key cannot contain NaN, or a sequence with an element that starts with an \
         empty string or sequence; wrap such elements in `Some`, as in `Vec<Option<String>>`"
    )))
}

pub(crate) fn wrong_type(keyspace: &str, reason: impl Display) -> Error {
    Error::WrongType { keyspace: keyspace.into(), reason: reason.to_string() }
}

fn unstorable(reason: impl Display) -> Error {
    Error::InvalidArgument(format!("a key or value cannot be stored: {reason}"))
}
