//! Measures how long log entries wait for one stage, such as this node's disk or their commit.
//!
//! A timeout that follows measured syncs would come too late for the first slow ones. A [`Stage`]
//! therefore reports the age of the oldest entry that is still waiting.

use std::collections::VecDeque;

use crate::Index;

/// Work that has waited for this many microseconds is delayed.
pub const SLOW_AFTER_US: u64 = 100_000;

/// A disk that has completed no operation for this many microseconds counts as hung. Until then it
/// is only slow, and requests wait for it.
pub const HUNG_AFTER_US: u64 = 5_000_000;

/// The most samples of the log's end. Later entries count as being as old as the last sample.
const SAMPLES_MAX: usize = 1024;

/// How far a stage has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The last entry of the log.
    pub last: Index,
    /// The last entry that has passed the stage.
    pub done: Index,
    /// Changes with each smaller step, such as one of the syncs that a new segment needs.
    pub steps: u64,
    /// Whether something other than an entry waits for the stage, such as a vote.
    pub has_other_work: bool,
}

impl Position {
    /// The position of work without entries, which has `steps` for as long as it is awaited.
    pub fn of_steps(steps: Option<u64>) -> Self {
        Self { steps: steps.unwrap_or(0), has_other_work: steps.is_some(), ..Self::default() }
    }
}

/// The present wait for a stage. Both times are 0 if nothing waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wait {
    /// The age of the oldest work.
    pub waited_us: u64,
    /// The part of that time which has passed since the stage last made progress.
    pub silent_us: u64,
}

impl Wait {
    /// Whether the stage holds work up, but still makes progress.
    pub fn is_slow(self) -> bool {
        self.waited_us >= SLOW_AFTER_US && !self.is_hung()
    }

    /// Whether the stage has made no progress for [`HUNG_AFTER_US`].
    pub fn is_hung(self) -> bool {
        self.silent_us >= HUNG_AFTER_US
    }
}

/// Finds the [`Wait`] for one stage from a series of its positions.
#[derive(Debug, Default)]
pub struct Stage {
    /// The end of the log whenever it was seen to have grown, and that time. Oldest first.
    samples: VecDeque<(Index, u64)>,
    other_work_since_us: Option<u64>,
    previous: Position,
    progress_us: u64,
}

impl Stage {
    /// Takes the position at `now_us` on the steady clock.
    pub fn observe(&mut self, position: Position, now_us: u64) -> Wait {
        let Position { last, done, steps, has_other_work } = position;
        let previous = std::mem::replace(&mut self.previous, position);
        if (done, steps) != (previous.done, previous.steps) {
            self.progress_us = now_us;
        }

        // A new leader may have truncated the sampled entries.
        self.samples.truncate(self.samples.partition_point(|(index, _)| *index <= last));
        self.samples.drain(..self.samples.partition_point(|(index, _)| *index <= done));
        let sampled = self.samples.back().map_or(done, |(index, _)| *index);
        if last > sampled && self.samples.len() < SAMPLES_MAX {
            self.samples.push_back((last, now_us));
        }
        self.other_work_since_us =
            has_other_work.then(|| self.other_work_since_us.unwrap_or(now_us));

        let entry_us = self.samples.front().map(|(_, at_us)| *at_us);
        let since_us = entry_us.into_iter().chain(self.other_work_since_us).min().unwrap_or(now_us);
        Wait {
            waited_us: now_us.saturating_sub(since_us),
            silent_us: now_us.saturating_sub(since_us.max(self.progress_us)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_is_that_of_the_oldest_work_and_idle_time_does_not_count() {
        let mut stage = Stage::default();
        for (now_us, last, done, steps, has_other_work, waited_us, silent_us) in [
            (10, 5, 5, 0, false, 0, 0),
            (50, 6, 5, 0, false, 0, 0),
            (60, 8, 5, 0, false, 10, 10),
            // A sync that makes no entry durable is still progress.
            (70, 8, 5, 1, false, 20, 0),
            (80, 8, 6, 2, false, 20, 0),
            (90, 8, 6, 2, true, 30, 10),
            // The entries are truncated, but the vote still waits.
            (95, 6, 6, 2, true, 5, 5),
            (99, 6, 6, 2, false, 0, 0),
        ] {
            let position = Position { last: Index(last), done: Index(done), steps, has_other_work };
            assert_eq!(stage.observe(position, now_us), Wait { waited_us, silent_us }, "{now_us}");
        }
    }
}
