//! Tells a proposer or a reader whether its request may wait any longer.
//!
//! The caller keeps the time and sleeps. Its request is late once its timeout has passed, counted
//! from the last delay that excuses it:
//!
//! ```text
//! time left = timeout - min(age of the request, time since that delay)
//! ```
//!
//! With a timeout of 10 s, a request of 12 s in a group that was last delayed 3 s ago has 7 s left.

use std::time::Duration;

use strandline_disk::canary;

use crate::group::{NodeId, Refusal};

/// A full link or slow disks excuse a request only up to this age. Other traffic could otherwise
/// keep it waiting for ever.
const DELAYED_MAX: Duration = Duration::from_secs(30);

/// A read waits at most this long beyond its timeout, because giving it up does no harm.
const READ_EXTENSION_MAX: Duration = Duration::from_secs(60);

/// How often the retries of a write that is older than `DELAYED_MAX` may start again. A write that
/// deposes every leader would otherwise be repeated for ever.
const RESTARTS_MAX: u32 = 2;

/// A reason why requests are slow although their group makes progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// Slow work is in progress, such as a script or a large write.
    Busy,
    /// A link to the leader or to a follower is saturated.
    Congested,
    /// The disk of a member is slow.
    SlowDisk,
    /// Writes are waiting for the other members, for any reason.
    Backlog,
}

impl Delay {
    /// Every kind of delay.
    pub const ALL: [Delay; 4] = [Self::Busy, Self::Congested, Self::SlowDisk, Self::Backlog];
}

/// The part that holds a node's requests up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// The disk of this node has made no progress for [`HUNG_AFTER_US`](crate::HUNG_AFTER_US).
    #[error("the disk of node {0} does not complete its reads or writes")]
    HungDisk(NodeId),
    /// The syncs of this node are slow.
    #[error("the disk of node {0} is slow")]
    SlowDisk(NodeId),
    /// The reads, flushes or compactions of this node are slow.
    #[error("node {0} is behind, because its disk is slow to read or to flush")]
    SlowStore(NodeId),
}

/// The delays of a group and their cause, as one node sees it at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct DelayReport {
    pub(super) since: [Option<Duration>; Delay::ALL.len()],
    pub(super) cause: Option<Cause>,
}

impl DelayReport {
    /// Returns the part that holds requests up, if one does.
    pub fn cause(&self) -> Option<Cause> {
        self.cause
    }

    /// Replaces a refusal that names only a symptom by a hung disk, if that is its cause.
    pub fn explain(&self, refusal: Refusal) -> Refusal {
        match (self.cause, &refusal) {
            (
                Some(Cause::HungDisk(node)),
                Refusal::NoLeader | Refusal::NoQuorum | Refusal::Overloaded,
            ) => Refusal::HungDisk(node),
            _ => refusal,
        }
    }

    /// Like [`explain`](Self::explain), for a request that has timed out. If it was waiting for a
    /// slow part, the majority is not to blame.
    pub fn diagnose(&self, refusal: Refusal) -> Refusal {
        match (self.explain(refusal), self.cause) {
            (Refusal::NoQuorum | Refusal::Overloaded, Some(cause))
                if !canary!("group/slow-disk-blames-majority") =>
            {
                Refusal::NotReady(cause.to_string())
            }
            (refusal, _) => refusal,
        }
    }

    /// Returns the time since `delay` was last noted, or `None` if it never was.
    pub fn since(&self, delay: Delay) -> Option<Duration> {
        self.since[delay as usize]
    }

    /// Adds that `delay` was noted this long `ago`.
    pub fn note(&mut self, delay: Delay, ago: Duration) {
        let since = &mut self.since[delay as usize];
        *since = Some(since.map_or(ago, |known| known.min(ago)));
    }

    /// Returns the time since the last of `delays` that excuses a request of this `age`.
    pub fn since_excused(&self, delays: &[Delay], age: Duration) -> Option<Duration> {
        let excuses = |delay: &&Delay| **delay == Delay::Busy || age < DELAYED_MAX;
        delays.iter().filter(excuses).filter_map(|delay| self.since(*delay)).min()
    }
}

/// The timeout of one request, and the delays that extend it.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    timeout: Duration,
    delays: &'static [Delay],
    age_max: Duration,
    restarts: u32,
}

impl Deadline {
    /// Returns a deadline that follows `delays`.
    pub fn new(timeout: Duration, delays: &'static [Delay]) -> Self {
        Self { timeout, delays, age_max: Duration::MAX, restarts: 0 }
    }

    /// Returns the deadline of a read, which follows all delays for up to a minute.
    pub fn of_read(timeout: Duration) -> Self {
        let age_max = timeout.saturating_add(READ_EXTENSION_MAX);
        Self { age_max, ..Self::new(timeout, &Delay::ALL) }
    }

    /// Returns how long a request of this `age` may wait before it asks again, or `None` if it must
    /// be given up.
    pub fn left(&self, age: Duration, report: &DelayReport) -> Option<Duration> {
        let counted = report.since_excused(self.delays, age).map_or(age, |since| since.min(age));
        let left = self.timeout.saturating_sub(counted).min(self.age_max.saturating_sub(age));
        (!left.is_zero()).then_some(left)
    }

    /// Returns whether the time for the retries of a refused write starts again, because a delay has
    /// taken some of it since it last `started`. It would otherwise be missing for the election.
    pub fn restarts(&mut self, age: Duration, started: Duration, report: &DelayReport) -> bool {
        let restarts = self.restarts < RESTARTS_MAX
            && report.since_excused(self.delays, age).is_some_and(|since| since < started);

        // An election on slow disks takes many attempts, which `DELAYED_MAX` already limits.
        self.restarts += u32::from(restarts && age >= DELAYED_MAX);
        restarts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn report(delay: Delay, seconds: u32) -> DelayReport {
        let mut report = DelayReport::default();
        report.note(delay, SECOND * seconds);
        report
    }

    #[test]
    fn the_timeout_counts_from_the_last_delay_that_excuses_the_request() {
        let write = Deadline::new(SECOND * 10, &Delay::ALL);
        let fixed = Deadline::new(SECOND * 10, &[Delay::Busy]);
        let read = Deadline::of_read(SECOND * 10);
        for (deadline, age, delay, ago, left) in [
            (write, 4, Delay::Busy, 5, Some(6)),
            (write, 12, Delay::SlowDisk, 3, Some(7)),
            (write, 12, Delay::SlowDisk, 10, None),
            (fixed, 12, Delay::SlowDisk, 3, None),
            (write, 30, Delay::SlowDisk, 3, None),
            (write, 500, Delay::Busy, 3, Some(7)),
            (read, 68, Delay::Busy, 3, Some(2)),
            (read, 70, Delay::Busy, 0, None),
        ] {
            let found = deadline.left(SECOND * age, &report(delay, ago));
            assert_eq!(found, left.map(|left| SECOND * left), "{age} s, {delay:?} {ago} s ago");
        }
    }

    #[test]
    fn the_retries_of_an_old_write_start_again_only_twice() {
        let mut deadline = Deadline::new(SECOND, &Delay::ALL);
        let busy = report(Delay::Busy, 1);
        assert!(!deadline.restarts(SECOND * 5, SECOND, &busy));

        let restarts =
            [5, 9, 20, 30, 40, 50].map(|age| deadline.restarts(SECOND * age, SECOND * 2, &busy));
        assert_eq!(restarts, [true, true, true, true, true, false]);
    }
}
