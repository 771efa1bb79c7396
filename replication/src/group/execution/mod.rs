//! Executes requests once, on the leader, and logs their effects.
//!
//! A group whose [`Application`](super::Application) has an [`Executor`] does not log proposals. It
//! queues them, and the executor works through the queue in batches called *rounds*. The changes of
//! a round become one log entry. Once that is committed, every replica *installs* it, which means
//! that it applies the changes without executing the requests again. The next round starts while
//! earlier ones are still being replicated, and sees their uncommitted changes.
//!
//! With an `Executor::trigger`, this holds only from the first request of a term that needs the
//! executor. Earlier proposals are logged unchanged.
//!
//! ```text
//! submit --> queue --run--> Round --accept--> held --+-- its entry is installed ----+--> replies
//!              ^              |                      +-- or: leadership is confirmed +
//!              +---- Load ----+  a request that needs the disk
//! ```
//!
//! 1. `submit` queues a proposal.
//! 2. `run` executes queued proposals for up to 1 ms, and passes the `Round` to the driver. A
//!    proposal whose data is not in memory is *parked*: it leaves the queue until a `Load` has read
//!    the data on another thread.
//! 3. `accept` *holds* the replies of the round, and tells the driver to append its entry. If the
//!    round has changed nothing, it has no entry, and the driver confirms instead that this node is
//!    still the leader, as for a linearizable read.
//! 4. The round is *settled* once the outcome of step 3 is known, whether success or failure.
//! 5. Its replies are *released* to the proposers once it and all earlier rounds are settled.
//!
//! # Uncommitted changes
//!
//! These rules keep clients from seeing changes that are never committed. The labels refer to
//! `docs/internals/invariants.md`.
//!
//! - The executor runs only while this node leads, once an entry of its term is installed. Its
//!   rounds are appended only in that term (X2).
//! - If a round is not appended, all later ones are dropped too, because they have read its
//!   changes. The executor waits until the earlier ones are settled, and then starts again from the
//!   committed state (X3).
//! - Replies are released in the order of their rounds. A round without changes needs a
//!   confirmation that this node still led after the round had run (X5).
//!
//! If the executor stops in the middle of a proposal, no later round resumes it. The remaining
//! requests are refused as [`Refusal::Deferred`], and the proposer submits them again.
//!
//! # Special rounds
//!
//! A round that is too large for one entry first writes *parts*: entries with changes that stay
//! invisible until the round's final entry. Each part goes to the driver as a `Round` without
//! replies, so it counts toward the same memory limit. The round is *open* in the meantime.
//!
//! A round without changes can have a *broadcast*: bytes for every replica that are not logged,
//! such as pub/sub messages. The broadcast is sent when the round's replies are released. No round
//! starts until then, so no later entry overtakes it. A replica drops a broadcast that arrives
//! after a later one, as that of a deposed leader can.
//!
//! Instead of producing replies, an executor can *rewrite* a proposal into [one entry for each
//! request](Progress::entries). That proposal is a round by itself, and gets its replies from the
//! state machine when the entries are applied. The library does this to replace each user-defined
//! command by its result, while each request keeps its own log position.
//!
//! A round that has stalled (see `takeover`) is *abandoned*: its proposal is refused at once, and its
//! result is dropped if it ever ends.
//!
//! This module has no threads and reads no clock. A driver calls [`Execution::run`], on any thread.

pub(super) mod broadcasts;
pub(super) mod machine;
pub(super) mod round;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_disk::canary;
use strandline_engine::{Engine, Index, Result, View};

use self::round::ForwardedReply;
use super::proposals::lock;
use super::{
    Completion, CompletionSink, ExecutorHealth, Failure, GroupTime, LogId, NodeId, Now,
    PeerMessage, Proposal, Refusal, ReplyBuffer, Tag, Waiter,
};

/// A round takes no further proposal after this many microseconds.
const ROUND_US_MAX: u64 = 1_000;

/// No round starts while entries and replies of this many bytes wait for their commit.
const HELD_LEN_MAX: usize = 64 << 20;

/// The executor counts as busy once a round has run for this many microseconds. While it is busy,
/// proposers are told to keep waiting instead of timing out.
const BUSY_AFTER_US: u64 = super::waiting::SLOW_AFTER_US;

/// Queued proposals are refused once a round has run for this many microseconds. It is the default
/// of `busy-reply-threshold` in Redis.
const REFUSE_AFTER_US: u64 = 5_000_000;

/// A proposal is parked at most this many times. After that it reads from the disk inside the
/// round, so it cannot starve if its data keeps being evicted from the cache.
const PARKINGS_MAX: u32 = 3;

/// An entry of this many bytes makes the executor count as busy while it is installed, but for no
/// longer than [`INSTALL_US_MAX`], so that proposers still notice a hung disk.
const SLOW_ENTRY_LEN: usize = 1 << 20;
const INSTALL_US_MAX: u64 = 60_000_000;

/// A value that `Pipeline::generation` never reaches.
const INVALID_GENERATION: u64 = u64::MAX;

/// Receives the broadcasts of a group on one of its replicas. It must not block.
pub type Listener = Box<dyn Fn(&[u8]) + Send + Sync>;

/// Executes requests against the committed state plus its own uncommitted changes.
///
/// Unlike an [`Application`](super::Application), it need not be deterministic.
pub trait Executor: Send {
    /// Returns a function that tells whether a request needs the executor, or `None` if all
    /// requests do. In each term, the leader logs proposals unchanged until the first request that
    /// needs the executor, and passes all later ones to the executor. This is called once.
    fn trigger(&self) -> Option<fn(&[u8]) -> bool> {
        None
    }

    /// Returns the state through which the executor shows its progress and reports that it cannot
    /// run commands, if another node should then take over. It needs a [`trigger`](Self::trigger).
    /// This is called once.
    fn health(&self) -> Option<Arc<ExecutorHealth>> {
        None
    }

    /// Forgets all uncommitted changes. The outcome of every round that was appended is known by
    /// now, so the committed state is complete.
    ///
    /// If the restart is within one term, `first_dropped` is the serial number of the first round
    /// whose replies were refused. It is `None` in a new term.
    fn restart(&mut self, first_dropped: Option<u64>);

    /// Forgets the state, such as blocked requests, of the clients of a node that has probably
    /// failed.
    fn forget(&mut self, _node: NodeId) {}

    /// Called before each round to say whether the executor must refuse requests that add data.
    /// Otherwise the log would refuse the whole round, including deletions that free space.
    fn set_disk_full(&mut self, _is_full: bool) {}

    /// Called before each round with its term, and with the serial number of the last round that is
    /// known to be in the committed state.
    fn set_progress(&mut self, _term: u64, _installed: u64) {}

    /// Starts the round with this serial number, and returns the committed state that it reads.
    ///
    /// # Errors
    ///
    /// A storage error. It drops the round, as does an error of [`execute`](Self::execute).
    fn begin_round(&mut self, db: &Engine, serial: u64, time_ms: u64) -> Result<View>;

    /// Executes the first requests of a proposal, and appends their replies. It must execute at
    /// least one, unless it returns a [`load`](Progress::load).
    ///
    /// # Errors
    ///
    /// A storage error.
    fn execute(&mut self, view: &View, work: Work<'_>, reply: ReplyBuffer<'_>) -> Result<Progress>;

    /// Whether the round is so large that it must end.
    fn is_full(&self) -> bool {
        false
    }

