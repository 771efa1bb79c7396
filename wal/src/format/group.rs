//! Builds groups from records, and decodes the records of a group. A *group* holds the records of
//! one group commit, which are written and synced together. The write path and the repair build
//! groups, and readers and recovery decode them.
//!
//! ```text
//! payload -> FramedRecord -> PendingGroup --seal--> Group
//!            with checksum   still growing          with a header and an offset, padded to blocks
//! ```
//!
//! The checksum of the body is computed as records are added, so sealing does not read them again.
//!
//! A payload of more than 64 KiB is checksummed in *parts* of that size, and followed by a *table*
//! of those checksums. See the module `parts`.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::{ALIGNMENT_MAX, Buffer};

use crate::Lsn;
use crate::format::frame::{GROUP_HEADER_LEN, GroupDecodeError, GroupHeader};
use crate::format::parts::{self, Checksums, PART_LEN};
use crate::format::record::{
    DecodeError, FORM_AT, Framing, Kind, RECORD_HEADER_LEN, Record, encode_header,
    encode_header_before, encode_header_with,
};

/// A record whose header and checksums have been computed, so that no lock is held for that.
pub(crate) struct FramedRecord<'a> {
    /// The encoded record header.
    pub header: [u8; RECORD_HEADER_LEN],
    /// The payload.
    pub payload: &'a [u8],
    /// The checksum of a large payload alone. It is combined into the checksums of both the record
    /// and the group, so the payload is read only once.
    crc: Option<crc32fast::Hasher>,
    /// The checksums of the payload's parts. Empty if it has only one part.
    table: Vec<u8>,
}

/// From this length on, combining two checksums is cheaper than reading the payload again.
const CHECKSUMMED_ONCE_LEN_MIN: usize = 16 << 10;

impl<'a> FramedRecord<'a> {
    /// Frames `payload` as a record of this kind.
    pub(crate) fn new(kind: Kind, payload: &'a [u8]) -> Self {
        if payload.len() < CHECKSUMMED_ONCE_LEN_MIN {
            let header = encode_header(kind, payload);
            return Self { header, payload, crc: None, table: Vec::new() };
        }
        let (crc, table) = parts::checksum(payload);
        let header = if table.is_empty() {
            encode_header_before(kind, payload.len(), &crc)
        } else {
            encode_header_with(kind, payload.len(), &table)
        };
        Self { header, payload, crc: Some(crc), table }
    }

    /// The size of the record in a group's body, in bytes.
    pub(crate) fn len(&self) -> usize {
        RECORD_HEADER_LEN + self.payload.len() + self.table.len()
    }
}

/// A group that has no location on disk yet.
pub(crate) struct PendingGroup {
    /// Space for the header, followed by the records.
    buffer: Buffer,
    /// The running checksum of the records.
    crc: crc32fast::Hasher,
    /// The LSN of the first record.
    pub first: Lsn,
    /// The number of records.
    pub count: u32,
    /// Whether the group starts a new segment.
    pub new_segment: bool,
    /// The time at which a caller began to wait for it.
    pub wanted_at: Option<Duration>,
}

impl PendingGroup {
    /// Creates an empty group in `buffer`. Its first record will have the LSN `first`.
    pub(crate) fn new(mut buffer: Buffer, first: Lsn, new_segment: bool) -> Self {
        buffer.clear();
        buffer.resize(GROUP_HEADER_LEN);
        Self {
            buffer,
            crc: crc32fast::Hasher::new(),
            first,
            count: 0,
            new_segment,
            wanted_at: None,
        }
    }

    /// Adds a record.
    pub(crate) fn push(&mut self, record: &FramedRecord<'_>) {
        let start = self.buffer.len();
        self.buffer.extend(&record.header);
        self.buffer.extend(record.payload);
        self.buffer.extend(&record.table);
        match &record.crc {
            Some(payload) => {
                self.crc.update(&record.header);
                self.crc.combine(payload);
                self.crc.update(&record.table);
            }
            None => self.crc.update(&self.buffer[start..]),
        }
        self.count = self.count.checked_add(1).expect("a group's size bounds its count");
    }

