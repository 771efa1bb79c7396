//! Iteration over the keys of a database: `SCAN`, `KEYS` and `RANDOMKEY`.

use std::ops::Bound;

use strandline_engine::Range;

use crate::commands::prelude::*;
use crate::encoding::slot::SLOT_COUNT;
use crate::encoding::{DATA, key};
use crate::resp::parse_unsigned;
use crate::state::budget::{READ_REPLY_LEN_MAX, range_bounded};
use crate::state::reader::EXPIRED_KEYS_MAX;

/// The number of elements that a scan call examines by default, as in Redis.
const SCAN_COUNT: usize = 10;
/// The maximum number of elements that one call examines, so that it does not block its thread.
const SCAN_COUNT_MAX: usize = 100_000;
/// A call also ends after it has read this many bytes. Checking a key's expiry reads its value.
const SCAN_LEN_MAX: usize = 4 << 20;
/// The memory that `KEYS` needs for each key in addition to its bytes.
const KEY_OVERHEAD: usize = 40;

/// The options of `SCAN` and its variants for collections.
pub(crate) struct ScanOptions<'a> {
    pub(crate) count: usize,
    /// `NOVALUES`
    pub(crate) omits_values: bool,
    pattern: Option<&'a [u8]>,
    type_name: Option<&'a [u8]>,
}

impl<'a> ScanOptions<'a> {
    /// Parses a cursor.
    pub(crate) fn cursor(argument: &[u8]) -> Result<u64, CommandError> {
        let cursor = parse_unsigned(argument).filter(|cursor| *cursor <= key::CURSOR_MAX);
        cursor.ok_or(CommandError::other("ERR invalid cursor"))
    }

    /// Parses the arguments after the cursor, for a collection of `kind` or for `SCAN` itself.
    pub(crate) fn parse(mut args: Args<'a>, kind: Option<Kind>) -> Result<Self, CommandError> {
        let mut options =
            Self { count: SCAN_COUNT, omits_values: false, pattern: None, type_name: None };
        while !args.is_empty() {
            if args.take("novalues") {
                let message = "ERR NOVALUES option can only be used in HSCAN";
                refuse_if(kind != Some(Kind::Hash), message)?;
                options.omits_values = true;
            } else if let Some(value) = args.take_value("match") {
                options.pattern = (value != b"*").then_some(value);
            } else if let Some(value) = args.take_value("count") {
                let count = usize::try_from(numbers::integer(value)?).ok().filter(|n| *n > 0);
                options.count = count.ok_or(Syntax)?.min(SCAN_COUNT_MAX);
            } else {
                let name = args.take_value("type").filter(|_| kind.is_none());
                options.type_name = Some(name.ok_or(Syntax)?);
            }
        }
        Ok(options)
    }

    /// Returns whether a key, field or member matches the pattern.
    pub(crate) fn matches(&self, store: &dyn Store, name: &[u8]) -> Result<bool, CommandError> {
        self.pattern.map_or(Ok(true), |wanted| store.budget().matches(wanted, name, false))
    }

    /// Returns whether a call that has read `len` bytes must end.
    pub(crate) fn is_full(len: usize) -> bool {
        len >= SCAN_LEN_MAX
    }
}

/// Writes the reply of a scan call.
pub(crate) fn write_page(reply: &mut Reply<'_>, cursor: u64, strings: &[&[u8]]) -> Result {
    reply.array(2);
    reply.bulk(cursor.to_string().as_bytes());
    reply.bulks(strings);
    Ok(())
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(super) fn scan(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let cursor = ScanOptions::cursor(args.at(1))?;
    let options = ScanOptions::parse(args.rest(2), None)?;
    let epoch = reader.database.epoch;
    let end = reader.admit_scan(key::slot_of_cursor(cursor), options.pattern)?;
    let end = end.unwrap_or(SLOT_COUNT);
    let mut range = key::head_range(epoch, 0..=end - 1);
    range.start = Bound::Included(key::cursor_start(epoch, cursor));

    let mut found = Vec::new();
    let mut len = 0;
    let mut last = 0;
    let mut next = key::cursor_of_slot(end % SLOT_COUNT);
    let ranges = reader.held_ranges(range).into_iter();
    let rows = ranges.flat_map(|range| range_bounded(reader.view(), DATA, range));

    // Expired keys count as examined. Otherwise one call could run through all of them.
    for (examined, row) in rows.enumerate() {
        let (data_key, value) = row?;
        let here = key::cursor_of(&data_key);
        let is_full = examined >= options.count || ScanOptions::is_full(len);
        // Keys with the same cursor must be returned together.
        let Some(value) = value.filter(|_| !is_full || here == last) else {
            next = here;
            break;
        };

        reader.budget().count_row(data_key.len() + value.len())?;
        len += data_key.len() + value.len();
        last = here;
        let head = Head::decode(value)?;
        let type_name = head.kind().name().as_bytes();
        if options.type_name.is_none_or(|wanted| wanted.eq_ignore_ascii_case(type_name))
            && options.matches(reader, key::user_key(&data_key))?
            && reader.is_live(key::user_key(&data_key), &head)?
        {
            found.push(data_key);
        }
    }

    write_page(reply, next, &found.iter().map(|found| key::user_key(found)).collect::<Vec<_>>())
}

/// Returns the data keys and the heads in a range, including those that have expired.
fn stored_keys<'a>(
    reader: &'a Reader<'_>,
    range: Range,
) -> impl Iterator<Item = Result<(Vec<u8>, Head)>> + 'a {
    let ranges = reader.held_ranges(range).into_iter();
    ranges.flat_map(|range| reader.budget().rows(reader.view(), DATA, range)).map(|row| {
        let (data_key, value) = row?;
        Ok((data_key, Head::decode(value)?))
    })
}

