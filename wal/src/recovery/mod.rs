//! Opens a log after a crash or a clean shutdown.
//!
//! Only the newest segment is scanned. A segment is started only when the previous one is durable
//! to its end, so everything in older segments was durable. The scan stops at the first invalid
//! group, and then searches the rest of the segment.
//!
//! Every group stores the LSN that was durable when it was written. This distinguishes corruption
//! from a write that the crash interrupted:
//!
//! | case | at the end of the valid groups | further on | result |
//! |---|---|---|---|
//! | 1 | nothing of this segment | nothing | clean end; appends continue here |
//! | 2 | a group with a corrupt header or body | nothing that proves it durable | suspect tail |
//! | 3 | anything | groups of this segment that do not prove it durable | suspect tail |
//! | 4 | anything | a valid group or a closing footer that proves it durable | corruption |
//! | 5 | nothing of this segment | a misplaced group with missing records | suspect tail |
//! | 6 | the end of the segment | | clean end |
//! | 7 | anything | a footer, which implies a later segment | corruption (missing file) |
//!
//! Case 5 is a misdirected write within the file. If such a write lands on earlier data, the loss
//! of that data shows up as case 4 or 2, or as a bad segment header in [`discovery`]. A write that
//! lands in another file or nowhere leaves no trace here. The result is therefore compared with the
//! [watermark](crate::format::watermark), and a log that ends before it is corrupt too.
//!
//! A suspect tail is *fenced*: the log starts a new segment whose header names the first lost LSN,
//! so the torn bytes become invalid without being overwritten. One disk alone cannot distinguish a
//! torn write from later corruption of the last group. The marker that an idle log writes after its
//! last group keeps that window short.
//!
//! With [`Options::allow_corrupt_tail`], case 4 keeps the segment up to its last valid group and
//! continues in a new one. The corruption is then like that in any sealed segment, and no durable
//! LSN is discarded. A newest segment that ends before the watermark has a suspect tail.
//!
//! The same applies to corruption among the records that are [`Options::unneeded`]. If the chain of
//! older segments breaks among those, the log begins after the break, and a new segment records
//! that as a trim. A log that has lost its end is refused even so, because nothing says how far it
//! went.
//!
//! Data that recovery reads may exist only in the page cache, and a failed write may exist only on
//! the disk. Recovery therefore [rewrites](tail_rewrite) what it relied on. This needs no free
//! space.

pub(crate) mod discovery;
pub(crate) mod scan;
pub(crate) mod tail_rewrite;
pub(crate) mod walk;
pub(crate) mod window;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, DurableWrite, WriteQueue, canary, write_now};

use self::discovery::{Discovery, arrange, discover};
use self::scan::{Scan, scan, scan_over_corruption};
use self::tail_rewrite::TailRewrite;
use self::window::{Groups, Window};
use crate::format::segment::{
    GROUPS_START, Segment, SegmentHeader, SegmentId, is_temporary, unfinished,
};
use crate::format::watermark::{self, Watermark, lost_tail};
use crate::segments::create::{create_segment, unthrottled};
use crate::segments::{FooterQueue, LiveSegment, SegmentSet};
use crate::{Error, Lsn, Options, Result};

/// How much of the newest segment is read at once, in bytes. This fits the processor's cache and is
/// large enough to be placed in a huge page.
const SCAN_LEN: usize = 1 << 20;

/// A report on the recovery of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// Whether the log had been closed cleanly.
    pub closed: bool,
    /// The state of the end of the log.
    pub tail: Tail,
    /// The bytes read: the header, the first group's header and the footer of every segment, all
    /// of the newest one, and the watermark. Some data is read a second time in order to rewrite it.
    pub bytes_read: u64,
    /// The bytes that were rewritten because nothing proved them durable.
    pub bytes_rewritten: u64,
    /// The LSN of the last record.
    pub last: Lsn,
    /// Whether the log opened only because the damage in it is [unneeded](Options::unneeded).
    pub has_skipped_damage: bool,
    /// The LSN in the watermark, if the log ends before it.
    lost_through: Option<Lsn>,
}

impl Recovery {
    /// Describes the loss if the suspect tail is known to have held durable records. Without
    /// [`Options::allow_corrupt_tail`], opening fails with this error.
    pub fn proven_loss(&self) -> Option<Error> {
        let Tail::Suspect { path, offset, first } = &self.tail else { return None };
        Some(lost_tail(path, *offset, *first, self.lost_through?))
    }
}

/// The state of the end of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tail {
    /// Nothing follows the last valid group.
    #[default]
    Clean,
    /// Invalid data follows the last valid group, and nothing proves that it was durable. Usually
    /// it is a write that a crash interrupted. It could also be the last acknowledged group,
    /// corrupted later. A [proven loss](Recovery::proven_loss) is reported in this way too.
    Suspect {
        /// The segment file.
        path: PathBuf,
        /// The offset of the invalid data, in bytes.
        offset: u64,
        /// The first missing LSN.
        first: Lsn,
    },
}

