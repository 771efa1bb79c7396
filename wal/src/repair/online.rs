//! Repairs a corrupt segment of an open log with records from a peer or a backup. The owner of the
//! log fetches them after a scrub has reported corruption, and passes them to `Wal::repair`.
//!
//! The supplied records are [verified](super::compare) against whatever survives:
//!
//! | damage | verified against |
//! |---|---|
//! | the body of a group | the checksum in its header |
//! | one group with its header | the hash chain in the next group |
//! | several groups with their headers | only the valid groups that the supplied records overlap |
//!
//! Nothing is overwritten. A new file is written beside the old one, synced and
//! [renamed over it](crate::segments::replacement), so a crash leaves one or the other. Existing
//! readers finish with the old file.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Buffer, Disk, flush_name};

use super::compare::{verify_gap, verify_group};
use crate::driver::Shared;
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group::{FramedRecord, Group, GroupLocation, PendingGroup};
use crate::format::record::Record;
use crate::format::segment::{GROUPS_START, REPLACEMENT, Segment};
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::segments::LiveSegment;
use crate::segments::create;
use crate::segments::replacement::{remove_replaced, rename_over_open};
use crate::write::Core;
use crate::{Error, Lsn, Result};

/// The result of a repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Repaired {
    /// The number of corrupt ranges that were repaired.
    pub places: u64,
    /// The number of records that were restored.
    pub records: u64,
    /// How many of them were proved identical to the originals. The rest were taken on trust.
    pub proven: u64,
}

/// One group of the repaired segment.
enum Piece {
    /// A valid group that is copied.
    Valid(GroupHeader),
    /// A new group with the supplied records `first..end`.
    New { first: Lsn, end: Lsn },
}

/// The records supplied for a repair.
pub(super) struct Supplied<'a> {
    pub first: Lsn,
    records: &'a [Record<'a>],
}

impl Supplied<'_> {
    pub(super) fn end(&self) -> Lsn {
        Lsn(self.first.0 + u64::try_from(self.records.len()).expect("they are in memory"))
    }

    /// The supplied record for `lsn`, which must be in range.
    pub(super) fn record(&self, lsn: Lsn) -> &Record<'_> {
        &self.records[usize::try_from(lsn.0 - self.first.0).expect("they are in memory")]
    }

    /// Builds a group from the records `first..end`.
    pub(super) fn group(&self, first: Lsn, end: Lsn, log_id: u64, place: GroupLocation) -> Group {
        let mut pending = PendingGroup::new(Buffer::with_capacity(1 << 16), first, false);
        for record in (first.0..end.0).map(|lsn| self.record(Lsn(lsn))) {
            pending.push(&FramedRecord::new(record.kind, record.payload));
        }
        pending.seal(log_id, place)
    }
}

