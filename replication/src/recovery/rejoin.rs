//! Coming back with less than was promised: a torn log, a replaced disk, a corrupt hard state.
//!
//! A replica that may have lost something has a [`RecoveryStatus`], which is kept in its hard state until it is
//! dispelled. The very first opening of an empty directory is such a case too: nobody can tell a new
//! replica from one whose disk was replaced.
//!
//! | doubt | may be lost | so it |
//! |---|---|---|
//! | tail | entries that it acknowledged | gives votes that count only if all voters agree |
//! | everything | also terms that it knew and votes that it gave | also acknowledges nothing |
//!
//! **Everything becomes tail** when it knows a term that is not below any that it can have promised. That is the highest of the terms of
//! all other voters, if those among them that are sure have a member in every quorum that it was in: a candidate that still waits for a
//! vote which it gave before it fell is a voter and knows its own term, and what was decided in any other is known to the quorum. Or all
//! have been heard, and the highest term is that of a leader whom all voters elected: none of them knows a later one. To hear that leader
//! alone is not enough: all may have elected it, and two of them another one since. Or it is that of a leader for whom it does not vote,
//! if a majority of those who do was heard and none of them knows a later term: so no later leader has made it a voter.
//!
//! *Voters* are those of every membership that one of them may go by: of what an answer's sender has applied, and of
//! what stands in its log besides. A change is in the log of somebody who is heard, for a quorum of the voters before took it.
//! Who has just been removed is a voter still (module `membership`).
//!
//! **Tail becomes nothing** when its log agrees, durably, with that of a leader up to where the leader's
//! log ended after this replica had come back. A leader has everything that was committed, and
//! everything that it can still commit by acknowledgements that this replica sent before it fell.
//!
//! **Nobody is filled and decides alone.** While it is filled a replica goes by the members of long ago, and may be the only voter of
//! these. If it began with nothing and has anything, that is from others: it does not stand (`HardState::was_rebuilt`).
//!
//! **Who has led since** the lost acknowledgements, in their term or a later one, has all that was committed before, and has appended the
//! rest: for it a vote in doubt of the tail counts. So two of three go on when the third is gone and a follower loses power.
//!
//! **All voters.** Where many are in doubt at once, after a power cut of all, say, no majority of sure
//! votes exists. Then a candidate wins if *every* voter has voted for it: its log is not behind any of
//! theirs, so what is committed and not corrupt on a quorum is in it. Voters are also those whom a change in its
//! log makes voters: others may have acted by it.
//!
//! **No term twice.** In doubt of everything a replica may have led in the latest term that a voter knows, and would be voted for in it
//! again. It stands in a later one, once it has heard all voters.
//!
//! In doubt a replica asks: [`Body::Probe`]. A leader that is asked for the first time also forgets what it believed of the replica's
//! log: it may have been lost, and filled again by another leader. Until then that leader says that more is committed here than is.
//! So who is in doubt believes it only up to where it has acknowledged to it what it has.
//!
//! **A leader in vain.** If so many are in doubt of everything that the others are no quorum, nobody can tell what they have promised, and
//! nothing is acknowledged. The leader, whom they hear, gives the lead up when that has lasted and it hears all voters: then all elect one.

use std::collections::{BTreeMap, BTreeSet};

use strandline_engine::Index;
use strandline_wal::canary;

use crate::consensus::Progress;
use crate::message::{Body, Message, VoteKind};
use crate::storage::hard_state::HardState;
use crate::{Envelope, Membership, Output, RecoveryStatus, Replica, ReplicaId, Result, Role, Term};

