//! Decides when a leader should transfer leadership because its node is unhealthy. The causes are a
//! stalled, full or failing disk, low memory, and a node whose failure detector sends no
//! heartbeats, so that the other nodes consider it dead. The driver asks on every tick.
//!
//! A leader with a stalled disk steps down only if a follower's disk is ahead and much faster, so
//! the leader stays if every disk stalls or is slow. The successor may be unhealthy too, so
//! transfers are spaced out. A leader that cannot run at all is replaced by an ordinary election.

use std::time::Duration;

use strandline_replication::{Participation, Status};
use strandline_wal::{Space, Stats};

use crate::platform::clock::Instant;
use crate::{GroupOptions, memory};

/// The least time between two transfers.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

/// A leader steps down once its node has sent no heartbeats for `UNHEARD_STALLS * disk_stall_max`,
/// which is 4 s by default. A stalled disk can be the cause, and this check cannot tell whether the
/// successor is healthier. It therefore waits longer than the check of the log, so that a short
/// stall of all disks causes no transfer.
const UNHEARD_STALLS: u32 = 4;

/// A successor is much faster if it stores an entry this many times in the time of one sync of the
/// leader. On an equally slow disk, a sync takes twice as long if it waits for an earlier one.
const SPEED_RATIO_MIN: u32 = 3;

/// After this long without a sync, any successor that is ahead is better.
const HUNG_AFTER: Duration = Duration::from_secs(5);

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Why a node should not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    #[error("a write to its disk takes too long")]
    DiskStalled,
    #[error("its disk is full")]
    DiskFull,
    #[error("writes to its disk fail")]
    DiskFailing,
    #[error("the system is low on memory")]
    LowMemory,
    #[error("the other nodes get no heartbeats from it, and so send it no clients")]
    Unheard,
}

/// The positions in the log that reveal a stalled disk.
#[derive(Clone, Copy)]
struct Positions {
    durable: u64,
    last: u64,
    /// The durable index of the best successor.
    successor: u64,
}

/// Measures how long the best successor takes to store a new entry.
#[derive(Debug, Default)]
struct SuccessorLatency {
    /// The end of the leader's log at the previous check.
    last: u64,
    /// An entry that the successor lacks, and when it was appended.
    sample: Option<(u64, Instant)>,
    /// The time that the previous sample has taken.
    latency: Duration,
}

impl SuccessorLatency {
    /// Returns the latency, or the age of the present sample if that is greater.
    fn observe(&mut self, now: Instant, Positions { last, successor, .. }: Positions) -> Duration {
        // The sample may be from an earlier term, and have been truncated since.
        let ended = self.sample.take_if(|(index, _)| *index <= successor || *index > last);
        if let Some((_, appended_at)) = ended {
            self.latency = now.duration_since(appended_at);
        }
        if std::mem::replace(&mut self.last, last) != last {
            self.sample.get_or_insert((last, now));
        }

        let age = self.sample.map(|(_, appended_at)| now.duration_since(appended_at));
        self.latency.max(age.unwrap_or_default())
    }
}

#[derive(Debug, Default)]
pub(super) struct Health {
    disk_stall_max: Duration,
    memory_free_min: u64,
    /// The durable index, and the last time that it moved or nothing was waiting.
    durable: Option<(u64, Instant)>,
    /// The same for the number of completed syncs, of which one entry can need several.
    syncs: Option<(u64, Instant)>,
    successor_latency: SuccessorLatency,
    /// Since when the node's heartbeats have been stopped. `None` while they are being sent.
    unheard_since: Option<Instant>,
    /// Whether a proposal or an ingestion has lacked space since the last check.
    was_disk_full: bool,
    memory_checked: Option<Instant>,
    is_low_on_memory: bool,
    last_transfer: Option<Instant>,
    /// The conditions that have been logged and still hold.
    logged_corruption: bool,
    logged_no_room: bool,
    logged_unusable: bool,
    logged_fence: bool,
}

impl Health {
    pub(super) fn new(options: &GroupOptions) -> Health {
        let GroupOptions { disk_stall_max, memory_free_min, .. } = *options;
        Health { disk_stall_max, memory_free_min, ..Health::default() }
    }

    pub(super) fn report_disk_full(&mut self) {
        self.was_disk_full = true;
    }

    /// Records whether the heartbeats of the node's failure detector can reach its peers. Raft has
    /// separate heartbeats, which may continue when these have stopped.
    pub(super) fn report_heartbeats(&mut self, now: Instant, are_heard: bool) {
        self.unheard_since = (!are_heard).then(|| self.unheard_since.unwrap_or(now));
    }

