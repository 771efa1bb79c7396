//! Commands for keys of any type, and for whole databases.

pub(crate) mod expire;
pub mod object;
pub(super) mod scan;
pub(super) mod sort;

use crate::commands::prelude::*;
use crate::encoding::databases::DATABASE_COUNT;
use crate::types;
use expire::{EX, EXAT, PX, PXAT, check_expire, expire, ttl};

pub(crate) const COMMANDS: &[Command] = commands! {
    "exists" -2 READ_FAST ALL "generic" Read(exists);
    "touch" -2 READ_FAST ALL "generic" Read(exists);
    "type" 2 READ_FAST ONE "generic" Read(type_of);
    "keys" 2 READ NO_KEYS "generic" Read(scan::keys), SpansSlots;
    "scan" -2 READ NO_KEYS "generic" Read(scan::scan), SpansSlots;
    "randomkey" 1 READ NO_KEYS "generic" Read(scan::randomkey), SpansSlots;
    "dbsize" 1 READ_FAST NO_KEYS "server" Read(dbsize), SpansSlots;
    "object" -2 READ SECOND "generic" Read(object::object);
    "memory" -2 READ SECOND "server" Read(object::memory);
    "ttl" 2 READ_FAST ONE "generic" Read(with!(ttl, EX));
    "pttl" 2 READ_FAST ONE "generic" Read(with!(ttl, PX));
    "expiretime" 2 READ_FAST ONE "generic" Read(with!(ttl, EXAT));
    "pexpiretime" 2 READ_FAST ONE "generic" Read(with!(ttl, PXAT));
    "del" -2 REMOVE ALL "generic" write(del), Brief;
    "unlink" -2 REMOVE_FAST ALL "generic" write(del);
    "rename" 3 REMOVE TWO "generic" write(rename);
    "renamenx" 3 REMOVE_FAST TWO "generic" write(renamenx);
    "copy" -3 WRITE TWO "generic" checked(|args| parse_copy(args).map(drop), copy);
    "move" 3 REMOVE_FAST ONE "generic"
        checked(|args| numbers::database(args.at(2)).map(drop), move_key), UnshardedOnly;
    "expire" -3 REMOVE_FAST ONE "generic" checked(check_expire, with!(expire, EX, "expire"));
    "pexpire" -3 REMOVE_FAST ONE "generic" checked(check_expire, with!(expire, PX, "pexpire"));
    "expireat" -3 REMOVE_FAST ONE "generic" checked(check_expire, with!(expire, EXAT, "expireat"));
    "pexpireat" -3 REMOVE_FAST ONE "generic"
        checked(check_expire, with!(expire, PXAT, "pexpireat"));
    "persist" 2 REMOVE_FAST ONE "generic" write(expire::persist);
    "flushdb" -1 REMOVE NO_KEYS "server" checked(check_flush, flushdb), SpansSlots;
    "flushall" -1 REMOVE NO_KEYS "server" checked(check_flush, flushall), SpansSlots;
    "swapdb" 3 REMOVE_FAST NO_KEYS "server"
        checked(|args| parse_swapdb(args).map(drop), swapdb), UnshardedOnly;
};

const SAME_OBJECT: CommandError =
    CommandError::other("ERR source and destination objects are the same");

/// `EXISTS key [key ...]` and `TOUCH`. A key that is named twice counts twice.
fn exists(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut count = 0;
    for key in args.from(1) {
        count += i64::from(reader.find(key)?.is_some());
    }
    reply.integer(count);
    Ok(())
}

/// `TYPE key`
fn type_of(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let found = reader.find(args.at(1))?;
    reply.simple(found.map_or("none", |head| head.kind().name()));
    Ok(())
}

/// `DBSIZE`
fn dbsize(reader: &mut Reader<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reader.admit_all(None)?;
    reply.unsigned(reader.database.keys);
    Ok(())
}

/// `DEL key [key ...]` and `UNLINK`
fn del(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut count = 0;
    for name in args.from(1) {
        let key = apply.find(name)?;
        count += i64::from(key.live().is_some());
        apply.delete_and_notify(&key)?;
    }
    reply.integer(count);
    Ok(())
}

/// `RENAME key newkey`
fn rename(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    rename_key(apply, args, true)?;
    reply.ok();
    Ok(())
}

/// `RENAMENX key newkey`
fn renamenx(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.integer(rename_key(apply, args, false)?.into());
    Ok(())
}

