//! Tests of a cursor's moves, and of the keys that they count as read in a transaction.

use std::time::Duration;

use strandline::{Cursor, Error, Keyspace, Readable};

use super::open;
use crate::PATIENCE;

/// Makes the moves in `script`, and joins the keys at which they arrive. `-` stands for none.
fn walk(cursor: &mut Cursor, script: &str) -> String {
    let keys = script.split(' ').map(|word| {
        let pair = match word.split_at(1) {
            ("+", "") => cursor.next(),
            ("-", "") => cursor.prev(),
            ("^", "") => cursor.seek_to_first(),
            ("$", "") => cursor.seek_to_last(),
            (">", key) => cursor.seek(key),
            ("<", key) => cursor.seek_for_prev(key),
            _ => panic!("{word} is not a move"),
        };
        pair.unwrap().map_or("-".into(), |(key, _)| String::from_utf8(key).unwrap())
    });
    keys.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_cursor_seeks_and_turns_within_its_range_and_its_moment() {
    let (_place, db) = open();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    sessions.put_with_ttl("e", "", Duration::ZERO).unwrap();
    sessions.put_with_ttl("d", "", PATIENCE).unwrap();
    db.put("d", "").unwrap();

    for keyspace in [&*db, &sessions] {
        for key in &["b", "f", "h"] {
            keyspace.put(key, "").unwrap();
        }
        let snapshot = db.snapshot();
        let mut tx = db.transaction();
        let cursors = [keyspace.cursor(..), snapshot.view(keyspace).cursor(..)];
        let mut bounded = keyspace.cursor("c".."h");
        keyspace.put("c", "").unwrap();

        for mut cursor in cursors {
            assert_eq!(walk(&mut cursor, "- - + + + + -"), "h f h - - - h");
            assert_eq!(walk(&mut cursor, ">c - - - + >d <d <e +"), "d b - - b d d d f");
            assert_eq!(walk(&mut cursor, ">z - <a + $ ^"), "- h - b h b");
        }
        assert_eq!(walk(&mut bounded, "+ - >a <z + >z - <b"), "d - d f - - f -");

        tx.delete_range(keyspace, "c".."g").unwrap();
        tx.put(keyspace, "e", "").unwrap();
        assert_eq!(walk(&mut tx.view(keyspace).cursor(..), ">c + - - + <g"), "e h e b e e");
    }

    let mut cursor = db.cursor(..);
    db.close().unwrap();
    assert!(matches!(cursor.next(), Err(Error::Closed)));
}

#[test]
fn a_transaction_reads_what_its_cursor_passes_but_not_what_it_jumps_over() {
    let (_place, db) = open();
    for key in &["b", "d", "m", "x"] {
        db.put(key, "").unwrap();
    }

    // The cursor passes `b` to `d`, jumps to `w`, and passes from `x` back to `m`.
    for (rival, conflicts) in [("c", true), ("p", true), ("g", false), ("y", false)] {
        let mut tx = db.transaction();
        assert_eq!(walk(&mut tx.view(&db).cursor(..), ">b + >w -"), "b d x m");
        tx.put(&db, "z", "").unwrap();

        db.put(rival, "").unwrap();
        assert_eq!(matches!(tx.commit(), Err(Error::Conflict)), conflicts, "{rival}");
        db.delete(rival).unwrap();
    }
}
