//! The messages that the members of a group exchange, and their encoding.
//!
//! Every message starts with the group id (8 bytes) and a kind (1 byte). All integers are
//! little-endian. Its fields follow, and have 8 bytes unless `encode` gives them fewer. A byte
//! string follows its length (4 bytes).
//!
//! So that no write runs twice, a follower never repeats a `Forward` whose reply is missing. It
//! sends a query instead. The leader then repeats its reply, or refuses a proposal that has not
//! arrived and drops it if it arrives later. Only after that refusal are the writes sent again.

mod fields;
mod mode;

use std::ops::RangeInclusive;

use bytes::Bytes;

pub use self::fields::{
    Backlog, ClockReport, Copies, Failure, ForwardNumber, Impairment, WrongClock,
};
pub(super) use self::fields::{REASON_LEN_MAX, WRONG_CLOCKS_MAX};
use self::mode::KINDS as MODE_KINDS;
pub(super) use self::mode::LIST_LEN_MAX;
pub use self::mode::{Hop, ModeMessage, RelayedAck};
use super::{GroupId, LogId, NodeId, Refusal};
use crate::raft::message::fields::{Field, Reader, put_len, put_slice, put_words};
use crate::{Body, Envelope, Error, Result};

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
const BACKLOG: u8 = 11;
const WRITE_RATE: u8 = 12;
const CONGESTED: u8 = 13;
const IMPAIRED: u8 = 14;
const RECOVERED: u8 = 15;
const SLOW_DISK: u8 = 32;
const SLOW_STORE: u8 = 33;
const HUNG_DISK: u8 = 34;

/// Stands for a missing time in a clock report.
const NO_TIME: u64 = u64::MAX;

/// The most entries in one forwarded proposal.
const FORWARD_ENTRIES_MAX: u64 = 1 << 16;

/// The most proposals in one query.
pub(super) const QUERY_LEN_MAX: usize = 1 << 14;

