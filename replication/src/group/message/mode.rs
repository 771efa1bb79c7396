//! The messages of chains and of the in-sync set, and their encoding.
//!
//! In a chain, appends pass from member to member, and acknowledgements return the same way. The
//! leader uses the members' reports to route around cut links, and to learn that all of them know a
//! new commit rule.
//!
//! They are the kinds 16 to 19 of the parent module.

use std::ops::RangeInclusive;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::take_count;
use crate::group::{NodeId, PeerMessage};
use crate::raft::message::fields::{Reader, put_slice, put_words};
use crate::{Body, Envelope, ReplicaId, Result, Term};

const RELAY: u8 = 16;
const ACKS: u8 = 17;
const LAYOUT: u8 = 18;
const REPORT: u8 = 19;

/// The kinds of group message that this module decodes.
pub(super) const KINDS: RangeInclusive<u8> = RELAY..=REPORT;

/// The most items in any list of a message.
pub(in crate::group) const LIST_LEN_MAX: usize = 256;

/// A message that serves a group's replication mode. Any of them may be lost or duplicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModeMessage {
    /// An append on its way down the chain.
    Relay {
        /// The leader's append, addressed to the member that receives this message.
        append: Envelope,
        /// The members that get it afterwards, in order.
        rest: Vec<ReplicaId>,
    },
    /// Acknowledgements on their way up the chain. Each member speaks only for its own log.
    Acks(Vec<RelayedAck>),
    /// The leader's description of the paths that entries take. The recipient answers with a
    /// `Report`.
    Layout {
        /// The leader's term.
        term: Term,
        /// One hop into each member.
        hops: Vec<Hop>,
    },
    /// A member's report to the leader.
    Report {
        /// The member's term.
        term: Term,
        /// The newest version of the cluster map that the member has on disk.
        map_version: u64,
        /// The nodes that the member suspects.
        suspected: Vec<NodeId>,
    },
}

/// An acknowledgement in [`ModeMessage::Acks`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedAck {
    /// A [`Body::Appended`] from a member to the leader.
    pub envelope: Envelope,
    /// The number of links that it has crossed.
    pub hops: u8,
}

/// A link that carries entries, and how far its receiver is behind its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    /// The node that sends the entries.
    pub from: NodeId,
    /// The node that receives them.
    pub to: NodeId,
    /// The entries that `from` has and `to` does not have on disk.
    pub lag_entries: u64,
    /// The approximate size of those entries.
    pub lag_bytes: u64,
    /// The delay that this hop adds, in milliseconds. Its resolution is one tick.
    pub lag_ms: u64,
}

impl ModeMessage {
    /// Addresses `append` to the first of `members`, if there is one.
    pub(in crate::group) fn relay(
        append: Envelope,
        members: &[ReplicaId],
    ) -> Option<(NodeId, PeerMessage)> {
        let (&to, rest) = members.split_first()?;
        let relay = ModeMessage::Relay { append: Envelope { to, ..append }, rest: rest.to_vec() };
        Some((NodeId::hosting(to), PeerMessage::Mode(relay)))
    }

    pub(super) fn is_urgent(&self) -> bool {
        matches!(self, Self::Layout { .. } | Self::Report { .. })
    }

