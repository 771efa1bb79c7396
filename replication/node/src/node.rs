//! [`Node`]: one process's membership in a cluster.
//!
//! A node owns what its groups share: the directory, the disk, the connections to the peers, and
//! the cluster map. `Joining` creates it. The application then opens groups on it, either one by
//! one or through `host_groups`, which follows the map.
//!
//! | module | purpose |
//! |---|---|
//! | `host` | opens and deletes replicas as the map says |
//! | `histories` | checks that a removed replica has no committed entry that its group lacks |
//! | `named` | finds or creates a group by its name |
//! | `planner` | repairs and balances the placement of replicas |
//! | `leaders` | measures round trips, for the choice of leaders |
//! | `proposals` | proposes to a group that may have no replica on this node |
//! | `old_entries` | fetches the log that a replica lacks because it began with a snapshot |
//! | `departure` | warns a node before it is removed |
//! | `recover` | recovers from the loss of a majority |
//! | `upkeep` | reports this node's addresses and log positions to its peers |
//! | `layout` | the part of the map that backups keep |

mod departure;
mod histories;
mod host;
pub(crate) mod layout;
mod leaders;
mod named;
mod old_entries;
mod planner;
mod proposals;
mod recover;
mod upkeep;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use strandline_disk::Disk;
use strandline_engine::{KEYSPACE_DEFAULT_NAME, KeyspaceId, keyspace_create_entry, with_reserve};
use strandline_replication::cluster::joining::{Answer, ClusterSettings, Purpose};
use strandline_replication::cluster::{
    ChangeError, ClusterMap, ClusterVersion, ControlInput, Controller, DEFAULT_DATABASE, Health,
    Liveness, MapChange, NODE_REPLICAS_MAX, NodeEntry, RoundTrips,
};
use strandline_replication::group::{
    Application, ClusterId, Failure, GroupConfig, GroupId, GroupMember, NodeId, NodeList, Refusal,
};
use strandline_replication::{Options, Repairs, ReplicaId, SetAside};
use tokio::sync::{oneshot, watch};

use crate::group::network::Network;
use crate::group::network::services::{RequestError, service};
use crate::introduction::Caller;
use crate::platform::clock::{Delay, Instant, Randomness};
use crate::platform::net::Port;
use crate::platform::{disk, thread};
use crate::sync::{lock, until};
use crate::transport::{DatagramStats, link};
use crate::{Error, GroupHandle, GroupOptions, ModeChange, NodeOptions, Result, TICK};
use host::HostThread;

pub use host::{Hosted, check_forgotten_groups};
pub use planner::check_zone;

/// How long [`Node::raise_cluster_version`] waits for all nodes to save the new version.
const ACTIVATION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// The groups that are open on a node.
pub type Groups = Arc<BTreeMap<GroupId, GroupHandle>>;

/// A node of a cluster: its directory, its identity and its connections to the other nodes.
///
/// Clones refer to the same node. A node hosts any number of groups, which share its connections.
/// A group runs until it or the node is closed, or until all handles of both have been dropped.
#[derive(Clone)]
pub struct Node {
    /// Ends the periodic tasks when the application drops its last handle. It is declared first, so
    /// that this happens before `inner` is dropped. It is `None` in the handles that the node's own
    /// tasks use, which would otherwise keep themselves running.
    _upkeep: Option<Arc<upkeep::Upkeep>>,
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Node").field("dir", &self.inner.dir).finish_non_exhaustive()
    }
}

struct Inner {
    dir: PathBuf,
    /// The last known size of each node's disk, so that a silent node does not change the plan.
    disk_bytes: Mutex<BTreeMap<NodeId, u64>>,
    local_address: std::net::SocketAddr,
    nodes: NodeList,
    /// Set by [`Node::hand_over`].
    is_stopping: AtomicBool,
    /// The last version of the map for which the directory was [redundant](Node::is_redundant), or 0.
    redundant_in: AtomicU64,
    groups: watch::Sender<Groups>,
    /// Locked while a group is being opened and while the node is being closed.
    storage: Mutex<Storage>,
    host: Mutex<Option<HostThread>>,
    network: Arc<Network>,
}

#[derive(Debug, Default)]
struct Storage {
    /// Opened with the first group. All logs on it share one background thread.
    disk: Option<Arc<dyn Disk>>,
    is_closed: bool,
}

