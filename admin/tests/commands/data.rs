//! The subcommands that show, copy and restore the data of a store.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use strandline::backup::{Progress, Target};
use strandline::{Db, Error, Keyspace, ProblemKind};
use strandline_engine::state_dir;
use tempfile::TempDir;

use crate::{assert_exit, binary, contents};

/// Runs a subcommand in `dir`, and returns its exit code and its combined output.
pub(crate) fn run_in(dir: impl AsRef<Path>, arguments: &str) -> (i32, String) {
    let output = binary().args(arguments.split(' ')).current_dir(dir).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[track_caller]
pub(crate) fn output(dir: &TempDir, arguments: &str) -> String {
    assert_exit(run_in(dir, arguments), 0, "")
}

#[derive(serde::Deserialize, serde::Serialize)]
struct Account {
    balance: u64,
}

/// Returns a directory with the open store `store`, which has every kind of keyspace.
fn filled() -> (TempDir, Db) {
    let dir = TempDir::new().unwrap();
    let db = Db::open(dir.path().join("store")).unwrap();
    for (key, value) in [("a/1", "one"), ("a/2", "two\nlines"), ("b", "\u{1b}[2J"), ("é", "")] {
        db.put(key, value).unwrap();
    }
    db.keyspace("empty").unwrap();
    db.keyspace("binary").unwrap().put([0xff, 0], [0x80]).unwrap();
    db.typed_keyspace::<u32, Account>("accounts").unwrap().put(7, Account { balance: 5 }).unwrap();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    sessions.put_with_ttl("ada", "token", Duration::from_secs(100_000)).unwrap();
    sessions.put("admin", "token").unwrap();
    (dir, db)
}

#[test]
fn a_store_is_read_while_it_is_open() {
    let (dir, _db) = filled();
    for (arguments, expected) in [
        ("get store a/1", "one\n"),
        ("get store é --json", "{\"keyspace\":\"default\",\"key\":\"é\",\"value\":\"\"}\n"),
        ("get store ff00 --keyspace binary --hex", "80\n"),
        ("scan store --prefix a/", "a/1\tone\na/2\ttwo\\nlines\n"),
        ("scan store --from a/2 --to é --reverse --limit 1", "b\t\\x1b[2J\n"),
        ("scan store --keyspace empty", ""),
    ] {
        assert_eq!(output(&dir, arguments), expected);
    }

    assert_exit(run_in(&dir, "keyspaces store"), 0, "u32, Account");
    let listed: Value = serde_json::from_str(&output(&dir, "keyspaces store --json")).unwrap();
    let sessions = &listed["keyspaces"][4];
    assert_eq!([&sessions["name"], &sessions["expires"]], [&json!("sessions"), &json!(true)]);

    assert_exit(run_in(&dir, "get store nobody"), 1, "has no key \"nobody\"");
    assert_exit(run_in(&dir, "get store xyz --hex"), 2, "hexadecimal");
    assert_exit(run_in(&dir, "scan store --keyspace typo"), 2, "store-admin keyspaces");
    assert_exit(run_in(&dir, "scan nowhere"), 3, "nowhere");
    assert_exit(run_in(&dir, "load store"), 3, "is locked");
    assert!(!dir.path().join("nowhere").exists());
}

#[test]
fn a_dump_loads_as_the_same_store_however_it_was_saved() {
    mod older {
        #[derive(serde::Deserialize, serde::Serialize)]
        pub(super) struct Account {}
    }

    let (dir, _db) = filled();
    let dump = output(&dir, "dump store");
    assert!(dump.contains(r#""key_hex":"ff00""#) && dump.contains("expires_at_ms"), "{dump}");

    let windows = format!("\u{feff}{}\r\n", dump.replace('\n', "\r\n"));
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (number, bytes) in [dump.trim_end().into(), windows.into_bytes(), utf16].iter().enumerate()
    {
        fs::write::<_, &Vec<u8>>(dir.path().join("dump"), bytes).unwrap();
        assert_exit(run_in(&dir, &format!("load {number} dump")), 0, "loaded 8 pairs");
        assert_eq!(output(&dir, &format!("dump {number}")), dump);
    }

    // The copy knows the fields of its values too.
    let copy = Db::open(dir.path().join("0")).unwrap();
    let older = copy.typed_keyspace::<u32, older::Account>("accounts").unwrap();
    assert!(matches!(older.put(7, older::Account {}), Err(Error::UnknownField { .. })));
}

/// Regression: `dump | load` took the part before a corrupt block for the whole store.
#[test]
fn a_dump_loads_only_if_it_has_its_start_and_its_end() {
    let (dir, _db) = filled();
    let dump = output(&dir, "dump store");
    let lines: Vec<_> = dump.split_inclusive('\n').collect();
    let load = |text: String| {
        fs::write(dir.path().join("dump"), text).unwrap();
        run_in(&dir, "load copy dump")
    };

    for len in 1..lines.len() {
        assert_exit(load(lines[..len].concat()), 2, "is cut short");
    }
    assert_exit(load(lines[..3].concat() + &dump), 2, "line 4: the dump before it is cut short");
    assert_exit(load(lines[1..].concat()), 2, "whose start is missing");
    for empty in ["", "\u{feff}\r\n \n"] {
        assert_exit(load(empty.into()), 2, "the input is empty");
    }
    assert!(!dir.path().join("copy").exists());

    let last = lines.len() - 1;
    assert_exit(load([lines[0], lines[last]].concat()), 0, "loaded 0 pairs");
    assert_exit(load(lines[1..last].concat()), 0, "loaded 8 pairs");
    assert_exit(load([&dump, r#"{"key":"a","value":""}"#, &dump].concat()), 0, "loaded 17 pairs");
}

#[test]
fn a_bad_line_is_named_and_nothing_is_loaded() {
    let (dir, db) = filled();
    db.close().unwrap();
    let before = output(&dir, "dump store");

    let good = br#"{"keyspace":"new","key":"a","value":"b"}"#;
    let long = format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(70_000));
    let cases: [(&[u8], &str); 12] = [
        (br#"["new",null,"a",null,"b"]"#, "one object"),
        (br#"{"key":"a","value":"b"#, "EOF while parsing"),
        (br#"{"key":"a","vaule":"b"}"#, "unknown field `vaule`"),
        (br#"{"key":"a","value":5}"#, "expected a string"),
        (br#"{"key":"a"}"#, "a `key` and a `value`"),
        (br#"{"key_hex":"f","value":""}"#, "`key_hex`"),
        (b"{\"key\":\"cr\xe8me\",\"value\":\"\"}", "UTF-8"),
        (br#"{"key":"a","value":"b","expires_at_ms":1900000000000}"#, r#"{"expires":true}"#),
        (br#"{"keyspace":"new","definition":{"expires":true}}"#, "use that definition"),
        (br#"{"keyspace":"strandline.internal","key":"a","value":""}"#, "cannot name"),
        (br#"{"keyspace":"new","definition":{"types":"u8, u8"}}"#, "another type"),
        (long.as_bytes(), "70000 bytes"),
    ];
    for (bad, reason) in cases {
        fs::write(dir.path().join("dump"), [good, &b""[..], bad, good].join(&b'\n')).unwrap();
        for store in ["store", "fresh"] {
            let message = assert_exit(run_in(&dir, &format!("load {store} dump")), 2, reason);
            assert!(message.contains("line 3"), "{message}");
        }
        assert!(!dir.path().join("fresh").exists());
    }
    assert_eq!(output(&dir, "dump store"), before);
}

#[test]
fn a_key_is_found_as_a_scan_prints_it() {
    let dir = TempDir::new().unwrap();
    let db = Db::open(dir.path().join("store")).unwrap();
    let keys: [&[u8]; 6] =
        [b"\xff\0\n", b"\xff", br"\xff", b"\\\xff\\", b"C:\\new\t\r", "é\u{7f}\u{202e}".as_bytes()];
    for key in keys {
        db.put(key, [key, b"!"].concat()).unwrap();
    }

    let scanned = output(&dir, "scan store");
    let pairs: BTreeMap<_, _> =
        scanned.lines().map(|line| line.split_once('\t').unwrap()).collect();
    assert_eq!(pairs.len(), keys.len(), "{scanned}");
    for (key, value) in pairs {
        assert_eq!(value, format!("{key}!"));
        assert_eq!(output(&dir, &format!("get store {key}")), format!("{value}\n"));
    }
    assert_eq!(output(&dir, r"scan store --prefix \xff").lines().count(), 2);
    assert_exit(run_in(&dir, r"get store C:\new"), 1, "a backslash starts an escape");
    for key in [r"C:\dir", r"a\", r"\xf", r"\u+123", r"\ud800"] {
        assert_exit(run_in(&dir, &format!("get store {key}")), 2, "a backslash in a key");
    }
}

#[test]
fn a_load_counts_expired_pairs_apart_and_refuses_seconds() {
    let dir = TempDir::new().unwrap();
    let load = |times: &[u64], options: &str| {
        let mut lines = vec![json!({ "keyspace": "k", "definition": { "expires": true } })];
        lines.extend(times.iter().map(|time| {
            json!({ "keyspace": "k", "key": time.to_string(), "value": "", "expires_at_ms": time })
        }));
        let lines: String = lines.iter().map(|line| format!("{line}\n")).collect();
        fs::write(dir.path().join("dump"), lines).unwrap();
        run_in(&dir, &format!("load store dump{options}"))
    };

    let times = [1_600_000_000_000, 1_600_000_000_001, 90_000_000_000_000];
    assert_exit(load(&times, ""), 0, "loaded 1 pair; 2 more had already expired\n");
    assert_exit(load(&times, " --json"), 0, r#""expired":2"#);
    let refusal = assert_exit(load(&[80_000_000_000_000, 1_900_000_000], ""), 2, "not in seconds");
    assert!(refusal.contains("line 3"), "{refusal}");
    assert_eq!(output(&dir, "scan store --keyspace k"), "90000000000000\t\n");
}

#[test]
fn a_salvage_names_the_keys_that_may_be_lost() {
    let dir = TempDir::new().unwrap();
    let db = Db::open(dir.path().join("store")).unwrap();
    let mut batch = db.batch();
    for number in 0..2000 {
        batch.put(&db, format!("key-{number:04}"), number.to_string()).unwrap();
    }
    batch.commit().unwrap();
    db.compact_range(..).unwrap();
    db.close().unwrap();
    assert_exit(run_in(&dir, "salvage store whole"), 0, "salvaged 2000 keys; none is lost");

    let files = contents(&state_dir(&dir.path().join("store")));
    let (path, mut bytes) = files.into_iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    bytes[100] ^= 1;
    fs::write(path, bytes).unwrap();

    let error = assert_exit(run_in(&dir, "dump store"), 1, ".table");
    assert!(error.contains("`salvage`") && !error.contains(r#""dump":"end""#), "{error}");
    assert_exit(run_in(&dir, "salvage store text"), 1, "may lack keys from \"key-0000\" to before");
    let report = assert_exit(run_in(&dir, "salvage store rest --json"), 1, "");
    let report: Value = serde_json::from_str(&report).unwrap();
    let first = output(&dir, "scan rest --limit 1");
    assert_eq!(report["lost"][0]["end"], first.split('\t').next().unwrap());
    assert_eq!(report["keys"], output(&dir, "scan rest").lines().count());
    assert_exit(run_in(&dir, "salvage store rest"), 2, "is not empty");

    let db = Db::open(dir.path().join("store")).unwrap();
    assert!(matches!(db.get("key-0000"), Err(Error::Corruption(_))));
    let problem = (0..6000).find_map(|_| {
        std::thread::sleep(Duration::from_millis(10));
        db.health().problems.into_iter().find(|problem| problem.kind == ProblemKind::Corruption)
    });
    assert!(problem.unwrap().remedy.contains("`salvage`"));
}

#[test]
fn backups_are_listed_verified_and_restored() {
    let (dir, db) = filled();
    let target = Target::open(dir.path().join("backups").to_str().unwrap()).unwrap();
    let mut archiver = db.archiver(&target).unwrap();
    archiver.backup(&Progress::default()).unwrap();
    let dump = output(&dir, "dump store");
    let position = db.position();
    db.put("later", "").unwrap();
    archiver.archive_log().unwrap();

    let list = assert_exit(run_in(&dir, "backup list backups"), 0, "the log is archived until");
    let (time, _) = list.split_once("until ").unwrap().1.split_once(',').unwrap();
    output(&dir, &format!("restore backups listed --at {time}"));
    assert_eq!(output(&dir, "dump listed"), output(&dir, "dump store"));
    assert_exit(run_in(&dir, "backup verify backups"), 0, "all are intact");
    let end = format!("position {}", db.position());
    assert!(list.contains(&end), "{list}");
    assert_exit(run_in(&dir, "restore backups latest"), 0, &end);
    assert_eq!(output(&dir, "dump latest"), output(&dir, "dump store"));
    output(&dir, &format!("restore backups earlier --json --at {position}"));
    assert_eq!(output(&dir, "dump earlier"), dump);
    assert_exit(run_in(&dir, "restore backups store"), 3, "is not empty");

    let files = contents(&dir.path().join("backups"));
    let chunk = files.keys().find(|path| path.parent().unwrap().ends_with("chunks")).unwrap();
    fs::write(chunk, "damaged").unwrap();
    assert_exit(run_in(&dir, "backup verify backups"), 1, "1 is damaged or missing");

    // An encrypted object is recognized by its start, also in a build without encryption.
    for path in files.keys().filter(|path| path.extension().is_some_and(|end| end == "json")) {
        fs::write(path, [&b"SLBE\x01\0\0\0"[..], &[7; 64]].concat()).unwrap();
    }
    for arguments in ["backup list backups", "backup verify backups", "restore backups secret"] {
        assert_exit(run_in(&dir, arguments), 3, "--backup-key-file");
    }
}
