//! Keyspaces with types and with expiry, and the reads that all sources share.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline::{Bytes, Change, Db, Error, Keyspace, Position, Readable};

use super::open;
use crate::{PATIENCE, keys, wait_for};

const HOUR: Duration = Duration::from_secs(3600);

fn assert_holds_one_and_three(source: &impl Readable<i64, String>) {
    assert_eq!(source.first().unwrap(), Some((-1, "one".into())));
    assert_eq!(source.last().unwrap(), Some((300, "three".into())));
    assert_eq!(source.multi_get(&[2, -1]).unwrap(), [None, Some("one".into())]);
    assert!(source.contains_key(300).unwrap() && !source.contains_key(2).unwrap());
    assert_eq!(source.range(0..).keys().collect::<Result<Vec<_>, _>>().unwrap(), [300]);
    assert_eq!(source.iter().sizes().map(|entry| entry.unwrap().1).collect::<Vec<_>>(), [4, 6]);
}

#[test]
fn keyspaces_snapshots_and_transactions_read_alike() {
    let (_place, db) = open();
    let plain = db.typed_keyspace::<i64, String>("plain").unwrap();
    let expiring = db.expiring_keyspace::<i64, String>("expiring").unwrap();
    expiring.put_with_ttl(400, "expired".to_owned(), Duration::ZERO).unwrap();

    for numbers in [plain, expiring] {
        let mut batch = db.batch();
        batch.put(&numbers, -1, "one".to_owned()).unwrap();
        batch.put(&numbers, 2, "two".to_owned()).unwrap();
        batch.commit().unwrap();

        let write = |tx: &mut strandline::Transaction| {
            tx.put(&numbers, 300, "three".to_owned())?;
            tx.delete_range(&numbers, 0..=2)
                .map(|()| assert_holds_one_and_three(&tx.view(&numbers)))
        };
        db.transact(write).unwrap();
        assert_holds_one_and_three(&numbers);

        let snapshot = db.snapshot();
        numbers.delete_range(..).unwrap();
        assert_holds_one_and_three(&snapshot.view(&numbers));
    }
}

/// Regression: a `u64` of 101 was read as an `i64` of -51.
#[test]
fn a_keyspace_is_opened_only_with_its_own_types() {
    let (place, db) = open();
    db.typed_keyspace::<u64, u64>("balances").unwrap().put(7, 101).unwrap();
    db.close().unwrap();

    let db = place.elsewhere(&place.open(&Db::options()));
    let refused = [
        db.typed_keyspace::<u64, i64>("balances").map(drop),
        db.typed_keyspace::<u32, u64>("balances").map(drop),
        db.expiring_keyspace::<u64, u64>("balances").map(drop),
        db.keyspace("balances").map(drop),
        db.typed_keyspace::<u64, u64>("default").map(drop),
    ];
    assert!(refused.iter().all(|result| matches!(result, Err(Error::WrongType { .. }))));
    assert_eq!(db.keyspace_names().unwrap(), ["default", "balances"]);

    let balances = db.typed_keyspace::<u64, u64>("balances").unwrap();
    assert_eq!(balances.get(7).unwrap(), Some(101));
    assert!(matches!(balances.put_with_ttl(7, 1, HOUR), Err(Error::InvalidArgument(_))));
    db.drop_keyspace(&balances).unwrap();
    assert!(matches!(balances.get(7), Err(Error::KeyspaceDropped { name }) if name == "balances"));
    db.typed_keyspace::<u64, i64>("balances").unwrap();
}

#[test]
fn a_value_is_read_back_as_it_was_or_not_at_all() {
    mod old {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub(super) struct Account {
            pub balance: u64,
        }
    }

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Account {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        limit: Option<Option<u8>>,
        balance: i128,
    }

    let (_place, db) = open();
    let old = db.typed_keyspace::<(String, u8), old::Account>("accounts").unwrap();
    let [small, large] = ["a", "a\0"].map(|name| (name.to_owned(), 0));
    old.put(&small, old::Account { balance: 101 }).unwrap();
    old.put(&large, old::Account { balance: u64::MAX }).unwrap();

    let new = db.typed_keyspace::<(String, u8), Account>("accounts").unwrap();
    assert_eq!(new.get(&small).unwrap(), Some(Account { limit: None, balance: 101 }));
    assert_eq!(new.get(&large).unwrap().unwrap().balance, u64::MAX.into());
    new.put(&large, Account { limit: None, balance: -1 }).unwrap();
    assert!(matches!(old.get(&large), Err(Error::WrongType { .. })));
    assert_eq!(new.prefix(&small.0).try_count().unwrap(), 1);

    new.put(&small, Account::default()).unwrap();
    let lossy = Account { limit: Some(None), balance: 0 };
    assert!(matches!(new.put(&small, lossy), Err(Error::InvalidArgument(_))));
}

