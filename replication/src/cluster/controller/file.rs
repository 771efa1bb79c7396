//! The file that holds a node's newest map and its acceptor.
//!
//! The file holds the same record twice, in different pages, so one bad sector loses nothing. A
//! save overwrites and syncs one copy after the other, so a crash tears at most one. If both
//! copies are lost, so are the acceptor's promises. The node then draws a new [`DirectoryId`], and
//! no version of the map names it as an acceptor until it has registered that id.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_wal::disk::{Disk, Lock, OpenMode, replace_file, twice};

use super::codec::{self, DecodeError, MESSAGE_LEN_MAX, Value};
use crate::cluster::DirectoryId;
use crate::cluster::paxos::Acceptor;
use crate::ids::{ClusterId, NodeId};
use crate::{Error, Result};

/// The name of the file in the node's directory.
pub const MAP_FILE: &str = "cluster-map";

/// Keeps a second process out. A node without replicas has no log whose lock would do so.
const LOCK_FILE: &str = "cluster-map.lock";

const PAGE_LEN: usize = 4096;

/// The durable state of a controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) directory: DirectoryId,
    pub(super) map: Option<Value>,
    /// The acceptor of the version that follows `map`.
    pub(super) acceptor: Acceptor<Value>,
}

#[derive(Debug)]
pub(super) struct MapFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    record: Record,
    /// The length of each copy, if both are known to be durable. It is `None` until the first save,
    /// and after a save has failed.
    copy_len: Option<usize>,
    _lock: Box<dyn Lock>,
}

impl MapFile {
    /// Reads the file, or starts from `empty` if it is missing or lost.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, empty: Record) -> Result<MapFile> {
        let (cluster, node) = (empty.cluster, empty.node);
        disk.create_dir_all(dir)?;
        let _lock = disk.lock(&dir.join(LOCK_FILE))?;
        let record = read(&*disk, dir)?.unwrap_or(empty);
        if (record.cluster, record.node) != (cluster, node) {
            let reason = format!(
                "{} belongs to node {} of cluster {}, but the options name node {node} of cluster \
                 {cluster}",
                dir.join(MAP_FILE).display(),
                record.node,
                record.cluster
            );
            return Err(Error::Identity { reason });
        }
        let mut file = MapFile { disk, dir: dir.to_owned(), record, copy_len: None, _lock };
        // The record may have come from the page cache after a failed or missing sync, and one of
        // its copies may be damaged. Writing it again settles both, but a full disk must not keep
        // the node from starting.
        if file.record.map.is_some() {
            match file.save(file.record.clone()) {
                Err(error) if error.is_full() => {
                    file.disk.open(&dir.join(MAP_FILE), OpenMode::Write)?.sync()?;
                    file.disk.sync_dir(dir)?;
                }
                saved => saved?,
            }
        }
        Ok(file)
    }

    pub(super) fn get(&self) -> &Record {
        &self.record
    }

    /// Makes `record` durable. After an error the old record stays in effect. The disk then holds
    /// either of the two, which is safe because nothing was said about the new one.
    pub(super) fn save(&mut self, record: Record) -> Result<()> {
        if self.copy_len.is_some() && record == self.record {
            return Ok(());
        }

        let mut copy = codec::encode(&record);
        copy.resize(copy.len().next_multiple_of(PAGE_LEN), 0);

        // Overwriting changes no metadata, and is several times cheaper than replacing the file. It
        // relies on the other copy, so the file is replaced unless both are known to be intact.
        let path = self.dir.join(MAP_FILE);
        if self.copy_len.take() == Some(copy.len()) {
            overwrite(&*self.disk, &path, &copy)?;
        } else {
            replace_file(&*self.disk, &path, &copy.repeat(2))?;
        }

        (self.record, self.copy_len) = (record, Some(copy.len()));
        Ok(())
    }

    /// A deliberate bug: changes the record only in memory.
    pub(super) fn set_without_saving(&mut self, record: Record) {
        self.record = record;
    }
}

/// Overwrites both copies. The first is read first, so it must never be older than the second.
fn overwrite(disk: &dyn Disk, path: &Path, copy: &[u8]) -> Result<()> {
    let file = disk.open(path, OpenMode::Write)?;
    for offset in [0, copy.len() as u64] {
        file.write_at(copy, offset)?;
        file.sync()?;
    }
    Ok(())
}

/// Returns the first intact copy, or `None` if there is none.
fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Record>> {
    let path = dir.join(MAP_FILE);
    let file = match twice(|| disk.open(&path, OpenMode::Read)) {
        Err(error) if error.is_not_found() => return Ok(None),
        file => file?,
    };
    let half = twice(|| file.len())? / 2;
    let mut copy = vec![0; usize::try_from(half).unwrap_or(usize::MAX).min(MESSAGE_LEN_MAX)];
    for offset in [0, half] {
        match twice(|| file.read_at(&mut copy, offset)) {
            Err(error) if error.is_unreadable() => continue,
            read => read?,
        };
        match codec::decode(&copy) {
            Ok(record) => return Ok(Some(record)),
            Err(DecodeError::Damaged) => {}
            // The checksum is right, so another version of the program wrote the file.
            Err(error) => {
                let reason = format!(
                    "cannot read {}, because {error}; use the program that wrote it",
                    path.display()
                );
                return Err(Error::Identity { reason });
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use strandline_wal::disk::SimulatedDisk;
    use strandline_wal::disk::simulated::Fault;

    use super::*;

    /// Returns a record that differs from the others only in its directory id.
    fn record(serial: u64) -> Record {
        Record {
            cluster: ClusterId::DEFAULT,
            node: NodeId(1),
            directory: DirectoryId(serial),
            map: None,
            acceptor: Acceptor::default(),
        }
    }

    #[test]
    fn a_fault_at_any_point_of_a_save_leaves_the_old_record_or_the_new_one() {
        let dir = Path::new("/node");
        for (seed, fault) in (0..200).zip(Fault::ALL.into_iter().cycle()) {
            let disk = SimulatedDisk::new(seed);
            let mut file = MapFile::open(disk.mount(), dir, record(0)).unwrap();
            file.save(record(1)).unwrap();

            disk.fail_at(disk.operations() + 1 + seed / 5 % 6, fault);
            let is_saved = file.save(record(2)).is_ok();
            disk.clear_faults();
            disk.restart();
            disk.power_cut();

            let found = read(&*disk.mount(), dir).unwrap().expect("one copy is intact");
            assert!(found == record(2) || !is_saved && found == record(1), "seed {seed}");
        }
    }
}
