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
//!
//! Every attempt of a request is in the log, and a subscriber must see only the one that was
//! executed. The index of each other attempt is therefore stored next to the cached replies.

use strandline_engine::{
    Changes, Db, Entry, EntryHeader, EntryKind, GrowthCheck, Index, KeyspaceId,
};
use strandline_replication::Request;
use strandline_replication::group::{Machine, ReplyBuffer, ReplyCache, RequestState};

use crate::{Error, Result};

pub(super) const OPEN_SESSION: EntryKind = EntryKind(18);
pub(super) const NUMBERED: EntryKind = EntryKind(19);

/// The keyspace of the cached replies. It follows the inner machine's keyspaces.
const REPLIES: &str = "replies";

/// The index of a skipped attempt is stored in the slot `index % SKIPPED_SLOTS`. Reusing the slots
/// bounds their space, and affects only a subscriber that is this many entries behind.
const SKIPPED_SLOTS: u64 = 1 << 20;

const EXECUTED: u8 = 0;
const EXPIRED: u8 = 1;
const REPLY_LOST: u8 = 2;
const NUMBER_REUSED: u8 = 3;

/// Numbers the requests of one client. It is valid on every node, and after restarts.
///
/// The group remembers the session's 128 highest numbers, so up to 128 requests may be in flight. A
/// [`Request`] is plain data. If you save it before sending it, you can safely retry it after your
/// own program has crashed.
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

/// The key of the slot for `index`. It is shorter than the keys of cached replies.
fn skipped_key(index: Index) -> [u8; 4] {
    u32::try_from(index.0 % SKIPPED_SLOTS).expect("a slot number fits 32 bits").to_le_bytes()
}

/// Returns whether the numbered entry at `index`, which must be applied, had no effect.
///
/// # Errors
///
/// [`Error::Trimmed`] if a later entry has taken the slot, or a storage error.
pub(super) fn was_skipped(db: &Db, index: Index) -> Result<bool> {
    let Some(keyspace) = db.keyspace(REPLIES) else { return Ok(false) };
    let slot = db.get(keyspace, &skipped_key(index))?;
    match slot.and_then(|slot| slot.first_chunk().copied()).map_or(0, u64::from_le_bytes) {
        later if later > index.0 => Err(Error::Trimmed { first: Index(later - SKIPPED_SLOTS + 1) }),
        skipped => Ok(skipped == index.0),
    }
}

/// Adds sessions and numbered requests to a machine.
pub(crate) struct ExactlyOnce {
    inner: Box<dyn Machine>,
    keyspaces: Vec<(&'static str, KeyspaceId)>,
    /// The keyspace of `replies` and of the skipped attempts.
    own_keyspace: KeyspaceId,
    replies: ReplyCache,
}

impl ExactlyOnce {
    pub(crate) fn new(inner: Box<dyn Machine>) -> Self {
        let mut keyspaces = inner.keyspaces().to_vec();
        let id = KeyspaceId(keyspaces.last().map_or(1, |(_, id)| id.0.saturating_add(1)));
        keyspaces.push((REPLIES, id));
        Self { inner, keyspaces, own_keyspace: id, replies: ReplyCache::new(id) }
    }

    /// Runs the inner machine, and fails if it wrote to a keyspace that it has not declared. The
    /// engine would discard such a write although the command is acknowledged.
    fn apply_inner(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> strandline_engine::Result<()> {
        let start = changes.savepoint();
        self.inner.apply(entry, changes, reply)?;
        match changes.written_keyspaces(start).find(|id| *id >= self.own_keyspace) {
            Some(id) => Err(strandline_engine::Error::UnknownKeyspace {
                keyspace: format!("{}, which Machine::keyspaces does not declare", id.0),
            }),
            None => Ok(()),
        }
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
        let state = self.replies.begin(entry.index, request, digest, changes)?;
        if state != RequestState::New {
            let index = entry.index;
            changes.put(self.own_keyspace, &skipped_key(index), &index.0.to_le_bytes())?;
        }
        Ok(match state {
            RequestState::New => {
                // The reply is stored, so it must not depend on the proposer's buffer or format.
                let mut bytes = Vec::new();
                match entry.header.kind {
                    EntryKind::BATCH => changes.put_batch(entry.command)?,
                    _ => {
                        let reply = ReplyBuffer { bytes: &mut bytes, format: 0 };
                        self.apply_inner(&entry, changes, reply)?;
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

    fn growth_check(&self) -> GrowthCheck {
        // Sessions and their cached replies are bounded, so only the enclosed write counts.
        let inner = self.inner.growth_check();
        Box::new(move |entry| match entry.header.kind {
            OPEN_SESSION => false,
            NUMBERED => decode_request(entry).map_or(true, |(_, write)| write.may_grow(&inner)),
            _ => inner(entry),
        })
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
            _ => self.apply_inner(entry, changes, reply),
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