    /// Logs each problem with the replica's state once, when it appears.
    pub(super) fn log_changes(&mut self, status: &Status) {
        match &status.state_corruption {
            Some(corruption) if !self.logged_corruption => tracing::error!(
                corruption,
                "the state is corrupt: this node serves no reads and does not lead until the leader \
                 has sent a snapshot; its log is intact, so it still acknowledges and votes; the \
                 corrupt files are kept as *.aside-1"
            ),
            None if self.logged_corruption => tracing::warn!(
                applied = status.applied.0,
                "the corrupt state has been replaced by the leader's; check the disk"
            ),
            _ => {}
        }
        self.logged_corruption = status.state_corruption.is_some();

        if status.lacks_room && !self.logged_no_room {
            tracing::error!(
                "the leader's snapshot or an ingestion does not fit on this disk beside the node's \
                 own state; free some space, and it will resume"
            );
        }
        self.logged_no_room = status.lacks_room;

        if let Some(reason) = &status.unusable_snapshot
            && !self.logged_unusable
        {
            tracing::error!(
                reason,
                "the leader's snapshot cannot be installed and will be requested again; if its \
                 format is newer or it needs zstd, give this node the leader's build; if it is \
                 corrupt, check both nodes' disks"
            );
        }
        self.logged_unusable = status.unusable_snapshot.is_some();

        let is_fenced = status.participation == Participation::Fenced;
        if is_fenced && !self.logged_fence {
            // This is routine: the planner moves replicas and deletes groups.
            tracing::info!(
                replica = status.id.0,
                "this replica is fenced: the cluster map no longer lists it, so it neither votes nor \
                 serves"
            );
        }
        self.logged_fence = is_fenced;
    }

    /// Returns a reason if this leader should transfer leadership now.
    pub(super) fn reason_to_step_down(
        &mut self,
        now: Instant,
        status: &Status,
        log: &Stats,
    ) -> Option<Problem> {
        let successor = status.successor().map(|peer| peer.matched.0);
        let durable = status.durable.0;
        let last = status.last.0;
        let positions = Positions { durable, last, successor: successor.unwrap_or(0) };
        let problem = self.check(now, positions, log, memory::left)?;
        // Without a quorum that has space, the next leader would refuse the same writes.
        if problem == Problem::DiskFull && status.is_quorum_full {
            return None;
        }
        (successor.is_some() && self.may_transfer(now)).then_some(problem)
    }

    /// Returns the node's most serious problem, if any. `free_memory` is called at most once in
    /// each `MEMORY_CHECK_INTERVAL`.
    fn check(
        &mut self,
        now: Instant,
        positions: Positions,
        log: &Stats,
        free_memory: impl FnOnce() -> Option<u64>,
    ) -> Option<Problem> {
        let Positions { durable, last, successor } = positions;
        // The disk is stuck if entries are waiting and the durable index has not moved since the
        // last check. In any other case, the time of the stall starts again from now.
        let stuck = self.durable.filter(|(known, _)| *known == durable && last > durable);
        let (_, moved_at) = *self.durable.insert(stuck.unwrap_or((durable, now)));
        let unchanged = self.syncs.filter(|(known, _)| *known == log.syncs && stuck.is_some());
        let (_, synced_at) = *self.syncs.insert(unchanged.unwrap_or((log.syncs, now)));
        let latency = self.successor_latency.observe(now, positions);

        let is_due = |at: Instant| now.duration_since(at) >= MEMORY_CHECK_INTERVAL;
        if self.memory_free_min > 0 && self.memory_checked.is_none_or(is_due) {
            self.memory_checked = Some(now);
            self.is_low_on_memory = free_memory().is_some_and(|free| free < self.memory_free_min);
        }

        let is_full =
            std::mem::take(&mut self.was_disk_full) || log.is_full || log.space == Space::Full;
        let waited = now.duration_since(moved_at);
        let is_long = |time: Duration| !self.disk_stall_max.is_zero() && time > self.disk_stall_max;
        let unheard = now.duration_since(self.unheard_since.unwrap_or(now));
        if is_long(waited) {
            // Among disks that are all slow, some follower is often ahead. An election would only
            // add more slow syncs.
            let is_slower =
                now.duration_since(synced_at) >= HUNG_AFTER.min(latency * SPEED_RATIO_MIN);
            (successor > durable && is_slower).then_some(Problem::DiskStalled)
        } else if is_long(unheard / UNHEARD_STALLS) {
            Some(Problem::Unheard)
        } else if is_full {
            Some(Problem::DiskFull)
        } else if log.is_failing || log.space == Space::Poisoned {
            // The log notices a failing disk while it preallocates, even if nothing is written.
            Some(Problem::DiskFailing)
        } else {
            self.is_low_on_memory.then_some(Problem::LowMemory)
        }
    }

