//! The thread that steps a node's [`Controller`] and carries out its effects.
//!
//! ```text
//! links ----- messages, datagrams --+                     +--> links: messages, datagrams, peers
//! replicas -- changes, leadership --+--> channel --> control +--> replicas: maps, suspected nodes
//! callers --- changes --------------+                     +--> callers: results, map, liveness
//! ```
//!
//! The controller runs Paxos for the cluster map, and the failure detector, whose view of the nodes
//! is called *liveness*. Other threads queue requests through `Control`, and read the latest map
//! and liveness from it without waiting for this thread.
//!
//! A worker saves the map, so the heartbeats go on while the disk stalls. The thread ends when the
//! node is stopped or *fenced*, which means that it has found a reason why it must not serve.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use strandline_disk::{blocking, replace_file};
use strandline_replication::Conflict;
use strandline_replication::cluster::joining::{Locations, Sighting};
use strandline_replication::cluster::{
    ChangeError, ClusterMap, ControlEffects, ControlInput, Controller, DirectoryId, Health,
    LAYOUT_LEN_MAX, Liveness, MapChange, MapError, RoundTrips,
};
use strandline_replication::group::{GroupId, NodeList};
use tokio::sync::{oneshot, watch};

use super::{Mailboxes, Network};
use crate::Fence;
use crate::Result;
use crate::group::disk_worker::DiskWorker;
use crate::platform::channel::{self, Receiver, Sender};
use crate::platform::clock::{Instant, steady_us};
use crate::platform::disk;
use crate::platform::thread::{self, JoinHandle};
use crate::sync::{join, lock};
use crate::transport::{Frame, Peers};

/// The interval between the controller's ticks.
pub(crate) const CONTROL_TICK: Duration = Duration::from_millis(20);

/// The file that holds the cause for which a node was fenced. The node does not start while it
/// exists.
pub const FENCED_FILE: &str = "FENCED";

/// The advice to an operator about a directory that must not be used again. A fenced node has not
/// compared its entries with those of its groups, and another node may hold a second history.
pub(super) const KEEP_DIRECTORY: &str = "keep this directory, which may have writes that the cluster \
    lacks, and read the guide on fenced nodes before you replace it";

/// The most bytes that wait for the thread. Further messages and
/// changes are dropped, and their senders repeat them.
const INBOX_BYTES_MAX: usize = 64 << 20;

/// Each request counts this many bytes beyond its message.
const REQUEST_COST: usize = 1024;

/// The longest wait for a new map to be sent to a node that it removes. The thread sends no
/// heartbeats meanwhile.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// A map file that could not be saved is written again at this interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An error that persists is logged at this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

type ChangeResult = std::result::Result<Arc<ClusterMap>, ChangeError>;

#[derive(Debug)]
pub(super) enum Request {
    Step(ControlInput),
    /// An input with a token, and the caller that waits for its result.
    Ask(ControlInput, u64, oneshot::Sender<ChangeResult>),
    Locate(Sighting),
    Fence {
        is_permanent: bool,
    },
    Stop,
}

impl Request {
    /// The bytes that the request counts towards `INBOX_BYTES_MAX`. A request that its sender would
    /// not repeat costs 0, and is never dropped.
    fn cost(&self) -> usize {
        match self {
            Request::Step(ControlInput::Received(_, bytes) | ControlInput::Datagram(_, bytes)) => {
                REQUEST_COST + bytes.len()
            }
            Request::Step(ControlInput::Learned(map)) => LAYOUT_LEN_MAX + map.users.len(),
            Request::Ask(ControlInput::Force { .. }, ..) => 0,
            Request::Step(ControlInput::Suggest(_)) | Request::Ask(..) | Request::Locate(_) => {
                REQUEST_COST
            }
            Request::Step(_) | Request::Fence { .. } | Request::Stop => 0,
        }
    }
}

