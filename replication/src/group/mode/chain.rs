//! The leader's side of the route `chain`: which members form the chain, and what is sent down it.
//!
//! In a chain, the leader sends each entry once, and each member passes it to the next. `ModeLayer`
//! calls `route` for every message of the leader, and `Leader` calls `relink` on every tick.
//!
//! Raft produces separate appends for each member, and the flow control of each member splits the
//! entries at different points. The chain needs one stream instead. The first append that contains
//! a new entry therefore sends it to all members of the chain, and the entry is removed from the
//! appends for the other members. A member may thus get entries before Raft meant to send them,
//! which is harmless.
//!
//! Only members that keep up belong to the chain. One that refuses an append, stalls or is
//! suspected leaves it, catches up directly from the leader, and is then linked in again.

use std::collections::BTreeMap;

use strandline_engine::Entry;

use super::ModeMessage;
use crate::group::{LogId, NodeId, PeerMessage};
use crate::{Body, Envelope, Index, ReplicaId, Term};

/// A member leaves the chain after this many election timeouts without progress.
const STALL_TIMEOUTS: u64 = 2;
/// The link into a stalled member is avoided for this many election timeouts.
const AVOID_TIMEOUTS: u64 = 16;
/// The time for which a link is avoided doubles with each further stall on it, at most this many
/// times: 16, 32 and so on up to 512 election timeouts. Each new try of a link that silently drops
/// everything costs another stall.
const AVOID_DOUBLINGS_MAX: u32 = 5;

/// A member that is reachable and to which Raft pipelines appends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) id: ReplicaId,
    pub(super) stalled_ticks: u64,
    pub(super) is_caught_up: bool,
    /// The end of the leader's log, if the member has acknowledged all of it.
    pub(super) complete_at: Option<LogId>,
}

/// A link on which a member has stalled.
#[derive(Clone, Copy, Debug, Default)]
struct Avoided {
    until_tick: u64,
    stalls: u32,
}

/// The chain of one leader in one term.
#[derive(Debug, Default)]
pub(super) struct Chain {
    /// The members from head to tail, without the leader.
    members: Vec<ReplicaId>,
    /// The last entry that was sent down the chain.
    sent: LogId,
    /// The last entry that was sent to each member outside the chain.
    sent_directly: BTreeMap<ReplicaId, LogId>,
    /// An append without entries. It waits for the end of the driver's pass (see `Input`), because
    /// a later append with entries would make it unnecessary.
    empty_append: Option<Envelope>,
    /// By upstream and downstream node.
    avoided: BTreeMap<(NodeId, NodeId), Avoided>,
}

impl Chain {
    pub(super) fn members(&self) -> &[ReplicaId] {
        &self.members
    }

    /// Routes a message of this term. Returns the message to send now, if any.
    pub(super) fn route(&mut self, mut envelope: Envelope) -> Option<(NodeId, PeerMessage)> {
        let direct =
            |envelope: Envelope| Some((NodeId::hosting(envelope.to), PeerMessage::Raft(envelope)));
        let Body::Append { previous, previous_term, entries, .. } = &mut envelope.message.body
        else {
            return direct(envelope);
        };

        let end = end_of(*previous, *previous_term, entries);
        if !self.members.contains(&envelope.to) {
            self.sent_directly.insert(envelope.to, end);
            return direct(envelope);
        }

        // Remove the entries that an append for another member has already sent down the chain.
        if *previous < self.sent.index {
            let known = usize::try_from(self.sent.index.0 - previous.0).unwrap_or(usize::MAX);
            entries.drain(..known.min(entries.len()));
            *previous = self.sent.index;
            *previous_term = Term(self.sent.term);
        }
        if entries.is_empty() {
            // An empty append carries the commit index and reveals lost appends. It must take the
            // chain too, or it would overtake the entries there and be refused.
            self.empty_append = Some(envelope);
            return None;
        }

        assert!(end.index > self.sent.index, "each entry is sent down the chain once");
        self.sent = end;
        self.empty_append = None;
        ModeMessage::relay(envelope, &self.members)
    }

    /// Returns the message that has waited for the end of the pass.
    pub(super) fn flush(&mut self) -> Option<(NodeId, PeerMessage)> {
        ModeMessage::relay(self.empty_append.take()?, &self.members)
    }

    /// Takes a member out of the chain, so that Raft can repair its log directly.
    pub(super) fn remove(&mut self, id: ReplicaId) {
        if let Some(position) = self.members.iter().position(|member| *member == id) {
            self.members.remove(position);
            self.sent_directly.insert(id, self.sent);
        }
    }

