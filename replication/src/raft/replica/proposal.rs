//! Validates proposals and appends them to the leader's log.
//!
//! Every check happens before anything is appended, so a rejected proposal can safely be retried on
//! any replica. Entries go to the log before they go to Raft. A full disk can therefore still
//! reject them, which Raft could not.

use bytes::Bytes;
use strandline_engine::{ENTRY_HEADER_LEN, Entry, EntryHeader, EntryKind, Index};

use super::lag::LagLimit;
use super::reconfigure;
use super::space::FullDisks;
use crate::ids::{LogId, NodeId};
use crate::raft::core::Core;
use crate::raft::membership::MembershipEntry;
use crate::raft::storage::log::Appended;
use crate::{MembershipChange, Outcome, Refusal, Result, Term};

/// The longest entry that is copied into a buffer with the others of its proposal.
const PACKED_LEN_MAX: usize = 1 << 10;

/// The position of a proposal's first entry, or the reason why nothing was appended.
pub(crate) type Placed = Result<LogId, Refusal>;

/// Describes the result of proposing `count` entries.
pub(super) fn outcome(token: u64, count: u64, placed: Placed) -> Outcome {
    match placed {
        Ok(first) => Outcome::Accepted { token, first: first.index, count, term: Term(first.term) },
        Err(reason) => Outcome::Refused { token, reason },
    }
}

/// Handles [`Event::Propose`](crate::Event::Propose).
pub(super) fn propose(
    core: &mut Core,
    lag_limit: &LagLimit,
    full_disks: &FullDisks,
    mut entries: Vec<Vec<u8>>,
) -> Result<Placed> {
    let len_max = core.options.db.wal.payload_len_max();
    let refusal = check_capacity(core, lag_limit)
        .or_else(|| validate(&entries, len_max).err().map(Refusal::Invalid))
        .or_else(|| lacks_space(core, full_disks, &entries).then_some(Refusal::DiskFull));
    if let Some(refusal) = refusal {
        return Ok(Err(refusal));
    }

    for entry in &mut entries {
        EntryHeader::stamp_term(entry, core.consensus.term().0)?;
    }
    append(core, &into_payloads(entries), None)
}

/// The log caches entries for a long time. Short ones therefore share one buffer, which costs less
/// than freeing each of them after it has left the processor's caches.
fn into_payloads(entries: Vec<Vec<u8>>) -> Vec<Bytes> {
    if entries.len() == 1 || entries.iter().any(|entry| entry.len() > PACKED_LEN_MAX) {
        return entries.into_iter().map(Bytes::from).collect();
    }
    let mut packed = Bytes::from(entries.concat());
    entries.iter().map(|entry| packed.split_to(entry.len())).collect()
}

/// Handles [`Event::ChangeMembership`](crate::Event::ChangeMembership).
pub(super) fn change_membership(
    core: &mut Core,
    lag_limit: &LagLimit,
    changes: &[MembershipChange],
) -> Result<Placed> {
    let refusal = check_capacity(core, lag_limit).or_else(|| reconfigure::check(core, changes));
    if let Some(refusal) = refusal {
        return Ok(Err(refusal));
    }
    let entry = membership_entry(core, &MembershipEntry::Change(changes.to_vec()));
    append(core, &[entry], Some(changes))
}

/// Returns a refusal if the replica can accept no proposal now, whatever its content.
pub(super) fn check_capacity(core: &Core, lag_limit: &LagLimit) -> Option<Refusal> {
    let consensus = &core.consensus;
    if !consensus.is_leader() {
        let leader = consensus.leader().map(NodeId::hosting);
        return Some(leader.map_or(Refusal::NoLeader, Refusal::NotLeader));
    }
    if consensus.is_transferring() || core.lacks_state() {
        return Some(Refusal::NoLeader);
    }
    // Entries after an unapplied change would be committed by the old voters, and might be on
    // no quorum of the new ones. One lost disk could then elect a leader without them.
    let is_overloaded = core.log().has_unapplied_change()
        || core.is_stalled()
        || core.engine().stalled()
        || core.log().bytes_after(core.apply_tracker.applied().0)
            >= core.options.uncommitted_len_max
        || lag_limit.is_exceeded(consensus, core.options.lag_bytes_max);
    is_overloaded.then_some(Refusal::Overloaded)
}

