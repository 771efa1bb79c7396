//! The hash commands that take `FIELDS count field ...`, most of which concern expiry times.
//!
//! Redis has three parsers for these arguments, each with its own error messages. All commands but
//! `HSETEX` check the type of the key before their arguments.

use super::{open, read};
use crate::commands::keys::expire::{CONDITIONS, TimeForm, allows};
use crate::commands::prelude::*;
use crate::encoding::head::FIELD_EXPIRE_MS_MAX;
use crate::types::Item;

// The replies for one field.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;
const CONDITION_FAILED: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

const FIELDS_TWICE: CommandError =
    CommandError::other("ERR FIELDS keyword specified multiple times");
const FIELDS_MISSING: CommandError = CommandError::other("ERR missing FIELDS argument");

/// Returns the Unix time in milliseconds. `name` is the command's name for error messages.
fn parse_time(
    form: TimeForm,
    argument: &[u8],
    apply: &Apply<'_>,
    name: &'static str,
) -> Result<u64> {
    let time = u64::try_from(numbers::integer(argument)?)
        .map_err(|_| CommandError::other("ERR invalid expire time, must be >= 0"))?;
    let ms = time.saturating_mul(form.unit_ms);
    let time_ms = ms.saturating_add(form.start_ms(apply, ms)?);
    refuse_if(time_ms > FIELD_EXPIRE_MS_MAX, CommandError::InvalidExpire(name))?;
    Ok(time_ms)
}

fn unknown_argument(argument: &[u8]) -> CommandError {
    let text = String::from_utf8_lossy(&argument[..argument.len().min(1024)]);
    format!("ERR unknown argument: {text}").into()
}

/// Parses `count item ...` and whatever follows, and returns the items. Each has `width` arguments.
fn counted<'a>(args: Args<'a>, width: usize, bad_count: &'static str) -> Result<Args<'a>> {
    let count = parse_integer(args.at(0)).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(CommandError::other(bad_count))? as usize;
    let items = args.rest(1).first(count.saturating_mul(width));
    Ok(items.ok_or(CommandError::other("ERR wrong number of arguments"))?)
}

/// Returns the fields of a command of the form `name key FIELDS count field ...`.
fn only_fields(args: Args<'_>) -> Result<Args<'_>, CommandError> {
    if !args.is(2, "fields") {
        return refuse("ERR Mandatory argument FIELDS is missing or not at the right position");
    }
    let count =
        numbers::at_least(args.at(3), 1, "ERR Number of fields must be a positive integer")?;
    if count != args.rest(4).len() as u64 {
        return refuse("ERR The `numfields` parameter must match the number of arguments");
    }
    Ok(args.rest(4))
}

/// `HTTL`, `HPTTL`, `HEXPIRETIME` and `HPEXPIRETIME key FIELDS count field ...`
pub(super) fn httl(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    form: TimeForm,
) -> Result {
    let hash = read(reader, args)?;
    let fields = only_fields(args)?;

    reply.array(fields.len());
    for field in fields.from(0) {
        if !hash.contains(reader, field)? {
            reply.integer(NO_FIELD);
        } else if let Some(expire_ms) = hash.expire_ms(reader, field)? {
            reply.unsigned((expire_ms - form.base_ms(reader.now_ms)).div_ceil(form.unit_ms));
        } else {
            reply.integer(NO_EXPIRY);
        }
    }
    Ok(())
}

/// `HPERSIST key FIELDS count field ...`
pub(super) fn hpersist(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut hash) = open(apply, args)?;
    let fields = only_fields(args)?;

    let mut is_changed = false;
    reply.array(fields.len());
    for field in fields.from(0) {
        if !hash.contains(apply, field)? {
            reply.integer(NO_FIELD);
        } else if hash.persist(apply, field)?.is_some() {
            is_changed = true;
            reply.integer(CHANGED);
        } else {
            reply.integer(NO_EXPIRY);
        }
    }
    if is_changed { hash.save(apply, &key, &["hpersist"]) } else { Ok(()) }
}