    /// Frames and adds a payload. A large one is checksummed part by part as it is copied, while
    /// each part is still in the processor's cache.
    pub(crate) fn push_payload(&mut self, kind: Kind, payload: &[u8]) {
        if payload.len() <= PART_LEN {
            return self.push(&FramedRecord::new(kind, payload));
        }
        let start = self.buffer.len();
        self.buffer.extend(&[0; RECORD_HEADER_LEN]);
        let mut checksums = Checksums::default();
        for part in payload.chunks(PART_LEN) {
            let at = self.buffer.len();
            self.buffer.extend(part);
            checksums.add(&self.buffer[at..]);
        }
        let header = encode_header_with(kind, payload.len(), &checksums.table);
        self.buffer.as_mut_slice()[start..start + RECORD_HEADER_LEN].copy_from_slice(&header);
        self.buffer.extend(&checksums.table);
        self.crc.update(&header);
        self.crc.combine(&checksums.whole);
        self.crc.update(&checksums.table);
        self.count += 1;
    }

    /// The size of the records, in bytes.
    pub(crate) fn records_len(&self) -> usize {
        self.buffer.len() - GROUP_HEADER_LEN
    }

    /// The size including the header but without padding, in bytes.
    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Assigns the group its location, fills in the header and pads it to whole blocks.
    pub(crate) fn seal(mut self, log_id: u64, location: GroupLocation) -> Group {
        let header = GroupHeader {
            flags: location.flags,
            sequence: location.sequence,
            offset: location.offset,
            first: self.first,
            count: self.count,
            body_len: u32::try_from(self.records_len()).expect("a group fits into a segment"),
            durable: location.durable,
            chain: location.chain,
            body_crc: self.crc.finalize(),
        };

        self.buffer.as_mut_slice()[..GROUP_HEADER_LEN].copy_from_slice(&header.encode(log_id));
        self.buffer.pad_to(ALIGNMENT_MAX);
        Group { header, bytes: Arc::new(self.buffer) }
    }
}

/// The header fields that are known only when a group is submitted.
pub(crate) struct GroupLocation {
    pub flags: u16,
    pub sequence: u64,
    pub offset: u64,
    pub durable: Lsn,
    pub chain: u64,
}

/// A sealed group, which is either being written or durable.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    /// The header as stored on disk.
    pub header: GroupHeader,
    /// The complete padded group.
    pub bytes: Arc<Buffer>,
}

impl Group {
    /// The records.
    pub(crate) fn body(&self) -> &[u8] {
        let len = usize::try_from(self.header.body_len).expect("it is in memory");
        &self.bytes[GROUP_HEADER_LEN..GROUP_HEADER_LEN + len]
    }

    /// The size of the records, in bytes.
    pub(crate) fn records_len(&self) -> u64 {
        self.header.body_len.into()
    }

    /// The approximate memory use, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes.len().next_multiple_of(ALIGNMENT_MAX)
    }

    /// Turns the group back into a pending one, so that it can be written elsewhere.
    pub(crate) fn unseal(self, new_segment: bool) -> PendingGroup {
        let len = GROUP_HEADER_LEN + self.body().len();
        let mut crc = crc32fast::Hasher::new();
        crc.update(self.body());
        let mut buffer = Arc::try_unwrap(self.bytes).unwrap_or_else(|shared| shared[..].into());
        buffer.resize(len);
        let GroupHeader { first, count, .. } = self.header;
        PendingGroup { buffer, crc, first, count, new_segment, wanted_at: None }
    }
}

/// Checks that a body with a valid checksum consists of exactly `count` records.
///
/// # Errors
///
/// [`GroupDecodeError::Length`], or [`GroupDecodeError::Unknown`] for a record in an unknown
/// format.
pub(crate) fn check_records(body: &[u8], count: u32) -> Result<(), GroupDecodeError> {
    let mut at = 0;
    let mut found = 0;
    while at < body.len() {
        match crate::format::record::decode(&body[at..]) {
            Ok((_, taken)) => at += taken,
            Err(DecodeError::Reserved) => {
                let offset = GROUP_HEADER_LEN + at + FORM_AT;
                let offset = u64::try_from(offset).expect("an offset in memory fits 64 bits");
                let found = "other values".into();
                let expected = "the form of a record and its reserved bytes, all zero";
                return Err(GroupDecodeError::Unknown { offset, expected, found });
            }
            Err(_) => break,
        }
        found += 1;
    }
    if at == body.len() && found == count {
        Ok(())
    } else {
        Err(GroupDecodeError::Length(u32::try_from(body.len()).unwrap_or(u32::MAX)))
    }
}

