//! Lets a replica rejoin its group after it may have lost data that it had synced.
//!
//! Such a replica has a [`RecoveryStatus`] other than `Normal`. The status is part of the hard
//! state, so it survives restarts. An empty directory starts as `RecoveringAll`, because a new
//! replica cannot be distinguished from one whose disk was replaced.
//!
//! ```text
//! RecoveringAll --- rule 2 ---> RecoveringTail --- rule 3 ---> Normal
//!       |                             |                          ^
//!       +-----------------------------+----- elected (rule 5) ---+
//! ```
//!
//! | status | may have lost | votes | acknowledges entries, confirms reads |
//! |---|---|---|---|
//! | `Normal` | nothing | yes | yes |
//! | `RecoveringTail` | entries that it acknowledged | conditionally (rule 4) | yes |
//! | `RecoveringAll` | also its term and vote | conditionally (rule 4) | no |
//!
//! A recovering replica repeatedly sends [`Body::Probe`] to every peer it knows of. A probe carries
//! the replica's *run id*, which changes whenever the replica is reopened or Raft is restarted.
//! Answers and votes that carry another run id are ignored, because they concern another log.
//!
//! # Rules
//!
//! 1. **Voters.** In these rules a replica counts as a voter if it votes in the applied membership,
//!    if an unapplied change in the log makes it a voter, or if the last change removed it and it
//!    could still be elected (see [`membership`](crate::state::membership)). Other replicas may be
//!    acting on any of the three.
//!
//! 2. **`RecoveringAll` becomes `RecoveringTail`** once the probe answers give an upper bound on
//!    every term in which the replica can have voted or acknowledged. [`probes`] states the
//!    conditions. In one write the replica saves the new status and that term, with a vote for
//!    itself if it has none, so that it cannot vote twice in the term.
//!
//! 3. **`RecoveringTail` becomes `Normal`** once the replica has durably acknowledged, to the
//!    leader of some term, every entry up to the last index in that leader's *first* answer to a
//!    probe of this run. That prefix holds every committed entry, and every entry that the leader
//!    could still commit by counting acknowledgements sent before the loss.
//!
//! 4. **Conditional votes.** Every vote carries `lost_in`, the latest term in which the voter may
//!    have acknowledged entries that it has since lost. It is 0 for a `Normal` voter. It is
//!    [`Term::MAX`] for a voter that is `RecoveringAll` or whose log was rebuilt from nothing.
//!    Otherwise it is the term in which the voter was opened, or the bound from rule 2 if that is
//!    higher. A candidate counts a vote only if one of the following holds:
//!    - The candidate is `Normal`, and `lost_in` is at most the last term in which the candidate
//!      was elected during this run (0 if none). It then has every entry committed before that
//!      term, and appended the rest itself. This lets two of three replicas continue when the third
//!      is down and the follower loses power.
//!    - Every other voter has granted its vote in this election. The candidate's log is then at
//!      least as up to date as every voter's, so it has each committed entry that survives
//!      anywhere. This elects the first leader, and a leader after all replicas lost power.
//!
//! 5. **An elected leader is `Normal`.** It saves that status before it appends its first entry.
//!
//! 6. **No term is led twice.** A `RecoveringAll` replica may have led the highest term that any
//!    voter knows. It campaigns only after all other voters have answered, and in a later term.
//!
//! 7. **A rebuilt replica never elects itself alone.** While it catches up it passes through old
//!    memberships, and may be the only voter in one. If it started empty and now has any entry,
//!    that entry came from a peer, so it does not campaign ([`HardState::was_rebuilt`]).
//!
//! 8. **A leader's old knowledge is not trusted.** A leader resets a peer's match index on the
//!    first probe of each run, and whenever a probe reports a log shorter than the match index.
//!    Until then its heartbeats may overstate what is committed on the peer. A recovering replica
//!    therefore caps the commit index of a heartbeat at the last index that it has acknowledged in
//!    that term.
//!
//! 9. **A stuck leader steps down.** If so many voters are `RecoveringAll` that the others form no
//!    quorum, rule 2 can be met only under a unanimously elected leader. Any other leader steps
//!    down when it has committed nothing for five election timeouts, the voters that have not
//!    probed it in that time form no quorum, and it hears from all voters.

pub(crate) mod probes;
mod votes;

use std::collections::{BTreeMap, BTreeSet};

use strandline_engine::Index;

use self::probes::{ProbeAnswer, ProbeAnswers};
use self::votes::VoteCounter;
use crate::consensus::Progress;
use crate::core::Core;
use crate::message::{Body, Message};
use crate::{HardState, Output, RecoveryStatus, ReplicaId, Result, Term};

