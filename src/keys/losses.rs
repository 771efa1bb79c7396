//! Keeps a program from erasing stored fields that its version of a type does not know.
//!
//! For example, during an upgrade a new program stores `{balance, deposits}`. An old one reads that
//! as `{balance}`, and would erase `deposits` by writing it back. The read succeeds, so that the
//! old program can still serve reads. A write is refused if it:
//!
//! 1. replaces a value with an unknown field, or
//! 2. *moves* such a value: it deletes the value, and a value of the same type is put.
//!
//! That takes a read of the stored value, so it is checked only where the [`Guard`] of a handle
//! finds a [`Risk`], normally in the keyspace's [schema](super::schema). `handles::fields` has the
//! check.
//!
//! A move can also take several commits, and then only its read connects them. The store therefore
//! remembers the keyspaces in which a read has lost a field (see [`Losses`]).

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use strandline_disk::canary;
use strandline_disk::sync::lock;
use strandline_engine::KeyspaceId;

use super::schema::shape::{ANY_FIELD, Shape};
use super::schema::{ANYWHERE, Schema};
use crate::{Error, Result, Value, ValueType};

/// Whether the values of a keyspace can have fields that a type lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Risk {
    None,
    /// The type has an opaque part, so the schema cannot tell.
    Unknown,
    /// The schema or a read has shown such a field.
    Known,
}

/// Compares the value type of a handle with the schema of its keyspace.
#[derive(Debug)]
pub(crate) struct Guard {
    value_type: TypeId,
    unknown_field: fn(Value) -> Option<String>,
    fields: BTreeSet<String>,
    is_opaque: bool,
    /// Whether the schema has a field that the type lacks. A schema only grows, so this is final.
    is_outdated: AtomicBool,
    /// The length of the schema's row when it was last compared.
    compared_len: AtomicUsize,
    /// The [openings](Losses::openings) before that.
    compared_at: AtomicU64,
}

impl PartialEq for Guard {
    fn eq(&self, other: &Self) -> bool {
        self.value_type == other.value_type
    }
}

impl Eq for Guard {}

impl Guard {
    pub(crate) fn new<V: ValueType>(shape: &Shape) -> Self {
        let fields = shape.field_paths();
        Self {
            value_type: TypeId::of::<V>(),
            // A value that cannot be decoded was not read, so it is replaced on purpose.
            unknown_field: |value| V::decode_with_loss(value, "").ok()?.1,
            is_opaque: fields.iter().any(|path| path.ends_with(ANY_FIELD)),
            fields,
            is_outdated: AtomicBool::new(false),
            compared_len: AtomicUsize::new(0),
            compared_at: AtomicU64::new(0),
        }
    }

    pub(crate) fn value_type(&self) -> TypeId {
        self.value_type
    }

    pub(crate) fn fields(&self) -> &BTreeSet<String> {
        &self.fields
    }

    /// Returns the name of a field of a stored value that the type lacks.
    pub(crate) fn unknown_field(&self, value: Value) -> Option<String> {
        (self.unknown_field)(value)
    }

    /// Returns the risk by the schema that `read_row` returns. In a local store, that can change
    /// only with the number of `openings`, so it is not read again before.
    pub(crate) fn risk(
        &self,
        openings: Option<u64>,
        read_row: impl FnOnce() -> Result<Option<Value>>,
    ) -> Result<Risk> {
        let is_compared = openings == Some(self.compared_at.load(Ordering::Acquire));
        if !is_compared && !self.is_outdated.load(Ordering::Relaxed) {
            if let Some(row) = read_row()? {
                self.compare(&row)?;
            }
            self.compared_at.store(openings.unwrap_or(0), Ordering::Release);
        }

        Ok(if self.is_outdated.load(Ordering::Relaxed) {
            Risk::Known
        } else if self.is_opaque {
            Risk::Unknown
        } else {
            Risk::None
        })
    }

    fn compare(&self, row: &[u8]) -> Result<()> {
        // Each new field makes the row longer.
        if row.len() != self.compared_len.load(Ordering::Acquire) {
            let lacks_any = !Schema::decode(row)?.fields.iter().all(|path| self.has(path));
            if lacks_any && !canary!("library/lost-field-forgotten") {
                self.is_outdated.store(true, Ordering::Relaxed);
            }
            self.compared_len.store(row.len(), Ordering::Release);
        }
        Ok(())
    }

    fn has(&self, path: &str) -> bool {
        match path.strip_prefix(ANYWHERE) {
            Some(name) => self.fields.iter().any(|own| own.rsplit('.').next() == Some(name)),
            None => self.fields.contains(path),
        }
    }
}

/// The keyspaces of one open store in which a read has lost a field.
#[derive(Default)]
pub(crate) struct Losses {
    openings: AtomicU64,
    has_unrecorded: AtomicBool,
    has_any: AtomicBool,
    sources: Mutex<BTreeMap<(TypeId, KeyspaceId), Source>>,
}

#[derive(Clone)]
pub(crate) struct Source {
    /// The error for a write that would make the loss permanent.
    pub error: Error,
    /// Whether a value of the type has been put since, which may be the one that was read.
    pub is_copied: bool,
}

impl Losses {
    /// Counts the opening of a handle with a guard, once it has extended the schema.
    pub(crate) fn note_opening(&self) {
        self.openings.fetch_add(1, Ordering::Release);
    }

    /// Notes that a handle will extend a schema only with some later write.
    pub(crate) fn note_unrecorded(&self) {
        self.has_unrecorded.store(true, Ordering::Release);
    }

    /// Returns the number of openings, unless a schema can also change without one.
    pub(crate) fn openings(&self) -> Option<u64> {
        let openings = self.openings.load(Ordering::Acquire);
        (!self.has_unrecorded.load(Ordering::Acquire)).then_some(openings)
    }

    /// Decodes a value of the keyspace `id`, and remembers if that loses a field.
    pub(crate) fn decode<V: ValueType>(
        &self,
        value: impl AsRef<[u8]> + Into<Value>,
        id: KeyspaceId,
        name: &str,
    ) -> Result<V::Owned> {
        let (decoded, lost) = V::decode_with_loss(value, name)?;
        if let Some(field) = lost {
            let error = Error::UnknownField { keyspace: name.into(), field };
            let source = Source { error, is_copied: false };
            lock(&self.sources).entry((TypeId::of::<V>(), id)).or_insert(source);
            self.has_any.store(true, Ordering::Release);
        }
        Ok(decoded)
    }

    /// Returns what a type has lost in the keyspace `id`, and in any other.
    pub(crate) fn of(&self, value_type: TypeId, id: KeyspaceId) -> [Option<Source>; 2] {
        if !self.has_any.load(Ordering::Acquire) {
            return [None, None];
        }

        let sources = lock(&self.sources);
        let mut all =
            sources.range((value_type, KeyspaceId(0))..=(value_type, KeyspaceId(u32::MAX)));
        let elsewhere = all.find(|((_, other), _)| *other != id).map(|(_, source)| source);
        [sources.get(&(value_type, id)).cloned(), elsewhere.cloned()]
    }

    /// Notes a put of this type.
    pub(crate) fn note_put(&self, value_type: TypeId) {
        if self.has_any.load(Ordering::Acquire) {
            let all = (value_type, KeyspaceId(0))..=(value_type, KeyspaceId(u32::MAX));
            for (_, source) in lock(&self.sources).range_mut(all) {
                source.is_copied = true;
            }
        }
    }
}
