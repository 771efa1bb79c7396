//! Encodes requests to the executor, and places the keys of a workload.

use strandline_engine::{EntryHeader, EntryKind};
use strandline_redis::executor::{OPCODE_COMMAND, OPCODE_TRANSACTION, Transaction};
use strandline_redis::request::Envelope;

use super::Serving;

/// The home of a workload's keys, whose names start with `~` in its commands.
///
/// In one group, a workload has a database of its own. A sharded database has only database 0.
/// There the keys get a hash tag, which puts them all in one of the slots that keep moving.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(super) database: u16,
    tag: &'static str,
}

impl Space {
    /// Database 0, without a hash tag.
    pub(crate) const PLAIN: Space = Space::database(0);

    pub(crate) const fn database(database: u16) -> Space {
        Space { database, tag: "" }
    }

    /// Returns the home of a workload in the scenario `S`.
    pub(super) fn of<S: Serving>(database: u16, tag: &'static str) -> Space {
        if S::IS_SHARDED { Space { database: 0, tag } } else { Space::database(database) }
    }

    pub(super) fn expand(self, text: &str) -> String {
        text.replace('~', self.tag)
    }

    /// Encodes a request to the executor. The leader fills in the time.
    pub(crate) fn request(self, opcode: u16, ticket: u64, arguments: &[&[u8]]) -> Vec<u8> {
        self.enclose(Envelope { ticket, ..Envelope::internal(opcode) }, arguments)
    }

    /// Like [`request`](Self::request), with any envelope.
    pub(super) fn enclose(self, envelope: Envelope, arguments: &[&[u8]]) -> Vec<u8> {
        let database = self.database;
        let header = EntryHeader { database, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let mut payload = Vec::new();
        strandline_redis::request::encode(
            &mut payload,
            &header,
            envelope,
            arguments.iter().copied(),
        );
        payload
    }

    /// Encodes the request for a command.
    pub(crate) fn command(self, words: &[&[u8]]) -> Vec<u8> {
        self.request(OPCODE_COMMAND, 0, &[&[&b""[..]], words].concat())
    }

    /// Encodes the request for a command whose words are separated by spaces.
    pub(crate) fn line(self, ticket: u64, line: &str) -> Vec<u8> {
        let line = self.expand(line);
        let words: Vec<_> = [""].into_iter().chain(line.split(' ')).map(str::as_bytes).collect();
        self.request(OPCODE_COMMAND, ticket, &words)
    }

    /// Encodes the request for a transaction, which has a watch if `ticket` is not 0.
    pub(crate) fn transaction(self, ticket: u64, lines: &[String]) -> Vec<u8> {
        let lines: Vec<_> = lines.iter().map(|line| self.expand(line)).collect();
        let mut transaction = Transaction::default();
        for line in &lines {
            transaction.push(line.split(' ').map(str::as_bytes));
        }

        let arguments: Vec<_> = [&b""[..]].into_iter().chain(transaction.arguments()).collect();
        self.request(OPCODE_TRANSACTION, ticket, &arguments)
    }

    /// Encodes the request for a script. In a sharded database, it declares a key of its slot.
    pub(super) fn eval(self, script: &str, arguments: &[&str]) -> Vec<u8> {
        let keys: &[&str] = if self.tag.is_empty() { &["0"] } else { &["1", self.tag] };
        let words = [&["eval", script], keys, arguments].concat();
        let words: Vec<_> = words.into_iter().map(|word| self.expand(word)).collect();
        self.command(&words.iter().map(String::as_bytes).collect::<Vec<_>>())
    }
}

/// Returns the content of a bulk string, or `None` for any other reply.
pub(crate) fn parse_bulk(reply: &[u8]) -> Option<&[u8]> {
    let rest = reply.strip_prefix(b"$")?.strip_suffix(b"\r\n")?;
    let end = rest.iter().position(|byte| *byte == b'\n')?;
    Some(&rest[end + 1..])
}

/// Returns the number in a bulk string. A null is 0.
pub(super) fn parse_number(reply: &[u8]) -> i64 {
    let parse = |text| String::from_utf8_lossy(text).parse().expect("the key holds a number");
    parse_bulk(reply).map_or(0, parse)
}
