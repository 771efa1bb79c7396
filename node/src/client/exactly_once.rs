//! Numbered requests, which are executed once however often they are proposed.
//!
//! [`ExactlyOnce`] wraps the user's machine and handles two more kinds of entry:
//!
//! ```text
//! kind 18, open a session:  (empty; the entry's index becomes the session's id)
//! kind 19, a request:       | inner kind (1) | session (8) | number (8) | batch or command |
//! ```
//!
//! The reply to a request is the inner reply followed by one status byte.

use strandline_engine::{Changes, Entry, EntryHeader, EntryKind, Index, KeyspaceId};
use strandline_replication::Request;
use strandline_replication::group::{Machine, ReplyBuffer, ReplyCache, RequestState};

use crate::{Error, Result};

pub(super) const OPEN_SESSION: EntryKind = EntryKind(18);
pub(super) const NUMBERED: EntryKind = EntryKind(19);

/// The keyspace of the cached replies. It follows the inner machine's keyspaces.
const REPLIES: &str = "replies";

const EXECUTED: u8 = 0;
const EXPIRED: u8 = 1;
const REPLY_LOST: u8 = 2;
const NUMBER_REUSED: u8 = 3;

/// Numbers the requests of one client. It is valid on every node, and after restarts.
///
/// The group remembers the session's 128 highest numbers, so that many requests may be in flight. A
/// [`Request`] is plain data: save it before sending to make a retry after your own crash safe.
#[derive(Debug)]
pub struct Session {
    last: Request,
}

impl Session {
    pub(super) fn new(id: u64) -> Self {
        Self { last: Request { session: id, number: 0 } }
    }

    /// Returns the identity of a new request. Use the same value for every retry of that request.
    pub fn next_request(&mut self) -> Request {
        self.last.number += 1;
        self.last
    }
}

pub(super) fn encode_prefix(request: Request, kind: EntryKind) -> Vec<u8> {
    [&[kind.0][..], &request.session.to_le_bytes(), &request.number.to_le_bytes()].concat()
}

/// Splits a numbered entry into its request and the entry that it wraps.
pub(super) fn decode_request<'a>(
    entry: &Entry<'a>,
) -> strandline_engine::Result<(Request, Entry<'a>)> {
    let decode = || {
        let (kind, rest) = entry.command.split_first()?;
        let (session, rest) = rest.split_first_chunk()?;
        let (number, command) = rest.split_first_chunk()?;
        let (session, number) = (u64::from_le_bytes(*session), u64::from_le_bytes(*number));
        let header = EntryHeader { kind: EntryKind(*kind), ..entry.header };
        Some((Request { session, number }, Entry { index: entry.index, header, command }))
    };
    decode().ok_or_else(|| strandline_engine::Error::Malformed {
        what: "numbered request",
        offset: 0,
        reason: format!("the entry at index {} is truncated", entry.index),
    })
}

pub(super) fn decode_reply(mut reply: Vec<u8>) -> Result<Vec<u8>> {
    match reply.pop() {
        Some(EXECUTED) => Ok(reply),
        Some(EXPIRED) => Err(Error::SessionExpired),
        Some(REPLY_LOST) => Err(Error::ReplyLost),
        Some(NUMBER_REUSED) => Err(Error::InvalidInput(
            "this request number was already used for a different write; take a new one".into(),
        )),
        _ => Err(Error::Unknown),
    }
}

/// Adds sessions and numbered requests to a machine.
pub(crate) struct ExactlyOnce {
    inner: Box<dyn Machine>,
    keyspaces: Vec<(&'static str, KeyspaceId)>,
    replies: ReplyCache,
}

impl ExactlyOnce {
    pub(crate) fn new(inner: Box<dyn Machine>) -> Self {
        let mut keyspaces = inner.keyspaces().to_vec();
        let id = KeyspaceId(keyspaces.last().map_or(1, |(_, id)| id.0.saturating_add(1)));
        keyspaces.push((REPLIES, id));
        Self { inner, keyspaces, replies: ReplyCache::new(id) }
    }

    /// Executes a request unless it is a retry, appends its reply and returns the status byte.
    fn apply_request(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        out: &mut Vec<u8>,
    ) -> strandline_engine::Result<u8> {
        let (request, entry) = decode_request(entry)?;
        let digest = crc32fast::hash(entry.command) ^ u32::from(entry.header.kind.0);
        Ok(match self.replies.begin(entry.index, request, digest, changes)? {
            RequestState::New => {
                // The reply is stored, so it must not depend on the proposer's buffer or format.
                let mut bytes = Vec::new();
                match entry.header.kind {
                    EntryKind::BATCH => changes.put_batch(entry.command)?,
                    _ => {
                        let reply = ReplyBuffer { bytes: &mut bytes, format: 0 };
                        self.inner.apply(&entry, changes, reply)?;
                    }
                }
                self.replies.record(request, digest, &bytes, changes)?;
                out.extend_from_slice(&bytes);
                EXECUTED
            }
            RequestState::Cached(bytes) => {
                out.extend_from_slice(&bytes);
                EXECUTED
            }
            RequestState::TooLong { .. } | RequestState::Missing => REPLY_LOST,
            RequestState::Mismatch => NUMBER_REUSED,
            RequestState::Expired { .. } => EXPIRED,
        })
    }
}

impl Machine for ExactlyOnce {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &self.keyspaces
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> strandline_engine::Result<()> {
        match entry.header.kind {
            OPEN_SESSION => self.replies.open_session(entry.index, changes),
            NUMBERED => {
                let status = self.apply_request(entry, changes, reply.bytes)?;
                reply.bytes.push(status);
                Ok(())
            }
            _ => self.inner.apply(entry, changes, reply),
        }
    }

    fn state(&self) -> Vec<u8> {
        let mut state = Vec::new();
        self.replies.encode(&mut state);
        state.extend_from_slice(&self.inner.state());
        state
    }

    fn restore(&mut self, state: &[u8]) -> strandline_engine::Result<()> {
        self.inner.restore(self.replies.restore(state)?)
    }

    fn published(&mut self, index: Index) {
        self.inner.published(index);
    }
}
