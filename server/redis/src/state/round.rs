//! The command in the log entry of a round: everything that the round has changed.
//!
//! ```text
//! | version (1) | number | change ... |
//! ```
//!
//! A change is a tag (1 byte) followed by its fields, in the order in which [`Change`] lists them.
//! Numbers are in LEB128, and a string is preceded by its length. Rounds are numbered from 1
//! without gaps, and a store stops at a gap, at another version and at an unknown tag. A row
//! appears only once in a round, with its last value.

use strandline_engine::{KeyspaceId, Result};
use strandline_replication::Request;

use super::events::{Event, EventClass};
use crate::clients::Topic;
use crate::encoding::ELEMENTS;
use crate::encoding::databases::{DATABASE_COUNT, FORMAT_VERSION, check_version};
use crate::encoding::number::{push_sized, push_varint, take_sized, take_varint};
use crate::error::malformed;
use crate::slots::Usage;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const COUNTER: u8 = 3;
const SLOTS: u8 = 4;
const USAGE: u8 = 5;
const USERS: u8 = 6;
const SESSION_OPENED: u8 = 7;
const SESSION_USED: u8 = 8;
const EVENT: u8 = 9;
const MESSAGE: u8 = 10;
const DELIVERY: u8 = 11;
const GROWTH: u8 = 12;
const WRITER: u8 = 13;
const READ_KEY: u8 = 14;
const READ_MANY: u8 = 15;
const RANGE: u8 = 16;
const SESSION_CLOSED: u8 = 17;
const MARK: u8 = 18;
const RENEWAL: u8 = 19;
const USER_EDITS: u8 = 20;

