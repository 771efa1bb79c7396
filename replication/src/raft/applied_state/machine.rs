//! Wraps the user's state machine to maintain the state that replication needs.
//!
//! A replica gives this wrapper to its engine when it is opened. The engine calls `observe` for
//! every committed entry, and then `apply` for commands and membership entries.
//!
//! That state consists of the terms of the log and the membership, as of the last applied entry.
//! Only entries change it, so it is identical on all replicas at the same index. It is saved in the
//! manifest with every flush, in front of the user's state, and is sent with every snapshot.
//!
//! ```text
//! state       | version (1) | flags (1) | count (4) | terms | membership | former membership? |
//! term        | first index (8) | term (8) | mark (8) |
//! membership  | members (2) | outgoing (2) | role (1) and id (8) of each | outgoing ids (8 each) |
//! ```

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use strandline_engine::{
    Changes, Entry, EntryHeader, EntryKind, Error, Index, Result, StateMachine,
};

use crate::raft::applied_state::terms::Terms;
use crate::raft::membership::{MembershipEntry, decode_entry};
use crate::{Membership, Term};

/// The replicated state, shared between the state machine and the
/// [`ApplyTracker`](crate::raft::driver_interface::apply_tracker::ApplyTracker). The lock is never
/// held while the user's state machine runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared(Arc<Mutex<Replicated>>);

/// The part of the replicated state that does not belong to the user.
#[derive(Debug, Default)]
pub(crate) struct Replicated {
    /// The terms of the log up to the applied index.
    pub(crate) terms: Terms,
    /// The membership at the applied index.
    pub(crate) membership: Membership,
    /// The membership before the last change, if that change removed a voter. Otherwise it is
    /// empty. While it is set, the change counts as in progress and the removed voter must keep
    /// running, because voters that have not learned of the change may need its vote. It is cleared
    /// when an entry proposed after the change is applied. See "Removed voters" in
    /// `raft/membership.rs`.
    pub(crate) former: Membership,
    /// Whether the entry that records the initial members has been applied.
    pub(crate) has_initial_members: bool,
    /// Applied membership entries that Raft has not learned of yet. Not saved.
    pub(crate) applied_changes: Vec<MembershipEntry>,
    /// Whether `former` was cleared since the replica last checked. Not saved.
    pub(crate) has_retired_former: bool,
}

/// The position and membership of a snapshot, which is all that Raft knows of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotMeta {
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) membership: Membership,
}

impl SnapshotMeta {
    /// Reads the metadata from the machine state that was saved at `index`.
    pub(crate) fn decode(index: Index, machine_state: &[u8]) -> crate::Result<Self> {
        let (replicated, _) = Replicated::decode(machine_state)?;
        let missing = || crate::Error::invalid_message("snapshot lacks the term of its last entry");
        let term = replicated.terms.get(index.0).ok_or_else(missing)?;
        Ok(Self { index, term: Term(term), membership: replicated.membership })
    }
}

const STATE_VERSION: u8 = 3;
/// The previous version, whose terms have no marks. A mark is the random number that a leader puts
/// into the first entry of its term.
const UNMARKED_VERSION: u8 = 2;
/// Flags in the second byte of the encoded state.
const HAS_INITIAL_MEMBERS: u8 = 1;
const HAS_FORMER: u8 = 2;

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Replicated> {
        // A panic stops the replica, and reopening it rebuilds this state.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replicated {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let has_former = !self.former.members.is_empty();
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags =
            flag(self.has_initial_members, HAS_INITIAL_MEMBERS) | flag(has_former, HAS_FORMER);
        let mut bytes = vec![STATE_VERSION, flags];
        self.terms.encode(&mut bytes);
        self.membership.encode(&mut bytes);
        if has_former {
            self.former.encode(&mut bytes);
        }
        bytes
    }

    /// Decodes the state at the start of `state`. Returns it and the user's state that follows.
    pub(crate) fn decode(state: &[u8]) -> crate::Result<(Self, &[u8])> {
        let Some(([version, flags], rest)) = state.split_first_chunk::<2>() else {
            return Err(crate::Error::invalid_message("replicated state is truncated"));
        };
        if ![STATE_VERSION, UNMARKED_VERSION].contains(version) {
            return Err(crate::Error::invalid_message("replicated state has an unknown version"));
        }
        let (terms, rest) = Terms::decode(rest, *version != UNMARKED_VERSION)?;
        let (membership, rest) = Membership::decode(rest)?;
        let (former, rest) = match flags & HAS_FORMER {
            0 => (Membership::default(), rest),
            _ => Membership::decode(rest)?,
        };
        let has_initial_members = flags & HAS_INITIAL_MEMBERS != 0;
        Ok((Self { terms, membership, former, has_initial_members, ..Self::default() }, rest))
    }

    /// Applies a membership entry, and queues it for Raft in `applied_changes`. Only the first list
    /// of initial members counts.
    fn change_membership(&mut self, entry: MembershipEntry) {
        match &entry {
            MembershipEntry::Initial(members) if !self.has_initial_members => {
                self.membership = Membership::new(members);
                self.has_initial_members = true;
            }
            MembershipEntry::Initial(_) => return,
            MembershipEntry::Forced(members) => {
                self.membership = Membership::new(members);
                self.former = Membership::default();
                self.has_initial_members = true;
            }
            MembershipEntry::Change(changes) => {
                let before = self.membership.clone();
                self.membership.apply(changes);
                if before.all_voters().any(|id| !self.membership.votes(id)) {
                    self.former = before;
                }
            }
        }
        self.applied_changes.push(entry);
    }

    /// Records the term of an entry that is about to be applied, and clears `former` if the entry
    /// proves that the removed voters are no longer needed.
    ///
    /// While a change is unapplied, a leader proposes nothing except the first entry of its term.
    /// An entry with the same term as its predecessor is not such a first entry. Its leader had
    /// thus applied the change, and a quorum of the new membership has committed the entry.
    fn observe(&mut self, index: Index, header: &EntryHeader) {
        if self.terms.get(index.0 - 1) == Some(header.term) && !self.former.members.is_empty() {
            self.former = Membership::default();
            self.has_retired_former = true;
        }
        self.terms.push_entry(index.0, header);
    }
}

