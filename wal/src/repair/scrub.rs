//! Verification of an open log, a little at a time.
//!
//! Nothing here has a clock or a thread: whoever drives the log calls [`Wal::scrub`] with as many bytes
//! as may be read now, as often as it likes. That bounds the rate. The sealed segments are read, oldest
//! first, then the active one as far as it is durable, then it begins anew. What is corrupt is told
//! when it is met, and kept in [`Wal::damages`] until it is [repaired](Wal::repair) or trimmed.

use std::path::PathBuf;
use std::sync::PoisonError;

use crate::format::segment::{Segment, SegmentHeader};
use crate::recovery::walk::{Gap, Step, Walk};
use crate::recovery::window::Window;
use crate::wal::{Shared, Wal};
use crate::write::core::Core;
use crate::{Error, Lsn, Result};

/// How much is read at once, in bytes: at least, and at the most.
const SLICE_LEN: std::ops::RangeInclusive<u64> = 64 << 10..=1 << 20;

/// Damages kept at the most: more than that, and the disk is lost anyway.
const DAMAGES_MAX: usize = 1024;

/// A corrupt place of an open log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Corruption {
    /// The segment's file.
    pub path: PathBuf,
    /// Where in it, in bytes.
    pub offset: u64,
    /// The first position that cannot be read.
    pub first: Lsn,
    /// The position after the last one that cannot; the same as `first` if no record is hit.
    pub end: Lsn,
    /// What stands there.
    pub found: String,
}

/// What one step of a verification did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scrub {
    /// Bytes of groups that were checked.
    pub bytes: u64,
    /// Everything before this position has been checked in this round.
    pub position: Lsn,
    /// Whether the end of the log was reached: the next step begins anew.
    pub finished: bool,
    /// What was found corrupt, for the first time.
    pub damages: Vec<Corruption>,
}

/// Where a verification is.
pub(crate) struct Scrubber {
    /// In the segment of this sequence.
    at: Option<(u64, Walk)>,
    /// Found and not yet repaired, in the order of positions.
    damages: Vec<Corruption>,
}

impl Scrubber {
    pub(crate) fn new() -> Self {
        Self { at: None, damages: Vec::new() }
    }

    /// Whether this corruption was not known before, or not all of it.
    fn take(&mut self, corruption: &Corruption) -> bool {
        let known = self.damages.iter_mut().find(|other| {
            (other.first, other.offset, &other.path)
                == (corruption.first, corruption.offset, &corruption.path)
        });
        if let Some(known) = known {
            let has_grown = known.end < corruption.end;
            known.end = known.end.max(corruption.end);
            return has_grown;
        }
        if self.damages.len() >= DAMAGES_MAX {
            return false;
        }
        let place = self.damages.partition_point(|other| other.first <= corruption.first);
        self.damages.insert(place, corruption.clone());
        true
    }

    /// Whether it is known that this position cannot be read.
    pub(crate) fn is_lost(&self, lsn: Lsn) -> bool {
        self.damages.iter().any(|corruption| corruption.first <= lsn && lsn < corruption.end)
    }

    /// The log ends there now.
    pub(crate) fn forget_after(&mut self, last: Lsn) {
        self.damages.retain(|corruption| corruption.first <= last);
        self.damages
            .iter_mut()
            .for_each(|corruption| corruption.end = corruption.end.min(last.next()));
    }

    /// What lies before `end` and not before `first` has been repaired.
    pub(crate) fn forget(&mut self, first: Lsn, end: Lsn) {
        self.damages.retain(|corruption| corruption.first < first || corruption.end > end);
        // Offsets in a file that was replaced may be others.
        self.at = None;
    }
}

/// A segment, and up to where everything in it was durable.
pub(crate) struct Stretch {
    pub segment: Segment,
    pub header: SegmentHeader,
    pub end: Lsn,
    /// A sealed segment, which this keeps from being used for something else; none if it is written to.
    sealed: Option<std::sync::Arc<crate::write::core::InUse>>,
}

