//! Commands that set, query and remove expiry times.
//!
//! A relative time counts from the time of the log entry. A time in the past deletes the key at
//! once. Either can be [refused](crate::state::time) while the time is uncertain.

use crate::commands::prelude::*;

/// The form of a time in an argument or a reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeForm {
    pub(crate) unit_ms: u64,
    is_relative: bool,
}

pub(crate) const EX: TimeForm = TimeForm { unit_ms: 1000, is_relative: true };
pub(crate) const PX: TimeForm = TimeForm { unit_ms: 1, is_relative: true };
pub(crate) const EXAT: TimeForm = TimeForm { unit_ms: 1000, is_relative: false };
pub(crate) const PXAT: TimeForm = TimeForm { unit_ms: 1, is_relative: false };

impl TimeForm {
    /// Returns the form that the option at position `at` names.
    pub(crate) fn find(args: Args<'_>, at: usize) -> Option<Self> {
        args.choice(at, [("ex", EX), ("px", PX), ("exat", EXAT), ("pxat", PXAT)])
    }

    /// Returns the Unix time in milliseconds from which times of this form count.
    pub(crate) fn base_ms(self, now_ms: u64) -> u64 {
        if self.is_relative { now_ms } else { 0 }
    }

    /// Like [`base_ms`](Self::base_ms), for setting the time `ms`.
    pub(crate) fn start_ms(self, apply: &Apply<'_>, ms: u64) -> Result<u64, CommandError> {
        match (self.is_relative, ms) {
            (false, _) => apply.time().check_deadline(ms).map(|_| 0),
            (true, 0) => Ok(apply.time_ms),
            (true, _) => apply.time().start_of_ms(ms),
        }
    }

    /// Parses a time that must be positive. `name` is the command's name for error messages.
    pub(crate) fn parse(self, argument: &[u8], name: &'static str) -> Result<Expiry, CommandError> {
        let expiry = self.parse_any(argument, name)?;
        if expiry.ms <= 0 { Err(CommandError::InvalidExpire(name)) } else { Ok(expiry) }
    }

    fn parse_any(self, argument: &[u8], name: &'static str) -> Result<Expiry, CommandError> {
        let ms = numbers::integer(argument)?.checked_mul(self.unit_ms.cast_signed());
        Ok(Expiry { ms: ms.ok_or(CommandError::InvalidExpire(name))?, form: self, name })
    }
}

/// An absolute or relative expiry time from an argument.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    /// The time in milliseconds.
    ms: i64,
    form: TimeForm,
    /// The command's name for error messages.
    name: &'static str,
}

impl Expiry {
    /// Returns the Unix time in milliseconds. Times before 1970 yield 0.
    pub(crate) fn at_ms(self, apply: &Apply<'_>) -> Result<u64, CommandError> {
        let base_ms = self.form.start_ms(apply, self.ms.try_into().unwrap_or(0))?;
        let base_ms = i64::try_from(base_ms).unwrap_or(i64::MAX);
        let at_ms = base_ms.checked_add(self.ms).ok_or(CommandError::InvalidExpire(self.name))?;
        Ok(u64::try_from(at_ms).unwrap_or(0))
    }
}

/// The options of the `EXPIRE` and `HEXPIRE` families.
pub(crate) const CONDITIONS: [&str; 4] = ["nx", "xx", "gt", "lt"];

/// Returns which of the [`CONDITIONS`] follow the time.
fn parse_conditions(args: Args<'_>) -> Result<[bool; 4], CommandError> {
    let mut rest = args.rest(3);
    let [nx, xx, gt, lt] = rest.take_flags(CONDITIONS);
    if let Some(word) = rest.get(0) {
        refuse(format!("ERR Unsupported option {}", String::from_utf8_lossy(word)))
    } else if nx && (xx || gt || lt) {
        refuse("ERR NX and XX, GT or LT options at the same time are not compatible")
    } else if gt && lt {
        refuse("ERR GT and LT options at the same time are not compatible")
    } else {
        Ok([nx, xx, gt, lt])
    }
}

/// Returns whether the [`CONDITIONS`] that were given allow the change. A missing expiry time
/// counts as infinitely late.
pub(crate) fn allows([nx, xx, gt, lt]: [bool; 4], before: Option<u64>, after: u64) -> bool {
    !(nx && before.is_some()
        || xx && before.is_none()
        || gt && before.is_none_or(|before| after <= before)
        || lt && before.is_some_and(|before| after >= before))
}

/// Rejects conflicting options and times that are not integers.
pub(super) fn check_expire(args: Args<'_>) -> Result<(), CommandError> {
    parse_conditions(args)?;
    numbers::integer(args.at(2)).map(drop)
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT key time [NX | XX | GT | LT]`
pub(super) fn expire(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    form: TimeForm,
    name: &'static str,
) -> Result {
    let conditions = parse_conditions(args)?;
    let expire_ms = form.parse_any(args.at(2), name)?.at_ms(apply)?;
    let key = apply.find(args.at(1))?;
    let is_allowed = key.live().is_some() && allows(conditions, key.expire_ms(), expire_ms);
    reply.integer(is_allowed.into());
    if is_allowed { set_expiry(apply, &key, Some(expire_ms)) } else { Ok(()) }
}

/// Changes the expiry time of a live key and reports the event.
pub(crate) fn set_expiry(apply: &mut Apply<'_>, key: &KeyState, expire_ms: Option<u64>) -> Result {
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
pub(super) fn persist(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let expires = key.expire_ms().is_some();
    reply.integer(expires.into());
    if expires { set_expiry(apply, &key, None) } else { Ok(()) }
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME key`. The reply is the rounded expiry time, -1 if
/// the key has none, or -2 if the key is absent.
pub(super) fn ttl(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    form: TimeForm,
) -> Result {
    match reader.find(args.at(1))?.as_ref().map(Head::expire_ms) {
        None => reply.integer(-2),
        Some(None) => reply.integer(-1),
        Some(Some(expire_ms)) => {
            let ms = expire_ms.saturating_sub(form.base_ms(reader.now_ms));
            reply.unsigned(ms.saturating_add(form.unit_ms / 2) / form.unit_ms);
        }
    }
    Ok(())
}
