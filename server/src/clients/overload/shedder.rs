//! Decides when a node is overloaded, and which share of its connections it then serves.
//!
//! A queue that empties again is harmless, however long it was (Nichols and Jacobson, "Controlling
//! Queue Delay", 2012). Shedding therefore starts only when many connections have had a standing
//! queue for seconds. From then on, a feedback loop lowers the share while the admitted connections
//! still queue, and raises it otherwise. The module reads no clock.

/// Shedding starts when this many connections have a standing backlog. Fewer are bulk loaders, for
/// which backpressure is the right answer.
pub(super) const BACKLOGGED_MIN: usize = 16;
/// A queue must stand for this long before shedding starts.
pub(super) const STANDING_US: u64 = 2_000_000;
/// A queueing time counts towards overload once it is this many times the target.
pub(super) const OVERLOAD_FACTOR: u64 = 5;
/// Clients that wait for each reply have no backlog. They overload a node only if more than this
/// many of their requests wait at once.
const CROWD: u64 = 1024;
/// While shedding, the share falls if this many admitted connections are late. A single bulk loader
/// then cannot keep the node in that mode.
const LATE_MIN: u64 = 4;

/// The interval between decisions in normal operation, and while shedding.
const WATCH_WINDOW_US: u64 = 500_000;
const CONTROL_WINDOW_US: u64 = 50_000;
/// The share of connections that is served at first, and at worst.
const SHARE_FIRST: f64 = 0.8;
const SHARE_MIN: f64 = 0.01;
/// The factors by which the share changes per window, near the target and far from it.
const SMALL_STEP: f64 = 1.02;
const LARGE_STEP: f64 = 1.1;

/// The requests that a connection read at once, and how long they took.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cycle {
    pub(super) commands: u64,
    pub(super) duration_us: u64,
    /// The predicted queueing time of the requests that the client has sent since.
    pub(super) backlog_us: u64,
}

/// Sums over the cycles of one window. By Little's law, a sum of waiting times divided by the
/// window's length is the average number of waiters.
#[derive(Debug, Default)]
struct Window {
    began_us: u64,
    commands: u64,
    commands_waited_us: u64,
    /// The time in cycles that left a backlog above the target.
    late_us: u64,
    /// The time in cycles that took several times the target.
    slow_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct Shedder {
    window: Window,
    /// The share of the connections that is served, or `None` in normal operation.
    share: Option<f64>,
    /// The number of consecutive windows in which a crowd of connections waited.
    crowded_windows: u64,
    /// The last time at which any connection was shed.
    shed_at_us: u64,
}

impl Shedder {
    pub(super) fn share(&self) -> Option<f64> {
        self.share
    }

    /// Adds a cycle of an admitted connection. In normal operation only slow cycles matter.
    pub(super) fn observe(&mut self, cycle: Cycle, target_us: u64) {
        let window = &mut self.window;
        window.commands += cycle.commands;
        window.commands_waited_us += cycle.commands * cycle.duration_us;
        if cycle.backlog_us > target_us {
            window.late_us += cycle.duration_us;
        }
        if cycle.duration_us > OVERLOAD_FACTOR * target_us {
            window.slow_us += cycle.duration_us;
        }
    }

    /// Ends the window if it is due. `backlogged` counts the connections with a standing backlog.
    pub(super) fn advance(&mut self, now_us: u64, target_us: u64, backlogged: usize) {
        let length_us = now_us.saturating_sub(self.window.began_us);
        match self.share {
            _ if target_us == 0 => {
                self.share = None;
                self.crowded_windows = 0;
            }
            None if backlogged >= BACKLOGGED_MIN => self.start(now_us),
            None if length_us >= WATCH_WINDOW_US => {
                let is_crowded = self.window.slow_us / length_us > CROWD;
                self.crowded_windows = if is_crowded { self.crowded_windows + 1 } else { 0 };
                if self.crowded_windows * WATCH_WINDOW_US >= STANDING_US {
                    self.start(now_us);
                }
            }
            Some(share) if length_us >= CONTROL_WINDOW_US => {
                if share < 1.0 {
                    self.shed_at_us = now_us;
                }
                let share = (share * self.step(length_us, target_us)).clamp(SHARE_MIN, 1.0);
                let is_over = share >= 1.0 && now_us >= self.shed_at_us + STANDING_US;
                self.share = (!is_over).then_some(share);
            }
            _ => return,
        }
        self.window = Window { began_us: now_us, ..Window::default() };
    }

