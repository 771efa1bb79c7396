//! Applying committed entries, in the order of the log, once each.
//!
//! Standalone, an entry is committed when it is durable (D3). Whoever completes a write in the log
//! calls [`Committer::apply_durable`] through the log's hook: it reads the newly durable entries from
//! the log's own buffers and applies them, before the writers who wait are woken. The same code
//! replays the unflushed part of the log when a store is opened.
//!
//! In a replica an entry is committed when a quorum holds it: [`Commit::External`](crate::Commit).
//! Then what is applied, here and at a replay, ends at the limit that the replica has raised.
//!
//! An entry written at [`Durability::Memory`](crate::Durability) is committed as soon as everything
//! before it is. It is taken down under the log's lock, so that none is missing when its turn comes: then
//! whoever applies applies it. Nobody waits for that here.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use strandline_wal::{Lsn, Reader, Records, Wal};

use crate::db::changes::Changes;
use crate::tree::engine::Engine;
use crate::tree::view::View;
use crate::types::keyspace_entry;
use crate::types::read::{Pair, Range, Read};
use crate::{
    Batch, CheckpointInstall, Entry, EntryKind, Error, Index, KeyspaceId, Result, StateMachine,
    Value,
};

/// Within a large group the machine is told of what is visible every so many entries: those who wait
/// for the first need not wait for the last, and do their next write meanwhile.
const PUBLISH_EVERY: u64 = 128;

/// A memtable is sealed, whatever it holds, when the log has grown by so many times its size: entries may write little or nothing,
/// and the log is kept until they are in tables. A replica decides itself how much log it keeps.
const LOG_PER_MEMTABLE: usize = 16;
/// What a group takes in the log beside its entries, at the most: it fills whole blocks.
const GROUP_OVERHEAD: usize = 4 << 10;

/// See the module's documentation.
pub(crate) struct Committer {
    engine: Arc<Engine>,
    applier: Mutex<Applier>,
    /// Shared with the applier.
    early: Arc<Early>,
    /// Whether an error has stopped the store: asked before every write, without waiting for whoever
    /// is applying.
    has_failed: AtomicBool,
}

/// Entries that are committed in memory and wait for their turn, in the order of the log. No other lock
/// is taken under this one.
type Early = Mutex<VecDeque<(Index, Vec<u8>)>>;

/// What one applying thread at a time needs.
struct Applier {
    machine: Box<dyn StateMachine>,
    /// Follows the log's durable end; none until the log is open.
    reader: Option<Reader>,
    /// Records that were read and lie, in part, beyond the limit.
    unfinished: Option<Records>,
    /// Nothing beyond this is applied, durable or not.
    limit: Index,
    /// Whether what entries write is kept.
    keeps_state: bool,
    /// Reused for the changes of each entry.
    batch: Batch,
    early: Arc<Early>,
    /// About how much log the active memtable stands for, in bytes.
    log_len: usize,
    /// Whether a memtable was sealed since that was last asked.
    sealed: bool,
    /// Whether the machine has begun an entry that has not taken effect: its state is of no index.
    is_between: bool,
    /// The error that stopped the store.
    failed: Option<Error>,
}

impl Committer {
    /// Takes up the machine's state at the flushed index. Nothing beyond `limit` is applied until it is
    /// raised.
    pub(crate) fn new(
        engine: Arc<Engine>,
        mut machine: Box<dyn StateMachine>,
        limit: Index,
        keeps_state: bool,
    ) -> Result<Self> {
        // A hollow state may not know its machine's.
        if engine.flushed() > Index(0)
            && !(engine.is_without_tables() && engine.machine_state().is_empty())
        {
            machine.restore(&engine.machine_state())?;
        }
        let early = Arc::new(Early::default());
        let applier = Applier {
            machine,
            reader: None,
            unfinished: None,
            limit,
            keeps_state,
            batch: Batch::new(),
            early: Arc::clone(&early),
            log_len: 0,
            sealed: false,
            is_between: false,
            failed: None,
        };
        Ok(Self { engine, applier: Mutex::new(applier), early, has_failed: AtomicBool::new(false) })
    }

