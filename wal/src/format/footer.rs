//! The footer of a segment: where its groups stand, for those who open the log later.
//!
//! A segment that has ended gets a footer in its last block, which is kept free for it. It is written
//! away from the commit path, when the header of the next segment is durable, and not durably. So it may be
//! missing, torn, or that of an earlier use of the file. It saves steps and decides nothing:
//!
//! - it is believed only if it checks, names this very use of this file, and leads to the segment behind;
//! - where it is not believed, readers walk from the first group;
//! - where a group is not found that it names, they walk from the first group as well, and what is
//!   wrong is said of the groups.
//!
//! One thing it does prove: that there was a next segment. If it stands in the newest one that is there, the file of a newer
//! one was lost, and records with it. So none may be written before the next header is durable.
//!
//! While a segment is being written a footer stands there already, now and then: a *recovery point*. It is written
//! durably, and says two things more: the last group that it names was durable, as all before it was; and no group
//! ends behind its *reach* before there is another one. So after a crash the newest segment is read between
//! the two only: see [`scan`](crate::recovery::scan), and `core/reach.rs` for when one is written.
//!
//! A footer may reach further than the segment counts: a truncation voids the end of a segment, and its footer
//! stays. The end of a segment is said by the header of the next one only. What the footer names stays true:
//! a block that was durable is never written again in the same use of its file. See `docs/format/log.md`.

use crate::Lsn;
use crate::disk::{ALIGNMENT_MAX, Buffer};
use crate::format::frame::{BLOCK_LEN, FORMAT_VERSION, GroupHeader, u32_at, u64_at};
use crate::format::segment::{FOOTER_LEN, GROUPS_START, Segment, SegmentHeader};
use crate::recovery::walk::Walk;
use crate::recovery::window::Window;

/// First bytes of every footer.
const MAGIC: u32 = u32::from_le_bytes(*b"SLSF");
/// Bytes of a footer.
const LEN: usize = ALIGNMENT_MAX;
const _: () =
    assert!(LEN == 4096 && FOOTER_LEN == 4096, "a footer fills the block that is kept for it");
/// Bytes before the places of groups.
const HEAD_LEN: usize = 64;
/// Bytes of the place of a group.
const PLACE_LEN: usize = 8;
/// Places at the most: what fits. They are 130 KiB apart in a full segment of 64 MiB.
const PLACES_MAX: usize = (LEN - HEAD_LEN) / PLACE_LEN;

/// See the module's documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    /// The log it belongs to.
    pub log_id: u64,
    /// The use of the file that it describes.
    pub sequence: u64,
    /// Position of the segment's first record.
    pub first: Lsn,
    /// The position after its last record when the footer was written; after the last durable one in a recovery
    /// point.
    pub end: Lsn,
    /// The chain that the next segment begins with; in a recovery point that of the last group it names.
    pub chain: u64,
    /// First position and offset of some groups, ascending.
    pub places: Vec<(Lsn, u64)>,
    /// In a recovery point, the offset behind which no group ends before the next one is durable; else 0.
    pub reach: u64,
}

impl Footer {
    /// That of a segment with this header, which `next` continues, and of whose groups some stand at
    /// `places`: every so-many-th is taken, as many as fit.
    pub(crate) fn new(
        header: &SegmentHeader,
        end: Lsn,
        next: &SegmentHeader,
        places: &[(Lsn, u64)],
    ) -> Self {
        let stride = places.len().div_ceil(PLACES_MAX).max(1);
        let is_named = |first: Lsn| first < end && can_name(header, first);
        let places = places.iter().filter(|(first, _)| is_named(*first)).step_by(stride);
        Self {
            log_id: header.log_id,
            sequence: header.sequence,
            first: header.first,
            end,
            chain: next.chain,
            places: places.copied().collect(),
            reach: 0,
        }
    }

    /// The recovery point of the segment with this header, of whose groups some stand at `places`: `last`, which it
    /// [can name](can_name), is durable, as all before it. It names no group where none is durable yet.
    pub(crate) fn recovery_point(
        header: &SegmentHeader,
        last: Option<&GroupHeader>,
        places: &[(Lsn, u64)],
        reach: u64,
    ) -> Self {
        let SegmentHeader { log_id, sequence, first, chain, .. } = *header;
        let Some(last) = last else {
            return Self { log_id, sequence, first, end: first, chain, places: Vec::new(), reach };
        };
        let before = places.partition_point(|(first, _)| *first < last.first);
        let stride = before.div_ceil(PLACES_MAX - 1).max(1);
        let places = places[..before].iter().step_by(stride).copied();
        Self {
            log_id,
            sequence,
            first,
            end: last.end(),
            chain: last.chain,
            places: places.chain([(last.first, last.offset)]).collect(),
            reach,
        }
    }

