//! What a replica's users ask of it: entries, reads, another leader, other members.
//!
//! Whatever can be refused is refused before anything is proposed, so that a refusal may be tried
//! again anywhere. A proposal goes to the log first, where a full disk is met, and then to the
//! consensus, which cannot refuse it any more.

use bytes::Bytes;
use strandline_engine::{ENTRY_HEADER_LEN, Entry, EntryHeader, EntryKind, Index};
use strandline_wal::canary;

use crate::read::{Began, READS_MAX};
use crate::state::membership::{MembershipEntry, encode_changes, encode_founders};
use crate::state::session::{self, SessionEntry};
use crate::storage::log::Appended;
use crate::{
    Event, HardState, Member, MemberRole, MembershipChange, Outcome, Output, RejectReason, Replica,
    ReplicaId, Request, Result,
};

/// When nobody has led for so many election times no read waits any more.
const READ_ELECTIONS: u64 = 10;

impl Replica {
    /// As [`Event::Propose`], without anything that follows from it: for a driver that has several
    /// proposals at once. It steps the replica after the last of them. The entry after the last one
    /// in [`Db::log`](strandline_engine::Db::log) is the first one's index, if they are accepted.
    ///
    /// # Errors
    ///
    /// Those that stop the replica.
    pub fn offer(
        &mut self,
        token: u64,
        entries: Vec<Vec<u8>>,
        session: Option<Request>,
        output: &mut Output,
    ) -> Result<()> {
        if self.has_failed() {
            output.outcomes.push(Outcome::Refused { token, reason: RejectReason::Stopped });
            return Ok(());
        }
        self.propose(token, entries, session, output)
    }

    /// Proposes entries, or refuses them.
    pub(crate) fn propose(
        &mut self,
        token: u64,
        mut entries: Vec<Vec<u8>>,
        session: Option<Request>,
        output: &mut Output,
    ) -> Result<()> {
        let refusal = self.refuses_proposals().or_else(|| self.refuses_entries(&entries, session));
        if let Some(reason) = refusal {
            output.outcomes.push(Outcome::Refused { token, reason });
            return Ok(());
        }
        let term = self.consensus.term();
        for (entry, after) in entries.iter_mut().zip(0..) {
            if let Some(Request { session, number }) = session {
                let number = number + after;
                let decoded = Entry::decode(Index(0), entry)?;
                *entry = session::wrap(&decoded, Request { session, number });
            }
            EntryHeader::stamp_term(entry, term.0)?;
        }
        let payloads: Vec<Bytes> = entries.into_iter().map(Bytes::from).collect();
        self.propose_payloads(token, &payloads, None, output)
    }

    /// Appends payloads that have their term, and proposes them.
    fn propose_payloads(
        &mut self,
        token: u64,
        payloads: &[Bytes],
        changes: Option<&[MembershipChange]>,
        output: &mut Output,
    ) -> Result<()> {
        let first = self.consensus.log().last() + 1;
        let reason = match self.consensus.log_mut().append(payloads)? {
            Appended::Done => {
                self.consensus.propose(payloads, changes)?;
                let count = u64::try_from(payloads.len()).expect("a length fits 64 bits");
                let term = self.consensus.term();
                self.watermarks.accepted(first, count, term);
                let first = Index(first);
                output.outcomes.push(Outcome::Accepted { token, first, count, term });
                return Ok(());
            }
            Appended::Wait => RejectReason::Overloaded,
            Appended::Full => RejectReason::Full,
        };
        output.outcomes.push(Outcome::Refused { token, reason });
        Ok(())
    }

    /// Why this replica proposes nothing now, if it does not.
    fn refuses_proposals(&self) -> Option<RejectReason> {
        if !self.consensus.is_leader() {
            return Some(RejectReason::NotLeader { leader: self.consensus.leader() });
        }
        if self.consensus.is_transferring() || self.lacks_state() {
            return Some(RejectReason::NotLeader { leader: None });
        }
        let uncommitted = self.consensus.log().bytes_after(self.applier.applied().0);
        let is_overloaded = self.is_changing()
            || self.stalled.is_some()
            || self.db().stalled()
            || uncommitted >= self.options.uncommitted_len_max
            || self.lag.is_over(&self.consensus, self.options.lag_bytes_max);
        is_overloaded.then_some(RejectReason::Overloaded)
    }

