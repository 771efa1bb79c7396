//! The parts of a node that all of its groups share: the peer connections and the services.
//!
//! ```text
//!                                   +--> group message --> the mailbox of that group's replica
//! peers --> links threads -> frame -+--> control message --> control thread
//!                                   +--> request --> services thread
//!                                   +--> response --> the caller of `Node::request`
//! ```
//!
//! Dispatching never blocks, and each destination has its own bounded queue. A busy group therefore
//! cannot displace the frames that have arrived for another.
//!
//! Each group belongs to a *stripe*, which is a set of connections with its own `links` thread.
//! That thread passes a short message that needs no disk access straight to the replica, which
//! saves a thread switch. It does so for at most 5 ms in each 10 ms, and queues further messages
//! for the groups' own threads, so that a busy node uses more cores.

pub(crate) mod calls;
pub(crate) mod control;
pub(crate) mod mailbox;
pub(crate) mod positions;
pub(crate) mod services;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crossbeam::sync::ShardedLock;
use strandline_disk::pool::{JobClass, Next};
use strandline_replication::cluster::joining::Position;
use strandline_replication::cluster::{ClusterMap, ControlInput, Controller};
use strandline_replication::group::{GroupId, Input, NodeId, NodeList, PeerMessage};

use crate::group::network::calls::Calls;
use crate::group::network::control::Control;
use crate::group::network::mailbox::Mailbox;
use crate::group::network::positions::Positions;
use crate::group::network::services::{Exchange, Services};
use crate::introduction::Caller;
use crate::platform::clock::Instant;
use crate::platform::job::Job;
use crate::platform::net::Port;
use crate::platform::thread::JoinHandle;
use crate::sync::{join, lock};
use crate::transport::peers::{Direction, PeerEvent};
use crate::transport::{Frame, FrameKind, Inbox, Peers, Stripe};
use crate::{Error, Result};

/// At shutdown, the last messages are given this long to leave.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// In each such period, a links thread steps replicas for at most half of the time.
const STEPPING_PERIOD: Duration = Duration::from_millis(10);

thread_local! {
    /// The start of this links thread's [`STEPPING_PERIOD`], and the time that replicas took in it.
    static STEPPING: Cell<(Instant, Duration)> = Cell::new((Instant::now(), Duration::ZERO));
}

/// A node's connections to its peers. The node and each open group hold a reference, and the
/// threads stop when the last one is dropped.
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) mailboxes: Arc<Mailboxes>,
    pub(crate) services: Services,
    pub(crate) control: Arc<Control>,
    pub(crate) calls: Arc<Calls>,
    /// Sends the frames that idle replicas have queued without flushing them.
    flusher: Job,
    links: Mutex<Option<JoinHandle<io::Result<()>>>>,
}

impl Network {
    /// Starts the links thread, the services thread and the control thread.
    pub(crate) fn start(
        dir: &Path,
        nodes: NodeList,
        listener: Port,
        caller: Arc<Caller>,
        controller: Controller,
    ) -> io::Result<Arc<Network>> {
        let own = nodes.own;
        let security = caller.security().clone();
        let index = controller.map().version;
        let map = Position { group: Position::MAP, directory: controller.directory(), index };
        let (control, queued) = Control::new(&controller, security.is_authenticated());
        // Record what this start has found before any link exists. A newer map from a peer would
        // hide that the directory was rolled back.
        let positions = Positions::open(dir, caller.run_id(), map);
        let mailboxes = Arc::new(Mailboxes::default());
        let calls = Calls::new(own, caller, control.clone(), mailboxes.clone(), positions);
        let calls = Arc::new(calls);

        let (exchange, requests) = Exchange::new();
        let dispatcher = Dispatcher {
            mailboxes: mailboxes.clone(),
            exchange: exchange.clone(),
            control: control.clone(),
            calls: calls.clone(),
        };
        let inbox: Inbox = Box::new(move |peer, event| dispatcher.dispatch(peer, event));
        let (peers, links) = Peers::start(nodes.clone(), listener, security, inbox, calls.clone())?;

        let corked = peers.clone();
        let flush = move || {
            corked.flush();
            Next::WhenWoken
        };
        let flusher = Job::new(JobClass::Tick, flush)
            .map_err(io::Error::other)
            .inspect_err(|_| peers.stop())?;

        let services = Services::start(own, peers.clone(), exchange, requests)
            .inspect_err(|_| peers.stop())?;
        let links = Mutex::new(Some(links));
        let network =
            Arc::new(Network { peers, mailboxes, services, control, calls, flusher, links });
        Control::start(&network, dir, nodes, controller, queued)?;
        Ok(network)
    }

    /// Schedules a flush of the frames that idle replicas have queued. It runs after all idle
    /// passes that are due, so that the heartbeats of all groups leave together.
    pub(crate) fn flush_after_idle_passes(&self) {
        self.flusher.wake();
    }

    /// Sends the queued frames, closes all connections and releases the port.
    pub(crate) fn stop(&self) -> Result<()> {
        let Some(links) = lock(&self.links).take() else { return Ok(()) };
        // Stop the senders first, so that the queues can drain.
        let services = self.services.stop().and(self.control.stop());
        self.peers.flush();
        self.peers.drain(DRAIN_TIMEOUT);
        self.peers.stop();
        join(links)?.map_err(Error::System).and(services)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            tracing::error!(%error, "the peer connections were not closed cleanly");
        }
    }
}

