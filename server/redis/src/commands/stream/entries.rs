//! The commands that add, list and delete stream entries.

use strandline_engine::Direction;

use super::{
    collect, find, open, parse_count, parse_id, parse_range, save, write_entries, write_id,
};
use crate::commands::prelude::*;
use crate::types::{Stream, StreamId};

/// The number of entries that trimming with `~` deletes at most, unless `LIMIT` is given.
const DEFAULT_TRIM_LIMIT: u64 = 10_000;

fn non_negative(bytes: &[u8], message: &'static str) -> Result<u64, CommandError> {
    u64::try_from(numbers::integer(bytes)?).map_err(|_| CommandError::other(message))
}

/// `XLEN key`
pub(super) fn xlen(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.unsigned(find(reader, args.at(1))?.map_or(0, |stream| stream.len()));
    Ok(())
}

/// `XRANGE key start end [COUNT count]` and `XREVRANGE key end start [COUNT count]`
pub(super) fn range(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    direction: Direction,
) -> Result {
    let (start, end) = if direction == Direction::Forward { (2, 3) } else { (3, 2) };
    let ids = parse_range(args.at(start), args.at(end))?;
    let mut count = usize::MAX;
    let mut rest = args.rest(4);
    while !rest.is_empty() {
        count = parse_count(rest.take_value("count").ok_or(Syntax)?)?;
    }
    match find(reader, args.at(1))? {
        None => reply.array(0),
        Some(_) if count == 0 => reply.null_array(),
        Some(stream) => {
            write_entries(reply, &collect(stream.range(reader, ids, direction), count)?)
        }
    }
    Ok(())
}

/// The entries that trimming keeps.
#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(u64),
    MinId(StreamId),
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy, PartialEq)]
enum NewId {
    /// `*`
    Automatic,
    /// `ms-*`
    Within(u64),
    Exact(StreamId),
}

impl NewId {
    fn parse(bytes: &[u8]) -> Result<Self, CommandError> {
        match bytes.strip_suffix(b"-*") {
            _ if bytes == b"*" => Ok(Self::Automatic),
            Some(ms) if !ms.contains(&b'-') => Ok(Self::Within(parse_id(ms)?.ms)),
            _ => parse_id(bytes).map(Self::Exact),
        }
    }

    fn resolve(self, last_id: StreamId, now_ms: u64) -> Result<StreamId> {
        let Some(next) = last_id.next() else {
            return refuse(
                "ERR The stream has exhausted the last possible ID, unable to add more items",
            );
        };
        match self {
            Self::Automatic => Ok(next.max(StreamId { ms: now_ms, seq: 0 })),
            Self::Within(ms) if ms >= next.ms => Ok(next.max(StreamId { ms, seq: 0 })),
            Self::Exact(id) if id >= next => Ok(id),
            _ => refuse(
                "ERR The ID specified in XADD is equal or smaller than the target stream top item",
            ),
        }
    }
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct Options<'a> {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<u64>,
    /// Set by `NOMKSTREAM`.
    must_exist: bool,
    /// The ID of `XADD` and its fields and values.
    id: Option<(NewId, Args<'a>)>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>, is_add: bool) -> Result<Self> {
        let mut options = Self::default();
        let mut rest = args.rest(2);
        while !rest.is_empty() && options.id.is_none() {
            let is_max_len = rest.is(0, "maxlen");
            if let Some(mut value) = rest.take_value(if is_max_len { "maxlen" } else { "minid" }) {
                refuse_if(
                    options.threshold.is_some(),
                    "ERR syntax error, MAXLEN and MINID options at the same time are not \
                     compatible",
                )?;
                if !rest.is_empty() && matches!(value, b"~" | b"=") {
                    options.is_approximate = value == b"~";
                    value = rest.at(0);
                    rest = rest.rest(1);
                }
                options.threshold = Some(if is_max_len {
                    Threshold::MaxLen(non_negative(value, "ERR The MAXLEN argument must be >= 0.")?)
                } else {
                    Threshold::MinId(parse_id(value)?)
                });
            } else if let Some(value) = rest.take_value("limit") {
                options.limit = Some(non_negative(value, "ERR The LIMIT argument must be >= 0.")?);
            } else if !is_add {
                return refuse(Syntax);
            } else if rest.take("nomkstream") {
                options.must_exist = true;
            } else {
                options.id = Some((NewId::parse(rest.at(0))?, rest.rest(1)));
            }
        }

        match (options.threshold, options.limit) {
            (None, Some(1..)) => refuse(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ),
            (None, _) if !is_add => {
                refuse("ERR syntax error, XTRIM must be called with a trimming strategy")
            }
            (_, Some(_)) if !options.is_approximate => {
                refuse("ERR syntax error, LIMIT cannot be used without the special ~ option")
            }
            _ => Ok(options),
        }
    }

