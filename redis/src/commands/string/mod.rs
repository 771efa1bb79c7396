//! String commands.

mod bitfield;
pub(super) mod bits;
mod counter;
pub(super) mod hyperloglog;
mod lcs;
mod set;

use super::{Command, numbers};
use crate::encoding::head::{Head, PAYLOAD_LEN_MAX};
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::Apply;
use crate::state::events::EventClass;
use crate::state::reader::Reader;

pub(crate) const COMMANDS: &[Command] = commands! {
    "get" 2 READ_FAST ONE "string" Read(get);
    "mget" -2 READ_FAST ALL "string" Read(mget);
    "strlen" 2 READ_FAST ONE "string" Read(strlen);
    "getrange" 4 READ ONE "string" Read(getrange);
    "substr" 4 READ ONE "string" Read(getrange);
    "lcs" -3 READ TWO "string" Read(lcs::lcs);
    "set" -3 WRITE ONE "string" checked(1, set::check_set, set::set);
    "setnx" 3 WRITE_FAST ONE "string" write(2, set::setnx);
    "setex" 4 WRITE ONE "string" checked(3, set::check_setex, set::setex);
    "psetex" 4 WRITE ONE "string" checked(4, set::check_psetex, set::psetex);
    "getset" 3 WRITE_FAST ONE "string" write(5, set::getset);
    "getdel" 2 REMOVE_FAST ONE "string" write(6, set::getdel);
    "getex" -2 WRITE_FAST ONE "string" checked(7, set::check_getex, set::getex);
    "mset" -3 WRITE PAIRS "string" checked(8, |args| check_pairs(args, "mset"), mset);
    "msetnx" -3 WRITE PAIRS "string" checked(9, |args| check_pairs(args, "msetnx"), msetnx);
    "append" 3 WRITE_FAST ONE "string" write(10, append);
    "setrange" 4 WRITE ONE "string" checked(11, check_setrange, setrange);
    "incr" 2 WRITE_FAST ONE "string" write(12, counter::incr);
    "decr" 2 WRITE_FAST ONE "string" write(13, counter::decr);
    "incrby" 3 WRITE_FAST ONE "string" checked(14, counter::check_incrby, counter::incrby);
    "decrby" 3 WRITE_FAST ONE "string" checked(15, counter::check_decrby, counter::decrby);
    "incrbyfloat" 3 WRITE_FAST ONE "string" write(16, counter::incrbyfloat);
};

/// `GET key`
fn get(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    match reader.string(args.at(1))? {
        Some(head) => reply.bulk(head.payload()),
        None => reply.null(),
    }
    Ok(())
}

/// `MGET key [key ...]`
fn mget(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.array(args.len() - 1);
    for key in args.from(1) {
        let head = reader.find(key)?;
        reply.bulk_or_null(head.as_ref().and_then(|head| head.string().ok()));
        reply.check_limit()?;
    }
    Ok(())
}

/// `STRLEN key`
fn strlen(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let found = reader.string(args.at(1))?;
    reply.count(found.as_ref().map_or(0, |head| head.payload().len()));
    Ok(())
}

/// `GETRANGE key start end`
fn getrange(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (start, end) = (numbers::integer(args.at(2))?, numbers::integer(args.at(3))?);
    let found = reader.string(args.at(1))?;
    let payload = found.as_ref().map_or(&[][..], Head::payload);
    reply.bulk(&payload[inclusive_range(payload.len(), start, end)]);
    Ok(())
}

/// Converts inclusive offsets, of which negative ones count from the end, to a half-open range. As
/// in Redis, an end before the start of the string selects the first byte.
fn inclusive_range(len: usize, start: i64, end: i64) -> std::ops::Range<usize> {
    let signed_len = i64::try_from(len).expect("a length in memory is below 2^63");
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let resolve = |at: i64| if at < 0 { signed_len.saturating_add(at).max(0) } else { at };
    let (start, end) = (resolve(start), resolve(end).min(signed_len - 1));
    if start > end || len == 0 {
        return 0..0;
    }
    let unsigned = |at: i64| usize::try_from(at).expect("the offset was clamped");
    unsigned(start)..unsigned(end) + 1
}

/// Rejects `MSET` and `MSETNX` if the last key has no value.
fn check_pairs(args: Args<'_>, name: &str) -> Result<(), CommandError> {
    if args.len() % 2 == 1 { Ok(()) } else { Err(CommandError::Arity(name.into())) }
}

/// `MSET key value [key value ...]`
fn mset(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    put_pairs(apply, args)?;
    reply.ok();
    Ok(())
}

/// `MSETNX key value [key value ...]`
fn msetnx(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    for key in args.from(1).step_by(2) {
        if apply.find(key)?.live().is_some() {
            reply.integer(0);
            return Ok(());
        }
    }
    put_pairs(apply, args)?;
    reply.integer(1);
    Ok(())
}

fn put_pairs(apply: &mut Apply<'_, '_>, args: Args<'_>) -> Result {
    for at in (1..args.len()).step_by(2) {
        let key = apply.find(args.at(at))?;
        apply.put(&key, args.get(at + 1).ok_or(CommandError::Syntax)?, None)?;
        apply.notify(EventClass::String, "set", &key);
    }
    Ok(())
}

/// `APPEND key value`
fn append(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let (string, tail) = (key.string()?.unwrap_or_default(), args.at(2));
    if string.len() + tail.len() > PAYLOAD_LEN_MAX {
        return Err(CommandError::StringTooLong.into());
    }
    let joined = [string, tail].concat();
    apply.put(&key, &joined, key.expire_ms())?;
    apply.notify(EventClass::String, "append", &key);
    reply.count(joined.len());
    Ok(())
}

/// Parses the offset of `SETRANGE`.
fn parse_setrange(args: Args<'_>) -> Result<usize, CommandError> {
    let offset = numbers::integer(args.at(2))?;
    usize::try_from(offset).map_err(|_| CommandError::other("ERR offset is out of range"))
}

fn check_setrange(args: Args<'_>) -> Result<(), CommandError> {
    parse_setrange(args).map(drop)
}

/// `SETRANGE key offset value`
fn setrange(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let offset = parse_setrange(args)?;
    let patch = args.at(3);
    let key = apply.find(args.at(1))?;
    let string = key.string()?.unwrap_or_default();
    if !patch.is_empty() && offset.saturating_add(patch.len()) > PAYLOAD_LEN_MAX {
        return Err(CommandError::StringTooLong.into());
    }
    if patch.is_empty() {
        reply.count(string.len());
        return Ok(());
    }
    let mut payload = string.to_vec();
    let end = offset + patch.len();
    payload.resize(payload.len().max(end), 0);
    payload[offset..end].copy_from_slice(patch);
    apply.put(&key, &payload, key.expire_ms())?;
    apply.notify(EventClass::String, "setrange", &key);
    reply.count(payload.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_to_the_string() {
        let cases = [
            ((0, 3), 0..4),
            ((-3, -1), 2..5),
            ((0, -1), 0..5),
            ((-10, 10), 0..5),
            ((5, 10), 0..0),
            ((3, 1), 0..0),
            ((-1, -3), 0..0),
            ((i64::MIN, i64::MAX), 0..5),
        ];
        for ((start, end), expected) in cases {
            assert_eq!(inclusive_range(5, start, end), expected, "{start} to {end}");
        }
        assert_eq!(inclusive_range(0, 0, -1), 0..0);
    }
}
