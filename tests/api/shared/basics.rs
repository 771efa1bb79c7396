//! Keyspaces, ranges, errors and async writes.
//!
//! These tests run on a local store and on a follower. `open` returns the store under test and its
//! `Place`, which owns the directories. `crate::open` always opens a local store.

use std::ops::Bound;
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use strandline::{Db, Error, KEY_LEN_MAX, MemoryBudget, Position, Readable};

use super::{Place, on_other_thread, open};
use crate::keys;

#[test]
fn every_kind_of_range_is_accepted() {
    let (_place, db) = open();
    for key in ["a", "b", "ba", "c"] {
        db.put(key, "").unwrap();
    }
    assert_eq!(keys(db.range(..)), "a b ba c");
    assert_eq!(keys(db.range("b".."c")), "b ba");
    assert_eq!(keys(db.range(b"b"..=b"c").rev()), "c ba b");
    assert_eq!(keys(db.range(vec![b'b']..)), "b ba c");
    assert_eq!(keys(db.range(..="b")), "a b");
    assert_eq!(keys(db.range((Bound::Excluded("b"), Bound::Unbounded))), "ba c");
    assert_eq!(keys(db.range("c".."a")), "");
    assert_eq!(keys(db.prefix("b")), "b ba");
}

#[test]
fn a_dropped_keyspace_is_readable_only_through_older_snapshots() {
    let (_place, db) = open();
    let old = db.keyspace("moons").unwrap();
    old.put("io", "").unwrap();
    let (snapshot, mut batch) = (db.snapshot(), db.batch());
    batch.put(&db, "key", "").unwrap();
    batch.put(&old, "europa", "").unwrap();
    db.drop_keyspace(&old).unwrap();
    assert_eq!(db.keyspace_names().unwrap(), ["default"]);
    assert_eq!(keys(db.keyspace("moons").unwrap().iter()), "");
    let scan = old.iter().next().unwrap().map(drop);
    for result in [batch.commit().map(drop), old.get("io").map(drop), old.delete_range(..), scan] {
        assert!(matches!(result, Err(Error::KeyspaceDropped { name }) if name == "moons"));
    }
    assert_eq!(keys(db.iter()), "");
    assert_eq!(keys(snapshot.iter(&old)), "io");
    assert_eq!(keys(snapshot.iter(&db.keyspace("later").unwrap())), "");

    let (snapshot, tx) = (db.snapshot(), db.transaction());
    let reads = [
        snapshot.get(&old, "io").map(drop),
        snapshot.view(&old).multi_get(&["io"]).map(drop),
        snapshot.iter(&old).next().transpose().map(drop),
        block_on(snapshot.get_async(&old, "io")).map(drop),
        block_on(tx.get_async(&old, "io")).map(drop),
        block_on(old.contains_key_async("io")).map(drop),
        tx.get(&old, "io").map(drop),
        tx.iter(&old).next().transpose().map(drop),
    ];
    assert!(
        reads.iter().all(|read| matches!(read, Err(Error::KeyspaceDropped { .. }))),
        "{reads:?}"
    );
}

fn sendable<T: Send>(future: T) -> T {
    future
}

