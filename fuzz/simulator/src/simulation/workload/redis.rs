//! Translates the workload into Redis commands, and their replies back.
//!
//! | operation | command |
//! |---|---|
//! | put | `SET register value` |
//! | put of 0 | `DEL register unique`, where the second key only makes the command unique |
//! | compare-and-swap from 0 | `SET register value NX GET` |
//! | read | `GET register`, on the node or in the executor |
//! | any write in a session | `STRANDLINE SESSION DO session number ...` |
//!
//! Registers live in database 0. Keys that expire live in database 1 and have no reference model,
//! so the checkers only require that all replicas give the same replies and reach the same state.

use strandline_disk::simulated::Random;
use strandline_engine::{Db, EntryHeader, EntryKind, Error, Result, View};
use strandline_redis::commands::{Handler, table};
use strandline_redis::error::Failure;
use strandline_redis::executor::machine::Shared;
use strandline_redis::executor::{OPCODE_COMMAND, OPCODE_TRANSACTION, Transaction};
use strandline_redis::request as requests;
use strandline_redis::request::Envelope;
use strandline_redis::resp::{Args, Protocol, Reply, Span};
use strandline_redis::state::reader::{Reader, Source};

use crate::simulation::workload::operation::{
    Action, Answer, Operation, read_register, register_key, register_value,
};

const REGISTERS: u16 = 0;
const EXPIRING: u16 = 1;

/// The keys that expire. There are few, so that commands often meet an expired one.
const EXPIRING_KEYS: [&str; 11] = [
    "value/1", "value/2", "value/3", "hash", "list", "set", "zset", "bitmap", "counter", "geo",
    "events",
];

const NIL: &[u8] = b"$-1\r\n";

/// Encodes a request to the executor. The leader fills in the time.
pub(crate) fn request(database: u16, opcode: u16, ticket: u64, arguments: &[&[u8]]) -> Vec<u8> {
    let header = EntryHeader { database, ..EntryHeader::of_kind(EntryKind::COMMAND) };
    let (envelope, mut payload) = (Envelope { ticket, ..Envelope::internal(opcode) }, Vec::new());
    requests::encode(&mut payload, &header, envelope, arguments.iter().copied());
    payload
}

/// Encodes the request for a command.
pub(crate) fn encode(database: u16, words: &[&[u8]]) -> Vec<u8> {
    request(database, OPCODE_COMMAND, 0, &[&[&b""[..]], words].concat())
}

/// Encodes the request for a command whose words are separated by spaces.
pub(crate) fn line(database: u16, ticket: u64, line: &str) -> Vec<u8> {
    let words: Vec<_> = [""].into_iter().chain(line.split(' ')).map(str::as_bytes).collect();
    request(database, OPCODE_COMMAND, ticket, &words)
}

/// Encodes the request for a transaction, which has a watch if `ticket` is not 0.
pub(crate) fn transaction(database: u16, ticket: u64, lines: &[String]) -> Vec<u8> {
    let mut transaction = Transaction::default();
    lines.iter().for_each(|line| transaction.push(line.split(' ').map(str::as_bytes)));
    let arguments: Vec<_> = [&b""[..]].into_iter().chain(transaction.arguments()).collect();
    request(database, OPCODE_TRANSACTION, ticket, &arguments)
}

/// Returns the request that reads a register in the executor.
pub(crate) fn read_entry(key: u16) -> Vec<u8> {
    encode(REGISTERS, &[b"get", &register_key(key)])
}

/// Interprets the reply to [`read_entry`].
pub(crate) fn parse_register(reply: &[u8]) -> Option<u64> {
    if reply == NIL { Some(0) } else { read_register(parse_bulk(reply)?) }
}

/// Returns the entry that opens a session.
pub(crate) fn open_session_entry() -> Vec<u8> {
    encode(REGISTERS, &[b"strandline", b"session", b"open"])
}

