//! Hash commands.

mod expiry;

use expiry::{hexpire, httl};

use super::{Sample, scan_dictionary};
use crate::commands::keys::expire::{EX, EXAT, PX, PXAT};
use crate::commands::keys::scan::ScanOptions;
use crate::commands::prelude::*;
use crate::parse::float::Float;
use crate::types::{Hash, Item};

pub(crate) const COMMANDS: &[Command] = commands! {
    "hget" 3 READ_FAST ONE "hash" Read(hget);
    "hmget" -3 READ_FAST ONE "hash" Read(hmget), LooksUpMembers;
    "hexists" 3 READ_FAST ONE "hash" Read(hexists);
    "hlen" 2 READ_FAST ONE "hash" Read(hlen);
    "hstrlen" 3 READ_FAST ONE "hash" Read(hstrlen);
    "hgetall" 2 READ ONE "hash" Read(hgetall);
    "hkeys" 2 READ ONE "hash" Read(with!(list, Item::name));
    "hvals" 2 READ ONE "hash" Read(with!(list, Item::value));
    "hrandfield" -2 READ ONE "hash" Read(hrandfield);
    "hscan" -3 READ ONE "hash" Read(hscan);
    "hset" -4 WRITE_FAST ONE "hash" write(hset);
    "hmset" -4 WRITE_FAST ONE "hash" write(hmset);
    "hsetnx" 4 WRITE_FAST ONE "hash" write(hsetnx);
    "hdel" -3 REMOVE_FAST ONE "hash" write(hdel);
    "hincrby" 4 WRITE_FAST ONE "hash" write(hincrby);
    "hincrbyfloat" 4 WRITE_FAST ONE "hash" write(hincrbyfloat);
    "httl" -5 READ_FAST ONE "hash" Read(with!(httl, EX));
    "hpttl" -5 READ_FAST ONE "hash" Read(with!(httl, PX));
    "hexpiretime" -5 READ_FAST ONE "hash" Read(with!(httl, EXAT));
    "hpexpiretime" -5 READ_FAST ONE "hash" Read(with!(httl, PXAT));
    "hexpire" -6 REMOVE_FAST ONE "hash" write(with!(hexpire, EX, "hexpire"));
    "hpexpire" -6 REMOVE_FAST ONE "hash" write(with!(hexpire, PX, "hpexpire"));
    "hexpireat" -6 REMOVE_FAST ONE "hash" write(with!(hexpire, EXAT, "hexpireat"));
    "hpexpireat" -6 REMOVE_FAST ONE "hash" write(with!(hexpire, PXAT, "hpexpireat"));
    "hpersist" -5 REMOVE_FAST ONE "hash" write(expiry::hpersist);
    "hgetdel" -5 REMOVE_FAST ONE "hash" write(expiry::hgetdel);
    "hgetex" -5 REMOVE_FAST ONE "hash" write(expiry::hgetex);
    "hsetex" -6 WRITE_FAST ONE "hash" write(expiry::hsetex);
};

fn read(reader: &mut Reader<'_>, args: Args<'_>) -> Result<Hash> {
    let head = reader.find(args.at(1))?;
    Hash::read(reader, args.at(1), head.as_ref())
}

fn open(apply: &mut Apply<'_>, args: Args<'_>) -> Result<(KeyState, Hash)> {
    let mut key = apply.find(args.at(1))?;
    if Hash::delete_expired_in_passing(apply, &key)? {
        key = apply.find(args.at(1))?;
    }
    let hash = Hash::open(apply, key.collection(Kind::Hash)?, apply.time_ms)?;
    Ok((key, hash))
}

/// `HGET key field`
fn hget(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let item = read(reader, args)?.get(reader, args.at(2))?;
    reply.bulk_or_null(item.as_ref().map(Item::value));
    Ok(())
}

/// `HMGET key field [field ...]`
fn hmget(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let hash = read(reader, args)?;
    reply.array(args.len() - 2);
    for field in args.from(2) {
        reply.bulk_or_null(hash.get(reader, field)?.as_ref().map(Item::value));
    }
    Ok(())
}

/// `HEXISTS key field`
fn hexists(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.integer(read(reader, args)?.contains(reader, args.at(2))?.into());
    Ok(())
}

/// `HLEN key`
fn hlen(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.unsigned(read(reader, args)?.len());
    Ok(())
}

/// `HSTRLEN key field`
fn hstrlen(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let item = read(reader, args)?.get(reader, args.at(2))?;
    reply.count(item.map_or(0, |item| item.value().len()));
    Ok(())
}

/// `HGETALL key`
fn hgetall(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let hash = read(reader, args)?;
    reply.map(hash.len() as usize);
    for item in hash.iter(reader) {
        let item = item?;
        reply.bulk(item.name());
        reply.bulk(item.value());
        reply.check_limit()?;
    }
    Ok(())
}

