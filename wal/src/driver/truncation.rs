//! Drops the end of the log, or all of it.

use super::Shared;
use super::closing::HEADER_ATTEMPTS;
use crate::{Error, Lsn, Result};

impl Shared {
    /// Implements [`Wal::truncate`](crate::Wal::truncate).
    pub(crate) fn truncate(&self, last: Lsn) -> Result<()> {
        // A concurrent repair would rewrite a segment from the records that it saw before.
        let _layout = self.lock_layout();
        let mut state = self.lock_quiescent()?;
        state.core.truncate(last)?;
        state.waiters.rewind_to_at_most(last);
        drop(state);
        self.forget_findings_after(last);
        Ok(())
    }

    /// Drops what the scrub has found in records that are gone, even in a step that is running.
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

        let mut state = loop {
            let mut state = self.lock_quiescent()?;
            if attempts > 0 && state.core.last() >= first {
                // The header failed, but an append has since started another segment at `first`.
                break state;
            }

            let rewrites = state.core.counters().rewrites;
            let Some((write, sealed)) = state.core.reset(first) else {
                drop(state);
                let preallocated = self.preallocate_all();
                if self.lock().core.pool().len() > 0 {
                    // One segment is enough, even if the rest of the pool does not fit.
                    continue;
                }

                preallocated.map_err(|error| {
                    if attempts > 0 {
                        // The first attempt has already dropped the records.
                        failed()
                    } else if error.is_full() {
                        Error::Full { path: self.dir.clone() }
                    } else {
                        error
                    }
                })?;
                continue;
            };

            state.waiters.rewind_to(last);
            drop(state);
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

        state.core.finish_reset(old);
        state.notify_worker();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::{Lsn, Options, Result, Wal};
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::{Fault, Survival};

    fn open(disk: &SimulatedDisk) -> Result<Wal> {
        let options = Options {
            segment_size: 64 << 10,
            preallocated_segments: 1,
            background: false,
            ..Options::default()
        };
        Ok(Wal::open(disk.mount(), Path::new("/log"), options)?.0)
    }

    /// Appends a record that takes most of a segment, and waits for it.
    fn fill(wal: &Wal, byte: u8) -> Result<()> {
        let lsn = wal.append(&[byte; 40_000])?;
        wal.wait(lsn)
    }

    /// The first byte of each record.
    fn contents(wal: &Wal) -> Vec<u8> {
        let mut found = Vec::new();
        let mut reader = wal.reader(wal.first());
        while let Some(records) = reader.next_records().unwrap() {
            found.extend(records.iter().map(|record| record.unwrap().1.payload[0]));
        }
        found
    }

    /// Regression: trimmed files were removed although the header that recorded the trim had
    /// failed. The whole log was then refused as corrupt.
    #[test]
    fn a_failed_header_does_not_allow_trimmed_files_to_be_removed() {
        let disk = SimulatedDisk::new(1);
        disk.set_survival(Survival::NOTHING);
        let wal = open(&disk).unwrap();
        for byte in 0..10 {
            fill(&wal, byte).unwrap();
        }
        wal.trim(wal.durable());
        wal.prepare(false).unwrap();
        assert!(wal.stats().segments_held > 0, "more segments than the pool accepts");
        let header = wal.shared.lock().core.seal_active().unwrap();
        disk.fail_writes_from(disk.operations() + 1, 1);
        assert!(wal.shared.perform(header).is_err());
        wal.prepare(false).unwrap();
        disk.power_cut();
        drop(wal);
        let wal = open(&disk).unwrap();
        assert_eq!(contents(&wal).last(), Some(&9));
    }

    /// Regression: the files that a truncation emptied were not reused until the next restart.
    #[test]
    fn files_of_truncated_segments_are_recycled() {
        let disk = SimulatedDisk::new(1);
        let wal = open(&disk).unwrap();
        fill(&wal, 0).unwrap();
        for byte in 1..30 {
            for _ in 0..1 + byte % 3 {
                fill(&wal, byte).unwrap();
            }
            wal.truncate(Lsn(1)).unwrap();
            wal.prepare(false).unwrap();
            let count = disk.files().len();
            assert!(count < 12, "{count} files after {byte} truncations");
        }
    }

    /// Crashes a log that is truncated repeatedly, at every operation. The files of dropped records
    /// must stay as long as a crash can bring those records back.
    #[test]
    fn truncated_segments_come_back_whole_or_not_at_all() {
        for (fault, survival) in [
            (Fault::PowerCut, Survival::NOTHING),
            (Fault::PowerCut, Survival::of(500)),
            (Fault::Kill, Survival::NOTHING),
            (Fault::Eio, Survival::of(500)),
        ] {
            for at in 1.. {
                let disk = SimulatedDisk::new(at);
                disk.set_survival(survival);
                disk.fail_at(at, fault);
                // The fill byte of the last acknowledged record, and of the last accepted one.
                let (mut acknowledged, mut taken) = (0, 0);
                let mut work = || -> Result<()> {
                    let wal = open(&disk)?;
                    fill(&wal, 1)?;
                    acknowledged = 1;
                    for byte in 2..9 {
                        taken = byte;
                        // The first round drops more segments than the pool accepts.
                        for _ in 0..if byte == 2 { 6 } else { 2 } {
                            fill(&wal, byte)?;
                        }
                        acknowledged = byte;
                        wal.truncate(Lsn(1))?;
                        wal.prepare(false)?;
                    }
                    Ok(())
                };
                let _ = work();
                let was_injected = disk.operations() >= at;
                disk.clear_faults();
                if disk.restart().is_none() {
                    disk.power_cut();
                }
                let wal = open(&disk).unwrap_or_else(|error| panic!("{fault:?} at {at}: {error}"));
                let found = contents(&wal);
                let what = format!("{fault:?} at {at}: {found:?} of {acknowledged} to {taken}");
                assert!(found.first() == Some(&1) || acknowledged == 0, "{what}");
                let mut others = found.iter().skip(1);
                assert!(others.all(|byte| (acknowledged..=taken).contains(byte)), "{what}");
                if !was_injected {
                    break;
                }
            }
        }
    }
}
