//! The change feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_lite::future::block_on;
use strandline::{Change, Db, Error, Keyspace, Position, Transaction};

use super::{Place, on_other_thread, open};
use crate::changes::drain;
use crate::commands::{Op, register};
use crate::{PATIENCE, wait_for};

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
    db.get("small").unwrap();

    for start in db.index_of(before).unwrap()..db.index_of(end).unwrap() {
        let commits = drain(db.changes(db.position_of(start)).unwrap());
        let is_intact = |(key, change): (u8, &Change)| matches!(change, Change::Put { value, .. } if *value == vec![key; 1 << 20]);
        assert_eq!(Vec::from_iter(commits.iter().map(Vec::len)), [5], "from {start}");
        assert!((0..).zip(&commits[0]).all(is_intact), "from {start}");
    }
}

#[test]
fn transactions_and_commands_return_the_positions_of_their_commits() {
    let (place, db) = open();
    let counters = Vec::from_iter([db.clone()].iter().chain(&place.other_nodes()).map(register));
    let mut feed = db.changes(db.snapshot().position()).unwrap();
    let mut next = || feed.next_timeout(PATIENCE).unwrap().unwrap().position;

    let own = db.clone();
    let put = move |tx: &mut Transaction| tx.put(&own, "key", "");
    assert_eq!(db.transact_with_position(put.clone()).unwrap().1, next());
    assert_eq!(block_on(db.transact_with_position_async(put)).unwrap().1, next());
    assert_eq!(counters[0].execute_with_position(&Op::Add).unwrap().1, next());
    assert_eq!(block_on(counters[0].execute_with_position_async(&Op::Add)).unwrap().1, next());

    // The first attempt conflicts.
    let retried = db.transact_with_position(|tx| {
        if tx.get(&db, "rival")?.is_none() {
            on_other_thread(|| db.put("rival", ""))?;
        }
        tx.put(&db, "key", "")
    });
    let [_rival, own] = [next(), next()];
    assert_eq!(retried.unwrap().1, own);
}

#[test]
fn only_the_removal_of_an_expired_key_is_an_expiry() {
    let (_place, db) = open();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    let mut feed = sessions.changes(db.snapshot().position()).unwrap();
    sessions.put_with_ttl("deleted", "", Duration::from_secs(3600)).unwrap();
    sessions.delete("deleted").unwrap();
    sessions.put_with_ttl("expired", "", Duration::from_millis(1)).unwrap();

    let commits = [(); 4].map(|()| feed.next_timeout(PATIENCE).unwrap().unwrap());
    assert_eq!(commits.each_ref().map(|commit| commit.is_expiry), [false, false, false, true]);
    assert!(matches!(&commits[3].changes[..], [Change::Delete { key, .. }] if key == b"expired"));
}

#[test]
fn one_feed_decodes_each_keyspace_by_its_own_types_even_if_its_name_is_used_again() {
    let (_place, db) = open();
    let old = db.typed_keyspace::<u32, u32>("stock").unwrap();
    let orders = db.typed_keyspace::<String, bool>("orders").unwrap();
    let mut feed = db.changes(db.snapshot().position()).unwrap();
    let mut batch = db.batch();
    batch.put(&old, 1, 2).unwrap();
    batch.delete(&orders, "rope").unwrap();
    batch.commit().unwrap();
    db.drop_keyspace(&old).unwrap();
    let new = db.typed_keyspace::<i32, u32>("stock").unwrap();
    new.put(-1, 3).unwrap();

    let [first, dropped, _, last] = [(); 4].map(|()| feed.next_timeout(PATIENCE).unwrap().unwrap());
    assert!(matches!(first.changes_in(&old).unwrap()[..], [Change::Put { key: 1, value: 2, .. }]));
    let deleted = Change::Delete { keyspace: "orders".into(), key: "rope".to_owned() };
    assert_eq!(first.changes_in(&orders).unwrap(), [deleted]);
    assert!(matches!(last.changes_in(&new).unwrap()[..], [Change::Put { key: -1, value: 3, .. }]));

    assert!(first.changes_in(&new).unwrap().is_empty());
    assert!(dropped.changes_in(&old).unwrap().is_empty());
    assert!(matches!(last.changes_in(&old), Err(strandline::Error::KeyspaceDropped { .. })));
}
