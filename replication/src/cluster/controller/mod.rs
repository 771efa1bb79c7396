//! [`Controller`]: runs one instance of Paxos after another, and spreads the chosen maps.
//!
//! A change of version n of the map takes these steps:
//!
//! 1. The change waits in the `Queue`, and the node starts a ballot, an `Attempt`, with the
//!    acceptors that version n names.
//! 2. After phase 1, the node proposes the value that an acceptor has reported, or else version n
//!    with the oldest waiting change applied.
//! 3. Once that is chosen, the node sends it to all peers as version n + 1, saves it and uses it.
//! 4. If another value was chosen, the node backs off, and starts again from version n + 1.
//!
//! These rules connect the instances:
//!
//! - Version n names the acceptors of version n + 1, each by node and directory. A node that has
//!   lost its file has a new directory id, so it cannot break the promises that it has forgotten.
//! - A node always has a map. It gets its first one by [joining](super::joining).
//! - A request carries version n, which a lagging acceptor adopts first. An acceptor that knows a
//!   later version answers with that map, so it needs to remember only one instance.
//! - A message for a node that cannot be reached is handed to a node that hears both ends.
//!
//! A step never waits for the disk. While the file is being saved, Paxos pauses and everything else
//! goes on (see `saver`).
//!
//! The controller also sends the heartbeats, which feed the failure detector, the lease that keeps
//! a node from using revoked passwords (`lease`) and the measurement of round trips
//! (`round_trips`).

mod attempt;
pub(super) mod codec;
mod file;
mod lease;
mod queue;
mod round_trips;
mod saver;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;

use strandline_disk::simulated::Random;
use strandline_disk::{Disk, blocking, canary};

use self::attempt::{Attempt, Progress};
use self::codec::{Envelope, Message, Value};
use self::file::{MapFile, Record};
use self::lease::{Lease, ends_confirmations};
use self::queue::{CHANGES_MAX, Queue};
use self::round_trips::Meter;
use self::saver::{Deferred, Purpose, Saver};
use super::detector::{Detector, HEARTBEAT_US, Heartbeat, LeaseReport};
use super::paxos::{Acceptor, Ballot, Reply, Request};
use super::{
    ClusterMap, ClusterVersion, DirectoryId, Formats, Health, Liveness, MapChange, MapError,
    UnsupportedVersion,
};
use crate::ids::{GroupId, NodeId};
use crate::{DiskDone, DiskTask, Error, Result, Term};

pub use self::codec::{DATAGRAM_PAYLOAD_MAX, MESSAGE_LEN_MAX};
pub use self::file::{MAP_FILE, MAP_LOCK_FILE, check_cluster_version};
pub use self::queue::ChangeError;
pub use self::round_trips::{RoundTrips, election_timeout_for, group_round_trip};

/// An unanswered request is sent again after this long.
const RESEND_US: u64 = 100_000;

/// A message is not repeated before a slow link can have sent it. Each whole multiple of this many
/// bytes of users adds `RESEND_US` to the interval, which allows for 10 MB/s and four copies.
const USERS_LEN_PER_RESEND: usize = 256 << 10;

/// A proposer that has lost to another proposer waits for a random time, so that the winner can
/// finish. The longest wait is
/// `BACKOFF_MIN_US << min(earlier losses in a row, BACKOFF_DOUBLINGS_MAX)`: 20 ms, 40 ms and so on
/// up to 1.28 s.
const BACKOFF_MIN_US: u64 = 20_000;
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// The interval at which the map is sent to the peers that may lack it.
const SPREAD_US: u64 = 300_000;

/// The interval between the checks of [`Controller::maintain`]. A condition must hold at two checks
/// in a row, so that a ballot in progress or a quick restart is left alone.
const MAINTAIN_US: u64 = 2_000_000;

/// A forced map skips to the next multiple of this version, so that it replaces any version that
/// the old acceptors chose without this node's knowledge.
const FORCED_VERSION_STEP: u64 = 1_000_000;

/// The settings of a [`Controller`].
#[derive(Clone, Debug)]
pub struct ControlConfig {
    /// The interval between ticks in microseconds, which should be at most 50 ms.
    pub tick_us: u64,
    /// A random number that must differ each time that any node starts.
    pub seed: u64,
    /// The newest cluster version that the node's program supports.
    pub supported: ClusterVersion,
    /// The cluster version that the transport guarantees for every peer. A cluster with an older
    /// one raises itself to it, as soon as a majority of its acceptors runs.
    pub baseline: ClusterVersion,
}

impl ControlConfig {
    /// Returns the settings of a node that runs this program, and assumes nothing about its peers.
    pub fn new(tick_us: u64, seed: u64) -> Self {
        Self { tick_us, seed, supported: ClusterVersion::NEWEST, baseline: ClusterVersion::FIRST }
    }
}

