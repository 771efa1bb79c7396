//! Locates the WAL groups on a replica's disk, so that tests can corrupt them.

use std::path::{Path, PathBuf};

use super::{Cluster, DIR};

/// A block that starts with a group header.
pub struct LogGroup {
    pub path: PathBuf,
    pub offset: u64,
    /// The index of its first entry.
    pub first: u64,
    /// False for a marker.
    pub has_entries: bool,
}

/// All groups in file and offset order, including stale ones in reused segments.
pub fn log_groups(cluster: &Cluster, id: u64) -> Vec<LogGroup> {
    let disk = &cluster.nodes[&id].disk;
    let log = Path::new(DIR).join("groups/1/log");
    let mut groups = Vec::new();
    for file in disk.files().into_iter().filter(|file| file.path.starts_with(&log)) {
        let content = disk.visible_content(&file.path).unwrap();
        for offset in (4096..content.len()).step_by(4096) {
            let group = &content[offset..];
            if group[..4] == *b"SLGR" {
                groups.push(LogGroup {
                    path: file.path.clone(),
                    offset: u64::try_from(offset).unwrap(),
                    first: u64::from_le_bytes(group[24..32].try_into().unwrap()),
                    has_entries: group[32] > 0,
                });
            }
        }
    }
    groups
}