/// The callers' side of the control thread.
#[derive(Debug)]
pub(crate) struct Control {
    requests: Sender<Request>,
    inbox_bytes: AtomicUsize,
    last_token: AtomicU64,
    /// Until when this node may trust the users in its map. See [`Controller::lease_end_us`].
    lease_end_us: AtomicU64,
    is_authenticated: bool,
    directory: DirectoryId,
    /// Why the node has stopped serving.
    fenced: OnceLock<Fence>,
    /// See [`has_seen_end_of`](Self::has_seen_end_of).
    ended_groups: Mutex<BTreeSet<GroupId>>,
    /// `None` once the node is fenced.
    map: watch::Sender<Option<Arc<ClusterMap>>>,
    liveness: watch::Sender<Arc<Liveness>>,
    round_trips: Mutex<Arc<RoundTrips>>,
    /// See [`Controller::save_failure`].
    save_failure: Mutex<Option<String>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Control {
    /// Returns the callers' side, and its requests, which are queued until the thread is started.
    pub(super) fn new(
        controller: &Controller,
        is_authenticated: bool,
    ) -> (Arc<Control>, Receiver<Request>) {
        let (requests, received) = channel::unbounded();
        let control = Arc::new(Control {
            requests,
            inbox_bytes: AtomicUsize::new(0),
            last_token: AtomicU64::new(0),
            lease_end_us: AtomicU64::new(0),
            is_authenticated,
            directory: controller.directory(),
            fenced: OnceLock::new(),
            ended_groups: Mutex::default(),
            map: watch::Sender::new(Some(controller.map().clone())),
            liveness: watch::Sender::default(),
            round_trips: Mutex::default(),
            save_failure: Mutex::default(),
            thread: Mutex::default(),
        });
        (control, received)
    }

    /// Starts the thread of `network`. `nodes` is the list with which the transport was started.
    pub(super) fn start(
        network: &Network,
        dir: &Path,
        nodes: NodeList,
        controller: Controller,
        requests: Receiver<Request>,
    ) -> io::Result<()> {
        let Network { control, peers, mailboxes, .. } = network;
        mailboxes.publish_map(controller.map());
        let owner = control.clone();
        let disk = DiskWorker::new(move |done| owner.step(ControlInput::DiskDone(done)));
        let mut driver = ControlDriver {
            disk: disk.map_err(io::Error::other)?,
            dir: dir.to_owned(),
            locations: Locations::default(),
            controller,
            control: control.clone(),
            nodes: Arc::new(nodes),
            peers: peers.clone(),
            mailboxes: mailboxes.clone(),
            responders: BTreeMap::new(),
            logged_at: None,
        };
        // The first step publishes the liveness, which the node must have once it is open.
        driver.step(ControlInput::Tick);
        *lock(&control.thread) = Some(thread::spawn("control", move || driver.run(&requests))?);
        Ok(())
    }

    /// Passes an input to the controller without blocking.
    pub(crate) fn step(&self, input: ControlInput) {
        let _ = self.send(Request::Step(input));
    }

    /// Reports where a peer is or is not, which decides where the node dials it.
    pub(crate) fn locate(&self, sighting: Sighting) {
        let _ = self.send(Request::Locate(sighting));
    }

    /// Stops the node from serving, for good. The first cause is kept.
    pub(crate) fn fence(&self, cause: String) {
        self.stop_serving(Fence::Other(cause), true);
    }

    /// Withdraws the map at once, and asks the thread to close the links. With `is_permanent`, the
    /// thread also writes `FENCED_FILE`.
    fn stop_serving(&self, cause: Fence, is_permanent: bool) {
        if self.fenced.set(cause.clone()).is_ok() {
            tracing::error!("this node is fenced: {cause}");
            // The control thread has a queue, so this thread withdraws the map itself.
            self.map.send_replace(None);
            let _ = self.send(Request::Fence { is_permanent });
        }
    }

    /// Fences a node whose committed log conflicts with its group's. It then neither replaces nor
    /// deletes any replica.
    pub(crate) fn fence_diverged(&self, conflict: Conflict) {
        self.stop_serving(Fence::Diverged(conflict.to_string()), true);
    }

    /// The description of that conflict, if it is the cause for which the node is fenced.
    pub(super) fn conflict(&self) -> Option<&str> {
        let Fence::Diverged(conflict) = self.fenced()? else { return None };
        Some(conflict)
    }

    /// Fences a node that comes from one of two separate recoveries.
    pub(super) fn fence_superseded(&self) {
        self.fence(format!(
            "`cluster recover` has also been run on another node, and that recovery prevails; writes \
             to this node since its own recovery are not in the cluster; {KEEP_DIRECTORY}"
        ));
    }

    pub(crate) fn fenced(&self) -> Option<&Fence> {
        self.fenced.get()
    }

    pub(crate) async fn change(&self, change: MapChange) -> ChangeResult {
        let added = match &change {
            MapChange::AddNode { id, entry } => Some(entry.info(*id)),
            MapChange::AddMember(node) => Some(node.clone()),
            _ => None,
        };
        if let Some(node) = added.filter(|node| !self.is_authenticated && !node.is_loopback()) {
            return Err(ChangeError::Refused(MapError::Invalid(format!(
                "node {} can be reached from other machines, so peers must authenticate; restart \
                 all nodes with a cluster secret (--cluster-secret-file) or TLS first",
                node.id
            ))));
        }
        self.ask(|token| ControlInput::Change { token, change }).await
    }

    /// Passes the controller an input with a new token, and waits for the result that has the token.
    pub(crate) async fn ask(&self, input: impl FnOnce(u64) -> ControlInput) -> ChangeResult {
        let token = self.last_token.fetch_add(1, Ordering::Relaxed) + 1;
        let (responder, result) = oneshot::channel();
        self.send(Request::Ask(input(token), token, responder))?;
        // The thread has stopped, possibly after proposing the change.
        result.await.unwrap_or(Err(ChangeError::Unknown))
    }

    pub(crate) fn lease_end_us(&self) -> u64 {
        self.lease_end_us.load(Ordering::Acquire)
    }

    pub(crate) fn directory(&self) -> DirectoryId {
        self.directory
    }

    pub(crate) fn map(&self) -> Option<Arc<ClusterMap>> {
        self.map.borrow().clone()
    }

    /// Whether this process has seen a deleted group hand over its slots, or lose its database.
    pub(crate) fn has_seen_end_of(&self, group: GroupId) -> bool {
        lock(&self.ended_groups).contains(&group)
    }

    pub(crate) fn watch_map(&self) -> watch::Receiver<Option<Arc<ClusterMap>>> {
        self.map.subscribe()
    }

    pub(crate) fn liveness(&self) -> Arc<Liveness> {
        self.liveness.borrow().clone()
    }

    pub(crate) fn round_trips(&self) -> Arc<RoundTrips> {
        lock(&self.round_trips).clone()
    }

    pub(crate) fn save_failure(&self) -> Option<String> {
        lock(&self.save_failure).clone()
    }

    #[cfg(test)]
    pub(super) fn set_liveness(&self, liveness: Liveness) {
        self.liveness.send_replace(Arc::new(liveness));
    }

    pub(crate) fn watch_liveness(&self) -> watch::Receiver<Arc<Liveness>> {
        self.liveness.subscribe()
    }

    pub(crate) fn stop(&self) -> Result<()> {
        let _ = self.send(Request::Stop);
        lock(&self.thread).take().map_or(Ok(()), join)
    }

    fn send(&self, request: Request) -> std::result::Result<(), ChangeError> {
        let cost = request.cost();
        if self.inbox_bytes.fetch_add(cost, Ordering::Relaxed) > INBOX_BYTES_MAX && cost > 0 {
            self.inbox_bytes.fetch_sub(cost, Ordering::Relaxed);
            return Err(ChangeError::Overloaded);
        }
        self.requests.send(request).map_err(|_| ChangeError::NoQuorum)
    }
}

/// The state that belongs to the control thread.
struct ControlDriver {
    dir: PathBuf,
    /// The addresses at which peers have been seen. They can be newer than those in the map.
    locations: Locations,
    controller: Controller,
    disk: DiskWorker,
    control: Arc<Control>,
    nodes: Arc<NodeList>,
    peers: Peers,
    mailboxes: Arc<Mailboxes>,
    responders: BTreeMap<u64, oneshot::Sender<ChangeResult>>,
    logged_at: Option<Instant>,
}

impl ControlDriver {
    fn run(mut self, requests: &Receiver<Request>) {
        if let Request::Fence { is_permanent } = self.serve(requests) {
            self.isolate(is_permanent);
        }

        // The directory stays locked until the last save has ended.
        if let Err(error) = self.disk.stop() {
            tracing::error!(%error, "cannot save the cluster map");
        }
    }