/// An event for a [`Controller`].
#[derive(Debug)]
pub enum ControlInput {
    /// Advances time by one tick. Missed ticks must be skipped, so that a node that was paused does
    /// not suspect its peers.
    Tick,
    /// A message from the connection of an authenticated peer.
    Received(NodeId, Vec<u8>),
    /// The payload of an authenticated datagram.
    Datagram(NodeId, Vec<u8>),
    /// A task from [`ControlEffects::disk_tasks`] has run.
    DiskDone(DiskDone),
    /// The connection to a peer has opened.
    Connected(NodeId),
    /// The connection to a peer has closed. The peer is suspected until it is connected again.
    Disconnected(NodeId),
    /// A chosen map that has arrived in the answer to a [call](super::joining::Call).
    Learned(Box<ClusterMap>),
    /// Proposes a change, for at most 10 s. The outcome appears in [`ControlEffects::results`].
    Change {
        /// Identifies the request.
        token: u64,
        /// The change.
        change: MapChange,
    },
    /// Proposes [`MapChange::RequireVersion`] for the nodes that this one hears. The acceptors then
    /// activate the version by themselves.
    RaiseVersion {
        /// Identifies the request in [`ControlEffects::results`].
        token: u64,
    },
    /// Proposes a change for a caller that watches the map and repeats itself. The change is dropped
    /// if it is already waiting, or if this node's map contains or contradicts it.
    Suggest(MapChange),
    /// Replaces the map without asking the acceptors. This is the last resort after a majority of
    /// them is lost for good, and must be used on one node only.
    ///
    /// This node becomes the only acceptor, and the version skips to the next multiple of 1,000,000.
    /// The other nodes in the map adopt it, and then become acceptors again.
    Force {
        /// Identifies the request in [`ControlEffects::results`].
        token: u64,
        /// An edited copy of this node's newest map, or a version that was derived from that map.
        map: Box<ClusterMap>,
    },
    /// This node leads a group in the given term, or no longer leads it.
    Leading(GroupId, Option<Term>),
    /// The program enforces the users of this version of the map, or of a later one.
    UsersApplied(u64),
    /// Waits until no node with a [lease](Controller::lease_end_us) has older users than this node's
    /// map. That takes a round trip if every node answers or has long been silent, and at most 3 s.
    AwaitUsers {
        /// Identifies the request in [`ControlEffects::results`].
        token: u64,
    },
}

/// The work that a step leaves for the driver, which must empty every field.
#[derive(Debug, Default)]
pub struct ControlEffects {
    /// A newer map. It is already on disk.
    pub map: Option<Arc<ClusterMap>>,
    /// Work for the disk, to run on another thread. Each result must come back as
    /// [`ControlInput::DiskDone`].
    pub disk_tasks: Vec<DiskTask>,
    /// A changed view of the other nodes.
    pub liveness: Option<Arc<Liveness>>,
    /// Messages to send over TCP, of at most [`MESSAGE_LEN_MAX`] bytes. They may be lost.
    pub messages: Vec<(NodeId, Vec<u8>)>,
    /// Payloads to send over UDP, of at most [`DATAGRAM_PAYLOAD_MAX`] bytes.
    pub datagrams: Vec<(NodeId, Vec<u8>)>,
    /// The outcomes of [`ControlInput::Change`], by token: a map that contains the change, or why
    /// there is none.
    pub results: Vec<(u64, Result<Arc<ClusterMap>, ChangeError>)>,
    /// Whether a peer has sent a map from a separate recovery that prevails. The node must be fenced.
    pub is_superseded: bool,
    /// Set if a chosen map requires a newer program. The node must stop until it has one.
    pub outdated: Option<UnsupportedVersion>,
}

/// The times at which periodic work is next due, in microseconds.
#[derive(Debug, Default)]
struct Timers {
    heartbeat: u64,
    /// The next attempt, or the next repetition of the current attempt's request.
    paxos: u64,
    spread: u64,
    maintain: u64,
}

