//! String commands.

mod bitfield;
pub(super) mod bits;
mod compare;
mod counter;
pub(super) mod hyperloglog;
mod lcs;
mod set;

use super::keys::expire::{EX, PX};
use super::table::row::NO_KEYS;
use crate::commands::prelude::*;
use crate::types::ByteString;

/// `numkeys key value [key value ...]`
const COUNTED_PAIRS: Keys = NO_KEYS.and(set::msetex_keys);

pub(crate) const COMMANDS: &[Command] = commands! {
    "get" 2 READ_FAST ONE "string" Read(get);
    "mget" -2 READ_FAST ALL "string" Read(mget);
    "strlen" 2 READ_FAST ONE "string" Read(strlen);
    "getrange" 4 READ ONE "string" Read(getrange);
    "substr" 4 READ ONE "string" Read(getrange);
    "lcs" -3 READ TWO "string" Read(lcs::lcs);
    "set" -3 WRITE ONE "string" checked(set::check_set, set::set), Brief;
    "setnx" 3 WRITE_FAST ONE "string" write(set::setnx);
    "setex" 4 WRITE ONE "string" checked(|args| EX.parse(args.at(2), "setex").map(drop),
        with!(set::setex, EX, "setex")), Brief;
    "psetex" 4 WRITE ONE "string" checked(|args| PX.parse(args.at(2), "psetex").map(drop),
        with!(set::setex, PX, "psetex")), Brief;
    "getset" 3 WRITE_FAST ONE "string" write(set::getset);
    "getdel" 2 REMOVE_FAST ONE "string" write(set::getdel);
    "getex" -2 WRITE_FAST ONE "string" checked(|args| set::parse_getex(args).map(drop), set::getex);
    "mset" -3 WRITE PAIRS "string" checked(|args| check_pairs(args, "mset"), mset), Brief;
    "msetnx" -3 WRITE PAIRS "string" checked(|args| check_pairs(args, "msetnx"), msetnx);
    "msetex" -4 WRITE COUNTED_PAIRS "string" checked(set::check_msetex, set::msetex);
    "digest" 2 READ_FAST ONE "string" Read(compare::digest);
    "delex" -2 REMOVE_FAST ONE "string" write(compare::delex);
    "delifeq" 3 REMOVE_FAST ONE "string" write(compare::delifeq);
    "append" 3 WRITE_FAST ONE "string" write(append);
    "setrange" 4 WRITE ONE "string" checked(|args| parse_setrange(args).map(drop), setrange);
    "incr" 2 WRITE_FAST ONE "string" write(with!(counter::add, 1));
    "decr" 2 WRITE_FAST ONE "string" write(with!(counter::add, -1));
    "incrby" 3 WRITE_FAST ONE "string"
        checked(|args| numbers::integer(args.at(2)).map(drop), counter::incrby);
    "decrby" 3 WRITE_FAST ONE "string"
        checked(|args| counter::parse_decrement(args).map(drop), counter::decrby);
    "incrbyfloat" 3 WRITE_FAST ONE "string" write(counter::incrbyfloat);
};

/// `GET key`
fn get(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let head = reader.find(args.at(1))?;
    write_string(reader, head.as_ref(), reply)
}

/// Writes the string in `head`, or null if there is no head.
fn write_string(reader: &Reader<'_>, head: Option<&Head>, reply: &mut Reply<'_>) -> Result {
    if head.is_none() {
        reply.null();
        return Ok(());
    }
    let string = ByteString::open(head)?;
    string.reply_with(reader, 0..string.len(), reply)
}

/// `MGET key [key ...]`
fn mget(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.array(args.len() - 1);
    for key in args.from(1) {
        let head = reader.find(key)?.filter(|head| head.kind().is_string());
        write_string(reader, head.as_ref(), reply)?;
        reply.check_limit()?;
    }
    Ok(())
}

/// `STRLEN key`
fn strlen(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.count(ByteString::open(reader.find(args.at(1))?.as_ref())?.len());
    Ok(())
}

/// `GETRANGE key start end`
fn getrange(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let start = numbers::integer(args.at(2))?;
    let end = numbers::integer(args.at(3))?;
    let head = reader.find(args.at(1))?;
    let string = ByteString::open(head.as_ref())?;
    let range = inclusive_range(string.len(), start, end);
    string.note_part(reader, args.at(1), range.len());
    string.reply_with(reader, range, reply)
}

/// Converts inclusive offsets, of which negative ones count from the end, to a half-open range. As
/// in Redis, an end before the start of the string selects the first byte.
fn inclusive_range(len: usize, start: i64, end: i64) -> std::ops::Range<usize> {
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let indexes = numbers::index_range(len as u64, start, end.max(-(len as i64)));
    indexes.start as usize..indexes.end as usize
}

/// Rejects `MSET` and `MSETNX` if the last key has no value.
fn check_pairs(args: Args<'_>, name: &str) -> Result<(), CommandError> {
    if args.len() % 2 == 1 { Ok(()) } else { refuse(Arity(name.into())) }
}

/// `MSET key value [key value ...]`
fn mset(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    put_pairs(apply, args)?;
    reply.ok();
    Ok(())
}

/// `MSETNX key value [key value ...]`
fn msetnx(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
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

fn put_pairs(apply: &mut Apply<'_>, args: Args<'_>) -> Result {
    for at in (1..args.len()).step_by(2) {
        let key = apply.find(args.at(at))?;
        apply.put(&key, args.get(at + 1).ok_or(Syntax)?, None)?;
        apply.notify(EventClass::String, "set", &key);
    }
    Ok(())
}

/// `APPEND key value`
fn append(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let mut string = ByteString::open(key.live())?;
    string.write(apply, string.len(), args.at(2))?;

    reply.count(string.len());
    string.save(apply, &key, key.expire_ms())?;
    apply.notify(EventClass::String, "append", &key);
    Ok(())
}

/// Parses the offset of `SETRANGE`.
fn parse_setrange(args: Args<'_>) -> Result<usize, CommandError> {
    let offset = numbers::integer(args.at(2))?;
    usize::try_from(offset).map_err(|_| CommandError::other("ERR offset is out of range"))
}

/// `SETRANGE key offset value`
fn setrange(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let offset = parse_setrange(args)?;
    let patch = args.at(3);
    let key = apply.find(args.at(1))?;
    let mut string = ByteString::open(key.live())?;
    if patch.is_empty() {
        reply.count(string.len());
        return Ok(());
    }
    string.write(apply, offset, patch)?;

    reply.count(string.len());
    string.save(apply, &key, key.expire_ms())?;
    apply.notify(EventClass::String, "setrange", &key);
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
