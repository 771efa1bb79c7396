//! Carries the writes of a replicated store through its Raft group.
//!
//! [`replicated`](crate::api::replicated) is the public interface. The [writer](crate::writer)
//! and the change feed use this module through [`ReplicatedLog`]. Each write becomes one *request*,
//! which takes this path:
//!
//! 1. The `proposer` of the writing process queues it. Its session gives it a number, so that it
//!    can be proposed again after an election without being executed twice.
//! 2. The `host`, which is the local Raft node, forwards it to the leader.
//! 3. If it is a command of the program's state machine, the leader's `executor` runs it, and logs
//!    its writes and its reply instead.
//! 4. Once the entry is committed, the `handler` of every replica decides its outcome. A
//!    transaction carries a `proof` of its reads, which the request handler checks with the help of
//!    the `recent` writes.
//! 5. The reply returns to the proposer, which wakes the writer.
//!
//! `format` encodes requests and replies. `window` decides how many writes are in flight.
//! `sessions` has both sides of the numbering.
//! `preparation` prepares the replicas for an ingestion.

mod executor;
pub(crate) mod format;
pub(crate) mod handler;
pub(crate) mod host;
pub(crate) mod preparation;
pub(crate) mod proof;
pub(crate) mod proposer;
pub(crate) mod recent;
mod sessions;
#[cfg(test)]
mod tests;
pub(crate) mod window;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use sha2::{Digest, Sha256};
use strandline_engine as engine;
use strandline_engine::{Entry, Index};
use strandline_node as node;
use strandline_node::Refusal;
use strandline_node::cluster::ChangeError;

use self::format::{
    Body, INTERNAL, SKIPPED_SLOTS, WRITE_LEN_MAX, decode_request, is_request, skipped_key,
};
use self::handler::HandlerState;
use self::host::{Host, RealHost};
use self::proof::Proof;
use self::proposer::{Proposer, Ticket};
use crate::commit::key_locks::{Claim, LockId};
use crate::commit::{Action, Write, lock};
use crate::keys::overlay::Layered;
use crate::state::waiting::block_on;
use crate::{Error, Position, Result, StorageError};

/// This node's replica of a store. Dropping it closes the replica.
pub(crate) struct ReplicatedLog {
    proposer: Arc<Proposer>,
    handler: Arc<HandlerState>,
    /// The proposer's thread. It is `None` once the replica is closed, and in a cluster test.
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The last result of [`recovery_number`](Self::recovery_number). A fenced node has no map.
    recovery_number: AtomicU32,
}

impl ReplicatedLog {
    /// The caller must [run](Proposer::run) the proposer.
    pub(crate) fn new(proposer: Arc<Proposer>, handler: Arc<HandlerState>) -> Self {
        Self { proposer, handler, thread: Mutex::default(), recovery_number: AtomicU32::new(0) }
    }

    pub(crate) fn start(proposer: Arc<Proposer>, handler: Arc<HandlerState>) -> Result<Self> {
        let log = Self::new(Arc::clone(&proposer), handler);
        let thread = std::thread::Builder::new().name("strandline-propose".into());
        let thread = thread.spawn(move || proposer.run()).map_err(node::Error::System)?;
        *lock(&log.thread) = Some(thread);
        Ok(log)
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.proposer.host
    }

    pub(crate) fn real_host(&self) -> Result<&RealHost> {
        let reason =
            "a cluster test does not simulate backups, ingestions or a group's administration";
        self.host().real().ok_or_else(|| Error::InvalidArgument(reason.into()))
    }

    pub(crate) fn proposer(&self) -> &Proposer {
        &self.proposer
    }

    /// Gives a write its place in the order, and calls `then` with its sequence number.
    pub(crate) fn propose(&self, write: Arc<Write>, then: impl FnOnce(u64)) -> Result<Ticket> {
        let len = match &write.action {
            Action::Batch(batch) => batch.encoded().len(),
            Action::Request(bytes) | Action::Entry(bytes) => bytes.len(),
            Action::CreateKeyspace(name) => engine::keyspace_create_entry(name)?.len(),
            Action::Command(command) => command.bytes().len(),
            Action::DropKeyspace(_) => 0,
        };
        if len > WRITE_LEN_MAX {
            let reason =
                format!("a replicated write has {len} bytes; the limit is {WRITE_LEN_MAX}");
            return Err(Error::InvalidArgument(reason));
        }
        self.proposer.push(write, then)
    }

    pub(crate) fn handler(&self) -> &HandlerState {
        &self.handler
    }