/// Whether the log must continue in a new segment, and when.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fence {
    /// The active segment has a suspect tail or corruption, and accepts no more groups.
    pub is_needed: bool,
    /// Only [`Wal::fence`](crate::Wal::fence) or an append may fence the tail.
    pub is_deferred: bool,
    /// Part of the tail was unreadable but may become readable again, so only an append may fence
    /// it.
    pub is_unreadable: bool,
}

/// The state in which the log continues after recovery.
pub(crate) struct Recovered {
    pub segments: SegmentSet,
    /// The preallocated segments, which are all `segment_size` bytes long.
    pub free: Vec<Segment>,
    pub segment_size: u64,
    /// The offset and the hash chain of the next group.
    pub next_offset: u64,
    pub chain: u64,
    pub last: Lsn,
    /// The highest LSN that the disk proves durable.
    pub recorded: Lsn,
    pub fence: Fence,
    /// The watermark that recovery has found.
    pub watermark: Option<Watermark>,
}

/// Recovers the log in `dir`, or creates one.
pub(crate) fn recover(
    disk: &dyn Disk,
    queue: &dyn WriteQueue,
    dir: &Path,
    options: &Options,
) -> Result<(Recovered, Recovery)> {
    // Removing a large unfinished segment takes longer than the rest of recovery, so the background
    // worker does that.
    remove_temporary_files(disk, dir, |name| unfinished(name).is_none())?;
    let watermark = Watermark::read(disk, dir)?;
    let mut found = discover(disk, dir, options)?;
    let Some((active, header)) = found.in_use.last().cloned() else {
        return create(disk, queue, dir, options, &found.free);
    };
    let mut window = Window::of_len(SCAN_LEN);
    let (mut scan, is_corrupt) = scan_newest(&mut window.groups(&active, &header), options)?;
    let (sealed, free) = arrange(disk, &mut found, header, options)?;
    let is_cut = found.cut_through.is_some();

    let lost_through = check_watermark(watermark, (&active, &header), &scan, options)?;
    scan.has_residue |= lost_through.is_some();
    let is_suspect = scan.has_residue;
    let tail = if is_suspect {
        Tail::Suspect { path: active.path.clone(), offset: scan.end.offset, first: scan.end.next }
    } else {
        Tail::Clean
    };
    // Nothing is appended to a corrupt segment either, and only a new header can record a trim.
    scan.has_residue |= is_corrupt || is_cut;
    let is_unreadable = is_suspect && window.unreadable > 0;
    let is_deferred = is_unreadable || (is_suspect && options.keep_suspect_tail);

    // An unreadable header could come back as the newest one, and would then void later appends.
    // The file is kept under another name, because nobody has seen what its bad sectors hold. The
    // rewrite syncs the directory.
    for segment in &found.unreadable {
        let kept = dir.join(format!("{}.unreadable", segment.id.file_name()));
        disk.rename(&segment.path, &kept)?;
    }
    let rewrite = if canary!("wal/recovery-trusts-page-cache") {
        TailRewrite::none(&scan)
    } else {
        tail_rewrite::write(disk, queue, dir, (&active, &header), &scan, &sealed, &free)?
    };

    let (size_min, size_max) = options.segment_size_bounds();
    let segment_size = active.len.clamp(size_min, size_max);
    let free = keep_free(disk, dir, free, segment_size, options.preallocated_segments + 1)?;
    let footers = missing_footers(&found, &sealed, &free);
    let mut active = LiveSegment::new(active, header, Vec::new(), None);
    for (first, offset) in &scan.offsets {
        active.index_group(*first, *offset);
    }
    let mut segments = SegmentSet::new(sealed, active, footers);
    if let Some(last) = found.cut_through {
        segments.record_lost_start(last);
    }
    let recovered = Recovered {
        segments,
        free,
        segment_size,
        next_offset: rewrite.next_offset,
        chain: rewrite.chain,
        last: Lsn(scan.end.next.0 - 1),
        recorded: rewrite.recorded,
        fence: Fence { is_needed: scan.has_residue, is_deferred, is_unreadable },
        watermark,
    };
    let watermark_len = watermark.map_or(0, |_| watermark::LEN as u64);
    let recovery = Recovery {
        closed: scan.closed && !scan.has_residue,
        tail,
        bytes_read: found.bytes_read + window.bytes_read + rewrite.bytes_read + watermark_len,
        bytes_rewritten: rewrite.bytes_rewritten,
        last: recovered.last,
        has_skipped_damage: (is_corrupt && !options.allow_corrupt_tail)
            || is_cut
            || !found.unreadable.is_empty(),
        lost_through,
    };
    Ok((recovered, recovery))
}

