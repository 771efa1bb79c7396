//! The convenient methods of [`Group`]: writes, reads and administration, with retries and timeouts.
//!
//! A request that the group refuses for a transient reason, such as an election, is retried until
//! the request timeout. A write whose outcome is unknown is never retried.

mod admin;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_timer::Delay;
use pollster::block_on;
use strandline_engine::{
    BATCH_LEN_MAX, Batch, Changes, Entry, EntryHeader, EntryKind, Index, KeyspaceId, View,
};
use strandline_replication::group::{
    Completion, CompletionSink, Failure, Machine, Refusal, ReplyBuffer, Tag, Waiter,
};
use tokio::sync::oneshot;

use crate::clock::Randomness;
use crate::sync::{lock, until};
use crate::{Error, Group, GroupOptions, Result};

/// The bytes of a log entry, and of the engine's batch, that are reserved for headers.
const WRITE_OVERHEAD: usize = 64 << 10;

/// The size limit of a batch or command in bytes. Small log segments lower it.
pub const WRITE_LEN_MAX: usize = BATCH_LEN_MAX - WRITE_OVERHEAD;

const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The timeout for the requests of a group, and the rules that its writes must satisfy.
#[derive(Debug)]
pub(crate) struct Limits {
    timeout: Duration,
    write_len_max: usize,
    /// The highest keyspace that a batch may write.
    last_keyspace: usize,
    has_commands: bool,
}

impl Limits {
    pub(crate) fn new(options: &GroupOptions, last_keyspace: usize, has_commands: bool) -> Self {
        let entry_len_max = options.db.wal.payload_len_max();
        Self {
            // The timer cannot represent a deadline centuries away.
            timeout: options.request_timeout.min(Duration::from_secs(365 * 24 * 3600)),
            write_len_max: WRITE_LEN_MAX.min(entry_len_max.saturating_sub(WRITE_OVERHEAD)),
            last_keyspace,
            has_commands,
        }
    }
}

impl Group {
    /// Applies `batch` atomically on every replica, and returns its index once a majority has it on
    /// disk. It can be called on any node.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if the batch may have been applied. After any other error it was not:
    /// [`Error::TooLarge`], [`Error::Refused`], [`Error::WrongSecret`] or [`Error::WrongPeer`].
    pub fn write(&self, batch: &Batch) -> Result<Index> {
        block_on(self.write_async(batch))
    }

    /// The async form of [`write`](Self::write). Dropping the future leaves the outcome unknown.
    ///
    /// # Errors
    ///
    /// As for [`write`](Self::write).
    pub async fn write_async(&self, batch: &Batch) -> Result<Index> {
        self.check_batch(batch)?;
        let entry = self.entry(EntryKind::BATCH, &[batch.encoded()]);
        Ok(self.commit(&entry).await?.last.index)
    }

    /// Executes `command` in the group's [`Machine`] on every replica, and returns its reply.
    ///
    /// # Errors
    ///
    /// As for [`write`](Self::write), and [`Error::InvalidInput`] if the group has no machine.
    pub fn execute(&self, command: &[u8]) -> Result<Vec<u8>> {
        block_on(self.execute_async(command))
    }

    /// The async form of [`execute`](Self::execute). Dropping the future leaves the outcome unknown.
    ///
    /// # Errors
    ///
    /// As for [`execute`](Self::execute).
    pub async fn execute_async(&self, command: &[u8]) -> Result<Vec<u8>> {
        self.check_command(command)?;
        Ok(self.commit(&self.entry(EntryKind::COMMAND, &[command])).await?.replies)
    }

    /// Returns a linearizable view: it contains every write that was acknowledged, on any node,
    /// before the call. Drop the view soon, because it keeps old data on disk.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if no majority answers within the request timeout.
    pub fn read(&self) -> Result<View> {
        block_on(self.read_async())
    }

    /// The async form of [`read`](Self::read). Reading from the view can block on the disk.
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub async fn read_async(&self) -> Result<View> {
        let mut deadline = Delay::new(self.limits().timeout);
        loop {
            let confirmed = until(&mut deadline, self.confirm_read()).await;
            match confirmed.ok_or_else(|| self.explain(Refusal::NoQuorum))? {
                Ok(()) => return Ok(self.db().view()),
                Err(refusal) => self.pause_or_fail(refusal, &mut deadline).await?,
            }
        }
    }

    /// Returns a view that contains every write acknowledged more than `max_age` ago. Repeated calls
    /// normally need no round trip. If the bound cannot be proven, this is a linearizable read.
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub fn read_stale(&self, max_age: Duration) -> Result<View> {
        block_on(self.read_stale_async(max_age))
    }

    /// The async form of [`read_stale`](Self::read_stale).
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub async fn read_stale_async(&self, max_age: Duration) -> Result<View> {
        if self.is_readable(max_age) { Ok(self.db().view()) } else { self.read_async().await }
    }