/// `KEYS pattern`
pub(super) fn keys(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let wanted = args.at(1);
    reader.admit_all(Some(wanted))?;

    let mut found = Vec::new();
    let mut len = 0;
    for row in stored_keys(reader, Range::prefix(&key::epoch_prefix(reader.database.epoch))) {
        let (data_key, head) = row?;
        let name = key::user_key(&data_key);
        // The reply says nothing about a key that does not match, so that need not be deleted.
        if reader.budget().matches(wanted, name, false)? && reader.is_live(name, &head)? {
            reader.budget().count_bytes(data_key.len() + KEY_OVERHEAD)?;
            len += data_key.len() + KEY_OVERHEAD;
            found.push(data_key);
        }
        refuse_if(len > READ_REPLY_LEN_MAX, "ERR too many keys for one reply; use SCAN")?;
    }
    reply.bulks(found.iter().map(|data_key| key::user_key(data_key)));
    Ok(())
}

/// `RANDOMKEY`
///
/// Picks a slot first and then a key in that slot, because keys with one hash tag share a slot and
/// the first of them would otherwise always be chosen.
pub(super) fn randomkey(reader: &mut Reader<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reader.admit_all(None)?;

    // Slot 0 of a home can have any share of the keys. The search for another slot must not wrap
    // around to it.
    let epoch = reader.database.epoch;
    let mut slots = key::head_range(epoch, 0..=SLOT_COUNT - 1);
    let mut cursor = reader.random.next_u64() & key::CURSOR_MAX;
    match reader.home_share() {
        Some((home, all)) if reader.random.below(all.max(1)) < home => cursor = 0,
        Some(_) => {
            slots = key::head_range(epoch, 1..=SLOT_COUNT - 1);
            cursor = key::cursor_of_slot(reader.random_block_slot());
        }
        None => {}
    }

    let start = key::cursor_start(epoch, cursor);
    // The count avoids a scan over the tombstones of a database whose keys were all deleted.
    let first = match reader.database.keys {
        0 => None,
        _ => match following(reader, slots, start)? {
            None if reader.home_share().is_some() => {
                following(reader, key::head_range(epoch, 0..=0), key::cursor_start(epoch, 0))?
            }
            found => found,
        },
    };
    let Some(first) = first else {
        reply.null();
        return Ok(());
    };
    let slot = &first[..key::SLOT_END];
    let start = [slot, &reader.random.next_u64().to_le_bytes()].concat();
    let found = following(reader, Range::prefix(slot), start)?;
    reply.bulk(key::user_key(found.as_ref().unwrap_or(&first)));
    Ok(())
}

/// Returns the first live data key in `whole` at or after `start`, wrapping around at the end.
fn following(reader: &Reader<'_>, whole: Range, start: Vec<u8>) -> Result<Option<Vec<u8>>> {
    let after = Range { start: Bound::Included(start.clone()), ..whole.clone() };
    let before = Range { end: Bound::Excluded(start), ..whole };
    let rows = stored_keys(reader, after)
        .chain([before].into_iter().flat_map(|range| stored_keys(reader, range)));

    let mut expired = Vec::new();
    let mut expired_ms = 0;
    for row in rows {
        let (data_key, head) = row?;
        if !reader.has_expired(key::user_key(&data_key), &head)? {
            return Ok(Some(data_key));
        }
        expired_ms = expired_ms.max(reader.expired_by_ms(&head));
        if expired.len() <= EXPIRED_KEYS_MAX {
            reader.budget().count_bytes(data_key.len() + KEY_OVERHEAD)?;
            expired.push(data_key);
        }
    }

    // Only an empty reply tells the client that these keys have expired.
    for data_key in &expired {
        reader.note_expired(key::user_key(data_key), expired_ms);
    }
    Ok(None)
}
