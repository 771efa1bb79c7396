//! The requests that reach a replica's thread, and the status that it publishes.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crossbeam::channel::{SendError, Sender};
use strandline_replication::Status;
use strandline_replication::group::{
    AdminCommand, Copies, Input, LogId, ModeStatus, NodeId, NodeList, PeerMessage, Refusal,
};
use tokio::sync::{Notify, oneshot};

use crate::group::driver::Runner;
use crate::transport::Frame;

/// The most bytes of received frames that wait for the replica. Further frames are dropped, and
/// Raft sends them again.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// The most reads, waits and commands that are queued for the replica, whose thread can hang with
/// its disk.
const QUERIES_MAX: usize = 1 << 16;

/// The value of [`Mailbox::clock_offset_ms`] while this node's own wall clock applies.
pub(crate) const OWN_CLOCK: i64 = i64::MIN;

pub(crate) type Responder = oneshot::Sender<std::result::Result<(), Refusal>>;

/// A message for the replica's thread.
#[derive(Debug)]
pub(crate) enum Request {
    Step(Input),
    Frame(NodeId, Frame),
    Query(Query),
    /// The log's durable position has moved.
    LogMoved,
    /// The node is about to stop, so the replica should not lead.
    Resign,
    Stop,
}

/// A request that needs an answer.
#[derive(Debug)]
pub(crate) enum Query {
    Read(Responder),
    Copies(LogId, oneshot::Sender<Option<Copies>>),
    Admin(AdminCommand, Responder),
}

/// The state shared between the replica's thread and all others.
#[derive(Debug)]
pub(crate) struct Mailbox {
    pub(crate) requests: Sender<Request>,
    pub(in crate::group) runner: Runner,
    /// Whether a request that is not routine has been sent since the last tick.
    pub(crate) has_work: AtomicBool,
    /// Whether the replica is a follower that is next to be removed from its group.
    pub(crate) is_leaving: AtomicBool,
    /// The queued frames in bytes, and the number of queued queries.
    pub(crate) frame_bytes: AtomicUsize,
    pub(crate) queries: AtomicUsize,
    pub(crate) status: Mutex<(Arc<Status>, Arc<NodeList>)>,
    pub(crate) mode: Mutex<ModeStatus>,
    /// See [`Group::progress`](crate::Group::progress).
    pub(crate) progress: Arc<Notify>,
    /// See [`GroupReplica::fresh_us`]. It is 0 if unknown.
    pub(crate) fresh_us: AtomicU64,
    /// The staleness bound that a reader has asked for since the last tick, or 0.
    pub(crate) max_age_us: AtomicU64,
    /// See [`GroupReplica::clock_offset_ms`].
    pub(crate) clock_offset_ms: AtomicI64,
    pub(crate) has_stopped: AtomicBool,
    /// Set before `has_stopped` if the state machine has panicked.
    pub(crate) has_panicked: AtomicBool,
}

impl Mailbox {
    /// Sends a request. If the thread has ended, the request is dropped with its reply channel,
    /// which wakes the caller.
    pub(crate) fn send(&self, request: Request) {
        self.try_send(request);
    }

    /// Like [`send`](Self::send), but returns a request that can no longer be delivered.
    pub(crate) fn try_send(&self, request: Request) -> Option<Request> {
        let is_routine = request.is_routine();
        if let Err(SendError(unsent)) = self.requests.send(request) {
            return Some(unsent);
        }

        if !is_routine {
            self.has_work.store(true, Ordering::Release);
            self.runner.wake();
        }
        None
    }

    /// Passes an input to the replica.
    pub(crate) fn step(&self, input: Input) {
        self.send(Request::Step(input));
    }

    /// Queues a message from a peer, unless too many are waiting.
    pub(crate) fn receive_frame(&self, from: NodeId, frame: Frame) {
        let cost = frame.cost();
        if self.frame_bytes.fetch_add(cost, Ordering::Relaxed) > FRAME_BYTES_MAX {
            self.frame_bytes.fetch_sub(cost, Ordering::Relaxed);
            return;
        }
        self.send(Request::Frame(from, frame));
    }

    pub(crate) fn query(&self, query: Query) -> std::result::Result<(), Refusal> {
        if self.queries.fetch_add(1, Ordering::Relaxed) >= QUERIES_MAX {
            self.queries.fetch_sub(1, Ordering::Relaxed);
            return Err(Refusal::Overloaded);
        }
        self.try_send(Request::Query(query)).map_or(Ok(()), |_| Err(Refusal::Closed))
    }
}

impl Request {
    /// Whether the request can wait for the next round of an idle driver.
    fn is_routine(&self) -> bool {
        match self {
            // Most changes of the map concern other groups.
            Request::Step(Input::Map(_)) => true,
            Request::Frame(_, Frame::Urgent(bytes)) => {
                PeerMessage::decode(bytes.clone()).is_ok_and(|(_, message)| message.is_routine())
            }
            _ => false,
        }
    }
}
