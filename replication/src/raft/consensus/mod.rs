//! Wraps the `raft` crate (raft-rs). No other module uses its types.
//!
//! raft-rs makes decisions but performs no I/O. After each input it may produce a [`Ready`], which
//! lists what to save, append, send and commit. Persistence is asynchronous: a `Ready` is handed
//! back at once and reported by its number when it is durable (see [`Pipeline`]).
//!
//! raft-rs panics on input that breaks its invariants, so messages from peers are checked by
//! [`validate`] first.
//!
//! The `data` of a raft-rs entry is the whole payload of a log record, with two exceptions. Entries
//! that raft-rs generates, to start a term or end a joint membership, are empty. A proposed
//! membership change is in raft-rs's own encoding. Both are converted before they are logged or
//! sent.
//!
//! # A longer election timeout
//!
//! The election timeout of raft-rs is fixed, but ours grows with the round trip to a majority. The
//! election timer therefore skips some ticks. For example, to stretch a timeout of 10 ticks to 25,
//! it counts 10 of every 25 ticks. That lengthens campaigns, quorum checks and leadership transfers
//! alike. Heartbeats and leases count every tick, so replicas need not agree on the timeout.
//!
//! # A next index at or below the match index
//!
//! raft-rs 0.7.0 lacks the change tikv/raft-rs#557. A delayed rejection that reaches a leader while
//! it probes a peer can therefore move the peer's next index to or below its match index. That is
//! safe, because commitment, the commit gate and heartbeats use only the match index, and the next
//! index only decides what is sent. The leader sends entries that the peer already has, or a snapshot
//! if they are trimmed. The next acknowledgement ends the probe, and the leader continues after the
//! match index. The cost is a delay for that one peer.

mod commit_gate;
mod members;
mod peers;
mod pipeline;
mod store;
pub(crate) mod validate;
mod wire;

use std::cell::Cell;

use bytes::Bytes;
use raft_rs::eraftpb::{Entry, HardState, Message as Raw, MessageType};
use raft_rs::{Config, RaftState, RawNode, SnapshotStatus, StateRole};
use strandline_disk::canary;
use strandline_disk::random::mix;
use strandline_engine::Index;

pub use self::commit_gate::CommitGate;
use self::commit_gate::GateState;
use self::members::{conf_change, conf_state};
pub(crate) use self::peers::Progress;
pub(crate) use self::pipeline::Pipeline;
use self::store::{Store, snapshot};
use crate::raft::applied_state::machine::SnapshotMeta;
use crate::raft::message::{Message, TermStart};
use crate::raft::storage::log::Log;
use crate::{Error, Membership, MembershipChange, Options, ReplicaId, Result, Role, Term};

/// A batch of work from Raft. Save the term and vote, append the entries, and send the messages.
/// When the entries are durable, report `number`.
pub(crate) struct Ready {
    inner: raft_rs::Ready,
    pub(crate) number: u64,
    /// The index of the first of `entries`. Entries that are already in the log are omitted.
    pub(crate) first: u64,
    pub(crate) entries: Vec<Bytes>,
    /// Whether the messages may be sent before the entries are durable.
    pub(crate) sends_now: bool,
    /// The index of a received snapshot that must now be installed.
    pub(crate) snapshot: Option<Index>,
    /// Entries up to this index are committed and durable, so they may be applied.
    pub(crate) committed: Option<Index>,
    /// The read index and context of each read batch that a quorum has confirmed.
    pub(crate) reads: Vec<(Index, Vec<u8>)>,
}

