//! After a failed write: everything from it on is laid out once more, from the log's own memory.

use super::flight::What;
use super::{Condition, Core, Reach};
use crate::Lsn;
use crate::format::group::Group;

/// So many headers and markers in a row may fail, and so many recovery points: they are written again elsewhere, like records.
const FAILED_ALONE_MAX: u32 = 2;

impl Core {
    /// Lays out everything from the failed write on once more, in a fresh segment.
    pub(super) fn rewrite(&mut self) {
        let Condition::Draining(error) = std::mem::replace(&mut self.condition, Condition::Running)
        else {
            return;
        };
        // Nothing more is written to the segment that failed.
        self.reach = Reach::ended();
        self.has_failed = true;
        let failed: Vec<Group> = self
            .in_flight
            .drain(..)
            .filter_map(|write| match write.what {
                What::Group(group) if group.header.count > 0 => Some(group),
                What::Group(_) | What::Header { .. } | What::RecoveryPoint => None,
            })
            .collect();
        let first = failed.first().map(|group| group.header.first);
        self.failed_alone = if first.is_some() { 0 } else { self.failed_alone + 1 };
        let is_again = first.is_some_and(|first| first <= self.rewriting);
        let is_too_often = self.failed_alone.max(self.points_failed) > FAILED_ALONE_MAX;
        // Continuing in another segment would leave a gap where the vanished one was.
        let has_vanished = matches!(error, crate::Error::Vanished { .. });
        if has_vanished || is_again || is_too_often || self.spares.is_empty() {
            self.condition = Condition::Poisoned(error);
            return;
        }
        self.counters.rewrites += 1;
        // What claimed it may be among what failed.
        self.claimed = Lsn(0);
        if let Some(group) = failed.last() {
            self.rewriting = self.rewriting.max(Lsn(group.header.end().0 - 1));
        }
        for group in failed.into_iter().rev() {
            self.active.offsets.retain(|(first, _)| *first < group.header.first);
            self.pending_size += group.body().len();
            self.ready.push_front(group.unseal(false));
        }
        self.plan_anew();
        let planned = self.pending().filter(|group| group.new_segment).count();
        if planned > self.spares.len() {
            self.condition = Condition::Poisoned(error);
        }
    }

    /// Plans the groups that wait, and what follows them, from a fresh segment on.
    fn plan_anew(&mut self) {
        self.plan.end_segment();
        self.unplanned_room = 0;
        self.plan_pending();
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

    /// Nothing but headers is written here, and each that fails is followed by one that does not.
    #[test]
    fn failures_that_were_overcome_do_not_add_up() {
        let disk = SimulatedDisk::new(1);
        let wal = open(&disk);
        for first in 10..16 {
            disk.fail_writes_from(disk.operations() + 1, 1);
            wal.reset(Lsn(first)).unwrap();
            wal.shared.prepare().unwrap();
        }
        assert_eq!(wal.stats().rewrites, 6);
    }

    /// Each fresh segment took its header and no recovery point, so the next one was tried: for as long as spares were made, and who
    /// waited was told nothing.
    #[test]
    fn recovery_points_that_always_fail_stop_the_log() {
        let wal = open(&SimulatedDisk::new(1));
        let shared = &wal.shared;
        wal.request(wal.append(b"waits").unwrap());
        for _ in 0..20 {
            let Some(write) = shared.lock().core.next_write() else { break };
            if write.offset == 0 {
                shared.perform(write).unwrap();
                continue;
            }
            assert_eq!(write.offset, SEGMENT_SIZE - 4096, "a recovery point");
            let source = std::io::Error::other("bad block");
            let error = Error::Io { operation: "write", path: "/log".into(), offset: 0, source };
            shared.lock().core.completed(write.id, Err(error));
            shared.prepare().unwrap();
        }
        assert!(matches!(shared.lock().core.failure(), Some(Error::Poisoned { .. })));
        assert_eq!(wal.stats().rewrites, 2);
    }
}
