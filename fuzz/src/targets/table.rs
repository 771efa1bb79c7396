//! Fuzzes reading a corrupt table file.
//!
//! An input is either the file itself, or the cells of a table and a corruption to apply. Lookups
//! and scans must return the written data or an error, and verification must detect any corruption.
//! If a table verifies, even a forged one, its lookups and scans must agree.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, SimulatedDisk};
use strandline_engine::fuzzing::{
    Cell, Move, Table, last_level_compression, table_name, write_table,
};
use strandline_engine::{Compression, Index, Result, inspect_table};

use crate::corruption::{Corruption, edit, replace};
use crate::{Choices, seal};

const DIR: &str = "/t";

/// The limit on cells per scan. A forged block can encode very many in a few bytes.
const STEPS_MAX: usize = 3000;

/// A cell's position in the sort order.
type SortKey = (Vec<u8>, Reverse<Index>);

/// The contents of a table, in the engine's order.
type Model = BTreeMap<SortKey, Option<Vec<u8>>>;

/// Runs the `table` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    let memory = SimulatedDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::clone(&memory) as _;
    disk.create_dir_all(Path::new(DIR)).expect("a disk without faults");
    if choices.once_in(4) {
        // The rest of the input is the file, with recomputed checksums if `is_sealed`.
        let is_sealed = choices.any::<bool>();
        let mut file = choices.rest().to_vec();
        if is_sealed {
            seal::table(&mut file);
        }

        // The file's name must match the table number in its header.
        let id = seal::word_at(&file, 16);
        replace(&memory, &path(id), &file);
        exercise(&disk, id, &mut Choices::new(&file));
        return;
    }
    let model = cells(&mut choices);
    let path = path(1);
    write(&disk, &model, &mut choices);
    let mut file = memory.visible_content(&path).expect("it was just written");
    let corruption = edit(&mut choices, &mut file, 256, seal::table);
    replace(&memory, &path, &file);
    let table = exercise(&disk, 1, &mut choices);

    // An edit with valid checksums can change the cells, so the model no longer applies.
    if corruption == Corruption::Forged {
        return;
    }
    let Some((table, is_valid)) = table else {
        assert_ne!(corruption, Corruption::None, "a good table opens");
        return;
    };
    assert_eq!(is_valid, corruption == Corruption::None, "verify gave the wrong result");
    compare(&table, &model, is_valid);
}

fn path(id: u64) -> std::path::PathBuf {
    Path::new(DIR).join(table_name(id))
}

fn cells(choices: &mut Choices<'_>) -> Model {
    let mut model = Model::new();

    // Each key starts with the four bytes of a keyspace number, and many share a longer prefix.
    let beginnings: [&[u8]; 4] =
        [b"\0\0\0\0", b"\0\0\0\0user:", b"\0\0\0\x01", b"\0\0\0\x01user:12345"];
    for _ in 0..=choices.below(48) {
        let mut key = choices.pick(&beginnings).to_vec();
        key.extend_from_slice(choices.bytes(6));
        if choices.once_in(32) {
            key.resize(key.len() + choices.below(5000), b'k');
        }
        let index = Index(u64::from(choices.any::<u8>()) + 1);
        let len = if choices.once_in(16) { choices.below(9000) } else { choices.below(40) };
        let byte = choices.any();
        let value = (!choices.once_in(4)).then(|| vec![byte; len]);
        model.insert((key, Reverse(index)), value);
    }
    model
}

fn write(disk: &Arc<dyn Disk>, model: &Model, choices: &mut Choices<'_>) {
    let cells: Vec<Cell> = model.iter().map(cell_of).collect();
    let block_size = choices.pick(&[64, 300, 4096]);
    let compression =
        choices.pick(&[Compression::None, Compression::Lz4, last_level_compression()]);

    // The bool chooses whether the table has a filter.
    let options = (block_size, compression, choices.any::<bool>());
    write_table(disk, Path::new(DIR), 1, &cells, options).expect("a disk without faults");
}

fn cell_of(((key, index), value): (&SortKey, &Option<Vec<u8>>)) -> Cell {
    Cell { key: key.clone(), index: index.0, value: value.clone() }
}

/// Exercises the table. If it opens, returns it and whether it verifies.
fn exercise(disk: &Arc<dyn Disk>, id: u64, choices: &mut Choices<'_>) -> Option<(Table, bool)> {
    let described = inspect_table(disk, &path(id));
    let table = Table::open(disk, Path::new(DIR), id).ok()?;
    assert!(described.is_ok_and(|text| !text.is_empty()), "inspect failed on a table that opens");
    let verified = table.verify();
    let forward = walk(&table, Move::First, Move::Next);
    let backward = walk(&table, Move::Last, Move::Previous);

    // These reads may return anything, but must not panic.
    for _ in 0..choices.below(16) {
        let (key, index) = (choices.bytes(12), Index(choices.below(300).try_into().unwrap_or(0)));
        let _ = table.get(key, index);
        let mut at = table.cursor();
        for to in [
            Move::Seek(key, index),
            Move::Previous,
            Move::Next,
            Move::SeekBefore(key, index),
            Move::Next,
        ] {
            let _ = at.go(to);
        }
    }
    let Ok(count) = verified else { return Some((table, false)) };
    let forward = forward.expect("a table that verifies can be read");
    let mut backward = backward.expect("a table that verifies can be read");
    if forward.len() < STEPS_MAX {
        backward.reverse();
        assert!(forward == backward, "forward and backward scans differ");
        assert_eq!(u64::try_from(forward.len()).ok(), Some(count));
    }
    for cell in &forward {
        let found = table.get(&cell.key, cell.index).expect("a table that verifies can be read");
        assert_eq!(found.as_ref(), Some(cell), "a cell is found");
    }
    Some((table, true))
}

fn walk(table: &Table, start: Move<'_>, step: Move<'_>) -> Result<Vec<Cell>> {
    let mut at = table.cursor();
    let mut cells = Vec::new();
    let mut next = at.go(start)?;
    while let Some(cell) = next
        && cells.len() < STEPS_MAX
    {
        cells.push(cell);
        next = at.go(step)?;
    }
    Ok(cells)
}

/// Checks that every successful read matches the model. Reads of a valid table must succeed.
fn compare(table: &Table, model: &Model, is_valid: bool) {
    let cells: Vec<Cell> = model.iter().map(cell_of).collect();
    match walk(table, Move::First, Move::Next) {
        Ok(found) => assert!(found == cells, "a scan returned the wrong cells"),
        Err(_) => assert!(!is_valid),
    }
    for (key, Reverse(index)) in model.keys() {
        // Read just before, at and after the index of each cell, and at the newest possible index.
        for at in [index.0 - 1, index.0, index.0 + 1, u64::MAX].map(Index) {
            let sort_key = (key.clone(), Reverse(at));
            let after = model.range(sort_key.clone()..).next().map(cell_of);
            let before = model.range(..sort_key).next_back().map(cell_of);

            let mut cursor = table.cursor();
            for (read, found, expected) in [
                ("a lookup", table.get(key, at), after.clone().filter(|cell| cell.key == *key)),
                ("a seek", cursor.go(Move::Seek(key, at)), after),
                ("a backward seek", cursor.go(Move::SeekBefore(key, at)), before),
            ] {
                match found {
                    Ok(found) => assert_eq!(found, expected, "{read}"),
                    Err(_) => assert!(!is_valid, "{read} failed"),
                }
            }
        }
    }
}