    /// Returns whether the replicas would apply `write` if they had this state.
    pub(crate) fn is_valid(&self, write: &Write, state: &Layered) -> bool {
        let Some(reads) = &write.reads else { return true };
        let Ok(proof) = Proof::decode(&reads.proof) else { return false };
        self.handler.holds(&proof, state, Some(&state.overlay)).unwrap_or(false)
    }

    /// Returns whether this node has already applied a write to what `proof` has read. Refusing the
    /// transaction here saves a round trip.
    pub(crate) fn is_outdated(&self, proof: &[u8]) -> Result<bool> {
        let proof = Proof::decode(proof)?;
        let written = lock(&self.handler.recent).written(&proof);
        Ok(written.is_some_and(|written| proof.is_outdated(&written)))
    }

    /// Adds a claim to the wait queue of every node (see `KeyLocks`), or removes it if `length` is
    /// zero.
    pub(crate) fn announce(&self, id: LockId, claim: &Claim, length: Duration) -> Result<Ticket> {
        let length_ms = u32::try_from(length.as_millis()).unwrap_or(u32::MAX);
        let request = Action::Request(Body::Claim { id, length_ms, claim: claim.clone() }.encode());
        self.propose(Arc::new(Write::durable(request)), |_| ())
    }

    /// Implements [`Db::reset_time`](crate::Db::reset_time).
    pub(crate) fn reset_time(&self) -> Result<()> {
        let request = Action::Request(Body::ResetTime.encode());
        self.propose(Arc::new(Write::durable(request)), |_| ())?.wait()?;
        // The reply can arrive before this node has applied the entry.
        self.catch_up(Duration::ZERO)
    }

    /// Waits until this node has every write that was acknowledged more than `max_age` ago.
    pub(crate) fn catch_up(&self, max_age: Duration) -> Result<()> {
        // The host has its own timeout.
        block_on(Duration::MAX, self.host().catch_up(max_age))
            .ok_or(Error::Closed)?
            .map_err(|error| self.mention_full_disk(error))
    }

    /// Waits until this node has every acknowledged write, without blocking.
    pub(crate) async fn catch_up_async(&self) -> Result<()> {
        self.host().catch_up(Duration::ZERO).await.map_err(|error| self.mention_full_disk(error))
    }

    /// Adds the likely cause to a timeout. A replica that falls behind for lack of space gets the
    /// same error as one that cannot reach its leader.
    fn mention_full_disk(&self, error: Error) -> Error {
        let db = self.host().engine();
        let is_full = || {
            db.is_ingestion_postponed()
                || db.reserve().is_some_and(|reserve| reserve.is_full_without_waiting())
        };
        match error {
            Error::Unavailable(reason) if is_full() => Error::Unavailable(format!(
                "this node's disk is full, so it has fallen behind, or else {reason}"
            )),
            error => error,
        }
    }

    /// Extends `ttl` by the span for which the group's time may be behind. The key would otherwise
    /// expire early once a majority of the clocks agrees. It at most doubles.
    pub(crate) fn time_to_live(&self, ttl: Duration) -> Result<Duration> {
        if ttl.is_zero() {
            return Ok(ttl);
        }
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        match self.host().time_uncertainty().lengthening_ms(ttl_ms) {
            Ok(behind_ms) => Ok(ttl.saturating_add(Duration::from_millis(behind_ms))),
            Err(unknown) => Err(Error::Unavailable(unknown.to_string())),
        }
    }

    /// Implements [`Db::timeline`](crate::Db::timeline). Programs store the result, so the formula
    /// must never change.
    pub(crate) fn timeline(&self) -> Result<u64> {
        // A simulated cluster is never restored or rebuilt, so any constant will do.
        let Some(host) = self.host().real() else { return Ok(1) };
        let map = host.node().map().ok_or_else(|| host.explain(Refusal::Stopped))?;
        let group = host.group().id();

        // A restore founds a cluster with a new id. A recovery gives a new id to the replica from
        // whose log the group continues.
        let recovery = map.groups.get(&group).and_then(|plan| plan.recovery.as_ref());
        let mut hash = Sha256::new();
        hash.update([map.cluster.0, group.0].map(u64::to_le_bytes).as_flattened());
        if let Some(recovery) = recovery {
            hash.update([recovery.seed.0, recovery.last].map(u64::to_le_bytes).as_flattened());
        }
        Ok(u64::from_le_bytes(*hash.finalize().first_chunk().expect("a hash has 32 bytes")))
    }

