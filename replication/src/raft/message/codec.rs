//! Encodes and decodes the messages between Raft replicas, for the code that sends them.
//!
//! ```text
//! 0       4         6      7          8          12         16     24   32      40     48
//! +-------+---------+------+----------+----------+----------+------+----+-------+------+------+
//! | magic | version | kind | history  | body len | checksum | from | to |cluster| term | body |
//! +-------+---------+------+----------+----------+----------+------+----+-------+------+------+
//! ```
//!
//! The checksum covers all bytes except itself. The table in `layouts!` lists the fields of each
//! kind. The decoder allocates in proportion to the bytes that it was given, never to a declared
//! length.

use bytes::Bytes;

use super::fields::{Field, Reader, put_len, put_slice};
use crate::raft::message::{
    Body, Envelope, FileOffer, History, Message, SnapshotBody, TermStart, VoteKind,
};
use crate::{Error, Membership, ReplicaId, Result};

/// The length of a message's header.
const ENVELOPE_HEADER_LEN: usize = 48;

const MAGIC: [u8; 4] = *b"SLMG";
const VERSION: u16 = 4;
const CHECKSUM: std::ops::Range<usize> = 12..16;

/// The values of byte 7, which says whether a history follows the fields of the body. A history
/// lists the newest terms of the sender's log, by which the receiver detects conflicting logs.
/// `LEADERS_HISTORY` adds that the sender was elected in the last of those terms.
const NO_HISTORY: u8 = 0;
const HISTORY: u8 = 1;
const LEADERS_HISTORY: u8 = 2;

/// The limit on a body. It fits the largest log record and its surrounding fields.
const BODY_LEN_MAX: usize = 160 << 20;
/// The limit on files in a snapshot offer.
const FILES_MAX: u32 = 1 << 20;

/// Defines `encode_body`, which returns the kind, and `decode_body` from one table, so that the two
/// cannot disagree.
macro_rules! layouts {
    (
        Body { $($kind:literal => $variant:ident { $($field:ident),* },)* }
        SnapshotBody { $($snapshot_kind:literal => $step:ident { $($step_field:ident),* },)* }
    ) => {
        fn encode_body(body: &Body, out: &mut Vec<u8>) -> u8 {
            match body {
                $(Body::$variant { $($field),* } => {
                    $($field.put(out);)*
                    $kind
                })*
                $(Body::Snapshot(SnapshotBody::$step { $($step_field),* }) => {
                    $($step_field.put(out);)*
                    $snapshot_kind
                })*
            }
        }

        fn decode_body(kind: u8, input: &mut Reader<'_>) -> Result<Body> {
            Ok(match kind {
                $($kind => Body::$variant { $($field: input.take()?),* },)*
                $($snapshot_kind => SnapshotBody::$step { $($step_field: input.take()?),* }.into(),)*
                _ => return Err(invalid(6, format!("unknown message kind {kind}"))),
            })
        }
    };
}

// The kind of each message, and its fields in the order in which they are sent.
layouts! {
    Body {
        1 => Append { previous, previous_term, committed, entries },
        2 => Appended { last, committed },
        3 => AppendRefused { previous, hint, hint_term, committed },
        4 => Heartbeat { committed, lease_ticks, context },
        5 => HeartbeatAnswer { committed, context },
        6 => VoteRequest { last, last_term, committed, committed_term, incarnation, kind, is_transfer },
        7 => VoteAnswer { committed, committed_term, lost_in, incarnation, kind, granted },
        8 => TimeoutNow {},
        9 => ReadRequest { context },
        10 => ReadAnswer { index, context },
        16 => Probe { nonce, last },
        17 => ProbeAnswer { nonce, last, has_led },
        18 => RepairRequest { first, end, before_term, end_term, is_tail },
        19 => Repair { end_term, first, is_leader, is_trimmed, is_tail, entries },
        21 => DiskFull { room, spare },
    }
    SnapshotBody {
        11 => Offer { id, index, term, membership, files },
        12 => Fetch { id, offset, file, len },
        13 => Chunk { id, offset, file, bytes },
        14 => Done { id, installed },
        15 => Gone { id },
        20 => Wanted { index },
    }
}

/// Appends the encoded message to `out`.
///
/// # Panics
///
/// Panics if the body exceeds 160 MiB. A replica never produces such a message.
pub fn encode(envelope: &Envelope, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; ENVELOPE_HEADER_LEN]);
    let kind = encode_body(&envelope.message.body, out);
    let history = encode_history(&envelope.history, out);
    let body_len = out.len() - start - ENVELOPE_HEADER_LEN;
    assert!(body_len <= BODY_LEN_MAX, "a replica limits the size of its messages");
    let frame = &mut out[start..];
    frame[0..4].copy_from_slice(&MAGIC);
    frame[4..6].copy_from_slice(&VERSION.to_le_bytes());
    frame[6] = kind;
    frame[7] = history;
    let body_len = u32::try_from(body_len).expect("it is bounded");
    frame[8..12].copy_from_slice(&body_len.to_le_bytes());
    frame[16..24].copy_from_slice(&envelope.from.0.to_le_bytes());
    frame[24..32].copy_from_slice(&envelope.to.0.to_le_bytes());
    frame[32..40].copy_from_slice(&envelope.cluster.to_le_bytes());
    frame[40..48].copy_from_slice(&envelope.message.term.0.to_le_bytes());
    let checksum = checksum(frame);
    frame[CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
}

