//! The commands for hashes, lists, sets and sorted sets, and the parts that they share.

pub(crate) mod blocking;
pub(super) mod hash;
pub(super) mod list;
pub(super) mod set;
pub(super) mod sorted_set;

use std::collections::HashMap;

use strandline_disk::random::Random;

use super::keys::scan::{ScanOptions, write_page};
use crate::commands::prelude::*;
use crate::state::budget::READ_REPLY_LEN_MAX;
use crate::types::{Collection, Dictionary};

/// A collection of at most this many elements is returned by a single scan call, as in Redis.
const SCAN_AT_ONCE_MAX: u64 = 128;

/// Implements `HSCAN` and `SSCAN`. The cursor is the position below which the scan continues.
///
/// `shortcut` may return the positions of all items that are not hidden, if they are no more than
/// its argument.
fn scan_dictionary(
    reader: &Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    cursor: u64,
    dictionary: &Dictionary,
    shortcut: impl FnOnce(u64) -> Result<Option<Vec<u64>>>,
    is_hidden: impl Fn(&[u8]) -> Result<bool>,
) -> Result {
    if dictionary.is_empty() {
        return write_page(reply, 0, &[]);
    }
    let kind = dictionary.rows.kind();
    let options = ScanOptions::parse(args.rest(3), Some(kind))?;
    let end = if cursor == 0 { dictionary.len() } else { cursor.min(dictionary.len()) };
    let count = if dictionary.len() <= SCAN_AT_ONCE_MAX { end } else { options.count as u64 };

    let (positions, rest): (Box<dyn DoubleEndedIterator<Item = u64>>, _) =
        match shortcut(count.max(SCAN_AT_ONCE_MAX))? {
            Some(mut positions) => {
                positions.sort_unstable();
                (Box::new(positions.into_iter().filter(|position| *position < end)), 0)
            }
            None => (Box::new(end.saturating_sub(count)..end), end.saturating_sub(count)),
        };

    // Read downwards, so that the page can end early if the items are large.
    let mut next = rest;
    let mut len = 0;
    let mut items = Vec::new();
    for position in positions.rev() {
        if ScanOptions::is_full(len) {
            next = position + 1;
            break;
        }
        let item = dictionary.at(reader, position)?;
        len += item.name().len() + item.value().len();
        if options.matches(reader, item.name())? && !is_hidden(item.name())? {
            items.push(item);
        }
    }

    let width = if kind == Kind::Hash && !options.omits_values { 2 } else { 1 };
    let strings =
        items.iter().rev().flat_map(|item| [item.name(), item.value()].into_iter().take(width));
    write_page(reply, next, &strings.collect::<Vec<_>>())
}

/// An operation that combines several sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// Parses `[LIMIT limit]` for `SINTERCARD` and `ZINTERCARD`. Returns `u64::MAX` if there is no
/// limit.
fn parse_cardinality_limit(mut args: Args<'_>) -> Result<u64, CommandError> {
    let mut limit = 0;
    while !args.is_empty() {
        let value = args.take_value("limit").ok_or(Syntax)?;
        limit = numbers::at_least(value, 0, "ERR LIMIT can't be negative")?;
    }
    Ok(if limit == 0 { u64::MAX } else { limit })
}

/// The parsed arguments of `LMPOP` and `ZMPOP`.
struct MultiPop<'a> {
    keys: Vec<&'a [u8]>,
    /// Whether to pop from the end that is named first: `LEFT` or `MIN`.
    is_first: bool,
    count: u64,
}

impl<'a> MultiPop<'a> {
    /// Parses `name numkeys key [key ...] end [COUNT count]`, where `ends` are the names of the
    /// ends.
    fn parse(args: Args<'a>, ends: [&str; 2]) -> Result<Self, CommandError> {
        let key_count = numbers::at_least(args.at(1), 1, "ERR numkeys should be greater than 0")?;
        let key_count = usize::try_from(key_count).unwrap_or(usize::MAX);
        let rest = args.rest(key_count.saturating_add(2));
        let end = ends.iter().position(|end| rest.is(0, end)).ok_or(Syntax)?;
        let count = rest.get(2).filter(|_| rest.is(1, "count"));
        let count = count.map(|n| numbers::at_least(n, 1, "ERR count should be greater than 0"));
        let count = count.transpose()?;
        refuse_if(rest.len() != if count.is_some() { 3 } else { 1 }, Syntax)?;
        let keys = args.from(2).take(key_count).collect();
        Ok(Self { keys, is_first: end == 0, count: count.unwrap_or(1) })
    }
}

/// Finds the first key that exists. Starts a reply of `len` elements with its name, or writes null.
fn first_key<'a>(
    apply: &Apply<'_>,
    names: impl IntoIterator<Item = &'a [u8]>,
    reply: &mut Reply<'_>,
    kind: Kind,
    len: usize,
) -> Result<Option<(KeyState, Collection)>> {
    for name in names {
        let key = apply.find(name)?;
        let rows = key.collection(kind)?;
        if rows.len > 0 {
            reply.array(len);
            reply.bulk(name);
            return Ok(Some((key, rows)));
        }
    }
    reply.null_array();
    Ok(None)
}

/// Draws random positions for `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER`.
struct Sample {
    random: Random,
    /// The number of positions still to draw.
    remaining: u64,
    /// The number of positions to choose from.
    len: u64,
    /// The displaced elements of a Fisher-Yates shuffle, or `None` if positions may repeat.
    displaced: Option<HashMap<u64, u64>>,
}

impl Sample {
    /// Draws up to `count` distinct positions below `len`. A negative count allows repetition.
    fn new(random: Random, len: u64, count: i64) -> Self {
        let remaining = match u64::try_from(count) {
            Err(_) if len > 0 => count.unsigned_abs(),
            count => count.unwrap_or(0).min(len),
        };
        Self { random, remaining, len, displaced: (count >= 0).then(HashMap::new) }
    }

    /// Starts the reply: a single element or null, an array of pairs, or a plain array.
    fn begin_reply(&self, reply: &mut Reply<'_>, is_single: bool, is_paired: bool) -> Result {
        // Even empty strings would exceed the limit, so fail without drawing them.
        let len = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        check_size(len.saturating_mul(8), READ_REPLY_LEN_MAX, "bytes in one reply")?;
        match (is_single, is_paired) {
            (true, _) if len == 0 => reply.null(),
            (true, _) => {}
            (false, true) => reply.pairs(len),
            (false, false) => reply.array(len),
        }
        Ok(())
    }

    /// Parses `[count [option]]`, and returns the count and whether the option is present.
    fn parse(args: Args<'_>, option: &str) -> Result<(i64, bool), CommandError> {
        let count = args.get(2).map_or(Ok(1), numbers::negatable)?;
        let has_option = args.len() == 4 && args.is(3, option);
        refuse_if(args.len() > 3 && !has_option, Syntax)?;
        refuse_if(has_option && count.abs() > i64::MAX / 2, "ERR value is out of range")?;
        Ok((count, has_option))
    }
}

impl Iterator for Sample {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        self.remaining = self.remaining.checked_sub(1)?;
        let drawn = self.random.below(self.len);
        let Some(displaced) = &mut self.displaced else { return Some(drawn) };
        self.len -= 1;
        let last = displaced.get(&self.len).copied().unwrap_or(self.len);
        Some(displaced.insert(drawn, last).unwrap_or(drawn))
    }
}