/// The mailboxes of the node's open replicas.
#[derive(Default)]
pub(crate) struct Mailboxes {
    by_group: ShardedLock<BTreeMap<GroupId, Arc<Mailbox>>>,
    /// The newest map and the suspected nodes, for replicas that open later.
    map: Mutex<Option<Arc<ClusterMap>>>,
    suspected: Mutex<BTreeSet<NodeId>>,
}

impl std::fmt::Debug for Mailboxes {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Mailboxes").finish_non_exhaustive()
    }
}

impl Mailboxes {
    /// Starts delivering the messages of `group`.
    pub(crate) fn attach(&self, group: GroupId, mailbox: Arc<Mailbox>) {
        let mut mailboxes = self.by_group.write().unwrap_or_else(PoisonError::into_inner);
        // Read the map under the write lock. `publish_map` stores a map before it broadcasts it, so
        // a concurrent map is either read here or sent to this mailbox afterwards.
        if let Some(map) = lock(&self.map).clone() {
            mailbox.step(Input::Map(map));
        }
        mailbox.step(Input::Suspected(lock(&self.suspected).clone()));
        mailboxes.insert(group, mailbox);
    }

    /// Stops delivering to `mailbox`. A newer replica of the same group is not affected.
    pub(crate) fn detach(&self, mailbox: &Arc<Mailbox>) {
        let mut mailboxes = self.by_group.write().unwrap_or_else(PoisonError::into_inner);
        mailboxes.retain(|_, attached| !Arc::ptr_eq(attached, mailbox));
    }

    /// The number of open replicas.
    pub(crate) fn count(&self) -> usize {
        self.by_group.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Passes to each open replica the input for its group, if there is one.
    fn broadcast(&self, input_for: impl Fn(GroupId) -> Option<Input>) {
        let mailboxes = self.by_group.read().unwrap_or_else(PoisonError::into_inner);
        for (group, mailbox) in mailboxes.iter() {
            if let Some(input) = input_for(*group) {
                mailbox.step(input);
            }
        }
    }

    fn mailbox(&self, group: GroupId) -> Option<Arc<Mailbox>> {
        self.by_group.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }

    pub(crate) fn publish_map(&self, map: &Arc<ClusterMap>) {
        *lock(&self.map) = Some(map.clone());
        self.broadcast(|_| Some(Input::Map(map.clone())));
    }

    pub(crate) fn publish_suspected(&self, suspected: &BTreeSet<NodeId>) {
        lock(&self.suspected).clone_from(suspected);
        self.broadcast(|_| Some(Input::Suspected(suspected.clone())));
    }
}

/// Passes the events of the links threads to their destinations.
struct Dispatcher {
    mailboxes: Arc<Mailboxes>,
    exchange: Arc<Exchange>,
    control: Arc<Control>,
    calls: Arc<Calls>,
}

impl Dispatcher {
    fn dispatch(&self, peer: NodeId, event: PeerEvent<'_>) {
        match event {
            PeerEvent::Frame(frame) => match frame.kind {
                FrameKind::Data | FrameKind::Reply | FrameKind::Urgent | FrameKind::Routine => {
                    self.deliver(peer, frame)
                }
                FrameKind::Control | FrameKind::LongControl => {
                    self.calls.hear(peer);
                    self.control.step(ControlInput::Received(peer, frame.body));
                }
                FrameKind::Request | FrameKind::Response => _ = self.exchange.receive(peer, frame),
            },
            PeerEvent::Datagram(payload) => {
                self.calls.hear(peer);
                self.control.step(ControlInput::Datagram(peer, payload.to_vec()));
            }
            PeerEvent::Connected => self.control.step(ControlInput::Connected(peer)),
            PeerEvent::Congested => self.mailboxes.broadcast(|_| Some(Input::Congested(peer))),
            PeerEvent::Ended(stripe, direction) => self.end(peer, stripe, direction),
        }
    }

    /// Passes a group's message to its replica, and counts the time against this thread's budget.
    fn deliver(&self, from: NodeId, frame: Frame) {
        let group = PeerMessage::group(&frame.body);
        let Some(mailbox) = group.and_then(|group| self.mailboxes.mailbox(group)) else {
            return tracing::debug!(%from, ?group, "dropped a message for a group that is not open");
        };

        let began = Instant::now();
        let (mut period, mut spent) = STEPPING.get();
        if began >= period + STEPPING_PERIOD {
            period = began;
            spent = Duration::ZERO;
        }

        mailbox.receive_frame(from, frame, spent < STEPPING_PERIOD / 2);
        STEPPING.set((period, spent + began.elapsed()));
    }

    /// Reports a closed connection to the groups that use its stripe.
    fn end(&self, peer: NodeId, stripe: Stripe, direction: Direction) {
        self.mailboxes.broadcast(|group| {
            stripe.carries(group).then_some(match direction {
                Direction::To => Input::Disconnected(peer),
                Direction::From => Input::Interrupted(peer),
            })
        });
        // The remaining reports concern traffic that belongs to no group, which uses the first
        // stripe.
        if !stripe.is_first() {
            return;
        }

        self.exchange.interrupt(peer);
        match direction {
            Direction::To => self.control.step(ControlInput::Disconnected(peer)),
            Direction::From => self.calls.disconnect(peer),
        }
    }
}
