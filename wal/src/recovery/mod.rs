//! Opening a log after a crash, as a table of cases.
//!
//! Only the newest segment is read: a segment is put to use when the one before it is durable to its
//! end, so everything in the older ones was durable. So was what lies before the last group that its
//! [recovery point](crate::format::footer) names: reading begins there. What is met:
//!
//! | # | at the first place where no valid group stands | and behind it | then |
//! |---|---|---|---|
//! | 1 | nothing of this sequence | nothing | the end of the log; appends go on here |
//! | 2 | a group with a corrupt header or body | nothing, or groups that do not claim it | *suspect*: fenced |
//! | 3 | anything | groups of this sequence that do not claim it | *suspect*: fenced |
//! | 4 | anything | a valid group that says it was durable | *corruption*: the log refuses, or is opened corrupt |
//! | 5 | nothing of this sequence | a group that belongs to this segment, and to another place, with records that are missing | *suspect*: fenced |
//! | 6 | the end of the segment | | the end of the log |
//! | 7 | anything | the footer of a segment that another one continued | *corruption*: the newest file is missing |
//!
//! Case 5 is a write that went astray in its file. Had it landed in front, on what had been written before, it would
//! be missed there (case 4, or 2 if it took the last group that nothing claims), or as the header of the
//! segment (`survey`). So of a write that lands elsewhere in what is read it is known that
//! something is missing, although its own place looks like one that was never written. Nothing
//! tells of one that landed far away, in another file, or nowhere: that is a disk that lies about a sync.
//!
//! "Fenced" means that a fresh segment is put to use whose header names the first lost
//! position: the torn bytes are void and are never written over. A torn tail of a crash and rot in the
//! very last group cannot be told from one another without another replica; the window is closed by
//! the marker that follows the last group when the log is idle, because it claims that group.
//!
//! "Opened corrupt" ([`Options::allow_corrupt_tail`]) means that the segment counts up to its last sound group, and a fresh one
//! continues it: the corruption is that of any sealed segment from then on. No position is void that was durable.
//!
//! What a crash of the process leaves behind may be in the page cache only, and what a failed write
//! left may be on the disk and not in the cache. So nothing is built on what was read before it was
//! written once more: see [`proof`](crate::recovery::tail_rewrite). That needs no free space.

pub(crate) mod discovery;
pub(crate) mod scan;
pub(crate) mod tail_rewrite;
pub(crate) mod walk;
pub(crate) mod window;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{ALIGNMENT_MAX, Disk, DurableWrite, WriteQueue, write_now};
use crate::format::footer::{Footer, can_name};
use crate::format::segment::{
    Segment, SegmentHeader, SegmentId, is_left_over, refuse_failover_directory, unfinished,
};
use crate::recovery::discovery::{Survey, arrange, survey};
use crate::recovery::scan::{Scan, scan, scan_from, scan_over_corruption};
use crate::recovery::tail_rewrite::Proof;
use crate::recovery::window::Window;
use crate::segments::create;
use crate::write::core::{Footless, InUse, Reach, Start};
use crate::{Error, Lsn, Options, Result, canary};

/// How much of the newest segment is checked at once, in bytes: what a processor keeps close, and enough to lie in a huge page.
const SCAN_LEN: usize = 1 << 20;

/// What opening a log found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// Whether the log had been closed in order.
    pub closed: bool,
    /// The end of the log.
    pub tail: Tail,
    /// Bytes that were read: of each segment its header, its first group's header and its footer; of the
    /// newest one what its recovery point names, or all of it; once more the headers of those that hold nothing, and what nothing proves if that is much.
    pub bytes_read: u64,
    /// Bytes written once more because nothing proved that they were durable.
    pub bytes_rewritten: u64,
    /// Position of the last record.
    pub last: Lsn,
}

/// The end of a log, as found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tail {
    /// Nothing stands behind the last valid group.
    Clean,
    /// Something stands there that is not valid and that nothing claims: torn by the crash and never
    /// acknowledged, or, which cannot be told here, the last acknowledged group gone bad.
    Suspect {
        /// The segment.
        path: PathBuf,
        /// Where in it, in bytes.
        offset: u64,
        /// The first position that is missing.
        first: Lsn,
    },
}

