//! Replaces a corrupt state with a snapshot from the leader.
//!
//! The *state* is the result of applying the log: the engine's memtables, tables and manifest. The
//! replica calls `StateRepair` on every tick.
//!
//! A corrupt table or manifest can be found on open, or by a read, a scrub, a compaction or an
//! apply task. The replica then applies nothing, rejects reads and proposals, does not campaign,
//! and transfers leadership if it leads. Its log is intact, so it still appends, acknowledges and
//! votes. It asks the leader for a snapshot with [`SnapshotBody::Wanted`]. Tables that are intact
//! and identical to the leader's are not transferred.
//!
//! Raft's own snapshot request is not used, because a follower that makes one acknowledges nothing
//! until the snapshot arrives. The snapshot is installed in one of two ways:
//!
//! - If the log contains the snapshot's last entry, only the state is replaced. The log is kept,
//!   and Raft is restarted.
//! - Otherwise the snapshot replaces both the state and the log, like any other snapshot.
//!
//! A state is never replaced by one with a lower applied index.
//!
//! If all other voters are recovering and only this replica has the end of the log, nobody else can
//! be elected. After a long time without a leader it therefore campaigns, provided that it knows
//! the membership. As leader it replicates its log, rejects proposals and transfers leadership.
//!
//! Snapshots come only from a leader. While none is available the log keeps growing.

use strandline_engine::{Engine, Entry, Index};

use crate::disk_task::Pending;
use crate::raft::applied_state::machine::Shared;
use crate::raft::core::Core;
use crate::raft::message::SnapshotBody;
use crate::{HardState, MemberRole, Membership, Options, Output, ReplicaId, Result, Role, Term};

/// The bytes scrubbed per tick after a peer could not use a snapshot from this replica.
const URGENT_SCRUB_LEN: u64 = 128 << 10;
/// A replica with a corrupt state waits this many election timeouts before it campaigns. As leader
/// it waits equally long for a successor before it steps down.
const WAIT_TIMEOUTS: u64 = 20;

/// Drives the replacement of a corrupt state.
#[derive(Debug, Default)]
pub(crate) struct StateRepair {
    /// Ticks since the corruption was found, or since this replica last stepped down over it.
    corrupt_ticks: u64,
    /// The number of urgent scrub passes that remain. The replica starts their steps on its ticks,
    /// without waiting for the store's background scrub.
    urgent_passes: u8,
    /// The running step of such a pass, which returns whether the pass has ended.
    scrub: Option<Pending<bool>>,
    replaced: u64,
}

/// How a leader with a corrupt state gives up leadership.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Resign {
    Transfer,
    StepDown,
}

/// Whether a peer could supply a snapshot. An empty membership belongs to a replica that has just
/// joined, which does have peers.
fn has_source(membership: &Membership, id: ReplicaId) -> bool {
    let members = &membership.members;
    members.is_empty()
        || members.iter().any(|member| member.id != id && member.role != MemberRole::Witness)
}

/// Checks a store that was just opened. If its state is corrupt, returns a description and whether
/// the membership was lost with the manifest.
///
/// # Errors
///
/// Returns the corruption if no peer could replace the state.
pub(crate) fn check_opened(
    db: &Engine,
    shared: &Shared,
    options: &Options,
    HardState { id, term: current_term, .. }: HardState,
) -> Result<Option<(String, bool)>> {
    let Some(corruption) = db.corruption() else { return Ok(None) };
    let mut shared = shared.lock();
    // Without the manifest the membership comes from the options, and may be long outdated.
    let lacks_membership = db.machine_state().is_empty();
    if options.is_only_replica || !lacks_membership && !has_source(&shared.membership, id) {
        return Err(corruption.into());
    }

    let flushed = db.flushed().0;
    if flushed > 0 && shared.terms.get(flushed).is_none() {
        // The term of the flushed entry was lost with the manifest. The entry is committed, so
        // every future leader has it, and its term only decides which candidates get this replica's
        // vote. A guess that is too high is safe, because it only refuses more of them. Two upper
        // bounds are at hand: the term of the next entry, or else the current term.
        let first = db.log().first();
        let mut reader = db.log().reader(first);
        let records = if first.0 == flushed + 1 { reader.next_records()? } else { None };
        let next = records.as_ref().and_then(|records| records.iter().next()?.ok());
        let term = next.and_then(|(lsn, record)| {
            Some(Entry::decode(Index(lsn.0), record.payload).ok()?.header.term)
        });
        shared.terms.push(flushed, term.unwrap_or(current_term.0));
    }
    Ok(Some((corruption.to_string(), lacks_membership)))
}

