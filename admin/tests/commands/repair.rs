//! Runs `verify`, `inspect` and `repair` on corrupt stores.
//!
//! The commands must report all corruption and change nothing without `--apply`. A repaired store
//! must contain every entry that was not explicitly discarded.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use strandline_engine::{Engine, EngineOptions, KeyspaceId, group_dir, log_dir, state_dir};
use tempfile::TempDir;

use crate::{assert_exit, binary, contents};

const BLOCK: u64 = 4096;

fn options() -> EngineOptions {
    let mut options = EngineOptions { background: false, ..EngineOptions::default() };
    options.wal.segment_size = 1 << 20;
    options
}

fn key(number: u32) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

/// Creates a closed store with 40 entries of 100 KiB. Those up to `flushed` are in tables.
fn store(flushed: u32) -> TempDir {
    let dir = TempDir::new().unwrap();
    let db = Engine::open(dir.path(), options()).unwrap();
    for number in 1..=40 {
        let value = vec![u8::try_from(number).unwrap(); 100 << 10];
        db.put(KeyspaceId::DEFAULT, &key(number), &value).unwrap();
        if number == flushed {
            db.flush().unwrap();
        }
    }
    db.close().unwrap();
    dir
}

/// Returns the segments in use, oldest first.
fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(log_dir(dir)).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|ending| ending == "segment") {
            let header = &fs::read(&path).unwrap()[..24];
            if header[6] == 2 {
                found.insert(u64::from_le_bytes(header[16..24].try_into().unwrap()), path);
            }
        }
    }
    found.into_values().collect()
}

fn corrupt(path: &Path, offset: u64, len: usize) {
    let file = fs::File::options().write(true).open(path).unwrap();
    (&file).seek(SeekFrom::Start(offset)).unwrap();
    (&file).write_all(&vec![0xa5; len]).unwrap();
}

/// Runs a subcommand with `--json` and returns its exit code and output.
fn run(arguments: &str, dir: &TempDir) -> (i32, Value) {
    let mut command = binary();
    let ended = command.args(arguments.split(' ')).arg(dir.path()).arg("--json").output().unwrap();
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(!error.contains("panicked"), "{arguments}: {error}");

    let output = serde_json::from_slice(&ended.stdout).unwrap_or(error.into());
    (ended.status.code().unwrap(), output)
}

/// Like `run`, and checks the exit code.
#[track_caller]
fn expect(arguments: &str, dir: &TempDir, code: i32) -> Value {
    let (found, output) = run(arguments, dir);
    assert_eq!(found, code, "{arguments}: {output}");
    output
}

/// Runs `repair --apply`, checks its exit code and whether it has acted, and returns its output.
#[track_caller]
fn apply(flags: &str, dir: &TempDir, code: i32, is_applied: bool) -> Value {
    let (found, output) = run(format!("repair --apply {flags}").trim(), dir);
    assert_eq!((found, &output["applied"]), (code, &json!(is_applied)), "{output}");
    output
}

/// Returns the numbers of the entries in a store.
fn held(dir: &Path) -> Vec<u32> {
    let db = Engine::open(dir, options()).unwrap();
    let is_held = |number: &u32| {
        let value = db.get(KeyspaceId::DEFAULT, &key(*number)).unwrap();
        value.is_some_and(|value| {
            assert_eq!(value.as_ref(), vec![u8::try_from(*number).unwrap(); 100 << 10]);
            true
        })
    };
    let found = (1..=40).filter(is_held).collect();
    db.close().unwrap();
    found
}

#[test]
fn a_valid_store_needs_no_repair() {
    let dir = store(10);
    let before = contents(dir.path());
    assert_eq!(expect("verify", &dir, 0)["corruptions"], json!([]));
    let (code, output) = run("repair", &dir);
    assert_eq!((code, &output["needed"]), (0, &Value::Bool(false)), "{output}");
    assert_eq!(run("repair --apply", &dir).0, 0);
    assert_eq!(contents(dir.path()), before);
    assert_eq!(run("repair --apply --dry-run", &dir).0, 2, "one or the other");
    assert_eq!(run("repair --lose-from 3", &dir).0, 2, "with --apply only");
    assert_eq!(crate::run("repair --json", &dir.path().join("nowhere")).0, 3);
}

