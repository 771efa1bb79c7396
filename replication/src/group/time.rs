//! Tracks the leader's wall clock on followers.
//!
//! The leader stamps each entry with its own wall clock. A follower must use the same clock when it
//! reads, or a key could be expired on one node and live on another. The leader therefore sends its
//! time regularly, and each follower keeps the offset from its own monotonic clock. A message
//! always arrives late, so the largest recent offset is the most accurate one.
//! ```text
//! sample      = leader's wall clock in the message - own steady clock on arrival
//! leader time = own steady clock + max(samples of the last one to two seconds)
//! ```

use super::NodeId;

/// The interval at which the leader sends its time.
const BROADCAST_INTERVAL_US: u64 = 200_000;

/// A sample counts for one to two windows. One delayed message then does no harm, and a leader's
/// clock that was set back is still followed.
const WINDOW_US: u64 = 1_000_000;

/// If the leader's clock seems to have gone back by less than this, the cause may be network delay.
/// The follower's estimate then runs at half speed until it agrees, and so never goes backwards. A
/// larger step is followed at once.
const SLEW_MAX_MS: i64 = 10_000;

/// The driver's clocks, read after the input arrived.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// Microseconds on a clock that is never set and keeps running while the system sleeps.
    pub steady_us: u64,
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// The offset between the leader's wall clock and this node's steady clock.
#[derive(Debug, Default)]
pub(super) struct LeaderClock {
    /// `None` while this node leads or has received no time.
    samples: Option<Samples>,
    last_broadcast_us: Option<u64>,
}

#[derive(Debug)]
struct Samples {
    leader: NodeId,
    /// The offset in use, which follows the larger of the two maxima.
    offset_ms: i64,
    window_start_us: u64,
    /// The largest offsets in this window and in the previous one.
    current_max_ms: i64,
    previous_max_ms: i64,
    last_sample_us: u64,
}

impl LeaderClock {
    pub(super) fn offset_ms(&self) -> Option<i64> {
        self.samples.as_ref().map(|samples| samples.offset_ms)
    }

    pub(super) fn follows(&self, leader: NodeId) -> bool {
        self.samples.as_ref().is_some_and(|samples| samples.leader == leader)
    }

    /// Records a time that `leader` has sent.
    pub(super) fn sample(&mut self, leader: NodeId, leader_ms: u64, steady_us: u64) {
        let offset = i128::from(leader_ms) - i128::from(steady_us / 1000);
        let offset_ms = i64::try_from(offset).unwrap_or(0);
        let Some(samples) = self.samples.as_mut().filter(|samples| samples.leader == leader) else {
            self.samples = Some(Samples {
                leader,
                offset_ms,
                window_start_us: steady_us,
                current_max_ms: offset_ms,
                previous_max_ms: offset_ms,
                last_sample_us: steady_us,
            });
            return;
        };
        if steady_us.saturating_sub(samples.window_start_us) >= WINDOW_US {
            samples.previous_max_ms = std::mem::replace(&mut samples.current_max_ms, offset_ms);
            samples.window_start_us = steady_us;
        }
        samples.current_max_ms = samples.current_max_ms.max(offset_ms);
        let mut best_ms = samples.current_max_ms.max(samples.previous_max_ms);
        if (1..SLEW_MAX_MS).contains(&samples.offset_ms.saturating_sub(best_ms)) {
            let elapsed_ms = steady_us.saturating_sub(samples.last_sample_us) / 1000;
            let slew_ms = i64::try_from(elapsed_ms / 2).unwrap_or(0);
            best_ms = best_ms.max(samples.offset_ms.saturating_sub(slew_ms));
        }
        samples.offset_ms = best_ms;
        samples.last_sample_us = steady_us;
    }

    /// Notes that this node leads, and so uses its own wall clock. Returns whether it must send its
    /// time to the followers now.
    pub(super) fn lead(&mut self, steady_us: u64) -> bool {
        let was_following = self.samples.take().is_some();
        let is_old = |last: u64| steady_us.saturating_sub(last) >= BROADCAST_INTERVAL_US;
        let is_due = was_following || self.last_broadcast_us.is_none_or(is_old);
        if is_due {
            self.last_broadcast_us = Some(steady_us);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_use_the_leaders_clock_and_a_leader_uses_its_own() {
        let mut clock = LeaderClock::default();
        assert_eq!(clock.offset_ms(), None);
        clock.sample(NodeId(2), 500_000, 1_000_000);
        assert_eq!(clock.offset_ms(), Some(499_000));
        clock.sample(NodeId(2), 441_000, 1_000_000);
        assert_eq!(clock.offset_ms(), Some(499_000), "a delayed message is ignored");
        clock.sample(NodeId(3), 7_000, 1_000_000);
        assert_eq!(clock.offset_ms(), Some(6_000), "a new leader counts at once");
        assert!(clock.lead(2_000_000) && clock.offset_ms().is_none());
        assert!(!clock.lead(2_000_001));
        assert!(clock.lead(2_000_000 + BROADCAST_INTERVAL_US));
    }

    #[test]
    fn a_leaders_clock_that_is_set_back_is_followed_within_two_windows() {
        let mut clock = LeaderClock::default();
        clock.sample(NodeId(2), 500_000, 0);
        for step in 1..=11 {
            let steady_us = step * BROADCAST_INTERVAL_US;
            clock.sample(NodeId(2), 470_000 + steady_us / 1000, steady_us);
        }
        assert_eq!(clock.offset_ms(), Some(470_000));
    }
}
