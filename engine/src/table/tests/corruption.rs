//! Checks that reads of a corrupt table return either the written data or an error.
//!
//! A small table with several blocks is corrupted at every byte, truncated at every length, and has
//! its blocks swapped or its file renamed. Every possible read is then tried.

use super::*;
use crate::table::format::footer::HEADER_LEN;
use crate::table::format::trailer::{self, Extent};

/// A valid table.
struct Sample {
    model: Model,
    meta: TableMeta,
    bytes: Vec<u8>,
}

impl Sample {
    /// Opens the table with other bytes, and dumps it. The dump may report anything but must not
    /// panic.
    fn open(&self, bytes: &[u8]) -> Result<Arc<Table>> {
        let disk = disk_with(ID, bytes);
        let _ = inspect(&disk, &path(ID));
        open(&disk, &self.meta, 1 << 20)
    }

    /// Returns whether opening or any read fails if the file has these bytes.
    fn is_refused(&self, bytes: &[u8]) -> bool {
        self.open(bytes).map_or(true, |table| any_read_fails(&table, &self.model))
    }

    fn changed(&self, at: usize, change: u8) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        bytes[at] ^= change;
        bytes
    }

    /// Locates the sections by their checksums.
    fn sections(&self) -> Vec<Extent> {
        let find = |offset| trailer::find(&self.bytes, ID, offset);
        std::iter::successors(find(HEADER_LEN as u64), |extent| find(extent.end()?)).collect()
    }
}

/// Returns a small table with each combination of options.
fn samples() -> impl Iterator<Item = Sample> {
    let mut model = Model::new();
    let mut random = Random::new(3);
    for number in 0..12 {
        for version in 0..=random.below(3) {
            let put = (CellKind::Put, vec![number; random.index(40)]);
            let cell = if random.chance(250) { (CellKind::Delete, Vec::new()) } else { put };
            let key = format!("\0\0\0\x01key{}", number * 5).into_bytes();
            model.insert((key, Reverse(Index(10 + version))), cell);
        }
    }

    let options = compressions().into_iter().flat_map(|compression| {
        [true, false].map(|filters| TableOptions {
            block_size: 150,
            compression,
            filters,
            ..TableOptions::default()
        })
    });
    options.map(move |options| {
        println!("{options:?}");
        let (meta, bytes) = encode(ID, &model, &options);
        Sample { model: model.clone(), meta, bytes }
    })
}

#[test]
fn every_changed_byte_is_noticed() {
    for sample in samples() {
        assert!(!sample.is_refused(&sample.bytes), "intact");
        for at in (0..sample.bytes.len()).step_by(sweep_stride(1, 5)) {
            for change in [0x01, 0x80, 0xff] {
                assert!(sample.is_refused(&sample.changed(at, change)), "byte {at} ^ {change:#x}");
            }
        }
    }
}

/// Without a cache, the filter and the index are read from the file again too.
#[test]
fn every_byte_that_changes_after_it_was_read_is_noticed() {
    for Sample { model, meta, bytes } in samples() {
        let disk = disk_with(ID, &bytes);
        let file = disk.open(&path(ID), OpenMode::Write).unwrap();
        let table = open(&disk, &meta, 0).unwrap();

        for at in (0..bytes.len()).step_by(sweep_stride(1, 5)) {
            assert!(!any_read_fails(&table, &model), "intact");
            let (start, copy) = table.read_verified(at..at + 1).unwrap();
            assert_eq!(copy, bytes[start..start + copy.len()]);

            file.write_at(&[bytes[at] ^ 0x10], at as u64).unwrap();
            assert!(any_read_fails(&table, &model), "byte {at}");
            assert!(table.read_verified(at..at + 1).is_err(), "byte {at}");
            file.write_at(&bytes[at..=at], at as u64).unwrap();
        }
    }
}

#[test]
fn every_truncation_and_extension_is_detected() {
    for sample in samples() {
        let bytes = &sample.bytes[..];
        for len in 0..bytes.len() {
            assert!(sample.is_refused(&bytes[..len]), "cut at {len}");
            // A crash may preserve a file's length without its data.
            let mut zeroed = bytes.to_vec();
            zeroed[len..].fill(0);
            assert!(sample.is_refused(&zeroed), "zeros from {len}");
        }
        assert!(sample.is_refused(&[bytes, &[0]].concat()));
    }
}

