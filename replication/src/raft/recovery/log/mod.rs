//! Repairs corrupt log entries with copies from peers.
//!
//! 1. The store *scrubs* its log: it verifies the checksums in the background. The replica speeds
//!    that up after a failed read.
//! 2. The replica requests a corrupt range in a sealed segment from one peer after another. Each
//!    round of requests asks every peer once.
//! 3. It writes the entries back with [`Wal::repair`](strandline_wal::Wal::repair), which checks
//!    them against the surviving checksums.
//!
//! # Which entries a peer may supply
//!
//! - If an entry follows the range, the peer must have that entry with the same term. By the log
//!   matching property it then has the same entries before it, whether committed or not.
//! - If nothing follows, the peer must have the entry *before* the range with the same term, and
//!   supplies only entries that it has applied.
//!
//! A peer sends as much as it can read, so replicas that are corrupt in different places repair
//! each other.
//!
//! Disk tasks do all reading and writing, one at a time. `LogRepair::take_results` continues after
//! each.
//!
//! # What the corruption affects
//!
//! | corrupt entries | effect | if no peer supplies them |
//! |---|---|---|
//! | applied | none | the state is flushed and the segment is trimmed |
//! | uncommitted, on a running leader | they cannot be replicated | Raft is restarted, which leads to the next row |
//! | unflushed, found on open | the replica is *log-corrupt* | see below |
//!
//! A log-corrupt replica does not know what it has acknowledged. It neither votes, acknowledges nor
//! applies, and handles only repair messages. A successful repair loses nothing, so the recovery
//! status stays as it is. The log is discarded instead if a leader has trimmed the range, or if a
//! leader has answered and no peer can supply the range. The replica then becomes `RecoveringTail`
//! (see [`rejoin`](super::rejoin)) and catches up from the leader. If a quorum is corrupt in the
//! same place, no leader is elected and the replicas keep reporting the corruption.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use strandline_disk::canary;
use strandline_engine::{Entry, Index};
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Corruption, Lsn, Repaired, Scrub};

use super::Next;
use super::tail::TailRepair;
use crate::disk_task::Pending;
use crate::raft::core::Core;
use crate::raft::message::{Body, Envelope, Message};
use crate::raft::storage::log::{Log, LogReader};
use crate::{Output, ReplicaId, Result, Term};

/// The bytes scrubbed per tick after a read has failed.
const URGENT_SCRUB_LEN: u64 = 1 << 20;
/// The bytes of entries in one answer, which must arrive before the request times out.
const ANSWER_LEN_MAX: u64 = 1 << 20;
/// The request timeout doubles at most this many times.
const BACKOFF_MAX: u32 = 4;
/// The most requests of peers whose entries are being read. Further ones are dropped.
const ANSWERS_MAX: usize = 8;

/// Repairs one corrupt range at a time.
#[derive(Debug, Default)]
pub(crate) struct LogRepair {
    /// The number of scrub passes and their findings, as of the last tick.
    scrubbed: (u64, Vec<Corruption>),
    is_log_corrupt: bool,
    current: Option<Fetch>,
    repaired: u64,
    /// The first indexes of ranges that are skipped until the scrub finds more or finishes a pass.
    /// A range is skipped for one of two reasons:
    ///
    /// - No peer has the range, and it must not be trimmed.
    /// - The WAL could not repair it, because its segment is still being written or has more
    ///   corruption that has not been found yet.
    postponed: BTreeSet<u64>,
    /// The last sender of an append or heartbeat. A log-corrupt replica may know no current member.
    last_leader: Option<ReplicaId>,
    /// The number of rounds in which a peer timed out, since the last useful answer.
    backoff: u32,
    /// The task on which the repair waits.
    task: Option<Pending<Done>>,
    /// Set while the hard state records that the log is about to be discarded.
    must_discard: bool,
    /// The answers to peers whose entries are being read, oldest first.
    answers: VecDeque<Pending<Envelope>>,
}

