//! Corrupts the contents of a file as directed by the fuzzer input.
//!
//! The targets `segment`, `table` and `manifest` call `edit` on a valid file. The kind of
//! corruption that it returns tells them how much they can still require of the store.

use std::path::{Path, PathBuf};

use strandline_disk::{Disk, OpenMode, SimulatedDisk};

use crate::Choices;

/// The limit on edits per input. Some bugs need several edits in combination.
const EDITS_MAX: usize = 4;

/// The kind of corruption that was applied to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Corruption {
    /// The file is unchanged.
    None,
    /// One bit was flipped, which every checksum detects.
    Bit,
    /// Sectors were zeroed, cut off or copied from another offset, as a faulty disk might do.
    Disk,
    /// Arbitrary edits with valid checksums, as another program might write.
    Forged,
}

/// Returns the files whose paths contain `part`.
pub(crate) fn files(disk: &SimulatedDisk, part: &str) -> Vec<PathBuf> {
    let files = disk.files().into_iter().map(|file| file.path);
    let has_part = |path: &PathBuf| path.to_str().is_some_and(|path| path.contains(part));
    files.filter(has_part).collect()
}

/// Durably replaces the contents of a file.
pub(crate) fn replace(disk: &SimulatedDisk, path: &Path, bytes: &[u8]) {
    let dir = path.parent().expect("the path has a parent");
    let old = disk.visible_content(path);
    if old.as_ref().is_some_and(|old| old.len() == bytes.len()) {
        return disk.corrupt(path, 0, bytes);
    }
    if old.is_some() {
        disk.remove(path).expect("a disk without faults");
    }
    let file = disk.open(path, OpenMode::Create).expect("a disk without faults");
    file.write_at(bytes, 0).expect("a disk without faults");
    file.sync().expect("a disk without faults");
    disk.sync_dir(dir).expect("a disk without faults");
}

/// Corrupts `file`. `unit` is the alignment of the file's structures, and `seal` recomputes its
/// checksums.
pub(crate) fn edit(
    choices: &mut Choices<'_>,
    file: &mut Vec<u8>,
    unit: usize,
    seal: fn(&mut [u8]),
) -> Corruption {
    let before = file.clone();
    let corruption = match choices.below(4) {
        0 => Corruption::None,
        1 => {
            let at = pick_offset(choices, file.len(), unit);
            let bit: u8 = 1 << choices.below(8);
            for byte in file.iter_mut().skip(at).take(1) {
                *byte ^= bit;
            }
            Corruption::Bit
        }
        2 => {
            for _ in 0..1 + choices.below(EDITS_MAX) {
                lose_sectors(choices, file, unit);
            }
            Corruption::Disk
        }
        _ => {
            for _ in 0..1 + choices.below(EDITS_MAX) {
                forge(choices, file, unit);
            }
            seal(file);
            Corruption::Forged
        }
    };
    if *file == before { Corruption::None } else { corruption }
}

/// Picks an offset, usually near the end of the file or near the start of a unit, where headers
/// are.
fn pick_offset(choices: &mut Choices<'_>, len: usize, unit: usize) -> usize {
    if choices.once_in(4) {
        return len.saturating_sub(1 + choices.below(256));
    }
    let start = choices.below(len.div_ceil(unit)) * unit;
    let within = choices.below(256);
    // One input byte covers the common offsets. The rare ones consume more.
    let within = if within < 240 { within } else { choices.below(unit) };
    (start + within).min(len.saturating_sub(1))
}

/// Zeroes some sectors, truncates the file, or overwrites some sectors with others.
fn lose_sectors(choices: &mut Choices<'_>, file: &mut Vec<u8>, unit: usize) {
    let len = file.len();
    let at = pick_offset(choices, len, unit);
    // Disks lose whole sectors.
    let sector = at - at % 512;
    let end = len.min(sector + 512 * (1 + choices.below(24)));
    match choices.below(3) {
        0 => file[sector.min(end)..end].fill(0),
        1 => file.truncate(at),
        _ => {
            let from = choices.below(len.div_ceil(512)) * 512;
            let count = (end - sector.min(end)).min(len.saturating_sub(from));
            file.copy_within(from..from + count, sector);
        }
    }
}

/// Inserts, removes or overwrites bytes, preferring extreme numbers. The caller fixes the
/// checksums.
fn forge(choices: &mut Choices<'_>, file: &mut Vec<u8>, unit: usize) {
    let len = file.len();
    let at = pick_offset(choices, len, unit);
    let word: u64 = match choices.below(8) {
        0 => 0,
        1 => u64::MAX,
        2 => u64::MAX - 1,
        3 => i64::MAX.cast_unsigned(),
        4 => u64::from(u32::MAX),
        5 => 1 << choices.below(64),
        _ => choices.any(),
    };
    let width = choices.pick(&[8, 4, 2, 1]);
    let bytes = &word.to_le_bytes()[..width];
    match choices.below(8) {
        0 => {
            let more = choices.bytes(64);
            file.splice(at..at, more.iter().copied());
        }
        1 => {
            let end = len.min(at + choices.below(64));
            file.drain(at..end);
        }
        2 => file.truncate(at),
        3 => {
            // Adjust the existing value, because bugs cluster around valid numbers.
            let step = choices.pick(&[1_u64, u64::MAX, 4096, 2, 64]);
            if let Some(field) = file.get_mut(at..).and_then(<[u8]>::first_chunk_mut) {
                *field = u64::from_le_bytes(*field).wrapping_add(step).to_le_bytes();
            }
        }
        _ => {
            for (old, new) in file.iter_mut().skip(at).zip(bytes) {
                *old = *new;
            }
        }
    }
}
