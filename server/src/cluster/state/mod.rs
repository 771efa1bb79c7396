//! The state that only a node of a cluster uses.

mod forming;
mod hints;
pub(crate) mod membership_file;
mod moves;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::core::Core;
use crate::sync::lock;

pub(crate) use forming::Forming;
pub(crate) use hints::Hints;
pub use moves::Moves;

/// A server's state as a node of a cluster, apart from the map. A standalone server leaves it
/// empty.
#[derive(Debug)]
pub struct ClusterState {
    pub(crate) core: Arc<Core>,
    forming: Option<Forming>,
    hints: Mutex<Hints>,
    /// The slot moves that this node is carrying out.
    pub(crate) moves: Moves,
    /// Whether the node's replicas have caught up since it started.
    pub(crate) has_caught_up: AtomicBool,
}

impl ClusterState {
    pub(crate) fn new(core: Arc<Core>, forming: Option<Forming>) -> Self {
        Self {
            core,
            forming,
            hints: Mutex::default(),
            moves: Moves::default(),
            has_caught_up: AtomicBool::new(false),
        }
    }

    /// Returns the state with which a server founds or joins its cluster, unless it is standalone.
    pub(crate) fn forming(&self) -> Option<&Forming> {
        self.forming.as_ref()
    }

    /// Locks the state of the `CLUSTER` command.
    pub(crate) fn hints(&self) -> MutexGuard<'_, Hints> {
        lock(&self.hints)
    }
}