/// The result of a task.
enum Done {
    Scrubbed(strandline_wal::Result<Scrub>),
    /// The next range to repair, if there is one.
    Chosen(Option<Fetch>),
    /// The entries from this peer were extended with local ones. If that has completed the range,
    /// they were also written back.
    Extended(Fetch, ReplicaId, Option<strandline_wal::Result<Repaired>>),
    /// The applied entries are in durable tables, so the log can be discarded.
    Flushed(strandline_engine::Result<()>),
    Discarded(strandline_engine::Result<()>),
}

/// The half-open range of entries that is being fetched.
#[derive(Debug, Default)]
struct Fetch {
    first: u64,
    end: u64,
    /// The end of the corruption that prompted the fetch. The range may extend further.
    corrupt_end: u64,
    /// The term of the entry `end` as it was read when the fetch began, or 0 if it is unreadable.
    read_end_term: Term,
    /// The entries received so far, starting at `first`.
    entries: Vec<Bytes>,
    /// The peer that is being asked, and the ticks since the request.
    asked: Option<(ReplicaId, u64)>,
    /// The peers that could not help in this round.
    failed: BTreeSet<ReplicaId>,
    has_timed_out: bool,
    /// A leader that has answered, and its term.
    leader: Option<(ReplicaId, Term)>,
    /// Whether this fetches a missing [tail](super::tail) rather than corrupt entries.
    is_tail: bool,
}

impl Fetch {
    fn new((first, end): (u64, u64), corrupt_end: u64, is_tail: bool) -> Self {
        Self { first, end, corrupt_end, is_tail, ..Self::default() }
    }

    fn next(&self) -> u64 {
        self.first + u64::try_from(self.entries.len()).expect("they are in memory")
    }

    /// The term of the entry after the range, or 0 if there is none.
    fn end_term(&self, log: &Log) -> Term {
        // A log with holes does not change, and some of its terms in memory are guesses.
        if log.has_holes() { self.read_end_term } else { Term(log.term(self.end).unwrap_or(0)) }
    }

    /// Writes the complete range into the log.
    fn write_back(&self, log: &LogReader) -> strandline_wal::Result<Repaired> {
        assert!(!self.is_tail, "a tail may be uncommitted, and must not replace corrupt entries");
        assert_eq!(self.next(), self.end, "exactly the requested entries are written back");

        let record = |payload| Record { kind: Kind::ENTRY, payload };
        let records: Vec<Record<'_>> = self.entries.iter().map(|entry| record(entry)).collect();
        log.engine().log().repair(Lsn(self.first), &records)
    }

    /// Extends the fetched entries with readable ones from the local log, since the peer may lack
    /// exactly those. This is valid only if the peer has matched the entry after the range, which
    /// proves that both logs have the same entries. An `end_term` of 0 means that there is none.
    fn add_local_entries(&mut self, log: &LogReader, end_term: Term) {
        while end_term > Term(0)
            && self.next() < self.end
            && let Ok(own) = log.entries(self.next(), self.end, ANSWER_LEN_MAX)
            && !own.is_empty()
        {
            self.entries.extend(own);
        }
    }

    /// The request for the entries that are still missing.
    fn request(&self, log: &Log) -> Result<Body> {
        let first = self.next();
        let before_term = match self.entries.last() {
            Some(entry) => Entry::decode(Index(first - 1), entry)?.header.term,
            None => log.term(first - 1).unwrap_or(0),
        };
        Ok(Body::RepairRequest {
            first: Index(first),
            end: Index(self.end),
            before_term: Term(before_term),
            end_term: self.end_term(log),
            is_tail: self.is_tail,
        })
    }
}

/// Whether the corruption covers an entry that the replica needs: an unflushed one, or the last
/// flushed one. The term of the last flushed entry shows whether the log belongs to the tables, or
/// is left over from before a snapshot.
fn is_needed(core: &Core, corruption: &Corruption) -> bool {
    corruption.first < corruption.end && corruption.end.0 > core.apply_tracker.flushed().0
}

