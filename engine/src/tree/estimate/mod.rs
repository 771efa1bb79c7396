//! Estimates the size of a key range and the number of its keys, from samples.
//!
//! The counts of a table's properties would not do. A table mixes keyspaces whose pairs differ in
//! size and compression, and it does not know which of its cells have been replaced or deleted. The
//! estimates therefore read some blocks of each run and some leaves of each memtable, and look up
//! some of their keys. A range with fewer than that is read completely, so its count is exact.
//! The [`Memo`] answers repeated calls.
//!
//! A *cell* is one version of a key, a *run* is a sorted run of tables, and a *leaf* is a node of a
//! memtable with up to 128 cells. A *piece* is a block or a leaf.

mod memo;

use std::sync::Arc;

use super::view::{State, View};
use crate::table::{ReadMode, Table, pointer};
use crate::types::key::{Cell, CellKind, FullRange, common_prefix_len};
use crate::{Index, KeyspaceId, Range, Result};
pub(crate) use memo::Memo;
use memo::Quantity;

/// The most blocks or leaves that are read of one run or memtable, and the most keys that are
/// looked up for them.
const PIECES_MAX: usize = 32;
const LOOKUPS_MAX: usize = 1024;

/// The key and the index of a cell. The key is `shared` bytes of the previous one, and `suffix`.
struct PackedCell {
    shared: usize,
    suffix: Vec<u8>,
    index: Index,
}

impl PackedCell {
    /// Turns `key` from the previous key into this one. Repeating that changes nothing.
    fn unpack_onto(&self, key: &mut Vec<u8>) {
        key.truncate(self.shared);
        key.extend_from_slice(&self.suffix);
    }
}

impl View {
    /// Estimates the bytes that `range` occupies in tables, value files and memtables, including
    /// old versions and tombstones.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn estimate_size(&self, keyspace: KeyspaceId, range: &Range) -> Result<u64> {
        let state = self.state();
        state.check()?;
        let range = FullRange::new(keyspace, range);
        state.estimates.recall(self, Quantity::Size, &range, || self.sample_size(&range))
    }

    fn sample_size(&self, range: &FullRange) -> Result<f64> {
        let state = self.state();
        let mut size = 0.0;
        for memtable in state.memtables().filter(|memtable| !memtable.is_empty()) {
            let leaves = memtable.leaves_of(range);
            size += sum_of_sample(leaves.len(), PIECES_MAX, |number| {
                let mut len = 0;
                memtable.visit_leaf(leaves.start + number, range, |cell| len += len_of(&cell));
                Ok(len as f64)
            })?;
        }
        for run in state.version.runs() {
            let tables = overlapping(run, range);
            for (position, table) in tables.iter().enumerate() {
                let meta = table.meta();
                let is_within = (1..tables.len() - 1).contains(&position)
                    || range.contains(&meta.smallest) && range.contains(&meta.largest);
                size += if is_within {
                    meta.weight() as f64
                } else {
                    size_in_table(table, range, &state.estimates)?
                };
            }
        }
        Ok(size)
    }

    /// Estimates the number of keys in `range`.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn estimate_count(&self, keyspace: KeyspaceId, range: &Range) -> Result<u64> {
        let state = self.state();
        state.check()?;
        let range = FullRange::new(keyspace, range);
        state.estimates.recall(self, Quantity::Count, &range, || self.sample_count(&range))
    }

    fn sample_count(&self, range: &FullRange) -> Result<f64> {
        let state = State { mode: ReadMode::Background, ..self.state().clone() };
        let mut count = 0.0;
        for memtable in state.memtables() {
            let leaves = memtable.leaves_of(range);
            count += count_visible(&state, self.index(), leaves.len(), |number, visit| {
                memtable.visit_leaf(leaves.start + number, range, visit);
                Ok(())
            })?;
        }

        for run in state.version.runs() {
            // The blocks of all tables are numbered consecutively.
            let mut tables = Vec::new();
            let mut total = 0;
            for table in overlapping(run, range) {
                let blocks = table.blocks_of(range)?;
                total += blocks.len();
                tables.push((table, blocks.end, total));
            }

            count += count_visible(&state, self.index(), total, |number, visit| {
                // Find the table with block `number`, and count back from the end of its blocks.
                let (table, end, total) = tables[tables.partition_point(|one| one.2 <= number)];
                table.visit_block(end - (total - number), |cell| {
                    if table.has_in(range, cell.key) {
                        visit(cell);
                    }
                })
            })?;
        }
        Ok(count)
    }
}

fn overlapping<'a>(run: &'a [Arc<Table>], range: &FullRange) -> &'a [Arc<Table>] {
    let start = run.partition_point(|table| table.meta().largest < range.start);
    let end = run.partition_point(|table| table.meta().smallest < range.end);
    if range.start < range.end { &run[start..end] } else { &[] }
}

fn len_of(cell: &Cell<'_>) -> usize {
    cell.key.len() + cell.value.len()
}