/// A stuck leader steps down after this many election timeouts (rule 9).
const STUCK_TIMEOUTS: u64 = 5;
/// A peer counts as recovering for this many election timeouts after its last probe.
const PROBE_VALID_TIMEOUTS: u64 = 2;

/// Enforces the rejoin rules, both for this replica's recovery and for that of its peers.
#[derive(Debug, Default)]
pub(crate) struct Rejoin {
    run_id: u64,
    /// The term in which the replica was opened, or the bound from rule 2 if that is higher.
    start_term: Term,
    answers: ProbeAnswers,
    /// A leader's term, and its last index when it first answered a probe (rule 3).
    target: Option<(Term, Index)>,
    /// A leader's term, and the last index that was durably acknowledged to it.
    acknowledged: Option<(Term, Index)>,
    /// Ticks spent probing.
    probe_ticks: u64,
    votes: VoteCounter,
    /// The run id in each peer's latest vote request.
    candidate_run_ids: BTreeMap<ReplicaId, u64>,
    /// The term that this replica led until a membership change removed it.
    led_until_removed: Option<Term>,
    /// The run id and the tick of the last probe that each peer sent to this leader.
    probed_by: BTreeMap<ReplicaId, (u64, u64)>,
    stuck: Stuck,
    ticks: u64,
}

/// How long a leader's commit index has not moved, and which peers have probed it meanwhile.
#[derive(Debug, Default)]
struct Stuck {
    committed: Index,
    ticks: u64,
    recovering: BTreeSet<ReplicaId>,
}

/// The voters of rule 1, without this replica. Some may appear twice.
fn other_voters(core: &Core) -> impl Iterator<Item = ReplicaId> {
    let applied = core.consensus.progress().into_iter().filter(|peer| peer.votes);
    let voters = applied.map(|peer| peer.id).chain(core.log().future_voters());
    voters.chain(core.applier.former().all_voters()).filter(|id| *id != core.id())
}

fn needs_probes(core: &Core) -> bool {
    core.recovery_status() != RecoveryStatus::Normal || core.has_lost_membership_change()
}

fn save_normal_status(core: &mut Core) -> Result<()> {
    let state = core.hard_state.get();
    if state.recovery_status == RecoveryStatus::Normal {
        return Ok(());
    }
    let recovery_status = RecoveryStatus::Normal;
    core.hard_state.save(HardState { recovery_status, was_rebuilt: false, ..state })
}

impl Rejoin {
    pub(crate) fn new(run_id: u64, start_term: Term) -> Self {
        Self { run_id, start_term, ..Self::default() }
    }

    /// Starts a new run, because the log has changed and nothing learned about it still holds.
    pub(crate) fn start_new_run(&mut self) {
        *self = Self::new(self.run_id.wrapping_add(1), self.start_term);
    }

    /// Advances the leader's timers. Returns whether it must step down under rule 9.
    pub(crate) fn tick_leader(&mut self, core: &Core) -> bool {
        self.ticks += 1;
        let consensus = &core.consensus;
        let committed = consensus.committed();
        let is_waiting = consensus.is_leader()
            && !self.votes.is_unanimous_in(consensus.term())
            && committed.0 < core.log().last();
        if !is_waiting || committed != self.stuck.committed {
            self.stuck = Stuck { committed, ..Stuck::default() };
            return false;
        }
        self.stuck.ticks += 1;
        if self.stuck.ticks <= core.election_timeouts(STUCK_TIMEOUTS) || core.pipeline.is_stalled()
        {
            return false;
        }
        let voters: Vec<_> = consensus.progress().into_iter().filter(|peer| peer.votes).collect();
        let normal =
            voters.iter().map(|peer| peer.id).filter(|id| !self.stuck.recovering.contains(id));
        !consensus.is_quorum(normal)
            && voters.iter().all(|peer| peer.id == core.id() || peer.is_active)
    }

    /// Probes all known peers at intervals, for as long as this replica needs their answers.
    pub(crate) fn tick_probes(&mut self, core: &mut Core, output: &mut Output) {
        if !needs_probes(core) {
            return;
        }
        if let Some(term) = self.highest_term(core).filter(|_| core.consensus.leader().is_none()) {
            core.consensus.raise_term(term);
        }
        if self.probe_ticks.is_multiple_of(core.retry_ticks()) {
            let mut peers: BTreeSet<ReplicaId> =
                core.consensus.progress().into_iter().map(|peer| peer.id).collect();
            peers.extend(other_voters(core));
            peers.extend(core.consensus.leader());
            // A new member knows no peers except those named in its leader's answer.
            peers.extend(self.answers.named_members());
            peers.remove(&core.id());
            for peer in peers {
                self.probe(core, peer, output);
            }
        }
        self.probe_ticks += 1;
    }

