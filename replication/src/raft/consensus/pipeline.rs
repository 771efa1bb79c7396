//! Tracks each [`Ready`] from the moment Raft produces it until its entries are durable.
//!
//! A `Ready` is a numbered batch of work from raft-rs: entries to append and messages to send. The
//! replica appends the entries without waiting for the sync. Messages that depend on them, such as
//! a follower's acknowledgement, wait here until the log is durable.
//!
//! A `Ready` *stalls* if the log cannot take its entries at once: too many writes are pending, the
//! disk is full, or a conflicting suffix must be truncated while writes or an apply task are in
//! flight. It also stalls while a disk task saves its term and vote, truncates the log or installs
//! its snapshot. It is retried after every event. Until it succeeds Raft receives no messages, and
//! the replica itself exchanges heartbeats and fetches the snapshots that its leader offers.

use std::collections::VecDeque;

use strandline_disk::canary;
use strandline_engine::Index;

use super::Ready;
use crate::disk_task::Pending;
use crate::raft::message::Message;
use crate::raft::storage::log::Log;
use crate::{ReplicaId, Result};

/// The stalled `Ready`, if any, and those that wait for the disk.
#[derive(Default)]
pub(crate) struct Pipeline {
    stalled: Option<Ready>,
    /// The entry after which the log is being truncated for the stalled `Ready`.
    truncation: Option<(u64, Pending<Result<()>>)>,
    /// Oldest first.
    unpersisted: VecDeque<Unpersisted>,
}

/// A `Ready` whose entries are in the log but not yet durable.
struct Unpersisted {
    number: u64,
    /// The entry that must be durable before the messages are sent.
    last: u64,
    messages: Vec<(ReplicaId, Message)>,
}

impl Pipeline {
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stalled.is_none() && self.unpersisted.is_empty()
    }

    pub(crate) fn stall(&mut self, ready: Ready) {
        assert!(self.stalled.is_none(), "the entries of an earlier `Ready` would be lost");
        self.stalled = Some(ready);
    }

    pub(crate) fn take_stalled(&mut self) -> Option<Ready> {
        self.stalled.take()
    }

    /// Moves the entries of `ready` to the log, first truncating any that conflict. Returns `false`
    /// if some remain and the `Ready` has to stall.
    pub(crate) fn append(
        &mut self,
        ready: &mut Ready,
        log: &mut Log,
        is_apply_idle: bool,
    ) -> Result<bool> {
        if ready.entries.is_empty() {
            return Ok(true);
        }

        assert!(self.truncation.is_none(), "a `Ready` is not retried during its truncation");

        // An entry's index is its position in the WAL, so a gap would renumber the entries.
        assert!(ready.first <= log.last() + 1, "entry {} would leave a gap", ready.first);
        if ready.first <= log.last() && canary!("raft/conflict-not-truncated") {
            let kept = usize::try_from(log.last() + 1 - ready.first).expect("it is in memory");
            ready.entries.drain(..kept.min(ready.entries.len()));
        } else if ready.first <= log.last() {
            // The new entries conflict with the end of the log. The truncation needs a log without
            // writes in flight, and the lock that an apply task holds. Every earlier `Ready` must
            // also be reported first: one that waited for a truncated entry would block all later
            // messages.
            if log.is_idle() && self.is_empty() && is_apply_idle {
                self.truncation = Some((ready.first - 1, log.truncate(ready.first - 1)));
            }
            return Ok(false);
        }

        // The log may take only some of the entries. The retry must start after those, or it would
        // take them for a conflict and truncate them.
        if log.append_some(&mut ready.entries)? {
            ready.first = log.last() + 1;
        }
        Ok(ready.entries.is_empty())
    }

    /// Completes a truncation whose task has ended.
    pub(crate) fn finish_truncation(&mut self, log: &mut Log) -> Result<()> {
        if let Some((last, truncation)) = &self.truncation
            && let Some(result) = truncation.take()
        {
            result?;
            log.finish_truncation(*last);
            self.truncation = None;
        }
        Ok(())
    }

    /// Holds `messages` back until the log is durable up to `last`.
    pub(crate) fn push(&mut self, number: u64, last: u64, messages: Vec<(ReplicaId, Message)>) {
        // Raft takes the report of one number to mean that all lower ones are durable too.
        assert!(
            self.unpersisted.back().is_none_or(|earlier| earlier.number < number),
            "`Ready` {number} is out of order"
        );
        self.unpersisted.push_back(Unpersisted { number, last, messages });
    }

    /// Removes every `Ready` that is now durable. Returns the number of the newest, and the
    /// messages of all.
    pub(crate) fn take_durable(
        &mut self,
        durable: u64,
    ) -> Option<(u64, Vec<(ReplicaId, Message)>)> {
        let count = self.unpersisted.iter().take_while(|ready| ready.last <= durable).count();
        let number = self.unpersisted[count.checked_sub(1)?].number;
        Some((number, self.unpersisted.drain(..count).flat_map(|ready| ready.messages).collect()))
    }

    /// Records that a snapshot replaced the log. The entries that were in flight are gone, so they
    /// are neither waited for nor acknowledged.
    pub(crate) fn snapshot_installed(&mut self, index: Index) {
        // The emptied log is durable up to `index`, so each `Ready` is reported on the next check.
        for ready in &mut self.unpersisted {
            ready.last = index.0;
            ready.messages.clear();
        }
    }
}
