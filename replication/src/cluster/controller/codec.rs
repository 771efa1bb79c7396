//! Encodes the controller's messages and its file.
//!
//! ```text
//! 0          4         6          10
//! +----------+---------+----------+--------------------+
//! | checksum | version | body len | body, in postcard  |
//! +----------+---------+----------+--------------------+
//! ```
//!
//! The checksum is a CRC-32 of the rest. Postcard stores no names, so the order of the fields and
//! variants of every type in a body is part of the format.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::detector::Heartbeat;
use crate::cluster::paxos::{Reply, Request};
use crate::cluster::{ClusterMap, MAP_LEN_MAX};
use crate::ids::NodeId;

/// The version of the format. Postcard does not describe its fields, so any change to the types in
/// the map or its file needs a new version. A change to the messages needs a new version of the
/// peer protocol.
pub(in crate::cluster) const FORMAT: u16 = 5;

const HEADER_LEN: usize = 10;

/// The longest message between controllers, in bytes. A request holds two maps.
pub const MESSAGE_LEN_MAX: usize = 2 * MAP_LEN_MAX + 1024;

/// The longest heartbeat that is sent by UDP, in bytes. A longer one is sent by TCP.
pub const DATAGRAM_PAYLOAD_MAX: usize = 1150;

/// The value that Paxos decides.
pub(super) type Value = Box<ClusterMap>;

/// A message with its two ends, which differ from those of the connection if a node relays it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: Message,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// A heartbeat. If `wants_reply` is set, the receiver answers with its own over TCP.
    Heartbeat { heartbeat: Heartbeat, wants_reply: bool },
    /// A version of the map that has been chosen.
    Chosen(Value),
    /// A request about the version that follows `base`.
    Request { base: Value, request: Request<Value> },
    /// A reply about `version`.
    Reply { version: u64, reply: Reply<Value> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::cluster) enum DecodeError {
    #[error("it is truncated, too long or has a wrong checksum")]
    Damaged,
    #[error("it has format version {0}, but this program uses version {FORMAT}")]
    Format(u16),
    #[error("its content is malformed")]
    Malformed,
}

pub(in crate::cluster) fn encode(body: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_LEN];
    postcard::to_extend(body, &mut bytes).expect("a vector can grow");
    let len = u32::try_from(bytes.len() - HEADER_LEN).expect("the map is bounded");
    bytes[4..6].copy_from_slice(&FORMAT.to_le_bytes());
    bytes[6..HEADER_LEN].copy_from_slice(&len.to_le_bytes());
    let checksum = crc32fast::hash(&bytes[4..]);
    bytes[..4].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Decodes the record at the start of `bytes`. Padding may follow it.
pub(in crate::cluster) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let header = bytes.first_chunk::<HEADER_LEN>().ok_or(DecodeError::Damaged)?;
    let word = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| header[at + byte]));
    let len = usize::try_from(word(6)).ok().filter(|len| *len <= MESSAGE_LEN_MAX - HEADER_LEN);
    let record = len.and_then(|len| bytes.get(..HEADER_LEN + len)).ok_or(DecodeError::Damaged)?;
    if word(0) != crc32fast::hash(&record[4..]) {
        return Err(DecodeError::Damaged);
    }
    match u16::from_le_bytes([header[4], header[5]]) {
        FORMAT => {}
        other => return Err(DecodeError::Format(other)),
    }
    match postcard::take_from_bytes(&record[HEADER_LEN..]) {
        Ok((body, [])) => Ok(body),
        _ => Err(DecodeError::Malformed),
    }
}

impl Envelope {
    /// Decodes a message, and checks the maps in it.
    pub(super) fn decode(bytes: &[u8]) -> Result<Envelope, DecodeError> {
        let envelope: Envelope = decode(bytes)?;
        let maps = match &envelope.message {
            Message::Chosen(map) => [Some(map), None],
            Message::Request { base, request: Request::Accept(proposal) } => {
                if proposal.value.version.checked_sub(1) != Some(base.version) {
                    return Err(DecodeError::Malformed);
                }
                [Some(base), Some(&proposal.value)]
            }
            Message::Request { base, .. } => [Some(base), None],
            Message::Reply { reply: Reply::Promise { accepted, .. }, .. } => {
                [accepted.as_ref().map(|proposal| &proposal.value), None]
            }
            Message::Heartbeat { .. } | Message::Reply { .. } => [None, None],
        };
        let is_valid = maps.into_iter().flatten().all(|map| map.is_well_formed());
        is_valid.then_some(envelope).ok_or(DecodeError::Malformed)
    }
}
