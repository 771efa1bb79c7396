//! Maintains the connections to all other nodes. A node spreads its groups over up to four
//! connections to each peer, called *stripes*. The thread of each [`Stripe`] receives, and sends
//! what a sender cannot write at once.
//!
//! ```text
//!   send(to, frame) --> queue of `to` --> connection that this node dialed --> node `to`
//!   inbox(from, frame) <----------------- connection that the peer dialed <--- node `from`
//! ```
//!
//! Each node dials every other node and sends on that connection, so no two nodes need to agree on
//! who dials. A broken connection is redialed with backoff. A new connection from a peer replaces
//! its old one. All of this holds for each stripe separately.
//!
//! A queued frame arrives at most once and in the order of its stripe, except that
//! [urgent](super::FrameKind::Urgent) frames may overtake others. When a connection breaks, its
//! queued frames are dropped and its last sent frames may be lost.
//!
//! The node's [`Greeter`] approves each link before it is dialed, and answers the peers' calls.
//! [`Peers::update`] changes the set of peers. The same port number also serves
//! [datagrams](Peers::send_datagram), which are received on the first stripe's thread.

mod accept;
mod delivery;
mod failures;
mod outgoing;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crossbeam::sync::ShardedLock;
use strandline_replication::cluster::NodeEntry;
use strandline_replication::group::{GroupId, NodeId, NodeInfo, NodeList};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinError};
use tokio::time::sleep;

use super::calls::{self, Greeter};
use super::datagrams::{DatagramStats, Datagrams};
use super::link::{Error, Frame, Identity, Link};
use super::secret::Secret;
use super::stage::TlsStage;
use super::stripe::{Stripe, StripeThreads};
use crate::platform::clock::{Instant, Randomness};
use crate::platform::net::Port;
use crate::platform::task::{JoinSet, Runtime};
use crate::platform::thread::{self, JoinHandle};
use crate::sync::lock;
use crate::transport::NO_NODE;
use accept::Incoming;
pub(crate) use accept::answer_calls;
use failures::{FailureLog, Subject};
pub(super) use outgoing::Outgoing;
pub use outgoing::QUEUE_BYTES_MAX;

/// The first pause before redialing. It is short so that a restarted node is reached quickly.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest pause before redialing.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long accepting pauses when the process has run out of file descriptors.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(50);
/// How often [`Peers::drain`] checks the queues.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Receives each [`PeerEvent`] with its peer. It must not block, because it normally runs on a
/// stripe's thread. Only frames of several megabytes, and the frames that wait behind them, are
/// delivered on another thread.
pub type Inbox = Box<dyn Fn(NodeId, PeerEvent<'_>) + Send + Sync>;

/// How nodes authenticate each other.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// Nodes talk only to peers with the same name, which keeps clusters apart that share a
    /// credential. It is empty for a cluster without a name.
    pub cluster_name: String,
    /// The cluster secret.
    pub secret: Option<Secret>,
    /// The certificate, key and authority for mutual TLS.
    #[cfg(feature = "tls")]
    pub tls: Option<super::tls::Tls>,
    /// The failed logins, of the peer port and of the owner's other ports.
    #[doc(hidden)]
    pub logins: Arc<crate::logins::Logins>,
}

impl Security {
    /// Whether peers must prove their identity. Certificates count only if TLS cannot be avoided.
    pub fn is_authenticated(&self) -> bool {
        self.secret.is_some() || self.requires_tls()
    }

    pub(super) fn requires_tls(&self) -> bool {
        self.tls_stage() == Some(TlsStage::Complete)
    }

    /// The stage of TLS, if the node has certificates.
    pub(super) fn tls_stage(&self) -> Option<TlsStage> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return Some(tls.stage());
        }
        None
    }

    /// Whether a node may use this `HOST:PORT`. Without a credential, it talks only to its own
    /// machine, and there only to programs of the same user.
    pub(crate) fn allows(&self, address: &str) -> bool {
        let node = NodeEntry { peer_address: address.to_owned(), ..NodeEntry::default() };
        self.is_authenticated() || node.info(NO_NODE).is_loopback()
    }
}

