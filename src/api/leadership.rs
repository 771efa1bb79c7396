//! Tells a program when its node gains and loses the leadership.

use std::sync::Arc;
use std::time::Duration;

use crate::store::Store;
use crate::{Db, Leadership, Result};

/// A stream of [`Leadership`]: first the present one, and then each change. A slow reader gets only
/// the latest, whose term shows whether there was an election in between.
///
/// A leader that is paused or cut off learns late that it was replaced, so two nodes can believe
/// that they lead. Use the term as a fencing token. Another system should refuse a term that is
/// lower than one it has seen, and a command can compare it with
/// [`Transaction::term`](crate::Transaction::term).
///
/// As an iterator, the feed blocks, and ends after its first error. It keeps the store open.
///
/// ```
/// # let db = strandline::Db::temporary()?;
/// for leadership in db.leadership() {
///     let leadership = leadership?;
///     // Stop the task of the previous term here.
///     if leadership.is_leader {
///         println!("starting the task with the token {}", leadership.term);
///     }
/// #   break;
/// }
/// # Ok::<(), strandline::Error>(())
/// ```
pub struct LeadershipFeed {
    store: Arc<Store>,
    last: Option<Leadership>,
    has_ended: bool,
}

impl std::fmt::Debug for LeadershipFeed {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("LeadershipFeed").field(&self.last).finish()
    }
}

impl Db {
    /// Returns a feed of the store's leaders, to run a task on only one node. [`LeadershipFeed`] has
    /// an example.
    pub fn leadership(&self) -> LeadershipFeed {
        LeadershipFeed { store: Arc::clone(self.store()), last: None, has_ended: false }
    }
}

impl LeadershipFeed {
    /// Waits for the next change, on any async runtime. Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::Error::Closed), [`Removed`](crate::Error::Removed), or the error that has
    /// stopped the replica. This node then no longer leads.
    pub async fn next_async(&mut self) -> Result<Leadership> {
        loop {
            let writer = self.store.writer()?;

            // Listen before looking, so that an election in between is not missed.
            let changed = writer.listen_to_leadership();
            self.store.lifecycle().check()?;

            let current = writer.role().leadership()?;
            if self.last.replace(current) != Some(current) {
                return Ok(current);
            }
            changed.await;
        }
    }

    /// Blocks for up to `timeout`, and returns the next change if there is one.
    ///
    /// # Errors
    ///
    /// The same as [`next_async`](Self::next_async).
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Leadership>> {
        self.store.runtime().clone().block_on(timeout, self.next_async()).transpose()
    }
}

impl Iterator for LeadershipFeed {
    type Item = Result<Leadership>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }

        let next = self.next_timeout(Duration::MAX);
        self.has_ended = next.is_err();
        next.transpose()
    }
}
