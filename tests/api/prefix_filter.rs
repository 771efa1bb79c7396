//! Tests that a prefix filter saves a scan from reading the tables that lack its prefix.

use strandline::testing::TestDisk;
use strandline::{Db, Error, Keyspace};
use strandline_disk::SimulatedDisk;

/// The number of sorted runs in level 0. Their key ranges overlap, but each prefix of two bytes is
/// in only one of them.
const RUNS: u8 = 6;
const PREFIXES: u8 = 20;

/// Returns the blocks that scans of all prefixes read together, in both directions.
fn blocks_of_scans(db: &Db, keyspace: &Keyspace) -> u64 {
    let blocks = || db.statistics().map(|all| all.cache_hits + all.cache_misses).unwrap();
    let before = blocks();
    for prefix in (0..PREFIXES).flat_map(|high| (0..RUNS).map(move |low| [high, 0xff - low])) {
        assert_eq!(keyspace.prefix(prefix).count(), 3);
        assert_eq!(keyspace.prefix(prefix).rev().count(), 3);
    }
    blocks() - before
}

#[test]
fn with_a_filter_a_scan_of_a_prefix_reads_one_block_instead_of_one_in_each_run() {
    let disk = TestDisk::new(SimulatedDisk::new(1));
    let options = Db::options().memtable_size(1).with_engine(|options| {
        options.engine.level_0_trigger = 10;
        options.engine.sealed_max = 1;
    });
    let db = disk.open_with("/db", &options.clone().prefix_filter("filtered*", 2)).unwrap();
    let expiring = db.expiring_keyspace("filtered and expiring").unwrap();
    let keyspaces = [db.keyspace("plain").unwrap(), db.keyspace("filtered").unwrap(), expiring];

    for low in 0..RUNS {
        let mut batch = db.batch();
        for (keyspace, high) in
            keyspaces.iter().flat_map(|one| (0..PREFIXES).map(move |n| (one, n)))
        {
            for last in 0..3 {
                batch.put(keyspace, [high, 0xff - low, last], "").unwrap();
            }
        }
        batch.commit().unwrap();

        // A checkpoint flushes the memtable, which makes the batch a run of its own.
        db.checkpoint(format!("/flushed-{low}")).unwrap();
    }
    let names = keyspaces.map(|keyspace| keyspace.name().to_owned());
    db.close().unwrap();

    // The tables know their filters, whatever the options are now.
    let db = disk.open_with("/db", &options.clone().prefix_filter("*", 1)).unwrap();
    let scans = 2 * u64::from(RUNS) * u64::from(PREFIXES);
    let [plain, filtered, expiring] =
        names.each_ref().map(|name| blocks_of_scans(&db, &db.keyspace(name).unwrap()));
    assert!(plain > 5 * scans, "{plain} blocks in {scans} scans");
    assert!(filtered.max(expiring) < scans * 5 / 4, "{filtered} and {expiring} in {scans} scans");

    for keyspace in names.map(|name| db.keyspace(&name).unwrap()) {
        assert_eq!(keyspace.prefix([7]).count(), 3 * usize::from(RUNS));
        assert_eq!(keyspace.prefix([7, 0xfe, 1]).count(), 1);
        assert_eq!(keyspace.range([7, 0xfd]..=[7, 0xff]).count(), 6);
    }
    let refused = disk.open_with("/other", &options.prefix_filter("default", 0));
    assert!(matches!(refused, Err(Error::InvalidArgument(_))));
}
