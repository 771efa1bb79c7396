//! A small file that records how far another file has been saved, and so reveals an older copy of it.
//!
//! An older copy of `hard-state`, `cluster-map` or the server's `replication-state` has valid
//! checksums, and lacks only promises that no other file mentions. The owner of such a file
//! therefore writes a watermark after each save, and compares the two when it opens.
//!
//! A watermark is written only once the save is durable, and is never synced, so no vote waits for
//! another sync. It is thus a lower bound: one that is old, damaged or missing can hide an outdated
//! file, but cannot report one that is current.
//!
//! ```text
//! | SLFW | version (4) | numbers (8 each) | crc32 (4) |
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, File, OpenMode};

const MAGIC: [u8; 4] = *b"SLFW";
const VERSION: u32 = 1;

/// The watermark of one file, which consists of `N` numbers.
#[derive(Clone, Debug)]
pub struct Watermark<const N: usize> {
    /// `None` if the file cannot be created, for example on a full disk.
    file: Option<Arc<dyn File>>,
}

/// Returns the path of the watermark of the file `watched`.
pub fn path_of(watched: &Path) -> PathBuf {
    watched.with_extension("watermark")
}

impl<const N: usize> Watermark<N> {
    /// Opens or creates the watermark of the file `watched`.
    pub fn open(disk: &dyn Disk, watched: &Path) -> Self {
        Self { file: open_or_create(disk, &path_of(watched)) }
    }

    /// Returns `None` if the file is empty, torn, corrupt or unreadable.
    pub fn read(&self) -> Option<[u64; N]> {
        read(&**self.file.as_ref()?, MAGIC).ok()?
    }

    /// Overwrites the watermark. After an error it stays behind, which is safe.
    pub fn write(&self, numbers: [u64; N]) {
        if let Some(file) = &self.file {
            let _ = file.write_at(&encode(MAGIC, numbers), 0);
        }
    }
}

pub(crate) fn open_or_create(disk: &dyn Disk, path: &Path) -> Option<Arc<dyn File>> {
    match disk.open(path, OpenMode::Write) {
        Err(error) if error.is_not_found() => disk.open(path, OpenMode::Create).ok(),
        opened => opened.ok(),
    }
}

/// Returns `None` if the file is empty, torn or corrupt.
pub(crate) fn read<const N: usize>(
    file: &dyn File,
    magic: [u8; 4],
) -> strandline_disk::Result<Option<[u64; N]>> {
    let mut bytes = encode(magic, [0; N]);
    let len = file.read_at(&mut bytes, 0)?;
    let words = bytes[8..].as_chunks::<8>().0;
    let numbers = std::array::from_fn(|at| u64::from_le_bytes(words[at]));

    // Encoding the numbers again checks the magic bytes, the version and the checksum at once.
    Ok((encode(magic, numbers) == bytes[..len]).then_some(numbers))
}

/// A replica's commit point has this layout too, with other `magic` bytes.
pub(crate) fn encode<const N: usize>(magic: [u8; 4], numbers: [u64; N]) -> Vec<u8> {
    let mut bytes = [magic, VERSION.to_le_bytes()].concat();
    bytes.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;

    #[test]
    fn an_empty_or_damaged_watermark_proves_nothing() {
        crate::golden::assert_matches(VERSION, "watermark.txt", &[encode(MAGIC, [300, 4])]);

        let disk = SimulatedDisk::new(1);
        let watched = Path::new("/node/hard-state");
        disk.create_dir_all(Path::new("/node")).unwrap();
        let watermark = Watermark::open(&*disk, watched);
        assert_eq!(watermark.read(), None);

        watermark.write([300, 4]);
        assert_eq!(watermark.read(), Some([300, 4]));
        disk.flip_bit(&path_of(watched), 70);
        assert_eq!(watermark.read(), None);
    }
}