    /// If the round is too large for one entry, appends a command to `entry` and returns true. The
    /// command holds some of the round's changes, in a form that readers cannot see yet. This is
    /// called until it returns false, before `end_round`.
    fn write_part(&mut self, _entry: &mut Vec<u8>) -> bool {
        false
    }

    /// If the effects of the round need not be logged, removes and returns them. The round then
    /// ends without changes, and each replica's [`listener`](Self::listener) gets the bytes at most
    /// once.
    fn take_broadcast(&mut self) -> Option<Vec<u8>> {
        None
    }

    /// Returns the function that receives broadcasts on this replica. It is called once.
    fn listener(&self) -> Listener {
        Box::new(|_| {})
    }

    /// Ends the round. If it has changes, appends the command that installs them to `entry` and
    /// returns true.
    fn end_round(&mut self, _entry: &mut Vec<u8>) -> bool {
        false
    }

    /// Returns the bytes of memory that the round which has just ended occupies in addition to its
    /// entry and its replies. They count toward the limit of `held_len_max`.
    fn take_unlogged_len(&mut self) -> usize {
        0
    }

    /// Whether the executor needs a round even if no proposal is queued.
    fn has_work(&self) -> bool {
        false
    }

    /// Returns the bytes of entries and replies that may wait for their commit before no further
    /// round starts. It is asked after each round, and can only lower the group's own limit. With
    /// 1, the next round starts only once all earlier ones are settled.
    fn held_len_max(&self) -> usize {
        usize::MAX
    }

    /// Whether the executor keeps so much memory from earlier rounds that
    /// [`free_memory`](Self::free_memory) must be called if no further round follows.
    fn holds_memory(&self) -> bool {
        false
    }

    /// Frees the memory of earlier rounds. If `db` is `Some`, all of them are installed in it. If
    /// it is `None`, the executor will be [restarted](Self::restart) before its next round.
    fn free_memory(&mut self, _db: Option<&Engine>) {}

    /// Whether a request takes so little time that an event loop may execute it.
    fn is_brief(&self, request: &[u8]) -> bool;

    /// Returns a function that tells whether a request is *patient*. While a round runs for too
    /// long, queued requests are refused, but patient ones keep their place, because later requests
    /// must not overtake them. An example is the request that withdraws a blocked client. This is
    /// called once.
    fn patience_check(&self) -> fn(&[u8]) -> bool {
        |_| false
    }
}

/// The proposal that an [`Executor`] is to execute.
#[derive(Clone, Copy, Debug)]
pub struct Work<'a> {
    /// The requests. Each starts with an entry header.
    pub requests: &'a [Vec<u8>],
    /// The node that forwarded them, or `None` for this one.
    pub origin: Option<NodeId>,
    /// The group's time in Unix milliseconds.
    pub time_ms: u64,
    /// Whether the first request must read from the disk now instead of returning a
    /// `Progress::load`, because the proposal has been parked too often.
    pub must_wait: bool,
}

/// How far an [`Executor`] got with a proposal.
#[derive(Default)]
pub struct Progress {
    /// The number of requests that it executed.
    pub executed: usize,
    /// Whether they changed anything.
    pub has_written: bool,
    /// Reads the data that the next request needs into memory. It may block.
    pub load: Option<LoadJob>,
    /// Empty unless the executor rewrites the proposal, and otherwise one log entry for each
    /// request. Each entry must keep the seed from the header of its request, because a follower
    /// recognizes a proposal that it has forwarded by that seed.
    pub entries: Vec<Vec<u8>>,
}

type LoadJob = Box<dyn FnOnce(&Engine) + Send>;

/// A proposal that waits for the executor.
#[derive(Debug)]
struct Queued {
    proposal: Proposal,
    /// The node that forwarded the proposal, or `None` for this one.
    origin: Option<NodeId>,
    /// How often the proposal has left the queue to wait for a `Load`.
    parkings: u32,
    /// The value of `Pipeline::losses` when the proposal was first queued. A change shows that some
    /// node has failed while the proposal was parked.
    losses: Option<u64>,
}

/// A proposal whose replies are written but not released.
#[derive(Debug)]
struct Answered {
    waiter: Waiter,
    /// The number of requests that were executed, counted from the first.
    executed: u64,
    /// Whether those are all the requests of the proposal.
    is_complete: bool,
    has_written: bool,
    is_forwarded: bool,
    replies: Replies,
}

/// Where the replies to a proposal come from.
#[derive(Debug)]
enum Replies {
    /// The executor has written them.
    Executed,
    /// The proposal was rewritten, and its entries have no outcome yet.
    Awaited,
    /// The proposal was rewritten, and this is the outcome of its entries. A new leader may have
    /// kept only a prefix of them.
    Applied(Completion),
}

impl Answered {
    /// A proposal that receives the error which has ended its round.
    fn failed(waiter: Waiter) -> Self {
        Self {
            waiter,
            executed: 0,
            is_complete: false,
            has_written: true,
            is_forwarded: false,
            replies: Replies::Executed,
        }
    }

    /// Completes the proposal, given the outcome of its round.
    fn complete(mut self, outcome: &Outcome) {
        if let Replies::Applied(Completion { replies, executed, last, failure, .. }) = self.replies
        {
            return Waiter { replies, ..self.waiter }.complete(executed, last, failure);
        }

        let failure = match outcome {
            Ok(last) => {
                let rest = (!self.is_complete).then_some(Failure::Refused(Refusal::Deferred));
                return self.waiter.complete(self.executed, *last, rest);
            }
            // A reason such as a full disk concerns only the proposals that wrote. The others get
            // `Overwritten`, which tells their proposers to try again.
            Err(Failure::Refused(_)) if !self.has_written => Failure::Refused(Refusal::Overwritten),
            Err(failure) => failure.clone(),
        };
        self.waiter.replies.clear();
        self.waiter.fail(failure);
    }
}

/// The fate of a round: its last entry, or why it has no replies. The index is 0 if the round has
/// no entry.
type Outcome = std::result::Result<LogId, Failure>;

/// A round that has run. The driver must pass rounds to [`Execution::accept`] in order.
#[derive(Debug)]
pub struct Round {
    /// Counts the rounds and parts of this process, from 1.
    serial: u64,
    /// The serial number under which the requests ran. It is lower than `serial` if parts of this
    /// round have taken serial numbers since.
    first_serial: u64,
    /// The value of `Pipeline::generation` when the round began. The round is dropped if that has
    /// changed.
    generation: u64,
    /// The index of the committed state that the round has read.
    base: Index,
    /// The entries, or the error that ended the round. Only a rewritten proposal has several.
    entries: Result<Vec<Vec<u8>>>,
    answers: Vec<Answered>,
    /// The bytes of the entry and of the replies.
    len: usize,
}

impl Round {
    /// The entries that the round adds to the log.
    pub fn entries(&self) -> &[Vec<u8>] {
        self.entries.as_deref().unwrap_or_default()
    }

    /// The bytes of those entries.
    pub fn entries_len(&self) -> usize {
        self.entries().iter().map(Vec::len).sum()
    }
}

/// The round that occupies the executor.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunningRound {
    pub(super) serial: u64,
    /// Its start on the steady clock.
    pub(super) since_us: u64,
    /// Whether it has made no progress for so long that it may be hung.
    pub(super) is_suspect: bool,
    pub(super) is_abandoned: bool,
}

