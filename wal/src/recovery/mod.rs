//! Opens a log after a crash or a clean shutdown.
//!
//! # Steps
//!
//! 1. Read the [watermark](crate::format::watermark) and the header of every file ([`discovery`]).
//!    The highest sequence number identifies the newest segment.
//! 2. Scan the newest segment up to its first invalid group, and search the rest of the file for
//!    signs of later writes (`scan`). Older segments are not scanned: a segment is started only
//!    when the previous one is durable to its end, so only the newest can have a torn write.
//! 3. Follow the link from each header to its predecessor, which reveals a missing file.
//! 4. Compare the end of the log with the watermark.
//! 5. [Rewrite](tail_rewrite) the data that these steps relied on. It may exist only in the page
//!    cache, and a failed write may exist only on the disk. This needs no free space.
//!
//! Steps 1 to 4 change no segment, so a log that they refuse is left as it was for a repair.
//!
//! # Torn write or corruption
//!
//! Every group stores the LSN that was durable when it was written. A later group therefore
//! *proves* an earlier one durable, and damage to a proven group cannot be a torn write:
//!
//! ```text
//! LSNs 1-4     LSNs 5-6    LSNs 7-9
//! durable: 0   (invalid)   durable: 4   5-6 were still in flight: suspect tail
//! durable: 0   (invalid)   durable: 6   5-6 had been synced: corruption
//! ```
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
//! "Nothing of this segment" means zeros, or groups from before the file was recycled.
//!
//! Case 5 is a misdirected write within the file. If such a write lands on earlier data, the loss
//! of that data shows up as case 4 or 2, or as a bad segment header in step 1. A write that lands
//! in another file or nowhere leaves no trace in the segment. Step 4 detects that.
//!
//! A suspect tail is *fenced*: the log starts a new segment whose header names the first lost LSN,
//! so the torn bytes become invalid without being overwritten. One disk alone cannot distinguish a
//! torn write from later corruption of the last group. The marker that an idle log writes after its
//! last group keeps that window short.
//!
//! # Opening a damaged log
//!
//! Two options let case 4 open, provided that a valid group follows the damage. The segment is kept
//! up to its last valid group, and the log continues in a new one. No durable LSN is discarded, and
//! only reads of the damaged records fail.
//!
//! - [`Options::allow_corrupt_tail`] accepts damage to any records, because the owner can fetch
//!   them from a peer. A newest segment that ends before the watermark then counts as a suspect
//!   tail.
//! - [`Options::unneeded`] accepts damage only to records that the owner does not need. If an older
//!   segment with only such records is missing, the log begins after it, and the header of a new
//!   segment records that as a trim. A log that has lost its end is still refused, because nothing
//!   says how far it went.

pub(crate) mod discovery;
pub(crate) mod scan;
pub(crate) mod tail_rewrite;
pub(crate) mod walk;
pub(crate) mod window;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{
    Disk, DurableWrite, WriteQueue, canary, parallel_map, remove_name, write_now,
};

use self::discovery::{Discovery, arrange, discover};
use self::scan::{Scan, scan, scan_over_corruption};
use self::tail_rewrite::TailRewrite;
use self::window::{Groups, Window};
use crate::format::segment::{
    GROUPS_START, Segment, SegmentHeader, SegmentId, is_temporary, unfinished,
};
use crate::format::watermark::{self, Watermark, lost_tail};
use crate::segments::create::{create_segment, unthrottled};
use crate::segments::replacement::settle_replacements;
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

/// Whether the log must continue in a new segment (see *fenced* in the module comment), and which
/// calls may start it. By default, opening starts it at once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fence {
    /// The active segment accepts no more groups: it has a suspect tail or corruption, or recovery
    /// has dropped older segments, which only a new header can record.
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
    /// The highest durable LSN that a group header stores. A marker is due while it is below
    /// `last`.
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
    let names = disk.list(dir)?;
    settle_replacements(disk, dir, &names)?;
    // Removing a large unfinished segment takes longer than the rest of recovery, so the background
    // worker does that.
    remove_temporary_files(disk, dir, &names, |name| unfinished(name).is_none())?;
    // A read-only store runs this while another process appends. A watermark that was read after
    // the segments could name records that the scan has not seen, and so report a false loss.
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
    // Writes that vanished without a trace are reported and fenced like a suspect tail.
    scan.has_residue |= lost_through.is_some();
    let is_suspect = scan.has_residue;
    let tail = if is_suspect {
        Tail::Suspect { path: active.path.clone(), offset: scan.end.offset, first: scan.end.next }
    } else {
        Tail::Clean
    };
    // From here on, `has_residue` means that a new segment is needed. Nothing is appended to a
    // corrupt segment, and only a new header can record that older segments were dropped.
    scan.has_residue |= is_corrupt || is_cut;
    // An unreadable block may hold acknowledged records and be readable at the next opening. A
    // fence would discard them for good, so it waits until an append needs their LSNs.
    let is_unreadable = is_suspect && window.unreadable > 0;
    let is_deferred = is_unreadable || (is_suspect && options.keep_suspect_tail);

    assert!(
        scan.evidence.is_none() || canary!("wal/corruption-taken-for-torn-tail"),
        "a marker or a fence must not void records that the segment proves durable"
    );
    for unused in free.iter().chain(&found.unreadable) {
        let mut used = sealed.iter().map(|live| &live.segment).chain([&active]);
        assert!(used.all(|file| file.id != unused.id), "only files outside the log are given up");
    }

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

    // Free files are removed only after the rewrite has made the newest header durable. An older
    // header may still count them as part of the log.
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
        // The scan has stopped again if a later damaged range has needed records.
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
        // The scan treats an unreadable block like the end of the log. If that is the cause, report
        // the I/O error, which is more useful than "lost writes".
        newest.file.read_at(&mut [0], scan.end.offset)?;
        return Err(lost_tail(&newest.path, scan.end.offset, scan.end.next, watermark.durable));
    }
    Ok(lacks_records.then_some(watermark.durable))
}

