//! The requests that reach a replica, and the status that it publishes.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_replication::group::{
    AdminCommand, Copies, Input, LogId, ModeStatus, NodeId, NodeList, PeerMessage, Refusal,
};
use strandline_replication::{CommitPoint, Comparison, Status};
use tokio::sync::{Notify, oneshot};

use crate::group::driver::BRIEF_LEN_MAX;
use crate::group::runner::{Runner, Turn};
use crate::platform::channel::{SendError, Sender};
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
    /// A peer's message, and the bytes that it counts towards [`FRAME_BYTES_MAX`].
    Received(Input, usize),
    Query(Query),
    Stop,
}

/// A request that needs an answer.
#[derive(Debug)]
pub(crate) enum Query {
    Read(Responder),
    Copies(LogId, oneshot::Sender<Option<Copies>>),
    Admin(AdminCommand, Responder),
    Compare(CommitPoint, oneshot::Sender<Comparison>),
}

/// The state shared between the replica's thread and all others.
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
    /// See [`GroupHandle::progress`](crate::GroupHandle::progress).
    pub(crate) progress: Arc<Notify>,
    /// See [`GroupHandle::role_change`](crate::GroupHandle::role_change).
    pub(crate) role_change: Notify,
    /// See [`GroupHandle::on_missed_broadcast`](crate::GroupHandle::on_missed_broadcast).
    pub(crate) on_missed_broadcast: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// See [`GroupMember::fresh_us`]. It is 0 if unknown.
    pub(crate) fresh_us: AtomicU64,
    /// The staleness bound that a reader has asked for since the last tick, or 0.
    pub(crate) max_age_us: AtomicU64,
    /// See [`GroupMember::clock_offset_ms`].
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
    fn try_send(&self, request: Request) -> Option<Request> {
        let is_routine = matches!(&request, Request::Step(input) | Request::Received(input, _) if is_routine(input));
        if let Err(SendError(unsent)) = self.requests.send(request) {
            return Some(unsent);
        }

        if !is_routine {
            self.has_work.store(true, Ordering::Release);
            self.runner.wake();
        }
        self.runner.notify();
        None
    }

    /// Passes an input to the replica.
    pub(crate) fn step(&self, input: Input) {
        self.send(Request::Step(input));
    }

    /// Like [`step`](Self::step), but steps the replica on this thread if that is brief. Returns
    /// the input if the replica has ended.
    pub(crate) fn step_here(&self, input: Input) -> Option<Request> {
        let Some(mut turn) = self.brief_turn(&input) else {
            return self.try_send(Request::Step(input));
        };
        turn.run(|driver| driver.brief_pass(input));
        None
    }

    /// Returns a turn in which this thread must step `input`, if that is brief.
    pub(in crate::group) fn brief_turn(&self, input: &Input) -> Option<Turn<'_>> {
        let len = match input {
            Input::Propose(all) => all.iter().flat_map(|one| &one.entries).map(Vec::len).sum(),
            Input::Round(round) => round.entries_len(),
            _ => 0,
        };
        let turn = (len <= BRIEF_LEN_MAX).then(|| self.runner.brief_turn(input))??;

        if !is_routine(input) {
            self.has_work.store(true, Ordering::Release);
        }
        Some(turn)
    }

    /// Passes on a message from a peer, unless too many are waiting. With `may_step`, a brief one is
    /// handled on this thread.
    pub(crate) fn receive_frame(&self, from: NodeId, frame: Frame, may_step: bool) {
        let cost = frame.cost();
        let input = match PeerMessage::decode(frame.body) {
            Ok((_, message)) => Input::Received(from, message),
            Err(error) => return tracing::warn!(%from, %error, "received a malformed message"),
        };

        let is_short = may_step && cost <= BRIEF_LEN_MAX;
        if let Some(mut turn) = is_short.then(|| self.brief_turn(&input)).flatten() {
            turn.run(|driver| driver.brief_pass(input));
        } else if self.frame_bytes.fetch_add(cost, Ordering::Relaxed) > FRAME_BYTES_MAX {
            self.frame_bytes.fetch_sub(cost, Ordering::Relaxed);
        } else {
            self.send(Request::Received(input, cost));
        }
    }

    /// Starts confirming a linearizable read, on this thread if that is brief.
    pub(crate) fn read(&self, responder: Responder) -> std::result::Result<(), Refusal> {
        match self.brief_turn(&Input::Read { token: 0 }) {
            Some(mut turn) => {
                turn.run(|driver| driver.brief_read(responder)).ok_or(Refusal::Closed)
            }
            None => self.query(Query::Read(responder)),
        }
    }

    pub(crate) fn query(&self, query: Query) -> std::result::Result<(), Refusal> {
        if self.queries.fetch_add(1, Ordering::Relaxed) >= QUERIES_MAX {
            self.queries.fetch_sub(1, Ordering::Relaxed);
            return Err(Refusal::Overloaded);
        }
        self.try_send(Request::Query(query)).map_or(Ok(()), |_| Err(Refusal::Closed))
    }
}

/// Whether an input can wait for the next pass of an idle driver.
fn is_routine(input: &Input) -> bool {
    match input {
        // These mostly concern other groups.
        Input::Map(_) | Input::Congested(_) => true,
        Input::Received(_, message) => message.is_routine(),
        _ => false,
    }
}
