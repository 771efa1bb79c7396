//! The last block of a segment, which holds a footer.
//!
//! A **final footer** is a sparse index of a finished segment. A crash or a failed write can leave
//! it missing, torn or left over from an earlier use of the file. As an index it is only advisory:
//!
//! - It is used only if its checksum is valid, it names the current use of the file, and it matches
//!   the next segment.
//! - Without a usable footer, or if a group is not where the footer says, readers start at the
//!   first group.
//!
//! A final footer also proves that a later segment existed. If the newest segment has one, a file
//! has been lost. The footer is therefore written durably between the next segment's header and its
//! first record.
//!
//! A **closing footer** is written into the active segment on a clean close. It has no index and
//! implies no later segment. It proves that the records before its `end` were durable, which stays
//! true when the log is opened again and grows. A Raft replica writes none, because it can fetch
//! destroyed records from a peer, and this proof would keep its log from opening.
//!
//! After a truncation, a footer may list LSNs that no longer belong to its segment, because only
//! the next header defines where the segment ends. Its other entries stay correct, since a durable
//! block is never rewritten during one use of a file.
//!
//! Segment files are recycled. One *use* of a file lasts from one segment header to the next, and
//! is identified by the sequence number in that header.

use strandline_disk::{ALIGNMENT_MAX, Buffer};

use crate::Lsn;
use crate::format::frame::{BLOCK_LEN, FORMAT_VERSION, u32_at, u64_at};
use crate::format::segment::{FOOTER_LEN, GROUPS_START, Segment, SegmentHeader};

/// The first bytes of every footer.
const MAGIC: u32 = u32::from_le_bytes(*b"SLSF");
/// The size of a footer, in bytes.
const LEN: usize = ALIGNMENT_MAX;
const _: () =
    assert!(LEN == 4096 && FOOTER_LEN == 4096, "a footer fills the block that is kept for it");
/// The size of the fixed fields before the index.
const FIELDS_LEN: usize = 64;
/// The size of one index entry.
const INDEX_ENTRY_LEN: usize = 8;
/// The number of entries that fit. They are 130 KiB apart in a full 64 MiB segment.
const INDEX_ENTRIES_MAX: usize = (LEN - FIELDS_LEN) / INDEX_ENTRY_LEN;

/// The last block of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    /// The id of the log.
    pub log_id: u64,
    /// The sequence number of the segment.
    pub sequence: u64,
    /// The LSN of the segment's first record.
    pub first: Lsn,
    /// The LSN after the segment's last record.
    pub end: Lsn,
    /// The hash chain at the start of the next segment, or 0 in a closing footer.
    pub chain: u64,
    /// The first LSN and the offset of some groups, in ascending order.
    pub index: Vec<(Lsn, u64)>,
    /// Whether a clean close wrote it, and not the start of the next segment.
    pub is_closing: bool,
}

impl Footer {
    /// Builds the footer of the segment with `header`, which `next` continues. `index` is thinned
    /// evenly until it fits.
    pub(crate) fn new(
        header: &SegmentHeader,
        end: Lsn,
        next: &SegmentHeader,
        index: &[(Lsn, u64)],
    ) -> Self {
        let stride = index.len().div_ceil(INDEX_ENTRIES_MAX).max(1);
        let is_named = |first: Lsn| first < end && can_index(header, first);
        let index = index.iter().filter(|(first, _)| is_named(*first)).step_by(stride);
        Self {
            log_id: header.log_id,
            sequence: header.sequence,
            first: header.first,
            end,
            chain: next.chain,
            index: index.copied().collect(),
            is_closing: false,
        }
    }

    /// Builds the closing footer of the segment with `header`, which is durable up to `end`.
    pub(crate) fn closing(header: &SegmentHeader, end: Lsn) -> Self {
        let SegmentHeader { log_id, sequence, first, .. } = *header;
        Self { log_id, sequence, first, end, chain: 0, index: Vec::new(), is_closing: true }
    }

