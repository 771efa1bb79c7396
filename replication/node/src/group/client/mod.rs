//! The convenient methods of [`GroupHandle`]: single proposals, reads and administration.
//!
//! A read or a command that the group refuses for a transient reason, such as an election, is
//! retried until the request timeout. A proposal is never retried.

mod admin;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_timer::Delay;
use pollster::block_on;
use strandline_engine::View;
use strandline_replication::group::{Completion, CompletionSink, Failure, Refusal, Tag, Waiter};
use tokio::sync::oneshot;

use crate::sync::{lock, until};
use crate::{Error, GroupHandle, Result};

const RETRY_PAUSE: Duration = Duration::from_millis(10);

impl GroupHandle {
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
        let mut deadline = Delay::new(self.request_timeout());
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

/// An entry that was passed to [`GroupHandle::propose`].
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
