//! `get`, `scan` and `load` on typed keyspaces.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use strandline::{Db, Definition};
use tempfile::TempDir;

use crate::assert_exit;
use crate::data::{output, run_in};

#[derive(Deserialize, PartialEq, Serialize)]
struct UserId(u16);

#[derive(Deserialize, PartialEq, Serialize)]
enum Place {
    Nowhere,
    Host(IpAddr, Option<Duration>),
    Shelf { label: String, sizes: BTreeMap<char, Vec<u8>> },
    Within(Box<Place>, u8),
}

/// It has the name under which Python records JSON.
#[derive(Deserialize, Serialize)]
struct Json {
    size: u8,
}

fn fill<K, V>(db: &Db, name: &str, pairs: impl IntoIterator<Item = (K, V)>)
where
    K: Serialize + DeserializeOwned + PartialEq + 'static,
    V: Serialize + DeserializeOwned + 'static,
{
    let keyspace = db.typed_keyspace::<K, V>(name).unwrap();
    for (key, value) in pairs {
        keyspace.put(key, value).unwrap();
    }
}

/// Returns a directory with the closed store `store`. The number 49 is encoded as the text `1`.
fn filled() -> TempDir {
    let dir = TempDir::new().unwrap();
    let db = Db::open(dir.path().join("store")).unwrap();
    fill(&db, "names", ["ada", "adam", "b\0\\"].map(|name| (name.to_owned(), 49_u8)));
    fill(&db, "numbers", [-5_i64, 5, 70].map(|number| (number, 49_u8)));
    fill(&db, "ids", [(UserId(258), "x".to_owned())]);
    fill(&db, "pairs", [(("a".to_owned(), [1_u8, 2], Some(vec![0_u16])), vec![200_u8; 40])]);
    let sizes = [('é', vec![0, 1, 2])].into();
    let places = [
        Place::Nowhere,
        Place::Host([192, 0, 2, 1].into(), Some(Duration::from_secs(1))),
        Place::Shelf { label: "top".into(), sizes },
        Place::Within(Box::new(Place::Nowhere), 1),
    ];
    fill(&db, "places", places.map(|place| (place, Json { size: 1 })));
    fill(&db, &"long".repeat(58), [((1_u8, 2_u8), "hashed".to_owned())]);

    // Python records only the names of the types.
    for (name, types) in [("users", "String, Json"), ("pickles", "Bytes, Pickle")] {
        let definition = Definition { types: Some(types.into()), ..Definition::default() };
        db.define_keyspace(name, &definition).unwrap().put("ada\0", "{}").unwrap();
    }
    db.close().unwrap();
    dir
}

#[test]
fn strings_and_integers_are_taken_and_shown_as_keys() {
    let dir = filled();
    for (arguments, expected) in [
        ("get store ada --keyspace users", "{}\n"),
        ("get store 61646100 --keyspace users --hex", "7b7d\n"),
        (r"get store b\x00\\ --keyspace names", "1\n"),
        ("scan store --keyspace names --prefix ada", "ada\t1\nadam\t1\n"),
        ("scan store --keyspace names --from adam", "adam\t1\nb\\x00\\\\\t1\n"),
        ("get store -5 --keyspace numbers", "1\n"),
        ("scan store --keyspace numbers --from -9 --to 70", "-5\t1\n5\t1\n"),
        ("scan store --keyspace ids", "258\t\\xa1x\n"),
    ] {
        assert_eq!(output(&dir, arguments), expected, "{arguments}");
    }

    for (arguments, code, part) in [
        ("get store 6 --keyspace numbers", 1, "has no key \"6\"\n"),
        ("get store 70000 --keyspace ids", 2, "an integer from 0 to 65535"),
        ("scan store --keyspace numbers --prefix 7", 2, "--from"),
        (r"get store \xff --keyspace names", 2, "UTF-8"),
        ("get store a --keyspace pairs", 1, "are encoded: list them with `scan --hex`"),
        ("scan store --keyspace places --prefix top", 0, "are encoded"),
    ] {
        assert_exit(run_in(&dir, arguments), code, part);
    }

    let db = Db::open(dir.path().join("store")).unwrap();
    db.raw_keyspace("users").unwrap().unwrap().put("bob", "{}").unwrap();
    assert_exit(run_in(&dir, "scan store --keyspace users"), 1, "0x626f62");
}

#[test]
fn all_that_programs_have_written_is_loaded() {
    let dir = filled();
    let dump = output(&dir, "dump store");
    fs::write(dir.path().join("dump"), &dump).unwrap();
    for store in ["store", "copy"] {
        assert_exit(run_in(&dir, &format!("load {store} dump")), 0, "loaded 15 pairs");
        assert_eq!(output(&dir, &format!("dump {store}")), dump);
    }
}

#[test]
fn a_pair_that_does_not_fit_the_recorded_types_is_not_loaded() {
    let dir = filled();
    let before = output(&dir, "dump store");
    for (keyspace, key, value, reason) in [
        ("users", "bob", "{}", r#""key_hex":"626f6200""#),
        ("users", "bob\0\0", "{}", "too long"),
        ("users", "\x01bob\0", "{}", "needless escape"),
        ("users", "bob\0", "x", "not JSON"),
        ("numbers", "5", "1", r#""key_hex":"8000000000000005""#),
        ("names", "bob\0", "123", "not one value"),
        ("ids", "abc", "", "too long"),
        ("ids", "ab", "5", "the value does not fit"),
        ("pairs", "a\0bc\x03d", "", "too short"),
        ("places", "\x06", "", "unknown variant"),
        ("places", "\x04top\0", "", "too short"),
    ] {
        let bad = json!({ "keyspace": keyspace, "key": key, "value": value });
        fs::write(dir.path().join("dump"), format!("{before}{bad}")).unwrap();
        for store in ["store", "fresh"] {
            let message = assert_exit(run_in(&dir, &format!("load {store} dump")), 2, reason);
            assert!(message.contains(&format!("line {}", before.lines().count() + 1)), "{message}");
        }
    }
    assert_eq!(output(&dir, "dump store"), before);
    assert!(!dir.path().join("fresh").exists());
}
