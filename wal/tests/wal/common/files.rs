//! Finding, inspecting and damaging the segment files on a simulated disk.

use std::collections::BTreeMap;

use strandline_disk::OpenMode;
use strandline_wal::Verification;
use strandline_wal::frame::GroupHeader;

use super::*;

/// The size of a block. A segment's header takes one, and every group starts on a new one.
pub(crate) const BLOCK: u64 = 4096;
pub(crate) const BLOCK_LEN: usize = 4096;

/// Returns the path of the segment file with this number.
pub(crate) fn segment_path(id: u64) -> PathBuf {
    Path::new(DIR).join(format!("{id:016}.segment"))
}

/// Returns the contents of every file except the lock file and the watermark.
pub(crate) fn segment_files(disk: &SimulatedDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = disk.files().into_iter().filter(|file| file.path.extension().is_some());
    files.map(|file| (file.path.clone(), disk.visible_content(&file.path).unwrap())).collect()
}

/// Whether the temporary file of a repair exists.
pub(crate) fn has_replacement(disk: &SimulatedDisk) -> bool {
    disk.files().iter().any(|file| file.path.extension() == Some("replacement".as_ref()))
}

/// Whether the header of a segment file says that it is in use.
pub(crate) fn is_in_use(content: &[u8]) -> bool {
    // The state field is 1 in a free segment, and 2 in one that is in use.
    content[6] == 2
}

/// Returns the sequence number in the header of a segment file.
pub(crate) fn sequence_of(content: &[u8]) -> u64 {
    u64::from_le_bytes(content[16..24].try_into().unwrap())
}

/// Returns the segments in use, oldest first.
pub(crate) fn segments_in_use(disk: &SimulatedDisk) -> Vec<PathBuf> {
    let mut files = Vec::from_iter(segment_files(disk));
    files.retain(|(_, content)| is_in_use(content));
    files.sort_by_key(|(_, content)| sequence_of(content));
    files.into_iter().map(|(path, _)| path).collect()
}

pub(crate) fn newest_segment(disk: &SimulatedDisk) -> PathBuf {
    segments_in_use(disk).pop().unwrap()
}

/// Returns the groups that were written during the current use of a segment file.
pub(crate) fn groups_in(content: &[u8]) -> impl Iterator<Item = GroupHeader> {
    (BLOCK_LEN..content.len()).step_by(BLOCK_LEN).filter_map(|at| {
        GroupHeader::decode(&content[at..], LOG_ID, sequence_of(content), at as u64).ok()
    })
}

/// Returns the file and the header of each group with records, by its first LSN.
pub(crate) fn groups(disk: &SimulatedDisk) -> BTreeMap<u64, (PathBuf, GroupHeader)> {
    let mut groups = BTreeMap::new();
    for (path, content) in segment_files(disk) {
        let with_records = groups_in(&content).filter(|group| group.count > 0);
        groups.extend(with_records.map(|group| (group.first.0, (path.clone(), group))));
    }
    groups
}

/// Durably creates a file with this content, in place of any earlier one.
pub(crate) fn put_file(disk: &SimulatedDisk, path: &Path, content: &[u8]) {
    disk.create_dir_all(Path::new(DIR)).unwrap();
    if disk.exists(path).unwrap() {
        disk.lose(path);
    }

    let file = disk.open(path, OpenMode::Create).unwrap();
    file.write_at(content, 0).unwrap();
    file.sync().unwrap();
    disk.sync_dir(Path::new(DIR)).unwrap();
}

/// Returns a copy of the disk on which some bytes of a file are overwritten.
pub(crate) fn with_bytes(
    disk: &SimulatedDisk,
    path: &Path,
    offset: u64,
    bytes: &[u8],
) -> Arc<SimulatedDisk> {
    // 1 is the seed of the copy.
    let copy = disk.fork(1);
    copy.corrupt(path, offset, bytes);
    copy
}

/// Returns a copy of the disk on which one bit of a file is flipped.
pub(crate) fn with_flipped_bit(disk: &SimulatedDisk, path: &Path, bit: u64) -> Arc<SimulatedDisk> {
    let copy = disk.fork(1);
    copy.flip_bit(path, bit);
    copy
}

/// Returns a copy of the disk on which one sector of a file is unreadable.
pub(crate) fn with_bad_sector(disk: &SimulatedDisk, path: &Path, at: u64) -> Arc<SimulatedDisk> {
    let copy = disk.fork(1);
    copy.make_unreadable(path, at);
    copy
}

/// Checks a log that is not open.
pub(crate) fn verify(disk: &SimulatedDisk) -> Verification {
    strandline_wal::verify(disk, Path::new(DIR)).unwrap()
}
