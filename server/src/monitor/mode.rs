//! Derives a node's [`Mode`] from its state. The mode only reports: the causes act by themselves.

use super::status::Snapshot;
use crate::core::events::Mode;
use crate::core::stores::admission_flags::NO_REPLICAS;
use crate::monitor::state::Monitor;

/// A mode other than shedding is adopted after this many ticks, so that an election is not
/// reported.
const HOLD_TICKS: u32 = 16;

/// Returns the mode that the node is in at this moment, and its cause.
pub(super) fn current(monitor: &Monitor, snapshot: &Snapshot) -> (Mode, &'static str) {
    let own = snapshot.own();
    let is_draining = snapshot.node(snapshot.node_id).is_some_and(|node| node.is_draining);
    let has_stopped = own.replicas.iter().any(|replica| replica.failure.is_some());
    let is_full = own.replicas.iter().any(|replica| replica.is_disk_full);
    let is_quorum_full = own.replicas.iter().any(|replica| replica.is_quorum_full);
    let lacks_replicas = monitor.core.admission_flags() & NO_REPLICAS != 0;
    let lacks_in_sync = snapshot.groups.iter().any(|group| {
        let in_sync = group.members.iter().filter(|member| member.is_in_sync == Some(true));
        group.member(snapshot.node_id).is_some() && in_sync.count() < group.min_in_sync.into()
    });
    // A new group has nothing to read before its first election.
    let lacks_leader =
        own.replicas.iter().any(|replica| replica.leader.is_none() && replica.committed > 0);
    let lacks_primary = own.primary.as_ref().is_some_and(|link| link.state == "offline");
    let is_hung = monitor.observed().service.is_hung;
    let is_shedding = monitor.overload.is_shedding();
    let is_congested =
        monitor.core.in_flight.available_permits() < monitor.core.permits as usize / 8;

    let causes = [
        (is_shedding, Mode::Shedding, "requests arrive faster than it can serve"),
        (is_draining, Mode::Draining, "its replicas are moving to other nodes"),
        (has_stopped, Mode::ReadOnly, "a storage error has stopped the log"),
        (is_full, Mode::ReadOnly, "the disk is full"),
        (is_quorum_full, Mode::ReadOnly, "the disks of too many replicas are full"),
        (lacks_replicas, Mode::ReadOnly, "fewer than min-replicas-to-write are connected"),
        (lacks_leader, Mode::StaleReads, "no majority is reachable"),
        (lacks_in_sync, Mode::ReadOnly, "fewer than min-in-sync replicas are in sync"),
        (lacks_primary, Mode::StaleReads, "it does not follow its primary"),
        (is_hung, Mode::SlowingWrites, "the disk does not complete writes"),
        (own.slow_sync_ms.is_some(), Mode::SlowingWrites, "the disk is slow"),
        (is_congested, Mode::SlowingWrites, "pending writes have reached in-flight-bytes-max"),
    ];

    let first = causes.into_iter().find(|(holds, ..)| *holds);
    first.map_or((Mode::Normal, ""), |(_, mode, cause)| (mode, cause))
}

/// Ignores short changes of the mode.
#[derive(Debug, Default)]
pub(super) struct Debounce {
    ticks: u32,
}

impl Debounce {
    /// Returns whether the node should now report `current` instead of `reported`.
    pub(super) fn is_due(&mut self, reported: Mode, current: Mode) -> bool {
        self.ticks = if reported == current { 0 } else { self.ticks + 1 };
        // Shedding has its own delays, and a return to normal is good news.
        let is_immediate = [reported, current].contains(&Mode::Shedding) || current == Mode::Normal;
        let is_due = self.ticks >= if is_immediate { 1 } else { HOLD_TICKS };
        if is_due {
            self.ticks = 0;
        }
        is_due
    }
}
