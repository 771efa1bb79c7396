//! The state that all parts of a replica share: Raft, the log, the hard state and the apply
//! tracker.
//!
//! Reads, recovery, snapshots and proposals are separate types that keep their own state. Each
//! receives the [`Core`] as an argument when it needs Raft, the log or the store.
//! [`RaftReplica`](crate::RaftReplica) owns them all and fixes the order in which they run.

use strandline_disk::canary;
use strandline_engine::{Engine, Index};

use crate::disk_task::{DiskTasks, Pending};
use crate::raft::applied_state::terms::RUNS_MAX;
use crate::raft::consensus::{Consensus, Pipeline};
use crate::raft::driver_interface::apply_tracker::ApplyTracker;
use crate::raft::message::{Body, History, Message, SnapshotBody, TermStart};
use crate::raft::storage::hard_state::HardStateFile;
use crate::raft::storage::hard_state_saver::HardStateSaver;
use crate::raft::storage::log::Log;
use crate::{Envelope, Options, Output, RecoveryStatus, ReplicaId, Result, Role, election_rules};

/// The most terms in the history of a heartbeat. It is small because heartbeats are sent again and
/// again to a peer that is down. A peer that lags by more terms compares histories when the next
/// append arrives, which has more of them.
const HEARTBEAT_TERMS_MAX: usize = 16;

/// Raft with its durable state and its state machine.
pub(crate) struct Core {
    pub(crate) options: Options,
    pub(crate) consensus: Consensus,
    pub(crate) pipeline: Pipeline,
    pub(crate) hard_state: HardStateSaver,
    pub(crate) tasks: DiskTasks,
    pub(crate) apply_tracker: ApplyTracker,
    /// The driver's monotonic clock, in microseconds.
    now_us: u64,
    /// The ticks since a leader was last known.
    leaderless_ticks: u64,
}

impl Core {
    pub(crate) fn open(
        options: Options,
        hard_state: HardStateFile,
        apply_tracker: ApplyTracker,
        log: Log,
    ) -> Result<Self> {
        let consensus =
            Consensus::open(&options, log, &hard_state.get(), apply_tracker.membership())?;
        let pipeline = Pipeline::default();
        let tasks = consensus.log().tasks().clone();
        Ok(Self {
            options,
            consensus,
            pipeline,
            hard_state: HardStateSaver::new(hard_state, tasks.clone()),
            tasks,
            apply_tracker,
            now_us: 0,
            leaderless_ticks: 0,
        })
    }

    /// Starts to read the log again, for [`restart_raft`](Self::restart_raft). The apply tracker
    /// must be idle.
    pub(crate) fn reload_log(&mut self) -> Pending<Result<Log>> {
        self.apply_tracker.reload();

        // The restarted Raft may know a lower commit index, because that index is not saved. The
        // engine must not go on applying entries up to the old one.
        self.engine().forget_committed();

        let db = self.engine().clone();
        let terms = self.apply_tracker.terms();
        let options = self.options.db.clone();
        let tasks = self.tasks.clone();
        self.tasks.run_exclusive(move || Log::open(db, terms, &options, tasks))
    }

    /// Restarts Raft from the log and hard state on disk, as if the replica had been reopened. This
    /// is how Raft learns of changes that were made to the log or the state without its knowledge.
    pub(crate) fn restart_raft(&mut self, log: Log) -> Result<()> {
        let hard_state = self.hard_state.get();
        let gate = self.consensus.commit_gate().cloned();
        self.consensus =
            Consensus::open(&self.options, log, &hard_state, self.apply_tracker.membership())?;
        self.consensus.set_commit_gate(gate);
        self.pipeline = Pipeline::default();
        self.apply_tracker.reset_limit(self.consensus.committed());
        Ok(())
    }

    /// Whether the replica waits for an exclusive disk task, and meanwhile only keeps time.
    pub(crate) fn is_waiting(&self) -> bool {
        self.tasks.is_waiting()
    }

