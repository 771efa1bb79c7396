//! Verifies the checksums of an open log, a little at a time.
//!
//! The scrub has no clock and no thread. The caller of [`Wal::scrub`](crate::Wal::scrub) controls
//! its rate. One pass reads the sealed segments from the oldest on, and then the durable part of
//! the active segment. A finding is kept until its range is repaired or trimmed.
//!
//! Recovery does not read the groups of sealed segments. Without a scrub, damage to them would be
//! found only when a reader needs the records.

use std::sync::Arc;

use crate::driver::Shared;
use crate::format::segment::{Segment, SegmentHeader};
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::segments::LiveSegment;
use crate::write::Core;
use crate::{Corruption, Error, Lsn, Result};

/// The smallest and the largest read, in bytes.
const SLICE_LEN: std::ops::RangeInclusive<u64> = 64 << 10..=1 << 20;

/// The result of one step of a scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scrub {
    /// The bytes of groups that were checked.
    pub bytes: u64,
    /// The current pass has checked all records before this LSN.
    pub position: Lsn,
    /// Whether the pass reached the end of the log. The next step starts a new pass.
    pub finished: bool,
    /// The corruption that this step found for the first time.
    pub corruptions: Vec<Corruption>,
}

/// The durable part of one segment.
pub(crate) struct ScrubRange {
    segment: Segment,
    header: SegmentHeader,
    /// The LSN after the last durable record.
    pub end: Lsn,
    /// Keeps a sealed segment from being recycled. `None` for the active segment.
    sealed: Option<Arc<LiveSegment>>,
}

impl ScrubRange {
    /// The segment that contains `lsn`, or the oldest one after it.
    pub(crate) fn at(core: &Core, lsn: Lsn) -> Option<Self> {
        let sealed = core.segments().sealed().iter().find(|live| live.sealed_end() > lsn).cloned();
        let live = sealed.as_deref().unwrap_or(core.segments().active());
        let end = live.end.unwrap_or(Lsn::MAX).min(core.durable().next());
        let segment = live.segment.clone();
        let header = live.header;
        let has_records = sealed.is_some() || (end > lsn && end > header.first);
        has_records.then_some(Self { segment, header, end, sealed })
    }
}

/// Implements [`Wal::scrub`](crate::Wal::scrub).
pub(crate) fn scrub(shared: &Shared, bytes: u64) -> Result<Scrub> {
    let mut cursor = shared.scrub_cursor();
    let mut done = Scrub::default();
    let slice = bytes.clamp(*SLICE_LEN.start(), *SLICE_LEN.end());

    while done.bytes < bytes.max(1) && !done.finished {
        let range = {
            let core = &shared.lock().core;
            if let Some(Error::Closed) = core.failure() {
                return Err(Error::Closed);
            }
            ScrubRange::at(core, cursor.map_or(Lsn(0), |(_, walk)| walk.next))
        };
        let Some(ScrubRange { segment, header, end, sealed }) = range else {
            *cursor = None;
            done.finished = true;
            break;
        };

        let mut walk = match *cursor {
            Some((sequence, walk)) if sequence == header.sequence => walk,
            _ => {
                // The open file stays readable after it is deleted, but a restart would miss it.
                if matches!(shared.disk.exists(&segment.path), Ok(false)) {
                    let path = segment.path.clone();
                    let found = "no such file".into();
                    let missing = Corruption { path, offset: 0, first: header.first, end, found };
                    report(shared, &header, missing, &mut done);
                }
                Walk::new(&header)
            }
        };

        // A window from an earlier step could hold blocks that have been written since.
        let mut window = Window::of_len(usize::try_from(slice).expect("a slice is small"));
        let mut groups = window.groups(&segment, &header);
        while done.bytes < bytes.max(1) {
            let from = walk.offset;
            let Some(step) = walk.step(&mut groups, end) else { break };
            if let Step::Gap(gap) = step {
                let path = segment.path.clone();
                let found = gap.error.to_string();
                let corruption =
                    Corruption { path, offset: gap.offset, first: gap.first, end: gap.end, found };
                report(shared, &header, corruption, &mut done);
            }
            done.bytes += (walk.offset - from).max(1);
        }

        done.position = walk.next;
        // After corruption at the end of the active segment, the offset of the next group is
        // unknown, so the pass ends here.
        done.finished = sealed.is_none() && walk.offset >= segment.len;
        *cursor = (!done.finished).then_some((header.sequence, walk));
    }
    Ok(done)
}

/// Records a finding in the segment with this header.
fn report(shared: &Shared, header: &SegmentHeader, corruption: Corruption, done: &mut Scrub) {
    // A segment that was dropped while it was being read is not corrupt.
    let is_live = shared.lock().core.segments().contains(header.sequence);
    if is_live && shared.scrub_state().record(&corruption) {
        done.corruptions.push(corruption);
    }
}
