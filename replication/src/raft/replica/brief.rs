//! Recognizes the steps that are short and cannot change the replica's role.
//!
//! No step waits for the disk. But an election, a repair or a snapshot makes a step call into many
//! other parts, which take locks and complete requests. None of that happens while one leader
//! replicates new entries. A driver may run such *brief* steps on a client's or a connection's
//! thread, which saves the handoff to the group's own thread. It asks through
//! `GroupMember::is_brief`. A wrong answer here cannot change what the replica decides.

use bytes::Bytes;
use strandline_engine::{Entry, EntryKind, Index};

use super::RaftReplica;
use crate::{Body, Envelope, RecoveryStatus};

impl RaftReplica {
    /// Whether the replica is *steady*: it has a leader, and no repair, stall or membership change
    /// is in progress. It then handles a proposal, a read, `Event::LogMoved` or `Event::Applied` in
    /// a brief step.
    pub(crate) fn is_steady(&self) -> bool {
        let core = &self.core;
        self.failure.is_none()
            && self.is_active()
            && core.consensus.leader().is_some()
            && core.recovery_status() == RecoveryStatus::Normal
            && !core.is_stalled()
            && !core.log().has_membership_entries()
            && core.apply_tracker.former().members.is_empty()
            && !core.apply_tracker.is_corrupt()
            && !self.log_repair.is_log_corrupt()
    }

    /// Whether a [steady](Self::is_steady) replica handles this message in a brief step.
    pub(crate) fn is_brief(&self, envelope: &Envelope) -> bool {
        let core = &self.core;
        if envelope.message.term != core.consensus.term() {
            return false;
        }

        match &envelope.message.body {
            // An append that does not start at the end of the log may truncate it. A membership
            // change leads to a sync of the hard state.
            Body::Append { previous, entries, .. } => {
                previous.0 == core.log().last() && !entries.iter().any(changes_membership)
            }
            Body::Appended { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatAnswer { .. }
            | Body::ReadRequest { .. }
            | Body::ReadAnswer { .. } => true,
            _ => false,
        }
    }
}

fn changes_membership(entry: &Bytes) -> bool {
    Entry::decode(Index(0), entry).is_ok_and(|entry| entry.header.kind == EntryKind::MEMBERSHIP)
}
