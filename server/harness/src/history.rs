//! The record of a run: what each client asked, when, and what it was told.
//!
//! An operation is recorded with an unknown outcome before it is sent. The history is therefore
//! valid at every moment, and can be checked while the clients are running.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use strandline_disk::sync::lock;
use strandline_node::platform::clock::Instant;

/// A number that is written only once in a run, so that a read shows which write it has seen.
pub(super) type Value = u32;

/// One step of a transaction on lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Append { key: u32, value: Value },
    Read { key: u32, values: Vec<Value> },
}

/// A piece of the data of a soak test, which one command writes or reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    /// Several long strings.
    Strings(u32),
    /// Many fields of a large hash.
    Fields(u32),
    /// A string that is written once, with a time to live.
    Expiring(u32),
}

impl fmt::Display for Record {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Record::Strings(number) => write!(out, "string record {number}"),
            Record::Fields(number) => write!(out, "hash record {number}"),
            Record::Expiring(number) => write!(out, "expiring key {number}"),
        }
    }
}

/// A request. The fields that hold its result are filled in if it is [`Outcome::Done`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Appends to lists and reads them, atomically.
    Lists { steps: Vec<Step> },
    /// Moves money between two accounts, and appends `id` to the bank's journal.
    Transfer { bank: u32, id: Value, from: usize, to: usize, amount: i64 },
    /// Reads all accounts, and the journal if it is `Some`.
    Audit { bank: u32, balances: Vec<i64>, journal: Option<Vec<Value>> },
    /// Adds a job to a queue.
    Push { queue: u32, job: Value },
    /// Waits for a job, and moves it to the list of taken jobs.
    Take { queue: u32, job: Value },
    /// Waits for a job, and removes it. Only the reply says which job it was.
    Pop { queue: u32, job: Value },
    /// Reads the taken and the waiting jobs.
    Inspect { queue: u32, taken: Vec<Value>, waiting: Vec<Value> },
    /// Takes a lease, and gets a fencing token.
    Acquire { lock: u32, owner: Value, token: i64 },
    /// Ends the lease if `owner` still has it.
    Release { lock: u32, owner: Value },
    /// Increments a counter with a numbered request. Only one session uses each counter.
    /// Request 0 opens that session instead.
    Count { counter: u32, session: i64, request: i64, count: i64 },
    /// Replaces a record.
    Store { record: Record, version: Value },
    /// Reads a record, whose version is `None` if it does not exist.
    Fetch { record: Record, version: Option<Value> },
}

/// The effect of an operation, as far as its client knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It was acknowledged.
    Done,
    /// It had no effect, for an ordinary reason: a conflict, an empty queue or a held lock.
    Declined,
    /// It got an error that promises that it had no effect.
    Refused(String),
    /// It may take effect at any later time, according to the server.
    Unknown(String),
    /// The same, because the connection broke or timed out.
    Disconnected(String),
    /// The same, because the client is still waiting, or chose not to wait.
    Unanswered,
    /// It got a reply that a correct server never gives to it.
    Unexpected(String),
}

impl Outcome {
    pub(super) fn has_no_effect(&self) -> bool {
        matches!(self, Outcome::Declined | Outcome::Refused(_))
    }

    /// Returns the error that an application would have seen.
    pub(super) fn error(&self) -> Option<&str> {
        match self {
            Outcome::Done | Outcome::Declined | Outcome::Unanswered => None,
            Outcome::Refused(text)
            | Outcome::Unknown(text)
            | Outcome::Disconnected(text)
            | Outcome::Unexpected(text) => Some(text),
        }
    }
}

/// A request and its outcome. Times count from the start of the run.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) action: Action,
    pub(super) outcome: Outcome,
    /// The node that was asked last.
    pub(super) node: u64,
    pub(super) begin: Duration,
    pub(super) end: Duration,
}

impl Operation {
    pub(super) fn is_done(&self) -> bool {
        self.outcome == Outcome::Done
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.outcome == Outcome::Unanswered && self.end == self.begin
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let begin = self.begin.as_secs_f64();
        let end = self.end.as_secs_f64();
        write!(out, "{begin:.3}-{end:.3} s, node {}: ", self.node)?;
        self.describe_action(out)?;
        match &self.outcome {
            Outcome::Done => Ok(()),
            Outcome::Declined => write!(out, " (declined)"),
            outcome => write!(out, " ({})", outcome.error().unwrap_or("no reply")),
        }
    }
}