/// Applies membership entries itself, and passes commands to the user's machine.
pub(crate) struct ReplicatedMachine {
    inner: Box<dyn StateMachine>,
    shared: Shared,
    /// A witness executes no commands.
    is_witness: bool,
}

impl ReplicatedMachine {
    pub(crate) fn new(inner: Box<dyn StateMachine>, shared: Shared, is_witness: bool) -> Self {
        Self { inner, shared, is_witness }
    }
}

/// Converts a failure to decode this replica's own state into an error that stops the replica. The
/// decoders return [`crate::Error::Message`], which would blame a peer and be ignored.
pub(crate) fn malformed_local_state(error: crate::Error) -> crate::Error {
    match error {
        crate::Error::Message { reason, .. } => {
            Error::Malformed { what: "machine state", offset: 0, reason }.into()
        }
        other => other,
    }
}

fn malformed(index: Index, error: &crate::Error) -> Error {
    Error::Malformed { what: "entry", offset: 0, reason: format!("at index {index}: {error}") }
}

impl StateMachine for ReplicatedMachine {
    fn growth_check(&self) -> strandline_engine::GrowthCheck {
        self.inner.growth_check()
    }

    fn can_repeat(&self) -> bool {
        self.inner.can_repeat()
    }

    fn observe(&mut self, entry: &Entry<'_>) {
        self.shared.lock().observe(entry.index, &entry.header);
        self.inner.observe(entry);
    }

    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        if entry.header.kind == EntryKind::MEMBERSHIP {
            let decoded =
                decode_entry(entry.command).map_err(|error| malformed(entry.index, &error))?;
            self.shared.lock().change_membership(decoded);
            return Ok(());
        }
        if self.is_witness {
            return Ok(());
        }
        self.inner.apply(entry, changes)
    }

    fn failed(&mut self, error: &Error) {
        self.inner.failed(error);
    }

    fn state(&self) -> Vec<u8> {
        let mut bytes = self.shared.lock().encode();
        if !self.is_witness {
            bytes.extend_from_slice(&self.inner.state());
        }
        bytes
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        let (replicated, inner) = Replicated::decode(state).map_err(|error| Error::Malformed {
            what: "machine state",
            offset: 0,
            reason: format!("{error}; this directory does not belong to a replica"),
        })?;
        *self.shared.lock() = replicated;
        if self.is_witness {
            return Ok(());
        }
        self.inner.restore(inner)
    }

    fn published(&mut self, index: Index) {
        self.inner.published(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, MemberRole, MembershipChange, ReplicaId, golden};

    #[test]
    fn the_saved_state_matches_the_golden_file() {
        let member = |id, role| Member { id: ReplicaId(id), role };
        let members = [member(1, MemberRole::Voter), member(2, MemberRole::Voter)];

        // The `seed` of a term's first entry holds the mark of that term.
        let noop = |term, seed| EntryHeader { term, seed, ..EntryHeader::of_kind(EntryKind::NOOP) };
        let mut state = Replicated::default();
        state.observe(Index(1), &noop(1, 0));
        state.change_membership(MembershipEntry::Initial(members.to_vec()));
        let initial = state.encode();

        state.observe(Index(2), &noop(3, 0x1122_3344));
        state.change_membership(MembershipEntry::Change(vec![
            MembershipChange::Remove(ReplicaId(2)),
            MembershipChange::Set(member(3, MemberRole::Witness)),
            MembershipChange::Set(member(4, MemberRole::Learner)),
        ]));
        let joint = state.encode();

        // An empty change ends the joint phase. Replica 2 then stops voting, which sets `former`.
        state.change_membership(MembershipEntry::Change(Vec::new()));

        let samples = [initial, joint, state.encode()];
        golden::assert_matches(STATE_VERSION, "replica-state.txt", &samples);
        for bytes in samples {
            assert_eq!(Replicated::decode(&bytes).unwrap().0.encode(), bytes);
        }
    }

    #[test]
    fn a_state_without_marks_is_still_read() {
        let line = include_str!("../../../testdata/format/v2/replica-state.txt").lines().last();
        let line = line.unwrap();
        let byte = |at: usize| u8::from_str_radix(&line[at..at + 2], 16).unwrap();
        let bytes: Vec<u8> = (0..line.len()).step_by(2).map(byte).collect();

        let (state, rest) = Replicated::decode(&bytes).unwrap();
        assert_eq!((state.terms.get(1), state.terms.get(2)), (Some(1), Some(3)));
        assert!(rest.is_empty() && state.membership.contains(ReplicaId(4)));
    }
}