#[test]
fn a_block_in_a_wrong_place_is_refused() {
    let cell = |key| ((vec![0, 0, 0, 1, key], Reverse(Index(7))), (CellKind::Put, vec![key; 50]));
    let model = (0..40).map(cell).collect();
    let options =
        TableOptions { block_size: 300, compression: Compression::None, ..TableOptions::default() };
    let (meta, bytes) = encode(ID, &model, &options);
    let sample = Sample { model, meta, bytes };
    assert!(!sample.is_refused(&sample.bytes));

    let [first, second] = [1, 2].map(|number| sample.sections()[number].with_trailer());
    assert_eq!(first.len(), second.len(), "the test needs two blocks of one length");
    let mut swapped = sample.bytes.clone();
    swapped[first.start..second.end].rotate_left(first.len());

    let verified = sample.open(&swapped).unwrap().verify();
    let Err(Error::Wal(WalError::Corruption { offset, .. })) = verified else {
        panic!("{verified:?}")
    };
    assert_eq!(offset, first.start as u64);
}

/// Makes every kind of read, and ignores the results.
fn read_blindly(table: &Arc<Table>, model: &Model) {
    let _ = table.verify();
    let [mut forward, mut backward] = [(); 2].map(|()| table.cursor(ReadMode::Cached));
    for Cell { key, index, .. } in cells(model) {
        let _ = (table.get(key, index), forward.seek(key, index), backward.seek_before(key, index));
    }

    let _ = (forward.first(), backward.last());
    for _ in 0..model.len() {
        let _ = (forward.next(), backward.prev());
        let _ = (forward.cell(), backward.cell().map(|_| backward.value()));
    }
}

/// Checksums shield the decoders in the other tests. Here each changed section gets a valid
/// checksum, as after a writer bug, so results may be wrong but nothing may panic.
#[test]
fn garbage_with_valid_checksums_does_not_panic() {
    for sample in samples() {
        for extent in sample.sections() {
            let range = extent.range().unwrap();
            // The 8 further bytes are the fields of the trailer before its checksum.
            for at in (range.start..range.end + 8).step_by(sweep_stride(1, 5)) {
                for mut corrupt in [0x01, 0x10, 0x80, 0xff].map(|change| sample.changed(at, change))
                {
                    trailer::reseal(&mut corrupt, ID, extent);
                    if let Ok(table) = sample.open(&corrupt) {
                        read_blindly(&table, &sample.model);
                    }
                }
            }
        }
    }
}

#[test]
fn table_that_differs_from_the_manifest_is_rejected() {
    let Sample { meta, bytes, .. } = samples().next().unwrap();
    for other in [
        TableMeta { cells: meta.cells + 1, ..meta.clone() },
        TableMeta { index_max: Index(99), ..meta.clone() },
        TableMeta { smallest: b"\0".to_vec(), ..meta.clone() },
        TableMeta { size: meta.size - 1, ..meta.clone() },
    ] {
        let refused = open(&disk_with(ID, &bytes), &other, 0);
        assert!(matches!(refused, Err(Error::Wal(WalError::Corruption { .. }))), "{other:?}");
    }

    // Another table under this name is foreign.
    let id = TableId(6);
    let refused = open(&disk_with(id, &bytes), &TableMeta { id, written_as: id, ..meta }, 0);
    assert!(matches!(refused, Err(Error::Wal(WalError::Foreign { .. }))));
}

#[test]
fn a_truncated_table_can_still_be_dumped() {
    for Sample { model, bytes, .. } in samples() {
        let text = inspect(&disk_with(ID, &bytes[..bytes.len() - 1]), &path(ID)).unwrap();
        assert!(text.contains("CORRUPT"), "{text}");
        assert!(text.contains(&format!("{} cells read", model.len())), "{text}");
    }
}

#[test]
fn the_metadata_in_an_error_shows_no_key() {
    let meta = |key: &[u8]| crate::table::TableMeta {
        smallest: key.to_vec(),
        largest: key.to_vec(),
        ..Default::default()
    };
    assert_eq!(format!("{:?}", meta(b"secret")), format!("{:?}", meta(b"public")));
}
