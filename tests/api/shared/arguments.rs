//! The arguments that typed keyspaces accept.

use std::collections::HashSet;

use strandline::Bytes;

use super::open;

#[test]
fn borrowed_arguments_stand_for_owned_ones() {
    let (_place, db) = open();
    let names = db.typed_keyspace::<String, Vec<u8>>("names").unwrap();
    names.put(String::from("ada"), b"1").unwrap();
    names.put("bob", &[2][..]).unwrap();
    assert_eq!(names.multi_get(&["ada", "bob"]).unwrap(), [Some(vec![b'1']), Some(vec![2])]);
    assert_eq!(names.range("b"..).try_count().unwrap(), 1);
    assert_eq!(names.prefix("ad").try_count().unwrap(), 1);

    let paths = db.typed_keyspace::<(String, i8, String), String>("paths").unwrap();
    paths.put((String::from("a"), -1, String::from("b")), "value").unwrap();
    assert_eq!(paths.get(("a", -1, "b")).unwrap().unwrap(), "value");
    assert_eq!(paths.prefix("a").try_count().unwrap(), 1);

    let blobs = db.typed_keyspace::<Vec<u8>, Bytes>("blobs").unwrap();
    assert!(blobs.compare_and_swap(b"\0", None, Some(b"raw")).unwrap());
    assert_eq!(blobs.get(vec![0]).unwrap().unwrap(), "raw");
}

/// Equal hash sets can have different encodings, so comparing bytes would fail here.
#[test]
fn a_typed_compare_and_swap_compares_values() {
    let (_place, db) = open();
    let sets = db.expiring_keyspace::<String, HashSet<u8>>("sets").unwrap();
    let set = |len| (0..len).collect::<HashSet<u8>>();

    assert!(sets.compare_and_swap("key", None, Some(&set(50))).unwrap());
    assert!(!sets.compare_and_swap("key", None, None).unwrap());
    assert!(!sets.compare_and_swap("key", Some(&set(49)), None).unwrap());
    assert!(sets.compare_and_swap("key", Some(&set(50)), None).unwrap());
    assert!(!sets.contains_key("key").unwrap());
}
