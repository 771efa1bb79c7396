//! Corruption in the log, repaired with what peers have.
//!
//! The log is verified a little at every tick, and faster after a read has failed. What is corrupt in a
//! sealed segment is asked of the peers, one after the other, and put back by
//! [`Wal::repair`](strandline_wal::Wal::repair), which holds it against the checksums and chains that are
//! left.
//!
//! A peer's entries are those that were there by the log matching property: whoever has the entry *after*
//! the corruption with the same term has the same entries before it, committed or not. Whoever has another there gives
//! nothing: what it has committed does not lead up to that. Where nothing stands after the corruption, a peer gives
//! only what is committed, and only if it has the entry *before* the corruption with the same term: else what stands
//! there was never committed, and what is committed does not follow it. It gives as much as it can read
//! itself, so that replicas that are corrupt each elsewhere repair each other.
//!
//! Corruption in what is applied stops nothing: the state has it. If no peer has it any more, the state is written to tables, and that
//! part of the log is let go. A leader that cannot read what is not committed, and nobody else has, could never commit it, nor
//! anything behind it: it lets others lead, as if it had been opened like that. Corruption beyond, found when the replica is opened, makes it *wounded*: it does not know
//! all that it has promised, so it neither votes nor acknowledges nor applies, and hears nothing but
//! questions and answers about corruption until it is whole. Then it has lost nothing, and is in no doubt.
//! If a leader has let go of what is missing, or a leader was asked and nobody has it, because it was never
//! committed, say, the log is dropped instead, in doubt of its tail (see `rejoin.rs`), and the leader
//! brings the replica up to date. Where a quorum is corrupt in the same place nobody
//! leads: they stay wounded, and say so.

use std::collections::BTreeSet;

use bytes::Bytes;
use strandline_engine::{Entry, Index};
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Corruption, Lsn, canary};

use crate::consensus::Consensus;
use crate::message::{Body, Message};
use crate::storage::hard_state::HardState;
use crate::storage::log::Log;
use crate::{Output, RecoveryStatus, Replica, ReplicaId, Result, Term};

/// The log is verified in steps of so many bytes.
const STEP_LEN: u64 = 64 << 10;
/// Bytes of the log verified in a tick after a read has failed: corruption is looked for then.
const HURRY_LEN: u64 = 1 << 20;
/// Bytes of entries in one answer, which has to come before another peer is asked.
const ANSWER_LEN_MAX: u64 = 1 << 20;
/// So often the time for an answer doubles at the most.
const DOUBLINGS_MAX: u32 = 4;

/// What is being repaired.
#[derive(Debug, Default)]
pub(crate) struct Repair {
    /// Bytes that may be verified.
    credit: u64,
    /// Whether the replica is wounded.
    is_log_corrupt: bool,
    current: Option<Repairing>,
    /// Records that were put back.
    repaired: u64,
    /// Where corruption begins that nobody has now and that is kept all the same, or that what was given did not cover: there is
    /// more in its segment, which nobody has found yet, or that is written to and cannot be ended. It waits until more is
    /// found, or the log has been looked through.
    waiting: BTreeSet<u64>,
    /// Who was heard as a leader last: one who is wounded may know no members, or none that are left.
    heard: Option<ReplicaId>,
    /// How often all were asked while somebody did not answer in time, since an answer was of use: the time doubles with each.
    late: u32,
}

/// A corrupt range.
#[derive(Debug)]
struct Repairing {
    first: u64,
    end: u64,
    /// The position behind the first corruption in it.
    lost_end: u64,
    /// Entries from `first` on that have come.
    entries: Vec<Bytes>,
    /// Who was asked, and since how many ticks.
    asked: Option<(ReplicaId, u64)>,
    /// Who could not help.
    refused: BTreeSet<ReplicaId>,
    /// Whether one of them has not answered in time.
    is_late: bool,
    /// A leader that has answered, and in which term.
    leader: Option<(ReplicaId, Term)>,
    /// Whether nothing is corrupt, and the log ends before the first.
    is_tail: bool,
}

