//! Aimed crashes during checkpoints and restores, which both write a copy of a store.
//!
//! After a crash, the directory of the copy must be empty, contain the marker `RESTORING_FILE`, or
//! hold a complete store. Once the call has returned, only the last is allowed.
//!
//! These operations run after a program's last step (see `aim::maintain`). A `Recorder` copies the
//! destination disk before syncs. Each of those disks is later crashed and checked by `StoreCopy`.

use std::path::Path;
use std::sync::Arc;

use strandline_backup::{Archive, Point, Progress, Restore};
use strandline_disk::{Disk, SimulatedDisk};
use strandline_engine::RESTORING_FILE;

use super::recorder::{Moment, Promise, Recorder};
use super::store::{ExpectedStore, engine_options, open_engine};
use crate::outcome::{OrFail, Result, ensure};

pub(super) const COPY: &str = "/copy";

#[derive(Clone)]
struct StoreCopy {
    store: ExpectedStore,
    /// The source of a restore, or `None` for a checkpoint. Only a restore can be started again
    /// after a crash.
    archive: Option<Archive>,
    /// Whether the checkpoint or restore had returned before the crash.
    is_finished: bool,
}

impl StoreCopy {
    fn end_call(&self, recorder: &mut Recorder) {
        recorder.end_call(self.clone(), StoreCopy { is_finished: true, ..self.clone() });
    }

    fn may_be_incomplete(&self, disk: &SimulatedDisk) -> bool {
        let names = disk.list(Path::new(COPY)).unwrap_or_default();
        !self.is_finished && (names.is_empty() || names.iter().any(|name| name == RESTORING_FILE))
    }
}

impl Promise for StoreCopy {
    fn check(&self, disk: &Arc<SimulatedDisk>) -> Result {
        if self.may_be_incomplete(disk) {
            return Ok(());
        }

        // A restore downloads into `state.incoming/`. If a power cut brought files there back after
        // the restore has finished, nothing would ever delete them.
        for file in disk.files() {
            let path = file.path.to_string_lossy().replace(std::path::MAIN_SEPARATOR, "/");
            ensure(!path.contains(".incoming/"), || format!("the restore has left {path}"))?;
        }
        self.store.check_at(disk, COPY)
    }

    fn resume(&self, disk: &Arc<SimulatedDisk>, recorder: &mut Recorder) -> Result {
        match &self.archive {
            Some(archive) if self.may_be_incomplete(disk) => {
                restore_to(disk, archive, &Point::Latest)?;
                self.end_call(recorder);
            }
            None if self.may_be_incomplete(disk) => {}
            // A copy that has been opened must not become unfinished again.
            _ => {
                let _db = self.store.clone().open_at(disk, COPY)?;
                self.end_call(recorder);
            }
        }
        Ok(())
    }
}

/// Writes a checkpoint to another disk, so that its files are copied. `Step::Checkpoint` covers
/// checkpoints that use hard links.
pub(super) fn checkpoint(store: &ExpectedStore, disk: &Arc<SimulatedDisk>) -> Result<Vec<Moment>> {
    let db = open_engine(disk)?;
    let destination = empty_disk(disk);
    let mut recorder = Recorder::of_sample(&destination, "a checkpoint");

    // `false` forbids hard links.
    db.checkpoint_to(destination, Path::new(COPY), engine_options().wal, false)
        .or_fail("write a checkpoint")?;
    StoreCopy { store: store.clone(), archive: None, is_finished: false }.end_call(&mut recorder);
    Ok(recorder.finish())
}

/// Restores the latest state in `archive`, which must be that of `store`.
pub(super) fn restore(
    store: ExpectedStore,
    archive: Archive,
    destination: &Arc<SimulatedDisk>,
) -> Result<Vec<Moment>> {
    let mut recorder = Recorder::of_sample(destination, "a restore");
    let copy = StoreCopy { store, archive: Some(archive), is_finished: false };

    // The destination is empty, so resuming performs the whole restore.
    copy.resume(destination, &mut recorder)?;
    Ok(recorder.finish())
}

pub(super) fn restore_to(disk: &SimulatedDisk, archive: &Archive, point: &Point) -> Result {
    let restored = Restore::begin(disk.mount(), Path::new(COPY)).and_then(|restore| {
        // The store needs no state machine, and no note is left for the program that opens it.
        restore.group(archive, point, engine_options(), |_| Ok(None), &Progress::default())?;
        restore.finish(None)
    });
    restored.or_fail("restore")
}

/// Returns an empty disk of the same kind as `other`. It also has the same time, so that the same
/// keys have expired.
pub(super) fn empty_disk(other: &SimulatedDisk) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(other.operations());
    disk.set_windows_rules(other.has_windows_rules());
    disk.advance_clock(other.now());
    disk.set_hard_links(other.has_hard_links());
    disk
}
