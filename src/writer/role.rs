//! The *role* of a store, which decides where its writes go: to the engine's own WAL, to a Raft
//! group, or nowhere. A store gets its role when it opens, and `roles` has the implementations.
//!
//! A default body is right for a store that has no other nodes, and whose engine has every write.

use std::any::Any;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use strandline_disk::Disk;
use strandline_disk::runtime::{Runtime, Wait};
use strandline_engine::monitoring::{Faults, Requests};
use strandline_engine::{Engine, Entry, EntryKind, Epochs, GroupId, Index, KeyspaceId, View};

use super::key_lock::Reach;
use super::{Footprint, Obstacle, Order, Writer};
use crate::commit::command::{Command, MachineSlot};
use crate::commit::history::ReadSet;
use crate::commit::ingestion_space::Staged;
use crate::commit::key_locks::{Claim, KeyLocks, LockId};
use crate::commit::{Reads, Write};
use crate::keys::layout::{Deadline, Layout};
use crate::keys::overlay::Layered;
use crate::state::listeners::Listeners;
use crate::state::positions::Positions;
use crate::{Error, Leadership, Position, Result, Value};

/// The term that a store without replication reports. The first leader in Raft has term 1.
pub(crate) const LOCAL_TERM: u64 = 0;

/// The id that a store without replication has as a node.
pub(crate) const LOCAL_NODE: u64 = 0;

/// A position up to this many commits ahead of a store is taken for one that it has yet to reach,
/// and any other for one of another history.
const AHEAD_MAX: u64 = 1 << 12;

/// The outcome of `Writer::append`, to be passed to `Writer::finish`.
pub(crate) enum Appended {
    /// The write is in the local WAL at this index.
    Local(Index, Arc<Write>),
    /// The write is queued for the Raft group.
    #[cfg_attr(not(feature = "replicated"), expect(dead_code))]
    Proposed(Box<dyn Proposal>),
    /// Nothing had to be appended.
    Unneeded {
        /// The sequence number of the last write on which the result depends. A crash can lose that
        /// write while it is pending, so `finish` waits until it is visible.
        wait_for: Option<u64>,
    },
    /// The transaction is invalid, and nothing was appended.
    Conflict {
        /// The sequence number of the conflicting write, if `finish` is to report the conflict only
        /// once that is visible.
        wait_for: Option<u64>,
    },
    /// The write is already visible and durable.
    Finished(Position),
}

impl Appended {
    /// Returns the sequence number of the write that must be visible before this one finishes.
    pub(crate) fn awaited(&self) -> Option<u64> {
        match self {
            Self::Local(index, _) => Some(index.0),
            Self::Proposed(proposal) => Some(proposal.sequence()),
            Self::Unneeded { wait_for } | Self::Conflict { wait_for } => *wait_for,
            Self::Finished(_) => None,
        }
    }
}

/// A write that is on its way through a Raft group.
pub(crate) trait Proposal: Send + Sync {
    fn sequence(&self) -> u64;

    fn wait(self: Box<Self>) -> Result<Position>;
}

/// A row whose deadline has passed.
pub(crate) struct Lapsed<'a> {
    pub keyspace: KeyspaceId,
    pub layout: &'a Layout,
    pub row_key: &'a [u8],
    pub deadline: Deadline,
    pub value: Value,
}

pub(crate) trait Role: Any + Send + Sync {
    /// Ends the recovery of the store in `dir`, before any write. Returns the epochs in its files.
    fn open(&self, writer: &Writer, disk: &Arc<dyn Disk>, dir: &Path) -> Result<Epochs>;

    // Writing.

