//! The operations that only a replicated store has.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::runtime::block_on;
use strandline_node::{MemberRole, NodeId};

use crate::roles::replica::ReplicatedLog;
use crate::roles::replica::host::Host;
use crate::store::Store;
use crate::upkeep::monitor::cluster::down_members;
use crate::{Db, Position, Result, Snapshot};

/// The Raft group behind a replicated [`Db`]: its members and its leader.
///
/// The handle is cheap to clone, and keeps the store open. Besides the errors that they name, its
/// methods fail like a write to a [`Keyspace`](crate::Keyspace#errors).
#[derive(Clone)]
pub struct Group(Arc<Store>);

/// A group as one node sees it. The values are at most 10 ms old.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The group's number within its cluster, which also names its directory.
    pub id: u64,
    /// The id of this node. The cluster assigns it when the node first joins.
    pub node: u64,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// The node that [should lead](Group::set_preferred_leader) while it is healthy, if any.
    pub preferred_leader: Option<u64>,
    /// The Raft term, which rises with every election.
    pub term: u64,
    /// The nodes that vote, including witnesses, in ascending order.
    pub voters: Vec<u64>,
    /// The nodes that are still catching up.
    pub learners: Vec<u64>,
    /// The voters and learners that this node does not hear, in ascending order. A node is listed
    /// within a second of its failure.
    pub down: Vec<u64>,
    /// The id and the `HOST:PORT` of each node of the cluster, in ascending order of ids. This
    /// includes nodes that are down or not in this group. It is empty if this node is fenced.
    pub addresses: Vec<(u64, String)>,
    /// The last commit that this node has applied.
    pub applied: Position,
    /// Whether this node is copying a snapshot, because no log has the commits that it lacks.
    pub is_receiving_snapshot: bool,
    /// Why this node cannot install such a snapshot, and what to do. It keeps trying, with pauses
    /// of up to 1,024 election timeouts, and this is `None` again once it has succeeded.
    pub snapshot_failure: Option<String>,
    /// On the leader, each other member and the bytes of log that it lacks.
    pub lag_bytes: Vec<(u64, u64)>,
    /// The active [cluster version](Group::raise_cluster_version), unless this node is fenced.
    pub cluster_version: Option<u32>,
    /// The error that has stopped this replica, if any. After an error of the disk, it resumes
    /// by itself within a minute of the error's end.
    pub failure: Option<String>,
    /// The running nodes that cannot run the commands of a [`Machine`](crate::Machine), each with the
    /// reason. They pass the leadership on if another node can run more. A node is listed until it
    /// registers a machine, its stalled command ends, or five minutes have passed without a failure.
    pub impaired: Vec<(u64, String)>,
    /// The nodes that have stopped with [`Error::Diverged`](crate::Error::Diverged), in any store of
    /// the cluster, and the description of each conflict.
    pub diverged: Vec<(u64, String)>,
    /// The running nodes whose clocks differ from [the store's time](crate::Transaction::now) by
    /// more than a second, each with the milliseconds by which it is ahead, or behind if they are
    /// negative. They do no harm while they are a minority. The list is up to a second old.
    pub wrong_clocks: Vec<(u64, i64)>,
    /// With TLS, the earliest expiry among the certificates that this node uses: those of its chain
    /// and of all its authorities. Replace the files before then.
    pub certificate_expiry: Option<std::time::SystemTime>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Group").finish_non_exhaustive()
    }
}

impl Store {
    /// Returns this node's replica, if the store is replicated. This works on a closed store too.
    pub(crate) fn replica(&self) -> Option<&ReplicatedLog> {
        self.lasting_writer()?.role().replica()
    }
}

impl Db {
    /// Returns the group of a replicated store, or `None` if the store is local. Needs the feature
    /// `replicated`.
    pub fn group(&self) -> Option<Group> {
        self.store().replica().map(|_| Group(Arc::clone(self.store())))
    }
}

impl Group {
    fn replica(&self) -> Result<&ReplicatedLog> {
        self.0.lifecycle().check()?;
        Ok(self.0.replica().expect("only a replicated store has a group"))
    }

    /// Returns the leader, the members and this node's progress.
    pub fn status(&self) -> Result<Status> {
        let host = self.replica()?.real_host()?;
        let status = host.group().status();
        let raft = status.cluster.expect("the group is replicated").replica;
        let members = |are_learners: bool| {
            let members = raft.membership.members.iter();
            let chosen =
                members.filter(|member| (member.role == MemberRole::Learner) == are_learners);
            let mut nodes: Vec<_> = chosen.map(|member| NodeId::hosting(member.id).0).collect();
            nodes.sort_unstable();
            nodes
        };

        let map = host.node().map();
        let nodes = map.iter().flat_map(|map| &map.nodes);
        let addresses = nodes.map(|(id, node)| (id.0, node.peer_address.clone())).collect();

        let peers = raft.peers.iter();
        let impaired = self.replica()?.handler().health.impaired(host.id());
        let wrong_clocks = host.group().wrong_clocks().into_iter();
        let no_room = raft.lacks_room.then(|| {
            "the leader's snapshot or an ingestion does not fit on this node's disk; free space"
                .into()
        });
        Ok(Status {
            id: host.group().id().0,
            node: host.node().id().0,
            leader: status.leader.map(|leader| leader.0),
            preferred_leader: host.group().preferred_leader().map(|node| node.0),
            term: raft.term.0,
            voters: members(false),
            learners: members(true),
            down: down_members(host.node(), &raft),
            addresses,
            applied: self.0.positions().of(status.applied),
            is_receiving_snapshot: raft.receiving.is_some(),
            snapshot_failure: raft.snapshot_failure.clone().or(no_room),
            lag_bytes: peers.map(|peer| (NodeId::hosting(peer.id).0, peer.lag_bytes)).collect(),
            cluster_version: map.map(|map| map.formats.active.0),
            failure: host.failure().map(|error| error.to_string()),
            impaired: impaired.into_iter().map(|(id, reason)| (id.0, reason)).collect(),
            diverged: host.node().diverged().into_iter().map(|(id, text)| (id.0, text)).collect(),
            wrong_clocks: wrong_clocks.map(|wrong| (wrong.node.0, wrong.ahead_ms)).collect(),
            certificate_expiry: host.node().certificate_expiry(),
        })
    }

