//! `SET` with its options, and the other commands that replace or delete a whole string.

use super::compare::Comparison;
use crate::commands::keys::expire::{Expiry, TimeForm, set_expiry};
use crate::commands::prelude::*;
use crate::types::ByteString;

/// A condition on the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// `NX`
    Absent,
    /// `XX`
    Present,
    /// `IFEQ` and its variants
    Compare(Comparison),
}

/// Returns the option `EX`, `PX`, `EXAT` or `PXAT` at position `at`, with its unparsed value. Redis
/// reports syntax errors in later options before it examines this value.
fn find_expiry(args: Args<'_>, at: usize) -> Result<(TimeForm, &[u8]), CommandError> {
    TimeForm::find(args, at).zip(args.get(at + 1)).ok_or(Syntax)
}

/// The options of `SET` and `MSETEX`.
#[derive(Clone, Copy, Debug, Default)]
struct SetOptions<'a> {
    condition: Option<Condition>,
    /// The value or digest of a comparison.
    operand: &'a [u8],
    /// `GET`: reply with the previous value.
    get: bool,
    /// `KEEPTTL`
    keeps_expiry: bool,
    expiry: Option<Expiry>,
}

impl<'a> SetOptions<'a> {
    /// Parses the options of the command `name`. Only `SET` has `GET` and comparisons.
    fn parse(args: Args<'a>, name: &'static str) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut expiry = None;
        let mut at = 0;
        while at < args.len() {
            let condition =
                args.choice(at, [("nx", Condition::Absent), ("xx", Condition::Present)]);
            let comparison = || Comparison::find(args, at).filter(|_| name == "set");

            if let Some(condition) = condition.or_else(|| comparison().map(Condition::Compare)) {
                refuse_if(*options.condition.get_or_insert(condition) != condition, Syntax)?;
                if let Condition::Compare(_) = condition {
                    at += 1;
                    options.operand = args.get(at).ok_or(Syntax)?;
                }
            } else if args.is(at, "get") && name == "set" {
                options.get = true;
            } else if args.is(at, "keepttl") && expiry.is_none() {
                options.keeps_expiry = true;
            } else if !options.keeps_expiry && expiry.is_none() {
                expiry = Some(find_expiry(args, at)?);
                at += 1;
            } else {
                return refuse(Syntax);
            }
            at += 1;
        }
        options.expiry = expiry.map(|(form, time)| form.parse(time, name)).transpose()?;
        Ok(options)
    }

    fn is_met(&self, apply: &Apply<'_>, key: &KeyState) -> Result<bool> {
        match self.condition {
            None => Ok(true),
            Some(Condition::Absent) => Ok(key.live().is_none()),
            Some(Condition::Present) => Ok(key.live().is_some()),
            Some(Condition::Compare(comparison)) => comparison.holds(apply, key, self.operand),
        }
    }

    fn write(
        &self,
        apply: &mut Apply<'_>,
        key: &KeyState,
        string: &[u8],
        expire_ms: Option<u64>,
    ) -> Result {
        if !self.keeps_expiry {
            return replace(apply, key, string, expire_ms);
        }
        apply.put(key, string, key.expire_ms())?;
        apply.notify(EventClass::String, "set", key);
        Ok(())
    }
}

/// Rejects conflicting options and invalid expiry times.
pub(super) fn check_set(args: Args<'_>) -> Result<(), CommandError> {
    if args.len() == 3 {
        return Ok(());
    }
    SetOptions::parse(args.rest(3), "set").map(drop)
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET]
/// [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let options = SetOptions::parse(args.rest(3), "set")?;
    let expire_ms = options.expiry.map(|expiry| expiry.at_ms(apply)).transpose()?;
    let key = apply.find(args.at(1))?;
    let before = if options.get { ByteString::load(apply, key.live())? } else { None };

    let is_met = options.is_met(apply, &key)?;
    if is_met {
        options.write(apply, &key, args.at(2), expire_ms)?;
    }
    if is_met && !options.get {
        reply.ok();
    } else {
        reply.bulk_or_null(before.as_deref());
    }
    Ok(())
}