/// What was heard of others since this replica came back.
#[derive(Debug, Default)]
pub(crate) struct Rejoin {
    /// Names this life in questions and answers.
    nonce: u64,
    /// The latest answer of each replica.
    pub(crate) answers: BTreeMap<ReplicaId, ProbeAnswer>,
    /// Where a leader's log ended, and in which term it leads.
    leader_end: Option<(Term, Index)>,
    /// Up to where this log agrees with a leader's, and in which term that leads.
    agreed: Option<(Term, Index)>,
    /// Votes that count only if all voters agree: the election, and who gave them.
    held: Option<((VoteKind, Term), BTreeMap<ReplicaId, Message>)>,
    /// Who has voted for this candidate, surely or not.
    granted: BTreeSet<ReplicaId>,
    /// The term in which all voters elected this leader.
    unanimous: Option<Term>,
    /// The term in which it led until it was removed.
    led: Option<Term>,
    /// The term in which it was opened, or a later one up to which it may have promised something before.
    begun_in: Term,
    /// The last term in which it was elected.
    elected_in: Term,
    ticks: u64,
    vain: Vain,
    /// Who has asked, in which life, and when it did so last.
    asked: BTreeMap<ReplicaId, (u64, u64)>,
    /// Ticks since the beginning.
    now: u64,
    /// Who has stood for election last, and in which life.
    candidates: BTreeMap<ReplicaId, u64>,
}

/// How long a leader has made no headway, and who has asked it since.
#[derive(Debug, Default)]
struct Vain {
    committed: Index,
    ticks: u64,
    is_recovering: BTreeSet<ReplicaId>,
}

/// After so many election times in vain a leader gives up.
const VAIN_ELECTIONS: u64 = 5;

/// What a probe's answer says.
#[derive(Clone, Debug)]
pub(crate) struct ProbeAnswer {
    pub(crate) term: Term,
    pub(crate) last: Index,
    /// The members by which anybody may act: see [`Body::ProbeAnswer`].
    pub(crate) groups: [Membership; 3],
    pub(crate) is_leader: bool,
    pub(crate) has_led: bool,
    pub(crate) is_unanimous: bool,
    pub(crate) knows_votes: bool,
}

impl Rejoin {
    pub(crate) fn new(run_id: u64, begun_in: Term) -> Self {
        Self { nonce: run_id, begun_in, ..Self::default() }
    }

    /// The log is another one than before: nothing that was heard, or that others know, holds for it.
    pub(crate) fn begin_anew(&mut self) {
        *self = Self::new(self.nonce.wrapping_add(1), self.begun_in);
    }
}

/// Votes are for a life: a disk that was replaced has another log than the one they were given for.
impl Rejoin {
    /// Takes note of the life in which another replica asks for a vote.
    pub(crate) fn note_candidate(&mut self, envelope: &Envelope) {
        if let Body::VoteRequest { run_id, .. } = envelope.message.body {
            self.candidates.insert(envelope.from, run_id);
        }
    }

    /// Says in requests for votes which life asks, and in votes which one has asked. To be called before another message is taken.
    pub(crate) fn name_lives(&self, messages: &mut [(ReplicaId, Message)]) {
        for (to, message) in messages {
            match &mut message.body {
                Body::VoteRequest { run_id, .. } => *run_id = self.nonce,
                Body::VoteAnswer { run_id, .. } => {
                    *run_id = self.candidates.get(to).copied().unwrap_or_default();
                }
                _ => {}
            }
        }
    }
}

impl Replica {
    /// This leader is removed. Who is in doubt, and may be the only voter that is left, can still be told where its log ends.
    pub(crate) fn leave_the_group(&mut self) {
        self.rejoin.led = Some(self.consensus.term());
        self.consensus.step_down();
    }

    pub(crate) fn recovery_status(&self) -> RecoveryStatus {
        self.hard.get().recovery_status
    }

    fn set_recovery_status(&mut self, recovery_status: RecoveryStatus) -> Result<()> {
        let state = self.hard.get();
        if state.recovery_status == recovery_status {
            return Ok(());
        }
        self.hard.save(HardState { recovery_status, was_rebuilt: false, ..state })
    }

