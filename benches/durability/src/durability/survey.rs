//! The run without a workload: puts at each level of durability, the growth with threads, and the
//! recovery from a kill.
//!
//! A round runs every load once. The rounds of one load are thus spread over the whole run, and
//! their range shows how the machine varies in that time. The puts of one level share a new store
//! in each round, and so do the steps of synced puts, because creating stores takes time. An
//! unsynced step gets its own, or it would pay for the background work that the step before it has
//! caused.

use std::time::Duration;

use strandline_cli_common::error::Result;

use super::results::{Measured, Recovery, Step};
use super::{Bench, text};
use crate::disk::{DiskLimit, DiskTest};
use crate::recovery::{self, RecoveryArgs};
use crate::store::syncs::SyncLog;
use crate::store::{Load, Row, Store};
use crate::workload::{Level, Preset, Workload};

/// The size of the values, except where that is varied.
pub(super) const SMALL_VALUE: usize = 256;
/// The numbers of threads and the sizes of their values.
pub(super) const PUTS: [(usize, usize); 5] =
    [(1, SMALL_VALUE), (8, SMALL_VALUE), (64, SMALL_VALUE), (8, 4 << 10), (8, 64 << 10)];
/// The loads that run with 1, 2, 4, ... threads. Each measurement of that series is a step.
pub(super) const SCALED: [Preset; 4] =
    [Preset::UnsyncedPuts, Preset::Batches, Preset::SyncedPuts, Preset::Reads];
/// The steps get `seconds / TIME_PARTS`, which is 5 of the default 15 s.
const TIME_PARTS: u32 = 3;
/// A thread that waits for a sync needs no processor, so synced puts get more threads.
const SYNCED_THREADS_PER_PROCESSOR: usize = 4;
const SYNCED_THREADS_MIN: usize = 64;
/// A measurement ends early once its store has got `free space / FREE_PER_WRITTEN` bytes.
const FREE_PER_WRITTEN: u64 = 8;
/// The reads choose among `min(READ_KEYS_PER_SECOND * seconds, keys of the preset)` keys.
const READ_KEYS_PER_SECOND: u64 = 5000;
/// Recovery replays `min(UNFLUSHED_PER_SECOND * seconds, UNFLUSHED_MAX)` writes: 30,000 by default.
const UNFLUSHED_PER_SECOND: u64 = 2000;
const UNFLUSHED_MAX: u64 = 100_000;

pub(super) fn measure(bench: &mut Bench) -> Result<Measured> {
    let session = bench.session;
    let rounds = bench.settings.rounds;
    let reads = Preset::Reads.workload();
    let keys = reads.keys.min(READ_KEYS_PER_SECOND * bench.settings.seconds);

    let mut rows = put_loads();
    let mut steps = SCALED.map(|work| (work, step_loads(work, bench.processors, keys)));
    let step_count: usize = steps.iter().map(|(_, loads)| loads.len()).sum();
    let others = DiskTest::MEASUREMENTS + rows.len();
    session.expect(rounds as usize * (others + step_count) + 1);

    let part = Duration::from_secs(bench.settings.seconds) / rounds / TIME_PARTS;
    let row_time = part * (TIME_PARTS - 1) / others as u32;
    let step_time = part / step_count as u32;

    let mut filled = Store::create(session, &bench.options, reads.level, "reads")?;
    filled.preload(&Workload { keys, ..reads })?;
    for _ in 0..rounds {
        bench.disk.run(session, row_time)?;
        for of_level in rows.chunks_mut(PUTS.len()) {
            run_on_new_store(bench, of_level, row_time)?;
        }

        for (work, loads) in &mut steps {
            if *work == Preset::Reads {
                for load in loads {
                    session.announce(format!("reads, {}", text::threads(load.workload().threads)));
                    load.run(&filled, step_time, 1, u64::MAX)?;
                }
            } else {
                let is_shared = *work == Preset::SyncedPuts;
                for loads in loads.chunks_mut(if is_shared { usize::MAX } else { 1 }) {
                    run_on_new_store(bench, loads, step_time)?;
                }
            }
        }
    }
    filled.remove()?;

    // The other loads have large syncs, or replicas that compete for the disk.
    let mut syncs = SyncLog::default();
    for load in rows.iter().chain(steps.iter().flat_map(|(_, loads)| loads)) {
        if (load.workload().level, load.workload().value_bytes) == (Level::Disk, SMALL_VALUE) {
            syncs.merge(load.syncs());
        }
    }

    let disk = bench.disk.limit();
    Ok(Measured {
        syncs: syncs.summary(),
        rows: rows.iter().map(|load| Row::of(load, &disk, bench.processors, None)).collect(),
        scaling: conclude_steps(&steps, &disk, bench.processors),
        recovery: Some(measure_recovery(bench)?),
        disk,
    })
}

