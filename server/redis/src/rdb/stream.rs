//! Decodes streams: blocks of entries, then counters, then consumer groups.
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

use super::input::Input;
use super::packed::Packed;
use super::value::{Element, STREAM_1, STREAM_3, STREAM_4, STREAM_5, Visit};
use super::{MALFORMED, Result, Unsupported, require};
use crate::error::CommandError;
use crate::state::budget::Budget;
use crate::types::StreamId;

// The flags of an entry.
const DELETED: i64 = 1;
pub(crate) const SAME_FIELDS: i64 = 2;
/// Stands for an unknown number of entries that a group has read.
pub(crate) const UNKNOWN: u64 = u64::MAX;

fn read_id(input: &mut Input<'_>) -> Result<StreamId> {
    Ok(StreamId { ms: input.number()?, seq: input.number()? })
}

/// Decodes an ID of 16 big-endian bytes.
fn raw_id(bytes: &[u8]) -> Result<StreamId> {
    StreamId::from_key(bytes).filter(|_| bytes.len() == 16).ok_or(MALFORMED)
}

pub(super) fn decode<E: From<CommandError>>(
    type_byte: u8,
    input: &mut Input<'_>,
    visit: Visit<'_, E>,
) -> Result<Option<Unsupported>, E> {
    let mut len = 0;
    let mut top_id = StreamId::MIN;
    for _ in 0..input.number()? {
        len += decode_block(input, &mut top_id, visit)?;
    }
    let stated_len = input.number()?;
    let last_id = read_id(input)?;
    require(stated_len == len && last_id >= top_id)?;

    let has_counters = type_byte != STREAM_1;
    let mut max_deleted_id = StreamId::default();
    let mut entries_added = len;
    if has_counters {
        // The first ID follows from the entries.
        read_id(input)?;
        max_deleted_id = read_id(input)?;
        entries_added = input.number()?;
    }
    visit(Element::StreamState { last_id, max_deleted_id, entries_added })?;

    let mut has_released = false;
    for _ in 0..input.number()? {
        let name = input.string()?;
        let last_delivered = read_id(input)?;
        let entries_read = if has_counters { input.number()? } else { UNKNOWN };
        let entries_read = Some(entries_read).filter(|count| *count != UNKNOWN);
        visit(Element::Group { name: &name, last_delivered, entries_read })?;
        has_released |= decode_consumers(type_byte, input, visit)?;
    }

    if type_byte >= STREAM_4 {
        skip_producers(input)?;
    }
    Ok(has_released.then_some(Unsupported::ReleasedEntries))
}

/// Skips the state of `XADD IDMP`: two limits, the recent message ids of each producer, and two
/// counters. That option is refused here, so no command can depend on it.
fn skip_producers(input: &mut Input<'_>) -> Result {
    _ = (input.number()?, input.number()?);
    for _ in 0..input.number()? {
        input.string()?;
        for _ in 0..input.number()? {
            _ = (input.string()?, read_id(input)?);
        }
    }
    _ = (input.number()?, input.number()?);
    Ok(())
}

/// Decodes a block whose IDs must exceed `top_id`, and raises that. Returns the number of entries.
fn decode_block<E: From<CommandError>>(
    input: &mut Input<'_>,
    top_id: &mut StreamId,
    visit: Visit<'_, E>,
) -> Result<u64, E> {
    let base = raw_id(&input.string()?)?;
    let bytes = input.string()?;
    let mut block = Packed::listpack(&bytes)?;
    let live = block.integer()?;
    let _deleted = block.integer()?;
    let field_count = block.integer()?;
    let fields = read_strings(&mut block, field_count)?;
    require(block.integer()? == 0)?;

    let mut len = 0;
    while !block.is_empty() {
        let flags = block.integer()?;
        let ms = base.ms.wrapping_add_signed(block.integer()?);
        let id = StreamId { ms, seq: base.seq.wrapping_add_signed(block.integer()?) };
        let has_same_fields = flags & SAME_FIELDS != 0;
        let count = if has_same_fields { field_count } else { block.integer()?.saturating_mul(2) };
        let strings = read_strings(&mut block, count)?;
        // The element count is only needed for walking backwards.
        block.integer()?;
        if flags & DELETED != 0 {
            continue;
        }

        require(id > *top_id && count > 0)?;
        *top_id = id;
        len += 1;
        let strings: Vec<&[u8]> = if has_same_fields {
            fields.iter().zip(&strings).flat_map(|(a, b)| [&**a, &**b]).collect()
        } else {
            strings.iter().map(AsRef::as_ref).collect()
        };
        visit(Element::StreamEntry(id, &strings))?;
    }

    require(u64::try_from(live) == Ok(len))?;
    Ok(len)
}

fn read_strings<'a>(block: &mut Packed<'a>, count: i64) -> Result<Vec<Cow<'a, [u8]>>> {
    /// A generous estimate of the memory that a decoded string takes, besides the payload.
    const STRING_OVERHEAD: usize = 96;
    let budget = Budget::default();
    (0..count).map(|_| budget.count_bytes(STRING_OVERHEAD).and_then(|()| block.string())).collect()
}

/// Decodes the pending entries of a group, and then the consumers that own them. Returns whether
/// `XNACK` has left some without an owner.
fn decode_consumers<E: From<CommandError>>(
    type_byte: u8,
    input: &mut Input<'_>,
    visit: Visit<'_, E>,
) -> Result<bool, E> {
    let read_time = |input: &mut Input<'_>| input.signed(8).map(|time| time.max(0).unsigned_abs());
    // Each of these takes 25 bytes of the input, which bounds their memory.
    let mut unowned = BTreeMap::new();
    for _ in 0..input.number()? {
        let id = raw_id(input.bytes(16)?)?;
        require(unowned.insert(id, (read_time(input)?, input.number()?)).is_none())?;
    }
    for _ in 0..input.number()? {
        let name = input.string()?;
        let seen_ms = read_time(input)?;
        let active_ms = match type_byte {
            STREAM_3.. => u64::try_from(input.signed(8)?).ok(),
            _ => Some(seen_ms),
        };
        visit(Element::Consumer { name: &name, seen_ms, active_ms })?;
        for _ in 0..input.number()? {
            let id = raw_id(input.bytes(16)?)?;
            let (delivered_ms, deliveries) = unowned.remove(&id).ok_or(MALFORMED)?;
            visit(Element::Pending { id, delivered_ms, deliveries })?;
        }
    }

    let released = if type_byte >= STREAM_5 { input.number()? } else { 0 };
    for _ in 0..released {
        unowned.remove(&raw_id(input.bytes(16)?)?).ok_or(MALFORMED)?;
    }
    require(unowned.is_empty())?;
    Ok(released > 0)
}
