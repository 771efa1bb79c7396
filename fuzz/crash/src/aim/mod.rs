//! Aimed crashes: crashes just before a sync or the return of a call, which lose chosen changes.
//!
//! A fault at a random operation rarely hits a short window, and rarely loses just the change that
//! matters. Aimed crashes search for such cases systematically:
//!
//! 1. While the program runs, a [`Recorder`] copies the disk before syncs, before durable writes
//!    and at the end of calls. With each copy it keeps a `Promise`, which is the check that must
//!    pass after a crash at that point. The two form a `Moment`.
//! 2. After the last step, `maintain` runs a checkpoint, a backup and restore, or a repair, and
//!    records its moments too.
//! 3. `try_crashes` lists the possible crashes of each moment, and performs some of them.
//!
//! ```text
//! steps ──┬────────┬──▶ checkpoint, backup, restore or repair ──┬──▶
//!         │        └─ copy ─ power cut ─ check                  └─ ...
//!         └─ copy ─ kill ─ recovery ──┬──▶ writes
//!                                     └─ copy ─ power cut ─ check
//! ```
//!
//! The copies do not affect the program or each other. Other programs influence which crashes are
//! chosen, but the outcome of a crash depends only on the program and on the number of the crash.

mod backup;
mod copy;
mod recorder;
mod repair;
mod store;

use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::{Random, Survival};

use crate::outcome::{Result, Tally};
use crate::target::{Aim, AimedCrash, Crash, Target};

pub(crate) use recorder::{Moment, Recorder};
pub(crate) use store::ExpectedStore;

/// How many of the newest unsynced operations are lost one at a time.
const SINGLE_LOSSES_MAX: usize = 4;

/// Runs a checkpoint, a backup and restore, or a repair on a copy of the disk, and returns the
/// moments recorded meanwhile. The seed of the disk decides which.
pub(crate) fn maintain(
    mut store: ExpectedStore,
    disk: &SimulatedDisk,
    tally: &mut Tally,
) -> Result<Vec<Moment>> {
    let mut random = Random::new(store.setup().disk_seed).split();
    let disk = disk.fork(random.next_u64());
    // The copy looks like the disk of a killed process, and the tasks below need a closed store.
    store.open(&disk)?.close()?;

    match random.index(4) {
        0 => copy::checkpoint(&store, &disk),
        1 => {
            tally.backups += 1;
            backup::back_up_and_restore(store, &disk)
        }
        _ => repair::damage_and_repair(store, &disk, &mut random, tally),
    }
}

/// Tries the crashes that `aim` selects. Each is announced first, in case it panics or hangs.
pub(crate) fn try_crashes(
    moments: &[Moment],
    aim: &Aim,
    seed: u64,
    tally: &mut Tally,
    announce: &dyn Fn(AimedCrash),
) -> Result {
    // Number all crashes before selecting any, so that a replay finds the same numbers.
    let mut offered = Vec::new();
    let mut moment_of = Vec::new();
    for moment in moments {
        for crash in crashes(moment.disk.unsynced_operations().len()) {
            let target = Target { site: moment.site, crash };
            offered.push(AimedCrash { number: offered.len(), target });
            moment_of.push(moment);
        }
    }

    match aim {
        Aim::Off => offered.clear(),
        Aim::Number(number) => offered.retain(|crash| crash.number == *number),
        Aim::Only(target) => offered.retain(|crash| Some(crash.target) == *target),
        Aim::LeastTried(coverage) => {
            // `choose` keeps the first crash of each target. Without the shuffle, that would always
            // be one at which the store is still nearly empty.
            let mut random = Random::new(seed);
            offered.sort_by_cached_key(|_| random.next_u64());
            offered = coverage.choose(offered);
        }
    }

    for crash in offered {
        announce(crash);
        tally.aimed_crashes += 1;
        tally.aimed_kills += u64::from(crash.target.crash == Crash::Kill);
        try_crash(moment_of[crash.number], crash.target.crash)?;
    }
    Ok(())
}

/// Lists the crashes that can have different outcomes with this many unsynced operations. For
/// example, with two of them `KeepNewest` would equal `LoseOne(1)`.
fn crashes(unsynced: usize) -> Vec<Crash> {
    let mut crashes = vec![Crash::LoseAll];
    if unsynced > 0 {
        crashes.extend([Crash::Tear, Crash::Kill]);
    }
    if unsynced > 1 {
        crashes.extend((0..unsynced.min(SINGLE_LOSSES_MAX)).map(Crash::LoseOne));
    }
    if unsynced > 2 {
        crashes.push(Crash::KeepNewest);
    }
    if unsynced > SINGLE_LOSSES_MAX {
        crashes.push(Crash::LoseOldest);
    }
    crashes
}

fn try_crash(moment: &Moment, crash: Crash) -> Result {
    let disk = moment.disk.fork(moment.disk.operations());
    // The checks accept no error, so recovery must have room.
    disk.set_full(false);
    disk.set_capacity(None);

    let unsynced = disk.unsynced_operations();
    let from_end = |later| unsynced[unsynced.len() - 1 - later];
    match crash {
        Crash::LoseAll => disk.power_cut_losing(0..u64::MAX),
        Crash::LoseOne(later) => disk.power_cut_losing(from_end(later)..from_end(later) + 1),
        Crash::LoseOldest => disk.power_cut_losing(0..unsynced[0] + 1),
        Crash::KeepNewest => disk.power_cut_losing(0..from_end(0)),
        Crash::Tear => {
            // Each unsynced change survives with a chance of 500 in 1,000.
            disk.set_survival(Survival::of(500));
            disk.power_cut();
        }
        // No `kill` is needed, because forking a disk ends its process and keeps the unsynced
        // changes readable.
        Crash::Kill => return resume_and_cut_power(moment, &disk, from_end(0)),
    }
    moment.promise.check(&disk)
}

/// Tests a kill that is followed by a power cut.
///
/// After a kill, the next process can read changes that are still unsynced, of which the operation
/// `newest` is the last. It must sync them before it relies on them. This function lets that
/// process run, and checks two power cuts: one that tears the writes at a random moment, and one
/// that loses all that the killed process left unsynced.
fn resume_and_cut_power(killed: &Moment, disk: &Arc<SimulatedDisk>, newest: u64) -> Result {
    let mut recorder = Recorder::of_all(disk, killed.site.activity);
    killed.promise.resume(disk, &mut recorder)?;
    let moments = recorder.finish();
    if moments.is_empty() {
        return Ok(());
    }
    try_crash(&moments[Random::new(newest).index(moments.len())], Crash::Tear)?;

    // Use the last moment at which `newest` is still unsynced. By then the new process has done the
    // most work that may depend on it.
    let is_exposed = |moment: &&Moment| moment.disk.unsynced_operations().contains(&newest);
    let Some(last) = moments.iter().rfind(is_exposed) else { return Ok(()) };
    last.disk.power_cut_losing(0..newest + 1);
    last.promise.check(&last.disk)
}
