//! Checks that the table format does not change.
//!
//! The committed files are opened, read and dumped, and the dump is compared with the committed
//! one. Uncompressed tables are also written again and compared byte for byte. Compressed ones are
//! not, because the compressor's output may change between its versions.
//!
//! `cargo test -p strandline-engine table::tests::golden::write_missing -- --ignored` creates
//! missing files. It never overwrites one, because changed bytes need a new format version.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;

use super::model::{disk_with, empty_disk};
use crate::Index;
use crate::KeyspaceId;
use crate::table::{
    BlockCache, Compression, Table, TableId, TableMeta, TableOptions, TableWriter, file_name,
    inspect,
};
use crate::types::key::{Cell, CellKind, full_key};

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format/v1");

const GOLDEN: [(TableId, Compression, bool); 3] = [
    (TableId(1), Compression::None, true),
    (TableId(2), Compression::None, false),
    (TableId(3), Compression::Lz4, true),
];

fn path_of(id: TableId) -> std::path::PathBuf {
    Path::new("/t").join(file_name(id))
}

fn cells() -> Vec<(Vec<u8>, Index, CellKind, Vec<u8>)> {
    let mut cells = Vec::new();
    for number in 0..12_u64 {
        let key = full_key(KeyspaceId(1), format!("tide/{:03}", number * 7).as_bytes());
        if number % 4 == 1 {
            cells.push((key.clone(), Index(300 + number), CellKind::Delete, Vec::new()));
        }
        let value = format!("high water {number}, low water {number}").into_bytes();
        cells.push((key, Index(100 + number), CellKind::Put, value));
    }
    let key = full_key(KeyspaceId(2), &[0, 0xff]);
    cells.push((key.clone(), Index(u64::MAX), CellKind::Pointer, (0..24).collect()));
    cells.push((key, Index(1), CellKind::Put, vec![b'x'; 400]));
    cells.push((full_key(KeyspaceId(2), b"empty"), Index(2), CellKind::Put, Vec::new()));
    cells
}

fn written(id: TableId, compression: Compression, filters: bool) -> (TableMeta, Vec<u8>) {
    let simulated = empty_disk();
    let disk: Arc<dyn Disk> = Arc::clone(&simulated) as Arc<dyn Disk>;
    let options = TableOptions { block_size: 256, compression, filters };
    let mut writer = TableWriter::create(&disk, Path::new("/t"), id, &options).unwrap();
    for (key, index, kind, value) in &cells() {
        writer.add(Cell { key, index: *index, kind: *kind, value }).unwrap();
    }
    let meta = writer.finish().unwrap();
    (meta, simulated.visible_content(&path_of(id)).unwrap())
}

fn dumped(id: TableId, bytes: Vec<u8>) -> (Arc<dyn Disk>, String) {
    let disk = disk_with(&path_of(id), &bytes);
    let text = inspect(&disk, &path_of(id)).unwrap();
    (disk, text)
}

#[test]
fn golden_tables_are_read_and_reproduced() {
    for (id, compression, filters) in GOLDEN {
        let path = Path::new(DIR).join(file_name(id));
        let bytes = std::fs::read(&path).unwrap();
        let (mut meta, own) = written(id, compression, filters);
        if compression == Compression::None {
            assert!(own == bytes, "{} is now written differently", path.display());
        }
        let (disk, text) = dumped(id, bytes.clone());
        assert_eq!(text, std::fs::read_to_string(path.with_extension("txt")).unwrap());
        meta.size = u64::try_from(bytes.len()).unwrap();
        let table = Table::open(&disk, Path::new("/t"), meta, BlockCache::new(1 << 20)).unwrap();
        assert_eq!(table.verify().unwrap(), u64::try_from(cells().len()).unwrap());
        for (key, index, kind, value) in cells() {
            let found = table.get(&key, index).unwrap().unwrap();
            assert_eq!((found.index, found.kind), (index, kind));
            assert_eq!(*found.value, *value);
        }
    }
}

#[test]
#[ignore = "writes golden files that are missing"]
fn write_missing() {
    for (id, compression, filters) in GOLDEN {
        let path = Path::new(DIR).join(file_name(id));
        if !path.exists() {
            let (_, bytes) = written(id, compression, filters);
            std::fs::write(&path, &bytes).unwrap();
            std::fs::write(path.with_extension("txt"), dumped(id, bytes).1).unwrap();
        }
    }
}