/// Opens what stands in `dir`, or starts a new log there.
pub(crate) fn recover(
    disk: &dyn Disk,
    queue: &dyn WriteQueue,
    dir: &Path,
    options: &Options,
) -> Result<(Start, Recovery)> {
    // To remove a whole segment takes longer than all the rest: that is left to who makes spares, unless the other
    // directory may hang.
    remove_left_over(disk, dir, true)?;
    let mut survey = survey(disk, dir)?;
    let mut window = Window::of_len(SCAN_LEN);
    let Some((active, header)) = survey.in_use.last().cloned() else {
        if options.must_exist {
            let (path, expected) = (dir.to_path_buf(), "a log: its files are missing".into());
            let found = format!("{} segments, none of them in use", survey.spares.len());
            return Err(Error::Corruption { path, offset: 0, expected, found });
        }
        // The first segment may get the name of one that was not finished.
        remove_left_over(disk, dir, false)?;
        return create(disk, queue, dir, options, survey);
    };
    let (scan, point) = read_newest(&active, &header, options, &mut window);
    let (mut scan, is_corrupt) = accept(scan, (&active, &header), options, &mut window)?;
    let (sealed, spares) = arrange(disk, &mut survey, header)?;
    let is_suspect = scan.residue;
    let tail = match is_suspect {
        false => Tail::Clean,
        true => {
            Tail::Suspect { path: active.path.clone(), offset: scan.end_offset, first: scan.next }
        }
    };
    // Nothing is appended behind corruption.
    scan.residue |= is_corrupt;
    let trusts = canary::is_on(canary::RECOVERY_TRUSTS_PAGE_CACHE);
    let proof = match trusts {
        true => Proof::none(&scan),
        false => {
            let newest = (&active, &header, point.as_ref());
            tail_rewrite::write(disk, queue, dir, newest, &scan, &sealed, &spares)?
        }
    };
    let spares = keep_spares(disk, dir, options, spares)?;
    let start = Start {
        footless: footless(&survey, &sealed, &spares),
        sealed,
        spares,
        // What cannot be read now may be read later: it is not voided before it must be.
        keeps_tail: is_suspect && (options.keep_suspect_tail || window.unreadable > 0),
        is_unread: is_suspect && window.unreadable > 0,
        ..behind(Start::of(active, header), &scan, &proof)
    };
    let recovery = Recovery {
        closed: scan.closed && !scan.residue,
        tail,
        bytes_read: survey.bytes_read + window.bytes_read + proof.bytes_read,
        bytes_rewritten: proof.bytes_rewritten,
        last: start.last,
    };
    Ok((start, recovery))
}

/// What the log goes on with of the newest segment as it was scanned, and whether corruption was passed over for that.
fn accept(
    scan: Scan,
    (active, header): (&Segment, &SegmentHeader),
    options: &Options,
    window: &mut Window,
) -> Result<(Scan, bool)> {
    let understood = |scan: Scan| scan.not_understood(&active.path).map_or(Ok(scan), Err);
    let mut scan = understood(scan)?;
    let corruption = scan.corruption(&active.path);
    let corruption = corruption.filter(|_| !canary::is_on(canary::CORRUPTION_TAKEN_FOR_TORN_TAIL));
    let is_corrupt = corruption.is_some();
    if let Some(error) = corruption {
        let rest = options.allow_corrupt_tail.then_some(scan);
        let rest = rest.and_then(|scan| scan_over_corruption(scan, active, header, window));
        scan = understood(rest.ok_or(error)?)?;
    }
    scan.lacks_next(active).map_or(Ok((scan, is_corrupt)), Err)
}

