//! The log entries, replies and internal rows of a replicated store. See `docs/format/library.md`.
//!
//! Each write is logged as a *request*, numbered within its process's *session* so that a retry is
//! executed only once. The proposer encodes requests, and every replica's request handler decodes
//! them and answers with a `Reply`.
//!
//! After the entry's header, a request has its session (8 bytes), its number (8), its owner (4), in
//! an ordered session its position (4), and a `Body`, which starts with a tag (1). Numbers are
//! little-endian.

use strandline_engine as engine;
use strandline_engine::{ENTRY_HEADER_LEN, Entry, EntryHeader, EntryKind, Index, KeyspaceId};
use strandline_node::NodeId;
use strandline_replication::Request;

use crate::commit::command::Failure;
use crate::commit::history::ReadSet;
use crate::commit::key_locks::{Claim, LockId};
use crate::keys::range::Bounds;
use crate::{CommandError, Error};

/// Opens a session that belongs to no node. Only earlier versions wrote this.
pub(crate) const OPEN_ANONYMOUS_SESSION: EntryKind = EntryKind(32);
/// The oldest unanswered request of a [bitmap session](SessionKind::Bitmap).
pub(crate) const REQUEST: EntryKind = EntryKind(33);
/// A request of such a session that is executed only after the one with the previous number.
pub(crate) const FOLLOWING_REQUEST: EntryKind = EntryKind(34);
/// Opens a bitmap session for a node's process. Only earlier versions wrote this.
pub(crate) const OPEN_SESSION: EntryKind = EntryKind(35);
/// Releases the replies that a process has received (see `upkeep`). It has no reply itself.
pub(crate) const UPKEEP: EntryKind = EntryKind(36);
/// Opens an [ordered session](SessionKind::Ordered), and closes the process's previous session.
pub(crate) const OPEN_ORDERED_SESSION: EntryKind = EntryKind(37);
/// A request of an ordered session.
pub(crate) const ORDERED_REQUEST: EntryKind = EntryKind(38);

/// The most bytes of a request before its body.
const PREFIX_LEN_MAX: usize = ENTRY_HEADER_LEN + 24;

/// The request number in an [`UPKEEP`] entry that closes its session.
pub(crate) const SESSION_END: u64 = u64::MAX;

/// The keyspace of the cached replies and of the rows below. It is the first that a group creates.
pub(crate) const INTERNAL: KeyspaceId = KeyspaceId(1);

/// The change feed must skip the requests that had no effect. The request handler stores the index
/// of each in the internal row number `index % SKIPPED_SLOTS`. Reusing these slots bounds their
/// space. It affects only a feed that is at least this many entries behind, which then gets
/// `ChangesTrimmed`.
pub(crate) const SKIPPED_SLOTS: u64 = 1 << 20;

/// The key of the internal row with the index and the time of the last sweep of idle sessions.
pub(crate) const SWEEP_KEY: &[u8] = b"s";

/// The most bytes of a batch. The rest of the engine's limit is left for the internal rows.
pub(crate) const WRITE_LEN_MAX: usize = engine::BATCH_LEN_MAX - (64 << 10);

/// The length in a [`Body::Claim`] that releases the claim.
pub(crate) const RELEASE_CLAIM: u32 = 0;

// Earlier versions used the tags 1 to 4 and 6, so their logs are refused.
const TAG_KEYSPACE: u8 = 5;
const TAG_WRITE: u8 = 7;
const TAG_CLAIM: u8 = 8;
const TAG_COMMAND: u8 = 9;
const TAG_RESULT: u8 = 10;
const TAG_RESET_TIME: u8 = 11;
const TAG_INGEST: u8 = 12;

/// The way in which the replicas remember the requests of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionKind {
    /// They keep a bit and a reply for each of the last 128 numbers. Only the logs of earlier
    /// versions have this kind.
    Bitmap,
    /// They keep the next number, and any amount of requests can be in flight.
    Ordered,
}

/// Identifies a request, and says which others it follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    pub kind: SessionKind,
    pub request: Request,
    /// A random number of the proposing process. The id of a session is a log index, and a forced
    /// recovery can use an index again, so two processes can have sessions with the same id.
    pub owner: u32,
    /// How many of the requests just before this one had no reply when it was proposed. The entry
    /// of a bitmap session records only whether that is 0.
    pub position: u32,
}

