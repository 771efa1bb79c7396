//! Exactly-once execution of numbered requests, with the reply cached for retries.
//!
//! A client that does not know the outcome of a write sends it again with the same session and
//! number. A state machine calls `begin` before it executes such a request, and `record`
//! afterwards.
//!
//! A table of sessions records which requests have been executed and is part of the state machine's
//! small state. The replies are stored in a keyspace, in the same atomic batch as the request's
//! writes.
//!
//! ```text
//! key:    | session (8) | number (8) |                                      big-endian
//! value:  | kind (1) | reserved (3) | digest (4) | reply, or its length (8) |   little-endian
//! ```
//!
//! Kind 1 holds the reply. Kind 2 holds only its length, because it exceeded
//! [`CACHED_REPLY_LEN_MAX`]. The digest is a checksum of the command. It detects a client that uses
//! one number for two commands, which would otherwise receive the other command's reply.

use std::ops::Bound;

use strandline_engine::{Changes, Direction, Error, Index, KeyspaceId, Range, Read, Result};

use strandline_disk::canary;

use super::sessions::{Request, SESSION_WINDOW, Sessions, Skipped};

/// Longer replies are not cached. A session caches at most [`SESSION_WINDOW`] replies.
pub const CACHED_REPLY_LEN_MAX: usize = 1024;

const HEADER_LEN: usize = 8;
const KIND_REPLY: u8 = 1;
const KIND_TOO_LONG: u8 = 2;

/// The table of numbered requests and their replies.
#[derive(Clone, Debug)]
pub struct ReplyCache {
    sessions: Sessions,
    keyspace: KeyspaceId,
    reply_len_max: usize,
}

/// The state of a numbered request in the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestState {
    /// The request is new. The caller must execute it and call [`ReplyCache::record`].
    New,
    /// The request was executed before, with this reply.
    Cached(Vec<u8>),
    /// The request was executed before, but its reply was too long to cache.
    TooLong {
        /// The length of the reply in bytes.
        len: u64,
    },
    /// The request was executed before, but its reply is not in the cache.
    Missing,
    /// The number was already used for a different command.
    Mismatch,
    /// It is no longer known whether the request was executed, so it is not executed now.
    Expired {
        /// True if the session is open and only the number is too old.
        is_open: bool,
    },
}

impl ReplyCache {
    /// Creates an empty table that stores replies in `keyspace`.
    pub fn new(keyspace: KeyspaceId) -> Self {
        Self { sessions: Sessions::default(), keyspace, reply_len_max: CACHED_REPLY_LEN_MAX }
    }

    /// Lifts [`CACHED_REPLY_LEN_MAX`], for a caller that limits its replies itself.
    #[must_use]
    pub fn keeping_long_replies(self) -> Self {
        Self { reply_len_max: usize::MAX, ..self }
    }

