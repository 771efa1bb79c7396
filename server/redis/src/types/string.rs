//! The storage of strings: whole in the head, or in chunks.
//!
//! A string that is written as a whole stays in its head, where one lookup reads it. The first
//! change to a part of a long string divides it into chunks, as does the first read of a small part
//! of a very long one. Later commands use only the chunks that they touch.
//!
//! Each chunk is one row of a collection, whose key is the chunk's number (8 bytes).
//! Trailing zeros are left out, and so is a chunk that has only zeros.
//!
//! The collection's length is the number of stored chunks. Its metadata is the length of the string
//! as a varint.

use std::borrow::Cow;
use std::ops::{ControlFlow, Range};

use strandline_engine::Direction;

use super::{Collection, Unmetered};
use crate::encoding::head::{CHUNK_LEN, Head, Kind};
use crate::encoding::number::{ordered, push_varint, take_varint};
use crate::error::{CommandError, Result, check_size, refuse_if};
use crate::resp::Reply;
use crate::state::apply::{Apply, KeyState};
use crate::state::budget::{READ_REPLY_LEN_MAX, Store};
use crate::state::reader::Reader;

/// The maximum length of a string in bytes, which is 2^32 bits, as in Redis.
pub const STRING_LEN_MAX: usize = 512 << 20;
/// A string of up to this many bytes stays in its head when a part of it changes.
const WHOLE_LEN_MAX: usize = 4096;
/// A string stays in its head when a part of it is read, unless this many bytes are not wanted.
/// Dividing it costs a write, so it must save much more than for a change.
const UNWANTED_LEN_MAX: usize = 1 << 20;

/// A string, bitmap or HyperLogLog. Call [`save`](Self::save) after changing it.
#[derive(Debug)]
pub struct ByteString<'a>(Storage<'a>);

#[derive(Debug)]
enum Storage<'a> {
    Whole(Cow<'a, [u8]>),
    Chunked { rows: Collection, len: usize },
}

impl Default for ByteString<'_> {
    fn default() -> Self {
        Self(Storage::Whole(Cow::Borrowed(&[])))
    }
}

impl<'a> ByteString<'a> {
    /// Opens the string in `head`, or an empty one if there is no head.
    ///
    /// # Errors
    ///
    /// `WRONGTYPE` if the head is not that of a string, and a store error if it is malformed.
    pub fn open(head: Option<&'a Head>) -> Result<Self> {
        match head {
            None => Ok(Self::default()),
            Some(head) if head.kind() == Kind::String => {
                Ok(Self(Storage::Whole(head.payload().into())))
            }
            Some(head) => {
                let rows = Collection::open(Some(head), Kind::ChunkedString)?;
                let len =
                    take_varint(&mut &rows.meta[..]).filter(|len| *len <= STRING_LEN_MAX as u64);
                let len = len.ok_or_else(|| rows.corrupt())? as usize;
                Ok(Self(Storage::Chunked { rows, len }))
            }
        }
    }

    /// Returns the whole string in `head`, or `None` if there is no head.
    pub fn load(store: &dyn Store, head: Option<&'a Head>) -> Result<Option<Cow<'a, [u8]>>> {
        let Some(head) = head else { return Ok(None) };
        match Self::open(Some(head))? {
            Self(Storage::Whole(bytes)) => Ok(Some(bytes)),
            string => Ok(Some(string.read(store, 0..string.len())?.into_owned().into())),
        }
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        match &self.0 {
            Storage::Whole(bytes) => bytes.len(),
            Storage::Chunked { len, .. } => *len,
        }
    }

    /// Returns whether the length is 0.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a range of bytes. Those beyond the end of the string are 0.
    pub fn read(&self, store: &dyn Store, range: Range<usize>) -> Result<Cow<'_, [u8]>> {
        if let Storage::Whole(bytes) = &self.0
            && let Some(bytes) = bytes.get(range.clone())
        {
            return Ok(bytes.into());
        }

        // A sparse string can be long without having any rows, so count the result instead.
        check_size(range.len(), READ_REPLY_LEN_MAX, "bytes in one reply")?;
        store.budget().check_room(range.len())?;
        store.budget().count_bytes(range.len())?;

        let mut bytes = Vec::new();
        self.append_to(store, range, &mut bytes)?;
        Ok(bytes.into())
    }