impl Label {
    /// Returns the lowest number for which the process still wanted a reply.
    pub(crate) fn oldest(&self) -> u64 {
        self.request.number - u64::from(self.position)
    }

    /// Returns the start of an entry, with room for the `body_len` bytes of an encoded [`Body`].
    /// All fields of `header` but its kind are kept.
    pub(crate) fn prefix(&self, header: EntryHeader, body_len: usize) -> Vec<u8> {
        let kind = match self.kind {
            SessionKind::Ordered => ORDERED_REQUEST,
            // The oldest request waits for no predecessor. That has finished, or its number was
            // skipped and will never arrive.
            SessionKind::Bitmap if self.position == 0 => REQUEST,
            SessionKind::Bitmap => FOLLOWING_REQUEST,
        };

        let mut entry = Vec::with_capacity(PREFIX_LEN_MAX + body_len);
        entry.extend_from_slice(&EntryHeader { kind, ..header }.encode());
        entry.extend_from_slice(&self.request.session.to_le_bytes());
        entry.extend_from_slice(&self.request.number.to_le_bytes());
        entry.extend_from_slice(&self.owner.to_le_bytes());
        if self.kind == SessionKind::Ordered {
            entry.extend_from_slice(&self.position.to_le_bytes());
        }
        entry
    }

    /// Like [`prefix`](Self::prefix), with an empty header.
    pub(crate) fn new_entry(&self, body_len: usize) -> Vec<u8> {
        self.prefix(EntryHeader::of_kind(REQUEST), body_len)
    }
}

pub(crate) fn is_request(kind: EntryKind) -> bool {
    matches!(kind, REQUEST | FOLLOWING_REQUEST | ORDERED_REQUEST)
}

/// Returns the key of the row with the stored reply to a request. The keys sort by number.
#[expect(clippy::big_endian_bytes, reason = "the keys sort by number")]
pub(crate) fn reply_key(request: Request) -> [u8; 16] {
    (u128::from(request.session) << 64 | u128::from(request.number)).to_be_bytes()
}

/// Reverses [`reply_key`]. No other internal row has a key of that length.
#[expect(clippy::big_endian_bytes, reason = "the keys sort by number")]
pub(crate) fn request_of_reply_key(key: &[u8]) -> Option<Request> {
    let (session, number) = key.split_first_chunk()?;
    let number = u64::from_be_bytes(number.try_into().ok()?);
    Some(Request { session: u64::from_be_bytes(*session), number })
}

/// Returns the key of the slot for `index`.
pub(crate) fn skipped_key(index: Index) -> [u8; 4] {
    u32::try_from(index.0 % SKIPPED_SLOTS).expect("a slot number fits 32 bits").to_le_bytes()
}

/// Returns the key of the internal row with a node's latest session.
pub(crate) fn node_key(node: u64) -> [u8; 8] {
    node.to_le_bytes()
}

/// Returns the entry with which earlier versions opened a bitmap session.
#[cfg(test)]
pub(crate) fn opening_entry(node: NodeId, owner: u32) -> Vec<u8> {
    let header = EntryHeader::of_kind(OPEN_SESSION).encode();
    [&header[..], &node.0.to_le_bytes(), &owner.to_le_bytes()].concat()
}

/// Returns the entry that opens an ordered session, and closes the session `replaced`.
pub(crate) fn ordered_opening_entry(node: NodeId, owner: u32, replaced: u64) -> Vec<u8> {
    let header = EntryHeader::of_kind(OPEN_ORDERED_SESSION).encode();
    [&header[..], &node.0.to_le_bytes(), &owner.to_le_bytes(), &replaced.to_le_bytes()].concat()
}

/// The byte with which the opening of an ordered session may end. It begins the first
/// [epoch](super::positions).
pub(crate) const WANTS_EPOCHS: u8 = 1;

/// Returns the proposer's random number in the opening of an ordered session, if that asks for
/// epochs.
pub(crate) fn owner_that_wants_epochs(command: &[u8]) -> Option<u32> {
    let mut input = Input(command);
    let _node = input.u64().ok()?;
    let owner = input.u32().ok()?;
    let _replaced = input.u64().ok()?;
    (input.0 == [WANTS_EPOCHS]).then_some(owner)
}

