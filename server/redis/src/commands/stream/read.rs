//! `XREAD` and `XREADGROUP`, without waiting.

use strandline_engine::Direction::{Backward, Forward};

use super::{
    Recipient, after, collect, find, hold, no_key_or_group, open, parse_count, parse_id, save,
    write_entries, write_entry, write_id,
};
use crate::commands::prelude::*;
use crate::resp::Protocol;
use crate::types::{Pending, StreamEntry, StreamId};

/// Returns the positions of the keys, which are the first half of the arguments after `STREAMS`.
pub(super) fn key_positions(args: Args<'_>) -> Vec<usize> {
    let mut at = 1;
    while at < args.len() && !args.is(at, "streams") {
        let has_value = args.is(at, "count") || args.is(at, "block");
        at += if args.is(at, "group") { 3 } else { 1 + usize::from(has_value) };
    }
    (at + 1..).take(args.len().saturating_sub(at + 1) / 2).collect()
}

/// The parsed arguments of both commands.
struct Request<'a> {
    /// The maximum number of entries from each stream.
    count: usize,
    group: &'a [u8],
    consumer: &'a [u8],
    no_ack: bool,
    /// Each key with its ID argument.
    streams: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> Request<'a> {
    fn parse(args: Args<'a>, is_group_read: bool) -> Result<Self, CommandError> {
        let require_group_read = |option: &str| {
            let text = format!(
                "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
            );
            if is_group_read { Ok(()) } else { Err(CommandError::from(text)) }
        };

        let mut count = 0;
        let mut names = None;
        let mut no_ack = false;
        let mut rest = args.rest(1);
        while !(rest.len() > 1 && rest.take("streams")) {
            if let Some(value) = rest.take_value("block") {
                check_timeout(value)?;
            } else if let Some(value) = rest.take_value("count") {
                count = parse_count(value)?;
            } else if let Some([group, consumer]) = rest.take_values::<2>("group") {
                require_group_read("GROUP")?;
                names = Some((group, consumer));
            } else if rest.take("noack") {
                require_group_read("NOACK")?;
                no_ack = true;
            } else {
                return refuse(Syntax);
            }
        }

        if !rest.len().is_multiple_of(2) {
            return refuse(if is_group_read {
                "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' \
                 must be specified."
            } else {
                "ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' \
                 must be specified."
            });
        }
        refuse_if(is_group_read && names.is_none(), "ERR Missing GROUP option for XREADGROUP")?;

        let (group, consumer) = names.unwrap_or_default();
        let streams = rest.from(0).zip(rest.from(rest.len() / 2)).collect();
        let count = if count == 0 { usize::MAX } else { count };
        Ok(Self { count, group, consumer, no_ack, streams })
    }
}

fn check_timeout(bytes: &[u8]) -> Result<(), CommandError> {
    match parse_integer(bytes) {
        None => refuse("ERR timeout is not an integer or out of range"),
        Some(..0) => refuse("ERR timeout is negative"),
        Some(_) => Ok(()),
    }
}

