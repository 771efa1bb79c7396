//! Checks that the table format does not change.
//!
//! The committed files are opened, read and dumped, and the dump is compared with the committed
//! one. Uncompressed tables are also written again and compared byte for byte. Compressed ones are
//! not, because the compressor's output may change between its versions.
//!
//! `cargo test -p strandline-engine --features zstd golden::write_missing -- --ignored` creates
//! missing files. It never overwrites one, because changed bytes need a new format version.

use super::*;
use crate::KeyspaceId;
use crate::table::{KeyspaceOptions, KeyspaceRules, Tuning};
use crate::types::key::full_key;
use crate::types::keyspace::Keyspaces;

const GOLDEN_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format");

/// The number and the compression of each golden table, and whether it has a filter.
const GOLDEN: [(TableId, Compression, bool); 6] = [
    (TableId(1), Compression::None, true),
    (TableId(2), Compression::None, false),
    (TableId(3), Compression::Lz4, true),
    (TableId(4), Compression::Zstd, true),
    (WITH_PREFIXES, Compression::None, true),
    (WITH_GROUPS, Compression::None, true),
];

const WITH_PREFIXES: TableId = TableId(5);
const WITH_GROUPS: TableId = TableId(6);

/// Gives the first keyspace a filter of prefixes.
fn tuning() -> Arc<Tuning> {
    let mut catalogue = Keyspaces::new();
    catalogue.create(Index(1), "tides").unwrap();
    let choose = Arc::new(|_: &str| KeyspaceOptions { prefix_len: Some(7), ..Default::default() });
    let rules = KeyspaceRules {
        choose,
        may_use_zstd: false,
        may_filter_prefixes: true,
        may_prioritize: false,
    };
    Tuning::new(rules, &Arc::new(catalogue))
}

fn golden_path(id: TableId, compression: Compression) -> PathBuf {
    let version = if compression == Compression::Zstd { "v2" } else { "v1" };
    let version = if id == WITH_PREFIXES { "v3" } else { version };
    let version = if id == WITH_GROUPS { "v5" } else { version };
    Path::new(GOLDEN_DIR).join(version).join(file_name(id))
}

fn golden_cells(id: TableId) -> Model {
    if id == WITH_GROUPS {
        // Each cell gets a block, and a group of the block index has 64, so this makes two groups.
        return numbered_cells(66);
    }

    let mut model = Model::new();
    let mut add = |keyspace, key: &[u8], index, kind, value: Vec<u8>| {
        model.insert((full_key(KeyspaceId(keyspace), key), Reverse(Index(index))), (kind, value));
    };
    for number in 0..12 {
        let key = format!("tide/{:03}", number * 7).into_bytes();
        if number % 4 == 1 {
            add(1, &key, 300 + number, CellKind::Delete, Vec::new());
        }
        let value = format!("high water {number}, low water {number}");
        add(1, &key, 100 + number, CellKind::Put, value.into());
    }
    add(2, &[0, 0xff], u64::MAX, CellKind::Pointer, (0..24).collect());
    add(2, &[0, 0xff], 1, CellKind::Put, vec![b'x'; 400]);
    add(2, b"empty", 2, CellKind::Put, Vec::new());
    model
}

fn written(id: TableId, compression: Compression, filters: bool) -> (TableMeta, Vec<u8>) {
    let tuning = (id == WITH_PREFIXES).then(tuning);
    let block_size = if id == WITH_GROUPS { 1 } else { 256 };
    encode(
        id,
        &golden_cells(id),
        &TableOptions { block_size, compression, filters, tuning, ..TableOptions::default() },
    )
}

#[test]
fn golden_tables_are_read_and_reproduced() {
    for (id, compression, filters) in GOLDEN {
        let golden = golden_path(id, compression);
        let bytes = std::fs::read(&golden).unwrap();
        if !compressions().contains(&compression) {
            let refused = inspect(&disk_with(id, &bytes), &path(id));
            assert!(matches!(refused, Err(Error::NeedsZstd { .. })), "{refused:?}");
            continue;
        }

        let (meta, own) = written(id, compression, filters);
        if compression == Compression::None {
            assert!(own == bytes, "{} is now written differently", golden.display());
        }

        let disk = disk_with(id, &bytes);
        let text = std::fs::read_to_string(golden.with_extension("txt")).unwrap();
        assert_eq!(inspect(&disk, &path(id)).unwrap(), text);
        let table = open(&disk, &TableMeta { size: bytes.len() as u64, ..meta }, 1 << 20).unwrap();
        assert!(!any_read_fails(&table, &golden_cells(id)));
    }
}

#[test]
#[ignore = "writes golden files that are missing"]
fn write_missing() {
    for (id, compression, filters) in GOLDEN {
        let golden = golden_path(id, compression);
        if !golden.exists() {
            let (_, bytes) = written(id, compression, filters);
            let text = inspect(&disk_with(id, &bytes), &path(id)).unwrap();
            std::fs::write(&golden, bytes).unwrap();
            std::fs::write(golden.with_extension("txt"), text).unwrap();
        }
    }
}
