//! The encoding of a request to the executor, after the engine's entry header.
//!
//! ```text
//! 0        2         3       4       8        16       24        32      36
//! +--------+---------+-------+-------+--------+--------+---------+-------+--------+----------+
//! | opcode | version | flags | count | client | ticket | tracker | users | length | argument | ...
//! +--------+---------+-------+-------+--------+--------+---------+-------+--------+----------+
//! ```
//!
//! If the request has a [`Receipt`], its 16 bytes precede the arguments.
//!
//! Requests travel from a connection to the leader of its group. They are never logged.

use strandline_engine::{ENTRY_HEADER_LEN, EntryHeader, EntryKind, Error, Result};

use crate::encoding::databases::{FORMAT_VERSION, check_version};
use crate::resp::Span;

const FLAGS_AT: usize = 3;
const CLIENT_AT: usize = 8;
const TICKET_AT: usize = 16;
const TRACKER_AT: usize = 24;
const USERS_AT: usize = 32;
const HEADER_LEN: usize = 36;
const RECEIPT_LEN: usize = 16;
const LENGTH_LEN: usize = 4;

// The flags.
const BRIEF: u8 = 1;
const PROXIED: u8 = 2;
const HAS_RECEIPT: u8 = 4;
const REPEATED: u8 = 8;
const PART: u8 = 16;

/// Identifies a request that its sender may repeat. A group executes it at most once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// A random number, which is never 0.
    pub id: u64,
    /// The Unix time at which the request was first sent. It is the same in every repetition.
    pub sent_ms: u64,
}

/// The fixed part of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The kind of request.
    pub opcode: u16,
    /// Whether it takes so little time that an event loop may execute it.
    pub is_brief: bool,
    /// Whether its client uses a sharded database through the proxy, and takes it for one server.
    pub is_proxied: bool,
    /// Whether its sender visits every group, so that a command over all keys covers only this one.
    pub is_part: bool,
    /// The id of the client on its node, or 0.
    pub client: u64,
    /// The random id of the wait or the watch that the request concerns, or 0.
    pub ticket: u64,
    /// The token of the client in its node's tracking table, or 0.
    pub tracker: u64,
    /// The checksum of the cluster's users by which the sender has allowed it, or 0.
    pub users: u32,
    /// Identifies the request, if its sender may repeat it.
    pub receipt: Option<Receipt>,
    /// Whether it was sent with this receipt before, and the outcome is unknown to the sender.
    pub is_repeated: bool,
}

impl Envelope {
    /// Returns the envelope of a request that no client has sent.
    pub fn internal(opcode: u16) -> Self {
        Self { opcode, ..Self::default() }
    }
}

/// Appends a request to `into`.
pub fn encode<'a>(
    into: &mut Vec<u8>,
    header: &EntryHeader,
    envelope: Envelope,
    arguments: impl Iterator<Item = &'a [u8]> + Clone,
) {
    let sizes = |(count, len), argument: &[u8]| (count + 1, len + LENGTH_LEN + argument.len());
    let (count, body_len) = arguments.clone().fold((0_u32, 0), sizes);
    let receipt_len = envelope.receipt.map_or(0, |_| RECEIPT_LEN);
    into.reserve(ENTRY_HEADER_LEN + HEADER_LEN + receipt_len + body_len);

    let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
    let flags = flag(envelope.is_brief, BRIEF)
        | flag(envelope.is_proxied, PROXIED)
        | flag(envelope.receipt.is_some(), HAS_RECEIPT)
        | flag(envelope.is_repeated, REPEATED)
        | flag(envelope.is_part, PART);
    into.extend_from_slice(&header.encode());
    into.extend_from_slice(&envelope.opcode.to_le_bytes());
    into.extend_from_slice(&[FORMAT_VERSION, flags]);
    into.extend_from_slice(&count.to_le_bytes());
    into.extend_from_slice(&envelope.client.to_le_bytes());
    into.extend_from_slice(&envelope.ticket.to_le_bytes());
    into.extend_from_slice(&envelope.tracker.to_le_bytes());
    into.extend_from_slice(&envelope.users.to_le_bytes());
    if let Some(Receipt { id, sent_ms }) = envelope.receipt {
        into.extend_from_slice(&id.to_le_bytes());
        into.extend_from_slice(&sent_ms.to_le_bytes());
    }

    for argument in arguments {
        let len = u32::try_from(argument.len()).expect("the protocol bounds the length");
        into.extend_from_slice(&len.to_le_bytes());
        into.extend_from_slice(argument);
    }
}

/// Encodes a request that no client has sent.
pub(crate) fn internal(opcode: u16, arguments: &[&[u8]], time_ms: u64) -> Vec<u8> {
    let header = EntryHeader { time_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) };
    let mut request = Vec::new();
    encode(&mut request, &header, Envelope::internal(opcode), arguments.iter().copied());
    request
}

/// Replaces the ticket of a request that [`encode`] has written.
pub fn set_ticket(request: &mut [u8], ticket: u64) {
    request[ENTRY_HEADER_LEN + TICKET_AT..][..8].copy_from_slice(&ticket.to_le_bytes());
}

/// Returns whether a request that [`encode`] has written has this opcode.
pub(crate) fn has_opcode(request: &[u8], opcode: u16) -> bool {
    request.get(ENTRY_HEADER_LEN..).is_some_and(|rest| rest.starts_with(&opcode.to_le_bytes()))
}

