//! The messages that the members of a group exchange, and their encoding.
//!
//! Every message starts with the group id (8 bytes) and a kind (1 byte). All integers are
//! little-endian. `docs/format/peer-protocol.md` describes the fields of each kind.

use bytes::Bytes;

use super::mode::message::KINDS as MODE_KINDS;
use super::{Failure, GroupId, LogId, ModeMessage, NodeId, Refusal};
use crate::{Body, Envelope, Error, Index, MemberRole, Result, Role, Status, Term};

const RAFT: u8 = 1;
const FORWARD: u8 = 2;
const FORWARD_REPLY: u8 = 3;
const TIME: u8 = 4;
const WAIT_REQUEST: u8 = 5;
const WAIT_REPLY: u8 = 6;
const BUSY: u8 = 7;
const BROADCAST: u8 = 8;
const BROADCAST_COUNT: u8 = 9;
const FORWARD_QUERY: u8 = 10;

/// The most entries in one forwarded proposal, and the most ids in one query.
const FORWARD_ENTRIES_MAX: u64 = 1 << 16;

/// A message between two members of a group.
///
/// The transport may drop or reorder messages, but it must not duplicate a `Forward`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A message between the replicas.
    Raft(Envelope),
    /// A message of a chain or about the in-sync set.
    Mode(ModeMessage),
    /// A proposal that a follower passes to the leader.
    Forward {
        /// A random number that the follower chose.
        id: u64,
        /// The leader must refuse the proposal in any other term.
        term: u64,
        /// The reply format.
        format: u8,
        /// The encoded entries.
        entries: Vec<Vec<u8>>,
    },
    /// The outcome of a forwarded proposal. The fields are those of a
    /// [`Completion`](super::Completion).
    ForwardReply {
        /// From the `Forward`.
        id: u64,
        /// How many entries were executed.
        executed: u64,
        /// The last executed entry.
        last: LogId,
        /// The reason why the remaining entries have no reply.
        failure: Option<Failure>,
        /// The replies of the executed entries.
        replies: Vec<u8>,
    },
    /// Asks the leader about forwarded proposals that have no reply yet. The driver sends and
    /// answers it, because that needs a transport which keeps messages in order.
    ForwardQuery {
        /// From the `Forward`s.
        term: u64,
        /// The id of an earlier proposal that the leader has answered, or 0.
        anchor: u64,
        /// The ids of the proposals.
        ids: Vec<u64>,
    },
    /// The leader's wall clock, in milliseconds since the Unix epoch.
    Time(u64),
    /// The leader's executor is in a long round, so forwarded proposals take longer.
    Busy,
    /// The effects of a round that has no entry, for the listener of each executor.
    Broadcast {
        /// The term of the leader.
        term: u64,
        /// A number that increases with each broadcast of that leader.
        serial: u64,
        /// The effects.
        bytes: Vec<u8>,
    },
    /// Lets the driver of the recipient notice that it has missed a `Broadcast`.
    BroadcastCount {
        /// The term of the sender's last broadcast to the recipient.
        term: u64,
        /// The number of such broadcasts in that term.
        count: u64,
    },
    /// Asks the leader which nodes have an entry on disk.
    WaitRequest {
        /// Returned in the reply.
        id: u64,
        /// The entry.
        entry: LogId,
    },
    /// The reply to a `WaitRequest`.
    WaitReply {
        /// From the request.
        id: u64,
        /// `None` if the node is not the leader in the entry's term or a later one.
        copies: Option<Copies>,
    },
}

/// The nodes that have the log on disk up to some entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copies {
    /// Whether the leader has it.
    pub on_leader: bool,
    /// How many other nodes have it, not counting witnesses.
    pub replicas: usize,
}

impl Copies {
    /// Counts the copies of `entry`. Only a leader of the entry's term or a later one can tell,
    /// because an older leader's log may have a different entry at that index.
    pub fn count(status: &Status, entry: LogId) -> Option<Copies> {
        if status.role != Role::Leader || status.term < Term(entry.term) {
            return None;
        }
        let data = status.peers.iter().filter(|peer| peer.role != MemberRole::Witness);
        let replicas = data.filter(|peer| peer.matched >= entry.index).count();
        Some(Copies { on_leader: status.durable >= entry.index, replicas })
    }
}

