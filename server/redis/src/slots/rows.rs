//! The encoding of the rows in a *piece*, which is one batch that a slot move sends to its target.
//!
//! Each row is a kind (1 byte), a key and, unless it is a deletion, a value. The key and the value
//! are each preceded by their length. The key of a head lacks the epoch of its database, because
//! the target has its own.

use strandline_engine::KeyspaceId;

use crate::encoding::number::{ordered, push_sized, split_ordered, take_sized};
use crate::encoding::{DATA, key};

const HEAD: u8 = 0;
const ELEMENT: u8 = 2;
/// Added to [`HEAD`] or [`ELEMENT`].
const DELETION: u8 = 1;
const GARBAGE: u8 = 4;

/// A piece ends after this many rows. Clients of the target wait while it is applied, which takes a
/// few milliseconds.
pub(crate) const PIECE_ROWS_MAX: usize = 1024;
/// A piece ends after this many bytes. A single row can be larger.
const PIECE_LEN_MAX: usize = 256 << 10;
/// The same while disk space is scarce.
pub(crate) const SMALL_PIECE_LEN_MAX: usize = 64 << 10;
/// A piece for a distant target can be this many times as large. It still needs no fragments.
const SCALE_MAX: u16 = 4;

/// A decoded row. A missing value is a deletion.
pub(crate) enum Row<'a> {
    /// A head, by its data key without the epoch.
    Head(&'a [u8], Option<&'a [u8]>),
    /// A row of a large collection.
    Element(&'a [u8], Option<&'a [u8]>),
    /// The id of a deleted collection whose rows may have been copied.
    Garbage(u64),
}

impl<'a> Row<'a> {
    /// Removes a row from the start of `bytes`. Returns `None` if it is malformed.
    pub(crate) fn take(bytes: &mut &'a [u8]) -> Option<Row<'a>> {
        let kind = *bytes.split_off_first()?;
        let key = take_sized(bytes)?;
        let value = if kind & DELETION == 0 { Some(take_sized(bytes)?) } else { None };
        match kind & !DELETION {
            HEAD if key.len() >= key::PREFIX_LEN - key::EPOCH_LEN => Some(Row::Head(key, value)),
            ELEMENT if key.len() >= key::ID_LEN => Some(Row::Element(key, value)),
            GARBAGE => Some(Row::Garbage(split_ordered(key)?.0)),
            _ => None,
        }
    }
}

/// The rows of a piece that is being built.
#[derive(Debug, Default)]
pub(crate) struct Rows {
    pub(crate) bytes: Vec<u8>,
    count: usize,
    is_small: bool,
    /// The number of further pieces of the usual size that this one stands for.
    extra: usize,
}

impl Rows {
    pub(crate) fn new(is_small: bool) -> Rows {
        Rows { is_small, ..Rows::default() }
    }

    /// Lets the piece be up to `scale` times as large, if that takes at most a tenth of a second at
    /// `rate` bytes per second. A rate of 0 is unlimited.
    pub(crate) fn enlarge(&mut self, scale: u16, rate: u64) {
        let allowed = if rate == 0 { u64::MAX } else { rate / 10 / PIECE_LEN_MAX as u64 };
        let scale = scale.min(u16::try_from(allowed).unwrap_or(u16::MAX));
        self.extra = usize::from(scale.clamp(1, SCALE_MAX) - 1);
    }

    pub(crate) fn is_full(&self) -> bool {
        let len_max = if self.is_small { SMALL_PIECE_LEN_MAX } else { PIECE_LEN_MAX };
        self.count >= self.count_max() || self.bytes.len() >= self.scale() * len_max
    }

    /// Returns the most rows that the piece can have.
    pub(crate) fn count_max(&self) -> usize {
        self.scale() * PIECE_ROWS_MAX
    }

    fn scale(&self) -> usize {
        if self.is_small { 1 } else { 1 + self.extra }
    }

    /// Adds a head or an element row, by its key in the source's engine.
    pub(crate) fn push(&mut self, keyspace: KeyspaceId, key: &[u8], value: Option<&[u8]>) {
        match keyspace {
            DATA => self.push_kind(HEAD, &key[key::EPOCH_LEN..], value),
            _ => self.push_kind(ELEMENT, key, value),
        }
    }

    pub(crate) fn push_garbage(&mut self, id: u64) {
        self.push_kind(GARBAGE, &ordered(id), None);
    }

    fn push_kind(&mut self, kind: u8, key: &[u8], value: Option<&[u8]>) {
        self.count += 1;
        self.bytes.push(if value.is_some() { kind } else { kind | DELETION });
        push_sized(&mut self.bytes, key);
        if let Some(value) = value {
            push_sized(&mut self.bytes, value);
        }
    }
}