/// The driver's next step for a round that was accepted.
#[derive(Debug)]
pub enum Accepted {
    /// Append `entries` and register `waiter` for them, or else fail `waiter`.
    Append {
        /// The entries.
        entries: Vec<Vec<u8>>,
        /// The index of the committed state that the round has read.
        base: Index,
        /// Rounds with the same generation have read the changes of the earlier ones among them.
        generation: u64,
        /// Releases the replies of the round.
        waiter: Waiter,
    },
    /// Confirm that this node leads, and call [`Execution::confirm`] with this serial number.
    Confirm(u64),
}

/// A read from the disk that a request needs. The driver runs it on a thread that may block.
pub struct Load {
    job: LoadJob,
    db: Engine,
    /// The proposal that waits for it, and its term.
    parked: Option<(Queued, u64)>,
    execution: Arc<Execution>,
}

impl Load {
    /// Reads the data, and queues the parked proposal again.
    pub fn run(self) {
        (self.job)(&self.db);
        if let Some((queued, term)) = self.parked {
            self.execution.enqueue(queued, term);
            self.execution.wake();
        }
    }
}

impl std::fmt::Debug for Load {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Load").field("parked", &self.parked).finish_non_exhaustive()
    }
}

/// An accepted round whose replies are not released yet.
#[derive(Debug)]
struct Held {
    serial: u64,
    /// The first round whose replies this one holds. `accept` merges earlier unconfirmed rounds
    /// into a round that has an entry.
    first_serial: u64,
    has_entry: bool,
    /// `None` until the round is settled.
    outcome: Option<Outcome>,
    answers: Vec<Answered>,
    /// The bytes that the round counts in `Pipeline::held_len`.
    len: usize,
}

impl Held {
    fn is_unconfirmed(&self) -> bool {
        !self.has_entry && self.outcome.is_none()
    }
}

/// Replies that are ready to be sent. They are sent only after the pipeline has been unlocked,
/// because a sink may lock it again.
type Released = Vec<(Vec<Answered>, Outcome)>;

/// The state of all proposals and rounds between `submit` and the release of their replies.
#[derive(Debug, Default)]
struct Pipeline {
    /// The term in which this node leads, or `None` if it does not.
    term: Option<u64>,
    /// The term of the last entry that is installed.
    installed_term: u64,
    /// Increases whenever the executor's uncommitted state becomes invalid, because a round has
    /// failed or the leadership has changed. Rounds of an older generation are not appended.
    generation: u64,
    /// The reason for the last increase. The proposals of the dropped rounds receive it.
    refusal: Option<Refusal>,
    /// The first round that was dropped since the executor was restarted.
    first_dropped: Option<u64>,
    /// The term and the generation in which the executor was last restarted. If either is outdated,
    /// the executor must be restarted before its next round.
    started: Option<(u64, u64)>,
    queue: VecDeque<Queued>,
    /// The round whose parts are being written.
    open: Option<Round>,
    /// The nodes that the executor must be told to forget before its next round.
    lost_nodes: Vec<NodeId>,
    /// Counts the suspected failures of any node, which are the calls of `Execution::forget`.
    losses: u64,
    executor_has_work: bool,
    executor_holds_memory: bool,
    last_serial: u64,
    /// The last round that was released without a failure.
    installed_serial: u64,
    running: Option<RunningRound>,
    /// A duplicate of the waiter of the proposal that is being executed, if the executor can stall.
    /// The thread that takes it completes the proposal.
    running_waiter: Option<Waiter>,
    held: VecDeque<Held>,
    /// The bytes of all rounds that have run and are not released.
    held_len: usize,
    /// The executor's limit for `held_len`, once a round has run.
    held_len_max: Option<usize>,
    /// Whether a round has a broadcast that was neither sent nor dropped.
    has_broadcast: bool,
    /// The broadcasts that the driver has yet to send to the followers.
    outbox: Vec<PeerMessage>,
    /// Whether a slow entry is being installed, and when that was first noticed.
    is_installing: bool,
    installing_since_us: Option<u64>,
}

impl Pipeline {
    /// Returns the term if a round can start and has something to do.
    fn runnable_term(&self) -> Option<u64> {
        let term = self.term?;
        let has_work = !self.queue.is_empty()
            || !self.lost_nodes.is_empty()
            || self.executor_has_work
            || self.open.is_some();
        // A restart reads the committed state, which is complete only when no entry of an earlier
        // term and no round of this executor can still be installed.
        let is_settled = self.installed_term >= term && self.held_len == 0;
        let can_start = self.started == Some((term, self.generation))
            || is_settled
            || canary!("group/executor-starts-early");
        let has_room =
            self.held_len < self.held_len_max.unwrap_or(HELD_LEN_MAX) && !self.has_broadcast;
        (has_work && can_start && has_room).then_some(term)
    }

    /// Moves the queued proposals of one node behind all others. Doing this after each proposal
    /// makes the nodes take turns. The sort is stable, so each node keeps its own order.
    fn let_others_go_first(&mut self, origin: Option<NodeId>) {
        self.queue.make_contiguous().sort_by_key(|queued| queued.origin == origin);
    }

    /// Returns the start of the running round, unless that was abandoned.
    fn running_since_us(&self) -> Option<u64> {
        self.running.filter(|round| !round.is_abandoned).map(|round| round.since_us)
    }

    /// Whether the next round would continue from the executor's uncommitted state.
    fn is_executor_current(&self) -> bool {
        self.term.is_some_and(|term| self.started == Some((term, self.generation)))
    }

    /// Whether the executor holds memory that no round needs. Other groups may be waiting for it.
    fn can_free_memory(&self) -> bool {
        self.executor_holds_memory
            && self.open.is_none()
            && (self.held_len == 0 || !self.is_executor_current())
    }

    /// Drops the round `serial` and all later ones. None of them may have been appended.
    fn drop_from(&mut self, serial: u64, refusal: &Refusal) {
        if !canary!("group/round-kept-after-refusal") {
            self.generation += 1;
        }
        self.refusal = Some(refusal.clone());
        self.note_dropped(serial);
        for held in self.held.iter_mut().filter(|held| held.serial >= serial) {
            held.outcome = Some(Err(Failure::Refused(refusal.clone())));
        }
    }

    fn note_dropped(&mut self, serial: u64) {
        self.first_dropped = Some(self.first_dropped.map_or(serial, |first| first.min(serial)));
    }

    /// Drops the open round if the generation has changed since it began.
    fn drop_stale_round(&mut self) -> Released {
        let generation = self.generation;
        let Some(open) = self.open.take_if(|open| open.generation != generation) else {
            return Released::new();
        };
        self.note_dropped(open.first_serial);
        let refusal = self.refusal.clone().unwrap_or(Refusal::Overwritten);
        vec![(open.answers, Err(Failure::Refused(refusal)))]
    }

    /// Removes the settled rounds at the front of `held`, and returns their replies.
    fn release(&mut self) -> Released {
        let mut released = self.drop_stale_round();
        while let Some(held) = self.held.pop_front_if(|held| held.outcome.is_some()) {
            let outcome = held.outcome.expect("the round is settled");
            self.held_len -= held.len;
            if outcome.is_ok() {
                self.installed_serial = held.serial;
            }

            // The next round has read the changes of the failed one, so its replies are invalid
            // too, even if it was confirmed. If it has an entry, it is left alone, because only the
            // log can tell whether that entry is committed.
            if let Err(failure) = &outcome
                && let Some(next) = self.held.front_mut().filter(|next| !next.has_entry)
            {
                next.outcome = Some(Err(failure.clone()));
            }
            released.push((held.answers, outcome));
        }
        self.assert_invariants();
        released
    }

