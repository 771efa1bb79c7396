//! The election rules for a replica that may have lost the end of its log.
//!
//! Raft assumes that a replica keeps its term, its vote and every entry that it has acknowledged.
//! The term and the vote need no extra rule. They are stored twice, and a directory that has lost
//! both copies gets a new replica id (see [`identity`](crate::raft::replica::identity)), so that to
//! Raft the old replica has merely crashed for good.
//!
//! Entries can be lost while the identity survives. A corrupt last write looks like a torn one, a
//! disk can lose synced writes, and a log can be deleted or beyond repair. The replica is then
//! *recovering* ([`RecoveryStatus::RecoveringTail`]), and saves its current term as `lost_in`. It
//! cannot have acknowledged a lost entry in any later term. It appends and acknowledges as usual,
//! but its vote proves less than Raft assumes. For example:
//!
//! 1. Leader A commits entry 10 with B. C has only entry 9.
//! 2. B loses entry 10.
//! 3. In plain Raft, B and C could now elect C, which would overwrite entry 10 on A.
//!
//! Under the rules below, C also needs the vote of A, which refuses because its log is longer.
//!
//! A recovering replica regularly sends each peer a *probe* with the last index of its log, and the
//! peer answers with its own. This is unrelated to the `Probe` state of raft-rs.
//!
//! ```text
//!            entries may be lost
//!   Normal ----------------------> RecoveringTail
//!      ^                                 |
//!      +---- caught up, or elected ------+
//! ```
//!
//! # Rules
//!
//! 1. **Conditional votes.** Every vote carries the voter's `lost_in`, which is 0 if it is
//!    `Normal`. A candidate needs a quorum as usual, and counts a vote only if one of these holds:
//!    - The candidate is `Normal`, and `lost_in` is at most the last term in which the candidate
//!      was elected during this incarnation (0 if none). It then has every entry committed up to
//!      that term.
//!    - Every other voter has granted its vote in this election, or was known to have lost its
//!      disk before the election began. The candidate then has each committed entry that survives
//!      anywhere.
//!
//! 2. **The end of recovery.** A replica becomes `Normal` when it is elected. It also does so when
//!    it has durably acknowledged, to the leader of some term, every entry up to the last index in
//!    that leader's *first* answer to a probe of this incarnation. That prefix holds every
//!    committed entry, and every entry that the leader could still commit by counting older
//!    acknowledgements.
//!
//! 3. **Membership changes are not forgotten.** The hard state records the newest committed change.
//!    A replica does not campaign before it has applied that change again. While recovering, it
//!    votes only for a candidate that knows the change to be committed. Any other candidate acts on
//!    an older membership, so that "every other voter" in rule 1 would mean the wrong replicas.
//!
//! 4. **A leader's old knowledge is not trusted.** A leader resets a peer's match index on the
//!    first probe of each incarnation, and whenever a probe reports a log shorter than the match
//!    index. Until then its heartbeats may overstate what is committed on the peer. A recovering
//!    replica therefore caps the commit index of a heartbeat at the last index that it has
//!    acknowledged in that term.
//!
//! 5. **A sole voter that has certainly lost entries does not campaign,** because it would silently
//!    continue from an older state.
//!
//! An *incarnation* lasts until the replica is reopened or Raft is restarted. Probes and vote
//! requests carry a number that identifies it. Answers for an earlier incarnation are ignored,
//! because the log may have lost entries since the request described it.
//!
//! Under these rules a leader has every committed entry that at least one voter still holds.
//! `election.rs` and `reconfiguration.rs` in `fuzz/models` check that exhaustively for small
//! groups. They share the functions in [`election_rules`](crate::raft::election_rules) with this
//! module.

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::canary;
use strandline_engine::Index;

use crate::raft::consensus::Progress;
use crate::raft::core::Core;
use crate::raft::election_rules::{self as rules, Admission, CandidateLog};
use crate::raft::message::{Body, Message, VoteKind};
use crate::{Output, RecoveryStatus, ReplicaId, Term};