/// A handle to the connections to all other nodes. It sends on one stripe.
#[derive(Clone)]
pub struct Peers {
    shared: Arc<Transport>,
    stripe: Stripe,
}

/// The state shared between the transport's thread and the senders.
struct Transport {
    identity: Identity,
    /// One queue per link, each with its own lock. The map is replaced as a whole.
    outgoing: ShardedLock<Arc<Queues>>,
    /// The stripes on which this node dials its peers. It is locked while the queues are replaced.
    stripes: Mutex<BTreeSet<Stripe>>,
    threads: StripeThreads,
    /// The UDP socket. Its keys come from the handshakes of the first stripe's connections.
    datagrams: Datagrams,
    failures: FailureLog,
    inbox: Inbox,
    greeter: Arc<dyn Greeter>,
    /// Notified when the list of nodes or of stripes has changed.
    changed: Notify,
    /// Notified when the first stripe has connected to a peer, so that the others follow at once.
    reached: Notify,
    /// Notified to stop the thread.
    stopping: Notify,
}

/// A peer, and one of the stripes to or from it.
type LinkId = (NodeId, Stripe);

type Queues = BTreeMap<LinkId, Arc<Outgoing>>;

/// Something that has arrived from a peer, or has happened to a connection with it.
#[derive(Debug, PartialEq, Eq)]
pub enum PeerEvent<'a> {
    /// A frame has arrived.
    Frame(Frame),
    /// A connection has ended.
    Ended(Stripe, Direction),
    /// The first stripe's connection on which this node sends has opened.
    Connected,
    /// Data is arriving, and urgent frames may be waiting behind it.
    Congested,
    /// An authenticated datagram with this payload has arrived for the first time.
    Datagram(&'a [u8]),
}

/// One of the two connections of a stripe between this node and a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The one on which this node sends. If it ends, the peer's process has probably ended.
    To,
    /// The one on which the peer sends. If it ends, the peer's last frames may be lost.
    From,
}

impl Transport {
    fn has_ended(&self, (peer, stripe): LinkId, direction: Direction) {
        if stripe.is_first() && direction == Direction::To {
            self.datagrams.stop_sending(peer);
        }
        (self.inbox)(peer, PeerEvent::Ended(stripe, direction));
    }

    fn queues(&self) -> Arc<Queues> {
        self.outgoing.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Peers {
    /// Starts the transport's thread.
    ///
    /// # Errors
    ///
    /// If the nodes are reachable from other machines without authentication, or the system refuses
    /// a thread.
    pub fn start(
        nodes: NodeList,
        listener: Port,
        security: Security,
        inbox: Inbox,
        greeter: Arc<dyn Greeter>,
    ) -> io::Result<(Peers, JoinHandle<io::Result<()>>)> {
        if !security.is_authenticated() && !nodes.is_loopback() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, crate::Error::Unauthenticated));
        }

        if let Some(stage @ (TlsStage::Accept | TlsStage::Dial)) = security.tls_stage() {
            tracing::warn!(%stage, "this node accepts peers without TLS until the stage is complete");
        }

        let identity = Identity::new(&nodes, security);

        let stripe = Stripe::of(GroupId::FIRST);
        let queues = nodes.others().map(|node| ((node.id, stripe), Arc::default()));
        let shared = Arc::new(Transport {
            identity,
            outgoing: ShardedLock::new(Arc::new(queues.collect())),
            stripes: Mutex::new([stripe].into()),
            threads: StripeThreads::default(),
            datagrams: Datagrams::bind(nodes.own, listener.local_addr()?),
            failures: FailureLog::default(),
            inbox,
            greeter,
            changed: Notify::new(),
            reached: Notify::new(),
            stopping: Notify::new(),
        });