/// The half-open range to fetch for `corruption`.
///
/// It covers all corruption in the segment, because a segment is rewritten as a whole. It extends
/// up to a readable entry if there is one, so that the peer can compare the term of that entry.
fn repair_range(log: &LogReader, all: &[Corruption], corruption: &Corruption) -> (u64, u64) {
    let segment_end = |first| log.engine().log().segment_end(first).map_or(0, |end| end.0);
    let end_of_segment = segment_end(corruption.first);
    let in_segment = || all.iter().filter(|other| segment_end(other.first) == end_of_segment);
    let first = in_segment().map(|other| other.first.0).min().unwrap_or(corruption.first.0);
    let mut end = in_segment().map(|other| other.end.0).max().unwrap_or(end_of_segment);
    if end <= first || log.read_term(end).is_none() {
        end = end_of_segment.max(corruption.end.0);
    }
    while end <= log.last() && log.read_term(end).is_none() {
        end = segment_end(Lsn(end)).max(end + 1);
    }
    (first, end)
}

/// The in-memory state that a disk task needs to answer a repair request.
struct Known {
    /// The term of the entry before the range, or `None` if it must be read.
    before_term: Option<Option<u64>>,
    applied: Index,
}

/// Reads the entries that this replica may supply for a [`Body::RepairRequest`].
fn read_requested(log: &LogReader, known: &Known, request: &Body) -> Vec<Bytes> {
    let Body::RepairRequest { first, end, before_term, end_term, is_tail } = *request else {
        return Vec::new();
    };

    let matches_end = end_term.0 > 0 && log.read_term(end.0) == Some(end_term.0);
    let own_before_term =
        known.before_term.unwrap_or_else(|| log.read_term(first.0.saturating_sub(1)));
    let matches_start =
        own_before_term == Some(before_term.0) || canary!("raft/repaired-behind-another-term");
    let end = match end_term {
        // Both logs have the entry after the range, and thus the same entries before it.
        _ if matches_end => end,
        // The requester has no entry after the range. A missing tail may be uncommitted.
        Term(0) if matches_start && is_tail => end,
        // Without a later entry to compare, only committed entries may replace corrupt ones.
        Term(0) if matches_start => end.min(Index(known.applied.0 + 1)),
        // The logs may differ, so the answer is empty.
        _ => first,
    };

    let mut entries = Vec::new();
    let mut next = first.0;
    let mut len = 0;
    while next < end.0 && len < ANSWER_LEN_MAX {
        // Another peer may have the entries that are unreadable here.
        let Ok(more) = log.entries(next, end.0, ANSWER_LEN_MAX - len) else { break };
        if more.is_empty() {
            break;
        }
        next += u64::try_from(more.len()).expect("they are in memory");
        len += more.iter().map(|entry| u64::try_from(entry.len()).unwrap_or(0)).sum::<u64>();
        entries.extend(more);
    }
    entries
}

impl LogRepair {
    /// Checks the log that Raft has just been started from.
    pub(crate) fn raft_started(&mut self, core: &Core) {
        self.is_log_corrupt = core.log().has_holes();
        self.current = None;
        self.task = None;
    }

    /// Whether corruption keeps the replica from taking part in Raft.
    pub(crate) fn is_log_corrupt(&self) -> bool {
        self.is_log_corrupt
    }

    /// The number of records repaired since the replica was opened.
    pub(crate) fn repaired(&self) -> u64 {
        self.repaired
    }

    /// Remembers the sender of a message as a peer to ask, if it acts as a leader.
    pub(crate) fn note_leader(&mut self, from: ReplicaId, body: &Body) {
        if matches!(body, Body::Append { .. } | Body::Heartbeat { .. }) {
            self.last_leader = Some(from);
        }
    }

