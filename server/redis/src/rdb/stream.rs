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
use super::listpack::Listpack;
use super::value::{Element, STREAM_1, STREAM_3, STREAM_4, STREAM_5, Visit};
use super::{MALFORMED, Unsupported, require};
use crate::error::CommandError;
use crate::state::budget::Budget;
use crate::types::StreamId;

// The flags of an entry.
const DELETED: i64 = 1;
pub(crate) const SAME_FIELDS: i64 = 2;
/// Stands for an unknown number of entries that a group has read.
pub(crate) const UNKNOWN: u64 = u64::MAX;

fn read_id(input: &mut Input<'_>) -> Result<StreamId, CommandError> {
    Ok(StreamId { ms: input.number()?, seq: input.number()? })
}

/// Decodes an ID of 16 big-endian bytes.
fn raw_id(bytes: &[u8]) -> Result<StreamId, CommandError> {
    StreamId::from_key(bytes).filter(|_| bytes.len() == 16).ok_or(MALFORMED)
}

/// The number of entries decoded so far, and the last ID.
#[derive(Default)]
struct Seen {
    len: u64,
    last_id: StreamId,
}

pub(super) fn decode<E: From<CommandError>>(
    type_byte: u8,
    input: &mut Input<'_>,
    visit: Visit<'_, E>,
) -> Result<Option<Unsupported>, E> {
    let mut seen = Seen::default();
    for _ in 0..input.number()? {
        let base = raw_id(&input.string()?)?;
        decode_block(base, Listpack::open(&input.string()?)?, &mut seen, visit)?;
    }
    let len = input.number()?;
    let last_id = read_id(input)?;
    require(len == seen.len && last_id >= seen.last_id)?;
    let has_counters = type_byte != STREAM_1;
    let mut max_deleted_id = StreamId::default();
    let mut entries_added = len;
    if has_counters {
        // The first ID follows from the entries.
        read_id(input)?;
        (max_deleted_id, entries_added) = (read_id(input)?, input.number()?);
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
fn skip_producers(input: &mut Input<'_>) -> Result<(), CommandError> {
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

fn decode_block<E: From<CommandError>>(
    base: StreamId,
    mut block: Listpack<'_>,
    seen: &mut Seen,
    visit: Visit<'_, E>,
) -> Result<(), E> {
    let live = block.integer()?;
    let _deleted = block.integer()?;
    let field_count = block.integer()?;
    let fields = read_strings(&mut block, field_count)?;
    require(block.integer()? == 0)?;

    let len_before = seen.len;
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

        require(id > seen.last_id && count > 0)?;
        *seen = Seen { len: seen.len + 1, last_id: id };
        let strings: Vec<&[u8]> = if has_same_fields {
            fields.iter().zip(&strings).flat_map(|(a, b)| [&**a, &**b]).collect()
        } else {
            strings.iter().map(AsRef::as_ref).collect()
        };
        visit(Element::StreamEntry(id, &strings))?;
    }

    Ok(require(u64::try_from(live) == Ok(seen.len - len_before))?)
}

fn read_strings<'a>(
    block: &mut Listpack<'a>,
    count: i64,
) -> Result<Vec<Cow<'a, [u8]>>, CommandError> {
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