/// The footers that must be written now, because a crash may have come between the newest segment's
/// header and the footer of its predecessor.
fn missing_footers(
    found: &Discovery,
    sealed: &VecDeque<Arc<LiveSegment>>,
    free: &[Segment],
) -> FooterQueue {
    // The file with the second newest header needs a footer even if it has left the log. Without
    // one, it would pass for the newest segment if the real one were lost.
    let previous = found.in_use.iter().nth_back(1);
    let previous = previous.filter(|(previous, _)| free.iter().any(|one| one.id == previous.id));
    let sealed = sealed.back().filter(|_| found.lacks_footer);
    FooterQueue::recovered(sealed.map(|sealed| &**sealed), previous.cloned())
}

/// Removes the `selected` temporary files among `names`, which a killed process left behind.
fn remove_temporary_files(
    disk: &dyn Disk,
    dir: &Path,
    names: &[String],
    selected: fn(&str) -> bool,
) -> Result<()> {
    let temporary = names.iter().filter(|name| is_temporary(name) && selected(name));
    for name in temporary {
        remove_name(disk, &dir.join(name), dir)?;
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
        remove_name(disk, &segment.path, dir)?;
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
    remove_temporary_files(disk, dir, &disk.list(dir)?, |_| true)?;
    for segment in free {
        remove_name(disk, &segment.path, dir)?;
    }

    let log_id = options.new_log_id;
    let id = SegmentId(free.iter().map(|segment| segment.id.0).max().unwrap_or(0) + 1);
    let (len, _) = options.segment_size_bounds();
    let (segment, spare) = create_files(disk, dir, options, (id, len))?;

    let header = SegmentHeader::initial(log_id, len);
    let file = segment.file.clone();
    let bytes = Arc::new(header.encode());
    write_now(queue, DurableWrite { id: 0, file, offset: 0, bytes })?;

    let active = LiveSegment::new(segment, header, Vec::new(), None);
    let recovered = Recovered {
        segments: SegmentSet::new(VecDeque::new(), active, FooterQueue::default()),
        free: Vec::from_iter(spare),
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

/// Creates the watermark and the first segment of a new log. Where threads may be used, the reserve
/// segment is created at the same time, and returned too.
///
/// The order among these files does not matter. Until a segment has the first header, which follows
/// all of them, a recovery finds no log and starts again.
fn create_files(
    disk: &dyn Disk,
    dir: &Path,
    options: &Options,
    (first, len): (SegmentId, u64),
) -> Result<(Segment, Option<Segment>)> {
    let log_id = options.new_log_id;
    // Create the watermark now, because the disk may be full when it is first saved. This also
    // replaces one that an earlier log with the same id has left, which would prove a false loss.
    let watermark = Watermark { log_id, sequence: 0, durable: Lsn(0) };
    let create = |id: &Option<SegmentId>| match *id {
        None => watermark.write(disk, dir).map(|()| None),
        Some(id) => create_segment(disk, dir, id, len, log_id, &mut unthrottled).map(Some),
    };

    let threads = if options.background { disk.readers_max() } else { 1 };
    let mut files = vec![None, Some(first)];
    files.extend((threads > 1).then_some(Some(SegmentId(first.0 + 1))));
    let mut created = parallel_map(&files, threads, create).into_iter();
    let mut next = || created.next().unwrap_or(Ok(None));
    next()?;

    // A log opens without its reserve, so on a nearly full disk either segment will do.
    match (next(), next()) {
        (Ok(Some(segment)), other) | (other, Ok(Some(segment))) => {
            Ok((segment, other.ok().flatten()))
        }
        (failed, _) => Err(failed.expect_err("a segment was asked for")),
    }
}