/// A peer counts as recovering for this many election timeouts after its last probe.
const PROBE_VALID_TIMEOUTS: u64 = 2;

/// Enforces the rules, both for this replica's recovery and for that of its peers.
#[derive(Debug, Default)]
pub(crate) struct Rejoin {
    incarnation: u64,
    /// A leader's term, and its last index when it first answered a probe (rule 2).
    target: Option<(Term, Index)>,
    /// A leader's term, and the last index that was durably acknowledged to it.
    acknowledged: Option<(Term, Index)>,
    /// The last term in which this replica was elected.
    elected_in: Term,
    votes: Votes,
    /// The incarnation in each peer's latest vote request.
    candidate_incarnations: BTreeMap<ReplicaId, u64>,
    /// The term that this replica led until a membership change removed it.
    led_until_removed: Option<Term>,
    /// The incarnation and the tick of the last probe that each peer sent to this leader.
    probed_by: BTreeMap<ReplicaId, (u64, u64)>,
    /// The members whose disks are known to be lost, and this replica's term when it learned that.
    lost_disks: BTreeMap<ReplicaId, Term>,
    /// The ticks since this incarnation began.
    ticks: u64,
}

/// The votes that this replica has received in its latest election.
#[derive(Debug, Default)]
struct Votes {
    election: Option<(VoteKind, Term)>,
    granted: BTreeSet<ReplicaId>,
    /// The votes that count only if all voters grant theirs.
    held: BTreeMap<ReplicaId, Message>,
}

fn is_recovering(core: &Core) -> bool {
    core.recovery_status() == RecoveryStatus::RecoveringTail
}

fn needs_probes(core: &Core) -> bool {
    is_recovering(core) || core.has_lost_membership_change()
}

fn finish_recovery(core: &mut Core) {
    if is_recovering(core) {
        core.hard_state.save(core.hard_state.get().recovered());
    }
}

/// Whether rule 5 allows this replica to campaign.
///
/// A sole voter that has applied nothing is exempt. It is taken to have crashed between saving its
/// first term and writing its first entry, which looks the same as a deleted log.
pub(crate) fn may_campaign(core: &Core) -> bool {
    let has_lost_log =
        core.hard_state.get().has_lost_log && core.apply_tracker.applied() > Index(0);
    !(has_lost_log && core.consensus.is_sole_voter())
}

/// Whether rule 3 allows a recovering replica to pass a vote request to Raft. If the candidate only
/// needs to learn that the change is committed, this tells it so.
fn admit_candidate(core: &Core, from: ReplicaId, request: &Message, output: &mut Output) -> bool {
    let Body::VoteRequest { kind, last, last_term, committed, incarnation, .. } = request.body
    else {
        return true;
    };
    let saved = core.hard_state.get();
    let has_change = core.log().term(saved.committed.0) == Some(saved.committed_in.0);
    match rules::admit_candidate(&saved, has_change, CandidateLog { last, last_term, committed }) {
        Admission::Pass => return true,
        _ if canary!("raft/removed-candidate-gets-vote") => return true,
        Admission::Ignore => return false,
        Admission::Inform if canary!("raft/uninformed-candidate-gets-vote") => return true,
        Admission::Inform => {}
    }

    // The candidate would drop an answer with a term below its own. The term in a pre-vote request
    // is one more than the candidate's own.
    let its_term = Term(request.term.0.saturating_sub(u64::from(kind == VoteKind::Pre)));
    let body = Body::VoteAnswer {
        kind,
        granted: false,
        committed: saved.committed,
        committed_term: saved.committed_in,
        lost_in: saved.lost_in,
        incarnation,
    };
    core.send_message(from, Message { term: its_term.max(core.consensus.term()), body }, output);
    false
}

impl Rejoin {
    pub(crate) fn new(incarnation: u64) -> Self {
        Self { incarnation, ..Self::default() }
    }