    /// Answers a peer's [`Body::RepairRequest`] with the entries that this replica may supply.
    pub(crate) fn answer_request(&mut self, core: &Core, from: ReplicaId, request: Body) {
        let Body::RepairRequest { first, end_term, is_tail, .. } = request else { return };
        if self.answers.len() >= ANSWERS_MAX {
            return;
        }

        // In a log that was opened with unreadable ranges (*holes*), the in-memory term of an
        // unreadable entry is only a guess.
        let log = core.log();
        let before = first.0.saturating_sub(1);
        let is_guess = log.has_holes() && before > core.apply_tracker.flushed().0;
        let before_term = (!is_guess).then(|| log.term(before));
        let known = Known { before_term, applied: core.apply_tracker.applied() };

        // The answer describes this moment, and leaves later as if the network had delayed it.
        let is_leader = core.consensus.is_leader();
        let is_trimmed = first.0 < log.first();
        let body =
            Body::Repair { end_term, first, entries: Vec::new(), is_leader, is_trimmed, is_tail };
        let mut answer = core.envelope(from, Message { term: core.consensus.term(), body });
        let log = log.reader();
        self.answers.push_back(core.tasks.run(move || {
            if let Body::Repair { entries, is_trimmed: false, .. } = &mut answer.message.body {
                *entries = read_requested(&log, &known, &request);
            }
            answer
        }));
    }

    /// Starts or continues a repair.
    pub(crate) fn tick(
        &mut self,
        core: &mut Core,
        tail: &TailRepair,
        output: &mut Output,
    ) -> Result<Next> {
        if self.task.is_some() {
            return Ok(Next::Continue);
        }

        // Look for the cause of a failed read. A fetch in progress is not held up for that.
        if self.current.is_none() && core.log().take_failed_read() {
            let db = core.engine().clone();
            self.task =
                Some(core.tasks.run(move || Done::Scrubbed(db.log().scrub(URGENT_SCRUB_LEN))));
            return Ok(Next::Continue);
        }
        self.choose_range(core, tail, output)
    }

    /// Continues the present fetch, or starts to choose the next one.
    fn choose_range(
        &mut self,
        core: &mut Core,
        tail: &TailRepair,
        output: &mut Output,
    ) -> Result<Next> {
        // Postponed ranges are retried if the scrub has news.
        let scrubbed = (core.engine().scrub_passes(), core.engine().log().corruptions());
        if scrubbed != self.scrubbed {
            self.scrubbed = scrubbed;
            self.postponed.clear();
        }

        if self.current.is_none() && !self.scrubbed.1.is_empty() {
            self.task = Some(self.find_corrupt_range(core));
            return Ok(Next::Continue);
        }
        self.fetch_or_fetch_tail(core, tail, output)
    }

    fn fetch_or_fetch_tail(
        &mut self,
        core: &mut Core,
        tail: &TailRepair,
        output: &mut Output,
    ) -> Result<Next> {
        if self.current.is_none() {
            self.current = tail.missing(core).map(|range| Fetch::new(range, range.1, true));
        }
        self.ask_next_peer(core, output)
    }

    /// Chooses the next range to repair, preferring entries that the tables do not cover.
    fn find_corrupt_range(&self, core: &Core) -> Pending<Done> {
        let all = self.scrubbed.1.clone();
        let (mut chosen, flushed): (Vec<_>, Vec<_>) =
            all.iter().cloned().partition(|corruption| is_needed(core, corruption));
        if !self.is_log_corrupt || chosen.is_empty() {
            chosen.extend(flushed);
        }

        let log = core.log().reader();
        let postponed = self.postponed.clone();
        core.tasks.run(move || {
            Done::Chosen(chosen.iter().find_map(|corruption| {
                let (first, end) = repair_range(&log, &all, corruption);
                (first < end && !postponed.contains(&first)).then(|| Fetch {
                    read_end_term: Term(log.read_term(end).unwrap_or(0)),
                    ..Fetch::new((first, end), corruption.end.0, false)
                })
            }))
        })
    }

