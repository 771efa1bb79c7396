//! Ingesting into keyspaces, and copying them.

use std::time::Duration;

use strandline::{Bytes, Change, Db, Error, Keyspace, Readable};

use super::open;
use crate::{PATIENCE, keys, wait_for};

/// A value that makes an ingestion too large for a batch.
fn large() -> Vec<u8> {
    vec![7; 1 << 20]
}

#[test]
fn an_ingestion_changes_several_keyspaces_at_its_commit() {
    let (place, db) = open();
    let other = place.elsewhere(&db);
    let replaced: Keyspace = db.expiring_keyspace("replaced").unwrap();
    replaced.put("old", "").unwrap();
    for key in ["a", "c", "d", "z"] {
        db.put(key, "old").unwrap();
    }

    let mut ingestion = db.ingest();
    ingestion.delete_range(&replaced, ..).unwrap();
    ingestion.put(&db, "c", large()).unwrap();
    ingestion.put(&db, "b", "new").unwrap();
    ingestion.put(&db, "c", "new").unwrap();
    ingestion.delete(&db, "d").unwrap();
    ingestion.put_with_ttl(&replaced, "expired", "", Duration::ZERO).unwrap();
    ingestion.put(&replaced, "new", "").unwrap();
    assert!(matches!(ingestion.delete_range(&db, ..), Err(Error::InvalidArgument(_))));

    other.put("b", "meanwhile").unwrap();
    assert_eq!(other.keyspace_names().unwrap(), ["default", "replaced"]);
    let before = db.snapshot();

    // The ingestion changes the range from `b` to `d`. Only a transaction that reads inside it
    // conflicts.
    let [mut inside, mut outside] = [other.transaction(), other.transaction()];
    inside.get(&other, "b").and_then(|_| inside.put(&other, "z", "inside")).unwrap();
    outside.get(&other, "a").and_then(|_| outside.put(&other, "z", "outside")).unwrap();

    let position = ingestion.commit().unwrap();
    assert!(matches!(inside.commit(), Err(Error::Conflict)));
    outside.commit().unwrap();
    assert_eq!(before.get(&db, "b").unwrap().unwrap(), "meanwhile");
    assert_eq!(keys(before.iter(&replaced)), "old");

    let mut feed = db.changes(before.position()).unwrap();
    let commit = feed.next_timeout(PATIENCE).unwrap().unwrap();
    let expected = [
        Change::Ingest { keyspace: "default".into(), start: "b".into(), end: Some("d\0".into()) },
        Change::Ingest { keyspace: "replaced".into(), start: Vec::new(), end: None },
    ];
    assert_eq!((commit.position, &commit.changes[..]), (position, &expected[..]));

    let purged = [Change::Delete { keyspace: "replaced".into(), key: "expired".into() }];
    wait_for(|| feed.try_next().unwrap().filter(|commit| commit.changes == purged));

    drop((feed, before));
    db.close().unwrap();
    let db = place.open(&Db::options());
    for db in [place.elsewhere(&db), db] {
        let values = db.iter().map(|pair| pair.unwrap().1).collect::<Vec<_>>();
        assert_eq!(values, ["old", "new", "new", "outside"]);
        assert_eq!(keys(db.iter().rev()), "z c b a");
        assert_eq!(keys(db.keyspace("replaced").unwrap().iter()), "new");
    }
}

#[test]
fn an_ingestion_that_is_dropped_refused_or_interrupted_changes_nothing() {
    let (place, db) = open();
    let begin = |db: &Db| {
        let mut ingestion = db.ingest();
        ingestion.put(db, "lost", large()).unwrap();
        ingestion
    };
    drop(begin(&db));

    let gone = db.keyspace("gone").unwrap();
    let mut refused = begin(&db);
    refused.put(&gone, "key", "").unwrap();
    place.elsewhere(&db).drop_keyspace(&place.elsewhere(&db).keyspace("gone").unwrap()).unwrap();
    assert!(matches!(refused.commit(), Err(Error::KeyspaceDropped { name }) if name == "gone"));

    let interrupted = begin(&db);
    db.close().unwrap();
    assert!(matches!(interrupted.commit(), Err(Error::Closed)));

    // A new ingestion discards the data of the interrupted one, but not that of one which is still
    // being filled.
    let db = place.open(&Db::options());
    let ingestions = ["first", "second"].map(|key| {
        let mut ingestion = db.ingest();
        ingestion.put(&db, key, large()).map(|()| ingestion).unwrap()
    });
    for ingestion in ingestions {
        ingestion.commit().unwrap();
    }
    assert_eq!(keys(place.elsewhere(&db).iter()), "first second");
}

