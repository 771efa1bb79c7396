//! Requests and notifications between nodes, and the thread that serves them.
//!
//! A request names a service and carries opaque bytes. It is sent at most once, and its response is
//! matched by a number that the caller chose. A notification is a request with the number 0, which
//! gets no response. `docs/format/peer-protocol.md` describes the encoding.
//!
//! Handlers run on the node's `services` thread, so a slow one delays no heartbeat.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::canary;
use strandline_replication::group::{GroupId, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use crate::platform::clock::{Delay, Instant, Randomness};
use crate::platform::task;
use crate::sync::{RuntimeThread, lock, until};
use crate::transport::{Frame, FrameKind, Peers, Stripe};

/// The numbers of the services that nodes offer to each other. See
/// [`Node::serve`](crate::Node::serve).
///
/// Numbers from 128 are free for applications.
pub mod service {
    /// Proposes an entry to a group of the receiving node.
    pub const PROPOSE: u8 = 1;
    /// Reports the sizes and members of the receiving node's groups to the planner.
    pub const STATISTICS: u8 = 2;
    /// Reports the sender's map version and log positions, so that a rollback can be detected.
    pub const POSITIONS: u8 = 6;
    /// Reports the logs of the receiving node's replicas, for a recovery.
    pub const RECOVERY: u8 = 7;
    /// Tells a node that it is about to be removed. It answers when its requests have finished.
    pub const DEPARTURE: u8 = 15;
    /// Asks a replica of an embedded store for the disk space that an ingestion needs.
    pub const INGESTION: u8 = 17;
    /// Reports the round trips from the receiving node to the peers that it hears.
    pub const LINKS: u8 = 18;
    /// Has a replica of an embedded store write the tables of an ingestion ahead of its commit.
    pub const PREPARATION: u8 = 19;
    /// Reports the state of the backups of an embedded store.
    pub const BACKUP_STATUS: u8 = 20;
    /// Returns committed entries from the log of one of the receiving node's replicas.
    pub const OLD_ENTRIES: u8 = 21;
}

/// The size limit of a request, notification or response in bytes.
pub const REQUEST_LEN_MAX: usize = 96 << 20;

/// How long a caller waits for a response, and how long a handler may take.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a response waits for the connection to its caller. This covers the longest pause before
/// redialing, and a handshake with a distant node.
const LINK_WAIT_MAX: Duration = Duration::from_secs(3);
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The most requests of this node that wait for a response.
const PENDING_MAX: usize = 4096;

/// The most received requests and notifications that wait for the services thread.
const QUEUED_MAX: usize = 1 << 16;

/// The most bytes of received requests that are queued or being handled.
const SERVING_BYTES_MAX: usize = 256 << 20;

/// A request counts this many bytes beyond its body, which bounds the number of empty ones.
const REQUEST_COST: usize = 1024;

/// The request number and the service or status, which follow the body of a frame.
const TRAILER_LEN: usize = 9;

/// The request number of a notification.
const NOTIFICATION: u64 = 0;

// The status in the trailer of a response.
const DONE: u8 = 0;
const FAILED: u8 = 1;
const OVERLOADED: u8 = 2;
const NO_SERVICE: u8 = 3;
const UNKNOWN: u8 = 4;

/// Why a request to another node has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request was not sent.
    #[error("node {0} cannot be reached from this node")]
    Unreachable(NodeId),
    /// The request may have been handled. The connection broke, or no response came in time.
    #[error("node {0} did not answer; it may or may not have handled the request")]
    Unknown(NodeId),
    /// The request was not handled, because this node or the peer has too many in progress.
    #[error("too many requests between the nodes are in progress")]
    Overloaded,
    /// The peer has no handler for the service. It may still be starting.
    #[error("node {0} does not offer this service")]
    NoService(NodeId),
    /// The request is longer than [`REQUEST_LEN_MAX`].
    #[error("a request of {0} bytes exceeds the limit of {REQUEST_LEN_MAX} bytes")]
    TooLarge(usize),
    /// The handler returned this error.
    #[error("{0}")]
    Failed(String),
}

type Response = Result<Vec<u8>, RequestError>;