    /// The footer's bytes: one block.
    pub(crate) fn encode(&self) -> Buffer {
        let mut bytes = [0; LEN];
        let count = u16::try_from(self.places.len()).expect("as many as fit into a block");
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[6..8].copy_from_slice(&count.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.log_id.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.first.0.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.end.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.chain.to_le_bytes());
        bytes[48..52].copy_from_slice(&blocks(self.reach).to_le_bytes());
        let (head, places) = bytes.split_at_mut(HEAD_LEN);
        for ((first, offset), place) in self.places.iter().zip(places.chunks_exact_mut(PLACE_LEN)) {
            let distance = u32::try_from(first.0 - self.first.0).expect("others are left out");
            place[..4].copy_from_slice(&distance.to_le_bytes());
            place[4..].copy_from_slice(&blocks(*offset).to_le_bytes());
        }
        let crc = crc(head, places);
        head[HEAD_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
        let mut block = Buffer::with_capacity(LEN);
        block.extend(&bytes);
        block
    }

    /// Decodes a block; none if it is no footer that this program has written whole.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; LEN] = bytes.first_chunk()?;
        let (head, rest) = bytes.split_at(HEAD_LEN);
        let version = u16::from_le_bytes([head[4], head[5]]);
        if u32_at(head, 0) != MAGIC || u32_at(head, HEAD_LEN - 4) != crc(head, rest) {
            return None;
        }
        let count = usize::from(u16::from_le_bytes([head[6], head[7]]));
        let (places, padding) = rest.split_at_checked(count * PLACE_LEN)?;
        let reserved = head[52..HEAD_LEN - 4].iter().chain(padding);
        if version != FORMAT_VERSION || reserved.into_iter().any(|byte| *byte != 0) {
            return None;
        }
        let (first, end) = (Lsn(u64_at(head, 24)), Lsn(u64_at(head, 32)));
        let reach = u64::from(u32_at(head, 48)) * BLOCK_LEN;
        let is_empty = end < first || (end == first && reach == 0);
        if first == Lsn(0) || is_empty || end > Lsn::MAX {
            return None;
        }
        let place = |place: &[u8]| {
            let lsn = Lsn(first.0 + u64::from(u32_at(place, 0)));
            (lsn, u64::from(u32_at(place, 4)) * BLOCK_LEN)
        };
        let places: Vec<_> = places.chunks_exact(PLACE_LEN).map(place).collect();
        let is_ascending = places.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1);
        let begins = places.first().is_none_or(|(_, offset)| *offset >= GROUPS_START);
        let ends = places.last().is_none_or(|(last, _)| *last < end);
        // A recovery point names a group if any was durable.
        let is_led = places.is_empty() == (end == first);
        let reaches = places.last().is_none_or(|(_, offset)| *offset < reach);
        let reaches = reach == 0 || (is_led && reaches);
        (is_ascending && begins && ends && reaches).then(|| Self {
            log_id: u64_at(head, 8),
            sequence: u64_at(head, 16),
            first,
            end,
            chain: u64_at(head, 40),
            places,
            reach,
        })
    }

    /// Whether it is that of the segment with this header, which `next` continues.
    pub(crate) fn is_of(&self, header: &SegmentHeader, next: &SegmentHeader) -> bool {
        // One that reaches further is that of a segment whose end was truncated. A recovery point says nothing of the end.
        let leads_on = self.end > next.first || (self.end, self.chain) == (next.first, next.chain);
        self.is_of_use(header) && (leads_on || self.reach > 0)
    }

    /// Where a recovery point has a reader begin.
    pub(crate) fn start(&self) -> Walk {
        let (next, offset) = self.places.last().copied().unwrap_or((self.first, GROUPS_START));
        Walk { offset, next, chain: self.chain }
    }

    /// Whether it was written in this use of the file.
    pub(crate) fn is_of_use(&self, header: &SegmentHeader) -> bool {
        let use_of = (self.log_id, self.sequence, self.first);
        use_of == (header.log_id, header.sequence, header.first)
    }
}

/// Whether the place of a group that begins with `first` can be told. Compressed records may take next to no room, and there
/// may be more of them in a segment than the format counts.
pub(crate) fn can_name(header: &SegmentHeader, first: Lsn) -> bool {
    u32::try_from(first.0.saturating_sub(header.first.0)).is_ok()
}

/// An offset in a segment, in blocks.
fn blocks(offset: u64) -> u32 {
    u32::try_from(offset / BLOCK_LEN).expect("a segment has 4 GiB at the most")
}

