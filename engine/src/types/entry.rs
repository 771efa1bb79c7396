//! Log entries and their headers.
//!
//! An entry is the payload of a WAL record: a fixed header followed by a command. The state machine
//! must be deterministic, so it reads no clock, draws no random numbers and does not depend on the
//! order of a hash map. The time and the random seed come from the header instead.
//!
//! ```text
//! 0      1       2          4      6        8          16       24       32
//! +------+-------+----------+------+--------+----------+--------+--------+---------+
//! | kind | 0     | database | slot | 0      | time_ms  | seed   | term   | command |
//! +------+-------+----------+------+--------+----------+--------+--------+---------+
//! ```
//!
//! The kinds below 16 belong to the engine, and the others to state machines. The rounds of a Raft
//! group use 22 and 23, and the requests of the library 32 to 38.

use crate::types::bytes::Bytes;
use crate::types::keyspace_entry::{self, Decoded, Ingest, IngestSource};
use crate::{BATCH_LEN_MAX, Error, Index, Join, Result, decode_fragment};

/// The length of an encoded [`EntryHeader`], in bytes.
pub const ENTRY_HEADER_LEN: usize = 32;

/// The offset of the time in an encoded header.
const TIME_OFFSET: usize = 8;

/// The offset of the term in an encoded header.
const TERM_OFFSET: usize = 24;

/// The type of an entry's command. The numbers are part of the on-disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryKind(pub u8);

impl EntryKind {
    /// An entry without effect.
    pub const NOOP: EntryKind = EntryKind(0);
    /// An encoded [`Batch`](crate::Batch).
    pub const BATCH: EntryKind = EntryKind(1);
    /// Creates, renames, fills or drops keyspaces.
    pub const KEYSPACE: EntryKind = EntryKind(2);
    /// Changes the membership of the replication group.
    pub const MEMBERSHIP: EntryKind = EntryKind(3);
    /// Some bytes of a large entry, which a later `JOIN` entry executes.
    pub const FRAGMENT: EntryKind = EntryKind(4);
    /// Executes an entry that was logged in fragments. See [`Join`].
    pub const JOIN: EntryKind = EntryKind(5);
    /// Deletes the fragments of an entry that was given up.
    pub const DISCARD: EntryKind = EntryKind(6);
    /// A command for the [`StateMachine`](crate::StateMachine).
    pub const COMMAND: EntryKind = EntryKind(16);

    /// Whether only a leader itself creates such entries, so that no client may propose one.
    pub fn is_internal(self) -> bool {
        (Self::MEMBERSHIP..Self::COMMAND).contains(&self)
    }

    /// Whether such entries carry a large entry in fragments.
    pub fn is_fragmenting(self) -> bool {
        matches!(self, Self::FRAGMENT | Self::JOIN | Self::DISCARD)
    }
}

/// The fixed part of an entry. A reader can filter entries by it without decoding commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryHeader {
    /// The type of the command.
    pub kind: EntryKind,
    /// The server's database number, or 0 if there is only one.
    pub database: u16,
    /// The hash slot, or 0 if the database is not sharded.
    pub slot: u16,
    /// The group's time when the entry was proposed, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// A random seed for the command, chosen by the leader.
    pub seed: u64,
    /// The term of the leader that proposed the entry, or 0 if the store is not replicated. Term
    /// and index together identify an entry.
    pub term: u64,
}

impl EntryHeader {
    /// Returns a header of this kind whose other fields are 0.
    pub fn of_kind(kind: EntryKind) -> Self {
        Self { kind, database: 0, slot: 0, time_ms: 0, seed: 0, term: 0 }
    }

    /// Encodes the header.
    pub fn encode(&self) -> [u8; ENTRY_HEADER_LEN] {
        let mut bytes = [0; ENTRY_HEADER_LEN];
        bytes[0] = self.kind.0;
        bytes[2..4].copy_from_slice(&self.database.to_le_bytes());
        bytes[4..6].copy_from_slice(&self.slot.to_le_bytes());
        bytes[TIME_OFFSET..16].copy_from_slice(&self.time_ms.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.seed.to_le_bytes());
        bytes[TERM_OFFSET..].copy_from_slice(&self.term.to_le_bytes());
        bytes
    }

    /// Overwrites the time in an encoded entry, so that the leader's time is used no matter which
    /// node received the command.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] if the payload is shorter than a header.
    pub fn stamp_time(payload: &mut [u8], time_ms: u64) -> Result<()> {
        Self::stamp(payload, TIME_OFFSET, time_ms)
    }

    /// Overwrites the term in an encoded entry. Only the proposing leader knows the term.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] if the payload is shorter than a header.
    pub fn stamp_term(payload: &mut [u8], term: u64) -> Result<()> {
        Self::stamp(payload, TERM_OFFSET, term)
    }

