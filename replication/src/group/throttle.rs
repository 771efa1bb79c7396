//! Limits the writers of a group to the rate that its voters sustain.
//!
//! A writer pauses on the node that it is connected to, for as long as that node's engine
//! [demands](strandline_engine::Engine::pause_for). No thread of the group waits, so throttling
//! delays neither heartbeats nor other writers. This module sets the limit of each engine in a
//! *review* every 100 ms:
//!
//! 1. A follower that cannot compact or apply fast enough sends the leader a `Backlog` with the
//!    rate that it sustains. The message also says whether the follower's own writers are pausing.
//! 2. The leader takes the lowest of these rates, of the rate that its own compaction allows, and
//!    of the rates at which lagging voters take in the log (see `LagControl`).
//! 3. It divides that rate by the number of nodes whose writers are pausing, and sends the result
//!    to every follower in a `WriteRate`. For example, 60 MB/s with writers on two nodes gives each
//!    node 30 MB/s.
//! 4. Every node passes its share to `Engine::limit_write_rate`.
//!
//! Both messages are sent only while there is something to limit, and expire unless they are
//! repeated. A follower that is down, makes no progress, has a full disk or needs a snapshot limits
//! nobody. None of this affects safety.
//!
//! A follower is *spare* if there is a quorum without it. One that is slightly slower than the
//! others is still waited for, because it would otherwise need one snapshot after another. But
//! waiting for spare followers costs the writers at most [`SPARE_COST_PERCENT`] of their rate (see
//! `Pace`). A follower that needs more falls behind, and catches up when it has recovered.

use std::collections::BTreeMap;
use std::time::Duration;

use strandline_disk::canary;

use super::{Backlog, Effects, NodeId, PeerMessage};
use crate::raft::snapshot::retention::SPARE_COST_PERCENT;
use crate::{
    HUNG_AFTER_US, Index, MemberRole, PeerState, PeerStatus, RaftReplica, ReplicaId, Role, Status,
};

/// The interval at which the rates are computed and sent.
const REVIEW_INTERVAL_US: u64 = 100_000;

/// A `Backlog` or a `WriteRate` expires after this long.
const VALID_US: u64 = 500_000;

/// The lowest rate that a spare follower can impose, however little is written, in bytes per second.
const RATE_MIN: u64 = 1 << 20;

/// The limit for a spare follower is lifted for two reviews after this long.
const PROBE_AFTER_US: u64 = 1_000_000;

/// The rate in the `WriteRate` that ends a limit.
const NO_LIMIT: u64 = u64::MAX;

/// The most bytes by which a slow voter is meant to lag. Linearizable reads on that voter wait
/// until it has caught up by that much, and so do commits if the group loses a faster voter.
///
/// ```text
/// target lag = clamp(retention_bytes_max / 4, 4 MiB, 32 MiB)
/// ```
const LAG_TARGET_MAX: u64 = 32 << 20;

/// Each time a follower has applied this many bytes, it counts as working through a backlog, and
/// its waiting writes get more time. A follower that applies at a third of [`RATE_MIN`] still does
/// so before a write times out.
const BULK_LEN: u64 = 256 << 10;

/// A replica's speed is a moving average. With each measurement, the older ones lose
/// `1 / SMOOTHING` of their weight.
const SMOOTHING: u64 = 16;

/// Finds the rate of writes at which a slow replica stays near a target lag.
///
/// A replica that lags works as fast as it can, so its progress shows its speed.
///
/// ```text
/// rate = max(speed * target / lag, speed / 2, 1 MiB/s)
/// ```
///
/// With a speed of 40 MiB/s and a target of 32 MiB, writers get 64 MiB/s at a lag of 20 MiB, 40
/// MiB/s at the target, and 20 MiB/s from a lag of 64 MiB on. The limit starts when the lag exceeds
/// half of the target, and ends when it has fallen to a quarter.
#[derive(Clone, Copy, Debug, Default)]
pub struct LagControl {
    is_behind: bool,
    /// The progress in bytes and the time that it took, with less weight on older measurements.
    progress: u64,
    elapsed_us: u64,
    /// The time since the last progress.
    idle_us: u64,
}