impl Repairing {
    fn new((first, end): (u64, u64), lost_end: u64, is_tail: bool) -> Self {
        let (entries, refused) = (Vec::new(), BTreeSet::new());
        let (asked, is_late, leader) = (None, false, None);
        Self { first, end, lost_end, entries, asked, refused, is_late, leader, is_tail }
    }

    fn next(&self) -> u64 {
        self.first + u64::try_from(self.entries.len()).expect("they are in memory")
    }

    /// Takes what follows from the log itself, as far as it can be read: who gives the rest may lack it. What has come leads
    /// up to an entry of this log.
    fn add_own(&mut self, log: &Log, end_term: Term) {
        while end_term > Term(0)
            && self.next() < self.end
            && let Ok(own) = log.entries(self.next(), self.end, ANSWER_LEN_MAX)
            && !own.is_empty()
        {
            self.entries.extend(own);
        }
    }
}

impl Repair {
    pub(crate) fn new(is_log_corrupt: bool) -> Self {
        Self { is_log_corrupt, ..Self::default() }
    }

    pub(crate) fn is_log_corrupt(&self) -> bool {
        self.is_log_corrupt
    }

    /// Takes note of who speaks as a leader.
    pub(crate) fn hear(&mut self, from: ReplicaId, body: &Body) {
        if matches!(body, Body::Append { .. } | Body::Heartbeat { .. }) {
            self.heard = Some(from);
        }
    }

    /// Records that were put back since the replica was opened.
    pub(crate) fn repaired(&self) -> u64 {
        self.repaired
    }
}

impl Replica {
    /// Looks for corruption, and asks for what belongs there.
    pub(crate) fn repair_tick(&mut self, output: &mut Output) -> Result<()> {
        let hurries = self.consensus.log().take_failed_read();
        self.repair.credit += u64::from(self.options.scrub_bytes_per_tick);
        if hurries {
            self.repair.credit += HURRY_LEN;
        }
        let wal = self.consensus.log().db().log();
        if self.repair.credit >= STEP_LEN {
            let scrub = wal.scrub(self.repair.credit)?;
            self.repair.credit = 0;
            if scrub.finished || !scrub.damages.is_empty() {
                self.repair.waiting.clear();
            }
            if hurries && scrub.damages.is_empty() && !scrub.finished {
                self.consensus.log().note_failed_read();
            }
        }
        if self.repair.current.is_none() {
            let waiting = &self.repair.waiting;
            let segment_end = |first| wal.segment_end(first).map_or(0, |end| end.0);
            let log = self.consensus.log();
            let damages = wal.damages();
            let range = |corruption: &Corruption| {
                // A segment is repaired as a whole. What stands behind its last corruption decides who may give.
                let whole = segment_end(corruption.first);
                let within = || damages.iter().filter(|other| segment_end(other.first) == whole);
                let first = within().map(|other| other.first.0).min().unwrap_or(corruption.first.0);
                let mut end = within().map(|other| other.end.0).max().unwrap_or(whole);
                if end <= first || log.read_term(end).is_none() {
                    // More of it has gone bad, or nothing stands there: then what stands behind the segment does.
                    end = whole.max(corruption.end.0);
                }
                while end <= log.last() && log.read_term(end).is_none() {
                    end = segment_end(Lsn(end)).max(end + 1);
                }
                ((first, end), corruption.end.0)
            };
            let (needed, others): (Vec<_>, Vec<_>) =
                damages.iter().partition(|corruption| self.is_needed(corruption));
            // Who is wounded has no use for what its tables have, as long as something else is missing.
            let is_enough = self.repair.is_log_corrupt && !needed.is_empty();
            let others = others.into_iter().filter(|_| !is_enough);
            let counts =
                |((first, end), _): &((u64, u64), u64)| first < end && !waiting.contains(first);
            let found = needed.into_iter().chain(others).map(range).find(counts);
            let corrupt = found.map(|(range, lost_end)| Repairing::new(range, lost_end, false));
            let missing = || self.missing_tail().map(|range| Repairing::new(range, range.1, true));
            self.repair.current = corrupt.or_else(missing);
        }
        self.ask(output)
    }