    /// Returns the number of the latest recovery that has rebuilt this store, or 0. It rises with
    /// each.
    pub(crate) fn recovery_number(&self) -> u32 {
        let in_map = self.host().real().and_then(|host| {
            let map = host.node().map()?;
            Some(map.groups.get(&host.group().id())?.recovery.as_ref()?.seed.generation())
        });
        match in_map {
            Some(number) => self.recovery_number.fetch_max(number, Ordering::Relaxed).max(number),
            None => self.recovery_number.load(Ordering::Relaxed),
        }
    }

    /// Returns a future that fetches some of the entries after `after`, up to `last`, which precede
    /// this replica's log. It yields none if no other replica has the first. There is no future
    /// unless `retain_commits` covers them.
    pub(crate) fn fetch_retained(
        &self,
        after: Index,
        last: Index,
    ) -> Option<impl Future<Output = Result<Vec<Vec<u8>>>> + Send + use<>> {
        let engine = self.host().engine();
        let is_retained = after.0 >= engine.applied().0.saturating_sub(engine.retained_entries());
        let host = self.host().real().filter(|_| is_retained && engine.retained_entries() > 0)?;

        // The state says which of the entries had an effect, so it must include them.
        let last = last.min(engine.applied());
        let node = host.node().clone();
        let group = host.group().id();
        Some(async move { Ok(node.fetch_old_entries(group, after, last).await?) })
    }

    /// Returns the request in an applied entry, or `None` if the entry had no effect. `position` is
    /// that of the change feed which asks, and appears in the error.
    pub(crate) fn executed<'a>(
        &self,
        entry: &Entry<'a>,
        position: Position,
    ) -> Result<Option<Body<'a>>> {
        if !is_request(entry.header.kind) {
            return Ok(None);
        }

        // The request handler stores the index of each request without effect in a ring of internal
        // rows.
        let slot = self.host().engine().get(INTERNAL, &skipped_key(entry.index))?;
        let skipped =
            slot.and_then(|slot| slot.first_chunk().copied()).map_or(0, u64::from_le_bytes);

        // A later entry has reused the slot, so it is no longer known whether this one was skipped.
        if skipped > entry.index.0 {
            let oldest = Position(skipped - SKIPPED_SLOTS);
            return Err(Error::ChangesTrimmed { position, oldest });
        }

        let (_, body) = decode_request(entry)?;
        Ok((skipped != entry.index.0).then_some(body))
    }

    pub(crate) fn close(&self) -> Result<()> {
        let mut thread = lock(&self.thread);
        let Some(running) = thread.take() else { return Ok(()) };
        self.proposer.stop();
        self.proposer.close_session();

        // The thread ends only once each queued write has an outcome. Closing the host before
        // joining it fails those writes, which could otherwise wait for their timeout.
        let closed = self.real_host().and_then(RealHost::close);
        // A panic of the thread has been printed, and must not keep the store open.
        let _ = running.join();
        closed
    }
}

impl Drop for ReplicatedLog {
    fn drop(&mut self) {
        // A caller that wants to see errors calls `close` explicitly.
        let _ = self.close();
    }
}

#[doc(hidden)]
impl From<node::Error> for Error {
    fn from(error: node::Error) -> Self {
        use node::Error as Node;
        use strandline_replication::Error as Replication;

        let variant = match error {
            Node::Storage(error) | Node::Replica(Replication::Engine(error)) => {
                return error.into();
            }
            Node::Replica(Replication::Wal(error)) => return error.into(),
            Node::Refused(Refusal::Closed) => return engine::Error::Closed.into(),
            Node::Unknown | Node::Map(ChangeError::Unknown) => return Error::Unknown,
            Node::Refused(Refusal::DiskFull) => Error::DiskFull,
            Node::Refused(Refusal::Stopped) => Error::Storage,
            Node::Refused(Refusal::Invalid(_) | Refusal::Witness)
            | Node::Map(ChangeError::Refused(_))
            | Node::PeerList(_)
            | Node::Secret(_)
            | Node::Unauthenticated
            | Node::InvalidInput(_) => return Error::InvalidArgument(error.to_string()),
            Node::Refused(refusal) => return Error::Unavailable(refusal.to_string()),
            Node::Map(error) => return Error::Unavailable(error.to_string()),
            Node::Waiting(_) => return Error::Unavailable(error.to_string()),
            Node::Replica(Replication::Outdated { .. }) => Error::Corruption,
            Node::Diverged(_) => Error::Diverged,
            Node::WrongSecret { .. }
            | Node::WrongPeer { .. }
            | Node::WrongDirectory { .. }
            | Node::Replica(Replication::Version(_))
            | Node::Fenced(_) => Error::Incompatible,
            _ => Error::Storage,
        };
        variant(StorageError::new(error))
    }
}
