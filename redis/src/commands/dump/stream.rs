//! Streams in the RDB format: blocks of entries, then counters, then consumer groups.
//!
//! Each block is a base ID and a listpack of this form:
//!
//! ```text
//! header:  live entries | deleted entries | field count | field ... | 0
//! entry:   flags | ms offset | seq offset | field count | field, value ... | element count
//!    or:   flags | ms offset | seq offset | value ... | element count     with the header's fields
//! ```

use std::borrow::Cow;
use std::collections::BTreeMap;

use strandline_engine::Direction::Forward;

use super::listpack::{Builder, Listpack};
use super::rdb::{Input, push_len, push_string};
use super::{MALFORMED, require};
use crate::encoding::head::Kind;
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;
use crate::types::{Collection, Group, Pending, Stream, StreamEntry, StreamId};

/// The number of entries in each block that is written, as in Redis by default.
const BLOCK_LEN: u64 = 100;
// The flags of an entry.
const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;
/// Stands for an unknown number of entries that a group has read.
const UNKNOWN: u64 = u64::MAX;

fn push_id(out: &mut Vec<u8>, id: StreamId) {
    push_len(out, id.ms);
    push_len(out, id.seq);
}

fn read_id(input: &mut Input<'_>) -> Result<StreamId> {
    Ok(StreamId { ms: input.number()?, seq: input.number()? })
}

/// Decodes an ID of 16 big-endian bytes.
fn raw_id(bytes: &[u8]) -> Result<StreamId> {
    Ok(StreamId::from_key(bytes).filter(|_| bytes.len() == 16).ok_or(MALFORMED)?)
}

pub(super) fn encode(store: &dyn Store, stream: &Stream, out: &mut Vec<u8>) -> Result {
    let mut entries = stream.range(store, StreamId::ALL, Forward);
    let block_count = stream.len().div_ceil(BLOCK_LEN);
    push_len(out, block_count);
    for _ in 0..block_count {
        let block: Vec<_> = entries.by_ref().take(BLOCK_LEN as usize).collect::<Result<_>>()?;
        encode_block(&block, out);
    }
    push_len(out, stream.len());
    for id in [stream.last_id, stream.first_id(), stream.max_deleted_id] {
        push_id(out, id);
    }
    push_len(out, stream.entries_added);
    let groups = stream.groups(store)?;
    push_len(out, groups.len() as u64);
    groups.iter().try_for_each(|group| encode_group(store, stream, group, out))
}

fn encode_block(entries: &[StreamEntry], out: &mut Vec<u8>) {
    let Some(first) = entries.first() else { return };
    let fields = || first.strings().step_by(2);
    let mut block = Builder::default();
    for number in [entries.len(), 0, fields().count()] {
        block.integer(number as i64);
    }
    fields().for_each(|field| block.string(field));
    block.integer(0);
    for entry in entries {
        let has_same_fields = entry.strings().step_by(2).eq(fields());
        let count = entry.strings().count() as i64 / 2;
        block.integer(if has_same_fields { SAME_FIELDS } else { 0 });
        block.integer(entry.id.ms.wrapping_sub(first.id.ms).cast_signed());
        block.integer(entry.id.seq.wrapping_sub(first.id.seq).cast_signed());
        if has_same_fields {
            entry.strings().skip(1).step_by(2).for_each(|value| block.string(value));
            block.integer(count + 3);
        } else {
            block.integer(count);
            entry.strings().for_each(|string| block.string(string));
            block.integer(2 * count + 4);
        }
    }
    push_string(out, &first.id.key(&[]));
    push_string(out, &block.finish());
}

fn encode_group(store: &dyn Store, stream: &Stream, group: &Group, out: &mut Vec<u8>) -> Result {
    push_string(out, &group.name);
    push_id(out, group.last_delivered);
    push_len(out, group.entries_read.unwrap_or(UNKNOWN));
    push_len(out, stream.pending_count(store, group, None)?);
    for pending in stream.pending_range(store, group, None, StreamId::ALL)? {
        let pending = pending?;
        out.extend(pending.id.key(&[]));
        out.extend(pending.delivered_ms.to_le_bytes());
        push_len(out, pending.deliveries);
    }
    let consumers = stream.consumers(store, group)?;
    push_len(out, consumers.len() as u64);
    for consumer in &consumers {
        push_string(out, &consumer.name);
        out.extend(consumer.seen_ms.to_le_bytes());
        push_len(out, stream.pending_count(store, group, Some(consumer))?);
        for pending in stream.pending_range(store, group, Some(consumer), StreamId::ALL)? {
            out.extend(pending?.id.key(&[]));
        }
    }
    Ok(())
}