impl PeerMessage {
    /// Whether the message is short and must overtake queued data, so that a large entry on a slow
    /// link does not cause an election.
    pub fn is_urgent(&self) -> bool {
        match self {
            Self::Raft(envelope) => matches!(
                envelope.message.body,
                Body::Heartbeat { .. }
                    | Body::HeartbeatAnswer { .. }
                    | Body::DiskFull { .. }
                    | Body::VoteRequest { .. }
                    | Body::VoteAnswer { .. }
                    | Body::ReadRequest { .. }
                    | Body::ReadAnswer { .. }
            ),
            Self::Mode(message) => message.is_urgent(),
            Self::Time(_) | Self::Busy => true,
            _ => false,
        }
    }

    /// Whether an idle group exchanges this message regularly, and no client waits for its answer.
    pub fn is_routine(&self) -> bool {
        match self {
            Self::Raft(envelope) => match &envelope.message.body {
                // A context belongs to a round of reads.
                Body::Heartbeat { context, .. } | Body::HeartbeatAnswer { context, .. } => {
                    context.is_empty()
                }
                _ => false,
            },
            Self::Mode(ModeMessage::Layout { .. } | ModeMessage::Report { .. }) => true,
            Self::Time(_) | Self::BroadcastCount { .. } => true,
            _ => false,
        }
    }

    /// Encodes the message for `group`.
    pub fn encode(&self, group: GroupId) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        let mut begin = |kind: u8, words: &[u64]| {
            out.extend_from_slice(&group.0.to_le_bytes());
            out.push(kind);
            words.iter().for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        };

        match self {
            Self::Raft(envelope) => {
                begin(RAFT, &[]);
                crate::encode(envelope, &mut out);
            }
            Self::Mode(message) => {
                out.extend_from_slice(&group.0.to_le_bytes());
                message.encode(&mut out);
            }
            Self::Forward { id, term, format, entries } => {
                begin(FORWARD, &[*id, *term, word(entries.len())]);
                out.reserve(1 + entries.iter().map(|entry| 4 + entry.len()).sum::<usize>());
                out.push(*format);
                entries.iter().for_each(|entry| put_bytes(&mut out, entry));
            }
            Self::ForwardReply { id, executed, last, failure, replies } => {
                begin(FORWARD_REPLY, &[*id, *executed, last.index.0, last.term]);
                put_failure(&mut out, failure.as_ref());
                put_bytes(&mut out, replies);
            }
            Self::ForwardQuery { term, anchor, ids } => {
                begin(FORWARD_QUERY, &[&[*term, *anchor, word(ids.len())], &ids[..]].concat());
            }
            Self::BroadcastCount { term, count } => begin(BROADCAST_COUNT, &[*term, *count]),
            Self::Time(wall_ms) => begin(TIME, &[*wall_ms]),
            Self::Busy => begin(BUSY, &[]),
            Self::Broadcast { term, serial, bytes } => {
                begin(BROADCAST, &[*term, *serial]);
                put_bytes(&mut out, bytes);
            }
            Self::WaitRequest { id, entry } => {
                begin(WAIT_REQUEST, &[*id, entry.index.0, entry.term]);
            }
            Self::WaitReply { id, copies } => {
                begin(WAIT_REPLY, &[*id, word(copies.map_or(0, |copies| copies.replicas))]);
                out.push(copies.map_or(0, |copies| 1 + u8::from(copies.on_leader)));
            }
        }

        out
    }

    /// Returns the group that an encoded message is for, without decoding the rest.
    pub fn group(bytes: &[u8]) -> Option<GroupId> {
        Input(bytes).word().map(GroupId)
    }

    /// Decodes a message and the group that it is for.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] if the bytes are not exactly one message.
    pub fn decode(bytes: Vec<u8>) -> Result<(GroupId, PeerMessage)> {
        let mut input = Input(&bytes);
        let header = input.word().zip(input.byte());
        let message = match header {
            Some((group, RAFT)) => {
                let start = bytes.len() - input.0.len();
                let envelope = crate::decode_shared(&Bytes::from(bytes).slice(start..))?;
                return Ok((GroupId(group), Self::Raft(envelope)));
            }
            Some((group, kind)) if MODE_KINDS.contains(&kind) => {
                let offset = bytes.len() - input.0.len();
                let message = ModeMessage::decode(kind, &Bytes::from(bytes).slice(offset..));
                let reason = || format!("malformed group message of kind {kind}");
                let message = message.ok_or_else(|| Error::Message { offset, reason: reason() })?;
                return Ok((GroupId(group), Self::Mode(message)));
            }
            Some((group, kind)) => input.message(kind).map(|message| (GroupId(group), message)),
            None => None,
        };
        message.filter(|_| input.0.is_empty()).ok_or_else(|| Error::Message {
            offset: bytes.len() - input.0.len(),
            reason: "malformed group message".into(),
        })
    }
}

