//! Set commands.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::rc::Rc;

use super::Operation::{self, Difference, Intersection, Union};
use super::{Sample, parse_cardinality_limit, scan_dictionary};
use crate::commands::keys::scan::ScanOptions;
use crate::commands::prelude::*;
use crate::types::{Collection, DIRECT_ROWS_MAX, Dictionary, Unmetered};

pub(crate) const COMMANDS: &[Command] = commands! {
    "scard" 2 READ_FAST ONE "set" Read(scard);
    "sismember" 3 READ_FAST ONE "set" Read(sismember);
    "smismember" -3 READ_FAST ONE "set" Read(smismember), LooksUpMembers;
    "smembers" 2 READ ONE "set" Read(smembers);
    "srandmember" -2 READ ONE "set" Read(srandmember);
    "sscan" -3 READ ONE "set" Read(sscan);
    "sunion" -2 READ ALL "set" Read(with!(combine, Union));
    "sinter" -2 READ ALL "set" Read(with!(combine, Intersection));
    "sdiff" -2 READ ALL "set" Read(with!(combine, Difference));
    "sintercard" -3 READ COUNTED "set" Read(sintercard);
    "sadd" -3 WRITE_FAST ONE "set" write(sadd);
    "srem" -3 REMOVE_FAST ONE "set" write(srem);
    "spop" -2 REMOVE_FAST ONE "set" write(spop);
    "smove" 4 REMOVE_FAST TWO "set" write(smove);
    "sunionstore" -3 WRITE ALL "set" write(with!(store, Union, "sunionstore"));
    "sinterstore" -3 WRITE ALL "set" write(with!(store, Intersection, "sinterstore"));
    "sdiffstore" -3 WRITE ALL "set" write(with!(store, Difference, "sdiffstore"));
};

fn read(reader: &mut Reader<'_>, name: &[u8]) -> Result<Dictionary> {
    Ok(reader.collection(name, Kind::Set)?.into())
}

fn open(apply: &Apply<'_>, name: &[u8]) -> Result<(KeyState, Dictionary)> {
    let key = apply.find(name)?;
    let set = key.collection(Kind::Set)?.into();
    Ok((key, set))
}

/// `SCARD key`
fn scard(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.unsigned(read(reader, args.at(1))?.len());
    Ok(())
}

/// `SISMEMBER key member`
fn sismember(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.integer(read(reader, args.at(1))?.contains(reader, args.at(2))?.into());
    Ok(())
}

/// `SMISMEMBER key member [member ...]`
fn smismember(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let set = read(reader, args.at(1))?;
    reply.array(args.len() - 2);
    for member in args.from(2) {
        reply.integer(set.contains(reader, member)?.into());
    }
    Ok(())
}

/// `SMEMBERS key`
fn smembers(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let set = read(reader, args.at(1))?;
    reply.set(set.len() as usize);
    for item in set.iter(reader) {
        reply.bulk(item?.name());
        reply.check_limit()?;
    }
    Ok(())
}