    /// Whether Raft takes no input, because the replica waits for a task or for room in the log.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_waiting() || self.pipeline.is_stalled()
    }

    /// The role and the leader that may be shown to others. A sole voter wins before its term is
    /// durable. If it led meanwhile, it could lead the same term again after a crash.
    pub(crate) fn visible_role(&self) -> (Role, Option<ReplicaId>) {
        let is_unsaved =
            self.hard_state.durable().term < self.consensus.term() && self.is_waiting();
        if self.consensus.is_leader() && is_unsaved && !canary!("raft/leads-in-unsaved-term") {
            return (Role::Candidate, None);
        }
        (self.consensus.role(), self.consensus.leader())
    }

    /// A number that changes with each operation that the replica has waited for. Other tasks do not
    /// count, because the page cache may serve them while the device hangs.
    pub(crate) fn disk_progress(&self) -> u64 {
        let tasks = if self.is_waiting() { self.tasks.finished() } else { 0 };
        tasks + self.engine().log().disk_progress()
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.options.id
    }

    pub(crate) fn engine(&self) -> &Engine {
        self.log().engine()
    }

    pub(crate) fn log(&self) -> &Log {
        self.consensus.log()
    }

    pub(crate) fn now_us(&self) -> u64 {
        self.now_us
    }

    pub(crate) fn set_time(&mut self, now_us: u64) {
        self.now_us = self.now_us.max(now_us);
    }

    /// The number of ticks in `count` election timeouts.
    pub(crate) fn election_timeouts(&self, count: u64) -> u64 {
        count * self.consensus.election_ticks()
    }

    /// The number of ticks after which an unanswered request to a peer is repeated.
    pub(crate) fn retry_ticks(&self) -> u64 {
        2 * u64::from(self.options.heartbeat_ticks)
    }

    /// Counts a tick toward [`is_leaderless_for`](Core::is_leaderless_for).
    pub(crate) fn count_leaderless_tick(&mut self) {
        if self.consensus.leader().is_some() {
            self.leaderless_ticks = 0;
        }
        self.leaderless_ticks += 1;
    }

    pub(crate) fn reset_leaderless_ticks(&mut self) {
        self.leaderless_ticks = 0;
    }

    pub(crate) fn leaderless_ticks(&self) -> u64 {
        self.leaderless_ticks
    }

    /// Whether no leader has been known for more than this many election timeouts.
    pub(crate) fn is_leaderless_for(&self, timeouts: u64) -> bool {
        self.leaderless_ticks > self.election_timeouts(timeouts)
    }

    pub(crate) fn recovery_status(&self) -> RecoveryStatus {
        self.hard_state.get().recovery_status
    }

    /// Whether there is no state to read or to send to a peer, because it is corrupt or because
    /// this replica is a witness.
    pub(crate) fn lacks_state(&self) -> bool {
        self.apply_tracker.is_corrupt() || self.options.is_witness
    }

    /// Whether the applied membership is at least as new as any that this replica has acted on.
    /// After a restart this is false until the committed changes have been applied again.
    pub(crate) fn knows_membership(&self) -> bool {
        !self.apply_tracker.lacks_membership()
            && election_rules::has_applied_changes(
                &self.hard_state.get(),
                self.apply_tracker.applied(),
            )
    }

    /// Whether the log has lost a membership change that the hard state records as committed.
    ///
    /// A change can be committed by other replicas before it is durable here, and then be lost in a
    /// power failure. If it removed this replica, no leader will send it again, so the replica has
    /// to fetch it.
    pub(crate) fn has_lost_membership_change(&self) -> bool {
        let committed = self.hard_state.get().committed;
        committed.0 > self.log().last() && committed > self.apply_tracker.applied()
    }

    /// Queues a message in the current term.
    pub(crate) fn send(&self, to: ReplicaId, body: impl Into<Body>, output: &mut Output) {
        self.send_message(to, Message { term: self.consensus.term(), body: body.into() }, output);
    }

    pub(crate) fn send_message(&self, to: ReplicaId, message: Message, output: &mut Output) {
        output.messages.push(self.envelope(to, message));
    }

    pub(crate) fn envelope(&self, to: ReplicaId, message: Message) -> Envelope {
        let history = self.history_for(to, &message);
        Envelope { from: self.id(), to, cluster: self.options.cluster, message, history }
    }

    /// Returns the part of this replica's history that must accompany a message to `to`. A history
    /// lists where each term starts in the log. The recipient compares it with its own, and stops
    /// if the logs conflict in a way that Raft rules out (see `recovery/history.rs`).
    fn history_for(&self, to: ReplicaId, message: &Message) -> History {
        let (count_max, committed) = match message.body {
            Body::Heartbeat { committed, .. } => (HEARTBEAT_TERMS_MAX, Some(committed)),
            Body::Append { .. }
            | Body::ReadAnswer { .. }
            | Body::Repair { .. }
            | Body::Snapshot(SnapshotBody::Offer { .. }) => (RUNS_MAX, None),
            _ => return History::default(),
        };

        // A former leader that repairs its log only guesses the terms of the unreadable entries,
        // so it must not present them as a leader's.
        let is_certain = |start: &TermStart| start.term == message.term && !self.log().has_holes();
        let own_start = self.consensus.start_as_leader().filter(is_certain);
        let is_repair = matches!(message.body, Body::Repair { .. });
        if own_start.is_none() && !is_repair {
            return History::default();
        }

        // A peer that has acknowledged an entry of this term has already compared the earlier
        // terms. It gets only the current term, or for a heartbeat the terms from its commit index
        // on. Any other peer gets all terms, up to `count_max`.
        let all = self.log().terms().starts();
        let needed_from = own_start
            .filter(|start| !is_repair && self.consensus.matched(to) >= start.first)
            .map_or(Index(0), |start| committed.unwrap_or(start.first));
        let first = all.partition_point(|start| start.first <= needed_from).saturating_sub(1);

        let mut terms = all[first.max(all.len().saturating_sub(count_max))..].to_vec();
        // The log of a new leader may not have taken its first entry yet.
        terms.extend(own_start.filter(|start| all.last() != Some(start)));
        History { is_leader: own_start.is_some(), terms }
    }
}
