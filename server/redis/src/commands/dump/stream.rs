//! Writes streams in the format that `rdb::stream` describes, and builds them
//! from decoded elements.

use strandline_engine::Direction::Forward;

use super::Spill;
use crate::commands::prelude::*;
use crate::error::Failure;
use crate::rdb::input::{Input, push_len, push_string};
use crate::rdb::listpack::Builder;
use crate::rdb::stream::{SAME_FIELDS, UNKNOWN};
use crate::rdb::{Element, require, value};
use crate::types::{Collection, Group, Pending, Stream, StreamEntry, StreamId};

/// The number of entries in each block that is written, as in Redis by default.
const BLOCK_LEN: u64 = 100;

fn push_id(out: &mut Vec<u8>, id: StreamId) {
    push_len(out, id.ms);
    push_len(out, id.seq);
}

pub(super) fn encode<E: From<Failure>>(
    store: &dyn Store,
    stream: &Stream,
    out: &mut Vec<u8>,
    spill: Spill<'_, E>,
) -> Result<(), E> {
    let mut entries = stream.range(store, StreamId::ALL, Forward);
    let block_count = stream.len().div_ceil(BLOCK_LEN);
    push_len(out, block_count);
    for _ in 0..block_count {
        let block: Vec<_> = entries.by_ref().take(BLOCK_LEN as usize).collect::<Result<_>>()?;
        encode_block(&block, out);
        spill(out)?;
    }
    push_len(out, stream.len());
    for id in [stream.last_id, stream.first_id(), stream.max_deleted_id] {
        push_id(out, id);
    }
    push_len(out, stream.entries_added);
    let groups = stream.groups(store)?;
    push_len(out, groups.len() as u64);
    groups.iter().try_for_each(|group| encode_group(store, stream, group, out, spill))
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

fn encode_group<E: From<Failure>>(
    store: &dyn Store,
    stream: &Stream,
    group: &Group,
    out: &mut Vec<u8>,
    spill: Spill<'_, E>,
) -> Result<(), E> {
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

pub(super) fn restore(
    apply: &mut Apply<'_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let mut stream = Stream::open(Collection::new(Kind::Stream))?;
    let mut group = None;
    let mut consumer = None;

    value::decode(type_byte, input, &mut |element| -> Result {
        match (element, &group, &consumer) {
            (Element::StreamEntry(id, strings), ..) => {
                stream.append(apply, id, strings.iter().copied())?;
            }
            (Element::StreamState { last_id, max_deleted_id, entries_added }, ..) => {
                (stream.last_id, stream.max_deleted_id) = (last_id, max_deleted_id);
                stream.entries_added = entries_added;
            }
            (Element::Group { name, last_delivered, entries_read }, ..) => {
                let entries_read = match type_byte {
                    value::STREAM_1 => stream.added_through(last_delivered),
                    _ => entries_read,
                };
                require(stream.group(apply, name)?.is_none())?;
                group = Some(stream.create_group(apply, name, last_delivered, entries_read)?);
            }
            (Element::Consumer { name, seen_ms, active_ms }, Some(group), _) => {
                let (touched, is_new) =
                    stream.touch_consumer(apply, group, name, seen_ms, active_ms)?;
                require(is_new)?;
                consumer = Some(touched);
            }
            (Element::Pending { id, delivered_ms, deliveries }, Some(group), Some(consumer)) => {
                let pending = Pending::new(id, consumer, delivered_ms, deliveries);
                stream.put_pending(apply, group, &pending)?;
            }
            _ => unreachable!("a stream's elements are decoded in order"),
        }
        Ok(())
    })?;

    stream.finish(apply)
}
