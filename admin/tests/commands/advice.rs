//! The advice that subcommands print when something is wrong.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use strandline_engine::{Engine, EngineOptions, KeyspaceId, log_dir, state_dir};
use tempfile::TempDir;

use crate::{assert_exit, run};

/// Runs the first command in backquotes that begins with `start`.
fn paste(advice: &str, start: &str) {
    let mut commands = advice.split('`').skip(1).step_by(2);
    let command = commands.find(|command| command.starts_with(start)).unwrap();
    assert!(Command::new("sh").args(["-c", command]).status().unwrap().success());
}

fn open(dir: &Path) -> Engine {
    let mut options = EngineOptions { background: false, ..EngineOptions::default() };
    options.wal.segment_size = 4 << 20;
    options.wal.segment_size_min = 4 << 20;
    Engine::open(dir, options).unwrap()
}

/// Writes entries of 100 KiB.
fn put(db: &Engine, numbers: Range<u8>) {
    for number in numbers {
        db.put(KeyspaceId::DEFAULT, &[number], &vec![number; 100 << 10]).unwrap();
    }
}

/// Creates a closed store with 20 entries, of which the first is in a table.
fn store() -> TempDir {
    let dir = TempDir::new().unwrap();
    let db = open(dir.path());
    put(&db, 0..1);
    db.flush().unwrap();
    put(&db, 1..20);
    db.close().unwrap();
    dir
}

fn corrupt_table(dir: &Path) {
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

/// A crash never shortens a file, so the missing entries must not be described as unacknowledged.
#[test]
fn entries_in_a_truncated_file_may_have_been_acknowledged() {
    let dir = store();
    let segment = file(&log_dir(dir.path()), "segment", |bytes| bytes[6] == 2);
    fs::File::options().write(true).open(segment).unwrap().set_len(1 << 20).unwrap();
    assert_exit(run("repair", dir.path()), 1, "were durable and are lost");

    fs::remove_file(log_dir(dir.path()).join(strandline_wal::WATERMARK_FILE)).unwrap();
    let output = assert_exit(run("repair", dir.path()), 1, "");
    assert!(output.contains("may have been acknowledged: the newest file was cut off"), "{output}");
    assert!(!output.contains("perhaps never"), "{output}");
}

/// Restoring a single file can make a store worse, so the advice must not suggest it.
#[test]
fn a_corrupt_table_is_restored_with_everything_else() {
    let dir = store();
    let db = open(dir.path());
    put(&db, 20..100);
    db.flush().unwrap();
    // The header of the next segment records that the flushed entries were trimmed.
    put(&db, 100..180);
    db.close().unwrap();
    corrupt_table(dir.path());
    let (code, output) = run("verify", dir.path());
    let pasted = format!("`store-admin repair {}`", strandline_cli_common::quoted(dir.path()));
    assert!(code == 1 && output.contains(&pasted), "{output}");
    let (code, output) = run("repair", dir.path());
    let advice = "nothing was changed: restore the whole directory from one backup, never single files; if there is none, copy the intact keys";
    assert!(code == 1 && output.contains(advice), "{output}");
    assert!(output.contains(": kept in the log\n"), "{output}");
    let salvage = format!("`store-admin salvage {} ", strandline_cli_common::quoted(dir.path()));
    assert!(output.contains(&salvage), "{output}");
}

/// Restoring a backup would lose later writes, so rebuilding the tables is preferred.
#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn tables_are_rebuilt_from_a_complete_log() {
    let dir = store();
    corrupt_table(dir.path());
    let output = assert_exit(run("repair", dir.path()), 1, "has every entry since the first");
    paste(&output, "");
    let db = open(dir.path());
    for number in 0..20 {
        let found = db.get(KeyspaceId::DEFAULT, &[number]).unwrap().unwrap();
        assert_eq!(found[..], vec![number; 100 << 10]);
    }
}

/// The disk reports a missing table under its resolved path, and not under the one that was given.
#[test]
#[cfg(unix)] // On Windows, creating a symbolic link needs a privilege.
fn a_missing_table_protects_the_log_under_any_name_of_the_directory() {
    let dir = store();
    let db = open(dir.path());
    db.flush().unwrap();
    db.close().unwrap();
    let segment = file(&log_dir(dir.path()), "segment", |bytes| bytes[6] == 2);
    let mut corrupt = fs::read(&segment).unwrap();
    corrupt[1 << 20] ^= 1;
    fs::write(&segment, &corrupt).unwrap();
    fs::remove_file(file(&state_dir(dir.path()), "table", |_| true)).unwrap();

    let links = TempDir::new().unwrap();
    let link = links.path().join("store");
    std::os::unix::fs::symlink(dir.path(), &link).unwrap();
    assert_exit(run("repair --apply", &link), 1, "the only good copy");
    assert!(fs::read(&segment).unwrap() == corrupt, "nothing is changed");
}

/// The log may hold the only good copy of the data in a corrupt table.
#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn the_log_is_untouched_while_a_table_is_corrupt() {
    let dir = store();
    let db = open(dir.path());
    db.flush().unwrap();
    db.close().unwrap();
    let segment = file(&log_dir(dir.path()), "segment", |bytes| bytes[6] == 2);
    let whole = fs::read(&segment).unwrap();
    let mut corrupt = whole.clone();
    // This offset is inside the eleventh entry.
    corrupt[1 << 20] ^= 1;
    fs::write(&segment, &corrupt).unwrap();
    corrupt_table(dir.path());
    for arguments in ["repair", "repair --apply", "repair --apply --lose-from 1"] {
        let output = assert_exit(run(arguments, dir.path()), 1, "the only good copy");
        assert!(!output.contains("without loss") && !output.contains("trimmed:"), "{output}");
        assert!(output.contains("`store-admin salvage "), "{output}");
        assert_eq!(fs::read(&segment).unwrap(), corrupt, "nothing is changed");
    }
    paste(&run("repair", dir.path()).1, "mv ");
    let (_, output) = run("repair", dir.path());
    let consent = output.split("--lose-from ").nth(1).unwrap().split('`').next().unwrap();
    assert_exit(
        run(&format!("repair --apply --lose-from {consent}"), dir.path()),
        0,
        "repaired: the log continues",
    );
    let db = open(dir.path());
    assert!(db.get(KeyspaceId::DEFAULT, &[5]).unwrap().is_some(), "it precedes the corruption");
}