    fn may_transfer(&mut self, now: Instant) -> bool {
        let may = self.last_transfer.is_none_or(|at| now.duration_since(at) >= TRANSFER_INTERVAL);
        if may {
            self.last_transfer = Some(now);
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const PLENTY: Option<u64> = Some(1 << 40);
    const IDLE: Positions = Positions { durable: 5, last: 5, successor: 5 };

    fn health(disk_stall_max: Duration) -> (Health, Instant) {
        let options = GroupOptions { disk_stall_max, memory_free_min: 100, ..Default::default() };
        (Health::new(&options), Instant::now())
    }

    #[test]
    fn a_stalled_disk_is_reported_only_if_a_follower_makes_progress() {
        let (mut health, now) = health(SECOND);
        // Each row is a check, at a time in tenths of a second. The disk is stuck at index 5 until
        // 1.3 s. The rows at 3 s show that idle time does not count as a stall.
        for (tenths, durable, last, successor, expected) in [
            (0, 5, 9, 5, None),
            (1, 5, 10, 9, None),
            (2, 5, 10, 10, None),
            (9, 5, 20, 10, None),
            (11, 5, 30, 20, Some(Problem::DiskStalled)),
            (12, 5, 30, 5, None),
            (13, 6, 30, 9, None),
            (30, 6, 6, 6, None),
            (31, 6, 7, 7, None),
            // Both disks are slow, and the follower's is a little faster.
            (40, 7, 8, 7, None),
            (58, 7, 8, 8, None),
            (60, 7, 8, 8, None),
            // The follower has stored one more entry just before both disks turn slow. It takes
            // over only when the leader's disk counts as hung.
            (70, 8, 9, 8, None),
            (71, 8, 10, 9, None),
            (90, 8, 10, 9, None),
            (120, 8, 10, 10, Some(Problem::DiskStalled)),
        ] {
            let at = now + SECOND / 10 * tenths;
            let positions = Positions { durable, last, successor };
            let problem = health.check(at, positions, &Stats::default(), || PLENTY);
            assert_eq!(problem, expected, "{tenths}");
        }
    }

    #[test]
    fn an_idle_leader_is_reported_once_its_node_has_long_been_unheard() {
        let (mut health, now) = health(SECOND);
        for (seconds, is_heard, expected) in [
            (0, false, None),
            (2, false, None),
            (5, false, Some(Problem::Unheard)),
            (6, true, None),
            (20, false, None),
        ] {
            let at = now + SECOND * seconds;
            health.report_heartbeats(at, is_heard);
            assert_eq!(health.check(at, IDLE, &Stats::default(), || PLENTY), expected, "{seconds}");
        }
    }

    #[test]
    fn a_full_disk_and_low_memory_are_reported_and_transfers_are_spaced_out() {
        let ((mut health, now), log) = (health(SECOND), Stats::default());
        health.report_disk_full();
        assert_eq!(health.check(now, IDLE, &log, || PLENTY), Some(Problem::DiskFull));
        assert_eq!(health.check(now, IDLE, &log, || PLENTY), None);
        assert_eq!(health.check(now + SECOND, IDLE, &log, || Some(99)), Some(Problem::LowMemory));
        assert_eq!(health.check(now + 2 * SECOND, IDLE, &log, || None), None);
        assert!(health.may_transfer(now) && !health.may_transfer(now + SECOND));
        assert!(health.may_transfer(now + TRANSFER_INTERVAL));
    }

    #[test]
    fn a_failing_or_poisoned_log_is_reported_without_the_stall_check() {
        let (mut health, now) = health(Duration::ZERO);
        let (mut failing, mut poisoned) = (Stats::default(), Stats::default());
        failing.is_failing = true;
        poisoned.space = Space::Poisoned;
        for log in [failing, poisoned] {
            assert_eq!(health.check(now, IDLE, &log, || PLENTY), Some(Problem::DiskFailing));
        }
        assert_eq!(health.check(now, IDLE, &Stats::default(), || PLENTY), None);
    }

    #[test]
    fn the_system_reports_its_free_memory() {
        assert!(memory::left().is_some_and(|free| free > 1 << 20));
    }
}
