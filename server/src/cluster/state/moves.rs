//! The progress of the slot moves on this node.

use std::collections::BTreeMap;
use std::sync::Mutex;

use strandline_node::GroupId;
use strandline_redis::moves::Progress;

use crate::sync::lock;

/// The moves that this node is carrying out.
#[derive(Debug, Default)]
pub struct Moves {
    /// For each source, the id and the progress of its move.
    running: Mutex<BTreeMap<GroupId, (u64, Progress)>>,
}

impl Moves {
    /// Returns the progress of each move, by its id.
    pub fn progress(&self) -> BTreeMap<u64, Progress> {
        lock(&self.running).values().copied().collect()
    }

    pub(crate) fn report(&self, source: GroupId, progress: Option<(u64, Progress)>) {
        match progress {
            Some(progress) => lock(&self.running).insert(source, progress),
            None => lock(&self.running).remove(&source),
        };
    }
}
