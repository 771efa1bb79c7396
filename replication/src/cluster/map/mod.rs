//! [`ClusterMap`]: the nodes, databases and groups that a cluster should have.
//!
//! The map states what the cluster should look like. Each group's log holds its actual Raft
//! membership and the slots that it actually owns, and the group's leader changes those to follow
//! the map. A stale map can therefore send a request to the wrong node, but cannot cause a wrong
//! answer.
//!
//! ```text
//! ClusterMap --+-- nodes:     NodeEntry    addresses, zone and role
//!              +-- databases: Database     the group of each slot, and the moves in progress
//!              +-- groups:    GroupPlan    the wanted replicas, each a Placement on one node
//! ```

mod acceptors;
pub(super) mod formats;
mod group_ids;
pub(super) mod rules;
pub(super) mod slots;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::formats::Formats;
use self::rules::Rules;
use self::slots::{SlotSet, SlotTable};
use super::Mode;
use crate::cluster::nodes::{NodeInfo, NodeList};
use crate::ids::{ClusterId, DirectoryId, GroupId, NodeId};
use crate::{ReplicaId, Term};

/// The name of the database that every cluster starts with.
pub const DEFAULT_DATABASE: &str = "default";

/// The longest encoding of a map, in bytes. The server keeps its users below 7 MiB.
pub const MAP_LEN_MAX: usize = 10 << 20;

/// The length, without the users, beyond which nothing can be added to a map. The rest of
/// [`MAP_LEN_MAX`] is a reserve, because a removal or a repair can make a map longer too.
pub const LAYOUT_LEN_MAX: usize = 1 << 20;

/// The most replicas on one node. Each has its own log and about seven threads.
pub const NODE_REPLICAS_MAX: usize = 32;

/// One version of the cluster's configuration. A version never changes once it is chosen.
///
/// ```
/// use strandline_replication::cluster::{ClusterMap, MapChange};
/// use strandline_replication::group::{NodeInfo, NodeList};
///
/// let first = ClusterMap::founding(&NodeList::parse_peers(1, "1=a:7101,2=b:7101,3=c:7101")?);
/// let add = MapChange::add_node(&NodeInfo::parse_peer("4=d:7101")?);
/// let second = first.apply(&add)?.expect("node 4 is new");
/// assert_eq!((second.version, second.nodes.len()), (2, 4));
/// assert_eq!(second.apply(&add)?, None);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The cluster that the map describes.
    pub cluster: ClusterId,
    /// When the cluster was founded, in milliseconds since the Unix epoch. It serves only to decide
    /// which of two clusters stops if both use the same addresses.
    pub founded_ms: u64,
    /// Starts at 1 and grows with every change.
    pub version: u64,
    /// When each recovery from a lost majority forced a version, oldest first, in milliseconds since
    /// the Unix epoch. Versions can be compared only if one such list starts with the other.
    pub recoveries_ms: Vec<u64>,
    /// The Paxos acceptors that decide the next version: one, three or five nodes. Each is named
    /// with its directory, so that a node which has lost its disk, and its promises, no longer
    /// counts.
    pub acceptors: BTreeMap<NodeId, DirectoryId>,
    /// All nodes.
    pub nodes: BTreeMap<NodeId, NodeEntry>,
    /// The nodes that have changed their peer address since they joined.
    pub moved: BTreeSet<NodeId>,
    /// All databases, by name.
    pub databases: BTreeMap<String, Database>,
    /// All replication groups.
    #[serde(with = "group_ids")]
    pub groups: BTreeMap<GroupId, GroupPlan>,
    /// The server's users and settings, after [`USERS_HEADER`]. The bytes contain password hashes,
    /// and must not be displayed.
    #[serde(serialize_with = "serialize_bytes", deserialize_with = "deserialize_bytes")]
    pub users: Vec<u8>,
    /// The highest node id ever used. An unlisted node with a lower id may not join.
    pub last_node: u64,
    /// The highest group id ever used.
    pub last_group: u64,
    /// The highest generation of any replica id. A replica id consists of a node id and a
    /// generation.
    pub last_generation: u32,
    /// The mode of the first group of a new database.
    pub default_mode: Mode,
    /// The settings of the planner.
    pub balancing: Balancing,
    /// The cluster version.
    pub formats: Formats,
}

/// In postcard this is the encoding of a `Vec<u8>`, but megabytes are copied at once and not singly.
fn serialize_bytes<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
    out.serialize_bytes(bytes)
}