    fn check_writable(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the key locks and the machine's slot for the writer. A replica shares them with the
    /// code that applies its log.
    fn key_locks_and_machine(&self) -> (Arc<KeyLocks>, Arc<MachineSlot>) {
        (Arc::new(KeyLocks::new()), Arc::default())
    }

    /// Appends a write and [finishes](Writer::finish) it.
    fn commit(&self, writer: &Writer, write: Arc<Write>) -> Result<Position> {
        writer.finish(writer.append(write)?)
    }

    /// Appends a write if that needs no wait. Otherwise it returns `None`, and has changed nothing.
    fn try_append(&self, _writer: &Writer, _write: &Arc<Write>) -> Option<Appended> {
        None
    }

    /// Appends a valid write, and [records](Writer::record) its footprint. It may release `order`
    /// once a batch has its place.
    fn append(
        &self,
        writer: &Writer,
        write: &Arc<Write>,
        footprint: Footprint,
        order: &mut Option<Order<'_>>,
    ) -> Result<Appended>;

    /// Has a command run, and appends its writes.
    fn append_command(
        &self,
        writer: &Writer,
        write: &Arc<Write>,
        command: &Command,
    ) -> Result<Appended>;

    /// Makes the store forget the time of the latest command.
    fn reset_time(&self, writer: &Writer) -> Result<()> {
        writer.machine().time_floor().clear();
        Ok(())
    }

    /// Returns the sequence number up to which no write is pending.
    fn visible(&self, engine: &Engine) -> u64 {
        engine.applied().0
    }

    /// Waits for a write that is not [`visible`](Self::visible) yet.
    fn wait_until_visible(&self, engine: &Engine, sequence: u64) -> Result<()> {
        Ok(engine.wait_until_applied(Index(sequence))?)
    }

    /// Waits until all earlier writes are durable, unless they are so once they are visible.
    fn sync(&self, _writer: &Writer) -> Result<()> {
        Ok(())
    }

    /// Returns whether an ingestion may write tables directly, instead of passing through the log.
    fn accepts_tables(&self, _engine: &Engine) -> bool {
        false
    }

    /// Has the other nodes reserve the space for a staged ingestion, and write its tables.
    fn prepare_ingestion(&self, _staging: KeyspaceId, _batches: &Staged) -> Result<()> {
        Ok(())
    }

    // Transactions.

    /// Returns a view, and the sequence number of the last write that it certainly includes.
    fn view(&self, engine: &Engine) -> (View, u64) {
        let view = engine.view();
        let sequence = view.index().0;
        (view, sequence)
    }

    /// Returns what other nodes need to validate the reads of a transaction.
    fn prove(&self, _set: &ReadSet, _snapshot: &Layered, _deadline: Deadline) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }

    /// Compares the reads of a transaction with the writes after its snapshot.
    fn check_reads(&self, writer: &Writer, reads: &Reads) -> Result<(), Obstacle>;

    /// Does the slow part of validating a transaction that is older than the history, so that
    /// [`Writer::append`] need not. Returns `false` if that has found a conflict.
    fn validate_if_old(&self, _writer: &Writer, _write: &Write) -> Result<bool> {
        Ok(true)
    }

    /// Handles a transaction without writes, which has read the pending writes up to `sequence`.
    fn confirm_speculation(&self, _write: Arc<Write>, sequence: u64) -> Result<Appended> {
        Ok(Appended::Unneeded { wait_for: Some(sequence) })
    }

    /// Returns whether an appended write would still be rejected in `state`.
    fn would_reject(&self, _write: &Write, _state: &Layered) -> bool {
        false
    }

    /// Returns the reach of a key lock that every writer of the store respects.
    fn full_reach(&self) -> Reach {
        Reach::ThisProcess
    }

    /// Adds a claim to the wait queue of every node, or removes it if `time_limit` is zero.
    fn announce(&self, _id: LockId, _claim: &Claim, _time_limit: Duration) -> Result<Appended> {
        Ok(Appended::Unneeded { wait_for: None })
    }

    // Async writes.

    /// Returns whether appended writes become visible although no thread waits for them. The
    /// writers of a local store sync its WAL themselves.
    fn finishes_in_background(&self) -> bool {
        false
    }

