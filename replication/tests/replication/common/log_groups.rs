//! Where the groups of a replica's log stand on its disk, for whoever damages them.

use std::path::{Path, PathBuf};

use super::{Cluster, DIR};

/// What stands at the start of a block and looks like a group.
pub struct LogGroup {
    pub path: PathBuf,
    pub offset: u64,
    /// The index of its first entry.
    pub first: u64,
    /// Whether it holds any: a marker does not.
    pub has_entries: bool,
}

/// All of them, in the order of files and places; what was written there before is among them.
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
