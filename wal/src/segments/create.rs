//! Creates preallocated segments.
//!
//! A new segment is all zeros, except for its header. This is the only place where the log can find
//! the disk full.
//!
//! Where the file system can reserve blocks that read as zeros, a segment need not be written here.
//! The write path then adds the zeros that its small groups need (see `write/zero_fill.rs`).
//! Otherwise every byte is written once here, so that a commit allocates no block.
//!
//! The driver calls `create_segment` to keep segments ready for appends, and recovery calls it for
//! a new log. Repairs use `fill` for their replacement files.

use std::path::Path;

use strandline_disk::{Buffer, Disk, File, OpenMode, SyncMethod, canary, flush_name, io_error};

use crate::Result;
use crate::format::segment::{Segment, SegmentHeader, SegmentId, UNFINISHED};

/// The length of one write of zeros, in bytes.
pub(crate) const SLICE_LEN: usize = 1 << 20;

/// Controls how fast a segment is filled. It is called before each slice with the number of bytes
/// left, and may wait. An error abandons the segment.
pub(crate) type Pace<'a> = &'a mut dyn FnMut(u64) -> Result<()>;

/// The [`Pace`] for a segment that is needed at once.
pub(crate) fn unthrottled(_left: u64) -> Result<()> {
    Ok(())
}

/// How a new segment gets its zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Zeros {
    Written,
    /// They are written only if the file cannot [reserve](File::reserve_zeros) them.
    Reserved,
}

/// Creates the free segment `id` of `len` bytes. Its content and name are durable on return.
///
/// The file has the extension [`UNFINISHED`] until it is complete, so recovery never has to examine
/// a partial segment. On failure the new file is removed. An existing file is never overwritten.
pub(crate) fn create_segment(
    disk: &dyn Disk,
    dir: &Path,
    id: SegmentId,
    len: u64,
    log_id: u64,
    pace: Pace<'_>,
) -> Result<Segment> {
    create_segment_with(disk, dir, (id, len), log_id, Zeros::Written, pace)
}

/// Like [`create_segment`], with a choice of `zeros`.
pub(crate) fn create_segment_with(
    disk: &dyn Disk,
    dir: &Path,
    (id, len): (SegmentId, u64),
    log_id: u64,
    zeros: Zeros,
    pace: Pace<'_>,
) -> Result<Segment> {
    let path = dir.join(id.file_name());
    // Ids are never reused, so the file should not exist. If it does, the rename below would
    // silently destroy it.
    if disk.exists(&path)? {
        let source = std::io::ErrorKind::AlreadyExists.into();
        return Err(io_error("create", &path, 0, source));
    }

    let is_buffered = matches!(
        disk.profile().sync_method,
        SyncMethod::BufferedFdatasync | SyncMethod::PortableFsync
    );
    let unfinished = path.with_extension(UNFINISHED);
    let file = disk.open(&unfinished, OpenMode::CreateLog)?;
    let mut name = &unfinished;

    // On a full disk, `retry` gives up some of the space that the store has set aside, and tries
    // again.
    let allocated =
        disk.reserve().map_or(Ok(()), |reserve| reserve.retry(len, || file.allocate(len)));
    let created = allocated.and_then(|()| {
        // Without `fallocate`, only the writes find the disk full. Each attempt writes every byte
        // again, so it does not depend on an earlier sync.
        let mut write = || {
            if zeros == Zeros::Reserved && file.reserve_zeros(len)? {
                return finish_free_segment(&*file, len, log_id).map(|()| Zeros::Reserved);
            }
            write_free_segment(&*file, len, log_id, is_buffered, &mut *pace)
                .map(|()| Zeros::Written)
        };
        let zeros = match disk.reserve() {
            Some(reserve) => reserve.retry(len, write)?,
            None => write()?,
        };

        // The content is synced by now, so a crash cannot leave a partial file under the final
        // name.
        disk.rename(&unfinished, &path)?;
        name = &path;
        // Reopen the file so that later errors report its final name.
        let file = disk.open(&path, OpenMode::Log)?;
        // Commits sync only the file. Without this, a power cut could undo the rename, and recovery
        // would remove the acknowledged records together with the unfinished file.
        if !canary!("wal/no-directory-sync-after-create") {
            flush_name(disk, &path)?;
            disk.sync_dir(dir)?;
        }
        Ok(Segment { id, path: path.clone(), file, len, is_reserved: zeros == Zeros::Reserved })
    });

    if created.is_err() {
        // If this fails too, recovery removes the file.
        let _ = disk.remove(name);
    }
    created
}

/// Creates a free segment at `path`. The caller makes its name durable.
pub(crate) fn fill(
    disk: &dyn Disk,
    path: &Path,
    id: SegmentId,
    len: u64,
    log_id: u64,
) -> Result<Segment> {
    let file = disk.open(path, OpenMode::CreateLog)?;
    write_free_segment(&*file, len, log_id, false, &mut unthrottled)?;
    Ok(Segment { id, path: path.to_path_buf(), file, len, is_reserved: false })
}

/// Writes zeros and the header of a free segment, and syncs the file.
///
/// If writes go through the page cache (`is_buffered`), the zeros are synced as they are written.
/// Otherwise they would reach the disk in one burst at the end, and commits would queue behind it.
fn write_free_segment(
    file: &dyn File,
    len: u64,
    log_id: u64,
    is_buffered: bool,
    pace: Pace<'_>,
) -> Result<()> {
    file.allocate(len)?;
    let slice_len = usize::try_from(len).unwrap_or(SLICE_LEN).min(SLICE_LEN);
    let zeros = Buffer::zeroed(slice_len);

    let mut offset = 0;
    while offset < len {
        if is_buffered && offset > 0 {
            file.sync()?;
        }
        let left = len - offset;
        pace(left)?;
        let slice = usize::try_from(left).unwrap_or(slice_len).min(slice_len);
        file.write_at(&zeros[..slice], offset)?;
        offset += u64::try_from(slice).expect("a slice is small");
    }
    finish_free_segment(file, len, log_id)
}

/// Writes the header of a free segment, and syncs the file.
fn finish_free_segment(file: &dyn File, len: u64, log_id: u64) -> Result<()> {
    let header = SegmentHeader { log_id, len, ..SegmentHeader::default() };
    file.write_at(&header.encode(), 0)?;
    file.sync()
}

#[cfg(test)]
mod tests {
    use super::*;
    use strandline_disk::SimulatedDisk;

    #[test]
    fn an_existing_file_is_not_overwritten() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new("/log");
        disk.create_dir_all(dir).unwrap();
        create_segment(&*disk, dir, SegmentId(3), 64 << 10, 7, &mut unthrottled).unwrap();
        assert!(create_segment(&*disk, dir, SegmentId(3), 64 << 10, 7, &mut unthrottled).is_err());
        let names = disk.list(dir).unwrap();
        assert_eq!(names, [SegmentId(3).file_name()]);
    }

    #[test]
    fn buffered_zeros_are_synced_as_they_are_written() {
        let operations = |is_buffered| {
            let disk = SimulatedDisk::new(1);
            let file = disk.open(Path::new("/segment"), OpenMode::CreateLog).unwrap();
            write_free_segment(&*file, 4 << 20, 7, is_buffered, &mut unthrottled).unwrap();
            disk.operations()
        };
        assert_eq!(operations(true), operations(false) + 3, "one sync between megabytes");
    }
}
