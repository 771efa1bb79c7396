//! The rows of one collection, packed into its head or stored in the `elements` keyspace.
//!
//! ```text
//! 0    8
//! +----+-----+------+---------+-------+
//! | id | len | meta | row key | value |      the payload of the head; key and value are repeated
//! +----+-----+------+---------+-------+
//! ```
//!
//! The id is little-endian and `len` is a varint. Each byte string is preceded by its length as a
//! varint. A collection starts with id 0 and its rows packed, in key order. When they outgrow
//! `PACKED_LEN_MAX`, it gets an id that was never used, and the rows move under that id for good.

use std::ops::Bound;

use strandline_engine::{Direction, Pair, Range, Read, Value};

use crate::encoding::head::{Head, Kind};
use crate::encoding::number::{
    ordered, push_sized, push_varint, split_ordered, take_sized, take_varint,
};
use crate::encoding::{ELEMENTS, key};
use crate::error::{CommandError, Result, malformed, refuse_if};
use crate::state::apply::Apply;
use crate::state::budget::{BoundedRows, Budget, Rows, Store, range_bounded};
use crate::state::events::EventClass;

/// The maximum size of the packed rows in bytes. Every change rewrites all of them.
const PACKED_LEN_MAX: usize = 1024;
/// Up to this many consecutive rows are looked up one by one, which is faster than starting a scan.
const LOOKUPS_MAX: u64 = 8;

/// An ordered map from row keys to values, with an element count and type-specific metadata.
///
/// After changing a collection, write its head with [`Apply::save`] or [`Apply::store`].
#[derive(Clone, Debug)]
pub struct Collection {
    /// The number of elements as a client counts them. The data type maintains it.
    pub len: u64,
    /// A few bytes that the data type keeps in the head. They are empty in a new collection.
    pub meta: Vec<u8>,
    kind: Kind,
    storage: Storage,
}

#[derive(Clone, Debug)]
enum Storage {
    /// The encoded rows.
    Packed(Vec<u8>),
    /// The id under which the rows are stored.
    Elements(u64),
}

impl Collection {
    /// Creates an empty collection.
    pub fn new(kind: Kind) -> Self {
        Self { len: 0, meta: Vec::new(), kind, storage: Storage::Packed(Vec::new()) }
    }

    /// Gives access to the rows under `id`, without their length, metadata or data type.
    pub(crate) fn without_head(id: u64) -> Self {
        Self { storage: Storage::Elements(id), ..Self::new(Kind::List) }
    }

    /// Decodes the collection in `head`, or creates an empty one if there is no head.
    ///
    /// # Errors
    ///
    /// `WRONGTYPE` if the head is not of `kind`, and a store error if it is malformed.
    pub fn open(head: Option<&Head>, kind: Kind) -> Result<Self> {
        let Some(head) = head else { return Ok(Self::new(kind)) };
        refuse_if(head.kind() != kind, CommandError::WrongType)?;
        let collection = Self::decode(kind, head.payload());
        Ok(collection.ok_or_else(|| malformed("collection head", "a field is truncated"))?)
    }

    fn decode(kind: Kind, payload: &[u8]) -> Option<Self> {
        let (id, mut rest) = payload.split_first_chunk()?;
        let len = take_varint(&mut rest)?;
        let meta = take_sized(&mut rest)?.to_vec();
        let storage = match u64::from_le_bytes(*id) {
            0 if packed_rows(rest).last().map_or(0, |row| row.end) != rest.len() => return None,
            0 => Storage::Packed(rest.to_vec()),
            id => Storage::Elements(id),
        };
        Some(Self { len, meta, kind, storage })
    }

