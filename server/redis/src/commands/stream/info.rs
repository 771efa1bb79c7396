//! `XPENDING` and `XINFO`, which describe streams and their consumer groups.

use strandline_engine::Direction::{Backward, Forward};

use super::{
    collect, find, no_group, parse_count, parse_range, require_group, subcommand,
    subcommand_syntax, write_entries, write_entry, write_id,
};
use crate::commands::object;
use crate::commands::prelude::*;
use crate::types::{Consumer, Group, Pending, Stream, StreamId};

const SUBCOMMANDS: [(&str, i32); 4] =
    [("stream", -3), ("groups", 3), ("consumers", 4), ("help", 2)];

const HELP: &[&str] = &[
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <group>",
    "    List the consumers of a group.",
    "GROUPS <key>",
    "    List the consumer groups of a stream.",
    "STREAM <key> [FULL [COUNT <count>]]",
    "    Describe a stream.",
    "HELP",
    "    Print this help.",
];

/// The number of items in each list of `XINFO STREAM FULL`, unless `COUNT` is given.
const DEFAULT_FULL_COUNT: usize = 10;

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`
pub(super) fn xpending(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if args.len() == 3 {
        return pending_summary(reader, args, reply);
    }
    refuse_if(!(6..=9).contains(&args.len()), Syntax)?;

    let (min_idle_ms, rest) = if args.is(3, "idle") {
        (numbers::integer(args.at(4))?.max(0).unsigned_abs(), args.rest(5))
    } else {
        (0, args.rest(3))
    };
    let count = parse_count(rest.get(2).ok_or(Syntax)?)?;
    let ids = parse_range(rest.at(0), rest.at(1))?;

    let stream = Stream::open(reader.collection(args.at(1), Kind::Stream)?)?;
    let group = require_group(reader, &stream, args)?;
    let consumer = rest.get(3).map(|name| stream.consumer(reader, &group, name)).transpose()?;
    if let Some(None) = consumer {
        reply.array(0);
        return Ok(());
    }

    let idle_ms = |pending: &Pending| reader.now_ms.saturating_sub(pending.delivered_ms);
    let list = stream.pending_range(reader, &group, consumer.flatten().as_ref(), ids)?;
    let list = list.filter(|one| !one.as_ref().is_ok_and(|one| idle_ms(one) < min_idle_ms));
    let list = collect(list, count)?;

    reply.array(list.len());
    for pending in &list {
        reply.array(4);
        write_id(reply, pending.id);
        reply.bulk(&pending.consumer);
        reply.unsigned(idle_ms(pending));
        reply.unsigned(pending.deliveries);
    }
    Ok(())
}

fn pending_summary(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let stream = Stream::open(reader.collection(args.at(1), Kind::Stream)?)?;
    let group = require_group(reader, &stream, args)?;
    reply.array(4);
    reply.unsigned(stream.pending_count(reader, &group, None)?);
    let Some(bounds) = stream.pending_bounds(reader, &group)? else {
        reply.null();
        reply.null();
        reply.null_array();
        return Ok(());
    };
    for id in bounds {
        write_id(reply, id);
    }
    let mut counts = Vec::new();
    for consumer in stream.consumers(reader, &group)? {
        let count = stream.pending_count(reader, &group, Some(&consumer))?;
        counts.extend((count > 0).then_some((consumer.name, count)));
    }
    reply.array(counts.len());
    for (name, count) in counts {
        reply.bulks([&name[..], count.to_string().as_bytes()]);
    }
    Ok(())
}

/// `XINFO STREAM key [FULL [COUNT count]]`, `XINFO GROUPS key`, `XINFO CONSUMERS key group`
pub(super) fn xinfo(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let name = subcommand("XINFO", args, &SUBCOMMANDS)?;
    if name == "help" {
        object::help(reply, HELP);
        return Ok(());
    }
    let stream = find(reader, args.at(2))?.ok_or(CommandError::NoSuchKey)?;
    let info = Info { reader, stream: &stream };
    match (name, args.len()) {
        ("groups", _) => info.groups(reply),
        ("consumers", _) => {
            info.consumers(reply, &stream.group(reader, args.at(3))?.ok_or_else(|| no_group(args))?)
        }
        (_, 3) => info.summary(reply),
        (_, 4) if args.is(3, "full") => info.full(reply, DEFAULT_FULL_COUNT),
        (_, 6) if args.is(3, "full") && args.is(4, "count") => {
            let count = match numbers::integer(args.at(5))? {
                0 => usize::MAX,
                count => usize::try_from(count).unwrap_or(DEFAULT_FULL_COUNT),
            };
            info.full(reply, count)
        }
        _ => refuse(subcommand_syntax("XINFO", args)),
    }
}

/// Writes the replies of `XINFO`.
struct Info<'a, 'r> {
    reader: &'a Reader<'r>,
    stream: &'a Stream,
}

impl Info<'_, '_> {
    fn groups(&self, reply: &mut Reply<'_>) -> Result {
        let groups = self.stream.groups(self.reader)?;
        reply.array(groups.len());
        for group in &groups {
            reply.map(6);
            reply.field("name").bulk(&group.name);
            reply.field("consumers").unsigned(self.stream.consumer_count(self.reader, group)?);
            let pending = self.stream.pending_count(self.reader, group, None)?;
            reply.field("pending").unsigned(pending);
            self.position(reply, group);
        }
        Ok(())
    }

    fn consumers(&self, reply: &mut Reply<'_>, group: &Group) -> Result {
        let consumers = self.stream.consumers(self.reader, group)?;
        reply.array(consumers.len());
        for consumer in &consumers {
            let pending = self.stream.pending_count(self.reader, group, Some(consumer))?;
            reply.map(4);
            reply.field("name").bulk(&consumer.name);
            reply.field("pending").unsigned(pending);
            reply.field("idle").unsigned(self.reader.now_ms.saturating_sub(consumer.seen_ms));
            let inactive_ms = consumer.active_ms.map(|ms| self.reader.now_ms.saturating_sub(ms));
            reply.field("inactive").integer(inactive_ms.map_or(-1, u64::cast_signed));
        }
        Ok(())
    }

    /// Writes the three fields that describe how far a group has read.
    fn position(&self, reply: &mut Reply<'_>, group: &Group) {
        write_id(reply.field("last-delivered-id"), group.last_delivered);
        let entries_read = group.entries_read.map(u64::cast_signed);
        for (name, value) in [("entries-read", entries_read), ("lag", self.stream.lag(group))] {
            match value {
                Some(value) => reply.field(name).integer(value),
                None => reply.field(name).null(),
            }
        }
    }

    /// Writes the seven fields with which both forms of `XINFO STREAM` start.
    fn header(&self, reply: &mut Reply<'_>) {
        let stream = self.stream;
        reply.field("length").unsigned(stream.len());
        // There is no radix tree, but clients expect these fields. Each entry is one row.
        reply.field("radix-tree-keys").unsigned(stream.len());
        reply.field("radix-tree-nodes").unsigned(stream.len() + 1);
        write_id(reply.field("last-generated-id"), stream.last_id);
        write_id(reply.field("max-deleted-entry-id"), stream.max_deleted_id);
        reply.field("entries-added").unsigned(stream.entries_added);
        write_id(reply.field("recorded-first-entry-id"), stream.first_id());
    }

    fn summary(&self, reply: &mut Reply<'_>) -> Result {
        reply.map(10);
        self.header(reply);
        reply.field("groups").unsigned(self.stream.group_count(self.reader)?);
        for (name, direction) in [("first-entry", Forward), ("last-entry", Backward)] {
            match self.stream.end(self.reader, direction)? {
                Some(entry) => write_entry(reply.field(name), &entry),
                None => reply.field(name).null(),
            }
        }
        Ok(())
    }

    fn full(&self, reply: &mut Reply<'_>, count: usize) -> Result {
        reply.map(9);
        self.header(reply);
        let entries = collect(self.stream.range(self.reader, StreamId::ALL, Forward), count)?;
        write_entries(reply.field("entries"), &entries);
        let groups = self.stream.groups(self.reader)?;
        reply.field("groups").array(groups.len());
        for group in &groups {
            reply.map(7);
            reply.field("name").bulk(&group.name);
            self.position(reply, group);
            self.pending(reply, group, None, count)?;
            let consumers = self.stream.consumers(self.reader, group)?;
            reply.field("consumers").array(consumers.len());
            for consumer in &consumers {
                reply.map(5);
                reply.field("name").bulk(&consumer.name);
                reply.field("seen-time").unsigned(consumer.seen_ms);
                reply.field("active-time").integer(consumer.active_ms.map_or(-1, u64::cast_signed));
                self.pending(reply, group, Some(consumer), count)?;
            }
        }
        Ok(())
    }

    /// Writes the two fields that describe the pending entries of a group or consumer.
    fn pending(
        &self,
        reply: &mut Reply<'_>,
        group: &Group,
        consumer: Option<&Consumer>,
        count: usize,
    ) -> Result {
        let Self { reader, stream } = *self;
        reply.field("pel-count").unsigned(stream.pending_count(reader, group, consumer)?);
        let list = collect(stream.pending_range(reader, group, consumer, StreamId::ALL)?, count)?;
        reply.field("pending").array(list.len());
        for pending in list {
            reply.array(if consumer.is_some() { 3 } else { 4 });
            write_id(reply, pending.id);
            if consumer.is_none() {
                reply.bulk(&pending.consumer);
            }
            reply.unsigned(pending.delivered_ms);
            reply.unsigned(pending.deliveries);
        }
        Ok(())
    }
}