/// A raft-rs node with deterministic election timeouts. It owns the log.
pub(crate) struct Consensus {
    node: RawNode<Store>,
    id: u64,
    seed: u64,
    /// The configured election timeout, which raft-rs has.
    base_ticks: u64,
    /// The election timeout in effect. The timer counts `base_ticks` out of this many ticks.
    stretched_ticks: u64,
    /// Whether the voters are *distant*: a round trip takes so long that campaigns with random
    /// timeouts would often overlap.
    is_distant: bool,
    /// Decides which ticks the election timer counts. Each tick adds `base_ticks`. When the sum
    /// reaches `stretched_ticks`, that amount is subtracted and the tick counts.
    tick_credit: u64,
    /// A witness has the longest election timeout, so that other voters campaign first.
    is_witness: bool,
    /// The term whose leader is suspected to be gone, and the ticks from the start of that
    /// suspicion until this replica campaigns.
    suspicion: Option<(u64, u64)>,
    /// Consecutive ticks on which a `Ready` was stalled, because the log could not take its
    /// entries.
    stalled_ticks: u64,
    /// The term in which this replica is or was a candidate, and the peers that have voted for it.
    /// It is `None` once the replica has become a follower or the leader.
    candidacy: Option<(u64, Vec<u64>)>,
    /// The latest term that is known to have had a leader.
    last_led_term: u64,
    /// The leader of that term, if this process has known it.
    last_leader: u64,
    /// The peers that were active at the last quorum check, which resets raft-rs's own flags.
    recently_active: Vec<u64>,
    /// The limit on unacknowledged appends to a peer that keeps up.
    in_flight_max: usize,
    /// The lower limit for a peer whose entries must be read from disk.
    catching_up_max: usize,
    gate: GateState,
}

/// The id by which raft-rs says that it knows no leader.
const NO_LEADER: u64 = raft_rs::INVALID_ID;

/// The ticks between the campaigns of replicas that suspect their leader. This lets one save its
/// vote and request others before the next starts.
const STAGGER_TICKS: u64 = 2;
/// Voters are distant if `timeout that their round trip needs >= configured timeout / 3`. By
/// default, that is a round trip of about 12 ms.
const DISTANT_DIVISOR: u64 = 3;
/// Distant voters campaign `election timeout / 4` apart, which is at least a round trip.
const DISTANT_STAGGER_DIVISOR: u64 = 4;
/// A stalled replica forgets its leader after this many election timeouts without a heartbeat.
const STALL_TIMEOUTS: u64 = 5;
/// The election timeout doubles with each term that elects no leader, at most this many times.
/// Otherwise a timeout that is shorter than a round trip could keep interrupting elections.
const DOUBLINGS_MAX: u64 = 4;

/// The random part of an election timeout. It depends only on its arguments, so simulations can be
/// replayed.
fn timeout_jitter(seed: u64, term: u64, role: StateRole) -> u64 {
    let role = match role {
        StateRole::Follower => 0,
        StateRole::PreCandidate => 1,
        StateRole::Candidate => 2,
        StateRole::Leader => 3,
    };
    mix(seed ^ term.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (role << 56))
}

fn raft_error(error: &raft_rs::Error) -> Error {
    Error::Stopped { reason: format!("Raft rejected an operation that must succeed: {error}") }
}

impl Consensus {
    /// Starts Raft from the log, the hard state and the membership at the applied index.
    pub(crate) fn open(
        options: &Options,
        log: Log,
        hard: &crate::HardState,
        membership: &Membership,
    ) -> Result<Self> {
        let applied = log.engine().applied().0;
        let in_flight_max = options.in_flight_messages_max as usize;
        let catching_up_max = peers::catching_up_window(options);
        let config = Config {
            id: options.id.0,
            election_tick: options.election_ticks as usize,
            max_election_tick: (options.election_ticks as usize) << (DOUBLINGS_MAX + 1),
            heartbeat_tick: options.heartbeat_ticks as usize,
            applied,
            max_size_per_msg: u64::from(options.message_len_max),
            // `update_peers` raises this for peers that keep up.
            max_inflight_msgs: catching_up_max,
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };

        // The hard state has a commit index only for membership changes. Raft starts from the
        // highest index that is known to be committed, and learns the rest from a leader.
        let term = hard.term.0;
        let vote = hard.vote.0;
        let commit = log.proven_committed(hard).unwrap_or(applied).max(applied);
        let hard_state = HardState { term, vote, commit, ..HardState::default() };
        let start = RaftState::new(hard_state, conf_state(membership));

        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let last = log.last();
        let store = Store { log, last, start, snapshot_meta: None, wanted: Cell::default() };
        let node = RawNode::new(&config, store, &logger)
            .map_err(|error| Error::InvalidOption { reason: error.to_string() })?;

        let mut consensus = Self {
            node,
            id: options.id.0,
            seed: options.seed,
            base_ticks: u64::from(options.election_ticks),
            stretched_ticks: u64::from(options.election_ticks),
            is_distant: false,
            tick_credit: 0,
            is_witness: options.is_witness,
            suspicion: None,
            stalled_ticks: 0,
            candidacy: None,
            last_led_term: hard.term.0,
            last_leader: NO_LEADER,
            recently_active: Vec::new(),
            in_flight_max,
            catching_up_max,
            gate: GateState::default(),
        };

        consensus.reset_election_timeout();
        Ok(consensus)
    }