impl Node {
    /// Starts the node of a directory that has a cluster map.
    pub(crate) fn start(
        dir: &Path,
        options: &NodeOptions,
        caller: Arc<Caller>,
        listener: Port,
        controller: Controller,
    ) -> Result<Node> {
        let own = controller.own();
        let map = controller.map().clone();
        compare_settings(&options.settings, &map);
        if let Some(known) = map.nodes.get(&own) {
            check_role(&options.entry, known)?;
            caller.resume_host(known);
            caller.update(|entry| entry.name.clone_from(&known.name));
        }
        caller.update(|entry| entry.directory = Some(controller.directory()));

        let nodes = NodeList::alone(map.cluster, caller.entry().info(own)).after(&map);
        if !caller.security().is_authenticated() && !nodes.is_loopback() {
            return Err(Error::Unauthenticated);
        }
        let local_address = listener.local_addr().map_err(Error::System)?;
        let network = Network::start(dir, nodes.clone(), listener, caller, controller);
        let network = network.map_err(Error::System)?;
        let inner = Arc::new(Inner {
            dir: dir.to_owned(),
            disk_bytes: Mutex::default(),
            local_address,
            nodes,
            is_stopping: AtomicBool::new(false),
            redundant_in: AtomicU64::new(0),
            groups: watch::Sender::default(),
            storage: Mutex::default(),
            host: Mutex::default(),
            network,
        });
        let upkeep = upkeep::start(&Node { _upkeep: None, inner: inner.clone() });
        let node = Node { _upkeep: Some(Arc::new(upkeep)), inner };

        let weak = node.downgrade();
        node.serve(service::PROPOSE, move |_, request| proposals::serve(weak.clone(), request));
        let weak = node.downgrade();
        node.serve(service::RECOVERY, move |_, _| recover::serve(weak.clone()));
        let weak = node.downgrade();
        node.serve(service::OLD_ENTRIES, move |_, body| old_entries::serve(weak.clone(), body));

        let calls = node.inner.network.calls.clone();
        // Wait for this check, so that a copy of a running node's directory serves no request.
        let _ = thread::block_on(node.run(async move { calls.fence_if_cloned().await }));
        Ok(node)
    }

    /// The address on which this node listens for its peers.
    pub fn local_address(&self) -> std::net::SocketAddr {
        self.inner.local_address
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.inner.nodes.own
    }