        let runtime = Runtime::new("links")?;
        let peers = Peers { shared: shared.clone(), stripe };
        let thread = thread::spawn("links", move || {
            // Close the queues however the thread ends, so that senders notice.
            let closing = Closing(shared.clone());
            let ended = runtime.block_on(run(&shared, listener));
            // A pending DNS lookup must not delay the shutdown.
            runtime.shutdown_background();
            drop(closing);
            ended
        })?;
        Ok((peers, thread))
    }

    /// Returns a handle that sends on `stripe`, and starts to dial the peers on it.
    #[must_use]
    pub fn on_stripe(&self, stripe: Stripe) -> Peers {
        let mut stripes = lock(&self.shared.stripes);
        if stripes.insert(stripe) {
            self.replace_queues(&stripes, self.shared.identity.nodes());
        }
        Peers { shared: self.shared.clone(), stripe }
    }

    /// Calls `action` with this stripe's queue for a peer, unless the peer is unknown.
    fn with_queue<T: Default>(&self, to: NodeId, action: impl FnOnce(&Outgoing) -> T) -> T {
        let queues = self.shared.outgoing.read().unwrap_or_else(PoisonError::into_inner);
        queues.get(&(to, self.stripe)).map(|outgoing| action(outgoing)).unwrap_or_default()
    }

    /// Queues a frame without blocking. Returns false if the frame will certainly not be sent,
    /// because there is no connection, the queue is full or the frame is too long. A queued frame
    /// can still be lost.
    pub fn send(&self, to: NodeId, frame: Frame) -> bool {
        self.with_queue(to, |outgoing| outgoing.push(frame))
    }

    /// Like [`send`](Self::send), but the frame may wait for the next [`flush`](Self::flush), so
    /// that many frames share one system call.
    pub(crate) fn send_corked(&self, to: NodeId, frame: Frame) -> bool {
        self.with_queue(to, |outgoing| outgoing.push_corked(frame))
    }

    /// Makes sure that the frames that are queued for one peer are sent.
    pub(crate) fn flush_to(&self, to: NodeId) {
        self.with_queue(to, Outgoing::flush);
    }

    /// Makes sure that the queued frames of all stripes are sent.
    pub(crate) fn flush(&self) {
        let queues = self.shared.outgoing.read().unwrap_or_else(PoisonError::into_inner);
        for outgoing in queues.values() {
            outgoing.flush();
        }
    }

    /// Sends a datagram without blocking, if there is a connection to the peer. It may be lost or
    /// reordered, but arrives at most once.
    pub fn send_datagram(&self, to: NodeId, payload: &[u8]) {
        self.shared.datagrams.send(to, payload);
    }

    /// The counts of the datagrams that were sent, accepted and rejected.
    pub fn datagram_stats(&self) -> DatagramStats {
        self.shared.datagrams.stats()
    }

    /// Waits until all queued frames have been sent, or until `within` has passed.
    pub fn drain(&self, within: Duration) {
        let began = Instant::now();
        let is_empty = || self.shared.queues().values().all(|outgoing| outgoing.is_drained());
        while !is_empty() && began.elapsed() < within {
            thread::sleep(DRAIN_POLL_INTERVAL);
        }
    }

    /// Whether this node's connection to the peer is up.
    pub fn is_connected(&self, to: NodeId) -> bool {
        self.with_queue(to, Outgoing::is_open)
    }

    /// Closes this stripe's connection to the peer, which is then dialed again.
    pub(crate) fn redial(&self, to: NodeId) {
        self.with_queue(to, |outgoing| outgoing.must_redial.notify_waiters());
    }

    /// Returns the current end of the peer's queue, as a position in the stream of all frames that
    /// were queued. Pass it to [`is_sending`](Self::is_sending) to learn when they have been sent.
    pub fn queue_end(&self, to: NodeId) -> usize {
        self.with_queue(to, Outgoing::end)
    }

    /// Whether the frames that were queued for the peer before `end` have not all left yet.
    pub fn is_sending(&self, to: NodeId, end: usize) -> bool {
        self.with_queue(to, |outgoing| outgoing.is_sending(end))
    }

    pub(crate) fn send_queue(&self, to: NodeId) -> strandline_replication::group::SendQueue {
        self.with_queue(to, Outgoing::send_queue)
    }

    /// A misconfiguration that keeps this node from connecting to a peer, if there is one.
    pub(crate) fn fault(&self) -> Option<crate::Error> {
        self.shared.queues().keys().find_map(|(peer, _)| self.shared.failures.fault(*peer))
    }

    /// The error of the last dial to a peer, if this node had no file descriptor for it.
    pub(crate) fn lack_of_descriptors(&self) -> Option<String> {
        let queues = self.shared.queues();
        queues.keys().find_map(|(peer, _)| self.shared.failures.lack_of_descriptors(*peer))
    }

    /// The misconfiguration of each peer to which this node cannot connect because of one.
    pub(crate) fn mismatches(&self) -> BTreeMap<NodeId, String> {
        self.shared.failures.mismatches()
    }

    /// The Unix time at which the first certificate expires, if the node has any.
    pub(crate) fn certificate_expiry_s(&self) -> Option<u64> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.shared.identity.security.tls {
            return tls.expires_s();
        }
        None
    }

    /// Adopts a new list of nodes. Connects to new and moved nodes, and disconnects from removed
    /// ones.
    pub fn update(&self, nodes: Arc<NodeList>) {
        self.replace_queues(&lock(&self.shared.stripes), nodes);
    }

    /// Builds one queue for each peer and stripe. A peer keeps its queues unless its address has
    /// changed. The transport's thread then dials for the new queues and closes the others.
    fn replace_queues(&self, stripes: &BTreeSet<Stripe>, nodes: Arc<NodeList>) {
        let before = self.shared.queues();
        let old = self.shared.identity.nodes();
        let security = &self.shared.identity.security;

        let mut queues = Queues::new();
        for node in nodes.others().filter(|node| security.allows(&node.peer_address)) {
            let is_same = old.get(node.id).is_some_and(|old| old.peer_address == node.peer_address);
            for link_id in stripes.iter().map(|stripe| (node.id, *stripe)) {
                let kept = before.get(&link_id).filter(|_| is_same).cloned();
                queues.insert(link_id, kept.unwrap_or_default());
            }
        }

        // Publish the list before the queues. `dial_all` reads them in the opposite order, so it
        // never dials an old address for a new queue.
        *lock(&self.shared.identity.nodes) = nodes;
        *self.shared.outgoing.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(queues);
        self.shared.changed.notify_one();
    }

    /// Closes all connections and ends the thread. Queued frames may be lost.
    pub fn stop(&self) {
        self.shared.stopping.notify_one();
    }
}

