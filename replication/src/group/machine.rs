//! The interface between a group and the state machine that it replicates.

use strandline_engine::{Changes, Entry, Index, KeyspaceId, Result};

/// A deterministic state machine that executes commands and writes their replies.
///
/// Every replica executes the same commands in the same order, so `apply` must depend only on the
/// entry and on the stored data. Take time and randomness from the entry's header.
pub trait Machine: Send {
    /// The keyspaces that this machine needs in addition to the default one. Their ids must count
    /// up from 1. The group creates them before the first command.
    fn keyspaces(&self) -> &[(&str, KeyspaceId)] {
        &[]
    }

    /// Executes one committed command. Reads and writes go through `changes` and take effect
    /// atomically.
    ///
    /// # Errors
    ///
    /// Return only storage errors, because an error stops the group. Report an invalid command in
    /// the reply.
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<()>;

    /// Returns the state that the machine keeps outside the keyspaces, as of the last applied
    /// entry. It is saved with every flush and snapshot, so keep it below 512 KiB.
    fn state(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Replaces the machine's state with one that [`state`](Self::state) returned, at a restart or
    /// when a snapshot is installed.
    ///
    /// # Errors
    ///
    /// If the bytes are malformed.
    fn restore(&mut self, _state: &[u8]) -> Result<()> {
        Ok(())
    }

    /// Called when the entries up to `index` have become visible to readers, before their replies
    /// are delivered.
    fn published(&mut self, _index: Index) {}
}

/// The destination of a command's reply.
#[derive(Debug)]
pub struct ReplyBuffer<'a> {
    /// The machine appends the reply here. The buffer may already hold earlier replies.
    pub bytes: &'a mut Vec<u8>,
    /// The encoding that the proposer asked for, such as a protocol version. It is not in the log
    /// and is 0 on replicas where nobody waits, so it must not influence what the command writes.
    pub format: u8,
}
