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

use std::collections::BTreeSet;

use bytes::Bytes;
use strandline_disk::canary;
use strandline_engine::{Entry, Index};
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Corruption, Lsn};

use super::Next;
use super::tail::TailRepair;
use crate::raft::core::Core;
use crate::raft::message::Body;
use crate::raft::storage::log::Log;
use crate::{Output, ReplicaId, Result, Term};

/// The bytes scrubbed per tick after a read has failed.
const URGENT_SCRUB_LEN: u64 = 1 << 20;
/// The bytes of entries in one answer, which must arrive before the request times out.
const ANSWER_LEN_MAX: u64 = 1 << 20;
/// The request timeout doubles at most this many times.
const BACKOFF_MAX: u32 = 4;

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
}

/// The half-open range of entries that is being fetched.
#[derive(Debug, Default)]
struct Fetch {
    first: u64,
    end: u64,
    /// The end of the corruption that prompted the fetch. The range may extend further.
    corrupt_end: u64,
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

    /// Extends the fetched entries with readable ones from the local log, since the peer may lack
    /// exactly those. This is valid only if the peer has matched the entry after the range, which
    /// proves that both logs have the same entries. An `end_term` of 0 means that there is none.
    fn add_local_entries(&mut self, log: &Log, end_term: Term) {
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
            end_term: Term(log.read_term(self.end).unwrap_or(0)),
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
fn repair_range(log: &Log, all: &[Corruption], corruption: &Corruption) -> (u64, u64) {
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

/// Answers a peer's [`Body::RepairRequest`] with the entries that this replica may supply.
pub(crate) fn answer_request(core: &Core, from: ReplicaId, request: &Body, output: &mut Output) {
    let Body::RepairRequest { first, end, before_term, end_term, is_tail } = *request else {
        return;
    };

    let log = core.log();
    let matches_end = end_term.0 > 0 && log.read_term(end.0) == Some(end_term.0);
    let before = first.0.saturating_sub(1);
    // In a log that was opened with unreadable ranges (*holes*), the in-memory term of an
    // unreadable entry is only a guess.
    let own_before_term = if log.has_holes() && before > core.apply_tracker.flushed().0 {
        log.read_term(before)
    } else {
        log.term(before)
    };
    let matches_start =
        own_before_term == Some(before_term.0) || canary!("raft/repaired-behind-another-term");
    let end = match end_term {
        // Both logs have the entry after the range, and thus the same entries before it.
        _ if matches_end => end,
        // The requester has no entry after the range. A missing tail may be uncommitted.
        Term(0) if matches_start && is_tail => end,
        // Without a later entry to compare, only committed entries may replace corrupt ones.
        Term(0) if matches_start => end.min(Index(core.apply_tracker.applied().0 + 1)),
        // The logs may differ, so the answer is empty.
        _ => first,
    };

    let is_trimmed = first.0 < log.first();
    let mut entries = Vec::new();
    let mut next = first.0;
    let mut len = 0;
    while !is_trimmed && next < end.0 && len < ANSWER_LEN_MAX {
        // Another peer may have the entries that are unreadable here.
        let Ok(more) = log.entries(next, end.0, ANSWER_LEN_MAX - len) else { break };
        if more.is_empty() {
            break;
        }
        next += u64::try_from(more.len()).expect("they are in memory");
        len += more.iter().map(|entry| u64::try_from(entry.len()).unwrap_or(0)).sum::<u64>();
        entries.extend(more);
    }

    let is_leader = core.consensus.is_leader();
    let answer = Body::Repair { end_term, first, entries, is_leader, is_trimmed, is_tail };
    core.send(from, answer, output);
}

impl LogRepair {
    /// Checks the log that Raft has just been started from.
    pub(crate) fn raft_started(&mut self, core: &Core) {
        self.is_log_corrupt = core.log().has_holes();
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

    /// Starts or continues a repair.
    pub(crate) fn tick(
        &mut self,
        core: &mut Core,
        tail: &TailRepair,
        output: &mut Output,
    ) -> Result<Next> {
        self.scrub(core)?;
        if self.current.is_none() {
            let missing_tail = || tail.missing(core).map(|range| Fetch::new(range, range.1, true));
            self.current = self.next_corrupt_range(core).or_else(missing_tail);
        }
        self.ask_next_peer(core, output)
    }

    /// Looks for the cause of a failed read, and retries postponed ranges if the scrub has news.
    fn scrub(&mut self, core: &Core) -> Result<()> {
        let wal = core.engine().log();
        if core.log().take_failed_read() {
            let scrub = wal.scrub(URGENT_SCRUB_LEN)?;
            if scrub.finished || !scrub.corruptions.is_empty() {
                self.postponed.clear();
            } else {
                core.log().note_failed_read();
            }
        }

        let scrubbed = (core.engine().scrub_passes(), wal.corruptions());
        if scrubbed != self.scrubbed {
            self.scrubbed = scrubbed;
            self.postponed.clear();
        }
        Ok(())
    }

    /// Chooses the next range to repair, preferring entries that the tables do not cover.
    fn next_corrupt_range(&self, core: &Core) -> Option<Fetch> {
        let all = core.engine().log().corruptions();
        let (needed, mut flushed): (Vec<_>, Vec<_>) =
            all.iter().partition(|corruption| is_needed(core, corruption));
        if self.is_log_corrupt && !needed.is_empty() {
            flushed.clear();
        }
        needed.into_iter().chain(flushed).find_map(|corruption| {
            let (first, end) = repair_range(core.log(), &all, corruption);
            let is_due = first < end && !self.postponed.contains(&first);
            is_due.then(|| Fetch::new((first, end), corruption.end.0, false))
        })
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
            return self.discard_log(core, leader, term);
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
        if is_leader && is_trimmed && self.is_log_corrupt {
            return self.discard_log(core, from, term);
        }

        let Some(fetch) = &mut self.current else { return Ok(Next::Continue) };
        let is_asked = fetch.asked.is_some_and(|(peer, _)| peer == from);
        // The peer has checked its entries against the `end_term` in the request. If this log has
        // another entry there by now, that check no longer proves anything.
        let is_for_this_log = core.log().read_term(fetch.end).unwrap_or(0) == end_term.0;
        if !is_asked || !is_for_this_log || first.0 != fetch.next() || is_tail != fetch.is_tail {
            return Ok(Next::Continue);
        }

        fetch.leader = is_leader.then_some((from, term)).or(fetch.leader);
        fetch.asked = None;
        let count_max = usize::try_from(fetch.end - first.0).unwrap_or(usize::MAX);
        let is_valid = (1..=count_max).contains(&entries.len())
            && (first.0..).zip(&entries).all(|(at, entry)| Entry::decode(Index(at), entry).is_ok());
        if is_valid {
            self.backoff = 0;
            fetch.entries.extend(entries);
            fetch.add_local_entries(core.log(), end_term);
        } else {
            fetch.failed.insert(from);
        }

        match self.current.take_if(|fetch| fetch.next() >= fetch.end) {
            None => self.ask_next_peer(core, output),
            Some(fetch) if fetch.is_tail => {
                tail.append(core, fetch.first, fetch.entries).map(|()| Next::Continue)
            }
            Some(fetch) => self.write_back(core, fetch, from, output),
        }
    }

    /// Writes a complete range, whose last part came from `from`, into the log.
    fn write_back(
        &mut self,
        core: &mut Core,
        mut fetch: Fetch,
        from: ReplicaId,
        output: &mut Output,
    ) -> Result<Next> {
        assert!(!fetch.is_tail, "a tail may be uncommitted, and must not replace corrupt entries");
        assert_eq!(fetch.next(), fetch.end, "exactly the requested entries are written back");

        let record = |payload| Record { kind: Kind::ENTRY, payload };
        let records: Vec<Record<'_>> = fetch.entries.iter().map(|entry| record(entry)).collect();

        match core.engine().log().repair(Lsn(fetch.first), &records) {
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
            Err(error) if error.is_full() => {}
            Err(error) => return Err(error.into()),
        }

        // Open readers still refer to the segment file that the repair has replaced.
        core.consensus.log_mut().close_readers();
        Ok(self.restart_if_repaired(core))
    }

    /// Discards a log that `leader` has shown to be beyond repair. This is safe because a leader
    /// has every committed entry and the replica becomes `RecoveringTail` first.
    fn discard_log(&mut self, core: &mut Core, leader: ReplicaId, term: Term) -> Result<Next> {
        assert!(self.is_log_corrupt, "a log that Raft can use is never discarded");

        // A late answer to an earlier repair says nothing about the range that is corrupt now.
        let was_asked = |fetch: &Fetch| {
            fetch.asked.is_some_and(|(peer, _)| peer == leader)
                || fetch.leader == Some((leader, term))
        };
        if !self.current.as_ref().is_some_and(was_asked) {
            return Ok(Next::Continue);
        }
        if term < core.consensus.term() {
            // The leader is deposed. Start another round.
            self.current = None;
            return Ok(Next::Continue);
        }

        // If the corruption was found by a restart of Raft, the memtable may hold applied entries.
        // They must be in durable tables before the log, which is their only other copy, is gone.
        assert!(core.apply_tracker.is_idle(), "a log-corrupt replica issues no apply tasks");
        match core.engine().flush().and_then(|()| core.engine().confirm()) {
            Err(error) if error.is_full() => return Ok(Next::Continue),
            flushed => flushed?,
        }

        // Save that entries are lost before discarding the log. In the other order, a crash would
        // leave a replica that lacks acknowledged entries and votes as if it had them.
        core.hard_state.save(core.hard_state.get().without_log())?;
        self.current = None;

        let flushed = core.apply_tracker.flushed();
        let all = core.engine().log().corruptions();
        let needed = all.iter().filter(|corruption| is_needed(core, corruption));
        let first_corrupt = needed.map(|corruption| corruption.first.0).min().unwrap_or(0);
        let last_valid = Index(first_corrupt.saturating_sub(1));
        // A witness keeps its valid prefix, because another voter may lack those entries.
        if core.options.is_witness && last_valid > flushed {
            core.engine().truncate(last_valid)?
        } else {
            core.engine().reset_log(Index(flushed.0 + 1))?
        }
        Ok(Next::RestartRaft)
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
    let missing = lost.map_or(first, |corruption| corruption.first.0).max(uncommitted);
    core.consensus.is_leader()
        && missing < end
        && core.log().entries(missing, missing + 1, 1).is_err()
}

#[cfg(test)]
mod tests;
