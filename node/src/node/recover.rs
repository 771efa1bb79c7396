//! Recovers a cluster that has lost a majority. [`RecoveryPlan`] holds the logic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use strandline_replication::cluster::{ClusterMap, NodeReport, RecoveryPlan, Survivor};
use strandline_replication::group::{NodeId, Refusal};
use tokio::sync::oneshot;

use super::{Inner, Node, service};
use crate::{Error, Result};

/// Answers a request to [`service::RECOVERY`].
pub(super) async fn serve(node: Weak<Inner>) -> std::result::Result<Vec<u8>, String> {
    let node = Node::upgrade(&node).ok_or_else(|| Refusal::Closed.to_string())?;
    let groups = node.groups();
    let replicas = groups.iter().filter_map(|(id, group)| {
        let status = group.status().cluster.filter(|status| !status.has_stopped)?;
        Survivor::of(*id, &status.replica, status.nodes.own().is_witness)
    });
    let report = NodeReport {
        directory: node.inner.network.control().directory(),
        map_version: node.map().map_or(0, |map| map.version),
        replicas: replicas.collect(),
    };
    postcard::to_stdvec(&report).map_err(|error| error.to_string())
}

impl Node {
    /// Asks every node for its state, and returns what [`recover`](Node::recover) would do. Nothing
    /// is changed. A node that does not answer within 10 s counts as lost.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotReady`] if this node has no cluster map, or an older one than another node.
    pub async fn plan_recovery(&self) -> Result<RecoveryPlan> {
        Ok(self.survey().await?.1)
    }

    /// Brings a cluster back into service after it has lost a majority for good, and returns what
    /// was done. **Acknowledged writes can be lost.** Each group that cannot elect a leader
    /// continues from its most up-to-date surviving copy, and its old members are fenced.
    ///
    /// `lost` confirms the nodes that do not answer. They must stay stopped, or come back empty.
    ///
    /// ```
    /// use strandline_node::{Node, NodeOptions};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    /// let node = Node::open(dir.path(), NodeOptions::new(1, &format!("1={address}"))?)?;
    /// let plan = pollster::block_on(node.plan_recovery())?;
    /// // Show the plan to an operator first.
    /// let done = pollster::block_on(node.recover(&plan.silent))?;
    /// assert!(done.is_empty(), "this cluster has lost nothing");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As for [`plan_recovery`](Node::plan_recovery), [`Error::InvalidInput`] if `lost` differs
    /// from the nodes that do not answer, and [`Error::Map`]. It is safe to call this again.
    pub async fn recover(&self, lost: &BTreeSet<NodeId>) -> Result<RecoveryPlan> {
        let (map, plan) = self.survey().await?;
        if plan.is_empty() {
            return Ok(plan);
        }
        if plan.silent != *lost {
            let list = |ids: &BTreeSet<NodeId>| Vec::from_iter(ids.iter().map(|id| id.0));
            return Err(Error::InvalidInput(format!(
                "the nodes {:?} were confirmed as lost, but the nodes {:?} do not answer; nothing \
                 was changed",
                list(lost),
                list(&plan.silent)
            )));
        }
        tracing::warn!(?plan, "recovering from a lost majority; acknowledged writes may be lost");
        if plan.forces_map {
            let forced = plan.forced_map(&map).map_err(|error| Error::Map(error.into()))?;
            self.force_map(forced).await?;
        } else {
            for change in plan.changes() {
                self.change_map(change).await?;
            }
        }
        Ok(plan)
    }

    async fn survey(&self) -> Result<(Arc<ClusterMap>, RecoveryPlan)> {
        let not_ready = |reason: &str| Error::Refused(Refusal::NotReady(reason.to_owned()));
        let map = self.map().ok_or_else(|| {
            not_ready("this node has no cluster map; ask a node that has kept its data")
        })?;
        let ask = |peer: &NodeId| {
            let (node, peer, (sender, answer)) = (self.clone(), *peer, oneshot::channel());
            self.spawn(async move {
                let _ = sender.send(node.request(peer, service::RECOVERY, Vec::new()).await);
            });
            (peer, answer)
        };
        let mut reports = BTreeMap::new();
        for (peer, answer) in Vec::from_iter(map.nodes.keys().map(ask)) {
            let bytes = answer.await.map_err(|_| Refusal::Closed)?;
            let report = bytes.ok().and_then(|bytes| postcard::from_bytes(&bytes).ok());
            reports.extend(report.map(|report: NodeReport| (peer, report)));
        }
        if reports.values().any(|report| report.map_version > map.version) {
            return Err(not_ready("the cluster map has just changed; try again"));
        }
        let plan = RecoveryPlan::new(&map, &reports);
        Ok((map, plan))
    }
}