    /// Asks everybody, now and then, as long as there is doubt, or the newest members are lost.
    pub(crate) fn rejoin_tick(&mut self, output: &mut Output) {
        self.rejoin.now += 1;
        if self.leads_in_vain() {
            self.lease.give_up(self.consensus.term());
            self.consensus.step_down();
        }
        if !self.asks() {
            return;
        }
        if let Some(term) = self.latest_term().filter(|_| self.consensus.leader().is_none()) {
            self.consensus.reach(term);
        }
        let again = 2 * u64::from(self.options.heartbeat_ticks);
        if self.rejoin.ticks.is_multiple_of(again) {
            let mut peers: BTreeSet<ReplicaId> =
                self.consensus.progress().into_iter().map(|peer| peer.id).collect();
            peers.extend(self.other_voters());
            peers.extend(self.consensus.leader());
            // Who has just joined knows nobody, but whom its leader names.
            for group in self.rejoin.answers.values().flat_map(|answer| &answer.groups) {
                peers.extend(group.members.iter().map(|member| member.id));
                peers.extend(&group.outgoing);
            }
            peers.remove(&self.options.id);
            for peer in peers {
                self.probe(peer, output);
            }
        }
        self.rejoin.ticks += 1;
    }

    /// Whether others are to say what this replica may lack.
    fn asks(&self) -> bool {
        self.recovery_status() != RecoveryStatus::Normal || self.has_lost_members()
    }

    /// Whether this leader, whom not all have elected, has long been in vain, and all could elect one.
    fn leads_in_vain(&mut self) -> bool {
        let committed = self.consensus.committed();
        let waits = self.consensus.is_leader()
            && self.rejoin.unanimous != Some(self.consensus.term())
            && committed.0 < self.consensus.log().last();
        if !waits || committed != self.rejoin.vain.committed {
            self.rejoin.vain = Vain { committed, ..Vain::default() };
            return false;
        }
        self.rejoin.vain.ticks += 1;
        let patience = VAIN_ELECTIONS * u64::from(self.options.election_ticks);
        if self.rejoin.vain.ticks <= patience || self.stalled.is_some() {
            return false;
        }
        let is_recovering = &self.rejoin.vain.is_recovering;
        let voters = self.consensus.progress().into_iter().filter(|peer| peer.votes);
        let (sure, unsure): (Vec<Progress>, Vec<Progress>) =
            voters.partition(|peer| !is_recovering.contains(&peer.id));
        let is_heard = |peer: &Progress| peer.id == self.options.id || peer.is_active;
        !self.consensus.is_quorum(sure.iter().map(|peer| peer.id))
            && sure.iter().chain(&unsure).all(is_heard)
    }

    /// Whether this peer is in doubt: it asks again and again.
    pub(crate) fn is_asking(&self, peer: ReplicaId) -> bool {
        let patience = 2 * u64::from(self.options.election_ticks);
        let asked = self.rejoin.asked.get(&peer);
        asked.is_some_and(|(_, at)| self.rejoin.now - at <= patience)
    }

    /// Asks one replica.
    pub(crate) fn probe(&self, peer: ReplicaId, output: &mut Output) {
        let last = Index(self.consensus.log().last());
        let body = Body::Probe { nonce: self.rejoin.nonce, last };
        self.post(peer, Message { term: self.consensus.term(), body }, output);
    }

