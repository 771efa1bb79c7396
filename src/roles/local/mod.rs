//! The role of a store that is the only copy of its data, and appends to the engine's own WAL.
//!
//! The sequence number of a write is its log index. The WAL gets only the writes of a valid
//! transaction, as an ordinary batch. A command runs on top of the pending writes while it holds
//! the writer's `order` lock exclusively, and therefore needs no validation.
//!
//! | module | purpose |
//! |---|---|
//! | [`journal`] | copies unsynced writes to the page cache, so that they survive a killed process |
//! | [`write_groups`] | lets one thread commit the small writes of several |
//! | [`commands`] | the state that a command reads |
//! | [`command_time`] | keeps the time of commands from running backwards after a restart |

mod command_time;
mod commands;
pub(crate) mod journal;
mod write_groups;

use std::borrow::Borrow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_disk::Disk;
use strandline_disk::runtime::Wait;
use strandline_engine as engine;
use strandline_engine::{Engine, Epochs, Index, PendingBatch};

use self::command_time::CommandTime;
use self::commands::LocalCommands;
use self::journal::{Journal, PageCache};
use self::write_groups::WriteGroups;
use crate::commit::command::Command;
use crate::commit::history::WriteSet;
use crate::commit::{Action, Reads, Write};
use crate::state::directory::is_of_node;
use crate::state::listeners::Listeners;
use crate::state::positions::{self, UnsavedEpochs};
use crate::writer::role::{Appended, LOCAL_TERM, Role};
use crate::writer::{Claims, Footprint, Obstacle, Order, Writer, conflict};
use crate::{Durability, Leadership, Options, Position, Result};

/// A larger async write is left to the queue, because copying it would hold up the executor.
const INLINE_SIZE_MAX: usize = 64 << 10;

pub(crate) struct Local {
    journal: Journal,
    groups: WriteGroups,
    commands: LocalCommands,
    command_time: CommandTime,
    unsaved_epochs: UnsavedEpochs,
    /// No other process writes to the store, so it knows of every renaming.
    may_have_renamed: AtomicBool,
}

impl Local {
    pub(crate) fn new(journal: Journal) -> Arc<Self> {
        Arc::new(Self {
            journal,
            groups: WriteGroups::new(),
            commands: LocalCommands::default(),
            command_time: CommandTime::default(),
            unsaved_epochs: UnsavedEpochs::default(),
            may_have_renamed: AtomicBool::new(false),
        })
    }

    #[cfg(test)]
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }
}

impl Role for Local {
    fn open(&self, writer: &Writer, disk: &Arc<dyn Disk>, dir: &Path) -> Result<Epochs> {
        if let Some(time_ms) = command_time::load(writer.engine()) {
            writer.raise_time_floor(time_ms);
        }
        positions::begin(
            writer.engine(),
            disk,
            dir,
            writer.clock().wall_ms(),
            writer.runtime().random(),
            &self.unsaved_epochs,
        )
    }

    fn commit(&self, writer: &Writer, write: Arc<Write>) -> Result<Position> {
        self.unsaved_epochs.retry();
        self.groups.commit(writer, &self.journal, write)
    }

    /// Appends a small unsynced batch, but never waits for a sync, a stall or a key lock.
    fn try_append(&self, writer: &Writer, write: &Arc<Write>) -> Option<Appended> {
        let batch = write.batch()?;
        if batch.is_empty() {
            return writer.confirm_reads(Arc::clone(write)).ok();
        }
        if write.durability == Durability::Disk
            || write.size() > INLINE_SIZE_MAX
            || self.unsaved_epochs.is_pending()
        {
            return None;
        }

        let footprint = Footprint::new(write, WriteSet::of(write));
        let order = writer.try_lock_order(write.reads.is_none())?;
        match writer.validate(write, &footprint.write_set, Claims::Respect) {
            Ok(()) => {}
            Err(Obstacle::Conflict(other)) => return Some(conflict(write, other)),
            Err(_) => return None,
        }

        let mut _forgotten = None;
        let pending = writer.engine().try_append_batch(batch, |index| {
            _forgotten = writer.record(&mut writer.history(), index.0, footprint);
        })?;
        drop(order);

        // This fails only if the store has stopped, which `finish` reports.
        let index = pending.index();
        let _ = prepare(writer, &self.journal, pending, &[batch], write.durability);
        Some(Appended::Local(index, Arc::clone(write)))
    }