    fn start(&mut self, now_us: u64) {
        self.share = Some(SHARE_FIRST);
        self.crowded_windows = 0;
        self.shed_at_us = now_us;
    }

    /// Returns the factor by which the share should change.
    fn step(&self, length_us: u64, target_us: u64) -> f64 {
        let Window { commands, commands_waited_us, late_us, .. } = self.window;
        let mean_us = commands_waited_us / commands.max(1);
        let is_crowded = commands_waited_us / length_us > CROWD && mean_us > target_us;
        match (is_crowded || late_us / length_us >= LATE_MIN, mean_us) {
            (true, mean_us) if mean_us > 2 * target_us => 1.0 / LARGE_STEP,
            (true, _) => 1.0 / SMALL_STEP,
            (false, mean_us) if mean_us < target_us / 8 => LARGE_STEP,
            (false, _) => SMALL_STEP,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET_US: u64 = 20_000;
    const SECOND_US: u64 = 1_000_000;

    /// A node that serves a fixed number of requests per second, for clients with one request each.
    struct Model {
        shedder: Shedder,
        now_us: u64,
        per_second: u64,
    }

    impl Model {
        fn new(per_second: u64) -> Self {
            Self { shedder: Shedder::default(), now_us: 0, per_second }
        }

        /// Runs for `seconds` and returns the last latency.
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a count")]
        fn run(&mut self, connections: u32, seconds: u64) -> u64 {
            let (end_us, mut duration_us) = (self.now_us + seconds * SECOND_US, 0);
            while self.now_us < end_us {
                let admitted = (f64::from(connections) * self.shedder.share.unwrap_or(1.0)) as u64;
                duration_us = (admitted * SECOND_US / self.per_second).max(1000);
                self.finish_cycles(admitted, duration_us);
            }
            duration_us
        }

        fn finish_cycles(&mut self, count: u64, duration_us: u64) {
            self.now_us += duration_us;
            for _ in 0..count {
                self.shedder.observe(Cycle { commands: 1, duration_us, backlog_us: 0 }, TARGET_US);
            }
            self.shedder.advance(self.now_us, TARGET_US, 0);
        }
    }

    #[test]
    fn a_crowd_is_shed_down_to_the_target_and_the_node_recovers() {
        let mut model = Model::new(60_000);
        let latency_us = model.run(10_000, 10);
        assert!((TARGET_US * 3 / 4..TARGET_US * 5 / 4).contains(&latency_us), "{latency_us}");
        model.run(50, 6);
        assert_eq!(model.shedder.share(), None);
    }

    #[test]
    fn a_slow_machine_and_a_stall_are_not_overload() {
        let mut slow = Model::new(500);
        slow.run(200, 60);
        let mut stalled = Model::new(100_000);
        stalled.run(5000, 1);
        stalled.finish_cycles(5000, 10 * SECOND_US);
        stalled.run(5000, 1);
        assert_eq!((slow.shedder.shed_at_us, stalled.shedder.shed_at_us), (0, 0));
    }

    #[test]
    fn shedding_needs_many_backlogs_and_ends_on_a_slow_disk() {
        let mut model = Model::new(500);
        model.shedder.advance(1, TARGET_US, BACKLOGGED_MIN - 1);
        model.shedder.advance(2, 0, BACKLOGGED_MIN);
        assert_eq!(model.shedder.share(), None);
        model.shedder.advance(3, TARGET_US, BACKLOGGED_MIN);
        assert_eq!(model.shedder.share(), Some(SHARE_FIRST));
        model.run(50, 6);
        assert_eq!(model.shedder.share(), None);
    }
}