impl Segment {
    /// What stands where the footer belongs; none if it is no whole footer, or cannot be read.
    pub(crate) fn read_footer(&self) -> Option<Footer> {
        let mut bytes = [0; LEN];
        let count = self.file.read_at(&mut bytes, self.groups_end()).ok()?;
        Footer::decode(&bytes[..count])
    }

    /// The footer or the recovery point of this use of the file, if there is one.
    pub(crate) fn footer_of_use(
        &self,
        header: &SegmentHeader,
        window: &mut Window,
    ) -> Option<Footer> {
        let footer = Footer::decode(window.bytes(self, self.groups_end(), LEN));
        footer.filter(|footer| footer.is_of_use(header))
    }
}

/// Checksum of a footer: of all its bytes but those that hold it.
fn crc(head: &[u8], rest: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&head[..HEAD_LEN - 4]);
    hasher.update(rest);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(sequence: u64, first: u64, chain: u64) -> SegmentHeader {
        SegmentHeader {
            in_use: true,
            log_id: 7,
            sequence,
            first: Lsn(first),
            chain,
            len: 64 << 20,
            trimmed: Lsn(0),
            previous: 0,
        }
    }

    fn footer(places: u64) -> Footer {
        let places: Vec<_> = (0..places).map(|at| (Lsn(100 + at), (1 + at) * BLOCK_LEN)).collect();
        Footer::new(&header(3, 100, 5), Lsn(5000), &header(4, 5000, 9), &places)
    }

    #[test]
    fn comes_back_and_every_flipped_bit_is_refused() {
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
    fn places_are_thinned_evenly_and_never_reach_beyond_the_end() {
        for count in [0, 1, 504, 505, 4000, 20_000] {
            let footer = footer(count);
            assert!(footer.places.len() <= PLACES_MAX);
            assert_eq!(footer.places.is_empty(), count == 0);
            assert!(footer.places.iter().all(|(first, _)| *first < footer.end));
            let gaps = footer.places.windows(2).map(|pair| pair[1].0.0 - pair[0].0.0);
            let stride = count.div_ceil(u64::try_from(PLACES_MAX).unwrap());
            assert!(gaps.into_iter().all(|gap| gap == stride));
            assert_eq!(Footer::decode(&footer.encode()), Some(footer));
        }
    }

    /// Compressed empty records: the footer of their segment could not be written.
    #[test]
    fn places_too_far_from_the_first_record_are_left_out() {
        let far = 100 + u64::from(u32::MAX);
        let places = [(Lsn(100), 1), (Lsn(far), 2), (Lsn(far + 1), 3)]
            .map(|(first, at)| (first, at * BLOCK_LEN));
        let end = far + 10;
        let footer = Footer::new(&header(3, 100, 5), Lsn(end), &header(4, end, 9), &places);
        assert_eq!(footer.places, places[..2]);
        assert_eq!(Footer::decode(&footer.encode()), Some(footer));
    }

    /// A file is used again and again, and a truncation ends a segment once more.
    #[test]
    fn is_believed_of_one_use_of_a_file_only() {
        let footer = footer(20);
        let (own, next) = (header(3, 100, 5), header(4, 5000, 9));
        assert!(footer.is_of(&own, &next));
        assert!(footer.is_of(&own, &header(6, 200, 77)), "its end was truncated");
        assert!(!footer.is_of(&own, &header(6, 5001, 9)), "the segment grew after that");
        assert!(!footer.is_of(&own, &header(6, 5000, 8)), "it leads to another one");
        assert!(!footer.is_of(&header(2, 100, 5), &next));
        assert!(!footer.is_of(&header(3, 99, 5), &next));
        assert!(!footer.is_of(&SegmentHeader { log_id: 8, ..own }, &next));
    }

    /// A right checksum over what was never written is no reason to go by it, or to stop.
    #[test]
    fn what_was_never_written_is_not_believed_behind_a_right_checksum() {
        // Version, too many places, first position, end, reserved bytes, a place behind the other, one in
        // front of the groups, one behind the end, padding.
        let edits: [(usize, u8); 10] = [
            (4, 2),
            (4, 0),
            (7, 0xff),
            (31, 0xff),
            (39, 0xff),
            (48, 1),
            (HEAD_LEN, 2),
            (HEAD_LEN + 4, 0),
            (HEAD_LEN + 19 * PLACE_LEN + 3, 1),
            (LEN - 1, 1),
        ];
        for (at, byte) in edits {
            let mut block = footer(20).encode().to_vec();
            block[at] = byte;
            let (head, rest) = block.split_at_mut(HEAD_LEN);
            let crc = crc(head, rest);
            head[HEAD_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
            assert_eq!(Footer::decode(&block), None, "{byte} at {at}");
        }
    }
}
