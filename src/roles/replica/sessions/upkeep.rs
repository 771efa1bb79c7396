//! Removes the stored replies that no process can ask for any more.
//!
//! Every replica stores the replies to a session's latest commands and refused writes, so that a
//! retry gets the same answer. Later requests delete them. But a reply to a command can have 1 MiB,
//! and a process can stop at any time, so these rules keep their space small:
//!
//! 1. A process that has received 1 MiB of long replies *releases* them with its next proposal.
//! 2. A process closes its session when it closes its store.
//! 3. A node runs one process at a time, so a new session closes that of the node's last process.
//! 4. A session that has been idle for one to two hours is closed. If its process still runs, it
//!    opens another with its next write.
//!
//! For each node, a replica thus stores less than 1 MiB that rule 1 has not released, and the
//! replies to the proposals in flight, each of which the executor ends after 4 MiB.
//!
//! The [`Schedule`] decides when a process sends an upkeep entry, and the request handler calls the
//! other functions. They depend only on the entry, the table of sessions and the rows that they
//! have written themselves, so all replicas agree. Closing a session too early is safe: a retry
//! then gets `Expired`, and is not executed again.

use std::time::{Duration, Instant};

use strandline_disk::canary;
use strandline_engine::{Changes, Entry, Index, Read, Result};
use strandline_replication::group::{CACHED_REPLY_LEN_MAX, Request};

use super::Sessions;
use crate::roles::replica::format::{
    INTERNAL, Input, SESSION_END, SWEEP_KEY, SessionKind, node_key,
};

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
pub(crate) struct Schedule {
    unreleased_len: usize,
    last_sent: Instant,
    /// Whether the last upkeep entry may have been lost.
    must_repeat: bool,
}

impl Schedule {
    pub(crate) fn new(now: Instant) -> Self {
        Self { unreleased_len: 0, last_sent: now, must_repeat: false }
    }

    /// Notes that a reply of `len` bytes has arrived.
    pub(crate) fn note_reply(&mut self, len: usize) {
        // Short replies are not worth an entry. Later requests leave at most 128 of them.
        if len > CACHED_REPLY_LEN_MAX && !canary!("library/replies-never-released") {
            self.unreleased_len += len;
        }
    }

    /// Notes that a proposal has failed, and with it any upkeep entry that it had.
    pub(crate) fn note_failure(&mut self) {
        self.must_repeat = true;
    }

    /// Returns whether an upkeep entry is due, and then assumes that it is sent.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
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
pub(in crate::roles::replica) fn open_session(
    sessions: &mut Sessions,
    kind: SessionKind,
    entry: &Entry<'_>,
    changes: &mut Changes<'_>,
) -> Result<()> {
    let mut input = Input(entry.command);
    let key = node_key(input.u64()?);
    let owner = input.u32()?;

    // The process may have given up requests in its previous session. They must not take effect
    // after those of the new one.
    if kind == SessionKind::Ordered && !canary!("library/replaced-session-kept") {
        sessions.close(input.u64()?, changes)?;
    }

    if let Some(row) = changes.get(INTERNAL, &key)? {
        let mut row = Input(&row);
        let earlier = row.u64()?;

        // This entry may be a late duplicate, whose process is already using the earlier session.
        if row.u32()? != owner && !canary!("library/dead-session-kept") {
            sessions.close(earlier, changes)?;
        }
    }

    sessions.open(kind, entry.index, owner, changes)?;
    changes.put(
        INTERNAL,
        &key,
        &[&entry.index.0.to_le_bytes()[..], &owner.to_le_bytes()].concat(),
    )?;
    sweep(sessions, entry, changes)
}

/// Applies an upkeep entry, which releases replies or closes their session.
pub(in crate::roles::replica) fn release(
    sessions: &mut Sessions,
    entry: &Entry<'_>,
    changes: &mut Changes<'_>,
) -> Result<()> {
    let mut input = Input(entry.command);
    let received = Request { session: input.u64()?, number: input.u64()? };
    if received.number == SESSION_END {
        sessions.close(received.session, changes)?;
    } else {
        sessions.release(received, changes)?;
    }
    sweep(sessions, entry, changes)
}

/// Closes the sessions that have been idle since the last sweep, if that was long enough ago.
///
/// The table of sessions has only the index of each one's last use. The row of the last sweep has
/// both its index and its time, and so tells which uses are old.
fn sweep(sessions: &mut Sessions, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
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
                let idle = sessions.unused_since(last_index).take(SWEPT_SESSIONS_MAX);
                for session in idle.collect::<Vec<_>>() {
                    sessions.close(session, changes)?;
                }
                if sessions.unused_since(last_index).next().is_some() {
                    return Ok(());
                }
            }
        }
    }
    changes.put(INTERNAL, SWEEP_KEY, [entry.index.0, now_ms].map(u64::to_le_bytes).as_flattened())
}
