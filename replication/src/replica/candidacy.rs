//! Who may stand for election, and when it is time.

use strandline_engine::Index;

use crate::Replica;

/// A round for reads is begun anew after so many ticks at the most: a new leader answers none before it has committed.
const READ_AGAIN_TICKS_MAX: u64 = 20;

impl Replica {
    /// A tick has passed for the consensus.
    pub(crate) fn tick(&mut self) {
        self.lease.tick();
        let patience = (2 * u64::from(self.options.heartbeat_ticks)).min(READ_AGAIN_TICKS_MAX);
        let again = self.reads.tick(patience);
        self.watermarks.tick(&self.consensus);
        self.lag.tick(&self.consensus, &self.options);
        // A replica whose disk does not keep up lets others lead, and must not decide alone.
        let is_busy = self.stalled.is_some() || self.refill.was_rebuilt();
        if is_busy || self.must_not_decide_alone() && !self.consensus.is_leader() {
            if self.stalled.is_some() {
                self.consensus.tick_deaf();
            }
            return;
        }
        self.consensus.tick(self.consensus.is_leader() || self.may_stand());
        if let Some(context) = again
            && self.consensus.leader().is_some()
        {
            self.consensus.read(context);
        }
    }

    /// Whether this replica may stand for election when nobody leads.
    pub(crate) fn may_stand(&self) -> bool {
        self.may_win() && self.may_stand_corrupt() && self.may_stand_as_witness()
    }

    /// Whether this replica may stand for election at once, because it is told to.
    pub(crate) fn may_campaign(&self) -> bool {
        let is_fit = !self.repair.is_log_corrupt() && !self.lacks_state() && self.stalled.is_none();
        is_fit && !self.must_not_decide_alone() && self.may_win()
    }

    /// Whether nothing but votes is lacking. The crate stands for election without looking whether it is a voter.
    fn may_win(&self) -> bool {
        let knows_votes = self.knows_members() && self.knows_terms() && !self.is_filled_alone();
        self.consensus.is_voter() && knows_votes && !self.lease.is_quiet()
    }

    /// Whether this replica is the only voter, and its disk does not keep up.
    pub(crate) fn must_not_decide_alone(&self) -> bool {
        self.consensus.is_alone() && !self.consensus.log().is_idle()
    }

    /// Whether this replica takes itself for the only voter, and has lost its disk. If it has anything, that is from others, who
    /// were members once, or still are: it goes by members of long ago.
    fn is_filled_alone(&self) -> bool {
        let has_any = self.consensus.log().last() > 0 || self.applier.applied() > Index(0);
        self.hard.get().was_rebuilt && has_any && self.consensus.is_alone()
    }

    /// Whether the members by which this replica goes are no older than those by which it went before. What it lacks
    /// is committed, so another one has it.
    pub(crate) fn knows_members(&self) -> bool {
        !self.replacement.lacks_members() && self.applier.applied() >= self.hard.get().committed
    }

    /// Whether the newest members are in an entry that this replica has lost. That a change is committed may be saved, and acted
    /// by, before the own log has it on disk. If power is lost then, nobody may send it any more: it may say that this
    /// replica is removed. So it asks for it.
    pub(crate) fn has_lost_members(&self) -> bool {
        let committed = self.hard.get().committed;
        committed.0 > self.consensus.log().last() && committed > self.applier.applied()
    }
}