/// One node's part in deciding the cluster map and in detecting failures.
///
/// ```
/// use strandline_replication::cluster::{
///     ClusterMap, ControlConfig, ControlEffects, ControlInput, Controller, DirectoryId, MapChange,
/// };
/// use strandline_replication::group::{NodeInfo, NodeList};
/// use strandline_disk::SimulatedDisk;
///
/// let nodes = NodeList::parse_peers(1, "1=localhost:7101")?;
/// let directory = DirectoryId(7);
/// let first = ClusterMap::founding(&nodes).with_directories([(nodes.own, directory)]);
/// let config = ControlConfig::new(10_000, 1);
/// let disk = SimulatedDisk::new(1);
/// let mut controller = Controller::create(disk, "/node".as_ref(), config, nodes.own, directory, first)?;
///
/// let change = MapChange::add_node(&NodeInfo::parse_peer("2=localhost:7102")?);
/// controller.step_and_save(0, ControlInput::Change { token: 1, change }, &mut ControlEffects::default())?;
/// assert_eq!(controller.map().version, 2);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Controller {
    config: ControlConfig,
    own: NodeId,
    file: Saver,
    /// The map in `file`.
    map: Arc<ClusterMap>,
    detector: Detector,
    lease: Lease,
    meter: Meter,
    liveness: Arc<Liveness>,
    queue: Queue,
    /// Removals of nodes, with their tokens, that wait until the detector has heard or suspects
    /// every node.
    early_removals: Vec<(u64, MapChange)>,
    attempt: Option<Attempt>,
    /// The serial number of the newest change that was waiting when `attempt` began.
    attempt_serial: u64,
    /// The highest `Ballot::round` that was used or seen in the current instance.
    round: u64,
    /// The number of attempts in a row that another proposer has defeated.
    losses: u32,
    /// The ballot that the acceptor had accepted at the last maintenance.
    accepted_before: Option<Ballot>,
    /// Whether an accepted value has been left undecided, so that this node should finish it.
    must_finish: bool,
    /// Whether the last maintenance found that the acceptors should be replaced.
    had_poor_acceptors: bool,
    /// Messages from this node to itself.
    local: VecDeque<Message>,
    nonce: u64,
    random: Random,
    /// Logical time, which advances only with ticks. The lease uses the real time instead.
    now_us: u64,
    /// The time by which changes expire. It stands still while a slow disk saves the file.
    queue_us: u64,
    due: Timers,
}

