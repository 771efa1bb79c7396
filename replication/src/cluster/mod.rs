//! The cluster map, and the protocols by which the nodes agree on it and watch each other.

mod change;
mod map;

pub use change::in_sync::{InSyncChange, Mode, ModeChange};
pub use change::{DatabaseChange, MapChange, MapError, RoleChange};
pub use map::slots::{SLOT_COUNT, SlotSet, SlotTable};
pub use map::{
    ClusterMap, CommitRule, DEFAULT_DATABASE, Database, DirectoryId, GroupPlan, Leaving,
    MAP_LEN_MAX, NODE_REPLICAS_MAX, NodeEntry, Placement, Recovery, Route, SlotMove,
};