/// A longer request or reply is not copied when its message is encoded.
const COPIED_LEN_MAX: usize = 256 << 10;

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
        /// Lets the leader remember whether it has admitted or refused the proposal.
        number: ForwardNumber,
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
            Self::Mode(message) => message.is_urgent(),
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

    /// Encodes the message for `group`.
    pub fn encode(&self, group: GroupId) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        group.0.put(&mut out);
        let mut begin = |kind: u8, words: &[u64]| {
            out.push(kind);
            put_words(&mut out, words.iter().copied());
        };

        match self {
            Self::Raft(envelope) => {
                begin(RAFT, &[]);
                crate::encode(envelope, &mut out);
            }
            Self::Mode(message) => message.encode(&mut out),
            Self::Forward { id, number, term, format, entries } => {
                begin(
                    FORWARD,
                    &[*id, number.incarnation, number.sequence, *term, entries.len() as u64],
                );
                out.reserve(1 + entries.iter().map(|entry| 4 + entry.len()).sum::<usize>());
                out.push(*format);
                for entry in entries {
                    put_slice(&mut out, entry);
                }
            }
            Self::ForwardReply { id, executed, last, failure, replies } => {
                begin(FORWARD_REPLY, &[*id, *executed, last.index.0, last.term]);
                put_failure(&mut out, failure.as_ref());
                put_slice(&mut out, replies);
            }
            Self::ForwardQuery { term, incarnation, forwards } => {
                begin(FORWARD_QUERY, &[*term, *incarnation, forwards.len() as u64]);
                put_words(&mut out, forwards.iter().flat_map(|(id, sequence)| [*id, *sequence]));
            }
            Self::BroadcastCount { term, count } => begin(BROADCAST_COUNT, &[*term, *count]),
            Self::Time(report) => {
                begin(TIME, &[]);
                put_clock_report(&mut out, report);
            }
            Self::Busy => begin(BUSY, &[]),
            Self::SlowDisk(waited_us) => begin(SLOW_DISK, &[*waited_us]),
            Self::SlowStore(waited_us) => begin(SLOW_STORE, &[*waited_us]),
            Self::HungDisk => begin(HUNG_DISK, &[]),
            Self::Congested => begin(CONGESTED, &[]),
            Self::Recovered => begin(RECOVERED, &[]),
            Self::Impaired { impairment, version, reason } => {
                begin(IMPAIRED, &[]);
                out.push(*impairment as u8);
                version.put(&mut out);
                put_slice(&mut out, reason.as_bytes());
            }
            Self::Backlog(Backlog { rate, has_waiting_writers }) => {
                begin(BACKLOG, &[rate.unwrap_or(u64::MAX)]);
                has_waiting_writers.put(&mut out);
            }
            Self::WriteRate(rate) => begin(WRITE_RATE, &[*rate]),
            Self::Broadcast { term, serial, bytes } => {
                begin(BROADCAST, &[*term, *serial]);
                put_slice(&mut out, bytes);
            }
            Self::WaitRequest { id, entry } => {
                begin(WAIT_REQUEST, &[*id, entry.index.0, entry.term]);
            }
            Self::WaitReply { id, copies } => {
                begin(WAIT_REPLY, &[*id, copies.map_or(0, |copies| copies.replicas as u64)]);

                // 0: unknown, 1: not on the leader's disk, 2: on the leader's disk.
                out.push(copies.map_or(0, |copies| 1 + u8::from(copies.on_leader)));
            }
        }

        out
    }

    /// Like [`encode`](Self::encode), but moves long requests and replies out of the message
    /// instead of copying them. Returns the start of the encoding in any number of buffers, and its
    /// end.
    pub fn encode_without_copying(&mut self, group: GroupId) -> (Vec<Vec<u8>>, Vec<u8>) {
        // These fields are the last of their message, and each follows its length.
        let fields = match self {
            Self::Forward { entries, .. } => &mut entries[..],
            Self::ForwardReply { replies, .. } => std::slice::from_mut(replies),
            _ => &mut [],
        };
        if fields.iter().all(|field| field.len() <= COPIED_LEN_MAX) {
            return (Vec::new(), self.encode(group));
        }

        let fields: Vec<Vec<u8>> = fields.iter_mut().map(std::mem::take).collect();
        let mut end = self.encode(group);
        // The emptied fields were encoded as lengths of 0. Remove those.
        end.truncate(end.len() - fields.len() * size_of::<u32>());

        let mut leading = Vec::new();
        for field in fields {
            if field.len() <= COPIED_LEN_MAX {
                put_slice(&mut end, &field);
            } else {
                put_len(&mut end, field.len());
                leading.extend([std::mem::take(&mut end), field]);
            }
        }
        (leading, end)
    }

    /// Returns the group that an encoded message is for, without decoding the rest.
    pub fn group(bytes: &[u8]) -> Option<GroupId> {
        Reader::new(bytes).take().ok().map(GroupId)
    }

    /// Decodes a message and the group that it is for.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] if the bytes are not exactly one message.
    pub fn decode(bytes: Vec<u8>) -> Result<(GroupId, PeerMessage)> {
        let mut input = Reader::new(&bytes);
        let malformed = |input: &Reader<'_>| input.invalid("malformed group message");
        let group = GroupId(input.take().map_err(|_| malformed(&input))?);
        let kind = input.take().map_err(|_| malformed(&input))?;

        let offset = input.at;
        let message = if kind == RAFT {
            Self::Raft(crate::decode_shared(&Bytes::from(bytes).slice(offset..))?)
        } else if MODE_KINDS.contains(&kind) {
            let message = ModeMessage::decode(kind, &Bytes::from(bytes).slice(offset..));
            let reason = || format!("malformed group message of kind {kind}");
            Self::Mode(message.map_err(|_| Error::Message { offset, reason: reason() })?)
        } else {
            take_message(kind, &mut input).map_err(|_| malformed(&input))?
        };
        Ok((group, message))
    }
}

/// Reads the length of a list as a `u64`, which must be in `allowed`.
fn take_count(input: &mut Reader<'_>, allowed: RangeInclusive<u64>) -> Result<u64> {
    let count = input.take()?;
    if allowed.contains(&count) { Ok(count) } else { Err(input.invalid("invalid count")) }
}

fn put_clock_report(out: &mut Vec<u8>, report: &ClockReport) {
    let echo_us = report.echo_us.unwrap_or(NO_TIME);
    put_words(out, [report.sent_us, echo_us, report.wall_ms, report.group_ms.unwrap_or(NO_TIME)]);
    report.is_agreed.put(out);
    report.wants_answer.put(out);
    put_words(out, [report.wrong_clocks.len() as u64]);
    for WrongClock { node, ahead_ms } in &report.wrong_clocks {
        put_words(out, [node.0, ahead_ms.cast_unsigned()]);
    }
}

