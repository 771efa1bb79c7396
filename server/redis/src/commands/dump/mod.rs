//! `DUMP` and `RESTORE`, with the payloads of Redis 7.0.
//!
//! ```text
//! +----------+-------+-----------------+------------+
//! | type (1) | value | RDB version (2) | CRC-64 (8) |
//! +----------+-------+-----------------+------------+
//! ```
//!
//! `DUMP` writes the plain, uncompressed encoding of each type. Only a hash with expiring fields
//! needs Redis 7.4. Streams have the format that `rdb::stream` describes.
//!
//! A stream with a string of 16,378 or 2,097,146 bytes has no encoding that all servers read, as
//! `rdb::packed` explains. Its payload is that of Redis 8.8, which the others refuse by its version
//! instead of aborting. An export has announced its version before it finds such a stream, so it
//! keeps to that version.

mod restore;

use strandline_engine::Direction::Forward;

use crate::commands::prelude::*;
use crate::error::{Failure, REPLY_UNIT};
use crate::rdb::hash::Layout;
use crate::rdb::input::{push_len, push_string};
use crate::rdb::packed::Builder;
use crate::rdb::stream::{SAME_FIELDS, UNKNOWN};
use crate::rdb::value::{HASH, LIST, SET, SORTED_SET, STREAM_2, STRING};
use crate::rdb::{self, Family};
use crate::state::budget::{Budget, READ_REPLY_LEN_MAX};
use crate::types::{
    ByteString, Collection, Dictionary, End, Group, Hash, List, SortedSet, Stream, StreamEntry,
    StreamId, Unmetered,
};

pub(crate) const COMMANDS: &[Command] = commands! {
    "dump" 2 READ ONE "generic" Read(dump);
    "restore" -4 WRITE ONE "generic" write(restore::restore);
};

/// The version of the payloads that are written, which is that of Redis 7.0.
const VERSION: u16 = 10;
/// The version of Redis 8.8, whose listpacks have no padding.
const UNPADDED_VERSION: u16 = 14;

/// An encoder hands over its bytes when it has about this many.
const PIECE_LEN: usize = 1 << 20;

/// The number of entries in each block of a stream, as in Redis by default.
const BLOCK_LEN: u64 = 100;

/// Takes the bytes that have been encoded so far, or leaves them in place.
pub(crate) type Spill<'a, E> = &'a mut dyn FnMut(&mut Vec<u8>) -> Result<(), E>;

/// `DUMP key`
fn dump(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let Some(head) = reader.find(args.at(1))? else {
        reply.null();
        return Ok(());
    };

    let hash = (head.kind() == Kind::Hash).then(|| Hash::read(reader, args.at(1), Some(&head)));
    let hash = hash.transpose()?;
    let now_ms = reader.now_ms;
    let encode = |store: &dyn Store, spill: Spill<'_, Failure>| -> Result<(Vec<u8>, u16)> {
        let spill: Spill<'_, Failure> =
            &mut |out| if out.len() < PIECE_LEN { Ok(()) } else { spill(out) };
        let mut encoder = Encoder { store, out: Vec::new(), version: VERSION, pads: false, spill };
        match &hash {
            Some(hash) => encoder.hash(hash)?,
            None => encoder.value(&head, now_ms)?,
        }
        Ok((encoder.out, encoder.version))
    };

    // The length precedes the payload, so one of several pieces is measured first.
    let mut measured_len = 0;
    let (last, version) = encode(&*reader, &mut |piece| {
        measured_len += piece.len();
        piece.clear();
        check_size(measured_len, READ_REPLY_LEN_MAX, REPLY_UNIT)?;
        Ok(reply.check_room(measured_len)?)
    })?;
    if measured_len == 0 {
        reply.bulk(&rdb::seal(last, version));
        return Ok(());
    }

    if reply.begin_bulk(measured_len + last.len() + rdb::SEAL_LEN) {
        let mut checksum = rdb::CHECKSUM.digest();
        let (last, version) = encode(&Unmetered(&*reader), &mut |piece| {
            checksum.update(piece);
            reply.bulk_part(piece);
            piece.clear();
            Ok(reply.check_limit()?)
        })?;
        reply.bulk_part(&rdb::seal_last(last, version, checksum));
        reply.end_bulk();
    }
    Ok(())
}

