//! Checks that a manual compaction applies changed options to old data.

use std::sync::Arc;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{
    Batch, Compression, Durability, Engine, KeyspaceOptions, KeyspaceRules, Range,
};

use crate::common::{KEYSPACE, contents, defaults, files, open};

/// Opens the store with `compression` for all keyspaces. `None` selects the default, which
/// compresses, unlike `Some(Compression::None)`.
fn open_with(disk: &SimulatedDisk, compression: Option<Compression>) -> Engine {
    let mut options = defaults();
    options.engine.keyspaces = compression.map(|_| KeyspaceRules {
        choose: Arc::new(move |_| KeyspaceOptions { compression, ..Default::default() }),
        may_use_zstd: false,
        may_filter_prefixes: false,
        may_prioritize: false,
    });
    open(disk, &options).unwrap()
}

fn store_of(value: &[u8]) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(1);
    let engine = open_with(&disk, None);
    for keys in [0..50, 50..100] {
        let mut batch = Batch::new();
        for key in keys {
            batch.put(KEYSPACE, &[key], value).unwrap();
        }
        engine.write(&batch, Durability::Memory).unwrap();
        engine.flush().unwrap();
    }
    engine.close().unwrap();
    disk
}

/// Regression: value files kept their compression until they had enough garbage.
#[test]
fn a_full_compaction_applies_a_changed_compression_to_small_and_large_values() {
    let raw = Some(Compression::None);
    // Values of the second length are stored in value files.
    for len in [500, 5000] {
        let disk = store_of(&vec![7; len]);
        for compression in [raw, Some(Compression::Lz4), raw, None] {
            let engine = open_with(&disk, compression);
            let before = contents(&engine.view()).unwrap();
            engine.compact_range(KEYSPACE, &Range::all()).unwrap();
            assert_eq!(contents(&engine.view()).unwrap(), before);
            engine.close().unwrap();

            let tables = files(&disk, ".table").into_iter();
            let size: usize = tables.map(|path| disk.visible_content(&path).unwrap().len()).sum();
            let expected = if compression == raw { 100 * len..110 * len } else { 0..10 * len };
            assert!(expected.contains(&size), "{size} bytes with {compression:?}");
        }
    }
}

#[test]
fn a_full_compaction_leaves_value_files_that_would_not_change() {
    let mut noise = [0; 5000];
    Random::new(1).fill(&mut noise);
    for value in [noise, [7; 5000]] {
        let engine = open_with(&store_of(&value), None);
        engine.compact_range(KEYSPACE, &Range::all()).unwrap();
        assert_eq!(engine.stats().0.rewrites, 0);
    }
}