    /// Asserts the rules on uncommitted changes at the top of this file. See X2, X3, X5 and X7 in
    /// `docs/internals/invariants.md`.
    fn assert_invariants(&self) {
        if let Some((term, _)) = self.started {
            assert!(
                term <= self.installed_term,
                "the executor has started before an entry of term {term} is installed"
            );
        }
        if self.term.is_none() {
            assert!(self.queue.is_empty(), "only a leader queues proposals");
            assert!(
                !self.held.iter().any(Held::is_unconfirmed),
                "only a leader waits for the confirmation of a round"
            );
        }
        assert!(
            self.held.front().is_none_or(|held| held.outcome.is_none()),
            "the oldest round is released as soon as it is settled"
        );

        debug_assert!(
            self.held.iter().is_sorted_by(|earlier, later| earlier.serial < later.serial),
            "rounds are held in the order in which they ran"
        );
        debug_assert!(
            self.held.iter().map(|held| held.len).sum::<usize>() <= self.held_len,
            "every held round counts toward the limit"
        );
    }
}

/// The queue, the executor and the held replies of one group.
pub struct Execution {
    /// Locked from the start of a round until `emit` has received it, so the driver gets the rounds
    /// in order.
    executor: Mutex<Box<dyn Executor>>,
    pipeline: Mutex<Pipeline>,
    time: Arc<GroupTime>,
    listener: Listener,
    /// The term and the serial number of the last broadcast. Locked while the listener runs.
    last_broadcast: Mutex<(u64, u64)>,
    /// See [`Executor::patience_check`].
    is_patient: fn(&[u8]) -> bool,
    /// See `Executor::trigger`.
    trigger: Option<fn(&[u8]) -> bool>,
    /// See `Executor::health`.
    health: Option<Arc<ExecutorHealth>>,
    wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// When the leader's executor was last known to be busy, on the steady clock.
    busy_us: AtomicU64,
    /// Whether so many followers have a full disk that no quorum can accept more data.
    is_quorum_full: AtomicBool,
}

impl Execution {
    pub(super) fn new(executor: Box<dyn Executor>, time: Arc<GroupTime>) -> Self {
        Self {
            listener: executor.listener(),
            last_broadcast: Mutex::default(),
            is_patient: executor.patience_check(),
            trigger: executor.trigger(),
            health: executor.health(),
            executor: Mutex::new(executor),
            pipeline: Mutex::default(),
            time,
            wake: OnceLock::new(),
            busy_us: AtomicU64::new(0),
            is_quorum_full: AtomicBool::new(false),
        }
    }

    /// See [`Executor::trigger`].
    pub fn trigger(&self) -> Option<fn(&[u8]) -> bool> {
        self.trigger
    }

    /// See [`Executor::health`].
    pub fn health(&self) -> Option<&Arc<ExecutorHealth>> {
        self.health.as_ref()
    }

    /// Whether a round occupies the executor.
    pub fn is_running(&self) -> bool {
        self.running().is_some()
    }

    /// Whether that round has stalled, and may never end.
    pub fn is_stalled(&self) -> bool {
        self.running().is_some_and(|round| round.is_abandoned)
    }

    pub(super) fn running(&self) -> Option<RunningRound> {
        lock(&self.pipeline).running
    }

    /// Notes that the round `serial` may be hung, if it is still running.
    pub(super) fn suspect(&self, serial: u64) {
        if let Some(round) = &mut lock(&self.pipeline).running {
            round.is_suspect |= round.serial == serial;
        }
    }

    /// Gives up the round `serial` and the queued proposals. Returns false if that round has ended.
    pub(super) fn abandon(&self, serial: u64) -> bool {
        let mut pipeline = lock(&self.pipeline);
        let Some(round) = pipeline.running.as_mut().filter(|round| round.serial == serial) else {
            return false;
        };
        round.is_abandoned = true;

        // A refusal promises that the proposal has no effect. The round must therefore be dropped,
        // even if it ends while this node still leads.
        if !canary!("group/abandoned-round-appended") {
            pipeline.drop_from(serial, &Refusal::NoLeader);
        }
        let waiter = pipeline.running_waiter.take();
        let queue = std::mem::take(&mut pipeline.queue);
        drop(pipeline);

        if let Some(waiter) = waiter {
            waiter.fail(Failure::Refused(Refusal::Stalled));
        }
        refuse(queue, &Refusal::NoLeader);
        true
    }

    /// Makes the executor start again from the committed state, because entries have been logged
    /// without it. No round with an entry may be outstanding.
    pub(super) fn invalidate(&self) {
        lock(&self.pipeline).generation += 1;
    }

    /// Sets the function that makes the driver call [`run`](Self::run). It must not block.
    pub fn set_waker(&self, wake: impl Fn() + Send + Sync + 'static) {
        let _ = self.wake.set(Box::new(wake));
    }

    /// Whether [`run`](Self::run) would start a round or free memory.
    pub fn is_runnable(&self) -> bool {
        let pipeline = lock(&self.pipeline);
        pipeline.runnable_term().is_some() || pipeline.can_free_memory()
    }

    /// Calls the waker if [`run`](Self::run) has something to do.
    pub fn wake(&self) {
        if let Some(wake) = self.wake.get()
            && self.is_runnable()
        {
            wake();
        }
    }

    /// Sets the term in which this node leads, or `None` if it does not. On a change, the proposals
    /// that are not in the log are refused for `reason`.
    pub fn lead(&self, term: Option<u64>, reason: &Refusal) {
        let mut pipeline = lock(&self.pipeline);
        if pipeline.term == term {
            return;
        }
        pipeline.term = term;
        pipeline.executor_has_work = false;
        pipeline.lost_nodes.clear();
        if !canary!("group/round-appended-in-later-term") {
            pipeline.generation += 1;
        }
        pipeline.refusal = Some(reason.clone());

        // Rounds without an entry fail now, because a confirmation that arrives later would be that
        // of another leader. Rounds with an entry keep waiting, because the next leader may still
        // commit them.
        for held in pipeline.held.iter_mut().filter(|held| !held.has_entry) {
            held.outcome.get_or_insert(Err(Failure::Refused(reason.clone())));
        }
        let running_waiter = pipeline.running_waiter.take();
        let is_suspect = pipeline.running.is_some_and(|round| round.is_suspect);
        let queue = std::mem::take(&mut pipeline.queue);
        let released = pipeline.release();
        let can_free_memory = pipeline.can_free_memory();
        drop(pipeline);

        // The running round will be dropped, so its proposer need not wait until it ends. If it
        // seems to hang, the proposer must know, or it could go on to hang every node.
        if let Some(waiter) = running_waiter {
            waiter.fail(Failure::Refused(if is_suspect {
                Refusal::Stalled
            } else {
                reason.clone()
            }));
        }
        refuse(queue, reason);
        complete(released);
        if can_free_memory {
            self.wake();
        }
    }

    /// Notes that an entry of `term` is installed.
    pub(super) fn installed(&self, term: u64) {
        lock(&self.pipeline).installed_term = term;
        self.wake();
    }

