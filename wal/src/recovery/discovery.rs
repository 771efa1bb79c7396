//! Finds the segment files of a log and decides which hold records and which are free. Recovery
//! first calls `discover` to read the headers. After scanning the newest segment, it calls
//! `arrange` to link the older ones to it.
//!
//! Discovery must distinguish corruption from the normal effects of a crash. A crash can tear the
//! header of a free segment that was being started. Such a file has no valid header, but also no
//! group that is newer than all headers, because a segment's header and length are durable before
//! its first group is written.
//!
//! A lost or misdirected write can leave an old but valid header in a file that has since been
//! reused, or put a group where the header belongs. The sequence number in the first group of every
//! file is therefore checked too. It must not be higher than that of the newest header, and may
//! equal it only in the file that has that header.
//!
//! One read returns the segment header and the header of the first group. Apart from the footer,
//! recovery reads nothing else of a sealed segment. Files are read in parallel if the disk benefits
//! from that.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{ALIGNMENT_MAX, Disk, parallel_map, twice};

use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::segment::{
    FOOTER_LEN, GROUPS_START, HEADER_LEN, Segment, SegmentHeader, SegmentId,
};
use crate::recovery::window::Window;
use crate::segments::LiveSegment;
use crate::{Error, Lsn, Options, Result};

/// The bytes read from the start of each file: the header block and the header of the first group.
const FRONT_LEN: usize = ALIGNMENT_MAX + GROUP_HEADER_LEN;
const _: () = assert!(
    GROUPS_START == 4096 && ALIGNMENT_MAX == 4096,
    "the first group follows the header block"
);

/// Starting a thread takes about as long as reading this many headers.
const FILES_PER_READER: usize = 4;

/// The newest header and its file, if any segment is in use.
type Newest = Option<(SegmentId, SegmentHeader)>;

/// The segment files in a directory.
pub(crate) struct Discovery {
    /// The segments whose header says "in use", by ascending sequence number.
    pub in_use: Vec<(Segment, SegmentHeader)>,
    /// The remaining segments.
    pub free: Vec<Segment>,
    /// Files that are not part of the log and whose header block cannot be read. Recovery sets them
    /// aside under another name, because it cannot rewrite their headers.
    pub unreadable: Vec<Segment>,
    /// Set if an older segment is missing or damaged and has only [unneeded](Options::unneeded)
    /// records. It is that segment's last LSN. The log begins right after it.
    pub cut_through: Option<Lsn>,
    /// The bytes read so far.
    pub bytes_read: u64,
    /// Whether the segment before the newest one lacks its final footer, which is written once the
    /// next segment has a header. A crash may have prevented the write, and without the footer the
    /// loss of the newest segment would go unnoticed.
    pub lacks_footer: bool,
}

/// Returns the number of threads that read from `count` files.
fn readers_for(disk: &dyn Disk, count: usize) -> usize {
    disk.readers_max().min(count.div_ceil(FILES_PER_READER))
}

