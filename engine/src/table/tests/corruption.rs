//! Checks that reads of a corrupt table return either the written data or an error.
//!
//! A small table with several blocks is corrupted at every byte, truncated at every length, and has
//! its blocks swapped or its file renamed. Every possible read is then tried.

use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, OpenMode};

use super::model::{Model, Random, disk_with, empty_disk, write};
use crate::table::format::footer::HEADER_LEN;
use crate::table::format::trailer::{Extent, TRAILER_LEN};
use crate::table::{
    BlockCache, Compression, ReadMode, Table, TableId, TableMeta, TableOptions, file_name, inspect,
};
use crate::tree::tests::sweep_stride;
use crate::types::cursor::Cursor;
use crate::types::key::CellKind;
use crate::{Error, Index, Result};

fn path() -> std::path::PathBuf {
    Path::new("/t").join(file_name(TableId(5)))
}

fn small_table(options: &TableOptions) -> (Model, TableMeta, Vec<u8>) {
    let mut model = Model::new();
    let mut random = Random::new(3);
    for key in 0..12_u64 {
        for version in 0..1 + random.below(3) {
            let kind = if random.below(4) == 0 { CellKind::Delete } else { CellKind::Put };
            let len = if kind == CellKind::Put { random.below(40) } else { 0 };
            let value = vec![u8::try_from(key).unwrap(); usize::try_from(len).unwrap()];
            let key = format!("\0\0\0\x01key{}", key * 5).into_bytes();
            model.insert((key, Reverse(Index(10 + version))), (kind, value));
        }
    }
    let simulated = empty_disk();
    let disk: Arc<dyn Disk> = Arc::clone(&simulated) as Arc<dyn Disk>;
    let meta = write(&disk, &model, options);
    (model, meta, simulated.visible_content(&path()).unwrap())
}

fn opened(bytes: Vec<u8>, meta: &TableMeta) -> (Arc<dyn Disk>, Result<Arc<Table>>) {
    let disk = disk_with(&path(), &bytes);
    let table = Table::open(&disk, Path::new("/t"), meta.clone(), BlockCache::new(1 << 20));
    (disk, table)
}

/// Tries every read and returns whether any failed. A wrong result fails the test.
fn any_read_fails(bytes: Vec<u8>, meta: &TableMeta, model: &Model) -> bool {
    let (disk, table) = opened(bytes, meta);
    // The dump may report anything but must not panic.
    let _ = inspect(&disk, &path());
    table.map_or(true, |table| any_read_of_table_fails(&table, model))
}

fn any_read_of_table_fails(table: &Arc<Table>, model: &Model) -> bool {
    let mut refused = table.verify().is_err();
    for ((key, Reverse(index)), (kind, value)) in model {
        match table.get(key, *index) {
            Ok(found) => {
                let found = found.expect("a key that is there was not found");
                let answer = (found.index, found.kind, found.value.to_vec());
                assert_eq!(answer, (*index, *kind, value.clone()));
            }
            Err(_) => refused = true,
        }
        let mut other = key.clone();
        other.push(b'+');
        match table.get(&other, *index) {
            Ok(found) => assert!(found.is_none(), "a key that is not there was found"),
            Err(_) => refused = true,
        }
    }
    let mut cursor = table.cursor(ReadMode::Cached);
    let mut step = cursor.first();
    for ((key, Reverse(index)), (kind, value)) in model {
        if step.is_err() {
            assert!(cursor.cell().is_none(), "an error invalidates the cursor");
            return true;
        }
        let cell = cursor.cell().expect("a pass over the cells ended early");
        let answer = (cell.key, cell.index, cell.kind, cell.value);
        assert_eq!(answer, (key.as_slice(), *index, *kind, value.as_slice()));
        step = cursor.next();
    }
    assert!(step.is_err() || cursor.cell().is_none());
    refused
}

fn all_options() -> impl Iterator<Item = TableOptions> {
    [Compression::None, Compression::Lz4].into_iter().flat_map(|compression| {
        [true, false].map(|filters| TableOptions { block_size: 150, compression, filters })
    })
}

#[test]
fn every_changed_byte_is_noticed() {
    for options in all_options() {
        let (model, meta, bytes) = small_table(&options);
        assert!(!any_read_fails(bytes.clone(), &meta, &model), "intact");
        for at in (0..bytes.len()).step_by(sweep_stride(1, 5)) {
            for change in [0x01, 0x80, 0xff] {
                let mut corrupt = bytes.clone();
                corrupt[at] ^= change;
                let noticed = any_read_fails(corrupt, &meta, &model);
                assert!(noticed, "byte {at} of {} ^ {change:#x}, {options:?}", bytes.len());
            }
        }
    }
}

/// Without a cache, the filter and the index are read from the file again too.
#[test]
fn every_byte_that_changes_after_it_was_read_is_noticed() {
    for options in all_options() {
        let (model, meta, bytes) = small_table(&options);
        let disk = disk_with(&path(), &bytes);
        let file = disk.open(&path(), OpenMode::Write).unwrap();
        let table = Table::open(&disk, Path::new("/t"), meta, BlockCache::new(0)).unwrap();

        for at in (0..bytes.len()).step_by(sweep_stride(1, 5)) {
            assert!(!any_read_of_table_fails(&table, &model), "intact");
            let (start, copy) = table.read_verified(at..at + 1).unwrap();
            assert_eq!(copy, bytes[start..start + copy.len()]);

            file.write_at(&[bytes[at] ^ 0x10], at as u64).unwrap();
            assert!(any_read_of_table_fails(&table, &model), "byte {at}, {options:?}");
            assert!(table.read_verified(at..at + 1).is_err(), "byte {at}, {options:?}");
            file.write_at(&bytes[at..=at], at as u64).unwrap();
        }
    }
}

