//! The reads and writes of a transaction, which it shares with its iterators and its bystanders.
//!
//! Two rules keep uncommitted writes inside their transaction:
//!
//! - An iterator has a copy of the writes that preceded it. It fails once those have been undone, by
//!   a rollback to a savepoint or because the transaction has ended without a commit.
//! - A [`Bystander`] reads only committed data. The commit validates its reads all the same.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use strandline_engine::{self as engine, Direction, KeyspaceId, Op};

use crate::commit::binding::{Binding, Bindings};
use crate::commit::command::Obstacle;
use crate::commit::history::ReadSet;
use crate::commit::lock;
use crate::keys::layout::Deadline;
use crate::keys::merge::Merge;
use crate::keys::overlay::{self, Overlay, RangeSet};
use crate::keys::range::Bounds;
use crate::{Error, Result, Value};

#[derive(Default)]
pub(super) struct Workspace {
    /// The overlay of the snapshot, followed by the transaction's own writes except `unindexed`.
    overlay: Overlay,
    /// The writes since the last read. Most transactions end with writes that they never read.
    unindexed: engine::Batch,
    /// The number of the transaction's own operations.
    written: usize,
    /// The value to which `written` has returned in each rollback to a savepoint.
    rollbacks: Vec<usize>,
    /// Whether the transaction has ended without a commit.
    is_discarded: bool,
    keys_read: BTreeSet<overlay::Key>,
    ranges_read: Vec<(KeyspaceId, Bounds)>,
    /// The bindings of the handles through which it has read.
    pub bindings: Bindings,
    /// The earliest deadline of the live rows that were read.
    deadline: Option<Deadline>,
    /// The expiring rows that the transaction has put itself. No other transaction can see them
    /// expire, so reading them does not set `deadline`.
    pub own_deadlines: OwnDeadlines,
    expiring: ExpiringReads,
    deleted_deadlines: DeletedDeadlines,
    pub has_bystanders: bool,
    /// In a command, the counter by which the leader tells that it does not hang.
    pub progress: Option<Arc<AtomicU64>>,
    /// The worst error so far that another node might not meet. Only a command looks at it.
    pub obstacle: Option<Obstacle>,
}

type OwnDeadlines = RedBlackTreeSetSync<(KeyspaceId, Deadline, Vec<u8>)>;

/// The deadlines of the rows that the transaction has read and then deleted. It may put them back.
type DeletedDeadlines = RedBlackTreeMapSync<overlay::Key, Deadline>;

/// The reads that have found a row with a deadline. A scan is kept as a range, so that the memory
/// does not grow with its rows.
#[derive(Default)]
struct ExpiringReads {
    keys: BTreeSet<overlay::Key>,
    ranges: RangeSet,
    /// The positions in `ranges_read` of the ranges that have yet to be added to `ranges`.
    grown: BTreeSet<usize>,
}

/// The writes of a workspace at one moment. The large parts are persistent data structures, which
/// share their nodes with a copy.
pub(super) struct SavedWrites {
    overlay: Overlay,
    written: usize,
    own_deadlines: OwnDeadlines,
    deleted_deadlines: DeletedDeadlines,
}

impl Workspace {
    pub(super) fn on_top_of(overlay: Overlay) -> Self {
        Self { overlay, ..Self::default() }
    }

    pub(super) fn write(&mut self, op: &Op<'_>) {
        // The transaction's batch has accepted `op`, so this fails only if `unindexed` is full.
        if self.unindexed.push(*op).is_err() {
            self.writes().apply(op);
        }
        self.written += 1;
        self.note_progress();
    }

    /// Returns the overlay with all writes so far.
    fn writes(&mut self) -> &mut Overlay {
        for op in std::mem::take(&mut self.unindexed).ops() {
            self.overlay.apply(&op);
        }
        &mut self.overlay
    }

    pub(super) fn save(&mut self) -> SavedWrites {
        let overlay = self.writes().clone();
        SavedWrites {
            overlay,
            written: self.written,
            own_deadlines: self.own_deadlines.clone(),
            deleted_deadlines: self.deleted_deadlines.clone(),
        }
    }

    pub(super) fn roll_back(&mut self, saved: SavedWrites) {
        self.overlay = saved.overlay;
        self.unindexed.clear();
        self.written = saved.written;
        self.own_deadlines = saved.own_deadlines;
        self.deleted_deadlines = saved.deleted_deadlines;
        self.rollbacks.push(saved.written);
    }

