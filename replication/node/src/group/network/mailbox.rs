//! The `Mailbox` through which other threads reach a replica and read its status.
//!
//! An input takes one of two paths. If it is *brief* (short, and needing no disk access) and no
//! other thread is using the replica, the calling thread steps the replica itself. Otherwise the
//! input is queued for the replica's own thread. Neither path waits for the replica.
//!
//! A replica that has had nothing but heartbeats for a while is *idle*: it has no thread, and its
//! queue is served at intervals (see `runner`). A *routine* input, such as a heartbeat, can wait
//! for that. Any other input gives an idle replica its own thread again.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use strandline_replication::group::{
    AdminCommand, Copies, Input, LogId, ModeStatus, NodeId, NodeList, PeerMessage, Refusal,
};
use strandline_replication::{CommitPoint, Comparison, Status};
use tokio::sync::{Notify, oneshot};

use crate::group::driver::BRIEF_LEN_MAX;
use crate::group::runner::{DriverGuard, Runner};
use crate::platform::channel::{SendError, Sender};
use crate::transport::Frame;

/// The most bytes of received frames that wait for the replica. Further frames are dropped, and
/// Raft sends them again.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// The most reads, waits and commands that are queued for the replica, whose thread can hang with
/// its disk.
const QUERIES_MAX: usize = 1 << 16;

/// The value of [`Mailbox::fresh_us`] while no time is known at which the state was current.
pub(crate) const NEVER_FRESH: u64 = 0;

/// Takes the result of a read or of an operator's command back to its caller.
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

/// The strictest staleness bound that a reader has asked for since the last tick. A state that is
/// fresh enough for that reader is fresh enough for all.
pub(crate) struct WantedAge(AtomicU64);

impl WantedAge {
    /// No reader has asked.
    const NONE: u64 = u64::MAX;

    pub(crate) fn new() -> Self {
        Self(AtomicU64::new(Self::NONE))
    }

    pub(crate) fn request(&self, max_age: Duration) {
        let max_age_us = max_age.as_micros().min((Self::NONE - 1).into());
        let max_age_us = u64::try_from(max_age_us).expect("it is below `NONE`");

        // Most calls write nothing, so readers on different cores do not slow each other down.
        if max_age_us < self.0.load(Ordering::Relaxed) {
            self.0.fetch_min(max_age_us, Ordering::Relaxed);
        }
    }

    /// Returns the bound in microseconds, and forgets it.
    pub(crate) fn take_us(&self) -> Option<u64> {
        Some(self.0.swap(Self::NONE, Ordering::Relaxed)).filter(|age_us| *age_us != Self::NONE)
    }
}

/// The state shared between the replica's thread and all others.
pub(crate) struct Mailbox {
    pub(crate) requests: Sender<Request>,
    pub(in crate::group) runner: Runner,
    /// Whether a request that is not routine has been sent since the last tick.
    pub(crate) has_work: AtomicBool,
    /// Whether the replica is a follower that is next to be removed from its group.
    pub(crate) is_leaving: AtomicBool,
    /// The bytes of the queued frames.
    pub(crate) frame_bytes: AtomicUsize,
    /// The number of queued queries.
    pub(crate) queries: AtomicUsize,
    /// The status of the replica and its list of nodes, as of the last tick or later.
    pub(crate) status: Mutex<(Arc<Status>, Arc<NodeList>)>,
    pub(crate) mode: Mutex<ModeStatus>,
    /// See [`GroupHandle::progress`](crate::GroupHandle::progress).
    pub(crate) progress: Arc<Notify>,
    /// See [`GroupHandle::role_change`](crate::GroupHandle::role_change).
    pub(crate) role_change: Notify,
    /// See [`GroupHandle::on_missed_broadcast`](crate::GroupHandle::on_missed_broadcast).
    pub(crate) on_missed_broadcast: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The last time at which the state was known to be current, or `NEVER_FRESH`. See
    /// [`GroupMember::fresh_us`].
    pub(crate) fresh_us: AtomicU64,
    pub(crate) wanted_age: WantedAge,
    pub(crate) has_stopped: AtomicBool,
    /// Set before `has_stopped` if the replica will try to continue, and cleared after it.
    pub(crate) is_resuming: AtomicBool,
    /// Set before `has_stopped` if the state machine has panicked.
    pub(crate) has_panicked: AtomicBool,
}

