//! Later versions of a key type, which must not get the values of other keys.
//!
//! Each version has the name `Key`, so only the shape that the keyspace has recorded tells them
//! apart (see `keys::schema`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use strandline::bindings::keyspace_of_types;
use strandline::testing::{TestDisk, crash_test};
use strandline::{Db, Durability, Error, KeyType};

/// Declares the versions of a type, each in a module of its own.
macro_rules! versions {
    ($($module:ident: $item:item)*) => {$(
        mod $module {
            #[allow(unused_imports)]
            use super::*;

            #[derive(Serialize, Deserialize, PartialEq)]
            $item
        }
    )*};
}

/// Opens the keyspace, and returns the reason if `K` is refused.
fn refusal<K: KeyType>(db: &Db) -> Option<String> {
    // An empty keyspace would be created again for the new type.
    let opened = match db.raw_keyspace("records").unwrap() {
        Some(_) => db.existing_keyspace::<K, u8>("records").map(drop),
        None => db.typed_keyspace::<K, u8>("records").map(drop),
    };
    match opened {
        Ok(()) => None,
        Err(Error::WrongType { reason, .. }) => Some(reason),
        Err(error) => panic!("{error}"),
    }
}

fn change<Old: KeyType, New: KeyType>() -> Option<String> {
    let db = Db::temporary().unwrap();
    assert_eq!(refusal::<Old>(&db), None);
    let refused = refusal::<New>(&db);
    assert_eq!(refusal::<Old>(&db), None);
    refused
}

#[track_caller]
fn assert_refused<Old: KeyType, New: KeyType>(difference: &str) {
    let reason = change::<Old, New>().expect("the change is accepted");
    assert!(reason.contains(difference) && reason.contains("swap_keyspaces"), "{reason}");
}

versions! {
    first: pub(super) enum Key { Order(u64), User(u64) }
    inserted: pub(super) enum Key { Invoice(u64), Order(u64), User(u64) }
    removed: pub(super) enum Key { User(u64) }
    replaced: pub(super) enum Key { Order(u64), Shop(u64) }
    signed: pub(super) enum Key { Order(u64), User(i64) }
    appended: pub(super) enum Key { Order(u64), User(u64), Shop(u64) }
    forked: pub(super) enum Key { Order(u64), User(u64), Team(u64) }
    renamed: pub(super) enum Key {
        #[serde(alias = "Order")] Purchase { number: u64 },
        #[serde(rename = "User")] Customer(Id),
    }
    hidden: pub(super) enum Key { Invoice(u64), #[serde(alias = "User")] Order(u64) }

    fields: pub(super) struct Key { shop: u32, item: u32 }
    swapped: pub(super) struct Key { item: u32, shop: u32 }
    grown: pub(super) struct Key { shop: u32, item: u32, size: u8 }
    wider: pub(super) struct Key { shop: u32, item: u64 }
    reworded: pub(super) struct Key { #[serde(alias = "shop")] branch: u32, article: u32 }

    ids: pub(super) struct Key(Id, OtherId);
    swapped_ids: pub(super) struct Key(OtherId, Id);

    plain: #[serde(transparent)] pub(super) struct Key(u32);
    negative: #[serde(transparent)] pub(super) struct Key(i32);

    tree: pub(super) enum Key { Node(Box<Key>), Leaf(u8) }
    other_tree: pub(super) enum Key { Node(Box<Key>), Leaf(i8) }
}

#[derive(Serialize, Deserialize, PartialEq)]
struct Id(u64);

#[derive(Serialize, Deserialize, PartialEq)]
struct OtherId(u64);

#[test]
fn a_change_that_would_misread_keys_is_refused() {
    assert_refused::<first::Key, inserted::Key>("variant 1 of `key` was `Order`, and is now `Inv");
    assert_refused::<first::Key, removed::Key>("was `Order`, and is now `User`");
    assert_refused::<first::Key, replaced::Key>("was `User`, and is now `Shop`");
    assert_refused::<first::Key, hidden::Key>("was `Order`, and is now `Invoice`");
    assert_refused::<first::Key, signed::Key>("`key::User` was `u64`, and is now `i64`");

    assert_refused::<fields::Key, swapped::Key>("field 1 of `key` was `shop`, and is now `item`");
    assert_refused::<fields::Key, grown::Key>("is now the fields (shop, item, size)");
    assert_refused::<fields::Key, wider::Key>("`key.item` was `u32`, and is now `u64`");
    assert_refused::<ids::Key, swapped_ids::Key>("was `Id`, and is now `OtherId`");
    assert_refused::<plain::Key, negative::Key>("was `u32`, and is now `i32`");
    assert_refused::<tree::Key, other_tree::Key>("`key::Leaf` was `u8`");
}

#[test]
fn a_harmless_change_is_accepted() {
    assert_eq!(change::<first::Key, appended::Key>(), None);
    assert_eq!(change::<appended::Key, first::Key>(), None);
    assert_eq!(change::<first::Key, renamed::Key>(), None);
    assert_eq!(change::<fields::Key, reworded::Key>(), None);
}

#[test]
fn a_variant_keeps_its_position_after_a_downgrade() {
    let db = Db::temporary().unwrap();
    assert_eq!(refusal::<first::Key>(&db), None);
    assert_eq!(refusal::<appended::Key>(&db), None);
    assert_eq!(refusal::<first::Key>(&db), None);
    assert!(refusal::<forked::Key>(&db).unwrap().contains("was `Shop`"));
}

#[test]
fn a_change_is_found_behind_parts_that_check_their_input() {
    /// Accepts only text with `MARK`.
    #[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(try_from = "String")]
    struct Checked<const MARK: char>(String);

    impl<const MARK: char> TryFrom<String> for Checked<MARK> {
        type Error = &'static str;

        fn try_from(text: String) -> Result<Self, Self::Error> {
            assert_ne!(text, "1", "a conversion may also panic");
            if text.contains(MARK) { Ok(Self(text)) } else { Err("the mark is missing") }
        }
    }

    #[derive(Serialize, Deserialize, PartialEq)]
    struct Named<T> {
        code: Checked<'§'>,
        rest: T,
    }

    type Before = (Checked<'@'>, Checked<'Z'>, NonZeroU32, IpAddr, tree::Key);
    type Nested<T> = (Before, Option<Vec<BTreeMap<Checked<'@'>, T>>>);
    assert_refused::<Nested<first::Key>, Nested<inserted::Key>>("was `Order`");
    assert_refused::<Named<first::Key>, Named<inserted::Key>>("of `key.rest` was `Order`");
}

#[test]
fn the_shape_follows_its_keyspace() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path().join("store")).unwrap();
    let records = db.typed_keyspace::<first::Key, u8>("draft").unwrap();
    records.put(first::Key::Order(7), 1).unwrap();
    db.rename_keyspace("draft", "original").unwrap();
    db.copy_keyspace("original", "records").unwrap();
    db.drop_keyspace(&records).unwrap();
    db.checkpoint(dir.path().join("copy")).unwrap();

    for is_read_only in [true, false] {
        let db = Db::options().read_only(is_read_only).open(dir.path().join("copy")).unwrap();
        let position = db.position();
        assert!(refusal::<inserted::Key>(&db).is_some());
        assert!(db.existing_keyspace::<inserted::Key, u8>("records").is_err());
        assert_eq!(refusal::<first::Key>(&db), None);
        assert_eq!(db.position(), position);
        assert_eq!(refusal::<appended::Key>(&db), None);
    }

    db.drop_keyspace(&db.raw_keyspace("records").unwrap().unwrap()).unwrap();
    assert_eq!(refusal::<inserted::Key>(&db), None);
}

