//! Delays a group briefly, so that the writers that were just acknowledged can join it.
//!
//! Threads that commit in a loop tend to split into two halves. While one half is being written,
//! the other waits, and is submitted just before the first half returns. Every commit then waits
//! for two writes. Delaying the group by a fraction of a write merges the halves, and every commit
//! waits for one.
//!
//! ```text
//! no delay  | 4 records | 4 others  | 4 records | 4 others  |
//! delay     | 8 records | . | 8 records | . | 8 records | .
//! ```
//!
//! If the acknowledged writers do not return, the delay was wasted and the next groups skip it,
//! with exponential backoff. This module only decides: the log's `Core` reports writes and the
//! time, and the thread that would submit the group does the waiting.

use std::time::Duration;

/// `delay = min(latency of the last write / LATENCY_DIVISOR, WAIT_MAX)`. That is 50 µs after a
/// write of 100 µs, and 250 µs after one of 2 ms.
const LATENCY_DIVISOR: u32 = 2;
const WAIT_MAX: Duration = Duration::from_micros(250);

/// The most groups that skip the delay after a wasted one.
const PAUSE_MAX: u32 = 256;

/// The current delay and its backoff.
#[derive(Debug, Default)]
pub(crate) struct CommitDelay {
    /// The number of records that the group will have if all acknowledged writers return. 0 if
    /// there is no delay.
    awaited: u32,
    until: Duration,
    /// Whether a thread has actually waited.
    has_begun: bool,
    /// How many groups skip the delay now, and how many did after the last wasted delay.
    pause: u32,
    pause_next: u32,
}

impl CommitDelay {
    /// Records that the last write in flight has completed after `took`. It acknowledged `answered`
    /// records, and `pending` records are waiting.
    pub(crate) fn completed(&mut self, now: Duration, took: Duration, answered: u32, pending: u32) {
        self.awaited = 0;
        if answered == 0 || pending == 0 {
            return;
        }
        if self.pause > 0 {
            self.pause -= 1;
            return;
        }
        self.awaited = answered.saturating_add(pending);
        self.until = now + (took / LATENCY_DIVISOR).min(WAIT_MAX);
    }

    /// The end of the delay for a group of `pending` records, if it is being delayed.
    pub(crate) fn until(&self, now: Duration, pending: u32) -> Option<Duration> {
        (pending < self.awaited && now < self.until).then_some(self.until)
    }

    /// Records that a thread waits out the delay.
    pub(crate) fn begin(&mut self) {
        self.has_begun = true;
    }

    /// Cancels the delay.
    pub(crate) fn end(&mut self) {
        self.awaited = 0;
    }

    /// Records that a group of `records` records is submitted.
    pub(crate) fn submitted(&mut self, records: u32) {
        let awaited = std::mem::take(&mut self.awaited);
        let has_waited = std::mem::take(&mut self.has_begun);
        if awaited == 0 || !has_waited {
            return;
        }
        // The delay has paid off if the group has at least 3/4 of the expected records. Otherwise
        // the next 1, 2, 4, ... groups skip it.
        if records >= awaited - awaited / 4 {
            self.pause_next = 0;
        } else {
            self.pause_next = (self.pause_next * 2).clamp(1, PAUSE_MAX);
            self.pause = self.pause_next;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{Options, Wal};
    use strandline_disk::SimulatedDisk;

    fn micros(count: u64) -> Duration {
        Duration::from_micros(count)
    }

    fn is_on(delay: &CommitDelay, now: u64, pending: u32) -> bool {
        delay.until(micros(now), pending).is_some()
    }

    #[test]
    fn a_group_waits_for_the_acknowledged_writers() {
        let mut delay = CommitDelay::default();
        assert!(!is_on(&delay, 0, 1), "no writer was acknowledged");

        // At 100 µs, a write of 100 µs acknowledges 4 records while 3 wait. The group is held until
        // it has 7 records, or until 150 µs.
        delay.completed(micros(100), micros(100), 4, 3);
        assert!(is_on(&delay, 101, 6));
        assert!(!is_on(&delay, 101, 7), "all writers have returned");
        assert!(!is_on(&delay, 150, 3), "half of a write has passed");
        delay.completed(micros(100), Duration::from_secs(1), 4, 3);
        assert!(!is_on(&delay, 350, 3));
    }

    #[test]
    fn a_single_writer_is_never_delayed() {
        let mut delay = CommitDelay::default();
        delay.completed(micros(100), micros(100), 1, 0);
        assert!(!is_on(&delay, 101, 1));
    }

    /// If no writer returns, only about a dozen of 1,000 groups are delayed.
    #[test]
    fn wasted_delays_back_off() {
        let mut delay = CommitDelay::default();
        let mut waited = 0_u32;

        // Submits `count` groups that have `comes` of the 8 expected records. Returns how many of
        // them were delayed.
        let mut wait = |delay: &mut CommitDelay, count: u32, comes: u32| {
            for _ in 0..count {
                delay.completed(micros(100), micros(100), 4, 4);
                waited += u32::from(is_on(delay, 101, 4));
                delay.begin();
                delay.submitted(comes);
            }
            std::mem::take(&mut waited)
        };
        assert!((5..20).contains(&wait(&mut delay, 1000, 4)));
        // Once the writers return again, one successful delay ends the backoff.
        wait(&mut delay, 256, 8);
        assert_eq!(wait(&mut delay, 100, 8), 100);
    }

    /// Two threads append in turn, and one was just acknowledged. No record can join a large group.
    #[test]
    fn a_large_group_is_not_delayed() {
        for (len, waits) in [(100, true), (600 << 10, false)] {
            let options =
                Options { background: false, segment_size_min: 4 << 20, ..Options::default() };
            let (wal, _) = Wal::open(SimulatedDisk::new(1), Path::new("/log"), options).unwrap();
            wal.prepare(false).unwrap();
            wal.wait(wal.append(b"first").unwrap()).unwrap();
            wal.append(&vec![1; len]).unwrap();
            let write = {
                let core = &mut wal.shared.lock().core;
                core.want(core.last());
                core.next_write().unwrap()
            };
            wal.append(&vec![2; len]).unwrap();
            let core = &mut wal.shared.lock().core;
            core.want(core.last());
            core.tick(micros(1_000_000));
            core.completed(write.id, Ok(()));
            assert_eq!(core.delay_until().is_some(), waits, "{len} bytes");
        }
    }
}
