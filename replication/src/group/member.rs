//! [`GroupMember`]: a replica that accepts requests on any node.
//!
//! A driver passes each `Input` to `GroupMember::step`, and then carries out the `Effects`. Steps
//! never overlap, and time enters only through their argument `now`. The member calls the Raft
//! replica and the other modules of this folder, and keeps little state of its own.
//!
//! A proposal takes one of these paths, which `propose` and `route` choose:
//!
//! ```text
//! follower ---------------------> forward to the leader, which takes one of the paths below
//! leader, with an executor -----> Execution --> Input::Round --> append_rounds --> log
//! leader, with a large entry ---> Fragmenter --> append_fragments ---------------> log
//! leader, otherwise ------------> offer, together with other proposals ----------> log
//! ```
//!
//! A leader *holds* proposals while it cannot append, for example during a membership change, and
//! tries them again at the end of each pass (see `Input`). Once a proposal is in the log, it is
//! registered in `Shared`, and the thread that applies its entries completes it.
//!
//! An *executor* runs requests on the leader before they are logged. A *round* is one batch of
//! those requests, whose changes become one log entry (see `execution`). A *token* identifies a
//! request to the replica in its outcome.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, blocking, canary};
use strandline_engine::{Entry, EntryHeader};

use super::execution::broadcasts::Broadcasts;
use super::leadership::{self, Duties, Handover, Leadership, LinkCheck, Reason, Takeover};
use super::mode::{ModeLayer, ModeStatus, Timing};
use super::notices::Notices;
use super::proposals::Forwarded;
use super::proposals::forwarding::Forwarding;
use super::proposals::fragments::{Fragmenter, Source, Step};
use super::reconciler::{Reconciler, Review};
use super::throttle::GroupThrottle;
use super::time::{ClockReport, GroupClock};
use super::waiting::{self, Delay, REPORT_US, SendQueue, Waiting};
use super::{
    Accepted, AdminCommand, Application, Copies, Execution, Failure, GroupMachine, LogId,
    ModeMessage, NodeId, NodeList, Now, PeerMessage, Proposal, Refusal, Round, Shared, Waiter,
    keyspace_entries,
};
use crate::cluster::planner::LeaderAdvice;
use crate::cluster::{ClusterMap, MapChange, RoundTrips, election_timeout_for};
use crate::{
    Applied, ApplyTask, Body, CommitGate, DiskTask, Error, Event, Index, Options, Outcome, Output,
    RaftReplica, ReplicaId, Result, Role, Status,
};

/// Proposals are offered to the replica together up to this size. A larger one is offered alone, so
/// that no other proposal is refused because of its size.
const OFFER_LEN_MAX: usize = 64 << 10;

/// A step appends no further proposal after this many bytes, so that it cannot delay a heartbeat.
const STEP_LEN_MAX: usize = 4 << 20;

/// A step appends no further fragment after this many bytes. Each is also copied for every peer
/// before the next heartbeat leaves, and a large write keeps all processors busy meanwhile.
const STEP_FRAGMENTS_LEN_MAX: usize = 1 << 20;

/// The election timeout while a link is congested. A leader that hangs is still replaced, although
/// the data of other groups keeps arriving from its node.
const CONGESTED_ELECTION_US: u64 = 3_000_000;

/// `CONGESTED_ELECTION_US` also applies once this many bytes of one fragmented entry are logged.
/// All nodes then apply and flush that entry at the same time, which delays their heartbeats.
const HEAVY_ENTRY_LEN: usize = 4 << 20;
/// `CONGESTED_ELECTION_US` lasts for this long after the last fragment of such an entry.
const HEAVY_ENTRY_US: u64 = 10_000_000;

/// This bit marks the token of a read that confirms a round. The other bits are its serial number.
const ROUND_TOKEN: u64 = 1 << 62;

/// The settings of a [`GroupMember`] beyond those of its replica.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The nodes that are known at startup, including this one.
    pub nodes: NodeList,
    /// The interval between ticks in microseconds.
    pub tick_us: u64,
    /// A leader hands over to a clearly faster node once a write has waited this many microseconds
    /// for its disk. 0 turns that off.
    pub disk_stall_us_max: u64,
    /// A leader hands over if its system has fewer bytes of memory free.
    pub memory_free_min: u64,
}

impl GroupConfig {
    /// The default of [`disk_stall_us_max`](Self::disk_stall_us_max), 1 s.
    pub const DISK_STALL_US_MAX: u64 = 1_000_000;

    /// Returns the default settings, which have no limit on free memory.
    pub fn new(nodes: NodeList, tick_us: u64) -> Self {
        Self { nodes, tick_us, disk_stall_us_max: Self::DISK_STALL_US_MAX, memory_free_min: 0 }
    }
}

/// The state of a node. Its driver [reports](GroupMember::report) this before each tick, and
/// the member draws all conclusions.
#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    /// The round trip to each peer that is heard.
    pub round_trips: Arc<RoundTrips>,
    /// Whether the heartbeats of the node's failure detector can reach no other member of the group.
    /// Raft has separate heartbeats, which may continue.
    pub is_unheard: bool,
    /// The bytes of memory that the system has free, if that is known.
    pub free_memory: Option<u64>,
    /// The queue to each peer. It is needed only while the member
    /// [has writes in flight](GroupMember::has_writes_in_flight).
    pub send_queues: BTreeMap<NodeId, SendQueue>,
}

/// An event for a [`GroupMember`].
///
/// A driver works in *passes*. It steps all inputs that are ready and ends the pass with `Flush`,
/// or with `Tick` if one is due. Proposals, reads and replies wait for the end of the pass, so
/// that a busy replica handles them in batches.
#[derive(Debug)]
pub enum Input {
    /// Ends a pass, and advances logical time.
    Tick,
    /// Ends a pass. Also needed whenever the log's durable position has moved, and at the time that
    /// [`GroupMember::flush_due_us`] returns.
    Flush,
    /// Writes from this node's clients. Each waiter is completed at most once.
    Propose(Vec<Proposal>),
    /// A round that [`Execution::run`] has emitted.
    Round(Round),
    /// Asks for a linearizable read. The answer appears in [`Effects::results`].
    Read {
        /// Identifies the request.
        token: u64,
    },
    /// Asks which nodes have an entry on disk. The answer appears in [`Effects::copies`], unless a
    /// message is lost.
    Wait {
        /// Identifies the request.
        token: u64,
        /// The entry.
        entry: LogId,
    },
    /// An operator's request. It succeeds in [`Effects::results`] once the transfer has started.
    Admin {
        /// Identifies the request. Reads and commands must use different tokens.
        token: u64,
        /// The request.
        command: AdminCommand,
    },
    /// A message from an authenticated peer.
    Received(NodeId, PeerMessage),
    /// A version of the cluster map. It is ignored unless it is newer than the last one.
    Map(Arc<ClusterMap>),
    /// The nodes that this node's failure detector now suspects.
    Suspected(BTreeSet<NodeId>),
    /// Which nodes are better placed in the network to lead the group. It holds until the next such
    /// input.
    Advice(LeaderAdvice),
    /// The [`PeerMessage::Forward`] with this id was certainly not sent.
    NotSent(u64),
    /// The connection to a peer has closed, so its process has probably ended.
    Disconnected(NodeId),
    /// The connection from a peer has closed, so its latest messages may be lost.
    Interrupted(NodeId),
    /// There is no connection to this peer. A driver reports this before each tick for as long as
    /// it has none to the leader.
    Unconnected(NodeId),
    /// Data is arriving from this peer, and its heartbeats or their answers may be waiting behind it.
    Congested(NodeId),
    /// The node is about to stop, so the member passes on the leadership whenever it has it.
    Resign,
    /// Starts the shutdown. The driver keeps stepping until [`GroupMember::may_close`] is true.
    Stop,
    /// The task from [`Effects::apply`] has run.
    Applied(Applied),
    /// An event that is passed to the replica unchanged, such as [`Event::KeepFresh`].
    Replica(Event),
}