fn deserialize_bytes<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
    <&[u8]>::deserialize(input).map(<[u8]>::to_vec)
}

/// The first bytes of [`ClusterMap::users`]. If they are missing, the server has not yet copied the
/// users into the map from the data with which the cluster was founded.
pub const USERS_HEADER: &[u8] = b"SLU2";

/// The settings of automatic repair and balancing, which all nodes share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balancing {
    /// The number of groups that each node leads in a divided database, from 1 to
    /// [`NODE_REPLICAS_MAX`]. The default is 1.
    pub groups_per_node: u8,
    /// How long a node must be down before its replicas are rebuilt on other nodes, or 0 for never.
    /// The default is 10 minutes.
    pub rebuild_after_ms: u64,
}

impl Default for Balancing {
    fn default() -> Self {
        Self { groups_per_node: 1, rebuild_after_ms: 600_000 }
    }
}

/// A node in the map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEntry {
    /// `HOST:PORT` for clients, or an empty string for an embedded node.
    pub address: String,
    /// `HOST:PORT` for the other nodes, over both TCP and UDP.
    pub peer_address: String,
    /// Whether the node's replicas only vote and keep the recent log.
    pub is_witness: bool,
    /// Whether the node holds no replicas.
    pub is_proxy: bool,
    /// The rack or data centre, or an empty string.
    pub zone: String,
    /// Whether the node's replicas are being moved away.
    pub is_draining: bool,
    /// The 40 hexadecimal digits by which Redis Cluster clients know the node.
    pub name: String,
    /// The node that this one follows after `CLUSTER REPLICATE`.
    pub replicates: Option<NodeId>,
    /// The node's current directory, once the node has reported it.
    pub directory: Option<DirectoryId>,
}

/// A set of keys that is stored in one group, or is divided among several by slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    /// Whether it is a Redis Cluster, in which every key has the slot of its hash.
    pub is_sharded: bool,
    /// Whether the planner distributes the slots over the nodes. If not, the operator moves them.
    pub is_balanced: bool,
    /// The number of replicas that each group should have.
    pub copies: u8,
    /// The nodes that may hold its replicas. An empty set allows all nodes.
    pub nodes: BTreeSet<NodeId>,
    /// The group of each slot. An unsharded database starts with all slots in one group, its
    /// *home*.
    pub slots: SlotTable,
    /// The moves in progress.
    pub moves: Vec<SlotMove>,
    /// The prefixes that have slots of their own, if it is not sharded.
    pub rules: Rules,
}

/// A move of slots from one group to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMove {
    /// The version of the map that started the move.
    pub id: u64,
    /// The slots that move.
    pub slots: SlotSet,
    /// The group that owns the slots until the move ends.
    #[serde(with = "group_ids::GroupIdField")]
    pub from: GroupId,
    /// The group that receives the slots.
    #[serde(with = "group_ids::GroupIdField")]
    pub to: GroupId,
    /// How hard the groups try to complete the move.
    pub intent: MoveIntent,
}

/// How hard the groups try to complete a [`SlotMove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveIntent {
    /// The move is tried once. A new leader of the source, for example, abandons it.
    Once,
    /// The move should be abandoned, if that is still possible.
    Cancelled,
    /// A client has been told that the slots will move. An abandoned attempt is therefore repeated
    /// under a new id, until the slots have moved or an operator cancels the move.
    Promised,
}

/// The replicas that a group should have, and how it replicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPlan {
    /// The database to which the group belongs.
    pub database: String,
    /// The wanted replicas, in the order of the chain. A node has at most one.
    pub replicas: Vec<Placement>,
    /// Replicas that are no longer wanted, but may still be in Raft's membership.
    pub leaving: BTreeMap<ReplicaId, Leaving>,
    /// How the group was last rebuilt after it had lost its majority.
    pub recovery: Option<Recovery>,
    /// The group's initial Raft membership.
    pub founders: Vec<ReplicaId>,
    /// The slots that the group owns from the start.
    pub initial_slots: SlotSet,
    /// The node that should lead while it is healthy.
    pub preferred_leader: Option<NodeId>,
    /// The path that entries take from the leader to the other replicas.
    pub route: Route,
    /// The replicas that must hold an entry before it is committed.
    pub commit: CommitRule,
    /// Under [`CommitRule::All`], writes are refused while fewer replicas are in sync.
    pub min_in_sync: u8,
    /// Under [`CommitRule::All`], the replicas that hold every committed entry.
    pub in_sync: BTreeSet<ReplicaId>,
    /// The term of the leader that last changed `in_sync`.
    pub in_sync_term: Term,
    /// Grows with every change of `in_sync`, `in_sync_term` or `commit`.
    pub in_sync_epoch: u64,
    /// While a switch of `commit` to `All` is pending, the version of the map that made it. Once
    /// all replicas have that version, the leader records the first in-sync set, which clears this.
    pub commit_changed_in: Option<u64>,
}

