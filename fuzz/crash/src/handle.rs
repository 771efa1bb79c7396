//! A keyspace that holds either plain bytes or typed data, so that the fuzzer's programs can test
//! both APIs with the same steps.
//!
//! A typed keyspace has `Vec<u8>` as both types, so the same model describes it. Its keys and values
//! are still encoded and decoded like those of any other type.

use strandline::{AsKey, Change, Db, KeyType, Keyspace, Result, Value, ValueType};

use crate::program::{DEFAULT, EXPIRING};

type Typed = Vec<u8>;

#[derive(Clone)]
pub(crate) enum Handle {
    Bytes(Keyspace),
    Typed(Keyspace<Typed, Typed>),
}

/// Evaluates an expression with the keyspace of a [`Handle`].
macro_rules! with {
    ($handle:expr, |$keyspace:ident| $body:expr) => {
        match &$handle {
            $crate::handle::Handle::Bytes($keyspace) => $body,
            $crate::handle::Handle::Typed($keyspace) => $body,
        }
    };
}
pub(crate) use with;

/// Returns whether this keyspace is typed, in a program that `has_types` or not.
pub(crate) fn is_typed(name: &str, has_types: bool) -> bool {
    has_types && name != DEFAULT
}

impl Handle {
    /// Opens a keyspace, and creates it if necessary.
    pub(crate) fn open(db: &Db, name: &str, has_types: bool) -> Result<Handle> {
        fn open<T: KeyType + ValueType>(db: &Db, name: &str) -> Result<Keyspace<T, T>> {
            if name == EXPIRING { db.expiring_keyspace(name) } else { db.typed_keyspace(name) }
        }

        if is_typed(name, has_types) {
            open(db, name).map(Handle::Typed)
        } else {
            open(db, name).map(Handle::Bytes)
        }
    }
}

/// Returns the bytes by which a typed keyspace stores `key`.
pub(crate) fn encode_key(key: &Typed) -> Vec<u8> {
    AsKey::<Typed>::to_key(key).expect("bytes can be encoded").into_owned()
}

/// Decodes the key and the value of a change in a typed keyspace.
pub(crate) fn decode(mut change: Change, has_types: bool) -> Result<Change> {
    if let Change::Put { keyspace, key, .. } | Change::Delete { keyspace, key } = &mut change
        && is_typed(keyspace, has_types)
    {
        *key = Typed::decode_key(key.clone(), keyspace)?;
    }
    if let Change::Put { keyspace, value, .. } = &mut change
        && is_typed(keyspace, has_types)
    {
        *value = Value::from(Typed::decode_value(value.clone(), keyspace)?);
    }
    Ok(change)
}