/// The work that a step leaves for the driver, which must empty every field.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to send, in order.
    pub messages: Vec<(NodeId, PeerMessage)>,
    /// Changes to propose for the cluster map. The replica learns their outcome only from a later
    /// map, and repeats a change that it still wants.
    pub map_changes: Vec<MapChange>,
    /// Committed entries to apply, on any thread.
    pub apply: Option<ApplyTask>,
    /// Work for the disk, to run in this order on another thread. Each result must come back as
    /// [`Event::DiskDone`].
    pub disk_tasks: Vec<DiskTask>,
    /// The results of reads and operator commands, by token.
    pub results: Vec<(u64, Result<(), Refusal>)>,
    /// The results of [`Input::Wait`], by token. `None` means that no leader can tell at present.
    pub copies: Vec<(u64, Option<Copies>)>,
    /// The replica's other outcomes, such as role changes, for logging and checking.
    pub outcomes: Vec<Outcome>,
    /// The transfer that this leader has started, for logging and checking.
    pub transfer: Option<(NodeId, Reason)>,
    /// Whether this replica has missed a broadcast. Later broadcasts are withheld until the driver
    /// has handled the loss and reset this field, which it must do before it steps the next
    /// message.
    pub has_missed_broadcast: bool,
    /// A peer that does not seem to hear this node. The connection to it should be replaced.
    pub redial: Option<NodeId>,
}

impl Effects {
    /// Sends a message to all other members of the group.
    pub(super) fn tell_members(&mut self, status: &Status, message: &PeerMessage) {
        let members = status.membership.members.iter().map(|member| member.id);
        let nodes = other_hosts(status.id, members);
        self.messages.extend(nodes.into_iter().map(|node| (node, message.clone())));
    }
}

/// A proposal that has not been appended or forwarded yet.
#[derive(Debug)]
struct Queued {
    proposal: Proposal,
    /// For a proposal that a peer forwarded, the only term in which it may be appended.
    term: Option<u64>,
}

impl Queued {
    fn source(&self) -> Source {
        let client = self.proposal.waiter.tag.client;
        if self.term.is_some() { Source::Peer(NodeId(client)) } else { Source::Client(client) }
    }
}

/// Consecutive proposals that are appended together.
#[derive(Default)]
struct Offer {
    entries: Vec<Vec<u8>>,
    len: usize,
    /// The number of entries in each proposal, and its waiter.
    waiters: Vec<(u64, Waiter)>,
}

/// One node's member of a replicated group. It adds forwarding, reply delivery, the group's time
/// and the cluster map to a [`RaftReplica`].
pub struct GroupMember {
    replica: RaftReplica,
    shared: Arc<Shared>,
    nodes: Arc<NodeList>,
    map: Option<Arc<ClusterMap>>,
    suspected: BTreeSet<NodeId>,
    mode: ModeLayer,
    /// Makes the replica follow the cluster map. It is used in every Raft role.
    reconciler: Reconciler,
    forwarding: Forwarding,
    broadcasts: Broadcasts,
    notices: Notices,
    leadership: Leadership,
    waiting: Waiting,
    /// The driver's latest report.
    node: NodeFacts,
    keyspaces: Vec<String>,
    role: Role,
    term: u64,
    leader: Option<NodeId>,
    /// The term in which this leader last proposed the machine's missing keyspaces.
    keyspaces_term: u64,
    /// The last term in which a request has [triggered](super::Executor::trigger) the executor.
    triggered_term: Option<u64>,
    clock: GroupClock,
    throttle: GroupThrottle,
    tick_us: u64,
    now: Now,
    /// Until this time, a link between this member and its leader or a follower counts as congested.
    congested_until_us: u64,
    /// Until this time, a large entry of the current leader may keep the nodes busy.
    heavy_until_us: u64,
    /// Proposals that cannot be appended yet, in their order. They wait for a membership change to
    /// end, for the log to accept more entries, or for earlier proposals to be applied before the
    /// executor starts.
    held: Vec<Queued>,
    /// The executor's rounds that wait for a membership change to end, for the log to accept more
    /// entries, or for the fragments of an earlier round.
    rounds: VecDeque<Round>,
    fragmenter: Fragmenter,
    /// The bytes that the current step has appended.
    appended_len: usize,
    /// Reads that wait for the end of the pass or for the group's time.
    reads: Vec<u64>,
    /// The first error of the current step.
    error: Option<Error>,
    output: Output,
}

