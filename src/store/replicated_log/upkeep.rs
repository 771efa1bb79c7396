//! Removes the stored replies that no process can ask for any more.
//!
//! Every replica stores the replies to a session's last 128 requests, so that a retry gets the same
//! answer. A reply to a command can have 1 MiB, so these rules keep their space small:
//!
//! 1. A process that has received 1 MiB of long replies *releases* them with its next proposal.
//! 2. A process closes its session when it closes its store.
//! 3. A node runs one process at a time, so a new session closes that of the node's last process.
//! 4. A session that has been idle for one to two hours is closed. If its process still runs, it
//!    opens another with its next write.
//!
//! A replica thus stores a few MiB for each node: less than 1 MiB that rule 1 has not released, and
//! the replies to the proposals in flight, each of which the executor ends after 4 MiB.
//!
//! The [`Schedule`] decides when a process sends an upkeep entry, and the request handler calls the
//! other functions. They depend only on the entry, the table of sessions and the rows that they
//! have written themselves, so all replicas agree. Closing a session too early is safe: a retry
//! then gets `Expired`, and is not executed again.

use std::time::{Duration, Instant};

use strandline_disk::canary;
use strandline_engine::{Changes, Entry, Index, Read, Result};
use strandline_replication::group::{CACHED_REPLY_LEN_MAX, ReplyCache, Request};

use super::format::{INTERNAL, Input, SESSION_END, SWEEP_KEY, node_key};

/// A process releases its long replies once it has received this many bytes of them.
const UNRELEASED_LEN_MAX: usize = 1 << 20;

/// A process that writes sends an upkeep entry at least this often, so that rule 4 is applied.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(600);

/// The least time between two sweeps. Each closes the sessions that were idle since the last one.
const SWEEP_INTERVAL_MS: u64 = 3_600_000;

/// One entry closes at most this many idle sessions, and leaves the others to the next.
const SWEPT_SESSIONS_MAX: usize = 256;

/// Decides when a process adds an upkeep entry to a proposal.
#[derive(Debug)]
pub(super) struct Schedule {
    unreleased_len: usize,
    last_sent: Instant,
    /// Whether the last upkeep entry may have been lost.
    must_repeat: bool,
}

impl Schedule {
    pub(super) fn new(now: Instant) -> Self {
        Self { unreleased_len: 0, last_sent: now, must_repeat: false }
    }

    /// Notes that a reply of `len` bytes has arrived.
    pub(super) fn note_reply(&mut self, len: usize) {
        // The short replies of a session take at most 128 KiB, and are not worth an entry.
        if len > CACHED_REPLY_LEN_MAX && !canary!("library/replies-never-released") {
            self.unreleased_len += len;
        }
    }

    /// Notes that a proposal has failed, and with it any upkeep entry that it had.
    pub(super) fn note_failure(&mut self) {
        self.must_repeat = true;
    }

    /// Returns whether an upkeep entry is due, and then assumes that it is sent.
    pub(super) fn take_due(&mut self, now: Instant) -> bool {
        let is_due = self.must_repeat
            || self.unreleased_len >= UNRELEASED_LEN_MAX
            || now.saturating_duration_since(self.last_sent) >= UPKEEP_INTERVAL;
        if is_due {
            *self = Self::new(now);
        }
        is_due
    }
}

/// Applies an entry that opens a session for a node's process.
pub(super) fn open_session(
    replies: &mut ReplyCache,
    entry: &Entry<'_>,
    changes: &mut Changes<'_>,
) -> Result<()> {
    let mut input = Input(entry.command);
    let key = node_key(input.u64()?);
    let owner = input.u32()?;

    if let Some(row) = changes.get(INTERNAL, &key)? {
        let mut row = Input(&row);
        let earlier = row.u64()?;

        // This entry may be a late duplicate, whose process is already using the earlier session.
        if row.u32()? != owner && !canary!("library/dead-session-kept") {
            replies.close_session(earlier, changes)?;
        }
    }

    replies.open_session(entry.index, changes)?;
    changes.put(
        INTERNAL,
        &key,
        &[&entry.index.0.to_le_bytes()[..], &owner.to_le_bytes()].concat(),
    )?;
    sweep(replies, entry, changes)
}

/// Applies an upkeep entry, which releases replies or closes their session.
pub(super) fn release(
    replies: &mut ReplyCache,
    entry: &Entry<'_>,
    changes: &mut Changes<'_>,
) -> Result<()> {
    let mut input = Input(entry.command);
    let received = Request { session: input.u64()?, number: input.u64()? };
    if received.number == SESSION_END {
        replies.close_session(received.session, changes)?;
    } else {
        replies.release(received, changes)?;
    }
    sweep(replies, entry, changes)
}

/// Closes the sessions that have been idle since the last sweep, if that was long enough ago.
///
/// The table of sessions has only the index of each one's last use. The row of the last sweep has
/// both its index and its time, and so tells which uses are old.
fn sweep(replies: &mut ReplyCache, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
    let now_ms = entry.header.time_ms;
    if let Some(row) = changes.get(INTERNAL, SWEEP_KEY)? {
        let mut row = Input(&row);
        let last_index = Index(row.u64()?);

        // If the clock was set back, this only writes the row again, which restarts the interval.
        match now_ms.checked_sub(row.u64()?) {
            None => {}
            Some(..SWEEP_INTERVAL_MS) => return Ok(()),
            Some(_) if canary!("library/idle-session-kept") => {}
            Some(_) => {
                let idle = replies.sessions_unused_since(last_index).take(SWEPT_SESSIONS_MAX);
                for session in idle.collect::<Vec<_>>() {
                    replies.close_session(session, changes)?;
                }
                if replies.sessions_unused_since(last_index).next().is_some() {
                    return Ok(());
                }
            }
        }
    }
    changes.put(INTERNAL, SWEEP_KEY, [entry.index.0, now_ms].map(u64::to_le_bytes).as_flattened())
}