    /// Opens the session named by the entry's `index`, evicting the least recently used session if
    /// the table is full.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn open_session(&mut self, index: Index, changes: &mut Changes<'_>) -> Result<()> {
        match self.sessions.open(index.0) {
            Some(evicted) => self.delete(evicted, 0, u64::MAX, changes),
            None => Ok(()),
        }
    }

    /// Returns the open sessions, least recently used first.
    pub fn sessions(&self) -> impl ExactSizeIterator<Item = u64> {
        self.sessions.by_use()
    }

    /// Returns the sessions that no entry from `index` on has used, least recently used first.
    pub fn sessions_unused_since(&self, index: Index) -> impl Iterator<Item = u64> {
        self.sessions.unused_since(index.0)
    }

    /// Deletes the replies to `last` and to the earlier requests of its session, because the client
    /// has received them. A late repetition of such a request is [`RequestState::Missing`].
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn release(&self, last: Request, changes: &mut Changes<'_>) -> Result<()> {
        // The replies before the window are deleted already, and a scan would pass their tombstones.
        let highest = self.sessions.highest(last.session).unwrap_or(0);
        let first = highest.saturating_sub(SESSION_WINDOW).min(last.number);
        self.delete(last.session, first, last.number, changes)
    }

    /// Closes a session and deletes its replies. A caller that does this whenever the table is full
    /// chooses for itself which sessions are evicted.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn close_session(&mut self, session: u64, changes: &mut Changes<'_>) -> Result<()> {
        self.sessions.close(session);
        self.delete(session, 0, u64::MAX, changes)
    }

    /// Returns whether the request would skip a number: its session is open, and the highest number
    /// executed is below `request.number - 1`.
    pub fn leaves_gap(&self, request: Request) -> bool {
        let previous = request.number.saturating_sub(1);
        self.sessions.highest(request.session).is_some_and(|highest| highest < previous)
    }

    /// Looks up the request in the entry at `index`, and marks a new request as executed.
    ///
    /// # Errors
    ///
    /// If the store cannot be read or a cached reply is malformed.
    pub fn begin(
        &mut self,
        index: Index,
        request: Request,
        digest: u32,
        changes: &mut Changes<'_>,
    ) -> Result<RequestState> {
        let highest = self.sessions.highest(request.session);

        match self.sessions.execute(index.0, request) {
            Some(Skipped::Repeated) if canary!("group/retry-applied-twice") => {
                Ok(RequestState::New)
            }
            None => {
                let highest = highest.expect("only an open session executes requests");
                // Delete the replies to the numbers that have just left the window. With a window
                // of 128, request 200 after request 199 deletes the replies up to number 72.
                let old_floor = highest.saturating_sub(SESSION_WINDOW);
                let new_floor = request.number.saturating_sub(SESSION_WINDOW);
                if new_floor == old_floor + 1 {
                    // This is the usual case. A scan for the one reply would nearly double the time
                    // of a small request, and a tombstone is harmless if the reply is already gone.
                    changes
                        .delete(self.keyspace, &key(Request { number: new_floor, ..request }))?;
                } else if new_floor > old_floor {
                    self.delete(request.session, old_floor, new_floor, changes)?;
                }
                Ok(RequestState::New)
            }
            Some(Skipped::Repeated) => match changes.get(self.keyspace, &key(request))? {
                Some(value) => decode(&value, digest),
                None => Ok(RequestState::Missing),
            },
            Some(Skipped::Expired) => Ok(RequestState::Expired { is_open: highest.is_some() }),
        }
    }

    /// Returns whether [`begin`](Self::begin) would report a request as new. It changes nothing.
    pub fn is_new(&self, request: Request) -> bool {
        self.sessions.is_new(request)
    }

    /// Caches the reply to a request that [`begin`](Self::begin) reported as new.
    ///
    /// # Errors
    ///
    /// If the entry's batch is full.
    pub fn record(
        &self,
        request: Request,
        digest: u32,
        reply: &[u8],
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        changes.put(self.keyspace, &key(request), &encode(digest, reply, self.reply_len_max))
    }

    /// Updates only the table of sessions: as [`begin`](Self::begin) does if there is a `request`,
    /// and otherwise as [`open_session`](Self::open_session) does. A replica calls this when it
    /// applies an entry that the leader has executed, and that already has the cached replies.
    pub fn replay(&mut self, index: Index, request: Option<Request>) {
        if let Some(request) = request {
            self.sessions.execute(index.0, request);
        } else {
            self.sessions.open(index.0);
        }
    }

    /// Like `replay`, for [`close_session`](Self::close_session).
    pub fn replay_close(&mut self, session: u64) {
        self.sessions.close(session);
    }

    /// Appends the table of sessions to a state machine's state.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if canary!("group/sessions-not-in-snapshot") {
            return Sessions::default().encode(out);
        }
        self.sessions.encode(out);
    }

    /// Restores what [`encode`](Self::encode) wrote and returns the bytes that follow it.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] if the bytes are truncated.
    pub fn restore<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        let (sessions, rest) = Sessions::decode(bytes).ok_or_else(|| Error::Malformed {
            what: "session table",
            offset: 0,
            reason: "it is truncated".into(),
        })?;
        self.sessions = sessions;
        Ok(rest)
    }

    /// Deletes the replies to requests `first..=last` of a session.
    fn delete(&self, session: u64, first: u64, last: u64, changes: &mut Changes<'_>) -> Result<()> {
        let bound = |number| Bound::Included(key(Request { session, number }).to_vec());
        let range = Range { start: bound(first), end: bound(last), direction: Direction::Forward };
        let pairs = changes.range(self.keyspace, range);
        let keys: Vec<Vec<u8>> =
            pairs.map(|pair| pair.map(|(key, _)| key)).collect::<Result<_>>()?;
        for key in &keys {
            changes.delete(self.keyspace, key)?;
        }
        Ok(())
    }
}

