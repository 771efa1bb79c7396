//! List commands. The blocking commands are built on `LMOVE` and `LMPOP`.

use std::ops::Range;

use strandline_engine::Direction;

use super::{MultiPop, first_key};
use crate::commands::prelude::*;
use crate::types::End::{self, Left, Right};
use crate::types::{List, Unmetered};

pub(crate) const COMMANDS: &[Command] = commands! {
    "llen" 2 READ_FAST ONE "list" Read(llen);
    "lindex" 3 READ ONE "list" Read(lindex);
    "lrange" 4 READ ONE "list" Read(lrange);
    "lpos" -3 READ ONE "list" Read(lpos);
    "lpush" -3 WRITE_FAST ONE "list" write(push::<true, true>);
    "rpush" -3 WRITE_FAST ONE "list" write(push::<false, true>);
    "lpushx" -3 WRITE_FAST ONE "list" write(push::<true, false>);
    "rpushx" -3 WRITE_FAST ONE "list" write(push::<false, false>);
    "lpop" -2 REMOVE_FAST ONE "list" write(with!(pop, Left));
    "rpop" -2 REMOVE_FAST ONE "list" write(with!(pop, Right));
    "lmpop" -4 REMOVE COUNTED "list" write(lmpop);
    "lmove" 5 WRITE TWO "list" write(lmove);
    "rpoplpush" 3 WRITE TWO "list" write(with!(move_element, Right, Left));
    "lset" 4 WRITE ONE "list" write(lset);
    "linsert" 5 WRITE ONE "list" write(linsert);
    "lrem" 4 REMOVE ONE "list" write(lrem);
    "ltrim" 4 REMOVE ONE "list" write(ltrim);
};

/// The bytes of memory that `LREM` needs for each range of matches.
const RANGE_MEMORY: usize = 80;

fn read(reader: &mut Reader<'_>, args: Args<'_>) -> Result<List> {
    List::open(reader.collection(args.at(1), Kind::List)?)
}

fn open(apply: &Apply<'_>, name: &[u8]) -> Result<(KeyState, List)> {
    let key = apply.find(name)?;
    let list = List::open(key.collection(Kind::List)?)?;
    Ok((key, list))
}

fn save(apply: &mut Apply<'_>, key: &KeyState, list: List, event: &'static str) -> Result {
    let rows = list.finish(apply)?;
    apply.save(key, &rows, event)
}

pub(super) fn parse_end(args: Args<'_>, at: usize) -> Result<End, CommandError> {
    args.choice(at, [("left", Left), ("right", Right)]).ok_or(Syntax)
}

/// Parses an index that may count from the end. Returns `None` if it is outside the list.
fn parse_index(list: &List, argument: &[u8]) -> Result<Option<u64>> {
    let index = numbers::integer(argument)?;
    let index = u64::try_from(index).ok().or_else(|| list.len().checked_add_signed(index));
    Ok(index.filter(|index| *index < list.len()))
}

fn push_name(end: End) -> &'static str {
    if end == Left { "lpush" } else { "rpush" }
}

fn pop_name(end: End) -> &'static str {
    if end == Left { "lpop" } else { "rpop" }
}

/// `LLEN key`
fn llen(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.unsigned(read(reader, args)?.len());
    Ok(())
}

/// `LINDEX key index`
fn lindex(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let list = read(reader, args)?;
    let index = if list.is_empty() { None } else { parse_index(&list, args.at(2))? };
    reply.bulk_or_null(index.map(|index| list.get(reader, index)).transpose()?.as_deref());
    Ok(())
}