    /// Replaces the election timeout that raft-rs has drawn from its own random source, and
    /// enforces the commit gate, which can make commits wait for more than a majority. This must
    /// follow every call into raft-rs.
    ///
    /// ```text
    /// timeout   = (base_ticks + more) * 2^doublings
    /// doublings = min(term - last term with a leader - 1, 4), or 0 during a pre-vote
    /// ```
    ///
    /// `more` is below `base_ticks`, and is normally random. For example, with 10 base ticks and
    /// `more` = 3, the first campaign after a leader is lost times out after 13 ticks, and the
    /// second after 26.
    fn reset_election_timeout(&mut self) {
        self.run_canaries();
        self.enforce_commit_gate();
        self.track_candidacy();
        let raft = &self.node.raft;
        let is_following = raft.state == StateRole::Follower && raft.leader_id != NO_LEADER;
        let suspicion = self.suspicion.filter(|(term, _)| {
            *term == raft.term && raft.state == StateRole::Follower && !self.is_witness
        });
        let more = match (self.is_witness, suspicion) {
            (true, _) => self.base_ticks - 1,
            (false, Some((_, more))) => more,
            // Random timeouts would often end within a round trip of each other, and split the vote.
            (false, None) if is_following && self.is_distant => self.stagger_ticks(),
            (false, None) => timeout_jitter(self.seed, raft.term, raft.state) % self.base_ticks,
        };
        if raft.leader_id != NO_LEADER {
            self.last_led_term = raft.term;
            self.last_leader = raft.leader_id;
        }
        let doublings = match raft.state {
            StateRole::PreCandidate => 0,
            _ => raft.term.saturating_sub(self.last_led_term + 1).min(DOUBLINGS_MAX),
        };
        let ticks = (self.base_ticks + more) << doublings;
        let ticks = usize::try_from(ticks).expect("ticks are bounded");
        self.node.raft.set_randomized_election_timeout(ticks);
    }

    fn track_candidacy(&mut self) {
        let raft = &self.node.raft;
        self.candidacy.take_if(|(term, _)| *term != raft.term);
        match raft.state {
            StateRole::Candidate => _ = self.candidacy.get_or_insert((raft.term, Vec::new())),
            StateRole::PreCandidate => {}
            StateRole::Follower | StateRole::Leader => self.candidacy = None,
        }
    }

    /// Lets a vote count although the election has timed out, as it does whenever a voter takes
    /// longer than the timeout to save its vote. Another election would only need more slow syncs.
    ///
    /// After the timeout raft-rs is a pre-candidate, and ignores real votes. Its term, its vote and
    /// its log are still those with which it has asked for them, so it may be a candidate again.
    fn resume_candidacy(&mut self, vote: &Raw) {
        let is_vote = vote.get_msg_type() == MessageType::MsgRequestVoteResponse && !vote.reject;
        let candidacy = self.candidacy.as_mut().filter(|(term, _)| is_vote && *term == vote.term);
        let Some((_, voters)) = candidacy else { return };

        let raft = &mut self.node.raft;
        if raft.state == StateRole::PreCandidate {
            assert_eq!((raft.term, raft.vote), (vote.term, self.id), "it has voted for itself");
            raft.state = StateRole::Candidate;
            raft.election_elapsed = 0;

            // A pre-vote is not saved and binds nobody, so it must not count as a vote.
            if !canary!("raft/pre-vote-counted-as-vote") {
                raft.mut_prs().reset_votes();
            }
            for id in voters.iter().chain([&self.id]) {
                raft.mut_prs().record_vote(*id, true);
            }
        }
        if !voters.contains(&vote.from) {
            voters.push(vote.from);
        }
    }

