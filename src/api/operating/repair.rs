//! Cuts the corrupt WAL of a local store, and leaves a [gap] after the cut.
//!
//! A store that opened between the cut and the gap would use the lost positions again. The gap
//! therefore comes first:
//!
//! 1. Cut the WAL in memory only, and flush the surviving entries into the real tables.
//! 2. Record in the manifest that the tables end after the gap.
//! 3. Cut the real WAL, which keeps copies of the files that change.
//! 4. Restart the WAL after the gap, and append the marker.
//!
//! A crash before step 2 leaves the WAL as corrupt as it was. From then until the restart, the WAL
//! ends before the tables, so the store does not open. Another repair completes both cases. If only
//! the marker is lost, the feed refuses the position before the gap too.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine::{
    self as engine, Changes, Engine, EngineOptions, Entry, Index, StateMachine,
};
use strandline_wal::{Lsn, Salvage};

use crate::Options;
use crate::roles::reader::copy_on_write;
use crate::state::gap;
use crate::state::gap::Gap;

/// The file in the directory of a WAL that is locked while the WAL is open.
const LOCK_FILE: &str = "LOCK";

/// Like [`Salvage::apply`] on the WAL of the local store in `dir`, but the store then continues
/// after a gap. Its journal must have been discarded.
///
/// # Errors
///
/// If the store is open, its surviving entries cannot be replayed, or the disk fails.
pub fn cut_log(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    needed: Lsn,
    lose_from: Option<Lsn>,
) -> engine::Result<Salvage> {
    let log_dir = engine::log_dir(dir);
    let options = || EngineOptions { background: false, ..Options::default().engine };

    let lock = disk.lock(&log_dir.join(LOCK_FILE))?;
    let scratch = copy_on_write(Arc::clone(disk));
    let trial = Salvage::apply(&*scratch, &log_dir, needed, lose_from)?;
    if !trial.is_applied {
        return Ok(trial);
    }

    let log = Engine::open_log(scratch, dir, &options())?;
    let store = Engine::open_on(log, Arc::clone(disk), dir, options(), Box::new(OnlyBatches))?;
    store.flush()?;
    let applied = store.applied();
    // The WAL keeps its id, so the length comes from a new one. Two repaired copies of a directory
    // are two histories.
    let random = strandline_wal::Options::default().new_log_id;
    let history = gap::plan(random, applied, Gap::find(store.log()).position(applied));
    let last = applied.0 + history.skipped;
    store.close_at(Index(last), Vec::new(), None)?;
    drop(store);
    drop(lock);

    let salvage = Salvage::apply(&**disk, &log_dir, needed, lose_from)?;
    if salvage.is_applied {
        let (wal, _) = Engine::open_log(Arc::clone(disk), dir, &options())?;
        wal.reset(Lsn(last + 1))?;
        wal.wait(wal.append(&history.first_entry)?)?;
        wal.close()?;
    }
    Ok(salvage)
}

/// Refuses the store of a program with its own state machine, whose state a flush would discard.
struct OnlyBatches;

impl StateMachine for OnlyBatches {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> engine::Result<()> {
        Err(foreign())
    }

    fn has_commands(&self) -> bool {
        false
    }

    fn restore(&mut self, state: &[u8]) -> engine::Result<()> {
        if state.is_empty() { Ok(()) } else { Err(foreign()) }
    }
}

fn foreign() -> engine::Error {
    let reason = "this is not a local store of the library; restore it from a backup".into();
    engine::Error::InvalidOption { reason }
}
