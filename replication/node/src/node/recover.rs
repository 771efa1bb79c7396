//! Recovers a cluster that has lost a majority. [`RecoveryPlan`] holds the logic.
//!
//! 1. The node on which the operator runs the recovery asks every node for the state of its
//!    replicas.
//! 2. From the answers it plans, for each group without a majority, from which surviving copy the
//!    group continues.
//! 3. The operator confirms that exactly the nodes that did not answer are lost.
//! 4. The node records the plan in the cluster map. If a majority of the *acceptors*, the nodes
//!    that decide the map, is lost too, it forces a new map without Paxos.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_replication::cluster::{
    ClusterMap, ControlInput, NodeReport, RecoveryPlan, Survivor,
};
use strandline_replication::group::{NodeId, Refusal};

use super::{Inner, Node};
use crate::group::network::services::service;
use crate::platform::clock::{self, Instant};
use crate::{Error, GroupId, RequestError, Result};

/// How long a node that is starting delays its report until its replicas are open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a group whose files the node has, but whose replica is not running. Reporting without it
/// would make a recovery discard that copy.
fn unopened_group(node: &Node) -> Result<Option<GroupId>> {
    let is_hosted = |id: GroupId| node.map().is_none_or(|map| map.hosts(id, node.id()));
    let status = |id: GroupId| node.hosted(id)?.status().cluster;
    let mut stored = super::host::stored_groups(node)?.into_iter();
    Ok(stored.find(|id| is_hosted(*id) && status(*id).is_none_or(|status| status.has_stopped)))
}

/// Answers a request to [`service::RECOVERY`].
pub(super) async fn serve(node: Weak<Inner>) -> std::result::Result<Vec<u8>, String> {
    let node = Node::upgrade(&node).ok_or_else(|| Refusal::Closed.to_string())?;
    let deadline = Instant::now() + OPEN_TIMEOUT;
    while let Some(id) = unopened_group(&node).map_err(|error| error.to_string())? {
        if Instant::now() > deadline {
            return Err(format!(
                "node {} has files of group {id} that it cannot use at present, and they may hold \
                 the newest writes; wait, or stop that node and name it as lost",
                node.id()
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let groups = node.groups();
    let replicas = groups.iter().filter_map(|(id, group)| {
        let status = group.status().cluster.filter(|status| !status.has_stopped)?;
        Survivor::of(*id, &status.replica, status.nodes.own().is_witness)
    });
    let report = NodeReport {
        directory: node.inner.network.control.directory(),
        map_version: node.map().map_or(0, |map| map.version),
        replicas: replicas.collect(),
    };
    postcard::to_vec(&report).map_err(|error| error.to_string())
}

impl Node {
    /// Asks every node for its state, and returns what [`recover`](Node::recover) would do. Nothing
    /// is changed. A node that does not answer within 10 s counts as lost.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotReady`] if this node has no cluster map, or an older one than another node,
    /// or if a running node has a replica that it cannot open.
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
    /// use strandline_node::{Joining, NodeOptions};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    /// let node = Joining::start(dir.path(), NodeOptions::new(&address, &address)?)?.init()?;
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
        // Ask the nodes again, because one may have returned since the operator saw the plan.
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
            let forced = plan.forced_map(&map, clock::now_ms());
            let forced = forced.map_err(|error| Error::Map(error.into()))?;
            let map = Box::new(forced);
            self.inner.network.control.ask(|token| ControlInput::Force { token, map }).await?;
        } else {
            for change in plan.changes() {
                self.change_map(change).await?;
            }
        }
        Ok(plan)
    }

    /// Collects the reports of all nodes, and returns the plan with the map on which it is based.
    async fn survey(&self) -> Result<(Arc<ClusterMap>, RecoveryPlan)> {
        let not_ready = |reason: &str| Error::Refused(Refusal::NotReady(reason.to_owned()));
        let map = self.map().ok_or_else(|| not_ready("this node is fenced; ask another one"))?;
        let ask = |peer: &NodeId| {
            let node = self.clone();
            let peer = *peer;
            (peer, self.run(async move { node.request(peer, service::RECOVERY, Vec::new()).await }))
        };
        let mut reports = BTreeMap::new();
        // Start all requests before awaiting any, so that the timeouts of lost nodes overlap.
        for (peer, answer) in Vec::from_iter(map.nodes.keys().map(ask)) {
            let bytes = answer.await.map_err(|_| Refusal::Closed)?;
            // The peer is running but cannot report all its replicas. Counting it as lost could
            // discard the newest copy of a group.
            if let Err(RequestError::Failed(reason)) = &bytes {
                return Err(not_ready(reason));
            }
            let report = bytes.ok().and_then(|bytes| postcard::from_bytes(&bytes).ok());
            reports.extend(report.map(|report: NodeReport| (peer, report)));
        }
        // A newer map can have replicas and acceptors that this plan would overlook.
        if reports.values().any(|report| report.map_version > map.version) {
            return Err(not_ready("the cluster map has just changed; try again"));
        }
        let plan = RecoveryPlan::new(&map, &reports);
        Ok((map, plan))
    }
}
