//! Commands that set, query and remove expiry times.
//!
//! A relative time counts from the time of the log entry. A time in the past deletes the key at
//! once.

use crate::commands::numbers;
use crate::encoding::head::Head;
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::{Apply, KeyState};
use crate::state::events::EventClass;
use crate::state::reader::Reader;

/// The unit of a time argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeUnit {
    Seconds,
    Milliseconds,
}

/// An absolute or relative expiry time from an argument.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    /// The time in milliseconds.
    ms: i64,
    /// Whether the time counts from the present.
    is_relative: bool,
}

impl Expiry {
    /// Parses a time that must be positive. `name` is the command's name for error messages.
    pub(crate) fn parse(
        argument: &[u8],
        unit: TimeUnit,
        is_relative: bool,
        name: &'static str,
    ) -> Result<Self, CommandError> {
        let expiry = Self::parse_any(argument, unit, is_relative, name)?;
        if expiry.ms <= 0 { Err(CommandError::InvalidExpire(name)) } else { Ok(expiry) }
    }

    fn parse_any(
        argument: &[u8],
        unit: TimeUnit,
        is_relative: bool,
        name: &'static str,
    ) -> Result<Self, CommandError> {
        let time = numbers::integer(argument)?;
        let ms = match unit {
            TimeUnit::Milliseconds => Some(time),
            TimeUnit::Seconds => time.checked_mul(1000),
        };
        let ms = ms.ok_or(CommandError::InvalidExpire(name))?;
        Ok(Self { ms, is_relative })
    }

    /// Returns the Unix time in milliseconds. Times before 1970 yield 0.
    pub(crate) fn at_ms(self, now_ms: u64, name: &'static str) -> Result<u64, CommandError> {
        if !self.is_relative {
            return Ok(u64::try_from(self.ms).unwrap_or(0));
        }
        let now_ms = i64::try_from(now_ms).unwrap_or(i64::MAX);
        let at_ms = now_ms.checked_add(self.ms).ok_or(CommandError::InvalidExpire(name))?;
        Ok(u64::try_from(at_ms).unwrap_or(0))
    }
}

/// An `EX`, `PX`, `EXAT` or `PXAT` option with its unparsed value. Redis reports syntax errors in
/// later options before it examines this value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiryOption<'a> {
    argument: &'a [u8],
    unit: TimeUnit,
    is_relative: bool,
}

impl<'a> ExpiryOption<'a> {
    /// Reads the option at position `at` and the value that follows it.
    pub(crate) fn find(args: Args<'a>, at: usize) -> Result<Self, CommandError> {
        let options = [
            ("ex", TimeUnit::Seconds, true),
            ("px", TimeUnit::Milliseconds, true),
            ("exat", TimeUnit::Seconds, false),
            ("pxat", TimeUnit::Milliseconds, false),
        ];
        let found = options.into_iter().find(|(word, ..)| args.is(at, word));
        match (found, args.get(at + 1)) {
            (Some((_, unit, is_relative)), Some(argument)) => {
                Ok(Self { argument, unit, is_relative })
            }
            _ => Err(CommandError::Syntax),
        }
    }

    /// Parses the value.
    pub(crate) fn parse(self, name: &'static str) -> Result<Expiry, CommandError> {
        Expiry::parse(self.argument, self.unit, self.is_relative, name)
    }
}