    /// Notes that an entry of `len` bytes is being installed.
    pub(super) fn begin_install(&self, len: usize) {
        if len >= SLOW_ENTRY_LEN {
            lock(&self.pipeline).is_installing = true;
        }
    }

    /// Notes that no entry is being installed.
    pub(super) fn end_install(&self) {
        let mut pipeline = lock(&self.pipeline);
        pipeline.is_installing = false;
        pipeline.installing_since_us = None;
    }

    /// Passes a leader's broadcast to this replica's listener, unless a later one has arrived.
    pub(super) fn receive(&self, term: u64, serial: u64, broadcast: &[u8]) {
        let mut last = lock(&self.last_broadcast);
        if (term, serial) > *last || canary!("group/late-broadcast-delivered") {
            *last = (term, serial);
            (self.listener)(broadcast);
        }
    }

    /// Removes the broadcasts that must be sent to the followers, before any later entry.
    pub(super) fn take_outbox(&self) -> Vec<PeerMessage> {
        std::mem::take(&mut lock(&self.pipeline).outbox)
    }

    /// Queues a proposal, or refuses it unless this node leads in `term`. `origin` is the node that
    /// forwarded it. The caller must then call [`run`](Self::run) or [`wake`](Self::wake).
    pub fn submit(&self, proposal: Proposal, origin: Option<NodeId>, term: u64) {
        self.enqueue(Queued { proposal, origin, parkings: 0, losses: None }, term);
    }

    fn enqueue(&self, mut queued: Queued, term: u64) {
        let mut pipeline = lock(&self.pipeline);
        let losses = *queued.losses.get_or_insert(pipeline.losses);
        let reason = if pipeline.term != Some(term) {
            pipeline.refusal.clone().unwrap_or(Refusal::NoLeader)
        } else if queued.origin.is_some() && losses != pipeline.losses {
            // A node was lost while this proposal was parked, where `forget` could not find it. It
            // may be the proposal's own node, so refuse it as `forget` would have.
            Refusal::NoLeader
        } else {
            return pipeline.queue.push_back(queued);
        };
        drop(pipeline);
        refuse([queued], &reason);
    }

    /// Tells the executor that the clients of `node` are probably gone.
    pub(super) fn forget(&self, node: NodeId) {
        let mut pipeline = lock(&self.pipeline);
        pipeline.losses += 1;
        if pipeline.term.is_some() && !pipeline.lost_nodes.contains(&node) {
            pipeline.lost_nodes.push(node);
        }

        // The node's queued requests would run after the executor has forgotten it. A blocking
        // request such as `BLPOP` would then wait without end, and pop an element that no client
        // receives. If the node is alive, it proposes the requests again.
        let queue = std::mem::take(&mut pipeline.queue);
        let (refused, kept) = queue.into_iter().partition(|queued| queued.origin == Some(node));
        pipeline.queue = kept;
        drop(pipeline);
        refuse(refused, &Refusal::NoLeader);
    }

    /// Notes whether too many followers have a full disk for the data to grow.
    pub(super) fn set_quorum_full(&self, is_full: bool) {
        self.is_quorum_full.store(is_full, Ordering::Relaxed);
    }

    /// Whether a proposal is queued, running or held.
    pub fn has_unfinished(&self) -> bool {
        let pipeline = lock(&self.pipeline);
        !pipeline.queue.is_empty()
            || pipeline.running_since_us().is_some()
            || pipeline.open.is_some()
            || pipeline.held_len > 0
    }

    /// Returns whether the executor is busy with slow work, so that proposers should keep waiting.
    /// That is the case while a round runs for long, a large entry is being installed, or a round
    /// keeps writing parts.
    pub fn check_busy(&self, now_us: u64) -> bool {
        let mut pipeline = lock(&self.pipeline);
        let elapsed_us =
            pipeline.running_since_us().map_or(0, |since| now_us.saturating_sub(since));
        if elapsed_us < BUSY_AFTER_US {
            if pipeline.is_installing {
                let since_us = *pipeline.installing_since_us.get_or_insert(now_us);
                if now_us.saturating_sub(since_us) < INSTALL_US_MAX {
                    self.note_busy(now_us);
                    return true;
                }
            }
            // An open round counts as busy only just after it has written a part. If the disk
            // hangs, no parts follow, and the proposers can time out.
            return pipeline.open.is_some()
                && now_us.saturating_sub(self.busy_us()) < BUSY_AFTER_US;
        }
        self.note_busy(now_us);
        true
    }

    /// Refuses the queued proposals if the current round has run for too long. That calls their
    /// sinks, so the caller must hold no lock that those need.
    pub fn refuse_if_stuck(&self, now_us: u64) {
        let since_us = lock(&self.pipeline).running_since_us();
        if since_us.is_some_and(|since_us| now_us >= since_us + REFUSE_AFTER_US) {
            self.refuse_queued(&Refusal::Busy);
        }
    }

    /// Refuses the proposals that no round has taken yet, unless they are patient.
    pub(super) fn refuse_queued(&self, refusal: &Refusal) {
        let mut pipeline = lock(&self.pipeline);
        let stays = |queued: &Queued| self.is_patient(&queued.proposal);
        let (kept, refused) = std::mem::take(&mut pipeline.queue).into_iter().partition(stays);
        pipeline.queue = kept;
        drop(pipeline);
        refuse(refused, refusal);
    }

    /// Whether all requests of a proposal pass [`Executor::patience_check`].
    pub fn is_patient(&self, proposal: &Proposal) -> bool {
        proposal.entries.iter().all(|request| (self.is_patient)(request))
    }

    fn note_busy(&self, now_us: u64) {
        self.busy_us.fetch_max(now_us, Ordering::Relaxed);
    }

    /// The last time on the steady clock at which the leader's executor was known to be in a long
    /// round or a slow entry was being installed, or 0. A proposer should not give up while that is
    /// recent.
    pub fn busy_us(&self) -> u64 {
        self.busy_us.load(Ordering::Relaxed)
    }