/// Ends the other threads and closes all queues when it is dropped.
struct Closing(Arc<Transport>);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.threads.stop();
        for outgoing in self.0.queues().values() {
            outgoing.close();
        }
        self.0.datagrams.close();
    }
}

/// Dials and accepts connections until the transport is stopped.
async fn run(shared: &Arc<Transport>, listener: Port) -> io::Result<()> {
    let listener = listener.attach()?;
    let mut tasks = JoinSet::new();
    let mut dialers = BTreeMap::new();
    let incoming = Arc::new(Incoming::default());
    dial_all(shared, &mut tasks, &mut dialers);
    tasks.spawn(receive_datagrams(shared.clone()));

    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, remote)) => incoming.admit(remote.ip(), |number| {
                    tasks.spawn(accept::answer(shared.clone(), incoming.clone(), number, stream))
                }),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a peer connection");
                    sleep(EXHAUSTED_PAUSE).await;
                }
            },
            Some(ended) = tasks.join_next() => pass_on_panic(ended).unwrap_or(()),
            () = shared.changed.notified() => {
                dial_all(shared, &mut tasks, &mut dialers);
                let nodes = shared.identity.nodes();
                let is_gone = |peer| !nodes.may_connect(peer);
                incoming.dismiss(is_gone);
                shared.datagrams.dismiss(is_gone);
            }
            () = shared.stopping.notified() => return Ok(()),
        }
    }
}

async fn receive_datagrams(shared: Arc<Transport>) {
    let take = |from, payload: &[u8]| (shared.inbox)(from, PeerEvent::Datagram(payload));
    if let Err(error) = shared.datagrams.receive_into(take).await {
        tracing::warn!(%error, "cannot receive datagrams; heartbeats will use TCP");
    }
}

