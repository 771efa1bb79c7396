//! Checks how a cursor that bypasses the cache reads its file.
//!
//! Compactions use such cursors. They read ever larger pieces of the file while they move
//! sequentially (see `table/window.rs`).

use super::*;

/// Returns a disk with a table of 1,000 blocks, and that table.
fn table_of_many_blocks() -> (Arc<SimulatedDisk>, Arc<Table>) {
    let disk = empty_disk();
    let options = TableOptions { compression: Compression::None, ..TableOptions::default() };
    let cell = |number| {
        let place = (crate::testing::key(number), Reverse(Index(1)));
        (place, (CellKind::Put, vec![7; 3000]))
    };
    let meta = write(create(&disk, ID, &options).unwrap(), &(0..1000).map(cell).collect()).unwrap();
    let table = open(&(disk.mount() as _), &meta, 1 << 20).unwrap();
    (disk, table)
}

fn count_cells(mut cursor: TableCursor) -> Result<usize> {
    let mut count = 0;
    cursor.first()?;
    while cursor.cell().is_some() {
        count += 1;
        cursor.next()?;
    }
    Ok(count)
}

#[test]
fn a_whole_table_is_read_in_large_pieces_and_a_sample_is_not() {
    let (disk, table) = table_of_many_blocks();
    let before = disk.counters();
    assert_eq!(count_cells(table.cursor(ReadMode::Uncached)).unwrap(), 1000);
    assert!(disk.counters().reads - before.reads <= 32);

    let before = disk.counters();
    let mut cursor = table.cursor(ReadMode::Uncached);
    for block in (0..1000).step_by(100) {
        cursor.enter_first_of(block).unwrap();
    }
    assert!(disk.counters().bytes_read - before.bytes_read <= 10 * 4096);
}

#[test]
fn an_unreadable_block_fails_only_a_cursor_that_needs_it() {
    let (disk, table) = table_of_many_blocks();
    let block = table.block_entry(500, ReadMode::Cached).unwrap().extent;
    disk.make_unreadable(&path(ID), block.offset + block.len / 2);

    let mut cursor = table.cursor(ReadMode::Uncached);
    // Skip the bad block and its neighbours, as a compaction does if a range deletion hides them.
    cursor.pass_over(std::iter::once(499..502).collect());
    assert_eq!(count_cells(cursor).unwrap(), 997);
    assert!(count_cells(table.cursor(ReadMode::Uncached)).is_err());
}
