//! The rows and the counters of [receipts](crate::request::Receipt).
//!
//! A receipt identifies a request that may be repeated, and its *outcome* is the recorded reply.
//! The module `executor::receipts` explains their use.
//!
//! The rows are in [`REPLIES`](super::REPLIES), together with the cached replies of sessions. The
//! keys of those are 16 bytes long and the keys here are not, so the two cannot collide.
//!
//! ```text
//! | r | sent_ms (8) | id (8) |  -->  an outcome
//! | q | position (8) |         -->  a queued receipt
//! | o | position (8) |         -->  the key of an outcome that has expired
//! ```

use std::ops::Range;

use strandline_engine::Result;

use super::malformed;
use super::number::{ordered, split_ordered};

const REPLIED: u8 = 1;
const TOO_LONG: u8 = 2;
const WAITING: u8 = 3;
const EXPIRED: u8 = 4;

/// The key of an [`Outcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutcomeKey(pub(crate) [u8; 17]);

impl OutcomeKey {
    /// The time comes first, so that new keys are close to each other.
    pub(crate) fn new(sent_ms: u64, id: u64) -> Self {
        let mut key = [b'r'; 17];
        key[1..9].copy_from_slice(&ordered(sent_ms));
        key[9..].copy_from_slice(&ordered(id));
        Self(key)
    }

    pub(crate) fn sent_ms(&self) -> u64 {
        split_ordered(&self.0[1..]).expect("the key has a time").0
    }
}

/// Returns the key of a position in the queue.
pub(crate) fn queue_key(position: u64) -> [u8; 9] {
    tagged(b'q', position)
}

/// Returns the key of a position in the ring of expired outcomes.
pub(crate) fn ring_key(position: u64) -> [u8; 9] {
    tagged(b'o', position)
}

fn tagged(tag: u8, number: u64) -> [u8; 9] {
    let mut key = [tag; 9];
    key[1..].copy_from_slice(&ordered(number));
    key
}

/// The recorded result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome<'a> {
    /// It was executed, with this reply.
    Replied(&'a [u8]),
    /// It was executed, but its reply was too long to keep.
    TooLong,
    /// It has blocked and was not served. The ticket is 0 once the wait is known to have ended.
    Waiting { ticket: u64, is_repeated: bool },
    /// A repetition has left one of the other outcomes long ago.
    Expired,
}

impl<'a> Outcome<'a> {
    /// Calls `write` with the two parts of the encoding.
    pub(crate) fn encode(self, write: impl FnOnce([&[u8]; 2])) {
        match self {
            Self::Replied(reply) => write([&[REPLIED], reply]),
            Self::TooLong => write([&[TOO_LONG], &[]]),
            Self::Waiting { ticket, is_repeated } => {
                write([&[WAITING, is_repeated.into()], &ticket.to_le_bytes()]);
            }
            Self::Expired => write([&[EXPIRED], &[]]),
        }
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self> {
        let invalid = || malformed("receipt", "its outcome is invalid");
        match bytes {
            [REPLIED, reply @ ..] => Ok(Self::Replied(reply)),
            [TOO_LONG] => Ok(Self::TooLong),
            [WAITING, flag @ (0 | 1), ticket @ ..] => {
                let ticket = u64::from_le_bytes(ticket.try_into().map_err(|_| invalid())?);
                Ok(Self::Waiting { ticket, is_repeated: *flag == 1 })
            }
            [EXPIRED] => Ok(Self::Expired),
            _ => Err(invalid()),
        }
    }
}

/// A row of the queue, which lists the outcomes in the order in which they were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Queued {
    pub(crate) key: OutcomeKey,
    /// Whether a repetition has written the outcome.
    pub(crate) is_repeated: bool,
    /// The ticket, if the outcome was [`Outcome::Waiting`]. Only that one can have been replaced.
    pub(crate) ticket: Option<u64>,
}

impl Queued {
    /// Calls `write` with the two parts of the encoding.
    pub(crate) fn encode(self, write: impl FnOnce([&[u8]; 2])) {
        let mut rest = [self.is_repeated.into(); 9];
        rest[1..].copy_from_slice(&self.ticket.unwrap_or(0).to_le_bytes());
        write([&self.key.0, if self.ticket.is_some() { &rest } else { &rest[..1] }]);
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        let invalid = || malformed("receipt", "its row in the queue is invalid");
        let Some((key, [flag @ (0 | 1), rest @ ..])) = bytes.split_first_chunk() else {
            return Err(invalid());
        };
        let ticket = (!rest.is_empty()).then(|| rest.try_into().map(u64::from_le_bytes));
        let ticket = ticket.transpose().map_err(|_| invalid())?;
        Ok(Self { key: OutcomeKey(*key), is_repeated: *flag == 1, ticket })
    }
}

