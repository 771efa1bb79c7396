//! A group waits, for a moment, for those who were just answered.
//!
//! Threads that write, wait and write again fall into two halves: while the records of one are made durable, the
//! other half waits, and goes as soon as the disk is free, just before the first half is back. So each waits for two
//! writes. If the group that would go at once waits until the others are back, which takes a fraction of a write, all
//! go together and wait for one.
//!
//! ```text
//! at once   | 4 records | 4 others  | 4 records | 4 others  |
//! gathered  | 8 records | . | 8 records | . | 8 records | .
//! ```
//!
//! Who was answered may as well not come back. Then the wait was in vain, and the next groups go at once: the more
//! of them the more often that happened in a row. All is a function of what it is told: time is passed in.

use std::time::Duration;

/// How long is waited at the most: this part of what the last write took, and never longer than this.
const PART: u32 = 2;
const WAIT_MAX: Duration = Duration::from_micros(250);

/// Groups that go at once after a wait in vain: doubled with each one in a row.
const PAUSE_MAX: u32 = 256;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Gathering {
    /// How many records the group comes to with those of who was just answered; 0 if nobody is waited for.
    awaited: u32,
    until: Duration,
    /// Whether anybody waited.
    has_begun: bool,
    /// Groups that go at once now, and after the next wait in vain.
    pause: u32,
    pause_next: u32,
}

impl Gathering {
    /// The last write in flight has ended, and took `took`: who had written `answered` records is free to go on, and
    /// `pending` wait.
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
        self.until = now + (took / PART).min(WAIT_MAX);
    }

    /// Until when a group of `pending` records waits for more, if it does.
    pub(crate) fn until(&self, now: Duration, pending: u32) -> Option<Duration> {
        (pending < self.awaited && now < self.until).then_some(self.until)
    }

    /// Somebody waits.
    pub(crate) fn begin(&mut self) {
        self.has_begun = true;
    }

    /// Nobody is waited for any more.
    pub(crate) fn end(&mut self) {
        self.awaited = 0;
    }

    /// A group of so many records goes.
    pub(crate) fn submitted(&mut self, records: u32) {
        let awaited = std::mem::take(&mut self.awaited);
        let has_waited = std::mem::take(&mut self.has_begun);
        if awaited == 0 || !has_waited {
            return;
        }
        // A few may be late: it was worth while all the same.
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
    use crate::disk::SimulatedDisk;
    use crate::{Options, Wal};

    fn micros(count: u64) -> Duration {
        Duration::from_micros(count)
    }

    fn is_on(gathering: &Gathering, now: u64, pending: u32) -> bool {
        gathering.until(micros(now), pending).is_some()
    }

    #[test]
    fn a_group_waits_until_those_who_were_answered_are_back() {
        let mut gathering = Gathering::default();
        assert!(!is_on(&gathering, 0, 1), "nobody was answered");
        gathering.completed(micros(100), micros(100), 4, 3);
        assert!(is_on(&gathering, 101, 6));
        assert!(!is_on(&gathering, 101, 7), "all are there");
        assert!(!is_on(&gathering, 150, 3), "half of a write has passed");
        gathering.completed(micros(100), Duration::from_secs(1), 4, 3);
        assert!(!is_on(&gathering, 350, 3));
    }

    #[test]
    fn who_writes_alone_is_never_kept() {
        let mut gathering = Gathering::default();
        gathering.completed(micros(100), micros(100), 1, 0);
        assert!(!is_on(&gathering, 101, 1));
    }

    /// Nobody comes back: after 1,000 writes a dozen groups have waited.
    #[test]
    fn what_is_in_vain_is_done_ever_more_seldom() {
        let mut gathering = Gathering::default();
        let mut waited = 0_u32;
        let mut wait = |gathering: &mut Gathering, count: u32, comes: u32| {
            for _ in 0..count {
                gathering.completed(micros(100), micros(100), 4, 4);
                waited += u32::from(is_on(gathering, 101, 4));
                gathering.begin();
                gathering.submitted(comes);
            }
            std::mem::take(&mut waited)
        };
        assert!((5..20).contains(&wait(&mut gathering, 1000, 4)));
        // They do again: the first time that it is tried is enough.
        wait(&mut gathering, 256, 8);
        assert_eq!(wait(&mut gathering, 100, 8), 100);
    }

    /// Two threads append in turn, and one of them was just answered. Nothing joins a large group, so it goes at once.
    #[test]
    fn a_large_group_waits_for_nobody() {
        for (len, waits) in [(100, true), (600 << 10, false)] {
            let options = Options { background: false, ..Options::default() };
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
            assert_eq!(core.gathers_until().is_some(), waits, "{len} bytes");
        }
    }
}
