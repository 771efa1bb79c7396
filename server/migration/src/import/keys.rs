//! Turns a key of the snapshot into commands.
//!
//! A small key is one `RESTORE`. A large one would exceed the budget of a log entry, so it is built
//! by ordinary commands that each add a slice of its elements. That happens under another name, so
//! that readers see either the old value or all of the new one.
//!
//! A pending entry of a consumer group may refer to a stream entry that has been deleted, but
//! `XCLAIM` needs the entry. Such entries are added as placeholders and removed again at the end.

use std::collections::BTreeSet;

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::output::print_error;
use strandline_redis::encoding::head::PAYLOAD_LEN_MAX;
use strandline_redis::error::CommandError;
use strandline_redis::rdb::{Element, Record, Value};
use strandline_redis::types::StreamId;

use super::destination::{Command, Destination, command, quote};
use super::now_ms;

/// The most elements and bytes that one command carries.
const ELEMENTS_MAX: usize = 1024;
const LEN_MAX: usize = 1 << 20;

pub(super) fn write(record: &Record<'_>, destination: &mut Destination) -> Result<()> {
    let key = &*record.key;
    let expire_ms = record.expire_ms.unwrap_or(0).to_string();
    destination.select(record.database)?;
    // Old versions of Redis could save an empty collection, which is no key.
    if record.elements == 0 {
        return Ok(());
    }
    if record.elements <= ELEMENTS_MAX && record.len <= LEN_MAX {
        let converted = record.value.converted_for(destination.family()).map_err(undecodable)?;
        let payload = converted.unwrap_or_else(|| record.value.to_payload());
        let restore = [b"RESTORE", key, expire_ms.as_bytes(), &payload, b"REPLACE", b"ABSTTL"];
        return destination.write(command(&restore), record.len + 64 * record.elements);
    }
    if record.value.is_string() && record.len <= PAYLOAD_LEN_MAX {
        let expiry: &[&[u8]] = &[b"PXAT", expire_ms.as_bytes()];
        let expiry = if record.expire_ms.is_some() { expiry } else { &[] };
        return decode(&record.value, |element| match element {
            Element::String(value) => {
                destination.write(command(&[&[b"SET", key, value], expiry].concat()), 0)
            }
            _ => unreachable!("a string has no other elements"),
        });
    }

    let staging = destination.staging_name(key);
    destination.write(command(&[b"UNLINK", &staging]), 0)?;
    // `RENAME` would free a large old value while the server waits.
    let mut switch = vec![command(&[b"UNLINK", key]), command(&[b"RENAME", &staging, key])];
    if record.value.has_field_times() {
        // If all fields expired meanwhile, there would be nothing to rename.
        let field = format!("strandline-import:{}", now_ms()).into_bytes();
        destination.write(command(&[b"HSET", &staging, &field, b""]), 0)?;
        switch.push(command(&[b"HDEL", key, &field]));
    }
    if record.expire_ms.is_some() {
        switch.push(command(&[b"PEXPIREAT", key, expire_ms.as_bytes()]));
    }

    build(record, &staging, destination)?;
    destination.write_together(switch)
}

pub(super) fn undecodable(error: CommandError) -> Error {
    Error::Value { reason: error.to_string() }
}

