//! A byte sequence stored in copy-on-write pages.
//!
//! A simulated disk holds most bytes up to three times: in the cache, in the durable image and in
//! the list of unsynced writes. Sharing pages between these keeps memory use low and makes cloning
//! cheap. A page of zeros takes no memory, which matters because preallocated segments are all
//! zeros.

use std::ops::Range;
use std::sync::Arc;

use super::image::{SECTOR, sectors_of};

/// The unit of sharing. It is only one sector, because most log blocks hold a few records followed
/// by zeros.
const PAGE: usize = SECTOR;

/// The contents of a page that has never been written.
const ZEROS: [u8; PAGE] = [0; PAGE];

/// A sequence of bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct Pages {
    /// The length in bytes.
    len: usize,
    /// `None` is a page of zeros. Invariant: the bytes of the last page beyond `len` are zero.
    pages: Vec<Option<Arc<[u8]>>>,
}

impl Pages {
    /// Copies `bytes` into new pages.
    pub(super) fn of(bytes: &[u8]) -> Self {
        let mut pages = Pages::default();
        pages.resize(bytes.len());
        pages.write(0, bytes);
        pages
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Truncates the sequence, or extends it with zeros.
    pub(super) fn resize(&mut self, len: usize) {
        self.pages.resize(len.div_ceil(PAGE), None);
        let end = len % PAGE;
        if len < self.len
            && end > 0
            && let Some(Some(page)) = self.pages.last_mut()
        {
            Arc::make_mut(page)[end..].fill(0);
        }
        self.len = len;
    }

    /// Overwrites bytes. The range must be within the current length.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= self.len, "write past the end");
        let mut rest = bytes;
        for (index, within) in pages_of(offset..offset + bytes.len()) {
            let (piece, more) = rest.split_at(within.len());
            rest = more;
            let page = &mut self.pages[index];
            let is_whole = piece.len() == PAGE;
            if (is_whole || page.is_none()) && piece == &ZEROS[..piece.len()] {
                *page = None;
            } else if is_whole {
                *page = Some(Arc::from(piece));
            } else {
                let page = page.get_or_insert_with(|| Arc::from(&ZEROS[..]));
                Arc::make_mut(page)[within].copy_from_slice(piece);
            }
        }
    }

    /// Overwrites bytes with `other`, sharing its full pages if `offset` is page-aligned.
    pub(super) fn write_pages(&mut self, offset: usize, other: &Pages) {
        assert!(offset + other.len <= self.len, "write past the end");
        let whole = if offset.is_multiple_of(PAGE) { other.len / PAGE } else { 0 };
        let first = offset / PAGE;
        self.pages[first..first + whole].clone_from_slice(&other.pages[..whole]);
        for (index, page) in other.pages.iter().enumerate().skip(whole) {
            let start = index * PAGE;
            let len = PAGE.min(other.len - start);
            let bytes = page.as_ref().map_or(&ZEROS[..len], |page| &page[..len]);
            self.write(offset + start, bytes);
        }
    }

    /// Fills `into` with the bytes at `offset`. The range must be within the current length.
    pub(super) fn read(&self, into: &mut [u8], offset: usize) {
        let mut rest = into;
        for piece in self.pieces(offset..offset + rest.len()) {
            let (now, later) = rest.split_at_mut(piece.len());
            now.copy_from_slice(piece);
            rest = later;
        }
    }

    /// Returns a copy of `range`, which must be within the current length.
    pub(super) fn copy(&self, range: Range<usize>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(range.len());
        for piece in self.pieces(range) {
            bytes.extend_from_slice(piece);
        }
        bytes
    }

    /// Iterates over the bytes of `range`, page by page.
    fn pieces(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        assert!(range.end <= self.len, "read past the end");
        pages_of(range).map(|(index, within)| match &self.pages[index] {
            Some(page) => &page[within],
            None => &ZEROS[within],
        })
    }
}

/// Iterates over the pages that `range` overlaps, yielding each index and the range within the
/// page.
fn pages_of(range: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
    sectors_of(range).map(|piece| {
        let within = piece.start % PAGE;
        (piece.start / PAGE, within..within + piece.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// Applies the same random operations to `Pages` and to a `Vec`, and checks that clones do not
    /// change.
    #[test]
    fn pages_behave_like_a_vec_and_clones_are_independent() {
        let mut random = Random::new(1);
        let (mut pages, mut plain) = (Pages::default(), Vec::new());
        for _ in 0..2000 {
            let (kept, expected) = (pages.clone(), plain.clone());
            let offset = random.index(3 * PAGE) / PAGE * [1, PAGE][random.index(2)];
            let mut bytes = vec![0; random.index(3 * PAGE)];
            if random.chance(700) {
                random.fill(&mut bytes);
            }
            let end = offset + bytes.len();
            match random.index(4) {
                0 => {
                    pages.resize(offset);
                    plain.resize(offset, 0);
                }
                kind => {
                    let len = plain.len().max(end);
                    pages.resize(len);
                    plain.resize(len, 0);
                    plain[offset..end].copy_from_slice(&bytes);
                    match kind {
                        1 => pages.write(offset, &bytes),
                        _ => pages.write_pages(offset, &Pages::of(&bytes)),
                    }
                }
            }
            assert_eq!(pages.copy(0..pages.len()), plain);
            assert_eq!(kept.copy(0..kept.len()), expected);
        }
    }

    #[test]
    fn whole_pages_are_shared_and_zero_pages_use_no_memory() {
        let written = Pages::of(&[[7; PAGE], [0; PAGE]].concat());
        let mut pages = Pages::default();
        pages.resize(4 * PAGE);
        pages.write_pages(PAGE, &written);
        let shared = |pages: &Pages, index: usize| pages.pages[index].as_ref().map(Arc::as_ptr);
        assert_eq!(shared(&pages, 1), shared(&written, 0));
        assert_eq!(shared(&pages, 2), None);
        pages.write(PAGE, &[1]);
        assert_eq!(written.copy(0..2), [7, 7]);
    }
}
