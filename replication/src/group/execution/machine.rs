//! The interface between a group and the state machine that it replicates.
//! A user of the group implements `Application`. `GroupMachine` wraps it as the engine's
//! `StateMachine`, and hands each reply to the proposal that waits for it. The engine calls
//! `GroupMachine` from one thread at a time, in this order:
//!
//! 1. `observe` for every entry, which finds the entry's proposal.
//! 2. `apply` if the entry is a command, which executes it and collects the reply.
//! 3. `published` once one or more entries are visible to readers, which delivers the replies.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_engine::{
    Changes, Engine, Entry, EntryKind, Error, GrowthCheck, Index, KeyspaceId, Result, StateMachine,
    keyspace_create_entry,
};

use super::round;
use crate::ApplyTask;
use crate::group::proposals::{Matcher, Registry, lock};
use crate::group::waiting::{Delay, DelayReport, Delays};
use crate::group::{
    Execution, Executor, GroupTime, LogId, READING_ROUND, ROUND, ReplyBuffer, Waiter,
};

/// The saved state of a [`GroupMachine`] is this magic, followed by the inner machine's state.
const STATE_MAGIC: [u8; 4] = *b"SLG3";

/// See [`Application::brief_check`].
pub type BriefCheck = Box<dyn Fn(&Entry<'_>) -> bool + Send + Sync>;

/// A deterministic state machine that executes commands and writes their replies.
///
/// Every replica executes the same commands in the same order, so `apply` must depend only on the
/// entry and on the stored data. Take time and randomness from the entry's header.
pub trait Application: Send {
    /// The keyspaces that this machine needs in addition to the default one. Their ids must count
    /// up from 1, and their names must differ from each other and from `default`. The
    /// group creates them before the first command. `apply` must not write to any others.
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &[]
    }

    /// Returns a function that tells whether a command may add data. Such commands are refused
    /// while the disk is full. By default that applies to all, so implement this if commands delete
    /// data.
    fn growth_check(&self) -> GrowthCheck {
        Box::new(|_| true)
    }

    /// Returns a function that tells whether `apply` would be quick and read nothing stored, if it
    /// got this entry next. A thread that keeps time may then apply it, which saves a thread switch.
    fn brief_check(&self) -> BriefCheck {
        Box::new(|_| false)
    }

    /// Sees every committed entry before it is applied, including those of Raft itself.
    fn observe(&mut self, _entry: &Entry<'_>) {}

    /// Executes one committed command. Reads and writes go through `changes` and take effect
    /// atomically.
    ///
    /// # Errors
    ///
    /// Return only storage errors, because an error stops the group. Report an invalid command in
    /// the reply.
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<()>;

    /// See [`StateMachine::can_repeat`].
    fn can_repeat(&self) -> bool {
        false
    }

    /// Returns the state that the machine keeps outside the keyspaces, as of the last applied
    /// entry. It is saved with every flush and snapshot, so keep it below 512 KiB. A state that is
    /// too large stops the group.
    fn state(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Replaces the machine's state with one that [`state`](Self::state) returned, at a restart or
    /// when a snapshot is installed.
    ///
    /// # Errors
    ///
    /// If the bytes are malformed.
    fn restore(&mut self, _state: &[u8]) -> Result<()> {
        Ok(())
    }

    /// Called when the entries up to `index` have become visible to readers, before their replies
    /// are delivered.
    fn published(&mut self, _index: Index) {}

    /// Returns an executor if proposals are to be executed once, on the leader.
    /// [`apply`](Self::apply) then receives the commands that the executor has written, in entries
    /// of the kind [`ROUND`]. The group asks once, when it is opened.
    fn executor(&self) -> Option<Box<dyn Executor>> {
        None
    }
}

/// Returns the entries that create those of `keyspaces` that `db` lacks.
///
/// # Errors
///
/// If a name is not a valid keyspace name.
pub fn keyspace_entries(db: &Engine, keyspaces: &[String]) -> Result<Vec<Vec<u8>>> {
    let missing = keyspaces.iter().filter(|name| db.keyspace(name).is_none());
    missing.map(|name| keyspace_create_entry(name)).collect()
}

type Hook = Box<dyn Fn(Option<&Error>) + Send + Sync>;

/// The state that a [`GroupMachine`] shares with the threads that propose and read.
#[derive(Default)]
pub struct Shared {
    pub(in crate::group) registry: Arc<Registry>,
    time: Arc<GroupTime>,
    execution: OnceLock<Arc<Execution>>,
    brief_check: OnceLock<BriefCheck>,
    published: AtomicU64,
    pub(in crate::group) delays: Delays,
    is_executor_stuck: AtomicBool,
    failure: Mutex<Option<String>>,
    /// Whether `failure` is set, which saves every request a lock.
    has_failed: AtomicBool,
    hook: OnceLock<Hook>,
}

impl Shared {
    /// Registers `count` entries that were appended at `first`. Call this in the order of the
    /// appends, and before the entries can be applied.
    pub fn register(&self, first: LogId, count: u64, waiter: Waiter) {
        self.registry.register(first, count, waiter);
    }

    /// The time with which entries are stamped, and by which reads must judge expiry.
    pub fn time(&self) -> &Arc<GroupTime> {
        &self.time
    }

    /// The queue of proposals, if the machine has an [`Executor`].
    pub fn execution(&self) -> Option<&Arc<Execution>> {
        self.execution.get()
    }

    /// Whether the machine has no more to do for `task` than to store its rows. If the executor handles
    /// all proposals, it has computed them. Any other entry may be a command that runs for any
    /// length of time.
    pub fn only_stores(&self, task: &ApplyTask) -> bool {
        let check = self.brief_check.get();
        self.execution().is_some_and(|execution| execution.trigger().is_none())
            || check.zip(task.only_entry()).is_some_and(|(is_brief, entry)| is_brief(&entry))
    }

    /// The last entry that was applied from this node's log and is visible. Unlike the engine's
    /// applied index, it does not advance when a snapshot is installed.
    pub fn published(&self) -> Index {
        Index(self.published.load(Ordering::Acquire))
    }

    /// Returns the delays that a [`Deadline`](crate::group::Deadline) follows. `now_us` is on the
    /// steady clock.
    pub fn delays(&self, now_us: u64) -> DelayReport {
        // The executor keeps its own record, because it also runs without a member.
        if let Some(busy_us) =
            self.execution().map(|execution| execution.busy_us()).filter(|us| *us > 0)
        {
            self.delays.note(Delay::Busy, busy_us);
        }
        self.delays.report(now_us)
    }

    /// Looks for a [slow disk](Delay::SlowDisk) in a group that has no member, and thus no ticks.
    /// Call it regularly while writes are waiting.
    pub fn observe_disk(&self, db: &Engine, now_us: u64) {
        self.delays.observe_disk(db.sync_position(), now_us);
    }

    /// Reports that the application cannot stop the request that its executor runs. Repeat the call
    /// for as long as that holds.
    pub fn report_stuck_executor(&self) {
        self.is_executor_stuck.store(true, Ordering::Relaxed);
    }

    pub(in crate::group) fn take_stuck_executor(&self) -> bool {
        self.is_executor_stuck.swap(false, Ordering::Relaxed)
    }

    /// The error that stopped the engine, if any.
    pub fn failure(&self) -> Option<String> {
        self.has_failed.load(Ordering::Acquire).then(|| lock(&self.failure).clone())?
    }

    /// Replaces the failure with the outcome of an attempt to [resume](Engine::resume) the engine.
    pub fn set_failure(&self, error: Option<&Error>) {
        let mut failure = lock(&self.failure);
        *failure = error.map(Error::to_string);
        self.has_failed.store(failure.is_some(), Ordering::Release);
    }

    /// Records `error` unless there is a failure already, and returns whether it did.
    fn note_failure(&self, error: &Error) -> bool {
        let mut failure = lock(&self.failure);
        let is_first = failure.is_none();
        failure.get_or_insert_with(|| error.to_string());
        self.has_failed.store(true, Ordering::Release);
        is_first
    }

    /// Sets a function that is called when entries become visible, and with the error when the
    /// engine stops. Only the first hook takes effect.
    pub fn set_hook(&self, hook: impl Fn(Option<&Error>) + Send + Sync + 'static) {
        let _ = self.hook.set(Box::new(hook));
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Shared").field("published", &self.published).finish_non_exhaustive()
    }
}

/// Runs an [`Application`] in the engine, and routes its replies to the proposers.
pub struct GroupMachine {
    inner: Box<dyn Application>,
    shared: Arc<Shared>,
    matcher: Matcher,
    /// The last entry that was passed to `observe`.
    last_entry: Index,
    /// Set when an entry starts a new term, until that entry is visible. The executor may start in
    /// that term only afterwards.
    new_term: Option<u64>,
}

impl GroupMachine {
    /// Wraps `inner`. Proposals are registered through `shared`.
    pub fn new(inner: Box<dyn Application>, shared: Arc<Shared>) -> Self {
        let matcher = Matcher::new(shared.registry.clone());
        shared.brief_check.get_or_init(|| inner.brief_check());
        if let Some(executor) = inner.executor() {
            shared
                .execution
                .get_or_init(|| Arc::new(Execution::new(executor, shared.time.clone())));
        }
        Self { inner, shared, matcher, last_entry: Index(0), new_term: None }
    }
}

impl std::fmt::Debug for GroupMachine {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("GroupMachine").field("matcher", &self.matcher).finish_non_exhaustive()
    }
}

impl StateMachine for GroupMachine {
    fn growth_check(&self) -> GrowthCheck {
        let inner = self.inner.growth_check();
        Box::new(move |entry| match entry.header.kind {
            ROUND | READING_ROUND => round::split(entry.command, drop)
                .map_or(true, |command| inner(&Entry { command, ..*entry })),
            _ => inner(entry),
        })
    }

    fn can_repeat(&self) -> bool {
        self.inner.can_repeat()
    }

    fn observe(&mut self, entry: &Entry<'_>) {
        self.last_entry = entry.index;
        if self.matcher.term() != entry.header.term {
            self.new_term = Some(entry.header.term);
        }
        self.inner.observe(entry);
        self.matcher.begin(entry.index, &entry.header);
        // The engine or the replica executes these kinds, and they have no reply.
        if entry.header.kind < EntryKind::COMMAND {
            self.matcher.executed();
        }
    }

    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        let mut entry = *entry;

        // The entry of a round has the changes of requests that the leader has already executed.
        // The replies to forwarded requests precede its command, so that the follower which sent
        // them can answer its clients even if the leader has died (see `round`).
        let mut forwarded = Vec::new();
        if matches!(entry.header.kind, ROUND | READING_ROUND) {
            if let Some(execution) = self.shared.execution() {
                execution.begin_install(entry.command.len());
            }
            entry.command = round::split(entry.command, |reply| forwarded.push(reply))?;
        }

        let before = self.matcher.reply().bytes.len();
        if let Err(error) = self.inner.apply(&entry, changes, self.matcher.reply()) {
            // The proposer must not receive half a reply.
            self.matcher.reply().bytes.truncate(before);
            return Err(error);
        }
        self.matcher
            .answer_forwarded(LogId { index: entry.index, term: entry.header.term }, &forwarded);
        self.matcher.executed();
        Ok(())
    }

    fn published(&mut self, index: Index) {
        // The replies leave last, so that a client which has its reply can also read its write.
        self.inner.published(index);
        self.shared.published.fetch_max(self.last_entry.min(index).0, Ordering::Release);
        self.matcher.deliver();
        if let Some(execution) = self.shared.execution() {
            execution.end_install();
        }
        if let Some((execution, term)) = self.shared.execution().zip(self.new_term.take()) {
            execution.installed(term);
        }
        if let Some(hook) = self.shared.hook.get() {
            hook(None);
        }
    }

    fn failed(&mut self, error: &Error) {
        if let Some(execution) = self.shared.execution() {
            execution.end_install();
        }
        let is_failure = !matches!(error, Error::Closed);
        let is_first = is_failure && self.shared.note_failure(error);
        if let Some(hook) = self.shared.hook.get()
            && is_first
        {
            hook(Some(error));
        }
        // No further entry will be applied, so the waiting proposers would never get an answer.
        self.matcher.abandon();
    }

    fn state(&self) -> Vec<u8> {
        [&STATE_MAGIC[..], &self.inner.state()].concat()
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        let inner = state.strip_prefix(&STATE_MAGIC).ok_or_else(|| Error::Malformed {
            what: "machine state",
            offset: 0,
            reason: "this directory was written by another program or an incompatible version; \
                     open it with the program that wrote it"
                .into(),
        })?;
        self.inner.restore(inner)?;
        // A snapshot may have skipped the entries of waiting proposals, and has no replies.
        self.matcher.abandon();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Batch, Durability, EngineOptions, EntryHeader};

    use super::*;
    use crate::group::proposals::lock;
    use crate::group::{Completion, Failure, Tag};

    struct Echo;

    impl Application for Echo {
        fn apply(
            &mut self,
            entry: &Entry<'_>,
            _: &mut Changes<'_>,
            reply: ReplyBuffer<'_>,
        ) -> Result<()> {
            reply.bytes.extend_from_slice(entry.command);
            Ok(())
        }
    }

    fn open(shared: &Arc<Shared>) -> Engine {
        let options = EngineOptions { background: false, ..EngineOptions::default() };
        let machine = Box::new(GroupMachine::new(Box::new(Echo), shared.clone()));
        Engine::open_with(SimulatedDisk::new(1), "/node".as_ref(), options, machine).unwrap()
    }

    fn register(shared: &Shared, count: u64) -> Arc<Mutex<Vec<Completion>>> {
        let sink = Arc::<Mutex<Vec<Completion>>>::default();
        let waiter =
            Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink: sink.clone() };
        shared.register(LogId { index: Index(1), term: 0 }, count, waiter);
        sink
    }

    #[test]
    fn batches_and_commands_complete_a_proposal() {
        let shared = Arc::default();
        let db = open(&shared);
        let sink = register(&shared, 2);
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", b"value").unwrap();
        let command = [&EntryHeader::of_kind(EntryKind::COMMAND).encode()[..], b"hello"].concat();
        db.wait(db.append(&[batch.as_entry(), &command], Durability::Disk).unwrap()).unwrap();
        let done = lock(&sink).remove(0);
        assert_eq!((done.executed, &done.replies[..], done.failure), (2, &b"hello"[..], None));
    }

    #[test]
    fn a_snapshot_abandons_proposals() {
        let other = Arc::<Shared>::default();
        let mut machine = GroupMachine::new(Box::new(Echo), other.clone());
        let sink = register(&other, 2);
        let state = machine.state();
        assert!(machine.restore(&state[..state.len() - 1]).is_err());
        machine.restore(&state).unwrap();
        assert_eq!(lock(&sink)[0].failure, Some(Failure::Unknown));
    }
}