/// Passes the elements of a value to `visit`, until that fails or the value turns out malformed.
pub(super) fn decode(
    value: &Value<'_>,
    mut visit: impl FnMut(Element<'_>) -> Result<()>,
) -> Result<()> {
    // `Value::decode` needs this conversion, which only a type of this crate can have.
    struct Stopped(Error);
    impl From<CommandError> for Stopped {
        fn from(error: CommandError) -> Self {
            Self(undecodable(error))
        }
    }

    value.decode(|element| visit(element).map_err(Stopped)).map_err(|Stopped(error)| error)
}

/// Writes the elements of a large value to `key`.
fn build(record: &Record<'_>, key: &[u8], destination: &mut Destination) -> Result<()> {
    let mut unseen = BTreeSet::new();
    let mut last = StreamId::MAX;
    let mut has_consumers = false;
    decode(&record.value, |element| {
        match element {
            Element::Pending { id, .. } => _ = unseen.insert(id),
            Element::StreamState { last_id, .. } => last = last_id,
            Element::Consumer { .. } => has_consumers = true,
            _ => {}
        }
        Ok(())
    })?;
    if has_consumers {
        print_error(format_args!(
            "the idle times of the consumers of {} start again, because only RESTORE can set them \
             and the stream is too large for it",
            quote(&record.key)
        ));
    }

    let slice = Vec::new();
    let field_times = Vec::new();
    let stream = Stream::default();
    let mut writer = Writer { key, destination, slice, slice_len: 0, field_times, stream };

    // `XSETID` can leave pending IDs above the last one. Their placeholders can be trimmed only
    // while the stream has no real entries, and an `XDEL` would forbid the lower last ID.
    let above = last.next().map(|first| unseen.split_off(&first)).unwrap_or_default();
    let has_groups = !above.is_empty();
    if has_groups {
        writer.stream.unseen = above;
        writer.add_placeholders(StreamId::MAX)?;
        decode(&record.value, |element| match element {
            Element::Pending { id, .. } if id > last => writer.add(element),
            Element::Group { .. } | Element::Consumer { .. } => writer.add(element),
            _ => Ok(()),
        })?;
        writer.end_stream()?;
        writer.send(&[b"XSETID", key, b"0-0"])?;
    }

    writer.stream = Stream { unseen, has_groups, ..Stream::default() };
    decode(&record.value, |element| match element {
        Element::Pending { id, .. } if id > last => Ok(()),
        _ => writer.add(element),
    })?;
    writer.end_slice()?;
    writer.end_stream()
}

struct Writer<'a> {
    key: &'a [u8],
    destination: &'a mut Destination,
    /// The command that is being filled with elements.
    slice: Command,
    slice_len: usize,
    /// The commands that set the expiry times of the hash fields in `slice`.
    field_times: Vec<Command>,
    stream: Stream,
}

/// The progress of writing a stream.
#[derive(Default)]
struct Stream {
    /// The pending IDs that have not been added yet.
    unseen: BTreeSet<StreamId>,
    /// The number of real entries so far.
    len: usize,
    /// The number of placeholders before the first real entry, and the IDs of the others.
    trimmed: usize,
    deleted: Vec<StreamId>,
    /// The command that sets the counters, which must come last.
    set_id: Option<Command>,
    /// Whether the consumer groups have been created already.
    has_groups: bool,
    group: Vec<u8>,
    consumer: Vec<u8>,
}

fn text(value: impl ToString) -> Vec<u8> {
    value.to_string().into_bytes()
}

