//! What the log keeps: dropping its end, dropping its beginning, and the spares that come of it.
//!
//! That a segment was trimmed stands in the next header. Until that is durable the segment is a part of the log for whoever opens
//! it, so its file stays. It may be put to use again all the same, for its own new header says so: a log that has no room goes on by
//! that. But if this write fails it may be a [ghost](crate::recovery::tail_rewrite), which an opening has to write over. So that it need not write to every
//! file, only the [`REUSED_EARLY_MAX`] oldest segments are used so early.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};

use crate::disk::DurableWrite;
use crate::format::segment::{Segment, SegmentHeader};
use crate::wal::Shared;
use crate::write::core::{Core, InUse, Reach};
use crate::{Error, Lsn, Result};

/// So many of the oldest segments may be put to use again before a durable header says that they were trimmed. Whoever opens a log
/// relies on who wrote it for this: it is a part of the format.
pub(crate) const REUSED_EARLY_MAX: usize = 8;

/// The sequence that the [`REUSED_EARLY_MAX`] oldest of the `sealed` segments before `newest` lie below, and no other.
pub(crate) fn oldest_below(sealed: &VecDeque<Arc<InUse>>, newest: &SegmentHeader) -> u64 {
    sealed.get(REUSED_EARLY_MAX).map_or(newest, |next| &next.header).sequence
}

impl Core {
    /// Drops the records after `last`. Nothing may be in flight or pending.
    ///
    /// The next group opens a fresh segment whose header voids what was dropped; until it is durable
    /// a restart may bring the dropped records back.
    pub(crate) fn truncate(&mut self, last: Lsn) -> Result<()> {
        assert!(self.in_flight() == 0, "truncate waits for writes in flight");
        assert!(self.ready.is_empty() && self.filling.is_none(), "and for pending groups");
        if last >= self.last {
            return Ok(());
        }
        if last.next() < self.first() || last < self.trimmed {
            return Err(self.out_of_range(last));
        }
        while let Some(newest) = self.sealed.back() {
            if newest.header.first <= last {
                break;
            }
            let superseded = newest.ending_at(newest.header.first);
            self.sealed.pop_back();
            self.dropped.push(Arc::new(superseded));
        }
        if let Some(newest) = self.sealed.back()
            && self.active.header.first > last
        {
            let bounded = newest.ending_at(last.next());
            self.sealed.pop_back();
            self.sealed.push_back(Arc::new(bounded));
        }
        while self.recent.back().is_some_and(|group| group.header.end() > last.next()) {
            let dropped = self.recent.pop_back().expect("peeked just above");
            self.recent_size -= dropped.memory();
        }
        self.active.offsets.retain(|(first, _)| *first <= last);
        self.reach = Reach::ended();
        self.truncated.get_or_insert(self.active.header);
        // If nothing in it counts any more, the log goes on where it ends, not where that began.
        self.active.header.first = self.active.header.first.min(last.next());
        self.last = last;
        self.durable = self.durable.min(last);
        self.claimed = self.claimed.min(last);
        self.wanted = self.wanted.min(last);
        self.rewriting = self.rewriting.min(last);
        self.plan.end_segment();
        Ok(())
    }

    /// The error for a position that the log does not have.
    pub(crate) fn out_of_range(&self, lsn: Lsn) -> Error {
        Error::OutOfRange { lsn: lsn.0, first: self.first().0, last: self.last.0 }
    }

    /// Drops everything and begins anew at `first`. Nothing may be in flight or pending. Returns the
    /// write that makes it so, and what the log consisted of: its files must not be used for anything
    /// before that write is durable.
    pub(crate) fn reset(&mut self, first: Lsn) -> Option<(DurableWrite, Vec<Arc<InUse>>)> {
        assert!(self.in_flight() == 0 && !self.has_pending(), "reset waits for what is under way");
        if self.spares() == 0 {
            return None;
        }
        self.last = Lsn(first.0 - 1);
        self.durable = self.last;
        self.claimed = self.last;
        self.trimmed = self.last;
        self.wanted = Lsn(0);
        self.rewriting = Lsn(0);
        self.recent.clear();
        self.recent_size = 0;
        // What is sealed last ends where the new log begins: recovery frees what lies before that.
        let write = self.open_segment();
        self.plan.begin_segment();
        Some((write, self.sealed.drain(..).collect()))
    }

