//! Fetches the end of the log from a peer when no leader can be elected without it.
//!
//! A *recovering* replica is one that may have lost acknowledged entries (see `rejoin`). To be
//! elected it needs the vote of every voter, and no voter grants its vote to a shorter log.
//! Normally the replica with the longest log campaigns. But that replica may know that it was
//! removed, while the others still count it as a voter. It then does not campaign, and nobody else
//! can win.
//!
//! The remedy is for a replica that is `RecoveringTail`, or has lost a committed membership change:
//!
//! 1. It learns from the answers to its probes that a peer has a longer log.
//! 2. After a long time without a leader, it asks its peers for the entries after its own. The
//!    requests go through [`log`](super::log) repair.
//! 3. It appends the entries, waits until they are durable, and restarts Raft.
//!
//! The answer starts with the last entry of the local log. If that entry has the same term, the log
//! matching property (Raft paper, section 5.3) makes the result a log that leaders could have sent.
//! Nothing is acknowledged and the recovery status does not change. Raft does not know the new
//! entries, so incoming messages are dropped until they are durable and Raft has been restarted.

use bytes::Bytes;
use strandline_engine::{Entry, Index};

use super::Next;
use crate::raft::core::Core;
use crate::{RecoveryStatus, Result, Term};

/// The tail is fetched after this many election timeouts without a leader.
const LEADERLESS_TIMEOUTS: u64 = 20;

/// Decides when the log tail is fetched, and appends it.
#[derive(Debug, Default)]
pub(crate) struct TailRepair {
    /// The highest last index that a peer has reported since a leader was known.
    longest: Index,
    has_new_entries: bool,
}

impl TailRepair {
    /// Records where a peer's log ends.
    pub(crate) fn note_peer_log(&mut self, last: Index) {
        self.longest = self.longest.max(last);
    }

    /// Whether the log holds fetched entries that Raft does not know yet.
    pub(crate) fn has_new_entries(&self) -> bool {
        self.has_new_entries
    }

    /// Asks for a restart of Raft once the fetched entries are durable.
    pub(crate) fn tick(&mut self, core: &mut Core) -> Next {
        if core.consensus.leader().is_some() {
            self.longest = Index(0);
        }
        let log = core.log();
        if !self.has_new_entries || !log.is_idle() || !core.apply_tracker.is_idle() {
            return Next::Continue;
        }

        *self = Self::default();
        core.reset_leaderless_ticks();
        Next::RestartRaft
    }

    /// The half-open range to fetch now, if any. It starts at the last local entry.
    pub(crate) fn missing(&self, core: &Core) -> Option<(u64, u64)> {
        let log = core.log();
        let has_lost_entries = core.recovery_status() == RecoveryStatus::RecoveringTail
            || core.has_lost_membership_change();
        let is_due = has_lost_entries
            && core.is_leaderless_for(LEADERLESS_TIMEOUTS)
            && !self.has_new_entries
            && !core.apply_tracker.is_corrupt()
            && !core.pipeline.is_stalled()
            && log.is_idle();
        (is_due && log.last() < self.longest.0).then_some((log.last().max(1), self.longest.0 + 1))
    }

    /// Appends fetched entries that start at `first`, if they still continue the log. The overlap
    /// of one entry is the only proof of that, because the answer may be late or come from a peer
    /// whose own log has holes.
    pub(crate) fn append(
        &mut self,
        core: &mut Core,
        first: u64,
        mut entries: Vec<Bytes>,
    ) -> Result<()> {
        let last = core.log().last();
        let mut term = core.log().term(last).unwrap_or(0);
        let is_wanted = self.missing(core).is_some_and(|(wanted, _)| wanted == first);
        for (index, entry) in (first..).zip(&entries) {
            let header = Entry::decode(Index(index), entry)?.header;
            if !is_wanted || header.term < term || index == last && header.term != term {
                return Ok(());
            }
            term = header.term;
        }

        assert_eq!(first, last.max(1), "a fetched tail starts at the end of the log");

        // The fetched entries can have a term that this replica has never seen. That term is saved
        // first, and the entries are fetched again. After a crash in the other order, the hard
        // state would be older than the log, and would count as outdated.
        if Term(term) > core.hard_state.get().term {
            core.consensus.raise_term(Term(term));
            return Ok(());
        }

        // The first entry is the overlap, which the log already has. An empty log has no overlap.
        if first == last {
            entries.drain(..1);
        }
        // Entries that the log cannot take now are fetched again later.
        self.has_new_entries |= core.consensus.log_mut().append_some(&mut entries)?;
        Ok(())
    }
}