    /// Steps the controller, and returns the request that ends the thread.
    fn serve(&mut self, requests: &Receiver<Request>) -> Request {
        let _keeps_time = blocking::forbid();
        let mut next_tick = Instant::now() + CONTROL_TICK;
        let mut next_retry = next_tick;
        loop {
            if let Ok(request) = requests.recv_deadline(next_tick) {
                let queued = self.control.inbox_bytes.fetch_sub(request.cost(), Ordering::Relaxed);
                assert!(queued >= request.cost(), "a request is counted before it is queued");

                match request {
                    Request::Step(input) => self.step(input),
                    Request::Ask(input, token, responder) => {
                        self.responders.insert(token, responder);
                        self.step(input);
                    }
                    Request::Locate(sighting) => {
                        self.locations.record(sighting);
                        self.update_peers();
                    }
                    Request::Fence { .. } | Request::Stop => return request,
                }
            }

            // Check the time after every request, so that a flood of them cannot stop the
            // heartbeats.
            let now = Instant::now();
            if now >= next_tick {
                next_tick = now + CONTROL_TICK;
                self.step(ControlInput::Tick);
                *lock(&self.control.round_trips) = Arc::new(self.controller.round_trips());
            }
            if now >= next_retry {
                next_retry = now + RETRY_INTERVAL;
                self.review_saving();
            }
        }
    }

