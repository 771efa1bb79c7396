//! The cluster map, and the protocols by which the nodes agree on it and watch each other.
//!
//! The [`ClusterMap`] lists the nodes, the databases and the replicas that each group should have.
//! It is small and rarely changes, so it needs neither a log nor a leader: each version is decided
//! by its own instance of single-decree [`paxos`], which any node may start.
//!
//! ```text
//!   changes, messages, heartbeats, ticks ---> Controller ---> messages, heartbeats, results
//!                                              |   |   |
//!                      the file `cluster-map` <+   |   +> Liveness: up, suspected or down
//!                                                  v
//!                                     each new version of the map
//! ```
//!
//! A [`Controller`] is one node's part in this. It has no clock, thread or socket. The `node` crate
//! drives it with TCP and UDP, and the simulator drives it with a virtual network.
//! The module `controller` explains the rules. A node gets its first map by [`joining`].

mod change;
mod controller;
mod detector;
pub mod joining;
mod map;
pub mod nodes;
pub mod paxos;
pub mod planner;
mod recover;

pub use crate::version::{ClusterVersion, UnsupportedVersion};
pub use change::in_sync::{InSyncChange, Mode, ModeChange};
pub use change::{
    DATABASES_MAX, DatabaseChange, MapChange, MapError, RoleChange, RuleChange, RuleStep,
};
pub use controller::{
    ChangeError, ControlConfig, ControlEffects, ControlInput, Controller, DATAGRAM_PAYLOAD_MAX,
    MAP_FILE, MAP_LOCK_FILE, MESSAGE_LEN_MAX, RoundTrips, check_cluster_version,
    election_timeout_for, group_round_trip,
};
pub use detector::{Health, Leader, Liveness};
pub use map::formats::Formats;
pub use map::rules::{BLOCK_LEN, RULES_MAX, Rule, RuleStage, Rules};
pub use map::slots::{SLOT_COUNT, SlotSet, SlotTable};
pub use map::{
    Balancing, ClusterMap, CommitRule, DEFAULT_DATABASE, Database, GroupPlan, LAYOUT_LEN_MAX,
    Leaving, MAP_LEN_MAX, MoveIntent, NODE_REPLICAS_MAX, NodeEntry, Placement, Recovery, Route,
    SlotMove, USERS_HEADER,
};
pub use recover::{GroupRecovery, NodeReport, RecoveryHistory, RecoveryPlan, Survivor};

pub use crate::ids::DirectoryId;
