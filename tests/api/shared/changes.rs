//! The change feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use strandline::{Change, Db, Error, Position};

use super::{Place, open};
use crate::changes::drain;
use crate::wait_for;

#[test]
fn a_feed_reports_every_kind_of_change_and_resumes_after_a_restart() {
    let (place, db) = open();
    let moons = db.keyspace("moons").unwrap();
    let mut batch = db.batch();
    batch.put(&moons, "io", "hot").unwrap();
    batch.delete(&db, "key").unwrap();
    let position = batch.commit().unwrap();
    moons.delete_prefix("i").unwrap();
    db.drop_keyspace(&moons).unwrap();
    let name = || String::from("moons");
    let expected = [
        vec![Change::CreateKeyspace(name())],
        vec![
            Change::Put {
                keyspace: name(),
                key: "io".into(),
                value: b"hot".to_vec().into(),
                expires_at: None,
            },
            Change::Delete { keyspace: "default".into(), key: "key".into() },
        ],
        vec![Change::DeleteRange { keyspace: name(), start: "i".into(), end: Some("j".into()) }],
        vec![Change::DropKeyspace(name())],
    ];
    assert_eq!(drain(db.changes(Position::START).unwrap()), expected);
    db.close().unwrap();
    assert_eq!(drain(place.open(&Db::options()).changes(position).unwrap()), expected[2..]);
}

#[test]
fn a_transaction_that_conflicts_is_not_in_the_feed() {
    let (place, db) = open();
    let mut tx = db.transaction();
    tx.get(&db, "key").unwrap();
    tx.put(&db, "key", "lost").unwrap();
    place.elsewhere(&db).delete_range("a"..).unwrap();
    place.elsewhere(&db).put("key", "won").unwrap();
    assert!(matches!(tx.commit(), Err(Error::Conflict)));
    assert_eq!(drain(db.changes(Position::START).unwrap()).len(), 2);
}

#[test]
fn a_commit_wakes_a_waiting_feed() {
    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    let (place, db) = open();
    let mut feed = db.changes(db.position()).unwrap();
    let is_woken = Arc::new(Flag(false.into()));
    let waker = Waker::from(is_woken.clone());
    let mut next = Box::pin(feed.next_async());
    assert!(next.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

    place.elsewhere(&db).put("key", "value").unwrap();
    wait_for(|| is_woken.0.load(Ordering::SeqCst).then_some(()));
    assert_eq!(futures_lite::future::block_on(next).unwrap().changes.len(), 1);
}

/// A replicated store logs such a commit in fragments, each of which has a position.
#[test]
fn a_large_commit_is_one_item_of_a_feed_that_starts_anywhere_before_it() {
    let place = Place::new();
    let db = place.open(&Db::options().retain_commits(100));
    db.put("small", "").unwrap();
    let before = db.position();

    let mut batch = db.batch();
    for key in 0..5_u8 {
        batch.put(&db, [key], vec![key; 1 << 20]).unwrap();
    }
    let end = batch.commit().unwrap();

    for start in before.0..end.0 {
        let commits = drain(db.changes(Position(start)).unwrap());
        let is_intact = |(key, change): (u8, &Change)| matches!(change, Change::Put { value, .. } if *value == vec![key; 1 << 20]);
        assert_eq!(Vec::from_iter(commits.iter().map(Vec::len)), [5], "from {start}");
        assert!((0..).zip(&commits[0]).all(is_intact), "from {start}");
    }
}