    /// Publishes whether the map file can be saved, and tries again if it cannot.
    fn review_saving(&mut self) {
        *lock(&self.control.save_failure) = self.controller.save_failure().map(str::to_owned);

        let mut effects = ControlEffects::default();
        self.controller.retry_save(&mut effects);
        for task in effects.disk_tasks {
            self.disk.submit(task);
        }
    }

    /// Gives the transport the nodes of the newest map, at the addresses where they were seen.
    fn update_peers(&mut self) {
        let map = self.controller.map();
        self.locations.review(map, &self.controller.liveness().suspected);

        let mut nodes = self.nodes.after(map);
        for peer in map.nodes.keys().filter_map(|id| self.locations.get(*id)) {
            if self.nodes.get(peer.id) != Some(peer) {
                let address = &peer.peer_address;
                tracing::info!(peer = peer.id.0, address, "a node has a new address");
            }
            nodes.relocate(peer);
        }

        if nodes != *self.nodes {
            self.nodes = Arc::new(nodes);
            self.peers.update(self.nodes.clone());
        }
    }

    /// Closes all links of a fenced node. A permanent cause also keeps it from starting again.
    fn isolate(&self, is_permanent: bool) {
        assert!(self.control.map().is_none(), "a fenced node has withdrawn its map");

        // Close the links before writing the file, because the disk may hang.
        let mut alone = NodeList::alone(self.nodes.cluster, self.nodes.own().clone());
        // An id up to `id_last` that is not in the list counts as removed, so this also refuses all
        // incoming links.
        alone.id_last = u64::MAX;
        self.peers.update(Arc::new(alone));
        if !is_permanent {
            return;
        }

        let cause = self.control.fenced().map(Fence::encode).unwrap_or_default();
        let disk = disk::open_plain(&self.dir);
        let saved = disk
            .and_then(|disk| replace_file(&*disk, &self.dir.join(FENCED_FILE), cause.as_bytes()));
        if let Err(error) = saved {
            tracing::error!(%error, "cannot mark the directory as fenced; do not use it again");
        }
    }

    fn step(&mut self, input: ControlInput) {
        let mut effects = ControlEffects::default();
        if let Err(error) = self.controller.step(steady_us(), input, &mut effects)
            && self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
        {
            self.logged_at = Some(Instant::now());
            tracing::warn!(%error, "cannot update the cluster map");
        }
        for task in effects.disk_tasks {
            self.disk.submit(task);
        }

        // Drop the other effects. A node that must stop serving neither sends them nor renews its
        // lease.
        if effects.is_superseded {
            return self.control.fence_superseded();
        }
        if let Some(error) = effects.outdated {
            // The directory is intact, and a newer program can use it.
            return self.control.stop_serving(Fence::Other(error.to_string()), false);
        }

        self.control.lease_end_us.store(self.controller.lease_end_us(), Ordering::Release);
        for (to, bytes) in effects.messages {
            self.peers.send(to, Frame::control(bytes));
        }
        for (to, payload) in effects.datagrams {
            self.peers.send_datagram(to, &payload);
        }
        if let Some(map) = effects.map {
            self.publish_map(map);
        }
        if let Some(liveness) = effects.liveness {
            self.publish_liveness(liveness);
        }
        // Answer the callers last, so that a caller whose change has succeeded sees the new map.
        for (token, result) in effects.results {
            if let Some(responder) = self.responders.remove(&token) {
                let _ = responder.send(result);
            }
        }
    }

