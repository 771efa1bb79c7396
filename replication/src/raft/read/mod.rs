//! Linearizable and bounded-stale reads, without writing to the log.
//!
//! A read needs a *read index*: a commit index that the leader held after the read arrived. The
//! leader proves that it still leads either with heartbeats for [`batches`] of reads (section 6.4 of
//! Ongaro's dissertation) or with a [`lease`]. The read may proceed once the local state is applied
//! up to that index. A new leader does not know the commit index until it has committed an entry of
//! its own term, so it starts no batch before then.

pub(crate) mod batches;
pub(crate) mod lease;

use bytes::Bytes;
use strandline_disk::canary;
use strandline_engine::Index;

use self::batches::{BatchStart, Batches};
use self::lease::Lease;
use crate::ids::NodeId;
use crate::raft::core::Core;
use crate::raft::message::{Body, Message};
use crate::{Options, Outcome, Output, Refusal, ReplicaId, Result, Term};

/// Further reads are rejected while this many are waiting.
const READS_MAX: usize = 1 << 16;
/// A leader drops followers' read requests while this many wait for a quorum. Followers retry.
const PEER_REQUESTS_MAX: usize = 1 << 10;
/// The longest interval between retries of a batch. Retries are routine, because a new leader drops
/// requests until it has committed an entry.
const RETRY_TICKS_MAX: u64 = 20;
/// All reads are rejected after this many election timeouts without a leader.
const LEADERLESS_TIMEOUTS: u64 = 10;

/// The reads that are in progress on a replica.
#[derive(Debug)]
pub(crate) struct Reads {
    batches: Batches,
    pub(crate) lease: Lease,
    /// The leader to which the current batch was sent.
    asked_leader: Option<ReplicaId>,
}

fn reject(tokens: Vec<u64>, reason: &Refusal, output: &mut Output) {
    let rejected = |token| Outcome::Refused { token, reason: reason.clone() };
    output.outcomes.extend(tokens.into_iter().map(rejected));
}

impl Reads {
    pub(crate) fn new(options: &Options, incarnation: u64) -> Self {
        Self {
            batches: Batches::new(options.id, incarnation),
            lease: Lease::new(options),
            asked_leader: None,
        }
    }

    /// See [`RaftReplica::fresh_us`](crate::RaftReplica::fresh_us).
    pub(crate) fn fresh_us(&self) -> Option<u64> {
        self.batches.fresh_us()
    }

    /// See [`Event::KeepFresh`](crate::Event::KeepFresh).
    pub(crate) fn keep_fresh(&mut self, age_us_max: u64) {
        self.batches.keep_fresh(age_us_max);
    }

    /// Queues a linearizable read for the next batch, or rejects it.
    pub(crate) fn submit(&mut self, core: &Core, token: u64, output: &mut Output) {
        let reason = if core.options.is_witness {
            Refusal::Invalid("a witness has no state to read".into())
        } else if core.apply_tracker.is_corrupt() {
            Refusal::Corrupt
        } else if core.consensus.leader().is_none() {
            Refusal::NoLeader
        } else if self.batches.count() >= READS_MAX {
            Refusal::Overloaded
        } else {
            return self.batches.push(token);
        };
        output.outcomes.push(Outcome::Refused { token, reason });
    }

    /// Confirms the waiting reads by the lease, or starts a batch for them.
    pub(crate) fn start_batch(&mut self, core: &mut Core) {
        let consensus = &core.consensus;
        let now_us = core.now_us();
        let is_leader = consensus.is_leader();
        let is_new_leader = is_leader && !consensus.has_committed_in_term();
        if !self.batches.has_waiting() && !self.batches.needs_refresh(now_us) {
            return;
        }

        let start = BatchStart { at_us: now_us, led_in: is_leader.then(|| consensus.term()) };
        if is_leader && canary!("raft/stale-read-on-deposed-leader")
            || is_new_leader && canary!("raft/read-before-first-commit")
        {
            if let Some(context) = self.batches.start(start) {
                self.batches.confirm(consensus.committed(), &context);
            }
            return;
        }

        if consensus.leader().is_none() || is_new_leader {
            return;
        }
        if self.lease.is_held(core) {
            let count = self.batches.confirm_waiting(consensus.committed(), now_us);
            self.lease.count_reads(count);

            // The reads are served. A batch without reads follows only to renew the lease.
            if !self.lease.needs_renewal(core) {
                return;
            }
        }

        if let Some(context) = self.batches.start(start) {
            core.consensus.request_read_index(context);
        }
    }

    /// Receives the read index of the batch with this context.
    pub(crate) fn confirm(&mut self, core: &Core, index: Index, context: &[u8]) {
        if let Some(start) = self.batches.confirm(index, context) {
            self.lease.renew(core, start);
        }
    }

    /// Handles a follower's request for a read index.
    pub(crate) fn receive_request(
        &mut self,
        core: &mut Core,
        from: ReplicaId,
        (term, context): (Term, Bytes),
        output: &mut Output,
    ) -> Result<()> {
        if self.lease.is_held(core) {
            self.lease.count_reads(1);
            let index = core.consensus.committed();
            core.send(from, Body::ReadAnswer { index, context }, output);
            return Ok(());
        }
        if core.consensus.pending_reads() >= PEER_REQUESTS_MAX {
            return Ok(());
        }
        // The network may duplicate a request. Without a unique context, late heartbeat answers for
        // the first copy could confirm newer reads (see `batches`).
        let is_leader = core.consensus.is_leader();
        let context = if is_leader { self.batches.make_unique(&context) } else { context };
        core.consensus.receive(from, Message { term, body: Body::ReadRequest { context } })
    }

    /// Advances the timers. Returns the context of a batch whose request should be sent again.
    pub(crate) fn tick(&mut self, core: &Core) -> Option<Vec<u8>> {
        self.lease.tick();
        self.batches.tick(core.retry_ticks().min(RETRY_TICKS_MAX))
    }

    /// Rejects all reads after a long time without a leader. Even a confirmed read may wait for
    /// entries that never arrive, for example on a removed replica.
    pub(crate) fn expire(&mut self, core: &Core, output: &mut Output) {
        if core.consensus.leader().is_none() && core.is_leaderless_for(LEADERLESS_TIMEOUTS) {
            self.reject_all(&Refusal::NoQuorum, output);
        }
    }

    pub(crate) fn reject_all(&mut self, reason: &Refusal, output: &mut Output) {
        reject(self.batches.take_all(), reason, output);
    }

    /// Reports the reads that may proceed, and rejects the unconfirmed ones if the leader changed.
    pub(crate) fn report(&mut self, core: &Core, output: &mut Output) {
        let leader = core.consensus.leader();
        if std::mem::replace(&mut self.asked_leader, leader) != leader {
            let leader = leader.map(NodeId::hosting);
            let reason = leader.map_or(Refusal::NoQuorum, Refusal::LeaderUnreachable);
            reject(self.batches.take_unconfirmed(), &reason, output);
        }
        let applied = core.apply_tracker.applied();
        let up_to = if canary!("raft/read-before-apply") { Index(u64::MAX) } else { applied };
        for token in self.batches.take_readable(up_to) {
            output.outcomes.push(Outcome::Readable { token, index: applied });
        }
    }
}
