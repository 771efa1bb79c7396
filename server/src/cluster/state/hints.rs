//! The state that `redis-cli --cluster` expects a node to keep between its `CLUSTER` commands, such
//! as the slots that were marked with `SETSLOT MIGRATING` or `IMPORTING`.

use std::collections::VecDeque;

use strandline_node::platform::clock::Instant;
use strandline_replication::cluster::{ClusterMap, SlotSet};

/// The most names of removed nodes that are remembered.
const FORGOTTEN_MAX: usize = 64;

/// The state that `redis-cli --cluster` expects a node to keep between its commands.
#[derive(Debug, Default)]
pub(crate) struct Hints {
    /// The slots after `SETSLOT MIGRATING`, and those after `SETSLOT IMPORTING`.
    pub(crate) migrating: SlotSet,
    pub(crate) importing: SlotSet,
    /// When this node last answered `SETSLOT NODE` before the slot had moved.
    pub(crate) promised_at: Option<Instant>,
    /// The names of the nodes that have left the map, newest last.
    pub(crate) forgotten: VecDeque<String>,
}

impl Hints {
    /// Notes the nodes that are in `before` and not in `after`.
    pub(crate) fn observe(&mut self, before: &ClusterMap, after: &ClusterMap) {
        let gone = before.nodes.iter().filter(|(id, _)| !after.nodes.contains_key(id));
        self.forgotten.extend(gone.map(|(_, node)| node.name.clone()));
        self.forgotten.drain(..self.forgotten.len().saturating_sub(FORGOTTEN_MAX));
    }
}