    /// Asks the next peer, if none is being asked.
    fn ask(&mut self, output: &mut Output) -> Result<()> {
        let patience = 4 * u64::from(self.options.heartbeat_ticks) + 2;
        let patience = patience << self.repair.late.min(DOUBLINGS_MAX);
        let members = self.applier.membership().members.clone();
        let heard = self.repair.heard;
        let Some(repairing) = &mut self.repair.current else { return Ok(()) };
        if let Some((peer, ticks)) = &mut repairing.asked {
            *ticks += 1;
            if *ticks <= patience {
                return Ok(());
            }
            // What it has is not known: a leader's word is needed to drop anything.
            repairing.leader = repairing.leader.filter(|(leader, _)| leader != peer);
            repairing.is_late = true;
            repairing.refused.insert(*peer);
            repairing.asked = None;
        }
        let others = members.iter().map(|member| member.id).chain(heard);
        let others = others.filter(|id| *id != self.options.id);
        let Some(peer) = others.into_iter().find(|id| !repairing.refused.contains(id)) else {
            // Nobody has it now. What the tables have may go; for the rest all are asked again.
            let (first, end, lost_end) = (repairing.first, repairing.end, repairing.lost_end);
            let leader = repairing.leader;
            self.repair.late += u32::from(repairing.is_late);
            if let Some((leader, term)) = leader.filter(|_| self.repair.is_log_corrupt) {
                return self.give_up_log(leader, term);
            }
            let log = self.consensus.log();
            let next = self.consensus.committed().0 + 1;
            let lost = self.db().log().damages().into_iter().find(|corruption| {
                corruption.first < corruption.end
                    && corruption.end.0 > next
                    && corruption.first.0 >= first
            });
            let missing = lost.map_or(first, |corruption| corruption.first.0).max(next);
            let is_in_vain = self.consensus.is_leader()
                && missing < end
                && log.entries(missing, missing + 1, 1).is_err();
            if is_in_vain && !(log.is_idle() && self.applier.is_idle()) {
                return Ok(());
            }
            self.repair.current = None;
            // Only whole segments can go; this one may have gone meanwhile.
            let wal = self.db().log();
            let whole = wal.segment_end(Lsn(first)).filter(|_| wal.first() <= Lsn(first));
            let whole = whole.map_or(end, |whole| whole.0.max(end));
            // Without a state the log is all there is: others may lack it, and corrupt tables be made from it.
            let may_go = !self.lacks_state() || self.repair.is_log_corrupt;
            if whole <= self.applier.flushed().0 + 1 && whole <= log.last() {
                if may_go {
                    self.db().trim(Index(whole - 1));
                    return self.heal_if_whole();
                }
                self.repair.waiting.insert(first);
            } else if (self.applier.flushed().0 + 2..=self.applier.applied().0 + 1)
                .contains(&lost_end)
            {
                self.applier.request_flush();
            } else if is_in_vain {
                return self.take_up();
            }
            return Ok(());
        };
        repairing.asked = Some((peer, 0));
        let (first, end) = (repairing.next(), repairing.end);
        let log = self.consensus.log();
        let got = repairing.entries.last().map(|entry| Entry::decode(Index(first - 1), entry));
        let before_term = match got {
            Some(entry) => Some(entry?.header.term),
            None => log.term(first - 1),
        };
        let before_term = Term(before_term.unwrap_or(0));
        let end_term = Term(log.read_term(end).unwrap_or(0));
        let (first, end) = (Index(first), Index(end));
        let is_tail = repairing.is_tail;
        let body = Body::RepairRequest { first, end, before_term, end_term, is_tail };
        self.post(peer, Message { term: self.consensus.term(), body }, output);
        Ok(())
    }

