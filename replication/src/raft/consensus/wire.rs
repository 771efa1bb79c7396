//! Converts messages and entries to and from the types of raft-rs.
//!
//! Our `Message` has fields and kinds that raft-rs lacks. `Consensus` calls `encode` for each
//! message that raft-rs emits, and `decode` for each one that it passes in. Neither function deals
//! with the bytes on the network; `group/message/` does.

use bytes::Bytes;
use raft_rs::CAMPAIGN_TRANSFER;
use raft_rs::eraftpb::{Entry, EntryType, Message as Raw, MessageType};
use strandline_engine::{EntryHeader, EntryKind, Index};

use super::Consensus;
use crate::raft::message::{Body, Message, SnapshotBody, VoteKind};
use crate::{Membership, ReplicaId, Term};

impl Consensus {
    /// The log payload for an entry that raft-rs generated: a header with an empty command. Such an
    /// entry either starts a term, with the term's random mark in `seed`, or ends a joint
    /// membership.
    pub(super) fn generated_entry(&self, entry: &Entry) -> Bytes {
        let (kind, seed) = match entry.get_entry_type() {
            EntryType::EntryNormal => (EntryKind::NOOP, self.mark(entry.term)),
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => (EntryKind::MEMBERSHIP, 0),
        };
        let header = EntryHeader { term: entry.term, seed, ..EntryHeader::of_kind(kind) };
        Bytes::copy_from_slice(&header.encode())
    }

    /// Converts an outgoing message. Returns `None` if it is not to be sent.
    pub(super) fn encode(&self, mut raw: Raw) -> Option<(ReplicaId, Message)> {
        let committed = Index(raw.commit);
        let committed_term = Term(raw.commit_term);
        let context = raw.context.clone();
        let vote_kind = match raw.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => {
                VoteKind::Pre
            }
            _ => VoteKind::Real,
        };

