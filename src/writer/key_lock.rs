//! One thread's lock on keys. The [writer](super) explains when a transaction takes one.

use std::time::Duration;

use super::Writer;
use crate::Result;
use crate::commit::key_locks::{Claim, LockId};

/// A key lock that is announced to all nodes needs time to be granted, and its holder to commit. It
/// therefore lasts for `time_limit + LOCK_ROUND_TRIPS * round trip`. For example, 100 ms become 108
/// ms at a round trip of 2 ms. The first announcement has no measurement yet, and uses
/// [`ROUND_TRIP_GUESS`].
const LOCK_ROUND_TRIPS: u32 = 4;
const ROUND_TRIP_GUESS: Duration = Duration::from_millis(250);

/// The writers that must wait for a key lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    ThisProcess,
    /// The claim is announced in the replicated log, which costs round trips.
    AllNodes,
}

/// A thread's request in the wait queue of `KeyLocks`. Dropping it releases the lock.
pub(crate) struct KeyLock<'a> {
    writer: &'a Writer,
    id: LockId,
    reach: Reach,
}

impl<'a> KeyLock<'a> {
    pub(super) fn new(writer: &'a Writer, reach: Reach) -> Self {
        Self { writer, id: writer.key_locks.new_id(), reach }
    }

    pub(crate) fn reach(&self) -> Reach {
        self.reach
    }

    /// Waits until the lock is granted with `time_limit`. Calling this again keeps the position in
    /// the queue. Returns the time limit that was granted, which includes time for the network.
    pub(crate) fn acquire(&self, claim: &Claim, time_limit: Duration) -> Result<Duration> {
        // The async queue appends many writes before it sends any. They must not wait for this lock.
        self.writer.role.send_proposals();

        // A lock on all nodes is announced twice. The first announcement gives the claim the same
        // position in the queues of all nodes. The second follows the wait. It restarts the time
        // limit on all nodes, and commits after the writes that were already in flight, so that the
        // snapshot includes those.
        let round_trip = self.announce(claim, time_limit + LOCK_ROUND_TRIPS * ROUND_TRIP_GUESS)?;
        let time_limit = time_limit + LOCK_ROUND_TRIPS * round_trip;
        self.writer.key_locks.acquire(self.id, claim, time_limit);
        self.announce(claim, time_limit)?;

        // Taking `order` waits for any write that passed its check of the claims just before this
        // claim was added. Such a write holds `order` until it is in the history, where the
        // speculative snapshot finds it.
        drop(self.writer.exclusive());
        Ok(time_limit)
    }

    /// Announces a lock on all nodes in the log, and returns the time that this took. For any other
    /// lock, it does nothing and returns zero.
    fn announce(&self, claim: &Claim, time_limit: Duration) -> Result<Duration> {
        if self.reach == Reach::ThisProcess {
            return Ok(Duration::ZERO);
        }

        let began = self.writer.runtime.now();
        self.writer.finish(self.writer.role.announce(self.id, claim, time_limit)?)?;
        Ok(self.writer.runtime.since(began))
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        if self.reach == Reach::AllNodes {
            // A time limit of zero releases the lock. If this fails, the lock expires at its time
            // limit.
            let _ = self.writer.role.announce(self.id, &Claim::default(), Duration::ZERO);
        }
        self.writer.key_locks.release(self.id);
    }
}
