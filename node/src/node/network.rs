//! The parts of a node that all of its groups share: the peer connections and the services.
//!
//! ```text
//!                                   +--> group message --> the mailbox of that group's replica
//! peers --> links thread --> frame -+--> control message --> the control handler
//!                                   +--> request --> services thread
//!                                   +--> response --> the caller of `Node::request`
//! ```
//!
//! Dispatching never blocks, and each destination has its own bounded queue. A busy group therefore
//! cannot delay or displace the frames that have arrived for another.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::thread::JoinHandle;
use std::time::Duration;

use strandline_replication::group::{GroupId, Input, NodeId, NodeList, PeerAddresses, PeerMessage};

use super::services::{Exchange, Services};
use crate::group::{Mailbox, join, lock};
use crate::transport::peers::Direction;
use crate::transport::{Frame, Peers, Security};
use crate::{Error, Result};

/// At shutdown, the last messages are given this long to leave.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Receives the control messages. It runs on the links thread, so it must not block.
pub(crate) type ControlInbox = Box<dyn Fn(LinkEvent) + Send + Sync>;

/// An event on the peer connections that concerns the node as a whole.
#[derive(Debug)]
#[allow(dead_code)]
pub(crate) enum LinkEvent {
    /// The body of a [`Frame::Control`] has arrived.
    Received(NodeId, Vec<u8>),
    /// A connection has ended.
    Ended(NodeId, Direction),
}

/// A node's connections to its peers. The node and each open group hold a reference, and the
/// threads stop when the last one is dropped.
#[derive(Debug)]
pub(crate) struct Network {
    peers: Peers,
    routes: Arc<Routes>,
    services: Services,
    links: Mutex<Option<JoinHandle<io::Result<()>>>>,
}

impl Network {
    /// Starts the links thread and the services thread.
    pub(crate) fn start(
        nodes: NodeList,
        listener: TcpListener,
        security: Security,
        control: ControlInbox,
    ) -> io::Result<Arc<Network>> {
        let own = nodes.own;
        let routes = Arc::new(Routes::default());
        let (exchange, requests) = Exchange::new();
        let dispatcher =
            Arc::new(Dispatcher { routes: routes.clone(), exchange: exchange.clone(), control });
        let receiver = dispatcher.clone();
        let inbox = Arc::new(move |from, frame| receiver.receive(from, frame));
        let (peers, links) = Peers::start(nodes, listener, security, inbox)?;
        peers.set_end_hook(Box::new(move |peer, direction| dispatcher.end(peer, direction)));
        let services = Services::start(own, peers.clone(), exchange, requests)
            .inspect_err(|_| peers.stop())?;
        Ok(Arc::new(Network { peers, routes, services, links: Mutex::new(Some(links)) }))
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(crate) fn routes(&self) -> &Routes {
        &self.routes
    }

    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    /// Sends the queued frames, closes all connections and releases the port.
    pub(crate) fn stop(&self) -> Result<()> {
        let Some(links) = lock(&self.links).take() else { return Ok(()) };
        let services = self.services.stop();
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
#[derive(Debug, Default)]
pub(crate) struct Routes {
    mailboxes: RwLock<BTreeMap<GroupId, Arc<Mailbox>>>,
    /// The newest list of nodes that a peer has sent, for replicas that open later.
    addresses: Mutex<Option<PeerAddresses>>,
}

impl Routes {
    /// Starts delivering the messages of `group`.
    pub(crate) fn attach(&self, group: GroupId, mailbox: Arc<Mailbox>) {
        let mut mailboxes = self.mailboxes.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(addresses) = lock(&self.addresses).clone() {
            mailbox.step(Input::Addresses(addresses));
        }
        mailboxes.insert(group, mailbox);
    }

    /// Stops delivering to `mailbox`. A newer replica of the same group is not affected.
    pub(crate) fn detach(&self, mailbox: &Arc<Mailbox>) {
        let mut mailboxes = self.mailboxes.write().unwrap_or_else(PoisonError::into_inner);
        mailboxes.retain(|_, attached| !Arc::ptr_eq(attached, mailbox));
    }

    /// The number of open replicas.
    pub(crate) fn count(&self) -> usize {
        self.mailboxes.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Passes an input to every open replica.
    pub(crate) fn broadcast(&self, input: impl Fn() -> Input) {
        let mailboxes = self.mailboxes.read().unwrap_or_else(PoisonError::into_inner);
        mailboxes.values().for_each(|mailbox| mailbox.step(input()));
    }

    fn deliver(&self, from: NodeId, frame: Frame) {
        let group = PeerMessage::group(frame.body());
        let mailboxes = self.mailboxes.read().unwrap_or_else(PoisonError::into_inner);
        match group.and_then(|group| mailboxes.get(&group)) {
            Some(mailbox) => mailbox.receive_frame(from, frame),
            None => {
                tracing::debug!(%from, ?group, "dropped a message for a group that is not open")
            }
        }
    }

    fn announce(&self, from: NodeId, bytes: &[u8]) {
        let Some(addresses) = PeerAddresses::decode(bytes) else {
            return tracing::warn!(%from, "received a malformed list of nodes");
        };
        let mut newest = lock(&self.addresses);
        if newest.as_ref().is_none_or(|newest| newest.index < addresses.index) {
            *newest = Some(addresses.clone());
        }
        drop(newest);
        self.broadcast(|| Input::Addresses(addresses.clone()));
    }
}

/// Passes the events of the links thread to their destinations.
struct Dispatcher {
    routes: Arc<Routes>,
    exchange: Arc<Exchange>,
    control: ControlInbox,
}

impl Dispatcher {
    fn receive(&self, from: NodeId, frame: Frame) {
        match frame {
            Frame::Data(_) | Frame::Reply(_) | Frame::Urgent(_) => self.routes.deliver(from, frame),
            Frame::Addresses(bytes) => self.routes.announce(from, &bytes),
            Frame::Control(bytes) => (self.control)(LinkEvent::Received(from, bytes)),
            Frame::Request(bytes) => _ = self.exchange.receive_request(from, bytes),
            Frame::Response(bytes) => self.exchange.receive_response(from, bytes),
        }
    }

    fn end(&self, peer: NodeId, direction: Direction) {
        self.routes.broadcast(|| match direction {
            Direction::To => Input::Disconnected(peer),
            Direction::From => Input::Interrupted(peer),
        });
        self.exchange.interrupt(peer);
        (self.control)(LinkEvent::Ended(peer, direction));
    }
}