pub(super) fn word(len: usize) -> u64 {
    u64::try_from(len).expect("a length fits 64 bits")
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    // Anything this long exceeds the transport's limit and is never sent.
    out.extend_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Encodes the failures that a leader can report for a write. A leader that is stopping or is no
/// longer the leader is reported as "no leader", because the follower should wait for a new one.
fn put_failure(out: &mut Vec<u8>, failure: Option<&Failure>) {
    match failure {
        None => out.push(0),
        Some(Failure::Unknown) => out.push(1),
        Some(Failure::Refused(Refusal::Overwritten)) => out.push(2),
        Some(Failure::Refused(Refusal::Overloaded)) => out.push(3),
        Some(Failure::Refused(Refusal::DiskFull)) => out.push(4),
        Some(Failure::Refused(Refusal::LeaderUnreachable(leader))) => {
            out.push(6);
            out.extend_from_slice(&leader.0.to_le_bytes());
        }
        Some(Failure::Refused(Refusal::Invalid(reason))) => {
            out.push(7);
            put_bytes(out, reason.as_bytes());
        }
        Some(Failure::Refused(Refusal::Deferred)) => out.push(8),
        Some(Failure::Refused(Refusal::Busy)) => out.push(9),
        Some(Failure::Refused(Refusal::TooFewInSync { in_sync, min })) => {
            out.extend_from_slice(&[16, *in_sync, *min]);
        }
        Some(Failure::Refused(_)) => out.push(5),
    }
}

/// The bytes that remain to be decoded.
pub(super) struct Input<'a>(pub(super) &'a [u8]);

impl<'a> Input<'a> {
    fn array<const LEN: usize>(&mut self) -> Option<[u8; LEN]> {
        let (array, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*array)
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    pub(super) fn word(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.array().map(u32::from_le_bytes)?).ok()?;
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(bytes)
    }

    fn log_id(&mut self) -> Option<LogId> {
        Some(LogId { index: Index(self.word()?), term: self.word()? })
    }

    fn failure(&mut self) -> Option<Option<Failure>> {
        let refusal = match self.byte()? {
            0 => return Some(None),
            1 => return Some(Some(Failure::Unknown)),
            2 => Refusal::Overwritten,
            3 => Refusal::Overloaded,
            4 => Refusal::DiskFull,
            5 => Refusal::NoLeader,
            6 => Refusal::LeaderUnreachable(NodeId(self.word()?)),
            7 => Refusal::Invalid(String::from_utf8(self.bytes()?.to_vec()).ok()?),
            8 => Refusal::Deferred,
            9 => Refusal::Busy,
            16 => Refusal::TooFewInSync { in_sync: self.byte()?, min: self.byte()? },
            _ => return None,
        };
        Some(Some(Failure::Refused(refusal)))
    }

