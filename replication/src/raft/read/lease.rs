//! Leader leases, which let a leader confirm reads without a round of heartbeats.
//!
//! Each heartbeat asks the follower to stay *quiet* for a number of its own ticks: it must neither
//! vote for another replica nor campaign, even if it believes that the leader is gone. Once a
//! quorum has answered heartbeats sent after some instant, no other leader can be elected until a
//! member of that quorum has counted down. The lease therefore runs from that instant.
//!
//! ```text
//! leader    |-- starts a batch ------ lease ----------------|         (by its clock)
//! follower       |-- heartbeat arrives --- quiet ----------------|    (by its ticks)
//! ```
//!
//! The lease is shorter than the quiet period by one tick, because the follower's first tick may
//! come at once, and by the configured bound on clock drift. Only the rates of clocks matter. Their
//! values are never compared, and the wall clock is not used.
//!
//! | threat | defence |
//! |---|---|
//! | a follower suspects the leader, or is asked to campaign | it is quiet and does not campaign |
//! | a follower restarts and forgets that it is quiet | every replica starts with a quiet period |
//! | a leadership transfer allows an immediate election | the leader first gives up leases for the term |
//! | a new membership has a different quorum | no lease during a change; only later batches renew it |
//! | the leader's process is paused | the clock keeps running and is read after the read arrives |
//!
//! A *batch* is a set of reads that one round of heartbeats confirms (see `batches`). Each
//! confirmed batch renews the lease. A read in the second half of a lease starts a renewal, so
//! under load no read waits for a batch.

use super::batches::BatchStart;
use crate::raft::core::Core;
use crate::raft::message::{Body, Message};
use crate::{Options, Term};

/// The leader's lease and the follower's quiet period.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    /// The duration of a lease in microseconds, or 0 if leases are disabled.
    len_us: u64,
    /// The quiet period that this replica's heartbeats request.
    requested_ticks: u32,
    /// The remainder of this replica's own quiet period.
    quiet_ticks: u32,
    /// The term of the lease and its expiry.
    until: Option<(Term, u64)>,
    /// Batches that started before this instant do not renew the lease.
    not_before_us: u64,
    /// The term in which this leader started a transfer or stepped down.
    given_up_in: Term,
    reads: u64,
}

impl Lease {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            len_us: options.lease_len_us(),
            requested_ticks: options.lease.map_or(0, |_| options.election_ticks),
            quiet_ticks: options.quiet_ticks,
            ..Self::default()
        }
    }

    /// The quiet period to request in heartbeats.
    pub(crate) fn requested_ticks(&self) -> u32 {
        self.requested_ticks
    }

    /// Whether this replica must neither vote nor campaign.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet_ticks > 0
    }

    pub(super) fn tick(&mut self) {
        self.quiet_ticks = self.quiet_ticks.saturating_sub(1);
    }

    /// Starts a quiet period if a heartbeat requests one. Returns `false` for a vote request that
    /// must be dropped because this replica is quiet.
    pub(crate) fn admit(&mut self, message: &Message, current_term: Term) -> bool {
        match message.body {
            // The quiet period starts before the heartbeat is answered.
            Body::Heartbeat { lease_ticks, .. } if message.term >= current_term => {
                self.quiet_ticks = self.quiet_ticks.max(lease_ticks);
                true
            }
            // The target of a transfer may get a vote, because the leader has given up its lease.
            Body::VoteRequest { is_transfer: false, .. } => !self.is_quiet(),
            _ => true,
        }
    }

    /// Ends the lease for the rest of `term`.
    pub(crate) fn give_up(&mut self, term: Term) {
        self.until = None;
        self.given_up_in = term;
    }

    /// Ends the lease until a batch that starts from now on renews it.
    pub(crate) fn invalidate(&mut self, now_us: u64) {
        self.until = None;
        self.not_before_us = now_us;
    }

    /// Extends the lease after a quorum has confirmed a batch.
    pub(super) fn renew(&mut self, core: &Core, start: BatchStart) {
        let term = core.consensus.term();
        let is_same_leadership = core.consensus.is_leader() && start.led_in == Some(term);
        let is_allowed = self.len_us > 0 && self.given_up_in != term;

        // The lease counts from the start of the batch, not from its confirmation. A follower's
        // quiet period may have begun at any time in between.
        if is_same_leadership && is_allowed && start.at_us >= self.not_before_us {
            assert!(start.at_us <= core.now_us(), "a lease starts in the past");
            self.until = self.until.max(Some((term, start.at_us.saturating_add(self.len_us))));
        }
    }

    fn remaining_us(&self, core: &Core) -> u64 {
        let Some((term, until_us)) = self.until else { return 0 };
        let consensus = &core.consensus;
        let is_valid = consensus.is_leader()
            && consensus.term() == term
            && consensus.has_committed_in_term()
            && !consensus.has_pending_change();
        if is_valid { until_us.saturating_sub(core.now_us()) } else { 0 }
    }

    pub(crate) fn is_held(&self, core: &Core) -> bool {
        self.remaining_us(core) > 0
    }

    pub(super) fn needs_renewal(&self, core: &Core) -> bool {
        self.remaining_us(core) < self.len_us / 2
    }

    /// The number of reads that were confirmed by a lease.
    pub(crate) fn reads(&self) -> u64 {
        self.reads
    }

    pub(super) fn count_reads(&mut self, count: usize) {
        self.reads += u64::try_from(count).expect("a length fits 64 bits");
    }
}
