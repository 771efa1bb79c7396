//! What verbs say to people when something is wrong, as the real program says it.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use strandline_engine::{Db, DbOptions, KeyspaceId, log_dir, state_dir};

use crate::common::directory::Directory;

/// The exit code of a verb, and all that it said.
fn run(arguments: &[&str], dir: &Path) -> (Option<i32>, String) {
    let program = env!("CARGO_BIN_EXE_strandline");
    let ended = Command::new(program).args(arguments).arg(dir).output().unwrap();
    let said = [ended.stdout, ended.stderr].concat();
    (ended.status.code(), String::from_utf8(said).unwrap())
}

fn open(dir: &Path) -> Db {
    let mut options = DbOptions { background: false, ..DbOptions::default() };
    options.wal.segment_size = 4 << 20;
    Db::open(dir, options).unwrap()
}

/// Writes entries of 100 KiB.
fn put(db: &Db, numbers: Range<u8>) {
    for number in numbers {
        db.put(KeyspaceId::DEFAULT, &[number], &vec![number; 100 << 10]).unwrap();
    }
}

/// A closed store of 20 entries, the first of them in a table.
fn store(dir: &Path) {
    let db = open(dir);
    put(&db, 0..1);
    db.flush().unwrap();
    put(&db, 1..20);
    db.close().unwrap();
}

fn corruption_table(dir: &Path) {
    let table = file(&state_dir(dir), "table", |_| true);
    let mut bytes = fs::read(&table).unwrap();
    bytes[100] ^= 1;
    fs::write(&table, bytes).unwrap();
}

fn file(dir: &Path, ending: &str, is_wanted: impl Fn(&[u8]) -> bool) -> PathBuf {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths = paths.filter(|path| path.extension().is_some_and(|found| found == ending));
    paths.find(|path| is_wanted(&fs::read(path).unwrap())).unwrap()
}

/// It said of entries that had been acknowledged that they perhaps never were.
#[test]
fn what_was_cut_off_may_have_been_acknowledged() {
    let dir = Directory::new();
    store(&dir.0);
    let segment = file(&log_dir(&dir.0), "segment", |bytes| bytes[6] == 2);
    fs::File::options().write(true).open(segment).unwrap().set_len(1 << 20).unwrap();
    let (code, said) = run(&["repair"], &dir.0);
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("may have been acknowledged: the newest file was cut off"), "{said}");
    assert!(!said.contains("perhaps never"), "{said}");
}

/// Advice to put a single file back has made stores worse.
#[test]
fn a_corrupt_table_is_restored_with_everything_else() {
    let dir = Directory::new();
    store(&dir.0);
    let db = open(&dir.0);
    put(&db, 20..100);
    db.flush().unwrap();
    // The next segment says that what is in tables was let go.
    put(&db, 100..180);
    db.close().unwrap();
    corruption_table(&dir.0);
    let (code, said) = run(&["verify"], &dir.0);
    let pasted = format!("`strandline repair {}`", dir.0.display());
    assert!(code == Some(1) && said.contains(&pasted), "{said}");
    let (code, said) = run(&["repair"], &dir.0);
    let advice = "nothing was changed: restore the whole directory from one backup, never single files; if there is none, copy";
    assert!(code == Some(1) && said.contains(advice), "{said}");
}

/// To restore a backup would have lost what came after it.
#[test]
fn tables_are_made_anew_from_a_log_that_has_everything() {
    let dir = Directory::new();
    store(&dir.0);
    corruption_table(&dir.0);
    let (code, said) = run(&["repair"], &dir.0);
    assert!(code == Some(1) && said.contains("has every entry since the first"), "{said}");
    let pasted = said.split('`').nth(1).unwrap();
    assert!(Command::new("sh").args(["-c", pasted]).status().unwrap().success());
    let db = open(&dir.0);
    for number in 0..20 {
        let found = db.get(KeyspaceId::DEFAULT, &[number]).unwrap().unwrap();
        assert_eq!(found[..], vec![number; 100 << 10]);
    }
}

