//! The replication role of a running standalone server, and the commands that it refuses as a
//! result.
//!
//! A connection checks the [`admission_flags`] before it accepts a write, and again once the write
//! holds its in-flight permits. A thread that sets a flag and then acquires all permits therefore
//! knows that no client write is in flight. From then on only the follower thread appends, and only
//! while its [`Assignment`] is current. An assignment ends under the same lock under which the
//! follower appends.

use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use strandline_engine::{Error, Index, Result};
use strandline_node::platform::clock::{self, Instant};

use super::link_state::{Cause, LinkState};
use super::state_file::{Content, StateFile};
use super::timeline::{Timeline, TimelineHistory};
use crate::config::Target;
use crate::core::stores::admission_flags;
use crate::sync::lock;

mod begin;

/// Cycles are detected in chains of up to this many replicas.
const PATH_LEN_MAX: usize = 16;

/// The primary that the follower thread is to follow.
#[derive(Clone, Debug)]
pub struct Assignment {
    /// Identifies the assignment. Every role change increments it.
    pub epoch: u64,
    /// The primary.
    pub target: Target,
    /// The primary's password, or an empty string.
    pub password: String,
    /// The replica may discard diverged data if the primary's history contains this timeline.
    pub discard_for: Option<u128>,
    /// See [`Content::hands_over`].
    pub hands_over: bool,
}

#[derive(Debug)]
struct Inner {
    file: StateFile,
    /// Content to be saved once the disk has room. The primary accepts no writes until then.
    unsaved: Option<Content>,
    history: Arc<TimelineHistory>,
    /// See [`Assignment::discard_for`]. `DISCARD` applies to the primary's data at the time of the
    /// command, and not to a primary that later returns empty.
    discard_for: Option<u128>,
    epoch: u64,
    link: LinkState,
    /// The run ids of the primary and of the servers above it.
    path: Vec<String>,
    /// The follower's connection, kept so that it can be shut down.
    stream: Option<TcpStream>,
    is_stopping: bool,
    /// See [`ReplicationState::awaits_replica`].
    awaits_replica_until: Option<Instant>,
}

/// The role, the timeline history and the connection to the primary.
#[derive(Debug)]
pub struct ReplicationState {
    admission_flags: AtomicU8,
    inner: Mutex<Inner>,
    /// Wakes the follower thread.
    changed: Condvar,
    /// Held while the follower or housekeeping appends.
    appending: Mutex<()>,
    /// Held during a role change, because two at once would unblock writes for each other.
    pub role_changes: tokio::sync::Mutex<()>,
    /// Whether `FAILOVER` is waiting for a replica. The thread that clears it decides whether the
    /// failover proceeds.
    pub catching_up: AtomicBool,
    /// How often this node may have missed published messages of its primary.
    pub message_gaps: AtomicU64,
}

/// Returns a random, nonzero id for a node or a timeline.
pub fn random_id() -> u128 {
    let mut bytes = [0; 16];
    clock::fill_randomly(&mut bytes).expect("the system has randomness");
    u128::from_le_bytes(bytes).max(1)
}

impl ReplicationState {
    /// Creates the state from its file.
    pub fn new(file: StateFile) -> Self {
        let history = file.get().history.clone();
        let inner = Inner {
            file,
            unsaved: None,
            history: Arc::new(history),
            discard_for: None,
            epoch: 0,
            link: LinkState::down("not tried yet", Cause::Unreachable),
            path: Vec::new(),
            stream: None,
            is_stopping: false,
            awaits_replica_until: None,
        };
        Self {
            admission_flags: AtomicU8::new(0),
            inner: Mutex::new(inner),
            changed: Condvar::new(),
            appending: Mutex::default(),
            role_changes: tokio::sync::Mutex::default(),
            catching_up: AtomicBool::new(false),
            message_gaps: AtomicU64::new(0),
        }
    }