    fn lock(&self) -> MutexGuard<'_, Applier> {
        self.applier.lock().unwrap_or_else(|poisoned| {
            let mut applier = poisoned.into_inner();
            // Entries were read and not applied: what is behind them would be applied over the gap.
            if applier.failed.is_none() {
                self.fail(&mut applier, panicked());
            }
            applier
        })
    }

    /// Applies what the log holds beyond the flushed index. `relieve` is called whenever a memtable
    /// has been sealed, to flush it.
    pub(crate) fn replay(&self, wal: &Wal, relieve: &mut dyn FnMut()) -> Result<()> {
        let flushed = self.engine.flushed();
        let (first, last) = (wal.first(), wal.durable());
        if last.0 < flushed.0 || first.0 > flushed.0 + 1 {
            return Err(Error::Malformed {
                what: "log",
                offset: 0,
                reason: format!(
                    "it holds entries {first} to {last}, but the tables end at {flushed}: files of \
                     the log are missing or from another time; restore the whole directory"
                ),
            });
        }
        self.lock().reader = Some(wal.reader(Lsn(flushed.0 + 1)));
        loop {
            let mut applier = self.lock();
            let is_done = !applier.apply_some(&self.engine)?;
            drop(applier);
            if is_done {
                // The reader holds the last segment that it was in.
                self.follow_anew(wal);
                return Ok(());
            }
            relieve();
        }
    }

    /// Nothing beyond what is applied is applied before it is told again.
    pub(crate) fn forget_limit(&self) {
        self.lock().limit = self.engine.applied();
    }

    /// Applies entries that are durable, up to `index`, and stops early where the backlog of the
    /// tables is at its bound. Returns whether a memtable was sealed.
    pub(crate) fn apply_until(&self, index: Index) -> Result<bool> {
        let mut applier = self.lock();
        applier.check()?;
        if applier.is_between
            && let Some(corruption) = self.engine.corruption()
        {
            // The entry that met it has not taken effect, nor may those behind it.
            return Err(corruption.into());
        }
        applier.limit = applier.limit.max(index);
        while !self.engine.stalled() {
            match applier.apply_some(&self.engine) {
                Ok(true) => {}
                Ok(false) => break,
                // Nothing has stopped: once the state has been replaced, the entry is in it or comes again.
                Err(error) if self.engine.corruption().is_some() => return Err(error),
                Err(error) => {
                    self.fail(&mut applier, error);
                    return Err(applier.check().expect_err("it has just failed"));
                }
            }
        }
        Ok(std::mem::take(&mut applier.sealed))
    }

    /// Stops the store.
    pub(crate) fn stop(&self, error: Error) {
        self.fail(&mut self.lock(), error);
    }

    fn fail(&self, applier: &mut Applier, error: Error) {
        self.has_failed.store(true, Ordering::Release);
        // Before the machine is told: one that has panicked may do so again.
        let error = applier.failed.insert(error);
        applier.machine.failed(error);
    }

    /// Replaces the state by a checkpoint, and the machine's with it.
    pub(crate) fn install(&self, adoption: &CheckpointInstall) -> Result<()> {
        let mut applier = self.lock();
        applier.check()?;
        // If that fails, what is here goes on.
        self.engine.finish_install(adoption)?;
        applier.unfinished = None;
        applier.reader = None;
        if applier.limit != Index(u64::MAX) {
            // What was committed beyond it is told again, and may be less at first.
            applier.limit = adoption.index();
        }
        applier.machine.restore(adoption.machine_state())?;
        applier.is_between = false;
        applier.machine.published(adoption.index());
        Ok(())
    }

    /// Begins to read behind the applied index: the log has changed there, and what was read is void; or a segment is to be let go.
    pub(crate) fn follow_anew(&self, wal: &Wal) {
        let mut applier = self.lock();
        applier.unfinished = None;
        applier.reader = Some(wal.reader(Lsn(self.engine.applied().0 + 1)));
    }

    /// Applies every entry that has become durable. Returns whether a memtable was sealed.
    ///
    /// Short entries may write much: `relieve` is called whenever memtables hold far more than writers are admitted for.
    pub(crate) fn apply_durable(&self, relieve: &mut dyn FnMut()) -> bool {
        loop {
            let mut applier = self.lock();
            if applier.check_appended().is_err() {
                return false;
            }
            match applier.apply_some(&self.engine) {
                Ok(true) if self.engine.is_overrun() => {
                    drop(applier);
                    relieve();
                }
                Ok(true) => {}
                Ok(false) => {
                    let memtable_size = self.engine.options.memtable_size;
                    if applier.log_len / LOG_PER_MEMTABLE >= memtable_size {
                        applier.seal(&self.engine);
                    }
                    return std::mem::take(&mut applier.sealed);
                }
                Err(error) => {
                    self.fail(&mut applier, error);
                    return std::mem::take(&mut applier.sealed);
                }
            }
        }
    }

    /// Takes down entries that are committed in memory, the last of them at `last`. Called under the log's
    /// lock.
    pub(crate) fn take_early(&self, payloads: Vec<Vec<u8>>, last: Index) {
        let count = u64::try_from(payloads.len()).expect("it is in memory");
        let mut early = self.early.lock().unwrap_or_else(PoisonError::into_inner);
        early.extend((last.0 + 1 - count..).map(Index).zip(payloads));
    }

    /// Applies the entries committed in memory whose turn it is. Returns whether a memtable was sealed. `relieve` is called as by
    /// [`apply_durable`](Committer::apply_durable).
    pub(crate) fn apply_early(&self, relieve: &mut dyn FnMut()) -> Result<bool> {
        loop {
            let mut applier = self.lock();
            applier.check_appended()?;
            let is_overrun = match applier.apply_early(&self.engine) {
                Ok(is_overrun) => is_overrun,
                Err(error) => {
                    self.fail(&mut applier, error);
                    applier.check()?;
                    false
                }
            };
            applier.machine.published(self.engine.applied());
            if !is_overrun {
                return Ok(std::mem::take(&mut applier.sealed));
            }
            drop(applier);
            relieve();
        }
    }

    /// The error that stopped the store, if one did.
    pub(crate) fn check(&self) -> Result<()> {
        match self.has_failed.load(Ordering::Acquire) || self.applier.is_poisoned() {
            true => self.lock().check(),
            false => Ok(()),
        }
    }

    /// The log has stopped: what waits there will not be applied.
    pub(crate) fn log_failed(&self, error: &Error) {
        self.lock().machine.failed(error);
    }

    /// Whether a memtable waits to be flushed that can be, now that everything up to `durable` is.
    pub(crate) fn awaits_flush(&self, durable: Index) -> bool {
        self.engine.state().sealed.last().is_some_and(|sealed| sealed.last <= durable)
    }

    /// Seals the active memtable whatever its size.
    pub(crate) fn seal(&self) -> Result<()> {
        let mut applier = self.lock();
        if applier.is_between {
            let reason =
                "an entry could not be applied, and what the machine made of it is not kept";
            return Err(Error::Stopped { reason: reason.into() });
        }
        applier.seal(&self.engine);
        Ok(())
    }
}