    /// Continues after the disk tasks that have ended.
    pub(crate) fn take_results(
        &mut self,
        core: &mut Core,
        tail: &TailRepair,
        output: &mut Output,
    ) -> Result<Next> {
        while let Some(answer) = self.answers.front().and_then(Pending::take) {
            self.answers.pop_front();
            output.messages.push(answer);
        }
        if std::mem::take(&mut self.must_discard) {
            self.remove_entries(core);
        }

        match Pending::take_from(&mut self.task) {
            None => Ok(Next::Continue),
            Some(Done::Scrubbed(scrub)) => {
                let scrub = scrub?;
                if scrub.finished || !scrub.corruptions.is_empty() {
                    self.postponed.clear();
                } else {
                    core.log().note_failed_read();
                }
                self.choose_range(core, tail, output)
            }
            Some(Done::Chosen(fetch)) => {
                self.current = fetch;
                self.fetch_or_fetch_tail(core, tail, output)
            }
            Some(Done::Extended(fetch, _, None)) => {
                self.current = Some(fetch);
                self.ask_next_peer(core, output)
            }
            Some(Done::Extended(fetch, from, Some(written))) => {
                self.finish_write_back(core, (fetch, from), written, output)
            }
            Some(Done::Flushed(Err(error))) if error.is_full() => Ok(Next::Continue),
            Some(Done::Flushed(flushed)) => {
                flushed?;

                // Save that entries are lost before discarding the log. In the other order, a crash
                // would leave a replica that lacks acknowledged entries and votes as if it had them.
                core.hard_state.save(core.hard_state.get().without_log());
                self.current = None;
                self.must_discard = true;
                Ok(Next::Continue)
            }
            Some(Done::Discarded(discarded)) => Ok(discarded.map(|()| Next::RestartRaft)?),
        }
    }

    /// Sends the next request, unless one is outstanding and has not timed out.
    fn ask_next_peer(&mut self, core: &mut Core, output: &mut Output) -> Result<Next> {
        // With the default options, the timeout is 10 ticks, and doubles up to 160.
        let timeout = (2 * core.retry_ticks() + 2) << self.backoff.min(BACKOFF_MAX);
        let Some(fetch) = &mut self.current else { return Ok(Next::Continue) };
        if let Some((peer, ticks)) = &mut fetch.asked {
            *ticks += 1;
            if *ticks <= timeout {
                return Ok(Next::Continue);
            }
            // A leader that timed out may have the entries, so it no longer justifies discarding
            // the log.
            fetch.leader = fetch.leader.filter(|(leader, _)| leader != peer);
            fetch.has_timed_out = true;
            fetch.failed.insert(*peer);
            fetch.asked = None;
        }
        let members = core.apply_tracker.membership().members.iter().map(|member| member.id);
        let is_untried = |id: &ReplicaId| *id != core.id() && !fetch.failed.contains(id);
        let Some(peer) = members.chain(self.last_leader).find(is_untried) else {
            return self.end_failed_round(core);
        };
        fetch.asked = Some((peer, 0));
        core.send(peer, fetch.request(core.log())?, output);
        Ok(Next::Continue)
    }

    /// Handles a range that no peer has supplied. Unless it can be dropped, a later tick starts
    /// another round.
    fn end_failed_round(&mut self, core: &mut Core) -> Result<Next> {
        let Some(fetch) = &self.current else { return Ok(Next::Continue) };
        let Fetch { first, end, corrupt_end, leader, has_timed_out, .. } = *fetch;
        self.backoff += u32::from(has_timed_out);
        if let Some((leader, term)) = leader
            && self.is_log_corrupt
        {
            self.discard_log(core, leader, term);
            return Ok(Next::Continue);
        }

        let is_blocked_leader = is_blocked_leader(core, first, end);
        if is_blocked_leader && !(core.log().is_idle() && core.apply_tracker.is_idle()) {
            return Ok(Next::Continue);
        }

        self.current = None;
        // Only whole segments can be trimmed, and this one may be gone already.
        let wal = core.engine().log();
        let segment_end = wal.segment_end(Lsn(first)).filter(|_| wal.first() <= Lsn(first));
        let trim_end = segment_end.map_or(end, |segment_end| segment_end.0.max(end));
        let flushed = core.apply_tracker.flushed().0;
        let applied = core.apply_tracker.applied().0;

        // There are three ways to do without the entries:
        //
        // 1. If the whole segment is flushed, trim it.
        // 2. If the corrupt entries are applied but not flushed, flush them. A later round trims.
        //    `corrupt_end` is exclusive, so the test means
        //    `flushed < last corrupt entry <= applied`.
        // 3. If this leader cannot commit them, restart Raft. The replica is then log-corrupt, and
        //    another one can lead.
        if trim_end <= flushed + 1 && trim_end <= core.log().last() {
            // A replica without a state keeps the segment. A peer may need its other entries, and
            // corrupt tables can be rebuilt from a complete log.
            if !core.lacks_state() || self.is_log_corrupt {
                let last = Index(trim_end - 1);
                assert!(last <= core.consensus.committed(), "only committed entries are trimmed");
                core.engine().trim(last);
                return Ok(self.restart_if_repaired(core));
            }
            self.postponed.insert(first);
        } else if (flushed + 2..=applied + 1).contains(&corrupt_end) {
            core.apply_tracker.request_flush();
        } else if is_blocked_leader {
            return Ok(Next::RestartRaft);
        }
        Ok(Next::Continue)
    }

