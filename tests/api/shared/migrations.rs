//! Renaming keyspaces, and using them without their types.

use std::time::Duration;

use futures_lite::future::block_on;
use strandline::{Bytes, Change, Db, Error, Keyspace, Machine, Position, Readable, Transaction};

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
    old.delete(3).unwrap();
    db.swap_keyspaces(&long, "draft").unwrap();
    db.rename_keyspace(&long, "users").unwrap();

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

#[test]
fn a_handle_fails_once_another_keyspace_is_moved_into_its_place() {
    let replacements: [fn(&Db) -> strandline::Result<()>; 2] = [
        |db| db.swap_keyspaces("users", "next"),
        |db| db.rename_keyspace("users", "old").and_then(|()| db.rename_keyspace("next", "users")),
    ];
    let (place, db) = open();
    let other = place.elsewhere(&db);
    for replace in replacements {
        let kept = db.keyspace("users").unwrap();
        kept.put("ada", "old").unwrap();
        other.keyspace("next").unwrap().put("ada", "new").unwrap();

        let before = db.snapshot();
        let mut batch = db.batch();
        batch.put(&kept, "bob", "").unwrap();
        let mut tx = db.transaction();
        tx.put(&kept, "bob", "").unwrap();
        let [mut getter, mut scanner, reader] = [(); 3].map(|()| db.transaction());
        getter.get(&kept, "ada").and_then(|_| getter.put(&db, "copy", "")).unwrap();
        scanner.iter(&kept).try_count().and_then(|_| scanner.put(&db, "count", "")).unwrap();
        reader.get(&kept, "ada").unwrap();
        let [small, large] = [1, 1 << 20].map(|len| {
            let mut ingestion = db.ingest();
            ingestion.put(&kept, "bob", vec![7; len]).map(|()| ingestion).unwrap()
        });
        replace(&other).unwrap();

        let outcomes = [
            kept.put("bob", ""),
            block_on(kept.delete_async("ada")),
            batch.commit().map(drop),
            tx.commit().map(drop),
            getter.commit().map(drop),
            scanner.commit().map(drop),
            small.commit().map(drop),
            large.commit().map(drop),
            kept.get("ada").map(drop),
            kept.contains_key("ada").map(drop),
            kept.multi_get(&["ada"]).map(drop),
            kept.first().map(drop),
            block_on(kept.get_async("ada")).map(drop),
            block_on(async { kept.iter_async().await.next().await.unwrap().map(drop) }),
            kept.compare_and_swap("ada", None, None).map(drop),
            kept.estimate_count(..).map(drop),
            kept.changes(db.position()).map(drop),
            db.snapshot().get(&kept, "ada").map(drop),
        ];
        for (case, outcome) in outcomes.into_iter().enumerate() {
            let is_stale =
                matches!(&outcome, Err(Error::KeyspaceReplaced { name }) if name == "users");
            assert!(is_stale, "case {case}: {outcome:?}");
        }

        reader.commit().unwrap();
        let users = db.keyspace("users").unwrap();
        assert_eq!(before.get(&kept, "ada").unwrap().unwrap(), "old");
        assert_eq!(before.get(&users, "ada").unwrap().unwrap(), "new");
        db.drop_keyspace(&kept).unwrap();
        assert!(matches!(kept.get("ada"), Err(Error::KeyspaceDropped { .. })));
        assert_eq!(users.get("ada").unwrap().unwrap(), "new");
    }
}

#[test]
fn a_handle_that_was_opened_between_two_swaps_fails_after_the_second() {
    let (_place, db) = open();
    for name in ["live", "standby"] {
        db.keyspace(name).unwrap();
    }
    db.swap_keyspaces("live", "standby").unwrap();
    let handles = ["live", "standby"].map(|name| db.keyspace(name).unwrap());
    db.swap_keyspaces("live", "standby").unwrap();

    for handle in handles {
        assert!(matches!(handle.put("key", ""), Err(Error::KeyspaceReplaced { .. })));
    }
}

#[test]
fn a_handle_fails_when_its_keyspace_is_renamed_and_then_swapped() {
    let (place, db) = open();
    let other = place.elsewhere(&db);
    let kept = db.keyspace("draft").unwrap();
    db.keyspace("standby").unwrap();
    db.rename_keyspace("draft", "live").unwrap();
    db.keyspace("draft").unwrap();
    kept.put("key", "renamed").unwrap();

    other.swap_keyspaces("live", "standby").unwrap();
    for outcome in [kept.put("key", "swapped"), kept.get("key").map(drop)] {
        assert!(matches!(outcome, Err(Error::KeyspaceReplaced { name }) if name == "live"));
    }

    db.swap_keyspaces("live", "standby").unwrap();
    assert_eq!(kept.get("key").unwrap().unwrap(), "renamed");
    kept.put("key", "returned").unwrap();
}

#[test]
fn a_command_cannot_write_through_a_handle_from_before_a_swap() {
    struct Marker(Keyspace);

    impl Machine for Marker {
        type Command = ();
        type Reply = ();
        type Error = Error;

        fn apply(&self, tx: &mut Transaction, (): ()) -> strandline::Result<()> {
            tx.put(&self.0, "mark", "")
        }
    }

    let (place, db) = open();
    let register = |db: &Db| db.register(Marker(db.keyspace("marks").unwrap())).unwrap();
    let _others: Vec<_> = place.other_nodes().iter().map(register).collect();
    let marker = register(&db);
    db.keyspace("next").unwrap();
    db.swap_keyspaces("marks", "next").unwrap();

    let error = marker.execute(&()).unwrap_err();
    assert!(error.to_string().contains("open the keyspace again"), "{error}");
    assert!(!db.keyspace("next").unwrap().contains_key("mark").unwrap());
}