/// `HKEYS key` and `HVALS key`
fn list(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    part: fn(&Item) -> &[u8],
) -> Result {
    let hash = read(reader, args)?;
    reply.array(hash.len() as usize);
    for item in hash.iter(reader) {
        reply.bulk(part(&item?));
        reply.check_limit()?;
    }
    Ok(())
}

/// `HRANDFIELD key [count [WITHVALUES]]`
fn hrandfield(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (count, with_values) = Sample::parse(args, "withvalues")?;
    let hash = read(reader, args)?;
    let position_of = hash.live_positions(reader)?;
    let sample = Sample::new(reader.random.clone(), hash.len(), count);
    sample.begin_reply(reply, args.len() == 2, with_values)?;
    for drawn in sample {
        let item = hash.stored().at(reader, position_of(drawn)?)?;
        if with_values {
            reply.pair();
        }
        reply.bulk(item.name());
        if with_values {
            reply.bulk(item.value());
        }
        reply.check_limit()?;
    }
    Ok(())
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
fn hscan(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let cursor = ScanOptions::cursor(args.at(2))?;
    let hash = read(reader, args)?;

    // A page with room for all fields that are alive need not pass over the others.
    let shortcut = |count: u64| {
        if !hash.is_mostly_expired() || hash.len() > count {
            return Ok(None);
        }
        (0..hash.len()).map(hash.live_positions(reader)?).collect::<Result<_>>().map(Some)
    };
    let is_hidden = |name: &[u8]| hash.is_expired(reader, name);
    scan_dictionary(reader, args, reply, cursor, hash.stored(), shortcut, is_hidden)
}

/// `HSET key field value [field value ...]`
fn hset(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.count(set_fields(apply, args, "hset")?);
    Ok(())
}

/// `HMSET key field value [field value ...]`
fn hmset(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    set_fields(apply, args, "hmset")?;
    reply.ok();
    Ok(())
}

/// Sets the fields in the arguments of the command `name`, and returns how many are new.
fn set_fields(apply: &mut Apply<'_>, args: Args<'_>, name: &str) -> Result<usize> {
    if args.len() % 2 == 1 {
        return refuse(Arity(name.into()));
    }
    let (key, mut hash) = open(apply, args)?;
    let mut added = 0;
    for at in (2..args.len()).step_by(2) {
        added += usize::from(hash.insert(apply, args.at(at), args.at(at + 1))?);
    }
    hash.save(apply, &key, &["hset"])?;
    Ok(added)
}

/// `HSETNX key field value`
fn hsetnx(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut hash) = open(apply, args)?;
    let is_new = !hash.contains(apply, args.at(2))?;
    if is_new {
        hash.insert(apply, args.at(2), args.at(3))?;
        hash.save(apply, &key, &["hset"])?;
    }
    reply.integer(is_new.into());
    Ok(())
}

/// `HDEL key field [field ...]`
fn hdel(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut hash) = open(apply, args)?;
    let mut removed = 0;
    for field in args.from(2) {
        removed += usize::from(hash.remove(apply, field)?);
    }
    if removed > 0 {
        hash.save(apply, &key, &["hdel"])?;
    }
    reply.count(removed);
    Ok(())
}

/// `HINCRBY key field increment`
fn hincrby(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let increment = numbers::integer(args.at(3))?;
    let (key, mut hash) = open(apply, args)?;
    let before = hash.get(apply, args.at(2))?.map_or(Some(0), |item| parse_integer(item.value()));
    let before = before.ok_or(CommandError::other("ERR hash value is not an integer"))?;
    let after = before.checked_add(increment).ok_or(CommandError::Overflow)?;
    hash.update(apply, args.at(2), after.to_string().as_bytes())?;
    hash.save(apply, &key, &["hincrby"])?;
    reply.integer(after);
    Ok(())
}

/// `HINCRBYFLOAT key field increment`
fn hincrbyfloat(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let increment = Float::parse(args.at(3)).ok_or(CommandError::NotFloat)?;
    refuse_if(Float::ZERO.add(increment).is_none(), "ERR value is NaN or Infinity")?;
    let (key, mut hash) = open(apply, args)?;
    let item = hash.get(apply, args.at(2))?;
    let before = item.map_or(Some(Float::ZERO), |item| Float::parse(item.value()));
    let before = before.ok_or(CommandError::other("ERR hash value is not a float"))?;
    let after = before.add(increment).ok_or(CommandError::NanOrInfinity)?.to_string();
    hash.update(apply, args.at(2), after.as_bytes())?;
    hash.save(apply, &key, &["hincrbyfloat"])?;
    reply.bulk(after.as_bytes());
    Ok(())
}