    fn append(
        &self,
        writer: &Writer,
        write: &Arc<Write>,
        footprint: Footprint,
        order: &mut Option<Order<'_>>,
    ) -> Result<Appended> {
        self.unsaved_epochs.retry();
        let mut _forgotten = None;
        let record = |index| _forgotten = writer.record(&mut writer.history(), index, footprint);
        let Some(batch) = write.batch() else {
            return append_catalogue_change(writer.engine(), write, record);
        };
        let pending =
            writer.engine().append_batch(batch, write.durability, |index| record(index.0))?;

        // The batch has its index and is in the history, so later transactions will see it.
        *order = None;
        let index = prepare(writer, &self.journal, pending, &[batch], write.durability)?;
        Ok(Appended::Local(index, Arc::clone(write)))
    }

    fn append_command(
        &self,
        writer: &Writer,
        _: &Arc<Write>,
        command: &Command,
    ) -> Result<Appended> {
        // The lock is held until the batch is appended, so nothing that the command reads can
        // change before its writes.
        let order = writer.lock_order(false);
        let (state, last) = self.commands.state_after_all_writes(writer)?;
        let now_ms = writer.clock().now_ms();
        writer.raise_time_floor(now_ms);

        // If the command writes nothing, its reply or error may still stem from a pending write. A
        // crash can lose that, so the reply must not be returned before it is visible.
        let Some(mut write) = LocalCommands::run(writer.machine(), command, state, now_ms)? else {
            return Ok(Appended::Unneeded { wait_for: Some(last) });
        };

        let is_stamped = self.command_time.stamp(writer.engine(), &mut write, now_ms)?;
        let write = Arc::new(write);

        // The command has run, so it cannot wait for a claim. Later commands wait in its place.
        let footprint = Footprint::new(&write, WriteSet::of(&write));
        writer.key_locks().contest(&footprint.write_set);
        let appended = match writer.validate(&write, &footprint.write_set, Claims::Ignore) {
            Ok(()) => writer.append_in_order(&write, footprint, order),
            Err(Obstacle::Invalid(error)) => Err(error),
            Err(_) => unreachable!("a command writes a batch without reads"),
        };
        if is_stamped && appended.is_ok() {
            self.command_time.note_saved(now_ms);
        }
        appended
    }

    fn reset_time(&self, writer: &Writer) -> Result<()> {
        // A command holds this lock from reading the time until it has its place in the log.
        let order = writer.lock_order(false);
        writer.machine().time_floor().clear();
        let Some(write) = self.command_time.removal(writer.engine())? else { return Ok(()) };

        let footprint = Footprint::new(&write, WriteSet::of(&write));
        writer.finish(writer.append_in_order(&write, footprint, order)?).map(drop)
    }

    fn sync(&self, writer: &Writer) -> Result<()> {
        self.unsaved_epochs.retry();
        writer.engine().log().sync()?;
        writer.listeners().notify();
        Ok(())
    }

    fn accepts_tables(&self, engine: &Engine) -> bool {
        // An archiver holds the log, and needs all data to pass through it.
        !engine.is_log_held()
    }

    fn check_reads(&self, writer: &Writer, reads: &Reads) -> Result<(), Obstacle> {
        let mut history = writer.history();
        if let Some(other) = reads.conflict_in(&mut history) {
            return Err(Obstacle::Conflict(other));
        }
        if reads.is_older_than(&history) { Err(Obstacle::OlderThanHistory) } else { Ok(()) }
    }

    fn validate_if_old(&self, writer: &Writer, write: &Write) -> Result<bool> {
        let Some(reads) = write.reads.as_ref().filter(|_| !write.is_empty()) else {
            return Ok(true);
        };
        match self.check_reads(writer, reads) {
            Err(Obstacle::OlderThanHistory) => writer.read_again(reads),
            _ => Ok(true),
        }
    }

    fn expect_renaming(&self) {
        self.may_have_renamed.store(true, Ordering::Release);
    }

    fn may_have_renamed(&self) -> bool {
        self.may_have_renamed.load(Ordering::Acquire)
    }

    fn leadership(&self) -> Result<Leadership> {
        Ok(Leadership { is_leader: true, leader: None, term: LOCAL_TERM })
    }