/// Returns the entry that releases the replies up to the request `received`.
pub(crate) fn upkeep_entry(received: Request) -> Vec<u8> {
    let header = EntryHeader::of_kind(UPKEEP).encode();
    [&header[..], &received.session.to_le_bytes(), &received.number.to_le_bytes()].concat()
}

/// The operation of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Body<'a> {
    /// Applies a batch, if the [proof](super::proof) is empty or still holds.
    Write { proof: &'a [u8], batch: &'a [u8] },
    /// Asks all nodes to hold back writes that conflict with a retried transaction for this long
    /// (see `key_locks`), or [ends](RELEASE_CLAIM) that. It changes no data.
    Claim { id: LockId, length_ms: u32, claim: Claim },
    /// Has the effect of a `KEYSPACE` entry with this command.
    Keyspace(&'a [u8]),
    /// Like `Keyspace`, for an ingestion that takes effect only if its proof still holds.
    Ingest { proof: &'a [u8], command: &'a [u8] },
    /// A command for the program's machine. The leader logs a `Result` in its place. `version` is
    /// that of the sender's machine, and a repetition has already been lost with a leader.
    Command { version: u32, is_repetition: bool, bytes: &'a [u8] },
    /// The reply and the writes of a command. Unless the outcome is final, it has not run.
    Result { outcome: Outcome, detail: &'a [u8], batch: &'a [u8] },
    /// Forgets the time of the latest command.
    ResetTime,
}

impl<'a> Body<'a> {
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            Body::Write { proof, batch } => {
                out.push(TAG_WRITE);
                put_bytes(out, proof);
                out.extend_from_slice(batch);
            }
            Body::Claim { id, length_ms, claim } => {
                out.push(TAG_CLAIM);
                out.extend_from_slice([id.origin, id.ticket].map(u64::to_le_bytes).as_flattened());
                out.extend_from_slice(&length_ms.to_le_bytes());
                put_bytes(out, &encode_ranges(claim.reads.ranges()));
                put_bytes(out, &encode_ranges(claim.writes.ranges()));
            }
            Body::Keyspace(command) => {
                out.push(TAG_KEYSPACE);
                out.extend_from_slice(command);
            }
            Body::Ingest { proof, command } => {
                out.push(TAG_INGEST);
                put_bytes(out, proof);
                out.extend_from_slice(command);
            }
            Body::Command { version, is_repetition, bytes } => {
                out.push(TAG_COMMAND);
                out.extend_from_slice(&version.to_le_bytes());
                out.push(u8::from(*is_repetition));
                out.extend_from_slice(bytes);
            }
            Body::Result { outcome, detail, batch } => {
                // A result is usually longer than the command for which its entry was allocated.
                out.reserve_exact(2 + size_of::<u32>() + detail.len() + batch.len());
                out.extend_from_slice(&[TAG_RESULT, *outcome as u8]);
                put_bytes(out, detail);
                out.extend_from_slice(batch);
            }
            Body::ResetTime => out.push(TAG_RESET_TIME),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_into(&mut out);
        out
    }

    fn decode(mut input: Input<'a>) -> engine::Result<Self> {
        Ok(match input.array::<1>()? {
            [TAG_WRITE] => Body::Write { proof: input.bytes()?, batch: input.0 },
            [TAG_CLAIM] => Body::Claim {
                id: LockId { origin: input.u64()?, ticket: input.u64()? },
                length_ms: input.u32()?,
                claim: Claim {
                    reads: ReadSet::new(input.ranges()?.into_iter()),
                    writes: ReadSet::new(input.ranges()?.into_iter()),
                },
            },
            [TAG_KEYSPACE] => {
                engine::decode_keyspace_command(input.0)?;
                Body::Keyspace(input.0)
            }
            [TAG_INGEST] => {
                let proof = input.bytes()?;
                engine::decode_keyspace_command(input.0)?;
                Body::Ingest { proof, command: input.0 }
            }
            [TAG_COMMAND] => Body::Command {
                version: input.u32()?,
                is_repetition: input.array()? != [0],
                bytes: input.0,
            },
            [TAG_RESULT] => {
                Body::Result { outcome: input.outcome()?, detail: input.bytes()?, batch: input.0 }
            }
            [TAG_RESET_TIME] => Body::ResetTime,
            [tag] => return Err(malformed(format!("a request has the unknown tag {tag}"))),
        })
    }
}

