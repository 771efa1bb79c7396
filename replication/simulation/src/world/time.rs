//! Virtual time: the event queue and the per-node clocks.
//!
//! A simulation never sleeps. Taking the next event from the queue advances the time to that event.
//! Events with equal times run in the order in which they were scheduled, so a run depends only on
//! its seed.
//!
//! Each node has a [`Clock`]. Clock rates differ by up to 30%, and wall clocks can jump.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A point in virtual time, in microseconds since the start of the run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

/// One millisecond in microseconds.
pub const MILLISECOND: u64 = 1000;
/// One second in microseconds.
pub const SECOND: u64 = 1_000_000;

impl Time {
    /// Returns the time `duration` microseconds later.
    #[must_use]
    pub fn after(self, duration: u64) -> Time {
        Time(self.0.checked_add(duration).expect("virtual time overflowed"))
    }

    /// Returns the microseconds elapsed since `earlier`.
    pub fn since(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl std::fmt::Display for Time {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:3}.{:06}", self.0 / SECOND, self.0 % SECOND)
    }
}

/// A queue of events ordered by virtual time.
#[derive(Debug)]
pub struct EventQueue<E> {
    /// The time, sequence number and slot of each pending event.
    order: BinaryHeap<Reverse<(Time, u64, usize)>>,
    /// The events. They are stored outside the heap because they are expensive to move.
    slots: Vec<Option<E>>,
    /// The unused slots.
    free: Vec<usize>,
    /// The number of events ever scheduled.
    count: u64,
    /// The time of the last event taken. No pending event is earlier.
    now: Time,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self {
            order: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            count: 0,
            now: Time::default(),
        }
    }
}

impl<E> EventQueue<E> {
    /// Returns the current virtual time.
    pub fn now(&self) -> Time {
        self.now
    }

    /// Schedules an event at `time`, or now if that time has passed.
    pub fn at(&mut self, time: Time, event: impl Into<E>) {
        self.count += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        assert!(self.slots[slot].is_none(), "a pending event would be overwritten");
        self.slots[slot] = Some(event.into());
        self.order.push(Reverse((time.max(self.now), self.count, slot)));
    }

    /// Schedules an event `duration` microseconds from now.
    pub fn after(&mut self, duration: u64, event: impl Into<E>) {
        self.at(self.now.after(duration), event);
    }

    /// Removes the next event and advances the time to it.
    pub fn take_next(&mut self) -> Option<E> {
        let Reverse((time, _, slot)) = self.order.pop()?;
        assert!(time >= self.now, "time does not run backward");
        self.now = time;
        self.free.push(slot);
        self.slots[slot].take()
    }
}

/// A node's monotonic clock and wall clock.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The clock's rate, where 1000 is true time.
    rate: u32,
    /// The wall clock's offset in milliseconds.
    ahead_ms: i64,
    /// The least and the greatest value that `ahead_ms` has had.
    extremes_ms: (i64, i64),
}

/// The wall clock at the start of a run: a day in June 2025.
const EPOCH_MS: i64 = 1_750_000_000_000;

impl Clock {
    /// Creates a clock with the given rate, where 1000 is true time.
    pub fn new(rate: u32) -> Self {
        assert!((500..=2000).contains(&rate), "the clock rate is out of range");
        Self { rate, ahead_ms: 0, extremes_ms: (0, 0) }
    }

    /// Converts a duration on this clock to true microseconds.
    pub fn duration(&self, duration: u64) -> u64 {
        duration * 1000 / u64::from(self.rate)
    }

    /// Reads the monotonic clock in microseconds. Readings of different nodes are not comparable.
    pub fn steady_us(&self, now: Time) -> u64 {
        // The first term gives clocks with different rates different origins.
        u64::from(self.rate) * SECOND + now.0 * u64::from(self.rate) / 1000
    }

    /// Reads the wall clock in milliseconds since the Unix epoch.
    pub fn wall_ms(&self, now: Time) -> u64 {
        let passed = i64::try_from(now.0 * u64::from(self.rate) / 1_000_000).unwrap_or(i64::MAX);
        u64::try_from(EPOCH_MS.saturating_add(passed).saturating_add(self.ahead_ms)).unwrap_or(0)
    }

    /// Moves the wall clock forward or backward.
    pub fn jump(&mut self, by_ms: i64) {
        self.ahead_ms = self.ahead_ms.saturating_add(by_ms);
        let (least_ms, greatest_ms) = self.extremes_ms;
        self.extremes_ms = (least_ms.min(self.ahead_ms), greatest_ms.max(self.ahead_ms));
    }

    /// Undoes all jumps of the wall clock.
    pub fn correct(&mut self) {
        self.ahead_ms = 0;
    }

    /// Returns the furthest that jumps have ever put the wall clock behind, as a negative number,
    /// and ahead.
    pub fn extreme_errors_ms(&self) -> (i64, i64) {
        self.extremes_ms
    }

    /// Reads a wall clock that is always right.
    pub fn true_ms(now: Time) -> u64 {
        Self::new(1000).wall_ms(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_run_by_time_and_then_in_scheduling_order() {
        let mut queue = EventQueue::<&str>::default();
        queue.after(20, "late");
        queue.after(10, "first");
        queue.after(10, "second");
        assert_eq!(queue.take_next(), Some("first"));
        assert_eq!(queue.now(), Time(10));
        // An event scheduled in the past runs now.
        queue.at(Time(3), "missed");
        assert_eq!(queue.take_next(), Some("second"));
        assert_eq!(queue.take_next(), Some("missed"));
        assert_eq!(queue.now(), Time(10));
        assert_eq!(queue.take_next(), Some("late"));
        assert_eq!(queue.take_next(), None);
    }

    #[test]
    fn a_fast_clock_ticks_early_and_a_wall_clock_jumps() {
        let mut clock = Clock::new(1300);
        assert_eq!(clock.duration(13_000), 10_000);
        let before = clock.wall_ms(Time(SECOND));
        assert_eq!(clock.wall_ms(Time(2 * SECOND)) - before, 1300);
        clock.jump(-3_600_000);
        assert_eq!(clock.wall_ms(Time(SECOND)), before - 3_600_000);
    }
}