/// The future of a handler.
pub(crate) type Handling = Pin<Box<dyn Future<Output = Result<Vec<u8>, String>> + Send>>;

pub(crate) type Handler = Arc<dyn Fn(NodeId, Vec<u8>) -> Handling + Send + Sync>;

/// A request that has arrived.
#[derive(Debug)]
pub(crate) struct Received {
    from: NodeId,
    number: u64,
    service: u8,
    /// The body and its share of [`SERVING_BYTES_MAX`], or `None` if the node is overloaded.
    body: Option<(Vec<u8>, OwnedSemaphorePermit)>,
}

/// The queues that the links thread fills.
#[derive(Debug)]
pub(crate) struct Exchange {
    received: mpsc::Sender<Received>,
    serving_bytes: Arc<Semaphore>,
    pending: Mutex<Pending>,
    /// How often a connection with each peer has ended.
    interruptions: watch::Sender<BTreeMap<NodeId, u64>>,
}

/// The requests that wait for a response.
#[derive(Debug)]
struct Pending {
    last_number: u64,
    callers: BTreeMap<(NodeId, u64), oneshot::Sender<Response>>,
}

impl Exchange {
    pub(crate) fn new() -> (Arc<Exchange>, mpsc::Receiver<Received>) {
        let (received, queue) = mpsc::channel(QUEUED_MAX);
        // A response to an earlier process of this node must not match a new request. So start at a
        // random number, halved so that counting up cannot overflow.
        let last_number = Randomness::new().draw() >> 1;
        let exchange = Exchange {
            received,
            serving_bytes: Arc::new(Semaphore::new(SERVING_BYTES_MAX)),
            pending: Mutex::new(Pending { last_number, callers: BTreeMap::new() }),
            interruptions: watch::Sender::default(),
        };
        (Arc::new(exchange), queue)
    }

    /// Takes a request or a response. Returns false if it is malformed or finds no room.
    pub(crate) fn receive(&self, from: NodeId, frame: Frame) -> bool {
        let Some((body, number, code)) = decode(frame.body) else { return false };
        if frame.kind == FrameKind::Response {
            self.answer_caller(from, body, number, code);
            return true;
        }

        let body = self.reserve(&body).map(|permit| (body, permit));
        self.received.try_send(Received { from, number, service: code, body }).is_ok()
    }

    /// Takes the share of [`SERVING_BYTES_MAX`] for a body, if that much is left.
    fn reserve(&self, body: &[u8]) -> Option<OwnedSemaphorePermit> {
        let cost = u32::try_from(body.len() + REQUEST_COST).unwrap_or(u32::MAX);
        self.serving_bytes.clone().try_acquire_many_owned(cost).ok()
    }

    fn answer_caller(&self, from: NodeId, body: Vec<u8>, number: u64, status: u8) {
        let Some(caller) = lock(&self.pending).callers.remove(&(from, number)) else { return };
        // The caller may have timed out.
        let _ = caller.send(match status {
            DONE => Ok(body),
            FAILED => Err(RequestError::Failed(String::from_utf8_lossy(&body).into_owned())),
            OVERLOADED => Err(RequestError::Overloaded),
            NO_SERVICE => Err(RequestError::NoService(from)),
            _ => Err(RequestError::Unknown(from)),
        });
    }

    /// Releases the callers that wait for `peer`, because a request or response may have been lost.
    pub(crate) fn interrupt(&self, peer: NodeId) {
        lock(&self.pending).callers.retain(|(asked, _), _| *asked != peer);
        self.interruptions.send_modify(|counts| *counts.entry(peer).or_default() += 1);
    }

    fn register(&self, peer: NodeId, caller: oneshot::Sender<Response>) -> Option<Call<'_>> {
        let mut pending = lock(&self.pending);
        if pending.callers.len() >= PENDING_MAX {
            return None;
        }
        pending.last_number += 1;
        let number = pending.last_number;
        let previous = pending.callers.insert((peer, number), caller);
        assert!(previous.is_none(), "a response must match only one request");
        Some(Call { exchange: self, peer, number })
    }
}

