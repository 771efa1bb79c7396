//! The only module that knows the crate `raft`. What leaves it is ours.
//!
//! The crate decides; it keeps no files and sends nothing. It is stepped by the replica, and gives
//! back a [`Ready`]: what is to be saved, appended, sent and committed. Persistence is asynchronous:
//! a `Ready` is taken out of the crate's hands at once, and reported with its number when it is durable.
//!
//! It panics on messages that break its invariants. So what peers send is validated before it comes
//! here (module `validate`), and what this replica does is checked here.
//!
//! Entries: the crate's `data` is the payload of our log record, whole, except where the crate itself
//! makes an entry (nothing, to open a term; an empty change, to leave a joint membership) or reads it (a
//! change of membership that is proposed). Those are turned into ours when they go to the log, and
//! what goes to peers is taken from the log.

mod members;
mod peers;
mod pipeline;
mod recovery;
mod store;
mod wire;

use std::cell::Cell;

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState, Message as Raw, MessageType};
use raft::{Config, RaftState, RawNode, SnapshotStatus, StateRole};
use strandline_engine::Index;
use strandline_wal::canary;

use self::members::{conf_change, conf_state};
use self::peers::CATCHING_UP_MAX;
pub(crate) use self::peers::Progress;
pub(crate) use self::pipeline::Pipeline;
use self::store::{Store, snapshot};
use self::wire::generated_entry;
use crate::message::Message;
use crate::state::machine::SnapshotMeta;
use crate::storage::log::Log;
use crate::{Error, Membership, MembershipChange, Options, ReplicaId, Result, Role, Term};

/// What the crate wants done, in this order: save, append, send, and when all of it is durable send
/// the rest and report the number.
pub(crate) struct Ready {
    /// The crate's own.
    inner: raft::Ready,
    pub(crate) number: u64,
    /// Term and vote to be saved.
    pub(crate) term_and_vote: Option<(Term, ReplicaId)>,
    /// Entries of the log, the first one's index first; those already in the log are left out.
    pub(crate) first: u64,
    pub(crate) entries: Vec<Bytes>,
    /// Whether messages may go before the entries are durable.
    pub(crate) sends_now: bool,
    /// A snapshot, complete here, that is to become the state.
    pub(crate) snapshot: Option<Index>,
    /// Everything up to here is committed and may be applied.
    pub(crate) committed: Option<Index>,
    /// Reads that a quorum has confirmed: their contexts, and up to where to apply first.
    pub(crate) reads: Vec<(Index, Vec<u8>)>,
}

/// See the module's documentation.
pub(crate) struct Consensus {
    node: RawNode<Store>,
    id: u64,
    seed: u64,
    election_ticks: u64,
    /// Whether it votes, and stands after all others.
    is_witness: bool,
    /// The leader of this term is believed to be gone: after so many ticks more than the least a
    /// replica stands for election.
    suspicion: Option<(u64, u64)>,
    /// For how long no message was taken.
    stalled_ticks: u64,
    /// The latest term that had a leader, as far as is known here.
    last_led_term: u64,
    /// Who had answered this leader when it counted last whether a quorum does.
    recently_active: Vec<u64>,
    /// How many messages may be on their way to a peer that keeps up.
    in_flight_max: usize,
}

/// How many ticks lie between replicas that stand for election because the leader is gone: the first one
/// has asked for votes, and saved its own, before the second one stands.
const STAGGER_TICKS: u64 = 2;
/// Who has taken no message for so many election times takes it that another one leads.
const STALL_TIMEOUTS: u64 = 5;
/// With each term that passes without a leader all wait twice as long before they stand again, at most two to this power times as
/// long. Votes are saved before they are given: nobody would be elected where that takes longer than an election.
const DOUBLINGS_MAX: u64 = 4;

/// Where election time-outs come from: the same for the same seed, term and role, and different for
/// candidates whose votes were split.
fn timeout_jitter(seed: u64, term: u64, role: StateRole) -> u64 {
    let role = match role {
        StateRole::Follower => 0,
        StateRole::PreCandidate => 1,
        StateRole::Candidate => 2,
        StateRole::Leader => 3,
    };
    let mut mixed = seed ^ term.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (role << 56);
    for multiplier in [0xbf58_476d_1ce4_e5b9_u64, 0x94d0_49bb_1331_11eb] {
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(multiplier);
    }
    mixed ^ (mixed >> 31)
}