    /// Handles a [`Body::Repair`] that `from` sent in `term`.
    pub(crate) fn receive_answer(
        &mut self,
        core: &mut Core,
        tail: &mut TailRepair,
        (from, term): (ReplicaId, Term),
        answer: Body,
        output: &mut Output,
    ) -> Result<Next> {
        let Body::Repair { end_term, first, entries, is_leader, is_trimmed, is_tail } = answer
        else {
            return Ok(Next::Continue);
        };
        if self.task.is_some() {
            return Ok(Next::Continue);
        }
        if is_leader && is_trimmed && self.is_log_corrupt {
            self.discard_log(core, from, term);
            return Ok(Next::Continue);
        }

        let Some(fetch) = &mut self.current else { return Ok(Next::Continue) };
        let is_asked = fetch.asked.is_some_and(|(peer, _)| peer == from);
        // The peer has checked its entries against the `end_term` in the request. If this log has
        // another entry there by now, that check no longer proves anything.
        let is_for_this_log = fetch.end_term(core.log()) == end_term;
        if !is_asked || !is_for_this_log || first.0 != fetch.next() || is_tail != fetch.is_tail {
            return Ok(Next::Continue);
        }

        fetch.leader = is_leader.then_some((from, term)).or(fetch.leader);
        fetch.asked = None;
        let count_max = usize::try_from(fetch.end - first.0).unwrap_or(usize::MAX);
        let is_valid = (1..=count_max).contains(&entries.len())
            && (first.0..).zip(&entries).all(|(at, entry)| Entry::decode(Index(at), entry).is_ok());
        if !is_valid {
            fetch.failed.insert(from);
            return self.ask_next_peer(core, output);
        }
        self.backoff = 0;
        fetch.entries.extend(entries);

        let Some(mut fetch) = self.current.take_if(|fetch| !is_tail || fetch.next() >= fetch.end)
        else {
            return self.ask_next_peer(core, output);
        };
        if is_tail {
            return tail.append(core, fetch.first, fetch.entries).map(|()| Next::Continue);
        }

        // One task does both, so that no truncation can come between the check above and the write.
        let log = core.log().reader();
        self.task = Some(core.tasks.run(move || {
            fetch.add_local_entries(&log, end_term);
            let written = (fetch.next() >= fetch.end).then(|| fetch.write_back(&log));
            Done::Extended(fetch, from, written)
        }));
        Ok(Next::Continue)
    }

