//! [`MapChange`]: the edits that lead from one version of the map to the next.
//!
//! `ClusterMap::apply` is a pure function from a map and a change to the next map, which a node
//! then proposes with Paxos. If another proposal wins, the node applies its change again to the
//! winning version, which may already contain it. Every change must therefore be idempotent. A
//! change may also take effect many versions after it was requested, so it must carry the
//! conditions on which it relies.

mod databases;
mod groups;
pub(super) mod in_sync;
mod nodes;
mod replicas;
mod roles;
mod rules;
mod slots;

use std::collections::{BTreeMap, BTreeSet};

use self::in_sync::{InSyncChange, ModeChange};
use super::planner::Step;
use super::{
    ClusterMap, ClusterVersion, DirectoryId, LAYOUT_LEN_MAX, MAP_LEN_MAX, MoveIntent, NodeEntry,
    Placement, Rules, SlotSet,
};
use crate::ReplicaId;
use crate::cluster::nodes::NodeInfo;
use crate::ids::{GroupId, LogId, NodeId};

pub use databases::{DATABASES_MAX, DatabaseChange};
pub use roles::RoleChange;
pub use rules::{RuleChange, RuleStep};

/// An idempotent edit of the [`ClusterMap`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapChange {
    /// Creates, drops or configures a database.
    Database(DatabaseChange),
    /// Changes the role of a node in a sharded database.
    Role(RoleChange),
    /// Spreads or gathers the keys with a prefix.
    Rule(RuleChange),
    /// Updates a database's prefix rules from those that its home group has reached; see
    /// [`Database::rules_after`](super::Database::rules_after).
    FollowHome {
        /// The name of the database.
        database: String,
        /// The rules in the home's log, with the version of the last ones that it has seen.
        held: Rules,
    },
    /// Replaces [`ClusterMap::users`], unless they have changed since they were read.
    SetUsers {
        /// The users that were read.
        before: Vec<u8>,
        /// The new users.
        after: Vec<u8>,
    },

    /// Adds a node without replicas. It is refused if another node has the id or an address.
    AddNode {
        /// The node. A new id must be higher than all that were used before.
        id: NodeId,
        /// The node's entry. An empty name is replaced by one that derives from the id.
        entry: NodeEntry,
    },
    /// Removes a node that has no replicas. Its id cannot be used again.
    RemoveNode(NodeId),
    /// Adds a node as [`AddNode`](Self::AddNode) does. If the default database is one group, the
    /// node also gets a replica of it.
    AddMember(NodeInfo),
    /// Starts to remove a node. It is [drained](Self::Drain), and gives up its replica of an
    /// unsharded default database. Once it has no replicas, the planner removes it from the map,
    /// and so does a repetition of this change.
    RemoveMember {
        /// The node.
        node: NodeId,
        /// Whether to go ahead if a group would lose its running majority or its last spare copy.
        is_forced: bool,
    },
    /// Cancels the removal of a node that has not left yet.
    KeepMember(NodeId),
    /// Records the addresses that a node announces.
    MoveNode {
        /// The node.
        id: NodeId,
        /// Its `HOST:PORT` for clients.
        address: String,
        /// Its `HOST:PORT` for the other nodes.
        peer_address: String,
    },
    /// Gives a listed node a replica of one group, which then wants one copy more.
    JoinGroup(GroupId, NodeId),
    /// Removes a node's replica of one group, which then wants one copy less.
    LeaveGroup {
        /// The group.
        group: GroupId,
        /// The node.
        node: NodeId,
        /// As for [`RemoveMember`](Self::RemoveMember).
        is_forced: bool,
    },
    /// Records a node's current directory, which makes the node eligible as an acceptor.
    RegisterDirectory {
        /// The node.
        node: NodeId,
        /// Its directory.
        directory: DirectoryId,
    },
    /// Replaces the acceptors that the proposer suspects, if other nodes are available.
    ReviewAcceptors,
    /// Requires the newest cluster version that these running nodes support. It is refused unless
    /// they are all nodes, and all support that version.
    RequireVersion(BTreeMap<NodeId, ClusterVersion>),
    /// Allows the formats of a cluster version. Every node must have saved a map that requires it.
    ActivateVersion(ClusterVersion),
    /// Requires and activates a cluster version at once. No program that lacks it may be able to
    /// connect.
    AdoptVersion(ClusterVersion),

    /// Changes the route, the commit rule or the minimum of replicas in sync.
    SetMode(ModeChange),
    /// Changes [`ClusterMap::balancing`]. A field that is `None` keeps its value.
    SetBalancing {
        /// The number of groups that each node leads in a sharded database.
        groups_per_node: Option<u8>,
        /// How long a node must be down before its replicas are rebuilt, or 0 for never.
        rebuild_after_ms: Option<u64>,
    },
    /// Replaces a group's in-sync set. Only the group's leader may request this.
    SetInSync {
        /// The group.
        group: GroupId,
        /// The new set, and the conditions under which it applies.
        change: InSyncChange,
    },

    /// Starts or stops moving all replicas and slots off a node. The planner removes the node from
    /// the cluster when it has none left.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether it should be drained.
        is_draining: bool,
    },
    /// Carries out a step of the planner.
    Planned {
        /// The change has no effect unless this is still the map's version.
        version: u64,
        /// The step.
        step: Step,
    },

    /// Places a replica with a new id at the end of a group, unless the node already has one.
    AddReplica {
        /// The group.
        group: GroupId,
        /// The node. Its replica is a witness if the node is one.
        node: NodeId,
    },
    /// Gives a placement to an empty directory on its node. If another directory had it, that one
    /// is taken to be lost, and the placement gets a new replica id.
    BindReplica {
        /// The group.
        group: GroupId,
        /// The placement as the proposer saw it. Nothing happens if it has changed since.
        placement: Placement,
        /// The empty directory.
        directory: DirectoryId,
    },
    /// Records that a leaving replica is out of Raft's membership, so that it can be deleted.
    ReplicaLeft {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Changes a group's preferred leader.
    PreferLeader {
        /// The group.
        group: GroupId,
        /// The node that should lead.
        node: NodeId,
        /// The change has no effect unless this is the current preference.
        instead_of: Option<NodeId>,
    },
    /// Sets or removes a group's preferred leader, whatever it was before.
    SetPreferredLeader {
        /// The group.
        group: GroupId,
        /// The node that should lead, if any.
        node: Option<NodeId>,
    },
    /// Rebuilds a group that has lost its majority from one survivor's log. Entries that this log
    /// lacks are lost. All replicas get new ids, which fences the ones that are not named here.
    RecoverGroup {
        /// The group.
        group: GroupId,
        /// The survivor with the most up-to-date log.
        seed: Placement,
        /// The last entry of that log.
        last: LogId,
        /// The other survivors, which keep their data.
        others: Vec<Placement>,
    },
    /// Removes a group's placement on a node. Its replica leaves when the leader has removed it.
    RemoveReplica {
        /// The group.
        group: GroupId,
        /// The node.
        node: NodeId,
    },

    /// Starts to move slots between two groups of a divided database. It has no effect if the same
    /// move is in progress, or if the slots already belong to `to`.
    StartMove {
        /// The slots, which must not be part of another move.
        slots: SlotSet,
        /// The group that has them all.
        from: GroupId,
        /// The group that should receive them.
        to: GroupId,
    },
    /// Like `StartMove`, but the move is [promised](crate::cluster::MoveIntent::Promised), and the
    /// slots may join an earlier promised move that is still waiting for its turn. This also turns
    /// off the balancing of the database, which would move the slots back.
    PromiseMove {
        /// The slots, which must not be part of another move.
        slots: SlotSet,
        /// The group that has them all.
        from: GroupId,
        /// The group that should receive them.
        to: GroupId,
    },
    /// Asks for the slot move with this id to be abandoned. The move may complete anyway.
    CancelMove(u64),
    /// Removes a move whose outcome is in the source's log.
    EndMove {
        /// The move.
        id: u64,
        /// Whether the slots now belong to the target.
        has_moved: bool,
    },
}

