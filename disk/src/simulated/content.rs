//! The contents of one simulated file: the page cache, the durable image and the unsynced changes.
//!
//! A buffered write updates the cache immediately and is appended to a list of unsynced effects. A
//! change of length is a separate effect. A sync applies the list to the durable image, in order. A
//! power cut decides at random, for each sector of each write and for each length, whether it is
//! applied, and then resets the cache to the durable image.
//!
//! Invariant: the cache equals the durable image plus the unsynced effects, unless a sync or a
//! durable write failed or the test corrupted the file. Such differences belong to no effect, so a
//! later sync does not repair them and the next power cut exposes them.
//!
//! The simulated disk keeps one `Content` for each file. Its `Survival` gives the probability, in
//! thousandths, that an unsynced sector or length reaches the disk.

use std::ops::Range;

use super::fault::Survival;
use super::image::{Image, SECTOR, sectors_of};
use super::pages::Pages;
use crate::random::{PER_MILLE, Random};

/// A change to the cache that is not durable yet.
#[derive(Clone, Debug)]
enum Effect {
    /// A buffered write.
    Write { offset: usize, bytes: Pages },
    /// A change of the file's length.
    Length(usize),
}

/// The data of one file, independent of its names.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    /// The bytes that reads return.
    cache: Image,
    /// The bytes that survive every power cut.
    durable: Image,
    /// The changes that the next sync makes durable, oldest first, each with the number of the
    /// operation that made it.
    unsynced: Vec<(u64, Effect)>,
    /// The number of the operation that is using the file.
    pub(super) operation: u64,
    /// The number of open handles and in-flight writes. They keep an unlinked file alive.
    pub(super) users: usize,
    /// Whether a power cut has kept an unsynced increase of its length.
    pub(super) may_show_free_blocks: bool,
    /// Whether it has got its length by reserving zeros.
    pub(super) is_reserved: bool,
}

impl Content {
    pub(super) fn cache(&self) -> &Image {
        &self.cache
    }

    pub(super) fn durable(&self) -> &Image {
        &self.durable
    }

    /// Returns the cache and the durable image, for injecting corruption.
    pub(super) fn images_mut(&mut self) -> [&mut Image; 2] {
        [&mut self.cache, &mut self.durable]
    }