    /// Looks `key` up in the overlay. Returns `None` if it was not written, and `Some(None)` if it
    /// was deleted.
    pub(super) fn written(
        &mut self,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> Result<Option<Option<Value>>> {
        match self.writes().get(keyspace, key) {
            Some(_) if self.is_discarded => Err(Error::RolledBack),
            written => Ok(written),
        }
    }

    fn note_progress(&self) {
        if let Some(progress) = &self.progress {
            progress.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn note_error(&mut self, error: &Error) {
        if !matches!(self.obstacle, Some(Obstacle::StorageFault(_))) {
            self.obstacle = Obstacle::of(error).or(self.obstacle.take());
        }
    }

    pub(super) fn reads(&self) -> ReadSet {
        let keys = self.keys_read.iter().map(|(id, key)| (*id, Bounds::of_key(key)));
        ReadSet::new(keys.chain(self.ranges_read.iter().cloned()))
    }

    pub(super) fn deadline(&self) -> Deadline {
        self.deadline.unwrap_or(Deadline::NEVER)
    }

    pub(super) fn record_key(&mut self, keyspace: KeyspaceId, row_key: &[u8]) {
        // Reading a key again is no progress, or an endless loop would pass for a slow command.
        if self.keys_read.insert(overlay::key_of(keyspace, row_key)) {
            self.note_progress();
        }
    }

    /// Records that the read of one key has found a row before its deadline.
    pub(super) fn record_live(&mut self, keyspace: KeyspaceId, row_key: &[u8], deadline: Deadline) {
        self.expiring.keys.insert(overlay::key_of(keyspace, row_key));
        self.record_deadline(keyspace, row_key, deadline);
    }

    fn record_deadline(&mut self, keyspace: KeyspaceId, row_key: &[u8], deadline: Deadline) {
        if deadline < self.deadline()
            && !self.own_deadlines.contains(&(keyspace, deadline, row_key.to_vec()))
        {
            self.deadline = Some(deadline);
        }
    }

    /// Records the deletion of a row that was read, and the deadline that it had, if any.
    pub(super) fn record_deletion(
        &mut self,
        keyspace: KeyspaceId,
        row_key: &[u8],
        deadline: Option<Deadline>,
    ) {
        let key = overlay::key_of(keyspace, row_key);
        if let Some(deadline) = deadline {
            self.deleted_deadlines.insert_mut(key, deadline);
        } else {
            self.deleted_deadlines.remove_mut(&key);
        }
    }

    pub(super) fn deleted_deadline(
        &self,
        keyspace: KeyspaceId,
        row_key: &[u8],
    ) -> Option<Deadline> {
        self.deleted_deadlines.get(&overlay::key_of(keyspace, row_key)).copied()
    }

    /// Returns whether the row was part of a read that has found a deadline.
    pub(super) fn was_read_with_deadlines(&mut self, keyspace: KeyspaceId, row_key: &[u8]) -> bool {
        let ExpiringReads { keys, ranges, grown } = &mut self.expiring;
        for slot in std::mem::take(grown) {
            let (id, passed) = &self.ranges_read[slot];
            ranges.insert(*id, passed.clone());
        }
        keys.contains(&overlay::key_of(keyspace, row_key))
            || ranges.covering(keyspace, row_key).is_some()
    }
}

/// A transaction's hold on its workspace. Dropping it discards the writes.
pub(crate) struct Uncommitted(Option<Arc<Mutex<Workspace>>>);

impl Uncommitted {
    pub(super) fn new(workspace: Option<Arc<Mutex<Workspace>>>) -> Self {
        Self(workspace)
    }

    /// Passes on the outcome of the commit. After a success, the iterators may go on.
    pub(super) fn settle<T>(mut self, outcome: Result<T>) -> Result<T> {
        self.0.take_if(|_| outcome.is_ok());
        outcome
    }
}

impl Drop for Uncommitted {
    fn drop(&mut self) {
        if let Some(workspace) = &self.0 {
            lock(workspace).is_discarded = true;
        }
    }
}

/// A reader that may or may not be the transaction's own code. See [`closure`](super::closure).
///
/// It reads the committed state on which the transaction is based, and reports each read here. It
/// does not keep the workspace alive, so a snapshot that outlives the transaction costs no more than
/// any other.
#[derive(Clone)]
pub(super) struct Bystander {
    workspace: Weak<Mutex<Workspace>>,
    /// Whether it stands for the latest state, in which the transaction's own code would expect its
    /// writes. It then has no right answer for a key that was written.
    is_plain: bool,
    /// Whether the overlay also has the pending writes of others, which must not get a read refused.
    /// Such an attempt never commits once it has a bystander, so it can leave that to the next.
    is_speculative: bool,
}

impl Bystander {
    pub(super) fn of(workspace: &Arc<Mutex<Workspace>>, is_speculative: bool) -> Self {
        Self { workspace: Arc::downgrade(workspace), is_plain: false, is_speculative }
    }

    fn with<T>(&self, work: impl FnOnce(&mut Workspace) -> T) -> Option<T> {
        self.workspace.upgrade().map(|workspace| work(&mut lock(&workspace)))
    }

    /// Tells the transaction that this bystander is in use.
    pub(super) fn announced(self, is_plain: bool) -> Self {
        self.with(|workspace| workspace.has_bystanders = true);
        Self { is_plain: is_plain && !self.is_speculative, ..self }
    }

    pub(super) fn record_keys(&self, id: KeyspaceId, row_keys: &[impl AsRef<[u8]>]) -> Result<()> {
        let record = |workspace: &mut Workspace| {
            for key in row_keys.iter().map(AsRef::as_ref) {
                if self.is_plain && workspace.writes().get(id, key).is_some() {
                    return Err(Error::UncommittedRead);
                }
                workspace.record_key(id, key);
            }
            Ok(())
        };
        self.with(record).unwrap_or(Ok(()))
    }

    pub(super) fn record_live(&self, keyspace: KeyspaceId, row_key: &[u8], deadline: Deadline) {
        self.with(|workspace| workspace.record_live(keyspace, row_key, deadline));
    }

    pub(super) fn record_binding(&self, binding: Binding) {
        self.with(|workspace| workspace.bindings.insert(binding));
    }

    pub(super) fn recorder(&self, keyspace: KeyspaceId, bounds: &Bounds) -> Option<ScanRecorder> {
        let (recorder, writes) = ScanRecorder::new(self.workspace.upgrade()?, keyspace, bounds);
        let hides_writes = self.is_plain && recorder.writes.is_some();
        let writes = hides_writes.then_some(Writes::Hidden(writes));
        Some(ScanRecorder { writes, ..recorder })
    }
}

/// Tells a transaction how far one of its iterators has read.
pub(super) struct ScanRecorder {
    workspace: Arc<Mutex<Workspace>>,
    keyspace: KeyspaceId,
    /// The whole range of the iterator.
    bounds: Bounds,
    /// The positions in `ranges_read` of the ranges that were passed backwards (0) and forwards
    /// (1).
    slots: [Option<usize>; 2],
    /// `None` if no write matters to the iterator.
    writes: Option<Writes>,
    /// Whether the program only learns the number of rows, so that a later put of one is blind.
    pub is_counting: bool,
}

/// The uncommitted writes in the range of an iterator, as of its creation.
enum Writes {
    /// It yields those among the first `written` operations, which have survived the first
    /// `survived` rollbacks.
    Shown { written: usize, survived: usize },
    /// It must not pass any of these.
    Hidden(Overlay),
}

impl ScanRecorder {
    /// Also returns the writes that the iterator includes.
    pub(super) fn new(
        shared: Arc<Mutex<Workspace>>,
        keyspace: KeyspaceId,
        bounds: &Bounds,
    ) -> (Self, Overlay) {
        let mut workspace = lock(&shared);
        let overlay = workspace.writes().clone();
        let survived = workspace.rollbacks.len();
        let shown = Writes::Shown { written: workspace.written, survived };
        drop(workspace);

        let writes = overlay.touches(keyspace, bounds).then_some(shown);
        let bounds = bounds.clone();
        (
            Self {
                workspace: shared,
                keyspace,
                bounds,
                slots: [None; 2],
                writes,
                is_counting: false,
            },
            overlay,
        )
    }

    /// Records that the last step has found a row before its deadline.
    pub(super) fn record_live(&self, direction: Direction, row_key: &[u8], deadline: Deadline) {
        let mut workspace = lock(&self.workspace);
        let slot = self.slots[usize::from(direction == Direction::Forward)];
        workspace.expiring.grown.extend(slot.filter(|_| !self.is_counting));
        workspace.record_deadline(self.keyspace, row_key, deadline);
    }

    /// Notes an error that the program is about to get.
    pub(super) fn note_error(&self, error: &Error) {
        lock(&self.workspace).note_error(error);
    }

    /// Begins to record another range. The keys that were passed so far stay read.
    pub(super) fn restart(&mut self, bounds: &Bounds) {
        self.bounds.clone_from(bounds);
        self.slots = [None; 2];
    }

    /// Records a step of `merge`. Unless it has found a pair, the whole range counts as read. Fails
    /// if the program must not get the result of that step.
    pub(super) fn record(
        &mut self,
        merge: &mut Merge,
        direction: Direction,
        has_found: bool,
    ) -> Result<()> {
        let workspace = &mut *lock(&self.workspace);
        if let Some(Writes::Shown { written, survived }) = &mut self.writes {
            let is_undone = workspace.rollbacks[*survived..].iter().any(|kept| *kept < *written);
            if is_undone || workspace.is_discarded {
                return Err(Error::RolledBack);
            }
            *survived = workspace.rollbacks.len();
        }

        // If the step has passed only deleted keys in some range, later scans may jump over it.
        if let Some(skipped) = merge.take_skipped() {
            workspace.writes().skip(self.keyspace, skipped);
        }

        // The first step does not count, for the same reason as a key that is read again.
        let is_forward = direction == Direction::Forward;
        if has_found && self.slots[usize::from(is_forward)].is_some() {
            workspace.note_progress();
        }

        let slot = *self.slots[usize::from(is_forward)].get_or_insert_with(|| {
            workspace.ranges_read.push((self.keyspace, self.bounds.clone()));
            workspace.ranges_read.len() - 1
        });
        let passed = &mut workspace.ranges_read[slot].1;
        let remaining = merge.remaining();
        match &remaining.end {
            _ if !has_found => passed.clone_from(&self.bounds),
            _ if is_forward => passed.end.get_or_insert_default().clone_from(&remaining.start),
            end => passed.start.clone_from(end.as_ref().expect("the back has passed a key")),
        }

        match &self.writes {
            Some(Writes::Hidden(writes)) if writes.touches(self.keyspace, passed) => {
                Err(Error::UncommittedRead)
            }
            _ => Ok(()),
        }
    }
}
