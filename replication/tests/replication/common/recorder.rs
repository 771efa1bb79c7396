//! The state machine, entries and options of the test replicas.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use strandline_engine::{
    Changes, EngineOptions, Entry, EntryHeader, EntryKind, KeyspaceId, StateMachine,
};
use strandline_replication::{Member, MemberRole, MembershipChange, Options, ReplicaId};

/// The term and command that a replica applied at each index.
pub type Applied = Arc<Mutex<BTreeMap<u64, (u64, Vec<u8>)>>>;

/// A command that starts with this writes nothing.
pub const IDLE: &[u8] = b"idle";

/// A command that starts with this also has the effect of the keyspace command that follows.
pub const KEYSPACES: &[u8] = b"keyspaces";

thread_local! {
    /// Called once, before the next command that this thread applies.
    pub static BEFORE_APPLY: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
}

/// Records every entry. Each command sets the key of the same name to the entry's index and the
/// number of commands executed so far.
pub struct Recorder {
    pub applied: Applied,
    pub count: u64,
}

impl StateMachine for Recorder {
    fn observe(&mut self, entry: &Entry<'_>) {
        let seen = (entry.header.term, entry.command.to_vec());
        let before = self.applied.lock().unwrap().insert(entry.index.0, seen.clone());
        assert!(before.is_none_or(|before| before == seen), "index {} changed", entry.index);
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
    ) -> strandline_engine::Result<()> {
        if let Some(hook) = BEFORE_APPLY.take() {
            hook();
        }
        if entry.command.starts_with(IDLE) {
            return Ok(());
        }
        if let Some(command) = entry.command.strip_prefix(KEYSPACES) {
            changes.change_keyspaces(command)?;
        }
        self.count += 1;
        let value = [entry.index.0.to_le_bytes(), self.count.to_le_bytes()].concat();
        changes.put(KeyspaceId::DEFAULT, entry.command, &value)
    }

    fn state(&self) -> Vec<u8> {
        self.count.to_le_bytes().to_vec()
    }

    fn restore(&mut self, state: &[u8]) -> strandline_engine::Result<()> {
        self.count = u64::from_le_bytes(state.try_into().expect("it is what was given"));
        Ok(())
    }
}

pub fn command(command: &[u8]) -> Vec<u8> {
    let mut payload = EntryHeader::of_kind(EntryKind::COMMAND).encode().to_vec();
    payload.extend_from_slice(command);
    payload
}

pub fn voters(ids: &[u64]) -> Vec<Member> {
    ids.iter().map(|id| Member { id: ReplicaId(*id), role: MemberRole::Voter }).collect()
}

pub fn set(id: u64, role: MemberRole) -> MembershipChange {
    MembershipChange::Set(Member { id: ReplicaId(id), role })
}

/// Returns options with small sizes, so that a short test fills segments and memtables. There are
/// no background threads, because the harness does their work.
pub fn options(id: u64, members: &[Member], seed: u64) -> Options {
    let mut db = EngineOptions { background: false, ..EngineOptions::default() };
    db.wal.segment_size = 64 << 10;
    db.wal.preallocated_segments = 2;
    db.wal.group_size_max = 8 << 10;
    db.wal.pending_size_max = 32 << 10;
    db.wal.background = false;
    db.wal.new_log_id = id;
    db.engine.memtable_size = 32 << 10;
    Options {
        id: ReplicaId(id),
        members: members.to_vec(),
        seed: seed ^ (id << 32),
        db,
        message_len_max: 4 << 10,
        uncommitted_len_max: 64 << 10,
        ..Options::default()
    }
}

/// An entry that a leader accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedEntry {
    pub index: u64,
    pub term: u64,
    pub command: Vec<u8>,
}