    /// The id of this node's cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.nodes.cluster
    }

    /// The node's directory. Each group has its files in `groups/ID` below it.
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Returns why this node has stopped serving, if it has found evidence that its directory must
    /// not be used. Its groups are then closed, and it does not open again, unless the cause is
    /// that its program is too old.
    pub fn fenced(&self) -> Option<&crate::Fence> {
        self.inner.network.control.fenced()
    }

    /// The nodes that have stopped because they hold another history of a group, each with the
    /// description of its [`Conflict`](strandline_replication::Conflict). This node may be one.
    pub fn diverged(&self) -> BTreeMap<NodeId, String> {
        self.inner.network.calls.diverged()
    }

    /// Whether this node is leaving its cluster or has left it, and the groups have confirmed that
    /// they have all committed writes of its replicas. Only then may its directory be deleted. This
    /// needs [`host_groups`](Node::host_groups).
    pub fn is_redundant(&self) -> bool {
        let version = self.inner.redundant_in.load(Ordering::Relaxed);
        self.map().is_some_and(|map| map.version == version)
    }

    /// The newest cluster map that this node knows, or `None` if the node is [fenced](Self::fenced).
    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        self.inner.network.control.map()
    }

    /// Returns a receiver that is notified whenever [`map`](Node::map) changes. It can skip
    /// versions.
    pub fn watch_map(&self) -> watch::Receiver<Option<Arc<ClusterMap>>> {
        self.inner.network.control.watch_map()
    }

    /// Changes the cluster map, and returns a version that contains the change. Any node can do
    /// this while it reaches a majority of the acceptors, directly or through one other node.
    ///
    /// ```
    /// use strandline_node::cluster::MapChange;
    /// use strandline_node::{Joining, NodeInfo, NodeOptions};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    /// let node = Joining::start(dir.path(), NodeOptions::new(&address, &address)?)?.init()?;
    /// let change = MapChange::add_node(&NodeInfo::parse_peer("2=127.0.0.1:1")?);
    /// let map = pollster::block_on(node.change_map(change))?;
    /// assert_eq!((map.version, map.nodes.len()), (2, 2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Map`], after at most 10 s. The change can still take effect only after
    /// [`ChangeError::Unknown`](crate::cluster::ChangeError::Unknown).
    pub async fn change_map(&self, change: MapChange) -> Result<Arc<ClusterMap>> {
        let warned = departure::announce(self, &change).await;
        let changed = self.inner.network.control.change(change).await;
        // After an error that is not a refusal, the removal may still take effect.
        if let Some(warned) = warned
            && matches!(changed, Err(ChangeError::Refused(_)))
        {
            departure::call_off(self, warned);
        }
        Ok(changed?)
    }

    /// Reports that the program enforces the [users](ClusterMap::users) of this version of the map.
    /// A program that relies on [`users_lease_end_us`](Self::users_lease_end_us) calls it for each
    /// map that it sees.
    pub fn set_users_applied(&self, version: u64) {
        self.inner.network.control.step(ControlInput::UsersApplied(version));
    }

    /// The end of this node's lease on the users in the map, on the clock
    /// [`steady_us`](crate::platform::clock::steady_us). Until then, the users that this node has
    /// applied include every change for which [`await_users`](Self::await_users) has returned on
    /// any node. The lease stays about 2 s ahead while the node hears from a majority of the
    /// acceptors.
    pub fn users_lease_end_us(&self) -> u64 {
        self.inner.network.control.lease_end_us()
    }

    /// Waits until every node has applied the users in this node's map, or has lost its lease. That
    /// takes at most 3 s.
    ///
    /// # Errors
    ///
    /// [`Error::Map`] if the node stops, or if too many callers wait.
    pub async fn await_users(&self) -> Result<()> {
        self.inner.network.control.ask(|token| ControlInput::AwaitUsers { token }).await?;
        Ok(())
    }

    /// Changes the route, the commit rule or the minimum of replicas in sync, and blocks until the
    /// cluster map records it. A change to [`CommitRule::All`](crate::CommitRule::All) is complete
    /// once [`ModeStatus::is_commit_pending`](crate::ModeStatus::is_commit_pending) is false.
    ///
    /// ```
    /// use strandline_node::{Joining, ModeChange, NodeOptions, Route};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    /// let node = Joining::start(dir.path(), NodeOptions::new(&address, &address)?)?.init()?;
    /// node.set_mode(ModeChange { route: Some(Route::Chain), ..ModeChange::default() })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As for [`change_map`](Self::change_map).
    pub fn set_mode(&self, change: ModeChange) -> Result<()> {
        thread::block_on(self.change_map(MapChange::SetMode(change))).map(drop)
    }

    /// Raises the cluster version to the newest one that the nodes support, and returns it once it
    /// is active. Older programs can then no longer be used.
    ///
    /// # Errors
    ///
    /// As for [`change_map`](Self::change_map), after at most 20 s. It is refused while a node is
    /// silent or has an older program than another.
    pub async fn raise_cluster_version(&self) -> Result<ClusterVersion> {
        let raised = self.inner.network.control.ask(|token| ControlInput::RaiseVersion { token });
        let version = raised.await?.formats.required;

        let mut maps = self.watch_map();
        let is_active =
            maps.wait_for(|map| map.as_ref().is_some_and(|map| map.formats.active >= version));
        match until(&mut Delay::new(ACTIVATION_TIMEOUT), is_active).await {
            Some(Ok(_)) => Ok(version),
            _ => Err(ChangeError::Unknown.into()),
        }
    }

    /// This node's view of which nodes are alive, and of which node leads each group.
    pub fn liveness(&self) -> Arc<Liveness> {
        self.inner.network.control.liveness()
    }

    /// Returns a receiver that is notified whenever [`liveness`](Node::liveness) changes.
    pub fn watch_liveness(&self) -> watch::Receiver<Arc<Liveness>> {
        self.inner.network.control.watch_liveness()
    }

    /// For each peer whose heartbeats arrive, the shortest round-trip time in about the last
    /// second.
    pub fn round_trips(&self) -> Arc<RoundTrips> {
        self.inner.network.control.round_trips()
    }

    /// The peers to which this node cannot connect because a setting such as the cluster name or
    /// the secret differs, each with a description of the difference.
    pub fn mismatches(&self) -> BTreeMap<NodeId, String> {
        self.inner.network.peers.mismatches()
    }

    /// The error that keeps this node from connecting to a peer, while it lacks file descriptors.
    pub fn lack_of_descriptors(&self) -> Option<String> {
        self.inner.network.peers.lack_of_descriptors()
    }

    /// Why this node cannot save its cluster map at present, if that is so. It then takes no part
    /// in changes of the map.
    pub fn map_save_failure(&self) -> Option<String> {
        self.inner.network.control.save_failure()
    }

    /// The earliest expiry among the certificates of the node's chain and of its authorities, or
    /// `None` without TLS.
    pub fn certificate_expiry(&self) -> Option<std::time::SystemTime> {
        let expires_s = self.inner.network.peers.certificate_expiry_s()?;
        std::time::UNIX_EPOCH.checked_add(std::time::Duration::from_secs(expires_s))
    }

    /// The counts of the heartbeat datagrams that were sent, accepted and rejected.
    pub fn datagram_stats(&self) -> DatagramStats {
        self.inner.network.peers.datagram_stats()
    }

    /// Opens or creates the cluster's first group. All nodes must run the same machine. If
    /// `options.db.group` names another group, that one must be in the cluster map. A new replica
    /// takes part once the cluster map has given it an id. After an error of the disk, it
    /// [resumes](Options::resumes) by itself.
    ///
    /// # Errors
    ///
    /// [`Error::WrongDirectory`] if the directory belongs to another node or cluster,
    /// [`Error::InvalidInput`] if the group is already open or the machine's
    /// [keyspaces](Application::keyspaces) are invalid, and storage errors.
    pub fn group(
        &self,
        options: GroupOptions,
        machine: impl Application + 'static,
    ) -> Result<GroupHandle> {
        self.open_group(&options, Box::new(machine), true)
    }

    /// Like [`group`](Node::group), for one of several independent groups on the same nodes. The
    /// first call in a cluster creates the group with a replica on every node, and a node that has
    /// joined later adds its own. Both need a majority. Every node must open the group.
    ///
    /// A name starts with a letter and has up to 64 letters, digits, hyphens and underscores. Each
    /// group has its own caches, unless the options share a
    /// [`MemoryBudget`](strandline_engine::MemoryBudget). A node can open 32 groups.
    ///
    /// # Errors
    ///
    /// [`Error::Map`] if the name is invalid or the group cannot be created within the request
    /// timeout. Otherwise as for [`group`](Node::group).
    pub fn named_group(
        &self,
        name: &str,
        mut options: GroupOptions,
        machine: impl Application + 'static,
    ) -> Result<GroupHandle> {
        let found = named::find_or_create(self, name, options.request_timeout);
        options.db.group = thread::block_on(found)?;
        self.group(options, machine)
    }

    /// Keeps a replica open for each group that the cluster map places on this node, until the node
    /// is closed. The groups of the saved map are open when the call returns.
    ///
    /// `factory` makes the state machine each time that a replica opens. A replica that stops after
    /// an error is reopened alone, unless its machine has panicked. A replica that has left its
    /// group is closed. Its directory is deleted, or renamed to `groups/ID.aside-N` after a missed
    /// recovery. All replicas share the options' memory budget, which is 1 GiB if there is none.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] on a second call. If no group can be opened, the error of the first;
    /// otherwise such errors are logged and the attempt is repeated.
    pub fn host_groups(
        &self,
        options: GroupOptions,
        factory: impl Fn(GroupId, &ClusterMap) -> Hosted + Send + 'static,
    ) -> Result<()> {
        let mut host = lock(&self.inner.host);
        if host.is_some() {
            return Err(Error::InvalidInput("this node already hosts its groups".into()));
        }
        *host = Some(HostThread::start(self, options, Box::new(factory))?);
        Ok(())
    }

    /// Takes part in automatic repair and balancing, until the node is closed. Call this once on
    /// every node, after [`host_groups`](Node::host_groups).
    ///
    /// `slot_bytes` returns the approximate size of each slot that is not empty, for a group that
    /// this node leads. It must not block. The result matters only for sharded databases.
    ///
    /// `zone` is this node's rack or data centre. The copies of a group are placed in different
    /// zones if possible. The other settings are in [`ClusterMap::balancing`].
    ///
    /// # Errors
    ///
    /// As for [`check_zone`].
    pub fn start_planner(
        &self,
        zone: String,
        slot_bytes: impl Fn(GroupId) -> Vec<(u16, u64)> + Send + Sync + 'static,
    ) -> Result<()> {
        check_zone(&zone)?;
        planner::start(self, zone, slot_bytes);
        leaders::start(self);
        Ok(())
    }

    /// Asks all nodes, and describes in one line the work that the planner has left after `node`
    /// was added or began to drain. Returns `None` if there is none, or if the node has been
    /// removed.
    pub async fn planner_progress(&self, node: NodeId) -> Option<String> {
        let own = self.clone();
        let description = self.run(async move { planner::describe(&own, node).await });
        description.await.unwrap_or_else(|_| Some(Refusal::Closed.to_string()))
    }

    /// The groups that have been opened on this node.
    pub fn groups(&self) -> Groups {
        self.inner.groups.borrow().clone()
    }

    /// Returns this node's replica of a group, if it is open.
    pub fn hosted(&self, group: GroupId) -> Option<GroupHandle> {
        self.inner.groups.borrow().get(&group).filter(|group| !group.is_closed()).cloned()
    }

    /// Proposes one encoded entry to any group of the cluster, and returns the machine's reply. The
    /// entry is appended at most once. If `is_throttled`, the reply follows the
    /// [pause](strandline_engine::Engine::pause_for) that the group demands for the entry.
    ///
    /// # Errors
    ///
    /// [`Failure::Unknown`] if the entry may have been executed, or the reason for a refusal. A
    /// [transient](Refusal::is_transient) refusal is not retried.
    pub async fn propose_to(
        &self,
        group: GroupId,
        entry: &[u8],
        is_throttled: bool,
    ) -> std::result::Result<Vec<u8>, Failure> {
        proposals::propose(self, group, entry, is_throttled).await
    }

    /// Handles the [requests](Node::request) and [notifications](Node::notify) for a [`service`],
    /// in place of any earlier handler.
    ///
    /// `handler` gets the sender and the body. It is called in the order of arrival on the node's
    /// `services` thread, and its future is spawned on the Tokio runtime there and cancelled after
    /// 10 s. Neither may block. If the handler owns a clone of the node, the node runs until it is
    /// [closed](Node::close).
    ///
    /// ```
    /// use strandline_node::{Joining, NodeOptions};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    /// let node = Joining::start(dir.path(), NodeOptions::new(&address, &address)?)?.init()?;
    /// node.serve(128, |_from, body| async move { Ok(body.to_ascii_uppercase()) });
    /// let response = pollster::block_on(node.request(node.id(), 128, b"hello".to_vec()))?;
    /// assert_eq!(response, b"HELLO");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn serve<F>(
        &self,
        service: u8,
        handler: impl Fn(NodeId, Vec<u8>) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = std::result::Result<Vec<u8>, String>> + Send + 'static,
    {
        let services = &self.inner.network.services;
        services.serve(service, Arc::new(move |from, body| Box::pin(handler(from, body))));
    }

    /// Sends a request to a service of `peer`, which may be this node, and waits up to 10 s for the
    /// response. The request is sent at most once.
    ///
    /// # Errors
    ///
    /// Only after [`RequestError::Unknown`] and [`RequestError::Failed`] can the handler have run.
    pub async fn request(
        &self,
        peer: NodeId,
        service: u8,
        body: Vec<u8>,
    ) -> std::result::Result<Vec<u8>, RequestError> {
        self.inner.network.services.request(None, peer, service, body).await
    }

    /// Like [`request`](Node::request), but the request arrives after everything that this node's
    /// replica of `group` has sent to `peer` so far.
    ///
    /// # Errors
    ///
    /// As for [`request`](Node::request).
    #[doc(hidden)]
    pub async fn request_behind(
        &self,
        group: GroupId,
        peer: NodeId,
        service: u8,
        body: Vec<u8>,
    ) -> std::result::Result<Vec<u8>, RequestError> {
        self.inner.network.services.request(Some(group), peer, service, body).await
    }

    /// Like [`request`](Node::request), without a response and without waiting. Notifications
    /// arrive in order, but any may be lost. Returns false if this one certainly is.
    pub fn notify(&self, peer: NodeId, service: u8, body: Vec<u8>) -> bool {
        self.inner.network.services.notify(peer, service, body)
    }

    /// Returns a future that ends when a connection with `peer` ends after this call. Notifications
    /// in either direction may have been lost then.
    pub fn interruption(&self, peer: NodeId) -> impl Future<Output = ()> + Send + use<> {
        self.inner.network.services.interruption(peer)
    }

    /// Runs a task on the Tokio runtime of the node's `services` thread. The task must not block,
    /// and is cancelled when the node is closed.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.network.services.spawn(task);
    }

    /// [Spawns](Self::spawn) a task, and returns its result, which fails if the node is closed
    /// first.
    fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        self.spawn(async move { drop(sender.send(task.await)) });
        result
    }

    /// Prepares a planned stop by transferring the leadership of all groups, while the node keeps
    /// serving. It blocks until other nodes lead every group that has a successor, or `timeout` has
    /// passed. The preferred leaders do not change, so leadership returns after a restart.
    ///
    /// Returns whether this node led any group that had a successor.
    pub fn hand_over(&self, timeout: std::time::Duration) -> bool {
        self.inner.is_stopping.store(true, Ordering::Relaxed);
        let groups = self.groups();
        for group in groups.values() {
            group.resign();
        }

        let began = Instant::now();
        let mut pending: Vec<&GroupHandle> = groups.values().collect();
        pending.retain(|group| {
            let status = group.status();
            status.is_leader
                && status.cluster.is_some_and(|one| one.replica.successor().is_some())
                && !self.has_given_up_on(group.id())
        });
        let has_led = !pending.is_empty();
        while !pending.is_empty() && began.elapsed() < timeout {
            thread::sleep(TICK);
            pending.retain(|group| group.status().leader.is_none_or(|leader| leader == self.id()));
            pending.retain(|group| !self.has_given_up_on(group.id()));
        }
        has_led
    }

    /// Returns whether this node is stopping and at least half of the replicas of `group` are on
    /// nodes that it does not hear. No leader can be elected then, so the node should not wait for
    /// one. That is usual when a whole cluster is being stopped.
    pub(crate) fn has_given_up_on(&self, group: GroupId) -> bool {
        let map = self.map();
        let liveness = self.liveness();
        let Some(plan) = map.as_ref().and_then(|map| map.groups.get(&group)) else { return false };

        // Count suspected nodes too. Declaring a node down takes a majority, which may be gone.
        let nodes = plan.replicas.iter().map(|replica| replica.node());
        let silent = nodes.filter(|id| *id != self.id() && liveness.health(*id) != Health::Up);
        self.inner.is_stopping.load(Ordering::Relaxed) && 2 * silent.count() >= plan.replicas.len()
    }

    /// Transfers leadership where this node has it, stops all groups and threads, and releases the
    /// directory and the port.
    ///
    /// # Errors
    ///
    /// As for [`GroupHandle::close`].
    pub fn close(&self) -> Result<()> {
        // The groups need the network to transfer their leadership.
        let closed = self.close_groups();
        closed.and(self.inner.network.stop())
    }

    /// Calls the node at a peer address, and blocks until it answers. Returns `None` if this node
    /// is closed.
    pub(crate) fn call(
        &self,
        address: &str,
        purpose: Purpose,
        within: std::time::Duration,
    ) -> Option<link::Result<Answer>> {
        let calls = self.inner.network.calls.clone();
        let address = address.to_owned();
        let answer = self.run(async move { calls.call(&address, purpose, within).await });
        thread::block_on(answer).ok()
    }

    fn close_groups(&self) -> Result<()> {
        // Stop the host thread first. It would reopen the groups, and it needs the lock below.
        let host = lock(&self.inner.host).take().map(HostThread::stop);
        let mut storage = lock(&self.inner.storage);
        *storage = Storage { disk: None, is_closed: true };
        let groups = self.inner.groups.send_replace(Groups::default());
        // All transfers start now, so that their waiting times overlap.
        for group in groups.values() {
            group.begin_close();
        }
        let closed: Vec<Result<()>> = groups.values().map(GroupHandle::close).collect();
        drop(storage);
        closed.into_iter().chain(host).collect()
    }

    fn close_group(&self, id: GroupId) -> Result<()> {
        let mut group = None;
        self.inner.groups.send_modify(|groups| group = Arc::make_mut(groups).remove(&id));
        group.map_or(Ok(()), |group| group.close())
    }

    /// Drops the handle of a group that its user has closed. The handle keeps the group's files open.
    fn forget_if_closed(&self, id: GroupId) {
        let mut closed = None;
        self.inner.groups.send_if_modified(|groups| {
            if groups.get(&id).is_some_and(GroupHandle::is_closed) {
                closed = Arc::make_mut(groups).remove(&id);
            }
            closed.is_some()
        });
    }

    fn downgrade(&self) -> Weak<Inner> {
        Arc::downgrade(&self.inner)
    }

    fn upgrade(inner: &Weak<Inner>) -> Option<Node> {
        inner.upgrade().map(|inner| Node { _upkeep: None, inner })
    }

    fn open_group(
        &self,
        options: &GroupOptions,
        machine: Box<dyn Application>,
        resumes: bool,
    ) -> Result<GroupHandle> {
        let Inner { dir, network, groups, .. } = &*self.inner;
        let id = options.db.group;
        // Hold the lock to the end, so that no group is opened twice or is missed by `close`.
        let mut storage = lock(&self.inner.storage);
        if self.hosted(id).is_some() {
            return Err(Error::InvalidInput(format!("group {id} is already open on this node")));
        }
        if network.mailboxes.count() >= NODE_REPLICAS_MAX {
            let reason = format!("a node is limited to {NODE_REPLICAS_MAX} open groups");
            return Err(Error::InvalidInput(reason));
        }
        let map = self.current_map()?;
        let replica_options = Options { resumes, ..options.replica_options()? };
        let keyspaces = machine.keyspaces().to_vec();
        check_keyspaces(&keyspaces)?;
        let disk = storage.disk(dir, options)?;
        let config = GroupConfig {
            nodes: self.inner.nodes.after(&map),
            tick_us: u64::from(TICK.subsec_micros()),
            disk_stall_us_max: u64::try_from(options.disk_stall_max.as_micros())
                .unwrap_or(u64::MAX),
            memory_free_min: options.memory_free_min,
        };
        let mut replica_options = self.identify(replica_options);
        replica_options.db.background &= disk::has_store_threads();
        let replica = GroupMember::open(disk, dir, replica_options, config, machine)
            .map_err(|error| Error::of_opening(dir, error))?;
        let Repairs { set_aside, outdated } = replica.replica().repairs();
        for path in outdated {
            tracing::error!(
                group = id.0,
                path = %path.display(),
                "this is older than the replica's other files, and is being repaired; check the disk"
            );
        }
        if let Some(SetAside { path, reason }) = set_aside {
            tracing::error!(
                group = id.0,
                kept_in = %path.display(),
                reason,
                "the replica's files are unusable, so it starts empty; check the disk"
            );
        }
        let db = replica.replica().engine();
        let is_misplaced = |(name, id): &&(&str, _)| db.keyspace(name).is_some_and(|at| at != *id);
        if let Some((name, _)) = keyspaces.iter().find(is_misplaced) {
            let reason = format!("its keyspace {name} has another id");
            return Err(Error::WrongDirectory { dir: dir.clone(), reason });
        }

        // Check for a rollback before the replica starts. A replica whose log was rolled back has
        // forgotten entries that it acknowledged, so it must not vote or answer even once.
        // `current_map` fails if the check has fenced the node.
        network.calls.positions.note_opened(id, &replica.replica().status());
        network.calls.fence_if_rolled_back();
        self.current_map()?;

        assert!(self.hosted(id).is_none(), "a node runs one replica of group {id}");
        let group = GroupHandle::start_replicated(replica, network.clone(), options)?;
        groups.send_modify(|groups| drop(Arc::make_mut(groups).insert(id, group.clone())));
        Ok(group)
    }

    /// Completes the options of a replica, whose id and members come from the cluster map.
    fn identify(&self, options: Options) -> Options {
        let nodes = &self.inner.nodes;
        let options = match self.map() {
            Some(map) => with_placement(options, &map, nodes.own),
            None => Options {
                replaces_unusable: false,
                is_needed_for_majority: false,
                is_only_replica: false,
                ..options
            },
        };

        Options {
            id: ReplicaId::new(nodes.own, 0),
            cluster: nodes.cluster.0,
            is_witness: nodes.own().is_witness,
            starts_dormant: true,
            seed: Randomness::new().draw(),
            ..options
        }
    }

    fn current_map(&self) -> Result<Arc<ClusterMap>> {
        let fence = || self.fenced().cloned().map_or(Error::Fenced(String::new()), Error::from);
        self.map().ok_or_else(fence)
    }
}