/// Returns the operation of an entry, if that is a well-formed request.
pub(crate) fn body_of<'a>(entry: &Entry<'a>) -> Option<Body<'a>> {
    is_request(entry.header.kind).then(|| decode_request(entry).ok())?.map(|(_, body)| body)
}

/// Decodes an entry that [is a request](is_request).
pub(crate) fn decode_request<'a>(entry: &Entry<'a>) -> engine::Result<(Label, Body<'a>)> {
    let mut input = Input(entry.command);
    let request = Request { session: input.u64()?, number: input.u64()? };
    let owner = input.u32()?;
    let (kind, position) = match entry.header.kind {
        ORDERED_REQUEST => (SessionKind::Ordered, input.u32()?),
        kind => (SessionKind::Bitmap, u32::from(kind == FOLLOWING_REQUEST)),
    };

    let is_possible = (u64::from(position) + 1..SESSION_END).contains(&request.number);
    if kind == SessionKind::Ordered && !is_possible {
        return Err(malformed(format!("request {} has the position {position}", request.number)));
    }
    Ok((Label { kind, request, owner, position }, Body::decode(input)?))
}

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The request has taken effect. The detail is the reply, if it is a command.
    Done = 0,
    /// The proof of a transaction no longer holds, or a renaming is no longer possible.
    Conflict = 1,
    /// The detail is the number of a keyspace that does not exist.
    NoKeyspace = 2,
    /// The detail is a name in the proof that belongs to another keyspace.
    Replaced = 10,
    /// A command has failed. The detail says why.
    Failed = 8,
    /// The replicas no longer have the session, or the reply for this number. The request was not
    /// executed now, but an earlier attempt may have been.
    Expired = 6,
    /// The request was not executed, because the one that it follows has not been, or because the
    /// leader has postponed it.
    Early = 7,
    /// A command was not executed, because the leader has no machine at present.
    NoMachine = 9,
}

impl Outcome {
    /// Whether the request has used its number, so that a retry gets the same reply.
    pub(crate) fn is_final(self) -> bool {
        !matches!(self, Outcome::Expired | Outcome::Early | Outcome::NoMachine)
    }
}

/// Returns the detail of [`Outcome::Failed`]: a cause, and then a message or the program's error.
pub(crate) fn encode_failure(failure: &Failure) -> Vec<u8> {
    let encode = |cause: u8, rest: &[u8]| [&[cause], rest].concat();
    match failure {
        Failure::OfProgram(error) => encode(4, error),
        Failure::OfStore(Error::Command(error)) => match error {
            CommandError::Failed(message) => encode(0, message.as_bytes()),
            CommandError::Panicked(message) => encode(1, message.as_bytes()),
            CommandError::Unrecognized(message) => encode(2, message.as_bytes()),
            CommandError::TooLarge(message) => encode(3, message.as_bytes()),
            CommandError::Abandoned => encode(5, b""),
            CommandError::NoMachine => unreachable!("this has an outcome of its own"),
        },
        Failure::OfStore(Error::Unavailable(message)) => encode(6, message.as_bytes()),
        // The caller's own node is fine, so it must not get the leader's error as its own.
        Failure::OfStore(error) => {
            encode(6, format!("the storage of the leader has failed: {error}").as_bytes())
        }
    }
}

pub(crate) fn decode_failure(detail: &[u8]) -> Failure {
    let rest = detail.get(1..).unwrap_or_default();
    let message = || String::from_utf8_lossy(rest).into();
    match detail.first() {
        Some(1) => CommandError::Panicked(message()).into(),
        Some(2) => CommandError::Unrecognized(message()).into(),
        Some(3) => CommandError::TooLarge(message()).into(),
        Some(4) => Failure::OfProgram(rest.into()),
        Some(5) => CommandError::Abandoned.into(),
        Some(6) => Failure::OfStore(Error::Unavailable(message())),
        _ => CommandError::Failed(message()).into(),
    }
}

/// Precedes a reply whose position differs from its index. No outcome has this number.
const POSITION_FOLLOWS: u8 = 0xff;

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    /// How the request ended.
    pub outcome: Outcome,
    /// The entry that decided the outcome. After a retry, that is the first attempt.
    pub index: Index,
    /// The position of that entry, because the sender may not have applied the start of its epoch.
    /// A stored reply has the index here.
    pub position: u64,
    /// More information, whose meaning depends on the outcome.
    pub detail: Vec<u8>,
}