/// Opens every segment file and reads its header.
pub(crate) fn discover(disk: &dyn Disk, dir: &Path, options: &Options) -> Result<Discovery> {
    let mut in_use: Vec<(Segment, SegmentHeader)> = Vec::new();
    let mut free = Vec::new();
    let mut corrupt = Vec::new();
    let mut failed = Vec::new();
    let mut fronts = BTreeMap::new();
    let mut bytes_read = 0;

    let names = disk.list(dir)?;
    let ids: Vec<_> = names.iter().filter_map(|name| SegmentId::from_file_name(name)).collect();
    let found = parallel_map(&ids, readers_for(disk, ids.len()), |id| {
        let segment = Segment::open(disk, dir, *id)?;
        let front = read_front(&segment);
        Ok::<_, Error>((segment, front))
    });

    for found in found {
        let (segment, front) = found?;
        let front = match front {
            // Setting `unneeded` to any LSN also allows unreadable files to be set aside.
            Err(error) if error.is_unreadable() && options.unneeded.is_some() => {
                failed.push((segment, error));
                continue;
            }
            front => front?,
        };
        let id = segment.id;
        bytes_read += u64::try_from(front.len()).expect("it is in memory");
        let header = SegmentHeader::decode(&front[..front.len().min(HEADER_LEN)], &segment.path);
        fronts.insert(id, front.get(ALIGNMENT_MAX..).map(<[u8]>::to_vec));
        match header {
            Ok(Some(header)) if header.in_use => in_use.push((segment, header)),
            Ok(Some(_)) => free.push(segment),
            Ok(None) => corrupt.push((segment, None)),
            Err(error @ Error::Corruption { .. }) => corrupt.push((segment, Some(error))),
            Err(error) => return Err(error),
        }
    }

    in_use.sort_by_key(|(_, header)| header.sequence);
    if let Some(((_, newest), older)) = in_use.split_last()
        && let Some((segment, other)) = older.iter().find(|(_, h)| h.log_id != newest.log_id)
    {
        return Err(Error::Foreign {
            path: segment.path.clone(),
            expected: format!("a segment of log {:016x}", newest.log_id),
            found: format!("one of log {:016x}", other.log_id),
        });
    }
    check_sequences(&in_use)?;

    let newest = in_use.last().map(|(segment, header)| (segment.id, *header));
    for segment in free.iter().chain(in_use.iter().map(|(segment, _)| segment)) {
        if let Some(Some(group)) = fronts.get(&segment.id) {
            check_block(segment, GROUPS_START, group, newest)?;
            continue;
        }
        // The first read did not include the group header. Read only one block, so that the cost of
        // recovery depends on the number of segments and not on their size.
        let mut window = Window::of_len(ALIGNMENT_MAX);
        let group = window.bytes(segment, GROUPS_START, GROUP_HEADER_LEN);
        check_block(segment, GROUPS_START, group, newest)?;
        bytes_read += window.bytes_read;
    }

    for (segment, error) in corrupt {
        // The decoding error of the header, if there is one, describes the fault better.
        bytes_read += check_headerless(&segment, newest).map_err(|lost| error.unwrap_or(lost))?;
        free.push(segment);
    }

    // A file with an unreadable header may be dropped if none of its groups shows that it is the
    // newest segment. If it is an older one that the log needs, `arrange` finds the gap and fails.
    let mut unreadable = Vec::new();
    for (segment, error) in failed {
        // Without any other header, this file may be the whole log.
        let checked = newest.and_then(|_| check_headerless(&segment, newest).ok());
        bytes_read += checked.ok_or(error)?;
        unreadable.push(segment);
    }

    Ok(Discovery { in_use, free, unreadable, cut_through: None, bytes_read, lacks_footer: false })
}

/// Reads the start of a file, or as much of it as exists.
fn read_front(segment: &Segment) -> Result<Vec<u8>> {
    let mut bytes = vec![0; FRONT_LEN];
    let count = match segment.file.read_at(&mut bytes, 0) {
        Ok(count) => count,
        // An unreadable first group must not hide the segment header.
        Err(_) => segment.file.read_at(&mut bytes[..HEADER_LEN], 0)?,
    };
    bytes.truncate(count);
    Ok(bytes)
}

/// Checks that sequence numbers are unique. A duplicate is a copied file or a misdirected header.
fn check_sequences(in_use: &[(Segment, SegmentHeader)]) -> Result<()> {
    let twice = in_use.windows(2).find(|pair| pair[0].1.sequence == pair[1].1.sequence);
    let Some([(_, header), (segment, _)]) = twice else { return Ok(()) };
    Err(duplicate_header(segment, header))
}

/// The error for the second of two segments with the same sequence number.
pub(crate) fn duplicate_header(segment: &Segment, header: &SegmentHeader) -> Error {
    let found = format!("a second segment with sequence {}", header.sequence);
    segment.corruption(0, "a sequence number that no other segment has".into(), found)
}

/// Checks that a file without a valid header is free, and returns the number of bytes read.
///
/// If it contains a group that is newer than all headers, its header was lost. Every block is
/// checked, because the same fault may have destroyed the first groups too.
fn check_headerless(segment: &Segment, newest: Newest) -> Result<u64> {
    let mut window = Window::new();
    for offset in (0..segment.len).step_by(ALIGNMENT_MAX) {
        check_block(segment, offset, window.bytes(segment, offset, GROUP_HEADER_LEN), newest)?;
    }
    Ok(window.bytes_read)
}

/// Fails if the block proves that a segment header was lost.
///
/// Groups are written only after their segment's header is durable. A group must therefore not be
/// newer than the newest header, nor belong to that header while being in another file.
fn check_block(segment: &Segment, offset: u64, bytes: &[u8], newest: Newest) -> Result<()> {
    let Some(bytes) = bytes.first_chunk() else { return Ok(()) };

    // If the block starts with a group header, this is its segment's sequence number.
    let sequence = crate::format::frame::u64_at(bytes, 8);
    // The file is needed if this block shows that a segment header was lost. That does not depend
    // on `Options::unneeded`.
    let is_needed = match newest {
        Some((id, header)) => {
            let is_its_own = id == segment.id && sequence == header.sequence;
            sequence >= header.sequence
                && !is_its_own
                && GroupHeader::decode_anywhere(bytes, header.log_id).is_some()
        }
        // No header is left to compare with, so assume that anything like a group belonged to the
        // log.
        None => GroupHeader::is_likely(bytes, offset),
    };

    if is_needed { Err(lost_header(segment, sequence)) } else { Ok(()) }
}