/// Sets the options that decide which damage the replica on node `own` may repair when it opens.
pub fn with_placement(options: Options, map: &ClusterMap, own: NodeId) -> Options {
    let plan = map.groups.get(&options.db.group);
    let mut placements = plan.into_iter().flat_map(|plan| &plan.replicas);

    Options {
        // An unusable directory may be replaced by an empty one only if another node has the data.
        replaces_unusable: placements
            .any(|placement| placement.node() != own && !placement.is_witness),
        is_needed_for_majority: plan.is_some_and(|plan| plan.replicas.len() <= 2),
        is_only_replica: plan.is_some_and(|plan| {
            plan.leaving.is_empty() && plan.replicas.iter().all(|placement| placement.node() == own)
        }),
        ..options
    }
}

impl Storage {
    fn disk(&mut self, dir: &Path, options: &GroupOptions) -> Result<Arc<dyn Disk>> {
        if self.is_closed {
            return Err(Refusal::Closed.into());
        }
        if let Some(disk) = &self.disk {
            return Ok(disk.clone());
        }
        let disk =
            disk::open(dir, options.db.sync_method).map_err(strandline_engine::Error::from)?;
        Ok(self.disk.insert(with_reserve(disk, dir)).clone())
    }
}

/// Checks that the node is configured with the role that the map records for it. For example, if it
/// ran as a witness while the map counts it as a full replica, the data would silently have one
/// copy less.
fn check_role(configured: &NodeEntry, known: &NodeEntry) -> Result<()> {
    let name = if configured.is_witness != known.is_witness {
        "witness"
    } else if configured.is_proxy != known.is_proxy {
        "proxy-only"
    } else {
        return Ok(());
    };

    Err(Error::InvalidInput(format!(
        "the setting {name} differs from the role that this node has in its cluster; correct it, or \
         remove the node and let it join again with an empty directory"
    )))
}