/// Decodes exactly one message.
///
/// # Errors
///
/// Returns [`Error::Message`] with the offset and cause of the first fault.
pub fn decode(bytes: &[u8]) -> Result<Envelope> {
    decode_shared(&Bytes::copy_from_slice(bytes))
}

/// Like [`decode`], but entries and snapshot chunks share the memory of `bytes`.
///
/// # Errors
///
/// The same as for [`decode`].
pub fn decode_shared(bytes: &Bytes) -> Result<Envelope> {
    if bytes.len() < ENVELOPE_HEADER_LEN {
        return Err(invalid(0, format!("{} bytes are too short for a header", bytes.len())));
    }
    if bytes[0..4] != MAGIC {
        return Err(invalid(0, format!("wrong magic bytes {:02x?}", &bytes[0..4])));
    }

    let mut input = Reader::sharing(bytes, MAGIC.len());
    let version: u16 = input.take()?;
    if version != VERSION {
        return Err(invalid(4, format!("unsupported version {version}, expected {VERSION}")));
    }
    let kind = input.take()?;
    let history_kind = input.take()?;

    let body_len = usize::try_from(input.take::<u32>()?).unwrap_or(usize::MAX);
    let found_len = bytes.len() - ENVELOPE_HEADER_LEN;
    if body_len > BODY_LEN_MAX || body_len != found_len {
        let reason = format!("header declares a body of {body_len} bytes, found {found_len}");
        return Err(invalid(8, reason));
    }

    let stored: u32 = input.take()?;
    let found = checksum(bytes);
    if stored != found {
        return Err(invalid(
            12,
            format!("stored checksum is {stored:#010x}, computed {found:#010x}"),
        ));
    }

    let from: ReplicaId = input.take()?;
    let to: ReplicaId = input.take()?;
    let cluster = input.take()?;
    let term = input.take()?;
    if from.0 == 0 || to.0 == 0 {
        return Err(invalid(16, "replica id 0 is invalid".into()));
    }

    let body = decode_body(kind, &mut input)?;
    let history = decode_history(history_kind, &mut input)?;
    input.finish()?;
    Ok(Envelope { from, to, cluster, message: Message { term, body }, history })
}

/// Appends the terms of a history, if it has any, and returns its kind.
fn encode_history(history: &History, out: &mut Vec<u8>) -> u8 {
    if history.terms.is_empty() {
        return NO_HISTORY;
    }

    put_len(out, history.terms.len());
    for start in &history.terms {
        start.put(out);
    }
    if history.is_leader { LEADERS_HISTORY } else { HISTORY }
}

fn decode_history(kind: u8, input: &mut Reader<'_>) -> Result<History> {
    match kind {
        NO_HISTORY => return Ok(History::default()),
        HISTORY | LEADERS_HISTORY => {}
        _ => return Err(invalid(7, format!("unknown kind of history {kind}"))),
    }

    let count: u32 = input.take()?;
    if count == 0 {
        return Err(input.invalid("a history has no terms"));
    }
    Ok(History { is_leader: kind == LEADERS_HISTORY, terms: input.take_many(count.into())? })
}

fn invalid(offset: usize, reason: String) -> Error {
    Error::Message { offset, reason }
}

fn checksum(frame: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&frame[..CHECKSUM.start]);
    hasher.update(&frame[CHECKSUM.end..]);
    hasher.finalize()
}

impl Field for TermStart {
    fn put(&self, out: &mut Vec<u8>) {
        self.first.put(out);
        self.term.put(out);
        self.mark.put(out);
    }

    fn take(input: &mut Reader<'_>) -> Result<Self> {
        Ok(TermStart { first: input.take()?, term: input.take()?, mark: input.take()? })
    }
}

impl Field for VoteKind {
    fn put(&self, out: &mut Vec<u8>) {
        (*self == VoteKind::Real).put(out);
    }

    fn take(input: &mut Reader<'_>) -> Result<Self> {
        Ok(if input.take()? { VoteKind::Real } else { VoteKind::Pre })
    }
}

impl Field for Vec<Bytes> {
    fn put(&self, out: &mut Vec<u8>) {
        put_len(out, self.len());
        for entry in self {
            entry.put(out);
        }
    }

    fn take(input: &mut Reader<'_>) -> Result<Self> {
        let count: u32 = input.take()?;
        input.take_many(count.into())
    }
}

impl Field for Vec<FileOffer> {
    fn put(&self, out: &mut Vec<u8>) {
        put_len(out, self.len());
        for file in self {
            file.len.put(out);
            file.checksum.put(out);
            put_slice(out, file.name.as_bytes());
        }
    }

    fn take(input: &mut Reader<'_>) -> Result<Self> {
        let count: u32 = input.take()?;
        if count > FILES_MAX {
            return Err(input.invalid(format!("too many files in a snapshot offer: {count}")));
        }

        let file = |_| {
            let len = input.take()?;
            let checksum = input.take()?;
            let at = input.at;
            let name = String::from_utf8(input.slice()?.to_vec())
                .map_err(|_| invalid(at, "a file's name is not UTF-8".into()))?;
            Ok(FileOffer { name, len, checksum })
        };
        (0..count).map(file).collect()
    }
}

impl Field for Membership {
    fn put(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }

    fn take(input: &mut Reader<'_>) -> Result<Self> {
        let (membership, after) = Membership::decode(input.rest())?;
        input.at += input.rest().len() - after.len();
        Ok(membership)
    }
}

#[cfg(test)]
mod tests;