    /// Another replica asks.
    pub(crate) fn probed(&mut self, from: ReplicaId, nonce: u64, last: Index, output: &mut Output) {
        let is_leader = self.consensus.is_leader();
        if is_leader {
            let before = self.rejoin.asked.insert(from, (nonce, self.rejoin.now));
            let is_known = before.is_some_and(|(known, _)| known == nonce);
            let is_longer = |peer: &Progress| peer.id == from && peer.matched > last.0;
            if !is_known || self.consensus.progress().iter().any(is_longer) {
                self.consensus.forget(from, last.0);
            }
            self.rejoin.vain.is_recovering.insert(from);
        }
        let term = self.consensus.term();
        let (membership, former) =
            (self.applier.membership().clone(), self.applier.former().clone());
        let next = self.consensus.log().members_after(&membership);
        // Until it has applied the changes that it knows it names nobody: they would be members of long ago.
        let (log, committed) = (self.consensus.log(), self.consensus.committed());
        let is_current = self.knows_members() && log.newest_change(committed.0).is_none();
        let body = Body::ProbeAnswer {
            nonce,
            last: Index(self.consensus.log().last()),
            groups: if is_current { [membership, next, former] } else { Default::default() },
            is_leader,
            has_led: is_leader || self.rejoin.led == Some(term),
            is_unanimous: is_leader && self.rejoin.unanimous == Some(term),
            knows_votes: self.recovery_status() != RecoveryStatus::RecoveringAll,
        };
        self.post(from, Message { term, body }, output);
    }

    /// Another replica answers.
    pub(crate) fn probe_answered(
        &mut self,
        from: ReplicaId,
        nonce: u64,
        answer: ProbeAnswer,
    ) -> Result<()> {
        if nonce != self.rejoin.nonce || !self.asks() {
            return Ok(());
        }
        self.refill.heard(answer.last);
        let term = answer.term;
        if answer.has_led && term >= self.consensus.term() {
            // The first answer of this leader: later ones would move the end on for ever.
            let known = self.rejoin.leader_end.is_some_and(|(known, _)| known == term);
            if !known {
                self.rejoin.leader_end = Some((term, answer.last));
            }
        }
        if self.recovery_status() == RecoveryStatus::RecoveringAll {
            self.rejoin.answers.insert(from, answer);
            if let Some(term) = self.promised_at_most() {
                self.know_promises(term)?;
            }
        }
        self.dispel_if_caught_up()
    }

    /// This replica has promised nothing in a later term than this one.
    fn know_promises(&mut self, term: Term) -> Result<()> {
        let (term, vote) = self.consensus.adopt(term);
        // Both at once: with the lesser doubt alone it would acknowledge in the term of before.
        self.hard.save(HardState {
            term,
            vote,
            recovery_status: RecoveryStatus::RecoveringTail,
            ..self.hard.get()
        })?;
        self.rejoin.begun_in = self.rejoin.begun_in.max(term);
        // What was taken before this was known may be what it had promised not to take.
        for waiting in &mut self.unpersisted {
            waiting.messages.retain(|(_, sent)| !matches!(sent.body, Body::Appended { .. }));
        }
        Ok(())
    }

    /// All others whose votes count: also of those whom changes make voters that are not known to be committed, and of
    /// those who were voters just before.
    fn other_voters(&self) -> impl Iterator<Item = ReplicaId> {
        let former: Vec<_> = self.applier.former().all_voters().collect();
        let voters = self.consensus.progress().into_iter().filter(|peer| peer.votes);
        let voters = voters.map(|peer| peer.id).chain(self.consensus.log().voters_to_be());
        voters.chain(former).filter(|id| *id != self.options.id)
    }

    /// The latest term of all other voters, if this replica is in doubt of everything and has heard them.
    fn latest_term(&self) -> Option<Term> {
        let answers = &self.rejoin.answers;
        let is_heard = |id| answers.contains_key(&id);
        let has_all = self.recovery_status() == RecoveryStatus::RecoveringAll
            && self.other_voters().all(is_heard);
        // Nobody tells a sole voter, who may have led the term after the one that it still knows.
        let next = Term(self.rejoin.begun_in.0 + u64::from(self.rejoin.begun_in > Term(0)));
        let known = if self.consensus.is_alone() { next } else { Term(0) };
        has_all.then(|| answers.values().map(|answer| answer.term).fold(known, Term::max))
    }

    /// Whether the next term is one in which this replica has not stood before.
    pub(crate) fn knows_terms(&self) -> bool {
        let is_reached = |term| term <= self.consensus.term();
        self.recovery_status() != RecoveryStatus::RecoveringAll
            || self.latest_term().is_some_and(is_reached)
    }

