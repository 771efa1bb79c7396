//! The file that holds a node's newest map and its acceptor.
//!
//! The file is replaced atomically and holds the same record twice, in different pages, so one bad
//! sector loses nothing. If both copies are lost, so are the acceptor's promises. The node then
//! draws a new [`DirectoryId`], and no version of the map names it as an acceptor until it has
//! registered that id.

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
    /// False until the first save, and after a save has failed.
    is_durable: bool,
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
        let mut file = MapFile { disk, dir: dir.to_owned(), record, is_durable: false, _lock };
        // The record may have come from the page cache after a failed or missing sync, and one of
        // its copies may be damaged. Writing it again settles both, but a full disk must not keep
        // the node from starting.
        if file.record.map.is_some() {
            match file.save(file.record.clone()) {
                Err(error) if error.is_full() => file.disk.sync_dir(dir)?,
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
        if !self.is_durable || record != self.record {
            self.is_durable = false;
            write(&*self.disk, &self.dir, &record)?;
            (self.record, self.is_durable) = (record, true);
        }
        Ok(())
    }

    /// A deliberate bug: changes the record only in memory.
    pub(super) fn set_without_saving(&mut self, record: Record) {
        self.record = record;
    }
}

fn write(disk: &dyn Disk, dir: &Path, record: &Record) -> Result<()> {
    let mut copy = codec::encode(record);
    copy.resize(copy.len().next_multiple_of(PAGE_LEN), 0);
    Ok(replace_file(disk, &dir.join(MAP_FILE), &copy.repeat(2))?)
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
