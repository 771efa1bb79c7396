//! Validates proposals, appends them to the leader's log and tracks their outcomes.
//!
//! Every check happens before anything is appended, so a rejected proposal can safely be retried on
//! any replica. Entries go to the log before they go to Raft. A full disk can therefore still
//! reject them, which Raft could not.

use std::collections::VecDeque;

use bytes::Bytes;
use strandline_engine::{ENTRY_HEADER_LEN, Entry, EntryHeader, EntryKind, Index};

use super::lag::LagLimit;
use super::reconfigure;
use crate::core::Core;
use crate::state::membership::{encode_changes, encode_initial_members};
use crate::state::session::{self, SessionEntry};
use crate::storage::log::{Appended, Log};
use crate::{MembershipChange, Outcome, Output, RejectReason, Request, Result, Term};

/// Admits proposals and reports those that are lost.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    lag_limit: LagLimit,
    /// The entries that this replica accepted as leader and has not applied, oldest first.
    pending: VecDeque<Pending>,
}

/// The entries `first..end`, accepted in `term`.
#[derive(Clone, Copy, Debug)]
struct Pending {
    first: u64,
    end: u64,
    term: Term,
}

impl Proposals {
    pub(super) fn tick(&mut self, core: &Core) {
        self.lag_limit.tick(&core.consensus, &core.options);
    }

    /// Handles [`Event::Propose`](crate::Event::Propose).
    pub(super) fn propose(
        &mut self,
        core: &mut Core,
        token: u64,
        mut entries: Vec<Vec<u8>>,
        session: Option<Request>,
        output: &mut Output,
    ) -> Result<()> {
        let len_max = core.options.db.wal.payload_len_max();
        let invalid = || validate(&entries, session, len_max).err();
        let rejection = self
            .check_capacity(core)
            .or_else(|| invalid().map(|reason| RejectReason::Invalid { reason }));
        if let Some(reason) = rejection {
            output.outcomes.push(Outcome::Refused { token, reason });
            return Ok(());
        }
        for (entry, offset) in entries.iter_mut().zip(0..) {
            if let Some(first) = session {
                let request = Request { number: first.number + offset, ..first };
                *entry = session::wrap(&Entry::decode(Index(0), entry)?, request);
            }
            EntryHeader::stamp_term(entry, core.consensus.term().0)?;
        }
        let payloads: Vec<Bytes> = entries.into_iter().map(Bytes::from).collect();
        output.outcomes.push(self.append(core, token, &payloads, None)?);
        Ok(())
    }

    /// Handles [`Event::ChangeMembership`](crate::Event::ChangeMembership).
    pub(super) fn change_membership(
        &mut self,
        core: &mut Core,
        token: u64,
        changes: &[MembershipChange],
        output: &mut Output,
    ) -> Result<()> {
        let outcome = match self.check_capacity(core).or_else(|| reconfigure::check(core, changes))
        {
            Some(reason) => Outcome::Refused { token, reason },
            None => {
                let entry = new_entry(core, EntryKind::MEMBERSHIP, &encode_changes(changes));
                self.append(core, token, &[entry], Some(changes))?
            }
        };
        output.outcomes.push(outcome);
        Ok(())
    }

    /// Why no proposal can be accepted now, if none can.
    fn check_capacity(&self, core: &Core) -> Option<RejectReason> {
        let consensus = &core.consensus;
        if !consensus.is_leader() {
            return Some(RejectReason::NotLeader { leader: consensus.leader() });
        }
        if consensus.is_transferring() || core.lacks_state() {
            return Some(RejectReason::NotLeader { leader: None });
        }
        // Entries after an unapplied change would be committed by the old voters, and might be on
        // no quorum of the new ones. One lost disk could then elect a leader without them.
        let is_overloaded = core.log().has_unapplied_change()
            || core.pipeline.is_stalled()
            || core.db().stalled()
            || core.log().bytes_after(core.applier.applied().0) >= core.options.uncommitted_len_max
            || self.lag_limit.is_exceeded(consensus, core.options.lag_bytes_max);
        is_overloaded.then_some(RejectReason::Overloaded)
    }

    /// Appends payloads that already carry the current term, and passes them to Raft.
    fn append(
        &mut self,
        core: &mut Core,
        token: u64,
        payloads: &[Bytes],
        changes: Option<&[MembershipChange]>,
    ) -> Result<Outcome> {
        let first = core.log().last() + 1;
        match core.consensus.log_mut().append(payloads)? {
            Appended::Done => core.consensus.propose(payloads, changes)?,
            Appended::Wait => {
                return Ok(Outcome::Refused { token, reason: RejectReason::Overloaded });
            }
            Appended::Full => return Ok(Outcome::Refused { token, reason: RejectReason::Full }),
        }
        let count = u64::try_from(payloads.len()).expect("a length fits 64 bits");
        let (end, term) = (first + count, core.consensus.term());
        match self.pending.back_mut() {
            Some(newest) if newest.end == first && newest.term == term => newest.end = end,
            _ => self.pending.push_back(Pending { first, end, term }),
        }
        Ok(Outcome::Accepted { token, first: Index(first), count, term })
    }

