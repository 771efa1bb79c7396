//! The leader's time, by which keys expire on every node.
//!
//! What is written is stamped with the time of whoever leads (D4). Who reads elsewhere has to go by the same clock: by its
//! own, which may be set otherwise, a key would be gone on one node and there on another. So a leader says now and then
//! what time it is, and the others count on from there, by a clock that is never set. They are late by as long as that was on its
//! way, and of what was said lately the word counts that was fastest. Who has not heard it yet lets reads wait.
//!
//! ```text
//! time:      | time in ms since 1970 (8) |      little-endian
//! ```

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use strandline_replication::{ReplicaId, Role};

use super::Frame;
use super::driver::Driver;
use strandline_node::clock;

/// How often a leader says what time it is, in microseconds. In between all clocks go on by themselves.
const TOLD_EVERY_US: u64 = 200_000;

/// The fastest word counts for one to two times this long, in microseconds: a single one that comes late does
/// no harm, and a leader's clock that has been set back is followed.
const WINDOW_US: u64 = 1_000_000;

/// A clock that seems to be set back by less, in milliseconds, may be one whose words are on their way for
/// longer: this one goes at half its speed then, and never back.
const SLOWLY_MS: i64 = 10_000;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct LeaderTime {
    /// By how much the leader's clock is ahead of this node's steady one, in milliseconds.
    ahead_ms: AtomicI64,
    /// Who has said so; 0: nobody, or this node leads, and its own clock counts.
    told_by: AtomicU64,
    /// What was said lately.
    lately: Mutex<Lately>,
    /// When this node has told the others, by its steady clock.
    told_us: AtomicU64,
}

/// By how much the leader's clock was ahead at the most, in this window and in the one before.
#[derive(Debug, Default)]
struct Lately {
    since_us: u64,
    now_ms: i64,
    before_ms: i64,
    /// When it was heard last.
    heard_us: u64,
}

impl LeaderTime {
    /// Milliseconds since 1970, by the leader's clock as far as it is known.
    pub fn now_ms(&self) -> u64 {
        match self.told_by.load(Ordering::Acquire) {
            0 => clock::now_ms(),
            _ => {
                let steady_ms = clock::steady_us() / 1000;
                steady_ms.saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
            }
        }
    }

    /// A leader has just said that it is so late. The longer that was on its way, the less it seems to be ahead.
    fn hear(&self, from: ReplicaId, leaders_ms: u64, steady_us: u64) {
        let ahead = i128::from(leaders_ms) - i128::from(steady_us / 1000);
        let ahead_ms = i64::try_from(ahead).unwrap_or(0);
        let mut lately = self.lately.lock().unwrap_or_else(PoisonError::into_inner);
        if self.told_by.load(Ordering::Relaxed) != from.0 {
            *lately =
                Lately { since_us: steady_us, now_ms: ahead_ms, before_ms: ahead_ms, heard_us: 0 };
        } else if steady_us.saturating_sub(lately.since_us) >= WINDOW_US {
            let before_ms = lately.now_ms;
            *lately = Lately { since_us: steady_us, now_ms: ahead_ms, before_ms, ..*lately };
        }
        lately.now_ms = lately.now_ms.max(ahead_ms);
        let mut ahead_ms = lately.now_ms.max(lately.before_ms);
        let known_ms = self.ahead_ms.load(Ordering::Relaxed);
        if lately.heard_us > 0 && (1..SLOWLY_MS).contains(&known_ms.saturating_sub(ahead_ms)) {
            let elapsed_ms = steady_us.saturating_sub(lately.heard_us) / 1000;
            ahead_ms = ahead_ms.max(known_ms - i64::try_from(elapsed_ms / 2).unwrap_or(0));
        }
        lately.heard_us = steady_us;
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        self.told_by.store(from.0, Ordering::Release);
    }

    /// This node leads; whether it is to tell the others.
    fn lead(&self, now_us: u64) -> bool {
        self.told_by.store(0, Ordering::Relaxed);
        let is_due = now_us >= self.told_us.load(Ordering::Relaxed).saturating_add(TOLD_EVERY_US);
        if is_due {
            self.told_us.store(now_us, Ordering::Relaxed);
        }
        is_due
    }
}

impl Driver {
    /// At every tick: a leader says what time it is.
    pub(super) fn tell_time(&self) {
        if self.role != Role::Leader || !self.group.time.lead(clock::steady_us()) {
            return;
        }
        for node in self.group.nodes().others() {
            let time = clock::now_ms().to_le_bytes().to_vec();
            self.peers.send(node.id, Frame::Time(time));
        }
    }

    /// A leader says what time it is. One that was deposed, and has not heard of it, does not count.
    pub(super) fn take_time(&self, from: ReplicaId, bytes: &[u8]) {
        let leader = self.replica.status().leader;
        match bytes.try_into().map(u64::from_le_bytes) {
            Ok(time_ms) if leader.is_none_or(|leader| leader == from) => {
                self.group.time.hear(from, time_ms, clock::steady_us());
            }
            Ok(_) => {}
            Err(_) => tracing::warn!(%from, "a time that cannot be read"),
        }
    }

    /// Whether reads here go by the clock of who leads; also if nobody does, for then they are refused.
    pub(super) fn knows_time(&self) -> bool {
        let is_told = |leader: ReplicaId| {
            leader == self.group.own || leader.0 == self.group.time.told_by.load(Ordering::Acquire)
        };
        // At every round: who leads need not look at the board.
        self.role == Role::Leader
            || self.group.status().and_then(|status| status.leader).is_none_or(is_told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_go_by_the_leaders_clock_and_a_leader_by_its_own() {
        let time = LeaderTime::default();
        let steady_us = clock::steady_us();
        let is_near = |expected_ms: u64| time.now_ms().abs_diff(expected_ms) < 60_000;
        assert!(is_near(clock::now_ms()));
        let ahead = clock::now_ms() + 3_600_000;
        time.hear(ReplicaId(2), ahead, steady_us);
        assert!(is_near(ahead));
        // Late, and from somebody else.
        time.hear(ReplicaId(2), ahead - 59_000, steady_us);
        assert!(time.now_ms() + 1000 > ahead);
        time.hear(ReplicaId(3), 1_000_000, steady_us);
        assert!(is_near(1_000_000));
        assert!(time.lead(TOLD_EVERY_US) && is_near(clock::now_ms()));
        assert!(!time.lead(TOLD_EVERY_US + 1), "not in every tick");
        assert!(time.lead(2 * TOLD_EVERY_US));
    }

    /// For ten minutes followers did not find keys that had not expired. Found by reading.
    #[test]
    fn a_leaders_clock_that_is_set_back_is_followed_soon() {
        let time = LeaderTime::default();
        let (ahead, mut steady_us) = (clock::now_ms() + 3_600_000, clock::steady_us());
        time.hear(ReplicaId(2), ahead, steady_us);
        for _ in 0..11 {
            steady_us += TOLD_EVERY_US;
            time.hear(ReplicaId(2), ahead - 30_000, steady_us);
        }
        assert!(time.now_ms() < ahead - 20_000);
    }
}