    /// Encodes the footer as one block.
    pub(crate) fn encode(&self) -> Buffer {
        let mut bytes = [0; LEN];
        let count = u16::try_from(self.index.len()).expect("as many as fit into a block");
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[6..8].copy_from_slice(&count.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.log_id.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.first.0.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.end.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.chain.to_le_bytes());
        bytes[48..52].copy_from_slice(&u32::from(self.is_closing).to_le_bytes());
        let (fields, index) = bytes.split_at_mut(FIELDS_LEN);
        for ((first, offset), place) in
            self.index.iter().zip(index.as_chunks_mut::<INDEX_ENTRY_LEN>().0)
        {
            let distance =
                u32::try_from(first.0 - self.first.0).expect("only indexable groups are listed");
            place[..4].copy_from_slice(&distance.to_le_bytes());
            place[4..].copy_from_slice(&blocks(*offset).to_le_bytes());
        }
        let crc = crc(fields, index);
        fields[FIELDS_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
        Buffer::from(&bytes[..])
    }

    /// Decodes a block. Returns `None` unless it is a valid footer of this format version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; LEN] = bytes.first_chunk()?;
        let (fields, rest) = bytes.split_at(FIELDS_LEN);
        let version = u16::from_le_bytes([fields[4], fields[5]]);
        if u32_at(fields, 0) != MAGIC || u32_at(fields, FIELDS_LEN - 4) != crc(fields, rest) {
            return None;
        }

        let count = usize::from(u16::from_le_bytes([fields[6], fields[7]]));
        let (index, padding) = rest.split_at_checked(count * INDEX_ENTRY_LEN)?;
        let reserved = fields[52..FIELDS_LEN - 4].iter().chain(padding);
        if version != FORMAT_VERSION || reserved.into_iter().any(|byte| *byte != 0) {
            return None;
        }

        let first = Lsn(u64_at(fields, 24));
        let end = Lsn(u64_at(fields, 32));
        if first == Lsn(0) || end <= first || end > Lsn::MAX {
            return None;
        }

        let place = |place: &[u8; INDEX_ENTRY_LEN]| {
            let lsn = Lsn(first.0 + u64::from(u32_at(place, 0)));
            (lsn, u64::from(u32_at(place, 4)) * BLOCK_LEN)
        };
        let index: Vec<_> = index.as_chunks().0.iter().map(place).collect();
        let is_ascending = index.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1);
        let begins = index.first().is_none_or(|(_, offset)| *offset >= GROUPS_START);
        let ends = index.last().is_none_or(|(last, _)| *last < end);
        (is_ascending && begins && ends).then(|| Self {
            log_id: u64_at(fields, 8),
            sequence: u64_at(fields, 16),
            first,
            end,
            chain: u64_at(fields, 40),
            index,
            is_closing: u32_at(fields, 48) != 0,
        })
    }

    /// Whether this is the final footer of the segment with `header`, which `next` continues.
    pub(crate) fn is_of(&self, header: &SegmentHeader, next: &SegmentHeader) -> bool {
        // The footer ends after the start of `next` if the segment was truncated later. Its chain
        // is then that of a successor which has left the log, and cannot be compared.
        let is_continued =
            self.end > next.first || (self.end, self.chain) == (next.first, next.chain);
        self.matches_header(header) && is_continued && !self.is_closing
    }

    /// Whether this footer was written during the use of the file that `header` describes.
    pub(crate) fn matches_header(&self, header: &SegmentHeader) -> bool {
        let use_of = (self.log_id, self.sequence, self.first);
        use_of == (header.log_id, header.sequence, header.first)
    }
}

/// Whether a group that starts at `first` can be indexed. Entries store a 32-bit distance from the
/// segment's first LSN, which a forged group header can exceed.
fn can_index(header: &SegmentHeader, first: Lsn) -> bool {
    u32::try_from(first.0.saturating_sub(header.first.0)).is_ok()
}

/// Converts a byte offset to blocks.
fn blocks(offset: u64) -> u32 {
    u32::try_from(offset / BLOCK_LEN).expect("a segment is at most 4 GiB")
}

impl Segment {
    /// Reads the footer block. Returns `None` if it is invalid or unreadable.
    pub(crate) fn read_footer(&self) -> Option<Footer> {
        let mut bytes = [0; LEN];
        let count = self.file.read_at(&mut bytes, self.groups_end()).ok()?;
        Footer::decode(&bytes[..count])
    }
}