    /// Returns a snapshot with every write that was acknowledged more than `max_age` ago. Repeated
    /// calls normally need no round trip, unlike [`Db::snapshot`]. It may lack any later write, even
    /// one of this `Db`.
    pub fn stale_snapshot(&self, max_age: Duration) -> Result<Snapshot> {
        self.0.writer()?.machine().check_outside_command()?;
        if let Some(snapshot) = Snapshot::in_closure(&self.0) {
            return Ok(snapshot);
        }
        if let Some(view) = self.replica()?.host().earlier_view(max_age) {
            return Ok(Snapshot::new(Arc::clone(&self.0), Ok(view)));
        }

        self.replica()?.catch_up_within(max_age)?;
        Ok(Snapshot::new(Arc::clone(&self.0), Ok(Arc::new(self.0.engine()?.view()))))
    }

    /// Removes another node from this group. Once it is in no group, the node leaves the cluster,
    /// and its id cannot be used again. Its requests and feeds fail with [`Error::Removed`](crate::Error::Removed).
    /// [`Status::addresses`] has the id that belongs to an address.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::Error::InvalidArgument) if the group would lose its running majority or
    /// its last spare copy.
    /// After [`Unknown`](crate::Error::Unknown) the cluster may still finish the work; call again to
    /// keep waiting.
    pub fn remove_node(&self, id: u64) -> Result<()> {
        Ok(self.replica()?.real_host()?.group().remove_node(NodeId(id), false)?)
    }

    /// Like [`remove_node`](Self::remove_node), but refuses only to remove the last copy.
    pub fn force_remove_node(&self, id: u64) -> Result<()> {
        Ok(self.replica()?.real_host()?.group().remove_node(NodeId(id), true)?)
    }

    /// Ends a rolling upgrade: lets all stores of the cluster use the formats of the release that its
    /// nodes now run. Returns the cluster version. If it has risen, no node can be rolled back.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::Error::InvalidArgument) names a node that is down or has an older
    /// release than another. After [`Unknown`](crate::Error::Unknown), call again.
    pub fn raise_cluster_version(&self) -> Result<u32> {
        // The node has its own timeouts.
        let raised =
            block_on(Duration::MAX, self.replica()?.real_host()?.node().raise_cluster_version());
        Ok(raised.ok_or(crate::Error::Unknown)??.0)
    }

    /// Makes `node` the leader whenever it is healthy, or with `None` lets any node lead. Call this
    /// on any node. The cluster stores one choice for each store, and the last call wins. It lasts
    /// through restarts, until that node is removed or the leadership is
    /// [transferred](Self::transfer_leadership) to another.
    ///
    /// The call returns once the choice is stored. A leader hands over when it has led for 20
    /// election timeouts and `node` is a voter that has caught up, whose disk is neither full nor
    /// slow. A node that keeps losing the leadership must first stay healthy for 15 s to 8 minutes.
    ///
    /// ```
    /// # use strandline::{Db, replicated::NodeOptions};
    /// # let dir = tempfile::tempdir()?;
    /// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    /// # let node = NodeOptions::new(&address, &address).init(true);
    /// # let db = Db::options().replicated(node).open(&dir)?;
    /// let group = db.group().expect("the store is replicated");
    /// let own = group.status()?.node;
    /// group.set_preferred_leader(Some(own))?;
    /// assert_eq!(group.status()?.preferred_leader, Some(own));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::Error::InvalidArgument) if `node` is a witness or is not in this
    /// group. After [`Unknown`](crate::Error::Unknown), call again.
    pub fn set_preferred_leader(&self, node: Option<u64>) -> Result<()> {
        Ok(self.replica()?.real_host()?.group().set_preferred_leader(node.map(NodeId))?)
    }

    /// Makes the voter `to` the leader without losing a write. Call this on the leader. If the
    /// store has a [preferred leader](Self::set_preferred_leader), `to` takes its place, so that
    /// the transfer is not undone.
    ///
    /// # Errors
    ///
    /// On another node, [`Error::Unavailable`](crate::Error::Unavailable) names the leader. After
    /// [`Unknown`](crate::Error::Unknown), the leader, the preferred leader or both may have
    /// changed.
    pub fn transfer_leadership(&self, to: u64) -> Result<()> {
        Ok(self.replica()?.real_host()?.group().transfer_leadership(NodeId(to))?)
    }
}