    /// Encodes the payload of the head.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (id, packed) = match &self.storage {
            Storage::Packed(packed) => (0, &packed[..]),
            Storage::Elements(id) => (*id, &[][..]),
        };
        let mut payload = Vec::with_capacity(24 + self.meta.len() + packed.len());
        payload.extend_from_slice(&id.to_le_bytes());
        push_varint(&mut payload, self.len);
        push_sized(&mut payload, &self.meta);
        payload.extend_from_slice(packed);
        payload
    }

    /// Returns the data type.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns whether the rows are packed into the head.
    pub fn is_packed(&self) -> bool {
        matches!(self.storage, Storage::Packed(_))
    }

    /// Returns the bytes of memory that it takes, for a command that holds many collections.
    pub(crate) fn size(&self) -> usize {
        let packed = if let Storage::Packed(packed) = &self.storage { packed.len() } else { 0 };
        size_of::<Self>() + self.meta.len() + packed
    }

    /// Returns the class of the events that commands report for this data type.
    pub(crate) fn event_class(&self) -> EventClass {
        match self.kind {
            Kind::String | Kind::ChunkedString => EventClass::String,
            Kind::Hash => EventClass::Hash,
            Kind::List => EventClass::List,
            Kind::Set => EventClass::Set,
            Kind::SortedSet => EventClass::SortedSet,
            Kind::Stream => EventClass::Stream,
        }
    }

    /// Returns the value of a row.
    pub fn get(&self, store: &dyn Store, row_key: &[u8]) -> Result<Option<Value>> {
        match &self.storage {
            Storage::Packed(packed) => {
                store.budget().count_row(0)?;
                let row = packed_rows(packed).find(|row| row.key == row_key);
                Ok(row.map(|row| row.value.to_vec().into()))
            }
            Storage::Elements(id) => key::with_element_key(*id, row_key, |key| store.element(key)),
        }
    }

    /// Returns the value of a row that the structure of the data type requires.
    pub fn require(&self, store: &dyn Store, row_key: &[u8]) -> Result<Value> {
        self.get(store, row_key)?.ok_or_else(|| self.corrupt())
    }

    /// Returns the error for rows that contradict the structure of the data type.
    pub fn corrupt(&self) -> crate::error::Failure {
        let reason = match self.storage {
            Storage::Packed(_) => "a packed row is missing or malformed".to_owned(),
            Storage::Elements(id) => format!("a row under the id {id} is missing or malformed"),
        };
        malformed("collection", reason).into()
    }

    /// Returns the rows in a range of row keys.
    pub fn range<'a>(&self, store: &'a dyn Store, range: Range) -> Rows<'a> {
        match &self.storage {
            Storage::Packed(packed) => {
                let rows = packed_rows(packed).filter(|row| range.contains(row.key));
                let mut rows: Vec<_> =
                    rows.map(|row| (row.key.to_vec(), Value::from(row.value.to_vec()))).collect();
                if range.direction == Direction::Backward {
                    rows.reverse();
                }
                Box::new(rows.into_iter().map(|row| {
                    store.budget().count_row(0)?;
                    store.budget().count_bytes(row.0.len() + row.1.len())?;
                    Ok(row)
                }))
            }
            Storage::Elements(id) => {
                Box::new(store.elements(element_range(*id, range)).map(|row| {
                    let (mut row_key, value) = row?;
                    row_key.drain(..key::ID_LEN);
                    Ok((row_key, value))
                }))
            }
        }
    }

    /// Returns the rows whose keys are a range of [`ordered`] numbers, with those numbers.
    pub(crate) fn numbered<'a>(
        &'a self,
        store: &'a dyn Store,
        mut numbers: std::ops::Range<u64>,
        direction: Direction,
    ) -> Box<dyn Iterator<Item = Result<(u64, Value)>> + 'a> {
        if numbers.end - numbers.start <= LOOKUPS_MAX {
            let numbers = std::iter::from_fn(move || match direction {
                Direction::Forward => numbers.next(),
                Direction::Backward => numbers.next_back(),
            });
            return Box::new(numbers.filter_map(move |number| {
                let row = self.get(store, &ordered(number)).transpose()?;
                Some(row.map(|value| (number, value)))
            }));
        }

        let range = Range::half_open(&ordered(numbers.start), Some(&ordered(numbers.end)));
        Box::new(self.range(store, Range { direction, ..range }).map(|row| {
            let (key, value) = row?;
            Ok((split_ordered(&key).ok_or_else(|| self.corrupt())?.0, value))
        }))
    }

    /// Like [`range`](Self::range), but pauses after a bounded number of tombstones.
    pub fn range_bounded<'a>(&self, store: &'a dyn Store, range: Range) -> BoundedRows<'a> {
        let Storage::Elements(id) = self.storage else {
            let rows = self.range(store, range);
            return Box::new(rows.map(|row| row.map(|(row_key, value)| (row_key, Some(value)))));
        };
        Box::new(range_bounded(store.view(), ELEMENTS, element_range(id, range)).map(|row| {
            let (mut row_key, value) = row?;
            store.budget().count_row(value.as_ref().map_or(0, |value| value.len()))?;
            row_key.drain(..key::ID_LEN);
            Ok((row_key, value))
        }))
    }

    /// Inserts or replaces a row.
    pub fn put(&mut self, apply: &mut Apply<'_>, row_key: &[u8], value: &[u8]) -> Result {
        let packed = match &mut self.storage {
            Storage::Packed(packed) => packed,
            Storage::Elements(id) => {
                return key::with_element_key(*id, row_key, |key| {
                    apply.put_row(ELEMENTS, key, [value, &[]])
                });
            }
        };
        apply.budget().count_row(value.len())?;
        let mut row = Vec::with_capacity(row_key.len() + value.len() + 4);
        push_sized(&mut row, row_key);
        push_sized(&mut row, value);
        packed.splice(packed_span(packed, row_key), row);
        if packed.len() > PACKED_LEN_MAX {
            self.unpack(apply)?;
        }
        Ok(())
    }

    /// Returns how often the current round has written a row, or 0 if the rows are packed.
    pub(crate) fn round_writes(&self, apply: &Apply<'_>, row_key: &[u8]) -> u32 {
        let Storage::Elements(id) = self.storage else { return 0 };
        key::with_element_key(id, row_key, |key| apply.changes.overlay.round_writes(ELEMENTS, key))
    }

    /// Moves the rows out of the head if they are still there, and returns their id.
    pub(crate) fn unpack(&mut self, apply: &mut Apply<'_>) -> Result<u64> {
        let packed = match &self.storage {
            Storage::Packed(packed) => packed,
            Storage::Elements(id) => return Ok(*id),
        };
        let id = apply.allocate_id();
        for row in packed_rows(packed) {
            apply.put_row(ELEMENTS, &key::element_key(id, row.key), [row.value, &[]])?;
        }
        self.storage = Storage::Elements(id);
        Ok(id)
    }

    /// Deletes a row if it exists.
    pub fn delete(&mut self, apply: &mut Apply<'_>, row_key: &[u8]) -> Result {
        match &mut self.storage {
            Storage::Packed(packed) => {
                packed.drain(packed_span(packed, row_key));
                Ok(())
            }
            Storage::Elements(id) => {
                key::with_element_key(*id, row_key, |key| apply.delete_row(ELEMENTS, key))
            }
        }
    }

    /// Returns a copy that has the rows in some ranges of row keys.
    pub(crate) fn copy(
        &self,
        apply: &mut Apply<'_>,
        ranges: impl IntoIterator<Item = Range>,
    ) -> Result<Self> {
        let mut copy = Self { len: self.len, meta: self.meta.clone(), ..Self::new(self.kind) };
        for range in ranges {
            let len_of = |(row_key, value): &Pair| row_key.len() + value.len();
            for (row_key, value) in apply.budget().collect(self.range(apply, range), len_of)? {
                copy.put(apply, &row_key, &value)?;
            }
        }
        Ok(copy)
    }
}