/// Implements [`Wal::repair`](crate::Wal::repair).
pub(crate) fn repair(shared: &Shared, first: Lsn, records: &[Record<'_>]) -> Result<Repaired> {
    let mut pinned = shared.lock_layout();
    let supplied = Supplied { first, records };
    let mut done = Repaired::default();
    seal_before(shared, supplied.end())?;
    let sealed: Vec<Arc<LiveSegment>> = {
        let state = shared.lock();
        if let Some(Error::Closed) = state.core.failure() {
            return Err(Error::Closed);
        }
        let active = state.core.segments().active().header.first;
        if first < state.core.first() || supplied.end() > active {
            return Err(Error::OutOfRange {
                lsn: if first < state.core.first() { first.0 } else { supplied.end().0 - 1 },
                first: state.core.first().0,
                last: active.0 - 1,
            });
        }
        let touches = |live: &&Arc<LiveSegment>| {
            live.header.first <= supplied.end() && live.sealed_end() >= first
        };
        state.core.segments().sealed().iter().filter(touches).cloned().collect()
    };
    // Verify the records against every segment before replacing any, so that a mismatch changes
    // nothing.
    let mut plans = Vec::new();
    for in_use in &sealed {
        let is_missing = !shared.disk.exists(&in_use.segment.path)?;
        plans.push(plan(in_use, &supplied, is_missing, &mut done)?);
    }
    for (in_use, pieces) in sealed.iter().zip(plans) {
        if let Some(pieces) = pieces {
            replace(shared, &mut pinned, in_use, &pieces, &supplied)?;
        }
    }

    // Groups may have moved in the replaced files.
    *shared.scrub_cursor() = None;
    shared.scrub_state().forget(first, supplied.end());
    Ok(done)
}

/// Replaces an intact sealed segment by a copy that has only its groups, for an erasure. Returns
/// false if the last group also has truncated records. `pinned` is the locked layout.
pub(crate) fn rewrite(
    shared: &Shared,
    pinned: &mut Vec<Arc<LiveSegment>>,
    in_use: &Arc<LiveSegment>,
) -> Result<bool> {
    let LiveSegment { segment, header, .. } = &**in_use;
    let end = in_use.sealed_end();
    let mut window = Window::new();
    let mut walk = Walk::new(header);
    let mut pieces = Vec::new();

    while let Some(step) = walk.step(&mut window.groups(segment, header), end) {
        match step {
            Step::Group(group) => pieces.push(Piece::Valid(group)),
            Step::Gap(gap) => {
                let expected = format!("the group of position {}", gap.first);
                return Err(segment.corruption(gap.offset, expected, gap.error.to_string()));
            }
        }
    }

    replace(shared, pinned, in_use, &pieces, &Supplied { first: end, records: &[] })?;
    Ok(!matches!(pieces.last(), Some(Piece::Valid(group)) if group.end() > end))
}

/// Seals the active segment if it holds records before `end`, because only sealed segments are
/// replaced. This also makes a pending truncation durable, since the new file will lack the
/// dropped records.
fn seal_before(shared: &Shared, end: Lsn) -> Result<()> {
    let holds =
        |core: &Core| core.segments().active().header.first < end && end <= core.durable().next();
    match shared.seal_while(|core| holds(core) || core.segments().is_truncation_pending()) {
        // Segments that were sealed before the log stopped can still be repaired.
        Err(Error::Poisoned { .. }) if !shared.lock().core.segments().is_truncation_pending() => {
            Ok(())
        }
        sealed => sealed,
    }
}

/// Writes a replacement for the segment and switches to it. If the new name may not be durable,
/// the old segment is added to `pinned`.
fn replace(
    shared: &Shared,
    pinned: &mut Vec<Arc<LiveSegment>>,
    in_use: &Arc<LiveSegment>,
    pieces: &[Piece],
    supplied: &Supplied<'_>,
) -> Result<()> {
    let old = &in_use.segment;
    let write = |path: &Path| write_replacement(shared, path, in_use, pieces, supplied);
    let disk = &*shared.disk;
    let rename = |new: &Path| rename_over_open(disk, new, &old.path);
    let (new, offsets) = write_temporary(disk, &old.path, write, rename)?;

    // Until the directory is synced, a power cut may bring the old file back under this name, and
    // lose whatever was written to the new one. If the sync fails, the segment must therefore never
    // be recycled.
    if let Err(error) = flush_name(disk, &old.path).and_then(|()| disk.sync_dir(&shared.dir)) {
        pinned.push(in_use.clone());
        return Err(error);
    }
    remove_replaced(disk, &shared.dir, &old.path);

    // The new file is already open, because nothing may fail between the rename and the switch.
    let mut state = shared.lock();
    state.core.replace_segment(&Segment { path: old.path.clone(), ..new }, &offsets);
    state.notify_worker_if_due();
    Ok(())
}

/// Writes a segment that consists of `pieces`. Returns it together with its group index.
fn write_replacement(
    shared: &Shared,
    path: &Path,
    in_use: &LiveSegment,
    pieces: &[Piece],
    supplied: &Supplied<'_>,
) -> Result<(Segment, Vec<(Lsn, u64)>)> {
    let header = in_use.header;
    let old = &in_use.segment;
    let log_id = header.log_id;
    let new = create::fill(&*shared.disk, path, old.id, old.len, log_id)
        .map_err(|error| shared.space_error(error))?;

    let mut window = Window::new();
    let mut offsets = Vec::new();
    let mut offset = GROUPS_START;
    let mut chain = header.chain;
    let mut next = header.first;

    for piece in pieces {
        let (group, bytes) = match piece {
            Piece::Valid(group) => relocate(old, *group, log_id, offset, chain, &mut window)?,
            Piece::New { first, end } => {
                let sequence = header.sequence;
                let place = GroupLocation { flags: 0, sequence, offset, durable: Lsn(0), chain };
                let group = supplied.group(*first, *end, log_id, place);
                (group.header, group.bytes.to_vec())
            }
        };

        if offset + group.len_on_disk() > new.groups_end() {
            return Err(Error::Mismatch {
                lsn: group.first.0,
                expected: format!("records that fit into a segment of {} bytes", new.len),
                found: format!("{} bytes at {offset}", group.len_on_disk()),
            });
        }

        assert_eq!(group.first, next, "a repaired segment has no gap");
        next = group.end();
        new.file.write_at(&bytes, offset)?;
        if group.count > 0 {
            offsets.push((group.first, offset));
        }
        chain = group.chain_after();
        offset += group.len_on_disk();
    }

    assert!(next >= in_use.sealed_end(), "the replacement has every record of the old file");

    // The caller renames the file next. Without the sync, a power cut could keep the rename and
    // lose the content, including the records that were intact.
    new.file.write_at(&header.encode(), 0)?;
    new.file.sync()?;
    Ok((new, offsets))
}

/// Plans the content of the repaired segment. Returns `None` if there is nothing to repair.
fn plan(
    in_use: &LiveSegment,
    supplied: &Supplied<'_>,
    is_missing: bool,
    done: &mut Repaired,
) -> Result<Option<Vec<Piece>>> {
    let segment = &in_use.segment;
    let header = &in_use.header;
    let end = in_use.sealed_end();
    let mut window = Window::new();
    let mut walk = Walk::new(header);
    let mut pieces = Vec::new();
    // A deleted file can still be read through its descriptor, but must be written again so that
    // the next recovery finds it.
    let mut is_corrupt = is_missing;

    // The error for the first corrupt range that the supplied records do not reach.
    let mut left = None;

    while let Some(step) = walk.step(&mut window.groups(segment, header), end) {
        match step {
            Step::Group(group) => {
                verify_group(&group, supplied, in_use, &mut window)?;
                pieces.push(Piece::Valid(group));
            }
            Step::Gap(gap) => {
                let first = gap.first;
                let behind = gap.end;
                if first < supplied.first || behind > supplied.end() {
                    let lsn = if first < supplied.first { first.0 } else { behind.0 - 1 };
                    let last = supplied.end().0.saturating_sub(1);
                    let error = Error::OutOfRange { lsn, first: supplied.first.0, last };
                    if first < supplied.end() && behind > supplied.first {
                        return Err(error);
                    }
                    // None of these records were supplied. That is an error only if the segment
                    // must be rewritten.
                    left = left.or(Some(error));
                    continue;
                }
                let proven = verify_gap(&gap, supplied, header.log_id)?;
                is_corrupt = true;
                done.places += 1;
                done.records += behind.0 - first.0;
                done.proven += if proven { behind.0 - first.0 } else { 0 };
                if first < behind {
                    pieces.push(Piece::New { first, end: behind });
                }
            }
        }
    }

    match (is_corrupt, left) {
        (true, Some(error)) => Err(error),
        (true, None) => Ok(Some(pieces)),
        (false, _) => Ok(None),
    }
}

/// Re-encodes a valid group for another offset and chain. Returns its header and its padded bytes.
///
/// # Errors
///
/// [`Error::Corruption`] if the group is no longer valid. A sector may fail between two reads.
pub(crate) fn relocate(
    segment: &Segment,
    group: GroupHeader,
    log_id: u64,
    offset: u64,
    chain: u64,
    window: &mut Window,
) -> Result<(GroupHeader, Vec<u8>)> {
    let len = usize::try_from(group.len_on_disk()).expect("a group was in memory");
    let mut bytes = window.bytes(segment, group.offset, len).to_vec();
    bytes.resize(len, 0);
    let body_len = usize::try_from(group.body_len).expect("a group was in memory");
    let body = &bytes[GROUP_HEADER_LEN..GROUP_HEADER_LEN + body_len];
    group.check_body(body).map_err(|error| {
        let first = group.first;
        let expected =
            format!("the group of position {first}, which was valid at the start of the repair");
        segment.corruption(group.offset, expected, error.to_string())
    })?;
    let moved = GroupHeader { offset, chain, ..group };
    bytes[..GROUP_HEADER_LEN].copy_from_slice(&moved.encode(log_id));
    Ok((moved, bytes))
}

/// Lets `write` create a durable file under a temporary name, and renames it to `name`, which must
/// not be open. The caller syncs the directory.
pub(crate) fn write_and_rename<T>(
    disk: &dyn Disk,
    name: &Path,
    write: impl FnOnce(&Path) -> Result<T>,
) -> Result<T> {
    let written = write_temporary(disk, name, write, |path| disk.rename(path, name))?;
    flush_name(disk, name)?;
    Ok(written)
}

/// Lets `write` create the temporary file for `name`, and `rename` put it into place.
///
/// The temporary file of an earlier attempt is removed first. It is also removed after a failure,
/// so that it does not keep a full disk full.
fn write_temporary<T>(
    disk: &dyn Disk,
    name: &Path,
    write: impl FnOnce(&Path) -> Result<T>,
    rename: impl FnOnce(&Path) -> Result<()>,
) -> Result<T> {
    let path = name.with_extension(REPLACEMENT);
    match disk.remove(&path) {
        Err(error) if !error.is_not_found() => return Err(error),
        _ => {}
    }
    let written = write(&path).and_then(|written| rename(&path).map(|()| written));
    // If the removal fails too, recovery removes the file.
    written.inspect_err(|_| drop(disk.remove(&path)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, Wal};
    use strandline_disk::SimulatedDisk;

    /// Regression: a sector failed between two reads, and the repaired segment got ones in place of
    /// a valid record.
    #[test]
    fn a_group_that_has_become_unreadable_is_not_copied() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new("/log");
        let (wal, _) = Wal::open(disk.clone(), dir, Options::default()).unwrap();
        let lsn = wal.append(&[7; 9000]).unwrap();
        wal.wait(lsn).unwrap();
        let state = wal.shared.lock();
        let active = state.core.segments().active();
        let (segment, header) = (&active.segment, &active.header);
        let group = Walk::new(header).read(&mut Window::new().groups(segment, header)).unwrap();
        let copy = || relocate(segment, group, header.log_id, 8192, 5, &mut Window::new());
        assert_eq!(copy().unwrap().0.offset, 8192);
        disk.make_unreadable(&segment.path, GROUPS_START + 4096);
        assert!(matches!(copy(), Err(Error::Corruption { .. })));
    }
}