/// The part of the machine state that concerns receipts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReceiptCounters {
    /// The occupied positions of the queue.
    pub(crate) queue: Range<u64>,
    /// From this position on, the queue has only waits that were going on at their last turn.
    pub(crate) due_end: u64,
    /// The number of outcomes that have ever entered the ring.
    pub(crate) expired: u64,
    /// A receipt that was sent before this time may have been forgotten.
    pub(crate) known_from_ms: u64,
    /// So may one that was sent in this range, which lay ahead of the leader's clock.
    pub(crate) forgotten_ahead_ms: Range<u64>,
}

impl ReceiptCounters {
    /// The number of words in the encoding.
    pub(crate) const WORDS: usize = 7;

    pub(crate) fn to_words(&self) -> [u64; Self::WORDS] {
        let Self { queue, due_end, expired, known_from_ms, forgotten_ahead_ms: ahead } = self;
        [queue.start, queue.end, *due_end, *expired, *known_from_ms, ahead.start, ahead.end]
    }

    pub(crate) fn from_words(words: [u64; Self::WORDS]) -> Self {
        let [start, end, due_end, expired, known_from_ms, ahead_start, ahead_end] = words;
        let forgotten_ahead_ms = ahead_start..ahead_end;
        Self { queue: start..end, due_end, expired, known_from_ms, forgotten_ahead_ms }
    }

    /// Returns whether a request that was sent at this time may have run without leaving a row.
    pub(crate) fn may_have_forgotten(&self, sent_ms: u64) -> bool {
        let sent_ms = sent_ms.min(u64::MAX - 1);
        sent_ms < self.known_from_ms || self.forgotten_ahead_ms.contains(&sent_ms)
    }

    /// Notes that a request that was sent at this time has no row any more.
    ///
    /// Any `now_ms` is safe. It only keeps one request from a node whose clock is years ahead from
    /// making all repetitions fail for as long.
    pub(crate) fn forget(&mut self, sent_ms: u64, now_ms: u64) {
        let sent_ms = sent_ms.min(u64::MAX - 1);
        let ahead = &mut self.forgotten_ahead_ms;
        if sent_ms <= now_ms {
            self.known_from_ms = self.known_from_ms.max(sent_ms + 1);
        } else if ahead.end <= self.known_from_ms {
            *ahead = sent_ms..sent_ms + 1;
        } else {
            *ahead = ahead.start.min(sent_ms)..ahead.end.max(sent_ms + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_have_the_documented_layout() {
        let key = OutcomeKey::new(1, 2);
        assert_eq!(&key.0, b"r\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02");
        assert_eq!([&queue_key(3), &ring_key(4)], [b"q\0\0\0\0\0\0\0\x03", b"o\0\0\0\0\0\0\0\x04"]);

        let outcomes: [(_, &[u8]); 4] = [
            (Outcome::Replied(b":1\r\n"), b"\x01:1\r\n"),
            (Outcome::TooLong, b"\x02"),
            (Outcome::Waiting { ticket: 5, is_repeated: true }, b"\x03\x01\x05\0\0\0\0\0\0\0"),
            (Outcome::Expired, b"\x04"),
        ];
        for (outcome, bytes) in outcomes {
            outcome.encode(|parts| assert_eq!(parts.concat(), bytes));
            assert_eq!(Outcome::decode(bytes).unwrap(), outcome);
        }
        assert!(Outcome::decode(b"\x03\x01\x05").is_err() && Outcome::decode(b"\x05").is_err());

        let rests: [(_, &[u8]); 2] = [(None, b"\x01"), (Some(5), b"\x01\x05\0\0\0\0\0\0\0")];
        for (ticket, rest) in rests {
            let queued = Queued { key, is_repeated: true, ticket };
            let bytes = [&key.0, rest].concat();
            queued.encode(|parts| assert_eq!(parts.concat(), bytes));
            assert_eq!(Queued::decode(&bytes).unwrap(), queued);
            assert!(Queued::decode(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