impl Applier {
    /// Applies the next entries that lie together in the log; `false` if there were none.
    fn apply_some(&mut self, engine: &Engine) -> Result<bool> {
        if self.limit <= engine.applied() {
            return Ok(false);
        }
        let records = match (self.unfinished.take(), &mut self.reader) {
            (Some(records), _) => Some(records),
            (None, Some(reader)) => {
                // What was applied at level memory may be in tables by now, and gone from the log.
                reader.skip_to(Lsn(engine.applied().0 + 1));
                reader.next_records()?
            }
            (None, None) => None,
        };
        let Some(records) = records else {
            let before = engine.applied();
            let is_overrun = self.apply_early(engine)?;
            if engine.applied() > before {
                self.machine.published(engine.applied());
            }
            return Ok(is_overrun);
        };
        self.log_len += GROUP_OVERHEAD;
        let mut is_overrun = false;
        for record in records.iter() {
            let (lsn, record) = record.map_err(|refusal| Error::Malformed {
                what: "log record",
                offset: 0,
                reason: refusal.to_string(),
            })?;
            if lsn.0 > self.limit.0 {
                break;
            }
            let has_sealed = self.apply(engine, Index(lsn.0), record.payload)?;
            if has_sealed && engine.is_overrun() {
                // The rest of them comes when there is room.
                is_overrun = true;
                break;
            }
            if lsn.0.is_multiple_of(PUBLISH_EVERY) {
                self.machine.published(engine.applied());
            }
        }
        if is_overrun || records.end().0 > self.limit.0.saturating_add(1) {
            self.unfinished = Some(records);
        }
        self.apply_early(engine)?;
        self.machine.published(engine.applied());
        Ok(true)
    }

