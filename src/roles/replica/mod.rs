//! Carries the writes of a replicated store through its Raft group.
//!
//! [`replicated`](crate::api::replicated) is the public interface. The [writer](crate::writer)
//! and the change feed use this module through its `role`. Each write becomes one *request*,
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
pub(crate) mod positions;
pub(crate) mod preparation;
pub(crate) mod proof;
pub(crate) mod proposer;
pub(crate) mod recent;
mod role;
mod sessions;
#[cfg(test)]
mod tests;
pub(crate) mod window;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_channel::oneshot;
use strandline_disk::runtime::{Runtime, block_on};
use strandline_engine as engine;
use strandline_engine::monitoring::Requests;
use strandline_node as node;
use strandline_node::Refusal;
use strandline_node::cluster::ChangeError;

use self::format::WRITE_LEN_MAX;
use self::handler::HandlerState;
use self::host::{Host, RealHost};
use self::proposer::{Proposer, Ticket};
use crate::commit::{Action, Write, lock, note_outcome};
use crate::state::positions::Positions;
use crate::{Error, Result, StorageError};

/// This node's replica of a store. Dropping it closes the replica.
pub(crate) struct ReplicatedLog {
    proposer: Arc<Proposer>,
    handler: Arc<HandlerState>,
    /// Completes when the proposer's thread ends. It is `None` once the replica is closed, and in a
    /// cluster test.
    thread: Mutex<Option<oneshot::Receiver<()>>>,
    /// The reads that wait until this node is current.
    reads: Requests,
}

impl ReplicatedLog {
    /// The caller must [run](Proposer::run) the proposer.
    pub(crate) fn new(proposer: Arc<Proposer>, handler: Arc<HandlerState>) -> Self {
        proposer.positions.follow(&handler.epochs);
        Self { proposer, handler, thread: Mutex::default(), reads: Requests::default() }
    }

    pub(crate) fn start(proposer: Arc<Proposer>, handler: Arc<HandlerState>) -> Result<Self> {
        let log = Self::new(Arc::clone(&proposer), handler);
        let (running, thread) = oneshot::channel();
        let run = move || {
            proposer.run();
            drop((proposer, running));
        };
        Runtime::current().spawn("strandline-propose", run).map_err(node::Error::System)?;
        *lock(&log.thread) = Some(thread);
        Ok(log)
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.proposer.host
    }

    pub(crate) fn real_host(&self) -> Result<&RealHost> {
        let reason =
            "a cluster test does not simulate archivers, ingestions or a group's administration";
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

    /// Waits until this node has every write that was acknowledged more than `max_age` ago.
    pub(crate) fn catch_up_within(&self, max_age: Duration) -> Result<()> {
        // The host has its own timeout.
        block_on(Duration::MAX, self.read(max_age)).ok_or(Error::Closed)?
    }

    async fn read(&self, max_age: Duration) -> Result<()> {
        let _in_flight = self.reads.begin();
        let read = self.host().catch_up(max_age).await;
        let read = read.map_err(|error| self.mention_full_disk(error));
        note_outcome(&self.reads, &read);
        read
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

    /// Returns the source of the store's positions, for a reader that may outlive it.
    pub(crate) fn epochs_for_backups(&self) -> impl Fn() -> engine::Epochs + Send + use<> {
        let positions = Arc::clone(&self.proposer.positions);
        move || {
            let Positions { epochs, shift } = positions.current();
            epochs.shifted(shift)
        }
    }

    fn stop(&self) -> Result<()> {
        let mut thread = lock(&self.thread);
        let Some(running) = thread.take() else { return Ok(()) };
        self.proposer.stop();
        self.proposer.close_session();

        // The thread ends only once each queued write has an outcome. Closing the host before
        // joining it fails those writes, which could otherwise wait for their timeout.
        let closed = self.real_host().and_then(RealHost::close);
        // A panic of the thread has been printed, and must not keep the store open.
        let _ = block_on(Duration::MAX, running);
        closed
    }
}

impl Drop for ReplicatedLog {
    fn drop(&mut self) {
        // A caller that wants to see errors calls `close` explicitly.
        let _ = self.stop();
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