    /// A peer asks for entries.
    pub(crate) fn repair_asked(&self, from: ReplicaId, request: &Body, output: &mut Output) {
        let Body::RepairRequest { first, end, before_term, end_term, is_tail } = *request else {
            return;
        };
        let log = self.consensus.log();
        let agrees = end_term.0 > 0 && log.read_term(end.0) == Some(end_term.0);
        let before = first.0.saturating_sub(1);
        // In a log with holes the term of what cannot be read is a guess.
        let known = match log.has_holes() && before > self.applier.flushed().0 {
            true => log.read_term(before),
            false => log.term(before),
        };
        let follows =
            known == Some(before_term.0) || canary::is_on(canary::REPAIRED_BEHIND_ANOTHER_TERM);
        let end = match end_term {
            _ if agrees => end,
            Term(0) if follows && is_tail => end,
            Term(0) if follows => end.min(Index(self.applier.applied().0 + 1)),
            _ => first,
        };
        let mut entries = Vec::new();
        let mut next = first.0;
        let mut len = 0;
        while first.0 >= log.first() && next < end.0 && len < ANSWER_LEN_MAX {
            // What cannot be read here another peer may have.
            let Ok(more) = log.entries(next, end.0, ANSWER_LEN_MAX - len) else { break };
            if more.is_empty() {
                break;
            }
            next += u64::try_from(more.len()).expect("they are in memory");
            len += more.iter().map(|entry| u64::try_from(entry.len()).unwrap_or(0)).sum::<u64>();
            entries.extend(more);
        }
        let (is_leader, is_trimmed) = (self.consensus.is_leader(), first.0 < log.first());
        let body = Body::Repair { end_term, first, entries, is_leader, is_trimmed, is_tail };
        self.post(from, Message { term: self.consensus.term(), body }, output);
    }

    /// A peer has answered.
    pub(crate) fn repair_answered(
        &mut self,
        from: ReplicaId,
        term: Term,
        answer: Body,
        output: &mut Output,
    ) -> Result<()> {
        let Body::Repair { end_term, first, entries, is_leader, is_tail, .. } = answer else {
            return Ok(());
        };
        let log = self.consensus.log();
        let Some(repairing) = &mut self.repair.current else { return Ok(()) };
        let is_asked = repairing.asked.is_some_and(|(peer, _)| peer == from);
        // An answer that comes late may be for another log than stands here now.
        let is_its_own = log.read_term(repairing.end).unwrap_or(0) == end_term.0;
        let is_answer = first.0 == repairing.next() && is_tail == repairing.is_tail;
        if !is_asked || !is_answer || !is_its_own {
            return Ok(());
        }
        repairing.leader = is_leader.then_some((from, term)).or(repairing.leader);
        repairing.asked = None;
        let room = usize::try_from(repairing.end - first.0).unwrap_or(usize::MAX);
        let is_sound = entries.len() <= room
            && (first.0..).zip(&entries).all(|(at, entry)| Entry::decode(Index(at), entry).is_ok());
        match is_sound && !entries.is_empty() {
            true => {
                self.repair.late = 0;
                repairing.entries.extend(entries);
                repairing.add_own(log, end_term);
            }
            false => drop(repairing.refused.insert(from)),
        }
        if repairing.next() < repairing.end {
            return self.ask(output);
        }
        let repairing = self.repair.current.take().expect("it was there just above");
        if repairing.is_tail {
            return self.refill(repairing.first, repairing.entries);
        }
        let record = |payload| Record { kind: Kind::ENTRY, payload };
        let records: Vec<Record<'_>> =
            repairing.entries.iter().map(|entry| record(entry)).collect();
        match self.db().log().repair(Lsn(repairing.first), &records) {
            Ok(repaired) => {
                self.repair.repaired += repaired.records;
                self.repair.waiting.clear();
            }
            // Not what was there: somebody else is asked, from the beginning.
            Err(strandline_wal::Error::Mismatch { .. }) => {
                let mut refused = repairing.refused;
                refused.insert(from);
                let asked = None;
                self.repair.current =
                    Some(Repairing { entries: Vec::new(), asked, refused, ..repairing });
                return self.ask(output);
            }
            Err(strandline_wal::Error::OutOfRange { .. }) => {
                self.repair.waiting.insert(repairing.first);
                self.consensus.log().note_failed_read();
            }
            Err(error) if error.is_full() => {}
            Err(error) => return Err(error.into()),
        }
        self.consensus.log_mut().forget_places();
        self.heal_if_whole()
    }