    /// Appends the kind and the fields to `out`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Relay { append, rest } => {
                out.push(RELAY);
                put_words(out, [rest.len() as u64]);
                put_words(out, rest.iter().map(|id| id.0));
                crate::encode(append, out);
            }
            Self::Acks(acks) => {
                out.push(ACKS);
                put_words(out, [acks.len() as u64]);
                let mut encoded = Vec::new();
                for RelayedAck { envelope, hops } in acks {
                    encoded.clear();
                    crate::encode(envelope, &mut encoded);
                    out.push(*hops);
                    put_slice(out, &encoded);
                }
            }
            Self::Layout { term, hops } => {
                out.push(LAYOUT);
                put_words(out, [term.0, hops.len() as u64]);
                for Hop { from, to, lag_entries, lag_bytes, lag_ms } in hops {
                    put_words(out, [from.0, to.0, *lag_entries, *lag_bytes, *lag_ms]);
                }
            }
            Self::Report { term, map_version, suspected } => {
                out.push(REPORT);
                put_words(out, [term.0, *map_version, suspected.len() as u64]);
                put_words(out, suspected.iter().map(|id| id.0));
            }
        }
    }

    /// Decodes the fields of a message of `kind`. Relayed entries share the memory of `fields`.
    pub(super) fn decode(kind: u8, fields: &Bytes) -> Result<ModeMessage> {
        let mut input = Reader::sharing(fields, 0);
        let message = match kind {
            RELAY => {
                let rest = list(&mut input, Reader::take)?;
                let append = crate::decode_shared(&fields.slice(input.at..))?;
                return match append.message.body {
                    Body::Append { .. } => Ok(Self::Relay { append, rest }),
                    _ => Err(input.invalid("not an append")),
                };
            }
            ACKS => Self::Acks(list(&mut input, ack)?),
            LAYOUT => Self::Layout { term: input.take()?, hops: list(&mut input, hop)? },
            _ => Self::Report {
                term: input.take()?,
                map_version: input.take()?,
                suspected: list(&mut input, Reader::take)?,
            },
        };
        input.finish().map(|()| message)
    }
}

fn list<'a, T>(input: &mut Reader<'a>, item: fn(&mut Reader<'a>) -> Result<T>) -> Result<Vec<T>> {
    (0..take_count(input, 0..=LIST_LEN_MAX as u64)?).map(|_| item(input)).collect()
}

fn ack(input: &mut Reader<'_>) -> Result<RelayedAck> {
    let hops = input.take()?;
    let envelope = crate::decode_shared(&input.take()?)?;
    match envelope.message.body {
        Body::Appended { .. } => Ok(RelayedAck { envelope, hops }),
        _ => Err(input.invalid("not an acknowledgement")),
    }
}

fn hop(input: &mut Reader<'_>) -> Result<Hop> {
    Ok(Hop {
        from: input.take()?,
        to: input.take()?,
        lag_entries: input.take()?,
        lag_bytes: input.take()?,
        lag_ms: input.take()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::GroupId;
    use crate::{Index, Message, golden};

    fn envelope(body: Body) -> Envelope {
        let message = Message { term: Term(3), body };
        Envelope {
            from: ReplicaId(1),
            to: ReplicaId(2),
            cluster: 1,
            message,
            history: Default::default(),
        }
    }

    #[test]
    fn messages_match_the_golden_file_and_malformed_ones_are_rejected() {
        let (previous, committed) = (Index(4), Index(2));
        let entries = vec![Bytes::from_static(b"entry")];
        let append =
            envelope(Body::Append { previous, previous_term: Term(3), committed, entries });
        let ack = envelope(Body::Appended { last: previous, committed });
        let hop = Hop { from: NodeId(1), to: NodeId(2), lag_entries: 3, lag_bytes: 4, lag_ms: 5 };
        let encode = |message: &ModeMessage| PeerMessage::Mode(message.clone()).encode(GroupId(5));
        let samples = [
            ModeMessage::Relay { append: append.clone(), rest: vec![ReplicaId(7 << 32 | 3)] },
            ModeMessage::Acks(vec![RelayedAck { envelope: ack.clone(), hops: 2 }; 2]),
            ModeMessage::Layout { term: Term(3), hops: vec![hop] },
            ModeMessage::Report { term: Term(3), map_version: 9, suspected: vec![NodeId(4)] },
        ];
        let encoded = samples.each_ref().map(encode);
        golden::assert_matches(golden::PEER_PROTOCOL, "mode-messages.txt", &encoded);

        for message in samples {
            let bytes = encode(&message);
            assert!(
                (0..bytes.len()).all(|len| PeerMessage::decode(bytes[..len].to_vec()).is_err())
            );
            assert!(PeerMessage::decode([&bytes[..], b"x"].concat()).is_err());
            assert_eq!(PeerMessage::decode(bytes).unwrap().1, PeerMessage::Mode(message));
        }
        for malformed in [
            ModeMessage::Relay { append: ack, rest: Vec::new() },
            ModeMessage::Acks(vec![RelayedAck { envelope: append, hops: 0 }]),
            ModeMessage::Layout { term: Term(3), hops: vec![hop; LIST_LEN_MAX + 1] },
        ] {
            assert!(PeerMessage::decode(encode(&malformed)).is_err());
        }
    }
}
