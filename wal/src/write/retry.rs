//! Limits how often failed writes are repeated in a new segment before the log is poisoned.
//!
//! A failed write is never repeated in place, because a later fsync can succeed without writing the
//! data. The log's `Core` asks `try_again` after each failure. If the answer is no, the log is
//! *poisoned*: it refuses appends until it is resumed or reopened.

use crate::Lsn;
use crate::format::group::Group;

/// How many consecutive writes without records may fail.
const METADATA_FAILURES_MAX: u32 = 2;

/// The recent write failures. A group with records is rewritten only once.
#[derive(Default)]
pub(super) struct RetryBudget {
    /// Records up to this LSN have already been rewritten.
    rewritten: Lsn,
    /// Failed writes without records since the last successful group or header.
    metadata_failures: u32,
}

impl RetryBudget {
    pub(super) fn write_succeeded(&mut self) {
        self.metadata_failures = 0;
    }

    /// Records a failure that affected the groups `failed`. The list is empty if only a segment
    /// header, a marker or zeros have failed. Returns whether another attempt is allowed.
    pub(super) fn try_again(&mut self, failed: &[Group]) -> bool {
        self.metadata_failures = if failed.is_empty() { self.metadata_failures + 1 } else { 0 };
        let is_repeated = failed.first().is_some_and(|group| group.header.first <= self.rewritten);
        if let Some(group) = failed.last() {
            self.rewritten = self.rewritten.max(Lsn(group.header.end().0 - 1));
        }
        !is_repeated && self.metadata_failures <= METADATA_FAILURES_MAX
    }

    /// Forgets the rewrites of records after `last`, whose LSNs will be assigned again.
    pub(super) fn truncate(&mut self, last: Lsn) {
        self.rewritten = self.rewritten.min(last);
    }
}
