//! The replicas' table of *ordered sessions*, whose requests are executed in the order of their
//! numbers.
//!
//! Two numbers say what to do with any request of a session:
//!
//! ```text
//!       gets `Expired`      gets its first reply     is executed     gets `Early`
//! ---------------------- | ----------------------- | ----------- | ---------------> number
//!                      oldest                     next
//! ```
//!
//! Each request names the oldest one for which its process still wants a reply. Executing it raises
//! `oldest` to that number. This frees the earlier replies, and keeps a request that the process has
//! given up from taking effect after a later one.
//!
//! A write that succeeds needs no stored reply, because its caller learns only its log index. The
//! requests of a proposal have consecutive indexes, so the table keeps one *span* for all of them:
//!
//! ```text
//! spans: (number 1, index 40), (number 6, index 52)      request 8 was executed at index 54
//! ```
//!
//! Any other reply, such as a conflict or the result of a command, is stored in a row.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use strandline_disk::canary;
use strandline_engine::{Changes, Index, Read, Result};
use strandline_replication::group::Request;

use super::Standing;
use crate::keys::range::Bounds;
use crate::roles::replica::format::{INTERNAL, Input, Label, Outcome, Reply, reply_key};

/// The most sessions. A store normally has one for each node.
const SESSIONS_MAX: usize = 1024;

/// The most spans of all sessions, which take 256 KiB of the saved state. A process needs one for
/// each proposal in flight, and has a few hundred of those if no reply comes for a minute. Beyond
/// the limit, a retry may get `Expired`.
const SPANS_MAX: usize = 1 << 14;

/// Stored replies are deleted once this many numbers are no longer wanted, so that one scan serves
/// several requests.
const DELETED_NUMBERS_MIN: u64 = 64;

/// A request deletes at most this many replies. Their tombstones must fit into its entry beside the
/// largest write.
const DELETED_ROWS_MAX: usize = 1024;

#[derive(Clone, Default)]
pub(super) struct OrderedSessions {
    sessions: BTreeMap<u64, Session>,
    /// The number of spans in all sessions.
    spans: usize,
}

#[derive(Clone, Default)]
struct Session {
    owner: u32,
    /// The index of the last entry that has opened the session or executed one of its requests.
    used: Index,
    /// The lowest number whose reply is known.
    oldest: u64,
    /// The number after the last that was executed or given up.
    next: u64,
    /// No number outside this range has a stored reply.
    stored: Range<u64>,
    /// In ascending order. Each lasts until the following one begins, and the last until `next`.
    spans: VecDeque<Span>,
}

/// The first of some consecutive requests that were executed at consecutive indexes.
#[derive(Clone, Copy)]
struct Span {
    number: u64,
    index: Index,
}

impl Span {
    fn index_of(self, number: u64) -> Index {
        Index(self.index.0.saturating_add(number - self.number))
    }
}

impl OrderedSessions {
    pub(super) fn has(&self, id: u64) -> bool {
        self.sessions.contains_key(&id)
    }

    fn session_of(&self, label: &Label) -> Option<&Session> {
        self.sessions.get(&label.request.session).filter(|session| session.owner == label.owner)
    }

    fn open_session(&mut self, id: u64) -> &mut Session {
        self.sessions.get_mut(&id).expect("the session is open")
    }

    pub(super) fn standing(&self, label: &Label) -> Standing {
        let Some(session) = self.session_of(label) else { return Standing::Past };

        // The numbers from `next` up to the oldest one that the process wants have been given up.
        let due = session.next.max(label.oldest());
        if label.request.number < due {
            Standing::Past
        } else if label.request.number == due || canary!("library/gap-in-session-ignored") {
            Standing::Due
        } else {
            Standing::Early
        }
    }

    pub(super) fn begins_without_reading(&self, label: &Label) -> bool {
        self.standing(label) == Standing::Due
            && self.session_of(label).is_some_and(|session| session.stored.is_empty())
    }

