//! Tests of whole table files, and their fixtures.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_disk::{Disk, OpenMode};
use strandline_wal::Error as WalError;

use super::{
    BlockCache, Compression, ReadMode, Table, TableCursor, TableId, TableMeta, TableOptions,
    TableWriter, file_name, inspect,
};
use crate::testing::{restart, seeds, sweep_stride};
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind};
use crate::{Error, Index, Result};

mod corruption;
mod crash;
mod golden;
mod long_keys;
mod model;
mod partitions;
mod window;

const DIR: &str = "/t";
const ID: TableId = TableId(5);

/// The full key and the index of a cell, which sort as they do in a table.
type Place = (Vec<u8>, Reverse<Index>);

/// Cells in sort order.
type Model = BTreeMap<Place, (CellKind, Vec<u8>)>;

/// Returns each compression that this build has.
fn compressions() -> Vec<Compression> {
    let zstd = cfg!(feature = "zstd").then_some(Compression::Zstd);
    [Compression::None, Compression::Lz4].into_iter().chain(zstd).collect()
}

fn cells(model: &Model) -> impl DoubleEndedIterator<Item = Cell<'_>> {
    model.iter().map(|((key, index), (kind, value))| Cell {
        key,
        index: index.0,
        kind: *kind,
        value,
    })
}

/// Returns `count` small cells with one version each.
fn numbered_cells(count: u64) -> Model {
    let place = |number| (format!("\0\0\0\x01k{}", number * 7).into(), Reverse(Index(number)));
    (1..=count).map(|number| (place(number), (CellKind::Put, b"v".to_vec()))).collect()
}

fn random_key(random: &mut Random) -> Vec<u8> {
    let len = match random.below(40) {
        0 => random.index(3_000),
        1 => 0,
        _ => random.index(12),
    };
    let mut key = b"\0\0\0\x01user".to_vec();
    key.extend((0..len).map(|_| b"ab\xff"[random.index(3)]));
    key
}

fn random_value(random: &mut Random) -> Vec<u8> {
    let len = match random.below(30) {
        0 => random.index(20_000),
        1..5 => 0,
        _ => random.index(100),
    };
    // Half of the values are incompressible.
    let letters = if random.chance(500) { 256 } else { 3 };
    (0..len).map(|_| random.below(letters) as u8).collect()
}

/// Returns at least `count` cells with long common prefixes, several versions, tombstones,
/// pointers, long keys and values of up to several blocks.
fn random_model(random: &mut Random, count: usize) -> Model {
    let mut model = Model::new();
    while model.len() < count {
        let key = random_key(random);
        let versions_max = if random.chance(50) { 200 } else { 3 };
        for _ in 0..=random.below(versions_max) {
            let index =
                if random.chance(20) { u64::MAX - random.below(3) } else { random.below(1_000) };
            let cell = match random.below(10) {
                0..3 => (CellKind::Delete, Vec::new()),
                3 => (CellKind::Pointer, vec![7; 24]),
                _ => (CellKind::Put, random_value(random)),
            };
            model.insert((key.clone(), Reverse(Index(index))), cell);
        }
    }
    model
}

fn path(id: TableId) -> PathBuf {
    Path::new(DIR).join(file_name(id))
}

/// Returns a disk with only the directory [`DIR`].
fn empty_disk() -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(1);
    disk.create_dir_all(Path::new(DIR)).unwrap();
    disk
}

/// Returns a disk on which table `id` has these bytes.
fn disk_with(id: TableId, bytes: &[u8]) -> Arc<dyn Disk> {
    let disk = empty_disk();
    disk.open(&path(id), OpenMode::Create).unwrap().write_at(bytes, 0).unwrap();
    disk
}

fn create(disk: &SimulatedDisk, id: TableId, options: &TableOptions) -> Result<TableWriter> {
    TableWriter::create(&(disk.mount() as _), Path::new(DIR), id, options)
}

/// Adds the cells of `model` and finishes the table.
fn write(mut writer: TableWriter, model: &Model) -> Result<TableMeta> {
    for cell in cells(model) {
        writer.add(cell)?;
    }
    let estimate = writer.size_estimate();
    let meta = writer.finish()?;
    assert!(estimate.abs_diff(meta.size) < 8_000 + meta.size / 4, "{estimate} for {}", meta.size);
    Ok(meta)
}

/// Returns the metadata and the bytes of a table.
fn encode(id: TableId, model: &Model, options: &TableOptions) -> (TableMeta, Vec<u8>) {
    let disk = empty_disk();
    let meta = write(create(&disk, id, options).unwrap(), model).unwrap();
    (meta, disk.visible_content(&path(id)).unwrap())
}

fn open(disk: &Arc<dyn Disk>, meta: &TableMeta, cache_size: usize) -> Result<Arc<Table>> {
    Table::open(disk, Path::new(DIR), meta.clone(), BlockCache::new(cache_size))
}

/// Asserts that a lookup of `key` at `at` agrees with the model, unless it fails.
fn look_up(table: &Table, model: &Model, key: &[u8], at: Index) -> Result<()> {
    let found = table.get(key, at)?.map(|found| (found.index, (found.kind, found.value.to_vec())));
    let next = model.range((key.to_vec(), Reverse(at))..).next();
    let expected = next.filter(|((other, _), _)| other == key);
    let expected = expected.map(|((_, index), cell)| (index.0, cell.clone()));
    assert_eq!(found, expected, "key {} at {at}", key.escape_ascii());
    Ok(())
}

/// Verifies the table, looks up each cell and a key next to it, and scans in both directions.
/// Returns whether any read failed. A wrong result fails the test.
fn any_read_fails(table: &Arc<Table>, model: &Model) -> bool {
    let verified = table.verify().map(|count| assert_eq!(count, model.len() as u64));
    let mut has_failed = verified.is_err();
    for Cell { key, index, .. } in cells(model) {
        has_failed |= look_up(table, model, key, index).is_err();
        has_failed |= look_up(table, model, &[key, b"+"].concat(), index).is_err();
    }

    let mut cursor = table.cursor(ReadMode::Cached);
    let mut scan = |is_forward: bool| -> Result<()> {
        let mut rest = cells(model);
        let mut moved = if is_forward { cursor.first() } else { cursor.last() };
        while moved.is_ok() {
            let expected = if is_forward { rest.next() } else { rest.next_back() };
            assert_eq!(cursor.cell(), expected);
            if expected.is_none() {
                break;
            }
            moved = if is_forward { cursor.next() } else { cursor.prev() };
        }
        assert!(cursor.cell().is_none(), "an error invalidates the cursor");
        moved
    };
    has_failed | scan(true).is_err() | scan(false).is_err()
}
