//! Implements the `Storage` trait of raft-rs on top of the log.
//!
//! raft-rs only reads through this trait. The replica writes the log itself. The error `Compacted`
//! makes raft-rs send a snapshot, so it is also returned whenever a snapshot is the better choice.

use std::cell::Cell;

use bytes::Bytes;
use raft_rs::eraftpb::{Entry, EntryType, Snapshot};
use raft_rs::{GetEntriesContext, RaftState, Storage, StorageError};

use super::members::conf_state;
use crate::ReplicaId;
use crate::raft::applied_state::machine::SnapshotMeta;
use crate::raft::storage::log::Log;

pub(super) struct Store {
    pub(super) log: Log,
    /// The last entry that raft-rs has handed over. The log can be ahead, because a proposal is
    /// appended before raft-rs learns of it.
    pub(super) last: u64,
    /// The term, vote, commit index and membership with which raft-rs starts.
    pub(super) start: RaftState,
    /// The snapshot to offer to a peer that is too far behind.
    pub(super) snapshot_meta: Option<SnapshotMeta>,
    /// The last peer for which no snapshot was recent enough. On its next tick, the snapshot sender
    /// takes this and updates `snapshot_meta`.
    pub(super) wanted: Cell<Option<ReplicaId>>,
}

/// A raft-rs snapshot that holds only metadata. The files are transferred separately.
pub(super) fn snapshot(snapshot_meta: &SnapshotMeta) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.set_conf_state(conf_state(&snapshot_meta.membership));
    metadata.index = snapshot_meta.index.0;
    metadata.term = snapshot_meta.term.0;
    snapshot
}

impl Storage for Store {
    fn initial_state(&self) -> raft_rs::Result<RaftState> {
        Ok(self.start.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft_rs::Result<Vec<Entry>> {
        if low < self.log.first() {
            return Err(StorageError::Compacted.into());
        }
        if !context.can_async() {
            // raft-rs allows an asynchronous read only for entries that it will send to a peer. Of
            // all others it needs just the terms and types, because the engine reads the entries
            // that it applies directly from the log.
            return Ok((low..high).map(|index| self.entry(index, Bytes::new())).collect());
        }

        let len_max = max_size.into().unwrap_or(u64::MAX);
        match self.log.entries_for_peer(low, high, len_max) {
            None => Err(StorageError::LogTemporarilyUnavailable.into()),
            // Unreadable entries are treated as trimmed, so the peer gets a snapshot.
            Some(payloads) if payloads.is_empty() => Err(StorageError::Compacted.into()),
            Some(payloads) => {
                let entries = (low..high).zip(payloads);
                Ok(entries.map(|(index, payload)| self.entry(index, payload)).collect())
            }
        }
    }

    fn term(&self, index: u64) -> raft_rs::Result<u64> {
        self.log.term(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft_rs::Result<u64> {
        Ok(self.log.first())
    }

    fn last_index(&self) -> raft_rs::Result<u64> {
        Ok(self.last)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft_rs::Result<Snapshot> {
        let to = ReplicaId(to);

        // The log must continue directly after the snapshot. raft-rs also ignores a snapshot whose
        // membership does not list the recipient.
        let is_enough = |snapshot_meta: &&SnapshotMeta| {
            let leads_on = snapshot_meta.index.0 + 1 >= self.log.first();
            leads_on
                && snapshot_meta.index.0 >= request_index
                && snapshot_meta.membership.contains(to)
        };
        match self.snapshot_meta.as_ref().filter(is_enough) {
            Some(snapshot_meta) => Ok(snapshot(snapshot_meta)),
            None => {
                self.wanted.set(Some(to));
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}

impl Store {
    fn entry(&self, index: u64, data: Bytes) -> Entry {
        let term = self.log.term(index).expect("an entry that is there has a term");
        let mut entry = Entry { index, term, data, ..Entry::default() };
        if self.log.is_membership(index) {
            entry.set_entry_type(EntryType::EntryConfChangeV2);
        }
        entry
    }
}
