//! Helpers that the tests of several modules share.

use std::collections::BTreeMap;
use std::ops::Bound;

use strandline_disk::simulated::Random;

use crate::types::cursor::Cursor;
use crate::{Batch, Direction, Index, KeyspaceId, Range, Read, Result};

pub(crate) const KEYSPACE: KeyspaceId = KeyspaceId::DEFAULT;

/// The contents of one keyspace.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The full key, the index and the value of a cell.
pub(crate) type OwnedCell = (Vec<u8>, Index, Vec<u8>);

/// Returns a key. Those below 10,000 sort like their numbers.
pub(crate) fn key(number: u64) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

/// Returns a batch of one put.
pub(crate) fn batch(key: &[u8], value: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(KEYSPACE, key, value).unwrap();
    batch
}

/// Returns a range with any kind of bounds, in either direction.
pub(crate) fn random_range(random: &mut Random, key: fn(&mut Random) -> Vec<u8>) -> Range {
    let [start, end] = [(); 2].map(|()| match random.below(3) {
        0 => Bound::Unbounded,
        1 => Bound::Included(key(random)),
        _ => Bound::Excluded(key(random)),
    });
    let direction = if random.chance(500) { Direction::Forward } else { Direction::Backward };
    Range { start, end, direction }
}

/// Scans a range.
pub(crate) fn collect(
    read: &dyn Read,
    keyspace: KeyspaceId,
    range: &Range,
) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let pairs = read.range(keyspace, range.clone());
    pairs.map(|pair| pair.map(|(key, value)| (key, value.to_vec()))).collect()
}

/// Returns the result that a scan of `pairs` must have.
pub(crate) fn select(pairs: &Pairs, range: &Range) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut selected: Vec<_> = pairs.clone().into_iter().collect();
    selected.retain(|(key, _)| range.contains(key));
    if range.direction == Direction::Backward {
        selected.reverse();
    }
    selected
}

/// Returns the cells that `cursor` passes from one end to the other, in sort order.
pub(crate) fn walk(cursor: &mut dyn Cursor, direction: Direction) -> Vec<OwnedCell> {
    let is_forward = direction == Direction::Forward;
    if is_forward { cursor.first() } else { cursor.seek_before(&[0xff], Index(0)) }.unwrap();

    let mut cells = Vec::new();
    while let Some(cell) = cursor.cell() {
        cells.push((cell.key.to_vec(), cell.index, cursor.value().to_vec()));
        if is_forward { cursor.next() } else { cursor.prev() }.unwrap();
    }
    if !is_forward {
        cells.reverse();
    }
    cells
}