    /// A term that is not below any that this replica can have promised, if enough have answered.
    pub(crate) fn promised_at_most(&self) -> Option<Term> {
        let answers = &self.rejoin.answers;
        let names_members = |answer: &ProbeAnswer| !answer.groups[1].members.is_empty();
        let key = |answer: &&ProbeAnswer| (answer.term, answer.is_leader, names_members(answer));
        // Who has just joined cannot say who has to be heard.
        let newest = answers.values().max_by_key(key).filter(|answer| names_members(answer))?;
        let knows_votes =
            |id: &&ReplicaId| answers.get(id).is_some_and(|answer| answer.knows_votes);
        let count_sure = |voters: &[ReplicaId]| voters.iter().filter(knows_votes).count();
        let believes = newest.is_leader && canary::is_on(canary::LEADER_BELIEVED_ALONE);
        let [membership, ..] = &newest.groups;
        let may_vote = newest.groups.iter().any(|group| group.votes(self.options.id));
        if newest.is_leader && !may_vote {
            let is_majority = |voters: &[ReplicaId]| count_sure(voters) > voters.len() / 2;
            let is_current = is_majority(&membership.voters())
                && (!membership.is_joint() || is_majority(&membership.outgoing));
            return (is_current || believes).then_some(newest.term);
        }
        let is_elected_by_all = newest.is_leader && newest.is_unanimous;
        let is_enough = |membership: &Membership| {
            let voters = membership.voters();
            let is_heard = |id: ReplicaId| id == self.options.id || answers.contains_key(&id);
            let have_all = membership.all_voters().all(is_heard);
            // A quorum has a majority of each of them: to meet one of the two is enough.
            let is_met = |voters: &[ReplicaId]| count_sure(voters) >= voters.len().div_ceil(2);
            let meets_all =
                is_met(&voters) || membership.is_joint() && is_met(&membership.outgoing);
            have_all && (is_elected_by_all || meets_all) || is_elected_by_all && believes
        };
        // Who lags goes by older members. Who is no member any more may do so for ever; and so may who has promised
        // nothing that it knows of, and waits for this replica as this one for it. Whom somebody counted names a voter is
        // counted, too: the newest answer may be that of one who is still being filled.
        let mut groups: Vec<&Membership> = newest.groups.iter().collect();
        let mut waiting: Vec<_> = answers.iter().filter(|(_, answer)| answer.knows_votes).collect();
        loop {
            let is_counted = |id: &ReplicaId| groups.iter().any(|group| group.votes(*id));
            let (counted, others): (Vec<_>, Vec<_>) =
                waiting.into_iter().partition(|(id, _)| is_counted(id));
            if counted.is_empty() {
                break;
            }
            // One that is applying anew what it knows may go by other members, and will name them.
            if !counted.iter().all(|(_, answer)| names_members(answer)) {
                return None;
            }
            groups.extend(counted.iter().flat_map(|(_, answer)| &answer.groups));
            waiting = others;
        }
        groups.into_iter().all(is_enough).then_some(newest.term)
    }

    /// In which term this replica may have acknowledged, at the latest, what it has lost since; see [`Body::VoteAnswer`].
    pub(crate) fn lost_in(&self) -> Term {
        match self.hard.get() {
            HardState { recovery_status: RecoveryStatus::Normal, .. } => Term(0),
            HardState {
                recovery_status: RecoveryStatus::RecoveringTail,
                was_rebuilt: false,
                ..
            } => self.rejoin.begun_in,
            _ => Term::MAX,
        }
    }

    /// An acknowledgement is about to go: whether it may.
    pub(crate) fn may_acknowledge(&self) -> bool {
        self.recovery_status() != RecoveryStatus::RecoveringAll
    }