/// Why a change of the map was refused. The map is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MapError {
    /// The node is not in the map.
    #[error("node {0} does not belong to this cluster")]
    UnknownNode(NodeId),
    /// The group is not in the map.
    #[error("group {0} does not exist")]
    UnknownGroup(GroupId),
    /// The database is not in the map.
    #[error("database {0} does not exist")]
    UnknownDatabase(String),
    /// The map would exceed [`LAYOUT_LEN_MAX`] or [`MAP_LEN_MAX`].
    #[error("the cluster map would become too large; remove nodes or databases first")]
    TooLarge,
    /// The change contradicts the map. The text says how, and what to do.
    #[error("{0}")]
    Invalid(String),
}

fn invalid<T>(reason: impl Into<String>) -> Result<T, MapError> {
    Err(MapError::Invalid(reason.into()))
}

impl MapChange {
    /// Returns the change that adds `node`.
    pub fn add_node(node: &NodeInfo) -> MapChange {
        MapChange::AddNode { id: node.id, entry: NodeEntry::unnamed(node) }
    }

    /// Whether a full map may refuse the change, because no removal or repair needs it.
    fn is_addition(&self) -> bool {
        matches!(
            self,
            MapChange::AddNode { .. }
                | MapChange::AddMember(_)
                | MapChange::Database(DatabaseChange::Create { .. })
                | MapChange::Rule(RuleChange { step: RuleStep::Try { .. }, .. })
                | MapChange::StartMove { .. }
                | MapChange::PromiseMove { .. }
        )
    }
}