    /// Whether this replica takes no proposals for a moment, because members are changing. What is committed behind a change by the
    /// members before it may be on no quorum of those after it: one of these would elect itself without it, once
    /// another one's disk is lost. So whoever goes by the new members has all that was acknowledged before them.
    pub fn is_changing(&self) -> bool {
        self.consensus.log().is_changing()
    }

    /// What is wrong with entries, if anything is.
    fn refuses_entries(
        &self,
        entries: &[Vec<u8>],
        session: Option<Request>,
    ) -> Option<RejectReason> {
        let invalid = |reason: String| Some(RejectReason::Invalid { reason });
        if entries.is_empty() {
            return invalid("a proposal has at least one entry".into());
        }
        if session.is_some_and(|request| request.number == 0 || request.number > u64::MAX / 2) {
            return invalid("requests are counted from 1".into());
        }
        let overhead = if session.is_some() { session::REQUEST_LEN } else { 0 };
        let len_max = self.options.db.wal.payload_len_max() - overhead;
        for payload in entries {
            if payload.len() < ENTRY_HEADER_LEN || payload.len() > len_max {
                let reason = format!("an entry of {} bytes, of at most {len_max}", payload.len());
                return invalid(reason);
            }
            let checked = Entry::decode(Index(0), payload).and_then(|entry| {
                entry.check()?;
                Ok(entry)
            });
            let kind = match checked {
                Ok(entry) if entry.header.kind == EntryKind::SESSION => {
                    match session::decode_entry(entry.command) {
                        Ok(SessionEntry::Open) => EntryKind::SESSION,
                        _ => return invalid("a session is opened, requests name theirs".into()),
                    }
                }
                Ok(entry) => entry.header.kind,
                Err(error) => return invalid(error.to_string()),
            };
            let may = match session {
                Some(_) => kind == EntryKind::BATCH || kind >= EntryKind::COMMAND,
                None => {
                    kind <= EntryKind::SESSION && kind != EntryKind::MEMBERSHIP
                        || kind >= EntryKind::COMMAND
                }
            };
            if !may {
                return invalid(format!("an entry of kind {} is not proposed like this", kind.0));
            }
        }
        None
    }

    /// A linearizable read.
    pub(crate) fn read(&mut self, token: u64, output: &mut Output) {
        let reason = match self.consensus.leader() {
            _ if self.options.is_witness => {
                RejectReason::Invalid { reason: "a witness has no state to read".into() }
            }
            _ if self.is_corrupt() => RejectReason::Corrupt,
            None => RejectReason::NotLeader { leader: None },
            Some(_) if self.reads.count() >= READS_MAX => RejectReason::Overloaded,
            Some(_) => {
                self.reads.push(token);
                return;
            }
        };
        output.outcomes.push(Outcome::Refused { token, reason });
    }

    /// Asks for all reads that wait, if it makes sense to ask now.
    pub(crate) fn begin_reads(&mut self) {
        let is_leader = self.consensus.is_leader();
        let is_early = is_leader && !self.consensus.has_committed_in_term();
        let is_ageing = !is_leader && self.reads.is_ageing(self.now_us);
        if !self.reads.is_wanted() && !is_ageing {
            return;
        }
        let began = Began { at_us: self.now_us, led_in: is_leader.then(|| self.consensus.term()) };
        if is_leader && canary::is_on(canary::STALE_READ_ON_DEPOSED_LEADER)
            || is_early && canary::is_on(canary::READ_BEFORE_FIRST_COMMIT)
        {
            if let Some(context) = self.reads.begin(began) {
                self.reads.confirm(self.consensus.committed(), &context);
            }
            return;
        }
        if self.consensus.leader().is_none() || is_early || !self.read_by_lease() {
            return;
        }
        if let Some(context) = self.reads.begin(began) {
            self.consensus.read(context);
        }
    }

    /// Refuses the reads that nobody will confirm.
    pub(crate) fn refuse_reads(&mut self, leader: Option<ReplicaId>, output: &mut Output) {
        for token in self.reads.take_unconfirmed() {
            let reason = match leader {
                Some(_) => RejectReason::NotLeader { leader },
                None => RejectReason::NoQuorum,
            };
            output.outcomes.push(Outcome::Refused { token, reason });
        }
    }

