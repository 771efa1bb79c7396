//! Keeps a program from losing what another version of its value type has stored.
//!
//! For example, during an upgrade a new program stores `{balance, deposits}`. An old one reads that
//! as `{balance}`, and would erase `deposits` by writing it back. Before it replaces a value, it
//! therefore decodes and encodes the stored one, and the write is refused unless that gives the
//! value back. That takes a read, so it is done only where the [`Guard`] of a handle finds a
//! [`Risk`]. `api::handles::fields` makes the check.

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use strandline_disk::canary;
use strandline_disk::sync::lock;
use strandline_engine::KeyspaceId;

use super::schema::Schema;
use super::schema::shape::Description;
use super::schema::values::{ALIAS, DEFAULT};
use super::traits::ValueType;
use crate::{Error, Result, Value};

/// The effect of decoding and encoding on a part of a value, from the worst to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Loss {
    /// A number is read as another one or as a variant, or bytes are read as text.
    Misread,
    /// The type lacks the field, but its content would fit a field that the value lacks.
    Renamed,
    /// It is the field that such content would fit.
    Missed,
    /// The type lacks the field.
    Unknown,
    /// The type reads it, but writes something else, as for `#[serde(other)]`.
    Changed,
    /// It is read as an `f32` with the same decimal digits.
    Rounded,
    /// The type does not write the field, which is `None`.
    Unset,
}

/// The losses of one stored value, each with the name of the nearest field.
pub struct Lost(pub(crate) BTreeSet<(Loss, String)>);

/// Whether the values of a keyspace can have something that a type would lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Risk {
    None,
    /// The schema cannot tell.
    Unknown,
    /// The schema or a read has shown it.
    Known,
}

/// Compares the value type of a handle with the schema of its keyspace.
#[derive(Debug)]
pub(crate) struct Guard {
    pub value_type: TypeId,
    lost: fn(Value, &str) -> Result<Option<Box<Lost>>>,
    own: Schema,
    /// Whether the risk is at least unknown, and whether it is known. A schema only grows, so both
    /// are final.
    is_doubtful: AtomicBool,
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
    pub(crate) fn new<V: ValueType>(values: &Description, is_doubtful: bool) -> Self {
        Self {
            value_type: TypeId::of::<V>(),
            lost: |value, name| Ok(V::decode_with_loss(value, name, true)?.1),
            own: Schema::of_values(&values.shape),
            is_doubtful: AtomicBool::new(is_doubtful || values.hides_changes()),
            is_outdated: AtomicBool::new(false),
            compared_len: AtomicUsize::new(0),
            compared_at: AtomicU64::new(0),
        }
    }

    /// Returns the risk by the schema that `read_row` returns. In a local store, that can change
    /// only with the number of `openings`, so it is not read again before.
    #[inline]
    pub(crate) fn risk(
        &self,
        openings: Option<u64>,
        read_row: impl FnOnce() -> Result<Option<Value>>,
    ) -> Result<Risk> {
        let is_compared = openings == Some(self.compared_at.load(Ordering::Acquire));
        if !is_compared && !self.is_outdated.load(Ordering::Relaxed) {
            // Whatever is recorded makes the row longer.
            let compared_len = self.compared_len.load(Ordering::Acquire);
            if let Some(row) = read_row()?.filter(|row| row.len() != compared_len) {
                let risk = Schema::decode(&row)?.risk_to(&self.own);
                if !canary!("library/lost-field-forgotten") {
                    self.is_doubtful.fetch_or(risk == Risk::Unknown, Ordering::Relaxed);
                    self.is_outdated.fetch_or(risk == Risk::Known, Ordering::Relaxed);
                }
                self.compared_len.store(row.len(), Ordering::Release);
            }
            self.compared_at.store(openings.unwrap_or(0), Ordering::Release);
        }

        Ok(if self.is_outdated.load(Ordering::Relaxed) {
            Risk::Known
        } else if self.is_doubtful.load(Ordering::Relaxed) {
            Risk::Unknown
        } else {
            Risk::None
        })
    }