#[expect(clippy::big_endian_bytes, reason = "keys must sort by number")]
fn key(request: Request) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&request.session.to_be_bytes());
    key[8..].copy_from_slice(&request.number.to_be_bytes());
    key
}

fn encode(digest: u32, reply: &[u8], len_max: usize) -> Vec<u8> {
    let len = u64::try_from(reply.len()).unwrap_or(u64::MAX).to_le_bytes();
    let (kind, body) =
        if reply.len() > len_max { (KIND_TOO_LONG, &len[..]) } else { (KIND_REPLY, reply) };
    [&[kind, 0, 0, 0], &digest.to_le_bytes()[..], body].concat()
}

fn decode(bytes: &[u8], digest: u32) -> Result<RequestState> {
    let malformed = |offset, reason: &str| Error::Malformed {
        what: "cached reply",
        offset,
        reason: reason.into(),
    };
    let Some((header, body)) = bytes.split_first_chunk::<HEADER_LEN>() else {
        return Err(malformed(0, "the header is truncated"));
    };
    if header[1..4] != [0; 3] {
        return Err(malformed(1, "a reserved byte is not zero"));
    }
    let state = match header[0] {
        KIND_REPLY => RequestState::Cached(body.to_vec()),
        KIND_TOO_LONG => {
            let len = body.try_into().map_err(|_| malformed(8, "the length is not 8 bytes"))?;
            RequestState::TooLong { len: u64::from_le_bytes(len) }
        }
        _ => return Err(malformed(0, "unknown kind")),
    };
    Ok(if header[4..] == digest.to_le_bytes() { state } else { RequestState::Mismatch })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_replies_round_trip_and_malformed_ones_are_rejected() {
        let long = vec![b'x'; CACHED_REPLY_LEN_MAX + 1];
        for (reply, bytes, state) in [
            (
                &b":7\r\n"[..],
                [&[1, 0, 0, 0, 9, 0, 0, 0][..], b":7\r\n"].concat(),
                RequestState::Cached(b":7\r\n".to_vec()),
            ),
            (
                &long,
                [[2, 0, 0, 0, 9, 0, 0, 0], 1025_u64.to_le_bytes()].concat(),
                RequestState::TooLong { len: 1025 },
            ),
        ] {
            assert_eq!(encode(9, reply, CACHED_REPLY_LEN_MAX), bytes);
            assert_eq!(decode(&bytes, 9).unwrap(), state);
            assert_eq!(decode(&bytes, 8).unwrap(), RequestState::Mismatch);
            for (at, byte) in [(0, 3), (1, 1), (3, 1)] {
                let mut changed = bytes.clone();
                changed[at] = byte;
                assert!(decode(&changed, 9).is_err(), "byte {at}");
            }
            assert!(decode(&bytes[..7], 9).is_err());
        }
        assert!(decode(&[2, 0, 0, 0, 9, 0, 0, 0, 1], 9).is_err());
    }
}