/// Returns the entry that executes an operation, at most once if it has a session.
pub(crate) fn operation_entry(operation: &Operation, session: Option<u64>) -> Vec<u8> {
    let (Action::Put { key, value } | Action::CompareAndSwap { key, value, .. }) = operation.action;
    let key = register_key(key);
    let argument =
        if value == 0 { operation.trace_key() } else { register_value(value, operation.padding) };
    let command: &[&[u8]] = match operation.action {
        Action::Put { value: 0, .. } => &[b"del", &key, &argument],
        Action::Put { .. } => &[b"set", &key, &argument],
        Action::CompareAndSwap { expected: 0, .. } => &[b"set", &key, &argument, b"nx", b"get"],
        Action::CompareAndSwap { .. } => unreachable!("Redis can only compare with an absent key"),
    };
    let Some(session) = session else { return encode(REGISTERS, command) };
    let (session, number) = (session.to_string(), operation.number.to_string());
    let prefix: &[&[u8]] =
        &[b"strandline", b"session", b"do", session.as_bytes(), number.as_bytes()];
    encode(REGISTERS, &[prefix, command].concat())
}

/// Returns a random write to the keys that expire. Most of the replies depend on whether the key
/// had expired at the entry's time.
pub(crate) fn expiring_entry(random: &mut Random) -> Vec<u8> {
    let key = EXPIRING_KEYS[random.index(EXPIRING_KEYS.len())].as_bytes();
    let milliseconds = (1 + random.below(500)).to_string();
    let milliseconds = milliseconds.as_bytes();
    // Long elements move a collection out of its head and into rows that must be reclaimed.
    let element = vec![b'a' + random.below(8).to_le_bytes()[0]; [1, 600][random.index(2)]];
    let command: &[&[u8]] = match (random.below(100), key[0]) {
        (0, _) => &[b"flushdb"],
        (1..5, _) => &[b"del", key],
        (5..10, _) => &[b"persist", key],
        (10..35, _) => &[b"pexpire", key, milliseconds],
        (35..50, b'l') => &[b"lpop", key],
        (35..50, b's') => &[b"spop", key],
        (35..50, b'z') => &[b"zpopmin", key],
        (35..40, b'e') => &[b"xgroup", b"create", key, b"group", b"0", b"mkstream"],
        (40..55, b'e') => &[b"xreadgroup", b"group", b"group", b"one", b"streams", key, b">"],
        (55..60, b'e') => &[b"xautoclaim", key, b"group", b"two", milliseconds, b"0"],
        (_, b'e') => &[b"xadd", key, b"maxlen", b"5", b"*", b"field", &element],
        (_, b'b') => &[b"bitfield", key, b"incrby", b"u5", milliseconds, b"7"],
        (_, b'c') => &[b"pfadd", key, milliseconds],
        (_, b'g') => &[b"geoadd", key, &milliseconds[..1], &milliseconds[..1], &element],
        (35..65, b'h') => &[b"hpexpire", key, milliseconds, b"fields", b"1", &element],
        (_, b'h') => &[b"hincrby", key, &element, b"1"],
        (_, b'l') => &[b"rpush", key, &element],
        (_, b's') => &[b"sadd", key, &element],
        (_, b'z') => &[b"zincrby", key, milliseconds, &element],
        (35..50, _) => &[b"incr", key],
        (50..60, _) => &[b"append", key, b"0"],
        _ => &[b"set", key, b"1", b"px", milliseconds, b"get"],
    };
    encode(EXPIRING, command)
}

/// Interprets the reply to an executed operation. Returns `None` if it is not a possible reply.
pub(crate) fn parse_answer(action: Action, reply: &[u8]) -> Option<Answer> {
    match (action, reply) {
        (Action::Put { value: 0, .. }, b":0\r\n" | b":1\r\n")
        | (Action::Put { value: 1.., .. }, b"+OK\r\n")
        | (Action::CompareAndSwap { .. }, NIL) => Some(Answer::Done),
        (Action::CompareAndSwap { .. }, _) => {
            Some(Answer::Mismatch(read_register(parse_bulk(reply)?)?))
        }
        _ => None,
    }
}

