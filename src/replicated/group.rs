//! The operations that only a replicated store has.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::{MemberRole, NodeId};

use super::node::MACHINE_SERVICE;
use crate::raft::applier::machine_in_force;
use crate::raft::format::{Body, MachineId};
use crate::raft::replica::Replica;
use crate::store::Store;
use crate::write::waiting::block_on;
use crate::write::{Action, Write};
use crate::{Db, Error, Position, Result, Snapshot};

/// The Raft group behind a replicated [`Db`]: its members, its leader and its state machine.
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
    /// This node.
    pub node: u64,
    /// The leader, if one is known.
    pub leader: Option<u64>,
    /// The Raft term, which rises with every election.
    pub term: u64,
    /// The nodes that vote, including witnesses, in ascending order.
    pub voters: Vec<u64>,
    /// The nodes that are still catching up.
    pub learners: Vec<u64>,
    /// The last commit that this node has applied.
    pub applied: Position,
    /// On the leader, each other member and the bytes of log that it lacks.
    pub lag_bytes: Vec<(u64, u64)>,
    /// The error that has stopped this replica, if any. Reopen the store once its cause is fixed.
    pub failure: Option<String>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Group").finish_non_exhaustive()
    }
}

impl Db {
    /// Returns the group of a replicated store, or `None` if the store is local.
    pub fn group(&self) -> Option<Group> {
        self.store().is_replicated().then(|| Group(Arc::clone(self.store())))
    }
}

impl Group {
    fn replica(&self) -> Result<&Replica> {
        Ok(self.0.writer()?.replica().expect("only a replicated store has a group"))
    }

    /// Returns the leader, the members and this node's progress.
    pub fn status(&self) -> Result<Status> {
        let replica = self.replica()?;
        let status = replica.group().status();
        let raft = status.cluster.expect("the group is replicated").replica;
        let members = |are_learners: bool| {
            let members = raft.membership.members.iter();
            let chosen =
                members.filter(|member| (member.role == MemberRole::Learner) == are_learners);
            let mut nodes: Vec<_> = chosen.map(|member| NodeId::hosting(member.id).0).collect();
            nodes.sort_unstable();
            nodes
        };

        let peers = raft.peers.iter();
        Ok(Status {
            id: replica.group().id().0,
            node: replica.node().id().0,
            leader: status.leader.map(|leader| leader.0),
            term: raft.term.0,
            voters: members(false),
            learners: members(true),
            applied: Position(status.applied.0),
            lag_bytes: peers.map(|peer| (NodeId::hosting(peer.id).0, peer.lag_bytes)).collect(),
            failure: replica.proposer().failure().map(|error| error.to_string()),
        })
    }

    /// Returns a snapshot with every write that was acknowledged more than `max_age` ago. Repeated
    /// calls normally need no round trip, unlike [`Db::snapshot`].
    pub fn stale_snapshot(&self, max_age: Duration) -> Result<Snapshot> {
        self.replica()?.catch_up(max_age)?;
        Ok(Snapshot::new(Arc::clone(&self.0), Ok(Arc::new(self.0.engine()?.view()))))
    }

    /// Removes another node from this group. Once it is in no group, the node leaves the cluster,
    /// and its id cannot be used again. Its requests and feeds fail with [`Error::Removed`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the group would lose its running majority or its last spare copy.
    /// After [`Error::Unknown`] the cluster may still finish the work; call again to keep waiting.
    pub fn remove_node(&self, id: u64) -> Result<()> {
        Ok(self.replica()?.group().remove_node(NodeId(id), false)?)
    }

    /// Like [`remove_node`](Self::remove_node), but refuses only to remove the last copy.
    pub fn force_remove_node(&self, id: u64) -> Result<()> {
        Ok(self.replica()?.group().remove_node(NodeId(id), true)?)
    }

    /// Makes the voter `to` the leader without losing a write. Call this on the leader.
    ///
    /// # Errors
    ///
    /// On another node, [`Error::Unavailable`] names the leader.
    pub fn transfer_leadership(&self, to: u64) -> Result<()> {
        Ok(self.replica()?.group().transfer_leadership(NodeId(to))?)
    }

    /// Executes `command` exactly once in the group's [`Machine`](super::Machine), and returns its
    /// reply.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the machine has returned an error, or if there is none.
    /// [`Error::MachineMismatch`] if this node's machine lacks the version that is in force.
    /// [`Error::ReplyLost`] if a failover hit a reply of more than 1,000 bytes.
    pub fn execute(&self, command: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        Ok(self.0.commit(self.command(command.as_ref())?)?.reply)
    }

    /// Like [`execute`](Self::execute), but does not block. See
    /// [`Batch::commit_async`](crate::Batch::commit_async).
    pub async fn execute_async(&self, command: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        let command = self.command(command.as_ref())?;
        Ok(self.0.commit_async(command).await?.reply)
    }

    fn command(&self, command: &[u8]) -> Result<Write> {
        let machine = self.replica()?.machine()?.clone();
        Ok(Write::durable(Action::Request(Body::Command { machine, command }.encode())))
    }

    /// Returns the version of the machine that is in force, or `None` before the first command.
    pub fn machine_version(&self) -> Result<Option<u32>> {
        Ok(machine_in_force(&*self.0.view()?)?.map(|machine| machine.newest()))
    }

    /// Puts the newest version of this node's machine in force for all later commands. It cannot be
    /// undone. Calling it again has no effect.
    ///
    /// # Errors
    ///
    /// [`Error::MachineMismatch`] if a member does not implement that version, and
    /// [`Error::Unavailable`] if one does not answer. Witnesses are not asked.
    pub fn upgrade_machine(&self) -> Result<()> {
        let replica = self.replica()?;
        let own = replica.machine()?;
        if self.machine_version()? == Some(own.newest()) {
            return Ok(());
        }

        // The map also lists the members that have not joined yet.
        let (map, group) = (replica.node().map(), replica.group().id());
        let plan = map.as_ref().and_then(|map| map.groups.get(&group));
        for placement in plan.iter().flat_map(|plan| &plan.replicas) {
            if !placement.is_witness {
                check_peer(replica, placement.node(), &own.at_newest())?;
            }
        }
        self.0
            .commit(Write::durable(Action::Request(Body::Upgrade(own.clone()).encode())))
            .map(drop)
    }
}

fn check_peer(replica: &Replica, peer: NodeId, wanted: &MachineId) -> Result<()> {
    let group = replica.group().id().0.to_le_bytes().to_vec();
    let asked = replica.node().request(peer, MACHINE_SERVICE, group);
    let answer = match block_on(replica.proposer().timeout, asked) {
        Some(Ok(answer)) => answer,
        Some(Err(error)) => return Err(Error::Unavailable(format!("node {peer}: {error}"))),
        None => return Err(Error::Unavailable(format!("node {peer} does not answer"))),
    };

    let has = match MachineId::decode(&answer) {
        Ok(machine) if machine.can_execute(wanted) => return Ok(()),
        Ok(machine) => machine.to_string(),
        Err(_) => "no machine".into(),
    };
    Err(Error::MachineMismatch(format!(
        "cannot upgrade to {wanted}, because node {peer} has {has}; update that node first"
    )))
}
