//! A corrupt state, replaced by the leader's.
//!
//! A table or the manifest may be found corrupt when the replica is opened, on a read, by a scrub that goes round, by a compaction, or
//! while an entry is applied. Then the replica is *corrupt*: it applies nothing more, refuses reads and proposals,
//! stands for no election and hands over if it leads. Its log is sound, so it goes on
//! appending, acknowledging and voting. It asks the leader for a checkpoint
//! ([`SnapshotBody::Wanted`]), which comes as any other does (module `snapshot`): what is sound of its tables
//! and the same as the leader's is not sent.
//!
//! The consensus has no part in this: its own snapshots are for logs that lag, and who asks it for one
//! acknowledges nothing until it has come. If the log agrees with the checkpoint, it stays, the state is replaced
//! under it, and the consensus is taken up anew as when the replica is opened: the same term and vote, the
//! same log, and everything up to the checkpoint applied. Only a log that has nothing of what the
//! checkpoint leads up to is begun anew behind it, as after any snapshot.
//!
//! **The last resort.** If all others are in doubt of their tails, and only this replica has the end of the log, nobody else can be
//! elected. After a long time without a leader it stands all the same, if it knows the members: it replicates its
//! log, takes no proposals, and hands over as soon as another has it.
//!
//! Invariant: a state is replaced by one that is not before what was applied; the log holds everything
//! after it, or ends before it.
//!
//! Left out: a checkpoint of a follower, and a log that stops growing while no leader has one to give.

use strandline_engine::{Db, Index};

use crate::message::SnapshotBody;
use crate::snapshot::Point;
use crate::state::machine::Shared;
use crate::storage::hard_state::HardStateFile;
use crate::{
    MemberRole, Membership, Options, Outcome, Output, RejectReason, Replica, ReplicaId, Result,
    Role,
};

/// What is corrupt, and what was done about it.
#[derive(Debug, Default)]
pub(crate) struct Replacement {
    /// What is corrupt; none if nothing is.
    corruption: Option<String>,
    /// Since it was found.
    ticks: u64,
    /// Bytes of tables that may be verified.
    credit: u64,
    /// How many rounds of that are made in a hurry: a state that was sent was corrupt when it came.
    hurried_rounds: u8,
    /// Whether the members are not known, because the manifest that said who they are is lost.
    lacks_members: bool,
    /// How often a state was replaced.
    count: u64,
}

/// Tables are verified in steps of so many bytes.
const SCRUB_STEP_LEN: u64 = 64 << 10;
/// So many bytes of them in a tick while corruption is looked for that a peer has met.
const HURRIED_LEN: u64 = 128 << 10;
/// For so many election times a corrupt replica waits for another to lead, and as a leader for one to
/// take over.
const PATIENCE_ELECTIONS: u64 = 20;

/// Whether a peer could have a state for replica `id`: one that was not filled yet knows of nobody.
fn has_source(membership: &Membership, id: ReplicaId) -> bool {
    let members = &membership.members;
    members.is_empty()
        || members.iter().any(|member| member.id != id && member.role != MemberRole::Witness)
}

impl Replacement {
    /// Of a store that was just opened, perhaps with a corrupt state.
    ///
    /// # Errors
    ///
    /// The corruption, if there is nobody who could replace the state.
    pub(crate) fn begin(
        db: &Db,
        hard: &HardStateFile,
        shared: &Shared,
        options: &Options,
    ) -> Result<Self> {
        let Some(corruption) = db.corruption() else { return Ok(Self::default()) };
        let mut shared = shared.lock();
        // Without it the members are those of the settings, which may be as old as the store.
        let lacks_members = db.machine_state().is_empty();
        if !lacks_members && !has_source(&shared.membership, options.id) {
            return Err(corruption.into());
        }
        let before = db.flushed().0;
        if before > 0 && shared.terms.get(before).is_none() {
            // The manifest that knew it is lost. It is committed, so every leader to come has this entry, and
            // nothing rests on its term but who may be voted for: one that is too high errs on the safe side.
            let first = db.log().first();
            let mut reader = db.log().reader(first);
            let records = if first.0 == before + 1 { reader.next_records()? } else { None };
            let after = records.as_ref().and_then(|records| records.iter().next()?.ok());
            let term = after.and_then(|(lsn, record)| {
                let entry = strandline_engine::Entry::decode(Index(lsn.0), record.payload).ok()?;
                Some(entry.header.term)
            });
            shared.terms.push(before, term.unwrap_or(hard.get().term.0));
        }
        Ok(Self { corruption: Some(corruption.to_string()), lacks_members, ..Self::default() })
    }

    pub(crate) fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Nobody could use the state that was sent from here: it is looked through, from where that was and once around.
    pub(crate) fn doubt_tables(&mut self) {
        self.hurried_rounds = 2;
    }

    /// Whether the members are not known, for who they were is lost.
    pub(crate) fn lacks_members(&self) -> bool {
        self.lacks_members
    }

    /// Another state has taken the place of what was there, corrupt or not.
    pub(crate) fn done(&mut self) {
        let count = self.count + u64::from(self.corruption.is_some());
        *self = Self { count, ..Self::default() };
    }
}