#[test]
fn a_lost_end_is_reported_and_discarded_only_with_consent() {
    for flushed in [10, 40] {
        let dir = store(flushed);
        let db = Engine::open(dir.path(), options()).unwrap();
        let newest = segments(dir.path()).pop().unwrap();
        let old = fs::read(&newest).unwrap();
        let first_lost = db.log().last().next();
        db.put(KeyspaceId::DEFAULT, b"lost", b"write").unwrap();
        db.close().unwrap();
        drop(db);
        fs::write(newest, old).unwrap();

        let error = Engine::open(dir.path(), options()).map(drop).unwrap_err().to_string();
        assert!(error.contains("lost synced writes"), "{error}");
        assert!(error.contains("`store-admin repair`"), "{error}");
        expect("verify", &dir, 1);
        apply("", &dir, 1, false);

        apply(&format!("--lose-from {first_lost}"), &dir, 0, true);
        expect("verify", &dir, 0);
        assert_eq!(held(dir.path()).len(), 40);
    }
}

#[test]
fn a_header_is_restored_without_loss() {
    let dir = store(10);
    for path in segments(dir.path()) {
        corrupt(&path, 0, 64);
    }
    // Only the preallocated segments still identify the log.
    let before = contents(dir.path());
    expect("verify", &dir, 1);
    assert!(Engine::open(dir.path(), options()).is_err(), "it is corrupt");
    assert_eq!(contents(dir.path()), before, "verify changes nothing");

    let dir = store(10);
    let newest = segments(dir.path()).pop().unwrap();
    corrupt(&newest, 0, 64);
    let before = contents(dir.path());
    let (code, output) = run("repair", &dir);
    assert_eq!((code, output["corruptions"].as_array().unwrap().len()), (1, 1), "{output}");
    assert_eq!(output["discarded"], Value::Null, "{output}");
    assert_eq!(contents(dir.path()), before, "a plan changes nothing");
    let output = apply("", &dir, 0, true);
    let kept = PathBuf::from(output["aside"][0]["kept_as"].as_str().unwrap());
    assert_eq!(fs::read(kept).unwrap(), before[&newest]);
    assert_eq!(held(dir.path()), (1..=40).collect::<Vec<_>>());
}

/// After corruption in the middle of the log, `--lose-from` must name the first lost position.
#[test]
fn discarding_acknowledged_entries_needs_confirmation() {
    let dir = store(10);
    let segments = segments(dir.path());
    let middle = &segments[segments.len() - 2];
    // Corrupt the newest segment too, to check that both corruptions are reported.
    corrupt(middle, BLOCK, 4096);
    corrupt(segments.last().unwrap(), BLOCK + 100, 10);
    let before = contents(dir.path());
    let output = expect("verify", &dir, 1);
    assert_eq!(output["corruptions"].as_array().unwrap().len(), 2, "{output}");
    assert!(Engine::open(dir.path(), options()).is_err(), "it is corrupt");
    let output = expect("repair --dry-run", &dir, 1);
    let first = output["discarded"][0].as_u64().unwrap();
    assert_eq!(output["discarded"][1], 40, "{output}");
    let advice = output["advice"].as_str().unwrap();
    assert!(advice.contains(&format!("--lose-from {first}")), "{advice}");
    for refused in [String::new(), format!("--lose-from {}", first + 1)] {
        apply(&refused, &dir, 1, false);
        assert_eq!(contents(dir.path()), before);
    }
    // A loss that the user has permitted is a success.
    let output = apply(&format!("--lose-from {first}"), &dir, 0, true);
    for one in output["aside"].as_array().unwrap() {
        let kept = fs::read(one["kept_as"].as_str().unwrap()).unwrap();
        let was = &before[Path::new(one["file"].as_str().unwrap())];
        assert!(kept == *was, "{one} is kept");
    }
    assert_eq!(run("verify", &dir).0, 0, "the store is valid now");
    let end = u32::try_from(first).unwrap();
    assert_eq!(held(dir.path()), (1..end).collect::<Vec<_>>());
}

/// Regression: new commits got the discarded positions, so a feed that resumed there skipped some.
#[test]
fn discarded_positions_are_not_used_again() {
    use strandline::{Db, Error, Position};

    let dir = store(10);
    let segments = segments(dir.path());
    corrupt(&segments[segments.len() - 2], BLOCK, 4096);
    let first = expect("repair", &dir, 1)["discarded"][0].as_u64().unwrap();
    apply(&format!("--lose-from {first}"), &dir, 0, true);

    // The engine has written this store without epochs, so its positions are its indexes.
    let db = Db::open(dir.path()).unwrap();
    assert_eq!(db.iter().count() as u64, first - 1);
    for number in 1..=40 {
        db.put(key(number), "later").unwrap();
    }
    for lost in first..=40 {
        assert!(matches!(db.changes(Position(lost)), Err(Error::ChangesTrimmed { .. })));
    }
    assert!(db.changes(Position(first - 1)).is_ok(), "this consumer has seen no lost commit");
}

