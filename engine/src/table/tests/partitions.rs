//! Tests of tables whose filter and index do not stay in memory.
//!
//! Such a table reads its index in *partitions* of 64 blocks or more. It keeps only a *summary* in
//! memory, with which it finds and verifies them (see `metadata.rs`). A cache of size 0 forces
//! this.

use super::*;
use crate::table::cache::Quota;
use crate::table::format::footer::{FOOTER_LEN, Footer, HEADER_LEN, Header, encode_header};
use crate::table::format::{index, trailer};

/// Returns a table with a block for each of `count` cells.
fn sample(count: u64) -> (Model, TableMeta, Vec<u8>) {
    let model = numbered_cells(count);
    let options = TableOptions { block_size: 1, ..TableOptions::default() };
    let (meta, bytes) = encode(ID, &model, &options);
    (model, meta, bytes)
}

fn footer(bytes: &[u8]) -> Footer {
    // Version 5 is the format whose block index is divided into groups.
    Footer::decode(bytes, 0, Header { id: ID, version: 5 }).unwrap()
}

/// Converts a table to format version 1, in which all keys of the index follow all its entries.
fn downgrade(meta: &mut TableMeta, bytes: &mut Vec<u8>) {
    let footer = Footer { version: 1, ..footer(bytes) };
    let section = &mut bytes[footer.index.range().unwrap()];
    let joined = index::ungroup(section, footer.block_count as usize, 0).unwrap();
    section.copy_from_slice(&joined);
    trailer::reseal(bytes, ID, footer.index);

    bytes[..HEADER_LEN].copy_from_slice(&encode_header(Header { id: ID, version: 1 }));
    bytes.truncate(bytes.len() - FOOTER_LEN);
    bytes.extend(footer.encode());
    meta.checksum = crc32fast::hash(bytes);
}

#[test]
fn summaries_shrink_as_their_share_fills_and_both_layouts_stay_readable() {
    let (model, mut meta, mut bytes) = sample(1100);
    for is_old in [false, true] {
        if is_old {
            downgrade(&mut meta, &mut bytes);
        }
        let disk = disk_with(ID, &bytes);
        let pieces = open(&disk, &meta, 1 << 20).unwrap().pieces(b"", 900, u64::MAX).unwrap();

        let summaries = [0, 100 << 10, 128 << 10].map(|used| {
            let cache = BlockCache::new(1 << 20);
            // Use up the quotas for indexes and filters, and none, most or all of that for
            // summaries.
            let _taken = [
                (Quota::Indexes, 256 << 10),
                (Quota::Filters, 192 << 10),
                (Quota::Summaries, used),
            ]
            .map(|(share, bytes)| cache.blocks.pin(share, bytes).unwrap());
            let before = cache.blocks.reserved();

            let table = Table::open(&disk, Path::new(DIR), meta.clone(), cache.clone()).unwrap();
            assert!(!any_read_fails(&table, &model));
            assert_eq!(table.pieces(b"", 900, u64::MAX).unwrap(), pieces);
            let summary = cache.blocks.reserved() - before;

            drop(table);
            assert_eq!((cache.blocks.size(), cache.blocks.reserved()), (0, before));
            summary
        });
        assert!(summaries.is_sorted_by(|a, b| a > b) && summaries[2] < 80, "{summaries:?}");
    }
}

#[test]
fn a_partition_that_changes_after_opening_fails_its_lookups() {
    let (model, meta, bytes) = sample(300);
    let disk = disk_with(ID, &bytes);
    let file = disk.open(&path(ID), OpenMode::Write).unwrap();
    let table = open(&disk, &meta, 0).unwrap();

    for at in footer(&bytes).index.range().unwrap().step_by(101) {
        file.write_at(&[bytes[at] ^ 1], at as u64).unwrap();
        let fails = |cell: Cell<'_>| look_up(&table, &model, cell.key, cell.index).is_err();
        assert!(cells(&model).step_by(32).any(fails), "byte {at}");
        file.write_at(&bytes[at..=at], at as u64).unwrap();
    }
}

#[test]
fn groups_of_garbage_with_a_valid_checksum_do_not_panic() {
    let (model, meta, bytes) = sample(70);
    let extent = footer(&bytes).index;
    for at in extent.range().unwrap().step_by(sweep_stride(1, 5)) {
        let mut bytes = bytes.clone();
        bytes[at] ^= [0x01, 0x80][at % 2];
        trailer::reseal(&mut bytes, ID, extent);

        let disk = disk_with(ID, &bytes);
        for table in [0, 1 << 20].into_iter().flat_map(|size| open(&disk, &meta, size)) {
            for cell in cells(&model).step_by(11) {
                let _ = table.get(cell.key, cell.index);
            }
        }
    }
}