/// The same start, behind what was found in its segment and written there.
fn behind(mut start: Start, scan: &Scan, proof: &Proof) -> Start {
    scan.offsets.iter().for_each(|(first, offset)| start.active.note_group(*first, *offset));
    let reach = match scan.residue {
        true => Reach::ended(),
        false => {
            let last = scan.last.filter(|last| can_name(&start.active.header, last.first));
            Reach { last, durable: proof.reach, ..Reach::default() }
        }
    };
    Start {
        next_offset: proof.next_offset,
        chain: proof.chain,
        last: Lsn(scan.next.0 - 1),
        claimed: proof.claimed,
        fence: scan.residue,
        reach,
        ..start
    }
}

/// The segments whose footers a crash may have kept from being written.
fn footless(survey: &Survey, sealed: &VecDeque<Arc<InUse>>, spares: &[Segment]) -> Footless {
    let before = survey.in_use.iter().nth_back(1);
    let spare = before.filter(|(before, _)| spares.iter().any(|spare| spare.id == before.id));
    let sealed = sealed.back().filter(|_| survey.lacks_footer);
    Footless::found(sealed.map(|sealed| &**sealed), spare.cloned())
}

/// Removes what a killed process had not finished, but not spares if they `can_wait`.
fn remove_left_over(disk: &dyn Disk, dir: &Path, can_wait: bool) -> Result<()> {
    let names = disk.list(dir)?;
    refuse_failover_directory(dir, &names)?;
    for name in names {
        if is_left_over(&name) && !(can_wait && unfinished(&name).is_some()) {
            disk.remove(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Reads what has to be read of the newest segment, and its recovery point if that was gone by.
fn read_newest(
    active: &Segment,
    header: &SegmentHeader,
    options: &Options,
    window: &mut Window,
) -> (Scan, Option<Footer>) {
    let mut block = Window::of_len(ALIGNMENT_MAX);
    let point = match options.tail_hint_interval {
        0 => None,
        _ => active.footer_of_use(header, &mut block).filter(|footer| footer.reach > 0),
    };
    window.bytes_read += block.bytes_read;
    match point.as_ref().and_then(|point| scan_from(active, header, point, window)) {
        Some(scan) => (scan, point),
        None => (scan(active, header, None, window), None),
    }
}

/// Free segments of the right length become spares; the others are removed, and so are those that somebody still
/// reads who opened the log before, and all of a log with a spare directory: a write that hung in an earlier life may
/// yet land in one of them.
fn keep_spares(
    disk: &dyn Disk,
    dir: &Path,
    options: &Options,
    free: Vec<Segment>,
) -> Result<Vec<Segment>> {
    let (mut spares, mut others): (Vec<_>, Vec<_>) = free
        .into_iter()
        .partition(|segment| segment.len == options.segment_size && !segment.file.is_mapped());
    others.extend(spares.drain((options.preallocated_segments + 1).min(spares.len())..));
    for segment in &others {
        disk.remove(&segment.path)?;
    }
    if !others.is_empty() {
        disk.sync_dir(dir)?;
    }
    Ok(spares)
}

fn create(
    disk: &dyn Disk,
    queue: &dyn WriteQueue,
    dir: &Path,
    options: &Options,
    survey: Survey,
) -> Result<(Start, Recovery)> {
    for segment in &survey.spares {
        disk.remove(&segment.path)?;
    }
    let id = SegmentId(survey.spares.iter().map(|segment| segment.id.0).max().unwrap_or(0) + 1);
    let log_id = options.new_log_id;
    let segment = create::make(disk, dir, id, options.segment_size, log_id, &create::at_once)?;
    let header = SegmentHeader {
        in_use: true,
        log_id,
        sequence: 1,
        first: Lsn(1),
        chain: 0,
        len: segment.len,
        trimmed: Lsn(0),
        previous: 0,
    };
    let (file, bytes) = (segment.file.clone(), Arc::new(header.encode()));
    write_now(queue, DurableWrite { id: 0, file, offset: 0, bytes })?;
    let recovery = Recovery {
        closed: true,
        tail: Tail::Clean,
        bytes_read: 0,
        bytes_rewritten: 0,
        last: Lsn(0),
    };
    Ok((Start::of(segment, header), recovery))
}