    /// Reports that the log is applied up to `applied`, and which accepted entries were
    /// overwritten.
    ///
    /// Truncation alone does not decide that. A truncated entry can return from another replica
    /// until a different entry is committed at its index.
    pub(super) fn applied(&mut self, applied: Index, log: &Log, output: &mut Output) {
        self.resolve(applied, log, false, output);
    }

    /// Like [`applied`](Proposals::applied), after a snapshot. Accepted entries that were not
    /// overwritten are reported as unknown, because their replies were never produced here.
    pub(super) fn snapshot_installed(&mut self, index: Index, log: &Log, output: &mut Output) {
        self.resolve(index, log, true, output);
    }

    fn resolve(&mut self, applied: Index, log: &Log, is_snapshot: bool, output: &mut Output) {
        // Ranges of different terms can overlap, so every range is examined.
        for Pending { first, end, term } in &mut self.pending {
            let (resolved_end, term) = ((*end).min(applied.0 + 1), *term);
            // An entry whose term is no longer known may or may not have been overwritten.
            let is_lost = |index: &u64| log.term(*index).is_some_and(|found| found != term.0);
            // Within one term, every entry after an overwritten one is overwritten too.
            let first_lost = (*first..resolved_end).find(is_lost).unwrap_or(resolved_end);
            if is_snapshot && *first < first_lost {
                let (first, end) = (Index(*first), Index(first_lost));
                output.outcomes.push(Outcome::Unknown { first, end, term });
            }
            if first_lost < resolved_end {
                let (first, end) = (Index(first_lost), Index(resolved_end));
                output.outcomes.push(Outcome::Overwritten { first, end, term });
            }
            *first = resolved_end.max(*first);
        }
        self.pending.retain(|range| range.first < range.end);
        output.outcomes.push(Outcome::Committed(applied));
    }
}

/// Proposes the entries that a leader adds by itself. Returns whether it proposed one.
///
/// A new log gets the list of initial members. A change that removed voters is followed by an empty
/// entry, after which a removed voter can no longer be elected.
pub(super) fn propose_internal(core: &mut Core) -> Result<bool> {
    if !core.consensus.is_leader() || core.consensus.is_transferring() || core.lacks_state() {
        return Ok(false);
    }
    let (applier, log) = (&core.applier, core.log());
    let entry = if !applier.has_initial_members() && !log.has_membership_entries() {
        let members = encode_initial_members(&applier.membership().members);
        new_entry(core, EntryKind::MEMBERSHIP, &members)
    } else if applier.applied().0 == log.last() && !applier.former().members.is_empty() {
        new_entry(core, EntryKind::NOOP, &[])
    } else {
        return Ok(false);
    };
    let entries = [entry];
    if core.consensus.log_mut().append(&entries)? != Appended::Done {
        return Ok(false);
    }
    core.consensus.propose(&entries, None)?;
    Ok(true)
}

fn new_entry(core: &Core, kind: EntryKind, command: &[u8]) -> Bytes {
    let header = EntryHeader { term: core.consensus.term().0, ..EntryHeader::of_kind(kind) };
    Bytes::from([&header.encode()[..], command].concat())
}

/// Checks that a caller may propose these entries. `len_max` is the log's limit for one payload.
fn validate(
    entries: &[Vec<u8>],
    session: Option<Request>,
    len_max: usize,
) -> std::result::Result<(), String> {
    if entries.is_empty() {
        return Err("a proposal needs at least one entry".into());
    }
    if session.is_some_and(|request| request.number == 0 || request.number > u64::MAX / 2) {
        return Err("request numbers must be between 1 and 2^63 - 1".into());
    }
    let len_max = len_max - if session.is_some() { session::REQUEST_LEN } else { 0 };
    for payload in entries {
        if !(ENTRY_HEADER_LEN..=len_max).contains(&payload.len()) {
            let len = payload.len();
            return Err(format!(
                "entry has {len} bytes; it must have {ENTRY_HEADER_LEN} to {len_max}"
            ));
        }
        let entry = Entry::decode(Index(0), payload).map_err(|error| error.to_string())?;
        entry.check().map_err(|error| error.to_string())?;
        let kind = entry.header.kind;
        if kind == EntryKind::SESSION
            && !matches!(session::decode_entry(entry.command), Ok(SessionEntry::Open))
        {
            return Err("a session entry may only open a session".into());
        }
        let is_allowed = kind >= EntryKind::COMMAND
            || match session {
                Some(_) => kind == EntryKind::BATCH,
                None => kind <= EntryKind::SESSION && kind != EntryKind::MEMBERSHIP,
            };
        if !is_allowed {
            return Err(format!("an entry of kind {} is not allowed in this proposal", kind.0));
        }
    }
    Ok(())
}