/// One change of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// The keyspace and key of a row, and its last value or `None` if it is deleted.
    Row(KeyspaceId, &'a [u8], Option<&'a [u8]>),
    /// Deletes the element rows from the first key up to, but not including, the second. It comes
    /// before the rows of its round.
    Range(&'a [u8], &'a [u8]),
    /// The position and new value of an 8-byte word in the encoded counters of the databases.
    Counter(usize, u64),
    /// The group's slots and moves.
    Slots(&'a [u8]),
    /// A slot and its contents.
    Usage(u16, Usage),
    /// The revision of the last change to the users, and their table.
    Users(u64, &'a [u8]),
    /// The revision of a change to the users, and its edits of their table.
    UserEdits(u64, &'a [u8]),
    /// A revision, and the numbered request that used its session, or `None` if a session was
    /// opened.
    Session(u64, Option<Request>),
    /// A session that was evicted to make room for another.
    SessionClosed(u64),
    /// A keyspace event.
    Event(Event<'a>),
    /// The kind of channel, the channel and the payload of a published message.
    Message(Topic, &'a [u8], &'a [u8]),
    /// The ticket of a blocked client, the position of its command in its proposal, and the reply.
    /// An empty reply means that the client must send the command again.
    Delivery(u64, usize, &'a [u8]),
    /// Marks a round that may add data. It is the first change.
    Growth,
    /// The token of a tracking client, and the positions among the round's events at which those of
    /// one of its requests start and end.
    Writer(u64, usize, usize),
    /// The token of a tracking client, and a key that its script has read without declaring it.
    /// `None` stands for too many keys to list.
    Read(u64, Option<&'a [u8]>),
    /// The token of a feed that takes the place of another one after this round.
    Mark(u64),
    /// The new expiry time or 0, and the key of a head whose other bytes stay as they are.
    Renewal(u64, &'a [u8]),
}

impl<'a> Change<'a> {
    /// Appends the change to a command that [`begin`] has started.
    pub fn push(self, out: &mut Vec<u8>) {
        let mut push = |tag: u8, numbers: &[u64], strings: &[&[u8]]| {
            out.push(tag);
            for number in numbers {
                push_varint(out, *number);
            }
            for string in strings {
                push_sized(out, string);
            }
        };

        match self {
            Self::Row(keyspace, key, Some(value)) => push(PUT, &[keyspace.0.into()], &[key, value]),
            Self::Row(keyspace, key, None) => push(DELETE, &[keyspace.0.into()], &[key]),
            Self::Range(start, end) => push(RANGE, &[], &[start, end]),
            Self::Counter(position, value) => push(COUNTER, &[position as u64, value], &[]),
            Self::Slots(slots) => push(SLOTS, &[], &[slots]),
            Self::Usage(slot, Usage { keys, expires, bytes }) => {
                push(USAGE, &[slot.into(), keys, expires, bytes], &[]);
            }
            Self::Users(revision, table) => push(USERS, &[revision], &[table]),
            Self::UserEdits(revision, edits) => push(USER_EDITS, &[revision], &[edits]),
            Self::Session(revision, None) => push(SESSION_OPENED, &[revision], &[]),
            Self::Session(revision, Some(Request { session, number })) => {
                push(SESSION_USED, &[revision, session, number], &[]);
            }
            Self::SessionClosed(session) => push(SESSION_CLOSED, &[session], &[]),
            Self::Event(Event { class, database, name, key }) => {
                push(EVENT, &[class as u64, database as u64], &[name.as_bytes(), key]);
            }
            Self::Message(topic, channel, payload) => {
                push(MESSAGE, &[u64::from(topic == Topic::Shard)], &[channel, payload]);
            }
            Self::Delivery(ticket, position, reply) => {
                push(DELIVERY, &[ticket, position as u64], &[reply]);
            }
            Self::Growth => push(GROWTH, &[], &[]),
            Self::Writer(token, start, end) => {
                push(WRITER, &[token, start as u64, end as u64], &[])
            }
            Self::Read(token, Some(key)) => push(READ_KEY, &[token], &[key]),
            Self::Read(token, None) => push(READ_MANY, &[token], &[]),
            Self::Mark(token) => push(MARK, &[token], &[]),
            Self::Renewal(expire_ms, key) => push(RENEWAL, &[expire_ms], &[key]),
        }
    }

    /// Removes a change from the start of `bytes`. Returns `None` if it is malformed.
    fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let below = |bytes: &mut &[u8], end: usize| {
            usize::try_from(take_varint(bytes)?).ok().filter(|number| *number < end)
        };

        let tag = *bytes.split_off_first()?;
        Some(match tag {
            PUT | DELETE => {
                let keyspace = KeyspaceId(below(bytes, ELEMENTS.0 as usize + 1)? as u32);
                let key = take_sized(bytes)?;
                Self::Row(keyspace, key, if tag == PUT { Some(take_sized(bytes)?) } else { None })
            }
            RANGE => Self::Range(take_sized(bytes)?, take_sized(bytes)?),
            COUNTER => Self::Counter(below(bytes, usize::MAX)?, take_varint(bytes)?),
            SLOTS => Self::Slots(take_sized(bytes)?),
            USAGE => Self::Usage(
                take_varint(bytes)?.try_into().ok()?,
                Usage {
                    keys: take_varint(bytes)?,
                    expires: take_varint(bytes)?,
                    bytes: take_varint(bytes)?,
                },
            ),
            USERS => Self::Users(take_varint(bytes)?, take_sized(bytes)?),
            USER_EDITS => Self::UserEdits(take_varint(bytes)?, take_sized(bytes)?),
            SESSION_OPENED => Self::Session(take_varint(bytes)?, None),
            SESSION_USED => Self::Session(
                take_varint(bytes)?,
                Some(Request { session: take_varint(bytes)?, number: take_varint(bytes)? }),
            ),
            SESSION_CLOSED => Self::SessionClosed(take_varint(bytes)?),
            EVENT => Self::Event(Event {
                class: EventClass::ALL[below(bytes, EventClass::ALL.len())?],
                database: below(bytes, DATABASE_COUNT)?,
                name: str::from_utf8(take_sized(bytes)?).ok()?,
                key: take_sized(bytes)?,
            }),
            MESSAGE => Self::Message(
                [Topic::Channel, Topic::Shard][below(bytes, 2)?],
                take_sized(bytes)?,
                take_sized(bytes)?,
            ),
            DELIVERY => {
                Self::Delivery(take_varint(bytes)?, below(bytes, usize::MAX)?, take_sized(bytes)?)
            }
            GROWTH => Self::Growth,
            WRITER => {
                Self::Writer(take_varint(bytes)?, below(bytes, 1 << 31)?, below(bytes, 1 << 31)?)
            }
            READ_KEY => Self::Read(take_varint(bytes)?, Some(take_sized(bytes)?)),
            READ_MANY => Self::Read(take_varint(bytes)?, None),
            MARK => Self::Mark(take_varint(bytes)?),
            RENEWAL => Self::Renewal(take_varint(bytes)?, take_sized(bytes)?),
            _ => return None,
        })
    }
}

/// Starts the command of the round with this number.
pub fn begin(out: &mut Vec<u8>, number: u64) {
    out.push(FORMAT_VERSION);
    push_varint(out, number);
}

/// Returns the number of a round and its changes.
///
/// # Errors
///
/// If the command is truncated or has another format version. The iterator ends after an error.
pub fn decode(mut command: &[u8]) -> Result<(u64, impl Iterator<Item = Result<Change<'_>>>)> {
    let truncated = || malformed("round", "the header is truncated");
    check_version((*command.split_off_first().ok_or_else(truncated)?).into())?;
    let number = take_varint(&mut command).ok_or_else(truncated)?;
    let changes = std::iter::from_fn(move || {
        let change = (!command.is_empty()).then(|| Change::take(&mut command))?;
        if change.is_none() {
            command = &[];
        }
        Some(change.ok_or_else(|| malformed("round", "a change is invalid")))
    });
    Ok((number, changes))
}

/// Returns whether a round may add data, so that a full disk must refuse it.
pub fn may_grow(command: &[u8]) -> bool {
    decode(command)
        .map_or(true, |(_, mut changes)| matches!(changes.next(), Some(Ok(Change::Growth))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::DATA;

    #[test]
    fn changes_have_the_documented_layout() {
        let event = Event { class: EventClass::List, database: 1, name: "lpop", key: b"k" };
        let cases: [(Change<'_>, &[u8]); 20] = [
            (Change::Row(DATA, b"k", Some(b"v")), b"\x01\0\x01k\x01v"),
            (Change::Row(ELEMENTS, b"k", None), b"\x02\x03\x01k"),
            (Change::Counter(4, 300), b"\x03\x04\xac\x02"),
            (Change::Slots(b"s"), b"\x04\x01s"),
            (Change::Usage(7, Usage { keys: 1, expires: 2, bytes: 3 }), b"\x05\x07\x01\x02\x03"),
            (Change::Users(9, b"u"), b"\x06\x09\x01u"),
            (Change::Session(9, None), b"\x07\x09"),
            (Change::Session(9, Some(Request { session: 1, number: 2 })), b"\x08\x09\x01\x02"),
            (Change::SessionClosed(9), b"\x11\x09"),
            (Change::Event(event), b"\x09\x02\x01\x04lpop\x01k"),
            (Change::Message(Topic::Shard, b"c", b"m"), b"\x0a\x01\x01c\x01m"),
            (Change::Delivery(5, 6, b"r"), b"\x0b\x05\x06\x01r"),
            (Change::Growth, b"\x0c"),
            (Change::Writer(5, 6, 7), b"\x0d\x05\x06\x07"),
            (Change::Read(5, Some(b"k")), b"\x0e\x05\x01k"),
            (Change::Read(5, None), b"\x0f\x05"),
            (Change::Range(b"a", b"b"), b"\x10\x01a\x01b"),
            (Change::Mark(5), b"\x12\x05"),
            (Change::Renewal(5, b"k"), b"\x13\x05\x01k"),
            (Change::UserEdits(9, b"u"), b"\x14\x09\x01u"),
        ];
        for (change, expected) in cases {
            let mut command = Vec::new();
            begin(&mut command, 5);
            change.push(&mut command);
            assert_eq!(command, [&[FORMAT_VERSION, 5], expected].concat());

            let (number, changes) = decode(&command).unwrap();
            assert_eq!((number, changes.map(Result::unwrap).collect()), (5, vec![change]));
            for end in 3..command.len() {
                assert!(decode(&command[..end]).unwrap().1.any(|change| change.is_err()));
            }
        }
    }
}