/// Appends payloads that already carry the current term, and passes them to Raft.
fn append(
    core: &mut Core,
    payloads: &[Bytes],
    changes: Option<&[MembershipChange]>,
) -> Result<Placed> {
    // The log gets the entries first, so Raft can no longer refuse them.
    assert!(core.consensus.is_leader(), "only a leader appends entries of its own");
    assert!(!core.is_stalled(), "a proposal would take the index of a stalled entry");

    let first = LogId { index: Index(core.log().last() + 1), term: core.consensus.term().0 };
    match core.consensus.log_mut().append(payloads)? {
        Appended::Done => core.consensus.propose(payloads, changes).map(|()| Ok(first)),
        Appended::Wait => Ok(Err(Refusal::Overloaded)),
        Appended::Full => Ok(Err(Refusal::DiskFull)),
    }
}

/// Whether the entries may add data although the leader's disk, or a quorum's, is full.
fn lacks_space(core: &Core, full_disks: &FullDisks, entries: &[Vec<u8>]) -> bool {
    core.engine().check_space(entries).is_err()
        || full_disks.lack_quorum(core) && entries.iter().any(|entry| core.engine().may_grow(entry))
}

/// Proposes the entries that a leader adds by itself. Returns whether it proposed one.
///
/// - A new log gets the list of initial members.
/// - A change that removed voters is followed by an empty entry. Once that is committed, a removed
///   voter can no longer be elected, and is no longer needed for an election.
pub(super) fn propose_internal(core: &mut Core) -> Result<bool> {
    if !core.consensus.is_leader() || core.consensus.is_transferring() || core.lacks_state() {
        return Ok(false);
    }
    let apply_tracker = &core.apply_tracker;
    let log = core.log();
    let entry = if !apply_tracker.has_initial_members() && !log.has_membership_entries() {
        membership_entry(
            core,
            &MembershipEntry::Initial(apply_tracker.membership().members.clone()),
        )
    } else if apply_tracker.applied().0 == log.last() && !apply_tracker.former().members.is_empty()
    {
        new_entry(core, EntryKind::NOOP, &[])
    } else {
        return Ok(false);
    };
    Ok(append(core, &[entry], None)?.is_ok())
}

pub(super) fn membership_entry(core: &Core, entry: &MembershipEntry) -> Bytes {
    new_entry(core, EntryKind::MEMBERSHIP, &entry.encode())
}

fn new_entry(core: &Core, kind: EntryKind, command: &[u8]) -> Bytes {
    let header = EntryHeader { term: core.consensus.term().0, ..EntryHeader::of_kind(kind) };
    Bytes::from([&header.encode()[..], command].concat())
}

/// Checks that a caller may propose these entries. `len_max` is the log's limit for one payload.
fn validate(entries: &[Vec<u8>], len_max: usize) -> Result<(), String> {
    if entries.is_empty() {
        return Err("a proposal needs at least one entry".into());
    }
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
        if kind.is_internal() && !kind.is_fragmenting() {
            return Err(not_proposable(kind));
        }
    }
    Ok(())
}

/// Checks entries that will be logged in fragments, as [`propose`] would check them whole.
pub(super) fn check_entries(
    core: &Core,
    full_disks: &FullDisks,
    entries: &[Vec<u8>],
) -> Result<(), Refusal> {
    validate(entries, core.options.db.wal.payload_len_max()).map_err(Refusal::Invalid)?;
    if lacks_space(core, full_disks, entries) { Err(Refusal::DiskFull) } else { Ok(()) }
}

/// Checks that a client's entries are not fragments. Only the leader creates those, when it splits
/// a large entry (see `group/proposals/fragments.rs`).
pub(super) fn check_kinds(entries: &[Vec<u8>]) -> Result<(), Refusal> {
    let mut kinds = entries.iter().filter_map(|entry| entry.first().copied().map(EntryKind));
    match kinds.find(|kind| kind.is_fragmenting()) {
        Some(kind) => Err(Refusal::Invalid(not_proposable(kind))),
        None => Ok(()),
    }
}

fn not_proposable(kind: EntryKind) -> String {
    format!("an entry of kind {} cannot be proposed", kind.0)
}