impl Core {
    /// The segment that holds `lsn`, or the oldest one after it.
    pub(crate) fn stretch(&self, lsn: Lsn) -> Option<Stretch> {
        let ends =
            |in_use: &crate::write::core::InUse| in_use.end.expect("a sealed segment has an end");
        if let Some(in_use) = self.sealed.iter().find(|in_use| ends(in_use) > lsn) {
            let (segment, header) = (in_use.segment.clone(), in_use.header);
            return Some(Stretch {
                segment,
                header,
                end: ends(in_use).min(self.durable().next()),
                sealed: Some(in_use.clone()),
            });
        }
        let end = self.durable().next();
        let (segment, header) = (self.active.segment.clone(), self.active.header);
        (end > lsn && end > header.first).then_some(Stretch { segment, header, end, sealed: None })
    }

    /// Whether the segment of this sequence is still a part of the log.
    fn holds(&self, sequence: u64) -> bool {
        self.active.header.sequence == sequence
            || self.sealed.iter().any(|in_use| in_use.header.sequence == sequence)
    }
}

impl Wal {
    /// Checks about so many `bytes` of the log's groups, from where the last step stopped: at least one
    /// group. Reads go past this log's own memory.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`]. Corruption is no error but a finding.
    pub fn scrub(&self, bytes: u64) -> Result<Scrub> {
        self.shared.scrub(bytes)
    }

    /// The position after the last one of the segment that holds `lsn`, as far as it is durable; none if
    /// no segment does.
    pub fn segment_end(&self, lsn: Lsn) -> Option<Lsn> {
        self.shared.lock().core.stretch(lsn).map(|stretch| stretch.end)
    }

    /// What verifications of this open log have found corrupt and nobody has repaired, ascending.
    pub fn damages(&self) -> Vec<Corruption> {
        let first = self.first();
        let mut scrubber = self.shared.scrubber();
        scrubber.damages.retain(|corruption| corruption.end > first || corruption.first >= first);
        scrubber.damages.clone()
    }
}

impl Shared {
    pub(crate) fn scrubber(&self) -> crate::sync::MutexGuard<'_, Scrubber> {
        self.scrubber.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn scrub(&self, bytes: u64) -> Result<Scrub> {
        let mut scrubber = self.scrubber();
        let mut done = Scrub::default();
        let slice = bytes.clamp(*SLICE_LEN.start(), *SLICE_LEN.end());
        while done.bytes < bytes.max(1) {
            let from = scrubber.at.map_or(Lsn(0), |(_, walk)| walk.next);
            let stretch = {
                let state = self.lock();
                if let Some(Error::Closed) = state.core.failure() {
                    return Err(Error::Closed);
                }
                state.core.stretch(from)
            };
            let Some(stretch) = stretch else {
                scrubber.at = None;
                done.finished = true;
                break;
            };
            let sequence = stretch.header.sequence;
            let mut walk = match scrubber.at {
                Some((at, walk)) if at == sequence => walk,
                _ => Walk::new(&stretch.header),
            };
            let Stretch { segment, header, end, .. } = &stretch;
            // Anew each time: what was read ahead before may have been written since.
            let mut window = Window::of_len(usize::try_from(slice).expect("a slice is small"));
            while done.bytes < bytes.max(1) {
                let from = walk.offset;
                let Some(step) = walk.step(segment, header, *end, &mut window) else { break };
                if let Step::Gap(gap) = step {
                    let corruption = corruption(segment, &gap);
                    // A segment that was dropped while it was being read is not corrupt.
                    let counts = self.lock().core.holds(sequence);
                    if counts && scrubber.take(&corruption) {
                        done.damages.push(corruption);
                    }
                }
                done.bytes += (walk.offset - from).max(1);
            }
            done.position = walk.next;
            if stretch.sealed.is_none() && walk.offset >= segment.len {
                // Behind corruption at the end of what there was. Where that goes on nobody knows: it is begun anew.
                scrubber.at = None;
                done.finished = true;
                break;
            }
            scrubber.at = Some((sequence, walk));
        }
        Ok(done)
    }
}

/// As others see it.
pub(crate) fn corruption(segment: &Segment, gap: &Gap) -> Corruption {
    Corruption {
        path: segment.path.clone(),
        offset: gap.offset,
        first: gap.first,
        end: gap.end,
        found: gap.refusal.to_string(),
    }
}