    fn message(&mut self, kind: u8) -> Option<PeerMessage> {
        Some(match kind {
            FORWARD => {
                let id = self.word()?;
                let term = self.word()?;
                let count =
                    self.word().filter(|count| (1..=FORWARD_ENTRIES_MAX).contains(count))?;
                let format = self.byte()?;
                let entries = (0..count).map(|_| self.bytes().map(<[u8]>::to_vec));
                PeerMessage::Forward { id, term, format, entries: entries.collect::<Option<_>>()? }
            }
            FORWARD_REPLY => PeerMessage::ForwardReply {
                id: self.word()?,
                executed: self.word()?,
                last: self.log_id()?,
                failure: self.failure()?,
                replies: self.bytes()?.to_vec(),
            },
            FORWARD_QUERY => {
                let term = self.word()?;
                let anchor = self.word()?;
                let count = self.word().filter(|count| *count <= FORWARD_ENTRIES_MAX)?;
                let ids = (0..count).map(|_| self.word()).collect::<Option<_>>()?;
                PeerMessage::ForwardQuery { term, anchor, ids }
            }
            BROADCAST_COUNT => {
                PeerMessage::BroadcastCount { term: self.word()?, count: self.word()? }
            }
            TIME => PeerMessage::Time(self.word()?),
            BUSY => PeerMessage::Busy,
            BROADCAST => PeerMessage::Broadcast {
                term: self.word()?,
                serial: self.word()?,
                bytes: self.bytes()?.to_vec(),
            },
            WAIT_REQUEST => PeerMessage::WaitRequest { id: self.word()?, entry: self.log_id()? },
            WAIT_REPLY => {
                let id = self.word()?;
                let replicas = usize::try_from(self.word()?).ok()?;
                let copies = match self.byte()? {
                    0 if replicas == 0 => None,
                    state @ (1 | 2) => Some(Copies { on_leader: state == 2, replicas }),
                    _ => return None,
                };
                PeerMessage::WaitReply { id, copies }
            }
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    fn samples() -> Vec<PeerMessage> {
        let last = LogId { index: Index(9), term: 1 << 33 };
        let entries = vec![b"one".to_vec(), Vec::new(), b"three".to_vec()];
        let mut messages = vec![
            PeerMessage::Forward { id: 1 << 40, term: 3, format: 1, entries },
            PeerMessage::Time(1 << 41),
            PeerMessage::Busy,
            PeerMessage::Broadcast { term: 3, serial: 7, bytes: b"news".to_vec() },
            PeerMessage::BroadcastCount { term: 3, count: 7 },
            PeerMessage::ForwardQuery { term: 3, anchor: 1 << 40, ids: vec![5, 6] },
            PeerMessage::WaitRequest { id: 9, entry: last },
        ];
        for copies in [None, Some(Copies::default()), Some(Copies { on_leader: true, replicas: 2 })]
        {
            messages.push(PeerMessage::WaitReply { id: 9, copies });
        }
        let refusals = [
            Refusal::Overwritten,
            Refusal::Overloaded,
            Refusal::Deferred,
            Refusal::Busy,
            Refusal::DiskFull,
            Refusal::NoLeader,
            Refusal::LeaderUnreachable(NodeId(4)),
            Refusal::Invalid("no".into()),
            Refusal::TooFewInSync { in_sync: 1, min: 2 },
        ];
        let failures = refusals.into_iter().map(Failure::Refused).chain([Failure::Unknown]);
        for failure in failures.map(Some).chain([None]) {
            let replies = b"+OK\r\n".to_vec();
            messages.push(PeerMessage::ForwardReply { id: 7, executed: 1, last, failure, replies });
        }
        messages
    }

    #[test]
    fn messages_match_the_golden_file() {
        let encoded: Vec<_> = samples().iter().map(|message| message.encode(GroupId(5))).collect();
        golden::assert_matches(golden::PEER_PROTOCOL, "group-messages.txt", &encoded);
    }

    #[test]
    fn messages_round_trip_and_truncated_or_extended_ones_are_rejected() {
        for message in samples() {
            let bytes = message.encode(GroupId(5));
            assert_eq!(PeerMessage::decode(bytes.clone()).unwrap(), (GroupId(5), message));
            for len in 0..bytes.len() {
                assert!(PeerMessage::decode(bytes[..len].to_vec()).is_err());
            }
            assert!(PeerMessage::decode([&bytes[..], b"x"].concat()).is_err());
        }
    }

    #[test]
    fn a_forward_has_the_documented_layout() {
        let message = PeerMessage::Forward { id: 2, term: 3, format: 1, entries: vec![vec![9]] };
        let words = [2_u64, 3, 1].map(u64::to_le_bytes).concat();
        let expected = [&[5, 0, 0, 0, 0, 0, 0, 0, 2][..], &words, &[1, 1, 0, 0, 0, 9]].concat();
        assert_eq!(message.encode(GroupId(5)), expected);
    }
}
