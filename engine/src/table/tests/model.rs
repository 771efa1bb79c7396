//! Checks that a table behaves like a `BTreeMap` with the same cells.
//!
//! Random cells are written with random options, and random lookups and cursor moves are compared
//! with the map. `STRANDLINE_SEED` replays one seed.

use strandline_disk::RealDisk;

use super::*;

/// Returns the position of a cell, or one that is probably between two cells.
fn random_place(random: &mut Random, places: &[&Place]) -> Place {
    let (key, index) = places[random.index(places.len())].clone();
    let key = if random.chance(500) { key } else { random_key(random) };
    (key, Reverse([index.0, Index(random.below(1_010)), Index(u64::MAX)][random.index(3)]))
}

/// Moves a cursor at random, and compares it with a position in the list of cells.
fn check_moves(mut cursor: TableCursor, model: &Model, random: &mut Random) {
    let places: Vec<_> = model.keys().collect();
    let cells: Vec<_> = cells(model).collect();
    let mut at: Option<usize> = None;
    cursor.next().unwrap();
    assert!(cursor.cell().is_none(), "a new cursor is invalid and stays so");

    for _ in 0..3_000 {
        let place = random_place(random, &places);
        let after = places.partition_point(|other| **other < place);
        let (moved, expected) = match random.below(64) {
            0..4 => (cursor.seek(&place.0, place.1.0), Some(after)),
            4..8 => (cursor.seek_before(&place.0, place.1.0), after.checked_sub(1)),
            8 => (cursor.first(), Some(0)),
            9 => (cursor.last(), Some(cells.len() - 1)),
            10..37 => (cursor.next(), at.map(|at| at + 1)),
            _ => (cursor.prev(), at.and_then(|at| at.checked_sub(1))),
        };
        moved.unwrap();

        at = expected.filter(|at| *at < cells.len());
        assert_eq!(cursor.cell(), at.map(|at| cells[at]));
        assert!(at.is_none_or(|at| cursor.value() == cells[at].value));
    }
}

#[test]
fn lookups_scans_and_cursors_agree_with_a_map() {
    for seed in seeds(1..41).step_by(sweep_stride(1, 3)) {
        let random = &mut Random::new(seed);
        let options = TableOptions {
            block_size: [1, 64, 512, 4096][random.index(4)],
            compression: compressions()[random.index(compressions().len())],
            filters: random.chance(750),
            ..TableOptions::default()
        };
        let count = 1 + random.index(1_000);
        let model = random_model(random, count);
        println!("STRANDLINE_SEED={seed}: {} cells, {options:?}", model.len());

        let (meta, bytes) = encode(ID, &model, &options);
        let cache_size = [0, 10_000, 10 << 20][random.index(3)];
        let table = open(&disk_with(ID, &bytes), &meta, cache_size).unwrap();
        assert!(!any_read_fails(&table, &model));

        let places: Vec<_> = model.keys().collect();
        for _ in 0..2_000 {
            let (key, Reverse(at)) = random_place(random, &places);
            look_up(&table, &model, &key, at).unwrap();
        }
        let mode = if seed % 2 == 0 { ReadMode::Cached } else { ReadMode::Uncached };
        check_moves(table.cursor(mode), &model, random);
    }
}

#[test]
fn truncating_a_table_changes_no_value_and_fails_later_reads() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    let model = random_model(&mut Random::new(2), 2_000);
    for (id, compression) in [(TableId(1), Compression::None), (TableId(2), Compression::Lz4)] {
        let options = TableOptions { compression, ..TableOptions::default() };
        let meta = write(TableWriter::create(&disk, dir.path(), id, &options).unwrap(), &model);
        let table = Table::open(&disk, dir.path(), meta.unwrap(), BlockCache::new(0)).unwrap();
        table.verify().unwrap();
        let get = |cell: Cell<'_>| table.get(cell.key, cell.index);
        let values: Vec<_> = cells(&model).map(|cell| get(cell).unwrap().unwrap().value).collect();

        // Creating the file again truncates it. Values that were read before must not depend on it.
        std::fs::File::create(table.path()).unwrap();
        assert!(cells(&model).all(|cell| get(cell).is_err()));
        assert!(values.iter().eq(cells(&model).map(|cell| cell.value)));
        assert!(inspect(&disk, table.path()).is_err());
    }
}

#[test]
#[should_panic(expected = "ascending")]
fn cells_out_of_order_are_refused() {
    let mut writer = create(&empty_disk(), ID, &TableOptions::default()).unwrap();
    let cell = Cell { key: b"key", index: Index(4), kind: CellKind::Put, value: b"" };
    writer.add(cell).unwrap();
    writer.add(Cell { index: Index(5), ..cell }).unwrap();
}
