//! The machine that a replica puts around its user's: it keeps what belongs to replication and must
//! travel with the state.
//!
//! That is, as of the last applied entry: the terms of the log, the members of the group, and the
//! table of sessions. All of it changes by entries only, so it is alike on every replica at an equal
//! index, and it is kept with every flush and in every snapshot.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use strandline_engine::{
    Changes, Entry, EntryHeader, EntryKind, Error, Index, Result, StateMachine,
};

use strandline_wal::canary;

use crate::state::membership::{MembershipEntry, decode_entry};
use crate::state::session::{self, SessionEntry, Sessions};
use crate::storage::terms::Terms;
use crate::{Membership, Term};

/// What the replica and its machine share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shared(Arc<Mutex<Replicated>>);

/// The replicated state that is not the user's.
#[derive(Debug, Default)]
pub(crate) struct Replicated {
    /// Terms of the log up to the applied index.
    pub(crate) terms: Terms,
    /// Members at the applied index.
    pub(crate) membership: Membership,
    /// The members before, if the last change took voters away, until an entry is committed that was proposed behind it. Till then
    /// one of those may be elected who does not know the change, and stand with votes of long ago.
    pub(crate) former: Membership,
    /// Whether the first members stand in the log.
    pub(crate) has_initial_members: bool,
    /// Requests that were executed.
    pub(crate) sessions: Sessions,
    /// Entries of membership that were applied and the consensus has not been told of. Not state.
    pub(crate) applied_changes: Vec<MembershipEntry>,
    /// Whether `former` has ended, and that is not saved. Not state.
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

const STATE_VERSION: u8 = 1;
/// Flags in the second byte.
const HAS_INITIAL_MEMBERS: u8 = 1;
const HAS_FORMER: u8 = 2;

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Replicated> {
        // What was left behind by a panic is replaced whole when the replica is opened again.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replicated {
    fn encode(&self) -> Vec<u8> {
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
        if canary::is_on(canary::SESSIONS_NOT_IN_SNAPSHOT) {
            Sessions::default().encode(&mut bytes);
        } else {
            self.sessions.encode(&mut bytes);
        }
        bytes
    }

    /// Decodes a state; returns it and what follows it.
    pub(crate) fn decode(state: &[u8]) -> crate::Result<(Self, &[u8])> {
        let Some(([version, flags], rest)) = state.split_first_chunk::<2>() else {
            return Err(crate::Error::invalid_message("replicated state is truncated"));
        };
        if *version != STATE_VERSION {
            return Err(crate::Error::invalid_message("replicated state has an unknown version"));
        }
        let (terms, rest) = Terms::decode(rest)?;
        let (membership, rest) = Membership::decode(rest)?;
        let (former, rest) = match flags & HAS_FORMER {
            0 => (Membership::default(), rest),
            _ => Membership::decode(rest)?,
        };
        let (sessions, rest) = Sessions::decode(rest)?;
        let replicated = Replicated {
            terms,
            membership,
            former,
            sessions,
            has_initial_members: flags & HAS_INITIAL_MEMBERS != 0,
            applied_changes: Vec::new(),
            has_retired_former: false,
        };
        Ok((replicated, rest))
    }

    fn change_membership(&mut self, entry: MembershipEntry) {
        match &entry {
            MembershipEntry::Initial(members) if !self.has_initial_members => {
                self.membership = Membership::new(members);
                self.has_initial_members = true;
            }
            MembershipEntry::Initial(_) => return,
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

    /// An entry is about to be applied. No leader proposes anything behind a change before it has applied it, but for the
    /// first entry of its term: so the second one tells that the members after the change have taken it.
    fn observe(&mut self, index: Index, term: u64) {
        if self.terms.get(index.0 - 1) == Some(term) && !self.former.members.is_empty() {
            self.former = Membership::default();
            self.has_retired_former = true;
        }
        self.terms.push(index.0, term);
    }
}

/// The machine around the user's.
pub(crate) struct ReplicatedMachine {
    inner: Box<dyn StateMachine>,
    shared: Shared,
    /// Whether this is a witness, which executes nothing.
    is_witness: bool,
}

impl ReplicatedMachine {
    pub(crate) fn new(inner: Box<dyn StateMachine>, shared: Shared, is_witness: bool) -> Self {
        Self { inner, shared, is_witness }
    }

    /// Opens a session, or executes the command of a request that was not executed yet.
    fn apply_session(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        let decoded =
            session::decode_entry(entry.command).map_err(|error| malformed(entry.index, &error))?;
        let (kind, request, command) = match decoded {
            SessionEntry::Open => {
                self.shared.lock().sessions.open(entry.index.0);
                return Ok(());
            }
            SessionEntry::Request { kind, request, command } => (kind, request, command),
        };
        let inner = Entry { header: EntryHeader { kind, ..entry.header }, command, ..*entry };
        let skipped = self.shared.lock().sessions.execute(entry.index.0, request);
        match skipped.filter(|_| !canary::is_on(canary::RETRY_APPLIED_TWICE)) {
            _ if self.is_witness => Ok(()),
            Some(reason) => {
                self.inner.skipped(&inner, reason);
                Ok(())
            }
            None if kind == EntryKind::BATCH => changes.put_batch(command),
            None => self.inner.apply(&inner, changes),
        }
    }
}

fn malformed(index: Index, error: &crate::Error) -> Error {
    Error::Malformed { what: "entry", offset: 0, reason: format!("at index {index}: {error}") }
}

impl StateMachine for ReplicatedMachine {
    fn observe(&mut self, entry: &Entry<'_>) {
        self.shared.lock().observe(entry.index, entry.header.term);
        self.inner.observe(entry);
    }

    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        if entry.header.kind == EntryKind::MEMBERSHIP {
            let decoded =
                decode_entry(entry.command).map_err(|error| malformed(entry.index, &error))?;
            self.shared.lock().change_membership(decoded);
            return Ok(());
        }
        if entry.header.kind == EntryKind::SESSION {
            return self.apply_session(entry, changes);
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
            reason: format!("{error}: this directory is not a replica's"),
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