    /// A leader has let go of what is missing here, or it and all others lack it: it cannot be put back. A
    /// leader has everything that was committed, so this replica, which does not know what it has
    /// acknowledged, may drop its log, in doubt from then on, and be brought up to date like one that has
    /// lost its end.
    pub(crate) fn give_up_log(&mut self, from: ReplicaId, term: Term) -> Result<()> {
        let is_asked = |repairing: &Repairing| {
            repairing.asked.is_some_and(|(peer, _)| peer == from)
                || repairing.leader == Some((from, term))
        };
        if !self.repair.current.as_ref().is_some_and(is_asked) {
            return Ok(());
        }
        if term < self.consensus.term() {
            // An old one: all are asked again.
            self.repair.current = None;
            return Ok(());
        }
        // Who was wounded while it ran may have applied more than is in tables.
        match self.db().flush().and_then(|()| self.db().confirm()) {
            // It is tried again, once there is room.
            Err(error) if error.is_full() => return Ok(()),
            flushed => flushed?,
        }
        let state = self.hard.get();
        let recovery_status = state.recovery_status.max(RecoveryStatus::RecoveringTail);
        self.hard.save(HardState { recovery_status, was_rebuilt: true, ..state })?;
        self.repair.current = None;
        let flushed = self.applier.flushed();
        let damages = self.db().log().damages();
        let needed = damages.iter().filter(|corruption| self.is_needed(corruption));
        let sound =
            Index(needed.map(|corruption| corruption.first.0).min().unwrap_or(0).saturating_sub(1));
        // What a witness has in front of the corruption another voter may lack.
        match self.options.is_witness && sound > flushed {
            true => self.db().truncate(sound)?,
            false => self.db().reset_log(Index(flushed.0 + 1))?,
        }
        self.take_up()
    }

    /// Whether this corruption takes entries that no table has, or the last one that tables have: it says whether the log leads
    /// up to them.
    fn is_needed(&self, corruption: &Corruption) -> bool {
        corruption.first < corruption.end && corruption.end.0 > self.applier.flushed().0
    }

    /// Takes up the log anew when nothing that is needed is missing from it any more.
    fn heal_if_whole(&mut self) -> Result<()> {
        let is_whole =
            !self.db().log().damages().iter().any(|corruption| self.is_needed(corruption));
        match self.repair.is_log_corrupt && is_whole {
            true => self.take_up(),
            false => Ok(()),
        }
    }

    /// Takes the consensus up anew, with the log as it stands and the same promises, as when the replica is opened:
    /// if corruption is found it is wounded.
    pub(crate) fn take_up(&mut self) -> Result<()> {
        self.applier.reload();
        let (terms, membership) = (self.applier.terms(), self.applier.membership().clone());
        self.db().forget_committed();
        let log = Log::open(self.db().clone(), terms, self.options.db.background)?;
        self.repair.is_log_corrupt = log.has_holes();
        let state = self.hard.get();
        self.consensus = Consensus::open(&self.options, log, &state, &membership)?;
        self.stalled = None;
        self.applier.reset_limit(self.consensus.committed());
        self.unpersisted.clear();
        self.rejoin.begin_anew();
        self.lease.members_changed(self.now_us);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