    /// Performs a buffered write.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        if offset + bytes.len() > self.cache.len() {
            self.unsynced.push((self.operation, Effect::Length(offset + bytes.len())));
        }
        let bytes = Pages::of(bytes);
        self.cache.write_pages(offset, &bytes);
        self.unsynced.push((self.operation, Effect::Write { offset, bytes }));
    }

    /// Truncates the file, or extends it with zeros.
    pub(super) fn set_len(&mut self, len: usize) {
        self.cache.resize(len);
        self.unsynced.push((self.operation, Effect::Length(len)));
    }

    /// Makes all unsynced effects durable.
    pub(super) fn sync(&mut self) {
        if self.unsynced.is_empty() {
            return;
        }
        for (_, effect) in std::mem::take(&mut self.unsynced) {
            match effect {
                Effect::Write { offset, bytes } => self.durable.write_pages(offset, &bytes),
                Effect::Length(len) => self.durable.resize(len),
            }
        }
    }

    /// Simulates a failed sync, in which each sector and each length may or may not reach the disk.
    ///
    /// All sectors are marked clean afterwards, as on Linux, which hides the loss. A length that
    /// did not reach the disk stays unsynced, because file systems keep metadata dirty until it is
    /// written.
    pub(super) fn sync_failed(&mut self, survival: &Survival, random: &mut Random) {
        // Decide whether reads keep seeing the new bytes, as if the pages stayed in the cache, or
        // see the old ones, as if the pages were evicted.
        let keeps_new = random.chance(PER_MILLE / 2);
        let mut kept = Vec::new();
        let mut writes = Vec::new();
        for (operation, effect) in std::mem::take(&mut self.unsynced) {
            match effect {
                Effect::Length(len) if random.chance(survival.lengths) => self.durable.resize(len),
                Effect::Length(_) => kept.push((operation, effect)),
                Effect::Write { offset, bytes } => writes.push((offset, bytes)),
            }
        }
        let before = self.durable.clone();
        for (offset, bytes) in writes {
            if !keeps_new {
                self.cache.write_from(&before, offset..offset + bytes.len());
            }
            self.write_some(offset, &bytes, survival, random);
        }
        self.unsynced = kept;
    }

    /// Performs a successful durable write.
    pub(super) fn write_durably(&mut self, offset: usize, bytes: &[u8]) {
        self.supersede(offset, bytes.len());
        let bytes = Pages::of(bytes);
        self.cache.write_pages(offset, &bytes);
        self.durable.write_pages(offset, &bytes);
    }

    /// Simulates a failed durable write. Some of its sectors reach the disk, reads return either
    /// the new or the old bytes, and no sector stays dirty.
    pub(super) fn write_durably_failed(
        &mut self,
        offset: usize,
        bytes: &[u8],
        survival: &Survival,
        random: &mut Random,
    ) {
        let end = offset + bytes.len();
        if end > self.cache.len() {
            self.set_len(end);
        }
        self.supersede(offset, bytes.len());
        if random.chance(PER_MILLE / 2) {
            self.cache.write(offset, bytes);
        }
        self.write_some(offset, &Pages::of(bytes), survival, random);
    }

    /// Simulates a durable write that reports success but is stored at offset `to`.
    pub(super) fn write_misdirected(&mut self, to: usize, bytes: &[u8]) {
        for image in self.images_mut() {
            image.write_within(to, bytes);
        }
    }

    /// Simulates a power cut. If a length survives without its data, the new sectors contain zeros
    /// or their previous contents, which are taken from `stale` and are random past its end.
    pub(super) fn power_cut(&mut self, survival: &Survival, random: &mut Random, stale: &Pages) {
        // `len` is the length that survives. `reach` is the largest length that the unsynced
        // effects can give the file. The sectors between the two first get zeros or garbage, then
        // the surviving effects are applied, and finally the file is cut to `len`.
        let synced_len = self.durable.len();
        let mut len = synced_len;
        let reach = self.unsynced.iter().fold(len, |reach, (_, effect)| match effect {
            Effect::Length(len) => reach.max(*len),
            Effect::Write { offset, bytes } => reach.max(offset + bytes.len()),
        });

        for sector in sectors_of(len..reach) {
            let mut bytes = [0; SECTOR];
            let bytes = &mut bytes[..sector.len()];
            if random.chance(PER_MILLE / 2) {
                if sector.end <= stale.len() {
                    stale.read(bytes, sector.start)
                } else {
                    random.fill(bytes)
                }
            }
            self.durable.write(sector.start, bytes);
        }

        for (_, effect) in std::mem::take(&mut self.unsynced) {
            match effect {
                Effect::Write { offset, bytes } => {
                    self.write_some(offset, &bytes, survival, random);
                }
                Effect::Length(new) if random.chance(survival.lengths) => {
                    // A truncation discards the bytes behind it, even if a later effect extends the
                    // file again.
                    if new < len {
                        self.durable.resize(new);
                        self.durable.resize(reach);
                    }
                    len = new;
                }
                Effect::Length(_) => {}
            }
        }

        self.may_show_free_blocks |= len > synced_len;
        self.durable.resize(len);
        self.cache = self.durable.clone();
    }

    /// Makes a random subset of the sectors of a write durable, within the durable length.
    fn write_some(
        &mut self,
        offset: usize,
        bytes: &Pages,
        survival: &Survival,
        random: &mut Random,
    ) {
        let mut piece = [0; SECTOR];
        for sector in sectors_of(offset..offset + bytes.len()) {
            if random.chance(survival.sectors) {
                let piece = &mut piece[..sector.len()];
                bytes.read(piece, sector.start - offset);
                self.durable.write_within(sector.start, piece);
            }
        }
    }

    /// Drops the unsynced effects that a durable write supersedes. An older write to the same
    /// range, or an older truncation, must not take effect after the durable write.
    fn supersede(&mut self, offset: usize, len: usize) {
        let end = offset + len;
        let mut kept = Vec::with_capacity(self.unsynced.len());
        for (operation, effect) in std::mem::take(&mut self.unsynced) {
            match effect {
                Effect::Length(len) => kept.push((operation, Effect::Length(len.max(end)))),
                Effect::Write { offset: start, bytes } => {
                    let stop = start + bytes.len();
                    if stop <= offset || start >= end {
                        kept.push((operation, Effect::Write { offset: start, bytes }));
                        continue;
                    }
                    if start < offset {
                        let before = Pages::of(&bytes.copy(0..offset - start));
                        kept.push((operation, Effect::Write { offset: start, bytes: before }));
                    }
                    if stop > end {
                        let after = Pages::of(&bytes.copy(end - start..bytes.len()));
                        kept.push((operation, Effect::Write { offset: end, bytes: after }));
                    }
                }
            }
        }
        self.unsynced = kept;
    }

    /// Returns the numbers of the operations that have unsynced effects.
    pub(super) fn unsynced_operations(&self) -> impl Iterator<Item = u64> {
        self.unsynced.iter().map(|(operation, _)| *operation)
    }

    /// Keeps the unsynced effects of these operations from ever reaching the disk.
    pub(super) fn discard_unsynced(&mut self, operations: &Range<u64>) {
        self.unsynced.retain(|(operation, _)| !operations.contains(operation));
    }

    /// Returns the number of written sectors that are not durable yet.
    pub(super) fn unsynced_sectors(&self) -> usize {
        let sectors = self.unsynced.iter().map(|(_, effect)| match effect {
            Effect::Write { bytes, .. } => bytes.len().div_ceil(SECTOR),
            Effect::Length(_) => 0,
        });
        sectors.sum()
    }
}