fn take_clock_report(input: &mut Reader<'_>) -> Result<ClockReport> {
    let optional = |time: u64| (time != NO_TIME).then_some(time);
    let mut report = ClockReport {
        sent_us: input.take()?,
        echo_us: optional(input.take()?),
        wall_ms: input.take()?,
        group_ms: optional(input.take()?),
        is_agreed: input.take()?,
        wants_answer: input.take()?,
        wrong_clocks: Vec::new(),
    };
    for _ in 0..take_count(input, 0..=WRONG_CLOCKS_MAX as u64)? {
        let node = NodeId(input.take()?);
        report.wrong_clocks.push(WrongClock { node, ahead_ms: input.take::<u64>()?.cast_signed() });
    }
    Ok(report)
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
            leader.put(out);
        }
        Some(Failure::Refused(Refusal::Invalid(reason))) => {
            out.push(7);
            put_slice(out, reason.as_bytes());
        }
        Some(Failure::Refused(Refusal::Deferred)) => out.push(8),
        Some(Failure::Refused(Refusal::Busy)) => out.push(9),
        Some(Failure::Refused(Refusal::Stalled)) => out.push(10),
        Some(Failure::Refused(Refusal::ExecutorStalled)) => out.push(11),
        Some(Failure::Refused(Refusal::TooFewInSync { in_sync, min })) => {
            out.extend_from_slice(&[16, *in_sync, *min]);
        }
        Some(Failure::Refused(_)) => out.push(5),
    }
}

fn take_failure(input: &mut Reader<'_>) -> Result<Option<Failure>> {
    let refusal = match input.take::<u8>()? {
        0 => return Ok(None),
        1 => return Ok(Some(Failure::Unknown)),
        2 => Refusal::Overwritten,
        3 => Refusal::Overloaded,
        4 => Refusal::DiskFull,
        5 => Refusal::NoLeader,
        6 => Refusal::LeaderUnreachable(input.take()?),
        7 => Refusal::Invalid(take_reason(input)?),
        8 => Refusal::Deferred,
        9 => Refusal::Busy,
        10 => Refusal::Stalled,
        11 => Refusal::ExecutorStalled,
        16 => Refusal::TooFewInSync { in_sync: input.take()?, min: input.take()? },
        _ => return Err(input.invalid("unknown failure")),
    };
    Ok(Some(Failure::Refused(refusal)))
}

fn take_reason(input: &mut Reader<'_>) -> Result<String> {
    String::from_utf8(input.slice()?.to_vec()).map_err(|_| input.invalid("the reason is not UTF-8"))
}