    /// Writes a range of bytes as a bulk string, without holding all of their chunks at once.
    pub(crate) fn reply_with(
        &self,
        store: &dyn Store,
        range: Range<usize>,
        reply: &mut Reply<'_>,
    ) -> Result {
        const PIECE_LEN: usize = 256 << 10;
        if matches!(self.0, Storage::Whole(_)) || range.len() <= PIECE_LEN {
            reply.bulk(&self.read(store, range)?);
            return Ok(());
        }

        check_size(range.len(), READ_REPLY_LEN_MAX, "bytes in one reply")?;
        store.budget().count_bytes(range.len())?;
        if !reply.begin_bulk(range.len()) {
            return Ok(());
        }

        let mut piece = Vec::new();
        for first in range.clone().step_by(PIECE_LEN) {
            piece.clear();
            self.append_to(store, first..range.end.min(first + PIECE_LEN), &mut piece)?;
            reply.bulk_part(&piece);
            reply.check_limit()?;
        }
        reply.end_bulk();
        Ok(())
    }

    /// Appends a range of bytes to `out`. They do not count against the budget.
    pub fn append_to(&self, store: &dyn Store, range: Range<usize>, out: &mut Vec<u8>) -> Result {
        let start = out.len();
        out.resize(start + range.len(), 0);
        self.visit(store, range.clone(), |at, part| {
            out[start + at - range.start..][..part.len()].copy_from_slice(part);
            ControlFlow::Continue(())
        })
    }

