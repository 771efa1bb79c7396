//! The replica: it routes each event to the part that handles it, then carries out the effects.
//!
//! ```text
//! event -> Raft -> Ready:      sync the term and vote, append entries without waiting,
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
//! The log is *stalled* while it cannot take entries that Raft has accepted, for example on a full
//! disk. To *restart Raft* is to rebuild the raft-rs node from the disk, without reopening the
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
mod space;
mod timeout;

use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, canary};
use strandline_engine::{Engine, Index, StateMachine};

use self::identity::{Assignment, Identity};
use self::invariants::Invariants;
use self::lag::LagLimit;
use self::monitor::Monitor;
use self::space::FullDisks;
use crate::raft::consensus::validate::validate;
use crate::raft::consensus::{Progress, Ready};
use crate::raft::core::Core;
use crate::raft::message::{Body, Message, READ_CONTEXT_LEN, SnapshotBody, batching};
use crate::raft::read::{self, Reads};
use crate::raft::recovery::history::{self, CommitPoint, Comparison, HistoryGuard};
use crate::raft::recovery::log::LogRepair;
use crate::raft::recovery::rejoin::Rejoin;
use crate::raft::recovery::state::{Resign, StateRepair};
use crate::raft::recovery::tail::TailRepair;
use crate::raft::recovery::{self, Next};
use crate::raft::snapshot::receive::{Installed, Receiver};
use crate::raft::snapshot::retention::Retention;
use crate::raft::snapshot::send::{ChunkRequest, Sender};
use crate::raft::storage::hard_state::NO_VOTE;
use crate::{
    Envelope, Error, Event, HardState, Member, MemberRole, Options, Outcome, Output, Participation,
    PeerStatus, RecoveryStatus, Refusal, ReplicaId, Result, SetAside, Status, Term,
};

/// One replica of a store. See the [crate documentation](crate) for how to drive it.
pub struct RaftReplica {
    core: Core,
    identity: Identity,
    /// The unusable directory that was replaced when the replica was opened.
    set_aside: Option<SetAside>,
    lag_limit: LagLimit,
    full_disks: FullDisks,
    reads: Reads,
    monitor: Monitor,
    invariants: Invariants,
    sender: Sender,
    retention: Retention,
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
    /// The hard state that the canary `raft/vote-answered-before-sync` saves one step too late.
    unsaved: Option<HardState>,
    /// The error that stopped the replica.
    failure: Option<String>,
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
        let (core, history, set_aside) = open::open_core(&disk, dir, options, machine)?;
        let state = core.hard_state.get();
        let incarnation = open::incarnation(core.options.seed, state.open_count);
        let mut log_repair = LogRepair::default();
        log_repair.raft_started(&core);

