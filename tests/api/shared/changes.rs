//! The change feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use strandline::{Change, Db, Error, Position};

use super::open;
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