/// It let the log go in front of what the tables were said to hold: the only good copy of what was corrupt there.
#[test]
fn nothing_is_let_go_while_a_table_is_corrupt() {
    let dir = Directory::new();
    store(&dir.0);
    let db = open(&dir.0);
    db.flush().unwrap();
    db.close().unwrap();
    let segment = file(&log_dir(&dir.0), "segment", |bytes| bytes[6] == 2);
    let whole = fs::read(&segment).unwrap();
    let mut corrupt = whole.clone();
    // Within the entry of 100 KiB that begins behind the first ten.
    corrupt[1 << 20] ^= 1;
    fs::write(&segment, &corrupt).unwrap();
    corruption_table(&dir.0);
    for arguments in
        [&["repair"][..], &["repair", "--apply"], &["repair", "--apply", "--lose-from", "1"]]
    {
        let (code, said) = run(arguments, &dir.0);
        assert!(code == Some(1) && said.contains("the only good copy"), "{said}");
        assert!(!said.contains("without loss") && !said.contains("let go, as by"), "{said}");
        assert_eq!(fs::read(&segment).unwrap(), corrupt, "nothing is changed");
    }
    let (_, said) = run(&["repair"], &dir.0);
    let pasted = said.split('`').find(|command| command.starts_with("mv ")).unwrap();
    assert!(Command::new("sh").args(["-c", pasted]).status().unwrap().success());
    let (_, said) = run(&["repair"], &dir.0);
    let consent = said.split("--lose-from ").nth(1).unwrap().split('`').next().unwrap();
    let (_, said) = run(&["repair", "--apply", "--lose-from", consent], &dir.0);
    assert!(said.contains("repaired: the log goes on"), "{said}");
    let db = open(&dir.0);
    assert!(
        db.get(KeyspaceId::DEFAULT, &[5]).unwrap().is_some(),
        "from in front of the corruption"
    );
}

/// `repair` said that all is well, and the server did not start.
#[test]
fn a_servers_store_without_its_standing_is_told_what_to_do() {
    let dir = Directory::new();
    let db = open(&dir.0);
    db.create_keyspace("expiry").unwrap();
    db.create_keyspace("answers").unwrap();
    db.close().unwrap();
    for verb in ["verify", "repair"] {
        let (code, said) = run(&[verb], &dir.0);
        assert!(code == Some(1) && said.contains("no server starts without it"), "{said}");
    }
    let (_, said) = run(&["repair"], &dir.0);
    let pasted = said.split('`').find(|command| command.starts_with("echo ")).unwrap();
    assert!(Command::new("sh").args(["-c", pasted]).status().unwrap().success());
    assert_eq!(run(&["repair"], &dir.0).0, Some(0));
}

#[test]
fn a_directory_without_a_store_is_called_that() {
    let dir = Directory::new();
    fs::create_dir_all(&dir.0).unwrap();
    let (code, said) = run(&["verify"], &dir.0);
    assert!(code == Some(3) && said.contains("holds no store: name the directory"), "{said}");
}

/// They were told of as troubles of the system, with exit code 3.
#[test]
fn what_is_missing_for_a_cluster_is_wrong_usage() {
    let nodes = "1=10.0.0.1:7001@17001,2=10.0.0.2:7001@17001,3=10.0.0.3:7001@17001";
    for (arguments, missing) in [
        (vec!["serve", "--node-id", "1"], "no nodes are named"),
        (vec!["serve", "--node-id", "1", "--cluster", nodes], "--cluster-secret-file"),
    ] {
        let dir = Directory::new();
        let (code, said) = run(&[&arguments[..], &["--dir"]].concat(), &dir.0);
        assert_eq!(code, Some(2), "{said}");
        assert!(said.contains(missing), "{said}");
    }
}
