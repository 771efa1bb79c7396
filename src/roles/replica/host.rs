//! The interface from a store to the node that runs its replica, which is real or simulated.
//!
//! The proposer submits writes through it, reads use it to wait until the replica is current, and
//! feeds to wait for commits and elections.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use strandline_backup::schedule::Status;
use strandline_backup::{Archiver, REPLICATED, Target};
use strandline_disk::runtime::Wait;
use strandline_engine as engine;
use strandline_engine::{GroupId, Index};
use strandline_node as node;
use strandline_node::{GroupHandle, Node, NodeId, Refusal, Waiter};
use strandline_replication::cluster::ClusterMap;
use strandline_replication::group::{DelayReport, TimeUncertainty};

use super::format::Reply;
use super::window::{WINDOW_SIZE_MAX, WINDOW_SIZE_MIN};
use crate::{Error, Leadership, Result};

/// The Raft node below a store. Most methods stand for those of [`GroupHandle`]. A cluster test
/// replaces the node by a simulated one.
pub(crate) trait Host: Send + Sync {
    /// Returns the node and its group, for what a cluster test does not simulate: the administration
    /// of the cluster, and the nodes' watch over each other.
    fn real(&self) -> Option<&RealHost>;
    /// Returns the id of the node.
    fn id(&self) -> NodeId;
    fn group_id(&self) -> GroupId {
        GroupId::FIRST
    }
    fn is_witness(&self) -> bool {
        false
    }
    /// Returns the map of the cluster, if this node has one.
    fn map(&self) -> Option<Arc<ClusterMap>> {
        None
    }
    /// Returns whether this node leads, and knows that `node` has no replica of the group.
    fn has_left(&self, _node: NodeId) -> bool {
        false
    }
    /// Fetches some entries after `after`, up to `last`, from a node that still has them.
    fn fetch_old_entries(
        &self,
        _after: Index,
        _last: Index,
    ) -> Wait<'static, Result<Vec<Vec<u8>>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
    fn engine(&self) -> &engine::Engine;
    fn now_ms(&self) -> u64;
    /// Returns whether the group has told this replica its time.
    fn knows_time(&self) -> bool {
        true
    }
    /// Returns how wrong that time may be.
    fn time_uncertainty(&self) -> TimeUncertainty {
        TimeUncertainty::default()
    }
    /// Returns the most bytes of this process's writes that may be in flight.
    fn window_size(&self) -> usize {
        window_size_for(self.engine())
    }

    /// Proposes `entries`, and reports the outcome to `waiter`. They are either the opening of a
    /// session, or consecutive writes of which the first has the sequence number `first`.
    fn submit(&self, first: u64, entries: Vec<Vec<u8>>, waiter: Waiter);
    /// Makes the group handle the proposals that were submitted.
    fn flush(&self);
    /// Waits until this node has every write that was acknowledged more than `max_age` ago.
    fn catch_up(&self, max_age: Duration) -> Wait<'_, Result<()>>;

    /// Returns a state that has those writes but may lack later ones, if the host keeps any. A
    /// simulated replica seldom lags, so its snapshots would otherwise never be stale.
    fn earlier_view(&self, _max_age: Duration) -> Option<Arc<engine::View>> {
        None
    }

    /// Completes when more entries may have been applied.
    fn progress(&self) -> Wait<'_>;
    /// Completes when the leader may have changed.
    fn role_change(&self) -> Wait<'_>;
    /// Returns the index up to which this node's log is committed and applied.
    fn committed(&self) -> Result<Index>;
    /// Returns about how many committed entries this node has yet to apply.
    fn apply_backlog(&self) -> u64;
    /// Returns how many voters the group can lose without losing its majority.
    fn spare_voters(&self) -> usize {
        1
    }
    /// Returns the leader, unless the replica has failed for good.
    fn leadership(&self) -> Result<Leadership>;

    /// Returns the delays, such as slow work, that are signs of progress and extend a timeout.
    fn delays(&self) -> DelayReport;
    /// Returns whether an error has stopped the replica.
    fn has_stopped(&self) -> bool;
    fn is_removed(&self) -> bool;
    /// Returns the reason why this replica serves no more requests, if there is one.
    fn failure(&self) -> Option<Error>;
    /// Returns the error that the caller of a refused request gets.
    fn explain(&self, refusal: Refusal) -> Error;

