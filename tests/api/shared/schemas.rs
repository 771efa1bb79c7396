//! Programs with different versions of their types, which share a keyspace.

use futures_lite::future::block_on;
use strandline::{Db, Error};

use super::open;

mod old {
    #[derive(serde::Serialize, serde::Deserialize, PartialEq)]
    pub(super) enum Key {
        Order(u64),
        User(u64),
    }

    #[derive(serde::Serialize, serde::Deserialize)]
    pub(super) struct Account {
        pub balance: u64,
    }
}

mod new {
    #[derive(serde::Serialize, serde::Deserialize, PartialEq)]
    pub(super) enum Key {
        User(u64),
        Order(u64),
    }

    #[derive(serde::Serialize, serde::Deserialize)]
    pub(super) struct Account {
        pub balance: u64,
        pub note: Option<String>,
    }
}

#[test]
fn of_two_incompatible_key_types_only_one_writes_to_a_new_keyspace() {
    let (place, db) = open();
    let other = place.elsewhere(&db);
    for name in ["a", "b", "c", "d"] {
        let outcomes = std::thread::scope(|scope| {
            let old =
                scope.spawn(|| db.typed_keyspace::<old::Key, u8>(name)?.put(old::Key::User(1), 1));
            let new = other.typed_keyspace::<new::Key, u8>(name);
            [new.and_then(|keys| keys.put(new::Key::User(1), 2)), old.join().unwrap()]
        });
        assert!(matches!(outcomes, [Ok(()), Err(_)] | [Err(_), Ok(())]), "{outcomes:?}");
        assert_eq!(db.raw_keyspace(name).unwrap().unwrap().iter().try_count().unwrap(), 1);
    }
}

#[test]
fn only_an_empty_keyspace_takes_a_new_key_type() {
    let (place, db) = open();
    let old = db.expiring_keyspace::<u32, u8>("keys").unwrap();
    old.put(1, 1).unwrap();
    let other = place.elsewhere(&db);
    assert!(matches!(other.typed_keyspace::<u64, u8>("keys"), Err(Error::WrongType { .. })));

    old.delete(1).unwrap();
    assert!(matches!(other.keyspace("keys"), Err(Error::WrongType { .. })));
    let new = other.typed_keyspace::<u64, u8>("keys").unwrap();
    new.put_with_ttl(2, 2, crate::PATIENCE).unwrap();
    for error in [old.get(1).unwrap_err(), old.put(1, 1).unwrap_err()] {
        assert!(matches!(&error, Error::KeyspaceReplaced { name } if name == "keys"), "{error}");
    }
    assert_eq!(new.iter().collect::<Result<Vec<_>, _>>().unwrap(), [(2, 2)]);
    assert_eq!(db.keyspace_names().unwrap(), ["default", "keys"]);
}

#[test]
fn a_handle_from_before_a_new_field_does_not_erase_it() {
    let (place, db) = open();
    let accounts = db.typed_keyspace::<u8, old::Account>("accounts").unwrap();
    accounts.put(1, old::Account { balance: 1 }).unwrap();

    let upgraded = place.elsewhere(&db).typed_keyspace::<u8, new::Account>("accounts").unwrap();
    assert!(db.get("catches up with the opening").unwrap().is_none());

    // The old program reads nothing, and its node may not have applied the put before.
    let is_refused = |put| matches!(put, Err(Error::UnknownField { field, .. }) if field == "note");
    for key in 0..10 {
        upgraded.put(key, new::Account { balance: 1, note: Some("frozen".into()) }).unwrap();
        assert!(is_refused(accounts.put(key, old::Account { balance: 2 })));
    }
    assert!(is_refused(block_on(accounts.put_async(1, old::Account { balance: 2 }))));

    upgraded.put(1, new::Account { balance: 1, note: None }).unwrap();
    accounts.put(1, old::Account { balance: 2 }).unwrap();

    drop(accounts);
    db.close().unwrap();
    let db = place.open(&Db::options());
    let accounts = db.typed_keyspace::<u8, old::Account>("accounts").unwrap();
    assert!(is_refused(accounts.put(2, old::Account { balance: 2 })));
}

#[test]
fn a_range_of_dates_is_judged_by_the_writes_of_other_nodes() {
    use chrono::NaiveDate;

    let (place, db) = open();
    let days = db.typed_keyspace::<NaiveDate, ()>("days").unwrap();
    let other = place.elsewhere(&db).typed_keyspace::<NaiveDate, ()>("days").unwrap();
    let day: NaiveDate = "2027-01-10".parse().unwrap();
    for _ in 0..10 {
        other.put(NaiveDate::MAX, ()).unwrap();
        assert!(matches!(days.range(day..).try_count(), Err(Error::InvalidArgument(_))));
        other.delete(NaiveDate::MAX).unwrap();
        assert_eq!(block_on(async { days.range_async(day..).await.try_count().await }).unwrap(), 0);
    }
}