/// Whether a received snapshot, whose last entry has this index and term, replaces a corrupt state
/// while the log is kept. The state may have moved past the snapshot during the transfer.
pub(crate) fn keeps_log(core: &Core, index: Index, term: Term) -> bool {
    let applied = core.apply_tracker.applied();
    let matches_log = index == applied || core.log().term(index.0) == Some(term.0);
    core.apply_tracker.is_corrupt() && index >= applied && matches_log
}

impl StateRepair {
    /// How many corrupt states have been replaced since the replica was opened.
    pub(crate) fn replaced(&self) -> u64 {
        self.replaced
    }

    /// Scrubs all tables soon. The first pass only finishes the one in progress, so two are needed.
    pub(crate) fn scrub_urgently(&mut self) {
        self.urgent_passes = 2;
    }

    /// Records that a snapshot has replaced the state, whether or not that was corrupt.
    pub(crate) fn snapshot_installed(&mut self, core: &mut Core) {
        let replaced = self.replaced + u64::from(core.apply_tracker.is_corrupt());
        *self = Self { replaced, ..Self::default() };
        core.apply_tracker.clear_corruption();
    }

    /// Whether the state allows a campaign. A corrupt one does so only as a last resort. The log
    /// must then hold no unapplied membership change, because any number of changes can accumulate
    /// while nothing is applied.
    pub(crate) fn may_campaign(&self, core: &Core) -> bool {
        !core.apply_tracker.is_corrupt()
            || self.corrupt_ticks > core.election_timeouts(WAIT_TIMEOUTS)
                && core.is_leaderless_for(WAIT_TIMEOUTS)
                && !core.log().has_membership_entries()
    }

    /// Marks the state as corrupt if the store has found corruption and a peer could replace it.
    /// Returns whether that has just happened.
    pub(crate) fn detect(&mut self, core: &mut Core) -> bool {
        if core.apply_tracker.is_corrupt()
            || !has_source(core.apply_tracker.membership(), core.id())
        {
            return false;
        }
        let Some(corruption) = core.engine().corruption() else { return false };
        core.apply_tracker.mark_corrupt(corruption.to_string(), false);
        self.corrupt_ticks = 0;
        if matches!(core.consensus.role(), Role::Candidate | Role::PreCandidate) {
            core.consensus.step_down();
        }
        true
    }

    fn continue_scrub(&mut self, core: &Core) {
        if Pending::take_from(&mut self.scrub) == Some(true) {
            self.urgent_passes = self.urgent_passes.saturating_sub(1);
        }
        if self.urgent_passes > 0 && self.scrub.is_none() {
            let db = core.engine().clone();
            self.scrub = Some(core.tasks.run(move || db.scrub_tables(URGENT_SCRUB_LEN)));
        }
    }

    /// Does the work of one tick:
    ///
    /// - With an intact state, it continues an urgent scrub, if there is one.
    /// - With a corrupt state, a leader is told to resign.
    /// - With a corrupt state, a follower asks its leader for a snapshot, unless it is already
    ///   receiving one from that leader. `sender` is the source of the current transfer.
    pub(crate) fn tick(
        &mut self,
        core: &Core,
        sender: Option<ReplicaId>,
        output: &mut Output,
    ) -> Option<Resign> {
        if !core.apply_tracker.is_corrupt() {
            self.continue_scrub(core);
            return None;
        }
        let ticks = self.corrupt_ticks;
        self.corrupt_ticks += 1;
        if core.consensus.is_leader() {
            if ticks < core.election_timeouts(WAIT_TIMEOUTS) || core.pipeline.is_stalled() {
                return Some(Resign::Transfer);
            }
            self.corrupt_ticks = 0;
            return Some(Resign::StepDown);
        }
        if let Some(leader) = core.consensus.leader()
            && ticks.is_multiple_of(core.retry_ticks())
            && sender != Some(leader)
        {
            core.send(leader, SnapshotBody::Wanted { index: core.apply_tracker.applied() }, output);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::replica::tests::{parts, sole_leader};

    /// The state advanced while a snapshot was being verified, and was then found corrupt.
    #[test]
    fn a_state_is_not_replaced_by_an_older_snapshot() {
        let mut replica = sole_leader();
        let (core, ..) = parts(&mut replica);
        core.apply_tracker.mark_corrupt("a table".into(), false);
        let (applied, term) = (core.apply_tracker.applied(), core.consensus.term());
        assert!(keeps_log(core, applied, term));
        assert!(!keeps_log(core, Index(applied.0 - 1), term));
    }
}
