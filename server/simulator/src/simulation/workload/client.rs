//! Simulated clients: their choice of operations, target nodes and retry delays.
//!
//! A client has one call in progress at a time. Half of the clients stay with any node, which
//! forwards their writes, and the others move to the leader. A client tries another node after a
//! rejection or a timeout. When the outcome of a write is unknown, a client with a session retries
//! until it learns the outcome. A client without a session continues under a new client ID.

use strandline_disk::simulated::Random;
use strandline_replication::ReplicaId;
use strandline_simulation::world::swarm::{FaultClass, Shape, Swarm};

use crate::simulation::workload::history::{CallId, CallKind, CallResult};
use crate::simulation::workload::operation::{Action, Operation};

/// A request from a client to a node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    /// A linearizable read.
    Read { key: u16 },
    /// A read that may be stale by up to the run's staleness bound.
    Stale { key: u16 },
    /// Opens a session.
    Open,
    /// A write, with the session that identifies retries of it.
    Write { operation: Operation, session: Option<u64> },
}

/// A node's reply to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// This attempt had no effect and never will.
    Refused,
    /// This attempt may have been executed, or may still be.
    Unknown,
    /// The write was executed, or the register was read.
    Ended(CallResult),
    /// The write was skipped, and the node no longer knows the answer to an earlier execution.
    Expired,
    /// The session with this ID was opened.
    Opened(u64),
}

/// A call in progress.
#[derive(Clone, Debug)]
pub(crate) struct PendingCall {
    /// The call's entry in the history. `None` while opening a session.
    pub(crate) call: Option<CallId>,
    pub(crate) request: Request,
    /// True if an attempt timed out, so the write may have been executed.
    pub(crate) is_unknown: bool,
    /// Identifies the current attempt. Zero between attempts.
    pub(crate) token: u64,
}

/// The state of one client.
#[derive(Debug)]
pub(crate) struct Client {
    /// The client ID. It changes when the client gives up on a write.
    pub(crate) id: u64,
    /// True if the client uses sessions.
    pub(crate) has_sessions: bool,
    /// The session ID, once the session is open.
    pub(crate) session: Option<u64>,
    /// The number of writes started.
    pub(crate) number: u64,
    /// The call in progress.
    pub(crate) pending: Option<PendingCall>,
    /// The node that receives the next attempt.
    pub(crate) target: ReplicaId,
    /// The request timeout in microseconds.
    pub(crate) timeout: u64,
    /// True once a write has been completed in the current settling phase.
    pub(crate) has_finished: bool,
    /// True if the client moves to the leader that its node knows.
    pub(crate) prefers_leader: bool,
    random: Random,
}

impl Client {
    /// Creates an idle client.
    pub(crate) fn new(id: u64, swarm: &Swarm) -> Self {
        let mut random = swarm.stream(&format!("client {id}"));
        let shape = &swarm.shape;
        Self {
            id,
            has_sessions: random.chance(shape.sessions),
            session: None,
            number: 0,
            pending: None,
            target: ReplicaId(1 + random.below(shape.replicas)),
            timeout: 200_000 + random.below(1_000_000),
            has_finished: false,
            prefers_leader: random.chance(500),
            random,
        }
    }

    /// Chooses the next call and its padding. `value` must not have been written before.
    pub(crate) fn choose(
        &mut self,
        swarm: &Swarm,
        value: u64,
        writes_only: bool,
    ) -> (CallKind, u16) {
        let shape = &swarm.shape;
        let at = self.random.index(usize::from(shape.keys));
        let key = u16::try_from(at).unwrap_or(0);
        let padding = self.padding(swarm);
        if !writes_only && self.random.chance(shape.reads) {
            let stale = swarm.chance(FaultClass::StaleReads, 700);
            let is_stale = stale > 0 && self.random.chance(stale);
            return (if is_stale { CallKind::Stale { key } } else { CallKind::Read { key } }, 0);
        }
        if self.random.chance(shape.swaps) {
            return (CallKind::Write(Action::CompareAndSwap { key, expected: 0, value }), padding);
        }
        // A swap succeeds only on an absent register, so more swaps need more deletions.
        let value = if self.random.chance(50 + shape.swaps / 2) { 0 } else { value };
        (CallKind::Write(Action::Put { key, value }), padding)
    }

    fn padding(&mut self, swarm: &Swarm) -> u16 {
        let most = swarm.scaled(FaultClass::BigValues, 100, 4000);
        u16::try_from(self.random.below(most + 1)).unwrap_or(0)
    }

    /// Moves to a random node.
    pub(crate) fn choose_target(&mut self, nodes: &[ReplicaId]) {
        self.target = nodes[self.random.index(nodes.len())];
    }

    /// Returns the think time before the next operation, in microseconds.
    pub(crate) fn think(&mut self, shape: &Shape) -> u64 {
        self.random.below(shape.think + 1)
    }

    /// Returns the delay before a retry, in microseconds.
    pub(crate) fn pause(&mut self) -> u64 {
        1_000 + self.random.below(40_000)
    }

    /// Returns the latency of one message to or from a node, in microseconds.
    pub(crate) fn latency(&mut self) -> u64 {
        100 + self.random.below(900)
    }

    /// Decides whether to abandon a rejected call.
    pub(crate) fn gives_up(&mut self) -> bool {
        self.random.chance(150)
    }

    /// Continues under a new client ID after a write whose outcome is unknown.
    pub(crate) fn rename(&mut self, id: u64) {
        self.id = id;
        self.number = 0;
        self.session = None;
    }
}