impl LagControl {
    /// The lowest useful target, in bytes. A smaller lag cannot be measured well enough.
    pub const TARGET_MIN: u64 = 4 << 20;

    /// Records that the replica has taken in `progress` bytes within `elapsed_us`, and still lacks
    /// `lag` bytes. Returns the bytes per second that writers may add, or `None` if the replica is
    /// well within the `target` lag or makes no progress.
    pub fn update(&mut self, progress: u64, elapsed_us: u64, lag: u64, target: u64) -> Option<u64> {
        let was_behind = self.is_behind;
        let is_behind = lag > target / if was_behind { 4 } else { 2 };
        // The progress shows the replica's speed only if it was behind for the whole interval.
        if !(was_behind && is_behind) {
            *self = Self { is_behind, ..Self::default() };
            return None;
        }

        self.idle_us = if progress > 0 { 0 } else { self.idle_us + elapsed_us };
        self.progress = (self.progress - self.progress / SMOOTHING).saturating_add(progress);
        self.elapsed_us = self.elapsed_us - self.elapsed_us / SMOOTHING + elapsed_us;
        if self.progress == 0 || self.idle_us > HUNG_AFTER_US {
            self.progress = 0;
            self.elapsed_us = 0;
            return None;
        }

        let speed = u128::from(self.progress) * 1_000_000 / u128::from(self.elapsed_us.max(1));
        let rate = (speed.saturating_mul(target.into()) / u128::from(lag)).max(speed / 2);
        Some(u64::try_from(rate).unwrap_or(u64::MAX).max(RATE_MIN))
    }
}

/// Bounds what the limits for spare followers cost the writers.
///
/// The cost of a limit depends on how fast the writers would be without it, so the leader measures
/// that *free rate* in each review without such a limit. It then keeps an account in bytes:
///
/// ```text
/// debt += 70 % of the free rate * elapsed time - committed bytes
/// ```
///
/// | condition | the limit of a spare follower | because |
/// |---|---|---|
/// | it is below a third of the free rate | is ignored | that follower falls behind in any case |
/// | the debt exceeds a quarter of a second's writes | is lifted | the writers have paid enough |
/// | it has applied for a second | is lifted briefly | the load may have changed |
///
/// For example, with a free rate of 100 MB/s, a follower that takes 80 MB/s is waited for, and one
/// that takes 20 MB/s costs nothing.
#[derive(Debug, Default)]
struct Pace {
    /// The commit index at the last review.
    committed: Option<Index>,
    /// A moving average, in bytes per second.
    free_rate: u64,
    debt: u64,
    /// For how long writers have been limited for a spare follower, if they are.
    limited_us: Option<u64>,
    /// Whether the last review has lifted that limit.
    is_just_lifted: bool,
}

impl Pace {
    /// Accounts for the time since the last review, and returns the lowest of the limits of the
    /// `spare` followers that the writers can afford now.
    fn choose(&mut self, review: &Review<'_>, spare: impl Iterator<Item = u64>) -> Option<u64> {
        let now = review.status.committed;
        let committed = review.bytes_between(self.committed.replace(now).unwrap_or(now), now);
        let limited_us = match self.limited_us {
            // The writers need a moment to notice that they are free, so the next review measures.
            None if self.is_just_lifted => PROBE_AFTER_US,
            // Without writes there is nothing to measure.
            Some(limited_us) => limited_us + if committed > 0 { review.elapsed_us } else { 0 },
            None => {
                let rate = committed.saturating_mul(1_000_000) / review.elapsed_us;
                self.free_rate = (3 * self.free_rate + rate) / 4;
                0
            }
        };

        // The cap lets the writers pay the debt off soon after their load has fallen.
        let debt_max = self.free_rate / 4 + BULK_LEN;
        let free = self.free_rate.saturating_mul(review.elapsed_us) / 1_000_000;
        let due = free / 100 * (100 - SPARE_COST_PERCENT);
        self.debt = (self.debt + due).saturating_sub(committed).min(2 * debt_max);

        let may_limit = self.debt <= debt_max && limited_us < PROBE_AFTER_US;
        let is_affordable = |rate: &u64| {
            may_limit && *rate >= self.free_rate / 3 || canary!("group/limping-voter-sets-pace")
        };
        let limit = spare.filter(is_affordable).min();
        self.is_just_lifted = self.limited_us.is_some() && limit.is_none();
        self.limited_us = limit.map(|_| limited_us);
        limit
    }
}

