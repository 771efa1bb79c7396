//! The blocking pops. Their handlers reply with null instead of waiting.
//!
//! That is their behaviour inside a transaction or script. Outside of those, the
//! [executor](crate::executor) queues the command and runs its handler again when a key has
//! changed.

use strandline_engine::Direction::{self, Backward, Forward};

use super::{MultiPop, first_key, list, sorted_set};
use crate::commands::counted_keys;
use crate::commands::prelude::*;
use crate::commands::table::row::{Flags, NO_KEYS};
use crate::types::End::{self, Left, Right};
use crate::types::List;

const POP: Flags = &["write", "blocking"];
const POP_FAST: Flags = &["write", "blocking", "fast"];
const MOVE: Flags = &["write", "denyoom", "blocking"];
/// `key [key ...] timeout`
const BEFORE_LAST: Keys = Keys::range(1, -2, 1);
/// `timeout numkeys key [key ...]`
const AFTER_COUNT: Keys = NO_KEYS.and(counted_keys::<2>);

pub(crate) const COMMANDS: &[Command] = commands! {
    "blpop" -3 POP BEFORE_LAST "list" checked(check_last, with!(pop_list, Left)), Brief;
    "brpop" -3 POP BEFORE_LAST "list" checked(check_last, with!(pop_list, Right)), Brief;
    "blmove" 6 MOVE TWO "list" checked(check_move, list::lmove);
    "brpoplpush" 4 MOVE TWO "list" checked(check_last, with!(list::move_element, Right, Left));
    "blmpop" -5 POP AFTER_COUNT "list" checked(|args| check_multi(args, ["left", "right"]),
        |apply, args, reply| list::lmpop(apply, args.rest(1), reply));
    "bzpopmin" -3 POP_FAST BEFORE_LAST "sorted-set" checked(check_last, with!(pop_member, Forward));
    "bzpopmax" -3 POP_FAST BEFORE_LAST "sorted-set"
        checked(check_last, with!(pop_member, Backward));
    "bzmpop" -5 POP AFTER_COUNT "sorted-set" checked(|args| check_multi(args, ["min", "max"]),
        |apply, args, reply| sorted_set::zmpop(apply, args.rest(1), reply));
};

/// Converts a timeout in seconds to milliseconds. It rounds up, because 0 means forever.
pub(crate) fn timeout_ms(argument: &[u8]) -> Result<u64, CommandError> {
    let seconds = numbers::double(argument)
        .map_err(|_| CommandError::other("ERR timeout is not a float or out of range"))?;
    match (seconds * 1000.0).ceil() {
        ms if ms < 0.0 => refuse("ERR timeout is negative"),
        ms if ms >= i64::MAX as f64 => refuse("ERR timeout is out of range"),
        ms => Ok(ms as u64),
    }
}

fn check_last(args: Args<'_>) -> Result<(), CommandError> {
    timeout_ms(args.at(args.len() - 1)).map(drop)
}

fn check_move(args: Args<'_>) -> Result<(), CommandError> {
    list::parse_end(args, 3)?;
    list::parse_end(args, 4)?;
    check_last(args)
}

fn check_multi(args: Args<'_>, ends: [&str; 2]) -> Result<(), CommandError> {
    MultiPop::parse(args.rest(1), ends)?;
    timeout_ms(args.at(1)).map(drop)
}

/// Returns the keys in `name key [key ...] timeout`.
fn keys(args: Args<'_>) -> impl Iterator<Item = &[u8]> {
    args.from(1).take(args.len() - 2)
}

/// `BLPOP key [key ...] timeout` and `BRPOP`
fn pop_list(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>, end: End) -> Result {
    let found = first_key(apply, keys(args), reply, Kind::List, 2)?;
    let Some((key, rows)) = found else { return Ok(()) };
    list::pop_elements(apply, &key, List::open(rows)?, end, 1, reply)
}

/// `BZPOPMIN key [key ...] timeout` and `BZPOPMAX`
fn pop_member(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    direction: Direction,
) -> Result {
    let found = first_key(apply, keys(args), reply, Kind::SortedSet, 3)?;
    let Some((key, rows)) = found else { return Ok(()) };
    for member in sorted_set::pop_members(apply, &key, rows.into(), direction, 1)? {
        reply.bulk(&member.name);
        reply.double(member.score);
    }
    Ok(())
}