/// Decodes a stream. Payloads from before Redis 7.0 have no counters.
pub(super) fn decode(
    apply: &mut Apply<'_, '_>,
    input: &mut Input<'_>,
    has_counters: bool,
) -> Result<Stream> {
    let mut stream = Stream::open(Collection::new(Kind::Stream))?;
    for _ in 0..input.number()? {
        let base = raw_id(&input.string()?)?;
        decode_block(apply, &mut stream, base, Listpack::open(&input.string()?)?)?;
    }
    let (len, last_id) = (input.number()?, read_id(input)?);
    require(len == stream.len() && last_id >= stream.last_id)?;
    stream.last_id = last_id;
    if has_counters {
        // The first ID follows from the entries.
        read_id(input)?;
        stream.max_deleted_id = read_id(input)?;
        stream.entries_added = input.number()?;
    }
    for _ in 0..input.number()? {
        let (name, last_delivered) = (input.string()?, read_id(input)?);
        let entries_read = match has_counters {
            true => Some(input.number()?).filter(|count| *count != UNKNOWN),
            false => stream.added_through(last_delivered),
        };
        require(stream.group(apply, &name)?.is_none())?;
        let group = stream.create_group(apply, &name, last_delivered, entries_read)?;
        decode_consumers(apply, &mut stream, &group, input)?;
    }
    Ok(stream)
}

fn decode_block(
    apply: &mut Apply<'_, '_>,
    stream: &mut Stream,
    base: StreamId,
    mut block: Listpack<'_>,
) -> Result {
    let (live, _deleted, field_count) = (block.integer()?, block.integer()?, block.integer()?);
    let fields = read_strings(apply, &mut block, field_count)?;
    require(block.integer()? == 0)?;
    let len_before = stream.len();
    while !block.is_empty() {
        let flags = block.integer()?;
        let ms = base.ms.wrapping_add_signed(block.integer()?);
        let id = StreamId { ms, seq: base.seq.wrapping_add_signed(block.integer()?) };
        let has_same_fields = flags & SAME_FIELDS != 0;
        let count = if has_same_fields { field_count } else { block.integer()?.saturating_mul(2) };
        let strings = read_strings(apply, &mut block, count)?;
        // The element count is only needed for walking backwards.
        block.integer()?;
        if flags & DELETED != 0 {
            continue;
        }
        require(id > stream.last_id && count > 0)?;
        if has_same_fields {
            let pairs = fields.iter().zip(&strings).flat_map(|(field, value)| [field, value]);
            stream.append(apply, id, pairs.map(AsRef::as_ref))?;
        } else {
            stream.append(apply, id, strings.iter().map(AsRef::as_ref))?;
        }
    }
    Ok(require(u64::try_from(live) == Ok(stream.len() - len_before))?)
}

fn read_strings<'a>(
    store: &dyn Store,
    block: &mut Listpack<'a>,
    count: i64,
) -> Result<Vec<Cow<'a, [u8]>>> {
    /// A generous estimate of the memory that a decoded string takes, besides the payload.
    const STRING_OVERHEAD: usize = 96;
    let read = |_| -> Result<_> {
        store.budget().count_bytes(STRING_OVERHEAD)?;
        Ok(block.string()?)
    };
    (0..count).map(read).collect()
}

/// Decodes the pending entries of a group, and then the consumers that own them.
fn decode_consumers(
    apply: &mut Apply<'_, '_>,
    stream: &mut Stream,
    group: &Group,
    input: &mut Input<'_>,
) -> Result {
    let read_time = |input: &mut Input<'_>| input.signed(8).map(|time| time.max(0).unsigned_abs());
    let mut unowned = BTreeMap::new();
    for _ in 0..input.number()? {
        apply.budget().count_row(0)?;
        let id = raw_id(input.bytes(16)?)?;
        require(unowned.insert(id, (read_time(input)?, input.number()?)).is_none())?;
    }
    for _ in 0..input.number()? {
        let (name, seen_ms) = (input.string()?, read_time(input)?);
        let (consumer, is_new) = stream.touch_consumer(apply, group, &name, seen_ms)?;
        require(is_new)?;
        for _ in 0..input.number()? {
            let id = raw_id(input.bytes(16)?)?;
            let (delivered_ms, deliveries) = unowned.remove(&id).ok_or(MALFORMED)?;
            stream.put_pending(
                apply,
                group,
                &Pending::new(id, &consumer, delivered_ms, deliveries),
            )?;
        }
    }
    Ok(require(unowned.is_empty())?)
}