/// Estimates the bytes of `range` in a table that it covers in part, including the large values
/// that its pointers refer to. The block index has the size of all blocks between the first and the
/// last.
fn size_in_table(table: &Table, range: &FullRange, memo: &Memo) -> Result<f64> {
    let blocks = table.blocks_of(range)?;
    if blocks.len() <= 2 {
        return blocks.map(|number| size_in_block(table, number, range)).sum();
    }

    let inner = blocks.start + 1..blocks.end - 1;
    let outer =
        size_in_block(table, blocks.start, range)? + size_in_block(table, inner.end, range)?;
    let pointed =
        if table.meta().pointed > 0 { pointed_by(table, inner.clone(), memo)? } else { 0 };
    Ok(outer + table.stored_len(inner)? as f64 + pointed as f64)
}

/// Like [`size_in_table`] for one block, which counts in proportion to its cells within `range`.
fn size_in_block(table: &Table, number: usize, range: &FullRange) -> Result<f64> {
    let mut total = 0;
    let mut inside = 0;
    let mut pointed = 0;
    table.visit_block(number, |cell| {
        total += len_of(&cell);
        if table.has_in(range, cell.key) {
            inside += len_of(&cell);
            pointed += pointer::pointed(&cell);
        }
    })?;

    let stored = table.stored_len(number..number + 1)?;
    Ok(stored as f64 * inside as f64 / total as f64 + pointed as f64)
}

/// Estimates the bytes of the large values that `blocks` point to.
///
/// This samples like [`sum_of_sample`], but the intervals are aligned to a power of two. Similar
/// ranges thus choose the same blocks, which the memo remembers.
fn pointed_by(table: &Table, blocks: std::ops::Range<usize>, memo: &Memo) -> Result<u64> {
    let stride = 1 << (blocks.len() / PIECES_MAX).max(1).ilog2();
    let mut sum = 0;
    for stratum in blocks.start / stride..blocks.end.div_ceil(stride) {
        let start = blocks.start.max(stratum * stride);
        let end = blocks.end.min((stratum + 1) * stride);
        let number = (stratum * stride + offset_in(stratum, stride)).clamp(start, end - 1);

        let pointed = memo.pointed(table, number, || {
            let mut pointed = 0;
            table.visit_block(number, |cell| pointed += pointer::pointed(&cell)).map(|()| pointed)
        })?;
        sum += pointed * (end - start) as u64;
    }
    Ok(sum)
}

/// Returns the offset of the sample in an interval of `len` numbers. A fixed one could coincide
/// with a periodic pattern in the keys.
fn offset_in(stratum: usize, len: usize) -> usize {
    crate::table::hash(&stratum.to_le_bytes()) as usize % len
}

/// Estimates how many cells in some blocks or leaves a reader at `at` sees. `read` visits the cells
/// of one of these `pieces`.
fn count_visible(
    state: &State,
    at: Index,
    pieces: usize,
    read: impl Fn(usize, &mut dyn FnMut(Cell<'_>)) -> Result<()>,
) -> Result<f64> {
    sum_of_sample(pieces, PIECES_MAX, |piece| {
        // Each key is kept without the prefix that it shares with the previous one, as in a block.
        // The whole keys of one block could take hundreds of MiB.
        let mut cells: Vec<PackedCell> = Vec::new();
        let mut key = Vec::new();
        read(piece, &mut |cell| {
            if cell.kind != CellKind::Delete && cell.index <= at {
                let shared = common_prefix_len(&key, cell.key);
                let packed =
                    PackedCell { shared, suffix: cell.key[shared..].to_vec(), index: cell.index };
                packed.unpack_onto(&mut key);
                cells.push(packed);
            }
        })?;

        let mut unpacked = 0;
        sum_of_sample(cells.len(), LOOKUPS_MAX / pieces.min(PIECES_MAX), |number| {
            for cell in &cells[unpacked..=number] {
                cell.unpack_onto(&mut key);
            }
            unpacked = number;

            // A cell counts only if it is the newest version of its key and is not deleted, so no
            // key is counted in two runs.
            let newest =
                state.newest(&key, at)?.filter(|newest| newest.index == cells[number].index);
            Ok(f64::from(u8::from(state.visible_len(&key, newest)?.is_some())))
        })
    })
}

/// Estimates the sum of `measure` over `0..count`, from at most `samples` calls in ascending order.
///
/// This is stratified sampling: the numbers are divided into equal intervals, and one number stands
/// for each interval. The first and the last number are always measured and stand only for
/// themselves, because a key range may cover their blocks only in part.
fn sum_of_sample(
    count: usize,
    samples: usize,
    mut measure: impl FnMut(usize) -> Result<f64>,
) -> Result<f64> {
    if count <= samples {
        return (0..count).map(measure).sum();
    }

    let mut sum = measure(0)?;
    let start = |stratum: usize| 1 + stratum * (count - 2) / (samples - 2);
    for stratum in 0..samples - 2 {
        let len = start(stratum + 1) - start(stratum);
        sum += len as f64 * measure(start(stratum) + offset_in(stratum, len))?;
    }
    Ok(sum + measure(count - 1)?)
}