        let body = match raw.get_msg_type() {
            MessageType::MsgAppend => {
                let entries = raw.take_entries().into_iter().map(|entry| self.payload(entry));
                Body::Append {
                    previous: Index(raw.index),
                    previous_term: Term(raw.log_term),
                    committed,
                    entries: entries.collect::<Option<_>>()?,
                }
            }
            MessageType::MsgAppendResponse if raw.reject => Body::AppendRefused {
                previous: Index(raw.index),
                hint: Index(raw.reject_hint),
                hint_term: Term(raw.log_term),
                committed,
            },
            MessageType::MsgAppendResponse => Body::Appended { last: Index(raw.index), committed },
            // The replica fills in `lease_ticks`.
            MessageType::MsgHeartbeat => Body::Heartbeat { committed, context, lease_ticks: 0 },
            MessageType::MsgHeartbeatResponse => Body::HeartbeatAnswer { committed, context },
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => Body::VoteRequest {
                kind: vote_kind,
                last: Index(raw.index),
                last_term: Term(raw.log_term),
                committed,
                committed_term,
                is_transfer: raw.context == CAMPAIGN_TRANSFER,
                // The replica fills this in.
                incarnation: 0,
            },
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                Body::VoteAnswer {
                    kind: vote_kind,
                    granted: !raw.reject,
                    committed,
                    committed_term,
                    // The replica fills these in.
                    lost_in: Term(0),
                    incarnation: 0,
                }
            }
            MessageType::MsgSnapshot => {
                let metadata = raw.get_snapshot().get_metadata();
                // This is a placeholder, which the snapshot sender replaces with a real offer.
                Body::Snapshot(SnapshotBody::Offer {
                    id: 0,
                    index: Index(metadata.index),
                    term: Term(metadata.term),
                    membership: Membership::default(),
                    files: Vec::new(),
                })
            }
            MessageType::MsgTimeoutNow => Body::TimeoutNow,
            MessageType::MsgReadIndexResp => Body::ReadAnswer {
                index: Index(raw.index),
                context: raw.take_entries().first()?.data.clone(),
            },
            _ => return None,
        };

        Some((ReplicaId(raw.to), Message { term: Term(raw.term), body }))
    }

    /// The payload of an entry, as it is stored in the log. raft-rs holds a proposed membership
    /// change in its own encoding, so that entry is read from the log.
    fn payload(&self, entry: Entry) -> Option<Bytes> {
        match (entry.get_entry_type(), entry.data.is_empty()) {
            (_, true) => Some(self.generated_entry(&entry)),
            (EntryType::EntryNormal, false) => Some(entry.data),
            _ => self.log().entries_for_peer(entry.index, entry.index + 1, 0)?.into_iter().next(),
        }
    }

    /// Converts an incoming message. Returns `None` if it is not a Raft message.
    pub(super) fn decode(&self, from: ReplicaId, message: Message) -> Option<Raw> {
        let mut raw = Raw { from: from.0, to: self.id, term: message.term.0, ..Raw::default() };

        let kind = match message.body {
            Body::Append { previous, previous_term, committed, entries } => {
                raw.index = previous.0;
                raw.log_term = previous_term.0;
                raw.commit = committed.0;
                let entries = (previous.0 + 1..).zip(entries);
                raw.set_entries(entries.map(received).collect::<Vec<_>>().into());
                MessageType::MsgAppend
            }
            Body::Appended { last, committed } => {
                raw.index = last.0;
                raw.commit = committed.0;
                MessageType::MsgAppendResponse
            }
            Body::AppendRefused { previous, hint, hint_term, committed } => {
                raw.reject = true;
                raw.index = previous.0;
                raw.commit = committed.0;
                raw.reject_hint = hint.0;
                raw.log_term = hint_term.0;
                MessageType::MsgAppendResponse
            }
            Body::Heartbeat { committed, context, .. } => {
                raw.commit = committed.0;
                raw.context = context;
                MessageType::MsgHeartbeat
            }
            Body::HeartbeatAnswer { committed, context } => {
                raw.commit = committed.0;
                raw.context = context;
                MessageType::MsgHeartbeatResponse
            }
            Body::VoteRequest {
                kind,
                last,
                last_term,
                committed,
                committed_term,
                is_transfer,
                ..
            } => {
                raw.index = last.0;
                raw.log_term = last_term.0;
                raw.commit = committed.0;
                raw.commit_term = committed_term.0;
                if is_transfer {
                    raw.context = Bytes::from_static(CAMPAIGN_TRANSFER);
                }
                match kind {
                    VoteKind::Pre => MessageType::MsgRequestPreVote,
                    VoteKind::Real => MessageType::MsgRequestVote,
                }
            }
            Body::VoteAnswer { kind, granted, committed, committed_term, .. } => {
                raw.reject = !granted;
                raw.commit = committed.0;
                raw.commit_term = committed_term.0;
                match kind {
                    VoteKind::Pre => MessageType::MsgRequestPreVoteResponse,
                    VoteKind::Real => MessageType::MsgRequestVoteResponse,
                }
            }
            Body::TimeoutNow => MessageType::MsgTimeoutNow,
            Body::ReadRequest { context } => {
                raw.term = 0;
                raw.set_entries(vec![Entry { data: context, ..Entry::default() }].into());
                MessageType::MsgReadIndex
            }
            Body::ReadAnswer { index, context } => {
                raw.index = index.0;
                raw.set_entries(vec![Entry { data: context, ..Entry::default() }].into());
                MessageType::MsgReadIndexResp
            }
            Body::Probe { .. }
            | Body::ProbeAnswer { .. }
            | Body::DiskFull { .. }
            | Body::Snapshot(_)
            | Body::RepairRequest { .. }
            | Body::Repair { .. } => return None,
        };

        raw.set_msg_type(kind);
        Some(raw)
    }
}

/// Converts an entry from a validated append.
fn received((index, payload): (u64, Bytes)) -> Entry {
    let header = strandline_engine::Entry::decode(Index(index), &payload).map(|entry| entry.header);
    let header = header.expect("messages are validated before");
    let mut entry = Entry { index, term: header.term, data: payload, ..Entry::default() };
    if header.kind == EntryKind::MEMBERSHIP {
        entry.set_entry_type(EntryType::EntryConfChangeV2);
    }
    entry
}
