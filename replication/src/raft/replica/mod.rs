//! The replica: it routes each event to the part that handles it, then carries out the effects.
//!
//! ```text
//! event -> Raft -> Ready:      have the term and vote saved, append entries without waiting,
//!                              send the messages that need not wait for the disk
//!          entries durable:    tell Raft, send the messages that waited
//!          entries committed:  hand the driver an apply task
//!          entries applied:    change the membership, report outcomes, release reads
//! ```
//!
//! `RaftReplica::step` has two phases:
//!
//! 1. `handle_event` passes the event to Raft or to another part, such as reads or log repair.
//! 2. `advance` does the work in the diagram until none is left, and reports what has changed.
//!
//! A message passes three filters on its way to Raft. `receive` compares the sender's history with
//! this replica's and validates the message. It then diverts or drops the message if the log is
//! corrupt or stalled. Finally, `dispatch` applies the rules for leases and for lost entries.
//!
//! The replica is *stalled* while its log cannot take entries that Raft has accepted, for example on
//! a full disk, and while it *waits* for an exclusive disk task (see `stall`). To *restart Raft* is to rebuild the raft-rs node from the disk, without reopening the
//! store. `raft/mod.rs` defines the other terms.

mod brief;
mod election;
pub(crate) mod identity;
mod invariants;
mod lag;
mod monitor;
pub(crate) mod open;
mod proposal;
mod reconfigure;
pub(crate) mod restored;
mod resume;
mod space;
mod stall;
mod timeout;

use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, blocking, canary};
use strandline_engine::{Engine, Index, StateMachine};

use self::identity::{Assignment, Identity};
use self::invariants::Invariants;
use self::lag::LagLimit;
use self::monitor::Monitor;
use self::resume::Resumption;
use self::space::FullDisks;
use self::stall::Stall;
use crate::disk_task::Pending;
use crate::raft::consensus::validate::validate;
use crate::raft::consensus::{Progress, Ready};
use crate::raft::core::Core;
use crate::raft::message::{Body, Message, READ_CONTEXT_LEN, SnapshotBody, batching};
use crate::raft::read::{self, Reads};
use crate::raft::recovery::Next;
use crate::raft::recovery::history::{self, CommitPoint, Comparison, HistoryGuard};
use crate::raft::recovery::log::LogRepair;
use crate::raft::recovery::rejoin::Rejoin;
use crate::raft::recovery::state::{Resign, StateRepair};
use crate::raft::recovery::tail::TailRepair;
use crate::raft::snapshot::copies::{self, Copies};
use crate::raft::snapshot::receive::{Arrival, Installed, Receiver};
use crate::raft::snapshot::retention::Retention;
use crate::raft::snapshot::send::{ChunkRequest, Sender};
use crate::raft::storage::hard_state::NO_VOTE;
use crate::raft::storage::log::Log;
use crate::{
    DiskTask, Envelope, Error, Event, HardState, Member, MemberRole, Options, Outcome, Output,
    Participation, PeerStatus, RecoveryStatus, Refusal, Repairs, ReplicaId, Result, Role, Status,
    Term,
};

/// A leader whose WAL has stopped has this many election timeouts to transfer its leadership.
const HANDOVER_TIMEOUTS: u64 = 2;

/// One replica of a store. See the [crate documentation](crate) for how to drive it.
pub struct RaftReplica {
    core: Core,
    identity: Identity,
    repairs: Repairs,
    lag_limit: LagLimit,
    full_disks: FullDisks,
    reads: Reads,
    monitor: Monitor,
    invariants: Invariants,
    sender: Sender,
    retention: Retention,
    copies: Copies,
    receiver: Receiver,
    rejoin: Rejoin,
    history: HistoryGuard,
    tail_repair: TailRepair,
    log_repair: LogRepair,
    state_repair: StateRepair,
    disk: Arc<dyn Disk>,
    /// The store's number of scrub passes when the hard state was last scrubbed.
    hard_state_scrub_passes: u64,
    hard_state_scrubbed_us: u64,
    /// The number of ticks since a failed write has stopped the WAL.
    ticks_since_wal_failure: u64,
    stall: Stall,
    /// The log that is being read for a restart of Raft.
    reloaded_log: Option<Pending<Result<Log>>>,
    /// Whether a disk task has ended whose result may not have been taken.
    has_disk_results: bool,
    /// The error that stopped the replica.
    failure: Option<String>,
    resumption: Resumption,
}

