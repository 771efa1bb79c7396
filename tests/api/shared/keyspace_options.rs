//! The options of single keyspaces.

use strandline::{CachePriority, Compression, Db, Keyspace};

use super::Place;

fn misses(db: &Db, read: impl FnOnce()) -> u64 {
    let before = db.statistics().unwrap().cache_misses;
    read();
    db.statistics().unwrap().cache_misses - before
}

#[test]
fn keyspaces_in_one_table_have_their_own_compression_and_cache_priority() {
    let options = Db::options()
        .with_engine(|options| options.engine.block_cache_size = 160 << 10)
        .compression("*", Compression::None)
        .compression("small/*", Compression::Lz4)
        .compression("small/raw", Compression::None)
        .cache_priority("small/raw", CachePriority::High)
        .cache_priority("archive", CachePriority::Low);
    let place = Place::new();
    let db = place.open(&options);

    let [hot, warm, bulk, archive] =
        ["small/raw", "small/packed", "bulk", "archive"].map(|name| db.keyspace(name).unwrap());
    let mut batch = db.batch();
    for (keyspace, count) in [(&hot, 60_u16), (&warm, 60), (&bulk, 600), (&archive, 600)] {
        for key in 0..count {
            batch.put(keyspace, key.to_le_bytes(), [7; 500]).unwrap();
        }
    }
    batch.commit().unwrap();
    hot.compact_range(..).unwrap();
    assert!(hot.estimate_size(..).unwrap() > 30_000);
    assert!(warm.estimate_size(..).unwrap() < 5_000);

    // `scan` returns the cache misses. Either of the large keyspaces is twice the size of the
    // cache. `archive` has a low priority and must evict neither small one. `bulk` must not evict
    // `hot`.
    let scan = |keyspace: &Keyspace| misses(&db, || assert!(keyspace.iter().count() > 0));
    assert!([&hot, &warm, &archive, &archive].map(scan)[3] > 0);
    assert_eq!([&hot, &warm].map(scan), [0, 0]);
    assert!([&bulk, &bulk, &bulk].map(scan)[2] > 0);
    // A scan also looks at the nearest block of each neighbouring keyspace.
    assert!(scan(&hot) <= 2);
}

#[test]
fn ingested_copied_and_renamed_keyspaces_have_the_options_of_their_names() {
    let place = Place::new();
    let db = place.open(&Db::options().compression("raw.*", Compression::None));
    let fill = |keyspace: &Keyspace| {
        let mut ingestion = db.ingest();
        for key in 0..1500_u16 {
            ingestion.put(keyspace, key.to_le_bytes(), [7; 900]).unwrap();
        }
        ingestion.commit().unwrap();
    };
    let is_raw = |keyspace: &Keyspace| keyspace.estimate_size(..).unwrap() > 1_000_000;

    let source = db.keyspace("packed").unwrap();
    fill(&source);
    db.copy_keyspace("packed", "raw.copy").unwrap();
    let copy = db.keyspace("raw.copy").unwrap();
    assert!(!is_raw(&source) && is_raw(&copy));
    assert!(copy.estimate_count(..).unwrap().abs_diff(1500) < 300);

    db.rename_keyspace("packed", "raw.source").unwrap();
    fill(&source);
    assert!(is_raw(&source));
    assert_eq!([source.name(), &source.current_name()], ["packed", "raw.source"]);
}
