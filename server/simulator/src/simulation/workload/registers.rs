//! Translates the operations on registers into Redis commands, and their replies back.
//!
//! | operation | command |
//! |---|---|
//! | put | `SET register value` |
//! | put of 0 | `DEL register unique`, where the second key only makes the command unique |
//! | compare-and-swap from 0 | `SET register value NX GET` |
//! | read | `GET register`, on the node or in the executor |
//! | any write in a session | `STRANDLINE SESSION DO session number ...` |

use strandline_engine::{Error, Result, View};
use strandline_redis::error::Failure;
use strandline_simulation::driver::node::Process;

use crate::redis::RedisReads;
use crate::redis::commands::{Space, parse_bulk};
use crate::simulation::OneGroup;
use crate::simulation::workload::operation::{
    Action, Answer, Operation, read_register, register_key, register_value,
};

const NIL: &[u8] = b"$-1\r\n";

/// Returns the request that reads a register in the executor.
pub(crate) fn read_entry(key: u16) -> Vec<u8> {
    Space::PLAIN.command(&[b"get", &register_key(key)])
}

/// Interprets the reply to [`read_entry`].
pub(crate) fn parse_register(reply: &[u8]) -> Option<u64> {
    if reply == NIL { Some(0) } else { read_register(parse_bulk(reply)?) }
}

/// Returns the entry that opens a session.
pub(crate) fn open_session_entry() -> Vec<u8> {
    Space::PLAIN.command(&[b"strandline", b"session", b"open"])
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
    let Some(session) = session else { return Space::PLAIN.command(command) };
    let (session, number) = (session.to_string(), operation.number.to_string());
    let prefix: &[&[u8]] =
        &[b"strandline", b"session", b"do", session.as_bytes(), number.as_bytes()];
    Space::PLAIN.command(&[prefix, command].concat())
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

/// Executes `GET` on a register. Without a view it reads through the cache, as the server does.
///
/// # Errors
///
/// Returns the store's read error, or [`Error::Malformed`] if the reply is not a string or nil.
pub(crate) fn get(
    process: &Process<OneGroup>,
    view: Option<&View>,
    key: u16,
) -> Result<Option<Vec<u8>>> {
    match process.read(view, 0, &format!("get {}", register_key(key).escape_ascii())) {
        Err(Failure::Store(error)) => Err(error),
        Err(Failure::Refused(error)) => Err(unexpected_reply(error.to_string().as_bytes())),
        Ok(bytes) if bytes == NIL => Ok(None),
        Ok(bytes) => Ok(Some(parse_bulk(&bytes).ok_or_else(|| unexpected_reply(&bytes))?.to_vec())),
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