impl ClusterMap {
    /// Returns the next version, or `None` if this one already contains the change.
    ///
    /// # Errors
    ///
    /// [`MapError`] if the change contradicts this version.
    pub fn apply(&self, change: &MapChange) -> Result<Option<ClusterMap>, MapError> {
        self.apply_avoiding(change, &BTreeSet::new())
    }

    /// Like [`apply`](Self::apply), but avoids the `suspected` nodes as the next acceptors.
    pub(super) fn apply_avoiding(
        &self,
        change: &MapChange,
        suspected: &BTreeSet<NodeId>,
    ) -> Result<Option<ClusterMap>, MapError> {
        // An edit sees the number of the version that it creates.
        let mut next = ClusterMap { version: self.version + 1, ..self.clone() };
        next.edit(change, suspected)?;
        // Compare without the version, to see whether the edit has changed anything.
        next.version = self.version;
        if next == *self {
            return Ok(None);
        }

        // Directories may still exist that have the old ids, or data in the newer formats.
        assert!(
            next.last_node >= self.last_node && next.last_group >= self.last_group,
            "the id of a node or a group is never used again"
        );
        assert!(
            next.formats.required >= self.formats.required
                && next.formats.active >= self.formats.active,
            "the cluster version never falls"
        );

        groups::check_replica_counts(&next)?;
        next.version += 1;
        next.acceptors = next.choose_acceptors(suspected);
        let room =
            if change.is_addition() { LAYOUT_LEN_MAX + next.users.len() } else { usize::MAX };
        match postcard::to_vec(&next) {
            Ok(bytes) if bytes.len() <= room.min(MAP_LEN_MAX) => Ok(Some(next)),
            _ => Err(MapError::TooLarge),
        }
    }