/// An index that trails the commit index: a peer's match index, or this replica's applied index.
#[derive(Clone, Copy, Debug, Default)]
struct Position {
    index: Index,
    control: LagControl,
}

impl Position {
    /// Moves on to `index`, and returns the rate of writes that this position can follow.
    fn advance(&mut self, index: Index, review: &Review<'_>) -> Option<u64> {
        let Review { replica, status, elapsed_us } = *review;
        let progress = review.bytes_between(std::mem::replace(&mut self.index, index), index);
        let target =
            (replica.retention_bytes_max() / 4).clamp(LagControl::TARGET_MIN, LAG_TARGET_MAX);
        self.control.update(
            progress,
            elapsed_us,
            review.bytes_between(index, status.committed),
            target,
        )
    }
}

/// The state of the replica at one review.
#[derive(Clone, Copy)]
struct Review<'a> {
    replica: &'a RaftReplica,
    status: &'a Status,
    /// The time since the previous review.
    elapsed_us: u64,
}

impl Review<'_> {
    /// The size of the entries after `first`, up to `last`.
    fn bytes_between(&self, first: Index, last: Index) -> u64 {
        self.replica.bytes_after(first).saturating_sub(self.replica.bytes_after(last))
    }
}

/// One node's part in throttling the writers of its group.
#[derive(Debug, Default)]
pub(super) struct GroupThrottle {
    reviewed_us: u64,
    /// The limit that this node's engine has been given, in bytes per second.
    limit: Option<u64>,
    /// The rate that its own backlog allowed at the last review.
    own_rate: Option<u64>,
    /// The total time that this node's writers had paused, as of the last review that had a limit.
    paused: Duration,
    /// A count of the engine's flush and compaction work, and when the count last changed or no
    /// work was needed. It reveals hung compaction.
    work: u64,
    worked_us: u64,
    applied: Position,
    /// The applied index when [`has_applied_bulk`](Self::has_applied_bulk) last returned true.
    bulk_end: Index,
    /// On a follower, the last rate from the leader and when it arrived.
    granted: Option<(u64, u64)>,
    /// Whether the engine has yet to be given that rate.
    is_grant_new: bool,
    /// On a leader, whether the last review has sent a limit to the followers.
    has_limited_followers: bool,
    pace: Pace,
    /// On a leader, the last message of each follower and when it arrived.
    backlogs: BTreeMap<NodeId, (Backlog, u64)>,
    /// On a leader, the positions of the healthy voters.
    matched: BTreeMap<ReplicaId, Position>,
}

impl GroupThrottle {
    /// Records the message of a follower.
    pub(super) fn receive_backlog(&mut self, from: NodeId, backlog: Backlog, now_us: u64) {
        self.backlogs.insert(from, (backlog, now_us));
    }

    /// Records the message of the leader.
    pub(super) fn receive_rate(&mut self, rate: u64, now_us: u64) {
        self.granted = (rate != NO_LIMIT).then_some((rate, now_us));
        self.is_grant_new = true;
    }

    /// The bytes per second that the backlog of this node's engine allows, if it limits writers.
    pub(super) fn own_rate(&self) -> Option<u64> {
        self.own_rate
    }

