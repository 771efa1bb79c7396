//! Estimates the *dead bytes* of each table: the bytes of large values in older tables that its
//! cells overwrite or delete. Compacting the table downward would free them.
//!
//! Tombstone counts miss the case in which a few deletions or overwrites free most of the space,
//! because the values that they replace are large. The manifest cannot know what a cell replaces,
//! so this module samples a table's cells and looks up their older versions. That happens once for
//! each table and level, when no other compaction of tables is due. A store with a limit on the rate
//! of compaction does not wait for that, because the sum decides whether the limit gives way.
//!
//! The scheduler passes the estimates to `picker::pick_dead_bytes`, which compacts a table if that
//! frees enough.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::manifest::version::Version;
use crate::table::pointer::{value_len, weight};
use crate::table::{ReadMode, Table, TableId};
use crate::types::cursor::Cursor;
use crate::types::key::{CellKind, Found};
use crate::{Index, Result};

/// Shorter inline values are left to the rule that counts tombstones.
const INLINE_LEN_MIN: usize = 1 << 10;

/// The maximum number of blocks sampled in a table.
const BLOCKS_MAX: usize = 64;

/// The maximum number of tombstones, and of other cells, looked up per block.
const LOOKUPS_PER_BLOCK: usize = 4;

/// Returns the bytes that dropping `cell` would free if it has a large value, and otherwise 0.
pub(crate) fn large_value_bytes(key: &[u8], cell: &Found) -> u64 {
    let len = match cell.kind {
        CellKind::Pointer => value_len(&cell.value),
        _ => Some(cell.value.len()).filter(|len| *len >= INLINE_LEN_MIN),
    };
    len.map_or(0, |len| weight(key, len))
}

/// The estimates for the tables of the current version, by level and table.
#[derive(Default)]
pub(crate) struct DeadBytes(BTreeMap<(usize, TableId), u64>);

impl DeadBytes {
    /// Estimates one table that has no estimate yet. Returns false if there is none.
    pub(crate) fn estimate_next(&mut self, version: &Version) -> bool {
        // The map is rebuilt, which drops the estimates of tables that have moved or are gone.
        let mut known = std::mem::take(&mut self.0);
        let mut has_estimated = false;
        for (level, tables) in version.levels.iter().enumerate() {
            let has_older = level == 0 || version.bytes[level + 1..].iter().any(|bytes| *bytes > 0);
            for table in tables.iter() {
                let key = (level, table.meta().id);
                // Without value files, only tables with tombstones are sampled.
                let may_free = table.meta().tombstones > 0 || !version.values.all().is_empty();
                if let Some(bytes) = known.remove(&key) {
                    self.0.insert(key, bytes);
                } else if has_older && may_free && !has_estimated {
                    // A failed read counts as 0. The table itself records any corruption.
                    self.0.insert(key, estimate(version, level, table).unwrap_or(0));
                    has_estimated = true;
                }
            }
        }
        has_estimated
    }

    /// Returns the sum of the estimates for the tables of `version`, without their trimmed parts.
    pub(crate) fn total(&self, version: &Version) -> u64 {
        let mut total = 0;
        for (level, tables) in version.levels.iter().enumerate() {
            for meta in tables.iter().map(|table| table.meta()) {
                let dead = u128::from(self.get(level, meta.id)) * u128::from(meta.live_size());
                total += dead / u128::from(meta.size.max(1));
            }
        }
        u64::try_from(total).unwrap_or(u64::MAX)
    }

    /// Returns the estimate for a table, or 0 if there is none.
    pub(crate) fn get(&self, level: usize, id: TableId) -> u64 {
        self.0.get(&(level, id)).copied().unwrap_or(0)
    }
}

/// Estimates the bytes of large values in older tables that the cells of `table` replace.
///
/// It reads up to 64 evenly spaced blocks. In each it looks up the older versions of up to 4
/// tombstones and 4 other cells. The results are scaled up to the block, and then to the table.
fn estimate(version: &Version, level: usize, table: &Arc<Table>) -> Result<u64> {
    let blocks = table.block_count();
    let stride = blocks.div_ceil(BLOCKS_MAX);
    let mut cursor = table.cursor(ReadMode::Uncached);
    let mut dead = 0;
    let mut sampled = 0;

    for block in (0..blocks).step_by(stride) {
        let mut tombstones = Vec::new();
        let mut others = Vec::new();
        cursor.enter_first_of(block)?;
        while let Some(cell) = cursor.cell()
            && cursor.block() == Some(block)
        {
            let keys = if cell.kind == CellKind::Delete { &mut tombstones } else { &mut others };
            keys.push(cell.key.to_vec());
            cursor.next()?;
        }
        for keys in [tombstones, others].iter().filter(|keys| !keys.is_empty()) {
            let chosen = keys.iter().step_by(keys.len().div_ceil(LOOKUPS_PER_BLOCK));
            let count = chosen.len() as u64;
            let mut sum = 0;
            for key in chosen {
                let older = older_version(version, level, table, key)?;
                sum += older.map_or(0, |older| large_value_bytes(key, &older));
            }
            dead += sum * keys.len() as u64 / count;
        }
        sampled += 1;
    }
    Ok(dead.saturating_mul(blocks as u64) / sampled)
}

/// Returns the newest version of `key` in the tables that are older than `table`.
fn older_version(
    version: &Version,
    level: usize,
    table: &Table,
    key: &[u8],
) -> Result<Option<Found>> {
    if level == 0 {
        let before = Index(table.meta().index_min.0.saturating_sub(1));
        return version.get(key, before, ReadMode::Background);
    }
    let below = version.sorted_tables_for(key, level + 1);
    below.map(|table| table.get(key, Index::NEWEST)).find_map(Result::transpose).transpose()
}