    /// Takes the lock under which the follower and housekeeping append.
    pub fn appending(&self) -> MutexGuard<'_, ()> {
        lock(&self.appending)
    }

    /// Returns the current [`admission_flags`](mod@admission_flags).
    pub fn admission_flags(&self) -> u8 {
        self.admission_flags.load(Ordering::Acquire)
    }

    /// Sets or clears admission flags.
    pub fn set(&self, bit: u8, is_on: bool) {
        if is_on {
            self.admission_flags.fetch_or(bit, Ordering::AcqRel);
        } else {
            self.admission_flags.fetch_and(!bit, Ordering::AcqRel);
        }
    }

    /// Returns the primary that this node follows, or `None` if it is a primary.
    pub fn follows(&self) -> Option<Target> {
        lock(&self.inner).follows().cloned()
    }

    /// Returns this node's id.
    pub fn node(&self) -> u128 {
        lock(&self.inner).file.get().node
    }

    /// Returns the last password that was given for a primary.
    pub fn password(&self) -> String {
        lock(&self.inner).file.get().password.clone()
    }

    /// Returns the last user that was given for a primary, or an empty string.
    pub fn user(&self) -> String {
        let inner = lock(&self.inner);
        inner.unsaved.as_ref().unwrap_or(inner.file.get()).user.clone()
    }

    /// Returns the timeline history of the log.
    pub fn history(&self) -> Arc<TimelineHistory> {
        lock(&self.inner).history.clone()
    }

    /// Returns the state of the connection to the primary.
    pub fn link(&self) -> LinkState {
        lock(&self.inner).link.clone()
    }

    /// Returns this node's `run_id` and those of the servers above it, as far as they are known,
    /// separated by commas.
    pub fn path(&self, run_id: &str) -> String {
        let inner = lock(&self.inner);
        let above = inner.path.iter().map(String::as_str);
        std::iter::once(run_id).chain(above).take(PATH_LEN_MAX).collect::<Vec<_>>().join(",")
    }

    /// Records the run ids of the primary and of the servers above it, if the assignment is
    /// current.
    pub fn set_path(&self, epoch: u64, path: Vec<String>) {
        let mut inner = lock(&self.inner);
        if inner.is_current(epoch) {
            inner.path = path;
        }
    }

    /// Durably makes this node a replica of `target`. The caller must already have blocked writes
    /// and waited for those in flight.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved. Nothing has changed then.
    pub fn follow(&self, target: Target, password: &str, discard_for: Option<u128>) -> Result<()> {
        self.record_primary(target, password, discard_for, false)?;
        self.go();
        Ok(())
    }

    /// Like [`follow`](ReplicationState::follow), for a replica that `FAILOVER` is about to
    /// promote. It does not wake the follower.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved. Nothing has changed then.
    pub fn hand_over(&self, target: Target, password: &str) -> Result<()> {
        self.record_primary(target, password, None, true)
    }

    fn record_primary(
        &self,
        target: Target,
        password: &str,
        discard_for: Option<u128>,
        hands_over: bool,
    ) -> Result<()> {
        self.save_deferred()?;
        let _appending = self.appending();
        let mut inner = lock(&self.inner);
        inner.check()?;
        let mut content = inner.file.get().clone();
        if !password.is_empty() {
            password.clone_into(&mut content.password);
        }
        content.follows = Some(target);
        content.hands_over = hands_over;
        inner.save(content)?;
        inner.discard_for = discard_for;
        inner.end_epoch("not tried yet");
        self.set(admission_flags::READ_ONLY, true);
        Ok(())
    }

    /// Wakes the follower thread.
    pub fn go(&self) {
        self.changed.notify_all();
    }

    /// Whether the file is known to match the state in memory.
    pub fn is_saved(&self) -> bool {
        lock(&self.inner).file.is_saved()
    }

    /// Restores the file from memory if it is missing or corrupt. Returns whether it did.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn scrub(&self) -> Result<bool> {
        let file = &mut lock(&self.inner).file;
        if !file.is_saved() || !file.is_damaged() {
            return Ok(false);
        }
        file.save(file.get().clone())?;
        Ok(true)
    }

    /// Rewrites the file after a failed save, which may have left the rejected content in it.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn settle(&self) -> Result<()> {
        let mut inner = lock(&self.inner);
        if inner.file.is_saved() {
            return Ok(());
        }
        let content = inner.file.get().clone();
        inner.save(content)
    }

    /// Undoes [`hand_over`](ReplicationState::hand_over) before following has started. Nothing has
    /// been appended on any node since, so the timeline continues.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved. This node then remains a replica.
    pub fn stay(&self) -> Result<()> {
        let mut inner = lock(&self.inner);
        let content = Content { follows: None, hands_over: false, ..inner.file.get().clone() };
        inner.save(content)?;
        inner.end_epoch("this node is a primary");
        self.set(admission_flags::READ_ONLY, false);
        Ok(())
    }

    /// Durably makes this node a primary. Its new timeline starts after `last()`, which is called
    /// once appends have stopped.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved. Nothing has changed then.
    pub fn lead(&self, last: impl FnOnce() -> Result<Index>) -> Result<()> {
        self.save_deferred()?;
        let _appending = self.appending();
        let last = last()?;
        let mut inner = lock(&self.inner);
        inner.check()?;
        let mut content = Content { follows: None, hands_over: false, ..inner.file.get().clone() };
        content.history.keep_until(last);
        content.history.begin_after(last, random_id);
        inner.save(content)?;
        inner.end_epoch("this node is a primary");
        self.set(admission_flags::READ_ONLY | admission_flags::STALE, false);
        self.changed.notify_all();
        Ok(())
    }

    /// Changes the user or the password for the primary, and retries the connection at once.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved.
    pub fn set_login(&self, user: Option<&str>, password: Option<&str>) -> Result<()> {
        if user.is_some() {
            self.save_deferred()?;
        }

        let mut inner = lock(&self.inner);
        let mut content = inner.file.get().clone();
        if let Some(user) = user {
            user.clone_into(&mut content.user);
        }
        if let Some(password) = password.filter(|_| content.follows.is_some()) {
            password.clone_into(&mut content.password);
        }
        if content == *inner.file.get() {
            return Ok(());
        }

        inner.save(content)?;
        self.changed.notify_all();
        Ok(())
    }

    /// Blocks the follower thread until there is a primary to follow. Returns `None` when the node
    /// stops.
    pub fn wait_for_assignment(&self) -> Option<Assignment> {
        let mut inner = lock(&self.inner);
        loop {
            if inner.is_stopping || inner.is_staged() {
                return None;
            }
            if let Some(target) = inner.follows() {
                return Some(Assignment {
                    epoch: inner.epoch,
                    target: target.clone(),
                    password: inner.file.get().password.clone(),
                    discard_for: inner.discard_for,
                    hands_over: inner.file.get().hands_over,
                });
            }
            inner = self.changed.wait(inner).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Sleeps for `time`, or until the assignment changes.
    pub fn pause(&self, epoch: u64, time: Duration) {
        let inner = lock(&self.inner);
        if inner.is_current(epoch) {
            let _ = self.changed.wait_timeout(inner, time);
        }
    }

    /// Whether the assignment with this epoch is still current.
    pub fn is_current(&self, epoch: u64) -> bool {
        lock(&self.inner).is_current(epoch)
    }

    /// Records the follower's connection. Returns false if the assignment has ended.
    pub fn connected(&self, epoch: u64, stream: TcpStream, path: &[String]) -> bool {
        let mut inner = lock(&self.inner);
        if !inner.is_current(epoch) {
            return false;
        }
        inner.stream = Some(stream);
        inner.path = path.to_vec();
        true
    }

    /// Updates the state of the connection, if the assignment is current.
    pub fn set_link(&self, epoch: u64, link: LinkState) {
        let mut inner = lock(&self.inner);
        if inner.epoch == epoch {
            inner.link = link;
        }
    }

    /// Records a frame from the primary, whose log is durable up to `durable`.
    pub fn heard(&self, epoch: u64, durable: Index) {
        let mut inner = lock(&self.inner);
        let known = match inner.link {
            LinkState::Up { durable, .. } => durable,
            _ => Index(0),
        };
        let link = LinkState::Up { heard: Instant::now(), durable: known.max(durable) };
        if inner.epoch == epoch {
            inner.link = link;
        }
    }

    /// Records that the connection is down. Returns whether the reason is new, and so worth
    /// logging.
    pub fn set_down(&self, epoch: u64, reason: &str, cause: Cause) -> bool {
        let mut inner = lock(&self.inner);
        if !inner.is_current(epoch) {
            return false;
        }
        inner.stream = None;
        if let LinkState::Down { reason: old, cause: old_cause, .. } = &mut inner.link {
            let is_news = old != reason;
            reason.clone_into(old);
            *old_cause = cause;
            return is_news;
        }
        inner.link = LinkState::down(reason, cause);
        true
    }

    /// Records a timeline from the primary, before its first entry is appended.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved.
    pub fn begin_timeline(&self, timeline: Timeline) -> Result<()> {
        let mut inner = lock(&self.inner);
        let mut content = Content { hands_over: false, ..inner.file.get().clone() };
        content.history.begin(timeline);
        inner.save(content)
    }

    /// Records that this log, which ends at `last`, is a prefix of the primary's. Returns false if
    /// the assignment has ended.
    ///
    /// The permission to discard ends here, because it does not cover data that the primary loses
    /// later. A timeline that starts after `last` is dropped, because the entries that follow will
    /// be the primary's.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved.
    pub fn confirm_prefix(&self, epoch: u64, last: Index) -> Result<bool> {
        let mut inner = lock(&self.inner);
        let Some(content) = inner.content(epoch) else { return Ok(false) };
        let history = content.history.until(last);
        inner.save(Content { history, ..content })?;
        inner.discard_for = None;
        Ok(true)
    }

    /// Records that a staged checkpoint replaces the store at the next start. Returns false if the
    /// assignment has ended.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved.
    pub fn stage(&self, epoch: u64, index: Index, history: TimelineHistory) -> Result<bool> {
        let _appending = self.appending();
        let mut inner = lock(&self.inner);
        let Some(content) = inner.content(epoch) else { return Ok(false) };
        let content = Content { copy: Some(index), history, hands_over: false, ..content };
        // The history in memory is kept, because this node streams its old log to its own replicas
        // until it reopens.
        inner.file.save(content)?;
        inner.end_epoch("a checkpoint is being installed");
        Ok(true)
    }

    /// Stops the follower thread.
    pub fn stop(&self) {
        let mut inner = lock(&self.inner);
        inner.is_stopping = true;
        inner.end_epoch("this node is stopping");
        self.changed.notify_all();
    }
}

impl Inner {
    fn is_current(&self, epoch: u64) -> bool {
        self.epoch == epoch && !self.is_stopping
    }

    /// Returns the file's content for modification, or `None` if the assignment has ended.
    fn content(&self, epoch: u64) -> Option<Content> {
        self.is_current(epoch).then(|| self.file.get().clone())
    }

    fn save(&mut self, content: Content) -> Result<()> {
        let file = &mut self.file;
        if *file.get() == content && file.is_saved() {
            return Ok(());
        }
        file.save(content)?;
        if *self.history != file.get().history {
            self.history = Arc::new(file.get().history.clone());
        }
        Ok(())
    }

    /// Whether a checkpoint waits to be installed at the next start.
    fn is_staged(&self) -> bool {
        self.file.get().copy.is_some()
    }

    /// Refuses role changes while the node is about to reopen, because they would be lost.
    fn check(&self) -> Result<()> {
        if self.is_staged() { Err(Error::Closed) } else { Ok(()) }
    }

    fn follows(&self) -> Option<&Target> {
        self.file.get().follows.as_ref()
    }

    /// Ends the current assignment and its connection.
    fn end_epoch(&mut self, reason: &str) {
        self.epoch += 1;
        self.link = LinkState::down(reason, Cause::Unreachable);
        self.path.clear();
        if let Some(stream) = self.stream.take() {
            // The connection may already be closed.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

#[cfg(test)]
mod tests;
