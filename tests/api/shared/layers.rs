//! Expiring and typed keyspaces.

use std::time::Duration;

use strandline::{Error, Expiring, Position, Typed};

use super::open;
use crate::changes::drain;
use crate::keys;

#[test]
fn an_expired_key_is_invisible_and_is_purged_unless_it_was_renewed() {
    let (_place, db) = open();
    let sessions = Expiring::new((*db).clone());
    sessions.put("renewed", "old", Duration::ZERO).unwrap();
    sessions.put("renewed", "new", Duration::MAX).unwrap();
    sessions.put("deleted", "", Duration::MAX).unwrap();
    sessions.delete("deleted").unwrap();
    sessions.put("expired", "", Duration::ZERO).unwrap();

    assert_eq!(sessions.get("expired").unwrap(), None);
    assert_eq!(keys(sessions.range(..)), "renewed");
    assert_eq!(sessions.purge().unwrap(), 1);
    assert_eq!(sessions.get("renewed").unwrap().unwrap(), "new");

    let rows: Vec<_> = db.iter().map(|row| row.unwrap().0).collect();
    assert_eq!(rows, [&b"drenewed"[..], b"i\xff\xff\xff\xff\xff\xff\xff\xffrenewed"]);
    assert_eq!(db.get("drenewed").unwrap().unwrap(), b"\xff\xff\xff\xff\xff\xff\xff\xffnew");
}

/// Regression: nothing was written, so a put with an unknown outcome could still follow.
#[test]
fn deleting_an_expiring_key_that_is_missing_is_a_write() {
    let (_place, db) = open();
    Expiring::new((*db).clone()).delete("missing").unwrap();
    assert_eq!(drain(db.changes(Position::START).unwrap()).len(), 1);
}

#[test]
fn typed_keys_keep_their_order_and_another_type_is_an_error() {
    let (_place, db) = open();
    let typed = Typed::<(String, i64), Vec<String>>::new((*db).clone());
    let sorted = [("a", -300), ("a", -1), ("a", 0), ("a", 256), ("a\0", 0), ("ab", i64::MIN)];
    let sorted = sorted.map(|(name, number)| (name.to_owned(), number));
    let value = vec!["value".to_owned()];
    db.transact(|tx| sorted.iter().rev().try_for_each(|key| typed.put_in(tx, key, &value)))
        .unwrap();

    let found: Vec<_> = typed.range(..).unwrap().map(|pair| pair.unwrap().0).collect();
    assert_eq!(found, sorted);
    assert_eq!(typed.prefix(&"a").unwrap().count(), 4);
    assert_eq!(typed.get(&sorted[0]).unwrap(), Some(value));

    let wrong = Typed::<(String, i64), u8>::new((*db).clone());
    assert!(matches!(wrong.get(&sorted[0]), Err(Error::WrongType { .. })));
}