/// `HGETDEL key FIELDS count field ...`
pub(super) fn hgetdel(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut hash) = open(apply, args)?;
    let fields = only_fields(args)?;

    let mut is_changed = false;
    reply.array(fields.len());
    for field in fields.from(0) {
        reply.bulk_or_null(hash.get(apply, field)?.as_ref().map(Item::value));
        is_changed |= hash.remove(apply, field)?;
    }
    if is_changed { hash.save(apply, &key, &["hdel"]) } else { Ok(()) }
}

/// Parses the arguments after the time of `HEXPIRE`, and returns the conditions and the fields.
fn parse_hexpire(args: Args<'_>) -> Result<([bool; 4], Args<'_>)> {
    let mut rest = args.rest(3);
    let leading = rest.take_flags(CONDITIONS);
    refuse_if(rest.is_empty(), FIELDS_MISSING)?;
    if !rest.take("fields") {
        return refuse(unknown_argument(rest.at(0)));
    }
    refuse_if(rest.len() < 2, "ERR FIELDS requires at least numfields and one field argument")?;
    let fields = counted(rest, 1, "ERR Parameter `numFields` should be greater than 0")?;

    rest = rest.rest(1 + fields.len());
    let trailing = rest.take_flags(CONDITIONS);
    if let Some(word) = rest.get(0) {
        return refuse(if rest.is(0, "fields") { FIELDS_TWICE } else { unknown_argument(word) });
    }
    let conditions: [bool; 4] = std::array::from_fn(|at| leading[at] || trailing[at]);
    let count = conditions.iter().filter(|is_given| **is_given).count();
    refuse_if(count > 1, "ERR Multiple condition flags specified")?;
    Ok((conditions, fields))
}

