//! The file that holds a node's newest map and its acceptor.
//!
//! The file is replaced atomically and holds the same record twice, in different pages, so one bad
//! sector loses nothing. If both copies are lost, so are the acceptor's promises. The node then
//! draws a new [`DirectoryId`], and no version of the map names it as an acceptor until it has
//! registered that id.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_wal::disk::{Disk, OpenMode, replace_file, twice};

use super::codec::{self, DecodeError, MESSAGE_LEN_MAX, Value};
use crate::cluster::paxos::Acceptor;
use crate::cluster::{ClusterMap, DirectoryId};
use crate::group::{ClusterId, NodeId};
use crate::{Error, Result};

/// The name of the file in the node's directory.
pub const MAP_FILE: &str = "cluster-map";

const PAGE_LEN: usize = 4096;

/// A forced map skips to the next multiple of this version, so that it replaces any version that
/// the old acceptors chose without the survivor's knowledge.
const FORCED_VERSION_STEP: u64 = 1_000_000;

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
    /// False until the first save. A record that was read may come from a process that was killed
    /// before it synced the directory.
    is_durable: bool,
}

impl MapFile {
    /// Reads the file, or starts from `empty` if it is missing or lost. Nothing is written.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, empty: Record) -> Result<MapFile> {
        let (cluster, node) = (empty.cluster, empty.node);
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
        Ok(MapFile { disk, dir: dir.to_owned(), record, is_durable: false })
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
    disk.create_dir_all(dir)?;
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

/// Returns the map in a node's directory, or `None` if it has none or the file is lost.
///
/// # Errors
///
/// If the disk fails, or the file has another format version.
pub fn stored_map(disk: &dyn Disk, dir: &Path) -> Result<Option<ClusterMap>> {
    Ok(read(disk, dir)?.and_then(|record| record.map).map(|map| *map))
}

/// Replaces the map in the directory of the stopped node `own` without asking the acceptors, and
/// returns it as it was stored. `map` is an edited copy of the [stored map](stored_map).
///
/// This is the last resort after a majority of the acceptors is lost for good. The node becomes the
/// only acceptor, and the version skips to the next multiple of 1,000,000. Other nodes that `map`
/// still lists adopt it and then become acceptors again. Use it on one node only.
///
/// # Errors
///
/// [`Error::Identity`] if the directory has no map of node `own`, or `map` does not list that node.
/// Also fails if the disk fails.
pub fn force_map(
    disk: &dyn Disk,
    dir: &Path,
    own: NodeId,
    mut map: ClusterMap,
) -> Result<ClusterMap> {
    let record = read(disk, dir)?.filter(|record| record.node == own && record.map.is_some());
    let Some(record) = record.filter(|_| map.nodes.contains_key(&own)) else {
        let reason = format!("{} holds no cluster map that lists node {own}", dir.display());
        return Err(Error::Identity { reason });
    };
    for (id, node) in &mut map.nodes {
        node.directory = (*id == own).then_some(record.directory);
    }
    map.acceptors = BTreeMap::from([(own, record.directory)]);
    map.version = (map.version + 1).next_multiple_of(FORCED_VERSION_STEP);
    let (cluster, stored) = (map.cluster, Some(Box::new(map.clone())));
    write(disk, dir, &Record { cluster, map: stored, acceptor: Acceptor::default(), ..record })?;
    Ok(map)
}