/// Regression: the journal stayed, and either brought discarded entries back or kept the library
/// from opening the store.
#[test]
fn discarding_entries_sets_the_journal_of_unsynced_writes_aside() {
    let dir = store(10);
    let segments = segments(dir.path());
    corrupt(&segments[segments.len() - 2], BLOCK, 4096);

    // A store has a journal only while it is open, so this one comes from another store.
    let other_dir = TempDir::new().unwrap();
    let options = strandline::Db::options().durability(strandline::Durability::Memory);
    let other = options.open(other_dir.path()).unwrap();
    for number in 1..=45 {
        other.put(key(number), "unsynced").unwrap();
    }
    let mut names = fs::read_dir(other_dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    let name = names.find(|name| name.to_string_lossy().starts_with("unsynced-")).unwrap();
    let journal = dir.path().join(&name);
    fs::copy(other_dir.path().join(&name), &journal).unwrap();

    let first = expect("repair", &dir, 1)["discarded"][0].as_u64().unwrap();
    apply(&format!("--lose-from {}", first + 1), &dir, 1, false);
    assert!(journal.exists(), "a refused repair changes nothing");

    let output = apply(&format!("--lose-from {first}"), &dir, 0, true);
    let aside = output["aside"].as_array().unwrap().last().unwrap();
    assert!(!journal.exists() && Path::new(aside["kept_as"].as_str().unwrap()).exists());
    let db = strandline::Db::open(dir.path()).unwrap();
    assert_eq!(db.iter().count() as u64, first - 1);
}

/// Corrupt log entries that are already in tables cause no loss, with or without a repair.
#[test]
fn corruption_of_flushed_entries_loses_nothing() {
    for is_repaired in [false, true] {
        let dir = store(30);
        let segments = segments(dir.path());
        // This segment starts with flushed entries and ends with unflushed ones.
        let path = &segments[segments.len() - 2];
        corrupt(path, BLOCK, 200);
        // Recovery would use the footer to skip the corruption.
        corrupt(path, fs::metadata(path).unwrap().len() - BLOCK, 200);
        let (code, output) = run("repair", &dir);
        assert_eq!((code, &output["needed"]), (1, &Value::Bool(true)), "{output}");
        assert_eq!(output["discarded"], Value::Null, "{output}");
        if is_repaired {
            expect("repair --apply", &dir, 0);
        }
        assert_eq!(held(dir.path()), (1..=40).collect::<Vec<_>>());
    }
}

/// Restarting a log that ends before the tables may lose later entries, so it needs confirmation.
#[test]
fn restarting_a_short_log_needs_confirmation() {
    let dir = store(40);
    let db = Engine::open(dir.path(), options()).unwrap();
    db.close().unwrap();
    drop(db);
    let all = segments(dir.path());
    for path in &all[1..] {
        fs::remove_file(path).unwrap();
    }
    assert!(Engine::open(dir.path(), options()).is_err(), "files are missing");
    expect("verify", &dir, 1);
    let before = contents(dir.path());
    let output = apply("--lose-from 1000", &dir, 1, false);
    assert!(output["advice"].as_str().unwrap().contains("mount it; otherwise restore"), "{output}");
    assert_eq!(contents(dir.path()), before);
    apply(&format!("--lose-from {}", output["flushed"].as_u64().unwrap() + 1), &dir, 0, true);
    assert_eq!(held(dir.path()), (1..=40).collect::<Vec<_>>());
}

/// A crash never shortens or removes a file, so an unknown number of acknowledged entries may be
/// missing.
#[test]
fn discarding_a_missing_tail_needs_confirmation() {
    let newest = |dir: &TempDir| segments(dir.path()).pop().unwrap();
    let cut_off = |dir: &TempDir, len| {
        fs::File::options().write(true).open(newest(dir)).unwrap().set_len(len).unwrap();
    };
    let dir = store(10);
    cut_off(&dir, 900 << 10);
    let (code, output) = run("repair --apply", &dir);
    assert_eq!((code, &output["discarded"]), (0, &Value::Null), "the log ends before: {output}");
    assert_eq!(held(dir.path()), (1..=40).collect::<Vec<_>>());

    let shortened = store(10);
    cut_off(&shortened, 250 << 10);
    let removed = store(10);
    fs::remove_file(newest(&removed)).unwrap();
    for dir in [shortened, removed] {
        let output = apply("", &dir, 1, false);
        let first = output["discarded"][0].as_u64().unwrap();
        assert_eq!(output["discarded"], json!([first, null]), "{output}");
        apply(&format!("--lose-from {first}"), &dir, 0, true);
        let end = u32::try_from(first).unwrap();
        assert_eq!(held(dir.path()), (1..end).collect::<Vec<_>>());
    }
}

/// Without the manifest the contents of the tables are unknown, so only lossless repairs are made.
#[test]
fn nothing_is_discarded_without_the_manifest() {
    let dir = store(30);
    let current = state_dir(dir.path()).join("CURRENT");
    let whole = fs::read(&current).unwrap();
    corrupt(&current, 2, 1);
    let newest = segments(dir.path()).pop().unwrap();
    corrupt(&newest, 0, 64);
    assert_eq!(apply("", &dir, 1, true)["flushed"], Value::Null);

    corrupt(&newest, BLOCK, 10);
    let before = contents(dir.path());
    let (code, output) = run("repair --apply --lose-from 1", &dir);
    assert_eq!((code, &output["applied"], &output["discarded"]), (1, &json!(false), &Value::Null));
    assert!(output["advice"].as_str().unwrap().contains("manifest"), "{output}");
    assert_eq!(contents(dir.path()), before);
    fs::write(&current, whole).unwrap();
    let (_, output) = run("repair", &dir);
    assert!(output["discarded"][0].as_u64().unwrap() > 30, "{output}");
}

#[test]
fn an_emptied_directory_is_corruption() {
    let dir = TempDir::new().unwrap();
    let codes = |dir: &TempDir| ["verify", "repair"].map(|subcommand| run(subcommand, dir).0);
    Engine::open(dir.path(), options()).unwrap().close().unwrap();
    assert_eq!(codes(&dir), [0, 0], "a new store");
    for (flushed, emptied) in [(30, state_dir as fn(&Path) -> PathBuf), (30, log_dir), (0, log_dir)]
    {
        let dir = store(flushed);
        let emptied = emptied(dir.path());
        fs::remove_dir_all(&emptied).unwrap();
        assert_eq!(codes(&dir), [1, 1], "{} is not there", emptied.display());
        fs::create_dir(&emptied).unwrap();
        assert_eq!(codes(&dir), [1, 1], "{} is empty", emptied.display());
        assert!(Engine::open(dir.path(), options()).is_err(), "{} is empty", emptied.display());
    }
}

#[test]
fn a_cluster_node_is_referred_to_its_peers() {
    let dir = store(10);
    fs::write(group_dir(dir.path()).join("hard-state"), b"a replica").unwrap();
    let newest = segments(dir.path()).pop().unwrap();
    corrupt(&newest, BLOCK, 10);
    let before = contents(dir.path());
    let output = apply("--lose-from 1", &dir, 1, false);
    assert!(output["advice"].as_str().unwrap().contains("--without-peers"), "{output}");
    assert_eq!(contents(dir.path()), before);
    let (_, output) = run("repair --apply --lose-from 1 --without-peers", &dir);
    assert_eq!(output["applied"], true, "{output}");
}

/// Corrupts pseudo-random places. Every subcommand must still finish with a result.
#[test]
#[ignore = "slow"]
fn random_corruption_always_gets_a_report() {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut below = |bound: u64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state % bound
    };
    let dir = store(20);
    for turn in 0..12 {
        let files: Vec<PathBuf> = contents(dir.path()).into_keys().collect();
        let path = &files[usize::try_from(below(files.len() as u64)).unwrap()];
        let len = fs::metadata(path).unwrap().len().max(1);
        corrupt(path, below(len) / 64 * 64, usize::try_from(1 + below(5000)).unwrap());
        if turn % 4 == 3 {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.set_len(below(len)).unwrap();
        }
        for subcommand in ["verify", "repair"] {
            let (code, output) = run(subcommand, &dir);
            assert!((0..=1).contains(&code), "turn {turn}, {}: {output}", path.display());
        }
        for path in segments(dir.path()) {
            assert_exit(crate::run("inspect wal", &path), 0, "");
        }
    }
    assert!(run("repair --apply --lose-from 1", &dir).1["advice"].is_string());
}

/// A crash on Windows leaves this state, between the two renames that replace an open segment.
#[test]
fn a_segment_that_was_moved_away_for_its_replacement_is_not_missing() {
    let dir = store(0);
    let segment = segments(dir.path()).remove(1);
    fs::rename(&segment, segment.with_extension("replaced")).unwrap();

    expect("verify", &dir, 0);
    apply("", &dir, 0, false);
    assert_eq!(held(dir.path()).len(), 40);
}