/// Forgets a pending request when its caller stops waiting.
struct Call<'a> {
    exchange: &'a Exchange,
    peer: NodeId,
    number: u64,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        lock(&self.exchange.pending).callers.remove(&(self.peer, self.number));
    }
}

/// The state that the callers share with the services thread.
struct Endpoint {
    own: NodeId,
    peers: Peers,
    exchange: Arc<Exchange>,
    handlers: Mutex<BTreeMap<u8, Handler>>,
}

impl Endpoint {
    /// Sends a request or response to a peer, or passes it directly to this node.
    fn send(&self, to: NodeId, frame: Frame) -> bool {
        if to == self.own { self.exchange.receive(to, frame) } else { self.peers.send(to, frame) }
    }

    /// Sends a response. Each direction has its own connection, so a request can arrive before this
    /// node has connected to its sender. The response then waits for up to `LINK_WAIT_MAX`, if it
    /// fits into `SERVING_BYTES_MAX`. Dropping it would make the caller wait for the whole
    /// [`REQUEST_TIMEOUT`].
    fn respond(self: Arc<Self>, to: NodeId, body: Vec<u8>, number: u64, status: u8) {
        let frame = Frame::new(FrameKind::Response, encode(body, number, status));
        if to == self.own || self.peers.is_connected(to) || canary!("node/early-response-dropped") {
            self.send(to, frame);
            return;
        }

        let Some(permit) = self.exchange.reserve(&frame.body) else { return };
        task::spawn(async move {
            let began = Instant::now();
            while !self.peers.is_connected(to) && began.elapsed() < LINK_WAIT_MAX {
                tokio::time::sleep(LINK_POLL_INTERVAL).await;
            }
            self.send(to, frame);
            drop(permit);
        });
    }

    /// Calls the handler of a request, and responds when its future has finished.
    fn serve(self: Arc<Self>, Received { from, number, service, body }: Received) {
        let handler = lock(&self.handlers).get(&service).cloned();
        let respond = move |body, status| {
            if number != NOTIFICATION {
                self.respond(from, body, number, status);
            }
        };
        let Some((body, permit)) = body else { return respond(Vec::new(), OVERLOADED) };
        let Some(handler) = handler else { return respond(Vec::new(), NO_SERVICE) };

        // Call the handler outside the task, so that it sees the requests in their order of
        // arrival.
        let handling = handler(from, body);
        task::spawn(async move {
            match tokio::time::timeout(REQUEST_TIMEOUT, handling).await {
                Ok(Ok(body)) if body.len() <= REQUEST_LEN_MAX => respond(body, DONE),
                Ok(Err(reason)) => respond(reason.into_bytes(), FAILED),
                // The handler has run, so the caller must not conclude that nothing has happened.
                Ok(Ok(_)) | Err(_) => respond(Vec::new(), UNKNOWN),
            }
            drop(permit);
        });
    }
}

/// The handlers of a node and the thread on which they run.
pub(crate) struct Services {
    endpoint: Arc<Endpoint>,
    runtime: task::Handle,
    /// `None` once it has been stopped.
    thread: Mutex<Option<RuntimeThread>>,
}

impl Services {
    pub(crate) fn start(
        own: NodeId,
        peers: Peers,
        exchange: Arc<Exchange>,
        mut queue: mpsc::Receiver<Received>,
    ) -> io::Result<Services> {
        let endpoint = Arc::new(Endpoint { own, peers, exchange, handlers: Mutex::default() });
        let serving = endpoint.clone();
        let thread = RuntimeThread::start("services", async move {
            while let Some(received) = queue.recv().await {
                serving.clone().serve(received);
            }
        })?;
        Ok(Services { endpoint, runtime: thread.runtime.clone(), thread: Mutex::new(Some(thread)) })
    }

