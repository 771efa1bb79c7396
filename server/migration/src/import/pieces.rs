//! Reads a value that exceeds the limit of `DUMP`, with the commands of its type.
//!
//! Only Strandline has that limit. Its scans return each element once while the key is not changed.

use strandline_cli_common::error::{Error, Result};
use strandline_client::Reply;
use strandline_redis::rdb::Element;
use strandline_redis::types::StreamId;

use super::destination::{Command, Destination, command, quote, successful};
use super::refused;

/// The length of the pieces of a string, and the size that a page of a collection aims for.
pub(super) const PIECE_LEN: usize = 1 << 20;
/// The most elements in a page.
const COUNT_MAX: usize = 1024;

type Visit<'a> = &'a mut dyn FnMut(Element<'_>);

/// Passes the elements of a value to `visit`, and returns whether the key exists. A string comes in
/// pieces of [`PIECE_LEN`]. The counters and times in the elements of a stream are 0.
pub(super) fn read(server: &mut Destination, key: &[u8], visit: Visit<'_>) -> Result<bool> {
    let mut pages = Pages { server, key, count: 1 };
    let Reply::Status(kind) = pages.ask(&[b"TYPE", key])? else { return Err(pages.unexpected()) };
    match kind.as_str() {
        "none" => return Ok(false),
        "string" => pages.string(visit),
        "list" => pages.list(visit),
        "set" => pages.set(visit),
        "zset" => pages.sorted_set(visit),
        "hash" => pages.hash(visit),
        "stream" => pages.stream(visit),
        _ => Err(pages.unexpected()),
    }?;
    Ok(true)
}

/// Reads the pages of one key.
struct Pages<'a> {
    server: &'a mut Destination,
    key: &'a [u8],
    /// The number of elements in the next page. It adapts to their size.
    count: usize,
}