/// The options `NX`, `XX`, `GT` and `LT` of the `EXPIRE` family.
#[derive(Clone, Copy, Debug, Default)]
struct Conditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Conditions {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let mut conditions = Self::default();
        for (at, word) in args.from(3).enumerate().map(|(at, word)| (at + 3, word)) {
            if args.is(at, "nx") {
                conditions.nx = true;
            } else if args.is(at, "xx") {
                conditions.xx = true;
            } else if args.is(at, "gt") {
                conditions.gt = true;
            } else if args.is(at, "lt") {
                conditions.lt = true;
            } else {
                let word = String::from_utf8_lossy(word);
                return Err(CommandError::Other(format!("ERR Unsupported option {word}").into()));
            }
        }
        if conditions.nx && (conditions.xx || conditions.gt || conditions.lt) {
            return Err(CommandError::other(
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if conditions.gt && conditions.lt {
            return Err(CommandError::other(
                "ERR GT and LT options at the same time are not compatible",
            ));
        }
        Ok(conditions)
    }

    /// Returns whether the options allow the change. A missing expiry time counts as infinitely
    /// late.
    fn allow(self, before: Option<u64>, after: u64) -> bool {
        !(self.nx && before.is_some()
            || self.xx && before.is_none()
            || self.gt && before.is_none_or(|before| after <= before)
            || self.lt && before.is_some_and(|before| after >= before))
    }
}

/// Rejects conflicting options and times that are not integers.
pub(super) fn check_expire(args: Args<'_>) -> Result<(), CommandError> {
    Conditions::parse(args)?;
    numbers::integer(args.at(2)).map(drop)
}

/// `EXPIRE key seconds [NX | XX | GT | LT]`
pub(super) fn expire(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    change(apply, args, TimeUnit::Seconds, true, "expire", reply)
}

/// `PEXPIRE key milliseconds [NX | XX | GT | LT]`
pub(super) fn pexpire(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    change(apply, args, TimeUnit::Milliseconds, true, "pexpire", reply)
}

/// `EXPIREAT key unix-time-seconds [NX | XX | GT | LT]`
pub(super) fn expireat(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    change(apply, args, TimeUnit::Seconds, false, "expireat", reply)
}

/// `PEXPIREAT key unix-time-milliseconds [NX | XX | GT | LT]`
pub(super) fn pexpireat(
    apply: &mut Apply<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    change(apply, args, TimeUnit::Milliseconds, false, "pexpireat", reply)
}

fn change(
    apply: &mut Apply<'_, '_>,
    args: Args<'_>,
    unit: TimeUnit,
    is_relative: bool,
    name: &'static str,
    reply: &mut Reply<'_>,
) -> Result {
    let conditions = Conditions::parse(args)?;
    let expiry = Expiry::parse_any(args.at(2), unit, is_relative, name)?;
    let expire_ms = expiry.at_ms(apply.time_ms, name)?;
    let key = apply.find(args.at(1))?;
    let is_changed = match key.live() {
        Some(head) if conditions.allow(head.expire_ms(), expire_ms) => {
            set_expiry(apply, &key, Some(expire_ms))?;
            true
        }
        _ => false,
    };
    reply.integer(i64::from(is_changed));
    Ok(())
}

/// Changes the expiry time of a live key and reports the event.
pub(crate) fn set_expiry(
    apply: &mut Apply<'_, '_>,
    key: &KeyState,
    expire_ms: Option<u64>,
) -> Result {
    apply.set_expiry(key, expire_ms)?;
    let event = match expire_ms {
        None => "persist",
        Some(expire_ms) if expire_ms <= apply.time_ms => "del",
        Some(_) => "expire",
    };
    apply.notify(EventClass::Generic, event, key);
    Ok(())
}

/// `PERSIST key`
pub(super) fn persist(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let expires = key.expire_ms().is_some();
    if expires {
        set_expiry(apply, &key, None)?;
    }
    reply.integer(i64::from(expires));
    Ok(())
}

/// `TTL key`
pub(super) fn ttl(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let now_ms = reader.now_ms;
    reply_expiry(reader, args, reply, |expire_ms| (expire_ms.saturating_sub(now_ms) + 500) / 1000)
}

/// `PTTL key`
pub(super) fn pttl(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let now_ms = reader.now_ms;
    reply_expiry(reader, args, reply, |expire_ms| expire_ms.saturating_sub(now_ms))
}

/// `EXPIRETIME key`
pub(super) fn expiretime(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply_expiry(reader, args, reply, |expire_ms| expire_ms.saturating_add(500) / 1000)
}

/// `PEXPIRETIME key`
pub(super) fn pexpiretime(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    reply_expiry(reader, args, reply, |expire_ms| expire_ms)
}

/// Replies with the converted expiry time, with -1 if the key has none, or with -2 if the key is
/// absent.
fn reply_expiry(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    of: impl FnOnce(u64) -> u64,
) -> Result {
    let number = match reader.find(args.at(1))?.as_ref().map(Head::expire_ms) {
        None => -2,
        Some(None) => -1,
        Some(Some(expire_ms)) => i64::try_from(of(expire_ms)).unwrap_or(i64::MAX),
    };
    reply.integer(number);
    Ok(())
}