/// The checksum over all bytes of a footer except the checksum field.
fn crc(fields: &[u8], rest: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&fields[..FIELDS_LEN - 4]);
    hasher.update(rest);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(sequence: u64, first: u64, chain: u64) -> SegmentHeader {
        SegmentHeader { sequence, first: Lsn(first), chain, ..SegmentHeader::initial(7, 64 << 20) }
    }

    fn footer(index: u64) -> Footer {
        let index: Vec<_> = (0..index).map(|at| (Lsn(100 + at), (1 + at) * BLOCK_LEN)).collect();
        Footer::new(&header(3, 100, 5), Lsn(5000), &header(4, 5000, 9), &index)
    }

    #[test]
    fn round_trips_and_every_flipped_bit_is_refused() {
        let footer = footer(20);
        let block = footer.encode();
        assert_eq!(Footer::decode(&block), Some(footer));
        for bit in 0..LEN * 8 {
            let mut corrupt = block.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Footer::decode(&corrupt), None, "bit {bit}");
        }
        assert_eq!(Footer::decode(&[0; LEN]), None);
        assert_eq!(Footer::decode(&block[..LEN - 1]), None);
    }

    #[test]
    fn the_index_is_thinned_evenly_and_ends_with_the_segment() {
        for count in [0, 1, 504, 505, 4000, 20_000] {
            let footer = footer(count);
            assert!(footer.index.len() <= INDEX_ENTRIES_MAX);
            assert_eq!(footer.index.is_empty(), count == 0);
            assert!(footer.index.iter().all(|(first, _)| *first < footer.end));
            let gaps = footer.index.windows(2).map(|pair| pair[1].0.0 - pair[0].0.0);
            let stride = count.div_ceil(u64::try_from(INDEX_ENTRIES_MAX).unwrap());
            assert!(gaps.into_iter().all(|gap| gap == stride));
            assert_eq!(Footer::decode(&footer.encode()), Some(footer));
        }
    }

    #[test]
    fn groups_too_far_from_the_first_record_are_not_indexed() {
        let far = 100 + u64::from(u32::MAX);
        let index = [(Lsn(100), 1), (Lsn(far), 2), (Lsn(far + 1), 3)]
            .map(|(first, at)| (first, at * BLOCK_LEN));
        let end = far + 10;
        let footer = Footer::new(&header(3, 100, 5), Lsn(end), &header(4, end, 9), &index);
        assert_eq!(footer.index, index[..2]);
        assert_eq!(Footer::decode(&footer.encode()), Some(footer));
    }

    /// Files are recycled, and a truncation moves the end of a segment.
    #[test]
    fn a_footer_matches_only_one_use_of_a_file() {
        let footer = footer(20);
        let (own, next) = (header(3, 100, 5), header(4, 5000, 9));
        assert!(footer.is_of(&own, &next));
        assert!(footer.is_of(&own, &header(6, 200, 77)), "its end was truncated");
        assert!(!footer.is_of(&own, &header(6, 5001, 9)), "the segment grew after that");
        assert!(!footer.is_of(&own, &header(6, 5000, 8)), "the hash chain differs");
        assert!(!footer.is_of(&header(2, 100, 5), &next));
        assert!(!footer.is_of(&header(3, 99, 5), &next));
        assert!(!footer.is_of(&SegmentHeader { log_id: 8, ..own }, &next));
    }

    /// Invalid values with a valid checksum make the footer unusable, but are not an error.
    #[test]
    fn invalid_values_with_a_valid_checksum_are_refused() {
        // In order: the version, too many entries, the first LSN, the end, an entry
        // out of order, an entry before the groups, an entry after the end, and the padding.
        let edits: [(usize, u8); 9] = [
            (4, 2),
            (4, 0),
            (7, 0xff),
            (31, 0xff),
            (39, 0xff),
            (FIELDS_LEN, 2),
            (FIELDS_LEN + 4, 0),
            (FIELDS_LEN + 19 * INDEX_ENTRY_LEN + 3, 1),
            (LEN - 1, 1),
        ];
        for (at, byte) in edits {
            let mut block = footer(20).encode().to_vec();
            block[at] = byte;
            let (fields, rest) = block.split_at_mut(FIELDS_LEN);
            let crc = crc(fields, rest);
            fields[FIELDS_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
            assert_eq!(Footer::decode(&block), None, "{byte} at {at}");
        }
    }
}