fn to_usize(ticks: u32) -> usize {
    usize::try_from(ticks).expect("a count of ticks fits memory sizes")
}

fn raft_error(error: &raft::Error) -> Error {
    Error::Stopped { reason: format!("the consensus refused what it must take: {error}") }
}

impl Consensus {
    /// Takes up where the replica was: its log, its hard state, and the membership at the applied index.
    pub(crate) fn open(
        options: &Options,
        log: Log,
        hard: &crate::HardState,
        membership: &Membership,
    ) -> Result<Self> {
        let applied = log.db().applied().0;
        let in_flight_max = to_usize(options.in_flight_messages_max);
        let config = Config {
            id: options.id.0,
            election_tick: to_usize(options.election_ticks),
            max_election_tick: to_usize(options.election_ticks) << (DOUBLINGS_MAX + 1),
            heartbeat_tick: to_usize(options.heartbeat_ticks),
            applied,
            max_size_per_msg: u64::from(options.message_len_max),
            // Until it is known that a peer keeps up.
            max_inflight_msgs: in_flight_max.min(CATCHING_UP_MAX),
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };
        // What is applied was committed, and what the log proves; the rest is learnt from a leader.
        let (term, vote) = (hard.term.0, hard.vote.0);
        let commit = log.proven_committed(hard).unwrap_or(applied).max(applied);
        let hard_state = HardState { term, vote, commit, ..HardState::default() };
        let start = RaftState::new(hard_state, conf_state(membership));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let last = log.last();
        let node = RawNode::new(
            &config,
            Store { log, last, start, snapshot_meta: None, wanted: Cell::default() },
            &logger,
        )
        .map_err(|error| Error::InvalidOption { reason: error.to_string() })?;
        let election_ticks = u64::from(options.election_ticks);
        let (id, seed, is_witness) = (options.id.0, options.seed, options.is_witness);
        let mut consensus = Self {
            node,
            id,
            seed,
            election_ticks,
            is_witness,
            suspicion: None,
            stalled_ticks: 0,
            last_led_term: hard.term.0,
            recently_active: Vec::new(),
            in_flight_max,
        };
        consensus.reset_election_timeout();
        Ok(consensus)
    }

    /// After every call into the crate: replaces the election time-out it has drawn.
    fn reset_election_timeout(&mut self) {
        self.run_canaries();
        let raft = &mut self.node.raft;
        let suspicion = self.suspicion.filter(|(term, _)| {
            *term == raft.term && raft.state == StateRole::Follower && !self.is_witness
        });
        let more = match (self.is_witness, suspicion) {
            (true, _) => self.election_ticks - 1,
            (false, Some((_, more))) => more,
            (false, None) => timeout_jitter(self.seed, raft.term, raft.state) % self.election_ticks,
        };
        if raft.leader_id != 0 {
            self.last_led_term = raft.term;
        }
        let doublings = match raft.state {
            StateRole::PreCandidate => 0,
            _ => raft.term.saturating_sub(self.last_led_term + 1).min(DOUBLINGS_MAX),
        };
        let ticks = (self.election_ticks + more) << doublings;
        let ticks = usize::try_from(ticks).expect("ticks are bounded");
        raft.set_randomized_election_timeout(ticks);
    }

