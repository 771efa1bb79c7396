//! The progress of the [scrub](crate::Wal::scrub) and the corruption that it has found.
//!
//! The scrub verifies the checksums of an open log step by step, in `repair::scrub`, which adds its
//! findings here. A repair, a trim or a truncation removes them. `Wal::corruptions` reports them,
//! and readers consult them to avoid searching for a record that is known to be unreadable.

use std::path::PathBuf;

use crate::Lsn;
use crate::recovery::walk::Walk;

/// The most findings to keep. A disk with more than this needs replacing anyway.
const CORRUPTIONS_MAX: usize = 1024;

/// A corrupt range in an open log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Corruption {
    /// The segment file.
    pub path: PathBuf,
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// The first LSN that cannot be read.
    pub first: Lsn,
    /// The LSN after the last one that cannot be read. It equals `first` if no record is affected.
    pub end: Lsn,
    /// A description of what was found there.
    pub found: String,
}

/// The sequence number of the segment being scrubbed, and the position in it. `None` before a pass.
///
/// Its lock is held throughout a step of the scrub, including the disk reads. The findings are in
/// `ScrubState` under a separate lock, so that looking at them never waits for the disk.
pub(crate) type ScrubCursor = Option<(u64, Walk)>;

#[derive(Default)]
pub(crate) struct ScrubState {
    /// Corruption that has not been repaired, in LSN order.
    corruptions: Vec<Corruption>,
}

impl ScrubState {
    /// Records a finding. Returns whether any part of it is new.
    pub(crate) fn record(&mut self, found: &Corruption) -> bool {
        let known = self.corruptions.iter_mut().find(|other| {
            (other.first, other.offset, &other.path) == (found.first, found.offset, &found.path)
        });
        if let Some(known) = known {
            let has_grown = known.end < found.end;
            known.end = known.end.max(found.end);
            return has_grown;
        }
        if self.corruptions.len() >= CORRUPTIONS_MAX {
            return false;
        }
        let at = self.corruptions.partition_point(|other| other.first <= found.first);
        self.corruptions.insert(at, found.clone());
        true
    }

    /// Drops the findings that were trimmed from a log that now starts at `first`. Returns the
    /// rest.
    pub(crate) fn corruptions_from(&mut self, first: Lsn) -> Vec<Corruption> {
        self.corruptions.retain(|found| found.end > first || found.first >= first);
        self.corruptions.clone()
    }

    /// Whether `lsn` is known to be unreadable.
    pub(crate) fn is_lost(&self, lsn: Lsn) -> bool {
        self.corruptions.iter().any(|found| found.first <= lsn && lsn < found.end)
    }

    /// Drops the findings after `last`, where the log now ends.
    pub(super) fn forget_after(&mut self, last: Lsn) {
        self.corruptions.retain(|found| found.first <= last);
        for found in &mut self.corruptions {
            found.end = found.end.min(last.next());
        }
    }

    /// Drops the findings within the repaired range `first..end`.
    pub(crate) fn forget(&mut self, first: Lsn, end: Lsn) {
        self.corruptions.retain(|found| found.first < first || found.end > end);
    }
}
