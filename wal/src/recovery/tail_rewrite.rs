//! Rewrites the headers and the tail that recovery relied on, before the log accepts appends.
//!
//! After a failed fsync, the page cache and the disk can differ in both directions:
//!
//! - Data may exist only in the page cache, even if a later fsync succeeded. Recovery sees it, and
//!   the next power cut loses it.
//! - A failed write may have reached the disk while the cache shows the old content. Recovery does
//!   not see this *hidden write*, and the next power cut makes it appear.
//!
//! Recovery therefore writes what it has read back in place. The bytes are identical, so a torn
//! write is harmless and no free space is needed. Each step is durable before the next starts:
//!
//! 1. Sync the free segments and the directory, whose lengths and names may be only in the cache.
//! 2. Rewrite the header of the newest segment, which determines the meaning of all other files.
//! 3. Rewrite the groups that no later group proves durable, and the headers of the free and the
//!    oldest sealed segments. The previous process may have failed to start a segment in such a
//!    file, and left a hidden header that is newer than the newest one. These writes run
//!    [concurrently](write_all): each header affects only its own file, and a crash among the
//!    groups leaves at worst a torn tail, as was possible before.
//! 4. Write two markers (groups without records) at the end, one at a time. They prove the groups
//!    durable. The first also overwrites any hidden group and changes the hash chain, so that no
//!    later hidden group fits. The second is needed because the hidden group may be an identical
//!    marker, which would leave the chain unchanged. After a clean close, one marker is enough.
//!
//! Groups in sealed segments need no rewrite, because a segment is started only when its
//! predecessor is durable. The headers of sealed segments may need one: a trimmed segment that was
//! being recycled still looks sealed if no durable header records the trim. Only the [oldest
//! segments](REUSED_EARLY_MAX) are recycled that early. A header is re-encoded from the value that
//! discovery decoded, since the rest of its block has no meaning.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{
    Buffer, Disk, DurableWrite, WriteQueue, finish_removals, flush_names, write_all, write_now,
};

use crate::format::frame::BLOCK_LEN;
use crate::format::group::{GroupLocation, PendingGroup};
use crate::format::segment::{Segment, SegmentHeader, is_permanent};
use crate::recovery::scan::Scan;
use crate::segments::LiveSegment;
use crate::segments::REUSED_EARLY_MAX;
use crate::{Lsn, Result};

/// The size of one write, in bytes.
const SLICE_LEN: u64 = 1 << 20;
/// The most bytes that are submitted together, and therefore held in memory.
const BATCH_LEN: u64 = 8 << 20;

/// The state of the newest segment after the rewrite.
pub(crate) struct TailRewrite {
    /// The offset of the next group.
    pub next_offset: u64,
    /// The hash chain of the next group.
    pub chain: u64,
    /// The highest LSN that a group on disk proves durable.
    pub recorded: Lsn,
    /// The bytes that were rewritten.
    pub bytes_rewritten: u64,
    /// The bytes that were read for the rewrite.
    pub bytes_read: u64,
}

impl TailRewrite {
    /// The state if nothing is rewritten.
    pub(crate) fn none(scan: &Scan) -> Self {
        Self {
            next_offset: scan.end.offset,
            chain: scan.end.chain,
            recorded: scan.recorded,
            bytes_rewritten: 0,
            bytes_read: 0,
        }
    }
}

/// Writes that are submitted together.
struct Batch<'a> {
    queue: &'a dyn WriteQueue,
    /// How many writes the queue accepts at once.
    depth: usize,
    /// The writes that have not been submitted yet.
    writes: Vec<DurableWrite>,
    /// The size of those writes, and of all writes added so far.
    len: u64,
    len_all: u64,
}

impl Batch<'_> {
    fn add(&mut self, segment: &Segment, offset: u64, bytes: Buffer) -> Result<()> {
        let len = u64::try_from(bytes.len()).expect("it is in memory");
        if self.len + len > BATCH_LEN {
            self.send()?;
        }
        let file = segment.file.clone();
        let bytes = Arc::new(bytes);
        self.writes.push(DurableWrite { id: 0, file, offset, bytes });
        self.len += len;
        self.len_all += len;
        Ok(())
    }

    /// Makes all added writes durable.
    fn send(&mut self) -> Result<()> {
        self.len = 0;
        write_all(self.queue, std::mem::take(&mut self.writes), self.depth)
    }
}