/// Returns whether nothing is left of a value at `now_ms`.
pub(crate) fn has_expired(
    view: &dyn strandline_engine::Read,
    head: &Head,
    now_ms: u64,
) -> Result<bool> {
    if head.is_expired(now_ms) || !head.has_expired_fields(now_ms) {
        return Ok(head.is_expired(now_ms));
    }

    // After the clock was set back, fields can have expired before their time.
    let rows = Collection::open(Some(head), Kind::Hash)?;
    Ok(Hash::open(&Unmetered(&Standalone::new(view)), rows, now_ms)?.is_empty())
}

/// Encodes the type byte and a value of any size, which must not have expired. `spill` is called
/// whenever a piece is full. Returns the last piece, and the version of the payload.
pub(crate) fn export<E: From<Failure>>(
    view: &dyn strandline_engine::Read,
    head: &Head,
    now_ms: u64,
    spill: Spill<'_, E>,
) -> Result<(Vec<u8>, u16), E> {
    let store = Unmetered(&Standalone::new(view));
    let spill: Spill<'_, E> = &mut |out| if out.len() < PIECE_LEN { Ok(()) } else { spill(out) };
    let mut encoder =
        Encoder { store: &store, out: Vec::new(), version: VERSION, pads: true, spill };
    encoder.value(head, now_ms)?;
    Ok((encoder.out, encoder.version))
}

/// A view that belongs to no command.
pub(crate) struct Standalone<'a>(&'a dyn strandline_engine::Read, Budget);

impl<'a> Standalone<'a> {
    pub(crate) fn new(view: &'a dyn strandline_engine::Read) -> Self {
        Self(view, Budget::default())
    }
}

impl Store for Standalone<'_> {
    fn view(&self) -> &dyn strandline_engine::Read {
        self.0
    }

    fn budget(&self) -> &Budget {
        &self.1
    }
}

/// Encodes the type byte and the value of one key.
struct Encoder<'a, E> {
    store: &'a dyn Store,
    /// The bytes that `spill` has not taken.
    out: Vec<u8>,
    version: u16,
    /// Whether listpacks are padded.
    pads: bool,
    spill: Spill<'a, E>,
}

