//! The messages that the members of a group exchange, and their encoding.
//!
//! ```text
//! | group id and message, in postcard | crc32 (4) |
//! ```
//!
//! Postcard stores no names, so the order of the variants and fields of every type in a message is
//! part of the peer protocol. A *bulky* message, which has a long request or reply, has no checksum.
//! It is sent by a thread that keeps time, and which therefore neither copies nor reads those bytes.
//!
//! So that no write runs twice, a follower never repeats a `Forward` whose reply is missing. It
//! sends a query instead. The leader then repeats its reply, or refuses a proposal that has not
//! arrived and drops it if it arrives later. Only after that refusal are the writes sent again.

mod fields;
mod mode;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};

pub use self::fields::{
    Backlog, ClockReport, Copies, Failure, ForwardNumber, Impairment, WrongClock,
};
pub(super) use self::fields::{REASON_LEN_MAX, WRONG_CLOCKS_MAX};
pub(super) use self::mode::LIST_LEN_MAX;
pub use self::mode::{Hop, ModeMessage, RelayedAck};
use super::{GroupId, LogId, Refusal};
use crate::raft::message::fields::{blob, blobs, sharing};
use crate::{Body, Envelope, Error, Result};

/// The limit on a message. It fits the largest log record and its surrounding fields.
const MESSAGE_LEN_MAX: usize = 160 << 20;

/// The most entries in one forwarded proposal.
const FORWARD_ENTRIES_MAX: usize = 1 << 16;

/// The most proposals in one query.
pub(super) const QUERY_LEN_MAX: usize = 1 << 14;

/// A longer request or reply makes its message bulky.
const COPIED_LEN_MAX: usize = 256 << 10;