    /// The canaries that the crate itself has no place for.
    fn run_canaries(&mut self) {
        let raft = &mut self.node.raft;
        if canary::is_on(canary::OLD_TERM_COMMITTED_BY_COUNTING) && raft.state == StateRole::Leader
        {
            let counted = raft.mut_prs().maximal_committed_index().0;
            let last = raft.raft_log.last_index();
            raft.raft_log.commit_to(counted.min(last));
        }
        let is_candidate = matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate);
        let is_persisted = raft.raft_log.persisted == raft.raft_log.last_index();
        if canary::is_on(canary::ELECTION_BY_HALF) && is_candidate && is_persisted {
            let (granted, _, _) = raft.prs().tally_votes();
            let voters: Vec<u64> = raft.prs().conf().voters().ids().iter().collect();
            if 2 * granted + 1 >= voters.len() {
                voters.into_iter().for_each(|id| raft.mut_prs().record_vote(id, true));
                let is_pre = raft.state == StateRole::PreCandidate;
                let term = raft.term + u64::from(is_pre);
                let mut raw = Raw { from: self.id, to: self.id, term, ..Raw::default() };
                raw.set_msg_type(match is_pre {
                    true => MessageType::MsgRequestPreVoteResponse,
                    false => MessageType::MsgRequestVoteResponse,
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

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        let leader = self.node.raft.leader_id;
        (leader != 0).then_some(ReplicaId(leader))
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

    /// Whether an entry of this leader's own term is committed: what was committed before is, too.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.node.raft.commit_to_current_term()
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.node.raft.lead_transferee.is_some()
    }

    /// Whether this replica alone decides.
    pub(crate) fn is_sole_voter(&self) -> bool {
        let voters = self.node.raft.prs().conf().voters();
        voters.ids().iter().eq([self.id])
    }

    pub(crate) fn tick(&mut self, may_campaign: bool) {
        self.stalled_ticks = 0;
        // Who does not stand comes to the end of its patience, so that it votes for another, and stays there
        // without a leader.
        let raft = &mut self.node.raft;
        if !may_campaign && raft.election_elapsed + 1 >= raft.randomized_election_timeout() {
            raft.leader_id = 0;
            return;
        }
        self.update_peers();
        self.node.tick();
        self.reset_election_timeout();
    }

    /// A tick has passed in which the log took nothing, and so no message was taken. In time there may be a leader of whom this
    /// replica cannot hear: then it neither leads nor follows, and whoever waits for its leader is told.
    pub(crate) fn tick_stalled(&mut self) {
        self.stalled_ticks += 1;
        if self.stalled_ticks == STALL_TIMEOUTS * self.election_ticks && !self.is_sole_voter() {
            self.step_down();
        }
    }

    pub(crate) fn campaign(&mut self) {
        // Refused only where it is not allowed, and then nothing has changed.
        let _ = self.node.campaign();
        self.reset_election_timeout();
    }

    pub(crate) fn transfer(&mut self, to: ReplicaId) {
        self.node.transfer_leader(to.0);
        self.reset_election_timeout();
    }

    pub(crate) fn report_unreachable(&mut self, id: ReplicaId) {
        self.node.report_unreachable(id.0);
        self.reset_election_timeout();
    }

    /// The leader is believed to be gone: others may be voted for, and soon this replica stands itself. One
    /// after the other, in the order of their names, so that they do not take each other's votes. If
    /// most replicas hear the leader they give no votes, and nothing has happened.
    pub(crate) fn suspect_leader(&mut self) {
        let leader = self.node.raft.leader_id;
        let voters = self.progress().into_iter().filter(|peer| peer.votes);
        let before = voters.filter(|peer| peer.id.0 != leader && peer.id.0 < self.id).count();
        let more = STAGGER_TICKS * (1 + u64::try_from(before).expect("members are few"));
        self.suspicion = Some((self.node.raft.term, more.min(self.election_ticks - 1)));
        self.node.raft.election_elapsed =
            usize::try_from(self.election_ticks).expect("ticks are bounded");
        self.reset_election_timeout();
    }

    /// Gives the leadership up, or the leader.
    pub(crate) fn step_down(&mut self) {
        let term = self.node.raft.term;
        self.node.raft.become_follower(term, 0);
        self.reset_election_timeout();
    }

    /// Asks up to where a read has to wait.
    pub(crate) fn request_read_index(&mut self, context: Vec<u8>) {
        self.node.read_index(context);
        self.reset_election_timeout();
    }

    /// How many reads wait for a quorum.
    pub(crate) fn pending_reads(&self) -> usize {
        self.node.raft.pending_read_count()
    }

    /// Takes a message that was validated.
    pub(crate) fn receive(&mut self, from: ReplicaId, message: Message) -> Result<()> {
        if self.leader() == Some(from) {
            // It is not gone.
            self.suspicion = None;
        }
        let Some(mut raw) = self.decode(from, message) else { return Ok(()) };
        if canary::is_on(canary::PREVIOUS_TERM_NOT_CHECKED)
            && raw.get_msg_type() == MessageType::MsgAppend
        {
            raw.log_term = self.log().term(raw.index).unwrap_or(raw.log_term);
        }
        let result = self.node.step(raw);
        self.reset_election_timeout();
        match result {
            // Answers of peers that are members no more, and what came too late.
            Ok(()) | Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => Ok(()),
            Err(error) => Err(raft_error(&error)),
        }
    }

    /// Proposes entries that stand at the log's end already. It must be a leader, and free to propose.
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
        let (ours, theirs) = (self.log().last(), self.node.raft.raft_log.last_index());
        assert_eq!(ours, theirs, "what is proposed stands in the log at the same index");
        Ok(())
    }

    /// What is to be done, if anything is.
    pub(crate) fn next_ready(&mut self) -> Option<Ready> {
        if !self.node.has_ready() {
            return None;
        }
        let mut inner = self.node.ready();
        let log = &self.node.store().log;
        let new =
            |entry: &&Entry| entry.index > log.last() || log.term(entry.index) != Some(entry.term);
        let known = inner.entries().iter().position(|entry| new(&entry));
        let fresh = known.map_or(&[][..], |at| &inner.entries()[at..]);
        let first = fresh.first().map_or(0, |entry| entry.index);
        let payload = |entry: &Entry| match entry.data.is_empty() {
            true => generated_entry(entry),
            false => entry.data.clone(),
        };
        let entries = fresh.iter().map(payload).collect();
        let term_and_vote = inner.hs().map(|hard| (Term(hard.term), ReplicaId(hard.vote)));
        let committed = inner.committed_entries().last().map(|entry| Index(entry.index));
        let read = |state: raft::ReadState| (Index(state.index), state.request_ctx);
        let reads = inner.take_read_states().into_iter().map(read).collect();
        let sends_now = inner.persisted_messages().is_empty();
        let number = inner.number();
        let snapshot = inner.snapshot().get_metadata().index;
        let snapshot = (snapshot > 0).then_some(Index(snapshot));
        Some(Ready {
            inner,
            number,
            term_and_vote,
            first,
            entries,
            sends_now,
            snapshot,
            committed,
            reads,
        })
    }

    /// The hard state is saved and the entries stand in the log, durable or not: the rest of the
    /// `Ready` is the replica's. Returns its messages.
    pub(crate) fn finish_ready(&mut self, mut ready: Ready) -> Vec<(ReplicaId, Message)> {
        let mut raw = ready.inner.take_messages();
        raw.extend(ready.inner.take_persisted_messages());
        let messages = raw.into_iter().filter_map(|message| self.encode(message)).collect();
        let store = self.node.mut_store();
        store.last = store.log.last();
        self.node.advance_append_async(ready.inner);
        self.reset_election_timeout();
        messages
    }

    /// Everything up to the `Ready` of this number is durable.
    pub(crate) fn report_persisted(&mut self, number: u64) {
        self.node.on_persist_ready(number);
        self.reset_election_timeout();
    }

    /// A snapshot is complete here. The consensus takes it, or has no use for it any more.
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

    /// A peer has installed a snapshot, or has not.
    pub(crate) fn report_snapshot(&mut self, id: ReplicaId, installed: bool) {
        let status = if installed { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(id.0, status);
        self.reset_election_timeout();
    }

    /// The peer that wants a snapshot newer than the one that is known.
    pub(crate) fn take_snapshot_wanted(&self) -> Option<ReplicaId> {
        self.node.store().wanted.take()
    }

    pub(crate) fn set_snapshot_meta(&mut self, snapshot_meta: SnapshotMeta) {
        self.node.mut_store().snapshot_meta = Some(snapshot_meta);
    }

    /// Up to where the consensus knows that entries are applied.
    pub(crate) fn applied(&self) -> Index {
        Index(self.node.raft.raft_log.applied())
    }

    /// Everything up to this index is applied.
    pub(crate) fn report_applied(&mut self, index: Index) {
        self.node.mut_store().log.applied(index.0);
        let last = self.node.raft.raft_log.last_index();
        self.node.advance_apply_to(index.0);
        if self.node.raft.raft_log.last_index() > last {
            // The entry that leaves a joint membership: the crate sends it with the next heartbeat only.
            self.node.raft.bcast_append();
        }
        self.reset_election_timeout();
    }
}
