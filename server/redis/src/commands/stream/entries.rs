//! The commands that add, list and delete stream entries.

use strandline_engine::Direction;

use super::{
    collect, find, open, parse_count, parse_id, parse_range, save, write_entries, write_id,
};
use crate::commands::numbers;
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::Apply;
use crate::state::events::EventClass;
use crate::state::reader::Reader;
use crate::types::{Stream, StreamId};

/// The number of entries that trimming with `~` deletes at most, unless `LIMIT` is given.
const DEFAULT_TRIM_LIMIT: u64 = 10_000;

fn refuse<T>(text: &'static str) -> Result<T> {
    Err(CommandError::other(text).into())
}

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
    for at in (4..args.len()).step_by(2) {
        let value = args.get(at + 1).filter(|_| args.is(at, "count"));
        count = parse_count(value.ok_or(CommandError::Syntax)?)?;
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
struct Options {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<u64>,
    /// Set by `NOMKSTREAM`.
    must_exist: bool,
    /// The ID of `XADD` and the position of the first field.
    id: Option<(NewId, usize)>,
}

impl Options {
    fn parse(args: Args<'_>, is_add: bool) -> Result<Self> {
        let mut options = Self::default();
        let mut at = 2;
        while at < args.len() && options.id.is_none() {
            let is_max_len = args.is(at, "maxlen");
            let has_value = at + 1 < args.len();
            if has_value && (is_max_len || args.is(at, "minid")) {
                if options.threshold.is_some() {
                    return refuse(
                        "ERR syntax error, MAXLEN and MINID options at the same time are not \
                         compatible",
                    );
                }
                if at + 2 < args.len() && matches!(args.at(at + 1), b"~" | b"=") {
                    at += 1;
                    options.is_approximate = args.at(at) == b"~";
                }
                at += 1;
                let message = "ERR The MAXLEN argument must be >= 0.";
                options.threshold = Some(if is_max_len {
                    Threshold::MaxLen(non_negative(args.at(at), message)?)
                } else {
                    Threshold::MinId(parse_id(args.at(at))?)
                });
            } else if has_value && args.is(at, "limit") {
                at += 1;
                let message = "ERR The LIMIT argument must be >= 0.";
                options.limit = Some(non_negative(args.at(at), message)?);
            } else if !is_add {
                return Err(CommandError::Syntax.into());
            } else if args.is(at, "nomkstream") {
                options.must_exist = true;
            } else {
                options.id = Some((NewId::parse(args.at(at))?, at + 1));
            }
            at += 1;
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
    fn trim(&self, apply: &mut Apply<'_, '_>, stream: &mut Stream) -> Result<u64> {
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
pub(super) fn xadd(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let options = Options::parse(args, true)?;
    let has_pairs = |at: usize| at < args.len() && (args.len() - at).is_multiple_of(2);
    let Some((id, fields_at)) = options.id.filter(|(_, at)| has_pairs(*at)) else {
        return Err(CommandError::Arity("xadd".into()).into());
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
    stream.append(apply, id, args.from(fields_at))?;
    let trimmed = options.trim(apply, &mut stream)?;
    save(apply, &key, stream, Some("xadd"))?;
    if trimmed > 0 {
        apply.notify(EventClass::Stream, "xtrim", &key);
    }
    write_id(reply, id);
    Ok(())
}

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count]`
pub(super) fn xtrim(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let options = Options::parse(args, false)?;
    let (key, mut stream) = open(apply, args.at(1))?;
    let trimmed = options.trim(apply, &mut stream)?;
    reply.unsigned(trimmed);
    if trimmed == 0 { Ok(()) } else { save(apply, &key, stream, Some("xtrim")) }
}

/// `XDEL key id [id ...]`
pub(super) fn xdel(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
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
pub(super) fn xsetid(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let id = parse_id(args.at(2))?;
    let mut entries_added = None;
    let mut max_deleted_id = StreamId::MIN;
    for at in (3..args.len()).step_by(2) {
        let value = args.get(at + 1).ok_or(CommandError::Syntax)?;
        if args.is(at, "entriesadded") {
            entries_added = Some(non_negative(value, "ERR entries_added must be positive")?);
        } else if args.is(at, "maxdeletedid") {
            max_deleted_id = parse_id(value)?;
            if id < max_deleted_id {
                return refuse(
                    "ERR The ID specified in XSETID is smaller than the provided \
                     max_deleted_entry_id",
                );
            }
        } else {
            return Err(CommandError::Syntax.into());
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