        Ok(Self {
            identity: Identity::default(),
            set_aside,
            lag_limit: LagLimit::default(),
            full_disks: FullDisks::default(),
            reads: Reads::new(&core.options, incarnation),
            monitor: Monitor::default(),
            invariants: Invariants::default(),
            sender: Sender::default(),
            retention: Retention::default(),
            receiver: Receiver::new(Arc::clone(&disk), &core.options.db.group.dir(dir)),
            rejoin: Rejoin::new(incarnation),
            history,
            tail_repair: TailRepair::default(),
            log_repair,
            state_repair: StateRepair::default(),
            disk,
            hard_state_scrub_passes: 0,
            hard_state_scrubbed_us: 0,
            unsaved: None,
            failure: None,
            core,
        })
    }

    /// Handles one event and adds its effects to `output`.
    ///
    /// A step may wait for a sync of the term and vote, or of a snapshot file. It never executes a
    /// command and never waits for one.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] means that a peer's message was invalid and had no effect; `output` must
    /// still be processed. Any other error stops the replica, and later steps return
    /// [`Error::Stopped`].
    pub fn step(&mut self, event: Event, output: &mut Output) -> Result<()> {
        if let Some(reason) = &self.failure {
            if let Event::Propose { token, .. }
            | Event::Read { token }
            | Event::ChangeMembership { token, .. } = event
            {
                output.outcomes.push(Outcome::Refused { token, reason: Refusal::Stopped });
            }
            return Err(Error::Stopped { reason: reason.clone() });
        }
        if let Some(state) = self.unsaved.take() {
            self.core.hard_state.save(state)?;
        }

        let is_tick = matches!(event, Event::Tick);
        let result = match self.handle_event(event, output) {
            handled @ (Ok(()) | Err(Error::Message { .. })) => self.advance(output).and(handled),
            failed => failed,
        };
        match &result {
            Ok(()) | Err(Error::Message { .. }) => self.assert_invariants(is_tick),
            Err(error) => self.failure = Some(error.to_string()),
        }
        result
    }

    fn assert_invariants(&mut self, is_tick: bool) {
        let is_log_corrupt = self.log_repair.is_log_corrupt();
        self.invariants.assert_raft(&self.core, is_log_corrupt);

        // Taking the store's locks would slow every write, so a release build takes them only on
        // ticks.
        if is_tick || cfg!(debug_assertions) {
            invariants::assert_store(&self.core, is_log_corrupt);
        }
    }

    /// Like [`step`](RaftReplica::step), but applies committed entries on the calling thread. A slow
    /// command then delays heartbeats, so this suits tools and tests rather than servers.
    ///
    /// # Errors
    ///
    /// The same as for [`step`](RaftReplica::step).
    pub fn step_and_apply(&mut self, event: Event, output: &mut Output) -> Result<()> {
        let result = self.step(event, output);
        while let Some(task) = output.apply.take() {
            self.step(Event::Applied(task.run()), output)?;
        }
        result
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
        self.core.hard_state.get()
    }

    /// The latest time at which the state is known to have been current: it contains every entry
    /// that was committed by then. The time is on the clock of [`set_time`](RaftReplica::set_time).
    ///
    /// Returns `None` if the state is corrupt, the replica is not active, or no read or
    /// [`Event::KeepFresh`] has completed.
    pub fn fresh_us(&self) -> Option<u64> {
        self.reads.fresh_us().filter(|_| !self.core.apply_tracker.is_corrupt() && self.is_active())
    }

    /// Tells whether this replica has the last entry that another one knew to be committed.
    pub fn compare(&self, other: CommitPoint) -> Comparison {
        if self.is_active() { history::compare(&self.core, other) } else { Comparison::Unknown }
    }

    /// The unusable directory that was replaced when the replica was opened, if any.
    pub fn set_aside(&self) -> Option<&SetAside> {
        self.set_aside.as_ref()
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
        self.receiver.abandon();
        (self.tail_repair, self.log_repair) = Default::default();
        self.restart_raft()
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
    pub(crate) fn has_stopped(&self) -> bool {
        self.failure.is_some()
    }

    /// Makes this replica, whenever it leads, wait for more than a majority. `None` restores the
    /// ordinary rule. Entries that a weaker gate lets through are committed in the next step.
    pub(crate) fn set_commit_gate(&mut self, gate: Option<crate::CommitGate>) {
        self.core.consensus.set_commit_gate(gate);
    }

    /// Whether an entry of the current term is committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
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

    /// Whether the log has been stalled for less than an election timeout. On a leader, that
    /// happens when an entry that Raft has generated waits for room in the log. Proposals are
    /// rejected meanwhile, so a driver should hold them back.
    pub(crate) fn is_briefly_stalled(&self) -> bool {
        self.core.pipeline.is_stalled() && !self.core.consensus.has_stalled_long()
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
        let is_leader = consensus.is_leader();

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
        let peers =
            consensus.progress().into_iter().filter(|peer| is_leader && peer.id != self.core.id());

        Status {
            id: self.core.id(),
            directory: self.core.hard_state.get().directory,
            participation: self.identity.participation(&self.core),
            role: consensus.role(),
            term: consensus.term(),
            leader: consensus.leader(),
            committed: consensus.committed(),
            min_match_index: if is_leader { self.monitor.min_match_index() } else { Index(0) },
            applied: apply_tracker.applied(),
            last: Index(log.last()),
            last_term: Term(log.term(log.last()).unwrap_or(0)),
            durable: Index(log.durable()),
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
            unusable_snapshot: self.receiver.unusable(apply_tracker.applied()),
            membership: membership.clone(),
        }
    }

    /// Syncs the log and unlocks the directory. Let a running [`ApplyTask`](crate::ApplyTask)
    /// finish first; one that has not started can be dropped.
    ///
    /// # Errors
    ///
    /// Fails if the log could not be synced.
    pub fn close(mut self) -> Result<()> {
        if self.failure.is_none() {
            self.history.record(&self.core, &*self.disk);
        }
        Ok(self.engine().close()?)
    }

    fn handle_event(&mut self, event: Event, output: &mut Output) -> Result<()> {
        let is_active = self.is_active();
        let core = &mut self.core;

        match event {
            Event::Tick if !is_active => {
                core.apply_tracker.tick();
                self.reads.reject_all(&Refusal::NoQuorum, output);
                self.advance_identity()?;
            }
            Event::Received(_) | Event::Campaign if !is_active => {}
            Event::Tick => self.tick(output)?,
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
            Event::KeepFresh { age_us_max } => self.reads.keep_fresh(age_us_max),
            Event::Applied(result) => core.apply_tracker.finish(result),
            Event::DisksLost(members) => self.rejoin.set_lost_disks(members, core.consensus.term()),
            Event::Transfer { to } => election::transfer(core, &mut self.reads.lease, to),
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
        self.history.record(&self.core, &*self.disk);

        // A replica with unreadable entries in its unflushed log does not know what it has
        // acknowledged. It does nothing except repair its log.
        if !self.log_repair.is_log_corrupt() {
            self.tick_raft(output);
            self.reads.expire(&self.core, output);
            self.core.apply_tracker.tick();
            self.tick_rejoin(output)?;
            if self.core.options.is_witness && self.core.consensus.is_leader() {
                self.transfer_to_successor();
            }
            self.tick_full_disks(output);
            self.tick_snapshots(output)?;
            self.tick_state_repair(output);
        }
        self.scrub_hard_state()?;

        let next = self.log_repair.tick(&mut self.core, &self.tail_repair, output)?;
        self.continue_with(next)
    }

    /// Scrubs the hard state whenever the store has scrubbed its own files.
    fn scrub_hard_state(&mut self) -> Result<()> {
        /// The hard state is read on the replica's thread, so it is scrubbed at most once a second,
        /// however fast the store scrubs.
        const INTERVAL_MIN_US: u64 = 1_000_000;

        let passes = self.engine().scrub_passes();
        let now_us = self.core.now_us();
        if passes == self.hard_state_scrub_passes
            || now_us < self.hard_state_scrubbed_us + INTERVAL_MIN_US
        {
            return Ok(());
        }

        self.hard_state_scrub_passes = passes;
        self.hard_state_scrubbed_us = now_us;
        if self.core.hard_state.scrub(&*self.disk)? {
            self.engine().count_scrub_repair();
        }
        Ok(())
    }

    fn tick_raft(&mut self, output: &mut Output) {
        let core = &mut self.core;
        let read_retry = self.reads.tick(core);
        self.monitor.tick(&core.consensus);
        self.lag_limit.tick(&core.consensus, &core.options);
        // A replica whose disk does not keep up sends no heartbeats and starts no election, which
        // lets another replica lead.
        if core.pipeline.is_stalled() {
            return core.consensus.tick_stalled();
        }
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

    fn tick_rejoin(&mut self, output: &mut Output) -> Result<()> {
        self.rejoin.tick(&self.core, output);
        self.core.count_leaderless_tick();
        let next = self.tail_repair.tick(&mut self.core)?;
        self.continue_with(next)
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
                self.sender.offer(core, &self.rejoin, peer, output);
            }
        }
    }

    fn tick_snapshots(&mut self, output: &mut Output) -> Result<()> {
        self.sender.tick(&mut self.core, output)?;
        self.end_stall_for_snapshot()?;
        if let Some(installed) = self.receiver.tick(&mut self.core, output)? {
            self.restart_raft()?;
            self.snapshot_installed(&installed, output)?;
        }
        self.retention.tick(&mut self.core, &mut self.sender);
        Ok(())
    }

    /// Ends the stall of a follower that has a verified snapshot. Raft must accept the snapshot
    /// before it is installed, and takes no input during a stall.
    fn end_stall_for_snapshot(&mut self) -> Result<()> {
        if self.core.pipeline.is_stalled()
            && self.receiver.is_verified()
            && let Some(leader) = self.core.consensus.leader()
            && self.drop_stalled_entries()?
        {
            // Waiting for the leader's next message would let more entries stall the log again.
            self.core.consensus.follow(leader);
        }
        Ok(())
    }

    /// Drops the entries that a follower's log has not taken. They were never acknowledged, so this
    /// is no different from a restart. Returns whether Raft now takes input again.
    fn drop_stalled_entries(&mut self) -> Result<bool> {
        let core = &self.core;
        if core.consensus.is_leader() || !core.log().is_idle() || !core.apply_tracker.is_idle() {
            return Ok(false);
        }

        self.restart_raft()?;
        Ok(!self.log_repair.is_log_corrupt())
    }

    fn tick_state_repair(&mut self, output: &mut Output) {
        self.detect_state_corruption(output);
        match self.state_repair.tick(&self.core, self.receiver.sender(), output) {
            Some(Resign::Transfer) => self.transfer_to_successor(),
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

    fn transfer_to_successor(&mut self) {
        if !self.core.consensus.is_transferring()
            && let Some(successor) = self.status().successor()
        {
            election::transfer(&mut self.core, &mut self.reads.lease, successor.id);
        }
    }

    fn continue_with(&mut self, next: Next) -> Result<()> {
        match next {
            Next::Continue => Ok(()),
            Next::RestartRaft => self.restart_raft(),
        }
    }

    /// Restarts Raft from the disk. The log is read again, so it may now prove to be corrupt.
    fn restart_raft(&mut self) -> Result<()> {
        self.core.restart_raft()?;
        self.invariants.raft_restarted();
        self.log_repair.raft_started(&self.core);

        // Answers that are still in the network refer to the old log. A new incarnation keeps them
        // from counting as votes, or from ending a recovery.
        self.rejoin.start_new_incarnation();
        self.reads.lease.invalidate(self.core.now_us());
        Ok(())
    }

    fn snapshot_installed(&mut self, installed: &Installed, output: &mut Output) -> Result<()> {
        output.outcomes.push(Outcome::Committed(installed.index));
        self.state_repair.snapshot_installed(&mut self.core);
        self.receiver.finish(&self.core, installed, output)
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
                recovery::log::answer_request(core, from, &message.body, output);
            }
            Body::Repair { .. } => {
                let tail = &mut self.tail_repair;
                let sender = (from, message.term);
                let next =
                    self.log_repair.receive_answer(core, tail, sender, message.body, output)?;
                self.continue_with(next)?;
            }
            Body::DiskFull { room, spare } => self.full_disks.receive(core, from, room, spare),
            _ if self.log_repair.is_log_corrupt() => {
                self.log_repair.note_leader(from, &message.body)
            }
            // The disk is full, and this heartbeat is from a leader that Raft does not know. Raft
            // takes no input during a stall, so the stalled entries are dropped to let it learn of
            // the leader (R23a in `docs/internals/invariants.md`).
            Body::Heartbeat { .. }
                if (message.term > core.consensus.term() || core.consensus.leader().is_none())
                    && space::is_log_stuck(core) =>
            {
                if !canary!("raft/stalled-entries-kept") && self.drop_stalled_entries()? {
                    self.dispatch(from, message, output)?
                }
            }
            Body::Heartbeat { .. } if core.pipeline.is_stalled() => {
                self.answer_while_stalled(from, message, output)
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

    /// Answers a heartbeat of the known leader without Raft, which takes no input during a stall.
    /// Followers that all wait for a new log segment would otherwise make their leader step down.
    fn answer_while_stalled(&mut self, from: ReplicaId, heartbeat: Message, output: &mut Output) {
        let core = &mut self.core;
        let term = core.consensus.term();
        if heartbeat.term != term
            || core.consensus.leader() != Some(from)
            || canary!("raft/stalled-follower-silent")
        {
            return;
        }

        // The answer renews a lease, so the promise not to vote must be recorded first.
        self.reads.lease.admit(&heartbeat, term);
        core.consensus.hear_leader();
        if let Body::Heartbeat { context, .. } = heartbeat.body {
            // The stalled entries are not in the log, so no commit index may count them.
            let committed = core.apply_tracker.applied();
            core.send(from, Body::HeartbeatAnswer { committed, context }, output);
        }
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
            Body::Probe { nonce, last } => {
                self.rejoin.answer_probe(core, from, nonce, last, output)
            }
            Body::ProbeAnswer { nonce, last, has_led } => {
                if self.rejoin.expects_answer(core, nonce) {
                    self.tail_repair.note_peer_log(last);
                    if has_led {
                        self.rejoin.receive_leader_answer(core, term, last)?;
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
                receiver.receive_chunk(core, (from, id), (file, offset), bytes, output)?;
            }
            SnapshotBody::Gone { id } => receiver.receive_gone(from, id),
            SnapshotBody::Wanted { index } => {
                sender.receive_wanted(core, &self.rejoin, from, index, output)
            }
            SnapshotBody::Fetch { id, file, offset, len } => {
                sender.receive_fetch(core, from, id, ChunkRequest { file, offset, len }, output);
            }
            SnapshotBody::Done { id, installed } => {
                // A snapshot that the peer could not use may be corrupt at its source.
                if sender.finish(core, from, id, installed) && !installed {
                    self.state_repair.scrub_urgently();
                }
            }
        }

        Ok(())
    }

    /// Carries out the effects of an event until none remain, then reports what has changed.
    fn advance(&mut self, output: &mut Output) -> Result<()> {
        if !self.log_repair.is_log_corrupt() {
            // A dropped apply task never reports back, and reads would wait for it for ever.
            self.core.apply_tracker.check()?;
            while self.advance_once(output)? {}
            if self.core.consensus.log_mut().take_full() {
                self.core.apply_tracker.request_room();
            }
            // Tail repair and log repair need an idle apply tracker.
            let is_repairing =
                self.tail_repair.has_new_entries() || self.log_repair.is_log_corrupt();
            if !is_repairing
                && !self.is_stalled_leader()
                && let Some(task) = self.core.apply_tracker.start(self.core.consensus.log())
            {
                output.apply = Some(task);
            }
        }
        self.monitor.report(&self.core.consensus, self.core.apply_tracker.applied(), output);
        self.reads.report(&self.core, output);
        Ok(())
    }

    /// Does the most urgent piece of work. Returns `false` if there was none.
    fn advance_once(&mut self, output: &mut Output) -> Result<bool> {
        self.core.log().start_sync()?;
        self.report_durable(output)?;

        // A stalled `Ready` is retried before Raft is asked for another, because entries must reach
        // the log in order.
        if let Some(ready) =
            self.core.pipeline.take_stalled().or_else(|| self.core.consensus.next_ready())
        {
            self.handle_ready(ready, output)?;
            if !self.core.pipeline.is_stalled() {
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
    fn report_durable(&mut self, output: &mut Output) -> Result<()> {
        let durable = self.core.log().durable();
        let Some((number, messages)) = self.core.pipeline.take_durable(durable) else {
            return Ok(());
        };
        self.send(messages, output)?;
        let Core { consensus, apply_tracker, .. } = &mut self.core;
        consensus.report_persisted(number);
        // A snapshot is installed before its `Ready` is reported, so Raft learns of it only now.
        if consensus.applied() < apply_tracker.applied() {
            consensus.report_applied(apply_tracker.applied());
        }
        Ok(())
    }

    /// Persists and sends what Raft asks for, or stalls if the log cannot take the entries yet.
    fn handle_ready(&mut self, mut ready: Ready, output: &mut Output) -> Result<()> {
        // The term and vote are synced before any message of this `Ready` leaves. Otherwise a
        // replica that crashed after answering could vote again in the same term.
        if let Some((term, vote)) = ready.term_and_vote {
            self.save_term_and_vote(term, vote)?;
        }
        let core = &mut self.core;
        self.rejoin.finish_if_leader(core)?;
        invariants::assert_keeps_committed(core, &ready);
        if !core.pipeline.append(
            &mut ready,
            core.consensus.log_mut(),
            core.apply_tracker.is_idle(),
        )? {
            core.pipeline.stall(ready);
            return Ok(());
        }

        // If the disk is too full to install the snapshot, Raft has already adopted it. Only a
        // restart makes Raft forget it.
        if let Some(index) = ready.snapshot {
            match self.receiver.install(core, index)? {
                Some(installed) => self.snapshot_installed(&installed, output)?,
                None => return self.restart_raft(),
            }
        }
        // The commit index may refer to entries that the append or the snapshot above has only just
        // put in place. Earlier, the log could have had other entries at those indexes.
        //
        // A committed membership change is saved before the messages below reveal it.
        let core = &mut self.core;
        reconfigure::save_committed_change(core)?;
        core.apply_tracker.commit(ready.committed.unwrap_or_default());
        if canary!("raft/applied-before-committed") {
            core.apply_tracker.commit(Index(core.log().last()));
        }
        for (index, context) in std::mem::take(&mut ready.reads) {
            self.reads.confirm(core, index, &context);
        }
        self.send_or_hold_messages(ready, output)
    }

    /// Syncs the term and vote. No message that depends on them may be sent earlier.
    fn save_term_and_vote(&mut self, term: Term, vote: ReplicaId) -> Result<()> {
        let saved = self.core.hard_state.get();
        let mut state = HardState { term, vote, ..saved };
        if canary!("raft/vote-not-persisted") {
            state.vote = NO_VOTE;
        }
        if canary!("raft/term-not-persisted") {
            return Ok(());
        }
        if canary!("raft/vote-answered-before-sync") {
            self.unsaved = Some(state);
            return Ok(());
        }

        // A second vote in one term could elect two leaders (Raft paper, section 5.2).
        assert!(
            term > saved.term || saved.vote == NO_VOTE || saved.vote == vote,
            "the vote of term {term} went to replica {}, and cannot go to {vote}",
            saved.vote
        );
        if state == saved { Ok(()) } else { self.core.hard_state.save(state) }
    }

    /// Sends the messages of `ready` that need not wait for the disk, and holds back the rest.
    fn send_or_hold_messages(&mut self, ready: Ready, output: &mut Output) -> Result<()> {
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
        self.send(messages, output)?;
        self.core.pipeline.push(number, last, held);
        Ok(())
    }

    /// Batches Raft's messages, fills in the fields that Raft does not know, and queues them.
    fn send(&mut self, mut messages: Vec<(ReplicaId, Message)>, output: &mut Output) -> Result<()> {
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
                    self.sender.offer(core, &self.rejoin, to, output);
                    continue;
                }
                // The entries are durable by now, so this acknowledgement may end a recovery.
                Body::Appended { last, .. } => {
                    self.rejoin.acknowledge(core, message.term, *last)?
                }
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
        Ok(())
    }

    /// Acts on the result of an apply task. Returns `false` if there is none to act on.
    fn handle_apply_result(&mut self, output: &mut Output) -> Result<bool> {
        if self.is_stalled_leader() {
            return Ok(false);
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
