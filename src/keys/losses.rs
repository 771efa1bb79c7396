//! Keeps a program from erasing stored fields that its version of a type does not know.
//!
//! For example, during an upgrade a new program stores `{balance, deposits}`. An old one reads that
//! as `{balance}`, and would erase `deposits` by writing it back.
//!
//! The read succeeds, so that the old program can still serve reads. It returns an *incomplete*
//! value, and the store remembers this *loss* until it is closed. A Rust value does not show where
//! it came from, so the store refuses a later put of the same type on any of these signs:
//!
//! 1. Its transaction has read an incomplete value. The transaction checks that itself.
//! 2. It replaces a value with an unknown field.
//! 3. It equals an incomplete value that was read recently.
//! 4. It adds a key to another keyspace than that of an incomplete value, as a migration does.
//!
//! Until the first loss, the check costs a put one atomic load, and reads nothing.

use std::any::TypeId;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_disk::canary;
use strandline_disk::sync::lock;
use strandline_engine::KeyspaceId;

use crate::{Error, Result, Value, ValueType};

/// The number of incomplete values of each type that are recognised when they are put.
const RECENT_MAX: usize = 1024;

/// A field of a stored value that decoding has lost.
#[derive(Debug)]
pub struct Loss {
    /// The name of one of the unknown fields.
    pub(crate) field: String,
    /// The encoding of the incomplete value.
    pub(crate) kept: Vec<u8>,
}

/// The losses of all reads through one open store.
#[derive(Default)]
pub(crate) struct Losses {
    has_any: AtomicBool,
    by_type: Mutex<BTreeMap<TypeId, LossesOfType>>,
}

/// Each loss comes with the error for a put that would make it permanent.
#[derive(Default)]
struct LossesOfType {
    /// The hashes of the latest incomplete values.
    recent: VecDeque<(u64, Error)>,
    /// The first two keyspaces with a loss. Two are enough for sign 4, because at least one of them
    /// differs from the keyspace of any put.
    sources: Vec<(KeyspaceId, Error)>,
}

impl Losses {
    /// Decodes a value of the keyspace `id`. If that loses a field, it remembers the loss, and
    /// calls `on_loss` with the error for a put.
    pub(crate) fn decode<V: ValueType>(
        &self,
        value: Value,
        id: KeyspaceId,
        name: &str,
        on_loss: impl FnOnce(Error),
    ) -> Result<V::Owned> {
        let (decoded, loss) = V::decode_with_loss(value, name)?;
        if let Some(Loss { field, kept }) =
            loss.filter(|_| !canary!("library/lost-field-forgotten"))
        {
            let error = Error::UnknownField { keyspace: name.into(), field };
            self.remember(TypeId::of::<V>(), id, hash(&kept), &error);
            on_loss(error);
        }
        Ok(decoded)
    }

    fn remember(&self, value_type: TypeId, id: KeyspaceId, kept: u64, error: &Error) {
        let mut by_type = lock(&self.by_type);
        let LossesOfType { recent, sources } = by_type.entry(value_type).or_default();
        self.has_any.store(true, Ordering::Release);

        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back((kept, error.clone()));

        if sources.len() < 2 && sources.iter().all(|(source, _)| *source != id) {
            sources.push((id, error.clone()));
        }
    }

    /// Returns whether any read has lost a field.
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    /// Fails if a put of `value` into the keyspace `id` shows one of the signs 2 to 4.
    pub(crate) fn check_put<V: ValueType>(
        &self,
        value: &[u8],
        id: KeyspaceId,
        name: &str,
        read_replaced: impl FnOnce() -> Result<Option<Value>>,
    ) -> Result<()> {
        let other_source = {
            let by_type = lock(&self.by_type);
            let Some(losses) = by_type.get(&TypeId::of::<V>()) else { return Ok(()) };
            let value = hash(value);
            if let Some((_, error)) = losses.recent.iter().find(|(kept, _)| *kept == value) {
                return Err(error.clone());
            }
            losses.sources.iter().find(|(source, _)| *source != id).cloned()
        };

        let Some(replaced) = read_replaced()? else {
            return other_source.map_or(Ok(()), |(_, error)| Err(error));
        };
        match V::decode_with_loss(replaced, name) {
            Ok((_, Some(Loss { field, .. }))) => {
                Err(Error::UnknownField { keyspace: name.into(), field })
            }
            // A value that cannot be decoded was not read, so it is replaced on purpose.
            Ok((_, None)) | Err(_) => Ok(()),
        }
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}
