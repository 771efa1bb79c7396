//! Whom this node follows, in a running node; and what sessions ask before each command.
//!
//! Sessions look at the [`gate`](ReplicationState::gate), one byte, before they take a write, and again when the
//! write holds its permits (see [`crate::connection`]): so whoever shuts the gate and has had all permits
//! in his hand knows that no write of a client is on its way. Entries are appended by the backup's
//! thread alone then, in the [`epoch`](Order::epoch) in which it was told to; the epoch ends, under the
//! same lock as it appends, when the node is told otherwise.

use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use strandline_engine::{Error, Index, Result};

use super::link_state::LinkState;
use super::state_file::{Content, StateFile, Target};
use super::timeline::{Timeline, TimelineHistory};

mod begin;

/// Bits of the gate.
pub mod admission_flags {
    /// A backup: clients' writes are refused.
    pub const READ_ONLY: u8 = 1;
    /// Too few backups are near: writes are refused.
    pub const NO_REPLICAS: u8 = 2;
    /// A backup without its primary that is not to serve what may be old: reads are refused.
    pub const STALE: u8 = 4;
    /// A primary could not write down yet that it begins, for its disk is full: writes are refused.
    pub const NO_TIMELINE: u8 = 8;
}

/// What the backup's thread is to do.
#[derive(Clone, Debug)]
pub struct Assignment {
    /// Names the order: another one has another epoch.
    pub epoch: u64,
    /// Whom to follow.
    pub target: Target,
    /// With which password; empty for none.
    pub password: String,
    /// The timeline of its primary for which it may discard what it has itself.
    pub discard_for: Option<u128>,
}