    /// Fails unless decoding and encoding gives back the `stored` value of the keyspace `id`.
    pub(crate) fn check(
        &self,
        stored: Value,
        id: KeyspaceId,
        name: &str,
        all: &Losses,
    ) -> Result<()> {
        let lost = (self.lost)(stored, name).map_err(|_| refusal(name, Loss::Changed, ""))?;
        for (loss, field) in lost.iter().flat_map(|lost| &lost.0) {
            let is_harmless = match loss {
                Loss::Unset => !all.schema(id)?.says_of(field, DEFAULT),
                // Python writes each float as an `f64`.
                Loss::Rounded => all
                    .schema(id)
                    .map(|schema| schema.says_of(field, "f32") && !schema.says_of(field, "f64"))?,
                _ => false,
            };
            if !is_harmless {
                return Err(refusal(name, *loss, field));
            }
        }
        Ok(())
    }
}

fn refusal(keyspace: &str, loss: Loss, field: &str) -> Error {
    if matches!(loss, Loss::Renamed | Loss::Unknown | Loss::Unset) {
        return Error::UnknownField { keyspace: keyspace.into(), field: field.into() };
    }
    let reason = format!(
        "the write would lose {} of a stored value, because this version of its type does not \
         give that back; upgrade the program, or delete the value first",
        part(field)
    );
    Error::WrongType { keyspace: keyspace.into(), reason }
}

fn part(field: &str) -> String {
    if field.is_empty() { "the content".into() } else { format!("the field `{field}`") }
}

type ReadSchema = Box<dyn Fn(KeyspaceId) -> Result<Schema> + Send + Sync>;

/// The losses of the reads of one open store. Python and raw handles record no shape, so a read
/// can be the only sign of a risk.
#[derive(Default)]
pub(crate) struct Losses {
    openings: AtomicU64,
    has_unrecorded: AtomicBool,
    /// Set by the first opening with a shape.
    pub read_schema: OnceLock<ReadSchema>,
    has_any: AtomicBool,
    /// The keyspaces in which a type has lost something, with the error for writing that value.
    sources: Mutex<BTreeMap<(TypeId, KeyspaceId), Error>>,
}

impl Losses {
    /// Counts the opening of a handle, once it has extended the schema.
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

    fn schema(&self, id: KeyspaceId) -> Result<Schema> {
        self.read_schema.get().map_or_else(|| Ok(Schema::default()), |read| read(id))
    }

    /// Decodes a value of the keyspace `id`. Fails if that misreads it, and notes any other loss.
    #[inline]
    pub(crate) fn decode<V: ValueType>(
        &self,
        value: impl AsRef<[u8]> + Into<Value>,
        id: KeyspaceId,
        name: &str,
    ) -> Result<V::Owned> {
        let (decoded, lost) = V::decode_with_loss(value, name, false)?;
        lost.map_or(Ok(()), |lost| self.note(&lost, (TypeId::of::<V>(), id), name))
            .map(|()| decoded)
    }

    #[cold]
    fn note(&self, lost: &Lost, source: (TypeId, KeyspaceId), name: &str) -> Result<()> {
        lost.check_read(name, || self.schema(source.1))?;
        if let Some((loss, field)) = lost.0.first().filter(|(loss, _)| *loss != Loss::Unset) {
            lock(&self.sources).entry(source).or_insert_with(|| refusal(name, *loss, field));
            self.has_any.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Returns the error for a loss of this type in one of the keyspaces that are `wanted`.
    #[inline]
    pub(crate) fn of(
        &self,
        value_type: TypeId,
        wanted: impl Fn(KeyspaceId) -> bool,
    ) -> Option<Error> {
        let sources = self.has_any.load(Ordering::Acquire).then(|| lock(&self.sources))?;
        let found = sources.iter().find(|((lossy, id), _)| *lossy == value_type && wanted(*id));
        found.map(|(_, error)| error.clone())
    }
}

impl Lost {
    /// Fails if the program would get something other than what was stored. It may skip a field.
    pub(crate) fn check_read(&self, name: &str, schema: impl Fn() -> Result<Schema>) -> Result<()> {
        for (loss, field) in &self.0 {
            // The opening has made sure that a recorded field has no new name, except by an alias.
            let is_distinct =
                |schema: Schema| schema.says_of(field, "") && !schema.says_of(field, ALIAS);
            let remedy = match loss {
                Loss::Misread => "give it the type with which it was written",
                Loss::Renamed | Loss::Missed if !is_distinct(schema()?) => {
                    "it seems to have been renamed; declare its stored name with \
                     `#[serde(rename)]`, or if it was removed, keep it with \
                     `#[serde(default, skip_serializing)]`"
                }
                _ => continue,
            };
            let reason = format!("{} of a value would be misread; {remedy}", part(field));
            return Err(Error::WrongType { keyspace: name.into(), reason });
        }
        Ok(())
    }
}
