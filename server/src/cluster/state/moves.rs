//! The progress of the slot moves on this node.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use strandline_node::GroupId;
use strandline_redis::moves::Progress;

/// The moves that this node is carrying out.
#[derive(Debug, Default)]
pub struct Moves {
    /// For each source, the id and the progress of its move.
    running: Mutex<BTreeMap<GroupId, (u64, Progress)>>,
}

impl Moves {
    /// Returns the progress of each move, by its id.
    pub fn progress(&self) -> BTreeMap<u64, Progress> {
        self.running().values().copied().collect()
    }

    pub(crate) fn report(&self, source: GroupId, progress: Option<(u64, Progress)>) {
        match progress {
            Some(progress) => self.running().insert(source, progress),
            None => self.running().remove(&source),
        };
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<GroupId, (u64, Progress)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