/// Returns [`Envelope::is_brief`] of a request that [`encode`] has written.
pub(crate) fn is_brief(request: &[u8]) -> bool {
    request.get(ENTRY_HEADER_LEN + FLAGS_AT).is_some_and(|flags| flags & BRIEF != 0)
}

/// Decodes the bytes after the entry header. `spans` receives an empty span, which stands for a
/// name, and then the span of each argument.
///
/// # Errors
///
/// [`Error::Malformed`] if the request is malformed or has another format version.
pub fn decode(request: &[u8], spans: &mut Vec<Span>) -> Result<Envelope> {
    let malformed =
        |offset, reason: &str| Error::Malformed { what: "request", offset, reason: reason.into() };
    let Some((header, _)) = request.split_first_chunk::<HEADER_LEN>() else {
        return Err(malformed(0, "the header is truncated"));
    };
    check_version(header[2].into())?;
    if header[FLAGS_AT] & !(BRIEF | PROXIED | HAS_RECEIPT | REPEATED | PART) != 0 {
        return Err(malformed(FLAGS_AT, "a flag is unknown"));
    }
    let has_receipt = header[FLAGS_AT] & HAS_RECEIPT != 0;
    let mut at = if has_receipt { HEADER_LEN + RECEIPT_LEN } else { HEADER_LEN };
    if request.len() < at {
        return Err(malformed(HEADER_LEN, "the receipt is truncated"));
    }

    let word =
        |at: usize| u64::from_le_bytes(*request[at..].first_chunk().expect("it is in range"));
    let envelope = Envelope {
        opcode: u16::from_le_bytes([header[0], header[1]]),
        is_brief: header[FLAGS_AT] & BRIEF != 0,
        is_proxied: header[FLAGS_AT] & PROXIED != 0,
        is_part: header[FLAGS_AT] & PART != 0,
        client: word(CLIENT_AT),
        ticket: word(TICKET_AT),
        tracker: word(TRACKER_AT),
        users: u32::from_le_bytes(*header[USERS_AT..].first_chunk().expect("it is in range")),
        receipt: has_receipt
            .then(|| Receipt { id: word(HEADER_LEN), sent_ms: word(HEADER_LEN + 8) }),
        is_repeated: header[FLAGS_AT] & REPEATED != 0,
    };

    let count = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    spans.clear();
    spans.push(Span::default());
    for _ in 0..count {
        let Some(length) = request[at..].first_chunk::<LENGTH_LEN>() else {
            return Err(malformed(at, "the length of an argument is truncated"));
        };
        let start = at + LENGTH_LEN;
        let len = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
        let end = start.checked_add(len).filter(|end| *end <= request.len());
        let Some(end) = end else { return Err(malformed(start, "an argument is truncated")) };
        spans.push(Span { start, end });
        at = end;
    }
    if at != request.len() {
        return Err(malformed(at, "unexpected bytes after the last argument"));
    }
    Ok(envelope)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::Args;

    #[test]
    fn a_request_has_the_documented_layout_and_truncated_ones_are_rejected() {
        let mut bytes = Vec::new();
        let header = EntryHeader::of_kind(EntryKind::COMMAND);
        let flags = Envelope { is_brief: true, is_proxied: true, ..Envelope::internal(1024) };
        let envelope = Envelope { client: 8, ticket: 5, tracker: 7, users: 6, ..flags };
        encode(&mut bytes, &header, envelope, [&b"key"[..], b"", b"v"].into_iter());
        assert_eq!(decode(&bytes[ENTRY_HEADER_LEN..], &mut Vec::new()).unwrap(), envelope);
        set_ticket(&mut bytes, 9);
        assert!(is_brief(&bytes));

        let request = &bytes[ENTRY_HEADER_LEN..];
        let start = [0, 4, FORMAT_VERSION, 3, 3, 0, 0, 0];
        let ids = [8_u64, 9, 7].map(u64::to_le_bytes).concat();
        assert_eq!(
            request,
            [&start[..], &ids, &[6, 0, 0, 0], b"\x03\0\0\0key\0\0\0\0\x01\0\0\0v"].concat()
        );

        let mut spans = Vec::new();
        assert_eq!(decode(request, &mut spans).unwrap(), Envelope { ticket: 9, ..envelope });
        let arguments: Vec<_> = Args::new(request, &spans).from(0).collect();
        assert_eq!(arguments, [&b""[..], b"key", b"", b"v"]);
        for end in 0..request.len() {
            assert!(decode(&request[..end], &mut spans).is_err(), "cut at {end}");
        }
        assert!(decode(&[request, b"x"].concat(), &mut spans).is_err());
    }

    #[test]
    fn a_receipt_follows_the_fixed_part() {
        let mut bytes = Vec::new();
        let receipt = Some(Receipt { id: 5, sent_ms: 6 });
        let envelope = Envelope { receipt, is_repeated: true, ..Envelope::internal(1024) };
        let header = EntryHeader::of_kind(EntryKind::COMMAND);
        encode(&mut bytes, &header, envelope, [&b"v"[..]].into_iter());

        let request = &bytes[ENTRY_HEADER_LEN..];
        let start = [0, 4, FORMAT_VERSION, 12, 1, 0, 0, 0];
        let words = [5_u64, 6].map(u64::to_le_bytes).concat();
        assert_eq!(request, [&start[..], &[0; 28], &words, b"\x01\0\0\0v"].concat());

        let mut spans = Vec::new();
        assert_eq!(decode(request, &mut spans).unwrap(), envelope);
        for end in 0..request.len() {
            assert!(decode(&request[..end], &mut spans).is_err(), "cut at {end}");
        }
    }
}