#[test]
fn an_idle_store_deletes_expired_keys_unless_they_were_renewed() {
    let (place, db) = open();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    let mut batch = db.batch();
    for key in ["expired", "kept", "renewed"] {
        batch.put_with_ttl(&sessions, key, "old", Duration::ZERO).unwrap();
    }
    batch.put(&sessions, "kept", "new").unwrap();
    batch.put_with_ttl(&sessions, "renewed", "new", HOUR).unwrap();
    let position = batch.commit().unwrap();
    db.close().unwrap();

    let db = place.open(&Db::options());
    let purged = db.changes(position).unwrap().next_timeout(PATIENCE).unwrap().unwrap();
    let expected = Change::Delete { keyspace: "sessions".into(), key: "expired".into() };
    assert_eq!(purged.changes, [expected]);

    let sessions = db.keyspace("sessions").unwrap();
    assert_eq!(keys(sessions.iter()), "kept renewed");
    assert!(sessions.expires_at("kept").unwrap().is_none());
    assert!(sessions.expires_at("renewed").unwrap().is_some());
}

#[test]
fn the_feed_of_a_keyspace_has_its_types_and_nothing_else() {
    let (_place, db) = open();
    let leases = db.expiring_keyspace::<u8, Bytes>("leases").unwrap();
    let write = |tx: &mut strandline::Transaction| {
        tx.put(&db, "elsewhere", "")?;
        tx.put_with_ttl(&leases, 7, "ada", HOUR)
    };
    db.transact(write).unwrap();
    let expires_at = leases.expires_at(7).unwrap();
    let early = leases.changes(Position::START).unwrap();
    db.put("elsewhere", "").unwrap();
    leases.delete_range(7..).unwrap();
    db.drop_keyspace(&leases).unwrap();

    let name = || String::from("leases");
    let expected = [
        [Change::Put { keyspace: name(), key: 7, value: b"ada".to_vec().into(), expires_at }],
        [Change::DeleteRange { keyspace: name(), start: vec![7], end: None }],
        [Change::DropKeyspace(name())],
    ];
    let [late, after] = [Position::START, db.position()].map(|from| leases.changes(from).unwrap());

    // A feed must not wait for ever for a keyspace that is gone.
    for (mut feed, expected) in [(early, &expected[..]), (late, &expected), (after, &[])] {
        for changes in expected {
            assert_eq!(feed.next_timeout(PATIENCE).unwrap().unwrap().changes, changes);
        }
        assert!(matches!(feed.next_timeout(PATIENCE), Err(Error::KeyspaceDropped { .. })));
    }
}

#[test]
fn a_transaction_conflicts_if_a_key_that_it_saw_has_expired() {
    let (_place, db) = open();
    let leases: Keyspace = db.expiring_keyspace("leases").unwrap();

    // A slow machine needs a longer lease to see it at all.
    let mut ttl = Duration::from_millis(25);
    let (readers, mut own) = wait_for(|| {
        ttl *= 2;
        let mut own = db.transaction();
        leases.put_with_ttl("job", "ada", ttl).unwrap();
        own.put_with_ttl(&leases, "other", "bob", ttl).unwrap();

        let readers = [(); 3].map(|()| db.transaction());
        let is_seen = readers[0].get(&leases, "job").unwrap().is_some()
            && readers[1].iter(&leases).next().is_some()
            && readers[2].view(&leases).multi_get(&["job"]).unwrap()[0].is_some();
        is_seen.then_some((readers, own))
    });
    wait_for(|| leases.get("job").unwrap().is_none().then_some(()));

    for mut tx in readers {
        tx.put(&db, "result", "ada").unwrap();
        assert!(matches!(tx.commit(), Err(Error::Conflict)));
    }

    // A transaction does not depend on the deadline of a key that it has put itself.
    assert!(own.get(&leases, "other").unwrap().is_some());
    own.put(&db, "result", "bob").unwrap();
    own.commit().unwrap();
}
