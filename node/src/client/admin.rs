//! Membership changes and leadership transfers that wait until they have taken effect.

use std::time::Duration;

use futures_timer::Delay;
use pollster::block_on;
use strandline_replication::MemberRole;
use strandline_replication::group::{AdminCommand, NodeId, NodeInfo, Refusal};

use super::until;
use crate::{ClusterStatus, Error, Group, Result};

/// How long a command is given to take effect before it is sent again. All are idempotent.
const REPEAT_INTERVAL: Duration = Duration::from_millis(50);

impl Group {
    /// Adds a node, written as `ID=HOST:PORT`, waits until it has the data, and makes it a voter. Call
    /// this on the leader, after starting the node with [`join`](crate::NodeOptions::join).
    ///
    /// # Errors
    ///
    /// [`Refusal::NotLeader`] names the leader. [`Refusal::NotReady`] or [`Error::Unknown`] means
    /// that the request timeout has passed; call again to continue.
    pub fn add_node(&self, node: &str) -> Result<()> {
        let node = NodeInfo::parse_peer(node)?;
        let role = |status: &ClusterStatus| {
            let member = status.replica.membership.get(node.id.replica());
            member.filter(|_| !status.replica.is_changing).map(|member| member.role)
        };
        self.repeat(&AdminCommand::Add(node.clone()), |status| {
            role(status).is_some() && status.nodes.get(node.id) == Some(&node)
        })?;
        self.repeat(&AdminCommand::Promote(node.id), |status| {
            role(status).is_some_and(|role| role != MemberRole::Learner)
        })
    }

    /// Removes a node permanently, so that its id cannot be used again. Call this on the leader, which cannot remove itself.
    ///
    /// # Errors
    ///
    /// As for [`add_node`](Self::add_node), and [`Refusal::TooFewNodes`] if no running majority would
    /// remain.
    pub fn remove_node(&self, id: NodeId) -> Result<()> {
        self.repeat(&AdminCommand::Remove { id, force: false }, |status| {
            let replica = &status.replica;
            let is_member = replica.membership.contains(id.replica()) || replica.is_changing;
            !is_member && status.nodes.get(id).is_none()
        })
    }

    /// Makes the voter `to` the leader without losing a write. Call this on the leader.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotLeader`] names the leader. [`Error::Unknown`] means that the transfer did not
    /// finish within the request timeout.
    pub fn transfer_leadership(&self, to: NodeId) -> Result<()> {
        self.repeat(&AdminCommand::Transfer(to), |status| {
            status.replica.leader.map(NodeId::hosting) == Some(to)
        })
    }

    /// Sends `command` until it has been accepted and `is_done` holds.
    fn repeat(
        &self,
        command: &AdminCommand,
        is_done: impl Fn(&ClusterStatus) -> bool,
    ) -> Result<()> {
        block_on(async {
            let mut deadline = Delay::new(self.limits().timeout);
            let mut was_accepted = false;
            loop {
                let result = until(&mut deadline, self.admin(command.clone())).await;
                let result = result.ok_or(Error::Unknown)?;
                was_accepted |= result.is_ok();
                let is_late =
                    until(&mut Delay::new(REPEAT_INTERVAL), &mut deadline).await.is_some();
                if was_accepted && self.status().cluster.is_some_and(|status| is_done(&status)) {
                    return Ok(());
                }
                match result {
                    Err(refusal) if !refusal.is_transient() => return Err(refusal.into()),
                    Err(refusal @ Refusal::NotReady(_)) if is_late => return Err(refusal.into()),
                    Err(refusal) if is_late && !was_accepted => return Err(self.explain(refusal)),
                    _ if is_late => return Err(Error::Unknown),
                    _ => {}
                }
            }
        })
    }
}
