//! The space that keys with a time to live take.
//!
//! Each such put also writes an *index row*, by which the background job finds the key when it
//! expires. Renewing or deleting keys must not let those rows pile up.

use std::time::Duration;

use strandline::{Db, Keyspace};

use super::open;
use crate::wait_for;

const MONTH: Duration = Duration::from_secs(30 * 86_400);

/// Returns a key that looks random, so that it compresses badly.
fn key(number: u32) -> String {
    format!("{:032x}", u128::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

/// Puts 100 keys, each with `count` different deadlines.
fn renew(db: &Db, sessions: &Keyspace, count: u64) {
    let mut batch = db.batch();
    for ttl in (0..count).map(|later| MONTH + Duration::from_secs(later)) {
        for number in 0..100 {
            batch.put_with_ttl(sessions, key(number), "", ttl).unwrap();
        }
    }
    batch.commit().unwrap();
}

fn compacted_size(sessions: &Keyspace) -> u64 {
    sessions.compact_range(..).unwrap();
    sessions.estimate_size(..).unwrap()
}

/// Regression: each put left an index row until its deadline.
#[test]
fn space_follows_the_live_keys() {
    let (_place, db) = open();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    renew(&db, &sessions, 1);
    let size = compacted_size(&sessions);
    renew(&db, &sessions, 30);
    assert!(compacted_size(&sessions) < 2 * size);

    let mut batch = db.batch();
    for number in 0..100 {
        batch.delete(&sessions, key(number)).unwrap();
    }
    let deleted = batch.commit().unwrap();
    let mut left = compacted_size(&sessions);
    // The background job can delete the same rows, and its tombstones can miss the compaction.
    if db.position().0 > deleted.0 + 1 {
        left = compacted_size(&sessions);
    }
    assert_eq!(left, 0);

    // The background job removes such rows too, in a commit of its own. `compact_range` then finds
    // none, so the position stays the same.
    renew(&db, &sessions, 1);
    let mut batch = db.batch();
    batch.delete_range(&sessions, "0"..).unwrap();
    let deleted = batch.commit().unwrap();
    wait_for(|| (db.position() > deleted).then_some(()));
    let swept = db.position();
    assert_eq!((compacted_size(&sessions), db.position()), (0, swept));
}

#[test]
fn the_index_rows_of_keys_that_an_ingestion_deletes_are_removed() {
    let (_place, db) = open();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();

    // A small ingestion is committed as a batch, and a large one as tables.
    for len in [0, 1 << 20] {
        renew(&db, &sessions, 1);
        let mut ingestion = db.ingest();
        ingestion.delete_range(&sessions, "0"..).unwrap();
        ingestion.put(&db, "other", vec![7; len]).unwrap();
        let deleted = ingestion.commit().unwrap();

        // Nothing else writes, so a further commit is the background job's removal of the rows.
        wait_for(|| (db.position() > deleted).then_some(()));
    }
}
