//! The state that only a node of a cluster uses.

mod forming;
mod hints;
pub(crate) mod membership_file;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};

use strandline_node::platform::clock::Instant;
use strandline_node::{GroupId, NodeId};
use strandline_redis::moves::Progress;
use tokio::sync::oneshot;

use super::relay::{Receiver, Sender};
use super::users::{Change, Outcome};
use crate::core::Core;
use crate::sync::{Watched, lock};

pub(crate) use forming::Forming;
pub(crate) use hints::Hints;
pub use membership_file::{MEMBERSHIP_FILE, check_membership_file};

/// A server's state as a node of a cluster, apart from the map. A standalone server leaves it
/// empty.
#[derive(Debug)]
pub struct ClusterState {
    pub(crate) core: Arc<Core>,
    forming: Option<Forming>,
    hints: Mutex<Hints>,
    /// The id and the progress of each slot move that this node is carrying out, by its source.
    moves: Mutex<BTreeMap<GroupId, (u64, Progress)>>,
    /// For each group whose keys wait for disk space, the node that lacks it, and since when.
    room_waits: Mutex<BTreeMap<GroupId, (NodeId, Instant)>>,
    /// The messages of sharded databases that this node has sent or skipped.
    pub(super) relay: Mutex<Sender>,
    /// Those that it has received.
    pub(super) relayed: Watched<Receiver>,
    /// The changes of the users that wait for `users_turn`. Each connection has at most one.
    pub(super) user_changes: Mutex<Vec<(Change, oneshot::Sender<Outcome>)>>,
    /// Held while this node stores such changes.
    pub(super) users_turn: tokio::sync::Mutex<()>,
    /// Whether the node's replicas have caught up since it started.
    pub(crate) has_caught_up: AtomicBool,
}

impl ClusterState {
    pub(crate) fn new(core: Arc<Core>, forming: Option<Forming>) -> Self {
        Self {
            core,
            forming,
            hints: Mutex::default(),
            moves: Mutex::default(),
            room_waits: Mutex::default(),
            relay: Mutex::default(),
            relayed: Watched::default(),
            user_changes: Mutex::default(),
            users_turn: tokio::sync::Mutex::default(),
            has_caught_up: AtomicBool::new(false),
        }
    }

    /// Returns the state with which a server founds or joins its cluster, unless it is standalone.
    pub(crate) fn forming(&self) -> Option<&Forming> {
        self.forming.as_ref()
    }

    /// Returns the progress of each slot move, by its id.
    pub(crate) fn move_progress(&self) -> BTreeMap<u64, Progress> {
        lock(&self.moves).values().copied().collect()
    }

    pub(crate) fn report_move(&self, source: GroupId, progress: Option<(u64, Progress)>) {
        match progress {
            Some(progress) => lock(&self.moves).insert(source, progress),
            None => lock(&self.moves).remove(&source),
        };
    }

    /// Returns the groups whose keys wait for disk space, with the node and the start of the wait.
    pub(crate) fn room_waits(&self) -> BTreeMap<GroupId, (NodeId, Instant)> {
        lock(&self.room_waits).clone()
    }

    pub(crate) fn report_room_wait(&self, source: GroupId, node: Option<NodeId>) {
        let mut waits = lock(&self.room_waits);
        let since = waits.remove(&source).map_or_else(Instant::now, |(_, since)| since);
        waits.extend(node.map(|node| (source, (node, since))));
    }

    /// Locks the state of the `CLUSTER` command.
    pub(crate) fn hints(&self) -> MutexGuard<'_, Hints> {
        lock(&self.hints)
    }
}
