//! Walking the keys of a database: `SCAN`, `KEYS`, `RANDOMKEY`.

use std::ops::Bound;

use strandline_engine::{Direction, Range};

use super::{numbers, pattern};
use crate::encoding::key;
use crate::encoding::value::Stored;
use crate::error::{CommandError, Failure};
use crate::resp::{Args, Reply, parse_unsigned};
use crate::state::reader::Reader;

/// How many keys a call of `SCAN` looks at unless told otherwise: Redis' number.
const SCAN_COUNT: i64 = 10;
/// How many keys a call looks at at most, so that one call does not hold up its thread for long.
const SCAN_COUNT_MAX: i64 = 100_000;
/// Nor does it look further when it has found so many bytes of keys,
const SCAN_LEN_MAX: usize = 1 << 20;
/// or has read so many of values: that they have not expired stands with them, and all of a value is read.
const SCAN_VALUES_MAX: usize = 4 << 20;

/// So many bytes of keys, each with what it takes beside them, are the answer of `KEYS` at the most.
const KEYS_LEN_MAX: usize = 256 << 20;
const KEY_OVERHEAD: usize = 40;

/// The options of `SCAN`.
struct ScanOptions<'a> {
    pattern: Option<&'a [u8]>,
    count: usize,
    /// Whether keys of any type there is can be meant.
    any: bool,
}

fn parse_scan(args: Args<'_>) -> Result<(u64, ScanOptions<'_>), CommandError> {
    let cursor = parse_unsigned(args.at(1)).filter(|cursor| *cursor <= key::CURSOR_MAX);
    let cursor = cursor.ok_or(CommandError::other("ERR invalid cursor"))?;
    let mut options = ScanOptions { pattern: None, count: 10, any: true };
    let mut count = SCAN_COUNT;
    for at in (2..args.len()).step_by(2) {
        let value = args.get(at + 1).ok_or(CommandError::Syntax)?;
        if args.is(at, "match") {
            options.pattern = (value != b"*").then_some(value);
        } else if args.is(at, "count") {
            count = numbers::integer(value)?;
            if count < 1 {
                return Err(CommandError::Syntax);
            }
        } else if args.is(at, "type") {
            options.any = value.eq_ignore_ascii_case(b"string");
        } else {
            return Err(CommandError::Syntax);
        }
    }
    options.count = usize::try_from(count.min(SCAN_COUNT_MAX)).expect("checked to be positive");
    Ok((cursor, options))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(super) fn scan(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Failure> {
    let (cursor, options) = parse_scan(args)?;
    let space = reader.space;
    let mut range = Range::prefix(&key::space_prefix(space));
    range.start = Bound::Included(key::cursor_start(space, cursor));
    let mut found = Vec::new();
    // Raw pairs, expired ones included: otherwise many expired keys would make one call endless.
    let (mut looked_at, mut found_len, mut read_len, mut last, mut next) = (0, 0, 0, 0, 0);
    for pair in reader.view().range(crate::state::apply::DATA, range) {
        let (data_key, value) = pair?;
        let here = key::cursor_of(&data_key);
        let is_enough =
            looked_at >= options.count || found_len >= SCAN_LEN_MAX || read_len >= SCAN_VALUES_MAX;
        if is_enough && here != last {
            next = here;
            break;
        }
        looked_at += 1;
        read_len += value.len();
        last = here;
        let stored = crate::encoding::value::Stored::decode(value)?;
        let user_key = key::user_key(&data_key);
        if options.any
            && !stored.is_expired(reader.now_ms)
            && options.pattern.is_none_or(|wanted| pattern::matches(wanted, user_key, false))
        {
            found.push(user_key.to_vec());
            found_len += user_key.len();
        }
    }
    reply.array(2);
    reply.bulk(next.to_string().as_bytes());
    reply.array(found.len());
    for key in found {
        reply.bulk(&key);
    }
    Ok(())
}

/// `KEYS pattern`
pub(super) fn keys(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Failure> {
    let wanted = args.at(1);
    let (mut found, mut len) = (Vec::new(), 0);
    for pair in reader.all() {
        let (data_key, _) = pair?;
        let user_key = key::user_key(&data_key);
        if wanted == b"*" || pattern::matches(wanted, user_key, false) {
            found.push(user_key.to_vec());
            len += user_key.len() + KEY_OVERHEAD;
        }
        if len > KEYS_LEN_MAX {
            let text = "ERR too many keys for one answer: use SCAN";
            return Err(CommandError::Other(text.into()).into());
        }
    }
    reply.array(found.len());
    for key in found {
        reply.bulk(&key);
    }
    Ok(())
}

/// `RANDOMKEY`: the key that follows a random place in the slot that follows a random place. Keys with one tag share a slot.
pub(super) fn randomkey(
    reader: &mut Reader<'_>,
    _: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Failure> {
    let space = key::space_prefix(reader.space);
    let place = key::cursor_start(reader.space, reader.seed & key::CURSOR_MAX);
    let Some((first, _)) = following(reader, &space, place).transpose()? else {
        reply.null();
        return Ok(());
    };
    let slot = &first[..key::SLOT_END];
    let place = [slot, &reader.seed.rotate_left(32).to_le_bytes()].concat();
    let found = following(reader, slot, place);
    match found.transpose()? {
        Some((data_key, _)) => reply.bulk(key::user_key(&data_key)),
        None => reply.null(),
    }
    Ok(())
}

/// The pair that follows a place among those with this prefix, of which the first one follows the last.
fn following(
    reader: &Reader<'_>,
    prefix: &[u8],
    place: Vec<u8>,
) -> Option<strandline_engine::Result<(Vec<u8>, Stored)>> {
    let whole = Range::prefix(prefix);
    let start = Bound::Included(place.clone());
    let after = Range { start, end: whole.end.clone(), direction: Direction::Forward };
    let before = Range { end: Bound::Excluded(place), ..whole };
    reader.range(after).next().or_else(|| reader.range(before).next())
}