/// Interprets the reply to [`open_session_entry`].
pub(crate) fn parse_session(reply: &[u8]) -> Option<u64> {
    std::str::from_utf8(reply.strip_prefix(b":")?).ok()?.trim_end().parse().ok()
}

/// Returns true if the reply says that the request's session is not known.
pub(crate) fn is_expired(reply: &[u8]) -> bool {
    reply.starts_with(b"-EXPIRED")
}

/// Returns true if the reply says that the request was executed but its reply was not kept.
pub(crate) fn is_forgotten(reply: &[u8]) -> bool {
    reply.starts_with(b"-REPEATED")
}

/// Returns the content of a bulk string, or `None` for any other reply.
pub(crate) fn parse_bulk(reply: &[u8]) -> Option<&[u8]> {
    let rest = reply.strip_prefix(b"$")?.strip_suffix(b"\r\n")?;
    let end = rest.iter().position(|byte| *byte == b'\n')?;
    Some(&rest[end + 1..])
}

/// Executes `GET` on a register. Without a view it reads through the cache, as the server does.
///
/// # Errors
///
/// Returns the store's read error, or [`Error::Malformed`] if the reply is not a string or nil.
pub(crate) fn get(
    db: &Db,
    shared: &Shared,
    view: Option<&View>,
    key: &[u8],
) -> Result<Option<Vec<u8>>> {
    let Some(Handler::Read(handler)) = table::find(b"get").map(|found| found.handler) else {
        unreachable!("GET is a read command")
    };
    let source = match view {
        Some(view) => Source::View(view),
        None => Source::Newest { cache: &shared.cache, db },
    };
    let database = usize::from(REGISTERS);
    let spans = [Span::default(), Span { start: 0, end: key.len() }];
    let (mut scratch, mut bytes) = (Vec::new(), Vec::new());
    let mut reader = Reader::new(source, shared.directory.get(database), 0, 0, &mut scratch);
    let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
    match handler(&mut reader, Args::new(key, &spans), &mut reply) {
        Err(Failure::Store(error)) => Err(error),
        Err(Failure::Refused(error)) => Err(unexpected_reply(error.to_string().as_bytes())),
        Ok(()) if bytes == NIL => Ok(None),
        Ok(()) => Ok(Some(parse_bulk(&bytes).ok_or_else(|| unexpected_reply(&bytes))?.to_vec())),
    }
}

/// Returns the error for a reply that the command cannot have.
pub(crate) fn unexpected_reply(reply: &[u8]) -> Error {
    let reason = reply[..reply.len().min(80)].escape_ascii().to_string();
    Error::Malformed { what: "reply", offset: 0, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_interpreted_by_their_command() {
        let put = Action::Put { key: 1, value: 5 };
        let delete = Action::Put { key: 1, value: 0 };
        let swap = Action::CompareAndSwap { key: 1, expected: 0, value: 5 };
        // The value 10 is encoded as a line feed.
        let found = [b"$9\r\n", &register_value(10, 1)[..], b"\r\n"].concat();
        assert_eq!(parse_answer(put, b"+OK\r\n"), Some(Answer::Done));
        assert_eq!(parse_answer(delete, b":1\r\n"), Some(Answer::Done));
        assert_eq!(parse_answer(swap, NIL), Some(Answer::Done));
        assert_eq!(parse_answer(swap, &found), Some(Answer::Mismatch(10)));
        for (action, reply) in [(put, NIL), (delete, b"+OK\r\n"), (swap, b"+OK\r\n"), (put, b"")] {
            assert_eq!(parse_answer(action, reply), None);
        }
        assert_eq!((parse_session(b":17\r\n"), parse_session(NIL)), (Some(17), None));
    }
}