/// A message between two members of a group.
///
/// The transport may drop or reorder messages, but it must not duplicate a `Forward`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A message between the replicas.
    Raft(Envelope),
    /// A message of a chain or about the in-sync set.
    Mode(ModeMessage),
    /// A proposal that a follower passes to the leader.
    Forward {
        /// A random number that the follower chose.
        id: u64,
        /// Lets the leader remember whether it has admitted or refused the proposal.
        number: ForwardNumber,
        /// The leader must refuse the proposal in any other term.
        term: u64,
        /// The reply format.
        format: u8,
        /// The encoded entries.
        #[serde(with = "blobs")]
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
        #[serde(serialize_with = "serialize_failure")]
        failure: Option<Failure>,
        /// The replies of the executed entries.
        #[serde(with = "blob")]
        replies: Vec<u8>,
    },
    /// Asks the leader about forwarded proposals that have no reply yet. It is not urgent, because
    /// the leader refuses a proposal that its query has overtaken.
    ForwardQuery {
        /// From the `Forward`s.
        term: u64,
        /// From their numbers.
        incarnation: u64,
        /// The id and the sequence number of each proposal.
        forwards: Vec<(u64, u64)>,
    },
    /// The sender's wall clock, and its value of the group's time.
    Time(ClockReport),
    /// The sender is busy with slow work, such as a long round, a large entry or a large reply. The
    /// recipient keeps waiting for its forwarded proposals.
    Busy,
    /// The sender is receiving data from the recipient, whose heartbeats or their answers may be
    /// queued behind that data. Both then use a longer election timeout for a while.
    Congested,
    /// An entry or a vote has been waiting for the sender's disk for this many microseconds. The
    /// recipient's requests keep waiting, and a leader does not hand over to the sender.
    SlowDisk(u64),
    /// Writes have been waiting this many microseconds for the sender's store, as for its reads or
    /// flushes. A leader whose own store is slow does not hand over to the sender.
    SlowStore(u64),
    /// The sender's disk has completed nothing for seconds. The recipient's errors can then name it.
    HungDisk,
    /// The sender cannot run commands, so it should not lead. It repeats this while that lasts.
    Impaired {
        /// How severe that is.
        impairment: Impairment,
        /// The version of the sender's program.
        version: u32,
        /// A description for the status, of up to 512 bytes.
        reason: String,
    },
    /// The sender is no longer impaired.
    Recovered,
    /// Tells the leader that a follower cannot keep up, or that its writers are being throttled.
    Backlog(Backlog),
    /// The bytes per second to which the leader limits the writers of each node.
    WriteRate(u64),
    /// Effects of requests that are not logged, such as pub/sub messages. The recipient passes them
    /// to its executor's listener.
    Broadcast {
        /// The term of the leader.
        term: u64,
        /// One more than that of the last broadcast from this process to the same replica.
        serial: u64,
        /// The effects.
        #[serde(with = "blob")]
        bytes: Vec<u8>,
    },
    /// Lets the recipient notice that it has missed a `Broadcast`. It is not urgent, because a
    /// broadcast that it has overtaken counts as missed.
    BroadcastCount {
        /// The term of the sender's last broadcast to the recipient.
        term: u64,
        /// The `serial` of that broadcast.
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
            Self::Mode(ModeMessage::Layout { .. } | ModeMessage::Report { .. }) => true,
            Self::Time(_)
            | Self::Busy
            | Self::SlowDisk(_)
            | Self::SlowStore(_)
            | Self::HungDisk
            | Self::Congested
            | Self::Impaired { .. }
            | Self::Recovered
            | Self::Backlog(_)
            | Self::WriteRate(_) => true,
            _ => false,
        }
    }

    /// Whether an idle group exchanges this message regularly, and no client waits for its answer.
    pub fn is_routine(&self) -> bool {
        match self {
            Self::Raft(envelope) => match &envelope.message.body {
                // A heartbeat with a context confirms the leader for reads, which clients wait for.
                Body::Heartbeat { context, .. } | Body::HeartbeatAnswer { context, .. } => {
                    context.is_empty()
                }
                _ => false,
            },
            Self::Mode(ModeMessage::Layout { .. } | ModeMessage::Report { .. }) => true,
            Self::Time(_)
            | Self::Congested
            | Self::Impaired { .. }
            | Self::BroadcastCount { .. } => true,
            _ => false,
        }
    }

    fn is_bulky(&self) -> bool {
        match self {
            Self::Forward { entries, .. } => entries.iter().any(|one| one.len() > COPIED_LEN_MAX),
            Self::ForwardReply { replies, .. } => replies.len() > COPIED_LEN_MAX,
            _ => false,
        }
    }

    /// Whether a decoded message keeps the limits of the protocol.
    fn is_well_formed(&self) -> bool {
        match self {
            Self::Raft(envelope) => envelope.is_well_formed(),
            Self::Mode(message) => message.is_well_formed(),
            Self::Forward { entries, .. } => (1..=FORWARD_ENTRIES_MAX).contains(&entries.len()),
            Self::ForwardQuery { forwards, .. } => forwards.len() <= QUERY_LEN_MAX,
            Self::Time(report) => report.wrong_clocks.len() <= WRONG_CLOCKS_MAX,
            Self::Impaired { reason, .. } => reason.len() <= REASON_LEN_MAX,
            _ => true,
        }
    }

    /// Encodes the message for `group`.
    ///
    /// # Panics
    ///
    /// If a Raft message exceeds 160 MiB. A replica never produces such a message.
    pub fn encode(&self, group: GroupId) -> Vec<u8> {
        let mut bytes = self.encode_without_checksum(group);
        let is_too_long = matches!(self, Self::Raft(_)) && bytes.len() > MESSAGE_LEN_MAX;
        assert!(!is_too_long, "a replica limits the size of its messages");
        if !self.is_bulky() {
            bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        }
        bytes
    }

    fn encode_without_checksum(&self, group: GroupId) -> Vec<u8> {
        // A buffer that grew would copy the entries of an append once more.
        let len = postcard::serialized_size(&(group.0, self)).expect("any message can be encoded");
        let mut bytes = vec![0; len + size_of::<u32>()];
        postcard::to_slice(&(group.0, self), &mut bytes).expect("the buffer has room");
        bytes.truncate(len);
        bytes
    }

    /// Like [`encode`](Self::encode), but moves long requests and replies out of the message
    /// instead of copying them. Returns the start of the encoding in any number of buffers, and its
    /// end.
    pub fn encode_without_copying(&mut self, group: GroupId) -> (Vec<Vec<u8>>, Vec<u8>) {
        // These fields are the last of their message, and each follows its length.
        let fields: Vec<Vec<u8>> = match self {
            _ if !self.is_bulky() => return (Vec::new(), self.encode(group)),
            Self::Forward { entries, .. } => entries.iter_mut().map(std::mem::take).collect(),
            Self::ForwardReply { replies, .. } => vec![std::mem::take(replies)],
            _ => unreachable!("no other message is bulky"),
        };

        // The emptied fields are encoded as lengths of 0, in one byte each. Remove those.
        let mut end = self.encode_without_checksum(group);
        end.truncate(end.len() - fields.len());

        let mut leading = Vec::new();
        for field in fields {
            postcard::to_extend(&field.len(), &mut end).expect("a vector can grow");
            if field.len() <= COPIED_LEN_MAX {
                end.extend_from_slice(&field);
            } else {
                leading.extend([std::mem::take(&mut end), field]);
            }
        }
        (leading, end)
    }

    /// Returns the group that an encoded message is for, without decoding the rest.
    pub fn group(bytes: &[u8]) -> Option<GroupId> {
        postcard::from_bytes(bytes).ok().map(GroupId)
    }

    /// Decodes a message and the group that it is for. Log entries and the chunks of a snapshot
    /// share the memory of `bytes`.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] if the bytes are not exactly one message.
    pub fn decode(bytes: Vec<u8>) -> Result<(GroupId, PeerMessage)> {
        let bytes = Bytes::from(bytes);
        let decoded = sharing(&bytes, || postcard::take_from_bytes::<(u64, Self)>(&bytes));
        let ((group, message), rest) =
            decoded.map_err(|error| Error::invalid_message(error.to_string()))?;

        let checksum = || crc32fast::hash(&bytes[..bytes.len() - rest.len()]).to_le_bytes();
        let is_intact = if message.is_bulky() { rest.is_empty() } else { rest == checksum() };
        if !is_intact {
            return Err(Error::invalid_message("it has a wrong length or checksum"));
        }
        if !message.is_well_formed() {
            return Err(Error::invalid_message("it breaks a limit of the protocol"));
        }
        Ok((GroupId(group), message))
    }
}

/// Encodes the failures that a leader can report for a write. A leader that is stopping or is no
/// longer the leader is reported as "no leader", because the follower should wait for a new one.
fn serialize_failure<S: Serializer>(failure: &Option<Failure>, out: S) -> Result<S::Ok, S::Error> {
    use Refusal::*;
    let is_reported = |refusal: &Refusal| {
        matches!(refusal, Overwritten | Overloaded | DiskFull | Deferred | Busy | Stalled)
            || matches!(refusal, ExecutorStalled | LeaderUnreachable(_) | Invalid(_))
            || matches!(refusal, TooFewInSync { .. })
    };
    match failure {
        Some(Failure::Refused(refusal)) if !is_reported(refusal) => {
            Some(Failure::Refused(NoLeader)).serialize(out)
        }
        _ => failure.serialize(out),
    }
}
