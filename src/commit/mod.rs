//! The types that describe a write, and the state with which the writer validates it.
//!
//! Every batch, transaction, command and change of keyspaces becomes a [`Write`].
//!
//! | module | purpose |
//! |---|---|
//! | [`history`] | the keys of recent writes, against which transactions are validated |
//! | `last_writes` | an index of those keys, for the time in which many transactions are open |
//! | [`binding`] | detects a handle whose keyspace has been replaced |
//! | [`groups`] | lets one thread commit the small writes of several |
//! | [`key_locks`] | the locks on keys, with a time limit, that keep a transaction from starving |
//! | [`command`] | the commands of a program's state machine, and the pending writes that they read |
//! | `ingestion_space` | reserves the disk space for an ingestion |

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use strandline_disk::canary;
pub(crate) use strandline_disk::sync::lock;
use strandline_engine as engine;
use strandline_engine::{ENTRY_HEADER_LEN, KeyspaceCommand, KeyspaceId};

use crate::Durability;
use crate::keys::layout::{Deadline, RESERVED_PREFIX};
use crate::keys::overlay::Layered;
use binding::Bindings;
use history::{History, ReadSet, Watch};

pub(crate) mod binding;
pub(crate) mod command;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod ingestion_space;
pub(crate) mod key_locks;
mod last_writes;

/// The keyspace in which a replicated store keeps its own records. Programs never see it.
pub(crate) const INTERNAL_KEYSPACE: &str = "strandline.internal";

pub(crate) fn is_internal(name: &str) -> bool {
    name.starts_with(RESERVED_PREFIX)
}

/// Decodes an [`Action::Entry`].
pub(crate) fn command_of(entry: &[u8]) -> KeyspaceCommand<'_> {
    engine::decode_keyspace_command(&entry[ENTRY_HEADER_LEN..]).expect("the engine has encoded it")
}

/// Something that is ready to be committed.
pub(crate) struct Write {
    pub action: Action,
    pub durability: Durability,
    /// The reads that must still be valid at the commit. It is `None` for an unconditional write.
    /// They are boxed, because a write is moved many times.
    pub reads: Option<Box<Reads>>,
    /// The names that must not belong to other keyspaces at the commit.
    pub bindings: Bindings,
    /// The expiring keyspaces in which it deletes keys, and so may leave their index rows behind.
    pub orphans_in: Vec<KeyspaceId>,
    /// Set when a write other than a batch enters the WAL of a local store. From then on, an
    /// ingestion must keep its tables even if its commit fails, because recovery may find the
    /// entry.
    pub is_appended: AtomicBool,
}

/// The operation of a [`Write`].
pub(crate) enum Action {
    Batch(engine::Batch),
    CreateKeyspace(String),
    DropKeyspace(KeyspaceId),
    /// The `KEYSPACE` entry of a renaming or an ingestion.
    Entry(Vec<u8>),
    #[cfg_attr(not(feature = "typed"), expect(dead_code))]
    Command(Arc<command::Command>),
    /// An encoded request that only a replicated store executes, such as announcing a claim.
    #[cfg(feature = "replicated")]
    Request(Vec<u8>),
}

/// How a committing transaction reacts to a conflicting write, or to keys that a retried
/// transaction has claimed (see `key_locks`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnConflict {
    /// It waits for the claim to end, and reports a conflict only once the other write is visible.
    /// A caller that simply starts again then reads the new state.
    Wait,
    /// It reports a conflict without waiting. `transact` acquires a key lock next, under which it
    /// can read pending writes, and background jobs must not block.
    FailAtOnce,
}

/// The reads of a transaction.
pub(crate) struct Reads {
    pub set: ReadSet,
    /// The state that it has read.
    pub snapshot: Layered,
    /// The sequence number of the last write of this process that the snapshot certainly includes.
    pub sequence: u64,
    /// Whether it could see writes that were not committed yet.
    pub is_speculative: bool,
    pub on_conflict: OnConflict,
    /// The earliest time at which a key that it has read expires. It must commit before then,
    /// because other transactions may act on that key's absence.
    pub deadline: Deadline,
    /// Whether the write deletes what it has read. Even a put of the value that a key already had
    /// is then a conflict.
    pub forbids_puts: bool,
    /// Set once it has been validated against the writes that the history has forgotten.
    pub watch: OnceLock<Arc<Watch>>,
    /// The keys that were read and a hash of their values, for the other replicas to check.
    #[cfg_attr(not(feature = "replicated"), expect(dead_code))]
    pub proof: Vec<u8>,
}

impl Reads {
    /// Returns a write that is known to have changed what was read.
    pub(crate) fn conflict_in(&self, history: &mut History) -> Option<u64> {
        history.conflict(self.sequence, &self.set).or_else(|| self.watch.get()?.conflict())
    }

    /// Returns whether `history` has forgotten writes that these reads have not been checked
    /// against.
    pub(crate) fn is_older_than(&self, history: &History) -> bool {
        self.watch.get().is_none()
            && history.forgotten() > self.sequence
            && !canary!("library/forgotten-writes-ignored")
    }
}

impl Write {
    /// Returns an unconditional write that waits for the disk.
    pub(crate) fn durable(action: Action) -> Self {
        Self {
            action,
            durability: Durability::Disk,
            reads: None,
            bindings: Bindings::default(),
            orphans_in: Vec::new(),
            is_appended: AtomicBool::new(false),
        }
    }

    pub(crate) fn batch(&self) -> Option<&engine::Batch> {
        match &self.action {
            Action::Batch(batch) => Some(batch),
            _ => None,
        }
    }

    /// Whether it changes nothing, like the commit of a transaction that only reads.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(&self.action, Action::Batch(batch) if batch.is_empty())
    }

    /// The approximate memory of the write, in bytes.
    pub(crate) fn size(&self) -> usize {
        let action = match &self.action {
            Action::Batch(batch) => batch.encoded().len(),
            Action::CreateKeyspace(_) | Action::DropKeyspace(_) => 0,
            Action::Entry(entry) => entry.len(),
            Action::Command(command) => command.size(),
            #[cfg(feature = "replicated")]
            Action::Request(request) => request.len(),
        };
        size_of::<Self>() + action + self.reads.as_ref().map_or(0, |reads| reads.set.size())
    }
}

/// Records the outcome of a request for the health of its store. An error that the request itself
/// has caused says nothing about that.
#[inline]
pub(crate) fn note_outcome<T>(requests: &engine::monitoring::Requests, outcome: &crate::Result<T>) {
    use crate::Error::{Storage, Unavailable, Unknown};
    match outcome {
        Ok(_) => requests.clear_failure(),
        Err(error @ (Unavailable(_) | Unknown | Storage(_))) => requests.note_failure(error),
        Err(_) => {}
    }
}