    /// Runs one round if there is work, and returns whether it did. `emit` receives the round and
    /// its loads before another round can start.
    ///
    /// With `is_brief`, the call neither waits for another thread's round nor takes a request that
    /// could be slow. It wakes the driver for those.
    pub fn run(
        self: &Arc<Self>,
        db: &Engine,
        clock: &dyn Fn() -> Now,
        is_brief: bool,
        emit: impl FnOnce(Round, Vec<Load>),
    ) -> bool {
        let executor =
            if is_brief { self.executor.try_lock().ok() } else { Some(lock(&self.executor)) };
        let started = executor.and_then(|mut executor| {
            let now = clock();
            let start = self.start_round(&mut **executor, now, is_brief);
            if start.is_none() && !is_brief {
                self.free_memory(&mut **executor, db);
            }
            Some((executor, now, start?))
        });
        let Some((mut executor, now, (mut round, term))) = started else {
            self.wake();
            return false;
        };

        let mut running = Running {
            execution: self,
            db,
            executor: &mut **executor,
            round: &mut round,
            term,
            loads: Vec::new(),
        };
        // An open round has already executed its requests, and only continues to write its parts.
        let is_open = running.round.serial != running.round.first_serial;
        let executed = if is_open { Ok(()) } else { running.run(clock, now, is_brief) };
        let loads = running.loads;
        let mut open = None;
        let mut has_broadcast = false;
        let time_ms = self.time.stamp_ms(clock());
        let mut part = round::round_entry(time_ms);
        if executed.is_ok() && executor.write_part(&mut part) {
            // The driver gets the part. The round itself stays open, and keeps its replies.
            self.note_busy(clock().steady_us);
            let part = Round {
                entries: Ok(vec![part]),
                answers: Vec::new(),
                first_serial: round.serial,
                ..round
            };
            open = Some(std::mem::replace(&mut round, part));
        } else if round.entries().is_empty() {
            // A rewritten proposal already has its entries. Any other round is finished here.
            if let Some(bytes) = executed.is_ok().then(|| executor.take_broadcast()).flatten() {
                has_broadcast = true;
                // It goes first, so that it is sent before the replies of its round.
                round.answers.insert(0, self.broadcast(round.serial, bytes));
            }
            let is_short_of_space = self.is_quorum_full.load(Ordering::Relaxed) || is_disk_low(db);
            round.entries = executed
                .map(|()| end_round(&mut **executor, &round.answers, time_ms, is_short_of_space));
        }
        let replies = round.answers.iter().map(|answer| answer.waiter.replies.len());
        // The fixed size makes even an empty round count, so `held_len == 0` means that no round is
        // outstanding.
        round.len = size_of::<Held>() + round.entries_len() + replies.sum::<usize>();
        round.len += executor.take_unlogged_len();

        let mut pipeline = lock(&self.pipeline);
        pipeline.running = None;
        pipeline.held_len += round.len;
        pipeline.open = open;
        pipeline.has_broadcast = has_broadcast;
        // The generation may have changed while the round ran without the pipeline's lock.
        let stale = pipeline.drop_stale_round();
        pipeline.executor_has_work = round.entries.is_ok() && executor.has_work();
        pipeline.executor_holds_memory = executor.holds_memory();
        pipeline.held_len_max = Some(executor.held_len_max().min(HELD_LEN_MAX));
        if round.entries.is_err() {
            // The executor's state is unusable, but the generation increases only when the driver
            // accepts this round. This forces a restart even if the next round would start before
            // that.
            pipeline.started = Some((term, INVALID_GENERATION));
        }
        pipeline.assert_invariants();
        drop(pipeline);

        complete(stale);
        // The executor stays locked until the driver has the round, or the next round could
        // overtake it.
        emit(round, loads);
        drop(executor);
        if is_brief {
            self.wake();
        }
        true
    }

    /// Lets an executor that has no next round free the memory of its earlier ones.
    fn free_memory(&self, executor: &mut dyn Executor, db: &Engine) {
        let mut pipeline = lock(&self.pipeline);
        if !pipeline.can_free_memory() {
            return;
        }
        pipeline.executor_holds_memory = false;
        let is_current = pipeline.is_executor_current();
        drop(pipeline);

        executor.free_memory(is_current.then_some(db));
    }

    /// Wraps a broadcast as a reply, so that it is sent only if the other replies of its round are.
    fn broadcast(self: &Arc<Self>, serial: u64, mut bytes: Vec<u8>) -> Answered {
        if canary!("group/broadcast-before-commit") {
            (self.listener)(&std::mem::take(&mut bytes));
        }
        let sink = Arc::new(BroadcastSink(self.clone()));
        let tag = Tag { sequence: serial, ..Tag::default() };
        let waiter = Waiter { tag, format: 0, replies: bytes, sink };
        Answered {
            waiter,
            executed: 0,
            is_complete: true,
            has_written: false,
            is_forwarded: false,
            replies: Replies::Executed,
        }
    }

    /// Returns the open round or a new empty one, and its term, if a round can run. Restarts the
    /// executor if necessary.
    fn start_round(
        &self,
        executor: &mut dyn Executor,
        now: Now,
        is_brief: bool,
    ) -> Option<(Round, u64)> {
        let mut pipeline = lock(&self.pipeline);
        let term = pipeline.runnable_term()?;
        let generation = pipeline.generation;
        let next = pipeline.queue.front().filter(|_| pipeline.open.is_none());
        if is_brief && !next.is_some_and(|next| next.is_brief(executor)) {
            return None;
        }

        pipeline.last_serial += 1;
        let serial = pipeline.last_serial;
        pipeline.running = Some(RunningRound {
            serial,
            since_us: now.steady_us,
            is_suspect: false,
            is_abandoned: false,
        });
        if let Some(open) = pipeline.open.take() {
            return Some((Round { serial, ..open }, term));
        }

        // A restart forgets the uncommitted changes. If an earlier round were committed afterwards,
        // the next ones would have run without seeing its writes.
        assert!(
            pipeline.is_executor_current()
                || pipeline.held.is_empty()
                || canary!("group/executor-starts-early"),
            "the executor restarts only when all its rounds are settled"
        );

        let before = pipeline.started.replace((term, generation));
        let first_dropped = pipeline.first_dropped.take();
        let lost_nodes = std::mem::take(&mut pipeline.lost_nodes);
        let installed = pipeline.installed_serial;
        drop(pipeline);

        if before != Some((term, generation)) {
            executor.restart(first_dropped.filter(|_| before.is_some_and(|old| old.0 == term)));
        }
        for node in lost_nodes {
            executor.forget(node);
        }
        executor.set_progress(term, installed);

        let round = Round {
            serial,
            first_serial: serial,
            generation,
            base: Index(0),
            entries: Ok(Vec::new()),
            answers: Vec::new(),
            len: 0,
        };
        Some((round, term))
    }