    /// Sends the appended writes on their way. They otherwise leave once someone waits for one.
    fn send_proposals(&self) {}

    /// Has the writes up to `sequence` made visible, although no thread waits for them.
    fn finish_in_background(&self, _sequence: u64) {}

    /// Sets the function that is called when such writes have become visible.
    fn on_finished(&self, _wake: Box<dyn Fn() + Send + Sync>) {}

    /// Returns the most bytes of writes that may be in flight, as [`cost`](Self::cost) counts them.
    fn window_size(&self) -> usize {
        usize::MAX
    }

    /// Returns the memory that a write takes while it is in flight, in bytes.
    fn cost(&self, write: &Write) -> usize {
        write.size()
    }

    /// Returns a time and an error, if the writes that have waited for room since before that time
    /// should fail.
    fn overdue(&self) -> Option<(Instant, Error)> {
        None
    }

    // Reading.

    /// Waits until the engine has every write that was acknowledged, on any node, before the call.
    fn catch_up(&self) -> Result<()> {
        Ok(())
    }

    /// Like [`catch_up`](Self::catch_up), but returns a future, or `None` if a read need not wait.
    fn catch_up_async(&self) -> Option<Wait<'_, Result<()>>> {
        None
    }

    /// Returns the record of the calls that catch up, if they can wait or fail.
    fn catch_ups(&self) -> Option<&Requests> {
        None
    }

    /// Returns the wait of the oldest request for other nodes, as [`Requests::waited_us`] does.
    fn waited_us(&self, _now_us: u64) -> Option<u64> {
        None
    }

    /// Reads what another process has written to the store's files. It may replace `writer` by one
    /// with a newly recovered engine.
    fn follow_files(self: Arc<Self>, _writer: &Mutex<Arc<Writer>>) -> Result<()> {
        Ok(())
    }

    /// Must be called before a keyspace gets a name that a handle may have.
    fn expect_renaming(&self) {}

    /// Returns whether a keyspace may have been renamed since the store was opened.
    fn may_have_renamed(&self) -> bool {
        true
    }

    // Time and expiry.

    /// Returns the wall clock, or on a replica the group's time, in milliseconds since the Unix
    /// epoch.
    fn wall_ms(&self, runtime: &Runtime) -> u64 {
        runtime.since_epoch().as_millis() as u64
    }

    /// Returns whether [`wall_ms`](Self::wall_ms) can be relied on. A replica that has just started
    /// has only its own clock, which may be wrong.
    fn knows_time(&self) -> bool {
        true
    }

    /// Returns by how much the time may be ahead of the one that a majority of the clocks has
    /// reached. Call it before reading the time, which may be corrected in between.
    fn unconfirmed_ms(&self) -> u64 {
        0
    }

    /// Returns the span that must be added to the time, so that a key lives for at least `ttl`.
    /// Call it before reading the time.
    fn time_to_live(&self, ttl: Duration) -> Result<Duration> {
        Ok(ttl)
    }

    /// Returns a time up to which the state at `index` is known to have all renewals of keys, or 0.
    fn current_ms(&self, _index: Index) -> u64 {
        0
    }

    /// Handles a row whose deadline has passed by `now_ms`. Returns it only if it was renewed.
    fn confirm_expiry(
        &self,
        writer: &Writer,
        row: Lapsed<'_>,
        _now_ms: u64,
    ) -> Result<Option<(Deadline, Value)>> {
        writer.clock().note_expired(row.deadline);
        Ok(None)
    }

    // Change feeds.

    /// Returns the positions of the store, for which [`open`](Self::open) has returned `epochs`.
    fn positions(&self, epochs: &Arc<Epochs>) -> Positions {
        Positions { epochs: Arc::clone(epochs), shift: 0 }
    }

    /// Returns the index of a position of this store's history, which may be after its `last`
    /// entry.
    fn index_of(&self, writer: &Writer, position: Position, last: Index) -> Result<Option<Index>> {
        Ok(writer.positions().index(position).filter(|index| index.0 <= last.0 + AHEAD_MAX))
    }

    /// Returns a number that all nodes and readers of the store share, also after a restart.
    fn identity(&self, engine: &Engine) -> u64 {
        engine.log().id()
    }

    /// Fails if the log may have entries that are not committed, and cannot tell them apart.
    fn check_feed(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the last index that is committed and applied, and whose entry in this node's WAL can
    /// no longer be replaced.
    fn committed(&self, engine: &Engine) -> Result<Index> {
        Ok(engine.check_running().map(|()| engine.applied())?)
    }

    /// Returns the kind and the bytes of what an applied entry has done, or `None` if it had no
    /// effect. `position` is that of the change feed which asks, and appears in errors.
    fn effect_of<'a>(
        &self,
        entry: &Entry<'a>,
        _position: Position,
    ) -> Result<Option<(EntryKind, &'a [u8])>> {
        Ok(Some((entry.header.kind, entry.command)))
    }

    /// Returns a future that fetches some of the entries after `after`, up to `last`, which precede
    /// this node's log. It yields none if no other node has the first.
    fn fetch_retained(&self, _after: Index, _last: Index) -> Wait<'static, Result<Vec<Vec<u8>>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Implements [`Writer::listen`].
    fn listen(&self, listeners: &Listeners) -> Wait<'_> {
        Box::pin(listeners.listen_to_commits())
    }

    /// Implements [`Db::timeline`](crate::Db::timeline).
    fn timeline(&self, engine: &Engine) -> Result<u64> {
        Ok(engine.log().id())
    }

    // The cluster.

    fn leadership(&self) -> Result<Leadership>;

    /// Returns the faults of the store, if the role knows more of them than the engine.
    fn faults(&self) -> Option<Faults> {
        None
    }

    /// Returns whether this process decides the order of writes.
    fn is_leader(&self) -> bool {
        true
    }

    /// Returns whether the store needs a leader, and knows none.
    fn lacks_leader(&self) -> Result<bool> {
        Ok(false)
    }

    /// Implements [`Writer::listen_to_leadership`].
    fn listen_to_leadership(&self, listeners: &Listeners) -> Wait<'_>;

    /// Returns whether no other process writes to the store.
    fn is_only_writer(&self) -> bool;

    /// Returns whether other nodes make commits, which wake no job of this process.
    fn has_remote_commits(&self) -> bool {
        false
    }

    fn node_id(&self) -> u64 {
        LOCAL_NODE
    }

    /// Returns whether another node is known to have no replica of this store. A store without a
    /// cluster knows of other nodes only because it is the copy of a replica.
    fn has_left(&self, _node: u64) -> bool {
        true
    }

    /// Returns the group of a replica that runs on a real node.
    fn group(&self) -> Option<GroupId> {
        None
    }

    /// Returns whether this node has only a log, and can neither read nor propose.
    fn is_witness(&self) -> bool {
        false
    }

    /// Learns that the program has registered a machine with this version.
    #[cfg(feature = "typed")]
    fn note_machine(&self, _version: u32) {}

    // Erasure.

    /// Erases the copies of writes that the role keeps outside the engine.
    fn erase_copies(&self, _engine: &Engine) -> Result<()> {
        Ok(())
    }

    /// Returns a step to repeat until it returns `true`. It deletes the replies that are stored now.
    fn release_replies(&self) -> Result<Box<dyn Fn() -> Result<bool> + '_>> {
        Ok(Box::new(|| Ok(true)))
    }

    // Closing.

    /// Fails if the store's directory was removed or replaced, and no other node has its writes.
    fn check_directory(&self, _disk: &dyn Disk, _dir: &Path) -> Result<()> {
        Ok(())
    }

    fn close(&self, engine: &Engine) -> Result<()>;

    /// Called when the writer is dropped, whether or not it was closed.
    fn release(&self, _engine: &Engine) {}
}