impl RaftReplica {
    /// Opens the replica in `dir`, creating it if the directory is empty.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidOption`] for invalid options and [`Error::Identity`] if the
    /// directory belongs to another replica. Also fails if the directory is in use, or has
    /// corruption that peers cannot repair.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        machine: Box<dyn StateMachine>,
    ) -> Result<RaftReplica> {
        let (core, history, repairs) = open::open_core(&disk, dir, options, machine)?;
        let state = core.hard_state.get();
        let incarnation = open::incarnation(core.options.seed, state.open_count);
        let mut log_repair = LogRepair::default();
        log_repair.raft_started(&core);

        Ok(Self {
            identity: Identity::default(),
            repairs,
            lag_limit: LagLimit::default(),
            full_disks: FullDisks::default(),
            reads: Reads::new(&core.options, incarnation),
            monitor: Monitor::default(),
            invariants: Invariants::default(),
            sender: Sender::default(),
            retention: Retention::default(),
            copies: Copies::default(),
            receiver: Receiver::new(Arc::clone(&disk), &core.options.db.group.dir(dir)),
            rejoin: Rejoin::new(incarnation),
            history,
            tail_repair: TailRepair::default(),
            log_repair,
            state_repair: StateRepair::default(),
            disk,
            hard_state_scrub_passes: 0,
            hard_state_scrubbed_us: 0,
            ticks_since_wal_failure: 0,
            stall: Stall::default(),
            reloaded_log: None,
            has_disk_results: false,
            failure: None,
            resumption: Resumption::new(core.options.resumes),
            core,
        })
    }

    /// Handles one event and adds its effects to `output`.
    ///
    /// A step never waits for the disk, never executes a command and never waits for one. A log
    /// without threads is an exception, because its writes start in a step.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] means that a peer's message was invalid and had no effect; `output` must
    /// still be processed. Any other error stops the replica, and later steps return
    /// [`Error::Stopped`]. While it [is resuming](Self::is_resuming), `output` must be processed too.
    pub fn step(&mut self, event: Event, output: &mut Output) -> Result<()> {
        let _keeps_time = blocking::forbid();
        if self.failure.is_some() {
            let result = self.step_stopped(event, output);
            self.hand_over_tasks(&mut output.disk_tasks);
            return result;
        }

        let is_tick = matches!(event, Event::Tick);
        let result = match self.handle_event(event, output) {
            handled @ (Ok(()) | Err(Error::Message { .. })) => self.advance(output).and(handled),
            failed => failed,
        };
        match &result {
            Ok(()) | Err(Error::Message { .. }) => self.assert_invariants(is_tick),
            Err(error) => {
                self.failure = Some(error.to_string());
                self.resumption.note_error(error);
                self.withdraw(output);
            }
        }
        self.hand_over_tasks(&mut output.disk_tasks);
        result
    }

    /// Whether an error has stopped this replica, and it will try to continue by itself. See
    /// [`Options::resumes`].
    pub fn is_resuming(&self) -> bool {
        self.failure.is_some() && self.resumption.is_possible()
    }

    pub(crate) fn resumes(&self) -> bool {
        self.core.options.resumes
    }

    fn step_stopped(&mut self, event: Event, output: &mut Output) -> Result<()> {
        let is_resuming = self.is_resuming();
        match event {
            Event::Propose { token, .. }
            | Event::Read { token }
            | Event::ChangeMembership { token, .. } => {
                output.outcomes.push(Outcome::Refused { token, reason: Refusal::Stopped });
            }
            Event::DiskDone(done) if is_resuming => done.deliver(),
            Event::Applied(result) if is_resuming => self.core.apply_tracker.finish(result),
            _ => {}
        }

        self.withdraw(output);
        if is_resuming && let Err(error) = self.try_to_resume() {
            self.failure = Some(error.to_string());
        }
        self.failure.clone().map_or(Ok(()), |reason| Err(Error::Stopped { reason }))
    }

    /// Makes a stopped replica that stays open give up its role and its reads.
    fn withdraw(&mut self, output: &mut Output) {
        if self.core.options.resumes {
            self.reads.reject_all(&Refusal::Stopped, output);
            self.monitor.report(self.visible_role(), self.core.consensus.term(), output);
        }
    }

    /// The role and the leader that may be shown to others.
    fn visible_role(&self) -> (Role, Option<ReplicaId>) {
        let has_withdrawn = self.failure.is_some()
            && self.core.options.resumes
            && !canary!("raft/stopped-leader-leads");
        if has_withdrawn { (Role::Follower, None) } else { self.core.visible_role() }
    }

    /// Continues the attempt to resume, or begins one if that is due. `resume` has the steps.
    fn try_to_resume(&mut self) -> Result<()> {
        if let Some(log) = Pending::take_from(&mut self.reloaded_log) {
            // A restart that has begun before the error relies on a log that may have changed since.
            if self.resumption.end_attempt() {
                return self.finish_resuming(log?);
            }
        }

        let reason = self.failure.as_deref().expect("the replica has stopped");
        match self.resumption.next(&self.core, reason) {
            resume::Step::Wait => {}
            resume::Step::Repair => {
                // Transfers and repairs start again, as after a reopening.
                let abandoned = (self.receiver.take(), std::mem::take(&mut self.sender));
                (self.tail_repair, self.log_repair) = Default::default();
                (self.stall, self.retention, self.copies) = Default::default();
                self.resumption.repair(&mut self.core, &self.disk, abandoned);
            }
            resume::Step::Reload(repaired) => {
                repaired?;
                self.core.hard_state.resumed();
                self.resumption.begin_reload(self.core.apply_tracker.forget_result());
                self.reloaded_log = Some(self.core.reload_log());
            }
        }
        Ok(())
    }

    fn finish_resuming(&mut self, log: Log) -> Result<()> {
        self.finish_restart(log)?;
        if self.resumption.take_changed_members() {
            let applied = self.core.apply_tracker.applied();
            reconfigure::save_committed(&mut self.core, applied);
        }
        self.ticks_since_wal_failure = 0;
        self.has_disk_results = false;
        self.failure = None;
        Ok(())
    }

    /// Moves the new disk tasks to `tasks`. Methods other than `step` can issue some too.
    pub(crate) fn hand_over_tasks(&self, tasks: &mut Vec<DiskTask>) {
        self.core.tasks.hand_over(tasks);
    }

    fn assert_invariants(&mut self, is_tick: bool) {
        let is_log_corrupt = self.log_repair.is_log_corrupt();
        let is_restarting = self.reloaded_log.is_some();
        self.invariants.assert_raft(&self.core, is_log_corrupt, is_restarting);

        // Taking the store's locks would slow every write, so a release build takes them only on
        // ticks.
        if is_tick || cfg!(debug_assertions) {
            invariants::assert_store(&self.core, is_log_corrupt);
        }
    }

    /// Like [`step`](RaftReplica::step), but runs all tasks on the calling thread. A slow command or
    /// a slow disk then delays heartbeats, so this suits tools and tests rather than servers.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](RaftReplica::step).
    pub fn step_and_apply(&mut self, event: Event, output: &mut Output) -> Result<()> {
        let result = self.step(event, output);
        loop {
            let event = if !output.disk_tasks.is_empty() {
                Event::DiskDone(output.disk_tasks.remove(0).run())
            } else if let Some(task) = output.apply.take() {
                Event::Applied(task.run())
            } else {
                return result;
            };
            self.step(event, output)?;
        }
    }

    /// Accepts or rejects a proposal like [`Event::Propose`], but does not start replicating it.
    /// A driver uses this to batch several proposals, and steps the replica after the last one.
    /// It must hold proposals back itself while the replica [is throttling](Self::is_throttling).
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be written, which stops the replica.
    pub(crate) fn offer(&mut self, entries: Vec<Vec<u8>>) -> Result<proposal::Placed> {
        if self.failure.is_some() {
            return Ok(Err(Refusal::Stopped));
        }
        proposal::propose(&mut self.core, &self.lag_limit, &self.full_disks, entries)
            .inspect_err(|error| self.failure = Some(error.to_string()))
    }

    /// Checks that entries are valid and that the disks have room for them, without appending them.
    pub(crate) fn check_proposal(&self, entries: &[Vec<u8>]) -> Result<(), Refusal> {
        proposal::check_entries(&self.core, &self.full_disks, entries)
    }

    /// Whether [`offer`](Self::offer) would refuse any proposal as overloaded.
    pub(crate) fn is_overloaded(&self) -> bool {
        proposal::check_capacity(&self.core, &self.lag_limit) == Some(Refusal::Overloaded)
    }

    /// Whether `len` bytes of proposals, queued outside the log, reach the limit on uncommitted
    /// bytes.
    pub(crate) fn is_too_much_waiting(&self, len: usize) -> bool {
        len as u64 >= self.core.options.uncommitted_len_max
    }

    pub(crate) fn committed(&self) -> Index {
        self.core.consensus.committed()
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.core.log().last())
    }

    /// The time with which the newest entry in memory is stamped, or 0.
    pub(crate) fn last_time_ms(&self) -> u64 {
        self.core.log().last_time_ms()
    }

    pub(crate) fn applied(&self) -> Index {
        self.core.apply_tracker.applied()
    }

    /// The last entry that is a fragment or joins fragments, or 0.
    pub(crate) fn last_fragmented(&self) -> Index {
        Index(self.core.log().last_fragmented())
    }

    /// The bytes of the fragments that the log holds of a large command that is not complete yet.
    pub(crate) fn fragments_len(&self) -> usize {
        self.core.log().fragments_len()
    }

    /// Sets the current time in microseconds, for leases and [`fresh_us`](RaftReplica::fresh_us).
    ///
    /// Read the clock after an event has arrived and call this before stepping it. The clock must
    /// be monotonic and keep running while the system is suspended, like Linux's `CLOCK_BOOTTIME`.
    pub fn set_time(&mut self, now_us: u64) {
        self.core.set_time(now_us);
    }

    /// Registers a function that is called, on the thread that writes the log, whenever the durable
    /// index advances. The driver should then step the replica with [`Event::LogMoved`]. It should
    /// do the same when [`Wal::lead`](strandline_wal::Wal::lead) returns.
    ///
    /// # Panics
    ///
    /// Panics if a hook is already registered.
    pub fn set_log_hook(&self, hook: Box<dyn Fn() + Send + Sync>) {
        self.engine().log().set_hook(Box::new(move |_| hook()));
    }

    /// The store, for reading. While an apply task runs it may be ahead of [`Status::applied`].
    pub fn engine(&self) -> &Engine {
        self.core.engine()
    }

    /// The replica's identity, term and vote, as saved on disk.
    pub fn hard_state(&self) -> HardState {
        self.core.hard_state.durable()
    }

    /// The latest time at which the state is known to have been current: it contains every entry
    /// that was committed by then. The time is on the clock of [`set_time`](RaftReplica::set_time).
    ///
    /// Returns `None` if the state is corrupt, the replica is not active, or no read or
    /// [`Event::KeepFresh`] has completed.
    pub fn fresh_us(&self) -> Option<u64> {
        let is_usable = !self.core.apply_tracker.is_corrupt() && self.is_active();
        self.reads.batches.fresh_us().filter(|_| is_usable)
    }

    /// Tells whether this replica has the last entry that another one knew to be committed.
    pub fn compare(&self, other: CommitPoint) -> Comparison {
        if self.is_active() && !self.core.is_waiting() {
            history::compare(&self.core, other)
        } else {
            Comparison::Unknown
        }
    }

    /// The repairs that were made when the replica was opened.
    pub fn repairs(&self) -> &Repairs {
        &self.repairs
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.core.id()
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.core.consensus.leader()
    }

    fn is_active(&self) -> bool {
        self.identity.participation(&self.core) == Participation::Active
    }

    /// Stops taking part in Raft, and rejoins under another id. This may take several ticks.
    pub(crate) fn take_id(&mut self, assignment: Assignment) -> Result<()> {
        self.leave_raft();
        self.identity.assignment = Some(assignment);
        self.identity.is_fenced = false;
        self.advance_identity().inspect_err(|error| self.failure = Some(error.to_string()))
    }

    /// Sets whether the replica must stay out of Raft because it no longer belongs to its group.
    pub(crate) fn set_fenced(&mut self, is_fenced: bool) {
        if is_fenced && self.is_active() {
            self.leave_raft();
        }
        self.identity.is_fenced = is_fenced;
    }

    /// Offers the initial members to a replica that knows no membership.
    pub(crate) fn assume_members(&mut self, members: &[Member]) -> Result<()> {
        identity::assume_members(&mut self.core, members)
            .inspect_err(|error| self.failure = Some(error.to_string()))
    }

    fn leave_raft(&mut self) {
        election::step_down(&mut self.core, &mut self.reads.lease);
        self.sender.clear();
    }

    fn advance_identity(&mut self) -> Result<()> {
        if self.identity.advance(&mut self.core)? == Next::Continue {
            return Ok(());
        }
        // Transfers and repairs that were started with the old members must not finish.
        self.receiver.abandon(&self.core);
        (self.tail_repair, self.log_repair) = Default::default();
        self.identity.is_restarting = true;
        self.restart_raft();
        Ok(())
    }

    /// The current value of [`Options::retention_bytes_max`].
    pub(crate) fn retention_bytes_max(&self) -> u64 {
        self.core.options.retention_bytes_max
    }

    /// Changes [`Options::retention_bytes_max`], for replicas that share a budget.
    pub fn set_retention_bytes_max(&mut self, bytes: u64) {
        self.core.options.retention_bytes_max = bytes;
    }

    /// Sets the election timeout to the one that the nearest majority needs, but at least to
    /// `ticks_min` and to the configured one. `needed_by` returns the need of a peer in ticks, or
    /// `None` if it is not heard.
    pub(crate) fn adapt_election_timeout(
        &mut self,
        ticks_min: u64,
        needed_by: impl Fn(ReplicaId) -> Option<u64>,
    ) {
        let ticks = timeout::needed_ticks(&self.core, needed_by);
        self.core.consensus.stretch_election_timeout(ticks.max(ticks_min));
    }

    /// Returns the election timeout that would suit even the furthest voter.
    pub(crate) fn longest_timeout(&self, needed_by: impl Fn(ReplicaId) -> Option<u64>) -> u64 {
        let needs = self.core.apply_tracker.membership().all_voters().filter_map(needed_by);
        needs.fold(self.core.options.election_ticks.into(), u64::max)
    }

    /// Whether an error has stopped this replica.
    pub fn has_stopped(&self) -> bool {
        self.failure.is_some()
    }

    /// Makes this replica, whenever it leads, wait for more than a majority. `None` restores the
    /// ordinary rule. Entries that a weaker gate lets through are committed in the next step.
    pub(crate) fn set_commit_gate(&mut self, gate: Option<crate::CommitGate>) {
        self.core.consensus.set_commit_gate(gate);
    }

    /// Whether an entry of the current term is committed.
    pub fn has_committed_in_term(&self) -> bool {
        self.core.consensus.has_committed_in_term()
    }

    /// The number of reads that this replica has confirmed by a lease, including followers' reads.
    pub fn lease_reads(&self) -> u64 {
        self.reads.lease.reads()
    }

    /// Whether the log holds a membership change that is not yet applied. Until it is, proposals
    /// are rejected as [`Overloaded`](Refusal::Overloaded).
    pub fn is_changing(&self) -> bool {
        self.core.log().has_unapplied_change()
    }

    /// Whether writers must wait so that a peer can catch up after a snapshot. Until a later tick
    /// ends that, [`Event::Propose`] is rejected as [`Overloaded`](Refusal::Overloaded).
    pub fn is_throttling(&self) -> bool {
        self.retention.is_throttling(&self.core)
    }

    /// Whether writers are held back now and then for such a peer.
    pub(crate) fn has_snapshot_throttle(&self) -> bool {
        self.retention.has_throttle()
    }

    /// Whether the replica waits for its disk: for an exclusive task, or for room in the log. A full
    /// disk counts only for an election timeout. Proposals are rejected meanwhile, so a driver should
    /// hold them back.
    pub(crate) fn waits_for_disk(&self) -> bool {
        let is_full = || self.core.consensus.has_stalled_long() && space::is_log_stuck(&self.core);
        self.core.is_stalled() && !is_full()
    }

    /// A number that changes with each disk operation that the replica has waited for.
    pub(crate) fn disk_progress(&self) -> u64 {
        self.core.disk_progress()
    }

    /// See [`Disk::slow_operations`].
    pub(crate) fn slow_operations(&self) -> u64 {
        self.disk.slow_operations()
    }

    /// Whether this leader has started a transfer, and refuses proposals until that ends.
    pub(crate) fn is_transferring(&self) -> bool {
        self.core.consensus.is_transferring()
    }

    /// The approximate size of the log's entries after `index`, in bytes.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        self.core.log().bytes_after(index.0)
    }

    /// Whether proposals that may add data are refused for lack of disk space, or soon will be.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.engine().reserve().is_some_and(|reserve| reserve.is_low()) || self.is_quorum_full()
    }

    /// Whether this leader needs a follower whose disk is full for its quorum.
    pub(crate) fn is_quorum_full(&self) -> bool {
        self.full_disks.lack_quorum(&self.core)
    }

    /// The replica's current role, indexes, membership and health.
    pub fn status(&self) -> Status {
        let Core { consensus, apply_tracker, .. } = &self.core;
        let log = consensus.log();
        let membership = apply_tracker.membership();
        let (role, leader) = self.visible_role();
        let is_leader = role == Role::Leader;

        let peer_status = |peer: Progress| PeerStatus {
            id: peer.id,
            role: membership.get(peer.id).map_or(MemberRole::Voter, |member| member.role),
            state: peer.state,
            matched: Index(peer.matched),
            lag_entries: log.last().saturating_sub(peer.matched),
            lag_bytes: log.bytes_after(peer.matched),
            lag_ticks: self.monitor.lag_ticks(peer.matched),
            is_active: peer.is_active,
            is_recovering: self.rejoin.is_peer_recovering(&self.core, peer.id),
            is_corrupt: self.sender.is_corrupt(peer.id),
            is_disk_full: self.full_disks.is_full(peer.id),
            sending: self.sender.progress(peer.id),
        };
        let progress = if is_leader { consensus.progress() } else { Vec::new() };
        let min_matched = progress.iter().filter(|peer| peer.votes).map(|peer| peer.matched).min();
        let peers = progress.into_iter().filter(|peer| peer.id != self.core.id());

        Status {
            id: self.core.id(),
            directory: self.core.hard_state.get().directory,
            participation: self.identity.participation(&self.core),
            role,
            term: consensus.term(),
            leader,
            committed: consensus.committed(),
            min_match_index: Index(min_matched.unwrap_or(0)).min(apply_tracker.applied()),
            applied: apply_tracker.applied(),
            last: Index(log.last()),
            last_term: Term(log.term(log.last()).unwrap_or(0)),
            has_committed_in_term: consensus.has_committed_in_term(),
            durable: Index(log.durable().min(log.last())),
            first: Index(log.first()),
            recovery_status: self.core.recovery_status(),
            peers: peers.map(peer_status).collect(),
            is_log_corrupt: self.log_repair.is_log_corrupt(),
            corrupt: self.engine().log().corruptions().len(),
            repaired: self.log_repair.repaired(),
            state_corruption: apply_tracker.corruption().map(str::to_owned),
            states_replaced: self.state_repair.replaced(),
            is_changing: self.is_changing()
                || membership.is_joint()
                || !apply_tracker.former().members.is_empty(),
            has_lease: self.reads.lease.is_held(&self.core),
            lease_reads: self.lease_reads(),
            receiving: self.receiver.progress(),
            lacks_room: self.receiver.lacks_room() || self.engine().is_ingestion_postponed(),
            is_quorum_full: self.is_quorum_full(),
            snapshot_failure: self.receiver.failure(),
            membership: membership.clone(),
        }
    }

    /// Syncs the log and unlocks the directory. Let a running [`ApplyTask`](crate::ApplyTask) or
    /// [`DiskTask`] finish first, and drop those that have not started.
    ///
    /// # Errors
    ///
    /// Fails if the log could not be synced.
    pub fn close(self) -> Result<()> {
        if self.failure.is_none() && !self.core.is_waiting() {
            self.history.record_before_close(&self.core, &self.disk);
        }
        Ok(self.engine().close()?)
    }

    fn handle_event(&mut self, event: Event, output: &mut Output) -> Result<()> {
        let is_active = self.is_active();
        let core = &mut self.core;

        match event {
            Event::DiskDone(done) => {
                done.deliver();
                self.has_disk_results = true;
            }
            Event::Tick if !is_active => {
                core.apply_tracker.tick();
                self.reads.reject_all(&Refusal::NoQuorum, output);
                self.advance_identity()?;
            }
            Event::Received(_) | Event::Campaign if !is_active => {}
            Event::Tick if core.is_waiting() => self.tick_raft(output),
            Event::Tick => self.tick(output)?,
            event if core.is_waiting() && stall::must_wait(&event) => self.stall.defer(event),
            Event::Received(envelope) => self.receive(envelope, output)?,
            Event::Propose { token, .. } if self.retention.is_throttling(core) => {
                output.outcomes.push(Outcome::Refused { token, reason: Refusal::Overloaded });
            }
            Event::Propose { token, entries } => {
                let count = entries.len() as u64;
                let placed = match proposal::check_kinds(&entries) {
                    Ok(()) => proposal::propose(core, &self.lag_limit, &self.full_disks, entries)?,
                    Err(refusal) => Err(refusal),
                };
                output.outcomes.push(proposal::outcome(token, count, placed));
            }
            Event::ChangeMembership { token, changes } => {
                let placed = proposal::change_membership(core, &self.lag_limit, &changes)?;
                output.outcomes.push(proposal::outcome(token, 1, placed));
            }
            Event::Read { token } => self.reads.submit(core, token, output),
            Event::KeepFresh { age_us_max } => self.reads.batches.keep_fresh(age_us_max),
            Event::Applied(result) => core.apply_tracker.finish(result),
            Event::DisksLost(members) => self.rejoin.set_lost_disks(members, core.consensus.term()),
            Event::Transfer { to } => election::transfer(core, &mut self.reads.lease, to, output),
            Event::Campaign => {
                if !self.log_repair.is_log_corrupt()
                    && election::may_campaign_on_request(core, &self.reads.lease)
                {
                    core.consensus.campaign();
                }
            }
            Event::Lost(id)
                if !core.pipeline.is_stalled() && core.consensus.leader() == Some(id) =>
            {
                core.consensus.suspect_leader();
            }
            // Every step checks the durable index.
            Event::LogMoved | Event::Lost(_) => {}
        }

        Ok(())
    }

    fn tick(&mut self, output: &mut Output) -> Result<()> {
        self.check_wal()?;
        self.history.record(&self.core, &self.disk);
        self.scrub_hard_state();
        space::resize_reserve(&self.core);

        // A replica with unreadable entries in its unflushed log does not know what it has
        // acknowledged. It does nothing except repair its log.
        if !self.log_repair.is_log_corrupt() {
            self.tick_raft(output);
            self.reads.expire(&self.core, output);
            self.core.apply_tracker.tick();
            if self.core.options.is_witness && self.core.consensus.is_leader() {
                self.transfer_to_successor(output);
            }
            self.tick_full_disks(output);
            self.tick_state_repair(output);
            self.sender.tick(&mut self.core, output);
            self.copies.tick(&self.core, output);
            self.retention.tick(&mut self.core, &mut self.sender, &self.copies);

            // Each of these may start an exclusive task, after which the others must wait.
            self.tick_rejoin(output);
            if !self.core.is_waiting() {
                self.end_stall_for_snapshot();
            }
            if !self.core.is_waiting() {
                self.receiver.tick(&mut self.core, output)?;
            }
        }

        if !self.core.is_waiting() {
            let next = self.log_repair.tick(&mut self.core, &self.tail_repair, output)?;
            self.continue_with(next);
        }
        Ok(())
    }

    /// Stops the replica if its WAL has stopped, so that it resumes or gets reopened. The next append
    /// would fail too, but none may come: if a majority of the disks have failed, there is no leader.
    fn check_wal(&mut self) -> Result<()> {
        // A failed manifest would otherwise stop it only at the next flush, long after the error.
        let of_manifest = || {
            let reason = "its manifest cannot be written".into();
            (self.core.options.resumes && self.engine().has_failed_write())
                .then_some(Error::Stopped { reason })
        };
        let Some(error) = self.engine().log().failure().map(Error::from).or_else(of_manifest)
        else {
            return Ok(());
        };

        // A leader first gets the time to hand over, which is faster than an election.
        self.ticks_since_wal_failure += 1;
        let may_hand_over = self.core.consensus.is_leader()
            && self.ticks_since_wal_failure <= self.core.election_timeouts(HANDOVER_TIMEOUTS);
        if may_hand_over { Ok(()) } else { Err(error) }
    }

    /// Scrubs the hard state whenever the store has scrubbed its own files.
    fn scrub_hard_state(&mut self) {
        /// A vote waits behind the scrub's task, so the hard state is scrubbed at most once a
        /// second, however fast the store scrubs.
        const INTERVAL_MIN_US: u64 = 1_000_000;

        let passes = self.engine().scrub_passes();
        let now_us = self.core.now_us();
        if passes == self.hard_state_scrub_passes
            || now_us < self.hard_state_scrubbed_us + INTERVAL_MIN_US
        {
            return;
        }

        self.hard_state_scrub_passes = passes;
        self.hard_state_scrubbed_us = now_us;
        self.core.hard_state.scrub(&self.disk);
    }

    fn tick_raft(&mut self, output: &mut Output) {
        let core = &mut self.core;
        let read_retry = self.reads.tick(core);
        self.monitor.tick(&core.consensus);
        self.lag_limit.tick(&core.consensus, &core.options);
        if core.is_stalled() {
            // A follower's request does not pass through Raft.
            if let Some(context) = read_retry.filter(|_| !core.consensus.is_leader()) {
                read::request_index(core, context, output);
            }
            return self.stall.tick(core, output);
        }
        self.stall.end();
        let is_leader = core.consensus.is_leader();

        // A tick could start an election. That must wait while Raft does not know the fetched end
        // of the log, or while a sole voter would win with entries that are not durable.
        if self.tail_repair.has_new_entries()
            || !is_leader && election::is_unsynced_sole_voter(core)
        {
            return;
        }
        let lease = &self.reads.lease;
        let may_campaign =
            is_leader || election::may_campaign_on_timeout(core, lease, &self.state_repair);
        core.consensus.tick(may_campaign);
        if let Some(context) = read_retry {
            read::request_index(core, context, output);
        }
    }

    fn tick_rejoin(&mut self, output: &mut Output) {
        self.rejoin.tick(&self.core, output);
        self.core.count_leaderless_tick();
        let next = self.tail_repair.tick(&mut self.core);
        self.continue_with(next);
    }

    /// Reports a full disk to the leader. A leader offers snapshots to the followers that have no
    /// room for the entries that they lack, but have room for a snapshot.
    fn tick_full_disks(&mut self, output: &mut Output) {
        let core = &mut self.core;
        self.full_disks.tick(core, &self.receiver, output);

        for (peer, matched) in self.full_disks.awaiting_snapshot(core) {
            // The peer's log may reach beyond `matched`, so a snapshot just after `matched` may be
            // of no use to it. A flush provides a later one.
            let flushed = core.engine().flushed();
            let is_sending = self.sender.progress(peer).is_some();
            if !is_sending && flushed < core.apply_tracker.applied() && !core.lacks_state() {
                core.apply_tracker.request_flush();
            }
            if flushed > matched {
                self.sender.offer(core, peer, output);
            }
        }
    }

    /// Ends the stall of a follower that has a verified snapshot. Raft must accept the snapshot
    /// before it is installed, and takes no input during a stall.
    fn end_stall_for_snapshot(&mut self) {
        let has_leader = self.core.consensus.leader().is_some();
        if self.core.pipeline.is_stalled() && self.receiver.is_verified() && has_leader {
            self.drop_stalled_entries();
        }
    }

    /// Drops the entries that a follower's log has not taken. They were never acknowledged, so this
    /// is no different from a restart. Returns whether Raft is being restarted.
    fn drop_stalled_entries(&mut self) -> bool {
        let core = &self.core;
        if core.consensus.is_leader() || !core.log().is_idle() || !core.apply_tracker.is_idle() {
            return false;
        }

        self.restart_raft();
        true
    }

    fn tick_state_repair(&mut self, output: &mut Output) {
        self.detect_state_corruption(output);
        match self.state_repair.tick(&self.core, self.receiver.sender(), output) {
            Some(Resign::Transfer) => self.transfer_to_successor(output),
            Some(Resign::StepDown) => election::step_down(&mut self.core, &mut self.reads.lease),
            None => {}
        }
    }

    fn detect_state_corruption(&mut self, output: &mut Output) {
        if self.state_repair.detect(&mut self.core) {
            self.sender.clear();
            self.reads.reject_all(&Refusal::Corrupt, output);
        }
    }

    fn transfer_to_successor(&mut self, output: &mut Output) {
        if !self.core.consensus.is_transferring()
            && let Some(successor) = self.status().successor()
        {
            election::transfer(&mut self.core, &mut self.reads.lease, successor.id, output);
        }
    }

    fn continue_with(&mut self, next: Next) {
        if next == Next::RestartRaft {
            self.restart_raft();
        }
    }

    /// Starts a restart of Raft from the disk. The log is read again, so it may prove to be corrupt.
    fn restart_raft(&mut self) {
        if self.core.consensus.is_leader() {
            election::step_down(&mut self.core, &mut self.reads.lease);
        }
        self.reloaded_log = Some(self.core.reload_log());
    }

    fn finish_restart(&mut self, log: Log) -> Result<()> {
        let term = self.core.consensus.term();
        let leader = self.core.consensus.leader();
        let has_new_id = std::mem::take(&mut self.identity.is_restarting);
        self.core.restart_raft(log)?;
        self.invariants.raft_restarted();
        self.log_repair.raft_started(&self.core);

        // Answers that are still in the network refer to the old log. A new incarnation keeps them
        // from counting as votes, or from ending a recovery.
        self.rejoin.start_new_incarnation();
        self.reads.lease.invalidate(self.core.now_us());

        // Waiting for the leader's next message would let more entries stall a full log again.
        let may_follow = !has_new_id && !self.log_repair.is_log_corrupt() && !self.has_stopped();
        if let Some(leader) = leader.filter(|_| may_follow && term >= self.core.consensus.term()) {
            self.core.consensus.follow(term, leader);
        }
        Ok(())
    }

    /// Lets each part continue after its disk tasks. A part may start an exclusive one, after which
    /// the others must wait.
    fn take_disk_results(&mut self, output: &mut Output) -> Result<()> {
        if self.core.hard_state.take_results()? {
            self.engine().count_scrub_repair();
        }
        if self.core.is_waiting() {
            return Ok(());
        }

        self.core.pipeline.finish_truncation(self.core.consensus.log_mut())?;
        if let Some(log) = Pending::take_from(&mut self.reloaded_log) {
            self.finish_restart(log?)?;
        }

        match self.receiver.take_results(&mut self.core, output)? {
            None => {}
            Some(Arrival::Installed(installed)) => self.snapshot_installed(&installed, output),
            Some(Arrival::InstalledUnderLog(installed)) => {
                self.restart_raft();
                self.snapshot_installed(&installed, output);
            }
            Some(Arrival::NoRoom) => self.restart_raft(),
        }
        if self.core.is_waiting() {
            return Ok(());
        }

        self.sender.take_results(&mut self.core, &self.rejoin, output)?;
        let next = self.log_repair.take_results(&mut self.core, &self.tail_repair, output)?;
        self.continue_with(next);

        // Raft takes no input during a stall, so the fetched entries wait for its end.
        if !self.core.is_stalled() {
            self.core.consensus.send_fetched();
            self.has_disk_results = false;
        }
        Ok(())
    }

    fn snapshot_installed(&mut self, installed: &Installed, output: &mut Output) {
        output.outcomes.push(Outcome::Committed(installed.index));
        self.state_repair.snapshot_installed(&mut self.core);
        self.receiver.finish(&self.core, installed, output);
    }

    /// Checks a message, and then handles it, drops it or passes it to `dispatch`.
    ///
    /// Repair messages and reports of full disks are always handled. Most others are dropped while
    /// the log is corrupt or stalled, which to Raft is the same as a loss in the network.
    fn receive(&mut self, mut envelope: Envelope, output: &mut Output) -> Result<()> {
        let core = &mut self.core;
        // `TimeoutNow` makes raft-rs campaign without the checks in `election`. The leader may have
        // chosen this replica as its successor before the replica lost its log or its state.
        let can_lead = !core.lacks_state() && core.recovery_status() == RecoveryStatus::Normal;
        if !can_lead && matches!(envelope.message.body, Body::TimeoutNow) {
            return Ok(());
        }

        // Compare the histories before validating. A message from a conflicting history may also
        // look invalid, and would then be dropped without stopping the replica.
        let is_own = (envelope.cluster, envelope.to) == (core.options.cluster, core.id());
        if is_own && let Some(conflict) = self.history.find_conflict(core, &envelope) {
            return Err(Error::Diverged(conflict));
        }

        if let Err(error) = validate(&envelope, &core.consensus, core.options.cluster) {
            if is_own && matches!(envelope.message.body, Body::Heartbeat { .. }) {
                // The heartbeat may commit entries beyond the end of this log, because the leader
                // relies on acknowledgements of lost entries. A probe resets its match index.
                self.rejoin.probe(core, envelope.from, output);
            }
            return Err(error);
        }

        // raft-rs accepts the commit index of a heartbeat without comparing terms, and would commit
        // the wrong entry. Remove that index (0 commits nothing), and reset the leader's match
        // index with a probe.
        if history::commits_other_entry(core, &envelope)
            && let Body::Heartbeat { committed, .. } = &mut envelope.message.body
        {
            *committed = Index(0);
            self.rejoin.probe(core, envelope.from, output);
        }

        let Envelope { from, message, .. } = envelope;
        match message.body {
            Body::RepairRequest { .. } => {
                // A peer with a corrupt log sends no Raft messages, and does not discard its log
                // for a leader of an older term. This request is its only way to depose such a
                // leader.
                if core.consensus.is_leader() {
                    core.consensus.raise_term(message.term);
                }
                self.log_repair.answer_request(core, from, message.body);
            }
            Body::Repair { .. } => {
                let tail = &mut self.tail_repair;
                let sender = (from, message.term);
                let next =
                    self.log_repair.receive_answer(core, tail, sender, message.body, output)?;
                self.continue_with(next);
            }
            Body::DiskFull { room, spare } => self.full_disks.receive(core, from, room, spare),
            _ if self.log_repair.is_log_corrupt() => {
                self.log_repair.note_leader(from, &message.body)
            }
            Body::Heartbeat { .. } if core.is_waiting() => {
                stall::answer_heartbeat(core, &mut self.reads.lease, from, message, output);
            }
            // The disk is full, and this heartbeat is from a leader that Raft does not know. Raft
            // takes no input during a stall, so the stalled entries are dropped to let it learn of
            // the leader (R23a in `docs/internals/invariants.md`).
            Body::Heartbeat { .. }
                if (message.term > core.consensus.term() || core.consensus.leader().is_none())
                    && space::is_log_stuck(core) =>
            {
                if !canary!("raft/stalled-entries-kept") && self.drop_stalled_entries() {
                    stall::answer_heartbeat(
                        &mut self.core,
                        &mut self.reads.lease,
                        from,
                        message,
                        output,
                    );
                }
            }
            Body::Heartbeat { .. } if core.pipeline.is_stalled() => {
                stall::answer_heartbeat(core, &mut self.reads.lease, from, message, output);
            }
            // A snapshot may be the only way out for a log that is full. Raft has no part in
            // fetching one.
            Body::Snapshot(
                body @ (SnapshotBody::Offer { .. }
                | SnapshotBody::Chunk { .. }
                | SnapshotBody::Gone { .. }),
            ) if core.pipeline.is_stalled() && message.term == core.consensus.term() => {
                if !canary!("raft/stalled-follower-ignores-snapshot") {
                    self.dispatch_snapshot(from, body, output)?
                }
            }
            // While the log accepts nothing the message is dropped, as a network might drop it.
            _ if core.pipeline.is_stalled()
                || self.receiver.waits_for_log()
                || self.tail_repair.has_new_entries()
                || self.full_disks.declines(core, &message) => {}
            _ => self.dispatch(from, message, output)?,
        }
        Ok(())
    }

    /// Routes a valid message to Raft or to the part that handles it.
    fn dispatch(
        &mut self,
        from: ReplicaId,
        mut message: Message,
        output: &mut Output,
    ) -> Result<()> {
        let core = &mut self.core;
        if !self.reads.lease.admit(&message, core.consensus.term())
            || !self.rejoin.admit(core, from, &mut message, output)
        {
            return Ok(());
        }

        let term = message.term;
        match message.body {
            Body::Snapshot(body) if term == core.consensus.term() => {
                self.dispatch_snapshot(from, body, output)?
            }
            Body::Snapshot(_) => {}
            Body::ReadRequest { context } => {
                self.reads.receive_request(core, from, (term, context), output)?
            }
            Body::Probe { nonce: copies::QUESTION, .. } => copies::answer(core, from, output),
            Body::ProbeAnswer { nonce: copies::ANSWER, last, .. } => {
                self.copies.receive_answer(from, last)
            }
            Body::Probe { nonce, last } => {
                self.rejoin.answer_probe(core, from, nonce, last, output)
            }
            Body::ProbeAnswer { nonce, last, has_led } => {
                if self.rejoin.expects_answer(core, nonce) {
                    self.tail_repair.note_peer_log(last);
                    if has_led {
                        self.rejoin.receive_leader_answer(core, term, last);
                    }
                }
            }
            // A vote may have to be held back until all voters agree (rule 1 in `rejoin`), so one
            // answer can release several votes or none.
            Body::VoteAnswer { granted: true, .. } => {
                for (from, vote) in self.rejoin.receive_vote(core, from, message) {
                    core.consensus.receive(from, vote)?;
                }
            }
            Body::HeartbeatAnswer { .. } if self.full_disks.keeps_paused(core, from) => {
                core.consensus.receive_paused(from, message)?
            }
            _ => core.consensus.receive(from, message)?,
        }

        Ok(())
    }

    fn dispatch_snapshot(
        &mut self,
        from: ReplicaId,
        body: SnapshotBody,
        output: &mut Output,
    ) -> Result<()> {
        let Self { core, sender, receiver, .. } = self;

        match body {
            SnapshotBody::Offer { id, index, files, .. } => {
                receiver.receive_offer(core, (from, id), index, files, output)?;
            }
            SnapshotBody::Chunk { id, file, offset, bytes } => {
                receiver.receive_chunk(core, (from, id), (file, offset), bytes)?;
            }
            SnapshotBody::Gone { id } => receiver.receive_gone(core, from, id),
            SnapshotBody::Wanted { index } => sender.receive_wanted(core, from, index, output),
            SnapshotBody::Fetch { id, file, offset, len } => {
                sender.receive_fetch(core, from, id, ChunkRequest { file, offset, len }, output);
            }
            SnapshotBody::Done { id, installed } => {
                // A snapshot that the peer has fetched and could not use may be corrupt at its
                // source.
                if sender.finish(core, from, id, installed) && !installed {
                    self.state_repair.scrub_urgently();
                }
            }
        }

        Ok(())
    }

    /// Carries out the effects of an event, and then handles the events that a disk task has held up.
    fn advance(&mut self, output: &mut Output) -> Result<()> {
        // A dropped task never reports back, and the replica would wait for it for ever.
        self.core.tasks.check()?;
        if self.has_disk_results {
            self.take_disk_results(output)?;
        }

        self.carry_out_effects(output)?;
        while let Some(event) = self.stall.take_deferred(&self.core) {
            match self.handle_event(event, output) {
                Ok(()) | Err(Error::Message { .. }) => self.carry_out_effects(output)?,
                failed => return failed,
            }
        }
        Ok(())
    }

    /// Carries out the effects of an event until none remain, then reports what has changed.
    fn carry_out_effects(&mut self, output: &mut Output) -> Result<()> {
        if !self.log_repair.is_log_corrupt() {
            self.core.apply_tracker.check()?;
            while !self.core.is_waiting() && self.advance_once(output)? {}
            self.start_applying(output);
        }
        self.monitor.report(self.core.visible_role(), self.core.consensus.term(), output);
        self.reads.report(&self.core, output);
        Ok(())
    }

    fn start_applying(&mut self, output: &mut Output) {
        if self.core.is_waiting() {
            return;
        }
        if self.core.consensus.log_mut().take_full() {
            self.core.apply_tracker.request_room();
        }

        // Tail repair needs an idle apply tracker.
        if !self.tail_repair.has_new_entries()
            && !self.is_stalled_leader()
            && let Some(task) = self.core.apply_tracker.start(self.core.consensus.log())
        {
            output.apply = Some(task);
        }
    }

    /// Does the most urgent piece of work. Returns `false` if there was none.
    fn advance_once(&mut self, output: &mut Output) -> Result<bool> {
        self.core.log().start_sync()?;
        self.report_durable(output);
        if self.core.is_waiting() {
            return Ok(false);
        }

        // A stalled `Ready` is retried before Raft is asked for another, because entries must reach
        // the log in order.
        if let Some(ready) =
            self.core.pipeline.take_stalled().or_else(|| self.core.consensus.next_ready())
        {
            self.handle_ready(ready, output)?;
            if !self.core.pipeline.is_stalled() || self.core.is_waiting() {
                return Ok(true);
            }
        }

        // This also runs while a follower is stalled. A truncation waits for an idle apply tracker,
        // so the stall could otherwise never end.
        if self.handle_apply_result(output)? {
            return Ok(true);
        }
        if self.core.pipeline.is_stalled() {
            return Ok(false);
        }
        if self.core.consensus.recompute_commit() || self.reads.start_batch(&mut self.core, output)
        {
            return Ok(true);
        }
        proposal::propose_internal(&mut self.core)
    }

    /// A stalled leader must not learn of applied entries. When it applies a joint change, Raft
    /// appends the entry that ends the change, which must not overtake the stalled entries.
    fn is_stalled_leader(&self) -> bool {
        self.core.pipeline.is_stalled() && self.core.consensus.is_leader()
    }

    /// Tells Raft which entries have become durable, and sends the messages that waited for them.
    fn report_durable(&mut self, output: &mut Output) {
        let durable = self.core.log().durable();
        let Some((number, messages)) = self.core.pipeline.take_durable(durable) else {
            return;
        };
        self.send(messages, output);
        let Core { consensus, apply_tracker, .. } = &mut self.core;
        consensus.report_persisted(number);

        // A snapshot is installed before its `Ready` is reported, so Raft learns of it only then.
        let applied = apply_tracker.applied();
        if consensus.applied() < applied && applied <= consensus.persisted() {
            consensus.report_applied(applied);
        }
    }

    /// Persists and sends what Raft asks for. If a step must wait for the disk, the `Ready` stalls,
    /// and this is called again for it later.
    fn handle_ready(&mut self, mut ready: Ready, output: &mut Output) -> Result<()> {
        if !self.persist(&mut ready)? {
            self.core.pipeline.stall(ready);
            return Ok(());
        }

        let core = &mut self.core;
        core.apply_tracker.commit(ready.committed.unwrap_or_default());
        if canary!("raft/applied-before-committed") {
            core.apply_tracker.commit(Index(core.log().last()));
        }
        for (index, context) in std::mem::take(&mut ready.reads) {
            self.reads.confirm(core, index, &context);
        }
        self.send_or_hold_messages(ready, output);
        Ok(())
    }

    /// Saves and appends what the messages of `ready` depend on. Returns whether that is done.
    fn persist(&mut self, ready: &mut Ready) -> Result<bool> {
        // The term and vote are synced before any message of this `Ready` leaves. Otherwise a
        // replica that crashed after answering could vote again in the same term.
        self.save_term_and_vote();
        let core = &mut self.core;
        self.rejoin.finish_if_leader(core);
        if core.is_waiting() {
            return Ok(false);
        }

        invariants::assert_keeps_committed(core, ready);
        if !core.pipeline.append(ready, core.consensus.log_mut(), core.apply_tracker.is_idle())? {
            return Ok(false);
        }
        if let Some(index) = ready.snapshot.take() {
            self.receiver.install(core, index)?;
            return Ok(false);
        }

        // The commit index may refer to entries that the append or the snapshot above has only just
        // put in place. Earlier, the log could have had other entries at those indexes.
        //
        // A committed membership change is saved before the messages reveal it.
        reconfigure::save_committed_change(core);
        Ok(!core.is_waiting())
    }

    /// Starts to save Raft's term and vote, if they have changed.
    fn save_term_and_vote(&mut self) {
        let term = self.core.consensus.term();
        let vote = self.core.consensus.vote();
        let saved = self.core.hard_state.get();
        let mut state = HardState { term, vote, ..saved };
        if canary!("raft/vote-not-persisted") {
            state.vote = NO_VOTE;
        }
        if state == saved || canary!("raft/term-not-persisted") {
            return;
        }

        // A second vote in one term could elect two leaders (Raft paper, section 5.2).
        assert!(
            term > saved.term || saved.vote == NO_VOTE || saved.vote == vote,
            "the vote of term {term} went to replica {}, and cannot go to {vote}",
            saved.vote
        );
        self.core.hard_state.save(state);
    }

    /// Sends the messages of `ready` that need not wait for the disk, and holds back the rest.
    fn send_or_hold_messages(&mut self, ready: Ready, output: &mut Output) {
        let number = ready.number;
        let sends_now = ready.sends_now;
        let mut messages = self.core.consensus.finish_ready(ready);
        self.rejoin.set_incarnations(&mut messages);
        for (to, message) in &messages {
            invariants::assert_may_send(&self.core, *to, message);
        }

        let skips_sync = if self.core.consensus.is_leader() {
            canary!("raft/leader-counts-unsynced")
        } else {
            canary!("raft/follower-acknowledges-unsynced")
        };

        // `last` must be durable before this `Ready` is reported to Raft and its held messages are
        // sent. Otherwise a power failure could lose entries that were counted toward a quorum.
        let last = if skips_sync { 0 } else { self.core.log().last() };
        let mut held = Vec::new();
        if !sends_now {
            // The answer to a heartbeat acknowledges no entries, so it need not wait for the disk.
            let is_answer =
                |(_, message): &(_, Message)| matches!(message.body, Body::HeartbeatAnswer { .. });
            (messages, held) = messages.into_iter().partition(is_answer);
        }
        self.send(messages, output);
        self.core.pipeline.push(number, last, held);
    }

    /// Batches Raft's messages, fills in the fields that Raft does not know, and queues them.
    fn send(&mut self, mut messages: Vec<(ReplicaId, Message)>, output: &mut Output) {
        let core = &mut self.core;
        let len_max = usize::try_from(core.options.message_len_max).unwrap_or(usize::MAX);
        batching::merge(&mut messages, len_max);

        for (to, mut message) in messages {
            if self.full_disks.withhold(core, to, &message.body) {
                continue;
            }
            match &mut message.body {
                // Raft's offer is only a placeholder. The sender makes one that lists the files.
                Body::Snapshot(SnapshotBody::Offer { .. }) => {
                    self.sender.offer(core, to, output);
                    continue;
                }
                // The entries are durable by now, so this acknowledgement may end a recovery.
                Body::Appended { last, .. } => self.rejoin.acknowledge(core, message.term, *last),
                Body::Heartbeat { lease_ticks, .. } => {
                    *lease_ticks = self.reads.lease.requested_ticks()
                }
                // Remove the suffix that made the follower's request unique.
                Body::ReadAnswer { context, .. } => context.truncate(READ_CONTEXT_LEN),
                Body::VoteAnswer { lost_in, .. } => *lost_in = core.hard_state.get().lost_in,
                _ => {}
            }
            core.send_message(to, message, output);
        }
    }

    /// Acts on the result of an apply task. Returns `false` if there is none to act on.
    fn handle_apply_result(&mut self, output: &mut Output) -> Result<bool> {
        if self.is_stalled_leader() {
            return Ok(false);
        }
        reconfigure::save_applied_change(&mut self.core);
        if self.core.is_waiting() {
            return Ok(true);
        }

        let Some(mut result) = self.core.apply_tracker.take_result() else { return Ok(false) };
        if let Some(error) = result.error.take() {
            self.handle_apply_error(error, output)?;
        }
        if !result.has_advanced {
            return Ok(true);
        }
        let core = &mut self.core;

        // The lease was granted by a quorum of the old members, and need not bind the new ones.
        if !result.changes.is_empty() {
            self.reads.lease.invalidate(core.now_us());
        }
        reconfigure::apply(core, &result)?;
        // raft-rs would let a removed leader continue, and treat it as a quorum if one voter is
        // left.
        if core.consensus.is_leader() && !core.consensus.is_voter() {
            self.rejoin.removed_as_leader(core.consensus.term());
            core.consensus.step_down();
        }
        core.consensus.report_applied(core.apply_tracker.applied());
        output.outcomes.push(Outcome::Committed(core.apply_tracker.applied()));
        Ok(true)
    }

    /// Stops the replica, unless the error is a corrupt state that a peer can replace.
    fn handle_apply_error(
        &mut self,
        error: strandline_engine::Error,
        output: &mut Output,
    ) -> Result<()> {
        if self.engine().corruption().is_none() {
            return Err(error.into());
        }
        self.detect_state_corruption(output);
        if self.core.apply_tracker.is_corrupt() {
            return Ok(());
        }
        let reason = error.to_string();
        self.engine().stop(error);
        Err(Error::Stopped { reason })
    }
}

impl std::fmt::Debug for RaftReplica {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Replica").field("status", &self.status()).finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(crate) mod tests;
