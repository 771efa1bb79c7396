//! Loads the log when Raft starts, skipping over corrupt ranges.
//!
//! The terms of the flushed entries come from the manifest. All later entries are read from the
//! WAL, to recover their terms and the unapplied membership changes. An unreadable range is a
//! *hole*. A log with holes is opened all the same, so that `recovery/log` can repair it from
//! peers.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use strandline_disk::Disk;
use strandline_engine::{Changes, Commit, Engine, EngineOptions, Entry, Index, StateMachine};
use strandline_wal::Lsn;

use super::read::Cursor;
use super::{Log, corrupt, header_of};
use crate::Result;
use crate::disk_task::DiskTasks;
use crate::raft::applied_state::machine::{Replicated, malformed_local_state};
use crate::raft::applied_state::terms::Terms;

/// The bytes read per step when the whole log is scrubbed.
const SCRUB_LEN: u64 = 1 << 20;

/// The most bytes of several entries that are appended at once. More would enlarge the segments.
const APPEND_LEN_MAX: u64 = 16 << 20;

/// Discards the log of a stopped replica if it was left over from before a snapshot, as the start of
/// that replica would. Call it before opening a replica as a standalone store with these `options`,
/// which applies the whole log.
///
/// # Errors
///
/// If the store cannot be opened, or the entry at its flushed index is needed and cannot be read.
pub fn discard_diverged_log(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    options: &EngineOptions,
) -> Result<()> {
    // The log is opened with the caller's options, because those of a replica accept its loss.
    let options = EngineOptions { background: false, ..options.clone() };
    let log = Engine::open_log(disk.clone(), dir, &options)?;
    let options = EngineOptions { commit: Commit::External, ..options };
    let db = Engine::open_on(log, disk.clone(), dir, options, Box::new(Unused))?;

    let flushed = db.flushed().0;
    let state = db.machine_state();
    if let Ok((replicated, _)) = Replicated::decode(&state)
        && (db.log().first().0..=db.log().last().0).contains(&flushed)
    {
        match Cursor::new(&db, flushed).read(flushed + 1, u64::MAX) {
            Ok(entries) => discard_unless_continued(&db, flushed, &entries, &replicated.terms)?,
            // A sole member cannot have received a snapshot, and no entry follows the last one.
            Err(_) if replicated.membership.members.len() == 1 || flushed == db.log().last().0 => {}
            Err(error) => return Err(error),
        }
    }
    Ok(db.close()?)
}

/// The machine of a store that is opened without committing any entry.
struct Unused;

impl StateMachine for Unused {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> strandline_engine::Result<()> {
        Ok(())
    }
}

/// Empties the log unless the first of `entries`, which is at the index `flushed`, has the term that
/// `terms` records there.
fn discard_unless_continued(
    db: &Engine,
    flushed: u64,
    entries: &[Bytes],
    terms: &Terms,
) -> Result<()> {
    let header = entries.first().map(|payload| header_of(flushed, payload)).transpose()?;
    if header.map(|header| header.term) != terms.get(flushed) {
        db.reset_log(Index(flushed + 1))?;
    }
    Ok(())
}

impl Log {
    /// Loads the unflushed entries of `db`. `terms` must reach at least to its flushed index.
    pub(crate) fn open(
        db: Engine,
        terms: Terms,
        options: &EngineOptions,
        tasks: DiskTasks,
    ) -> Result<Self> {
        let mut log = Self {
            terms,
            cache: VecDeque::new(),
            memberships: BTreeMap::new(),
            cursors: RefCell::default(),
            fetches: RefCell::default(),
            tasks,
            has_threads: options.background,
            batch_len_max: APPEND_LEN_MAX.min(options.wal.segment_size / 4),
            last: db.flushed().0,
            last_fragmented: 0,
            fragments_len: 0,
            last_reading: 0,
            bytes: 0,
            samples: VecDeque::new(),
            has_holes: false,
            last_time_ms: 0,
            was_full: false,
            has_failed_read: Arc::default(),
            db,
        };

        // When Raft restarts in a running process, `terms` reaches to the applied index. The
        // entries after the flushed one are loaded again below, and must not be recorded twice.
        log.terms.truncate(log.last);
        log.discard_if_diverged()?;

        let mut next = log.last + 1;
        while let Err(error) = log.load(next) {
            let Some((_, end)) = log.hole_at(log.last + 1)? else { return Err(error) };
            log.has_holes = true;
            // Continue after the hole. The terms inside it are unused until it is repaired, but its
            // last entry needs one.
            log.last = end - 1;
            next = end;
            let known = log.terms.last().unwrap_or(1);
            log.terms.push(end - 1, known);
            log.cache.clear();
        }

        log.applied(log.db.applied().0);
        Ok(log)
    }

    /// Records all entries from `next` on.
    fn load(&mut self, next: u64) -> Result<()> {
        let mut reader = self.db.log().reader(Lsn(next));
        while let Some(records) = reader.next_records()? {
            for record in records.iter() {
                let (lsn, record) = record.map_err(corrupt)?;
                self.note(lsn.0, Bytes::copy_from_slice(record.payload))?;
            }
            self.shrink();
        }
        Ok(())
    }

    /// Scrubs the whole log to explain a failed read at `next`. Returns the start of the corruption
    /// and the end of its segment, or `None` if there is no repairable corruption there.
    fn hole_at(&self, next: u64) -> Result<Option<(u64, u64)>> {
        let wal = self.db.log();
        while !wal.scrub(SCRUB_LEN)?.finished {}
        // A corrupt WAL write without records has an empty range, so `end` may equal `next`.
        let corruptions =
            wal.corruptions().into_iter().filter(|corruption| corruption.end.0 >= next);
        let mut holes = corruptions.filter_map(|corruption| {
            let end = wal.segment_end(corruption.first)?;
            Some((corruption.first.0, end.0.max(corruption.end.0)))
        });
        Ok(holes.find(|(_, end)| *end > next))
    }

    /// Discards a log whose entry at the flushed index has another term than the manifest records.
    ///
    /// Installing a snapshot first replaces the state and then empties the log. A crash in between
    /// leaves the old log, whose later entries must not be applied to the snapshot.
    fn discard_if_diverged(&mut self) -> Result<()> {
        let flushed = self.last;
        let wal = self.db.log();
        if flushed < wal.first().0 || flushed > wal.last().0 {
            return Ok(());
        }

        let mut read = Cursor::new(&self.db, flushed).read(flushed + 1, u64::MAX);
        if read.is_err() {
            while !wal.scrub(SCRUB_LEN)?.finished {}
            // The failure may have been transient.
            read = Cursor::new(&self.db, flushed).read(flushed + 1, u64::MAX);
        }
        let entries = match read {
            Ok(entries) => entries,
            // A sole member cannot have received a snapshot.
            Err(_) if self.is_only_member()? => return Ok(()),
            // The repair will fetch this entry, and opening the log again will then compare it.
            Err(_) if !wal.corruptions().is_empty() => {
                self.has_holes = flushed < wal.last().0;
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        discard_unless_continued(&self.db, flushed, &entries, &self.terms)
    }

    /// Whether the flushed membership has only one member.
    pub(super) fn is_only_member(&self) -> Result<bool> {
        let state = self.db.machine_state();
        let (replicated, _) = Replicated::decode(&state).map_err(malformed_local_state)?;
        Ok(replicated.membership.members.len() == 1)
    }
}