#[test]
fn a_copy_has_the_pairs_types_and_deadlines_of_its_source() {
    let (place, db) = open();
    let source = db.expiring_keyspace::<u8, Bytes>("source").unwrap();
    source.put_with_ttl(1, large(), Duration::from_secs(3600)).unwrap();
    source.put(2, "small").unwrap();

    let mut feed = db.changes(db.position()).unwrap();
    db.copy_keyspace("source", "copy").unwrap();
    source.delete(2).unwrap();
    for (from, to) in [("source", "copy"), ("missing", "other"), ("source", "")] {
        assert!(matches!(db.copy_keyspace(from, to), Err(Error::InvalidArgument(_))));
    }

    let other = place.elsewhere(&db);
    assert_eq!(other.keyspace_names().unwrap(), ["default", "source", "copy"]);
    let copy = other.existing_keyspace::<u8, Bytes>("copy").unwrap().unwrap();
    assert_eq!(copy.iter().keys().map(Result::unwrap).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(copy.expires_at(1).unwrap(), source.expires_at(1).unwrap());

    let filled = Change::Ingest { keyspace: "copy".into(), start: Vec::new(), end: None };
    let changes = feed.next_timeout(PATIENCE).unwrap().unwrap().changes;
    assert_eq!(changes, [Change::CreateKeyspace("copy".into()), filled]);
}

#[test]
fn a_feed_finds_an_ingested_keyspace_that_has_been_swapped_since() {
    let (_place, db) = open();
    db.keyspace("users").unwrap().put("old", "").unwrap();
    let new = db.keyspace("users-new").unwrap();
    let mut feed = db.changes(db.position()).unwrap();

    let mut ingestion = db.ingest();
    ingestion.put(&new, "new", large()).unwrap();
    ingestion.commit().unwrap();
    db.swap_keyspaces("users", "users-new").unwrap();

    // The feed passes the ingestion and then the swap, and resolves the name as of each.
    for expected in ["new", "old"] {
        feed.next_timeout(PATIENCE).unwrap().unwrap();
        assert_eq!(keys(feed.keyspace("users-new").unwrap().unwrap().iter()), expected);
    }
    assert!(feed.keyspace("absent").unwrap().is_none());
}

#[test]
fn an_ingestion_conflicts_with_a_later_write_to_a_range_that_it_deletes() {
    let (place, db) = open();
    let other = place.elsewhere(&db);
    let keyspaces = [db.keyspace("plain").unwrap(), db.expiring_keyspace("expiring").unwrap()];
    for (index, value) in keyspaces.iter().flat_map(|index| [(index, vec![]), (index, large())]) {
        let rival = other.keyspace(index.name()).unwrap();
        for (key, conflicts, expected) in [("bob", true, "bob old"), ("zoe", false, "ada zoe")] {
            rival.delete_range(..).unwrap();
            let mut ingestion = db.ingest();
            rival.put("old", "").unwrap();
            ingestion.delete_range(index, .."z").unwrap();
            ingestion.put(index, "ada", &value).unwrap();

            rival.put(key, "").unwrap();
            assert_eq!(matches!(ingestion.commit(), Err(Error::Conflict)), conflicts);
            assert_eq!(keys(rival.iter()), expected);
        }
    }
}

#[test]
fn an_ingestion_does_not_delete_a_later_put_of_an_equal_value() {
    let (place, db) = open();
    let other = place.elsewhere(&db);
    for index in [db.keyspace("plain").unwrap(), db.expiring_keyspace("expiring").unwrap()] {
        for is_compacted in [false, true] {
            index.put("bob", "same").unwrap();
            let mut ingestion = db.ingest();
            ingestion.delete_range(&index, ..).unwrap();
            other.keyspace(index.name()).unwrap().put("bob", "same").unwrap();

            if is_compacted {
                // These keys also make the writer forget which keys the earlier writes had.
                let mut batch = db.batch();
                for _ in 0..=128 {
                    batch.delete(&db, vec![0; strandline::KEY_LEN_MAX]).unwrap();
                }
                batch.commit().unwrap();
                index.compact_range(..).unwrap();
            }
            assert!(matches!(ingestion.commit(), Err(Error::Conflict)));
            assert_eq!(keys(index.iter()), "bob");
        }
    }
}

#[test]
fn the_deletion_of_expired_keys_does_not_fail_an_ingestion() {
    let (_place, db) = open();
    let cache: Keyspace = db.expiring_keyspace("cache").unwrap();
    for value in [vec![], large()] {
        cache.put("lasting", "").unwrap();
        let mut feed = cache.changes(db.position()).unwrap();
        cache.put_with_ttl("brief", "", Duration::from_secs(1)).unwrap();

        let mut ingestion = db.ingest();
        ingestion.delete_range(&cache, ..).unwrap();
        ingestion.put(&cache, "new", value).unwrap();
        let purged = [Change::Delete { keyspace: "cache".into(), key: "brief".into() }];
        wait_for(|| feed.try_next().unwrap().filter(|commit| commit.changes == purged));

        ingestion.commit().unwrap();
        assert_eq!(keys(cache.iter()), "new");
    }
}