/// Reads the fields of a message of `kind`, which must be all that is left.
fn take_message(kind: u8, input: &mut Reader<'_>) -> Result<PeerMessage> {
    let message = match kind {
        FORWARD => {
            let id = input.take()?;
            let number = ForwardNumber { incarnation: input.take()?, sequence: input.take()? };
            let term = input.take()?;
            let count = take_count(input, 1..=FORWARD_ENTRIES_MAX)?;
            let format = input.take()?;
            let entries = (0..count).map(|_| input.slice().map(<[u8]>::to_vec));
            let entries = entries.collect::<Result<_>>()?;
            PeerMessage::Forward { id, number, term, format, entries }
        }
        FORWARD_REPLY => PeerMessage::ForwardReply {
            id: input.take()?,
            executed: input.take()?,
            last: LogId { index: input.take()?, term: input.take()? },
            failure: take_failure(input)?,
            replies: input.slice()?.to_vec(),
        },
        FORWARD_QUERY => {
            let term = input.take()?;
            let incarnation = input.take()?;
            let mut forwards = Vec::new();
            for _ in 0..take_count(input, 0..=QUERY_LEN_MAX as u64)? {
                forwards.push((input.take()?, input.take()?));
            }
            PeerMessage::ForwardQuery { term, incarnation, forwards }
        }

        BROADCAST_COUNT => {
            PeerMessage::BroadcastCount { term: input.take()?, count: input.take()? }
        }
        TIME => PeerMessage::Time(take_clock_report(input)?),
        BUSY => PeerMessage::Busy,
        SLOW_DISK => PeerMessage::SlowDisk(input.take()?),
        SLOW_STORE => PeerMessage::SlowStore(input.take()?),
        HUNG_DISK => PeerMessage::HungDisk,
        CONGESTED => PeerMessage::Congested,
        RECOVERED => PeerMessage::Recovered,
        IMPAIRED => {
            match (Impairment::from_code(input.take()?), input.take()?, take_reason(input)?) {
                (Some(impairment), version, reason) if reason.len() <= REASON_LEN_MAX => {
                    PeerMessage::Impaired { impairment, version, reason }
                }
                _ => return Err(input.invalid("invalid impairment")),
            }
        }
        BACKLOG => PeerMessage::Backlog(Backlog {
            rate: Some(input.take()?).filter(|rate| *rate != u64::MAX),
            has_waiting_writers: input.take()?,
        }),
        WRITE_RATE => PeerMessage::WriteRate(input.take()?),
        BROADCAST => PeerMessage::Broadcast {
            term: input.take()?,
            serial: input.take()?,
            bytes: input.slice()?.to_vec(),
        },
        WAIT_REQUEST => PeerMessage::WaitRequest {
            id: input.take()?,
            entry: LogId { index: input.take()?, term: input.take()? },
        },
        WAIT_REPLY => {
            let id = input.take()?;
            let copies = match (usize::try_from(input.take::<u64>()?), input.take::<u8>()?) {
                (Ok(0), 0) => None,
                (Ok(replicas), state @ (1 | 2)) => Some(Copies { on_leader: state == 2, replicas }),
                _ => return Err(input.invalid("invalid copies")),
            };
            PeerMessage::WaitReply { id, copies }
        }
        _ => return Err(input.invalid("unknown kind")),
    };
    input.finish().map(|()| message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Index, golden};

    fn samples() -> Vec<PeerMessage> {
        let last = LogId { index: Index(9), term: 1 << 33 };
        let entries = vec![b"one".to_vec(), Vec::new(), b"three".to_vec()];
        let number = ForwardNumber { incarnation: 1 << 48, sequence: 2 };
        let mut messages = vec![
            PeerMessage::Forward { id: 1 << 40, number, term: 3, format: 1, entries },
            PeerMessage::Time(ClockReport { wants_answer: true, ..ClockReport::default() }),
            PeerMessage::Time(ClockReport {
                sent_us: 1,
                echo_us: Some(2),
                wall_ms: 1 << 41,
                group_ms: Some(1 << 40),
                is_agreed: true,
                wants_answer: false,
                wrong_clocks: vec![WrongClock { node: NodeId(3), ahead_ms: -2000 }],
            }),
            PeerMessage::Busy,
            PeerMessage::Congested,
            PeerMessage::SlowDisk(1 << 20),
            PeerMessage::SlowStore(1 << 20),
            PeerMessage::HungDisk,
            PeerMessage::Recovered,
            PeerMessage::Impaired {
                impairment: Impairment::NoMachine,
                version: 6,
                reason: "none".into(),
            },
            PeerMessage::Backlog(Backlog { rate: Some(1 << 24), has_waiting_writers: false }),
            PeerMessage::Backlog(Backlog { rate: None, has_waiting_writers: true }),
            PeerMessage::WriteRate(1 << 23),
            PeerMessage::Broadcast { term: 3, serial: 7, bytes: b"news".to_vec() },
            PeerMessage::BroadcastCount { term: 3, count: 7 },
            PeerMessage::ForwardQuery {
                term: 3,
                incarnation: 1 << 48,
                forwards: vec![(5, 1), (6, 2)],
            },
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
            Refusal::Stalled,
            Refusal::ExecutorStalled,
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
    fn long_requests_and_replies_are_encoded_without_a_copy() {
        let long = vec![7; COPIED_LEN_MAX + 1];
        for mut message in samples() {
            match &mut message {
                PeerMessage::Forward { entries, .. } => entries.insert(1, long.clone()),
                PeerMessage::ForwardReply { replies, .. } => replies.clone_from(&long),
                _ => continue,
            }

            let expected = message.encode(GroupId(5));
            let (leading, end) = message.encode_without_copying(GroupId(5));
            assert!(leading[1] == long && [leading.concat(), end].concat() == expected);
        }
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
}