/// Returns the event for setting an expiry time.
fn expiry_event(apply: &Apply<'_>, expire_ms: u64) -> &'static str {
    if expire_ms <= apply.time_ms { "hdel" } else { "hexpire" }
}

/// `HEXPIRE`, `HPEXPIRE`, `HEXPIREAT` and `HPEXPIREAT key time [NX | XX | GT | LT] FIELDS count
/// field ...`
pub(super) fn hexpire(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    form: TimeForm,
    name: &'static str,
) -> Result {
    let (key, mut hash) = open(apply, args)?;
    let after = parse_time(form, args.at(2), apply, name)?;
    let (conditions, fields) = parse_hexpire(args)?;

    let mut is_changed = false;
    reply.array(fields.len());
    for field in fields.from(0) {
        if !hash.contains(apply, field)? {
            reply.integer(NO_FIELD);
        } else if allows(conditions, hash.expire_ms(apply, field)?, after) {
            hash.expire(apply, field, after)?;
            is_changed = true;
            reply.integer(if after <= apply.time_ms { DELETED } else { CHANGED });
        } else {
            reply.integer(CONDITION_FAILED);
        }
    }

    let event = expiry_event(apply, after);
    if is_changed { hash.save(apply, &key, &[event]) } else { Ok(()) }
}

/// The change that `HGETEX` or `HSETEX` makes to the expiry time of a field.
#[derive(Clone, Copy)]
enum NewExpiry {
    Keep,
    Remove,
    Set(u64),
}

/// The arguments of `HGETEX` and `HSETEX`.
struct Options<'a> {
    expiry: Option<NewExpiry>,
    /// Whether the fields must exist (`FXX`) or must not (`FNX`).
    fields_exist: Option<bool>,
    /// Whether the key must exist (`XX`) or must not (`NX`). Only Valkey has these.
    key_exists: Option<bool>,
    /// The fields, each followed by its value in `HSETEX`.
    items: Args<'a>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>, apply: &Apply<'_>, is_set: bool) -> Result<Self> {
        let (name, width, word, other) = if is_set {
            ("hsetex", 2, "KEEPTTL", NewExpiry::Keep)
        } else {
            ("hgetex", 1, "PERSIST", NewExpiry::Remove)
        };
        let only_one = |words: &str| format!("ERR Only one of {words} arguments can be specified");
        let mut expiry = None;
        let mut fields_exist = None;
        let mut key_exists = None;
        let mut items = None;

        let mut at = 2;
        while at < args.len() {
            let form = TimeForm::find(args, at);
            if expiry.is_some() && (form.is_some() || args.is(at, word)) {
                return refuse(only_one(&format!("EX, PX, EXAT, PXAT or {word}")));
            } else if let Some(form) = form {
                at += 1;
                let time = args.get(at).ok_or(CommandError::other("ERR missing expire time"))?;
                expiry = Some(NewExpiry::Set(parse_time(form, time, apply, name)?));
            } else if args.is(at, word) {
                expiry = Some(other);
            } else if is_set && (args.is(at, "fnx") || args.is(at, "fxx")) {
                if fields_exist.replace(args.is(at, "fxx")).is_some() {
                    return refuse(only_one("FXX or FNX"));
                }
            } else if is_set && (args.is(at, "nx") || args.is(at, "xx")) {
                refuse_if(key_exists.replace(args.is(at, "xx")).is_some(), Syntax)?;
            } else if !args.is(at, "fields") {
                return refuse(unknown_argument(args.at(at)));
            } else if items.is_some() {
                return refuse(FIELDS_TWICE);
            } else if at + 1 == args.len() {
                return refuse(Arity(name.into()));
            } else {
                let list = counted(args.rest(at + 1), width, "ERR invalid number of fields")?;
                at += 1 + items.insert(list).len();
            }
            at += 1;
        }
        Ok(Self { expiry, fields_exist, key_exists, items: items.ok_or(FIELDS_MISSING)? })
    }
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS count field ...`
pub(super) fn hgetex(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut hash) = open(apply, args)?;
    let Options { expiry, items, .. } = Options::parse(args, apply, false)?;

    let mut event = None;
    reply.array(items.len());
    for field in items.from(0) {
        let item = hash.get(apply, field)?;
        reply.bulk_or_null(item.as_ref().map(Item::value));
        match item.and(expiry).unwrap_or(NewExpiry::Keep) {
            NewExpiry::Keep => {}
            NewExpiry::Remove => event = hash.persist(apply, field)?.map(|_| "hpersist").or(event),
            NewExpiry::Set(expire_ms) => {
                hash.expire(apply, field, expire_ms)?;
                event = Some(expiry_event(apply, expire_ms));
            }
        }
    }
    event.map_or(Ok(()), |event| hash.save(apply, &key, &[event]))
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] FIELDS count field
/// value ...`
pub(super) fn hsetex(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let Options { expiry, fields_exist, key_exists, items } = Options::parse(args, apply, true)?;
    let (key, mut hash) = open(apply, args)?;
    let pairs = items.from(0).step_by(2).zip(items.from(1).step_by(2));

    let mut is_met = key_exists.is_none_or(|exists| exists == key.live().is_some());
    if let Some(exists) = fields_exist {
        for (field, _) in pairs.clone() {
            is_met = is_met && hash.contains(apply, field)? == exists;
        }
    }
    reply.integer(is_met.into());
    if !is_met {
        return Ok(());
    }

    let mut events = vec!["hset"];
    for (field, value) in pairs {
        match expiry.unwrap_or(NewExpiry::Remove) {
            NewExpiry::Keep => hash.update(apply, field, value)?,
            NewExpiry::Remove => _ = hash.insert(apply, field, value)?,
            NewExpiry::Set(expire_ms) => {
                hash.insert(apply, field, value)?;
                hash.expire(apply, field, expire_ms)?;
            }
        }
    }
    if let Some(NewExpiry::Set(expire_ms)) = expiry {
        events.push(expiry_event(apply, expire_ms));
    }
    hash.save(apply, &key, &events)
}