/// Scans the newest segment and decides whether the log may open. Returns the final scan, and
/// whether it skipped corruption.
fn scan_newest(groups: &mut Groups<'_>, options: &Options) -> Result<(Scan, bool)> {
    let active = groups.segment;
    let supported = |scan: Scan| scan.unsupported(&active.path).map_or(Ok(scan), Err);
    let mut scan = supported(scan(groups, None))?;
    let corruption = scan.corruption(active);
    let corruption = corruption.filter(|_| !canary!("wal/corruption-taken-for-torn-tail"));
    let is_corrupt = corruption.is_some();
    if let Some(error) = corruption {
        if !options.allow_corrupt_tail && options.unneeded.is_none() {
            return Err(error);
        }
        let may_skip = |lost| options.allow_corrupt_tail || options.can_do_without(lost);
        scan = supported(scan_over_corruption(scan, groups, may_skip).ok_or(error)?)?;
        scan.corruption(active).map_or(Ok(()), Err)?;
    }
    scan.missing_successor(active).map_or(Ok((scan, is_corrupt)), Err)
}

/// Compares the end of the log with the watermark. Returns the last lost LSN if the log may open
/// without those records.
fn check_watermark(
    watermark: Option<Watermark>,
    (newest, header): (&Segment, &SegmentHeader),
    scan: &Scan,
    options: &Options,
) -> Result<Option<Lsn>> {
    let Some(watermark) = watermark else { return Ok(None) };
    let lacks_records = watermark.proves_lost_records(header, scan.end.next);

    // A lost segment may have truncated the remaining records, so not even a replica may use them.
    if watermark.proves_lost_segment(header) || (lacks_records && !options.allow_corrupt_tail) {
        // The scan takes a failed read for the end. The disk's own error then says more.
        newest.file.read_at(&mut [0], scan.end.offset)?;
        return Err(lost_tail(&newest.path, scan.end.offset, scan.end.next, watermark.durable));
    }
    Ok(lacks_records.then_some(watermark.durable))
}

/// The footers that a crash may have prevented from being written.
fn missing_footers(
    found: &Discovery,
    sealed: &VecDeque<Arc<LiveSegment>>,
    free: &[Segment],
) -> FooterQueue {
    let previous = found.in_use.iter().nth_back(1);
    let previous = previous.filter(|(previous, _)| free.iter().any(|one| one.id == previous.id));
    let sealed = sealed.back().filter(|_| found.lacks_footer);
    FooterQueue::recovered(sealed.map(|sealed| &**sealed), previous.cloned())
}

/// Removes the `selected` temporary files that a killed process left behind.
fn remove_temporary_files(disk: &dyn Disk, dir: &Path, selected: fn(&str) -> bool) -> Result<()> {
    let names = disk.list(dir)?;
    let temporary = names.iter().filter(|name| is_temporary(name) && selected(name));
    for name in temporary {
        disk.remove(&dir.join(name))?;
    }
    Ok(())
}

/// Keeps up to `count` free segments of `size` bytes and removes the others.
fn keep_free(
    disk: &dyn Disk,
    dir: &Path,
    free: Vec<Segment>,
    size: u64,
    count: usize,
) -> Result<Vec<Segment>> {
    let (mut kept, mut others): (Vec<_>, Vec<_>) =
        free.into_iter().partition(|segment| segment.len == size);
    others.extend(kept.drain(count.min(kept.len())..));
    for segment in &others {
        disk.remove(&segment.path)?;
    }
    if !others.is_empty() {
        disk.sync_dir(dir)?;
    }
    Ok(kept)
}

/// Creates an empty log in a directory that holds only `free` segments.
fn create(
    disk: &dyn Disk,
    queue: &dyn WriteQueue,
    dir: &Path,
    options: &Options,
    free: &[Segment],
) -> Result<(Recovered, Recovery)> {
    if options.must_exist {
        let path = dir.to_path_buf();
        let expected = "an existing log, whose files are missing".into();
        let found = format!("{} segments, none of them in use", free.len());
        return Err(Error::Corruption { path, offset: 0, expected, found });
    }

    // The first segment may need the name of an unfinished one.
    remove_temporary_files(disk, dir, |_| true)?;
    for segment in free {
        disk.remove(&segment.path)?;
    }

    // The disk may be full later. This also replaces the watermark of an earlier log with this id.
    let log_id = options.new_log_id;
    Watermark { log_id, sequence: 0, durable: Lsn(0) }.write(disk, dir)?;

    let id = SegmentId(free.iter().map(|segment| segment.id.0).max().unwrap_or(0) + 1);
    let (len, _) = options.segment_size_bounds();
    let segment = create_segment(disk, dir, id, len, log_id, &mut unthrottled)?;

    let header = SegmentHeader::initial(log_id, len);
    let file = segment.file.clone();
    let bytes = Arc::new(header.encode());
    write_now(queue, DurableWrite { id: 0, file, offset: 0, bytes })?;

    let active = LiveSegment::new(segment, header, Vec::new(), None);
    let recovered = Recovered {
        segments: SegmentSet::new(VecDeque::new(), active, FooterQueue::default()),
        free: Vec::new(),
        segment_size: len,
        next_offset: GROUPS_START,
        chain: 0,
        last: Lsn(0),
        recorded: Lsn(0),
        fence: Fence::default(),
        watermark: None,
    };
    Ok((recovered, Recovery { closed: true, ..Recovery::default() }))
}