    /// Applies the entries committed in memory whose turn it is; true if memtables hold too much before all of them are.
    fn apply_early(&mut self, engine: &Engine) -> Result<bool> {
        while let Some((index, payload)) = self.next_early(engine.applied()) {
            if self.apply(engine, index, &payload)? && engine.is_overrun() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn next_early(&self, applied: Index) -> Option<(Index, Vec<u8>)> {
        let mut early = self.early.lock().unwrap_or_else(PoisonError::into_inner);
        match early.front() {
            Some((index, _)) if index.0 <= applied.0 + 1 => early.pop_front(),
            _ => None,
        }
    }

    /// Applies one entry, unless that has been done. Returns whether a memtable was sealed.
    fn apply(&mut self, engine: &Engine, index: Index, payload: &[u8]) -> Result<bool> {
        if index <= engine.applied() {
            return Ok(false);
        }
        let entry = Entry::decode(index, payload)?;
        self.is_between = true;
        self.machine.observe(&entry);
        self.batch.clear();
        let mut has_dropped = false;
        match entry.header.kind {
            EntryKind::NOOP => {}
            EntryKind::BATCH | EntryKind::KEYSPACE if !self.keeps_state => {}
            EntryKind::BATCH => self.batch.load(entry.command)?,
            EntryKind::KEYSPACE => {
                has_dropped = keyspace_entry::apply(engine, index, entry.command)?;
            }
            _ => {
                let base = AtApplied::new(engine);
                let mut changes = Changes::new(&base, &mut self.batch);
                self.machine.apply(&entry, &mut changes)?;
            }
        }
        if !self.keeps_state {
            self.batch.clear();
        }
        engine.apply(index, &self.batch)?;
        self.is_between = false;
        self.log_len += payload.len();
        // Tables of a dropped keyspace go when its end is in tables, too. One memtable after the other: many may be dropped.
        let seals = engine.wants_seal() || has_dropped && engine.state().sealed.is_empty();
        if seals {
            self.seal(engine);
        }
        Ok(seals)
    }

    fn seal(&mut self, engine: &Engine) {
        engine.seal(self.machine.state());
        self.sealed = true;
        self.log_len = 0;
    }

    fn check(&self) -> Result<()> {
        match &self.failed {
            Some(Error::Stopped { reason }) => Err(Error::Stopped { reason: reason.clone() }),
            Some(error) => Err(Error::Stopped { reason: error.to_string() }),
            None => Ok(()),
        }
    }

    /// As [`check`](Applier::check), for entries that are in the log. They may have come there after the machine
    /// was told to give up, and it is told again.
    fn check_appended(&mut self) -> Result<()> {
        self.check().inspect_err(|error| self.machine.failed(error))
    }
}

/// Why a store has stopped in which somebody panicked while entries were applied.
pub(crate) fn panicked() -> Error {
    let reason = "a panic, of which the process has told; open the store again";
    Error::Stopped { reason: reason.into() }
}

/// The engine's state as an entry finds it.
struct AtApplied<'a> {
    engine: &'a Engine,
    /// Made when the first range is read.
    view: std::cell::OnceCell<View>,
}

impl<'a> AtApplied<'a> {
    fn new(engine: &'a Engine) -> Self {
        Self { engine, view: std::cell::OnceCell::new() }
    }
}

impl Read for AtApplied<'_> {
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.engine.get(keyspace, key)
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        self.view.get_or_init(|| self.engine.view()).range(keyspace, range)
    }
}

#[cfg(test)]
mod tests;