    /// Starts a new incarnation, because the log has changed and nothing learned about it still
    /// holds.
    pub(crate) fn start_new_incarnation(&mut self) {
        let lost_disks = std::mem::take(&mut self.lost_disks);
        *self = Self { lost_disks, ..Self::new(self.incarnation.wrapping_add(1)) };
    }

    pub(crate) fn set_lost_disks(&mut self, members: BTreeSet<ReplicaId>, term: Term) {
        let known_in = |id| self.lost_disks.get(&id).copied().unwrap_or(term);
        self.lost_disks = members.into_iter().map(|id| (id, known_in(id))).collect();
    }

    pub(crate) fn has_lost_disk(&self, member: ReplicaId) -> bool {
        self.lost_disks.contains_key(&member)
    }

    /// Probes all known peers at intervals, for as long as this replica needs their answers.
    pub(crate) fn tick(&mut self, core: &Core, output: &mut Output) {
        if needs_probes(core) && self.ticks.is_multiple_of(core.retry_ticks()) {
            let members = core.consensus.progress().into_iter().map(|peer| peer.id);
            let peers: BTreeSet<ReplicaId> = members.chain(core.consensus.leader()).collect();
            for peer in peers.into_iter().filter(|peer| *peer != core.id()) {
                self.probe(core, peer, output);
            }
        }
        self.ticks += 1;
    }

    pub(crate) fn probe(&self, core: &Core, peer: ReplicaId, output: &mut Output) {
        core.send(
            peer,
            Body::Probe { nonce: self.incarnation, last: Index(core.log().last()) },
            output,
        );
    }

    /// Whether `peer` has recently probed this leader.
    pub(crate) fn is_peer_recovering(&self, core: &Core, peer: ReplicaId) -> bool {
        let valid = core.election_timeouts(PROBE_VALID_TIMEOUTS);
        self.probed_by.get(&peer).is_some_and(|(_, at)| self.ticks - at <= valid)
    }

    /// Answers a probe from a peer whose log ends at `last`.
    pub(crate) fn answer_probe(
        &mut self,
        core: &mut Core,
        from: ReplicaId,
        incarnation: u64,
        last: Index,
        output: &mut Output,
    ) {
        let is_leader = core.consensus.is_leader();
        if is_leader {
            // Rule 4. The match index may count entries that the peer has lost. The leader would
            // then never send them again, and would count the peer toward their quorum.
            let previous = self.probed_by.insert(from, (incarnation, self.ticks));
            let is_same_incarnation = previous.is_some_and(|(known, _)| known == incarnation);
            let is_overstated = |peer: &Progress| peer.id == from && peer.matched > last.0;
            if !is_same_incarnation || core.consensus.progress().iter().any(is_overstated) {
                core.consensus.reset_progress(from, last.0);
            }
        }
        let has_led = is_leader || self.led_until_removed == Some(core.consensus.term());
        let last = Index(core.log().last());
        core.send(from, Body::ProbeAnswer { nonce: incarnation, last, has_led }, output);
    }

    /// Records that a membership change has removed this leader. Its answers still serve for rule
    /// 2, because the only remaining voter may be recovering and have no other leader to ask.
    pub(crate) fn removed_as_leader(&mut self, term: Term) {
        self.led_until_removed = Some(term);
    }

    /// Whether an answer to a probe with this incarnation is of use.
    pub(crate) fn expects_answer(&self, core: &Core, incarnation: u64) -> bool {
        incarnation == self.incarnation && needs_probes(core)
    }

    /// Handles an expected answer from the leader of `term`, whose log ends at `last`.
    pub(crate) fn receive_leader_answer(&mut self, core: &mut Core, term: Term, last: Index) {
        // Under load, later answers would keep moving the target.
        if term >= core.consensus.term() && self.target.is_none_or(|(known, _)| known != term) {
            self.target = Some((term, last));
        }
        self.finish_if_caught_up(core);
    }

