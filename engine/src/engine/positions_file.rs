//! The file in which a store without replication keeps its [`Epochs`]. It is replaced atomically.
//!
//! ```text
//! | magic "SLP1" (4) | id of the WAL (8) | epochs | CRC-32 of all these (4) |
//! ```

use std::path::Path;

use strandline_disk::{Disk, replace_file};

use crate::manifest::read_file;
use crate::{Epochs, Result};

/// The name of the file in the store's directory.
pub const POSITIONS_FILE: &str = "POSITIONS";

const MAGIC: [u8; 4] = *b"SLP1";

impl Epochs {
    /// Reads the epochs of the WAL `log_id` from the store in `dir`. Returns `None` if the file is
    /// missing, corrupt or of another WAL.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn load(disk: &dyn Disk, dir: &Path, log_id: u64) -> Result<Option<Epochs>> {
        let path = dir.join(POSITIONS_FILE);
        if !disk.exists(&path)? {
            return Ok(None);
        }
        Ok(decode(&read_file(disk, &path)?, log_id))
    }

    /// Durably saves the epochs of the WAL `log_id` in the store in `dir`.
    ///
    /// # Errors
    ///
    /// If the disk fails. The file then has its old or its new contents.
    pub fn save(&self, disk: &dyn Disk, dir: &Path, log_id: u64) -> strandline_disk::Result<()> {
        replace_file(disk, &dir.join(POSITIONS_FILE), &encode(self, log_id))
    }
}

pub(super) fn encode(epochs: &Epochs, log_id: u64) -> Vec<u8> {
    let fields = [&MAGIC[..], &log_id.to_le_bytes(), &epochs.encode()].concat();
    [&fields[..], &crc32fast::hash(&fields).to_le_bytes()].concat()
}

fn decode(bytes: &[u8], log_id: u64) -> Option<Epochs> {
    let (fields, checksum) = bytes.split_last_chunk()?;
    let epochs = fields.strip_prefix(&MAGIC)?.strip_prefix(&log_id.to_le_bytes())?;
    Epochs::decode(epochs).filter(|_| crc32fast::hash(fields) == u32::from_le_bytes(*checksum))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Index;

    #[test]
    fn the_file_has_a_fixed_encoding() {
        let golden = b"SLP1\x09\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\
                       \x02\0\0\0\0\0\0\0\x04\x03\0\0\0\0\0\0\xf1\xea\xf0\xb7";
        let epochs = Epochs::of_copy(Index(2), 0x0304);
        assert_eq!(encode(&epochs, 9), golden);
        assert_eq!([9, 8].map(|log_id| decode(golden, log_id)), [Some(epochs), None]);
    }
}
