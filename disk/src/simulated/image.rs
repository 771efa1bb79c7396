//! One version of a file's bytes, including its unreadable sectors.
//!
//! Each file of the simulated disk has two images: the one that reads see, and the one that
//! survives a power cut. The module `content` moves data between them.

use std::collections::BTreeSet;
use std::ops::Range;

use super::pages::Pages;

/// The unit that a disk writes atomically, in bytes.
pub(super) const SECTOR: usize = 512;

/// The bytes of a file, either in the page cache or on the disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    bytes: Pages,
    /// The numbers of the sectors that fail to read until they are completely overwritten.
    unreadable: BTreeSet<usize>,
}

impl Image {
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns a copy of the bytes, including those of unreadable sectors.
    pub(super) fn copy(&self) -> Vec<u8> {
        self.bytes.copy(0..self.len())
    }

    pub(super) fn bytes(&self) -> &Pages {
        &self.bytes
    }

    /// Truncates the image, or extends it with zeros.
    pub(super) fn resize(&mut self, len: usize) {
        self.bytes.resize(len);
        let sectors = len.div_ceil(SECTOR);
        self.unreadable.retain(|sector| *sector < sectors);
    }

    /// Writes `bytes`, extending the image if necessary. Sectors that are completely overwritten
    /// become readable again.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.make_room(offset + bytes.len());
        self.bytes.write(offset, bytes);
        self.heal(offset..offset + bytes.len());
    }

    /// Like [`write`](Image::write), but shares the pages instead of copying them.
    pub(super) fn write_pages(&mut self, offset: usize, bytes: &Pages) {
        self.make_room(offset + bytes.len());
        self.bytes.write_pages(offset, bytes);
        self.heal(offset..offset + bytes.len());
    }

    fn make_room(&mut self, end: usize) {
        if end > self.len() {
            self.resize(end);
        }
    }

    /// Makes the sectors readable again that `written` covers completely.
    fn heal(&mut self, written: Range<usize>) {
        let len = self.len();
        self.unreadable.retain(|sector| {
            let start = sector * SECTOR;
            start < written.start || (start + SECTOR).min(len) > written.end
        });
    }

    /// Writes the part of `bytes` that fits without extending the image.
    pub(super) fn write_within(&mut self, offset: usize, bytes: &[u8]) {
        let free_space = self.len().saturating_sub(offset).min(bytes.len());
        if free_space > 0 {
            self.write(offset, &bytes[..free_space]);
        }
    }

    /// Copies `range` from `other` without extending this image. Bytes past the end of `other` are
    /// read as zeros.
    pub(super) fn write_from(&mut self, other: &Image, range: Range<usize>) {
        for piece in sectors_of(range) {
            let mut bytes = [0; SECTOR];
            let count = other.len().saturating_sub(piece.start).min(piece.len());
            if count > 0 {
                other.bytes.read(&mut bytes[..count], piece.start);
            }
            self.write_within(piece.start, &bytes[..piece.len()]);
        }
    }

    /// Reads up to the end of the image. The error is the offset of an unreadable sector.
    pub(super) fn read(&self, into: &mut [u8], offset: usize) -> Result<usize, usize> {
        let count = self.len().saturating_sub(offset).min(into.len());
        if count == 0 {
            return Ok(0);
        }
        if let Some(bad) = self.unreadable_in(offset..offset + count) {
            return Err(bad);
        }
        self.bytes.read(&mut into[..count], offset);
        Ok(count)
    }

    /// Returns the offset of the first unreadable sector that overlaps `range`.
    pub(super) fn unreadable_in(&self, range: Range<usize>) -> Option<usize> {
        let sectors = range.start / SECTOR..range.end.div_ceil(SECTOR);
        self.unreadable.range(sectors).next().map(|sector| sector * SECTOR)
    }

    /// Makes reads of the sector at `offset` fail.
    pub(super) fn make_unreadable(&mut self, offset: usize) {
        self.unreadable.insert(offset / SECTOR);
    }

    /// Inverts one bit. Does nothing if the bit is past the end of the image.
    pub(super) fn flip(&mut self, bit: usize) {
        let offset = bit / 8;
        if offset < self.len() {
            let mut byte = [0];
            self.bytes.read(&mut byte, offset);
            self.bytes.write(offset, &[byte[0] ^ 1 << (bit % 8)]);
        }
    }
}

/// Splits a byte range at sector boundaries.
pub(super) fn sectors_of(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let mut start = range.start;
    std::iter::from_fn(move || {
        if start >= range.end {
            return None;
        }
        let end = ((start / SECTOR + 1) * SECTOR).min(range.end);
        let piece = start..end;
        start = end;
        Some(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_split_at_sector_boundaries() {
        let pieces: Vec<_> = sectors_of(500..1100).collect();
        assert_eq!(pieces, [500..512, 512..1024, 1024..1100]);
        assert_eq!(sectors_of(7..7).count(), 0);
    }

    #[test]
    fn unreadable_sectors_heal_only_when_completely_overwritten() {
        let mut image = Image::default();
        image.resize(1100);
        image.make_unreadable(600);
        image.make_unreadable(1099);
        let mut into = [0; 1100];
        assert_eq!(image.read(&mut into, 0), Err(512));
        assert_eq!(image.read(&mut into[..512], 0), Ok(512));
        image.write(600, &[1; 100]);
        assert_eq!(image.read(&mut into, 0), Err(512));
        image.write(512, &[1; 512]);
        assert_eq!(image.read(&mut into, 0), Err(1024));
        image.write(1024, &[1; 76]);
        assert_eq!(image.read(&mut into, 0), Ok(1100), "the last sector ends with the file");
    }
}
