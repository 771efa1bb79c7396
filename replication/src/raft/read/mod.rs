//! Linearizable and bounded-stale reads, without writing to the log.
//!
//! A read needs a *read index*: a commit index that the leader held after the read arrived. The
//! leader proves that it still leads either with heartbeats for [`batches`] of reads (section 6.4 of
//! Ongaro's dissertation) or with a [`lease`]. The read may proceed once the local state is applied
//! up to that index. A new leader does not know the commit index until it has committed an entry of
//! its own term, so it starts no batch before then.
//!
//! # A follower's read in one round trip
//!
//! Heartbeats prove that a quorum was still in the leader's term after the read began. A follower's
//! request carries its term, and so proves that for the follower. If the follower and the leader
//! form a quorum, as in a group of three, the leader therefore answers at once. The conditions are:
//!
//! 1. The request was made after the read began. An answer thus confirms no later batch, and none
//!    of another incarnation. The request confirms nobody else's reads and renews no lease, because
//!    the leader cannot tell how long it was delayed.
//! 2. The recipient leads, and does so in the term of the request.
//! 3. It has committed an entry of that term.
//! 4. The two are a quorum of its applied membership, in both halves if that is joint. A learner
//!    counts for nothing.
//!
//! Take a write that was acknowledged before the read began. By 1 and 2, neither replica had seen
//! a later term by then. By 4, any later leader needs the vote of one of them, so there was none.
//! The write was thus committed in this term or before, and by 3 the commit index covers it.
//!
//! The argument uses no clock, and only the follower's term. It holds in these cases too:
//!
//! | case | reason |
//! |---|---|
//! | a membership change is not applied yet | the next leader is at most one change away, so the quorums intersect (see `membership`) |
//! | leadership is being transferred | the target needs a quorum of votes like any candidate |
//! | the follower has lost entries | it keeps its term; a replica that loses its term gets a new id |
//! | the follower is fenced or has no id | it knows no leader, and so makes no request |
//! | a message is delayed, duplicated or resent | every copy was made after the reads of its batch began |
//! | a commit gate or a chain is in use | the commit index has passed the gate, and requests are never relayed |
//!
//! A witness has no reads. A replica that was rolled back to an old disk image can confirm a
//! deposed leader, just as its answer to a heartbeat would (see `recovery/history.rs`).
//!
//! The answer also tells the follower that the read index is committed, so the read does not wait
//! for another message to say so.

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
use crate::{MemberRole, Options, Outcome, Output, Refusal, ReplicaId, Result, Term};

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
    pub(crate) batches: Batches,
    pub(crate) lease: Lease,
    /// The leader to which the batches in flight were sent.
    asked_leader: Option<ReplicaId>,
}

fn reject(tokens: Vec<u64>, reason: &Refusal, output: &mut Output) {
    let rejected = |token| Outcome::Refused { token, reason: reason.clone() };
    output.outcomes.extend(tokens.into_iter().map(rejected));
}

/// Asks the leader, if one is known, for the read index of the batch with this context.
pub(crate) fn request_index(core: &mut Core, context: Vec<u8>, output: &mut Output) {
    match core.consensus.leader() {
        Some(_) if core.consensus.is_leader() => core.consensus.request_read_index(context),
        // The request bypasses raft-rs, whose messages wait until a follower's log is synced.
        Some(leader) => core.send(leader, Body::ReadRequest { context: context.into() }, output),
        None => {}
    }
}

/// Whether a request that `follower` has made in `term` needs no heartbeats. These are conditions 2
/// to 4 in the module's documentation.
fn is_confirmed_by_request(core: &Core, follower: ReplicaId, term: Term) -> bool {
    let consensus = &core.consensus;
    let leads_term = consensus.is_leader() && consensus.term() == term;
    let pair = [core.id(), follower];

    (leads_term || canary!("raft/read-answered-outside-term"))
        && (consensus.has_committed_in_term() || canary!("raft/read-answered-before-first-commit"))
        && (consensus.is_quorum(pair.into_iter()) || is_mistaken_for_quorum(core, follower))
}

/// Only for canaries, which are deliberate bugs: wrong ways to count a follower and its leader.
fn is_mistaken_for_quorum(core: &Core, follower: ReplicaId) -> bool {
    let membership = core.apply_tracker.membership();
    let has_role = |role| membership.get(follower).is_some_and(|member| member.role == role);

    canary!("raft/read-answered-by-minority") && has_role(MemberRole::Voter)
        || canary!("raft/read-answered-for-learner") && has_role(MemberRole::Learner)
        || canary!("raft/read-answered-by-half-of-joint") && membership.outgoing.contains(&follower)
}

impl Reads {
    pub(crate) fn new(options: &Options, incarnation: u64) -> Self {
        Self {
            batches: Batches::new(options.id, incarnation),
            lease: Lease::new(options),
            asked_leader: None,
        }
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

    /// Confirms the waiting reads by the lease, or starts a batch for them. Returns whether a batch
    /// has started, for which Raft may have messages to send.
    pub(crate) fn start_batch(&mut self, core: &mut Core, output: &mut Output) -> bool {
        let consensus = &core.consensus;
        let now_us = core.now_us();
        let is_leader = consensus.is_leader();
        let is_new_leader = is_leader && !consensus.has_committed_in_term();
        if !self.batches.has_waiting() && !self.batches.needs_refresh(now_us) {
            return false;
        }

        let start = BatchStart { at_us: now_us, led_in: is_leader.then(|| consensus.term()) };
        if is_leader && canary!("raft/stale-read-on-deposed-leader")
            || is_new_leader && canary!("raft/read-before-first-commit")
        {
            if let Some(context) = self.batches.start(start) {
                self.batches.confirm(consensus.committed(), &context);
            }
            return false;
        }

        if consensus.leader().is_none() || is_new_leader {
            return false;
        }
        if self.lease.is_held(core) {
            let count = self.batches.confirm_waiting(consensus.committed(), now_us);
            self.lease.count_reads(count);

            // The reads are served. A batch without reads follows only to renew the lease.
            if !self.lease.needs_renewal(core) {
                return false;
            }
        }

        let Some(context) = self.batches.start(start) else { return false };
        request_index(core, context, output);
        true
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
        let has_lease = self.lease.is_held(core);
        if has_lease || is_confirmed_by_request(core, from, term) {
            self.lease.count_reads(usize::from(has_lease));
            let index = core.consensus.committed();
            if canary!("raft/read-request-confirms-other-reads") {
                self.batches.confirm(index, &self.batches.context());
            }
            core.send(from, Body::ReadAnswer { index, context }, output);
            return Ok(());
        }

        // The follower asks again, or rejects its reads when it learns of another leader.
        if !core.consensus.is_leader() || core.consensus.pending_reads() >= PEER_REQUESTS_MAX {
            return Ok(());
        }

        // The network may duplicate a request. Without a unique context, late heartbeat answers for
        // the first copy could confirm newer reads (see `batches`).
        let context = self.batches.make_unique(&context);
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