/// Writes the reply of both commands: a map in RESP3, and an array of pairs in RESP2.
fn write_streams<T>(
    reply: &mut Reply<'_>,
    streams: &[(&[u8], Vec<T>)],
    write: impl Fn(&mut Reply<'_>, &[T]),
) {
    let is_map = reply.protocol() == Protocol::Resp3;
    match streams.len() {
        0 => reply.null_array(),
        len if is_map => reply.map(len),
        len => reply.array(len),
    }
    for (key, entries) in streams {
        if !is_map {
            reply.array(2);
        }
        reply.bulk(key);
        write(reply, entries);
    }
}

/// `XREAD [COUNT count] [BLOCK ms] STREAMS key [key ...] id [id ...]`
pub(super) fn xread(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let request = Request::parse(args, false)?;
    let mut found = Vec::new();
    for (key, id) in request.streams {
        let stream = find(reader, key)?;
        let id = match id {
            b"$" => continue,
            b"+" => {
                let last = stream.map(|stream| stream.end(reader, Backward)).transpose()?;
                found.extend(last.flatten().map(|entry| (key, vec![entry])));
                continue;
            }
            b">" => {
                return refuse(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP \
                     <group> <consumer> option.",
                );
            }
            id => parse_id(id)?,
        };
        let Some(stream) = stream else { continue };
        let entries = collect(stream.range(reader, after(id), Forward), request.count)?;
        if !entries.is_empty() {
            found.push((key, entries));
        }
    }
    write_streams(reply, &found, write_entries);
    Ok(())
}

/// The ID of a delivered entry, and the entry unless it has been deleted.
type Delivery = (StreamId, Option<StreamEntry>);

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [NOACK] STREAMS key ... id ...`
pub(super) fn xreadgroup(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let request = Request::parse(args, true)?;
    let mut found = Vec::new();
    for &(name, id) in &request.streams {
        let (key, stream) = open(apply, name)?;
        let Some(group) = stream.group(apply, request.group)? else {
            let suffix = " in XREADGROUP with GROUP option";
            return refuse(no_key_or_group(name, request.group, suffix));
        };
        let id = match id {
            b">" => StreamId::MAX,
            [sign @ (b'$' | b'+')] => return refuse(meaningless_id(char::from(*sign))),
            id => parse_id(id)?,
        };

        let mut to = Recipient { key, stream, group, name: request.consumer };
        if id != StreamId::MAX {
            found.push((name, redeliver(apply, &mut to, id, request.count)?));
        } else if let Some(deliveries) = deliver(apply, &mut to, &request)? {
            found.push((name, deliveries));
        } else if !to.note_attempt(apply)? {
            continue;
        }
        save(apply, &to.key, to.stream, None)?;
    }

    write_streams(reply, &found, write_deliveries);
    Ok(())
}

fn meaningless_id(sign: char) -> String {
    format!(
        "ERR The {sign} ID is meaningless in the context of XREADGROUP: you want to read the \
         history of this consumer by specifying a proper ID, or use the > ID to get new messages. \
         The {sign} ID would just return an empty result set."
    )
}

/// Delivers entries that the group has not read yet, if there are any.
fn deliver(
    apply: &mut Apply<'_>,
    to: &mut Recipient<'_>,
    request: &Request<'_>,
) -> Result<Option<Vec<Delivery>>> {
    let unread = to.stream.range(apply, after(to.group.last_delivered), Forward);
    let entries = collect(unread.map(|entry| hold(apply, entry?)), request.count)?;
    if entries.is_empty() {
        return Ok(None);
    }

    let consumer = to.touch(apply, !request.no_ack)?;
    for entry in &entries {
        to.stream.advance(&mut to.group, entry.id);
        if !request.no_ack {
            let pending = Pending::new(entry.id, &consumer, apply.time_ms, 1);
            to.stream.put_pending(apply, &to.group, &pending)?;
        }
    }
    to.stream.put_group(apply, &to.group)?;
    Ok(Some(entries.into_iter().map(|entry| (entry.id, Some(entry))).collect()))
}

/// Delivers up to `count` of a consumer's pending entries after `id` again.
fn redeliver(
    apply: &mut Apply<'_>,
    to: &mut Recipient<'_>,
    id: StreamId,
    count: usize,
) -> Result<Vec<Delivery>> {
    let consumer = to.touch(apply, false)?;
    let Recipient { stream, group, .. } = to;
    let mut deliveries = Vec::new();
    let history = collect(stream.pending_range(apply, group, Some(&consumer), after(id))?, count)?;
    for mut pending in history {
        let entry = stream.get(apply, pending.id)?;
        if entry.is_some() {
            pending.delivered_ms = apply.time_ms;
            pending.deliveries = pending.deliveries.saturating_add(1);
            stream.put_pending(apply, group, &pending)?;
        }
        deliveries.push((pending.id, entry.map(|entry| hold(apply, entry)).transpose()?));
    }
    Ok(deliveries)
}

fn write_deliveries(reply: &mut Reply<'_>, deliveries: &[Delivery]) {
    reply.array(deliveries.len());
    for (id, entry) in deliveries {
        if let Some(entry) = entry {
            write_entry(reply, entry);
        } else {
            reply.array(2);
            write_id(reply, *id);
            reply.null_array();
        }
    }
}