/// Reads element rows without counting their bytes against the budget. It is for a command that a
/// client cannot split, and that does not keep the rows that it reads. Their work units still
/// count.
pub struct Unmetered<'a>(pub &'a dyn Store);

impl Store for Unmetered<'_> {
    fn view(&self) -> &dyn Read {
        self.0.view()
    }

    fn budget(&self) -> &Budget {
        self.0.budget()
    }

    fn element(&self, key: &[u8]) -> Result<Option<Value>> {
        let value = self.view().get(ELEMENTS, key)?;
        self.budget().count_row(value.as_ref().map_or(0, |value| value.len()))?;
        Ok(value)
    }

    fn elements(&self, range: Range) -> Rows<'_> {
        Box::new(self.budget().rows(self.view(), ELEMENTS, range))
    }
}

/// Converts a range of row keys to a range of the `elements` keyspace.
fn element_range(id: u64, range: Range) -> Range {
    let all = Range::prefix(&ordered(id));
    let prefixed = |bound: Bound<Vec<u8>>, outer| match bound {
        Bound::Unbounded => outer,
        bound => bound.map(|row_key| key::element_key(id, &row_key)),
    };
    Range { start: prefixed(range.start, all.start), end: prefixed(range.end, all.end), ..range }
}

/// A row in a packed collection, with the offsets of its encoding.
struct PackedRow<'a> {
    key: &'a [u8],
    value: &'a [u8],
    start: usize,
    end: usize,
}

fn packed_rows(packed: &[u8]) -> impl Iterator<Item = PackedRow<'_>> {
    let mut rest = packed;
    std::iter::from_fn(move || {
        let start = packed.len() - rest.len();
        let key = take_sized(&mut rest)?;
        let value = take_sized(&mut rest)?;
        Some(PackedRow { key, value, start, end: packed.len() - rest.len() })
    })
}

/// Returns the offsets of a packed row, or the empty range at which it would be inserted.
fn packed_span(packed: &[u8], row_key: &[u8]) -> std::ops::Range<usize> {
    match packed_rows(packed).find(|row| row.key >= row_key) {
        Some(row) if row.key == row_key => row.start..row.end,
        Some(row) => row.start..row.start,
        None => packed.len()..packed.len(),
    }
}