    /// Whether the replica has applied another [`BULK_LEN`] bytes. Call it on every tick.
    pub(super) fn has_applied_bulk(&mut self, replica: &RaftReplica) -> bool {
        let applied = replica.applied();
        let len = replica.bytes_after(self.bulk_end).saturating_sub(replica.bytes_after(applied));
        if len < BULK_LEN {
            return false;
        }

        self.bulk_end = applied;
        true
    }

    /// Updates the write limit of the engine and sends the messages, if a review is due.
    pub(super) fn tick(&mut self, replica: &RaftReplica, now_us: u64, effects: &mut Effects) {
        // The leader measures the effect of its limit, so that must not wait for this node's review.
        if std::mem::take(&mut self.is_grant_new) {
            self.set_limit(replica, self.granted.map(|(rate, _)| rate));
        }

        let elapsed_us = now_us.saturating_sub(self.reviewed_us);
        if elapsed_us < REVIEW_INTERVAL_US {
            return;
        }
        self.reviewed_us = now_us;

        let is_valid = |arrived_us: u64| now_us.saturating_sub(arrived_us) < VALID_US;
        self.backlogs.retain(|_, (_, arrived_us)| is_valid(*arrived_us));
        self.granted.take_if(|(_, arrived_us)| !is_valid(*arrived_us));

        let review = Review { replica, status: &replica.status(), elapsed_us };
        let own = self.own_backlog(&review);
        let limit = if review.status.role == Role::Leader {
            self.lead(&review, own, effects)
        } else {
            self.follow(&review, own, effects)
        };
        self.set_limit(replica, limit);
    }

    fn set_limit(&mut self, replica: &RaftReplica, limit: Option<u64>) {
        if std::mem::replace(&mut self.limit, limit) != limit {
            replica.engine().limit_write_rate(limit);
        }
    }

    /// Returns what this node's compaction allows, and whether its writers wait.
    fn own_backlog(&mut self, review: &Review<'_>) -> Backlog {
        let db = review.replica.engine();
        let rate = db.write_rate();
        self.own_rate = rate;
        if rate.is_none() {
            // An engine without a backlog has no work to do, so it must not count as hung.
            self.worked_us = self.reviewed_us;
        }
        if rate.is_none() && self.limit.is_none() {
            return Backlog::default();
        }

        let stats = db.stats().0;
        let work = stats.slices + stats.flushes + stats.compactions + stats.rewrites;
        if work != self.work {
            self.work = work;
            self.worked_us = self.reviewed_us;
        }

        // The writers count as waiting if they paused for a tenth of the interval. A light writer
        // also pauses now and then, but would leave most of a share unused.
        let before = std::mem::replace(&mut self.paused, stats.throttle.paused.iter().sum());
        let paused = self.paused.saturating_sub(before);
        let has_waiting_writers = paused >= Duration::from_micros(review.elapsed_us / 10);
        Backlog { rate, has_waiting_writers }
    }

    /// Reports this follower's backlog, and returns the limit for its writers.
    fn follow(&mut self, review: &Review<'_>, own: Backlog, effects: &mut Effects) -> Option<u64> {
        self.matched.clear();
        self.pace = Pace::default();

        let is_hung = self.reviewed_us - self.worked_us > HUNG_AFTER_US;
        let of_compaction = if is_hung { None } else { own.rate };
        let of_applying = self.applied.advance(review.status.applied, review);
        let backlog = Backlog { rate: of_compaction.into_iter().chain(of_applying).min(), ..own };

        if let Some(leader) = review.status.leader
            && backlog != Backlog::default()
        {
            effects.messages.push((NodeId::hosting(leader), PeerMessage::Backlog(backlog)));
        }
        self.granted.map(|(rate, _)| rate)
    }