impl Writer<'_> {
    fn add(&mut self, element: Element<'_>) -> Result<()> {
        let key = self.key;

        match element {
            Element::String(value) => self.set(value),
            Element::ListElement(element) => self.extend(b"RPUSH", &[element]),
            Element::SetMember(member) => self.extend(b"SADD", &[member]),
            Element::HashField(field, value, None) => self.extend(b"HSET", &[field, value]),
            Element::HashField(field, value, Some(time)) => {
                // Redis 7.4 has no `HSETEX`.
                self.extend(b"HSET", &[field, value])?;
                let expire = [b"HPEXPIREAT", key, &text(time), b"FIELDS", b"1", field];
                self.field_times.push(command(&expire));
                Ok(())
            }
            Element::SortedSetMember(member, score) => {
                self.extend(b"ZADD", &[format!("{score:e}").as_bytes(), member])
            }
            Element::StreamEntry(id, strings) => {
                self.stream.unseen.remove(&id);
                self.add_placeholders(id)?;
                self.stream.len += 1;
                self.send(&[&[b"XADD", key, &text(id)], strings].concat())
            }
            Element::StreamState { last_id, max_deleted_id, entries_added } => {
                let last = text(last_id);
                let deleted = text(max_deleted_id);
                let added = text(entries_added);
                let set_id =
                    [b"XSETID", key, &last, b"ENTRIESADDED", &added, b"MAXDELETEDID", &deleted];
                self.stream.set_id = Some(command(&set_id));
                self.add_placeholders(last_id)?;
                // This creates the stream if it has no entries.
                self.send(&[b"XGROUP", b"CREATE", key, b"import", b"0", b"MKSTREAM"])?;
                self.send(&[b"XGROUP", b"DESTROY", key, b"import"])
            }
            Element::Group { name, last_delivered, entries_read } => {
                self.stream.group = name.to_vec();
                let id = text(last_delivered);
                let read = entries_read.map_or(text(-1), text);
                let action: &[u8] = if self.stream.has_groups { b"SETID" } else { b"CREATE" };
                self.send(&[b"XGROUP", action, key, name, &id, b"ENTRIESREAD", &read])
            }
            Element::Consumer { name, .. } => {
                self.stream.consumer = name.to_vec();
                self.send(&[b"XGROUP", b"CREATECONSUMER", key, &self.stream.group.clone(), name])
            }
            Element::Pending { id, delivered_ms, deliveries } => {
                let group = self.stream.group.clone();
                let consumer = self.stream.consumer.clone();
                let id = text(id);
                let time = text(delivered_ms);
                let count = text(deliveries);
                let claim: [&[u8]; _] = [b"XCLAIM", key, &group, &consumer, b"0", &id];
                let options: [&[u8]; _] =
                    [b"TIME", &time, b"RETRYCOUNT", &count, b"FORCE", b"JUSTID"];
                self.send(&[claim, options].concat())
            }
        }
    }

    /// Writes a string. A bitmap can be longer than one argument may be.
    fn set(&mut self, value: &[u8]) -> Result<()> {
        if value.len() <= PAYLOAD_LEN_MAX {
            return self.send(&[b"SET", self.key, value]);
        }
        for (at, part) in (0..).step_by(LEN_MAX).zip(value.chunks(LEN_MAX)) {
            if at + part.len() == value.len() || part.iter().any(|byte| *byte != 0) {
                self.send(&[b"SETRANGE", self.key, &text(at), part])?;
            }
        }
        Ok(())
    }

    /// Adds a placeholder for each pending ID up to `last` whose entry no longer exists.
    fn add_placeholders(&mut self, last: StreamId) -> Result<()> {
        while let Some(id) = self.stream.unseen.first().copied().filter(|id| *id <= last) {
            self.stream.unseen.remove(&id);
            match self.stream.len {
                0 => self.stream.trimmed += 1,
                _ => self.stream.deleted.push(id),
            }
            self.send(&[b"XADD", self.key, &text(id), b"", b""])?;
        }
        Ok(())
    }

    /// Removes the placeholders as the source did, because only `XDEL` counts as a deletion.
    fn end_stream(&mut self) -> Result<()> {
        let Stream { len, trimmed, deleted, set_id, .. } = std::mem::take(&mut self.stream);
        for id in deleted {
            self.send(&[b"XDEL", self.key, &text(id)])?;
        }
        for left in (0..trimmed).step_by(ELEMENTS_MAX).rev() {
            let trim = command(&[b"XTRIM", self.key, b"MAXLEN", &text(len + left)]);
            self.destination.write(trim, LEN_MAX / 8)?;
        }
        set_id.map_or(Ok(()), |set_id| self.destination.write(set_id, 0))
    }

    fn extend(&mut self, name: &[u8], arguments: &[&[u8]]) -> Result<()> {
        let len: usize = arguments.iter().map(|argument| argument.len()).sum();
        if self.slice.len() >= ELEMENTS_MAX || self.slice_len + len > LEN_MAX {
            self.end_slice()?;
        }
        if self.slice.is_empty() {
            self.slice = command(&[name, self.key]);
        }
        self.slice.extend(arguments.iter().map(|argument| argument.to_vec()));
        self.slice_len += len;
        Ok(())
    }

    fn end_slice(&mut self) -> Result<()> {
        self.slice_len = 0;
        let slice = Some(std::mem::take(&mut self.slice)).filter(|slice| !slice.is_empty());
        for command in slice.into_iter().chain(self.field_times.drain(..)) {
            self.destination.write(command, 0)?;
        }
        Ok(())
    }

    fn send(&mut self, arguments: &[&[u8]]) -> Result<()> {
        self.destination.write(command(arguments), 0)
    }
}