    /// Refuses also the reads that a leader has confirmed, once none has been there for long: what they wait for may never come,
    /// as to who was removed.
    pub(crate) fn read_tick(&mut self, output: &mut Output) {
        if self.consensus.leader().is_none() && self.is_leaderless(READ_ELECTIONS) {
            let refused = |token| Outcome::Refused { token, reason: RejectReason::NoQuorum };
            output.outcomes.extend(self.reads.take_all().into_iter().map(refused));
        }
    }

    /// Hands the leadership over, if this replica has it and the other may.
    pub(crate) fn transfer(&mut self, to: ReplicaId) {
        let member = self.applier.membership().get(to);
        let may_lead = member.is_some_and(|member| member.role == MemberRole::Voter);
        if self.stalled.is_none() && self.consensus.is_leader() && may_lead {
            // Before anybody can learn that others may be voted for.
            self.lease.give_up(self.consensus.term());
            self.consensus.transfer(to);
        }
    }

    /// Hands the leadership over to its [successor](crate::Status::successor), unless that is under way.
    pub(crate) fn transfer_leadership(&mut self) {
        if self.consensus.is_transferring() {
            return;
        }
        let successor = self.status().successor().map(|peer| peer.id);
        if let Some(successor) = successor {
            self.transfer(successor);
        }
    }

    /// Proposes a change of membership, or refuses it.
    pub(crate) fn change_membership(
        &mut self,
        token: u64,
        changes: &[MembershipChange],
        output: &mut Output,
    ) -> Result<()> {
        // Each change rests on the one before it, and the first one on the first members: see `membership`.
        let is_founded = self.applier.has_initial_members();
        let is_joint = self.applier.membership().is_joint();
        let is_pending = !is_founded || is_joint || self.consensus.has_pending_change();
        let under_way = || is_pending.then_some(RejectReason::Overloaded);
        let invalid = || {
            let reason = self.applier.membership().refuses(changes);
            reason.map(|reason| RejectReason::Invalid { reason })
        };
        let unheard = || self.unheard_voter(changes).map(|voter| RejectReason::Unheard { voter });
        let refusal = self.refuses_proposals().or_else(under_way).or_else(invalid);
        if let Some(reason) = refusal.or_else(unheard) {
            output.outcomes.push(Outcome::Refused { token, reason });
            return Ok(());
        }
        let payload = self.membership_entry(&encode_changes(changes));
        self.propose_payloads(token, &[payload], Some(changes), output)
    }

    /// A voter that does not answer, if these changes would make the group depend on one that is new. Who began with an
    /// empty disk acknowledges nothing before all voters have been heard (module `rejoin`): nothing would be committed
    /// any more, and so no change be made that helps.
    fn unheard_voter(&self, changes: &[MembershipChange]) -> Option<ReplicaId> {
        let before = self.applier.membership().clone();
        let mut after = before.clone();
        after.apply(changes);
        let peers = self.consensus.progress();
        let answers = |id: ReplicaId, least: u64| {
            let mut peers = peers.iter();
            id == self.options.id
                || peers.any(|peer| peer.id == id && peer.is_active && peer.matched >= least)
        };
        let voters = after.voters();
        let is_needed = voters.iter().filter(|id| answers(**id, 1)).count() <= voters.len() / 2;
        let is_silent =
            |id: &ReplicaId| !answers(*id, 1) && (answers(*id, 0) || !before.votes(*id));
        let depends = is_needed && voters.iter().any(is_silent);
        let is_missed = |id: &ReplicaId| depends && after.votes(*id) && !answers(*id, 0);
        before.voters().into_iter().find(is_missed)
    }

    fn membership_entry(&self, command: &[u8]) -> Bytes {
        self.stamped(EntryKind::MEMBERSHIP, command)
    }

    fn stamped(&self, kind: EntryKind, command: &[u8]) -> Bytes {
        let term = self.consensus.term().0;
        let header = EntryHeader { term, ..EntryHeader::of_kind(kind) };
        let mut payload = header.encode().to_vec();
        payload.extend_from_slice(command);
        Bytes::from(payload)
    }