/// `LRANGE key start stop`
fn lrange(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let start = numbers::integer(args.at(2))?;
    let stop = numbers::integer(args.at(3))?;
    let list = read(reader, args)?;
    let indexes = numbers::index_range(list.len(), start, stop);
    reply.array((indexes.end - indexes.start) as usize);
    for element in list.range(reader, indexes, Direction::Forward) {
        reply.bulk(&element?);
        reply.check_limit()?;
    }
    Ok(())
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN len]`
fn lpos(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    const ZERO_RANK: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from \
                             the second ... or use negative to start from the end of the list";

    let mut rank = 1;
    let mut count = None;
    let mut len_max = 0;
    let mut rest = args.rest(3);
    while !rest.is_empty() {
        if let Some(value) = rest.take_value("rank") {
            rank = numbers::integer(value)?;
            refuse_if(rank == 0, ZERO_RANK)?;
        } else if let Some(value) = rest.take_value("count") {
            count = Some(numbers::at_least(value, 0, "ERR COUNT can't be negative")?);
        } else {
            let value = rest.take_value("maxlen").ok_or(Syntax)?;
            len_max = numbers::at_least(value, 0, "ERR MAXLEN can't be negative")?;
        }
    }

    let list = read(reader, args)?;
    let store = Unmetered(reader);
    let found = find(&list, &store, if rank > 0 { Left } else { Right }, args.at(2), len_max);
    let mut skipped = 1..rank.unsigned_abs();
    let found = found.filter(|index| index.is_err() || skipped.next().is_none());
    let found = found
        .map(|index| store.budget().count_bytes(size_of::<u64>()).map_err(Into::into).and(index));
    let found: Vec<_> = found.take(zero_as_unlimited(count.unwrap_or(1))).collect::<Result<_>>()?;

    match count {
        Some(_) => reply.array(found.len()),
        None if found.is_empty() => reply.null(),
        None => {}
    }
    for index in found {
        reply.unsigned(index);
    }
    Ok(())
}

fn zero_as_unlimited(count: u64) -> usize {
    usize::try_from(count).ok().filter(|count| *count > 0).unwrap_or(usize::MAX)
}

/// Returns the indexes of `wanted` among the `len_max` elements nearest to one end, or among all
/// elements if `len_max` is 0.
fn find<'a>(
    list: &'a List,
    store: &'a dyn Store,
    from: End,
    wanted: &'a [u8],
    len_max: u64,
) -> impl Iterator<Item = Result<u64>> + 'a {
    list.iter(store, from).take(zero_as_unlimited(len_max)).filter_map(move |element| {
        element.map(|(index, element)| (*element == *wanted).then_some(index)).transpose()
    })
}

/// `LPUSH key element [element ...]`, `RPUSH`, `LPUSHX` and `RPUSHX`
fn push<const IS_LEFT: bool, const CREATES: bool>(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let end = if IS_LEFT { Left } else { Right };
    let (key, mut list) = open(apply, args.at(1))?;
    if !CREATES && list.is_empty() {
        reply.integer(0);
        return Ok(());
    }
    for element in args.from(2) {
        list.push(apply, end, element)?;
    }
    reply.unsigned(list.len());
    save(apply, &key, list, push_name(end))
}

/// `LPOP key [count]` and `RPOP key [count]`
fn pop(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>, end: End) -> Result {
    if args.len() > 3 {
        return refuse(Arity(pop_name(end).into()));
    }
    let count = args.get(2).map(numbers::count).transpose()?;
    let (key, list) = open(apply, args.at(1))?;
    match count {
        None if list.is_empty() => reply.null(),
        Some(_) if list.is_empty() => reply.null_array(),
        None => {}
        Some(count) => reply.array(count.min(list.len()) as usize),
    }
    pop_elements(apply, &key, list, end, count.unwrap_or(1), reply)
}

/// Pops up to `count` elements and writes each as a bulk string.
pub(super) fn pop_elements(
    apply: &mut Apply<'_>,
    key: &KeyState,
    mut list: List,
    end: End,
    count: u64,
    reply: &mut Reply<'_>,
) -> Result {
    match count.min(list.len()) {
        0 => return Ok(()),
        1 => reply.bulk(&list.pop(apply, end)?),
        count => {
            let indexes = end.indexes(count, list.len());
            for element in list.range(&Unmetered(apply), indexes.clone(), end.inwards()) {
                reply.bulk(&element?);
                reply.check_limit()?;
            }
            list.remove(apply, indexes)?;
        }
    }
    save(apply, key, list, pop_name(end))
}

/// `LMPOP numkeys key [key ...] LEFT | RIGHT [COUNT count]`
pub(super) fn lmpop(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let pop = MultiPop::parse(args, ["left", "right"])?;
    let found = first_key(apply, pop.keys, reply, Kind::List, 2)?;
    let Some((key, rows)) = found else { return Ok(()) };
    reply.array(pop.count.min(rows.len) as usize);
    let end = if pop.is_first { Left } else { Right };
    pop_elements(apply, &key, List::open(rows)?, end, pop.count, reply)
}

/// `LMOVE source destination LEFT | RIGHT LEFT | RIGHT`
pub(super) fn lmove(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    move_element(apply, args, reply, parse_end(args, 3)?, parse_end(args, 4)?)
}

/// `RPOPLPUSH source destination`, and `LMOVE` with the ends that it names
pub(super) fn move_element(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    from: End,
    to: End,
) -> Result {
    let (source_key, mut source) = open(apply, args.at(1))?;
    if source.is_empty() {
        reply.null();
        return Ok(());
    }
    let element = source.pop(apply, from)?;
    if args.at(1) == args.at(2) {
        source.push(apply, to, &element)?;
        apply.notify(EventClass::List, push_name(to), &source_key);
    } else {
        let (target_key, mut target) = open(apply, args.at(2))?;
        target.push(apply, to, &element)?;
        save(apply, &target_key, target, push_name(to))?;
    }
    reply.bulk(&element);
    save(apply, &source_key, source, pop_name(from))
}

/// `LSET key index element`
fn lset(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut list) = open(apply, args.at(1))?;
    key.live().ok_or(CommandError::NoSuchKey)?;
    let index = parse_index(&list, args.at(2))?;
    list.set(apply, index.ok_or(CommandError::other("ERR index out of range"))?, args.at(3))?;
    reply.ok();
    save(apply, &key, list, "lset")
}

/// `LINSERT key BEFORE | AFTER pivot element`
fn linsert(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let is_after = args.choice(2, [("before", false), ("after", true)]).ok_or(Syntax)?;
    let (key, mut list) = open(apply, args.at(1))?;
    let Some(pivot) = find(&list, &Unmetered(apply), Left, args.at(3), 0).next().transpose()?
    else {
        reply.integer(if list.is_empty() { 0 } else { -1 });
        return Ok(());
    };
    list.insert(apply, pivot + u64::from(is_after), args.at(4))?;
    reply.unsigned(list.len());
    save(apply, &key, list, "linsert")
}

/// `LREM key count element`
fn lrem(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let count = numbers::integer(args.at(2))?;
    let (key, mut list) = open(apply, args.at(1))?;

    // Adjacent matches form one range, which is removed at once however long it is.
    let store = Unmetered(apply);
    let mut ranges = Vec::<Range<u64>>::new();
    let found = find(&list, &store, if count < 0 { Right } else { Left }, args.at(3), 0);
    for index in found.take(zero_as_unlimited(count.unsigned_abs())) {
        let index = index?;
        match ranges.last_mut() {
            Some(last) if last.end == index => last.end += 1,
            Some(last) if last.start == index + 1 => last.start -= 1,
            _ => {
                store.budget().count_bytes(RANGE_MEMORY)?;
                store.budget().hold(0)?;
                ranges.push(index..index + 1);
            }
        }
    }

    // Start with the highest indexes, so that the others stay valid.
    if count >= 0 {
        ranges.reverse();
    }
    let len = list.len();
    for range in ranges {
        list.remove(apply, range)?;
    }
    reply.unsigned(len - list.len());
    if list.len() == len { Ok(()) } else { save(apply, &key, list, "lrem") }
}

/// `LTRIM key start stop`
fn ltrim(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let start = numbers::integer(args.at(2))?;
    let stop = numbers::integer(args.at(3))?;
    let (key, mut list) = open(apply, args.at(1))?;
    reply.ok();
    let kept = numbers::index_range(list.len(), start, stop);
    if list.is_empty() {
        Ok(())
    } else if kept.is_empty() {
        apply.notify(EventClass::List, "ltrim", &key);
        apply.delete_and_notify(&key)
    } else {
        list.remove(apply, kept.end..list.len())?;
        list.remove(apply, 0..kept.start)?;
        save(apply, &key, list, "ltrim")
    }
}
