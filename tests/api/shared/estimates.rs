//! The size of a keyspace and the number of its keys.

use strandline::Keyspace;

use super::open;
use crate::PATIENCE;

#[track_caller]
fn assert_about(estimate: strandline::Result<u64>, actual: u64) {
    let estimate = estimate.unwrap();
    assert!(estimate.abs_diff(actual) <= actual / 5, "{estimate} instead of {actual}");
}

#[test]
fn estimates_tell_keyspaces_apart_and_count_only_live_keys() {
    let (_place, db) = open();
    let tiny = db.typed_keyspace::<u16, ()>("tiny").unwrap();
    let large = db.keyspace("large").unwrap();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();

    // Each round overwrites all keys, which are in memory at first and then in a shared table.
    for _ in 0..2 {
        let mut batch = db.batch();
        for key in 0..6000 {
            batch.put(&tiny, key, ()).unwrap();
        }
        for key in 0..50 {
            batch.put(&large, [key], [key; 4000]).unwrap();
        }
        for key in 0..7 {
            batch.put_with_ttl(&sessions, [key], "", 10 * PATIENCE).unwrap();
        }
        batch.commit().unwrap();

        assert_about(tiny.estimate_count(..), 6000);
        assert_eq!(large.estimate_count(..).unwrap(), 50);
        assert_eq!(sessions.estimate_count(..).unwrap(), 7);
        db.compact_range(..).unwrap();
    }

    large.compact_range(..).unwrap();
    assert_about(large.estimate_size(..), 200_000);
    assert!(tiny.estimate_size(..).unwrap() < 6000 * 20);
    assert_eq!([db.estimate_size(..).unwrap(), db.estimate_count(..).unwrap()], [0, 0]);

    let mut batch = db.batch();
    for key in 0..3000 {
        batch.delete(&tiny, 2 * key).unwrap();
    }
    batch.delete_range(&large, [10]..).unwrap();
    batch.commit().unwrap();
    assert_about(tiny.estimate_count(..), 3000);
    assert_eq!(tiny.estimate_count(100..200).unwrap(), 50);
    assert_eq!(large.estimate_count(..).unwrap(), 10);
}
