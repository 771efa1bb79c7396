//! A member's side of the route `chain`: passes appends down and acknowledgements up.
//!
//! A member knows nothing about the chain's order. Each append lists the recipients that remain,
//! and acknowledgements return to whichever node delivered the latest append.

use strandline_disk::canary;

use super::{LIST_LEN_MAX, ModeMessage, RelayedAck};
use crate::group::{NodeId, PeerMessage};
use crate::{Body, Envelope, Index, ReplicaId, Term};

/// An acknowledgement is dropped after this many hops. While the chain is being re-linked, two
/// members can each take the other for their upstream.
const HOPS_MAX: u8 = 32;

#[derive(Debug, Default)]
pub(super) struct Relay {
    /// The node that relayed the latest append, and the term of that append.
    upstream: Option<(NodeId, Term)>,
    /// The acknowledgements that leave together at the end of the pass.
    acks: Vec<(NodeId, RelayedAck)>,
}

impl Relay {
    /// Passes an append on. This happens before the member has checked or synced it, so the syncs
    /// along the chain overlap.
    pub(super) fn forward(
        &mut self,
        from: NodeId,
        append: &Envelope,
        rest: &[ReplicaId],
    ) -> Option<(NodeId, PeerMessage)> {
        if self.upstream.is_none_or(|(_, term)| term <= append.message.term) {
            self.upstream = Some((from, append.message.term));
        }
        if canary!("group/relay-acknowledges-for-downstream") {
            for id in rest {
                self.acknowledge_for(*id, append);
            }
        }
        ModeMessage::relay(append.clone(), rest)
    }

    /// Records that the leader sends appends directly.
    pub(super) fn leave(&mut self) {
        self.upstream = None;
    }

    /// Whether `envelope` is an acknowledgement that must travel up the chain.
    pub(super) fn carries(&self, envelope: &Envelope) -> bool {
        matches!(envelope.message.body, Body::Appended { .. })
            && self.upstream.is_some_and(|(_, term)| term == envelope.message.term)
    }

    /// Queues an acknowledgement for the upstream node, or for the leader if there is none.
    pub(super) fn pass_up(&mut self, RelayedAck { envelope, hops }: RelayedAck) {
        let upstream = self.upstream.filter(|(_, term)| *term == envelope.message.term);
        let to = upstream.map_or(NodeId::hosting(envelope.to), |(node, _)| node);
        if hops < HOPS_MAX {
            self.acks.push((to, RelayedAck { envelope, hops: hops + 1 }));
        }
    }

    pub(super) fn flush(&mut self, messages: &mut Vec<(NodeId, PeerMessage)>) {
        while let Some(&(to, _)) = self.acks.first() {
            let same = self.acks.extract_if(.., |(node, _)| *node == to);
            let acks = same.take(LIST_LEN_MAX).map(|(_, ack)| ack).collect();
            messages.push((to, PeerMessage::Mode(ModeMessage::Acks(acks))));
        }
    }

    /// Only for a canary, a deliberate bug: acknowledges an append on behalf of a downstream
    /// member, which may never get it.
    fn acknowledge_for(&mut self, id: ReplicaId, append: &Envelope) {
        let Body::Append { previous, entries, .. } = &append.message.body else { return };
        let last = Index(previous.0 + u64::try_from(entries.len()).unwrap_or(0));
        let mut envelope = Envelope { from: id, to: append.from, ..append.clone() };
        envelope.message.body = Body::Appended { last, committed: Index(0) };
        self.pass_up(RelayedAck { envelope, hops: 0 });
    }
}
