//! Limits how often failed writes are repeated in a new segment before the log is poisoned.

use crate::Lsn;
use crate::format::group::Group;

/// How many consecutive headers and markers may fail. The same limit applies to tail hints.
const METADATA_FAILURES_MAX: u32 = 2;

/// The recent write failures. A group with records is rewritten only once.
#[derive(Default)]
pub(super) struct RetryBudget {
    /// Records up to this LSN have already been rewritten.
    rewritten: Lsn,
    /// Failed writes without records since the last successful group or header.
    metadata_failures: u32,
    /// Consecutive failed tail hints, whatever else was written between them.
    hint_failures: u32,
}

impl RetryBudget {
    pub(super) fn write_succeeded(&mut self) {
        self.metadata_failures = 0;
    }

    pub(super) fn hint_completed(&mut self, is_durable: bool) {
        self.hint_failures = if is_durable { 0 } else { self.hint_failures + 1 };
    }

    /// Records a failure that affected the groups `failed`. Returns whether another attempt is
    /// allowed.
    pub(super) fn try_again(&mut self, failed: &[Group]) -> bool {
        self.metadata_failures = if failed.is_empty() { self.metadata_failures + 1 } else { 0 };
        let is_repeated = failed.first().is_some_and(|group| group.header.first <= self.rewritten);
        if let Some(group) = failed.last() {
            self.rewritten = self.rewritten.max(Lsn(group.header.end().0 - 1));
        }
        !is_repeated && self.metadata_failures.max(self.hint_failures) <= METADATA_FAILURES_MAX
    }

    /// Forgets the rewrites of records after `last`, whose LSNs will be assigned again.
    pub(super) fn truncate(&mut self, last: Lsn) {
        self.rewritten = self.rewritten.min(last);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::disk::SimulatedDisk;
    use crate::{Error, Lsn, Options, Wal};

    const SEGMENT_SIZE: u64 = 256 << 10;

    fn open(disk: &SimulatedDisk) -> Wal {
        let (segment_size, tail_hint_interval) = (SEGMENT_SIZE, 16 << 10);
        let options =
            Options { segment_size, tail_hint_interval, background: false, ..Options::default() };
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

    /// Regression: every new segment accepted its header but not its tail hint, so the log tried
    /// one segment after another and the waiting caller never got an answer.
    #[test]
    fn repeatedly_failing_tail_hints_poison_the_log() {
        let wal = open(&SimulatedDisk::new(1));
        let shared = &wal.shared;
        wal.request(wal.append(b"waits").unwrap());
        for _ in 0..20 {
            let Some(write) = shared.lock().core.next_write() else { break };
            if write.offset == 0 {
                shared.perform(write).unwrap();
                continue;
            }
            assert_eq!(write.offset, SEGMENT_SIZE - 4096, "a tail hint");
            let source = std::io::Error::other("bad block");
            let error = Error::Io { operation: "write", path: "/log".into(), offset: 0, source };
            shared.lock().core.completed(write.id, Err(error));
            shared.preallocate_all().unwrap();
        }
        assert!(matches!(shared.lock().core.failure(), Some(Error::Poisoned { .. })));
        assert_eq!(wal.stats().rewrites, 2);
    }
}