    /// The reset is durable: the files of the old log may become spares.
    pub(crate) fn finish_reset(&mut self, old: Vec<Arc<InUse>>) {
        let first = self.active.header.first;
        self.held.extend(old.into_iter().map(|in_use| Arc::new(in_use.ending_at(first))));
    }

    /// Drops sealed segments all of whose records are at or before `lsn`.
    pub(crate) fn trim(&mut self, lsn: Lsn) {
        let lsn = lsn.min(self.durable);
        while let Some(oldest) = self.sealed.front() {
            let end = oldest.end.expect("a sealed segment has an end");
            if end > lsn.next() {
                break;
            }
            self.trimmed = self.trimmed.max(Lsn(end.0 - 1));
            self.held.extend(self.sealed.pop_front());
        }
    }

    /// Turns trimmed segments that nobody reads any more into spares, and returns those whose files
    /// may be removed because there are spares enough.
    pub(crate) fn take_released(&mut self) -> Vec<Segment> {
        // Twice the wanted number absorbs a burst without making and removing files in turn.
        let spares_max = 2 * self.options.preallocated_segments + 2;
        let mut removable = Vec::new();
        let mut held = Vec::new();
        for in_use in std::mem::take(&mut self.held) {
            if InUse::is_read(&in_use) {
                held.push(in_use);
            } else if self.fits_as_spare(&in_use)
                && !self.awaits_header(&in_use)
                && self.spares.len() < spares_max
            {
                self.spares.push(in_use.segment.clone());
            } else if self.is_out_on_disk(&in_use) {
                removable.push(in_use.segment.clone());
            } else {
                held.push(in_use);
            }
        }
        self.held = held;
        removable
    }

    /// Whether a durable header says that this held segment was trimmed, or nothing in it counts. Only then its file may go: else
    /// the log would be found with a hole after a crash.
    fn is_out_on_disk(&self, held: &InUse) -> bool {
        let end = held.end.expect("a trimmed segment was sealed");
        end.0 <= self.trimmed_on_disk.0 + 1 || end <= held.header.first
    }

    /// Whether the file of this held segment will ever be put to use again.
    fn fits_as_spare(&self, held: &InUse) -> bool {
        held.segment.len == self.options.segment_size
    }

    /// Whether this held segment is neither among the oldest nor out of the log, by the last durable header.
    fn awaits_header(&self, held: &InUse) -> bool {
        held.header.sequence >= self.oldest_below && !self.is_out_on_disk(held)
    }

    /// The trimmed segments that nobody reads.
    fn unheld(&self) -> impl Iterator<Item = &Arc<InUse>> + Clone {
        self.held.iter().filter(|held| !InUse::is_read(held))
    }

    /// Whether trimmed segments give a spare when another header is durable, and none without.
    pub(crate) fn header_gives_spare(&self) -> bool {
        let mut fitting = self.unheld().filter(|held| self.fits_as_spare(held)).peekable();
        match fitting.peek() {
            Some(_) => fitting.all(|held| self.awaits_header(held)),
            None => self.header_makes_room(),
        }
    }

    /// Whether the files that go when another header is durable make room for a spare.
    fn header_makes_room(&self) -> bool {
        let goes = |held: &&Arc<InUse>| !self.is_out_on_disk(held);
        let going = self.unheld().filter(goes).map(|held| &held.segment);
        if self.is_at_cap_without(going.clone().count()) {
            return false;
        }
        if !self.is_full {
            return going.count() > 0;
        }
        // Others may take what is freed on a disk. A segment that is used again when it is trimmed is the safer way.
        going.map(|file| file.len).sum::<u64>() >= self.options.segment_size
            && !self.sealed.iter().any(|sealed| self.fits_as_spare(sealed))
    }

    /// How many spares the preparer should add.
    pub(crate) fn spares_missing(&self) -> usize {
        (self.options.preallocated_segments + 1)
            .max(self.spares_wanted)
            .saturating_sub(self.spares.len())
    }

    pub(crate) fn spares(&self) -> usize {
        self.spares.len()
    }
}

/// How many segments a reset tries to begin anew in: as many as a failed write is written to.
const RESET_ATTEMPTS: usize = 2;