impl Operation {
    fn describe_action(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// The final reads have many steps.
        const STEPS_SHOWN_MAX: usize = 4;

        match &self.action {
            Action::Lists { steps } if steps.len() > STEPS_SHOWN_MAX => {
                write!(out, "read {} lists", steps.len())
            }
            Action::Lists { steps } => {
                let describe = |step: &Step| match step {
                    Step::Append { key, value } => format!("append {value} to list {key}"),
                    Step::Read { key, .. } if !self.is_done() => format!("read list {key}"),
                    Step::Read { key, values } => format!("read list {key} = {values:?}"),
                };
                write!(out, "{}", steps.iter().map(describe).collect::<Vec<_>>().join(", "))
            }
            Action::Transfer { bank, id, from, to, amount } => {
                write!(out, "transfer {id} of {amount} from account {from} to {to} in bank {bank}")
            }
            Action::Audit { bank, balances, .. } => write!(out, "read bank {bank} = {balances:?}"),
            Action::Push { queue, job } => write!(out, "push job {job} to queue {queue}"),
            Action::Take { queue, job } | Action::Pop { queue, job } if self.is_done() => {
                write!(out, "take job {job} from queue {queue}")
            }
            Action::Take { queue, .. } | Action::Pop { queue, .. } => {
                write!(out, "take a job from queue {queue}")
            }
            Action::Inspect { queue, .. } => write!(out, "read queue {queue}"),
            Action::Acquire { lock, owner, token } => {
                write!(out, "acquire lock {lock} for owner {owner} with token {token}")
            }
            Action::Release { lock, owner } => write!(out, "release lock {lock} of owner {owner}"),
            Action::Count { counter, request, count, .. } => {
                write!(out, "increment counter {counter} to {count} in request {request}")
            }
            Action::Store { record, version } => write!(out, "write version {version} of {record}"),
            Action::Fetch { record, version: Some(version) } => {
                write!(out, "read version {version} of {record}")
            }
            Action::Fetch { record, .. } => write!(out, "read {record}"),
        }
    }
}

/// A time in which the machine or one node did not react.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    /// `None` stands for the machine, and so for all nodes.
    pub(super) node: Option<u64>,
    pub(super) begin: Duration,
    pub(super) end: Duration,
}

impl Stall {
    /// Two thirds of the default `election-ms`.
    pub(super) const MIN: Duration = Duration::from_millis(100);
}

/// The operations of all clients, in the order in which they began.
#[derive(Debug)]
pub(super) struct History {
    started: Instant,
    operations: Mutex<Vec<Operation>>,
    /// The number of times that undisturbed planned work has begun or ended.
    period: AtomicU32,
    /// The node that such work stops or removes, or 0.
    leaving: AtomicU64,
    /// Whether the clients must begin no further operation.
    is_paused: AtomicBool,
}

impl History {
    pub(super) fn new() -> History {
        History {
            started: Instant::now(),
            operations: Mutex::default(),
            period: AtomicU32::new(0),
            leaving: AtomicU64::new(0),
            is_paused: AtomicBool::new(false),
        }
    }

    /// Records that undisturbed planned work begins or has ended.
    pub(super) fn begin_period(&self) {
        self.leaving.store(0, Ordering::SeqCst);
        self.period.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn period(&self) -> u32 {
        self.period.load(Ordering::SeqCst)
    }

    /// Records that a node will close its connections in this period, and will not be killed.
    pub(super) fn expect_departure(&self, node: u64) {
        self.leaving.store(node, Ordering::SeqCst);
    }

    pub(super) fn is_leaving(&self, node: u64) -> bool {
        self.leaving.load(Ordering::SeqCst) == node
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::SeqCst);
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::SeqCst)
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records that an action is about to be sent, and returns its index.
    pub(super) fn begin(&self, action: Action) -> usize {
        let mut operations = self.operations();
        let now = self.now();
        let outcome = Outcome::Unanswered;
        operations.push(Operation { action, outcome, node: 0, begin: now, end: now });
        operations.len() - 1
    }

    /// Records the outcome, and the action with its result.
    pub(super) fn end(&self, index: usize, node: u64, action: Action, outcome: Outcome) {
        let end = self.now();
        let operation = &mut self.operations()[index];
        *operation = Operation { action, outcome, node, begin: operation.begin, end };
    }

    /// Returns the operations. Clients wait while the guard is held.
    pub(super) fn operations(&self) -> MutexGuard<'_, Vec<Operation>> {
        lock(&self.operations)
    }
}