    /// Sends each follower the write rate for one node, and returns the limit for this leader's
    /// writers.
    fn lead(&mut self, review: &Review<'_>, own: Backlog, effects: &mut Effects) -> Option<u64> {
        self.applied = Position::default();

        let backlogs = self.backlogs.values().map(|(backlog, _)| backlog).chain([&own]);
        let waiting = backlogs.filter(|backlog| backlog.has_waiting_writers).count();
        let rate = self.rate_of_group(review, own.rate);
        let share = rate.map(|rate| (rate / waiting.max(1) as u64).max(1));

        if std::mem::replace(&mut self.has_limited_followers, share.is_some()) || share.is_some() {
            for peer in &review.status.peers {
                let message = PeerMessage::WriteRate(share.unwrap_or(NO_LIMIT));
                effects.messages.push((NodeId::hosting(peer.id), message));
            }
        }

        // If the engine already limits itself to this rate, set no limit, so that its statistics
        // name compaction as the cause.
        share.filter(|share| own.rate != Some(*share))
    }

    /// Returns the limit for all writers together. `own` is the rate that this leader sustains.
    fn rate_of_group(&mut self, review: &Review<'_>, own: Option<u64>) -> Option<u64> {
        if canary!("group/slow-voters-ignored") {
            return own;
        }

        let before = std::mem::take(&mut self.matched);
        let peers = &review.status.peers;
        let mut rates = Vec::new();

        for peer in peers.iter().filter(|peer| is_healthy_voter(peer)) {
            // A witness counts toward the quorum, but limits nobody, because its snapshot is tiny.
            if peer.role == MemberRole::Witness {
                rates.push(None);
                continue;
            }

            let mut position = before.get(&peer.id).copied().unwrap_or_default();
            let of_lag = position.advance(peer.matched, review);
            self.matched.insert(peer.id, position);

            let backlog = self.backlogs.get(&NodeId::hosting(peer.id));
            let reported = backlog.and_then(|(backlog, _)| backlog.rate);
            rates.push(of_lag.into_iter().chain(reported).min());
        }

        // The group may outrun its slowest followers, as long as a quorum is left. If it outran any
        // other, that one would stall, and all commits with it.
        let quorum = peers.iter().filter(|peer| peer.role.votes()).count().div_ceil(2);
        let spare_count = rates.len().saturating_sub(quorum);
        let mut limits: Vec<u64> = rates.into_iter().flatten().collect();
        limits.sort_unstable();
        let needed = limits.get(spare_count).copied().into_iter().chain(own).min();

        // The throttle for a peer that catches up after a snapshot already costs the writers all
        // that they give up for spare peers.
        limits.truncate(if review.replica.has_snapshot_throttle() { 0 } else { spare_count });
        let spare = limits.into_iter().map(|rate| rate.max(RATE_MIN));
        let lower = spare.filter(|rate| needed.is_none_or(|needed| *rate < needed));
        self.pace.choose(review, lower).or(needed)
    }
}

/// Whether the peer can help to commit new entries.
fn is_healthy_voter(peer: &PeerStatus) -> bool {
    peer.role.votes()
        && peer.is_active
        && peer.state != PeerState::Snapshotting
        && !peer.is_disk_full
        && !peer.is_corrupt
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn writers_get_the_speed_of_a_replica_at_the_target_lag() {
        let mut control = LagControl::default();

        // The columns are the replica's lag and the resulting rate, in MiB. The replica takes in 10
        // MiB/s. The first measurement above half of the target only starts the interval, so it
        // gives no rate.
        for (lag, expected) in
            [(16, None), (20, None), (20, Some(16)), (32, Some(10)), (900, Some(5)), (8, None)]
        {
            let rate = control.update(MIB, 100_000, lag * MIB, 32 * MIB);
            assert_eq!(rate.map(|rate| (rate + MIB / 2) / MIB), expected, "{lag}");
        }
    }

    #[test]
    fn a_replica_without_progress_limits_nobody_and_a_failing_one_only_so_far() {
        let mut control = LagControl::default();
        let mut after_a_second = |progress| control.update(progress, 1_000_000, 64 * MIB, 32 * MIB);

        assert_eq!([0, 0, 0].map(&mut after_a_second), [None; 3]);
        assert_eq!([1, 0, 0, 0, 0, 0].map(&mut after_a_second), [Some(RATE_MIN); 6]);
        assert_eq!(after_a_second(0), None);
    }
}
