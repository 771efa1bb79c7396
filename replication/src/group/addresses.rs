//! The list of nodes that a running cluster has recorded in its log.
//!
//! When a member is added, moved or removed, the leader appends the whole list. From then on it
//! overrides the configured list of [`nodes`](super::nodes). Its version is the index of its entry.
//!
//! A node cannot receive the log before it knows its peers, so the list is distributed in three
//! ways:
//!
//! - in the machine's state, through entries and snapshots;
//! - in the first frame of each connection, for nodes that were away, are joining or are witnesses;
//! - in the file `nodes` of the node's directory, for restarts.
//!
//! `docs/format/peer-protocol.md` describes the encoding.

use std::path::Path;

use strandline_wal::disk::{Disk, OpenMode, replace_file};

/// The file's name in the node's directory.
pub const FILE_NAME: &str = "nodes";
/// The longest encoding. The largest cluster fits, with the longest host names.
pub const ADDRESSES_LEN_MAX: usize = 64 << 10;

const MAGIC: [u8; 4] = *b"SLNB";
const FORMAT: u16 = 2;
const FORMAT_AT: usize = 4;
const RESERVED: usize = FORMAT_AT + 2;
const CHECKSUM: usize = RESERVED + 2;
const INDEX: usize = CHECKSUM + CHECKSUM_LEN;
const ID_LAST: usize = INDEX + 8;
const LIST: usize = ID_LAST + 8;
const CHECKSUM_LEN: usize = 8;

/// A version of the cluster's list of nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerAddresses {
    /// The index of the entry that recorded it, or 0 if none has.
    pub index: u64,
    /// The highest node id ever used. Ids are not reused, so an unlisted node with a lower id was
    /// removed.
    pub id_last: u64,
    /// The nodes, in the syntax of [`NodeList`](super::NodeList).
    pub list: String,
}

impl PeerAddresses {
    /// Encodes the list with a checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; LIST];
        bytes[..FORMAT_AT].copy_from_slice(&MAGIC);
        bytes[FORMAT_AT..RESERVED].copy_from_slice(&FORMAT.to_le_bytes());
        bytes[INDEX..ID_LAST].copy_from_slice(&self.index.to_le_bytes());
        bytes[ID_LAST..LIST].copy_from_slice(&self.id_last.to_le_bytes());
        bytes.extend_from_slice(self.list.as_bytes());
        let checksum = checksum(&bytes[INDEX..]);
        bytes[CHECKSUM..INDEX].copy_from_slice(&checksum);
        bytes
    }

    /// Decodes the list, or returns `None` if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> Option<PeerAddresses> {
        let (header, list) = bytes.split_first_chunk::<LIST>()?;
        let is_ours = header[..FORMAT_AT] == MAGIC
            && header[FORMAT_AT..RESERVED] == FORMAT.to_le_bytes()
            && header[RESERVED..CHECKSUM] == [0; 2]
            && header[CHECKSUM..INDEX] == checksum(&bytes[INDEX..]);
        if !is_ours || bytes.len() > ADDRESSES_LEN_MAX {
            return None;
        }
        let list = String::from_utf8(list.to_vec()).ok()?;
        Some(PeerAddresses {
            index: number_at(header, INDEX),
            id_last: number_at(header, ID_LAST),
            list,
        })
    }

    /// Reads the list from a node's directory. A missing or corrupt file yields `None`, because
    /// peers send the list again.
    pub fn load(disk: &dyn Disk, dir: &Path) -> Option<PeerAddresses> {
        let path = dir.join(FILE_NAME);
        let file = disk.open(&path, OpenMode::Read).ok()?;
        let len = usize::try_from(file.len().ok()?).ok().filter(|len| *len <= ADDRESSES_LEN_MAX)?;
        let mut bytes = vec![0; len];
        file.read_at(&mut bytes, 0).ok()?;
        PeerAddresses::decode(&bytes)
    }

    /// Durably saves the list in a node's directory.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn save(&self, disk: &dyn Disk, dir: &Path) -> strandline_wal::Result<()> {
        replace_file(disk, &dir.join(FILE_NAME), &self.encode())
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    u64::from(crc32fast::hash(bytes)).to_le_bytes()
}

fn number_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

#[cfg(test)]
mod tests {
    use strandline_wal::disk::SimulatedDisk;

    use super::*;

    #[test]
    fn addresses_round_trip_and_any_corruption_is_detected() {
        let addresses =
            PeerAddresses { index: 1 << 40, id_last: 4, list: "1=a:1@2,4=b:1@2".into() };
        let bytes = addresses.encode();
        assert_eq!(PeerAddresses::decode(&bytes), Some(addresses.clone()));
        for len in 0..bytes.len() {
            assert_eq!(PeerAddresses::decode(&bytes[..len]), None);
        }
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(PeerAddresses::decode(&changed), None, "byte {at}");
        }
        let disk = SimulatedDisk::new(1);
        let dir = Path::new("/node");
        disk.create_dir_all(dir).unwrap();
        assert_eq!(PeerAddresses::load(&*disk, dir), None);
        addresses.save(&*disk, dir).unwrap();
        assert_eq!(PeerAddresses::load(&*disk, dir), Some(addresses));
    }
}
