//! Gives each commit a position that no other history uses. [`Epochs`] explains how.
//!
//! | store | an epoch begins with | the epochs are kept in |
//! |---|---|---|
//! | local | each opening for writes | the file `POSITIONS` |
//! | replicated | each Raft term | the state of the request handler |
//!
//! Nothing here detects a copy, a repair or a lost tail. Each of them is followed by an opening.
//!
//! `Node::recover` also *shifts* all positions of the store that it rebuilds, by
//! `number of the recovery * 2^32`. Every node takes that number from the cluster map. The feed
//! thus refuses all positions from before, also in a cluster that has no epochs.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::Disk;
use strandline_disk::sync::lock;
use strandline_engine::{Engine, Entry, EntryHeader, EntryKind, Epochs, Index};
use strandline_wal::{Lsn, Wal};

use crate::{Position, Result};

/// The shift for each unit of a recovery's number. It is more than the entries that a log retains
/// or a recovery loses. The number rises by up to 200,000 each time.
#[cfg(feature = "replicated")]
pub(crate) const SHIFT_STEP: u64 = 1 << 32;

/// The positions of a store, as far as it has applied its log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Positions {
    pub epochs: Arc<Epochs>,
    pub shift: u64,
}

impl Positions {
    /// Returns the position of the state after the entry `index`.
    pub(crate) fn of(&self, index: Index) -> Position {
        Position(self.epochs.position(index) + self.shift)
    }

    /// Reverses [`of`](Self::of), as [`Epochs::index`] does.
    pub(crate) fn index(&self, position: Position) -> Option<Index> {
        self.epochs.index(position.0.checked_sub(self.shift)?)
    }
}

/// Returns the saved epochs of the local store in `dir`.
///
/// If the file is lost, so are the positions of the commits so far. Their indexes take their place,
/// which no epoch uses, so the feed refuses the saved positions.
pub(crate) fn load(engine: &Engine, disk: &dyn Disk, dir: &Path) -> Result<Epochs> {
    let saved = Epochs::load(disk, dir, engine.log().id())?;
    Ok(saved.or_else(|| of_marker(engine.log())).unwrap_or_default())
}

/// Begins an epoch after the log of the local store in `dir`, which must not have been written
/// since its recovery. If the disk is full, the epochs are left in `unsaved`.
pub(crate) fn begin(
    engine: &Engine,
    disk: &Arc<dyn Disk>,
    dir: &Path,
    time_ms: u64,
    random: u64,
    unsaved: &UnsavedEpochs,
) -> Result<Epochs> {
    let wal = engine.log();
    let mut epochs = load(engine, &**disk, dir)?;
    epochs.begin(Index(wal.last().0 + 1), time_ms, random);
    epochs.forget(Index(wal.first().0 - 1), Epochs::COUNT_MAX);

    match epochs.save(&**disk, dir, wal.id()) {
        // A store must open on a full disk, so that its program can delete data.
        Err(error) if error.is_full() => {
            tracing::warn!(
                dir = %dir.display(),
                "the disk is full; if the store stops before there is room, a change feed will not \
                 resume at the positions of this run"
            );
            let disk = Arc::clone(disk);
            let epochs = epochs.clone();
            *lock(&unsaved.file) = Some(File { disk, dir: dir.into(), log_id: wal.id(), epochs });
            unsaved.is_pending.store(true, Ordering::Release);
        }
        saved => saved?,
    }
    Ok(epochs)
}

/// The epochs that a local store could not save when it opened, because the disk was full.
#[derive(Default)]
pub(crate) struct UnsavedEpochs {
    /// Whether there is a `file`. It spares each write the lock.
    is_pending: AtomicBool,
    file: Mutex<Option<File>>,
}

struct File {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    log_id: u64,
    epochs: Epochs,
}

impl UnsavedEpochs {
    #[inline]
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Tries to save them. A failure is left to the next call, because a deletion must succeed.
    #[inline]
    pub(crate) fn retry(&self) {
        if self.is_pending() {
            self.save(false);
        }
    }