    /// Holds the replies of the next round, and returns what the driver must do to settle it.
    /// Returns `None` if the round was dropped, and its proposals were refused.
    pub fn accept(self: &Arc<Self>, round: Round) -> Option<Accepted> {
        let Round { serial, mut first_serial, generation, base, entries, mut answers, mut len } =
            round;
        let mut pipeline = lock(&self.pipeline);
        if generation == pipeline.generation
            && let Err(error) = &entries
        {
            let reason = format!("stored data cannot be read: {error}; nothing was written");
            pipeline.drop_from(serial, &Refusal::Storage(reason));
        }
        let (Ok(entries), true) = (entries, generation == pipeline.generation) else {
            pipeline.held_len -= len;
            pipeline.note_dropped(first_serial);
            let refusal = pipeline.refusal.clone().unwrap_or(Refusal::Overwritten);
            drop(pipeline);

            // A rewritten proposal was never offered to the log, so a reason such as a full disk
            // does not apply to it. Without `has_written`, it is told to try again.
            for answer in &mut answers {
                answer.has_written &= matches!(answer.replies, Replies::Executed);
            }
            complete(vec![(answers, Err(Failure::Refused(refusal)))]);
            self.wake();
            return None;
        };

        // Merge the unconfirmed rounds just before this one into it. The entry may depend on what
        // they left in the executor's memory, so they must not fail while it commits. Its commit
        // also proves that this node still led after they had run.
        let has_entry = !entries.is_empty();
        while has_entry
            && let Some(earlier) = pipeline.held.pop_back_if(|held| held.is_unconfirmed())
        {
            answers.extend(earlier.answers);
            first_serial = first_serial.min(earlier.serial);
            len += earlier.len;
        }
        let mut early = Released::new();
        if has_entry && canary!("group/reply-before-commit") {
            let last = LogId { index: Index(0), term: pipeline.term.unwrap_or(0) };
            early.push((std::mem::take(&mut answers), Ok(last)));
        }
        let held = Held { serial, first_serial, has_entry, outcome: None, answers, len };
        pipeline.held.push_back(held);
        pipeline.assert_invariants();
        drop(pipeline);
        complete(early);

        if !has_entry {
            return Some(Accepted::Confirm(serial));
        }
        let tag = Tag { sequence: serial, ..Tag::default() };
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: self.clone() };
        Some(Accepted::Append { entries, base, generation, waiter })
    }

    /// Takes the result of the confirmation that [`Accepted::Confirm`] asked for.
    pub fn confirm(&self, serial: u64, result: std::result::Result<(), Refusal>) {
        let mut pipeline = lock(&self.pipeline);
        let last = LogId { index: Index(0), term: pipeline.term.unwrap_or(0) };
        // The round may have been settled by a change of leadership or by a later confirmation, or
        // merged into a round with an entry.
        if !pipeline.held.iter().any(|held| held.serial == serial && held.is_unconfirmed()) {
            return;
        }
        match result {
            // The confirmation holds for the earlier rounds too.
            Ok(()) => {
                for held in &mut pipeline.held {
                    if held.serial <= serial && held.is_unconfirmed() {
                        held.outcome = Some(Ok(last));
                    }
                }
            }
            Err(refusal) => pipeline.drop_from(serial, &refusal),
        }

        let mut released = pipeline.release();
        if canary!("group/reply-before-earlier-commit")
            && let Some(held) = pipeline.held.iter_mut().find(|held| held.serial == serial)
        {
            released.extend(
                held.outcome.clone().map(|outcome| (std::mem::take(&mut held.answers), outcome)),
            );
        }
        drop(pipeline);
        complete(released);
        self.wake();
    }

    /// Records that the entry which `waiter` belongs to was not appended.
    pub fn refuse_append(&self, waiter: Waiter, refusal: &Refusal) {
        let mut pipeline = lock(&self.pipeline);
        let held = pipeline.held.iter().find(|held| held.serial == waiter.tag.sequence);
        let first_serial = held.expect("an accepted round is held").first_serial;
        pipeline.note_dropped(first_serial);
        pipeline.drop_from(waiter.tag.sequence, refusal);
        let released = pipeline.release();
        drop(pipeline);
        complete(released);
        self.wake();
    }
}

/// Receives the outcome of an entry that was appended.
impl CompletionSink for Execution {
    fn push(&self, completion: Completion) -> bool {
        let mut pipeline = lock(&self.pipeline);
        let held = pipeline.held.iter_mut().find(|held| held.serial == completion.tag.sequence);
        let held = held.expect("an appended round is held");
        let has_failed = completion.failure.is_some();
        held.outcome = Some(completion.failure.clone().map_or(Ok(completion.last), Err));
        if let Some(Answered { replies: replies @ Replies::Awaited, .. }) = held.answers.first_mut()
        {
            *replies = Replies::Applied(completion);
        }

        if has_failed {
            // The executor still has changes that may never be installed, so the rounds that have
            // not been accepted yet are dropped. The held ones get their own outcomes.
            let unaccepted = pipeline.held.back().map_or(0, |last| last.serial + 1);
            pipeline.drop_from(unaccepted, &Refusal::Overwritten);
        }
        let released = pipeline.release();
        drop(pipeline);
        complete(released);
        true
    }

    fn wake(&self) {
        Execution::wake(self);
    }
}

/// Sends a broadcast when its round is released, and lets the next round start.
struct BroadcastSink(Arc<Execution>);

impl CompletionSink for BroadcastSink {
    fn push(&self, Completion { tag, replies, last, failure, .. }: Completion) -> bool {
        if failure.is_none() {
            self.0.receive(last.term, tag.sequence, &replies);
        }
        let mut pipeline = lock(&self.0.pipeline);
        // Only a group that is not replicated has the term 0.
        if failure.is_none() && last.term > 0 {
            pipeline.outbox.push(PeerMessage::Broadcast {
                term: last.term,
                serial: tag.sequence,
                bytes: replies,
            });
        }
        pipeline.has_broadcast = false;
        true
    }

    fn wake(&self) {
        Execution::wake(&self.0);
    }
}

impl std::fmt::Debug for Execution {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Execution").finish_non_exhaustive()
    }
}

impl Queued {
    fn is_brief(&self, executor: &dyn Executor) -> bool {
        self.parkings < PARKINGS_MAX
            && self.proposal.entries.iter().all(|request| executor.is_brief(request))
    }
}

/// A round in progress.
struct Running<'a> {
    execution: &'a Arc<Execution>,
    db: &'a Engine,
    executor: &'a mut dyn Executor,
    round: &'a mut Round,
    term: u64,
    loads: Vec<Load>,
}

