//! Follows the committed entries of a group by reading this node's log.

use std::collections::VecDeque;
use std::time::Duration;

use futures_timer::Delay;
use pollster::block_on;
use strandline_engine::{Batch, Db, Entry, EntryKind, Index};
use strandline_replication::Request;
use strandline_replication::group::Refusal;
use strandline_wal::Lsn;

use super::{exactly_once, until};
use crate::{Error, Group, Result};

/// A subscription reads about this many bytes of the log at a time.
const READ_AHEAD_LEN: usize = 1 << 20;

/// A write that has been committed and applied on this node.
#[derive(Debug)]
#[non_exhaustive]
pub struct CommittedEntry {
    /// The position in the log. Indexes have gaps, because internal entries are skipped.
    pub index: Index,
    /// The leader's clock when it appended the entry, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Set for a numbered request. It is yielded once, at the attempt that was executed.
    pub request: Option<Request>,
    /// The write.
    pub payload: Payload,
}

/// The contents of a [`CommittedEntry`].
#[derive(Debug)]
pub enum Payload {
    /// From [`Group::write`] or [`Group::write_once`].
    Batch(Batch),
    /// From [`Group::execute`] or [`Group::execute_once`].
    Command(Vec<u8>),
}

/// Yields a group's committed writes in log order. Every node yields the same sequence.
///
/// A subscription does not hold back the trimming of the log, so a subscriber that falls too far
/// behind gets [`Error::Trimmed`].
#[derive(Debug)]
pub struct Subscription {
    group: Group,
    next: Index,
    buffered: VecDeque<CommittedEntry>,
}

impl Group {
    /// Subscribes to the committed writes from index `from` on. The first index is 1. If the log has
    /// not reached `from` yet, the subscription waits for it.
    pub fn subscribe(&self, from: Index) -> Subscription {
        let next = from.max(Index(1));
        Subscription { group: self.clone(), next, buffered: VecDeque::new() }
    }
}

impl Subscription {
    /// Blocks until the next write is applied on this node. Returns `None` if `timeout` passes first.
    ///
    /// # Errors
    ///
    /// [`Error::Trimmed`], a storage error, or [`Error::Refused`] if the group is closed or
    /// has stopped, or if this node is a witness.
    pub fn recv_timeout(&mut self, timeout: Duration) -> Result<Option<CommittedEntry>> {
        block_on(until(&mut Delay::new(timeout), self.recv_async())).transpose()
    }

    /// Waits until the next write is applied on this node. Dropping the future loses no entry.
    /// Reading older entries can block on the disk.
    ///
    /// # Errors
    ///
    /// As for [`recv_timeout`](Self::recv_timeout).
    pub async fn recv_async(&mut self) -> Result<CommittedEntry> {
        let group = self.group.clone();
        if group.is_witness() {
            return Err(Refusal::Witness.into());
        }
        loop {
            let progress = group.progress();
            if let Some(entry) = self.buffered.pop_front() {
                return Ok(entry);
            }
            if group.is_closed() {
                return Err(Refusal::Closed.into());
            }
            if !self.read_ahead()? {
                if group.failure().is_some() {
                    return Err(Refusal::Stopped.into());
                }
                progress.await;
            }
        }
    }

    /// Buffers the next committed entries. Returns false if there are none.
    fn read_ahead(&mut self) -> Result<bool> {
        let log = self.group.db().log();
        if self.next.0 < log.first().0 {
            return Err(Error::Trimmed { first: Index(log.first().0) });
        }
        // The bound is taken before the reader is created. A reader that was kept could hold
        // uncommitted records, which a new leader may replace.
        let last = self.group.committed_in_log();
        let (start, mut reader, mut len) = (self.next, log.reader(Lsn(self.next.0)), 0);
        while self.next <= last && len < READ_AHEAD_LEN {
            let records = reader.next_records().map_err(|error| match error {
                strandline_wal::Error::OutOfRange { first, .. } => {
                    Error::Trimmed { first: Index(first) }
                }
                error => Error::Storage(error.into()),
            })?;
            let Some(records) = records else { break };
            for record in records.iter() {
                let (lsn, record) =
                    record.map_err(|error| strandline_engine::Error::Malformed {
                        what: "log record",
                        offset: 0,
                        reason: error.to_string(),
                    })?;
                if (self.next.0..=last.0).contains(&lsn.0) {
                    let entry = Entry::decode(Index(lsn.0), record.payload)?;
                    self.buffered.extend(decode(self.group.db(), &entry)?);
                    self.next = Index(lsn.0 + 1);
                    len += record.payload.len();
                }
            }
        }
        Ok(self.next > start)
    }
}

/// Returns `None` for an internal entry, and for an attempt of a numbered request that had no effect.
fn decode(db: &Db, entry: &Entry<'_>) -> Result<Option<CommittedEntry>> {
    let (request, entry) = match entry.header.kind {
        exactly_once::NUMBERED if exactly_once::was_skipped(db, entry.index)? => return Ok(None),
        exactly_once::NUMBERED => {
            exactly_once::decode_request(entry).map(|(request, inner)| (Some(request), inner))?
        }
        _ => (None, *entry),
    };
    let payload = match entry.header.kind {
        EntryKind::BATCH => {
            let mut batch = Batch::new();
            batch.load(entry.command)?;
            Payload::Batch(batch)
        }
        EntryKind::COMMAND => Payload::Command(entry.command.to_vec()),
        _ => return Ok(None),
    };
    Ok(Some(CommittedEntry { index: entry.index, time_ms: entry.header.time_ms, request, payload }))
}