    /// Tries for the last time, before the directory is unlocked.
    pub(crate) fn close(&self) {
        self.save(true);
    }

    #[cold]
    fn save(&self, is_last: bool) {
        let mut file = lock(&self.file);
        let Some(File { disk, dir, log_id, epochs }) = &*file else { return };
        if epochs.save(&**disk, dir, *log_id).is_ok() || is_last {
            *file = None;
            self.is_pending.store(false, Ordering::Release);
        }
    }
}

/// In a checkpoint or a restored store of release 0.1, the log starts after a gap of at least 2^32
/// indexes. Its first entry is a *marker*: a `NOOP` without a term, whose seed is its position.
fn of_marker(wal: &Wal) -> Option<Epochs> {
    let marker = Some(Index(wal.first().0)).filter(|first| first.0 >= 1 << 32)?;
    let payload = wal.read(Lsn(marker.0)).ok()??;
    let EntryHeader { kind: EntryKind::NOOP, term: 0, seed, .. } =
        Entry::decode(marker, &payload).ok()?.header
    else {
        return None;
    };

    let mut epochs = Epochs::of_copy(marker, seed);
    epochs.begin_at(Index(marker.0 + 1), marker.0 + 1);
    Some(epochs)
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Survival;

    use super::*;
    use crate::testing::TestDisk;

    #[test]
    fn a_checkpoint_is_complete_after_a_power_cut_that_loses_all_unsynced_data() {
        for has_windows_rules in [false, true] {
            let disk = SimulatedDisk::new(1);
            disk.set_windows_rules(has_windows_rules);
            disk.set_survival(Survival::NOTHING);
            let open = |path| TestDisk::new(Arc::clone(&disk)).open(path).unwrap();
            let db = open("/db");
            db.put("key", "value").unwrap();
            let position = db.checkpoint("/copy").unwrap();
            disk.power_cut();
            drop(db);

            let copy = open("/copy");
            assert_eq!((copy.position(), copy.iter().count()), (position, 1));
            assert_eq!(copy.statistics().unwrap().recovered_position, None);
            copy.put("later", "").unwrap();
            assert!(copy.position().0 > position.0 + 1);
        }
    }

    #[test]
    fn the_positions_of_an_opening_on_a_full_disk_are_saved_once_there_is_room() {
        let disk = SimulatedDisk::new(1);
        disk.set_survival(Survival::NOTHING);
        let open = || TestDisk::new(Arc::clone(&disk)).open("/db").unwrap();
        let db = open();
        db.put("key", "").unwrap();
        db.close().unwrap();

        disk.set_full(true);
        let db = open();
        disk.set_full(false);
        db.delete("key").unwrap();
        let saved = db.position();
        disk.power_cut();
        drop(db);

        let db = open();
        assert_eq!(db.position(), saved);
        db.changes(saved).unwrap();
    }

    #[test]
    fn commits_that_a_power_cut_has_lost_keep_their_positions_to_themselves() {
        let disk = SimulatedDisk::new(1);
        disk.set_survival(Survival::NOTHING);
        let options = crate::Db::options().durability(crate::Durability::Memory);
        let open = || TestDisk::new(Arc::clone(&disk)).open_with("/db", &options).unwrap();
        let db = open();
        db.put("kept", "").and_then(|()| db.sync()).unwrap();
        let kept = db.position();
        db.put("lost", "").unwrap();
        let lost = db.position();
        disk.power_cut();
        drop(db);

        let db = open();
        assert_eq!(db.position(), kept);
        db.put("new", "").and_then(|()| db.sync()).unwrap();
        assert!(matches!(db.changes(lost), Err(crate::Error::ChangesTrimmed { .. })));
        assert_eq!(db.changes(kept).unwrap().try_next().unwrap().unwrap().position, db.position());
    }
}
