//! Logs large entries in fragments, so that a large write cannot cause an election.
//!
//! A replica handles no heartbeat while it copies an entry to its log or into a message. The leader
//! therefore appends no command of more than twice [`fragment_len`](crate::Options::fragment_len)
//! as one entry. It first appends the bytes of such a command as fragment entries, and then a short
//! `JOIN` entry in the command's place. The [engine](strandline_engine::Join) executes the whole
//! command when it applies the `JOIN`. Fragments without a `JOIN` have no effect.
//!
//! ```text
//! proposal:  A  LARGE  B          log:  fragment  x  fragment  y  fragment  A  JOIN  B
//! ```
//!
//! Only a few fragments are uncommitted at a time, so other proposals (`x`, `y`) pass between them
//! without a long wait. These rules keep that safe:
//!
//! - The fragments and the `JOIN` are appended in one term. Every log that has the `JOIN` then has
//!   the fragments too.
//! - One proposal is in progress at a time. If it is given up, the leader appends a *discard*
//!   entry, which deletes its fragments, before the next proposal starts.
//! - A proposal does not pass an earlier one from the same [`Source`]. An executor's round has read
//!   the changes of the rounds before it, and a client expects the order of its proposals.
//!
//! `GroupMember` queues such proposals in the `Fragmenter`, and asks it for the next entries after
//! each batch of inputs. The `Fragmenter` appends nothing itself.

use std::collections::VecDeque;

use strandline_engine::{
    ENTRY_HEADER_LEN, Engine, Entry, EntryHeader, Index, Join, discard_entry, fragment_entry,
};

use crate::RaftReplica;
use crate::group::{NodeId, Proposal};

/// The most fragments that are appended and not committed. A small write waits for at most these.
const UNCOMMITTED_MAX: usize = 4;

/// Proposers are told to keep waiting for at most this long while a large entry is appended,
/// applied or flushed without visible progress. The limit lets them notice a hung disk.
pub(in crate::group) const APPLY_US_MAX: u64 = 60_000_000;

/// The origin of a proposal. Proposals from one source are logged in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Source {
    /// The rounds of this node's executor.
    Executor,
    /// A client of this node.
    Client(u64),
    /// All clients of another node.
    Peer(NodeId),
}

/// A proposal that has a large entry, or that waits behind one.
#[derive(Debug)]
struct Waiting {
    proposal: Proposal,
    source: Source,
    /// The only term in which it may be appended.
    term: u64,
    len: usize,
}

/// The next step for the first waiting proposal.
#[derive(Debug)]
pub(in crate::group) enum Step {
    /// Append this entry, and call [`Fragmenter::appended`] or [`Fragmenter::give_up`].
    Append(Vec<u8>),
    /// All fragments are in the log. [Take the proposal](Fragmenter::finish) and append its
    /// entries.
    Finish,
    /// Too many fragments are uncommitted, or no proposal waits.
    Wait,
}

/// The proposals that a leader logs in fragments.
#[derive(Debug, Default)]
pub(in crate::group) struct Fragmenter {
    fragment_len: usize,
    queue: VecDeque<Waiting>,
    /// For each large entry of the first proposal whose fragments have begun: its position in the
    /// proposal, and its future `JOIN`. `Join::len` counts only the bytes appended so far.
    joins: Vec<(usize, Join)>,
    /// The term in which the log has fragments that will never be joined, until the discard entry
    /// is appended.
    abandoned_in: Option<u64>,
    /// The indexes of the fragments that may not be committed, oldest first.
    uncommitted: VecDeque<Index>,
    /// The last fragment or join in this replica's log, and when it was first seen there.
    last_seen: Index,
    last_seen_us: u64,
    /// The first tick at which an entry was waiting to be appended. Each append resets it.
    waiting_since_us: Option<u64>,
}

impl Fragmenter {
    pub(in crate::group) fn new(fragment_len: u32) -> Self {
        Self { fragment_len: fragment_len as usize, ..Self::default() }
    }