    fn publish_map(&mut self, map: Arc<ClusterMap>) {
        // The host thread deletes replicas that the published map does not list.
        if let Some(published) = self.control.map() {
            assert_eq!(published.cluster, map.cluster, "a node never changes its cluster");
            assert!(published.version <= map.version, "the cluster map must not go back");
            let deleted = published.groups.keys().filter(|id| !map.groups.contains_key(id));
            let ended = deleted.filter(|id| !was_dissolved_unseen(**id, &published, &map));
            lock(&self.control.ended_groups).extend(ended);

            if published.formats.active < map.formats.active {
                tracing::info!(
                    from = published.formats.active.0,
                    to = map.formats.active.0,
                    "the cluster has raised its version, so older programs can no longer run it"
                );
            }
        }

        let acceptors: Vec<u64> = map.acceptors.keys().map(|id| id.0).collect();
        tracing::info!(
            version = map.version,
            nodes = map.nodes.len(),
            ?acceptors,
            "new cluster map"
        );
        if !map.nodes.contains_key(&self.nodes.own) {
            tracing::warn!(
                "this node has been removed from the cluster; keep its directory for now"
            );
        }
        self.flush_to_removed_nodes(&map);
        // The transport gets the map before the replicas, which may send to a new node at once.
        self.update_peers();
        self.mailboxes.publish_map(&map);
        // Replace the callers' map only if there is one. Another thread may have fenced the node
        // meanwhile, and its `None` must stay.
        self.control
            .map
            .send_if_modified(|current| current.as_mut().map(|old| *old = map).is_some());
    }

    /// Lets `map` reach the nodes that it removes, before their connections are closed for good.
    fn flush_to_removed_nodes(&self, map: &ClusterMap) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        for removed in self.nodes.others().filter(|node| !map.nodes.contains_key(&node.id)) {
            let end = self.peers.queue_end(removed.id);
            while self.peers.is_sending(removed.id, end) && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    fn publish_liveness(&mut self, liveness: Arc<Liveness>) {
        let before = self.control.liveness.send_replace(liveness.clone());
        if before.suspected != liveness.suspected {
            self.mailboxes.publish_suspected(&liveness.suspected);
            self.update_peers();
        }
        for (id, health) in &liveness.nodes {
            if *health != before.nodes.get(id).copied().unwrap_or(Health::Up) {
                tracing::info!(peer = id.0, health = health.name(), "a node's health has changed");
            }
        }
    }
}

/// Whether `group`, which `map` lacks, was still in use in `last`, and its database lives on.
fn was_dissolved_unseen(group: GroupId, last: &ClusterMap, map: &ClusterMap) -> bool {
    let name = &last.groups[&group].database;
    let database = &last.databases[name];

    // The deletion can follow the last move so closely that a running node skips the map between.
    let moves = database.moves.iter().filter(|intent| intent.from == group);
    let leaving: usize = moves.map(|intent| intent.slots.len()).sum();
    let was_in_use = database.slots.slots_of(group).len() > leaving;

    // The name alone could be that of a new database. But only an unsharded database has a group
    // that is never dissolved, so a sharded one may live on without any of its earlier groups.
    let has_old_group = last.groups_of(name).any(|(id, _)| map.groups.contains_key(&id));
    was_in_use && (has_old_group || database.is_sharded && map.databases.contains_key(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the database was taken for dropped, and the returning node deleted its replicas.
    #[test]
    fn a_sharded_database_may_outlive_all_groups_that_a_node_knew() {
        for (is_sharded, has_name, expected) in
            [(true, true, true), (true, false, false), (false, true, false)]
        {
            let mut last = ClusterMap::founding(&NodeList::parse_peers(1, "1=a:1").unwrap());
            for database in last.databases.values_mut() {
                database.is_sharded = is_sharded;
            }
            let mut map = last.clone();
            map.groups.clear();
            map.databases.retain(|_, _| has_name);
            assert_eq!(was_dissolved_unseen(GroupId::FIRST, &last, &map), expected);
        }
    }
}