impl Running<'_> {
    /// Executes queued proposals until the round is full.
    fn run(&mut self, clock: &dyn Fn() -> Now, began: Now, is_brief: bool) -> Result<()> {
        let is_quorum_full = self.execution.is_quorum_full.load(Ordering::Relaxed);
        // Ask whether the disk has room for more data. The empty payload cannot be decoded, so it
        // counts as an entry that adds data. If the disk is full, the check also starts to free
        // space.
        self.executor.set_disk_full(self.db.check_space(&[[]]).is_err() || is_quorum_full);
        let began_ms = self.execution.time.stamp_ms(began);
        let view = self.executor.begin_round(self.db, self.round.serial, began_ms);
        let view = view.inspect_err(|_| self.fail_next())?;
        self.round.base = view.index();

        let mut now = began;
        while !self.executor.is_full()
            && self.round.entries().is_empty()
            && let Some(queued) = self.next(is_brief)
        {
            self.execute(&view, queued, self.execution.time.stamp_ms(now))?;
            now = clock();
            if now.steady_us.saturating_sub(began.steady_us) >= ROUND_US_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Takes the next queued proposal, unless the round has become invalid, or the caller must not
    /// block and the proposal could be slow.
    fn next(&self, is_brief: bool) -> Option<Queued> {
        let mut pipeline = lock(&self.execution.pipeline);
        let is_current = pipeline.generation == self.round.generation;
        let next = pipeline.queue.front()?;
        let may_run = is_current && (!is_brief || next.is_brief(self.executor));
        let next = may_run.then(|| pipeline.queue.pop_front())??;

        // The library's proposals are each a round, and one process can queue many seconds of them.
        if self.execution.trigger.is_some() {
            pipeline.let_others_go_first(next.origin);
        }

        if self.execution.health.is_some() {
            pipeline.running_waiter = Some(next.proposal.waiter.duplicate());
        }
        Some(next)
    }

    /// Returns whether the proposal from [`next`](Self::next) is still this round's to complete. It
    /// is not if it has been refused meanwhile, which has also invalidated the round.
    fn reclaim(&self) -> bool {
        self.execution.health.is_none()
            || lock(&self.execution.pipeline).running_waiter.take().is_some()
    }

    /// Adds the next proposal to a round that has failed. It receives the error, so that the queue
    /// empties even if every round fails.
    fn fail_next(&mut self) {
        if let Some(Queued { proposal: Proposal { waiter, .. }, .. }) = self.next(false)
            && self.reclaim()
        {
            self.round.answers.push(Answered::failed(waiter));
        }
    }

    /// Executes or parks a proposal.
    fn execute(&mut self, view: &View, mut queued: Queued, time_ms: u64) -> Result<()> {
        let Proposal { entries, waiter } = &mut queued.proposal;
        let must_wait = queued.parkings >= PARKINGS_MAX;
        let work = Work { requests: entries, origin: queued.origin, time_ms, must_wait };
        let reply = ReplyBuffer { bytes: &mut waiter.replies, format: waiter.format };
        let progress = self.executor.execute(view, work, reply);
        if !self.reclaim() && !canary!("group/abandoned-round-appended") {
            return Ok(());
        }

        let Progress { executed, has_written, load, entries } = match progress {
            Ok(progress) => progress,
            Err(error) => {
                // Only this proposal gets the error. Without `has_written`, the others of the
                // round are told to try again.
                for answer in &mut self.round.answers {
                    answer.has_written = false;
                }
                self.round.answers.push(Answered::failed(queued.proposal.waiter));
                return Err(error);
            }
        };
        assert!(executed > 0 || load.is_some(), "the executor makes progress");

        let mut replies = Replies::Executed;
        if !entries.is_empty() {
            assert!(self.round.answers.is_empty(), "a rewritten proposal is a round by itself");
            assert_eq!(entries.len(), queued.proposal.entries.len(), "each request has an entry");
            self.round.entries = Ok(entries);
            replies = Replies::Awaited;
        }

        let mut parked = None;
        if executed == 0 {
            queued.parkings += 1;
            parked = Some((queued, self.term));
        } else {
            self.round.answers.push(Answered {
                is_complete: executed == queued.proposal.entries.len(),
                waiter: queued.proposal.waiter,
                executed: executed as u64,
                has_written,
                is_forwarded: queued.origin.is_some(),
                replies,
            });
        }
        if let Some(job) = load {
            self.loads.push(Load {
                job,
                db: self.db.clone(),
                parked,
                execution: self.execution.clone(),
            });
        }
        Ok(())
    }
}

/// Ends a round, and returns its entry if it has one.
fn end_round(
    executor: &mut dyn Executor,
    answers: &[Answered],
    time_ms: u64,
    is_short_of_space: bool,
) -> Vec<Vec<u8>> {
    // The entry carries the replies to forwarded writes, so a follower can answer even if the
    // leader dies. Long ones are omitted when space is short.
    let forwarded = answers.iter().filter(|answer| answer.is_forwarded && answer.has_written);
    let replies = forwarded.map(|Answered { waiter, executed, .. }| ForwardedReply {
        id: waiter.tag.sequence,
        executed: *executed,
        replies: Some(&waiter.replies),
    });
    let replies = replies.collect::<Vec<_>>().into_iter();
    let mut entry = round::begin_entry(time_ms, replies, is_short_of_space);
    if executor.end_round(&mut entry) { vec![entry] } else { Vec::new() }
}

fn refuse(queue: impl IntoIterator<Item = Queued>, reason: &Refusal) {
    for queued in queue {
        queued.proposal.waiter.fail(Failure::Refused(reason.clone()));
    }
}

fn complete(released: Released) {
    for (answers, outcome) in released {
        for answer in answers {
            answer.complete(&outcome);
        }
    }
}

/// A brief round runs on a connection's thread, which must not wait for the reserve's ballast.
fn is_disk_low(db: &Engine) -> bool {
    let _keeps_time = strandline_disk::blocking::forbid();
    db.reserve().is_some_and(|reserve| reserve.is_low())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A blocking command used to start its wait after the executor had forgotten its node, and
    /// then took an element for nobody.
    #[test]
    fn the_queued_and_parked_proposals_of_a_failed_node_are_refused() {
        let execution = Execution::new(Box::new(Idle), Arc::default());
        execution.lead(Some(1), &Refusal::NoLeader);
        let sink = Arc::<Mutex<Vec<Completion>>>::default();
        for (client, origin) in (1..).zip([None, Some(2), None, Some(2), Some(3)]) {
            let tag = Tag { client, ..Tag::default() };
            let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: sink.clone() };
            let proposal = Proposal { entries: vec![Vec::new()], waiter };
            execution.submit(proposal, origin.map(NodeId), 1);
        }

        // Park the proposals of clients 1 and 2. Node 2 has forwarded those of client 4, which
        // `forget` finds in the queue, and of client 2, which is refused when it returns there.
        let parked: Vec<_> = lock(&execution.pipeline).queue.drain(..2).collect();
        execution.forget(NodeId(2));
        for queued in parked {
            execution.enqueue(queued, 1);
        }

        let done: Vec<_> = lock(&sink).drain(..).map(|it| (it.tag.client, it.failure)).collect();
        assert_eq!(done, [4, 2].map(|client| (client, Some(Failure::Refused(Refusal::NoLeader)))));
        assert_eq!(lock(&execution.pipeline).queue.len(), 3);
    }

    #[test]
    fn the_nodes_of_the_library_take_turns() {
        let mut execution = Execution::new(Box::new(Idle), Arc::default());
        execution.trigger = Some(|_| true);
        let execution = Arc::new(execution);
        execution.lead(Some(1), &Refusal::NoLeader);
        execution.installed(1);

        let sink = Arc::<Mutex<Vec<Completion>>>::default();
        for (client, origin) in (1..).zip([None, None, None, Some(2), Some(2), Some(3)]) {
            let tag = Tag { client, ..Tag::default() };
            let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: sink.clone() };
            let proposal = Proposal { entries: vec![Vec::new()], waiter };
            execution.submit(proposal, origin.map(NodeId), 1);
        }

        let options = strandline_engine::EngineOptions { background: false, ..<_>::default() };
        let disk = strandline_disk::SimulatedDisk::new(1);
        let db = Engine::open_on_disk(disk, "/db".as_ref(), options).unwrap();
        let now = Now { wall_ms: 0, steady_us: 0 };
        let (mut round, term) = execution.start_round(&mut Idle, now, false).unwrap();
        let running = Running {
            execution: &execution,
            db: &db,
            executor: &mut Idle,
            round: &mut round,
            term,
            loads: Vec::new(),
        };

        let taken = std::iter::from_fn(|| running.next(false));
        let clients: Vec<_> = taken.map(|queued| queued.proposal.waiter.tag.client).collect();
        assert_eq!(clients, [1, 4, 6, 2, 5, 3]);
    }

    #[test]
    fn a_broadcast_that_a_later_one_has_overtaken_is_dropped() {
        let heard = Arc::<Mutex<Vec<u8>>>::default();
        let mut execution = Execution::new(Box::new(Idle), Arc::default());
        let listener = heard.clone();
        execution.listener = Box::new(move |bytes| lock(&listener).extend_from_slice(bytes));

        let arrivals = [(1, 5), (1, 4), (2, 1), (1, 6), (2, 1), (2, 2)];
        for (number, (term, serial)) in (0..).zip(arrivals) {
            execution.receive(term, serial, &[number]);
        }
        assert_eq!(*lock(&heard), [0, 2, 5]);
    }

    /// An executor that is never run.
    struct Idle;

    impl Executor for Idle {
        fn restart(&mut self, _: Option<u64>) {}

        fn begin_round(&mut self, db: &Engine, _: u64, _: u64) -> Result<View> {
            Ok(db.view())
        }

        fn execute(&mut self, _: &View, _: Work<'_>, _: ReplyBuffer<'_>) -> Result<Progress> {
            Ok(Progress::default())
        }

        fn is_brief(&self, _: &[u8]) -> bool {
            false
        }
    }
}
