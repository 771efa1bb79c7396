//! Times the request that a store's executor is running, and decides when it must be stopped.
//!
//! The executor reads no clock for this. Other threads look at its
//! [kill switch](strandline_redis::state::kill_switch) from time to time, and notice when they keep
//! finding the same request.

use std::sync::Mutex;
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_redis::state::kill_switch::{Cause, IDLE_TIME_MAX, Running, TIME_MAX};

use crate::sync::lock;

/// An executor is stalled once a request has run for this long. The group then refuses other
/// writes with `BUSY`.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// A request may run for this long although its client is gone or its node is shutting down.
pub(crate) const GRACE_TIME: Duration = Duration::from_secs(1);

/// A request that has not ended this long after it was stopped is stuck, for example in a read from
/// a hung disk.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);

/// The time between two looks counts for at most this much, so that a process which was suspended
/// does not blame the request.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A request, and the time for which it has been seen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sighting {
    pub(crate) running: Running,
    pub(crate) age: Duration,
    /// The time since its last progress.
    idle: Duration,
    at: Instant,
}

/// The circumstances of a request that decide how long it may run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Situation {
    /// Whether its client is gone, or its node has lost the leadership.
    pub(crate) is_abandoned: bool,
    /// Whether another node could take over the group, and the settings allow that.
    pub(crate) may_hand_over: bool,
}

impl Sighting {
    pub(crate) fn is_stalled(&self) -> bool {
        self.age >= STALLED_AFTER
    }

    /// Whether it has run for so long that it is stopped if its client is gone.
    pub(crate) fn is_past_grace_time(&self) -> bool {
        self.age >= GRACE_TIME
    }

    /// Whether only a restart will help, because the request has ignored every stop.
    pub(crate) fn is_stuck(&self) -> bool {
        self.age >= 2 * TIME_MAX
    }

    /// Returns why the request must be stopped now, if it must.
    pub(crate) fn cause(&self, situation: Situation) -> Option<Cause> {
        let causes = [
            (self.age >= TIME_MAX, Cause::TooSlow),
            (situation.may_hand_over && self.idle >= IDLE_TIME_MAX, Cause::NoProgress),
            (situation.is_abandoned && self.is_past_grace_time(), Cause::Abandoned),
        ];
        causes.into_iter().find_map(|(holds, cause)| holds.then_some(cause))
    }

    /// Whether the leader must hand over. A stop comes first, because it is cheaper, and because
    /// the request would otherwise be sent to the next leader and stall that too.
    pub(crate) fn needs_hand_over(&self, situation: Situation) -> bool {
        situation.may_hand_over && self.idle >= IDLE_TIME_MAX + STOP_TIME_MAX
    }
}

/// Remembers the request that was running at the last look.
#[derive(Debug, Default)]
pub(super) struct Watchdog(Mutex<Option<Sighting>>);

impl Watchdog {
    /// Takes the request that is running `now`, and returns how long it has been seen.
    pub(super) fn look(&self, running: Option<Running>, now: Instant) -> Option<Sighting> {
        let mut last = lock(&self.0);
        *last = running.map(|running| {
            let first = Sighting { running, age: Duration::ZERO, idle: Duration::ZERO, at: now };
            let before = last.filter(|last| last.running.request == running.request);
            let before = before.unwrap_or(first);

            let passed = now.saturating_duration_since(before.at).min(INTERVAL_MAX);
            let is_idle = before.running.progress == running.progress;
            let idle = if is_idle { before.idle + passed } else { Duration::ZERO };
            Sighting { running, age: before.age + passed, idle, at: now.max(before.at) }
        });
        *last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: Situation = Situation { is_abandoned: false, may_hand_over: false };
    const REPLICATED: Situation = Situation { may_hand_over: true, ..ALONE };
    const ABANDONED: Situation = Situation { is_abandoned: true, ..ALONE };

    /// Looks once a second, and returns the first second at which `is_due` holds.
    fn first_second(
        running: impl Fn(u64) -> (u64, u64),
        is_due: impl Fn(Sighting) -> bool,
    ) -> Option<u64> {
        let (watchdog, start) = (Watchdog::default(), Instant::now());
        (0..200).find(|second| {
            let (request, progress) = running(*second);
            let running = Running { request, client: None, origin: None, progress };
            is_due(watchdog.look(Some(running), start + Duration::from_secs(*second)).unwrap())
        })
    }

    #[test]
    fn a_request_without_progress_is_reported_then_stopped_and_then_its_leader_hands_over() {
        let when = |is_due: fn(Sighting) -> bool| first_second(|_| (1, 0), is_due);
        assert_eq!(when(|seen| seen.is_stalled()), Some(5));
        assert_eq!(when(|seen| seen.cause(REPLICATED) == Some(Cause::NoProgress)), Some(10));
        assert_eq!(when(|seen| seen.needs_hand_over(REPLICATED)), Some(12));
        assert_eq!(when(|seen| seen.is_stuck()), Some(120));

        assert_eq!(when(|seen| seen.cause(ALONE).is_some()), Some(60));
        assert_eq!(when(|seen| seen.needs_hand_over(ALONE)), None);
        assert_eq!(when(|seen| seen.cause(ABANDONED) == Some(Cause::Abandoned)), Some(1));
    }

    #[test]
    fn a_request_with_progress_may_run_until_the_time_limit() {
        let when = |is_due: fn(Sighting) -> bool| first_second(|second| (1, second), is_due);
        assert_eq!(when(|seen| seen.cause(REPLICATED).is_some()), Some(60));
        assert_eq!(when(|seen| seen.needs_hand_over(REPLICATED)), None);
    }

    #[test]
    fn neither_a_busy_executor_nor_a_suspended_process_is_stalled() {
        assert_eq!(first_second(|second| (second / 3, 0), |seen| seen.is_stalled()), None);

        let (watchdog, start) = (Watchdog::default(), Instant::now());
        let running = Some(Running { request: 1, client: None, origin: None, progress: 0 });
        watchdog.look(running, start);
        assert!(!watchdog.look(running, start + TIME_MAX).unwrap().is_stalled());
    }
}
