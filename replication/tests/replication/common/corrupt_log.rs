//! Locates the WAL groups on a replica's disk, and corrupts them.
//!
//! A *group* here is the records of one group commit, and a *marker* is a group without records.
//! Each starts at a block of 4,096 bytes, and block 0 is the segment's header. The offsets are
//! those of `wal/src/format/mod.rs`. Test segments normally have 64 KiB.

use std::ops::Range;
use std::path::PathBuf;

use super::{Cluster, group_file};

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
fn all_groups(cluster: &Cluster, id: u64) -> Vec<LogGroup> {
    let disk = cluster.disk(id);
    let log = group_file("log");
    let mut groups = Vec::new();
    for file in disk.files().into_iter().filter(|file| file.path.starts_with(&log)) {
        let content = disk.visible_content(&file.path).unwrap();
        for offset in (4096..content.len()).step_by(4096) {
            let group = &content[offset..];
            // A group header has this magic, its first index at byte 24 and its record count at 32.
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

/// The groups with entries, in the order of the log.
pub fn groups(cluster: &Cluster, id: u64) -> Vec<LogGroup> {
    let mut groups = all_groups(cluster, id);
    groups.retain(|group| group.has_entries);
    groups.sort_by_key(|group| group.first);
    groups
}

fn groups_of_newest_segment(cluster: &Cluster, id: u64) -> Vec<LogGroup> {
    let newest = all_groups(cluster, id).into_iter().max_by_key(|group| group.first).unwrap().path;
    groups(cluster, id).into_iter().filter(|group| group.path == newest).collect()
}

/// Writes until every replica's newest segment has at least six groups.
pub fn write_groups(cluster: &mut Cluster) {
    while cluster.nodes.keys().any(|id| groups_of_newest_segment(cluster, *id).len() < 6) {
        cluster.propose(cluster.leader().unwrap(), &[&[7; 30]]);
        cluster.round();
    }
    cluster.rounds(10);
}

pub fn segment_path(number: u64) -> PathBuf {
    group_file(&format!("log/{number:016}.segment"))
}

/// Corrupts the entries of a group, and leaves its header intact.
pub fn group(cluster: &Cluster, id: u64, group: &LogGroup) {
    cluster.disk(id).corrupt(&group.path, group.offset + 70, &[0xff; 60]);
}

/// Corrupts the group that has the entry `index`.
pub fn entry(cluster: &Cluster, id: u64, index: u64) {
    group(cluster, id, groups(cluster, id).iter().rfind(|group| group.first <= index).unwrap());
}

/// Corrupts a group of the newest segment that is not the last.
pub fn newest_group(cluster: &Cluster, id: u64, at: usize) {
    let groups = groups_of_newest_segment(cluster, id);
    assert!(groups.len() > at + 1, "other groups follow it");
    group(cluster, id, &groups[at]);
}

/// Corrupts the last group and this many markers after it.
pub fn tail(cluster: &Cluster, id: u64, markers: u64) {
    let last = groups(cluster, id).pop().unwrap();
    group(cluster, id, &last);
    for marker in 1..=markers {
        cluster.disk(id).corrupt(&last.path, last.offset + 4096 * marker, &[0xff; 100]);
    }
}

/// Corrupts all groups that start at or after the entry `from`.
pub fn from_entry(cluster: &Cluster, id: u64, from: u64) {
    for group in all_groups(cluster, id).into_iter().filter(|group| group.first >= from) {
        // The first group keeps its header, so the loss is detected. Later ones lose theirs.
        let at = group.offset + if group.first == from { 100 } else { 0 };
        cluster.disk(id).corrupt(&group.path, at, &[0xff; 100]);
    }
}

/// Corrupts every group in the middle of a segment.
pub fn segment(cluster: &Cluster, id: u64, number: u64) {
    blocks(cluster, id, number, 20 << 10..44 << 10);
}

/// Corrupts the start of every block in a range of a segment.
pub fn blocks(cluster: &Cluster, id: u64, segment: u64, range: Range<u64>) {
    for offset in range.step_by(4096) {
        cluster.disk(id).corrupt(&segment_path(segment), offset, &[0xa5; 300]);
    }
}