    pub(crate) fn probe(&self, core: &Core, peer: ReplicaId, output: &mut Output) {
        core.send(peer, Body::Probe { nonce: self.run_id, last: Index(core.log().last()) }, output);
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
        run_id: u64,
        last: Index,
        output: &mut Output,
    ) {
        let is_leader = core.consensus.is_leader();
        if is_leader {
            // Rule 8.
            let previous = self.probed_by.insert(from, (run_id, self.ticks));
            let is_same_run = previous.is_some_and(|(known, _)| known == run_id);
            let is_overstated = |peer: &Progress| peer.id == from && peer.matched > last.0;
            if !is_same_run || core.consensus.progress().iter().any(is_overstated) {
                core.consensus.reset_progress(from, last.0);
            }
            self.stuck.recovering.insert(from);
        }
        let (log, term) = (core.log(), core.consensus.term());
        // Until every committed change is applied the membership is outdated, so none is reported.
        let is_current =
            core.knows_membership() && log.newest_change(core.consensus.committed().0).is_none();
        let applied = core.applier.membership();
        let groups = match is_current {
            true => {
                [applied.clone(), log.latest_membership(applied), core.applier.former().clone()]
            }
            false => Default::default(),
        };
        let body = Body::ProbeAnswer {
            nonce: run_id,
            last: Index(log.last()),
            groups,
            is_leader,
            has_led: is_leader || self.led_until_removed == Some(term),
            is_unanimous: is_leader && self.votes.is_unanimous_in(term),
            knows_votes: core.recovery_status() != RecoveryStatus::RecoveringAll,
        };
        core.send(from, body, output);
    }

    /// Records that a membership change has removed this leader. Its answers still serve for rule
    /// 3, because the only remaining voter may be recovering and have no other leader to ask.
    pub(crate) fn removed_as_leader(&mut self, term: Term) {
        self.led_until_removed = Some(term);
    }

    /// Whether an answer to a probe with this run id is of use.
    pub(crate) fn expects_answer(&self, core: &Core, run_id: u64) -> bool {
        run_id == self.run_id && needs_probes(core)
    }

    /// Handles an answer that [`expects_answer`](Rejoin::expects_answer) has accepted.
    pub(crate) fn receive_answer(
        &mut self,
        core: &mut Core,
        from: ReplicaId,
        answer: ProbeAnswer,
    ) -> Result<()> {
        // Only a leader's first answer sets the target. Under load, later ones would keep moving
        // it.
        let is_new_leader = self.target.is_none_or(|(term, _)| term != answer.term);
        if answer.has_led && answer.term >= core.consensus.term() && is_new_leader {
            self.target = Some((answer.term, answer.last));
        }
        if core.recovery_status() == RecoveryStatus::RecoveringAll {
            self.answers.insert(from, answer);
            if let Some(bound) = self.answers.term_bound(core.id()) {
                self.adopt_term_bound(core, bound)?;
            }
        }
        self.finish_if_caught_up(core)
    }

    /// Carries out rule 2.
    fn adopt_term_bound(&mut self, core: &mut Core, bound: Term) -> Result<()> {
        let (term, vote) = core.consensus.adopt_term(bound);
        // With the new status and the old term, a restarted replica would acknowledge entries from
        // a deposed leader. Both are therefore saved in one write.
        let recovery_status = RecoveryStatus::RecoveringTail;
        core.hard_state.save(HardState { term, vote, recovery_status, ..core.hard_state.get() })?;
        self.start_term = self.start_term.max(term);
        // Entries accepted before now may come from a term that this replica had already left.
        core.pipeline.drop_acknowledgements();
        Ok(())
    }

    /// The highest term of the other voters, if this replica is `RecoveringAll` and all of them
    /// have answered.
    fn highest_term(&self, core: &Core) -> Option<Term> {
        let has_all = core.recovery_status() == RecoveryStatus::RecoveringAll
            && other_voters(core).all(|id| self.answers.contains(id));
        // A sole voter has nobody to ask. It may have led the term after the one that it remembers.
        let next = Term(self.start_term.0 + u64::from(self.start_term > Term(0)));
        let own = if core.consensus.is_sole_voter() { next } else { Term(0) };
        has_all.then(|| self.answers.highest_term().max(own))
    }