    /// Edits a copy of the map, which is discarded after an error.
    fn edit(&mut self, change: &MapChange, suspected: &BTreeSet<NodeId>) -> Result<(), MapError> {
        match change {
            MapChange::Database(change) => databases::edit(self, change),
            MapChange::Role(change) => roles::edit(self, change),
            MapChange::Rule(change) => rules::edit(self, change),
            MapChange::FollowHome { database, held } => rules::follow_home(self, database, held),
            MapChange::SetUsers { before, after } if [before, after].contains(&&self.users) => {
                self.users.clone_from(after);
                Ok(())
            }
            MapChange::SetUsers { .. } => {
                invalid("the users were changed at the same time; try again")
            }

            MapChange::AddNode { id, entry } => nodes::add(self, *id, entry),
            MapChange::RemoveNode(id) => nodes::remove(self, *id),
            MapChange::AddMember(node) => nodes::add_member(self, node),
            MapChange::RemoveMember { node, is_forced } => {
                nodes::remove_member(self, *node, *is_forced, suspected)
            }
            MapChange::KeepMember(id) => nodes::keep_member(self, *id),
            MapChange::MoveNode { id, address, peer_address } => {
                nodes::relocate(self, *id, address, peer_address)
            }
            MapChange::JoinGroup(group, id) => nodes::join_group(self, *group, *id),
            MapChange::LeaveGroup { group, node, is_forced } => {
                if !is_forced {
                    nodes::check_spare(self, *group, *node, None, suspected)?;
                }
                nodes::leave_group(self, *group, *node)
            }
            MapChange::RegisterDirectory { node, directory } => {
                self.node_mut(*node).map(|node| node.directory = Some(*directory))
            }
            MapChange::ReviewAcceptors => {
                self.acceptors = self.choose_acceptors(suspected);
                Ok(())
            }
            MapChange::RequireVersion(running) => self.require_version(running),
            MapChange::ActivateVersion(version) => {
                self.formats.active = (*version).clamp(self.formats.active, self.formats.required);
                Ok(())
            }
            MapChange::AdoptVersion(version) => {
                self.adopt_version(*version);
                Ok(())
            }

            MapChange::SetMode(change) => in_sync::set_mode(self, change),
            MapChange::SetBalancing { groups_per_node, rebuild_after_ms } => {
                groups::set_balancing(self, *groups_per_node, *rebuild_after_ms)
            }
            MapChange::SetInSync { group, change } => {
                self.plan_mut(*group).map(|plan| plan.set_in_sync(change))
            }

            MapChange::StartMove { slots, from, to } => {
                slots::start(self, slots, *from, *to, MoveIntent::Once)
            }
            MapChange::PromiseMove { slots, from, to } => {
                slots::start(self, slots, *from, *to, MoveIntent::Promised)
            }
            MapChange::CancelMove(id) => {
                slots::cancel(self, *id);
                Ok(())
            }
            MapChange::EndMove { id, has_moved } => {
                slots::end(self, *id, *has_moved);
                Ok(())
            }
            MapChange::Drain { node, is_draining } => {
                groups::drain(self, *node, *is_draining, suspected)
            }
            // `self.version` has already been raised to that of the new map.
            MapChange::Planned { version, step } if version + 1 == self.version => {
                groups::perform(self, step)
            }
            MapChange::Planned { .. } => Ok(()),

            MapChange::AddReplica { group, node } => replicas::add(self, *group, *node),
            MapChange::BindReplica { group, placement, directory } => {
                replicas::bind(self, *group, placement, *directory)
            }
            MapChange::ReplicaLeft { group, replica } => {
                self.plan_mut(*group)?.leaving.remove(replica);
                Ok(())
            }
            MapChange::PreferLeader { group, node, instead_of } => {
                replicas::prefer_leader(self, *group, *node, *instead_of)
            }
            MapChange::SetPreferredLeader { group, node } => {
                replicas::set_preferred_leader(self, *group, *node)
            }
            MapChange::RecoverGroup { group, seed, last, others } => {
                replicas::recover(self, *group, seed, *last, others)
            }
            MapChange::RemoveReplica { group, node } => replicas::remove(self, *group, *node),
        }
    }

    fn node_mut(&mut self, id: NodeId) -> Result<&mut NodeEntry, MapError> {
        self.nodes.get_mut(&id).ok_or(MapError::UnknownNode(id))
    }

    fn plan_mut(&mut self, id: GroupId) -> Result<&mut super::GroupPlan, MapError> {
        self.groups.get_mut(&id).ok_or(MapError::UnknownGroup(id))
    }
}
