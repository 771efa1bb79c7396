//! Turns a key of the snapshot into commands.
//!
//! A small key is one `RESTORE`. A large one would exceed the budget of a log entry, so it is built
//! by ordinary commands that each add a slice of its elements.

use strandline_redis::rdb::{Element, Record};
use strandline_redis::types::StreamId;

use super::destination::{Command, Destination, command};
use crate::cli::error::Result;

/// The most elements and bytes that one command carries.
const ELEMENTS_MAX: usize = 1024;
const LEN_MAX: usize = 1 << 20;

pub(super) fn write(record: &Record<'_>, destination: &mut Destination) -> Result<()> {
    let (key, expire_ms) = (&*record.key, record.expire_ms.unwrap_or(0).to_string());
    destination.select(record.database)?;
    // Old versions of Redis could save an empty collection, which is no key.
    if record.elements == 0 {
        return Ok(());
    }
    if record.elements <= ELEMENTS_MAX && record.len <= LEN_MAX {
        let payload = record.value.to_payload();
        let restore = [b"RESTORE", key, expire_ms.as_bytes(), &payload, b"REPLACE", b"ABSTTL"];
        return destination.write(command(&restore), record.len + 64 * record.elements);
    }
    let mut writer = Writer { key, destination, slice: Vec::new(), slice_len: 0, stream: None };
    writer.send(&[b"DEL", key])?;
    record.value.decode(|element| writer.add(element))?;
    writer.end_slice()?;
    match record.expire_ms {
        Some(_) => writer.send(&[b"PEXPIREAT", key, expire_ms.as_bytes()]),
        None => Ok(()),
    }
}

struct Writer<'a> {
    key: &'a [u8],
    destination: &'a mut Destination,
    /// The command that is being filled with elements.
    slice: Command,
    slice_len: usize,
    /// The current group and consumer, once the stream exists.
    stream: Option<(Vec<u8>, Vec<u8>)>,
}

fn text(value: impl ToString) -> Vec<u8> {
    value.to_string().into_bytes()
}

impl Writer<'_> {
    fn add(&mut self, element: Element<'_>) -> Result<()> {
        let key = self.key;
        match element {
            Element::String(value) => self.send(&[b"SET", key, value]),
            Element::ListElement(element) => self.extend(b"RPUSH", &[element]),
            Element::SetMember(member) => self.extend(b"SADD", &[member]),
            Element::HashField(field, value) => self.extend(b"HSET", &[field, value]),
            Element::SortedSetMember(member, score) => {
                self.extend(b"ZADD", &[format!("{score:e}").as_bytes(), member])
            }
            Element::StreamEntry(id, strings) => {
                self.stream.get_or_insert_default();
                self.send(&[&[b"XADD", key, &text(id)], strings].concat())
            }
            Element::StreamState { last_id, max_deleted_id, entries_added } => {
                self.set_stream_state(last_id, max_deleted_id, entries_added)
            }
            Element::Group { name, last_delivered, entries_read } => {
                self.stream = Some((name.to_vec(), Vec::new()));
                let (id, read) = (text(last_delivered), entries_read.map_or(text(-1), text));
                self.send(&[b"XGROUP", b"CREATE", key, name, &id, b"ENTRIESREAD", &read])
            }
            Element::Consumer { name, .. } => {
                let (group, _) = self.stream.take().unwrap_or_default();
                self.send(&[b"XGROUP", b"CREATECONSUMER", key, &group, name])?;
                self.stream = Some((group, name.to_vec()));
                Ok(())
            }
            Element::Pending { id, delivered_ms, deliveries } => {
                let (group, consumer) = self.stream.clone().unwrap_or_default();
                let (id, time, count) = (text(id), text(delivered_ms), text(deliveries));
                let claim: [&[u8]; _] = [b"XCLAIM", key, &group, &consumer, b"0", &id];
                let options: [&[u8]; _] =
                    [b"TIME", &time, b"RETRYCOUNT", &count, b"FORCE", b"JUSTID"];
                self.send(&[claim, options].concat())
            }
        }
    }

    fn set_stream_state(
        &mut self,
        last: StreamId,
        max_deleted: StreamId,
        added: u64,
    ) -> Result<()> {
        let key = self.key;
        if self.stream.is_none() {
            // This creates an empty stream.
            self.send(&[b"XGROUP", b"CREATE", key, b"import", b"0", b"MKSTREAM"])?;
            self.send(&[b"XGROUP", b"DESTROY", key, b"import"])?;
        }
        let (last, deleted, added) = (text(last), text(max_deleted), text(added));
        self.send(&[b"XSETID", key, &last, b"ENTRIESADDED", &added, b"MAXDELETEDID", &deleted])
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
        match std::mem::take(&mut self.slice) {
            slice if slice.is_empty() => Ok(()),
            slice => self.destination.write(slice, 0),
        }
    }

    fn send(&mut self, arguments: &[&[u8]]) -> Result<()> {
        self.destination.write(command(arguments), 0)
    }
}