    pub(super) fn may_delete_replies(&self, label: &Label) -> bool {
        self.session_of(label).is_some_and(|Session { oldest, stored, .. }| {
            let unwanted = label.oldest().max(*oldest).saturating_sub(stored.start);
            !stored.is_empty() && (unwanted >= DELETED_NUMBERS_MIN || self.spans >= SPANS_MAX)
        })
    }

    /// Implements [`Sessions::begin`](super::Sessions::begin).
    pub(super) fn begin(
        &mut self,
        index: Index,
        label: &Label,
        changes: &mut Changes<'_>,
    ) -> Result<Option<Reply>> {
        let standing = self.standing(label);
        assert_ne!(standing, Standing::Early, "an early request is refused before it begins");
        if standing == Standing::Past {
            let reply = self.first_reply(label, changes)?;
            return Ok(Some(reply.unwrap_or(Reply::plain(Outcome::Expired, index))));
        }

        let Request { session: id, number } = label.request;
        let session = self.open_session(id);
        session.used = index;
        session.next = number + 1;

        let continues_span = session.spans.back().is_some_and(|span| {
            span.index_of(number) == index || canary!("library/span-covers-other-entries")
        });
        if !continues_span {
            session.spans.push_back(Span { number, index });
            self.spans += 1;
        }
        self.forget_before(id, label.oldest());
        self.limit_spans();

        let session = self.open_session(id);
        if session.oldest.saturating_sub(session.stored.start) >= DELETED_NUMBERS_MIN {
            session.delete_replies(id, session.oldest, DELETED_ROWS_MAX, changes)?;
        }
        Ok(None)
    }

    /// Returns the reply to a request of the past, if that is still known.
    fn first_reply(&self, label: &Label, state: &dyn Read) -> Result<Option<Reply>> {
        let number = label.request.number;
        let Some(session) = self.session_of(label).filter(|session| number >= session.oldest)
        else {
            return Ok(None);
        };

        if session.stored.contains(&number)
            && !canary!("library/stored-reply-ignored")
            && let Some(row) = state.get(INTERNAL, &reply_key(label.request))?
        {
            return Reply::decode(&row).map(Some);
        }

        let begun = session.spans.partition_point(|span| span.number <= number);
        let span = session.spans.range(..begun).next_back();
        Ok(span.map(|span| Reply::plain(Outcome::Done, span.index_of(number))))
    }

    /// Stores the reply to the request that has just been executed, unless its span implies it.
    pub(super) fn finish(
        &mut self,
        label: &Label,
        reply: &Reply,
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        if reply.outcome == Outcome::Done && reply.detail.is_empty() {
            return Ok(());
        }

        let Request { session: id, number } = label.request;
        let Session { stored, next, .. } = self.open_session(id);
        assert_eq!(number + 1, *next, "only the request that has begun last is finished");
        *stored = if stored.start < stored.end { stored.start } else { number }..*next;
        changes.put(INTERNAL, &reply_key(label.request), &reply.encode())
    }

    pub(super) fn predict(&mut self, label: &Label) {
        // The session is missing only under a canary.
        if let Some(session) = self.sessions.get_mut(&label.request.session) {
            session.next = label.request.number + 1;
        }
    }

    /// Forgets the replies to the numbers before `oldest`, and refuses those numbers from now on.
    fn forget_before(&mut self, id: u64, oldest: u64) {
        let session = self.open_session(id);
        assert!(
            oldest <= session.next,
            "a request is forgotten only after a later one is executed"
        );
        session.oldest = session.oldest.max(oldest);

        let begun = session.spans.partition_point(|span| span.number <= session.oldest);
        let ended = begun.saturating_sub(1);
        session.spans.drain(..ended);
        self.spans -= ended;
    }

    /// Makes the session with the most spans forget its first one, if there are too many. This
    /// never changes which requests are executed, because the leader's executor predicts that
    /// without knowing their indexes.
    fn limit_spans(&mut self) {
        if self.spans > SPANS_MAX
            && let Some((id, session)) =
                self.sessions.iter().max_by_key(|(_, session)| session.spans.len())
            && let Some(second) = session.spans.get(1)
        {
            assert!(second.number < session.next, "a span begins with an executed request");
            self.forget_before(*id, second.number);
        }
    }