    /// Trims the stream and returns the number of deleted entries. Entries are not stored in
    /// blocks, so `~` only limits that number.
    fn trim(&self, apply: &mut Apply<'_>, stream: &mut Stream) -> Result<u64> {
        let limit = match self.limit {
            None if self.is_approximate => DEFAULT_TRIM_LIMIT,
            None | Some(0) => u64::MAX,
            Some(limit) => limit,
        };
        match self.threshold {
            Some(Threshold::MaxLen(len)) => {
                stream.trim(apply, stream.len().saturating_sub(len).min(limit), StreamId::MAX)
            }
            Some(Threshold::MinId(id)) => stream.trim(apply, limit, id.previous().unwrap_or(id)),
            None => Ok(0),
        }
    }
}

/// `XADD key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] id field value ...`
pub(super) fn xadd(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let options = Options::parse(args, true)?;
    let has_pairs = |fields: &Args<'_>| !fields.is_empty() && fields.len().is_multiple_of(2);
    let Some((id, fields)) = options.id.filter(|(_, fields)| has_pairs(fields)) else {
        return refuse(Arity("xadd".into()));
    };
    if id == NewId::Exact(StreamId::MIN) {
        return refuse("ERR The ID specified in XADD must be greater than 0-0");
    }
    let (key, mut stream) = open(apply, args.at(1))?;
    if options.must_exist && key.live().is_none() {
        reply.null();
        return Ok(());
    }
    let id = id.resolve(stream.last_id, apply.time_ms)?;
    stream.append(apply, id, fields.from(0))?;
    let trimmed = options.trim(apply, &mut stream)?;
    save(apply, &key, stream, Some("xadd"))?;
    if trimmed > 0 {
        apply.notify(EventClass::Stream, "xtrim", &key);
    }
    write_id(reply, id);
    Ok(())
}

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count]`
pub(super) fn xtrim(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let options = Options::parse(args, false)?;
    let (key, mut stream) = open(apply, args.at(1))?;
    let trimmed = options.trim(apply, &mut stream)?;
    reply.unsigned(trimmed);
    if trimmed == 0 { Ok(()) } else { save(apply, &key, stream, Some("xtrim")) }
}

/// `XDEL key id [id ...]`
pub(super) fn xdel(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut stream) = open(apply, args.at(1))?;
    let mut deleted = 0;
    if key.live().is_some() {
        for id in args.from(2) {
            deleted += u64::from(stream.delete(apply, parse_id(id)?)?);
        }
    }
    reply.unsigned(deleted);
    if deleted == 0 { Ok(()) } else { save(apply, &key, stream, Some("xdel")) }
}

/// `XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]`
pub(super) fn xsetid(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let id = parse_id(args.at(2))?;
    let mut entries_added = None;
    let mut max_deleted_id = StreamId::MIN;
    let mut rest = args.rest(3);
    while !rest.is_empty() {
        if let Some(value) = rest.take_value("entriesadded") {
            entries_added = Some(non_negative(value, "ERR entries_added must be positive")?);
        } else {
            max_deleted_id = parse_id(rest.take_value("maxdeletedid").ok_or(Syntax)?)?;
            refuse_if(
                id < max_deleted_id,
                "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
            )?;
        }
    }

    let (key, mut stream) = open(apply, args.at(1))?;
    key.live().ok_or(CommandError::NoSuchKey)?;
    if id < stream.max_deleted_id {
        return refuse(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        );
    }
    if stream.end(apply, Direction::Backward)?.is_some_and(|last| id < last.id) {
        return refuse("ERR The ID specified in XSETID is smaller than the target stream top item");
    }
    if entries_added.is_some_and(|added| added < stream.len()) {
        return refuse(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        );
    }

    stream.set_last_id(id);
    stream.entries_added = entries_added.unwrap_or(stream.entries_added);
    if max_deleted_id != StreamId::MIN {
        stream.max_deleted_id = max_deleted_id;
    }
    reply.ok();
    save(apply, &key, stream, Some("xsetid"))
}
