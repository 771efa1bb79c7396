//! The blocking methods of [`GroupHandle`]: single proposals, reads and administration.
//!
//! A read or a command that the group refuses for a transient reason, such as an election, is
//! retried until the request timeout. A proposal is never retried.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_replication::cluster::{ChangeError, MapChange};
use strandline_replication::group::{
    AdminCommand, Completion, CompletionSink, Deadline, Failure, NodeId, Refusal, Tag, Waiter,
};
use tokio::sync::oneshot;

use super::not_in_cluster;
use crate::platform::clock::{Delay, Instant};
use crate::platform::thread::{self, block_on};
use crate::sync::{lock, until};
use crate::{ClusterStatus, Error, GroupHandle, Result};

const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The pause before the result of a leadership transfer or a removal is checked again. A transfer
/// is then also requested again, which is safe because the request is idempotent.
const REPEAT_INTERVAL: Duration = Duration::from_millis(50);

impl GroupHandle {
    /// Blocks until this node's state contains every write that was acknowledged, on any node, more
    /// than `max_age` ago. Repeated calls normally need no round trip. If `max_age` is zero or
    /// cannot be proven, the next read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if no majority answers within the request timeout. That is extended by up
    /// to a minute while a large write is in progress.
    pub fn catch_up(&self, max_age: Duration) -> Result<()> {
        block_on(self.catch_up_async(max_age))
    }

    /// The async form of [`catch_up`](Self::catch_up).
    ///
    /// # Errors
    ///
    /// As for [`catch_up`](Self::catch_up).
    pub async fn catch_up_async(&self, max_age: Duration) -> Result<()> {
        if self.is_readable(max_age) {
            return Ok(());
        }

        let began = Instant::now();
        let mut deadline = Delay::new(self.inner.request_timeout);
        loop {
            // The same read continues through all extensions. A new one would get a later read
            // index, and could wait behind further large entries.
            let mut read = pin!(self.confirm_read());
            let confirmed = loop {
                if let Some(confirmed) = until(&mut deadline, &mut read).await {
                    break confirmed;
                }
                let left = self.read_extension(began);
                deadline = Delay::new(left.ok_or_else(|| self.explain(Refusal::NoQuorum))?);
            };

            match confirmed {
                Ok(()) => return Ok(()),
                Err(refusal) => self.pause_or_fail(refusal, began, &mut deadline).await?,
            }
        }
    }

    /// Returns how much longer a read that `began` then may wait. It waits until the entries before
    /// it are applied, and a large entry can take longer than the timeout.
    fn read_extension(&self, began: Instant) -> Option<Duration> {
        Deadline::of_read(self.inner.request_timeout).left(began.elapsed(), &self.delays())
    }