/// `SRANDMEMBER key [count]`
fn srandmember(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    refuse_if(args.len() > 3, Syntax)?;
    let count = args.get(2).map(numbers::negatable).transpose()?;
    let set = read(reader, args.at(1))?;
    let sample = Sample::new(reader.random.clone(), set.len(), count.unwrap_or(1));
    sample.begin_reply(reply, count.is_none(), false)?;
    for position in sample {
        reply.bulk(set.at(reader, position)?.name());
        reply.check_limit()?;
    }
    Ok(())
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`
fn sscan(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let cursor = ScanOptions::cursor(args.at(2))?;
    let set = read(reader, args.at(1))?;
    scan_dictionary(reader, args, reply, cursor, &set, |_| Ok(None), |_| Ok(false))
}

/// Calls `visit` for each member that an operation on the sets under `keys` yields. A union yields
/// a member once for each set that has it.
fn evaluate<'a>(
    reader: &mut Reader<'_>,
    keys: impl Iterator<Item = &'a [u8]>,
    operation: Operation,
    mut visit: impl FnMut(&dyn Store, &[u8]) -> Result<ControlFlow<()>>,
) -> Result {
    reader.budget().set_collecting(false);
    let mut sets = Vec::new();
    for name in keys {
        let set = read(reader, name)?;
        reader.budget().count_bytes(set.rows.size())?;
        reader.budget().hold(set.rows.size())?;
        sets.push(set);
    }
    if operation == Intersection {
        sets.sort_by_key(Dictionary::len);
    }

    let reader = &*reader;
    let (sources, others) = sets.split_at(if operation == Union { sets.len() } else { 1 });
    'members: for item in sources.iter().flat_map(|set| set.iter(reader)) {
        let item = item?;
        for other in others {
            if other.contains(reader, item.name())? == (operation == Difference) {
                continue 'members;
            }
        }
        if visit(reader, item.name())?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Returns the result of an operation on the sets whose keys are `args`.
fn collect(reader: &mut Reader<'_>, args: Args<'_>, operation: Operation) -> Result<Vec<Rc<[u8]>>> {
    let may_repeat = operation == Union && args.len() > 1;
    let mut seen = HashSet::new();
    let mut members = Vec::new();
    evaluate(reader, args.from(0), operation, |store, name| {
        let member = Rc::<[u8]>::from(name);
        if !may_repeat || seen.insert(member.clone()) {
            store.budget().count_bytes(ELEMENT_OVERHEAD)?;
            store.budget().hold(name.len())?;
            members.push(member);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(members)
}

/// `SUNION key [key ...]`, `SINTER` and `SDIFF`
fn combine(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    operation: Operation,
) -> Result {
    let members = collect(reader, args.rest(1), operation)?;
    reply.set(members.len());
    for member in &members {
        reply.bulk(member);
    }
    Ok(())
}

/// `SUNIONSTORE destination key [key ...]`, `SINTERSTORE` and `SDIFFSTORE`
fn store(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    operation: Operation,
    event: &'static str,
) -> Result {
    let members = apply.read(|reader| collect(reader, args.rest(2), operation))?;
    let key = apply.find(args.at(1))?;

    let mut set = Dictionary::from(Collection::new(Kind::Set));
    reply.count(members.len());
    for member in members {
        set.append(apply, &member, &[])?;
    }
    apply.store(&key, &set.rows, event)
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
fn sintercard(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key_count = numbers::at_least(args.at(1), 1, "ERR numkeys should be greater than 0")?;
    let key_count = usize::try_from(key_count)
        .ok()
        .filter(|count| *count <= args.len() - 2)
        .ok_or(CommandError::other("ERR Number of keys can't be greater than number of args"))?;
    let limit = parse_cardinality_limit(args.rest(2 + key_count))?;
    let mut count = 0;
    evaluate(reader, args.from(2).take(key_count), Intersection, |_, _| {
        count += 1;
        Ok(if count == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    reply.unsigned(count);
    Ok(())
}

/// `SADD key member [member ...]`
fn sadd(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut set) = open(apply, args.at(1))?;
    let len = set.len();
    for member in args.from(2) {
        if !set.contains(apply, member)? {
            set.append(apply, member, &[])?;
        }
    }
    reply.unsigned(set.len() - len);
    if set.len() == len { Ok(()) } else { apply.save(&key, &set.rows, "sadd") }
}

/// `SREM key member [member ...]`
fn srem(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut set) = open(apply, args.at(1))?;
    let len = set.len();
    for member in args.from(2) {
        set.remove(apply, member)?;
    }
    reply.unsigned(len - set.len());
    if set.len() == len { Ok(()) } else { apply.save(&key, &set.rows, "srem") }
}

/// `SPOP key [count]`
fn spop(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    refuse_if(args.len() > 3, Syntax)?;
    let wanted = args.get(2).map(numbers::count).transpose()?;
    let (key, mut set) = open(apply, args.at(1))?;
    let count = wanted.unwrap_or(1).min(set.len());
    match wanted {
        Some(_) => reply.set(count as usize),
        None if count == 0 => reply.null(),
        None => {}
    }
    if count > DIRECT_ROWS_MAX && count >= set.len() / 2 {
        return pop_most(apply, &key, &set, count, reply);
    }

    for _ in 0..count {
        let position = apply.random.below(set.len());
        let item = set.at(apply, position)?;
        set.remove(apply, item.name())?;
        reply.bulk(item.name());
    }
    if count == 0 { Ok(()) } else { apply.save(&key, &set.rows, "spop") }
}

/// Pops at least half of a large set by copying the other members to a new one. The old rows are
/// then reclaimed in the background.
fn pop_most(
    apply: &mut Apply<'_>,
    key: &KeyState,
    set: &Dictionary,
    count: u64,
    reply: &mut Reply<'_>,
) -> Result {
    // This is Knuth's selection sampling, which makes every subset equally likely.
    let mut random = apply.random.clone();
    let mut unseen = set.len();
    let mut wanted = count;
    let mut kept = Vec::new();
    for item in set.iter(&Unmetered(apply)) {
        let item = item?;
        if random.below(unseen) < wanted {
            wanted -= 1;
            reply.bulk(item.name());
            reply.check_limit()?;
        } else {
            apply.budget().count_bytes(item.name().len() + ELEMENT_OVERHEAD)?;
            apply.budget().hold(item.name().len())?;
            kept.push(item);
        }
        unseen -= 1;
    }
    apply.random = random;

    if kept.is_empty() {
        apply.notify(EventClass::Set, "spop", key);
        return apply.delete_and_notify(key);
    }
    let mut rest = Dictionary::from(Collection::new(Kind::Set));
    for item in kept {
        rest.append(apply, item.name(), &[])?;
    }
    apply.save(key, &rest.rows, "spop")
}

/// `SMOVE source destination member`
fn smove(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (source_key, mut source) = open(apply, args.at(1))?;
    if source.is_empty() {
        reply.integer(0);
        return Ok(());
    }
    let (target_key, mut target) = open(apply, args.at(2))?;
    let member = args.at(3);
    let is_member = source.contains(apply, member)?;
    reply.integer(is_member.into());
    if !is_member || args.at(1) == args.at(2) {
        return Ok(());
    }
    source.remove(apply, member)?;
    apply.save(&source_key, &source.rows, "srem")?;
    if target.contains(apply, member)? {
        return Ok(());
    }
    target.append(apply, member, &[])?;
    apply.save(&target_key, &target.rows, "sadd")
}