impl Reply {
    /// Returns a reply without a detail.
    pub(crate) fn plain(outcome: Outcome, index: Index) -> Self {
        Self { outcome, index, position: index.0, detail: Vec::new() }
    }

    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        if self.position != self.index.0 {
            out.push(POSITION_FOLLOWS);
            out.extend_from_slice(&self.position.to_le_bytes());
        }
        out.push(self.outcome as u8);
        out.extend_from_slice(&self.index.0.to_le_bytes());
        put_bytes(out, &self.detail);
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(size_of::<Self>() + self.detail.len());
        self.encode_into(&mut out);
        out
    }

    /// Decodes the stored reply to one request.
    pub(crate) fn decode(bytes: &[u8]) -> engine::Result<Reply> {
        let replies = <[Reply; 1]>::try_from(Self::decode_all(bytes)?);
        replies.map(|[reply]| reply).map_err(|_| malformed("a row has no single reply".into()))
    }

    /// Decodes the concatenated replies of a proposal.
    pub(crate) fn decode_all(bytes: &[u8]) -> engine::Result<Vec<Reply>> {
        let mut input = Input(bytes);
        let mut replies = Vec::new();
        while !input.0.is_empty() {
            let has_position = input.0[0] == POSITION_FOLLOWS;
            let position = has_position.then(|| input.take(1).and_then(|_| input.u64()));
            let outcome = input.outcome()?;
            let index = Index(input.u64()?);
            let position = position.transpose()?.unwrap_or(index.0);
            replies.push(Reply { outcome, index, position, detail: input.bytes()?.into() });
        }
        Ok(replies)
    }
}