    /// Writes into a new log who its first members are; and an empty entry behind a change that took votes away, which makes
    /// sure that nobody is elected any more who does not know it. `false` if there is no need to, or the log takes
    /// nothing now.
    pub(crate) fn propose_own(&mut self) -> Result<bool> {
        let log = self.consensus.log();
        let is_applied = self.applier.applied().0 == log.last();
        let payload = if !self.applier.has_initial_members() && !log.has_changes() {
            self.membership_entry(&encode_founders(&self.applier.membership().members))
        } else if is_applied && !self.applier.former().members.is_empty() {
            self.stamped(EntryKind::NOOP, &[])
        } else {
            return Ok(false);
        };
        if self.consensus.log_mut().append(std::slice::from_ref(&payload))? != Appended::Done {
            return Ok(false);
        }
        self.consensus.propose(&[payload], None)?;
        Ok(true)
    }

    /// Tells the consensus which changes of membership were applied. That they are is saved first: after a restart
    /// this replica would go by the members of its flushed state, and no others do. So is that who was removed counts no
    /// more: it may be gone for good by then.
    pub(crate) fn tell_changes(
        &mut self,
        changes: Vec<MembershipEntry>,
        has_settled: bool,
    ) -> Result<()> {
        if !changes.is_empty() {
            self.lease.members_changed(self.now_us);
        }
        if (!changes.is_empty() || has_settled) && !canary::is_on(canary::MEMBERS_FORGOTTEN) {
            self.save_committed(self.applier.applied())?;
        }
        for change in changes {
            match change {
                MembershipEntry::Change(changes) => self.consensus.change(&changes)?,
                // Founders have known each other from the beginning. Who joins learns of them here, and so does who was opened with
                // the members of today: what follows in the log changes the first ones.
                MembershipEntry::Found(members) => self.go_by(&members)?,
            }
        }
        // To the consensus a leader that does not vote is a majority where one other does.
        if !self.consensus.is_voter() && self.consensus.is_leader() {
            self.leave_the_group();
        }
        Ok(())
    }

    /// Has the consensus go by these members and no others.
    fn go_by(&mut self, members: &[Member]) -> Result<()> {
        let known = self.consensus.progress();
        let is_known = |member: &&Member| {
            known.iter().any(|peer| (peer.id, peer.votes) == (member.id, member.role.votes()))
        };
        let missing = members.iter().filter(|member| !is_known(member));
        let is_other = |id: &ReplicaId| members.iter().all(|member| member.id != *id);
        let others = known.iter().map(|peer| peer.id).filter(is_other);
        let changes: Vec<_> = missing
            .map(|member| MembershipChange::Set(*member))
            .chain(others.map(MembershipChange::Remove))
            .collect();
        self.consensus.correct(&changes)
    }

    /// Saves that everything up to here is committed; old changes that are applied again make nobody forget that there are
    /// later ones.
    fn save_committed(&mut self, committed: Index) -> Result<()> {
        if committed <= self.hard.get().committed {
            return Ok(());
        }
        // Without a term it would count for nothing after a restart, until a leader says that it is committed.
        let term = self.consensus.log().term(committed.0).unwrap_or(0);
        let committed_in = HardState::low_half(term);
        let state = HardState { committed, committed_in, ..self.hard.get() };
        // To both places: if one is corrupt the other must know it.
        self.hard.save(state)?;
        self.hard.save(state)
    }

    /// A change of members is known to be committed: that is saved before anybody is told, or anything behind it
    /// acknowledged. It may be applied much later, and whoever loses the end of its log before that would go by the
    /// members of before.
    pub(crate) fn note_committed_change(&mut self) -> Result<()> {
        let committed = self.consensus.committed().0;
        match self.consensus.log().newest_change(committed) {
            Some(change) if !canary::is_on(canary::MEMBERS_FORGOTTEN) => {
                self.save_committed(Index(change))
            }
            _ => Ok(()),
        }
    }

    /// Answers what is asked of a replica that has stopped.
    pub(crate) fn refuse_stopped(&self, event: &Event, output: &mut Output) {
        if let Event::Propose { token, .. }
        | Event::Read { token }
        | Event::ChangeMembership { token, .. } = event
        {
            let (token, reason) = (*token, RejectReason::Stopped);
            output.outcomes.push(Outcome::Refused { token, reason });
        }
    }
}