impl Pages<'_> {
    fn unexpected(&self) -> Error {
        refused(format!("cannot compare key {}: a reply has an unknown form", quote(self.key)))
    }

    fn send(&mut self, request: Command) -> Result<Reply> {
        let name = String::from_utf8_lossy(&request[0]).into_owned();
        successful(&name, self.server.read_key(self.key, request)?)
    }

    fn ask(&mut self, arguments: &[&[u8]]) -> Result<Reply> {
        self.send(command(arguments))
    }

    /// Sends a command whose last argument `last` derives from the number of elements.
    fn page(&mut self, start: &[&[u8]], last: impl Fn(usize) -> usize) -> Result<Reply> {
        loop {
            let mut request = command(start);
            request.push(last(self.count).to_string().into());
            match self.send(request) {
                Ok(page) => {
                    let fitting = self.count * PIECE_LEN / len_of(&page).max(1);
                    self.count = fitting.clamp(1, COUNT_MAX.min(2 * self.count));
                    return Ok(page);
                }
                // Long elements that follow short ones can exceed the limit of a reply.
                Err(_) if self.count > 1 => self.count = 1,
                error => return error,
            }
        }
    }

    /// Passes the strings of each page of a scan to `each`.
    fn scan(
        &mut self,
        name: &[u8],
        mut each: impl FnMut(&mut Self, &[&[u8]]) -> Result<()>,
    ) -> Result<()> {
        let mut cursor = b"0".to_vec();
        loop {
            let page = self.page(&[name, self.key, &cursor, b"COUNT"], |count| count)?;
            let [Reply::Bulk(next), items] = page.items() else { return Err(self.unexpected()) };
            each(self, &strings(items))?;
            if next == b"0" {
                return Ok(());
            }
            cursor.clone_from(next);
        }
    }

    /// Passes each item of a range of stream IDs to `each`, with its ID. The arguments are `name`,
    /// the two ends of the range, `option` and the count.
    fn by_id(
        &mut self,
        name: &[&[u8]],
        option: &[&[u8]],
        mut each: impl FnMut(StreamId, &Reply),
    ) -> Result<()> {
        let mut next = Some(StreamId::MIN);
        while let Some(start) = next.take().map(|id| id.to_string()) {
            let range: &[&[u8]] = &[start.as_bytes(), b"+"];
            for item in self.page(&[name, range, option].concat(), |count| count)?.items() {
                let [id, second, ..] = item.items() else { return Err(self.unexpected()) };
                let id = self.id(Some(id))?;
                each(id, second);
                next = id.next();
            }
        }
        Ok(())
    }

    fn id(&self, reply: Option<&Reply>) -> Result<StreamId> {
        let parse = || {
            let (ms, seq) = str::from_utf8(reply?.bytes()?).ok()?.split_once('-')?;
            Some(StreamId { ms: ms.parse().ok()?, seq: seq.parse().ok()? })
        };
        parse().ok_or_else(|| self.unexpected())
    }

    fn string(&mut self, visit: Visit<'_>) -> Result<()> {
        let mut start = 0;
        loop {
            let [first, last] = [start, start + PIECE_LEN - 1].map(|at| at.to_string());
            let piece = self.ask(&[b"GETRANGE", self.key, first.as_bytes(), last.as_bytes()])?;
            match piece.bytes().ok_or_else(|| self.unexpected())? {
                [] if start > 0 => return Ok(()),
                bytes => visit(Element::String(bytes)),
            }
            start += PIECE_LEN;
        }
    }

    fn list(&mut self, visit: Visit<'_>) -> Result<()> {
        let mut start = 0;
        loop {
            let first = start.to_string();
            let arguments: [&[u8]; 3] = [b"LRANGE", self.key, first.as_bytes()];
            let page = self.page(&arguments, |count| start + count - 1)?;
            if page.items().is_empty() {
                return Ok(());
            }

            for element in strings(&page) {
                visit(Element::ListElement(element));
            }
            start += page.items().len();
        }
    }

    fn set(&mut self, visit: Visit<'_>) -> Result<()> {
        self.scan(b"SSCAN", |_, members| {
            for member in members {
                visit(Element::SetMember(member));
            }
            Ok(())
        })
    }

    fn sorted_set(&mut self, visit: Visit<'_>) -> Result<()> {
        self.scan(b"ZSCAN", |pages, strings| {
            for [name, score] in strings.as_chunks().0 {
                let score = str::from_utf8(score).ok().and_then(|score| score.parse().ok());
                visit(Element::SortedSetMember(name, score.ok_or_else(|| pages.unexpected())?));
            }
            Ok(())
        })
    }

    fn hash(&mut self, visit: Visit<'_>) -> Result<()> {
        self.scan(b"HSCAN", |pages, strings| {
            let (pairs, _) = strings.as_chunks();
            if pairs.is_empty() {
                return Ok(());
            }

            let count = pairs.len().to_string();
            let mut request = command(&[b"HPEXPIRETIME", pages.key, b"FIELDS", count.as_bytes()]);
            request.extend(pairs.iter().map(|[field, _]| field.to_vec()));
            for ([field, value], time) in pairs.iter().zip(pages.send(request)?.items()) {
                match time {
                    // The field has expired meanwhile.
                    Reply::Integer(-2) => {}
                    Reply::Integer(time) => {
                        visit(Element::HashField(field, value, u64::try_from(*time).ok()));
                    }
                    _ => return Err(pages.unexpected()),
                }
            }
            Ok(())
        })
    }

    fn stream(&mut self, visit: Visit<'_>) -> Result<()> {
        let key = self.key;
        self.by_id(&[b"XRANGE", key], &[b"COUNT"], |id, fields| {
            visit(Element::StreamEntry(id, &strings(fields)));
        })?;

        let state = self.ask(&[b"XINFO", b"STREAM", key])?;
        let last_id = self.id(field(&state, b"last-generated-id"))?;
        visit(Element::StreamState { last_id, max_deleted_id: StreamId::MIN, entries_added: 0 });

        for group in self.ask(&[b"XINFO", b"GROUPS", key])?.items() {
            let name = field(group, b"name").and_then(Reply::bytes);
            let name = name.ok_or_else(|| self.unexpected())?;
            let last_delivered = self.id(field(group, b"last-delivered-id"))?;
            visit(Element::Group { name, last_delivered, entries_read: None });

            self.by_id(&[b"XPENDING", key, name], &[], |id, consumer| {
                let name = consumer.bytes().unwrap_or_default();
                visit(Element::Consumer { name, seen_ms: 0, active_ms: None });
                visit(Element::Pending { id, delivered_ms: 0, deliveries: 0 });
            })?;
        }
        Ok(())
    }
}

fn strings(array: &Reply) -> Vec<&[u8]> {
    array.items().iter().filter_map(Reply::bytes).collect()
}

/// Returns a value from an array of names and values.
pub(super) fn field<'a>(map: &'a Reply, name: &[u8]) -> Option<&'a Reply> {
    let mut pairs = map.items().as_chunks().0.iter();
    pairs.find_map(|[key, value]| (key.bytes() == Some(name)).then_some(value))
}

/// Returns the bytes of all strings in a reply.
fn len_of(reply: &Reply) -> usize {
    reply.bytes().map_or_else(|| reply.items().iter().map(len_of).sum(), <[u8]>::len)
}