/// The queue and the dialing task of each link.
type Dialers = BTreeMap<LinkId, (Arc<Outgoing>, AbortHandle)>;

/// Starts a dialing task for each new queue, and stops the tasks whose queue is gone.
fn dial_all(shared: &Arc<Transport>, tasks: &mut JoinSet<()>, dialers: &mut Dialers) {
    let queues = shared.queues();
    dialers.retain(|link_id, (queue, task)| {
        let is_kept = queues.get(link_id).is_some_and(|kept| Arc::ptr_eq(kept, queue));
        if !is_kept {
            task.abort();
            queue.close();
            shared.has_ended(*link_id, Direction::To);
        }
        is_kept
    });

    let nodes = shared.identity.nodes();
    for (link_id @ (peer, stripe), queue) in queues.iter() {
        if dialers.contains_key(link_id) {
            continue;
        }
        // An even newer list may have dropped the node. Another notification follows in that case.
        let Some(node) = nodes.get(*peer).cloned() else { continue };
        let task = keep_connected(shared.clone(), node, *stripe, queue.clone());
        let task = tasks.spawn_on(task, &shared.threads.runtime(*stripe));
        dialers.insert(*link_id, (queue.clone(), task));
    }
}

/// Returns the result of a task, unless it was aborted. A panic ends the whole transport, so that
/// it does not silently end one connection.
fn pass_on_panic<T>(ended: Result<T, JoinError>) -> Option<T> {
    match ended {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        ended => ended.ok(),
    }
}

/// Keeps a connection to one node.
async fn keep_connected(
    shared: Arc<Transport>,
    node: NodeInfo,
    stripe: Stripe,
    outgoing: Arc<Outgoing>,
) {
    let subject = Subject::To(node.id, stripe);
    let mut pause = PAUSE_MIN;
    loop {
        // Subscribe before dialing, so that a notification during the attempt is not missed.
        let reached = shared.reached.notified();
        match connect(&shared, &node, stripe).await {
            Ok(Some((link, address))) => {
                shared.failures.clear(subject);
                let began = Instant::now();
                outgoing.open();
                tracing::info!(peer = %node.id, %stripe, address = node.peer_address, "linked");
                if stripe.is_first() {
                    shared.datagrams.start_sending(node.id, address, link.session.clone());
                    (shared.inbox)(node.id, PeerEvent::Connected);
                    shared.reached.notify_waiters();
                }

                let error = tokio::select! {
                    error = link.send_from(&outgoing) => error,
                    () = outgoing.must_redial.notified() => {
                        Error::Timeout { operation: "answer a new leader" }
                    }
                };
                // Close the queue before reporting the end, so that a sender which reacts to the
                // report learns that its frame cannot be sent.
                outgoing.close();
                shared.has_ended((node.id, stripe), Direction::To);
                shared.failures.report(subject, &error);

                // Keep backing off if the connection ended at once.
                if began.elapsed() > PAUSE_MAX {
                    pause = PAUSE_MIN;
                }
            }
            Ok(None) => {}
            Err(error) => shared.failures.report(subject, &error),
        }

        tokio::select! {
            () = sleep(jittered(pause)) => {}
            () = reached, if !stripe.is_first() => {}
        }
        pause = (2 * pause).min(PAUSE_MAX);
    }
}

/// Returns the connection, and the address to which the node's name was resolved, unless the
/// greeter objects.
async fn connect(
    shared: &Transport,
    node: &NodeInfo,
    stripe: Stripe,
) -> Result<Option<(Link, SocketAddr)>, Error> {
    if !shared.greeter.clone().approve(node.clone()).await? {
        return Ok(None);
    }

    let (stream, address) = calls::connect(&node.peer_address).await?;
    Ok(Some((Link::dial(stream, &shared.identity, node.id, stripe).await?, address)))
}

/// Returns between half and all of `pause`, so that nodes do not redial in step.
fn jittered(pause: Duration) -> Duration {
    let share = u32::try_from(Randomness::new().draw() % 512).expect("it is below 512");
    pause * (512 + share) / 1024
}