#[test]
fn async_reads_agree_with_blocking_ones_in_every_source() {
    let (place, db) = open();
    let open_words = |db: &Db| db.expiring_keyspace::<u32, String>("words").unwrap();
    let words = open_words(&db);
    // The longer values go to a value file.
    let word = |key: u32| key.to_string().repeat(key as usize * 5);
    let mut batch = db.batch();
    for key in 0..200 {
        batch.put(&words, key, word(key)).unwrap();
    }
    batch.put_with_ttl(&words, 200, "expired", Duration::ZERO).unwrap();
    batch.commit().unwrap();
    words.compact_range(..).unwrap();
    drop((words, db));

    let db = place.open(&Db::options());
    let words = open_words(&db);
    let snapshot = db.snapshot();
    let mut tx = db.transaction();
    tx.put(&words, 3, "own").unwrap();
    tx.delete(&words, 4).unwrap();
    words.put(150, "later").unwrap();

    let keys: Vec<u32> = (0..202).rev().collect();
    let latest = block_on(sendable(words.multi_get_async(&keys))).unwrap();
    assert_eq!(latest, words.multi_get(&keys).unwrap());
    for view in [snapshot.view(&words), tx.view(&words)] {
        let values = block_on(sendable(view.multi_get_async(&keys))).unwrap();
        assert_eq!(values, view.multi_get(&keys).unwrap());
        for (key, value) in keys.iter().zip(values) {
            assert_eq!(block_on(sendable(view.contains_key_async(key))).unwrap(), value.is_some());
            assert_eq!(block_on(sendable(view.get_async(key))).unwrap(), value);
        }
    }
    assert_eq!(block_on(sendable(snapshot.get_async(&words, 150))).unwrap(), Some(word(150)));
    assert_eq!(block_on(sendable(words.get_async(150))).unwrap().unwrap(), "later");
    assert!(!block_on(sendable(words.contains_key_async(200))).unwrap());

    // An async read alone is enough for a conflict.
    let mut tx = db.transaction();
    block_on(sendable(tx.get_async(&words, 7))).unwrap();
    tx.put(&words, 8, "").unwrap();
    words.delete(7).unwrap();
    assert!(matches!(tx.commit(), Err(Error::Conflict)));
}