    /// Like [`read`](Self::read), for a read command on `key`. If that loads far more than it needs,
    /// it asks for the string to be divided into chunks.
    pub fn read_part(
        &self,
        reader: &mut Reader<'_>,
        key: &[u8],
        range: Range<usize>,
    ) -> Result<Cow<'_, [u8]>> {
        self.note_part(reader, key, range.len());
        self.read(reader, range)
    }

    /// Asks for the string to be divided into chunks, if it is far longer than the `len` bytes that
    /// a read command on `key` needs.
    pub(crate) fn note_part(&self, reader: &mut Reader<'_>, key: &[u8], len: usize) {
        if matches!(self.0, Storage::Whole(_)) && self.len() > len + UNWANTED_LEN_MAX {
            reader.long_string = Some(key.to_vec());
        }
    }

    /// Divides a long string into chunks without reporting an event, unless the disk is full.
    pub(crate) fn divide(apply: &mut Apply<'_>, key: &KeyState) -> Result {
        let Some(head) = key.live().filter(|head| head.kind() == Kind::String) else {
            return Ok(());
        };
        if apply.grow().is_err() {
            return Ok(());
        }
        let mut string = ByteString::open(Some(head))?;
        string.grow(apply, 0)?;
        string.save(apply, key, key.expire_ms())
    }

    /// Calls `visit` with the offset and the bytes of each stored part of a range, in order. All
    /// other bytes are 0. The parts do not count against the budget.
    pub fn visit(
        &self,
        store: &dyn Store,
        range: Range<usize>,
        mut visit: impl FnMut(usize, &[u8]) -> ControlFlow<()>,
    ) -> Result {
        let range = range.start..range.end.min(self.len());
        let mut visit = |at: usize, part: &[u8]| {
            let start = range.start.max(at);
            let end = range.end.min(at + part.len());
            if start < end {
                visit(start, &part[start - at..end - at])
            } else {
                ControlFlow::Continue(())
            }
        };

        match &self.0 {
            _ if range.is_empty() => {}
            Storage::Whole(bytes) => {
                store.budget().count_row(range.len())?;
                _ = visit(0, bytes);
            }
            Storage::Chunked { rows, .. } => {
                // A packed string can be without any row in the range.
                store.budget().count_row(0)?;
                let numbers =
                    (range.start / CHUNK_LEN) as u64..range.end.div_ceil(CHUNK_LEN) as u64;
                for row in rows.numbered(&Unmetered(store), numbers, Direction::Forward) {
                    let (number, chunk) = row?;
                    if visit(number as usize * CHUNK_LEN, &chunk).is_break() {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Appends zeros until the string has at least `len` bytes.
    ///
    /// # Errors
    ///
    /// [`CommandError::StringTooLong`] if `len` exceeds [`STRING_LEN_MAX`].
    pub fn grow(&mut self, apply: &mut Apply<'_>, len: usize) -> Result {
        let len = len.max(self.len());
        refuse_if(len > STRING_LEN_MAX, CommandError::StringTooLong)?;

        match &mut self.0 {
            Storage::Chunked { len: stored, .. } => *stored = len,
            Storage::Whole(bytes) if len <= WHOLE_LEN_MAX => bytes.to_mut().resize(len, 0),
            Storage::Whole(bytes) => {
                let mut rows = Collection::new(Kind::ChunkedString);
                for (number, chunk) in bytes.chunks(CHUNK_LEN).enumerate() {
                    put_chunk(apply, &mut rows, number, &[], chunk)?;
                }
                self.0 = Storage::Chunked { rows, len };
            }
        }
        Ok(())
    }

    /// Overwrites the bytes at an offset, and [grows](Self::grow) the string if necessary.
    pub fn write(&mut self, apply: &mut Apply<'_>, mut at: usize, mut bytes: &[u8]) -> Result {
        let old_len = self.len();
        self.grow(apply, at.saturating_add(bytes.len()))?;
        let rows = match &mut self.0 {
            Storage::Chunked { rows, .. } => rows,
            Storage::Whole(whole) => {
                whole.to_mut()[at..][..bytes.len()].copy_from_slice(bytes);
                return Ok(());
            }
        };

        while !bytes.is_empty() {
            let number = at / CHUNK_LEN;
            let offset = at % CHUNK_LEN;
            let (part, rest) = bytes.split_at(bytes.len().min(CHUNK_LEN - offset));
            let may_exist = number * CHUNK_LEN < old_len;
            let old = if may_exist { rows.get(apply, &ordered(number as u64))? } else { None };
            let old = old.as_deref().unwrap_or_default();

            let mut chunk = Vec::with_capacity(CHUNK_LEN);
            chunk.extend_from_slice(old);
            chunk.resize(old.len().max(offset + part.len()), 0);
            chunk[offset..][..part.len()].copy_from_slice(part);
            put_chunk(apply, rows, number, old, &chunk)?;
            at += part.len();
            bytes = rest;
        }
        Ok(())
    }

    /// Writes the head of the string, without reporting an event.
    pub fn save(self, apply: &mut Apply<'_>, key: &KeyState, expire_ms: Option<u64>) -> Result {
        match self.0 {
            Storage::Whole(bytes) => apply.put(key, &bytes, expire_ms),
            Storage::Chunked { mut rows, len } => {
                rows.meta.clear();
                push_varint(&mut rows.meta, len as u64);
                apply.put_collection(key, &rows, expire_ms)
            }
        }
    }
}

/// Replaces a chunk whose stored bytes are `old`.
fn put_chunk(
    apply: &mut Apply<'_>,
    rows: &mut Collection,
    number: usize,
    old: &[u8],
    chunk: &[u8],
) -> Result {
    let chunk = &chunk[..chunk.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)];
    if chunk == old {
        return Ok(());
    }

    let key = ordered(number as u64);
    rows.len = (rows.len + u64::from(old.is_empty())).saturating_sub(chunk.is_empty().into());
    if chunk.is_empty() { rows.delete(apply, &key) } else { rows.put(apply, &key, chunk) }
}
