//! Looks up a key in several tables, and counts how the filters and the block cache did.
//!
//! `Version::get` calls it for a key that is in no memtable, with the candidate tables newest
//! first.
//!
//! A lookup hashes its key once for all tables. It collects its counts on the stack and adds them
//! to the store's counters at the end. A read [without waiting](crate::View::without_waiting) that
//! has to be repeated is therefore counted once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use super::format::filter;
use super::{ReadMode, Table};
use crate::stats::ReadStats;
use crate::types::key::Found;
use crate::{Index, Result};

/// The search for one key.
#[derive(Debug)]
pub(super) struct Lookup<'a> {
    pub(super) full_key: &'a [u8],
    pub(super) hash: u64,
    /// Newer cells are ignored.
    pub(super) at: Index,
    pub(super) mode: ReadMode,
    pub(super) counts: ReadStats,
}

impl<'a> Lookup<'a> {
    pub(super) fn new(full_key: &'a [u8], at: Index, mode: ReadMode) -> Self {
        Self { full_key, hash: filter::hash(full_key), at, mode, counts: ReadStats::default() }
    }
}

/// Tracks whether the lookups in a table usually find their keys, as they do in the last level. If
/// so, a lookup skips the filter unless its page is cached, because reading that page would only
/// add a disk read.
///
/// The score rises by 1 for a key that is found, and falls by 4 for one that is not. It stays
/// between 0 and 16, and successes count as usual above 4. Races between threads may lose an
/// update.
#[derive(Debug, Default)]
pub(super) struct Successes(AtomicU8);

impl Successes {
    const SCORE_MAX: u8 = 16;
    /// A failure weighs more than a success. A filter that rejects a key saves two reads, and its
    /// page then serves many other keys.
    const FAILURE_WEIGHT: u8 = 4;

    pub(super) fn are_usual(&self) -> bool {
        self.0.load(Ordering::Relaxed) > Self::FAILURE_WEIGHT
    }

    pub(super) fn record(&self, is_found: bool) {
        let old = self.0.load(Ordering::Relaxed);
        let new = if is_found { old + 1 } else { old.saturating_sub(Self::FAILURE_WEIGHT) };

        // Skipping the redundant store keeps the cache line shared between cores.
        if new != old && new <= Self::SCORE_MAX {
            self.0.store(new, Ordering::Relaxed);
        }
    }
}

/// Returns the newest cell of `full_key` at or below `at` in the first of `tables` that has one.
/// The tables must belong to one store.
///
/// # Errors
///
/// If a table is corrupt or cannot be read.
pub(crate) fn look_up<'t>(
    tables: impl IntoIterator<Item = &'t Arc<Table>>,
    full_key: &[u8],
    at: Index,
    mode: ReadMode,
) -> Result<Option<Found>> {
    let mut lookup = Lookup::new(full_key, at, mode);
    let mut last = None;
    let mut found = None;
    for table in tables {
        last = Some(table);
        found = table.search(&mut lookup)?;
        if found.is_some() {
            break;
        }
    }

    if let Some(table) = last {
        table.count(&lookup.counts, mode);
    }
    Ok(found)
}