    /// A message as it holds for this log: what a leader believes of it may have been true of one that was lost.
    pub(crate) fn doubted(&self, mut message: Message) -> Message {
        if let Body::Heartbeat { committed, .. } = &mut message.body
            && self.recovery_status() != RecoveryStatus::Normal
        {
            let agreed = self.rejoin.agreed.filter(|(term, _)| *term == message.term);
            *committed = agreed.map_or(Index(0), |(_, last)| last.min(*committed));
        }
        message
    }

    /// This replica's log agrees with its leader's up to here, durably.
    pub(crate) fn acknowledged(&mut self, term: Term, last: Index) -> Result<()> {
        // An answer to a leader of before says less than is known.
        let known = self.rejoin.agreed.filter(|(known, _)| *known == term);
        self.rejoin.agreed = Some((term, known.map_or(last, |(_, known)| known.max(last))));
        self.dispel_if_caught_up()
    }

    fn dispel_if_caught_up(&mut self) -> Result<()> {
        let (Some((leads, end)), Some((term, last))) = (self.rejoin.leader_end, self.rejoin.agreed)
        else {
            return Ok(());
        };
        if self.recovery_status() == RecoveryStatus::RecoveringTail && leads == term && last >= end
        {
            self.set_recovery_status(RecoveryStatus::Normal)?;
            self.rejoin = Rejoin::new(self.rejoin.nonce, self.rejoin.begun_in);
        }
        Ok(())
    }

    /// Asks those for their votes, too, whom the consensus does not count and [`Replica::count_vote`] does.
    pub(crate) fn ask_other_voters(&self, messages: &mut Vec<(ReplicaId, Message)>) {
        let is_request =
            |(_, message): &&(ReplicaId, Message)| matches!(message.body, Body::VoteRequest { .. });
        let Some((_, request)) = messages.iter().find(is_request).cloned() else { return };
        for id in self.other_voters() {
            if messages.iter().all(|(to, _)| *to != id) {
                messages.push((id, request.clone()));
            }
        }
    }

    /// A vote for this candidate. Returns those that count now: one that is in doubt counts when all
    /// voters have voted for it.
    pub(crate) fn count_vote(
        &mut self,
        from: ReplicaId,
        kind: VoteKind,
        message: Message,
    ) -> Vec<(ReplicaId, Message)> {
        let Body::VoteAnswer { lost_in, run_id, .. } = message.body else { return Vec::new() };
        if run_id != self.rejoin.nonce {
            return Vec::new();
        }
        let knows_votes =
            lost_in <= self.rejoin.elected_in && self.recovery_status() == RecoveryStatus::Normal;
        let election = (kind, message.term);
        if self.rejoin.held.as_ref().is_none_or(|(held, _)| *held != election) {
            self.rejoin.held = Some((election, BTreeMap::new()));
            self.rejoin.granted.clear();
        }
        self.rejoin.granted.insert(from);
        let is_unanimous = self.other_voters().all(|id| self.rejoin.granted.contains(&id));
        let (_, held) = self.rejoin.held.as_mut().expect("it was set just above");
        let mut counts = Vec::new();
        if knows_votes || canary::is_on(canary::EMPTY_DISK_VOTES) {
            counts.push((from, message));
        } else {
            held.insert(from, message);
        }
        if is_unanimous {
            if kind == VoteKind::Real {
                self.rejoin.unanimous = Some(election.1);
            }
            counts.extend(std::mem::take(held));
        }
        counts
    }

    /// A leader was elected by sure votes, or by all: either way its log is not behind. That it is sure is saved before its
    /// first entry stands in the log: else who is alone could not tell it from others' after a crash.
    pub(crate) fn dispel_as_leader(&mut self) -> Result<()> {
        if self.consensus.role() != Role::Leader {
            return Ok(());
        }
        self.rejoin.elected_in = self.consensus.term();
        if self.consensus.is_alone() {
            self.rejoin.unanimous = Some(self.consensus.term());
        }
        self.set_recovery_status(RecoveryStatus::Normal)
    }
}
