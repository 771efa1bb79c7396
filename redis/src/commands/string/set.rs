//! `SET` with its options, and the other commands that replace or delete a whole string.

use crate::commands::keys::expire::{Expiry, ExpiryOption, TimeUnit, set_expiry};
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::{Apply, KeyState};
use crate::state::events::EventClass;
use crate::types::ByteString;

/// A condition on the existence of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// `NX`
    Absent,
    /// `XX`
    Present,
}

/// The options of `SET`.
#[derive(Clone, Copy, Debug, Default)]
struct SetOptions {
    condition: Option<Condition>,
    /// `GET`: reply with the previous value.
    get: bool,
    /// `KEEPTTL`
    keeps_expiry: bool,
    expiry: Option<Expiry>,
}

fn parse_set(args: Args<'_>) -> Result<SetOptions, CommandError> {
    let mut options = SetOptions::default();
    let mut expiry = None;
    let mut at = 3;
    while at < args.len() {
        if args.is(at, "nx") && options.condition != Some(Condition::Present) {
            options.condition = Some(Condition::Absent);
        } else if args.is(at, "xx") && options.condition != Some(Condition::Absent) {
            options.condition = Some(Condition::Present);
        } else if args.is(at, "get") {
            options.get = true;
        } else if args.is(at, "keepttl") && expiry.is_none() {
            options.keeps_expiry = true;
        } else if !options.keeps_expiry && expiry.is_none() {
            expiry = Some(ExpiryOption::find(args, at)?);
            at += 1;
        } else {
            return Err(CommandError::Syntax);
        }
        at += 1;
    }
    options.expiry = expiry.map(|expiry| expiry.parse("set")).transpose()?;
    Ok(options)
}

/// Rejects conflicting options and invalid expiry times.
pub(super) fn check_set(args: Args<'_>) -> Result<(), CommandError> {
    if args.len() == 3 {
        return Ok(());
    }
    parse_set(args).map(drop)
}

/// `SET key value [NX | XX] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let options = parse_set(args)?;
    let expire_ms = options.expiry.map(|expiry| expiry.at_ms(apply.time_ms, "set")).transpose()?;
    let key = apply.find(args.at(1))?;
    let before = if options.get { ByteString::load(apply, key.live())? } else { None };
    let is_met = match options.condition {
        None => true,
        Some(Condition::Absent) => key.live().is_none(),
        Some(Condition::Present) => key.live().is_some(),
    };
    if is_met {
        if options.keeps_expiry {
            apply.put(&key, args.at(2), key.expire_ms())?;
            apply.notify(EventClass::String, "set", &key);
        } else {
            replace(apply, &key, args.at(2), expire_ms)?;
        }
    }
    if is_met && !options.get {
        reply.ok();
    } else {
        reply.bulk_or_null(before.as_deref());
    }
    Ok(())
}

/// Replaces the value and the expiry time of a key, and reports the events.
fn replace(
    apply: &mut Apply<'_, '_>,
    key: &KeyState,
    string: &[u8],
    expire_ms: Option<u64>,
) -> Result {
    apply.put(key, string, expire_ms)?;
    apply.notify(EventClass::String, "set", key);
    if expire_ms.is_some() {
        apply.notify(EventClass::Generic, "expire", key);
    }
    Ok(())
}

/// `SETNX key value`
pub(super) fn setnx(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let is_absent = key.live().is_none();
    if is_absent {
        replace(apply, &key, args.at(2), None)?;
    }
    reply.integer(i64::from(is_absent));
    Ok(())
}

pub(super) fn check_setex(args: Args<'_>) -> Result<(), CommandError> {
    Expiry::parse(args.at(2), TimeUnit::Seconds, true, "setex").map(drop)
}

pub(super) fn check_psetex(args: Args<'_>) -> Result<(), CommandError> {
    Expiry::parse(args.at(2), TimeUnit::Milliseconds, true, "psetex").map(drop)
}

/// `SETEX key seconds value`
pub(super) fn setex(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    put_expiring(apply, args, TimeUnit::Seconds, "setex", reply)
}

/// `PSETEX key milliseconds value`
pub(super) fn psetex(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    put_expiring(apply, args, TimeUnit::Milliseconds, "psetex", reply)
}

fn put_expiring(
    apply: &mut Apply<'_, '_>,
    args: Args<'_>,
    unit: TimeUnit,
    name: &'static str,
    reply: &mut Reply<'_>,
) -> Result {
    let expiry = Expiry::parse(args.at(2), unit, true, name)?;
    let expire_ms = expiry.at_ms(apply.time_ms, name)?;
    let key = apply.find(args.at(1))?;
    replace(apply, &key, args.at(3), Some(expire_ms))?;
    reply.ok();
    Ok(())
}

/// `GETSET key value`
pub(super) fn getset(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    reply.bulk_or_null(ByteString::load(apply, key.live())?.as_deref());
    replace(apply, &key, args.at(2), None)
}

/// `GETDEL key`
pub(super) fn getdel(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    reply.bulk_or_null(ByteString::load(apply, key.live())?.as_deref());
    apply.delete_and_notify(&key)
}

/// The change that `GETEX` makes to the expiry time.
#[derive(Clone, Copy, Debug)]
enum NewExpiry<'a> {
    Keep,
    Remove,
    Set(ExpiryOption<'a>),
}

fn parse_getex(args: Args<'_>) -> Result<NewExpiry<'_>, CommandError> {
    match args.len() {
        2 => Ok(NewExpiry::Keep),
        3 if args.is(2, "persist") => Ok(NewExpiry::Remove),
        4 => Ok(NewExpiry::Set(ExpiryOption::find(args, 2)?)),
        _ => Err(CommandError::Syntax),
    }
}

pub(super) fn check_getex(args: Args<'_>) -> Result<(), CommandError> {
    parse_getex(args).map(drop)
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(super) fn getex(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let new_expiry = parse_getex(args)?;
    let key = apply.find(args.at(1))?;
    let Some(string) = ByteString::load(apply, key.live())? else {
        reply.null();
        return Ok(());
    };
    match new_expiry {
        NewExpiry::Keep => {}
        NewExpiry::Remove if key.expire_ms().is_none() => {}
        NewExpiry::Remove => set_expiry(apply, &key, None)?,
        NewExpiry::Set(expiry) => {
            let expire_ms = expiry.parse("getex")?.at_ms(apply.time_ms, "getex")?;
            set_expiry(apply, &key, Some(expire_ms))?;
        }
    }
    reply.bulk(&string);
    Ok(())
}