    /// Submits one encoded entry at once. [`Proposed::wait`] returns its outcome.
    pub fn propose(&self, entry: &[u8]) -> Proposed {
        let (sender, receiver) = oneshot::channel();
        let sink = Arc::new(OneCompletion(Mutex::new(Some(sender))));
        let waiter = Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink };
        if self.submit(&[entry], waiter) {
            self.drive();
        }
        Proposed(receiver)
    }

    /// Waits before a retry, or fails if the refusal is permanent or the deadline passes.
    async fn pause_or_fail(
        &self,
        refusal: Refusal,
        began: Instant,
        deadline: &mut Delay,
    ) -> Result<()> {
        if !refusal.is_transient() || self.fenced().is_some() {
            return Err(self.explain(refusal));
        }
        // A stopped or removed replica learns of no leader, so a retry would only delay the error.
        if self.status().cluster.is_some_and(|cluster| cluster.has_stopped) {
            return Err(Refusal::Stopped.into());
        }
        if self.is_removed() {
            return Err(Refusal::Leaving.into());
        }
        // The deadline is polled first, so that no attempt starts after it.
        if until(&mut Delay::new(RETRY_PAUSE), &mut *deadline).await.is_some() {
            let left = self.read_extension(began);
            *deadline = Delay::new(left.ok_or_else(|| self.explain(refusal))?);
        }
        Ok(())
    }

    /// Converts a refusal into the most helpful error. A fenced node reports why it is fenced. If
    /// the group has no leader or no quorum, the error names this node's lack of descriptors or a
    /// misconfigured peer. Otherwise it names a disk that is hung or slow, if that is the cause.
    pub fn explain(&self, refusal: Refusal) -> Error {
        if let Some(cause) = self.fenced() {
            return cause.clone().into();
        }

        let lacks_leader = matches!(
            refusal,
            Refusal::NoLeader | Refusal::NoQuorum | Refusal::LeaderUnreachable(_)
        );
        let fault = self.replicated().filter(|_| lacks_leader).and_then(|replicated| {
            let lack = replicated.peers.lack_of_descriptors();
            lack.map(|lack| Refusal::NotReady(lack).into()).or_else(|| replicated.peers.fault())
        });
        fault.unwrap_or_else(|| self.delays().diagnose(refusal).into())
    }

    /// Removes a node from this group. If it is then in no group, it leaves the cluster, and its id
    /// cannot be used again. Call this on any other member. A leader transfers its leadership
    /// first, and the removal waits until a majority of the remaining voters is running.
    ///
    /// # Errors
    ///
    /// [`Error::Map`]. Unless `is_forced`, the removal is refused if the group would lose its
    /// running majority or its last spare copy. With [`ChangeError::Unknown`], the request timeout
    /// has passed, but the cluster may still finish the work; call again to keep waiting.
    pub fn remove_node(&self, id: NodeId, is_forced: bool) -> Result<()> {
        let control = &self.replicated().ok_or_else(not_in_cluster)?.control;
        // The map only records the intention. The leader then changes Raft's membership to match.
        block_on(control.change(MapChange::LeaveGroup { group: self.id(), node: id, is_forced }))?;
        self.wait_until(|_| control.map().is_some_and(|map| !map.hosts(self.id(), id)))?;
        self.wait_until(|status| {
            id == status.nodes.own || status.replica.membership.on_node(id).is_none()
        })?;
        if control.map().is_some_and(|map| map.replica_count(id) > 0) {
            return Ok(());
        }

        block_on(control.change(MapChange::RemoveNode(id)))?;
        self.wait_until(|status| id == status.nodes.own || status.nodes.get(id).is_none())
    }

    /// Makes `node` lead whenever it is healthy and has caught up, or removes the preference. This
    /// returns once the cluster map has the choice, and does not wait for a transfer.
    ///
    /// # Errors
    ///
    /// [`Error::Map`]. The change is refused unless `node` is a member that holds data. After
    /// [`ChangeError::Unknown`], call again.
    pub fn set_preferred_leader(&self, node: Option<NodeId>) -> Result<()> {
        let control = &self.replicated().ok_or_else(not_in_cluster)?.control;
        block_on(control.change(MapChange::SetPreferredLeader { group: self.id(), node }))?;
        Ok(())
    }

    /// The node that the cluster map prefers as the leader, if any.
    pub fn preferred_leader(&self) -> Option<NodeId> {
        self.replicated()?.control.map()?.groups.get(&self.id())?.preferred_leader
    }

    /// Makes the voter `to` the leader without losing a write. Call this on the leader. If the
    /// group has a preferred leader, `to` takes its place.
    ///
    /// # Errors
    ///
    /// [`NotLeader`](crate::Refusal::NotLeader) names the leader. [`Error::Unknown`] means that the
    /// transfer did not finish within the request timeout, or that the preference may undo it.
    pub fn transfer_leadership(&self, to: NodeId) -> Result<()> {
        let instead_of = self.preferred_leader().filter(|preferred| *preferred != to);
        self.await_transfer(to)?;

        // The replica proposes the same change. If this call did not wait for it, it could replace
        // a preference that the caller sets next.
        if let Some(group) = self.replicated().filter(|_| instead_of.is_some()) {
            let change = MapChange::PreferLeader { group: self.id(), node: to, instead_of };
            block_on(group.control.change(change)).map_err(|_| Error::Unknown)?;
        }
        Ok(())
    }

    fn await_transfer(&self, to: NodeId) -> Result<()> {
        let began = Instant::now();
        let timeout = self.inner.request_timeout;
        let mut was_accepted = false;
        loop {
            let mut deadline = Delay::new(timeout);
            let result = block_on(until(&mut deadline, self.admin(AdminCommand::Transfer(to))));
            let result = result.ok_or(Error::Unknown)?;
            // Once a transfer has started, a later refusal does not prove that it has failed.
            was_accepted |= result.is_ok();

            thread::sleep(REPEAT_INTERVAL);
            let is_late = self.is_overdue(began.elapsed(), timeout);
            match result {
                _ if was_accepted && self.status().leader == Some(to) => return Ok(()),
                Err(refusal) if !refusal.is_transient() => return Err(refusal.into()),
                Err(refusal) if is_late && !was_accepted => return Err(self.explain(refusal)),
                _ if is_late => return Err(Error::Unknown),
                _ => {}
            }
        }
    }

    fn wait_until(&self, is_done: impl Fn(&ClusterStatus) -> bool) -> Result<()> {
        let began = Instant::now();
        while !self.status().cluster.is_some_and(|status| is_done(&status)) {
            if self.is_overdue(began.elapsed(), self.inner.request_timeout) {
                return Err(ChangeError::Unknown.into());
            }
            thread::sleep(REPEAT_INTERVAL);
        }
        Ok(())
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

/// Passes the outcome of a single proposal to its `Proposed`.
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