fn put_loads() -> Vec<Load> {
    let puts = Preset::SyncedPuts.workload();
    let of_level = |&level: &Level| {
        PUTS.map(|(threads, value_bytes)| {
            Load::new(Workload { level, threads, value_bytes, ..puts })
        })
    };
    Level::MEASURED.iter().flat_map(of_level).collect()
}

fn step_loads(work: Preset, processors: usize, read_keys: u64) -> Vec<Load> {
    let keys = if work == Preset::Reads { read_keys } else { 0 };
    let load = |threads| Load::new(Workload { threads, keys, ..work.workload() });
    thread_counts(work, processors).into_iter().map(load).collect()
}

/// Returns the powers of two below the highest number of threads, and that number.
fn thread_counts(work: Preset, processors: usize) -> Vec<usize> {
    let highest = match work {
        Preset::SyncedPuts => SYNCED_THREADS_MIN.max(SYNCED_THREADS_PER_PROCESSOR * processors),
        _ => processors,
    };
    let powers = (0..).map(|power| 1 << power).take_while(|threads| *threads < highest);
    powers.chain([highest]).collect()
}

/// Runs one round of each load on one new store.
fn run_on_new_store(bench: &Bench, loads: &mut [Load], time: Duration) -> Result<()> {
    let level = loads[0].workload().level;
    let written_max = bench.session.free_bytes() / FREE_PER_WRITTEN / loads.len() as u64;

    let store = Store::create(bench.session, &bench.options, level, "store")?;
    store.grow_wal()?;
    for load in loads {
        bench.session.announce(text::row_name(load.workload()));
        load.run(&store, time, 1, written_max)?;
    }
    store.remove()
}

fn conclude_steps(all: &[(Preset, Vec<Load>)], disk: &DiskLimit, processors: usize) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for (work, load) in
        all.iter().flat_map(|(work, loads)| loads.iter().map(move |load| (work, load)))
    {
        let alone = steps.iter().find(|step| step.work == *work).map(|step| &step.row);
        let row = Row { timeline: Vec::new(), ..Row::of(load, disk, processors, alone) };
        let speedup = alone.map_or(1.0, |one| row.keys_per_s / one.keys_per_s);
        steps.push(Step { work: *work, speedup, row });
    }
    steps
}

fn measure_recovery(bench: &Bench) -> Result<Recovery> {
    let unflushed = UNFLUSHED_MAX.min(UNFLUSHED_PER_SECOND * bench.settings.seconds);
    let args = RecoveryArgs {
        stored_mib: vec![1],
        unflushed: vec![unflushed],
        value_bytes: SMALL_VALUE as u64,
        rounds: bench.settings.rounds.into(),
        common: bench.common.clone(),
    };

    let facts = recovery::run(bench.session, &args)?.json();
    Ok(serde_json::from_value(facts["runs"][0].clone()).expect("every run has these fields"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_double_up_to_the_processors_and_beyond_for_synced_puts() {
        assert_eq!(thread_counts(Preset::Reads, 1), [1]);
        assert_eq!(thread_counts(Preset::Batches, 12), [1, 2, 4, 8, 12]);
        assert_eq!(thread_counts(Preset::SyncedPuts, 2), [1, 2, 4, 8, 16, 32, 64]);
        assert_eq!(thread_counts(Preset::SyncedPuts, 32).last(), Some(&128));
    }
}