    /// Returns an archiver that backs the group up from this replica.
    fn archiver(
        self: Arc<Self>,
        target: &Target,
        epochs: ReadEpochs,
    ) -> strandline_backup::Result<Archiver>;
    /// Returns the nodes that can back the group up, starting with the responsible one.
    fn backup_candidates(&self) -> Vec<NodeId>;
    /// Tells the other nodes the state of the backups in the target `url`.
    fn publish_backups(&self, url: &str, status: &Status);

    /// Shows a cluster test the outcome that the caller of a write gets.
    fn observe_outcome(&self, _sequence: u64, _outcome: &Result<Reply>) {}

    /// Shows a cluster test that the writes with these sequence numbers have filled the window.
    fn observe_full_window(&self, _sequences: Range<u64>) {}

    /// Shows a cluster test that a call has reached this place in the library. The test may hold
    /// the thread up, or refuse a thread that it does not simulate.
    #[cfg(feature = "simulation")]
    fn observe_call(&self, _place: &'static std::panic::Location<'static>) -> Result<()> {
        Ok(())
    }

    /// Shows a cluster test that a read which may have waited has its data. The test may hold the
    /// thread up.
    #[cfg(feature = "simulation")]
    fn observe_read(&self) {}

    /// Shows a cluster test that a machine was registered, and which replies it can decode.
    #[cfg(feature = "simulation")]
    fn observe_machine(&self, _check_reply: CheckReply) {}

    /// Shows a cluster test a run of a command: the detail of its reply, and the proof of its reads.
    #[cfg(feature = "simulation")]
    fn observe_run(&self, _command: &[u8], _detail: Vec<u8>, _proof: Vec<u8>) {}

    /// Shows a cluster test why this version of the program cannot run a command.
    #[cfg(feature = "simulation")]
    fn observe_outdated(&self, _error: &Error) {}

    /// Returns whether a cluster test wants the next run of a command to be discarded and repeated,
    /// as happens when the log refuses its result.
    #[cfg(feature = "simulation")]
    fn discards_run(&self) -> bool {
        false
    }
}

/// Returns the reason why a machine cannot decode a reply.
#[cfg(feature = "simulation")]
pub(crate) type CheckReply = fn(&[u8]) -> Option<String>;

/// Returns the present epochs of a replica, which give its entries their positions.
pub(crate) type ReadEpochs = Box<dyn Fn() -> engine::Epochs + Send>;

/// Returns the size of the window that the memory budget of `engine` allows.
pub(crate) fn window_size_for(engine: &engine::Engine) -> usize {
    engine.memory_budget().map_or(WINDOW_SIZE_MAX, |budget| {
        budget.buffer_share().clamp(WINDOW_SIZE_MIN, WINDOW_SIZE_MAX)
    })
}

pub(crate) struct RealHost {
    group: GroupHandle,
    node: Node,
    /// Whether the node was opened for this store alone, and closes with it.
    owns_node: bool,
}

impl RealHost {
    pub(crate) fn new(node: Node, group: GroupHandle, owns_node: bool) -> Self {
        Self { group, node, owns_node }
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    pub(crate) fn group(&self) -> &GroupHandle {
        &self.group
    }

    /// Returns the [failure](Host::failure), unless the replica may resume. Feeds outlast that.
    fn lasting_failure(&self) -> Option<Error> {
        let failure = self.failure()?;
        let cluster = self.group.status().cluster.expect("the group is replicated");
        let may_pass =
            matches!(failure, Error::Storage(_)) && (cluster.is_resuming || !cluster.has_stopped);
        (!may_pass).then_some(failure)
    }

    pub(super) fn close(&self) -> Result<()> {
        Ok(if self.owns_node { self.node.close() } else { self.group.close() }?)
    }
}

impl Host for RealHost {
    fn real(&self) -> Option<&RealHost> {
        Some(self)
    }

    fn id(&self) -> NodeId {
        self.node.id()
    }

    fn engine(&self) -> &engine::Engine {
        self.group.engine()
    }

    fn now_ms(&self) -> u64 {
        self.group.now_ms()
    }

    fn knows_time(&self) -> bool {
        self.group.knows_time()
    }

    fn group_id(&self) -> GroupId {
        self.group.id()
    }

    fn is_witness(&self) -> bool {
        self.group.is_witness()
    }

    fn map(&self) -> Option<Arc<ClusterMap>> {
        self.node.map()
    }