/// A replica that a group should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The replica's id, which also names its node.
    pub replica: ReplicaId,
    /// Whether the replica only votes and keeps the recent log.
    pub is_witness: bool,
    /// The directory to which this id is bound, if any.
    pub directory: Option<DirectoryId>,
}

/// Why a replica is leaving its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Leaving {
    /// Its placement was removed. It keeps working until the leader has removed it too.
    Removed,
    /// Its node has come back with another directory.
    DiskLost,
}

/// The outcome of [`MapChange::RecoverGroup`](super::MapChange::RecoverGroup).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The new id of the survivor from whose log the group continues.
    pub seed: ReplicaId,
    /// The term of the last entry in that log.
    pub last_term: Term,
    /// The index of that entry.
    pub last: u64,
    /// The new id of each survivor, by its old one.
    pub new_ids: BTreeMap<ReplicaId, ReplicaId>,
}

/// The path that entries take from the leader to the other replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Route {
    /// The leader sends each entry to every replica.
    #[default]
    Star,
    /// The leader sends each entry once, and each replica passes it on.
    Chain,
}

/// The replicas that must hold an entry before it is committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CommitRule {
    /// A majority of the voters.
    #[default]
    Majority,
    /// A majority of the voters, and every member of the in-sync set.
    All,
}

impl ClusterMap {
    /// Returns version 1 of an ordinary cluster: one unsharded database, whose group has a replica
    /// on every node. It has no acceptors until it is given
    /// [directories](Self::with_directories).
    pub fn founding(nodes: &NodeList) -> ClusterMap {
        let placement = |node: &NodeInfo| Placement {
            replica: ReplicaId::new(node.id, 0),
            is_witness: node.is_witness,
            directory: None,
        };
        let replicas: Vec<Placement> = nodes.all().map(placement).collect();
        let database = Database {
            copies: u8::try_from(replicas.len()).unwrap_or(u8::MAX),
            slots: SlotTable::single(GroupId::FIRST),
            ..Database::default()
        };
        let plan = GroupPlan { initial_slots: SlotSet::all(), ..GroupPlan::new(replicas) };
        let entry = |node: &NodeInfo| NodeEntry::unnamed(node).named(nodes.cluster, node.id);

        ClusterMap {
            cluster: nodes.cluster,
            founded_ms: 0,
            version: 1,
            recoveries_ms: Vec::new(),
            acceptors: BTreeMap::new(),
            moved: BTreeSet::new(),
            nodes: nodes.all().map(|node| (node.id, entry(node))).collect(),
            databases: BTreeMap::from([(DEFAULT_DATABASE.to_owned(), database)]),
            groups: BTreeMap::from([(GroupId::FIRST, plan)]),
            users: Vec::new(),
            last_node: nodes.all().map(|node| node.id.0).max().unwrap_or(0),
            last_group: GroupId::FIRST.0,
            last_generation: 0,
            default_mode: Mode::default(),
            balancing: Balancing::default(),
            formats: Formats::default(),
        }
    }

    /// Records the directories of the founders in a first map, and chooses its acceptors from them.
    #[must_use]
    pub fn with_directories(
        mut self,
        directories: impl IntoIterator<Item = (NodeId, DirectoryId)>,
    ) -> ClusterMap {
        for (id, directory) in directories {
            self.nodes.entry(id).and_modify(|node| node.directory = Some(directory));
        }
        self.acceptors = self.choose_acceptors(&BTreeSet::new());
        self
    }

    /// Returns the placements on `node`, with their groups.
    pub fn placements_on(&self, node: NodeId) -> impl Iterator<Item = (GroupId, &Placement)> {
        self.groups.iter().filter_map(move |(id, plan)| Some((*id, plan.placement_on(node)?)))
    }

    /// Whether `node` has a replica of `group` that is wanted or is still leaving. Otherwise its
    /// directory for the group can be deleted.
    pub fn hosts(&self, group: GroupId, node: NodeId) -> bool {
        self.groups.get(&group).is_some_and(|plan| {
            plan.placement_on(node).is_some()
                || plan.leaving.keys().any(|replica| NodeId::hosting(*replica) == node)
        })
    }

