//! Checks that long keys do not make the block index, which is handled as a whole, grow with the
//! data.

use super::*;
use crate::KEY_LEN_MAX;
use crate::types::key::KEYSPACE_LEN;

/// Returns a full key with a user's key of `len` bytes. Only the digits of `number` vary, which
/// start at `at`.
fn key(number: u64, at: usize, len: usize) -> Vec<u8> {
    let mut key = vec![b'x'; KEYSPACE_LEN + len];
    key[KEYSPACE_LEN + at..][..8].copy_from_slice(format!("{number:08}").as_bytes());
    key
}

/// Regression: each block held one key, which the block index repeated.
#[test]
fn the_block_index_is_small_wherever_long_keys_differ() {
    const COUNT: u64 = 100;

    for len in [2000, 8000, KEY_LEN_MAX] {
        for at in [0, len / 2, len - 8] {
            let place = |number| (key(number, at, len), Reverse(Index(1)));
            let cell = |number| (place(number), (CellKind::Put, vec![7; 1500]));
            let model: Model = (0..COUNT).map(cell).collect();
            let options = TableOptions { compression: Compression::None, ..Default::default() };
            let disk = empty_disk();
            let mut writer = create(&disk, ID, &options).unwrap();
            for cell in cells(&model) {
                writer.add(cell).unwrap();
            }
            let meta = writer.finish().unwrap();

            // The properties have two whole keys, and the last separator is a third.
            let table = open(&(disk as _), &meta, 64 << 20).unwrap();
            let metadata_len = table.metadata_range().len();
            assert!(
                metadata_len < 3 * len + meta.size as usize / 14,
                "{len} at {at}: {metadata_len}"
            );

            // The common prefix is not repeated at every fourth cell.
            let distinct_len = COUNT as usize * (len - at + 1600);
            assert!(table.metadata_range().start < at + 2 * distinct_len, "{len} at {at}");
            assert!(!any_read_fails(&table, &model));
        }
    }
}

#[test]
fn under_a_budget_a_table_is_full_before_its_block_index_is_large() {
    let options = TableOptions { keys_max: 64 << 10, ..TableOptions::default() };
    let disk = empty_disk();
    let mut writer = create(&disk, ID, &options).unwrap();

    // The blocks compress to almost nothing, so the size of the file would not end the table.
    let value = vec![0; 100 << 10];
    let count = (0..400).position(|number| {
        let key = key(number, 7992, 8000);
        writer
            .add(Cell { key: &key, index: Index(1), kind: CellKind::Put, value: &value })
            .unwrap();
        writer.has_all_keys()
    });
    assert!(count.is_some());
    assert!(writer.size_estimate() < 3 << 20);
}