    /// The extra ticks that make the followers of a lost leader campaign in the order of their ids.
    ///
    /// The result is `2 + interval * voters with a lower id`, not counting the leader, and is below
    /// `base_ticks`. With the usual interval of 2, the followers wait 2, 4, 6 and 8 ticks.
    fn stagger_ticks(&self) -> u64 {
        let raft = &self.node.raft;
        let voters = raft.prs().conf().voters().ids();
        let before = voters.iter().filter(|id| *id != raft.leader_id && *id < self.id).count();
        let interval = if self.is_distant {
            self.base_ticks.div_ceil(DISTANT_STAGGER_DIVISOR)
        } else {
            STAGGER_TICKS
        };
        (STAGGER_TICKS + interval * before as u64).min(self.base_ticks - 1)
    }

    /// The election timeout that is in effect.
    pub(crate) fn election_ticks(&self) -> u64 {
        self.stretched_ticks
    }

    /// Sets the election timeout to `ticks`, unless the configured one is longer.
    pub(crate) fn stretch_election_timeout(&mut self, ticks: u64) {
        self.stretched_ticks = ticks.max(self.base_ticks);
        self.is_distant = ticks * DISTANT_DIVISOR >= self.base_ticks;
    }

    /// Injects the canaries that would otherwise need a change to raft-rs.
    fn run_canaries(&mut self) {
        let raft = &mut self.node.raft;
        if canary!("raft/old-term-committed-by-counting") && raft.state == StateRole::Leader {
            let counted = raft.mut_prs().maximal_committed_index().0;
            let last = raft.raft_log.last_index();
            raft.raft_log.commit_to(counted.min(last));
        }
        let is_candidate = matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate);
        let is_persisted = raft.raft_log.persisted == raft.raft_log.last_index();
        if canary!("raft/election-by-half") && is_candidate && is_persisted {
            let (granted, _, _) = raft.prs().tally_votes();
            let voters: Vec<u64> = raft.prs().conf().voters().ids().iter().collect();
            if 2 * granted + 1 >= voters.len() {
                for id in voters {
                    raft.mut_prs().record_vote(id, true);
                }
                let is_pre = raft.state == StateRole::PreCandidate;
                let term = raft.term + u64::from(is_pre);
                let mut raw = Raw { from: self.id, to: self.id, term, ..Raw::default() };
                raw.set_msg_type(if is_pre {
                    MessageType::MsgRequestPreVoteResponse
                } else {
                    MessageType::MsgRequestVoteResponse
                });
                let _ = raft.step(raw);
            }
        }
    }

    pub(crate) fn log(&self) -> &Log {
        &self.node.store().log
    }

    pub(crate) fn log_mut(&mut self) -> &mut Log {
        &mut self.node.mut_store().log
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.node.raft.term)
    }

    /// The candidate that has this replica's vote in the current term, or 0.
    pub(crate) fn vote(&self) -> ReplicaId {
        ReplicaId(self.node.raft.vote)
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        let leader = self.node.raft.leader_id;
        (leader != NO_LEADER).then_some(ReplicaId(leader))
    }

    /// The present leader, or else the last one. It is no member's id if none was known.
    pub(crate) fn last_leader(&self) -> ReplicaId {
        ReplicaId(self.last_leader)
    }

    /// The replica on whose messages the election timer depends: the target of a leader's transfer,
    /// a follower's leader, or else the candidate that has this replica's vote.
    pub(crate) fn awaited_peer(&self) -> Option<ReplicaId> {
        let raft = &self.node.raft;
        if self.is_leader() {
            return raft.lead_transferee.map(ReplicaId);
        }

        // The vote in a term that has had its leader is of no further interest.
        let is_undecided = raft.vote != raft_rs::INVALID_ID && raft.term > self.last_led_term;
        self.leader().or(is_undecided.then_some(ReplicaId(raft.vote)))
    }

    pub(crate) fn role(&self) -> Role {
        match self.node.raft.state {
            StateRole::Follower if !self.node.raft.promotable() => Role::Learner,
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub(crate) fn committed(&self) -> Index {
        Index(self.node.raft.raft_log.committed)
    }

    /// The [mark](TermStart::mark) with which this process starts `term` if it is elected.
    fn mark(&self, term: u64) -> u64 {
        mix(mix(self.seed ^ mix(self.id)) ^ term).max(1)
    }

    /// The first entry of the current term, if this process was elected in that term. It may have
    /// stepped down since. If the log has not taken that entry yet, this is where it will be.
    pub(crate) fn start_as_leader(&self) -> Option<TermStart> {
        let term = self.term();
        let mark = self.mark(term.0);
        let next = TermStart { first: Index(self.log().last() + 1), term, mark };

        match self.log().terms().start_of(term) {
            Some(start) => (self.is_leader() || start.mark == mark).then_some(start),
            None => self.is_leader().then_some(next),
        }
    }

    /// Whether an entry of the current term is committed. Only then does a leader know the commit
    /// index.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        let voters = self.node.raft.prs().conf().voters();
        voters.ids().iter().eq([self.id])
    }

    /// Advances the timers of raft-rs. Without `may_campaign`, the election timer never expires.
    pub(crate) fn tick(&mut self, may_campaign: bool) {
        self.stalled_ticks = 0;
        // A replica that may not campaign stops just before its timeout and forgets its leader, so
        // that it can vote for another.
        let raft = &mut self.node.raft;
        if !may_campaign && raft.election_elapsed + 1 >= raft.randomized_election_timeout() {
            raft.leader_id = NO_LEADER;
            return;
        }

        self.tick_credit += self.base_ticks;
        let is_skipped = self.tick_credit < self.stretched_ticks;
        self.tick_credit %= self.stretched_ticks;

        // On a skipped tick, raft-rs must still count toward its next heartbeat. Its election timer
        // is set to 0 for the call, so that it cannot expire, and is restored afterwards.
        let kept = is_skipped.then(|| std::mem::take(&mut raft.election_elapsed));
        self.update_peers();
        self.node.tick();
        if let Some(elapsed) = kept {
            self.node.raft.election_elapsed = elapsed;
        }
        self.reset_election_timeout();
    }

    /// Counts a tick on which Raft takes no input. After a while without heartbeats, the replica
    /// forgets its leader, which may be itself. A candidate has none, and keeps its candidacy.
    pub(crate) fn tick_stalled(&mut self) {
        self.stalled_ticks += 1;
        let is_late = self.stalled_ticks >= STALL_TIMEOUTS * self.stretched_ticks;
        if is_late && self.leader().is_some() && !self.is_sole_voter() {
            self.step_down();
        }
    }

    /// Whether a stall has lasted for an election timeout.
    pub(crate) fn has_stalled_long(&self) -> bool {
        self.stalled_ticks >= self.base_ticks
    }

    /// Notes a heartbeat that this leader has sent, or that this follower has answered, during a
    /// stall.
    pub(crate) fn note_heartbeat(&mut self) {
        self.node.raft.election_elapsed = 0;
        self.stalled_ticks = 0;
        self.suspicion = None;
    }

    pub(crate) fn campaign(&mut self) {
        // An error means that campaigning is not allowed now, and nothing has changed.
        let _ = self.node.campaign();
        self.reset_election_timeout();
    }

    pub(crate) fn transfer(&mut self, to: ReplicaId) {
        self.node.transfer_leader(to.0);
        self.reset_election_timeout();
    }

    /// Lets this replica vote at once and campaign soon, because the leader seems to be gone.
    /// Replicas campaign in the order of their ids, to avoid split votes. If a majority still hears
    /// the leader, the pre-vote fails and nothing changes.
    pub(crate) fn suspect_leader(&mut self) {
        // raft-rs ignores vote requests until `base_ticks` have passed since it heard from its
        // leader. Advancing its timer to that point ends the wait.
        self.suspicion = Some((self.node.raft.term, self.stagger_ticks()));
        self.node.raft.election_elapsed =
            usize::try_from(self.base_ticks).expect("ticks are bounded");
        self.reset_election_timeout();
    }

    /// Becomes a follower with no known leader, in the same term.
    pub(crate) fn step_down(&mut self) {
        self.follow(self.term(), ReplicaId(NO_LEADER));
    }

    /// Becomes a follower of `leader`, which must be known to lead `term`.
    pub(crate) fn follow(&mut self, term: Term, leader: ReplicaId) {
        assert!(term >= self.term(), "the term never decreases");
        self.node.raft.become_follower(term.0, leader.0);
        self.reset_election_timeout();
    }

    /// Becomes a follower in `term`, if that is higher than the current term.
    pub(crate) fn raise_term(&mut self, term: Term) {
        if self.node.raft.term < term.0 {
            self.follow(term, ReplicaId(NO_LEADER));
        }
    }

    /// Has a quorum confirm this leader. A later [`Ready`] delivers the read index with the same
    /// context.
    pub(crate) fn request_read_index(&mut self, context: Vec<u8>) {
        assert!(self.is_leader(), "a follower sends its request itself");
        self.node.read_index(context);
        self.reset_election_timeout();
    }

    /// The number of read index requests that wait for a quorum.
    pub(crate) fn pending_reads(&self) -> usize {
        self.node.raft.pending_read_count()
    }

    /// Passes a validated message to Raft.
    pub(crate) fn receive(&mut self, from: ReplicaId, message: Message) -> Result<()> {
        if self.leader() == Some(from) {
            // The leader is alive after all.
            self.suspicion = None;
        }
        let Some(mut raw) = self.decode(from, message) else { return Ok(()) };
        if canary!("raft/previous-term-not-checked") && raw.get_msg_type() == MessageType::MsgAppend
        {
            raw.log_term = self.log().term(raw.index).unwrap_or(raw.log_term);
        }

        self.resume_candidacy(&raw);

        // A pre-vote request does not raise this replica's term, but raft-rs adopts the commit
        // index in it. That index may have been committed in the candidate's term, which can be
        // higher than ours. `recovery/history.rs` assumes that every entry known to be committed
        // was committed in our term or earlier, so the term is raised along with the index.
        let is_pre_vote = raw.get_msg_type() == MessageType::MsgRequestPreVote;
        let candidate_term = is_pre_vote.then(|| Term(raw.term.saturating_sub(1)));
        let committed = self.committed();
        let result = self.step(raw);
        if let Some(term) = candidate_term.filter(|_| self.committed() > committed) {
            self.raise_term(term);
        }

        self.finish_step(result)
    }

    /// Must follow the step in which raft-rs has handled a peer's message, with this result.
    fn finish_step(&mut self, result: raft_rs::Result<()>) -> Result<()> {
        self.reset_election_timeout();
        match result {
            // Messages from removed members and late messages are harmless.
            Ok(()) | Err(raft_rs::Error::StepPeerNotFound | raft_rs::Error::ProposalDropped) => {
                Ok(())
            }
            Err(error) => Err(raft_error(&error)),
        }
    }

    /// Proposes entries that were just appended to the log. The replica must be the leader and must
    /// not be transferring leadership.
    pub(crate) fn propose(
        &mut self,
        payloads: &[Bytes],
        changes: Option<&[MembershipChange]>,
    ) -> Result<()> {
        assert!(self.is_leader() && !self.is_transferring(), "only a leader proposes");
        let result = match changes {
            Some(changes) => self.node.propose_conf_change(Vec::new(), conf_change(changes)),
            None => {
                let entry = |payload: &Bytes| Entry { data: payload.clone(), ..Entry::default() };
                let mut proposal = Raw { from: self.id, ..Raw::default() };
                proposal.set_msg_type(MessageType::MsgPropose);
                proposal.set_entries(payloads.iter().map(entry).collect::<Vec<_>>().into());
                self.node.step(proposal)
            }
        };
        self.reset_election_timeout();
        result.map_err(|error| raft_error(&error))?;
        let ours = self.log().last();
        let theirs = self.node.raft.raft_log.last_index();
        assert_eq!(ours, theirs, "the log and Raft agree on the index of a proposal");
        Ok(())
    }

    /// Takes the next batch of work, if there is one.
    pub(crate) fn next_ready(&mut self) -> Option<Ready> {
        if !self.node.has_ready() {
            return None;
        }

        let mut inner = self.node.ready();

        // A leader appends proposals to the log before it gives them to Raft. Skip the entries that
        // the log already has with the same term.
        let log = &self.node.store().log;
        let new =
            |entry: &&Entry| entry.index > log.last() || log.term(entry.index) != Some(entry.term);
        let known = inner.entries().iter().position(|entry| new(&entry));
        let fresh = known.map_or(&[][..], |at| &inner.entries()[at..]);
        let first = fresh.first().map_or(0, |entry| entry.index);
        let payload = |entry: &Entry| {
            if entry.data.is_empty() { self.generated_entry(entry) } else { entry.data.clone() }
        };
        let entries = fresh.iter().map(payload).collect();

        let committed = inner.committed_entries().last().map(|entry| Index(entry.index));
        let read = |state: raft_rs::ReadState| (Index(state.index), state.request_ctx);
        let reads = inner.take_read_states().into_iter().map(read).collect();
        let sends_now = inner.persisted_messages().is_empty();
        let number = inner.number();

        // raft-rs represents "no snapshot" as one at index 0.
        let snapshot = inner.snapshot().get_metadata().index;
        let snapshot = (snapshot > 0).then_some(Index(snapshot));

        Some(Ready { inner, number, first, entries, sends_now, snapshot, committed, reads })
    }

    /// Hands `ready` back once its hard state is saved and its entries are in the log, durable or
    /// not. Returns its messages.
    pub(crate) fn finish_ready(&mut self, mut ready: Ready) -> Vec<(ReplicaId, Message)> {
        // raft-rs drops its own copy of the entries below, and reads them from the log afterwards.
        assert!(ready.entries.is_empty(), "the log has taken every entry of a finished `Ready`");

        let mut raw = ready.inner.take_messages();
        raw.extend(ready.inner.take_persisted_messages());
        let messages = raw.into_iter().filter_map(|message| self.encode(message)).collect();
        let store = self.node.mut_store();
        store.last = store.log.last();
        self.node.advance_append_async(ready.inner);
        self.reset_election_timeout();
        messages
    }

    /// The last entry that Raft knows to be durable.
    pub(crate) fn persisted(&self) -> Index {
        Index(self.node.raft.raft_log.persisted)
    }

    /// Reports that every `Ready` up to this number is durable.
    pub(crate) fn report_persisted(&mut self, number: u64) {
        self.node.on_persist_ready(number);
        self.reset_election_timeout();
    }

    /// Offers a fully received snapshot to Raft, which ignores it if the log has caught up.
    pub(crate) fn receive_snapshot(
        &mut self,
        from: ReplicaId,
        snapshot_meta: &SnapshotMeta,
    ) -> Result<()> {
        let mut raw = Raw { from: from.0, to: self.id, term: self.term().0, ..Raw::default() };
        raw.set_msg_type(MessageType::MsgSnapshot);
        raw.set_snapshot(snapshot(snapshot_meta));
        let result = self.node.step(raw);
        self.reset_election_timeout();
        result.map_err(|error| raft_error(&error))
    }

    /// Reports whether a peer has installed the snapshot that it was sent.
    pub(crate) fn report_snapshot(&mut self, id: ReplicaId, installed: bool) {
        let status = if installed { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(id.0, status);
        self.reset_election_timeout();
    }

    /// The peer for which Raft has found no suitable snapshot, if any.
    pub(crate) fn take_snapshot_wanted(&self) -> Option<ReplicaId> {
        self.node.store().wanted.take()
    }

    pub(crate) fn set_snapshot_meta(&mut self, snapshot_meta: SnapshotMeta) {
        self.node.mut_store().snapshot_meta = Some(snapshot_meta);
    }

    /// The applied index that was last reported to Raft.
    pub(crate) fn applied(&self) -> Index {
        Index(self.node.raft.raft_log.applied())
    }

    pub(crate) fn report_applied(&mut self, index: Index) {
        self.node.mut_store().log.applied(index.0);
        let last = self.node.raft.raft_log.last_index();
        self.node.advance_apply_to(index.0);
        if self.node.raft.raft_log.last_index() > last {
            // raft-rs has appended the entry that ends a joint membership. It would otherwise wait
            // for the next heartbeat to send it.
            self.node.raft.bcast_append();
        }
        self.reset_election_timeout();
    }
}