    /// Submits one encoded entry at once. [`Proposed::wait`] returns its outcome.
    pub fn propose(&self, entry: &[u8]) -> Proposed {
        let (sender, receiver) = oneshot::channel();
        let sink = Arc::new(OneCompletion(Mutex::new(Some(sender))));
        if self
            .submit(&[entry], Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink })
        {
            self.drive();
        }
        Proposed(receiver)
    }

    fn check_len(&self, len: usize) -> Result<()> {
        let max = self.limits().write_len_max;
        if len > max { Err(Error::TooLarge { len, max }) } else { Ok(()) }
    }

    fn check_batch(&self, batch: &Batch) -> Result<()> {
        self.check_len(batch.encoded().len())?;
        let last = self.limits().last_keyspace;
        let is_known = |id: KeyspaceId| usize::try_from(u64::from(id.0)).is_ok_and(|id| id <= last);
        match batch.ops().find(|op| !is_known(op.keyspace)) {
            Some(op) => Err(Error::InvalidInput(format!(
                "keyspace {} does not exist; declare it in Machine::keyspaces",
                op.keyspace.0
            ))),
            None => Ok(()),
        }
    }

    fn check_command(&self, command: &[u8]) -> Result<()> {
        if !self.limits().has_commands {
            let reason = "this group has no state machine; open it with Node::group_with";
            return Err(Error::InvalidInput(reason.into()));
        }
        self.check_len(command.len())
    }

    fn entry(&self, kind: EntryKind, parts: &[&[u8]]) -> Vec<u8> {
        let time_ms = self.now_ms();
        let seed = Randomness::new().draw();
        let mut entry =
            EntryHeader { time_ms, seed, ..EntryHeader::of_kind(kind) }.encode().to_vec();
        parts.iter().for_each(|part| entry.extend_from_slice(part));
        entry
    }

    /// Proposes `entry` until it is executed or its outcome is unknown.
    async fn commit(&self, entry: &[u8]) -> Result<Completion> {
        let mut deadline = Delay::new(self.limits().timeout);
        loop {
            let Some(Ok(completion)) = until(&mut deadline, self.propose(entry).0).await else {
                return Err(Error::Unknown);
            };
            match completion.failure.clone() {
                None => return Ok(completion),
                Some(Failure::Refused(refusal)) => {
                    self.pause_or_fail(refusal, &mut deadline).await?
                }
                Some(Failure::Unknown) => return Err(Error::Unknown),
            }
        }
    }

    /// Waits before a retry, or fails if the refusal is permanent or the deadline passes.
    async fn pause_or_fail(&self, refusal: Refusal, deadline: &mut Delay) -> Result<()> {
        if !refusal.is_transient() || self.fenced().is_some() {
            return Err(self.explain(refusal));
        }
        // A stopped or removed replica will never learn of a leader, so a retry cannot help.
        if self.status().cluster.is_some_and(|cluster| cluster.has_stopped) {
            return Err(Refusal::Stopped.into());
        }
        if self.is_removed() {
            return Err(Refusal::Leaving.into());
        }
        // The deadline is polled first, so that no attempt starts after it.
        match until(&mut Delay::new(RETRY_PAUSE), &mut *deadline).await {
            Some(()) => Err(self.explain(refusal)),
            None => Ok(()),
        }
    }

    /// Replaces the lack of a leader with its cause, if that is a fence or a misconfigured peer.
    pub fn explain(&self, refusal: Refusal) -> Error {
        if let Some(cause) = self.fenced() {
            return Error::Fenced(cause.to_owned());
        }

        let lacks_leader = matches!(
            refusal,
            Refusal::NoLeader | Refusal::NoQuorum | Refusal::LeaderUnreachable(_)
        );
        self.peer_fault().filter(|_| lacks_leader).unwrap_or_else(|| refusal.into())
    }
}

/// An entry that was passed to [`Group::propose`].
#[derive(Debug)]
pub struct Proposed(oneshot::Receiver<Completion>);

impl Proposed {
    /// Blocks until the entry is executed, and returns its reply.
    ///
    /// # Errors
    ///
    /// [`Failure::Unknown`] if `timeout` passes first, or the reason for a refusal.
    pub fn wait(self, timeout: Duration) -> std::result::Result<Vec<u8>, Failure> {
        block_on(until(&mut Delay::new(timeout), self.outcome())).unwrap_or(Err(Failure::Unknown))
    }

    /// The async form of [`wait`](Self::wait). It has no timeout of its own.
    ///
    /// # Errors
    ///
    /// [`Failure::Unknown`] if the entry may have been executed, or the reason for a refusal.
    pub async fn outcome(self) -> std::result::Result<Vec<u8>, Failure> {
        let Completion { failure, replies, .. } = self.0.await.map_err(|_| Failure::Unknown)?;
        failure.map_or(Ok(replies), Err)
    }
}

struct OneCompletion(Mutex<Option<oneshot::Sender<Completion>>>);

impl CompletionSink for OneCompletion {
    fn push(&self, completion: Completion) -> bool {
        if let Some(sender) = lock(&self.0).take() {
            // The caller may have timed out.
            let _ = sender.send(completion);
        }
        false
    }
}

/// The machine of a group that is written only in batches, which the engine applies itself.
pub(crate) struct NoCommands;

impl Machine for NoCommands {
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        _: &mut Changes<'_>,
        _: ReplyBuffer<'_>,
    ) -> strandline_engine::Result<()> {
        let reason = format!(
            "index {} holds a command, but this group has no state machine; open it with \
             Node::group_with",
            entry.index
        );
        Err(strandline_engine::Error::Malformed { what: "entry", offset: 0, reason })
    }
}
