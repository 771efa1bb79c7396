//! The inputs and outputs of [`RaftReplica::step`](crate::RaftReplica::step).

use std::collections::BTreeSet;

use crate::{
    Applied, ApplyTask, DiskDone, DiskTask, Envelope, Index, MembershipChange, Refusal, ReplicaId,
    Role, Term,
};

/// An input to a replica.
#[derive(Debug)]
pub enum Event {
    /// One unit of logical time has passed. The driver chooses its length.
    Tick,
    /// A message from a peer, which the driver has authenticated and decoded.
    Received(Envelope),
    /// Proposes entries. Either all are accepted or none.
    Propose {
        /// Identifies the proposal in its outcome.
        token: u64,
        /// Each entry is an encoded header followed by a command. The replica fills in the term.
        entries: Vec<Vec<u8>>,
    },
    /// Requests a linearizable read. The answer is [`Outcome::Readable`] or [`Outcome::Refused`].
    Read {
        /// Identifies the read in its outcome.
        token: u64,
    },
    /// Asks the replica to keep [`RaftReplica::fresh_us`](crate::RaftReplica::fresh_us) recent for
    /// the next 100 ticks, so that reads with bounded staleness need not contact the leader.
    KeepFresh {
        /// The largest acceptable age of the state, in microseconds.
        age_us_max: u64,
    },
    /// The log's durable index has advanced, or the log has failed.
    LogMoved,
    /// The task from [`Output::apply`] has run.
    Applied(Applied),
    /// The oldest unreported task from [`Output::disk_tasks`] has run.
    DiskDone(DiskDone),
    /// This peer has closed its connection, so its process has probably exited. If it is the
    /// leader, an election starts without waiting for the full timeout.
    Lost(ReplicaId),
    /// These members have lost their disks and will never answer again. A recovering replica's vote
    /// may count only if all voters agree, and such an election then no longer waits for these
    /// members. This replaces the previous set.
    DisksLost(BTreeSet<ReplicaId>),
    /// Transfers leadership. Ignored unless this replica leads and the target is a voter.
    Transfer {
        /// The next leader.
        to: ReplicaId,
    },
    /// Changes the membership through joint consensus.
    ChangeMembership {
        /// Identifies the request in its outcome.
        token: u64,
        /// The changes, which take effect together.
        changes: Vec<MembershipChange>,
    },
    /// Starts an election now, if this replica is eligible.
    Campaign,
}

/// The effects of one or more steps.
#[derive(Debug, Default)]
pub struct Output {
    /// Messages to send now, in this order. Any of them may be lost.
    pub messages: Vec<Envelope>,
    /// Outcomes, in the order in which they occurred.
    pub outcomes: Vec<Outcome>,
    /// Committed entries to apply. The driver must take the task, run it on any thread and report
    /// the result with [`Event::Applied`].
    pub apply: Option<ApplyTask>,
    /// Work that may wait for the disk. The driver must take the tasks, run them in this order on
    /// any thread, and report each result with [`Event::DiskDone`].
    pub disk_tasks: Vec<DiskTask>,
}

/// The result of a request, or a change in the replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The entries are in this leader's log. Each has taken effect once an entry with its index and
    /// this term is applied. Until then its outcome is unknown.
    Accepted {
        /// The token of the proposal.
        token: u64,
        /// The index of the first entry.
        first: Index,
        /// The number of entries.
        count: u64,
        /// The term in which they were accepted.
        term: Term,
    },
    /// The request was rejected and had no effect, so a retry is safe.
    Refused {
        /// The token of the request.
        token: u64,
        /// The reason for the rejection.
        reason: Refusal,
    },
    /// Reading the store now gives a linearizable result.
    Readable {
        /// The token of the read.
        token: u64,
        /// The store is applied at least up to this index.
        index: Index,
    },
    /// This replica's role, term or leader has changed.
    RoleChanged {
        /// The new role.
        role: Role,
        /// The current term.
        term: Term,
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// All entries up to this index are committed and applied on this replica.
    Committed(Index),
}