/// Returns the keys of `MSETEX`, each followed by its value.
fn msetex_pairs(args: Args<'_>) -> Result<Args<'_>, CommandError> {
    let count = parse_integer(args.at(1)).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(CommandError::other("ERR invalid numkeys value"))? as usize;
    args.rest(2).first(2 * count).ok_or(CommandError::other("ERR wrong number of key-value pairs"))
}

/// Returns the positions of the keys of `MSETEX`.
pub(super) fn msetex_keys(args: Args<'_>) -> Vec<usize> {
    (2..2 + msetex_pairs(args).map_or(0, |pairs| pairs.len())).step_by(2).collect()
}

fn parse_msetex(args: Args<'_>) -> Result<(Args<'_>, SetOptions<'_>), CommandError> {
    let pairs = msetex_pairs(args)?;
    Ok((pairs, SetOptions::parse(args.rest(2 + pairs.len()), "msetex")?))
}

pub(super) fn check_msetex(args: Args<'_>) -> Result<(), CommandError> {
    parse_msetex(args).map(drop)
}

/// `MSETEX numkeys key value [key value ...] [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn msetex(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (pairs, options) = parse_msetex(args)?;
    let expire_ms = options.expiry.map(|time| time.at_ms(apply)).transpose()?;
    if options.condition.is_some() {
        for name in pairs.from(0).step_by(2) {
            if !options.is_met(apply, &apply.find(name)?)? {
                reply.integer(0);
                return Ok(());
            }
        }
    }

    for at in (0..pairs.len()).step_by(2) {
        let key = apply.find(pairs.at(at))?;
        options.write(apply, &key, pairs.at(at + 1), expire_ms)?;
    }
    reply.integer(1);
    Ok(())
}

/// Replaces the value and the expiry time of a key, and reports the events.
fn replace(apply: &mut Apply<'_>, key: &KeyState, string: &[u8], expire_ms: Option<u64>) -> Result {
    apply.put(key, string, expire_ms)?;
    apply.notify(EventClass::String, "set", key);
    if expire_ms.is_some() {
        apply.notify(EventClass::Generic, "expire", key);
    }
    Ok(())
}

/// `SETNX key value`
pub(super) fn setnx(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let is_absent = key.live().is_none();
    reply.integer(is_absent.into());
    if is_absent { replace(apply, &key, args.at(2), None) } else { Ok(()) }
}

/// `SETEX key seconds value` and `PSETEX key milliseconds value`
pub(super) fn setex(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    form: TimeForm,
    name: &'static str,
) -> Result {
    let expire_ms = form.parse(args.at(2), name)?.at_ms(apply)?;
    let key = apply.find(args.at(1))?;
    replace(apply, &key, args.at(3), Some(expire_ms))?;
    reply.ok();
    Ok(())
}

/// `GETSET key value`
pub(super) fn getset(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    reply.bulk_or_null(ByteString::load(apply, key.live())?.as_deref());
    replace(apply, &key, args.at(2), None)
}

/// `GETDEL key`
pub(super) fn getdel(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    reply.bulk_or_null(ByteString::load(apply, key.live())?.as_deref());
    apply.delete_and_notify(&key)
}

/// Returns the new expiry time in the arguments of `GETEX`, if they have one.
pub(super) fn parse_getex(args: Args<'_>) -> Result<Option<(TimeForm, &[u8])>, CommandError> {
    match args.len() {
        2 => Ok(None),
        3 if args.is(2, "persist") => Ok(None),
        4 => find_expiry(args, 2).map(Some),
        _ => refuse(Syntax),
    }
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(super) fn getex(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let new_expiry = parse_getex(args)?;
    let key = apply.find(args.at(1))?;
    let Some(string) = ByteString::load(apply, key.live())? else {
        reply.null();
        return Ok(());
    };
    if let Some((form, time)) = new_expiry {
        let expire_ms = form.parse(time, "getex")?.at_ms(apply)?;
        set_expiry(apply, &key, Some(expire_ms))?;
    } else if args.is(2, "persist") && key.expire_ms().is_some() {
        set_expiry(apply, &key, None)?;
    }
    reply.bulk(&string);
    Ok(())
}