impl Shared {
    /// See [`Wal::truncate`](crate::Wal::truncate).
    pub(crate) fn truncate(&self, last: Lsn) -> Result<()> {
        // Not in the middle of a repair, which writes segments anew without what was dropped.
        let _layout = self.layout.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.at_rest()?;
        state.core.truncate(last)?;
        state.waiters.settle_back(last);
        drop(state);
        self.scrubber().forget_after(last);
        Ok(())
    }

    /// See [`Wal::reset`](crate::Wal::reset).
    pub(crate) fn reset(self: &Arc<Self>, first: Lsn) -> Result<()> {
        assert!(first > Lsn(0), "positions are counted from 1");
        let _layout = self.layout.lock().unwrap_or_else(PoisonError::into_inner);
        let mut old = Vec::new();
        for attempt in 0..RESET_ATTEMPTS {
            let (write, rewrites) = loop {
                let mut state = self.at_rest()?;
                if attempt > 0 && state.core.last >= first {
                    // What was appended meanwhile was written elsewhere when the first segment failed: the log has begun anew.
                    state.core.finish_reset(old);
                    state.tell_background_worker();
                    return Ok(());
                }
                let rewrites = state.core.counters.rewrites;
                if let Some((write, sealed)) = state.core.reset(first) {
                    state.waiters.settle_at(Lsn(first.0 - 1));
                    old.extend(sealed);
                    break (write, rewrites);
                }
                drop(state);
                self.prepare().map_err(|error| match error.is_full() {
                    true => Error::Full { path: self.dir.clone() },
                    false => error,
                })?;
            };
            self.scrubber().forget_after(Lsn(first.0 - 1));
            // A failure is seen below.
            let _ = self.perform(write);
            self.settle_in_flight()?;
            let mut state = self.lock();
            if state.core.counters.rewrites == rewrites {
                state.core.finish_reset(old);
                state.tell_background_worker();
                return Ok(());
            }
        }
        let reason = "a log could not be begun anew".to_owned();
        Err(self.lock().core.failure().unwrap_or(Error::Poisoned { reason }))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::disk::SimulatedDisk;
    use crate::disk::simulated::{Fault, Survival};
    use crate::{Lsn, Options, Result, Wal};

    fn open(disk: &SimulatedDisk) -> Result<Wal> {
        let options = Options {
            segment_size: 64 << 10,
            preallocated_segments: 1,
            background: false,
            ..Options::default()
        };
        Ok(Wal::open(disk.mount(), Path::new("/log"), options)?.0)
    }

    /// Appends a segment's worth and waits for it.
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

    /// Lost: the whole log, refused as corrupt. The header that was the first to say what was trimmed could not
    /// be written, and the trimmed files went all the same.
    #[test]
    fn a_header_that_failed_lets_no_file_go() {
        let disk = SimulatedDisk::new(1);
        disk.set_survival(Survival::NOTHING);
        let wal = open(&disk).unwrap();
        for byte in 0..10 {
            fill(&wal, byte).unwrap();
        }
        wal.trim(wal.durable());
        wal.prepare(false).unwrap();
        assert!(wal.stats().segments_held > 0, "more than there are spares wanted");
        let header = wal.shared.lock().core.seal_active().unwrap();
        disk.fail_writes_from(disk.operations() + 1, 1);
        assert!(wal.shared.perform(header).is_err());
        wal.prepare(false).unwrap();
        disk.power_cut();
        drop(wal);
        let wal = open(&disk).unwrap();
        assert_eq!(contents(&wal).last(), Some(&9));
    }

    /// Each truncation left the file of the segment that was being written, and those before it that it dropped, to
    /// the next opening.
    #[test]
    fn files_of_truncated_segments_are_used_again() {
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

    /// A crash at every operation of a log that is truncated again and again: files of what was dropped stay as
    /// long as a crash may bring it back.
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
                // The last byte that was acknowledged, and the last one taken.
                let (mut acknowledged, mut taken) = (0, 0);
                let mut work = || -> Result<()> {
                    let wal = open(&disk)?;
                    fill(&wal, 1)?;
                    acknowledged = 1;
                    for byte in 2..9 {
                        taken = byte;
                        // At first more than there are spares wanted.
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
                let is_met = disk.operations() >= at;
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
                if !is_met {
                    break;
                }
            }
        }
    }
}