/// The error for a file whose groups have this sequence number, but whose header does not.
pub(crate) fn lost_header(segment: &Segment, sequence: u64) -> Error {
    let expected = format!("the header of a segment of sequence {sequence}");
    segment.corruption(0, expected, "no header, or an older one".into())
}

/// Checks the file's length, which was durable before the segment was started.
pub(crate) fn check_len(segment: &Segment, header: &SegmentHeader) -> Result<()> {
    if segment.len == header.len {
        return Ok(());
    }
    let expected = format!("a segment of {} bytes", header.len);
    let found = format!("a file of {} bytes", segment.len);
    Err(segment.corruption(segment.len.min(header.len), expected, found))
}

/// The error for a `header` whose predecessor is missing, reported against `segment`.
pub(crate) fn missing_predecessor(
    segment: &Segment,
    header: &SegmentHeader,
    trimmed: Lsn,
) -> Error {
    let expected = format!(
        "the segment of sequence {} with the positions up to {}, after the trimmed position \
         {trimmed}",
        header.previous,
        header.first.0 - 1
    );
    segment.corruption(0, expected, "no such file in its directory".into())
}

/// Returns the sealed segments, oldest first, and the free ones.
///
/// Each header names its predecessor, so a missing segment is detected. The group indexes come from
/// the footers.
pub(crate) fn arrange(
    disk: &dyn Disk,
    found: &mut Discovery,
    newest: SegmentHeader,
    options: &Options,
) -> Result<(VecDeque<Arc<LiveSegment>>, Vec<Segment>)> {
    // Each segment with its own header and that of its successor, newest first.
    let mut continued = Vec::new();
    let mut free = found.free.clone();
    let mut next = newest;
    let (active, _) = found.in_use.last().expect("the newest segment is in use");
    check_len(active, &newest)?;

    let needs_earlier = |next: &SegmentHeader| !options.can_do_without(Lsn(1)..next.first);
    for (segment, header) in found.in_use.iter().rev().skip(1) {
        // A file can say "in use" without being part of the log. It is free if all its records are
        // trimmed, or if the links skip it, as they do after a truncation or a failed write. A file
        // of the wrong length is left out too if neither it nor an older one has needed records.
        let is_trimmed = next.first.0 <= newest.trimmed.0 + 1;
        let is_continued = header.sequence == next.previous && header.first < next.first;
        let is_left_out = segment.len != header.len && !needs_earlier(&next);
        if is_trimmed || !is_continued || is_left_out {
            free.push(segment.clone());
            continue;
        }
        check_len(segment, header)?;
        continued.push((segment.clone(), *header, next));
        next = *header;
    }

    // The oldest segment must begin no later than `trimmed + 1`, or a file is missing.
    if next.first.0 > newest.trimmed.0 + 1 {
        if needs_earlier(&next) {
            return Err(missing_predecessor(active, &next, newest.trimmed));
        }
        found.cut_through = Some(Lsn(next.first.0 - 1));
    }
    // Unreadable files may be set aside only if `unneeded` is set.
    if options.unneeded.is_some() {
        // Recovery must rewrite the whole header block of each free segment that it keeps.
        let is_unreadable = |segment: &mut Segment| {
            let read = twice(|| segment.file.read_at(&mut [0; ALIGNMENT_MAX], 0));
            read.is_err_and(|error| error.is_unreadable())
        };
        found.unreadable.extend(free.extract_if(.., is_unreadable));
    }

    let footers =
        parallel_map(&continued, readers_for(disk, continued.len()), |(segment, header, next)| {
            read_index(segment, header, next)
        });
    found.lacks_footer = footers.first().is_some_and(|(_, has_ended)| !has_ended);
    let mut sealed = VecDeque::new();
    for ((segment, header, next), (offsets, _)) in continued.into_iter().zip(footers) {
        found.bytes_read += FOOTER_LEN;
        sealed.push_front(Arc::new(LiveSegment::new(segment, header, offsets, Some(next.first))));
    }
    Ok((sealed, free))
}

/// Reads the group index from the footer of a segment that `next` continues, without the entries of
/// truncated groups. Also returns whether the segment has its final footer.
fn read_index(
    segment: &Segment,
    header: &SegmentHeader,
    next: &SegmentHeader,
) -> (Vec<(Lsn, u64)>, bool) {
    let footer = segment.read_footer().filter(|footer| footer.is_of(header, next));
    let has_ended = footer.is_some();
    let mut index = footer.map(|footer| footer.index).unwrap_or_default();
    index.retain(|(first, offset)| *first < next.first && *offset < segment.groups_end());
    (index, has_ended)
}