    fn listen_to_leadership(&self, listeners: &Listeners) -> Wait<'_> {
        // The leadership never changes, so only closing matters.
        Box::pin(listeners.listen_to_closing())
    }

    fn is_only_writer(&self) -> bool {
        true
    }

    fn erase_copies(&self, engine: &Engine) -> Result<()> {
        self.journal.erase(engine)
    }

    /// The WAL looks for that only at intervals, so it may have acknowledged the last writes.
    fn check_directory(&self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        let path = engine::log_dir(dir);
        if disk.exists(&path)? {
            Ok(())
        } else {
            Err(strandline_wal::Error::Vanished { path }.into())
        }
    }

    fn close(&self, engine: &Engine) -> Result<()> {
        // Closing the engine unlocks the directory, after which another process may be recovering
        // from the journal. Its files are therefore removed first.
        self.release(engine);
        Ok(engine.close()?)
    }

    fn release(&self, engine: &Engine) {
        self.journal.close(engine);
        self.unsaved_epochs.close();
    }
}

/// Does the part of batches that needs no lock: it records their entries in the journal if they
/// will not wait for a sync, and then lets the engine apply them. Returns the last index.
fn prepare(
    writer: &Writer,
    journal: &Journal,
    mut pending: PendingBatch<'_, impl Borrow<engine::Batch>>,
    batches: &[&engine::Batch],
    durability: Durability,
) -> Result<Index> {
    if durability == Durability::Memory {
        // The journal comes before `finish`, so that a visible write survives the death of the
        // process. If the journal fails, the entry is already in the WAL and cannot be withdrawn,
        // so it must be synced before it becomes visible.
        let entries = batches.iter().map(|batch| batch.as_entry());
        if !journal.record(writer.engine(), pending.index(), entries.clone()) {
            pending.require_disk();
        }
        writer.note_unsynced(entries.map(<[u8]>::len).sum());
    }
    Ok(pending.finish()?)
}

/// Appends a change of keyspaces or an ingestion to the WAL of a local store.
fn append_catalogue_change(
    engine: &Engine,
    write: &Arc<Write>,
    record: impl FnOnce(u64),
) -> Result<Appended> {
    // The journal holds only batches, so any other entry needs a sync to survive a killed
    // process.
    assert!(write.durability == Durability::Disk, "a change of keyspaces is synced");
    assert!(!write.is_appended.load(Ordering::Acquire), "a write is appended once");

    let entry = match &write.action {
        Action::CreateKeyspace(name) => engine::keyspace_create_entry(name)?,
        Action::DropKeyspace(keyspace) => engine::keyspace_drop_entry(*keyspace),
        Action::Entry(entry) => entry.clone(),
        _ => unreachable!("a local store has only batches and changes of the catalogue"),
    };
    let index = engine.append_then(&[&entry], Durability::Disk, |index| {
        // Recovery may find the entry even if this call fails, so from now on an ingestion must
        // keep its tables.
        write.is_appended.store(true, Ordering::Release);
        record(index.0);
    })?;
    Ok(Appended::Local(index, Arc::clone(write)))
}

/// Recovers the engine and the journal of a store that is not replicated.
pub(crate) fn recover(
    disk: Arc<dyn Disk>,
    path: &Path,
    options: &Options,
    page_cache: impl FnOnce(&Path) -> PageCache,
) -> Result<(engine::Engine, Journal)> {
    let foreign = || {
        let expected = "a store that is not replicated".into();
        let found = "the directory of a server or a replicated store".into();
        Err(strandline_wal::Error::Foreign { path: path.into(), expected, found }.into())
    };

    // This check precedes recovery, which would discard a suspect tail of the WAL. A replica needs
    // that tail to know that it may have lost entries.
    if is_of_node(&*disk, path)? {
        return foreign();
    }
    engine::Engine::refuse_incomplete_restore(&*disk, path)?;
    let engine = engine::Engine::open_on_disk(Arc::clone(&disk), path, options.engine.clone())?;
    if !engine.machine_state().is_empty() {
        // A server or a replica has saved the state of its state machine here. Our next flush would
        // discard that state, and the keys may have the server's encoding.
        return foreign();
    }

    let journal = Journal::recover(disk, path, &engine, page_cache(path), &options.runtime)?;
    Ok((engine, journal))
}