    /// The number of groups that `node` [hosts](Self::hosts).
    pub fn replica_count(&self, node: NodeId) -> usize {
        self.groups.keys().filter(|group| self.hosts(**group, node)).count()
    }

    /// Returns the groups of the database `name`.
    pub fn groups_of(&self, name: &str) -> impl Iterator<Item = (GroupId, &GroupPlan)> {
        let groups = self.groups.iter().map(|(id, plan)| (*id, plan));
        groups.filter(move |(_, plan)| plan.database == name)
    }

    /// The CRC-32 of the encoded map, by which operators can compare the maps of two nodes.
    pub fn checksum(&self) -> u32 {
        crc32fast::hash(&postcard::to_vec(self).expect("a vector can grow"))
    }

    /// Whether a decoded map keeps the limits on which the code that uses it relies.
    pub(super) fn is_well_formed(&self) -> bool {
        let counters = [self.version, self.last_node, self.last_group];
        counters.iter().all(|counter| *counter < u64::MAX / 2)
            && self.last_generation < u32::MAX
            && self.version > 0
            && self.formats.active <= self.formats.required
            && self.balancing.groups_per_node > 0
            && self.databases.values().all(|database| database.rules.is_well_formed())
            && !self.acceptors.is_empty()
            && self.acceptors.keys().all(|id| self.nodes.contains_key(id))
            && self.nodes.len() <= crate::cluster::nodes::NODES_MAX
    }

    /// Allocates a replica id on `node` that no group has ever used.
    pub(super) fn new_replica_id(&mut self, node: NodeId) -> ReplicaId {
        self.last_generation += 1;
        ReplicaId::new(node, self.last_generation)
    }
}

impl NodeEntry {
    pub(super) fn unnamed(node: &NodeInfo) -> NodeEntry {
        let NodeInfo { address, peer_address, is_witness, .. } = node.clone();
        NodeEntry { address, peer_address, is_witness, ..NodeEntry::default() }
    }

    /// Gives an entry without a name the one that derives from the cluster and the node's id.
    pub(super) fn named(mut self, cluster: ClusterId, id: NodeId) -> NodeEntry {
        if self.name.is_empty() {
            // The id comes first, because tools abbreviate a name to its first digits.
            self.name = format!("{:08x}{:032x}", id.0, cluster.0);
        }
        self
    }

    /// Whether the node can be the preferred leader of a group, which the planner calls its
    /// *owner*.
    pub(super) fn can_own(&self) -> bool {
        !self.is_witness && self.replicates.is_none()
    }

    /// Checks the form of the addresses.
    ///
    /// # Errors
    ///
    /// The [error](super::nodes::Error) says what is wrong with them.
    pub fn check_addresses(&self) -> Result<(), super::nodes::Error> {
        if !self.address.is_empty() {
            super::nodes::check_address(&self.address)?;
        }
        super::nodes::check_address(&self.peer_address)
    }

    /// Returns the entry in the form of a list of nodes.
    pub fn info(&self, id: NodeId) -> NodeInfo {
        let address = self.address.clone();
        let peer_address = self.peer_address.clone();
        NodeInfo { id, address, peer_address, is_witness: self.is_witness }
    }
}

impl GroupPlan {
    /// Creates the plan of a new group of the default database, with `replicas` as its initial Raft
    /// membership.
    pub fn new(replicas: Vec<Placement>) -> GroupPlan {
        GroupPlan {
            database: DEFAULT_DATABASE.to_owned(),
            founders: replicas.iter().map(|placement| placement.replica).collect(),
            replicas,
            min_in_sync: 1,
            ..GroupPlan::default()
        }
    }

    /// Returns the group's placement on `node`.
    pub fn placement_on(&self, node: NodeId) -> Option<&Placement> {
        self.replicas.iter().find(|placement| placement.node() == node)
    }

    /// Whether `replica` has a placement.
    pub fn wants(&self, replica: ReplicaId) -> bool {
        self.replicas.iter().any(|placement| placement.replica == replica)
    }

    /// Whether `replica` has a placement or is leaving. Any other replica is fenced: it neither
    /// votes nor serves.
    pub fn lists(&self, replica: ReplicaId) -> bool {
        self.wants(replica) || self.leaving.contains_key(&replica)
    }
}

impl Placement {
    /// The node that hosts the replica.
    pub fn node(&self) -> NodeId {
        NodeId::hosting(self.replica)
    }
}