    /// Whether rules 6 and 7 allow this replica to campaign.
    pub(crate) fn may_campaign(&self, core: &Core) -> bool {
        let is_term_unused = core.recovery_status() != RecoveryStatus::RecoveringAll
            || self.highest_term(core).is_some_and(|term| term <= core.consensus.term());
        let has_entries = core.log().last() > 0 || core.applier.applied() > Index(0);
        let is_rebuilt = core.hard_state.get().was_rebuilt && has_entries;
        is_term_unused && !(is_rebuilt && core.consensus.is_sole_voter())
    }

    /// The `lost_in` of this replica's votes (rule 4).
    pub(crate) fn lost_in(&self, core: &Core) -> Term {
        let state = core.hard_state.get();
        match state.recovery_status {
            RecoveryStatus::Normal => Term(0),
            RecoveryStatus::RecoveringTail if !state.was_rebuilt => self.start_term,
            _ => Term::MAX,
        }
    }

    /// Inspects a message on its way to Raft. Remembers a candidate's run id, and caps the commit
    /// index of a heartbeat (rule 8).
    pub(crate) fn inspect(&mut self, core: &Core, from: ReplicaId, message: &mut Message) {
        match &mut message.body {
            Body::VoteRequest { run_id, .. } => {
                self.candidate_run_ids.insert(from, *run_id);
            }
            Body::Heartbeat { committed, .. }
                if core.recovery_status() != RecoveryStatus::Normal =>
            {
                let acknowledged = self.acknowledged.filter(|(term, _)| *term == message.term);
                *committed = acknowledged.map_or(Index(0), |(_, last)| last.min(*committed));
            }
            _ => {}
        }
    }

    /// Records that the log durably matches that of the leader of `term` up to `last`.
    pub(crate) fn acknowledge(&mut self, core: &mut Core, term: Term, last: Index) -> Result<()> {
        let known = self.acknowledged.filter(|(known, _)| *known == term);
        self.acknowledged = Some((term, known.map_or(last, |(_, known)| known.max(last))));
        self.finish_if_caught_up(core)
    }

    /// Carries out rule 3.
    fn finish_if_caught_up(&mut self, core: &mut Core) -> Result<()> {
        if let (Some((target_term, target)), Some((term, last))) = (self.target, self.acknowledged)
            && core.recovery_status() == RecoveryStatus::RecoveringTail
            && target_term == term
            && last >= target
        {
            save_normal_status(core)?;
            *self = Self::new(self.run_id, self.start_term);
        }
        Ok(())
    }

    /// Writes the candidate's run id into vote requests and votes. This must happen before the next
    /// message is received, since that could be a request from the candidate's next run.
    pub(crate) fn stamp_run_ids(&self, messages: &mut [(ReplicaId, Message)]) {
        for (to, message) in messages {
            match &mut message.body {
                Body::VoteRequest { run_id, .. } => *run_id = self.run_id,
                Body::VoteAnswer { run_id, .. } => {
                    *run_id = self.candidate_run_ids.get(to).copied().unwrap_or_default();
                }
                _ => {}
            }
        }
    }

    /// Copies a vote request to the voters of rule 1 that Raft itself does not ask.
    pub(crate) fn extend_vote_requests(core: &Core, messages: &mut Vec<(ReplicaId, Message)>) {
        let is_request =
            |(_, message): &&(ReplicaId, Message)| matches!(message.body, Body::VoteRequest { .. });
        let Some((_, request)) = messages.iter().find(is_request).cloned() else { return };
        for id in other_voters(core) {
            if messages.iter().all(|(to, _)| *to != id) {
                messages.push((id, request.clone()));
            }
        }
    }

    /// Receives a granted vote. Returns the votes that Raft may count now (rule 4).
    pub(crate) fn receive_vote(
        &mut self,
        core: &Core,
        from: ReplicaId,
        vote: Message,
    ) -> Vec<(ReplicaId, Message)> {
        let Body::VoteAnswer { kind, lost_in, run_id, .. } = vote.body else { return Vec::new() };
        if run_id != self.run_id {
            return Vec::new();
        }
        let is_normal = core.recovery_status() == RecoveryStatus::Normal;
        let counts = is_normal && self.votes.has_led_since(lost_in);
        self.votes.add(from, kind, vote, counts, other_voters(core))
    }

    /// Carries out rule 5 if this replica is the leader. If a sole voter appended first and then
    /// crashed, rule 7 would mistake its own entry for one from a peer.
    pub(crate) fn finish_if_leader(&mut self, core: &mut Core) -> Result<()> {
        if !core.consensus.is_leader() {
            return Ok(());
        }
        self.votes.elected(core.consensus.term(), core.consensus.is_sole_voter());
        save_normal_status(core)
    }
}
