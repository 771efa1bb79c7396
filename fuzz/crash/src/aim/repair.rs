//! Aimed crashes during the repair of a corrupt WAL, as by `store-admin repair`.
//!
//! This module corrupts a segment of a closed store, repairs it, and checks after each crash that:
//!
//! - the repair can be run again, and loses no more than its plan said;
//! - a copy exists of each file of which the plan promised one;
//! - if the repair truncates the WAL, the library's journal of unsynced writes stays deleted.
//!
//! `aim::maintain` calls it after a program's last step. The crashes hit copies of the disk, which
//! a `Recorder` takes during the repair.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use strandline::{discard_journal, journal_backups};
use strandline_disk::simulated::Random;
use strandline_disk::{ALIGNMENT_MAX, SimulatedDisk, replace_file};
use strandline_engine::log_dir;
use strandline_wal::{Lsn, Salvage};

use super::recorder::{Moment, Promise, Recorder};
use super::store::{ExpectedStore, open_engine};
use crate::machine::STORE;
use crate::outcome::{OrFail, Result, Tally, ensure};

/// The most writes that precede the damage. They fill about two segments.
const WRITES_MAX: usize = 14;
/// A bit is flipped within this many bytes from the start of a block, where the headers are.
const HEADER_LEN: usize = 48;
/// A file of the journal, as a killed process leaves it behind.
const JOURNAL: &str = "unsynced-v3-00000000-00000000-0";

#[derive(Clone)]
struct Repair {
    store: ExpectedStore,
    /// The first LSN that is not in the tables, and that the store therefore needs from the WAL.
    needed: Lsn,
    /// The first LSN that the plan discards, or `None` if it does not truncate the WAL.
    lose_from: Option<Lsn>,
    /// The files of which the plan promises a copy.
    originals: Rc<[(PathBuf, Vec<u8>)]>,
    /// Whether the repair had returned before the crash. If not, the check runs it again.
    is_finished: bool,
}

impl Repair {
    fn apply(&self, disk: &SimulatedDisk) -> Result {
        // Delete the journal first. Its writes follow the discarded ones, and a crash must not
        // leave them to be replayed onto the shorter WAL.
        if self.lose_from.is_some() && plan(disk, self.needed)?.cut.is_some() {
            discard_journal(disk, Path::new(STORE))?;
        }

        let dir = log_dir(Path::new(STORE));
        Salvage::apply(disk, &dir, self.needed, self.lose_from).or_fail("repair").map(drop)
    }
}

impl Promise for Repair {
    fn check(&self, disk: &Arc<SimulatedDisk>) -> Result {
        if !self.is_finished {
            self.apply(disk)?;
        }

        if self.lose_from.is_some() {
            let journal = journal_backups(&**disk, Path::new(STORE))?;
            ensure(journal.is_empty(), || "the journal has outlived a cut of the WAL".into())?;
        }

        // A repair saves the original of a file that it changes under the extension `aside`.
        let copies = files(disk, "aside");
        for (path, original) in self.originals.iter() {
            // The first block may have been unreadable.
            let rest = original.get(ALIGNMENT_MAX..);
            let is_kept = copies.iter().any(|(_, copy)| copy.get(ALIGNMENT_MAX..) == rest);
            ensure(is_kept, || format!("the repair has kept no copy of {}", path.display()))?;
        }
        self.store.check(disk)
    }

    fn resume(&self, disk: &Arc<SimulatedDisk>, recorder: &mut Recorder) -> Result {
        // If nothing seems left to repair, a user may as well start the store. Do that half the
        // time.
        if Random::new(disk.operations()).chance(500) && !plan(disk, self.needed)?.is_needed() {
            self.store.check(disk)?;
        } else {
            self.apply(disk)?;
        }
        recorder.end_call(self.clone(), Repair { is_finished: true, ..self.clone() });
        Ok(())
    }
}

/// Writes to the store, corrupts its WAL and repairs it. Returns the moments of the repair, or none
/// if the damage needs no repair.
pub(super) fn damage_and_repair(
    mut store: ExpectedStore,
    disk: &Arc<SimulatedDisk>,
    random: &mut Random,
    tally: &mut Tally,
) -> Result<Vec<Moment>> {
    let db = open_engine(disk)?;
    for _ in 0..=random.index(WRITES_MAX) {
        store.write(&db)?;
    }
    db.close().or_fail("close")?;
    let needed = Lsn(db.flushed().0 + 1);
    drop(db);

    // Make all unsynced changes durable, by a power cut that loses nothing. Real corruption appears
    // long after the kernel has written them back.
    disk.power_cut_losing(0..0);
    damage(disk, random);
    let plan = plan(disk, needed)?;
    if !plan.is_needed() {
        return Ok(Vec::new());
    }

    let lose_from = plan.cut.map(|cut| cut.first);

    // Plant a journal file, which a repair that truncates the WAL must delete.
    if lose_from.is_some() {
        replace_file(&**disk, &Path::new(STORE).join(JOURNAL), &[]).or_fail("leave a journal")?;
    }

    let store = store.durable_to(lose_from.map_or(u64::MAX, |first| first.0 - 1));
    let mut originals = files(disk, "segment");
    originals.retain(|(path, _)| plan.backups.iter().any(|(from, _)| from == path));
    let repair =
        Repair { store, needed, lose_from, originals: originals.into(), is_finished: false };

    tally.repairs += 1;
    let mut recorder = Recorder::of_sample(disk, "a repair");
    repair.resume(disk, &mut recorder)?;
    Ok(recorder.finish())
}

fn plan(disk: &SimulatedDisk, needed: Lsn) -> Result<Salvage> {
    Salvage::plan(disk, &log_dir(Path::new(STORE)), needed).or_fail("plan a repair")
}

/// Damages the header or another block of a segment.
fn damage(disk: &SimulatedDisk, random: &mut Random) {
    let mut segments = files(disk, "segment");
    let (path, bytes) = segments.swap_remove(random.index(segments.len()));
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or_default();

    let block = match random.index(4) {
        0 => return disk.make_unreadable(&path, 0),
        1 => 0,
        _ => random.index(used / ALIGNMENT_MAX + 1),
    };
    disk.flip_bit(&path, (8 * block * ALIGNMENT_MAX + random.index(8 * HEADER_LEN)) as u64);
}

/// Reads the files of the store whose extension starts with `kind`.
fn files(disk: &SimulatedDisk, kind: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = disk.files().into_iter().map(|file| file.path).filter(|path| {
        let extension = path.extension().unwrap_or_default();
        path.starts_with(STORE) && extension.to_string_lossy().starts_with(kind)
    });
    paths.filter_map(|path| disk.visible_content(&path).map(|bytes| (path, bytes))).collect()
}
