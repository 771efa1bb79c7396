//! Drops the end of the log, or all of it.
//!
//! A Raft follower *truncates* its log to remove entries that conflict with the leader's, and
//! *resets* it after installing a snapshot. Neither overwrites a record. Both take effect on disk
//! through the header of a new segment, which names the LSN at which the log continues. A reset
//! writes that header at once, and a truncation leaves it to the next append.
//!
//! Both first wait until every record is acknowledged, so that no write in flight and no running
//! call of the owner's durability hook refers to an LSN that will be assigned again.

use super::Shared;
use super::closing::HEADER_ATTEMPTS;
use super::waiters::WakeReason;
use crate::{Error, Lsn, Result};

impl Shared {
    /// Implements [`Wal::truncate`](crate::Wal::truncate).
    pub(crate) fn truncate(&self, last: Lsn) -> Result<()> {
        // A concurrent repair would rewrite a segment from the records that it saw before.
        let _layout = self.lock_layout();
        let mut state = self.lock_quiescent()?;
        let end = state.core.last();
        state.core.truncate(last)?;
        if last >= end {
            // Nothing was dropped, so iterators can continue.
            return Ok(());
        }

        let tasks = state.waiters.rewind_to_at_most(last);
        drop(state);
        tasks.wake(WakeReason::Retry);
        self.forget_findings_after(last);
        Ok(())
    }

    /// Drops the scrub's findings after `last`. It first waits for a running step of the scrub,
    /// which could otherwise add a finding for a dropped record afterwards.
    fn forget_findings_after(&self, last: Lsn) {
        let _cursor = self.scrub_cursor();
        self.scrub_state().forget_after(last);
    }

    /// Implements [`Wal::reset`](crate::Wal::reset).
    pub(crate) fn reset(&self, first: Lsn) -> Result<()> {
        assert!(first > Lsn(0), "LSNs start at 1");
        let last = Lsn(first.0 - 1);
        let _layout = self.lock_layout();
        let mut old = Vec::new();
        let mut attempts = 0;
        let failed = || Error::Poisoned { reason: "the log could not be reset".into() };

        // Write the new header. If that fails, try again in another file.
        let mut state = loop {
            let mut state = self.lock_quiescent()?;
            if attempts > 0 && state.core.last() >= first {
                // The header failed, but an append has since started another segment at `first`.
                break state;
            }

            let rewrites = state.core.counters().rewrites;

            // `None` means that no preallocated segment is available for the header.
            let Some((write, sealed)) = state.core.reset(first) else {
                drop(state);
                let preallocated = self.preallocate_all();
                if self.lock().core.pool().len() > 0 {
                    // One segment is enough, even if the rest of the pool does not fit.
                    continue;
                }

                // After a failed attempt the records are already dropped in memory, so the error
                // must not be one that suggests an unchanged log.
                preallocated.map_err(|error| {
                    if attempts > 0 { failed() } else { self.space_error(error) }
                })?;
                continue;
            };

            let tasks = state.waiters.rewind_to(last);
            drop(state);
            tasks.wake(WakeReason::Retry);
            old.extend(sealed);
            self.forget_findings_after(last);

            // A failure shows in the rewrite counter.
            let _ = self.perform(write);
            let state = self.lock_idle()?;
            if state.core.counters().rewrites == rewrites {
                break state;
            }
            attempts += 1;
            if attempts == HEADER_ATTEMPTS {
                return Err(failed());
            }
        };

        // Only now may the old files be recycled. Before the new header was durable, a crash would
        // have recovered the old log from them.
        state.core.finish_reset(old);
        state.notify_worker();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::{SimulatedDisk, Survival};

    use crate::{Lsn, Options, Wal};

    /// Regression: trimmed files were removed although the header that recorded the trim had
    /// failed. The whole log was then refused as corrupt.
    #[test]
    fn a_failed_header_does_not_allow_trimmed_files_to_be_removed() {
        let disk = SimulatedDisk::new(1);
        disk.set_survival(Survival::NOTHING);
        let small = Options { segment_size: 64 << 10, background: false, ..Options::default() };
        let options = Options { preallocated_segments: 1, ..small };
        let open = || Wal::open(disk.mount(), "/log".as_ref(), options.clone()).unwrap().0;

        let wal = open();
        for byte in 0..10 {
            wal.wait(wal.append(&[byte; 40_000]).unwrap()).unwrap();
        }
        wal.trim(wal.durable());
        wal.prepare(false).unwrap();
        assert!(wal.stats().segments_held > 0, "more segments than the pool accepts");

        // Fail the header that would record the trim, and then give the log a chance to remove
        // files. It must still open after the power cut.
        let header = wal.shared.lock().core.seal_active().unwrap();
        disk.fail_writes_from(0, 1);
        assert!(wal.shared.perform(header).is_err());
        wal.prepare(false).unwrap();
        disk.power_cut();

        let wal = open();
        let mut reader = wal.reader(wal.first());
        let groups: Vec<_> = std::iter::from_fn(|| reader.next_records().unwrap()).collect();
        let (lsn, record) = groups.last().unwrap().iter().last().unwrap().unwrap();
        assert_eq!((lsn, record.payload), (Lsn(10), &[9; 40_000][..]));
    }
}
