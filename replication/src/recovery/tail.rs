//! The end of the log, taken from a replica that has it and may not lead.
//!
//! A replica in doubt of its tail is elected only if all voters vote for it, and nobody votes for one whose log ends
//! before its own. Who has the longest log stands itself, as a rule; a replica does not that is no
//! voter any more and is still taken for one. Where only such a one has the end of the log, nobody can be elected. So
//! after a long time without a leader whoever is in doubt of its tail, or has lost the newest members, asks for what follows it,
//! as it asks for what is corrupt (module `repair`).
//!
//! What comes is what leaders have sent to the peer. It begins with the last entry of this log, so with it this log is
//! the peer's, as if those messages had come here, too (log matching, Raft §5.3). Nothing is acknowledged by
//! that, and the doubt remains. The consensus knows nothing of it: it is taken up anew, as when the replica is
//! opened, and what comes for it meanwhile is as good as lost. Corruption that is found then wounds the replica, as when
//! it is opened.

use bytes::Bytes;
use strandline_engine::{Entry, Index};

use crate::replica::first_piece;
use crate::storage::hard_state::HardState;
use crate::storage::log::Appended;
use crate::{RecoveryStatus, Replica, ReplicaId, Result, Term};

/// For so many election times a replica waits for a leader.
const PATIENCE_ELECTIONS: u64 = 20;

/// What is known of an end that others have.
#[derive(Debug, Default)]
pub(crate) struct Refill {
    /// Since a leader was known.
    leaderless: u64,
    /// Where the longest log ends that was heard of since.
    longest: Index,
    /// Whether the log holds entries that the consensus does not know.
    was_rebuilt: bool,
}

impl Refill {
    /// The log of a peer ends there.
    pub(crate) fn heard(&mut self, last: Index) {
        self.longest = self.longest.max(last);
    }

    pub(crate) fn was_rebuilt(&self) -> bool {
        self.was_rebuilt
    }
}

impl Replica {
    /// A tick has passed. What was taken is made known, once it is durable.
    pub(crate) fn refill_tick(&mut self) -> Result<()> {
        if self.consensus.leader().is_some() {
            (self.refill.leaderless, self.refill.longest) = (0, Index(0));
        }
        self.refill.leaderless += 1;
        let log = self.consensus.log();
        if !self.refill.was_rebuilt || !log.is_idle() || !self.applier.is_idle() {
            return Ok(());
        }
        let last = log.term(log.last()).map_or(Term(0), Term);
        let state = self.hard.get();
        if state.term < last {
            self.hard.save(HardState { term: last, vote: ReplicaId(0), ..state })?;
        }
        self.refill = Refill::default();
        // What was read when the replica was opened may have been corrupt since.
        self.take_up()
    }

    /// Whether nobody has led for so many election times.
    pub(crate) fn is_leaderless(&self, elections: u64) -> bool {
        self.refill.leaderless > elections * u64::from(self.options.election_ticks)
    }

    /// The entries to ask for, from the last one here to before the end; none unless nobody has led for long.
    pub(crate) fn missing_tail(&self) -> Option<(u64, u64)> {
        let log = self.consensus.log();
        let may = (self.recovery_status() == RecoveryStatus::RecoveringTail
            || self.has_lost_members())
            && self.is_leaderless(PATIENCE_ELECTIONS)
            && !self.refill.was_rebuilt
            && !self.is_corrupt()
            && self.stalled.is_none()
            && log.is_idle();
        let longest = self.refill.longest.0;
        (may && log.last() < longest).then_some((log.last().max(1), longest + 1))
    }

    /// Takes entries that a peer has from `first` on, if they still belong there. The first one is here already: nothing
    /// else proves that an answer which comes late, or from a log with holes, follows what stands here now.
    pub(crate) fn refill(&mut self, first: u64, mut entries: Vec<Bytes>) -> Result<()> {
        let log = self.consensus.log();
        let last = log.last();
        let mut term = log.term(last).unwrap_or(0);
        let is_next = self.missing_tail().is_some_and(|(next, _)| next == first);
        for (index, entry) in (first..).zip(&entries) {
            let header = Entry::decode(Index(index), entry)?.header;
            if !is_next || header.term < term || index == last && header.term != term {
                return Ok(());
            }
            term = header.term;
        }
        if first == last {
            entries.drain(..1);
        }
        while !entries.is_empty() {
            let count = first_piece(&entries, self.options.db.wal.segment_size / 4);
            match self.consensus.log_mut().append(&entries[..count])? {
                Appended::Done => drop(entries.drain(..count)),
                // The rest is asked for again.
                Appended::Wait | Appended::Full => break,
            }
            self.refill.was_rebuilt = true;
        }
        Ok(())
    }
}