impl Controller {
    /// Locks `dir` against other controllers, and reads the node's map from it. Returns `None` if
    /// the node has no map yet, or has lost it.
    ///
    /// # Errors
    ///
    /// [`Error::Version`] or [`Error::Identity`] if the map needs another program, and
    /// [`Error::Outdated`] for an older copy of the file. Also fails if the directory is in use or
    /// the disk fails.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, config: ControlConfig) -> Result<Option<Self>> {
        Ok(MapFile::open(disk, dir, config.supported)?.map(|file| Self::new(file, config)))
    }

    /// Makes `dir` the directory of node `own`, by saving the first map that the node gets.
    ///
    /// `directory` must never have been saved before. An acceptor is named by it, and a new file
    /// has none of the promises that an earlier one made.
    ///
    /// # Errors
    ///
    /// If the map needs a newer program, the directory is in use or the disk fails.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: ControlConfig,
        own: NodeId,
        directory: DirectoryId,
        map: ClusterMap,
    ) -> Result<Self> {
        assert!(map.is_well_formed(), "a first map has acceptors");
        let record =
            Record { node: own, directory, map: map.into(), acceptor: Acceptor::default() };
        record.check_version(config.supported)?;
        Ok(Self::new(MapFile::create(disk, dir, record)?, config))
    }

    fn new(file: MapFile, config: ControlConfig) -> Self {
        let mut random = Random::new(config.seed);
        let nonce = random.next_u64();
        let node = file.get().node;

        let mut controller = Controller {
            own: node,
            map: Arc::from(file.get().map.clone()),
            file: Saver::new(file),
            detector: Detector::new(node, nonce),
            lease: Lease::new(node, nonce),
            meter: Meter::default(),
            liveness: Arc::default(),
            queue: Queue::default(),
            early_removals: Vec::new(),
            attempt: None,
            attempt_serial: 0,
            round: 0,
            losses: 0,
            accepted_before: None,
            must_finish: false,
            had_poor_acceptors: false,
            local: VecDeque::new(),
            nonce,
            random,
            now_us: 0,
            queue_us: 0,
            due: Timers::default(),
            config,
        };

        controller.watch_nodes();
        controller
    }

    /// This node's id.
    pub fn own(&self) -> NodeId {
        self.own
    }

    /// The newest map that this node knows.
    pub fn map(&self) -> &Arc<ClusterMap> {
        &self.map
    }

    /// This node's view of the other nodes, as of the last step.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// The round trip to each peer that is not suspected, once it has been measured.
    pub fn round_trips(&self) -> RoundTrips {
        let heard = self.detector.peers().filter(|id| !self.detector.suspected().contains(id));
        heard.filter_map(|id| Some((id, self.meter.round_trip(id)?))).collect()
    }

    /// The identity of the node's directory.
    pub fn directory(&self) -> DirectoryId {
        self.file.get().directory
    }

    /// The highest ballot that this node has promised for the version after [`map`](Self::map).
    pub fn promised(&self) -> Ballot {
        self.file.get().acceptor.promised()
    }

    /// The time until which the users that the program has [applied](ControlInput::UsersApplied)
    /// contain every [acknowledged](ControlInput::AwaitUsers) change, on the clock of
    /// [`step`](Self::step). It is 0 until a majority of the acceptors have confirmed them.
    pub fn lease_end_us(&self) -> u64 {
        self.lease.end_us()
    }

    /// The error of the last save of the file, if it has failed. This node then neither votes on a
    /// change of the map nor adopts one.
    pub fn save_failure(&self) -> Option<&str> {
        self.file.failure()
    }

    /// Writes the file again after a [failure](Self::save_failure). Without that, a map that does
    /// not change would never show that the cause has gone.
    pub fn retry_save(&mut self, effects: &mut ControlEffects) {
        if self.file.failure().is_some() && !self.file.is_saving() {
            self.file.save(self.file.get().clone(), Purpose::Retry, self.now_us);
            self.file.hand_over(&mut effects.disk_tasks);
        }
    }

    /// Handles one input and adds its consequences to `effects`. It never waits for the disk.
    /// `steady_us` is the time on a monotonic clock that keeps running while the process is paused.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] if a message was rejected, [`Error::Identity`] if a peer has the map of
    /// another cluster, and the disk's error if the file cannot be saved. The controller keeps
    /// working after any error, and the effects are valid.
    pub fn step(
        &mut self,
        steady_us: u64,
        input: ControlInput,
        effects: &mut ControlEffects,
    ) -> Result<()> {
        let _keeps_time = blocking::forbid();
        self.lease.advance(steady_us, &self.map);
        self.meter.set_time(steady_us);
        let mut result = self.handle(input, effects);
        if self.detector.review(self.now_us) {
            // The other nodes need this node's opinion to declare a peer down.
            self.due.heartbeat = self.now_us;
        }
        self.run_proposer(effects);
        loop {
            if let Some(message) = self.local.pop_front() {
                result = result.and(self.deliver(self.own, self.own, message, effects));
            } else if let Some(deferred) = self.file.take_deferred() {
                result = result.and(self.resume(deferred, effects));
            } else {
                break;
            }
            self.run_proposer(effects);
        }

        self.lease.review(&self.map, self.confirmed_version(), &self.detector, effects);
        self.publish_liveness(effects);
        self.file.hand_over(&mut effects.disk_tasks);
        result
    }

    /// Like [`step`](Self::step), but saves the file on the calling thread. A slow disk then delays
    /// heartbeats, so this suits tools and tests rather than servers.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](Self::step).
    pub fn step_and_save(
        &mut self,
        steady_us: u64,
        input: ControlInput,
        effects: &mut ControlEffects,
    ) -> Result<()> {
        let mut result = self.step(steady_us, input, effects);
        while let Some(task) = effects.disk_tasks.pop() {
            result = result.and(self.step(steady_us, ControlInput::DiskDone(task.run()), effects));
        }
        result
    }

    fn handle(&mut self, input: ControlInput, effects: &mut ControlEffects) -> Result<()> {
        match input {
            ControlInput::Tick => self.tick(effects),
            ControlInput::Received(peer, bytes) => return self.receive(peer, bytes, effects),
            ControlInput::Datagram(peer, bytes) => match decode(&bytes)?.message {
                Message::Heartbeat { heartbeat, .. } => self.hear(peer, heartbeat, true),
                _ => return Err(Error::invalid_message("a datagram holds no heartbeat")),
            },
            ControlInput::Connected(peer) => {
                self.detector.set_connected(peer, true);
                self.send_map(peer, peer, effects);
                self.send_heartbeat(peer, true, effects);
                if self.attempt.is_some() {
                    self.due.paxos = self.now_us;
                }
            }
            ControlInput::Disconnected(peer) => self.detector.set_connected(peer, false),
            ControlInput::Learned(map) => self.local.push_back(Message::Chosen(map)),
            ControlInput::DiskDone(done) => return self.finish_save(done, effects),
            ControlInput::Change { token, change } if self.must_wait_for_detector(&change) => {
                self.early_removals.push((token, change));
            }
            ControlInput::Change { token, change } => {
                self.queue.push(change, Some(token), self.queue_us, &mut effects.results);
            }
            ControlInput::RaiseVersion { token } => {
                let running = self.detector.reports().map(|(id, report)| (id, report.supported));
                let change = MapChange::RequireVersion(running.collect());
                self.queue.push(change, Some(token), self.queue_us, &mut effects.results);
            }
            ControlInput::Suggest(change) => self.suggest(change),
            ControlInput::Force { token, map } => self.file.defer(Deferred::Force { token, map }),
            ControlInput::UsersApplied(version) => {
                if self.lease.set_applied(version) {
                    self.send_heartbeats(effects);
                }
            }
            ControlInput::AwaitUsers { token } => self.lease.add_waiter(token, effects),
            ControlInput::Leading(group, term) => {
                if self.detector.set_leading(group, term) {
                    // Clients are routed by this, so it should not wait for a datagram.
                    for peer in self.detector.peers().collect::<Vec<_>>() {
                        self.send_heartbeat(peer, false, effects);
                    }
                }
            }
        }

        Ok(())
    }

    fn tick(&mut self, effects: &mut ControlEffects) {
        self.now_us += self.config.tick_us;
        let now_us = self.now_us;
        if !self.file.is_making_progress(now_us) {
            self.queue_us += self.config.tick_us;
        }
        self.queue.expire(self.queue_us, &mut effects.results);
        if !self.detector.has_unheard_peer() {
            for (token, change) in self.early_removals.drain(..) {
                self.queue.push(change, Some(token), self.queue_us, &mut effects.results);
            }
        }

        if is_due(&mut self.due.heartbeat, now_us, HEARTBEAT_US) {
            self.send_heartbeats(effects);
            self.register_directory();
            self.adopt_baseline();
            self.activate_version();

            // An acceptor with an undecided proposal may confirm no leases. If its proposer has
            // failed, finish the ballot now, because the leases would end before `maintain` does.
            self.must_finish |=
                self.lease.is_running_out() && self.confirmed_version() > Some(self.version());
        }
        let spread_us = SPREAD_US + self.transfer_us();
        if is_due(&mut self.due.spread, now_us, spread_us) {
            let behind = self.detector.peers().filter(|peer| self.detector.may_lack_map(*peer));
            for peer in behind.collect::<Vec<_>>() {
                self.send_map(peer, peer, effects);
            }
        }
        if !self.file.is_saving() && is_due(&mut self.due.maintain, now_us, MAINTAIN_US) {
            self.maintain();
        }
    }

    /// Whether `change` must wait until the failure detector knows every node. A removal is judged
    /// by which nodes are running. Just after its start, this node would count the dead ones too,
    /// and so refuse a harmless removal or allow one that costs the majority.
    fn must_wait_for_detector(&self, change: &MapChange) -> bool {
        matches!(change, MapChange::RemoveMember { .. } | MapChange::LeaveGroup { .. })
            && self.detector.has_unheard_peer()
            && self.early_removals.len() < CHANGES_MAX
    }

    /// Takes over from a proposer that has failed, and replaces acceptors that are down or that
    /// share a zone needlessly.
    fn maintain(&mut self) {
        let accepted = self.file.get().acceptor.accepted().map(|proposal| proposal.ballot);
        self.must_finish |= accepted.is_some() && accepted == self.accepted_before;
        self.accepted_before = accepted;

        let has_failed =
            self.acceptors().iter().any(|id| self.liveness.health(*id) == Health::Down);
        let is_poor = has_failed || self.map.can_spread_acceptors(&self.liveness.suspected);
        if std::mem::replace(&mut self.had_poor_acceptors, is_poor) && is_poor {
            // Every node notices, but only the acceptors act, so that few proposers compete.
            if self.is_acceptor() {
                self.suggest(MapChange::ReviewAcceptors);
            }
        }
    }

    /// Proposes to record this node's directory id, unless the map has it.
    fn register_directory(&mut self) {
        let node = self.own;
        let directory = self.directory();
        let entry = self.map.nodes.get(&node);
        if entry.is_some_and(|entry| entry.directory != Some(directory)) {
            self.suggest(MapChange::RegisterDirectory { node, directory });
        }
    }

    /// Proposes the baseline version to a cluster that has an older one. A node that is down need
    /// not agree, because it can only return with a program that has that version.
    fn adopt_baseline(&mut self) {
        if self.map.formats.active < self.config.baseline && self.is_acceptor() {
            self.suggest(MapChange::AdoptVersion(self.config.baseline));
        }
    }

    /// Activates the required cluster version once every node has saved a map that requires it, so
    /// that no directory can be opened by an older program. The change stays safe if it is delayed,
    /// because a node that is added later starts with such a map.
    fn activate_version(&mut self) {
        let Formats { required, active } = self.map.formats;
        if active == required || !self.is_acceptor() {
            return;
        }

        let saved = self.detector.reports().filter(|(_, report)| report.required >= required);
        if saved.count() == self.map.nodes.len() || canary!("cluster/version-activated-early") {
            self.suggest(MapChange::ActivateVersion(required));
        }
    }

    fn suggest(&mut self, change: MapChange) {
        if self.queue.contains(&change) {
            return;
        }
        if matches!(self.map.apply_avoiding(&change, self.detector.suspected()), Ok(Some(_))) {
            self.queue.push(change, None, self.queue_us, &mut Vec::new());
        }
    }

    /// Handles an input that has waited for the end of a save.
    fn resume(&mut self, deferred: Deferred, effects: &mut ControlEffects) -> Result<()> {
        match deferred {
            Deferred::Message { from, via, message } => {
                self.deliver(from, via, message, effects)?
            }
            Deferred::Force { token, map } => {
                if let Err(error) = self.force(token, map, effects) {
                    effects.results.push((token, Err(error)));
                }
            }
        }
        Ok(())
    }

    fn force(
        &mut self,
        token: u64,
        mut map: Value,
        effects: &mut ControlEffects,
    ) -> Result<(), ChangeError> {
        let own = self.own;
        let directory = self.directory();
        if !map.nodes.contains_key(&own) {
            return Err(MapError::UnknownNode(own).into());
        }
        if map.version < self.version() {
            let reason = "the cluster map has just changed; try again";
            return Err(MapError::Invalid(reason.into()).into());
        }
        // Only nodes with a known directory can become acceptors. The others may be lost, so each
        // must register its directory again first.
        for (id, node) in &mut map.nodes {
            node.directory = (*id == own).then_some(directory);
        }
        map.acceptors = [(own, directory)].into();
        map.version = (map.version + 1).next_multiple_of(FORCED_VERSION_STEP);
        self.adopt(map, Some(token), effects).map_err(|_| ChangeError::Unknown)
    }

    fn receive(&mut self, peer: NodeId, bytes: Vec<u8>, out: &mut ControlEffects) -> Result<()> {
        let Envelope { from, to, message } = decode(&bytes)?;
        if to == self.own {
            return self.deliver(from, peer, message, out);
        }
        // A message is relayed only once, so it cannot travel in a circle.
        if from == peer {
            out.messages.push((to, bytes));
        }
        Ok(())
    }

    /// Handles a message from the node `from` that the peer `via` has handed over.
    fn deliver(
        &mut self,
        from: NodeId,
        via: NodeId,
        message: Message,
        effects: &mut ControlEffects,
    ) -> Result<()> {
        match message {
            Message::Heartbeat { heartbeat, wants_reply } => {
                self.hear(via, heartbeat, false);
                if wants_reply {
                    self.send_heartbeat(via, false, effects);
                }
            }
            _ if self.file.is_saving() => self.file.defer(Deferred::Message { from, via, message }),
            Message::Chosen(map) => self.adopt(map, None, effects)?,
            Message::Request { base, request } => {
                let version = base.version + 1;
                self.adopt(base.clone(), None, effects)?;

                if self.file.is_saving() {
                    let message = Message::Request { base, request };
                    self.file.defer(Deferred::Message { from, via, message });
                } else if self.version() >= version {
                    // That version is already decided, so the proposer gets the newer map.
                    self.send_map(from, via, effects);
                } else if self.is_acceptor() {
                    self.answer((from, via), request, effects)?;
                }
            }
            Message::Reply { version, reply } if version == self.version() + 1 => {
                self.on_reply(from, reply, effects)?;
            }
            Message::Reply { .. } => {}
        }

        Ok(())
    }

    fn hear(&mut self, from: NodeId, heartbeat: Heartbeat, by_udp: bool) {
        if let Some(heard) = self.detector.hear(from, heartbeat, by_udp, self.now_us) {
            self.lease.hear(from, heard);
            self.meter.hear(from, self.lease.echoed_us(heard), heard.lease.held_us);
        }
    }

    /// Acts as an acceptor. The reply is sent only once the state behind it is durable.
    fn answer(
        &mut self,
        (to, via): (NodeId, NodeId),
        request: Request<Value>,
        effects: &mut ControlEffects,
    ) -> Result<()> {
        let mut record = self.file.get().clone();
        assert_eq!(record.map.version, self.version(), "the acceptor belongs to the current map");
        let reply =
            Message::Reply { version: self.version() + 1, reply: record.acceptor.handle(request) };

        // A program that saved a proposal for a newer cluster version could not open its file
        // again.
        record.check_version(self.config.supported)?;
        if canary!("cluster/acceptor-not-saved") {
            self.file.set_without_saving(record.clone());
        }

        if self.file.has_saved(&record) {
            self.send(to, via, reply, effects);
        } else {
            self.file.save(record, Purpose::Reply { to, via, reply }, self.now_us);
        }
        Ok(())
    }

    /// Does what had to wait until the file was durable.
    fn finish_save(&mut self, done: DiskDone, effects: &mut ControlEffects) -> Result<()> {
        let Some((purpose, result)) = self.file.finish(done) else { return Ok(()) };
        match (purpose, &result) {
            (Purpose::Reply { to, via, reply }, Ok(())) => self.send(to, via, reply, effects),
            (Purpose::Adopt { force_token }, Ok(())) => self.use_saved_map(force_token, effects),
            // A save that has failed may still have reached the disk.
            (Purpose::Adopt { force_token: Some(token) }, Err(_)) => {
                effects.results.push((token, Err(ChangeError::Unknown)));
            }
            (Purpose::Retry, _) | (_, Err(_)) => {}
        }
        result
    }

    /// Starts an attempt if one is needed, or repeats the requests that are unanswered.
    fn run_proposer(&mut self, effects: &mut ControlEffects) {
        if self.queue.is_empty() && !self.must_finish {
            self.attempt = None;
            return;
        }
        let resend_us = RESEND_US + self.transfer_us();
        if self.file.is_saving() || !is_due(&mut self.due.paxos, self.now_us, resend_us) {
            return;
        }
        let attempt = self.attempt.take().unwrap_or_else(|| self.new_attempt());
        let (request, silent) = attempt.outstanding();
        self.attempt = Some(attempt);
        for acceptor in silent {
            let base = self.file.get().map.clone();
            let request = request.clone();
            let via = self.detector.next_hop(acceptor);
            self.send(acceptor, via, Message::Request { base, request }, effects);
        }
    }

    fn new_attempt(&mut self) -> Attempt {
        // Rounds restart in each instance. A node that has lost before starts higher, so that a
        // node with many changes cannot starve it.
        let seen = self.round.max(self.file.get().acceptor.promised().round);
        self.round = seen.max(self.losses.into()).saturating_add(1);
        self.attempt_serial = self.queue.last_serial();
        let ballot = Ballot { round: self.round, node: self.own, nonce: self.nonce };
        Attempt::new(ballot, self.acceptors())
    }

    fn on_reply(
        &mut self,
        from: NodeId,
        reply: Reply<Value>,
        effects: &mut ControlEffects,
    ) -> Result<()> {
        let Some(attempt) = self.attempt.take() else { return Ok(()) };

        let own_value = || {
            let Self { queue, map, detector, attempt_serial, .. } = self;
            queue
                .next_version(map, *attempt_serial, detector.suspected(), &mut effects.results)
                .map(Box::new)
        };
        match attempt.on_reply(from, reply, own_value) {
            Progress::Waiting(attempt) => self.attempt = Some(attempt),
            Progress::Proposed(attempt) => {
                self.attempt = Some(attempt);
                self.due.paxos = self.now_us;
            }
            Progress::Finished => {
                self.must_finish = false;
                self.losses = 0;
                self.due.paxos = self.now_us;
            }
            Progress::Rejected(promised) => {
                self.round = self.round.max(promised.round);
                self.back_off();
            }
            Progress::Chosen(map) => {
                // A node that the map removes is told as well.
                let known = self.detector.peers().chain(map.nodes.keys().copied());
                for peer in known.filter(|id| *id != self.own).collect::<BTreeSet<_>>() {
                    let via = self.detector.next_hop(peer);
                    self.send(peer, via, Message::Chosen(map.clone()), effects);
                }
                self.adopt(map, None, effects)?;
                self.due.paxos = self.now_us;
            }
        }

        Ok(())
    }

    fn back_off(&mut self) {
        let longest_us = BACKOFF_MIN_US << self.losses.min(BACKOFF_DOUBLINGS_MAX);
        self.losses = self.losses.saturating_add(1);
        self.due.paxos = self.now_us + 1 + self.random.below(longest_us);
    }

    /// Starts to save a chosen map, unless this node already knows it or a later one.
    fn adopt(
        &mut self,
        map: Value,
        force_token: Option<u64>,
        effects: &mut ControlEffects,
    ) -> Result<()> {
        if map.cluster != self.map.cluster {
            let reason = "a peer has sent the map of another cluster";
            return Err(Error::Identity { reason: reason.into() });
        }
        effects.is_superseded |= map.supersedes(self.map.history());
        if map.version <= self.version() {
            return Ok(());
        }
        if !map.descends_from(self.map.history()) {
            let reason = "a peer has sent a map from a separate recovery of this cluster";
            return Err(Error::Identity { reason: reason.into() });
        }
        if let Err(error) = self.config.supported.check_supports(map.formats.required) {
            effects.outdated = Some(error);
            return Err(error.into());
        }

        let Record { node, directory, .. } = *self.file.get();
        // The next instance starts with an empty acceptor. It is saved in one record with the map,
        // so a crash cannot drop the promises of an instance that still seems open.
        let acceptor = Acceptor::default();
        let record = Record { node, directory, map, acceptor };
        self.file.save(record, Purpose::Adopt { force_token }, self.now_us);
        Ok(())
    }

    /// Publishes the map that has just become durable.
    fn use_saved_map(&mut self, force_token: Option<u64>, effects: &mut ControlEffects) {
        let map = Arc::from(self.file.get().map.clone());
        let was_competing = self.attempt.take().is_some();
        if self.queue.on_chosen(&map, &mut effects.results) {
            self.losses = 0;
            self.due.paxos = self.now_us;
        } else if was_competing {
            self.back_off();
        }
        self.round = 0;
        self.must_finish = false;
        self.accepted_before = None;
        // The proposer has told every node. Repeating it at once would only add traffic.
        self.due.spread = self.due.spread.max(self.now_us + 2 * HEARTBEAT_US + self.transfer_us());
        effects.map = Some(Arc::clone(&map));
        self.map = map;
        self.watch_nodes();
        self.register_directory();

        // Send a forced map to all peers now. A peer that is being recovered at the same time has
        // the same version number, so it would not seem to lack this map.
        if let Some(token) = force_token {
            self.due.spread = self.now_us;
            for peer in Vec::from_iter(self.detector.peers()) {
                self.send_map(peer, peer, effects);
            }
            effects.results.push((token, Ok(Arc::clone(&self.map))));
        }
    }

    /// The time that the users may add to the delivery of a message.
    fn transfer_us(&self) -> u64 {
        RESEND_US * (self.map.users.len() / USERS_LEN_PER_RESEND) as u64
    }

    fn version(&self) -> u64 {
        self.map.version
    }

    /// The nodes that decide the next version.
    fn acceptors(&self) -> BTreeSet<NodeId> {
        self.map.acceptors.keys().copied().collect()
    }

    fn is_acceptor(&self) -> bool {
        self.map.acceptors.get(&self.own).is_some_and(|directory| {
            *directory == self.directory() || canary!("cluster/wiped-acceptor-answers")
        })
    }

    /// If this node is an acceptor, the lowest version of the map for which it renews leases. That
    /// is its own version, or the next one if it has accepted a proposal that must end the leases.
    fn confirmed_version(&self) -> Option<u64> {
        let accepted = self.file.get().acceptor.accepted();
        let is_pending = accepted.is_some_and(|next| ends_confirmations(&self.map, &next.value));
        self.is_acceptor().then(|| self.version() + u64::from(is_pending))
    }

    fn watch_nodes(&mut self) {
        let nodes = self.map.nodes.keys().copied().collect();
        self.detector.watch(&nodes, self.version(), self.now_us);
        self.meter.retain(&nodes);
        self.detector.set_versions(self.config.supported, self.map.formats.required);
    }

    fn publish_liveness(&mut self, effects: &mut ControlEffects) {
        if !self.detector.has_news() {
            return;
        }
        let mut liveness = self.detector.liveness(&self.acceptors());
        liveness.leaders.retain(|group, _| self.map.groups.contains_key(group));
        if liveness != *self.liveness {
            self.liveness = Arc::new(liveness);
            effects.liveness = Some(self.liveness.clone());
        }
    }

    fn report_to(&self, to: NodeId) -> LeaseReport {
        self.lease.report(
            self.detector.latest(to),
            self.meter.held_us(to),
            self.confirmed_version(),
        )
    }

    fn next_heartbeat(&mut self) -> Heartbeat {
        let unsupported = self.lease.unsupported(&self.detector);
        Heartbeat { unsupported, ..self.detector.next_heartbeat() }
    }

    fn send_heartbeats(&mut self, effects: &mut ControlEffects) {
        let heartbeat = self.next_heartbeat();
        let from = self.own;
        for to in self.detector.peers() {
            let lease = self.report_to(to);
            let encode = |wants_reply| {
                let heartbeat = Heartbeat { lease, ..heartbeat.clone() };
                let message = Message::Heartbeat { heartbeat, wants_reply };
                (to, codec::encode(&Envelope { from, to, message }))
            };

            // The ordinary heartbeat asks for no reply. If the peer's datagrams are missing, a
            // second one goes by TCP and asks for the peer's heartbeat over TCP.
            let datagram = encode(false);
            if datagram.1.len() <= DATAGRAM_PAYLOAD_MAX {
                effects.datagrams.push(datagram)
            } else {
                effects.messages.push(datagram)
            }
            if self.detector.misses_datagrams(to, self.now_us) {
                effects.messages.push(encode(true));
            }
        }
    }

    fn send_heartbeat(&mut self, to: NodeId, wants_reply: bool, effects: &mut ControlEffects) {
        let lease = self.report_to(to);
        let heartbeat = Heartbeat { lease, ..self.next_heartbeat() };
        self.send(to, to, Message::Heartbeat { heartbeat, wants_reply }, effects);
    }

    fn send_map(&mut self, to: NodeId, via: NodeId, effects: &mut ControlEffects) {
        self.send(to, via, Message::Chosen(self.file.get().map.clone()), effects);
    }

    fn send(&mut self, to: NodeId, via: NodeId, message: Message, effects: &mut ControlEffects) {
        let from = self.own;
        if to == from {
            self.local.push_back(message)
        } else {
            effects.messages.push((via, codec::encode(&Envelope { from, to, message })))
        }
    }
}

fn decode(bytes: &[u8]) -> Result<Envelope> {
    Envelope::decode(bytes).map_err(|error| Error::invalid_message(error.to_string()))
}

/// Whether the time `due_us` has come. If so, it is moved `interval_us` ahead.
fn is_due(due_us: &mut u64, now_us: u64, interval_us: u64) -> bool {
    let is_due = *due_us <= now_us;
    if is_due {
        *due_us = now_us + interval_us;
    }
    is_due
}