    pub(super) fn open(
        &mut self,
        index: Index,
        owner: u32,
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        if self.sessions.len() >= SESSIONS_MAX
            && let Some((id, _)) = self.sessions.iter().min_by_key(|(_, session)| session.used)
        {
            self.close(*id, changes)?;
        }

        let session = Session { owner, used: index, oldest: 1, next: 1, ..Session::default() };
        self.sessions.insert(index.0, session);
        Ok(())
    }

    pub(super) fn close(&mut self, id: u64, changes: &mut Changes<'_>) -> Result<()> {
        let mut session = self.sessions.remove(&id).expect("the session is open");
        self.spans -= session.spans.len();
        session.delete_replies(id, session.next, usize::MAX, changes)
    }

    pub(super) fn release(&mut self, received: Request, changes: &mut Changes<'_>) -> Result<()> {
        let id = received.session;

        // The entry names no owner, so it must not decide which request is executed next.
        let next = self.open_session(id).next;
        self.forget_before(id, next.min(received.number + 1));

        let session = self.open_session(id);
        session.delete_replies(id, session.oldest, usize::MAX, changes)
    }

    pub(super) fn unused_since(&self, index: Index) -> impl Iterator<Item = u64> {
        self.sessions.iter().filter(move |(_, session)| session.used < index).map(|(id, _)| *id)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let count = |len: usize| u32::try_from(len).expect("the table is bounded").to_le_bytes();
        out.extend_from_slice(&count(self.sessions.len()));
        for (id, Session { owner, used, oldest, next, stored, spans }) in &self.sessions {
            let words = [*id, used.0, *oldest, *next, stored.start, stored.end];
            out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
            out.extend_from_slice(&owner.to_le_bytes());

            let saved = if canary!("library/spans-not-saved") { 0 } else { spans.len() };
            out.extend_from_slice(&count(saved));
            for Span { number, index } in spans.range(..saved) {
                out.extend_from_slice([*number, index.0].map(u64::to_le_bytes).as_flattened());
            }
        }
    }

    pub(super) fn decode(input: &mut Input<'_>) -> Result<Self> {
        let mut table = Self::default();
        for _ in 0..input.u32()? {
            let id = input.u64()?;
            let mut session = Session {
                used: Index(input.u64()?),
                oldest: input.u64()?,
                next: input.u64()?,
                stored: input.u64()?..input.u64()?,
                owner: input.u32()?,
                spans: VecDeque::new(),
            };
            for _ in 0..input.u32()? {
                session.spans.push_back(Span { number: input.u64()?, index: Index(input.u64()?) });
            }

            table.spans += session.spans.len();
            table.sessions.insert(id, session);
        }
        Ok(table)
    }
}

impl Session {
    /// Deletes the first `count_max` stored replies to the numbers before `end`.
    fn delete_replies(
        &mut self,
        id: u64,
        end: u64,
        count_max: usize,
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        let end = end.min(self.stored.end);
        if end <= self.stored.start {
            return Ok(());
        }

        // The scan begins after the earlier deletions, and so passes none of their tombstones.
        let key = |number| reply_key(Request { session: id, number }).to_vec();
        let bounds = Bounds { start: key(self.stored.start), end: Some(key(end)) };
        let rows = bounds.pairs(changes, INTERNAL).take(count_max);
        let keys = rows.map(|row| row.map(|(key, _)| key)).collect::<Result<Vec<_>>>()?;
        for key in &keys {
            changes.delete(INTERNAL, key)?;
        }

        // If the scan has stopped early, the deleted rows have covered at least that many numbers.
        self.stored.start =
            if keys.len() < count_max { end } else { self.stored.start + keys.len() as u64 };
        Ok(())
    }
}