    /// The length of the longest entry that is appended whole.
    pub(in crate::group) fn entry_len_max(&self) -> usize {
        ENTRY_HEADER_LEN + 2 * self.fragment_len
    }

    /// Whether neither a proposal nor a discard entry waits to be appended.
    pub(in crate::group) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.abandoned_in.is_none()
    }

    /// Whether the next entry to append discards the fragments of a proposal that was given up.
    pub(in crate::group) fn is_discarding(&self) -> bool {
        self.abandoned_in.is_some()
    }

    /// Whether nothing could be appended for so long that the waiting proposals must be given up.
    pub(in crate::group) fn is_stuck(&self, now_us: u64) -> bool {
        self.waiting_since_us.is_some_and(|since| now_us >= since + APPLY_US_MAX)
    }

    /// Whether a proposal from `source` waits here.
    pub(in crate::group) fn has_source(&self, source: Source) -> bool {
        self.queue.iter().any(|waiting| waiting.source == source)
    }

    /// Whether a proposal with these entries must be [queued](Self::push) instead of appended.
    pub(in crate::group) fn takes(&self, entries: &[Vec<u8>], source: Source) -> bool {
        entries.iter().any(|entry| entry.len() > self.entry_len_max()) || self.has_source(source)
    }

    /// Returns upper bounds for the number and the bytes of the entries that the next step appends.
    pub(in crate::group) fn next_size(&self) -> (usize, usize) {
        let entries = self.queue.front().map_or(&[][..], |first| &first.proposal.entries);
        let whole = entries.iter().map(Vec::len).filter(|len| *len <= self.entry_len_max());
        (entries.len().max(1), self.entry_len_max() + whole.sum::<usize>())
    }

    /// The bytes of the waiting proposals.
    pub(in crate::group) fn len(&self) -> usize {
        self.queue.iter().map(|waiting| waiting.len).sum()
    }

    /// Queues a proposal with valid entries, to be appended in `term`.
    pub(in crate::group) fn push(&mut self, proposal: Proposal, source: Source, term: u64) {
        let len = proposal.entries.iter().map(Vec::len).sum();
        self.queue.push_back(Waiting { proposal, source, term, len });
    }

    /// Removes the first proposal unless it is for `term`, the term in which this replica leads
    /// now. No discard entry is needed, because the first entry of a later term discards the
    /// fragments.
    pub(in crate::group) fn take_outdated(
        &mut self,
        term: Option<u64>,
    ) -> Option<(Proposal, Source)> {
        if self.abandoned_in != term {
            self.abandoned_in = None;
        }

        if Some(self.queue.front()?.term) == term {
            return None;
        }

        let outdated = self.queue.pop_front()?;
        self.joins.clear();
        self.uncommitted.clear();
        Some((outdated.proposal, outdated.source))
    }

    /// Returns what to append next. `committed` is the commit index.
    pub(in crate::group) fn next(&mut self, db: &Engine, committed: Index) -> Step {
        // A discard deletes all stored fragments, so it must precede those of the next entry.
        if self.abandoned_in.is_some() {
            return Step::Append(discard_entry());
        }
        if self.queue.is_empty() {
            return Step::Wait;
        }

        self.uncommitted.retain(|index| *index > committed);
        if !self.start_next_entry(db) {
            self.uncommitted.clear();
            return Step::Finish;
        }
        if self.uncommitted.len() >= UNCOMMITTED_MAX {
            return Step::Wait;
        }

        let may_grow = self.joins.last().is_some_and(|(_, join)| join.may_grow);
        Step::Append(fragment_entry(self.next_bytes(), may_grow))
    }

    /// Moves on to the next large entry if the current one is complete. Returns whether a fragment
    /// is left to append.
    fn start_next_entry(&mut self, db: &Engine) -> bool {
        if !self.next_bytes().is_empty() {
            return true;
        }

        let entries = &self.queue[0].proposal.entries;
        let start = self.joins.last().map_or(0, |(position, _)| position + 1);
        let is_large = |position: &usize| entries[*position].len() > self.entry_len_max();
        let Some(position) = (start..entries.len()).find(is_large) else { return false };

        let kind = header(&entries[position]).kind;
        let may_grow = db.may_grow(&entries[position]);
        self.joins.push((position, Join { may_grow, kind, first: Index(0), count: 0, len: 0 }));
        true
    }

    /// The bytes of the current entry's next fragment. They are empty if it is complete.
    fn next_bytes(&self) -> &[u8] {
        let Some((position, join)) = self.joins.last() else { return &[] };
        let entry = &self.queue[0].proposal.entries[*position];
        let rest = &entry[ENTRY_HEADER_LEN + join.len as usize..];
        &rest[..rest.len().min(self.fragment_len)]
    }

    /// Notes that the entry of the last [`Step::Append`] is in the log at `index`.
    pub(in crate::group) fn appended(&mut self, index: Index) {
        self.waiting_since_us = None;
        if self.abandoned_in.take().is_some() {
            return;
        }

        let len = u32::try_from(self.next_bytes().len()).expect("a fragment is bounded");
        let (_, join) = self.joins.last_mut().expect("a fragment belongs to an entry");
        if join.count == 0 {
            join.first = index;
        }
        join.count += 1;
        join.len += len;
        assert!(
            self.uncommitted.back().is_none_or(|earlier| *earlier < index),
            "the fragments of a command are logged in their order"
        );
        self.uncommitted.push_back(index);
    }

    /// Removes the first proposal, because its next fragment was refused or has waited too long.
    pub(in crate::group) fn give_up(&mut self) -> Option<(Proposal, Source)> {
        let Waiting { proposal, source, term, .. } = self.queue.pop_front()?;
        if self.joins.drain(..).any(|(_, join)| join.count > 0) {
            self.abandon(term);
        }
        self.uncommitted.clear();
        Some((proposal, source))
    }

    /// Removes the first proposal after a [`Step::Finish`], with a `JOIN` for each large entry. Also
    /// returns whether it has fragments, which must be [abandoned](Self::abandon) if it is refused.
    pub(in crate::group) fn finish(&mut self) -> (Proposal, Source, bool) {
        assert!(self.abandoned_in.is_none(), "abandoned fragments are discarded before a `JOIN`");

        let Waiting { mut proposal, source, .. } =
            self.queue.pop_front().expect("one has finished");
        self.waiting_since_us = None;

        let has_fragments = !self.joins.is_empty();
        for (position, join) in self.joins.drain(..) {
            let entry = &mut proposal.entries[position];
            assert_eq!(ENTRY_HEADER_LEN + join.len as usize, entry.len(), "no fragment is missing");
            *entry = join.encode(header(entry));
        }
        (proposal, source, has_fragments)
    }

    /// Notes that the log has fragments of `term` that will never be joined.
    pub(in crate::group) fn abandon(&mut self, term: u64) {
        self.abandoned_in = Some(term);
    }

    /// Returns whether a large entry is making progress on this replica, which may be a follower.
    /// Writes then take longer, and their proposers should not give up. Call it on every tick.
    pub(in crate::group) fn is_progressing(&mut self, replica: &RaftReplica, now_us: u64) -> bool {
        self.waiting_since_us =
            (!self.is_idle()).then_some(self.waiting_since_us.unwrap_or(now_us));

        let last = replica.last_fragmented();
        if last != self.last_seen {
            self.last_seen = last;
            self.last_seen_us = now_us;
            return true;
        }

        let is_applying = replica.applied() < last.min(replica.committed());
        let is_flushing = replica.engine().flushed() < last && replica.engine().stalled();
        let is_waiting = self.waiting_since_us.is_some_and(|since| now_us < since + APPLY_US_MAX);
        is_waiting || (is_applying || is_flushing) && now_us < self.last_seen_us + APPLY_US_MAX
    }
}

fn header(entry: &[u8]) -> EntryHeader {
    Entry::decode(Index(0), entry).expect("the entry was checked before it was queued").header
}