impl GroupMember {
    /// Opens or creates the replica in `dir`. `options.seed` must differ each time.
    ///
    /// # Errors
    ///
    /// As for [`RaftReplica::open`].
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        mut options: Options,
        config: GroupConfig,
        machine: Box<dyn Application>,
    ) -> Result<Self> {
        options.prefers_snapshots |= machine.may_refuse_old_commands();
        let keyspaces = machine.keyspaces().iter().map(|(name, _)| (*name).to_owned()).collect();
        let shared = Arc::new(Shared::default());
        let machine = Box::new(GroupMachine::new(machine, shared.clone()));

        let election_us = config.tick_us * u64::from(options.election_ticks);
        let election_ticks = options.election_ticks.into();
        let seed = options.seed;
        let group_id = options.db.group;
        let timing = Timing { tick_us: config.tick_us, election_ticks };
        let mode = ModeLayer::new(options.db.group, timing);
        let reconciler = Reconciler::new(options.db.group);
        let needs_map = options.starts_dormant;
        let fragmenter = Fragmenter::new(options.fragment_len);

        let mut replica = RaftReplica::open(disk, dir, options, machine)?;
        // Commit nothing until a map has arrived. Only the map can tell whether the commit rule is
        // `majority` or `all`, and the node may have lost its copy.
        replica.set_commit_gate(needs_map.then(CommitGate::default));

        let health = shared.execution().and_then(|execution| execution.health());
        let mut takeover = health.map(|health| Takeover::new(Arc::clone(health), election_us));

        let status = replica.status();
        if let Some(takeover) = &mut takeover {
            takeover.role_changed(status.role, 0);
        }
        let seeds = [seed, status.id.0, replica.hard_state().open_count];
        let mut group = Self {
            forwarding: Forwarding::new(shared.registry.clone(), election_us, seeds),
            leadership: Leadership::new(group_id, &config, election_ticks, takeover),
            waiting: Waiting::default(),
            node: NodeFacts::default(),
            clock: GroupClock::new(shared.time().clone()),
            replica,
            shared,
            nodes: Arc::new(config.nodes),
            map: None,
            suspected: BTreeSet::new(),
            mode,
            reconciler,
            broadcasts: Broadcasts::default(),
            notices: Notices::default(),
            keyspaces,
            role: status.role,
            term: status.term.0,
            leader: status.leader.map(NodeId::hosting),
            keyspaces_term: 0,
            triggered_term: None,
            throttle: GroupThrottle::default(),
            tick_us: config.tick_us,
            now: Now::default(),
            congested_until_us: 0,
            heavy_until_us: 0,
            held: Vec::new(),
            rounds: VecDeque::new(),
            fragmenter,
            appended_len: 0,
            reads: Vec::new(),
            error: None,
            output: Output::default(),
        };

        group.follow_role();
        group.forwarding.lead(group.led_term());
        Ok(group)
    }

    /// Handles one input and adds its consequences to `effects`.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] means that a peer's message was rejected. Any other error has stopped the
    /// replica, which refuses requests from then on. The effects are valid in either case.
    pub fn step(&mut self, input: Input, now: Now, effects: &mut Effects) -> Result<()> {
        let _keeps_time = blocking::forbid();
        self.now = now;
        self.appended_len = 0;
        self.replica.set_time(now.steady_us);
        let first_message = effects.messages.len();
        let fragments_len = self.replica.fragments_len();
        let ends_pass = matches!(input, Input::Tick | Input::Flush);

        self.broadcasts.deliver(self.shared.execution().map(Arc::as_ref), effects);
        // Released broadcasts go first, so that no entry which this step appends overtakes them.
        self.send_broadcasts(effects);
        self.handle(input, effects);
        self.keep_time(effects);
        if ends_pass {
            self.advance_stop(effects);
        }
        if self.replica.fragments_len() > fragments_len.max(HEAVY_ENTRY_LEN) {
            self.heavy_until_us = now.steady_us + HEAVY_ENTRY_US;
        }

        self.notices.filter(&mut effects.messages, first_message);
        if ends_pass {
            self.notices.release(now.steady_us, &mut effects.messages);
        }
        self.replica.hand_over_tasks(&mut effects.disk_tasks);
        self.error.take().map_or(Ok(()), Err)
    }

    fn handle(&mut self, input: Input, effects: &mut Effects) {
        let now_us = self.now.steady_us;
        match input {
            Input::Tick => {
                self.adapt_timeouts();
                self.notices.tick(now_us);
                self.end_pass(Event::Tick, effects);
                self.tick(effects);
            }
            Input::Flush => self.end_pass(Event::LogMoved, effects),
            Input::Propose(proposals) => {
                let proposals = self.refuse_while_leaving(proposals);
                let queued = proposals.into_iter().map(|proposal| Queued { proposal, term: None });
                self.propose(queued, effects);
            }
            Input::Round(round) => {
                self.rounds.push_back(round);
                self.append_rounds(effects);
            }
            Input::Read { token } => self.reads.push(token),
            Input::Wait { token, entry } => self.wait(token, entry, effects),
            Input::Admin { token, command } => {
                let result = self.admin(&command, effects);
                effects.results.push((token, result));
            }
            Input::Received(from, message) => self.receive(from, message, effects),
            Input::Suspected(nodes) => {
                self.mode.set_suspected(&nodes, effects);
                self.leadership.preference.note_suspected(&nodes);
                for node in nodes.difference(&self.suspected) {
                    self.forget_clients(*node);
                }
                self.suspected = nodes;
            }
            Input::Advice(advice) => self.leadership.preference.set_advice(advice),
            Input::Map(map) => {
                self.adopt_map(map, effects);
                let review = self.follow_map(effects);
                self.review_leadership(review, effects);
                self.check_departure();
            }
            Input::NotSent(id) => self.forwarding.refuse_unsent(id),
            Input::Disconnected(peer) | Input::Interrupted(peer) => {
                self.forget_clients(peer);
                if let (Input::Disconnected(_), Some(takeover)) =
                    (&input, &self.leadership.takeover)
                {
                    takeover.forget(peer);
                }
                self.forwarding.hurry(now_us, |leader| leader == peer);
                self.forwarding.note_outage(peer, now_us);
                let is_gone = matches!(input, Input::Disconnected(_)) && self.leader == Some(peer);
                if is_gone && let Some(leader) = self.replica.leader() {
                    // The leader's process has probably ended, so a longer timeout would only delay
                    // the election.
                    self.congested_until_us = 0;
                    self.heavy_until_us = 0;
                    self.step_replica(Event::Lost(leader), effects);
                }
            }
            Input::Unconnected(peer) => self.forwarding.note_outage(peer, now_us),
            // Tell the peer too. It misses this node's messages as well, and cannot tell a
            // congested link from a dead one.
            Input::Congested(peer) if self.exchanges_heartbeats(peer) => {
                self.note_congested();
                effects.messages.push((peer, PeerMessage::Congested));
            }
            Input::Congested(_) => {}

            Input::Resign => self.leadership.handover.resign(),
            Input::Stop => self.leadership.handover.stop(self.is_leader(), now_us),
            Input::Applied(applied) => self.step_replica(Event::Applied(applied), effects),
            Input::Replica(event) => self.step_replica(event, effects),
        }
    }

    /// The time on the steady clock at which the driver must step [`Input::Flush`], unless it ticks
    /// before then.
    pub fn flush_due_us(&self) -> Option<u64> {
        self.notices.due_us()
    }

    /// Whether the shutdown that [`Input::Stop`] has started is over. The driver then calls
    /// [`abandon_requests`](Self::abandon_requests) and [`close`](Self::close).
    pub fn may_close(&self) -> bool {
        self.leadership.handover.may_close(
            self.duties(),
            &self.replica.status(),
            self.now.steady_us,
        )
    }

    /// Whether `input` and the [`Input::Flush`] after it would not wait for the disk, so that a
    /// thread that must not block may step them. The caller judges the size of the input.
    pub fn is_brief(&self, input: &Input) -> bool {
        let is_brief = match input {
            Input::Flush
            | Input::Propose(_)
            | Input::Round(_)
            | Input::Read { .. }
            | Input::Applied(_) => true,
            Input::Received(_, message) => match message {
                PeerMessage::Raft(envelope)
                | PeerMessage::Mode(ModeMessage::Relay { append: envelope, .. }) => {
                    self.replica.is_brief(envelope)
                }
                PeerMessage::Mode(ModeMessage::Acks(acks)) => {
                    !self.is_leader() || acks.iter().all(|ack| self.replica.is_brief(&ack.envelope))
                }
                PeerMessage::Forward { .. }
                | PeerMessage::ForwardReply { .. }
                | PeerMessage::Broadcast { .. }
                | PeerMessage::BroadcastCount { .. }
                | PeerMessage::Backlog(_)
                | PeerMessage::WriteRate(_)
                | PeerMessage::Time(_) => true,
                _ => false,
            },
            _ => false,
        };

        // Held proposals may be large, and the end of any pass can release them.
        let has_held = !self.held.is_empty() || !self.rounds.is_empty();
        is_brief && !has_held && self.fragmenter.is_idle() && self.replica.is_steady()
    }

    /// The replica, for its status and its engine.
    pub fn replica(&self) -> &RaftReplica {
        &self.replica
    }

    /// See [`RaftReplica::set_retention_bytes_max`].
    pub fn set_retention_bytes_max(&mut self, bytes: u64) {
        self.replica.set_retention_bytes_max(bytes);
    }

    /// Takes the facts about this node. A driver calls this before each tick.
    pub fn report(&mut self, facts: NodeFacts) {
        self.node = facts;
    }

    /// Adapts the election timeout to the round trip to the nearest majority of the voters. It never
    /// falls below [`Options::election_ticks`].
    fn adapt_timeouts(&mut self) {
        let tick_us = self.tick_us;
        let now_us = self.now.steady_us;
        let needed_by = |peer| {
            let timeout = election_timeout_for(*self.node.round_trips.get(&NodeId::hosting(peer))?);
            Some(u64::try_from(timeout.as_micros()).expect("the timeout is bounded") / tick_us)
        };

        // Heartbeats are late because of load. An election would not help, because the next leader
        // would have the same load.
        let is_loaded = now_us < self.congested_until_us.max(self.heavy_until_us);
        let mut timeout_us_min = if is_loaded { CONGESTED_ELECTION_US } else { 0 };
        if self.replica.is_transferring() {
            timeout_us_min = timeout_us_min.max(self.leadership.transfer_us(now_us));
        }
        self.replica.adapt_election_timeout(timeout_us_min / tick_us, needed_by);

        // These wait for one particular member, which may be the furthest.
        let ticks = self.replica.longest_timeout(needed_by);
        self.mode.set_election_ticks(ticks);
        self.forwarding.set_election_us(ticks * tick_us);
        self.leadership.set_election_timeout(ticks, tick_us);
    }

    /// Whether the replica on `node` leads this one, or follows it.
    fn exchanges_heartbeats(&self, node: NodeId) -> bool {
        if self.is_leader() {
            self.replica.status().peers.iter().any(|peer| NodeId::hosting(peer.id) == node)
        } else {
            self.leader == Some(node)
        }
    }

    /// The state shared with the state machine.
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The queue of proposals, if the machine has an executor. The driver must run its rounds.
    pub fn execution(&self) -> Option<&Arc<Execution>> {
        self.shared.execution()
    }

    /// Whether this node leads, and passes all proposals to its executor.
    pub fn is_executing(&self) -> bool {
        let is_triggered = self.triggered_term == Some(self.term);
        self.is_leader()
            && self
                .execution()
                .is_some_and(|execution| is_triggered || execution.trigger().is_none())
    }

    /// The newest known list of nodes.
    pub fn nodes(&self) -> &Arc<NodeList> {
        &self.nodes
    }

    /// The newest known cluster map.
    pub fn map(&self) -> Option<&Arc<ClusterMap>> {
        self.map.as_ref()
    }

    /// The replication mode, this node's place on the route, and the lag on each hop.
    /// [`ModeStatus::bytes_sent`] is left for the driver to fill in.
    pub fn mode_status(&self) -> ModeStatus {
        self.mode.status(&self.replica)
    }

    /// Whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// The leader, if it is known and is another node.
    pub fn followed(&self) -> Option<NodeId> {
        self.leader.filter(|leader| *leader != self.nodes.own)
    }

    /// Whether this replica is a follower that is next to be removed from its group.
    pub fn is_leaving(&self) -> bool {
        self.leadership.handover.is_next_to_leave() && !self.is_leader()
    }

    /// Whether any proposal in this node's log or executor still waits for its outcome.
    pub fn has_pending_proposals(&self) -> bool {
        self.has_logged_proposals()
            || self.fragmenter.len() > 0
            || self.forwarding.has_completions()
            || self.execution().is_some_and(|execution| execution.has_unfinished())
    }

    /// Whether this leader has yet to complete or to discard the fragments of a large entry.
    pub fn is_logging_fragments(&self) -> bool {
        !self.fragmenter.is_idle()
    }

    /// Whether a proposal that this node has sent to the leader still waits for its outcome.
    pub fn has_forwarded_proposals(&self) -> bool {
        self.forwarding.has_unanswered()
    }

    /// Whether the log has uncommitted entries, or a forwarded proposal has no outcome.
    pub fn has_writes_in_flight(&self) -> bool {
        self.replica.committed() < self.replica.last() || self.has_forwarded_proposals()
    }

    /// Whether an entry that this node has appended still waits for its outcome.
    pub fn has_logged_proposals(&self) -> bool {
        self.shared.registry.has_unfinished()
    }

    /// Whether this member has a [time](Shared::time) on which no majority of the clocks is known
    /// to have agreed.
    pub fn is_time_guessed(&self) -> bool {
        self.clock.is_guessed()
    }

    /// The time on the steady clock up to which all committed writes are known to be applied here.
    /// See [`RaftReplica::fresh_us`].
    pub fn fresh_us(&self) -> Option<u64> {
        self.replica.fresh_us().filter(|_| self.knows_time())
    }

    /// Completes the proposals that wait outside this node's log, before a shutdown.
    pub fn abandon_requests(&mut self, effects: &mut Effects) {
        self.refuse_fragmented(None, &Refusal::Closed);
        if let Some(execution) = self.shared.execution() {
            execution.lead(None, &Refusal::Closed);
            // The executor no longer leads, so `accept` refuses the proposals of each round.
            for round in self.rounds.drain(..) {
                execution.accept(round);
            }
        }
        for Queued { proposal, .. } in self.held.drain(..) {
            proposal.waiter.fail(Failure::Refused(Refusal::Closed));
        }
        self.forwarding.abandon();

        let first_message = effects.messages.len();
        self.reply_to_peers(effects);
        self.notices.filter(&mut effects.messages, first_message);
    }

    /// Makes everything durable and releases the directory.
    ///
    /// # Errors
    ///
    /// As for [`RaftReplica::close`].
    pub fn close(self) -> Result<()> {
        self.replica.close()
    }

    /// Ends a pass: appends what has been waiting, starts the reads, steps the replica with
    /// `event`, and sends the batched messages.
    fn end_pass(&mut self, event: Event, effects: &mut Effects) {
        if !self.held.is_empty() && (self.replica.has_stopped() || !self.is_changing_members()) {
            let held = std::mem::take(&mut self.held);
            self.propose(held.into_iter(), effects);
        }
        if self.is_leader() {
            // A refusal is retried in the next pass.
            let _ = self.propose_keyspaces();
        }
        self.append_fragments();
        self.append_rounds(effects);
        // A read judges expiry by the group's time, so it waits until that is known.
        if self.knows_time() || self.replica.has_stopped() {
            for token in std::mem::take(&mut self.reads) {
                self.step_replica(Event::Read { token }, effects);
            }
        }
        self.step_replica(event, effects);
        self.mode.flush(effects);
        self.follow_role();
        self.reply_to_peers(effects);
    }

    /// Lets the executor run exactly while this replica leads, knows the time and is not a witness.
    fn follow_role(&self) {
        let Some(execution) = self.execution() else { return };
        if self.replica.has_stopped() {
            return execution.lead(None, &Refusal::Stopped);
        }
        let can_execute = self.is_leader() && self.knows_time() && !self.nodes.own().is_witness;
        execution.lead(can_execute.then_some(self.term), &Refusal::NoLeader);
        execution.wake();
    }

    /// Tells the executor to drop the blocked requests of a node that has probably failed.
    fn forget_clients(&self, node: NodeId) {
        if let Some(execution) = self.execution() {
            execution.forget(node);
        }
    }

    /// Appends the rounds of the executor, or starts to confirm those that have no entry.
    fn append_rounds(&mut self, effects: &mut Effects) {
        let Some(execution) = self.execution().filter(|_| !self.rounds.is_empty()).cloned() else {
            return;
        };
        while let Some(round) = self.rounds.front() {
            // A round has read the changes of earlier ones, so it must not pass their fragments.
            if self.fragmenter.has_source(Source::Executor)
                && !canary!("group/round-overtakes-fragments")
            {
                return;
            }

            let entries = round.entries();
            let is_whole =
                entries.iter().all(|entry| entry.len() <= self.fragmenter.entry_len_max());
            let must_wait = is_whole
                && !entries.is_empty()
                && self.is_leader()
                && !self.replica.has_stopped()
                && (self.is_changing_members()
                    || !self.may_append(entries.len(), round.entries_len()));
            if must_wait {
                return;
            }

            let round = self.rounds.pop_front().expect("the front was just examined");
            match execution.accept(round) {
                None => {}
                Some(Accepted::Confirm(serial)) if canary!("group/reply-without-confirmation") => {
                    execution.confirm(serial, Ok(()));
                }
                Some(Accepted::Confirm(serial)) => {
                    self.step_replica(Event::Read { token: ROUND_TOKEN | serial }, effects);
                }
                Some(Accepted::Append { entries, waiter, .. }) => {
                    let proposal = Proposal { entries, waiter };
                    match self.mode.check_in_sync().and_then(|()| self.propose_keyspaces()) {
                        Err(refusal) => self.refuse(proposal.waiter, Source::Executor, refusal),
                        Ok(()) if !is_whole => {
                            self.queue_fragmented(proposal, Source::Executor);
                            self.append_fragments();
                        }
                        Ok(()) => _ = self.append_alone(proposal, Source::Executor),
                    }
                }
            }
        }
    }

    /// Queues a proposal that has a large entry, or that must stay behind one.
    fn queue_fragmented(&mut self, proposal: Proposal, source: Source) {
        if let Err(refusal) = self.replica.check_proposal(&proposal.entries) {
            self.note_refusal(&refusal);
            self.refuse(proposal.waiter, source, refusal);
        } else if self.replica.is_too_much_waiting(self.fragmenter.len()) {
            self.refuse(proposal.waiter, source, Refusal::Overloaded);
        } else {
            self.fragmenter.push(proposal, source, self.term);
        }
    }

    /// Appends the next fragments of large entries, and the proposals whose fragments are complete.
    fn append_fragments(&mut self) {
        while !self.fragmenter.is_idle() {
            if self.replica.has_stopped() {
                return self.refuse_fragmented(None, &Refusal::Stopped);
            }
            self.refuse_fragmented(self.is_leader().then_some(self.term), &Refusal::NoLeader);

            // Under overload, wait instead of refusing. A large write often causes the write stall
            // itself by filling the memtables, and would then never complete.
            let (count, len) = self.fragmenter.next_size();
            if self.fragmenter.is_idle()
                || self.appended_len >= STEP_FRAGMENTS_LEN_MAX
                || self.is_changing_members()
                || self.replica.is_overloaded()
                || !self.may_append(count, len)
            {
                return;
            }

            match self.fragmenter.next(self.replica.engine(), self.replica.committed()) {
                Step::Wait => return,
                Step::Append(entry) => match self.append(vec![entry]) {
                    Ok(position) => self.fragmenter.appended(position.index),
                    // The discard belongs to no waiting proposal, and the next pass repeats it.
                    Err(_) if self.fragmenter.is_discarding() => return,
                    Err(refusal) => {
                        let Some((proposal, source)) = self.fragmenter.give_up() else { return };
                        self.refuse(proposal.waiter, source, refusal);
                    }
                },
                Step::Finish => self.finish_fragmented(),
            }
        }
    }

    /// Appends the proposal whose fragments are all in the log.
    fn finish_fragmented(&mut self) {
        let (mut proposal, source, has_fragments) = self.fragmenter.finish();

        // Other entries have been appended since this proposal was stamped. Stamp it again, so that
        // it does not judge expiry by an earlier time than they did.
        if source != Source::Executor {
            for entry in &mut proposal.entries {
                EntryHeader::stamp_time(entry, self.time_ms()).expect("the header was checked");
            }
        }

        // The in-sync set may have shrunk since the proposal was queued.
        let is_appended = match self.mode.check_in_sync() {
            Ok(()) => self.append_alone(proposal, source),
            Err(refusal) => {
                self.refuse(proposal.waiter, source, refusal);
                false
            }
        };
        // The fragments are in the log without their `JOIN`, so they must be discarded.
        if !is_appended && has_fragments {
            self.fragmenter.abandon(self.term);
        }
    }

    /// Refuses the proposals that wait for their fragments, if none could be appended for too long.
    fn refuse_stuck_fragmented(&mut self) {
        while self.fragmenter.is_stuck(self.now.steady_us)
            && let Some((proposal, source)) = self.fragmenter.give_up()
        {
            self.refuse(proposal.waiter, source, Refusal::Overloaded);
        }
    }

    /// Refuses the proposals that wait for their fragments, unless they are for `term`.
    fn refuse_fragmented(&mut self, term: Option<u64>, refusal: &Refusal) {
        while let Some((proposal, source)) = self.fragmenter.take_outdated(term) {
            self.refuse(proposal.waiter, source, refusal.clone());
        }
    }

    /// Appends one proposal, or reports why not. Returns whether it was appended.
    fn append_alone(&mut self, proposal: Proposal, source: Source) -> bool {
        let Proposal { entries, waiter } = proposal;
        let count = entries.len() as u64;
        match self.append(entries) {
            Ok(first) => {
                self.shared.register(first, count, waiter);
                return true;
            }
            // The log failed during the append, so it may have the entries.
            Err(Refusal::Stopped) if self.error.is_some() => {
                self.follow_role();
                waiter.fail(Failure::Unknown);
            }
            Err(refusal) => self.refuse(waiter, source, refusal),
        }
        false
    }

    /// Reports that a proposal was not appended. An executor must also drop its later rounds.
    fn refuse(&self, waiter: Waiter, source: Source, refusal: Refusal) {
        match (source, self.execution()) {
            (Source::Executor, Some(execution)) => execution.refuse_append(waiter, &refusal),
            _ => waiter.fail(Failure::Refused(refusal)),
        }
    }

    /// Passes the result of a read or of a membership change to the part that asked for it.
    fn finish_request(&mut self, token: u64, result: Result<(), Refusal>, effects: &mut Effects) {
        if Reconciler::owns(token) {
            self.reconciler.finish(token, result.is_ok());
        } else if token & ROUND_TOKEN != 0 {
            if let Some(execution) = self.execution() {
                execution.confirm(token & !ROUND_TOKEN, result);
            }
        } else if Handover::owns(token) {
            self.leadership.handover.finish_link_check(token, &result);
        } else {
            effects.results.push((token, result));
        }
    }

    fn tick(&mut self, effects: &mut Effects) {
        let steady_us = self.now.steady_us;
        self.mode.tick(&mut self.replica, effects);
        self.throttle.tick(&self.replica, steady_us, effects);

        self.forwarding.expire(self.term, self.leader.is_some(), steady_us);
        self.forwarding.query(self.term, steady_us, effects);
        let is_member = |id| self.replica.status().membership.contains(id);
        self.broadcasts.tick(self.term, &self.nodes, is_member, steady_us, effects);

        self.check_executor(effects);
        if let Some(execution) = self.execution() {
            execution.set_quorum_full(self.replica.is_quorum_full());
            execution.refuse_if_stuck(steady_us);
        }
        self.review_delays(effects);
        self.refuse_stuck_fragmented();

        if self.replica.engine().is_ingestion_postponed() {
            self.leadership.health.note_disk_full();
        }
        self.leadership.health.tick(self.is_leader() && self.node.is_unheard, steady_us);
        self.leadership.preference.tick(&self.suspected);
        let review =
            if self.reconciler.tick() { self.follow_map(effects) } else { Review::Unsettled };
        self.review_leadership(review, effects);

        self.check_departure();
        self.check_link_to_successor(effects);
    }

    /// Starts the transfer that the rules of `leadership` call for, if this node leads.
    fn review_leadership(&mut self, review: Review, effects: &mut Effects) {
        let is_executor_stuck = self.shared.take_stuck_executor();
        if !self.is_leader() || self.replica.has_stopped() {
            return;
        }

        let now_us = self.now.steady_us;
        let is_executor_busy = review == Review::Settled
            && self.leadership.takeover.is_some()
            && self.execution().is_some_and(|execution| execution.check_busy(now_us))
            && !canary!("group/slow-command-interrupted");
        let facts = leadership::Facts {
            status: &self.replica.status(),
            node: &self.node,
            log: &self.replica.engine().log().stats(),
            map: self.map.as_deref(),
            suspected: &self.suspected,
            review,
            disk: self.waiting.disk(),
            is_transferring: self.replica.is_transferring(),
            has_too_many_forwarders: self.forwarding.is_full(),
            is_executor_busy,
            is_executor_stuck,
        };

        if let Some((to, reason)) = self.leadership.next_transfer(&facts, now_us) {
            effects.transfer = Some((NodeId::hosting(to), reason));
            self.step_replica(Event::Transfer { to }, effects);
        }
    }

    /// Abandons a round that has stalled, and lets another node take over if this one cannot run
    /// commands.
    fn check_executor(&mut self, effects: &mut Effects) {
        let (Some(takeover), Some(execution)) =
            (&mut self.leadership.takeover, self.shared.execution())
        else {
            return;
        };
        let now_us = self.now.steady_us;
        let plan = self.map.as_ref().and_then(|map| map.groups.get(&self.reconciler.group()));
        let is_wanted = |id| plan.is_none_or(|plan| plan.wants(id));

        // Later writes are logged without the executor. They must not overtake the fragments of an
        // earlier round, whose commands have not seen them.
        let round = execution.running();
        let has_successor =
            |takeover: &Takeover| takeover.has_successor(&self.replica.status(), is_wanted);
        let is_abandoned_now = takeover.has_stalled(round, now_us, has_successor)
            && !self.fragmenter.has_source(Source::Executor)
            && round.is_some_and(|round| execution.abandon(round.serial));
        if is_abandoned_now {
            self.triggered_term = None;
        }
        if let Some(round) = round.filter(|_| takeover.is_suspect(now_us)) {
            execution.suspect(round.serial);
        }

        let is_stalled = is_abandoned_now || round.is_some_and(|round| round.is_abandoned);
        if takeover.tick(is_stalled, now_us) {
            takeover.give_way(&self.replica.status(), is_wanted, now_us, effects);
        }
    }

    /// Carries out the rules of `waiting`.
    fn review_delays(&mut self, effects: &mut Effects) {
        let now_us = self.now.steady_us;
        let has_forwarded = self.forwarding.has_unanswered();
        self.forwarding.announce_replies(now_us, effects);

        // The leader's replies share a connection with its appends. A slow follower gets a reply
        // only after the megabytes that were sent earlier, even if its write is long committed.
        let is_reply_queued = self.throttle.has_applied_bulk(&self.replica) && has_forwarded;
        let is_sending =
            self.followed().is_some() && now_us < self.forwarding.last_arrival_us(self.term);
        let facts = waiting::Facts {
            is_executing: self.execution().is_some_and(|execution| execution.check_busy(now_us)),
            is_fragmenting: self.fragmenter.is_progressing(&self.replica, now_us),
            has_forwarded,
            is_in_transit: is_reply_queued || is_sending,
            has_held: !self.held.is_empty() || !self.rounds.is_empty(),
            replica: &self.replica,
            node: &self.node,
        };

        let verdict = self.waiting.tick(&facts, &self.shared.delays, now_us, effects);
        if verdict.postpones_forwards {
            self.forwarding.postpone(self.term, now_us);
        }
        if verdict.refuses_unlogged {
            self.refuse_unlogged(effects);
        }
    }

    /// Refuses the writes that wait for a place in the log.
    fn refuse_unlogged(&mut self, effects: &mut Effects) {
        self.refuse_fragmented(None, &Refusal::Overloaded);
        for Queued { proposal, .. } in self.held.drain(..) {
            proposal.waiter.fail(Failure::Refused(Refusal::Overloaded));
        }

        let Some(execution) = self.execution().cloned() else { return };
        while let Some(round) = self.rounds.pop_front() {
            match execution.accept(round) {
                None => {}
                Some(Accepted::Confirm(serial)) => {
                    self.step_replica(Event::Read { token: ROUND_TOKEN | serial }, effects);
                }
                Some(Accepted::Append { waiter, .. }) => {
                    execution.refuse_append(waiter, &Refusal::Overloaded);
                }
            }
        }
        execution.refuse_queued(&Refusal::Overloaded);
    }

    fn note_congested(&mut self) {
        self.congested_until_us = self.now.steady_us + REPORT_US;
        self.shared.delays.note(Delay::Congested, self.now.steady_us);
    }

    fn note_busy(&self) {
        self.shared.delays.note(Delay::Busy, self.now.steady_us);
        self.forwarding.postpone(self.term, self.now.steady_us);
    }

    fn led_term(&self) -> Option<u64> {
        self.is_leader().then_some(self.term)
    }

    fn duties(&self) -> Duties {
        Duties {
            is_leader: self.is_leader(),
            has_pending: self.has_pending_proposals(),
            has_forwarded: self.has_forwarded_proposals(),
        }
    }

    fn advance_stop(&mut self, effects: &mut Effects) {
        if self.leadership.handover.is_stopping() {
            self.leadership.handover.advance_stop(self.duties(), self.now.steady_us);
            self.review_leadership(Review::Unsettled, effects);
        }
    }

    fn check_departure(&mut self) {
        if let Some(map) = &self.map {
            self.leadership.handover.check_departure(map, self.nodes.own, &self.replica);
        }
    }

    /// Refuses proposals while this node is leaving the cluster, and returns those that may go on.
    /// A leader need not refuse any, because it learns their outcomes itself. Patient requests (see
    /// `Executor::patience_check`) pass too, so that the node can withdraw its blocked clients.
    fn refuse_while_leaving(&self, proposals: Vec<Proposal>) -> Vec<Proposal> {
        if self.is_leader() || !self.leadership.handover.refuses_forwarding() {
            return proposals;
        }

        let execution = self.execution();
        let (patient, refused): (Vec<_>, Vec<_>) = proposals
            .into_iter()
            .partition(|one| execution.is_some_and(|execution| execution.is_patient(one)));
        for proposal in refused {
            proposal.waiter.fail(Failure::Refused(Refusal::Leaving));
        }
        patient
    }

    fn check_link_to_successor(&mut self, effects: &mut Effects) {
        let successor = self.followed();
        match self.leadership.handover.check_link(
            self.led_term(),
            successor.is_some(),
            self.now.steady_us,
        ) {
            None => {}
            Some(LinkCheck::Start(token)) => self.reads.push(token),
            Some(LinkCheck::Overdue) => {
                let is_needed =
                    self.leadership.handover.decide_redial(self.duties(), &self.replica.status());
                if is_needed {
                    effects.redial = successor;
                }
            }
        }
    }

    /// Moves this replica's identity, and on the leader the membership, toward the map.
    fn follow_map(&mut self, effects: &mut Effects) -> Review {
        let Some(map) = self.map.as_ref().filter(|_| !self.replica.has_stopped()) else {
            return Review::Unsettled;
        };

        let changes = &mut effects.map_changes;
        changes.extend(self.leadership.preference.review(map, &self.replica.status()));
        let reviewed = self.reconciler.review(&mut self.replica, map, &self.suspected, changes);
        let (events, review) = reviewed.unwrap_or_else(|error| {
            self.note(Err(error));
            Default::default()
        });

        for event in events {
            // A learner has missed the broadcasts from before it was opened. Repeat their numbers
            // now, so that it reports the gap before it is promoted. As a voter it gets
            // subscribers, which that report would disconnect.
            if matches!(event, Event::ChangeMembership { .. }) {
                let membership = self.replica.status().membership;
                self.broadcasts.repeat(|id| membership.contains(id), effects);
            }
            self.step_replica(event, effects);
        }
        review
    }

    fn step_replica(&mut self, event: Event, effects: &mut Effects) {
        let mut output = std::mem::take(&mut self.output);
        let result = self.replica.step(event, &mut output);
        self.note(result);

        if let Some(task) = output.apply.take() {
            effects.apply = Some(task);
        }
        effects.disk_tasks.append(&mut output.disk_tasks);
        for envelope in output.messages.drain(..) {
            if matches!(envelope.message.body, Body::TimeoutNow) {
                self.leadership.handover.note_transfer(envelope.message.term.0);
            }
            self.mode.send(envelope, effects);
        }

        for outcome in output.outcomes.drain(..) {
            match outcome {
                Outcome::Readable { token, .. } | Outcome::Accepted { token, .. } => {
                    self.finish_request(token, Ok(()), effects);
                }
                Outcome::Refused { token, reason } => {
                    self.finish_request(token, Err(reason), effects)
                }
                Outcome::RoleChanged { role, term, leader } => {
                    self.role = role;
                    self.heavy_until_us = 0;
                    self.term = term.0;
                    self.clock.role_changed();
                    self.follow_role();
                    self.forwarding.lead(self.led_term());
                    self.mode.role_changed(&self.replica);
                    if let Some(takeover) = &mut self.leadership.takeover {
                        takeover.role_changed(role, self.now.steady_us);
                    }
                    self.leader = leader.map(NodeId::hosting);
                    if let Some(new) = self.leader {
                        self.leadership.preference.note_leader(new, self.term);
                        self.forwarding.hurry(self.now.steady_us, |leader| leader != new);
                        if canary!("group/forward-resent") {
                            for proposal in self.forwarding.take_for_resending(new) {
                                self.held.push(Queued { proposal, term: None });
                            }
                        }
                    }
                    effects.outcomes.push(outcome);
                }
                outcome => effects.outcomes.push(outcome),
            }
        }

        self.output = output;
    }

    /// Keeps the most serious error of this step.
    fn note(&mut self, result: Result<()>) {
        if let Err(error) = result
            && matches!(self.error, None | Some(Error::Message { .. }))
        {
            self.error = Some(error);
        }
    }

    fn receive(&mut self, from: NodeId, message: PeerMessage, effects: &mut Effects) {
        match message {
            // The message is meant for an earlier or later replica on this node.
            PeerMessage::Raft(envelope) if envelope.to != self.replica.id() => {}
            PeerMessage::Raft(envelope) if NodeId::hosting(envelope.from) == from => {
                // The sender is transferring its leadership to this node. If it is the preferred
                // leader, it is stopping or has a problem, so the leadership must not return to it
                // at once.
                if matches!(envelope.message.body, Body::TimeoutNow)
                    && let Some(map) = &self.map
                {
                    self.leadership.preference.note_resignation(map, from);
                }
                self.leadership.preference.observe(&envelope.message);
                self.mode.observe(&envelope);
                self.step_replica(Event::Received(envelope), effects);
            }
            PeerMessage::Mode(message) => {
                for envelope in self.mode.receive(self.nodes.own, from, message, effects) {
                    self.step_replica(Event::Received(envelope), effects);
                }
            }
            PeerMessage::Raft(envelope) => {
                let reason = format!("node {from} sent a message as replica {}", envelope.from);
                self.note(Err(Error::invalid_message(reason)));
            }

            PeerMessage::Forward { id, number, term, format, entries } => {
                self.notices.note_client(from, self.now.steady_us);
                if self.forwarding.admit(from, number, term) {
                    let waiter = self.forwarding.waiter(from, id, format);
                    let proposal = Proposal { entries, waiter };
                    self.propose([Queued { proposal, term: Some(term) }].into_iter(), effects);
                }
            }
            PeerMessage::ForwardQuery { term, incarnation, forwards } => {
                self.forwarding.answer(
                    self.nodes.own,
                    (from, incarnation),
                    term,
                    &forwards,
                    effects,
                );
            }
            PeerMessage::ForwardReply { id, executed, last, failure, replies } => {
                // This node's own log may have answered the proposal already, or it has timed out.
                let Some(Forwarded { waiter, count, .. }) = self.forwarding.take(id) else {
                    return;
                };
                // A reply that contradicts itself or the proposal proves nothing about the outcome.
                if executed <= count && failure.is_none() == (executed == count) {
                    Waiter { replies, ..waiter }.complete(executed, last, failure)
                } else {
                    waiter.fail(Failure::Unknown)
                }
            }
            PeerMessage::Time(report) => self.receive_clock(from, report, effects),
            PeerMessage::WriteRate(rate) if self.leader == Some(from) => {
                self.throttle.receive_rate(rate, self.now.steady_us);
            }
            PeerMessage::WriteRate(_) => {}
            PeerMessage::Backlog(backlog) => {
                self.throttle.receive_backlog(from, backlog, self.now.steady_us);
            }
            PeerMessage::Busy => self.note_busy(),
            PeerMessage::SlowDisk(waited_us) => {
                self.shared.delays.note(Delay::SlowDisk, self.now.steady_us);
                self.leadership.health.note_slow_disk(from, waited_us, self.now.steady_us);
            }
            PeerMessage::Congested if self.exchanges_heartbeats(from) => self.note_congested(),
            PeerMessage::Congested => {}
            PeerMessage::Recovered => {
                if let Some(takeover) = &self.leadership.takeover {
                    takeover.forget(from);
                }
            }
            PeerMessage::Impaired { impairment, version, reason } => {
                if let Some(takeover) = &self.leadership.takeover {
                    takeover.receive(from, (impairment, version), reason, self.now.steady_us);
                }
            }
            PeerMessage::Broadcast { .. } | PeerMessage::BroadcastCount { .. } => {
                let execution = self.shared.execution().map(Arc::as_ref);
                self.broadcasts.receive(self.replica.id(), from, message, execution, effects);
            }
            PeerMessage::WaitRequest { id, entry } => {
                let copies = Copies::count(&self.replica.status(), entry);
                effects.messages.push((from, PeerMessage::WaitReply { id, copies }));
            }
            PeerMessage::WaitReply { id, copies } => {
                effects.copies.push((id ^ self.forwarding.nonce(), copies))
            }
        }
    }

    /// Appends proposals or queues them for the executor on the leader, and forwards or refuses
    /// them elsewhere.
    fn propose(&mut self, proposals: impl Iterator<Item = Queued>, effects: &mut Effects) {
        let mut offer = Offer::default();
        for queued in proposals {
            // A stopped replica keeps its role, so it could otherwise hold proposals for ever.
            if self.replica.has_stopped() {
                queued.proposal.waiter.fail(Failure::Refused(Refusal::Stopped));
                continue;
            }

            // Until it knows the time, a leader cannot stamp an entry, and so is none for writers.
            if self.is_leader() && !self.knows_time() {
                queued.proposal.waiter.fail(Failure::Refused(Refusal::NoLeader));
                continue;
            }

            if let Some(refusal) = self.leadership.takeover.as_ref().and_then(Takeover::refusal)
                && self.is_leader()
                && self.has_command(&queued.proposal)
            {
                queued.proposal.waiter.fail(Failure::Refused(refusal.clone()));
                continue;
            }

            if self.is_leader() && !self.is_executing() && self.has_command(&queued.proposal) {
                // The executor starts from the committed state, so the proposals that were logged
                // without it must be applied first. Later proposals queue behind this one.
                let is_settled = offer.entries.is_empty()
                    && self.held.is_empty()
                    && self.fragmenter.len() == 0
                    && !self.has_logged_proposals();
                if !is_settled && !canary!("group/executor-triggered-early") {
                    self.held.push(queued);
                    continue;
                }
                self.triggered_term = Some(self.term);

                // A round without proposals may have started the executor earlier in this term.
                if let Some(execution) = self.execution() {
                    execution.invalidate();
                }
            }

            if self.is_executing()
                && let Some(execution) = self.execution()
            {
                let Queued { proposal, term } = queued;
                let origin = term.map(|_| NodeId(proposal.waiter.tag.client));
                execution.submit(proposal, origin, term.unwrap_or(self.term));
                continue;
            }

            let source = queued.source();
            let is_fragmented = self.fragmenter.takes(&queued.proposal.entries, source);
            if !is_fragmented && !self.has_log_space(&offer, &queued.proposal) {
                self.held.push(queued);
                continue;
            }
            let Some(proposal) = self.route(queued, effects) else { continue };
            if is_fragmented {
                self.queue_fragmented(proposal, source);
                continue;
            }

            let Proposal { entries, waiter } = proposal;
            let len: usize = entries.iter().map(Vec::len).sum();
            if offer.len + len > OFFER_LEN_MAX {
                self.offer(std::mem::take(&mut offer));
            }
            offer.len += len;
            offer.waiters.push((entries.len() as u64, waiter));
            offer.entries.extend(entries);
        }
        self.offer(offer);
    }

    /// Whether a proposal has a request that [triggers](super::Executor::trigger) the executor.
    fn has_command(&self, proposal: &Proposal) -> bool {
        let trigger = self.execution().and_then(|execution| execution.trigger());
        trigger.is_some_and(|trigger| proposal.entries.iter().any(|entry| trigger(entry)))
    }

    /// Returns the proposal if it is to be appended now. Otherwise holds, forwards or refuses it.
    fn route(&mut self, queued: Queued, effects: &mut Effects) -> Option<Proposal> {
        // Later proposals queue behind held ones, to keep their order.
        if !self.held.is_empty() || self.is_changing_members() {
            self.held.push(queued);
            return None;
        }

        let Queued { mut proposal, term } = queued;
        let is_proposable = |entry: &Vec<u8>| {
            Entry::decode(Index(0), entry).is_ok_and(|entry| !entry.header.kind.is_fragmenting())
        };
        let is_well_formed =
            !proposal.entries.is_empty() && proposal.entries.iter().all(is_proposable);
        let checked = match (term, self.leader) {
            _ if !is_well_formed => Err(Refusal::Invalid("malformed log entry".into())),
            _ if self.is_leader() && term.is_none_or(|term| term == self.term) => {
                self.mode.check_in_sync().and_then(|()| self.propose_keyspaces())
            }
            (None, Some(leader)) if leader != self.nodes.own => {
                self.forward(leader, proposal, effects);
                return None;
            }
            // No leader is known, or a peer has forwarded the proposal for a term that this node
            // does not lead. A forwarded proposal is never passed on to a third node.
            _ => Err(Refusal::NoLeader),
        };

        if let Err(refusal) = checked {
            proposal.waiter.fail(Failure::Refused(refusal));
            return None;
        }

        for entry in &mut proposal.entries {
            EntryHeader::stamp_time(entry, self.time_ms()).expect("the header was checked");
        }
        Some(proposal)
    }

    /// Whether the log has room for `proposal` after `offer`.
    fn has_log_space(&self, offer: &Offer, proposal: &Proposal) -> bool {
        let len = offer.len + proposal.entries.iter().map(Vec::len).sum::<usize>();
        let count = offer.entries.len() + proposal.entries.len();
        !self.is_leader() || self.may_append(count, len)
    }

    /// Whether the log accepts `count` entries of `len` bytes now. If not, the caller tries again
    /// in a later pass. The log's hook starts one when it has preallocated segments or synced
    /// entries, and so does each tick.
    fn may_append(&self, count: usize, len: usize) -> bool {
        // If the segments for these entries would fill the disk, do not reserve them. The entries
        // pass this check, and the append then refuses them.
        let db = self.replica.engine();
        self.appended_len < STEP_LEN_MAX
            && !self.replica.is_throttling()
            && (!db.has_room_for_segments(len) || db.log().reserve(count, len))
    }

    fn is_changing_members(&self) -> bool {
        // The entry that ends a joint membership may still be waiting for a segment of the log.
        self.is_leader() && (self.replica.is_changing() || self.replica.waits_for_disk())
    }

    /// Proposes the machine's missing keyspaces, once per term and before any command.
    fn propose_keyspaces(&mut self) -> Result<(), Refusal> {
        if self.keyspaces_term != self.term {
            let entries = keyspace_entries(self.replica.engine(), &self.keyspaces)
                .map_err(|error| Refusal::Invalid(error.to_string()))?;
            if !entries.is_empty() {
                self.append(entries)?;
            }
            self.keyspaces_term = self.term;
        }
        Ok(())
    }

    /// Appends a batch of proposals, and registers or fails each of their waiters.
    fn offer(&mut self, offer: Offer) {
        if offer.entries.is_empty() {
            return;
        }
        // A batch is refused as a whole. While disk space is short, append each proposal alone, so
        // that one which adds data does not get the deletions of other clients refused.
        if offer.waiters.len() > 1 && self.replica.is_short_of_space() {
            let mut rest = offer.entries.into_iter();
            for (count, waiter) in offer.waiters {
                let taken = usize::try_from(count).expect("the entries are in memory");
                let entries: Vec<_> = rest.by_ref().take(taken).collect();
                let len = entries.iter().map(Vec::len).sum();
                self.offer(Offer { entries, len, waiters: vec![(count, waiter)] });
            }
            return;
        }

        let mut appended = self.append(offer.entries);
        for (count, waiter) in offer.waiters {
            match &mut appended {
                Ok(first) => {
                    self.shared.register(*first, count, waiter);
                    first.index.0 += count;
                }
                // The log failed during the append, so it may have the entries.
                Err(Refusal::Stopped) if self.error.is_some() => waiter.fail(Failure::Unknown),
                Err(refusal) => waiter.fail(Failure::Refused(refusal.clone())),
            }
        }
    }

    /// Appends all entries or none, and returns the position of the first. They cannot be committed
    /// before the replica's next step.
    fn append(&mut self, entries: Vec<Vec<u8>>) -> Result<LogId, Refusal> {
        let len: usize = entries.iter().map(Vec::len).sum();
        let refusal = match self.replica.offer(entries) {
            Ok(Ok(first)) => {
                // Rounds, fragments and forwarded proposals are valid in only one term, and have
                // been checked against `self.term`.
                assert_eq!(first.term, self.term, "the member knows the term in which it appends");
                self.appended_len += len;
                return Ok(first);
            }
            // Do not redirect the client. Any node accepts writes, so it should retry here.
            Ok(Err(Refusal::NotLeader(leader))) => Refusal::LeaderUnreachable(leader),
            Ok(Err(refusal)) => refusal,
            Err(error) => {
                self.note(Err(error));
                Refusal::Stopped
            }
        };
        self.note_refusal(&refusal);
        Err(refusal)
    }

    fn note_refusal(&mut self, refusal: &Refusal) {
        // If the followers lack space, the refusal says nothing about this node's disk.
        if *refusal == Refusal::DiskFull && !self.replica.is_quorum_full() {
            self.leadership.health.note_disk_full();
        }
    }

    /// Sends a proposal to the leader. It is never sent again, because it might be executed twice.
    fn forward(&mut self, leader: NodeId, proposal: Proposal, effects: &mut Effects) {
        let is_traceable = !self.nodes.own().is_witness;
        let now_us = self.now.steady_us;
        self.forwarding.send(proposal, (leader, self.term), is_traceable, now_us, effects);
    }

    /// Sends the released broadcasts to the members that have data.
    fn send_broadcasts(&mut self, effects: &mut Effects) {
        for message in self.execution().map(|execution| execution.take_outbox()).unwrap_or_default()
        {
            let status = self.replica.status();

            // A leader that has just stepped down tracks no peers, but must send its last broadcast.
            let membership = &status.membership;
            let has_data = |id: &ReplicaId| {
                membership.get(*id).is_none_or(|member| member.role != crate::MemberRole::Witness)
            };
            let members = membership.members.iter().map(|member| member.id);
            let ids = members.chain(membership.outgoing.iter().copied()).filter(has_data);
            for node in other_hosts(status.id, ids.clone()) {
                // A node whose disk was replaced can be a member twice. Its newest replica runs.
                let newest = ids.clone().filter(|id| NodeId::hosting(*id) == node).max();
                let mut copy = message.clone();
                self.broadcasts.number(newest.expect("the node hosts a peer"), &mut copy);
                effects.messages.push((node, copy));
            }
        }
    }

    fn reply_to_peers(&mut self, effects: &mut Effects) {
        // A broadcast must be sent before the replies of its round, and another thread releases it
        // just before them. Taking the replies first ensures that their broadcasts are already in
        // the outbox.
        let replies = self.forwarding.take_replies(self.now.steady_us);
        self.send_broadcasts(effects);
        effects.messages.extend(replies);
    }

    /// Whether requests here would use the group's time. Without a leader they are refused anyway.
    fn knows_time(&self) -> bool {
        self.shared.time().is_known() || !self.is_leader() && self.leader.is_none()
    }

    fn time_ms(&self) -> u64 {
        self.shared.time().stamp_ms(self.now)
    }

    /// Asks the other members for their clocks if that is due, and publishes the group's time.
    fn keep_time(&mut self, effects: &mut Effects) {
        if self.clock.take_due(self.is_leader(), self.now.steady_us) {
            self.decide_time();
            let status = self.replica.status();
            let members = status.membership.members.iter().map(|member| member.id);
            let peers = status.peers.iter().map(|peer| peer.id);
            for node in other_hosts(status.id, members.chain(peers)) {
                let report = self.clock.report(node, self.is_leader(), self.now);
                let report = ClockReport { wants_answer: true, ..report };
                effects.messages.push((node, PeerMessage::Time(report)));
            }
        }

        let was_known = self.shared.time().is_known();
        self.clock.publish(self.now);
        if !was_known && self.shared.time().is_known() {
            self.follow_role();
        }
    }

    fn receive_clock(&mut self, from: NodeId, report: ClockReport, effects: &mut Effects) {
        let wants_answer = report.wants_answer;
        self.clock.receive(from, report, self.leader == Some(from), self.now);
        self.decide_time();
        if wants_answer {
            let report = self.clock.report(from, self.is_leader(), self.now);
            effects.messages.push((from, PeerMessage::Time(report)));
        }
    }

    fn decide_time(&mut self) {
        if self.is_leader() {
            let voters = self.replica.status().membership.voters();
            let nodes = voters.into_iter().map(NodeId::hosting).collect();
            self.clock.decide(self.nodes.own, &nodes, self.replica.last_time_ms(), self.now);
        }
    }

    /// Handles `Input::Wait`. Only the leader knows which nodes have an entry, so a follower asks
    /// it.
    fn wait(&self, token: u64, entry: LogId, effects: &mut Effects) {
        // The caller may not know the entry's term. An entry that is applied here has at most this
        // replica's current term, so that term is a safe substitute.
        let entry = entry.max(LogId { index: Index(0), term: self.term });
        match self.followed() {
            Some(leader) => {
                // Tokens restart in each process. The nonce keeps a late reply to an earlier
                // process from matching this request.
                let id = token ^ self.forwarding.nonce();
                effects.messages.push((leader, PeerMessage::WaitRequest { id, entry }));
            }
            None => effects.copies.push((token, Copies::count(&self.replica.status(), entry))),
        }
    }

    fn admin(&mut self, command: &AdminCommand, effects: &mut Effects) -> Result<(), Refusal> {
        if self.replica.has_stopped() {
            return Err(Refusal::Stopped);
        }
        if !self.is_leader() {
            return Err(self.leader.map_or(Refusal::NoLeader, Refusal::NotLeader));
        }

        let status = self.replica.status();
        let map = self.map.as_deref();
        self.leadership.request(command, &status, map, self.now.steady_us)?;
        self.review_leadership(Review::Unsettled, effects);
        Ok(())
    }

    fn adopt_map(&mut self, map: Arc<ClusterMap>, effects: &mut Effects) {
        if self.map.as_ref().is_none_or(|known| known.version < map.version) {
            self.mode.set_map(&map);
            // Set these before `review` changes the commit gate. Entries that a smaller in-sync set
            // lets through must not be acknowledged if that set is too small.
            self.shared.registry.set_too_few_in_sync(self.mode.check_in_sync().is_err());
            self.shared.registry.set_needs_leaders_reply(self.mode.needs_leaders_reply());
            self.mode.review(&mut self.replica, effects);
            self.nodes = Arc::new(self.nodes.after(&map));
            self.map = Some(map);
        }
    }
}

impl std::fmt::Debug for GroupMember {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("GroupMember").field("replica", &self.replica).finish_non_exhaustive()
    }
}

/// Returns the nodes that host `peers`, except the node of `own`.
///
/// A node that has lost its disk is a member twice until its old replica has been removed.
fn other_hosts(own: ReplicaId, peers: impl Iterator<Item = ReplicaId>) -> BTreeSet<NodeId> {
    peers.map(NodeId::hosting).filter(|node| *node != NodeId::hosting(own)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_an_old_and_a_new_replica_gets_one_copy_of_a_broadcast() {
        let renewed = |node: u64| ReplicaId((1 << 32) | node);
        let peers = [ReplicaId(1), ReplicaId(2), ReplicaId(3), renewed(2)];

        assert_eq!(other_hosts(renewed(1), peers.into_iter()), [NodeId(2), NodeId(3)].into());
    }
}