    /// Links `healthy` in the given order, as far as the links allow. `is_cut` tells whether one of
    /// two nodes cannot reach the other.
    pub(super) fn relink(
        &mut self,
        leader: NodeId,
        healthy: &[Member],
        (tick, election_ticks): (u64, u64),
        is_cut: impl Fn(NodeId, NodeId) -> bool,
    ) {
        self.remove_stalled(leader, healthy, tick, election_ticks);

        let mut wanted = Vec::new();
        for member in healthy {
            let position = member.complete_at.or(self.sent_directly.get(&member.id).copied());
            let position = position.filter(|_| member.is_caught_up);
            // An empty chain has no stream yet, so it continues from where its first member is.
            if self.members.is_empty() && wanted.is_empty() {
                self.sent = position.unwrap_or(self.sent);
            }
            // A member joins only if the last entry sent to it is the last one sent down the chain.
            // If it were behind, the next append would leave a gap in its log.
            if self.members.contains(&member.id) || position == Some(self.sent) {
                wanted.push(member.id);
            }
        }

        let is_usable = |from: NodeId, to: NodeId| {
            let is_avoided =
                self.avoided.get(&(from, to)).is_some_and(|link| tick < link.until_tick);
            !is_avoided && !is_cut(from, to)
        };
        let order = arrange(leader, wanted, is_usable);

        for id in std::mem::replace(&mut self.members, order) {
            self.sent_directly.insert(id, self.sent);
        }
        self.sent_directly.retain(|id, _| healthy.iter().any(|member| member.id == *id));
    }

    /// Cuts the chain before the first stalled member. Either that member or the link to it has
    /// failed. The members after it cannot be judged, because nothing reaches them.
    fn remove_stalled(&mut self, leader: NodeId, healthy: &[Member], tick: u64, election: u64) {
        let is_stalled = |id: &ReplicaId| {
            healthy
                .iter()
                .any(|member| member.id == *id && member.stalled_ticks > STALL_TIMEOUTS * election)
        };
        let Some(first) = self.members.iter().position(is_stalled) else { return };
        let upstream = self.members[..first].last().map_or(leader, |id| NodeId::hosting(*id));
        let link =
            self.avoided.entry((upstream, NodeId::hosting(self.members[first]))).or_default();
        link.until_tick = tick + ((AVOID_TIMEOUTS * election) << link.stalls);
        link.stalls = (link.stalls + 1).min(AVOID_DOUBLINGS_MAX);
        for id in self.members.split_off(first) {
            self.sent_directly.insert(id, self.sent);
        }
    }
}

/// The last entry of an append that follows `previous`.
fn end_of(previous: Index, previous_term: Term, entries: &[bytes::Bytes]) -> LogId {
    let term_of = |entry: &bytes::Bytes| {
        Entry::decode(Index(0), entry).expect("the leader's log has valid entries").header.term
    };
    LogId {
        index: Index(previous.0 + entries.len() as u64),
        term: entries.last().map_or(previous_term.0, term_of),
    }
}

/// Orders the members into a chain. Each is inserted at the last position at which the links to
/// both neighbours are usable. A member that fits nowhere is tried again after the others, and is
/// otherwise left out.
fn arrange(
    leader: NodeId,
    mut members: Vec<ReplicaId>,
    is_usable: impl Fn(NodeId, NodeId) -> bool,
) -> Vec<ReplicaId> {
    let mut chain: Vec<ReplicaId> = Vec::with_capacity(members.len());
    for _ in 0..2 {
        members.retain(|&id| {
            let node = NodeId::hosting(id);
            let fits = |&at: &usize| {
                let before = chain[..at].last().map_or(leader, |id| NodeId::hosting(*id));
                let after = chain.get(at).map(|id| NodeId::hosting(*id));
                is_usable(before, node) && after.is_none_or(|after| is_usable(node, after))
            };
            let position = (0..=chain.len()).rev().find(fits);
            position.inspect(|at| chain.insert(*at, id)).is_none()
        });
    }
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_cut_link_leaves_no_member_out() {
        // The columns are the cut link and the resulting chain. `(0, 0)` cuts nothing.
        let table = [
            ((0, 0), [2, 3, 4, 5]),
            ((2, 3), [2, 4, 5, 3]),
            ((3, 4), [4, 2, 3, 5]),
            ((4, 5), [2, 5, 3, 4]),
        ];
        for ((one, other), expected) in table {
            let is_usable =
                |a: NodeId, b: NodeId| ![(one, other), (other, one)].contains(&(a.0, b.0));
            let chain = arrange(NodeId(1), (2..=5).map(ReplicaId).collect(), is_usable);
            assert_eq!(chain, expected.map(ReplicaId), "link {one}-{other} is cut");
        }
    }
}