/// Warns about configured settings that are ignored. They apply only when a cluster is founded, so
/// each one that differs from both the map's value and the default is logged.
fn compare_settings(configured: &ClusterSettings, map: &ClusterMap) {
    let sharded = map.databases.get(DEFAULT_DATABASE).filter(|database| database.is_sharded);
    let current = ClusterSettings {
        copies: sharded.map_or(configured.copies, |database| database.copies),
        mode: map.default_mode,
        balancing: map.balancing,
        ..*configured
    };

    let others = current.named().into_iter().zip(ClusterSettings::default().named());
    for ((name, given), ((_, current), (_, default))) in configured.named().into_iter().zip(others)
    {
        if given != current && given != default {
            tracing::warn!("{name} {given} is ignored: the cluster map has {name} {current}");
        }
    }
}

/// Checks that creating the keyspaces in order will give each the id that the machine expects.
fn check_keyspaces(keyspaces: &[(&str, KeyspaceId)]) -> Result<()> {
    let mut names = std::collections::BTreeSet::from([KEYSPACE_DEFAULT_NAME]);
    for (expected, (name, id)) in (1..).zip(keyspaces) {
        let problem = if id.0 != expected {
            "the ids must count up from 1".into()
        } else if !names.insert(*name) {
            "the names must differ from each other and from \"default\"".into()
        } else if let Err(error) = keyspace_create_entry(name) {
            error.to_string()
        } else {
            continue;
        };
        let reason = format!("the machine's keyspace {name:?} is invalid: {problem}");
        return Err(Error::InvalidInput(reason));
    }
    Ok(())
}
