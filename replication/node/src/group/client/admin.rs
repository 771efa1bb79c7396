//! Membership changes and leadership transfers that wait until they have taken effect.

use std::time::{Duration, Instant};

use futures_timer::Delay;
use pollster::block_on;
use strandline_replication::cluster::{ChangeError, MapChange};
use strandline_replication::group::{AdminCommand, NodeId};

use crate::sync::until;
use crate::{ClusterStatus, Error, GroupHandle, Result};

/// How long a command is given to take effect before it is sent again. All are idempotent.
const REPEAT_INTERVAL: Duration = Duration::from_millis(50);

impl GroupHandle {
    /// Removes a node from this group. If it is then in no group, it leaves the cluster, and its id
    /// cannot be used again. Call this on any other member. A leader transfers its leadership
    /// first, and the removal waits until a majority of the remaining voters is running.
    ///
    /// # Errors
    ///
    /// [`Error::Map`]. Unless `is_forced`, the removal is refused if the group would lose its running
    /// majority or its last spare copy. With [`ChangeError::Unknown`], the request timeout has passed,
    /// but the cluster may still finish the work; call again to keep waiting.
    pub fn remove_node(&self, id: NodeId, is_forced: bool) -> Result<()> {
        let control = self.control()?;
        block_on(control.change(MapChange::LeaveGroup { group: self.id(), node: id, is_forced }))?;
        self.wait_until(|_| control.map().is_some_and(|map| !map.hosts(self.id(), id)))?;
        self.wait_until(|status| {
            id == status.nodes.own || status.replica.membership.on_node(id).is_none()
        })?;
        if control.map().is_some_and(|map| map.replica_count(id) > 0) {
            return Ok(());
        }

        block_on(control.change(MapChange::RemoveNode(id)))?;
        self.wait_until(|status| id == status.nodes.own || status.nodes.get(id).is_none())
    }

    /// Makes the voter `to` the leader without losing a write. Call this on the leader.
    ///
    /// # Errors
    ///
    /// [`NotLeader`](crate::Refusal::NotLeader) names the leader. [`Error::Unknown`] means that the
    /// transfer did not finish within the request timeout.
    pub fn transfer_leadership(&self, to: NodeId) -> Result<()> {
        self.repeat(&AdminCommand::Transfer(to), |status| {
            status.replica.leader.map(NodeId::hosting) == Some(to)
        })
    }

    fn wait_until(&self, is_done: impl Fn(&ClusterStatus) -> bool) -> Result<()> {
        let began = Instant::now();
        while !self.status().cluster.is_some_and(|status| is_done(&status)) {
            if began.elapsed() > self.request_timeout() {
                return Err(ChangeError::Unknown.into());
            }
            std::thread::sleep(REPEAT_INTERVAL);
        }
        Ok(())
    }

    /// Sends `command` until it has been accepted and `is_done` holds.
    fn repeat(
        &self,
        command: &AdminCommand,
        is_done: impl Fn(&ClusterStatus) -> bool,
    ) -> Result<()> {
        block_on(async {
            let mut deadline = Delay::new(self.request_timeout());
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
                    Err(refusal) if is_late && !was_accepted => return Err(self.explain(refusal)),
                    _ if is_late => return Err(Error::Unknown),
                    _ => {}
                }
            }
        })
    }
}
