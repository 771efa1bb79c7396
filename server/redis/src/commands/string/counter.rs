//! Commands that treat a string as a number.

use std::borrow::Cow;

use crate::commands::numbers::integer;
use crate::commands::prelude::*;
use crate::parse::float::Float;
use crate::resp::push_decimal;
use crate::types::ByteString;

/// No number has this many bytes.
const TEXT_LEN_MAX: usize = 8192;

/// Returns the string under a key, or enough of it to show that it is not a number.
fn load<'a>(apply: &Apply<'_>, key: &'a KeyState) -> Result<Option<Cow<'a, [u8]>>> {
    match ByteString::open(key.live())? {
        string if string.len() > TEXT_LEN_MAX => {
            Ok(Some(string.read(apply, 0..TEXT_LEN_MAX)?.into_owned().into()))
        }
        _ => ByteString::load(apply, key.live()),
    }
}

/// `INCRBY key increment`
pub(super) fn incrby(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    add(apply, args, reply, integer(args.at(2))?)
}

pub(super) fn parse_decrement(args: Args<'_>) -> Result<i64, CommandError> {
    integer(args.at(2))?.checked_neg().ok_or(CommandError::other("ERR decrement would overflow"))
}

/// `DECRBY key decrement`
pub(super) fn decrby(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    add(apply, args, reply, parse_decrement(args)?)
}

/// `INCR key` and `DECR key`, and the commands that name their step
pub(super) fn add(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    step: i64,
) -> Result {
    let key = apply.find(args.at(1))?;
    let before = load(apply, &key)?.as_deref().map(integer).transpose()?.unwrap_or(0);
    let after = before.checked_add(step).ok_or(CommandError::Overflow)?;
    let mut payload = Vec::with_capacity(20);
    push_decimal(&mut payload, after);
    apply.put(&key, &payload, key.expire_ms())?;
    apply.notify(EventClass::String, "incrby", &key);
    reply.integer(after);
    Ok(())
}

/// `INCRBYFLOAT key increment`
pub(super) fn incrbyfloat(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let before = match load(apply, &key)? {
        Some(string) => Float::parse(&string).ok_or(CommandError::NotFloat)?,
        None => Float::ZERO,
    };
    let increment = Float::parse(args.at(2)).ok_or(CommandError::NotFloat)?;
    let after = before.add(increment).ok_or(CommandError::NanOrInfinity)?.to_string();
    apply.put(&key, after.as_bytes(), key.expire_ms())?;
    apply.notify(EventClass::String, "incrbyfloat", &key);
    reply.bulk(after.as_bytes());
    Ok(())
}