    fn stamp(payload: &mut [u8], offset: usize, word: u64) -> Result<()> {
        let len = payload.len();
        if len < ENTRY_HEADER_LEN {
            let reason = format!("expected {ENTRY_HEADER_LEN} bytes, found {len}");
            return Err(Error::malformed("entry", reason));
        }
        payload[offset..offset + 8].copy_from_slice(&word.to_le_bytes());
        Ok(())
    }
}

/// A committed entry.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The position of the entry in the log.
    pub index: Index,
    /// The decoded header.
    pub header: EntryHeader,
    /// The bytes after the header.
    pub command: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Decodes the payload of a log record.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] if it is too short or a reserved byte is not zero.
    pub fn decode(index: Index, payload: &'a [u8]) -> Result<Self> {
        let malformed = |offset, reason: String| Error::Malformed { what: "entry", offset, reason };
        let Some((bytes, command)) = payload.split_first_chunk::<ENTRY_HEADER_LEN>() else {
            let reason = format!("expected {ENTRY_HEADER_LEN} bytes, found {}", payload.len());
            return Err(malformed(0, reason));
        };
        for offset in [1, 6, 7] {
            if bytes[offset] != 0 {
                return Err(malformed(offset, "a reserved byte is not zero".into()));
            }
        }

        let fields = Bytes(bytes);
        let header = EntryHeader {
            kind: EntryKind(bytes[0]),
            database: fields.u16(2),
            slot: fields.u16(4),
            time_ms: fields.u64(TIME_OFFSET),
            seed: fields.u64(16),
            term: fields.u64(TERM_OFFSET),
        };
        Ok(Entry { index, header, command })
    }

    /// Checks that the engine can apply this entry. Call it before proposing, because an entry that
    /// cannot be applied stops every replica. State machine commands are not checked.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] or [`Error::BatchLength`] if the entry is invalid.
    pub fn check(&self) -> Result<()> {
        match self.header.kind {
            EntryKind::BATCH if self.command.len() > BATCH_LEN_MAX => {
                Err(Error::BatchLength { len: self.command.len() })
            }
            EntryKind::BATCH => crate::Batch::decode(self.command).try_for_each(|op| op.map(drop)),
            EntryKind::KEYSPACE => keyspace_entry::decode(self.command).map(drop),
            EntryKind::FRAGMENT => decode_fragment(self.command).map(drop),
            EntryKind::JOIN => Join::decode(self.command).map(drop),
            _ => Ok(()),
        }
    }

    /// Returns the description of the tables that this entry ingests, if it does. Such an entry
    /// cannot be applied in another directory.
    pub fn ingested_tables(&self) -> Option<&'a [u8]> {
        if self.header.kind != EntryKind::KEYSPACE {
            return None;
        }
        match keyspace_entry::decode(self.command) {
            Ok(Decoded::Ingest(Ingest { source: IngestSource::Tables(tables), .. })) => {
                Some(tables)
            }
            _ => None,
        }
    }

    /// Checks entries before a standalone store appends them. Once in the WAL, an entry that cannot
    /// be applied would stop the store at every restart.
    ///
    /// `has_commands` says whether the store's state machine executes any commands.
    pub(crate) fn check_appended(payloads: &[&[u8]], has_commands: bool) -> Result<()> {
        for payload in payloads {
            let entry = Entry::decode(Index(0), payload)?;
            entry.check()?;
            let kind = entry.header.kind;

            // The restore of a cluster's backup appends fragments to a standalone store.
            let is_known = kind >= EntryKind::COMMAND || kind.is_fragmenting();
            if kind > EntryKind::KEYSPACE && !(is_known && has_commands) {
                let reason = format!("this store cannot execute entries of kind {}", kind.0);
                return Err(Error::malformed("entry", reason));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_decoded_as_it_was_encoded() {
        let header = EntryHeader {
            kind: EntryKind::COMMAND,
            database: 3,
            slot: 16383,
            time_ms: 1 << 40,
            seed: u64::MAX,
            term: 7,
        };
        let mut payload = header.encode().to_vec();
        payload.extend_from_slice(b"SET");
        let entry = Entry::decode(Index(9), &payload).unwrap();
        assert_eq!((entry.header, entry.command), (header, &b"SET"[..]));
        assert!(Entry::decode(Index(9), &payload[..31]).is_err());
        EntryHeader::stamp_term(&mut payload, 8).unwrap();
        let stamped = Entry::decode(Index(9), &payload).unwrap();
        assert_eq!(stamped.header, EntryHeader { term: 8, ..header });
        assert!(EntryHeader::stamp_term(&mut [0; 31], 8).is_err());
        payload[6] = 1;
        assert!(Entry::decode(Index(9), &payload).is_err());
    }

    /// Regression: such a batch was committed inside a session and stopped every replica.
    #[test]
    fn a_batch_over_its_limit_is_refused() {
        let header = EntryHeader::of_kind(EntryKind::BATCH);
        let command = vec![0; BATCH_LEN_MAX + 1];
        let refused = Entry { index: Index(1), header, command: &command }.check();
        assert!(matches!(refused, Err(Error::BatchLength { .. })), "{refused:?}");
    }
}