    /// Handles the result of writing back a complete range, whose last part came from `from`.
    fn finish_write_back(
        &mut self,
        core: &mut Core,
        (mut fetch, from): (Fetch, ReplicaId),
        written: strandline_wal::Result<Repaired>,
        output: &mut Output,
    ) -> Result<Next> {
        match written {
            Ok(repaired) => {
                self.repaired += repaired.records;
                self.postponed.clear();
            }
            // These are not the original entries. Start again with another peer.
            Err(strandline_wal::Error::Mismatch { .. }) => {
                fetch.failed.insert(from);
                fetch.entries.clear();
                self.current = Some(fetch);
                return self.ask_next_peer(core, output);
            }
            // The segment is still being written, or has more corruption. Scrub it, and try again.
            Err(strandline_wal::Error::OutOfRange { .. }) => {
                self.postponed.insert(fetch.first);
                core.log().note_failed_read();
            }
            // The corruption stays known, so a later tick fetches the range again.
            Err(error) if error.is_full() || error.is_in_use() => {}
            Err(error) => return Err(error.into()),
        }

        // Open readers still refer to the segment file that the repair has replaced.
        core.consensus.log_mut().close_readers();
        Ok(self.restart_if_repaired(core))
    }

    /// Discards a log that `leader` has shown to be beyond repair. This is safe because a leader
    /// has every committed entry and the replica becomes `RecoveringTail` first.
    ///
    /// It takes three exclusive tasks, which flush the state, save the hard state and remove the
    /// entries.
    fn discard_log(&mut self, core: &Core, leader: ReplicaId, term: Term) {
        assert!(self.is_log_corrupt, "a log that Raft can use is never discarded");

        // A late answer to an earlier repair says nothing about the range that is corrupt now.
        let was_asked = |fetch: &Fetch| {
            fetch.asked.is_some_and(|(peer, _)| peer == leader)
                || fetch.leader == Some((leader, term))
        };
        if !self.current.as_ref().is_some_and(was_asked) {
            return;
        }
        if term < core.consensus.term() {
            // The leader is deposed. Start another round.
            self.current = None;
            return;
        }

        // If the corruption was found by a restart of Raft, the memtable may hold applied entries.
        // They must be in durable tables before the log, which is their only other copy, is gone.
        assert!(core.apply_tracker.is_idle(), "a log-corrupt replica issues no apply tasks");
        let db = core.engine().clone();
        let flush = move || Done::Flushed(db.flush().and_then(|()| db.confirm()));
        self.task = Some(core.tasks.run_exclusive(flush));
    }

    fn remove_entries(&mut self, core: &Core) {
        let flushed = core.apply_tracker.flushed();
        let all = core.engine().log().corruptions();
        let needed = all.iter().filter(|corruption| is_needed(core, corruption));
        let first_corrupt = needed.map(|corruption| corruption.first.0).min().unwrap_or(0);
        let last_valid = Index(first_corrupt.saturating_sub(1));

        // A witness keeps its valid prefix, because another voter may lack those entries.
        let keeps_prefix = core.options.is_witness && last_valid > flushed;
        let db = core.engine().clone();
        self.task = Some(core.tasks.run_exclusive(move || {
            let next = Index(flushed.0 + 1);
            Done::Discarded(if keeps_prefix { db.truncate(last_valid) } else { db.reset_log(next) })
        }));
    }

    /// Lets a log-corrupt replica rejoin Raft once no entry that it needs is corrupt.
    fn restart_if_repaired(&self, core: &Core) -> Next {
        let is_repaired =
            !core.engine().log().corruptions().iter().any(|found| is_needed(core, found));
        if self.is_log_corrupt && is_repaired { Next::RestartRaft } else { Next::Continue }
    }
}

/// Whether this replica leads and cannot read an uncommitted entry in `first..end`. It can then
/// never commit that entry or any later one.
fn is_blocked_leader(core: &Core, first: u64, end: u64) -> bool {
    let uncommitted = core.consensus.committed().0 + 1;
    let lost = core.engine().log().corruptions().into_iter().find(|corruption| {
        corruption.first < corruption.end
            && corruption.end.0 > uncommitted
            && corruption.first.0 >= first
    });
    let missing = lost.map(|corruption| corruption.first.0.max(uncommitted));
    let unreadable_end = end.min(core.log().first_in_memory());
    core.consensus.is_leader() && missing.is_some_and(|missing| missing < unreadable_end)
}

#[cfg(test)]
mod tests;