#[test]
fn many_async_writes_complete_from_one_thread() {
    let (place, db) = open();
    // The queue of async writes commits at most 1,024 together, so these need several passes.
    let mut writes: Vec<_> =
        (0..3000).map(|key| Box::pin(sendable(db.put_async(key.to_string(), "")))).collect();
    while !writes.is_empty() {
        writes.retain_mut(|write| block_on(poll_once(write)).transpose().unwrap().is_none());
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(writes);
    block_on(sendable(db.transaction().commit_async())).unwrap();
    block_on(db.delete_async("0")).unwrap();
    // Dropping the last handle stops the thread and unlocks the directory.
    drop(db);
    assert_eq!(place.open(&Db::options()).iter().count(), 2999);
}

#[test]
fn the_empty_key_is_a_key_like_any_other() {
    let (place, db) = open();
    let other = db.keyspace("other").unwrap();
    for keyspace in [&*db, &other] {
        keyspace.put("a", "").unwrap();
        keyspace.put("", keyspace.name()).unwrap();
    }
    db.compact_range(..).unwrap();
    other.delete_range(..="").unwrap();
    db.close().unwrap();

    let db = place.open(&Db::options());
    assert_eq!(db.get("").unwrap().unwrap(), "default");
    assert_eq!(keys(db.iter().rev()), "a ");
    assert_eq!(keys(db.keyspace("other").unwrap().iter()), "a");
}

#[test]
fn mistakes_return_typed_errors_and_change_nothing() {
    let ((_place, db), (dir, other)) = (open(), crate::open());
    let invalid = [
        db.put(vec![0; KEY_LEN_MAX + 1], "value"),
        db.delete_prefix(vec![0; KEY_LEN_MAX + 2]),
        db.keyspace("").map(drop),
        db.keyspace("strandline.internal").map(drop),
        db.drop_keyspace(&db),
        db.batch().put(&other, "key", "value"),
        db.transaction().iter(&other).next().unwrap().map(drop),
        db.changes(db.position_of(db.index_of(db.position()).unwrap() + 1000)).map(drop),
        db.checkpoint(&dir).map(drop),
        Db::options().sync_interval(Duration::ZERO).open(&dir).map(drop),
        Db::options().memtable_size(0).open(&dir).map(drop),
    ];
    for (case, result) in invalid.iter().enumerate() {
        assert!(matches!(result, Err(Error::InvalidArgument(_))), "case {case}: {result:?}");
    }
    assert_eq!(db.changes(Position::START).unwrap().try_next().unwrap(), None);
}

#[test]
fn every_handle_reports_a_closed_store() {
    let (_place, db) = open();
    db.put("key", "value").unwrap();
    let (snapshot, transaction, mut pairs) = (db.snapshot(), db.transaction(), db.iter());
    let mut feed = db.changes(Position::START).unwrap();
    let mut waiting = db.changes(db.position()).unwrap();
    let waiting = std::thread::spawn(move || waiting.next_timeout(Duration::MAX).map(drop));
    db.clone().close().unwrap();

    let results = [
        db.get("key").map(drop),
        db.put("key", "value"),
        block_on(db.put_async("key", "value")),
        db.batch().commit().map(drop),
        db.keyspace("default").map(drop),
        db.keyspace_names().map(drop),
        db.transact(|_| Ok(())),
        db.statistics().map(drop),
        db.sync(),
        db.snapshot().get(&db, "key").map(drop),
        snapshot.get(&db, "key").map(drop),
        transaction.get(&db, "key").map(drop),
        transaction.commit().map(drop),
        pairs.next().unwrap().map(drop),
        feed.try_next().map(drop),
        waiting.join().unwrap(),
    ];
    for (case, result) in results.iter().enumerate() {
        assert!(matches!(result, Err(Error::Closed)), "case {case}: {result:?}");
    }
}

#[test]
fn an_iterator_outlives_the_last_handle_on_another_thread() {
    let (_place, db) = open();
    db.put("a", "").unwrap();
    let pairs = db.iter();
    db.put("b", "").unwrap();
    drop(db);
    assert_eq!(std::thread::spawn(|| keys(pairs)).join().unwrap(), "a");
}

#[test]
fn a_cancelled_write_never_lands_after_a_later_one() {
    let (_place, db) = open();
    for round in 0..50 {
        let mut earlier = Box::pin(db.put_async("key", "cancelled"));
        block_on(poll_once(&mut earlier));
        // Every other future is dropped here. The rest stay alive without being polled, so their
        // writes are not withdrawn.
        let kept = (round % 2 == 0).then_some(earlier);
        db.put("key", "acknowledged").unwrap();
        block_on(db.put_async("other", "")).unwrap();
        assert_eq!(db.get("key").unwrap().unwrap(), "acknowledged");
        drop(kept);
    }
}

#[test]
fn queued_writes_are_charged_to_the_budget_until_they_are_cancelled() {
    let budget = MemoryBudget::new(256 << 20);
    let place = Place::new();
    let db = place.open(&Db::options().memory_budget(budget.clone()));
    let idle = budget.usage().reserved;

    // A retried transaction holds a *key lock*, so writes to the keys that it read must wait. The
    // first attempt causes its own conflict, so that the second keeps the async writes queued.
    let mut attempts = 0;
    let hold_back = |tx: &mut strandline::Transaction| {
        attempts += 1;
        tx.get(&db, "key")?;
        if attempts == 1 {
            // A slow first attempt earns a long time limit.
            std::thread::sleep(Duration::from_secs(2));
            on_other_thread(|| db.put("key", ""))?;
        } else if attempts == 2 {
            on_other_thread(|| {
                let value = vec![0; 1 << 20];
                let mut writes: Vec<_> =
                    (0..20).map(|_| Box::pin(db.put_async("key", &value))).collect();
                writes.retain_mut(|write| block_on(poll_once(write)).is_none());
                assert!(budget.usage().reserved >= idle + ((writes.len() / 2) << 20));
                drop(writes);

                // The queue may already have taken about 4 MiB to commit, which cannot be withdrawn.
                assert!(budget.usage().reserved < idle + (6 << 20));
            });
        }
        tx.put(&db, "done", "")
    };
    db.transact(hold_back).unwrap();
}

#[test]
fn a_checkpoint_is_an_ordinary_store() {
    let ((_place, db), dir) = (open(), tempfile::tempdir().unwrap());
    db.keyspace("moons").unwrap().put("io", "").unwrap();
    let position = db.checkpoint(&dir).unwrap();
    assert!(db.statistics().unwrap().table_bytes > 0);

    for is_read_only in [true, false] {
        let copy = Db::options().read_only(is_read_only).open(&dir).unwrap();
        assert_eq!(copy.position(), position);
        assert_eq!(copy.keyspace_names().unwrap(), ["default", "moons"]);
        assert_eq!(keys(copy.keyspace("moons").unwrap().iter()), "io");
    }
}
