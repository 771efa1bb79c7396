//! Stream commands. This file has the table and the parts that the commands share.
//!
//! `XREAD` and `XREADGROUP` validate `BLOCK` but never wait. The connection waits and then executes
//! them again.

mod claim;
mod delete;
mod entries;
mod group;
mod info;
mod read;

use std::ops::RangeInclusive;

use strandline_engine::Direction::{Backward, Forward};

use super::table::row::{Flags, NO_KEYS};
use crate::commands::prelude::*;
use crate::state::budget::READ_REPLY_LEN_MAX;
use crate::types::{Collection, Consumer, Group, Stream, StreamEntry, StreamId};

const READ_BLOCKING: Flags = &["readonly", "blocking"];
const WRITE_BLOCKING: Flags = &["write", "blocking"];
const STREAMS: Keys = NO_KEYS.and(read::key_positions);

pub(crate) const COMMANDS: &[Command] = commands! {
    "xlen" 2 READ_FAST ONE "stream" Read(entries::xlen);
    "xrange" -4 READ ONE "stream" Read(with!(entries::range, Forward));
    "xrevrange" -4 READ ONE "stream" Read(with!(entries::range, Backward));
    "xread" -4 READ_BLOCKING STREAMS "stream" Read(read::xread);
    "xpending" -3 READ ONE "stream" Read(info::xpending);
    "xinfo" -2 READ SECOND "stream" Read(info::xinfo);
    "xadd" -5 WRITE_FAST ONE "stream" write(entries::xadd);
    "xdel" -3 REMOVE_FAST ONE "stream" write(entries::xdel);
    "xdelex" -5 REMOVE_FAST ONE "stream" write(with!(delete::delete, false));
    "xackdel" -6 REMOVE_FAST ONE "stream" write(with!(delete::delete, true));
    "xtrim" -4 REMOVE ONE "stream" write(entries::xtrim);
    "xsetid" -3 WRITE_FAST ONE "stream" write(entries::xsetid);
    "xgroup" -2 WRITE SECOND "stream" write(group::xgroup);
    "xreadgroup" -7 WRITE_BLOCKING STREAMS "stream" write(read::xreadgroup);
    "xack" -4 REMOVE_FAST ONE "stream" write(group::xack);
    "xclaim" -6 REMOVE_FAST ONE "stream" write(claim::xclaim);
    "xautoclaim" -6 REMOVE_FAST ONE "stream" write(claim::xautoclaim);
};

/// Returns the stream under a key, if the key exists.
fn find(reader: &mut Reader<'_>, name: &[u8]) -> Result<Option<Stream>> {
    let head = reader.find(name)?;
    head.map(|head| Stream::open(Collection::open(Some(&head), Kind::Stream)?)).transpose()
}

/// Looks up a key for a write. An absent key yields an empty stream without groups.
fn open(apply: &Apply<'_>, name: &[u8]) -> Result<(KeyState, Stream)> {
    let key = apply.find(name)?;
    let stream = Stream::open(key.collection(Kind::Stream)?)?;
    Ok((key, stream))
}

/// Saves a stream that has changed, and reports an event if one is given.
fn save(
    apply: &mut Apply<'_>,
    key: &KeyState,
    stream: Stream,
    event: Option<&'static str>,
) -> Result {
    let rows = stream.finish(apply)?;
    apply.put_collection(key, &rows, key.expire_ms())?;
    if let Some(event) = event {
        apply.notify(EventClass::Stream, event, key);
    }
    Ok(())
}

/// The consumer that a command names, with its group and its stream. It may not exist yet.
struct Recipient<'a> {
    key: KeyState,
    stream: Stream,
    group: Group,
    name: &'a [u8],
}

impl Recipient<'_> {
    /// Marks the consumer as seen now, and as active if it gets entries. Creates it if necessary.
    fn touch(&mut self, apply: &mut Apply<'_>, is_active: bool) -> Result<Consumer> {
        let active_ms = is_active.then_some(apply.time_ms);
        let (consumer, is_new) =
            self.stream.touch_consumer(apply, &self.group, self.name, apply.time_ms, active_ms)?;
        if is_new {
            apply.notify(EventClass::Stream, "xgroup-createconsumer", &self.key);
        }
        Ok(consumer)
    }

    /// Marks a consumer that has got nothing as seen, and returns whether that changed the stream.
    fn note_attempt(&mut self, apply: &mut Apply<'_>) -> Result<bool> {
        /// Every change needs a sync, so a consumer that polls is recorded only this often.
        const RESOLUTION_MS: u64 = 1000;
        let known = self.stream.consumer(apply, &self.group, self.name)?;
        if known.is_some_and(|known| apply.time_ms.abs_diff(known.seen_ms) < RESOLUTION_MS) {
            return Ok(false);
        }
        self.touch(apply, false).map(|_| true)
    }
}

/// Returns the group of a command that starts with `name key group`.
fn require_group(store: &dyn Store, stream: &Stream, args: Args<'_>) -> Result<Group> {
    let group = stream.group(store, args.at(2))?;
    Ok(group.ok_or_else(|| no_key_or_group(args.at(1), args.at(2), ""))?)
}

/// Returns the start of an argument for use in an error message.
fn quoted(argument: &[u8]) -> String {
    format!("'{}'", String::from_utf8_lossy(&argument[..argument.len().min(1024)]))
}

fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> CommandError {
    format!("NOGROUP No such key {} or consumer group {}{suffix}", quoted(key), quoted(group))
        .into()
}

/// Returns the error for a command that starts with `name subcommand key group`.
fn no_group(args: Args<'_>) -> CommandError {
    let key = quoted(args.at(2));
    let group = quoted(args.at(3));
    format!("NOGROUP No such consumer group {group} for key name {key}").into()
}

/// Returns the error for the invalid options of a subcommand.
fn subcommand_syntax(command: &str, args: Args<'_>) -> CommandError {
    let name = quoted(args.at(1));
    let text = format!("ERR unknown subcommand or wrong number of arguments for {name}.");
    format!("{text} Try {command} HELP.").into()
}

/// Returns the subcommand in lower case, after checking it against a list of names and arities.
fn subcommand(
    command: &str,
    args: Args<'_>,
    known: &[(&'static str, i32)],
) -> Result<&'static str, CommandError> {
    let Some(&(name, arity)) = known.iter().find(|(name, _)| args.is(1, name)) else {
        let name = quoted(&args.at(1)[..args.at(1).len().min(128)]);
        return refuse(format!("ERR unknown subcommand {name}. Try {command} HELP."));
    };
    let wanted = arity.unsigned_abs() as usize;
    if args.len() < wanted || arity > 0 && args.len() > wanted {
        return refuse(Arity(format!("{}|{name}", command.to_lowercase())));
    }
    Ok(name)
}

const INVALID_ID: CommandError =
    CommandError::other("ERR Invalid stream ID specified as stream command argument");

/// Parses `ms-seq`, or `ms` alone with the sequence number `default_seq`.
fn parse_id_with(bytes: &[u8], default_seq: u64) -> Result<StreamId, CommandError> {
    let text = std::str::from_utf8(bytes).ok().filter(|text| text.len() < 128).ok_or(INVALID_ID)?;
    let number = |text: &str| text.parse().map_err(|_| INVALID_ID);
    match text.split_once('-') {
        Some((ms, seq)) => Ok(StreamId { ms: number(ms)?, seq: number(seq)? }),
        None => Ok(StreamId { ms: number(text)?, seq: default_seq }),
    }
}

fn parse_id(bytes: &[u8]) -> Result<StreamId, CommandError> {
    parse_id_with(bytes, 0)
}

/// Parses an ID, or `-` or `+` for the smallest or largest ID.
fn parse_bound(bytes: &[u8], default_seq: u64) -> Result<StreamId, CommandError> {
    match bytes {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => parse_id_with(bytes, default_seq),
    }
}

/// Parses the bounds of a range. A bound that starts with `(` is exclusive.
fn parse_range(start: &[u8], end: &[u8]) -> Result<RangeInclusive<StreamId>, CommandError> {
    let start = match start.strip_prefix(b"(") {
        Some(id) => parse_id(id)?.next(),
        None => Some(parse_bound(start, 0)?),
    };
    let start = start.ok_or(CommandError::other("ERR invalid start ID for the interval"))?;
    let end = match end.strip_prefix(b"(") {
        Some(id) => parse_id_with(id, u64::MAX)?.previous(),
        None => Some(parse_bound(end, u64::MAX)?),
    };
    Ok(start..=end.ok_or(CommandError::other("ERR invalid end ID for the interval"))?)
}

/// Returns the IDs that are larger than `id`.
fn after(id: StreamId) -> RangeInclusive<StreamId> {
    id.next().map_or(StreamId::MAX..=StreamId::MIN, |next| next..=StreamId::MAX)
}

/// Parses a `COUNT` argument. A negative count means 0.
fn parse_count(bytes: &[u8]) -> Result<usize, CommandError> {
    Ok(usize::try_from(super::numbers::integer(bytes)?.max(0)).unwrap_or(usize::MAX))
}

/// Collects up to `count` items. Read commands have no limit on rows, so this limits their number
/// to what a reply can hold.
fn collect<T>(items: impl Iterator<Item = Result<T>>, count: usize) -> Result<Vec<T>> {
    /// An item adds at least this much to a reply.
    const ITEM_LEN_MIN: usize = 32;
    let count = count.min(READ_REPLY_LEN_MAX / ITEM_LEN_MIN + 1);
    let items: Vec<_> = items.take(count).collect::<Result<_>>()?;
    check_size(items.len() * ITEM_LEN_MIN, READ_REPLY_LEN_MAX, "bytes in one reply")?;
    Ok(items)
}

/// Counts an entry that a write keeps for its reply.
fn hold(store: &dyn Store, entry: StreamEntry) -> Result<StreamEntry> {
    store.budget().hold(entry.strings().map(<[u8]>::len).sum())?;
    Ok(entry)
}

fn write_id(reply: &mut Reply<'_>, id: StreamId) {
    reply.bulk(id.to_string().as_bytes());
}

fn write_entry(reply: &mut Reply<'_>, entry: &StreamEntry) {
    reply.array(2);
    write_id(reply, entry.id);
    reply.array(entry.strings().count());
    for string in entry.strings() {
        reply.bulk(string);
    }
}

fn write_entries(reply: &mut Reply<'_>, entries: &[StreamEntry]) {
    reply.array(entries.len());
    for entry in entries {
        write_entry(reply, entry);
    }
}