pub(super) fn encode_ranges(ranges: &[(KeyspaceId, Bounds)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (keyspace, Bounds { start, end }) in ranges {
        out.extend_from_slice(&keyspace.0.to_le_bytes());
        put_bytes(&mut out, start);
        put_bytes(&mut out, end.as_deref().unwrap_or_default());
    }
    out
}

pub(super) fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("every field is limited to far less than 4 GiB")
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&length(bytes).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(crate) fn malformed(reason: String) -> engine::Error {
    engine::Error::Malformed { what: "entry", offset: 0, reason }
}

/// The bytes that are not decoded yet.
pub(super) struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> engine::Result<&'a [u8]> {
        self.0.split_off(..len).ok_or_else(|| malformed("a request is truncated".into()))
    }

    pub(super) fn array<const N: usize>(&mut self) -> engine::Result<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("the length is right"))
    }

    pub(super) fn u32(&mut self) -> engine::Result<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> engine::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn outcome(&mut self) -> engine::Result<Outcome> {
        use Outcome::*;
        const ALL: [Outcome; 8] =
            [Done, Conflict, NoKeyspace, Replaced, Failed, Expired, Early, NoMachine];

        let [code] = self.array()?;
        let outcome = ALL.into_iter().find(|outcome| *outcome as u8 == code);
        outcome.ok_or_else(|| malformed(format!("unknown outcome {code}")))
    }

    pub(super) fn bytes(&mut self) -> engine::Result<&'a [u8]> {
        let len = self.u32()?;
        self.take(usize::try_from(len).unwrap_or(usize::MAX))
    }

    /// Takes a field of bytes that holds [encoded ranges](encode_ranges).
    pub(super) fn ranges(&mut self) -> engine::Result<Vec<(KeyspaceId, Bounds)>> {
        let mut input = Input(self.bytes()?);
        let mut ranges = Vec::new();
        while !input.0.is_empty() {
            let keyspace = KeyspaceId(input.u32()?);
            let start = input.bytes()?.to_vec();
            let end = Some(input.bytes()?.to_vec()).filter(|end| !end.is_empty());
            ranges.push((keyspace, Bounds { start, end }));
        }
        Ok(ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_replies_have_a_fixed_encoding() {
        let reads = ReadSet::new([(KeyspaceId(3), Bounds::default())].into_iter());
        let claim = Claim { reads, ..Claim::default() };
        let golden: [(Body<'_>, &[u8]); 5] = [
            (
                Body::Result { outcome: Outcome::Failed, detail: b"d", batch: b"b" },
                b"\x0a\x08\x01\0\0\0db",
            ),
            (Body::Write { proof: b"p", batch: b"b" }, b"\x07\x01\0\0\0pb"),
            (
                Body::Claim { id: LockId { origin: 1, ticket: 2 }, length_ms: 9, claim },
                b"\x08\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x09\0\0\0\
                  \x0c\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
            ),
            (Body::Keyspace(b"\x02\x08\0\0\0"), b"\x05\x02\x08\0\0\0"),
            (
                Body::Ingest { proof: b"p", command: b"\x04\x08\0\0\0\0\0\0\0" },
                b"\x0c\x01\0\0\0p\x04\x08\0\0\0\0\0\0\0",
            ),
        ];
        let request = Request { session: 5, number: 6 };
        let prefix = b"\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0";
        let labels: [(SessionKind, u32, u8, &[u8]); 3] = [
            (SessionKind::Bitmap, 0, 33, b""),
            (SessionKind::Bitmap, 1, 34, b""),
            (SessionKind::Ordered, 5, 38, b"\x05\0\0\0"),
        ];
        let decodes = |entry: &[u8]| body_of(&Entry::decode(Index(1), entry).unwrap()).is_some();

        for (kind, position, entry_kind, suffix) in labels {
            let label = Label { kind, request, owner: 7, position };
            let start = label.new_entry(0);
            assert_eq!(start[0], entry_kind);
            assert_eq!(start[ENTRY_HEADER_LEN..], [prefix, suffix].concat());

            for (body, bytes) in &golden {
                assert_eq!(body.encode(), *bytes);
                let entry = [&start, *bytes].concat();
                let decoded = decode_request(&Entry::decode(Index(1), &entry).unwrap());
                assert_eq!(decoded.unwrap(), (label, body.clone()));
                assert!((ENTRY_HEADER_LEN..start.len() + 5).all(|len| !decodes(&entry[..len])));
            }
        }

        // Request 6 cannot follow six others.
        let label = Label { kind: SessionKind::Ordered, request, owner: 7, position: 6 };
        assert!(!decodes(&[label.new_entry(0), Body::ResetTime.encode()].concat()));
        assert_eq!(
            &ordered_opening_entry(NodeId(2), 7, 4)[ENTRY_HEADER_LEN..],
            b"\x02\0\0\0\0\0\0\0\x07\0\0\0\x04\0\0\0\0\0\0\0"
        );

        assert_eq!(Body::ResetTime.encode(), b"\x0b");
        assert_eq!(Body::decode(Input(b"\x0b")).unwrap(), Body::ResetTime);

        let command = Body::Command { version: 3, is_repetition: true, bytes: b"c" };
        assert_eq!(command.encode(), b"\x09\x03\0\0\0\x01c");
        assert_eq!(
            &opening_entry(NodeId(2), 7)[ENTRY_HEADER_LEN..],
            b"\x02\0\0\0\0\0\0\0\x07\0\0\0"
        );
        assert_eq!(upkeep_entry(request)[ENTRY_HEADER_LEN..], prefix[..16]);

        let failures: [(Failure, &[u8]); 7] = [
            (CommandError::Failed("m".into()).into(), b"\0m"),
            (CommandError::Panicked("m".into()).into(), b"\x01m"),
            (CommandError::Unrecognized("m".into()).into(), b"\x02m"),
            (CommandError::TooLarge("m".into()).into(), b"\x03m"),
            (Failure::OfProgram(b"m".into()), b"\x04m"),
            (CommandError::Abandoned.into(), b"\x05"),
            (Failure::OfStore(Error::Unavailable("m".into())), b"\x06m"),
        ];
        for (failure, bytes) in failures {
            assert_eq!(encode_failure(&failure), bytes);
            assert_eq!(format!("{:?}", decode_failure(bytes)), format!("{failure:?}"));
        }

        let replaced = Reply { detail: b"n".into(), ..Reply::plain(Outcome::Replaced, Index(3)) };
        assert_eq!(replaced.encode(), b"\x0a\x03\0\0\0\0\0\0\0\x01\0\0\0n");
        assert_eq!(Reply::decode(&replaced.encode()).unwrap(), replaced);

        let reply = Reply { detail: b"d".into(), ..Reply::plain(Outcome::NoKeyspace, Index(3)) };
        assert_eq!(reply.encode(), b"\x02\x03\0\0\0\0\0\0\0\x01\0\0\0d");
        assert_eq!(Reply::decode_all(&reply.encode()).unwrap(), [reply]);
    }
}
