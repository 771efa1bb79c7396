//! Limits how often failed writes are repeated in a new segment before the log is poisoned.

use crate::Lsn;
use crate::format::group::Group;

/// How many consecutive headers and markers may fail.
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

    /// Records a failure that affected the groups `failed`. Returns whether another attempt is
    /// allowed.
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

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::{Lsn, Options, Wal};
    use strandline_disk::SimulatedDisk;

    const SEGMENT_SIZE: u64 = 256 << 10;

    fn open(disk: &SimulatedDisk) -> Wal {
        let options =
            Options { segment_size: SEGMENT_SIZE, background: false, ..Options::default() };
        Wal::open(disk.mount(), Path::new("/log"), options).unwrap().0
    }

    /// Only headers are written here, and each failed one is followed by a successful one.
    #[test]
    fn separate_header_failures_do_not_add_up() {
        let disk = SimulatedDisk::new(1);
        let wal = open(&disk);
        for first in 10..16 {
            disk.fail_writes_from(disk.operations() + 1, 1);
            wal.reset(Lsn(first)).unwrap();
            wal.shared.preallocate_all().unwrap();
        }
        assert_eq!(wal.stats().rewrites, 6);
    }
}