/// Verifies the checksum of a body as stored on disk. If a large payload is corrupt, the error
/// names the first corrupt part.
///
/// # Errors
///
/// [`GroupDecodeError::BodyChecksum`] or [`GroupDecodeError::Part`].
pub(crate) fn check_body(header: &GroupHeader, body: &[u8]) -> Result<(), GroupDecodeError> {
    header.check_body(body).map_err(|error| corrupt_part(header, body).unwrap_or(error))
}

/// Finds the first corrupt part in a corrupt body, provided that the records before it are intact.
fn corrupt_part(header: &GroupHeader, body: &[u8]) -> Option<GroupDecodeError> {
    let mut rest = body;
    let mut lsn = header.first;
    while lsn < header.end() {
        let framing = Framing::decode(rest).ok()?;
        let mut parts = framing.corrupt_parts();
        if let Some(part) = parts.next() {
            return Some(GroupDecodeError::Part { lsn, part, others: parts.count() });
        }
        rest = rest.get(framing.len..)?;
        lsn = lsn.next();
    }
    None
}

/// Iterates over the records of a body and their LSNs, and stops after the first error. It is an
/// error if the body does not have exactly `count` records.
pub(crate) fn records(
    body: &[u8],
    first: Lsn,
    count: u32,
) -> impl Iterator<Item = Result<(Lsn, Record<'_>), DecodeError>> {
    let mut rest = body;
    let mut found = 0;

    std::iter::from_fn(move || {
        if rest.is_empty() && found == count {
            return None;
        }

        let decoded = if found < count && !rest.is_empty() {
            crate::format::record::decode(rest)
        } else {
            Err(DecodeError::Count { expected: count, found })
        };
        Some(match decoded {
            Ok((record, taken)) => {
                let at = Lsn(first.0.saturating_add(u64::from(found)));
                rest = &rest[taken..];
                found += 1;
                Ok((at, record))
            }
            Err(error) => {
                rest = &[];
                found = count;
                Err(error)
            }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The original buffer may still be shared when the group is sealed again.
    #[test]
    fn a_resealed_group_holds_the_same_records() {
        let large = vec![3; CHECKSUMMED_ONCE_LEN_MIN];
        let payloads = [&b"one"[..], b"", &[7; 5000], &large, &large[1..], b"last"];
        let mut pending = PendingGroup::new(Buffer::with_capacity(64), Lsn(5), false);
        for (number, payload) in payloads.into_iter().enumerate() {
            match number % 2 {
                0 => pending.push_payload(Kind::ENTRY, payload),
                _ => pending.push(&FramedRecord::new(Kind::ENTRY, payload)),
            }
        }
        let place =
            |offset| GroupLocation { flags: 0, sequence: 3, offset, durable: Lsn(4), chain: 9 };
        let first = pending.seal(7, place(4096));
        let shared = first.bytes.clone();
        let second = first.unseal(true).seal(7, place(8192));
        for (bytes, offset) in [(&shared, 4096), (&second.bytes, 8192)] {
            assert_eq!(bytes.len() % ALIGNMENT_MAX, 0);
            let header = GroupHeader::decode(bytes, 7, 3, offset).unwrap();
            let body_len = usize::try_from(header.body_len).unwrap();
            let body = &bytes[GROUP_HEADER_LEN..GROUP_HEADER_LEN + body_len];
            header.check_body(body).unwrap();
            check_records(body, 6).unwrap();
            assert!(check_records(body, 5).is_err() && check_records(&body[1..], 6).is_err());
            let found: Vec<_> = records(body, header.first, 6).map(Result::unwrap).collect();
            let expected = payloads.iter().zip(5..);
            for ((lsn, record), (payload, at)) in found.iter().zip(expected) {
                assert_eq!((*lsn, record.payload), (Lsn(at), *payload));
            }
            assert_eq!(found.len(), 6);
            for count in [0, 5, 7, u32::MAX] {
                let mut wrong = records(body, header.first, count);
                let read = wrong.by_ref().take_while(Result::is_ok).count();
                assert_eq!(u32::try_from(read).unwrap(), count.min(6));
                assert!(wrong.next().is_none(), "the iteration ends after an error");
            }
        }
    }
}
