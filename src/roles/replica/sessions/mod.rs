//! Sessions, which make each request of a process take effect at most once and in order. See
//! section 6.3 of the Raft dissertation.
//!
//! | module | runs in | purpose |
//! |---|---|---|
//! | [`client`] | the writing process | numbers the requests, and decides which to repeat |
//! | this one | every replica | passes each request to the table for its [kind](SessionKind) of session |
//! | [`ordered`] | every replica | the table of ordered sessions |
//! | [`upkeep`] | both | opens and closes sessions, and removes stored replies |
//!
//! The table of bitmap sessions is the replication crate's `ReplyCache`. No process opens such a
//! session, but the log of an earlier release can still have its entries.

pub(super) mod client;
mod ordered;
pub(super) mod upkeep;

use strandline_engine::{Changes, Index, Result};
use strandline_replication::group::{ReplyCache, Request, RequestState};

use self::ordered::OrderedSessions;
use super::format::{INTERNAL, Input, Label, Outcome, Reply, SessionKind, malformed};

/// The relation of a request to those that its session has executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It is the next to be executed.
    Due,
    /// It has reached the log before its predecessor. The proposer does not wait for one request
    /// before it sends the next, and an election can lose the first but not the second.
    Early,
    /// It was executed or given up, or its session is closed.
    Past,
}

/// The open sessions of a store. This is replicated state, which only log entries change.
#[derive(Clone)]
pub(super) struct Sessions {
    bitmap: ReplyCache,
    ordered: OrderedSessions,
}

impl Sessions {
    pub(super) fn new() -> Self {
        let bitmap = ReplyCache::new(INTERNAL).keeping_long_replies();
        Self { bitmap, ordered: OrderedSessions::default() }
    }

    pub(super) fn standing(&self, label: &Label) -> Standing {
        if label.kind == SessionKind::Ordered {
            return self.ordered.standing(label);
        }

        if label.position > 0 && self.bitmap.leaves_gap(label.request) {
            Standing::Early
        } else if self.bitmap.is_new(label.request) {
            Standing::Due
        } else {
            Standing::Past
        }
    }

    /// Returns whether [`begin`](Self::begin) would neither look up nor delete a stored reply.
    pub(super) fn begins_without_reading(&self, label: &Label) -> bool {
        label.kind == SessionKind::Ordered && self.ordered.begins_without_reading(label)
    }

    /// Returns whether [`begin`](Self::begin) may read after it has changed the table.
    pub(super) fn may_fail_midway(&self, label: &Label) -> bool {
        label.kind != SessionKind::Ordered || self.ordered.may_delete_replies(label)
    }

    /// Makes a change. If that `may_fail`, it first copies the table, to restore it after an error.
    pub(super) fn undoing_if<T>(
        &mut self,
        may_fail: bool,
        change: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let before = may_fail.then(|| self.clone());
        let outcome = change(self);
        if let Some(before) = before.filter(|_| outcome.is_err()) {
            *self = before;
        }
        outcome
    }

    /// Starts a request that is not early, in the entry at `index`. Returns its reply if it must
    /// not be executed. Otherwise the caller executes it, and calls [`finish`](Self::finish).
    pub(super) fn begin(
        &mut self,
        index: Index,
        label: &Label,
        changes: &mut Changes<'_>,
    ) -> Result<Option<Reply>> {
        if label.kind == SessionKind::Ordered {
            return self.ordered.begin(index, label, changes);
        }

        match self.bitmap.begin(index, label.request, label.owner, changes)? {
            RequestState::New => Ok(None),
            RequestState::Cached(first_reply) => Reply::decode(&first_reply).map(Some),
            RequestState::TooLong { .. } => Err(malformed("a cached reply is too long".into())),
            RequestState::Missing | RequestState::Mismatch | RequestState::Expired { .. } => {
                Ok(Some(Reply::plain(Outcome::Expired, index)))
            }
        }
    }

    /// Remembers the reply to a request that has been executed.
    pub(super) fn finish(
        &mut self,
        label: &Label,
        reply: &Reply,
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        match label.kind {
            SessionKind::Ordered => self.ordered.finish(label, reply, changes),
            SessionKind::Bitmap => {
                self.bitmap.record(label.request, label.owner, &reply.encode(), changes)
            }
        }
    }

    /// Uses up the number of a request in a copy of the table, which afterwards serves only for
    /// [`standing`](Self::standing).
    pub(super) fn predict(&mut self, label: &Label) {
        self.ordered.predict(label);
    }

    /// Opens the session that is named by `index`. If the table is full, it closes the least
    /// recently used one.
    pub(super) fn open(
        &mut self,
        kind: SessionKind,
        index: Index,
        owner: u32,
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        match kind {
            SessionKind::Ordered => self.ordered.open(index, owner, changes),
            SessionKind::Bitmap => self.bitmap.open_session(index, changes),
        }
    }

    /// Closes a session of either kind, if it is open, and deletes its replies.
    fn close(&mut self, session: u64, changes: &mut Changes<'_>) -> Result<()> {
        if self.ordered.has(session) {
            self.ordered.close(session, changes)
        } else {
            self.bitmap.close_session(session, changes)
        }
    }

    /// Deletes the replies up to the request `received`.
    fn release(&mut self, received: Request, changes: &mut Changes<'_>) -> Result<()> {
        if self.ordered.has(received.session) {
            self.ordered.release(received, changes)
        } else {
            self.bitmap.release(received, changes)
        }
    }

    /// Returns the sessions that no entry from `index` on has used.
    fn unused_since(&self, index: Index) -> impl Iterator<Item = u64> {
        self.bitmap.sessions_unused_since(index).chain(self.ordered.unused_since(index))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.bitmap.encode(out);
        self.ordered.encode(out);
    }

    pub(super) fn decode(input: &mut Input<'_>, has_ordered: bool) -> Result<Self> {
        let mut sessions = Self::new();
        input.0 = sessions.bitmap.restore(input.0)?;
        if has_ordered {
            sessions.ordered = OrderedSessions::decode(input)?;
        }
        Ok(sessions)
    }
}