impl Mailbox {
    /// Sends a request, or returns it if the thread has ended. Dropping it then closes its reply
    /// channel, which wakes the caller.
    pub(crate) fn send(&self, request: Request) -> Option<Request> {
        let is_routine = matches!(&request, Request::Step(input) | Request::Received(input, _) if is_routine(input));
        if let Err(SendError(unsent)) = self.requests.send(request) {
            return Some(unsent);
        }

        // Queue the request first, and set `has_work` before the wake-up. A driver that woke
        // earlier would find itself idle, and give its thread up again.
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
        let Some(mut guard) = self.try_lock_brief(&input) else {
            return self.send(Request::Step(input));
        };
        guard.run(|driver| driver.brief_pass(input));
        None
    }

    /// Locks the driver if `input` is brief and the driver is free. The caller must then step
    /// `input` while it holds the returned guard.
    pub(in crate::group) fn try_lock_brief(&self, input: &Input) -> Option<DriverGuard<'_>> {
        let len = match input {
            Input::Propose(all) => all.iter().flat_map(|one| &one.entries).map(Vec::len).sum(),
            Input::Round(round) => round.entries_len(),
            _ => 0,
        };
        let guard = (len <= BRIEF_LEN_MAX).then(|| self.runner.try_lock_brief(input))??;

        if !is_routine(input) {
            self.has_work.store(true, Ordering::Release);
        }
        Some(guard)
    }

    /// Passes on a message from a peer, unless too many are waiting. With `may_step`, a brief one
    /// is handled on this thread.
    pub(crate) fn receive_frame(&self, from: NodeId, frame: Frame, may_step: bool) {
        let cost = frame.cost();
        let input = match PeerMessage::decode(frame.body) {
            Ok((_, message)) => Input::Received(from, message),
            Err(error) => return tracing::warn!(%from, %error, "received a malformed message"),
        };

        let is_short = may_step && cost <= BRIEF_LEN_MAX;
        if let Some(mut guard) = is_short.then(|| self.try_lock_brief(&input)).flatten() {
            guard.run(|driver| driver.brief_pass(input));
        } else if self.frame_bytes.fetch_add(cost, Ordering::Relaxed) > FRAME_BYTES_MAX {
            self.frame_bytes.fetch_sub(cost, Ordering::Relaxed);
        } else {
            self.send(Request::Received(input, cost));
        }
    }

    /// Starts confirming a linearizable read, on this thread if that is brief.
    pub(crate) fn read(&self, responder: Responder) -> std::result::Result<(), Refusal> {
        // Only the kind of input matters for this check. The driver issues the real token.
        match self.try_lock_brief(&Input::Read { token: 0 }) {
            Some(mut guard) => {
                guard.run(|driver| driver.brief_read(responder)).ok_or(Refusal::Closed)
            }
            None => self.query(Query::Read(responder)),
        }
    }

    pub(crate) fn query(&self, query: Query) -> std::result::Result<(), Refusal> {
        if self.queries.fetch_add(1, Ordering::Relaxed) >= QUERIES_MAX {
            self.queries.fetch_sub(1, Ordering::Relaxed);
            return Err(Refusal::Overloaded);
        }
        self.send(Request::Query(query)).map_or(Ok(()), |_| Err(Refusal::Closed))
    }
}

/// Whether an input can wait for the next pass of an idle driver.
fn is_routine(input: &Input) -> bool {
    match input {
        // These go to every replica of the node, and mostly concern only a few. Waking all idle
        // replicas for them would give each a thread.
        Input::Map(_) | Input::Congested(_) => true,
        Input::Received(_, message) => message.is_routine(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strictest_staleness_bound_of_a_tick_counts() {
        let wanted = WantedAge::new();
        for max_age_us in [900, 400, 7000] {
            wanted.request(Duration::from_micros(max_age_us));
        }
        assert_eq!([wanted.take_us(), wanted.take_us()], [Some(400), None]);

        wanted.request(Duration::MAX);
        assert!(wanted.take_us().is_some());
    }
}