    pub(crate) fn serve(&self, service: u8, handler: Handler) {
        // The old handler is dropped outside the lock, because it may own a handle of the node.
        let old = lock(&self.endpoint.handlers).insert(service, handler);
        drop(old);
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// A request that goes `behind` a group uses the connection that carries the group's messages, so
    /// it arrives after those that were sent before it.
    pub(crate) async fn request(
        &self,
        behind: Option<GroupId>,
        peer: NodeId,
        service: u8,
        body: Vec<u8>,
    ) -> Response {
        if body.len() > REQUEST_LEN_MAX {
            return Err(RequestError::TooLarge(body.len()));
        }
        let endpoint = &self.endpoint;
        let (caller, response) = oneshot::channel();
        // Register before sending, because the response can arrive at once on another thread.
        let call = endpoint.exchange.register(peer, caller).ok_or(RequestError::Overloaded)?;

        let frame = Frame::new(FrameKind::Request, encode(body, call.number, service));
        let is_sent = match behind.filter(|_| peer != endpoint.own) {
            Some(group) => endpoint.peers.on_stripe(Stripe::of(group)).send(peer, frame),
            None => endpoint.send(peer, frame),
        };
        if !is_sent {
            return Err(RequestError::Unreachable(peer));
        }
        let response = until(&mut Delay::new(REQUEST_TIMEOUT), response).await;
        response.and_then(Result::ok).unwrap_or(Err(RequestError::Unknown(peer)))
    }

    pub(crate) fn notify(&self, peer: NodeId, service: u8, body: Vec<u8>) -> bool {
        body.len() <= REQUEST_LEN_MAX
            && self
                .endpoint
                .send(peer, Frame::new(FrameKind::Request, encode(body, NOTIFICATION, service)))
    }

    pub(crate) fn interruption(&self, peer: NodeId) -> impl Future<Output = ()> + Send + use<> {
        let mut counts = self.endpoint.exchange.interruptions.subscribe();
        let before = counts.borrow().get(&peer).copied();

        // An error means that the node has been closed, which ends its connections too.
        async move { drop(counts.wait_for(|counts| counts.get(&peer).copied() != before).await) }
    }

    /// Cancels all tasks and drops the handlers, which may own handles of the node.
    pub(crate) fn stop(&self) -> crate::Result<()> {
        let Some(thread) = lock(&self.thread).take() else { return Ok(()) };
        let joined = thread.stop();
        let handlers = std::mem::take(&mut *lock(&self.endpoint.handlers));
        drop(handlers);
        lock(&self.endpoint.exchange.pending).callers.clear();
        joined
    }
}

/// Appends the request number and `code`, which is the service of a request or the status of a
/// response. They follow the body, so that neither side has to move a long body.
fn encode(mut body: Vec<u8>, number: u64, code: u8) -> Vec<u8> {
    body.reserve_exact(TRAILER_LEN);
    body.extend_from_slice(&number.to_le_bytes());
    body.push(code);
    body
}

fn decode(mut frame: Vec<u8>) -> Option<(Vec<u8>, u64, u8)> {
    let [number @ .., code] = *frame.last_chunk::<TRAILER_LEN>()?;
    frame.truncate(frame.len() - TRAILER_LEN);
    Some((frame, u64::from_le_bytes(number), code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_the_documented_layout() {
        let frame = encode(b"hi".to_vec(), 0x0102, 7);
        assert_eq!(frame, [b'h', b'i', 2, 1, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(decode(frame), Some((b"hi".to_vec(), 0x0102, 7)));
        assert_eq!(decode(vec![0; TRAILER_LEN - 1]), None);
    }

    #[test]
    fn received_and_pending_requests_are_bounded() {
        let (exchange, mut queue) = Exchange::new();
        // Leave room for exactly one empty request. The second is queued without a body, which
        // marks it as overloaded.
        let room = u32::try_from(SERVING_BYTES_MAX - REQUEST_COST).unwrap();
        let _taken = exchange.serving_bytes.clone().try_acquire_many_owned(room).unwrap();
        let received: [_; 2] = std::array::from_fn(|_| {
            let request = Frame::new(FrameKind::Request, encode(Vec::new(), 1, 1));
            assert!(exchange.receive(NodeId(2), request));
            queue.try_recv().unwrap()
        });
        assert_eq!(received.map(|received| received.body.is_some()), [true, false]);

        let register = || exchange.register(NodeId(2), oneshot::channel().0);
        let mut calls: Vec<_> = (0..PENDING_MAX).map(|_| register().unwrap()).collect();
        assert!(register().is_none());
        calls.pop();
        assert!(register().is_some(), "a caller that gives up frees its place");
    }
}