/// Renames a key, and returns whether it did.
fn rename_key(apply: &mut Apply<'_>, args: Args<'_>, replaces: bool) -> Result<bool> {
    let source = apply.find(args.at(1))?;
    let target = apply.find(args.at(2))?;
    source.live().ok_or(CommandError::NoSuchKey)?;
    if args.at(1) == args.at(2) || !replaces && target.live().is_some() {
        return Ok(false);
    }
    apply.rename(&source, &target)?;
    apply.notify(EventClass::Generic, "rename_from", &source);
    apply.notify(EventClass::Generic, "rename_to", &target);
    Ok(true)
}

/// Copies a live value with its expiry time.
fn copy_value(apply: &mut Apply<'_>, source: &KeyState, target: &KeyState) -> Result {
    let Some(head) = source.live() else { return Ok(()) };
    if head.kind() == Kind::String {
        return apply.put(target, head.payload(), head.expire_ms());
    }
    let copy = types::duplicate(apply, source.collection(head.kind())?)?;
    apply.put_collection(target, &copy, head.expire_ms())
}

/// Parses the options of `COPY`, and returns the target database and whether to replace a key.
fn parse_copy(args: Args<'_>) -> Result<(Option<usize>, bool), CommandError> {
    let mut database = None;
    let mut replaces = false;
    let mut rest = args.rest(3);
    while !rest.is_empty() {
        if rest.take("replace") {
            replaces = true;
        } else {
            database = Some(numbers::database(rest.take_value("db").ok_or(Syntax)?)?);
        }
    }
    Ok((database, replaces))
}

/// `COPY source destination [DB number] [REPLACE]`
fn copy(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (database, replaces) = parse_copy(args)?;
    let database = database.unwrap_or(apply.database);
    refuse_if(database == apply.database && args.at(1) == args.at(2), SAME_OBJECT)?;
    let key = apply.find(args.at(1))?;
    let target = apply.find_in(database, args.at(2))?;
    let is_copied = key.live().is_some() && (replaces || target.live().is_none());
    if is_copied {
        copy_value(apply, &key, &target)?;
        apply.notify(EventClass::Generic, "copy_to", &target);
    }
    reply.integer(i64::from(is_copied));
    Ok(())
}

/// `MOVE key database`
fn move_key(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let database = numbers::database(args.at(2))?;
    refuse_if(database == apply.database, SAME_OBJECT)?;
    let key = apply.find(args.at(1))?;
    let target = apply.find_in(database, args.at(1))?;
    let is_moved = key.live().is_some() && target.live().is_none();
    if is_moved {
        apply.rename(&key, &target)?;
        apply.notify(EventClass::Generic, "move_from", &key);
        apply.notify(EventClass::Generic, "move_to", &target);
    }
    reply.integer(i64::from(is_moved));
    Ok(())
}

/// Checks the option. `SYNC` and `ASYNC` behave alike, because a flush always takes constant time.
fn check_flush(args: Args<'_>) -> Result<(), CommandError> {
    match args.len() {
        1 => Ok(()),
        2 if args.is(1, "sync") || args.is(1, "async") => Ok(()),
        _ => refuse(Syntax),
    }
}

/// `FLUSHDB [SYNC | ASYNC]`
fn flushdb(apply: &mut Apply<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    apply.flush(apply.database)?;
    reply.ok();
    Ok(())
}

/// `FLUSHALL [SYNC | ASYNC]`
fn flushall(apply: &mut Apply<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    for number in 0..DATABASE_COUNT {
        apply.flush(number)?;
    }
    reply.ok();
    Ok(())
}

fn parse_swapdb(args: Args<'_>) -> Result<(usize, usize), CommandError> {
    for (at, text) in [(1, "ERR invalid first DB index"), (2, "ERR invalid second DB index")] {
        let number = numbers::integer(args.at(at)).ok().and_then(|index| i32::try_from(index).ok());
        number.ok_or(CommandError::other(text))?;
    }
    Ok((numbers::database(args.at(1))?, numbers::database(args.at(2))?))
}

/// `SWAPDB number number`
fn swapdb(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (one, other) = parse_swapdb(args)?;
    apply.check_database(one.max(other))?;
    if one != other && [one, other].contains(&apply.state.databases.ruled()) {
        apply.admit_swap()?;
    } else {
        apply.admit_home()?;
    }

    apply.state.databases.swap(one, other);
    reply.ok();
    Ok(())
}