#[test]
fn every_truncation_and_extension_is_detected() {
    for options in all_options() {
        let (model, meta, bytes) = small_table(&options);
        for len in 0..bytes.len() {
            assert!(any_read_fails(bytes[..len].to_vec(), &meta, &model), "cut at {len}");
            // A crash may preserve a file's length without its data.
            let mut zeroed = bytes[..len].to_vec();
            zeroed.resize(bytes.len(), 0);
            if zeroed != bytes {
                assert!(any_read_fails(zeroed, &meta, &model), "zeros from {len}");
            }
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(any_read_fails(longer, &meta, &model));
    }
}

/// Locates the sections of a table by their checksums.
fn blocks(bytes: &[u8]) -> Vec<Extent> {
    let mut offset = u64::try_from(HEADER_LEN).unwrap();
    let mut found = Vec::new();
    while let Some(extent) = crate::table::format::trailer::find(bytes, TableId(5), offset) {
        offset = extent.end().unwrap();
        found.push(extent);
    }
    found
}

#[test]
fn a_block_in_a_wrong_place_is_refused() {
    let mut model = Model::new();
    for key in 0..40_u8 {
        let cell = (CellKind::Put, vec![key; 50]);
        model.insert((vec![0, 0, 0, 1, key], Reverse(Index(7))), cell);
    }
    let options =
        TableOptions { block_size: 300, compression: Compression::None, ..TableOptions::default() };
    let simulated = empty_disk();
    let disk: Arc<dyn Disk> = Arc::clone(&simulated) as Arc<dyn Disk>;
    let meta = write(&disk, &model, &options);
    let bytes = simulated.visible_content(&path()).unwrap();
    let blocks = blocks(&bytes);
    let first = blocks[1].range().unwrap();
    let second = blocks[2].range().unwrap();
    assert_eq!(first.len(), second.len(), "the test needs two blocks of one length");
    let mut swapped = bytes.clone();
    let len = first.len() + TRAILER_LEN;
    swapped.copy_within(second.start..second.start + len, first.start);
    swapped[second.start..second.start + len]
        .copy_from_slice(&bytes[first.start..first.start + len]);
    let (_, table) = opened(swapped, &meta);
    let table = table.unwrap();
    assert!(matches!(
        table.verify(),
        Err(Error::Wal(strandline_wal::Error::Corruption { offset, .. }))
            if offset == blocks[1].offset
    ));
    assert!(!any_read_fails(bytes, &meta, &model));
}

#[test]
fn garbage_with_valid_checksums_does_not_panic() {
    // Checksums shield the decoders in the other tests. Here each changed section gets a valid
    // checksum, as after a writer bug, so results may be wrong but nothing may panic.
    for options in all_options() {
        let (model, meta, bytes) = small_table(&options);
        for extent in blocks(&bytes) {
            let range = extent.range().unwrap();
            for at in (range.start..range.end + 8).step_by(sweep_stride(1, 5)) {
                for change in [0x01, 0x10, 0x80, 0xff] {
                    let mut corrupt = bytes.clone();
                    corrupt[at] ^= change;
                    crate::table::format::trailer::reseal(&mut corrupt, TableId(5), extent);
                    let (disk, table) = opened(corrupt, &meta);
                    let _ = inspect(&disk, &path());
                    let Ok(table) = table else { continue };
                    let _ = table.verify();
                    let mut forward = table.cursor(ReadMode::Cached);
                    let mut backward = table.cursor(ReadMode::Cached);
                    for (key, Reverse(index)) in model.keys() {
                        let _ = table.get(key, *index);
                        let _ = forward.seek(key, *index);
                        let _ = backward.seek_before(key, *index);
                    }
                    let _ = (forward.first(), backward.last());
                    for _ in 0..model.len() {
                        let _ = (forward.next(), backward.prev());
                        let _ = (forward.cell(), backward.cell().map(|_| backward.value()));
                    }
                }
            }
        }
    }
}

#[test]
fn another_table_under_this_name_is_foreign() {
    let (_, meta, bytes) = small_table(&TableOptions::default());
    let disk = disk_with(&Path::new("/t").join(file_name(TableId(6))), &bytes);
    let meta = TableMeta { id: TableId(6), written_as: TableId(6), ..meta };
    let refused = Table::open(&disk, Path::new("/t"), meta, BlockCache::new(0));
    assert!(matches!(refused, Err(Error::Wal(strandline_wal::Error::Foreign { .. }))));
}

#[test]
fn table_that_differs_from_the_manifest_is_rejected() {
    let (_, meta, bytes) = small_table(&TableOptions::default());
    let others = [
        TableMeta { cells: meta.cells + 1, ..meta.clone() },
        TableMeta { index_max: Index(99), ..meta.clone() },
        TableMeta { smallest: b"\0".to_vec(), ..meta.clone() },
        TableMeta { size: meta.size - 1, ..meta },
    ];
    for other in others {
        let (_, table) = opened(bytes.clone(), &other);
        assert!(matches!(table, Err(Error::Wal(strandline_wal::Error::Corruption { .. }))));
    }
}

#[test]
fn a_truncated_table_can_still_be_dumped() {
    for options in all_options() {
        let (model, meta, bytes) = small_table(&options);
        let (disk, _) = opened(bytes[..bytes.len() - 1].to_vec(), &meta);
        let text = inspect(&disk, &path()).unwrap();
        assert!(text.contains("CORRUPT"), "{text}");
        assert!(text.contains(&format!("{} cells read", model.len())), "{text}");
    }
}