#[derive(Debug)]
struct Inner {
    /// None in a cluster, which decides by itself who leads.
    file: Option<StateFile>,
    /// What is to be written there as soon as the disk has room: a primary has not begun before.
    unsaved: Option<Content>,
    history: Arc<TimelineHistory>,
    /// See [`Order::leave`]: what was typed holds for the data that was there then, and not for who comes back without it.
    discard_for: Option<u128>,
    epoch: u64,
    link: LinkState,
    /// The processes from the primary upwards, as it said.
    path: Vec<String>,
    /// The backup's connection.
    stream: Option<TcpStream>,
    is_stopping: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct ReplicationState {
    admission_flags: AtomicU8,
    inner: Mutex<Inner>,
    /// Wakes the backup's thread.
    changed: Condvar,
    /// Held while the server itself appends: as a backup, or to keep house.
    appending: Mutex<()>,
    /// Held while an order is obeyed: two at once would open the gate for each other.
    pub role_changes: tokio::sync::Mutex<()>,
    /// Whether `FAILOVER` waits for a backup that lacks something. Whoever takes it away decides whether that goes on.
    pub catching_up: AtomicBool,
}

/// A name that nothing else has, for a node or a timeline.
pub fn random_id() -> u128 {
    let mut bytes = [0; 16];
    let mut drawn = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    while drawn != Ok(bytes.len()) {
        // Interrupted by a signal; the system has randomness since it started.
        drawn = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    }
    u128::from_le_bytes(bytes).max(1)
}

impl ReplicationState {
    /// As this file says; none in a cluster.
    pub fn new(file: Option<StateFile>) -> Self {
        let history =
            file.as_ref().map_or(TimelineHistory::default(), |file| file.get().history.clone());
        let inner = Inner {
            file,
            unsaved: None,
            history: Arc::new(history),
            discard_for: None,
            epoch: 0,
            link: LinkState::down("not tried yet", false),
            path: Vec::new(),
            stream: None,
            is_stopping: false,
        };
        Self {
            admission_flags: AtomicU8::new(0),
            inner: Mutex::new(inner),
            changed: Condvar::new(),
            appending: Mutex::default(),
            role_changes: tokio::sync::Mutex::default(),
            catching_up: AtomicBool::new(false),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // What this lock guards is whole at every step.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lock under which the server itself appends.
    pub fn appending(&self) -> MutexGuard<'_, ()> {
        self.appending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is refused now; see [`gate`].
    pub fn admission_flags(&self) -> u8 {
        self.admission_flags.load(Ordering::Acquire)
    }

    /// Refuses something, or does not.
    pub fn set(&self, bit: u8, is_on: bool) {
        if is_on {
            self.admission_flags.fetch_or(bit, Ordering::AcqRel);
        } else {
            self.admission_flags.fetch_and(!bit, Ordering::AcqRel);
        }
    }

    /// Whom this node follows; a primary follows nobody.
    pub fn follows(&self) -> Option<Target> {
        self.lock().follows().cloned()
    }

    /// Names the node; none in a cluster.
    pub fn node(&self) -> Option<u128> {
        self.lock().file.as_ref().map(|file| file.get().node)
    }

    /// The primary's password, as it was given last.
    pub fn password(&self) -> String {
        self.lock().file.as_ref().map_or(String::new(), |file| file.get().password.clone())
    }

    /// Who wrote the log.
    pub fn history(&self) -> Arc<TimelineHistory> {
        self.lock().history.clone()
    }

    /// How the link to the primary is.
    pub fn link(&self) -> LinkState {
        self.lock().link.clone()
    }

    /// The processes from the primary upwards, as far as it is known.
    pub fn path(&self) -> Vec<String> {
        self.lock().path.clone()
    }

    /// Follows `target` from now on, durably. The gate is shut before, by who has seen to it that no
    /// write is on its way.
    ///
    /// # Errors
    ///
    /// If that cannot be kept: then nothing has changed.
    pub fn follow(&self, target: Target, password: &str, discard_for: Option<u128>) -> Result<()> {
        self.keep(target, password, discard_for)?;
        self.go();
        Ok(())
    }

    /// The first half of [`follow`](ReplicationState::follow): from now on this node is a backup, also when it is started again.
    ///
    /// # Errors
    ///
    /// If that cannot be kept: then nothing has changed.
    pub fn keep(&self, target: Target, password: &str, discard_for: Option<u128>) -> Result<()> {
        self.save_deferred()?;
        let _appending = self.appending();
        let mut inner = self.lock();
        inner.check()?;
        let Some(file) = &inner.file else { return Ok(()) };
        let mut content = file.get().clone();
        if !password.is_empty() {
            password.clone_into(&mut content.password);
        }
        content.follows = Some(target);
        inner.save(content)?;
        inner.discard_for = discard_for;
        inner.end_epoch("not tried yet");
        self.set(admission_flags::READ_ONLY, true);
        Ok(())
    }

    /// The second half: the backup's thread begins.
    pub fn go(&self) {
        self.changed.notify_all();
    }

    /// Whether the file holds what this node goes by, and nothing else.
    pub fn is_saved(&self) -> bool {
        self.lock().file.as_ref().is_none_or(StateFile::is_saved)
    }

    /// Has the file hold what this node goes by, if a save has failed: it may hold what that one wanted.
    ///
    /// # Errors
    ///
    /// What the disk refuses.
    pub fn settle(&self) -> Result<()> {
        let mut inner = self.lock();
        match inner.file.as_ref().filter(|file| !file.is_saved()).map(|file| file.get().clone()) {
            Some(content) => inner.save(content),
            None => Ok(()),
        }
    }

    /// Takes back what was [kept](ReplicationState::keep) and has not begun: nothing was appended here or elsewhere since, so the
    /// timeline goes on.
    ///
    /// # Errors
    ///
    /// If that cannot be kept: then this node stays a backup.
    pub fn stay(&self) -> Result<()> {
        let mut inner = self.lock();
        let Some(file) = &inner.file else { return Ok(()) };
        let content = Content { follows: None, ..file.get().clone() };
        inner.save(content)?;
        inner.end_epoch("this node follows nobody");
        self.set(admission_flags::READ_ONLY, false);
        Ok(())
    }

    /// Follows nobody from now on, durably: a timeline of its own begins after `last()`, which is asked
    /// when nothing more is appended.
    ///
    /// # Errors
    ///
    /// If that cannot be kept: then nothing has changed.
    pub fn lead(&self, last: impl FnOnce() -> Result<Index>) -> Result<()> {
        self.save_deferred()?;
        let _appending = self.appending();
        let last = last()?;
        let mut inner = self.lock();
        inner.check()?;
        let Some(file) = &inner.file else { return Ok(()) };
        let mut content = Content { follows: None, ..file.get().clone() };
        content.history.keep_until(last);
        content.history.begin_after(last, random_id);
        inner.save(content)?;
        inner.end_epoch("this node follows nobody");
        self.set(admission_flags::READ_ONLY | admission_flags::STALE, false);
        self.changed.notify_all();
        Ok(())
    }

    /// Uses another password from now on, and tries it at once.
    ///
    /// # Errors
    ///
    /// If that cannot be kept.
    pub fn set_password(&self, password: &str) -> Result<()> {
        let mut inner = self.lock();
        let Some(file) = &inner.file else { return Ok(()) };
        if file.get().follows.is_none() || file.get().password == password {
            return Ok(());
        }
        let content = Content { password: password.to_owned(), ..file.get().clone() };
        inner.save(content)?;
        self.changed.notify_all();
        Ok(())
    }

    /// For the backup's thread: waits for an order; none when the node stops.
    pub fn wait_for_assignment(&self) -> Option<Assignment> {
        let mut inner = self.lock();
        loop {
            if inner.is_stopping || inner.is_staged() {
                return None;
            }
            if let Some(file) = &inner.file
                && let Some(target) = &file.get().follows
            {
                return Some(Assignment {
                    epoch: inner.epoch,
                    target: target.clone(),
                    password: file.get().password.clone(),
                    discard_for: inner.discard_for,
                });
            }
            inner = self.changed.wait(inner).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Waits a while, less if this order counts no more.
    pub fn pause(&self, epoch: u64, time: Duration) {
        let inner = self.lock();
        if inner.is_current(epoch) {
            let _ = self.changed.wait_timeout(inner, time);
        }
    }

    /// Whether this is still what to do.
    pub fn is_current(&self, epoch: u64) -> bool {
        self.lock().is_current(epoch)
    }

    /// The backup's thread has connected; false if that is not wanted any more.
    pub fn connected(&self, epoch: u64, stream: TcpStream, path: &[String]) -> bool {
        let mut inner = self.lock();
        if !inner.is_current(epoch) {
            return false;
        }
        inner.stream = Some(stream);
        inner.path = path.to_vec();
        true
    }

    /// Says how the link is.
    pub fn set_link(&self, epoch: u64, link: LinkState) {
        let mut inner = self.lock();
        if inner.epoch == epoch {
            inner.link = link;
        }
    }

    /// The primary was heard: everything up to `durable` is durable there.
    pub fn heard(&self, epoch: u64, durable: Index) {
        let mut inner = self.lock();
        let known = match inner.link {
            LinkState::Up { durable, .. } => durable,
            _ => Index(0),
        };
        let link = LinkState::Up { heard: Instant::now(), durable: known.max(durable) };
        if inner.epoch == epoch {
            inner.link = link;
        }
    }

    /// Says that the link has ended, and why; returns whether that is news.
    pub fn set_down(&self, epoch: u64, reason: &str, is_refused: bool) -> bool {
        let mut inner = self.lock();
        if !inner.is_current(epoch) {
            return false;
        }
        inner.stream = None;
        if let LinkState::Down { reason: old, is_refused: was_refused, .. } = &mut inner.link {
            let is_news = old != reason;
            reason.clone_into(old);
            *was_refused = is_refused;
            return is_news;
        }
        inner.link = LinkState::down(reason, is_refused);
        true
    }

    /// For the backup's thread: writes down that a timeline begins, before its first entry is appended.
    ///
    /// # Errors
    ///
    /// If that cannot be kept.
    pub fn begin_timeline(&self, timeline: Timeline) -> Result<()> {
        let mut inner = self.lock();
        let Some(file) = &inner.file else { return Ok(()) };
        let mut content = file.get().clone();
        content.history.begin(timeline);
        inner.save(content)
    }

    /// For the backup's thread: it can follow without discarding anything, and the leave to discard ends. It was not
    /// given for what the primary may lose later. A timeline that began behind `last`, the end of this log, never had an
    /// entry: what the primary sends is none of it. False if that is not wanted any more.
    ///
    /// # Errors
    ///
    /// If that cannot be kept.
    pub fn confirm_prefix(&self, epoch: u64, last: Index) -> Result<bool> {
        let mut inner = self.lock();
        let Some(content) = inner.content(epoch) else { return Ok(false) };
        let history = content.history.until(last);
        inner.save(Content { history, ..content })?;
        inner.discard_for = None;
        Ok(true)
    }

    /// For the backup's thread: a whole state lies beside, and takes the place of all there is when the
    /// node opens again. False if that is not wanted any more.
    ///
    /// # Errors
    ///
    /// If that cannot be kept.
    pub fn stage(&self, epoch: u64, index: Index, history: TimelineHistory) -> Result<bool> {
        let _appending = self.appending();
        let mut inner = self.lock();
        let Some(content) = inner.content(epoch) else { return Ok(false) };
        let content = Content { copy: Some(index), history, ..content };
        // Replicas still send the old log, by the old lineage, until the node opens again.
        let Some(file) = &mut inner.file else { return Ok(false) };
        file.save(content)?;
        inner.end_epoch("a whole state is being taken over");
        Ok(true)
    }

    /// Ends the backup's thread.
    pub fn stop(&self) {
        let mut inner = self.lock();
        inner.is_stopping = true;
        inner.end_epoch("this node is stopping");
        self.changed.notify_all();
    }
}

impl Inner {
    fn is_current(&self, epoch: u64) -> bool {
        self.epoch == epoch && !self.is_stopping
    }

    /// What is in the file, for a change by who has an order; none if that counts no more.
    fn content(&self, epoch: u64) -> Option<Content> {
        self.file.as_ref().filter(|_| self.is_current(epoch)).map(|file| file.get().clone())
    }

    fn save(&mut self, content: Content) -> Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        if *file.get() == content && file.is_saved() {
            return Ok(());
        }
        file.save(content)?;
        if *self.history != file.get().history {
            self.history = Arc::new(file.get().history.clone());
        }
        Ok(())
    }

    /// Whether a whole state waits to be taken over when the node opens again.
    fn is_staged(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.get().copy.is_some())
    }

    /// The node is about to open again: what it is told now would be lost.
    fn check(&self) -> Result<()> {
        if self.is_staged() { Err(Error::Closed) } else { Ok(()) }
    }

    fn follows(&self) -> Option<&Target> {
        self.file.as_ref()?.get().follows.as_ref()
    }

    /// What was ordered counts no more.
    fn end_epoch(&mut self, reason: &str) {
        self.epoch += 1;
        self.link = LinkState::down(reason, false);
        self.path.clear();
        if let Some(stream) = self.stream.take() {
            // It may have ended by itself.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

#[cfg(test)]
mod tests;
