//! The rows about a store as a whole: opening, closing, compactions, checkpoints and backups.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::bench::Bench;
use super::calls::{Calls, Chore};
use crate::workloads::check;

/// The puts between two checkpoints or backups.
const CHANGES: u64 = 100;

pub(super) fn open_new(bench: &Bench<'_>) -> Result<f64> {
    bench.trials(|_| Ok(bench.time(|| bench.empty())?.0))
}

/// Returns the directory of a filled store that is closed.
fn closed(bench: &Bench<'_>) -> Result<PathBuf> {
    let dir = bench.new_dir();
    bench.filled_in(&dir, bench.setup)?;
    Ok(dir)
}

/// Opens a filled store, and reads one key, because a store may postpone work until then.
fn open_and_read(bench: &Bench<'_>, dir: &Path) -> Result<Box<dyn Calls>> {
    let store = bench.open(dir)?;
    bench.verify(&*store, 0..1)?;
    Ok(store)
}

pub(super) fn reopen(bench: &Bench<'_>) -> Result<f64> {
    let dir = closed(bench)?;
    bench.trials(|_| Ok(bench.time(|| open_and_read(bench, &dir))?.0))
}

pub(super) fn close_idle(bench: &Bench<'_>) -> Result<f64> {
    let dir = closed(bench)?;
    bench.trials(|_| {
        let store = open_and_read(bench, &dir)?;
        let close = || {
            drop(store);
            Ok(())
        };
        Ok(bench.time(close)?.0)
    })
}

/// One store flushes when it closes, and another replays its log when it opens, so both are timed.
pub(super) fn close_and_reopen(bench: &Bench<'_>) -> Result<f64> {
    bench.trials(|_| {
        let dir = bench.new_dir();
        let store = bench.filled_in(&dir, bench.setup)?;
        let (seconds, store) = bench.time(|| {
            drop(store);
            open_and_read(bench, &dir)
        })?;
        check(store.count()? == bench.data.pairs, "closing has lost keys")?;
        Ok(seconds)
    })
}

/// Makes one long call after a tenth of the pairs was overwritten. Returns pairs per second.
pub(super) fn rewrite(bench: &Bench<'_>, chore: Chore) -> Result<f64> {
    let store = bench.filled()?;
    bench.write(&*store, (0..bench.data.pairs).step_by(10))?;
    let (seconds, ()) = bench.time(|| store.run(chore))?;
    check(store.count()? == bench.data.pairs, "keys were lost")?;
    Ok(bench.in_pairs(1.0 / seconds))
}

pub(super) fn short_chore(bench: &Bench<'_>, chore: Chore) -> Result<f64> {
    let store = bench.filled()?;
    bench.repeat(|_| store.run(chore))
}

/// Puts some new keys, and returns the number of all keys.
fn change(bench: &Bench<'_>, store: &dyn Calls, trial: u64) -> Result<u64> {
    let end = bench.data.pairs + CHANGES * (trial + 1);
    for number in end - CHANGES..end {
        store.put(&bench.data.key(number), bench.data.value(number))?;
    }
    Ok(end)
}

fn check_copy(bench: &Bench<'_>, dir: &Path, pairs: u64) -> Result<()> {
    check(bench.open(dir)?.count()? == pairs, "a copy of the store has the wrong number of keys")
}

pub(super) fn checkpoint(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.filled()?;
    bench.trials(|trial| {
        let dir = bench.new_dir();
        let pairs = change(bench, &*store, trial)?;
        let (seconds, ()) = bench.time(|| store.checkpoint(&dir))?;
        check_copy(bench, &dir, pairs)?;
        Ok(seconds)
    })
}

/// Returns pairs per second.
pub(super) fn salvage(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let dir = bench.new_dir();
    let (seconds, ()) = bench.time(|| store.salvage(&dir))?;
    check_copy(bench, &dir, bench.data.pairs)?;
    Ok(bench.in_pairs(1.0 / seconds))
}

/// Restores the latest backup, checks it, and returns the seconds of the restore.
fn check_backup(bench: &Bench<'_>, backups: &Path, pairs: u64) -> Result<f64> {
    let dir = bench.new_dir();
    let (seconds, ()) = bench.time(|| (bench.opener.restore)(backups, &dir))?;
    check_copy(bench, &dir, pairs)?;
    std::fs::remove_dir_all(dir)?;
    Ok(seconds)
}

pub(super) fn full_backup(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    bench.trials(|_| {
        let backups = bench.new_dir();
        let (seconds, ()) = bench.time(|| store.back_up(&backups))?;
        check_backup(bench, &backups, bench.data.pairs)?;
        Ok(seconds)
    })
}

pub(super) fn restore(bench: &Bench<'_>) -> Result<f64> {
    let backups = bench.new_dir();
    bench.loaded()?.back_up(&backups)?;
    bench.trials(|_| check_backup(bench, &backups, bench.data.pairs))
}

pub(super) fn incremental_backup(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.filled()?;
    let backups = bench.new_dir();
    store.back_up(&backups)?;

    let mut pairs = 0;
    let rate = bench.trials(|trial| {
        pairs = change(bench, &*store, trial)?;
        Ok(bench.time(|| store.back_up(&backups))?.0)
    })?;
    check_backup(bench, &backups, pairs)?;
    Ok(rate)
}