#[test]
fn no_crash_leaves_a_key_without_its_shape() {
    let workload = |disk: &TestDisk, (): &mut ()| {
        let db = disk.open_with("/store", &Db::options().durability(Durability::Memory))?;
        db.typed_keyspace::<first::Key, u8>("records")?.put(first::Key::Order(7), 1)?;
        db.sync()
    };
    crash_test(workload, |disk, ()| {
        let db = disk.open("/store")?;
        if db.raw_keyspace("records")?.is_some_and(|raw| raw.iter().next().is_some()) {
            assert!(refusal::<inserted::Key>(&db).is_some());
        }
        Ok(())
    });
}

#[test]
fn a_keyspace_can_be_created_in_the_closure_of_a_transaction() {
    let db = Db::temporary().unwrap();
    db.transact(|tx| {
        let records = db.typed_keyspace::<first::Key, u8>("records")?;
        tx.put(&records, first::Key::User(7), 1)
    })
    .unwrap();
    assert!(refusal::<inserted::Key>(&db).is_some());
}

/// Creates a keyspace with types named `Key` and `value_type`, but without a schema, as versions
/// before schemas did. It has the raw `pairs`.
pub(crate) fn without_schema(db: &Db, value_type: &str, pairs: &[(&[u8], &[u8])]) {
    let raw = keyspace_of_types(db, "records", ["Key", value_type], false, true).unwrap().unwrap();
    for (key, value) in pairs {
        raw.put(key, value).unwrap();
    }
}

#[test]
fn an_older_keyspace_records_the_first_type_that_decodes_its_keys() {
    let db = Db::temporary().unwrap();
    let [order, user] = [2, 3].map(|tag| [tag, 0, 0, 0, 0, 0, 0, 0, 7]);
    without_schema(&db, "u8", &[(&order, &[1]), (&user, &[2])]);

    assert!(refusal::<plain::Key>(&db).unwrap().contains("do not decode"));
    // This one decodes only some, and so may be an older version. It must not be recorded.
    assert_eq!(refusal::<removed::Key>(&db), None);

    let records = db.typed_keyspace::<first::Key, u8>("records").unwrap();
    assert_eq!(records.get(first::Key::User(7)).unwrap(), Some(2));
    assert!(refusal::<inserted::Key>(&db).is_some() && refusal::<removed::Key>(&db).is_some());
}

#[test]
fn a_change_from_one_kind_of_text_to_another_is_refused() {
    use chrono::{DateTime, NaiveDateTime, Utc};

    #[derive(Serialize, Deserialize, PartialEq)]
    enum Key<T> {
        First,
        Visit(T),
        Last,
    }

    let db = Db::temporary().unwrap();
    let db = db.with_type_name::<NaiveDateTime>("Time").unwrap();
    let db = db.with_type_name::<DateTime<Utc>>("Time").unwrap();
    let records = db.typed_keyspace::<Key<NaiveDateTime>, u8>("records").unwrap();
    for key in [Key::First, Key::Visit(NaiveDateTime::default()), Key::Last] {
        records.put(key, 1).unwrap();
    }
    assert!(refusal::<Key<DateTime<Utc>>>(&db).unwrap().contains("do not decode"));
    assert_eq!(refusal::<Key<NaiveDateTime>>(&db), None);
}