/// Rewrites the valid tail of the newest segment, and the headers of the segments that may have
/// been in the middle of being recycled.
pub(crate) fn write(
    disk: &dyn Disk,
    queue: &dyn WriteQueue,
    dir: &Path,
    (active, header): (&Segment, &SegmentHeader),
    scan: &Scan,
    sealed: &VecDeque<Arc<LiveSegment>>,
    free: &[Segment],
) -> Result<TailRewrite> {
    // If the name or length of a free segment were only in the cache, a power cut would lose the
    // records that are later written to it.
    for segment in free {
        segment.file.sync()?;
    }
    flush_names(disk, dir, is_permanent)?;
    finish_removals(disk, dir)?;
    disk.sync_dir(dir)?;

    let mut rewrite = TailRewrite::none(scan);
    let depth = disk.profile().depth_max;
    let mut batch = Batch { queue, depth, writes: Vec::new(), len: 0, len_all: 0 };
    batch.add(active, 0, header.encode())?;
    batch.send()?;

    let mut offset = scan.unproven_offset;
    while offset < scan.end.offset {
        let len = SLICE_LEN.min(scan.end.offset - offset);
        assert!(offset + len <= active.groups_end(), "the scan accepts no group in the footer");
        let bytes = match &scan.unproven {
            Some(unproven) => slice(unproven, offset - scan.unproven_offset, len),
            None => {
                rewrite.bytes_read += len;
                read(active, offset, len)?
            }
        };
        batch.add(active, offset, bytes)?;
        offset += len;
    }
    // The marker of a clean close was the last write of its process, so no hidden write follows it.
    let markers = if scan.closed { 1 } else { 2 };
    let markers_end = (scan.end.offset + markers * BLOCK_LEN).min(active.groups_end());

    // These must follow the newest header, which determines which segments are free.
    for in_use in sealed.iter().take(REUSED_EARLY_MAX) {
        batch.add(&in_use.segment, 0, in_use.header.encode())?;
    }
    for segment in free.iter().filter(|segment| segment.len >= BLOCK_LEN) {
        batch.add(segment, 0, read(segment, 0, BLOCK_LEN)?)?;
        rewrite.bytes_read += BLOCK_LEN;
    }
    batch.send()?;
    rewrite.bytes_rewritten = batch.len_all;

    // A suspect tail or a full segment needs no marker. The next segment's header fences any hidden
    // write.
    while !scan.has_residue && rewrite.next_offset + BLOCK_LEN <= markers_end {
        let last = Lsn(scan.end.next.0 - 1);
        let sequence = header.sequence;
        let offset = rewrite.next_offset;
        let place =
            GroupLocation { flags: 0, sequence, offset, durable: last, chain: rewrite.chain };
        let marker = PendingGroup::new(Buffer::with_capacity(4096), scan.end.next, false);
        let marker = marker.seal(header.log_id, place);
        let file = active.file.clone();
        let bytes = marker.bytes.clone();
        write_now(queue, DurableWrite { id: 0, file, offset, bytes })?;
        rewrite.next_offset += marker.header.len_on_disk();
        rewrite.chain = marker.header.chain_after();
        rewrite.recorded = last;
    }
    Ok(rewrite)
}

/// Copies part of the data that the scan has read and validated.
fn slice(bytes: &Buffer, from: u64, len: u64) -> Buffer {
    let index = |offset: u64| usize::try_from(offset).expect("it is in memory");
    Buffer::from(&bytes[index(from)..index(from + len)])
}

fn read(segment: &Segment, offset: u64, len: u64) -> Result<Buffer> {
    let len_usize = usize::try_from(len).expect("a slice is small");
    let mut bytes = Buffer::zeroed(len_usize);
    // The scan's read buffer, `Window`, would replace an unreadable block by ones, which would then
    // overwrite the real data. A read error must fail recovery instead.
    let count = segment.file.read_at(bytes.as_mut_slice(), offset)?;
    if count < len_usize {
        let expected = format!("{len} bytes, which were readable during the scan");
        return Err(segment.corruption(offset, expected, format!("{count} bytes")));
    }
    Ok(bytes)
}