    /// Inspects a message on its way to Raft, and returns whether it may pass (rule 3). Remembers a
    /// candidate's incarnation, and caps the commit index of a heartbeat (rule 4).
    pub(crate) fn admit(
        &mut self,
        core: &Core,
        from: ReplicaId,
        message: &mut Message,
        output: &mut Output,
    ) -> bool {
        match &mut message.body {
            Body::VoteRequest { incarnation, .. } => {
                let incarnation = *incarnation;
                if is_recovering(core) && !admit_candidate(core, from, message, output) {
                    return false;
                }
                self.candidate_incarnations.insert(from, incarnation);
            }
            Body::Heartbeat { committed, .. } if is_recovering(core) => {
                *committed = rules::trusted_commit(message.term, *committed, self.acknowledged);
            }
            _ => {}
        }
        true
    }

    /// Records that the log durably matches that of the leader of `term` up to `last`.
    pub(crate) fn acknowledge(&mut self, core: &mut Core, term: Term, last: Index) {
        let known = self.acknowledged.filter(|(known, _)| *known == term);
        self.acknowledged = Some((term, known.map_or(last, |(_, known)| known.max(last))));
        self.finish_if_caught_up(core);
    }

    fn finish_if_caught_up(&self, core: &mut Core) {
        if let Some((target, acknowledged)) = self.target.zip(self.acknowledged)
            && rules::has_caught_up(target, acknowledged)
        {
            finish_recovery(core);
        }
    }

    /// Ends the recovery if this replica is the leader. Call this before appending its first entry.
    pub(crate) fn finish_if_leader(&mut self, core: &mut Core) {
        if core.consensus.is_leader() {
            self.elected_in = core.consensus.term();
            finish_recovery(core);
        }
    }

    /// Writes the candidate's incarnation into vote requests and votes. This must happen before the
    /// next message is received, since that could be a request from the candidate's next
    /// incarnation.
    pub(crate) fn set_incarnations(&self, messages: &mut [(ReplicaId, Message)]) {
        for (to, message) in messages {
            match &mut message.body {
                Body::VoteRequest { incarnation, .. } => *incarnation = self.incarnation,
                Body::VoteAnswer { incarnation, .. } => {
                    *incarnation = self.candidate_incarnations.get(to).copied().unwrap_or_default();
                }
                _ => {}
            }
        }
    }

    /// Receives a granted vote. Returns the votes that Raft may count now (rule 1).
    pub(crate) fn receive_vote(
        &mut self,
        core: &Core,
        from: ReplicaId,
        vote: Message,
    ) -> Vec<(ReplicaId, Message)> {
        let Body::VoteAnswer { kind, lost_in, incarnation, .. } = vote.body else {
            return Vec::new();
        };

        // The vote was granted to an earlier incarnation, whose log may have had more entries.
        if incarnation != self.incarnation {
            return Vec::new();
        }
        let term = vote.term;
        let election = Some((kind, term));
        if self.votes.election != election {
            self.votes = Votes { election, ..Votes::default() };
        }
        self.votes.granted.insert(from);
        let mut counted = Vec::new();
        let counts = rules::vote_counts(&core.hard_state.get(), self.elected_in, lost_in);
        if counts || canary!("raft/conditional-vote-counted") {
            counted.push((from, vote));
        } else {
            self.votes.held.insert(from, vote);
        }

        let voters = core.consensus.progress().into_iter().filter(|peer| peer.votes);
        let voters = voters.map(|peer| peer.id);
        let has_granted = |id| self.votes.granted.contains(&id);
        // A restart of Raft can lower the term, if it was not saved yet. The term in which the loss
        // of a disk became known is therefore capped at the current one. Otherwise no pre-vote
        // could count that loss, and the term would never rise again.
        let loss_known_in = |id| Some(core.consensus.term().min(*self.lost_disks.get(&id)?));
        if rules::is_unanimous(core.id(), term, voters, has_granted, loss_known_in) {
            counted.extend(std::mem::take(&mut self.votes.held));
        }
        counted
    }
}