    fn has_left(&self, node: NodeId) -> bool {
        let status = self.group.status();
        status.is_leader
            && status.cluster.is_some_and(|own| own.replica.membership.on_node(node).is_none())
            && self.map().is_some_and(|map| !map.hosts(self.group.id(), node))
    }

    fn fetch_old_entries(&self, after: Index, last: Index) -> Wait<'static, Result<Vec<Vec<u8>>>> {
        let node = self.node.clone();
        let group = self.group.id();
        Box::pin(async move { Ok(node.fetch_old_entries(group, after, last).await?) })
    }

    fn archiver(
        self: Arc<Self>,
        target: &Target,
        epochs: ReadEpochs,
    ) -> strandline_backup::Result<Archiver> {
        let Self { node, group, .. } = &*self;
        let no_login = Box::new(|| None);
        node::backup::archiver_with(
            Some(node),
            group,
            node.dir(),
            REPLICATED,
            target,
            no_login,
            epochs,
        )
    }

    fn backup_candidates(&self) -> Vec<NodeId> {
        node::backup::candidates(&self.node, self.group.id())
    }

    fn publish_backups(&self, url: &str, status: &Status) {
        node::backup::publish(&self.node, self.group.id(), url, status);
    }

    fn time_uncertainty(&self) -> TimeUncertainty {
        self.group.time_uncertainty()
    }

    fn submit(&self, _: u64, entries: Vec<Vec<u8>>, waiter: Waiter) {
        let _needs_flush = self.group.submit_owned(entries, waiter);
    }

    fn flush(&self) {
        self.group.flush();
    }

    fn catch_up(&self, max_age: Duration) -> Wait<'_, Result<()>> {
        Box::pin(async move {
            let read = self.group.catch_up_async(max_age).await;
            read.map_err(|error| self.failure().unwrap_or_else(|| error.into()))
        })
    }

    fn progress(&self) -> Wait<'_> {
        Box::pin(self.group.progress())
    }

    fn role_change(&self) -> Wait<'_> {
        Box::pin(self.group.role_change())
    }

    fn committed(&self) -> Result<Index> {
        if self.group.is_witness() {
            return Err(node::Error::from(Refusal::Witness).into());
        }
        self.lasting_failure().map_or_else(|| Ok(self.group.committed_in_log()), Err)
    }

    fn apply_backlog(&self) -> u64 {
        let replica = self.group.status().cluster.expect("the group is replicated").replica;
        replica.committed.0.saturating_sub(replica.applied.0)
    }

    fn spare_voters(&self) -> usize {
        let replica = self.group.status().cluster.expect("the group is replicated").replica;
        replica.membership.voters().len().saturating_sub(1) / 2
    }

    fn leadership(&self) -> Result<Leadership> {
        if let Some(failure) = self.lasting_failure() {
            return Err(failure);
        }

        let status = self.group.status();
        let cluster = status.cluster.expect("the group is replicated");
        if cluster.has_stopped && !cluster.is_resuming {
            return Err(node::Error::from(Refusal::Stopped).into());
        }

        // A witness leads only until a node with data has caught up, and serves nothing.
        let leader = cluster.replica.established_leader();
        Ok(Leadership {
            is_leader: leader == Some(cluster.replica.id) && !self.group.is_witness(),
            leader: leader.map(|leader| NodeId::hosting(leader).0),
            term: cluster.replica.term.0,
        })
    }

    fn delays(&self) -> DelayReport {
        self.group.delays()
    }

    fn has_stopped(&self) -> bool {
        self.group.status().cluster.is_some_and(|cluster| cluster.has_stopped)
    }

    fn is_removed(&self) -> bool {
        self.group.is_removed()
    }

    fn failure(&self) -> Option<Error> {
        if let Some(cause) = self.group.fenced() {
            return Some(node::Error::from(cause.clone()).into());
        }
        if self.group.is_closed() {
            return Some(Error::Closed);
        }
        if self.group.is_removed() {
            return Some(Error::Removed { dir: self.group.id().dir(self.node.dir()) });
        }
        let stopped = |reason| engine::Error::Stopped { reason }.into();
        self.group.failure().map(stopped)
    }

    fn explain(&self, refusal: Refusal) -> Error {
        self.failure().unwrap_or_else(|| self.group.explain(refusal).into())
    }
}
