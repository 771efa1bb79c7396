//! The state machine and the executor that every simulated replica runs: those of the server,
//! wrapped so that the checkers can see what they do.
//!
//! A round ends after an operation on a register, and its entry starts with that operation and its
//! replies. The machine reports every entry as an [`ApplyEvent`]. For each operation on a
//! register it also stores the answer in a keyspace of its own, and extends a hash chain over the
//! index, term and answer. Two replicas with equal chains have executed the same operations in the
//! same order.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use strandline_client::split_replies;
use strandline_engine::{
    Changes, ENTRY_HEADER_LEN, Engine, Entry, Error, Index, KeyspaceId, Result, View,
};
use strandline_redis::encoding::REPLIES;
use strandline_redis::encoding::number::{push_sized, take_sized};
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_redis::state::round::{self, Change};
use strandline_replication::group::{
    Application, Executor, Listener, NodeId, Progress, ReplyBuffer, Work,
};
use strandline_simulation::hash::Hash;

use crate::lock;
use crate::simulation::workload::operation::{Answer, Operation};
use crate::simulation::workload::registers;

/// The name of the keyspace that holds the answers to operations.
pub(crate) const TRACES: &str = "traces";

/// A summary of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandRecord {
    /// The entry's term.
    pub term: u64,
    /// The hash of the request of its operation, or else of the whole entry.
    pub command: u64,
    /// The hash of the replies to the operation's proposal.
    pub reply: u64,
}

/// Hashes a command or a reply.
pub fn fingerprint(bytes: &[u8]) -> u64 {
    Hash::default().bytes(bytes).get()
}

/// The reason why a numbered operation was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skipped {
    /// It was executed before.
    Repeated,
    /// Its session is not open, or it is too old.
    Expired,
}

/// An action of the state machine, reported to the simulator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyEvent {
    /// The state machine was restored from a checkpoint.
    Restored {
        /// The index of the last operation in the checkpoint.
        index: Index,
        /// The hash chain up to that operation.
        chain: u64,
    },
    /// A command of any kind was applied. If it is an operation, it was also reported just before.
    Applied {
        /// The entry's index.
        index: Index,
        /// The command and its reply.
        record: CommandRecord,
    },
    /// An operation with a session was skipped.
    Skipped {
        /// The entry's index.
        index: Index,
        /// The entry's term.
        term: u64,
        /// The operation.
        operation: Operation,
        /// The reason for skipping it.
        reason: Skipped,
    },
    /// An operation was executed at this index.
    Executed(Index, Execution),
}

/// The execution of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Execution {
    /// The entry's term.
    pub term: u64,
    /// The operation.
    pub operation: Operation,
    /// The operation's result.
    pub answer: Answer,
    /// The hash chain including this operation.
    pub chain: u64,
}

impl Execution {
    /// Extends a hash chain with one operation.
    pub fn after(
        chain: u64,
        index: Index,
        term: u64,
        operation: Operation,
        answer: Answer,
    ) -> Self {
        let hash = Hash::default().word(chain).word(index.0).word(term);
        let chain = hash.word(operation.client).word(operation.number).bytes(&answer.bytes()).get();
        Self { term, operation, answer, chain }
    }
}

/// A queue of one state machine's actions that the simulator has not read yet.
pub(crate) type ApplyLog = Arc<Mutex<Vec<ApplyEvent>>>;

/// Maps the hash of each proposed command to its operation and to whether it has a session. All
/// machines of a run share one catalog, so that they need not parse commands.
pub(crate) type Catalog = Arc<Mutex<BTreeMap<u64, (Operation, bool)>>>;

/// Runs the Redis state machine and reports its actions.
#[derive(Debug)]
pub(crate) struct RecordingMachine {
    redis: RedisMachine,
    /// The keyspaces of the Redis machine, followed by [`TRACES`].
    keyspaces: Vec<(&'static str, KeyspaceId)>,
    traces: KeyspaceId,
    /// The index of the last operation executed.
    index: Index,
    /// The hash chain over all operations executed.
    chain: u64,
    catalog: Catalog,
    apply_log: ApplyLog,
}

impl RecordingMachine {
    /// Creates an empty state machine that reports to `apply_log`.
    pub(crate) fn new(shared: Arc<Shared>, catalog: Catalog, apply_log: ApplyLog) -> Self {
        let mut keyspaces = strandline_redis::state::apply::KEYSPACES.to_vec();
        let traces = KeyspaceId(keyspaces.last().map_or(0, |(_, id)| id.0) + 1);
        keyspaces.push((TRACES, traces));
        let redis = RedisMachine::new(shared);
        Self { redis, keyspaces, traces, index: Index(0), chain: 0, catalog, apply_log }
    }

    fn record_execution(
        &mut self,
        entry: &Entry<'_>,
        operation: Operation,
        reply: &[u8],
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        let answer = registers::parse_answer(operation.action, reply)
            .ok_or_else(|| registers::unexpected_reply(reply))?;
        changes.put(self.traces, &operation.trace_key(), &answer.bytes())?;

        let execution =
            Execution::after(self.chain, entry.index, entry.header.term, operation, answer);
        self.index = entry.index;
        self.chain = execution.chain;
        lock(&self.apply_log).push(ApplyEvent::Executed(entry.index, execution));
        Ok(())
    }
}

impl Application for RecordingMachine {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &self.keyspaces
    }