impl Replica {
    /// Whether the state is corrupt, so that nothing is read in it or applied to it.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.replacement.corruption.is_some()
    }

    /// Whether there is no state here that could be read or given to others: a witness has none.
    pub(crate) fn lacks_state(&self) -> bool {
        self.is_corrupt() || self.options.is_witness
    }

    /// Whether the corruption lets this replica stand for election: nobody has led for long since it was found. What is not
    /// applied must not say who the members are, because as long as nothing is applied any number of changes may pass.
    pub(crate) fn may_stand_corrupt(&self) -> bool {
        let patience = PATIENCE_ELECTIONS * u64::from(self.options.election_ticks);
        !self.is_corrupt()
            || self.replacement.ticks > patience
                && self.is_leaderless(PATIENCE_ELECTIONS)
                && !self.consensus.log().has_changes()
    }

    /// Takes note of corruption that was met, if a peer could replace the state.
    pub(crate) fn note_corruption(&mut self, output: &mut Output) -> Result<()> {
        if self.is_corrupt() {
            return Ok(());
        }
        let Some(corruption) = self.db().corruption() else { return Ok(()) };
        if !has_source(self.applier.membership(), self.options.id) {
            return Ok(());
        }
        self.replacement.corruption = Some(corruption.to_string());
        self.replacement.ticks = 0;
        self.sender.clear();
        for token in self.reads.take_all() {
            output.outcomes.push(Outcome::Refused { token, reason: RejectReason::Corrupt });
        }
        if matches!(self.consensus.role(), Role::Candidate | Role::PreCandidate) {
            self.consensus.step_down();
        }
        Ok(())
    }

    /// Looks for corruption that was met; hands over, or asks for a state.
    pub(crate) fn replacement_tick(&mut self, output: &mut Output) -> Result<()> {
        self.note_corruption(output)?;
        if !self.is_corrupt() {
            self.replacement.credit += u64::from(self.options.scrub_bytes_per_tick);
            if self.replacement.hurried_rounds > 0 {
                self.replacement.credit += HURRIED_LEN;
            }
            if self.replacement.credit >= SCRUB_STEP_LEN {
                let len = std::mem::take(&mut self.replacement.credit);
                let has_ended = self.db().scrub_tables(len);
                let left = &mut self.replacement.hurried_rounds;
                *left = left.saturating_sub(u8::from(has_ended));
            }
            return Ok(());
        }
        let ticks = self.replacement.ticks;
        self.replacement.ticks += 1;
        if self.consensus.is_leader() {
            self.leave_the_lead(ticks);
            return Ok(());
        }
        let again = 2 * u64::from(self.options.heartbeat_ticks);
        if let Some(leader) = self.consensus.leader()
            && ticks.is_multiple_of(again)
            && !self.receiver.receives_from(leader)
        {
            let index = self.applier.applied();
            self.say(leader, SnapshotBody::Wanted { index }, output);
        }
        Ok(())
    }

    /// Hands over; if nobody takes the lead, leads no more all the same.
    fn leave_the_lead(&mut self, ticks: u64) {
        let patience = PATIENCE_ELECTIONS * u64::from(self.options.election_ticks);
        if ticks >= patience && self.stalled.is_none() {
            self.replacement.ticks = 0;
            self.lease.give_up(self.consensus.term());
            self.consensus.step_down();
            return;
        }
        self.transfer_leadership();
    }

    /// Whether this checkpoint, which is complete here, replaces a corrupt state and leaves the log. If the log went on
    /// meanwhile, and the state with it, it is of no use any more.
    pub(crate) fn replaces_under_log(&self, point: &Point) -> bool {
        let agrees = point.index == self.applier.applied()
            || self.consensus.log().term(point.index.0) == Some(point.term.0);
        self.is_corrupt() && point.index >= self.applier.applied() && agrees
    }

    /// Replaces the state, as soon as the log is idle.
    pub(crate) fn replace_under_log(&mut self, index: Index, output: &mut Output) -> Result<()> {
        if !self.consensus.log().is_idle() || self.consensus.is_leader() {
            self.wait_for_log();
            return Ok(());
        }
        let Some((from, id, adoption)) = self.receiver.take_complete() else { return Ok(()) };
        self.db().install_under_log(&adoption)?;

        self.take_up()?;
        self.watermarks.restored(index, self.consensus.log(), output);
        self.receiver.clear()?;
        self.replacement.done();
        self.say(from, SnapshotBody::Done { id, installed: true }, output);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log went on while a checkpoint was being checked, and then the state was found corrupt.
    #[test]
    fn a_state_is_not_replaced_by_an_earlier_one() {
        let mut replica = crate::replica::tests::alone();
        replica.replacement.corruption = Some("a table".into());
        let applied = replica.db().applied();
        let (term, membership) = (replica.consensus.term(), Membership::default());
        let mut point = Point { index: applied, term, membership };
        assert!(replica.replaces_under_log(&point));
        point.index = Index(applied.0 - 1);
        assert!(!replica.replaces_under_log(&point));
    }
}
