//! Renaming keyspaces, and using them without their types.

use std::time::Duration;

use strandline::{Bytes, Change, Db, Error, Position, Readable};

use super::open;
use crate::PATIENCE;

#[test]
fn renamed_keyspaces_keep_their_pairs_types_and_handles() {
    let (place, db) = open();
    let old = db.expiring_keyspace::<u8, Bytes>("users").unwrap();
    old.put_with_ttl(1, "old", Duration::from_secs(3600)).unwrap();
    db.keyspace("draft").unwrap().put("2", "new").unwrap();

    // Under this name, the types are recorded only as a hash.
    let long = "n".repeat(228);
    db.rename_keyspace("users", &long).unwrap();
    db.swap_keyspaces(&long, "draft").unwrap();
    db.rename_keyspace(&long, "users").unwrap();
    old.delete(3).unwrap();

    let refused = [
        db.rename_keyspace("users", "draft"),
        db.rename_keyspace("missing", "other"),
        db.rename_keyspace("default", "other"),
        db.rename_keyspace("users", "strandline.other"),
        db.rename_keyspace("users", &"n".repeat(256)),
        db.rename_keyspace("strandline.internal", "other"),
        db.swap_keyspaces("users", "users"),
        db.swap_keyspaces("users", "default"),
    ];
    assert!(refused.iter().all(|result| matches!(result, Err(Error::InvalidArgument(_)))));

    // The names come from the manifest after this.
    db.compact_range(..).unwrap();
    db.close().unwrap();
    let db = place.open(&Db::options());
    let other = place.elsewhere(&db);
    assert!(other.existing_keyspace::<u8, u8>("missing").unwrap().is_none());
    assert!(matches!(other.existing_keyspace::<u8, u8>("draft"), Err(Error::WrongType { .. })));
    assert_eq!(other.keyspace("users").unwrap().get("2").unwrap().unwrap(), "new");
    let old = db.existing_keyspace::<u8, Bytes>("draft").unwrap().unwrap();
    assert!(old.expires_at(1).unwrap().is_some());

    let raw = db.raw_keyspace("draft").unwrap().unwrap();
    assert_eq!(raw.get([1]).unwrap().unwrap(), "old");
    db.drop_keyspace(&raw).unwrap();
    assert_eq!(other.keyspace_names().unwrap(), ["default", "users"]);
}

#[test]
fn a_snapshot_names_its_keyspaces_as_they_were_called_at_the_time() {
    let (_place, db) = open();
    db.keyspace("a").unwrap().put("key", "").unwrap();
    db.typed_keyspace::<u8, u8>("b").unwrap();
    let snapshot = db.snapshot();
    db.swap_keyspaces("a", "b").unwrap();
    db.drop_keyspace(&db.keyspace("b").unwrap()).unwrap();

    let keyspaces = snapshot.keyspaces().unwrap();
    let counts = keyspaces.iter().map(|it| (it.name(), snapshot.iter(it).try_count().unwrap()));
    assert_eq!(counts.collect::<Vec<_>>(), [("default", 0), ("a", 1), ("b", 0)]);
}

#[test]
fn the_feed_names_a_keyspace_as_it_was_called_at_the_time() {
    let (place, db) = open();
    let first = db.keyspace("a").unwrap();
    first.delete("key").unwrap();

    // Only one of two racing calls takes effect.
    let other = place.elsewhere(&db);
    let outcomes = std::thread::scope(|scope| {
        let threads = [&db, &other].map(|db| scope.spawn(|| db.rename_keyspace("a", "b")));
        threads.map(|thread| thread.join().unwrap())
    });
    assert!(outcomes[0].is_ok() != outcomes[1].is_ok(), "{outcomes:?}");
    db.keyspace("a").unwrap();
    first.delete("key").unwrap();
    db.swap_keyspaces("a", "b").unwrap();

    let mut feed = db.changes(Position::START).unwrap();
    for expected in [
        Change::CreateKeyspace("a".into()),
        Change::Delete { keyspace: "a".into(), key: "key".into() },
        Change::RenameKeyspace { from: "a".into(), to: "b".into() },
        Change::CreateKeyspace("a".into()),
        Change::Delete { keyspace: "b".into(), key: "key".into() },
        Change::SwapKeyspaces("a".into(), "b".into()),
    ] {
        assert_eq!(feed.next_timeout(PATIENCE).unwrap().unwrap().changes, [expected]);
    }
}