impl<E: From<Failure>> Encoder<'_, E> {
    fn spill(&mut self) -> Result<(), E> {
        (self.spill)(&mut self.out)
    }

    fn begin(&mut self, type_byte: u8, len: u64) {
        self.out.push(type_byte);
        push_len(&mut self.out, len);
    }

    fn value(&mut self, head: &Head, now_ms: u64) -> Result<(), E> {
        if head.kind().is_string() {
            return self.string(&ByteString::open(Some(head))?);
        }

        let rows = Collection::open(Some(head), head.kind())?;
        match head.kind() {
            Kind::Hash => self.hash(&Hash::open(self.store, rows, now_ms)?)?,
            Kind::List => {
                self.begin(LIST, rows.len);
                for element in List::open(rows)?.iter(self.store, End::Left) {
                    push_string(&mut self.out, &element?.1);
                    self.spill()?;
                }
            }
            Kind::Set => {
                self.begin(SET, rows.len);
                for item in Dictionary::from(rows).iter(self.store) {
                    push_string(&mut self.out, item?.name());
                    self.spill()?;
                }
            }
            Kind::SortedSet => {
                self.begin(SORTED_SET, rows.len);
                for member in SortedSet::from(rows).iter(self.store) {
                    let member = member?;
                    push_string(&mut self.out, &member.name);
                    self.out.extend(member.score.to_le_bytes());
                    self.spill()?;
                }
            }
            _ => self.stream(&Stream::open(rows)?)?,
        }
        Ok(())
    }

    fn string(&mut self, string: &ByteString<'_>) -> Result<(), E> {
        self.begin(STRING, string.len() as u64);
        for first in (0..string.len()).step_by(PIECE_LEN) {
            string.append_to(
                self.store,
                first..string.len().min(first + PIECE_LEN),
                &mut self.out,
            )?;
            self.spill()?;
        }
        Ok(())
    }

    fn hash(&mut self, hash: &Hash) -> Result<(), E> {
        let begin = |first_ms| Layout::begin(&mut self.out, Family::Redis, hash.len(), first_ms);
        let layout = hash.first_expiry_ms().map(begin);
        match layout {
            Some(layout) => self.version = layout.version(),
            None => self.begin(HASH, hash.len()),
        }

        for item in hash.iter(self.store) {
            let item = item?;
            if let Some(layout) = layout {
                let expire_ms = hash.expire_ms(self.store, item.name())?;
                layout.push(&mut self.out, item.name(), item.value(), expire_ms);
            } else {
                push_string(&mut self.out, item.name());
                push_string(&mut self.out, item.value());
            }
            self.spill()?;
        }
        Ok(())
    }

    fn stream(&mut self, stream: &Stream) -> Result<(), E> {
        let mut entries = stream.range(self.store, StreamId::ALL, Forward);
        let block_count = stream.len().div_ceil(BLOCK_LEN);
        self.begin(STREAM_2, block_count);
        for _ in 0..block_count {
            let block: Vec<_> = entries.by_ref().take(BLOCK_LEN as usize).collect::<Result<_>>()?;
            if encode_block(&block, self.pads, &mut self.out) {
                self.version = UNPADDED_VERSION;
            }
            self.spill()?;
        }

        push_len(&mut self.out, stream.len());
        for id in [stream.last_id, stream.first_id(), stream.max_deleted_id] {
            push_id(&mut self.out, id);
        }
        push_len(&mut self.out, stream.entries_added);
        let groups = stream.groups(self.store)?;
        push_len(&mut self.out, groups.len() as u64);
        for group in &groups {
            self.group(stream, group)?;
        }
        Ok(())
    }

    fn group(&mut self, stream: &Stream, group: &Group) -> Result<(), E> {
        let Self { store, out, spill, .. } = self;
        let store = *store;
        push_string(out, &group.name);
        push_id(out, group.last_delivered);
        push_len(out, group.entries_read.unwrap_or(UNKNOWN));

        push_len(out, stream.pending_count(store, group, None)?);
        for pending in stream.pending_range(store, group, None, StreamId::ALL)? {
            let pending = pending?;
            out.extend(pending.id.key(&[]));
            out.extend(pending.delivered_ms.to_le_bytes());
            push_len(out, pending.deliveries);
            spill(out)?;
        }

        let consumers = stream.consumers(store, group)?;
        push_len(out, consumers.len() as u64);
        for consumer in &consumers {
            push_string(out, &consumer.name);
            out.extend(consumer.seen_ms.to_le_bytes());
            push_len(out, stream.pending_count(store, group, Some(consumer))?);
            for pending in stream.pending_range(store, group, Some(consumer), StreamId::ALL)? {
                out.extend(pending?.id.key(&[]));
                spill(out)?;
            }
        }
        Ok(())
    }
}

fn push_id(out: &mut Vec<u8>, id: StreamId) {
    push_len(out, id.ms);
    push_len(out, id.seq);
}

/// Returns whether the block needs [`UNPADDED_VERSION`].
fn encode_block(entries: &[StreamEntry], pads: bool, out: &mut Vec<u8>) -> bool {
    let Some(first) = entries.first() else { return false };
    let fields = || first.strings().step_by(2);
    let mut block = Builder::new(pads);
    for number in [entries.len(), 0, fields().count()] {
        block.integer(number as i64);
    }
    for field in fields() {
        block.string(field);
    }
    block.integer(0);

    for entry in entries {
        let has_same_fields = entry.strings().step_by(2).eq(fields());
        let count = entry.strings().count() as i64 / 2;
        block.integer(if has_same_fields { SAME_FIELDS } else { 0 });
        block.integer(entry.id.ms.wrapping_sub(first.id.ms).cast_signed());
        block.integer(entry.id.seq.wrapping_sub(first.id.seq).cast_signed());
        if has_same_fields {
            for value in entry.strings().skip(1).step_by(2) {
                block.string(value);
            }
            block.integer(count + 3);
        } else {
            block.integer(count);
            for string in entry.strings() {
                block.string(string);
            }
            block.integer(2 * count + 4);
        }
    }

    let needs_new_server = block.needs_new_server();
    push_string(out, &first.id.key(&[]));
    push_string(out, &block.finish());
    needs_new_server
}