    fn executor(&self) -> Option<Box<dyn Executor>> {
        let (redis, catalog) = (self.redis.executor()?, self.catalog.clone());
        Some(Box::new(RecordingExecutor { redis, catalog, operation: Vec::new() }))
    }

    fn published(&mut self, index: Index) {
        self.redis.published(index);
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<()> {
        let mut command = entry.command;
        let operation = take_sized(&mut command).expect("the executor has written the entry");
        if !command.is_empty() {
            self.redis.apply(&Entry { command, ..*entry }, changes, reply)?;
        }

        let (index, term) = (entry.index, entry.header.term);
        let mut record = CommandRecord { term, command: fingerprint(command), reply: 0 };
        if let Some((request, replies)) = operation.split_first_chunk() {
            record.command = u64::from_le_bytes(*request);
            record.reply = fingerprint(replies);
            let (operation, has_session) = lock(&self.catalog)[&record.command];
            let reply = split_replies(replies, 1).expect("the operation has a reply")[0];
            // Executing a numbered request always writes a row, because its reply is cached.
            // The same round can open a session, whose owner is a row with the highest number.
            // The keys of receipts have other lengths.
            let is_cached = |change| match change {
                Ok(Change::Row(REPLIES, key, Some(_))) => {
                    key.len() == 16 && !key.ends_with(&[u8::MAX; 8])
                }
                _ => false,
            };
            if has_session && !round::decode(command)?.1.any(is_cached) {
                let is_expired = registers::is_expired(reply);
                let reason = if is_expired { Skipped::Expired } else { Skipped::Repeated };
                lock(&self.apply_log).push(ApplyEvent::Skipped { index, term, operation, reason });
            } else {
                self.record_execution(entry, operation, reply, changes)?;
            }
        }
        lock(&self.apply_log).push(ApplyEvent::Applied { index, record });
        Ok(())
    }

    fn state(&self) -> Vec<u8> {
        [&self.index.0.to_le_bytes()[..], &self.chain.to_le_bytes(), &self.redis.state()].concat()
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        let [index, chain, ..] = state.as_chunks::<8>().0 else {
            let reason = format!("{} bytes", state.len());
            return Err(Error::Malformed { what: "state machine checkpoint", offset: 0, reason });
        };
        self.redis.restore(&state[16..])?;
        self.index = Index(u64::from_le_bytes(*index));
        self.chain = u64::from_le_bytes(*chain);
        lock(&self.apply_log).push(ApplyEvent::Restored { index: self.index, chain: self.chain });
        Ok(())
    }
}

/// Runs the Redis executor, and logs each operation even if it has changed nothing.
struct RecordingExecutor {
    redis: Box<dyn Executor>,
    catalog: Catalog,
    /// The hash of the current round's operation, followed by the replies to its proposal.
    operation: Vec<u8>,
}

impl Executor for RecordingExecutor {
    fn restart(&mut self, first_dropped: Option<u64>) {
        self.redis.restart(first_dropped);
    }

    fn forget(&mut self, node: NodeId) {
        self.redis.forget(node);
    }

    fn set_disk_full(&mut self, is_full: bool) {
        self.redis.set_disk_full(is_full);
    }

    fn begin_round(&mut self, db: &Engine, serial: u64, time_ms: u64) -> Result<View> {
        self.operation.clear();
        self.redis.begin_round(db, serial, time_ms)
    }

    fn execute(
        &mut self,
        view: &Arc<View>,
        work: Work<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<Progress> {
        let ReplyBuffer { bytes, format } = reply;
        let mut progress = self.redis.execute(view, work, ReplyBuffer { bytes, format })?;
        let request = fingerprint(&work.requests[0][ENTRY_HEADER_LEN..]);
        if progress.executed > 0 && lock(&self.catalog).contains_key(&request) {
            self.operation = [&request.to_le_bytes(), &bytes[..]].concat();
            progress.has_written = true;
        }
        Ok(progress)
    }

    fn is_full(&self) -> bool {
        !self.operation.is_empty() || self.redis.is_full()
    }

    fn write_part(&mut self, entry: &mut Vec<u8>) -> bool {
        // The operation belongs to the last entry of its round.
        push_sized(entry, &[]);
        self.redis.write_part(entry)
    }

    fn take_broadcast(&mut self) -> Option<Vec<u8>> {
        self.operation.is_empty().then(|| self.redis.take_broadcast())?
    }

    fn listener(&self) -> Listener {
        self.redis.listener()
    }

    fn end_round(&mut self, entry: &mut Vec<u8>) -> bool {
        push_sized(entry, &self.operation);
        self.redis.end_round(entry) || !self.operation.is_empty()
    }

    fn has_work(&self) -> bool {
        self.redis.has_work()
    }

    fn is_brief(&self, request: &[u8]) -> bool {
        self.redis.is_brief(request)
    }
}
