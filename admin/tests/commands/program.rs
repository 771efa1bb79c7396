//! The program as a whole, and the directories that it refuses.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use strandline::Db;
use strandline_disk::{Disk, RealDisk};
use strandline_engine::{Engine, EngineOptions, RESTORING_FILE, state_dir};
use tempfile::TempDir;

use crate::{assert_exit, contents, run};

/// Creates a closed store of the library with one table.
fn store() -> TempDir {
    let dir = TempDir::new().unwrap();
    let db = Db::open(&dir).unwrap();
    db.put("key", "value").unwrap();
    db.compact_range(..).unwrap();
    db.close().unwrap();
    dir
}

fn table(dir: &Path) -> PathBuf {
    let mut paths = contents(&state_dir(dir)).into_keys();
    paths.find(|path| path.extension().is_some_and(|ending| ending == "table")).unwrap()
}

/// Checks that both subcommands refuse the directory with this advice, and change nothing.
#[track_caller]
fn assert_refused(dir: &Path, advice: &str) {
    let before = contents(dir);
    assert_exit(run("verify", dir), 3, advice);
    assert_exit(run("repair --apply --lose-from 1 --without-peers", dir), 3, advice);
    assert!(contents(dir) == before);
}

#[test]
fn each_subcommand_prints_text_or_json() {
    let dir = store();
    let table = table(dir.path());
    assert_exit(run("verify", dir.path()), 0, "every record and every table is valid");
    assert_exit(run("repair", dir.path()), 0, "there is nothing to repair");
    assert_exit(run("verify", &dir.path().join("nowhere")), 3, "store-admin verify: cannot");
    assert_exit(run("serve", dir.path()), 2, "Usage: store-admin");

    for (arguments, path, field) in [
        ("doctor --json --dir", dir.path(), "sync_method"),
        ("inspect --json table", &table, "text"),
        ("verify --json", dir.path(), "corruptions"),
        ("repair --json", dir.path(), "advice"),
    ] {
        let output = assert_exit(run(arguments, path), 0, "");
        assert!(!serde_json::from_str::<Value>(&output).unwrap()[field].is_null(), "{output}");
    }
}

#[test]
fn an_open_store_and_an_unfinished_restore_are_refused() {
    let dir = store();
    let db = Db::open(&dir).unwrap();
    assert_exit(run("repair --apply", dir.path()), 3, "is locked");
    db.close().unwrap();

    fs::write(dir.path().join(RESTORING_FILE), "").unwrap();
    assert_refused(dir.path(), "restore");
}

#[test]
#[cfg(unix)] // It needs the modes and the users of Unix.
fn a_store_without_write_permission_can_be_checked() {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    const NOBODY: u32 = 65534;

    // Root may write any file. Another user may be unable to reach the program where it was built.
    let dir = store();
    let program = dir.path().join("store-admin");
    let copied = Command::new("cp").arg(crate::binary().get_program()).arg(&program).status();
    assert!(copied.unwrap().success());
    let chmod = |mode| Command::new("chmod").args(["-R", mode]).arg(dir.path()).status().unwrap();
    assert!(chmod("a+rX,a-w").success());

    for subcommand in ["verify", "repair"] {
        let mut command = Command::new(&program);
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY);
        }
        match command.arg(subcommand).arg(dir.path()).output() {
            Ok(output) => assert!(output.status.success(), "{output:?}"),
            Err(error) => println!("skipped: cannot run a copy of the program: {error}"),
        }
    }
    assert!(chmod("u+w").success());
}

#[test]
fn the_directory_of_a_server_is_left_to_the_server() {
    let advice = |dir: &TempDir| {
        format!("`strandline verify {}`", strandline_cli_common::quoted(dir.path()))
    };
    for name in ["groups/1/replication-state", "membership.json"] {
        let dir = store();
        let path = dir.path().join(name);
        fs::write(&path, "").unwrap();
        assert_refused(dir.path(), &advice(&dir));
        assert_exit(run("inspect replication-state", &path), 3, "`strandline inspect");
    }

    // A server that has lost its own file does not start, so its store must not pass as valid.
    let dir = TempDir::new().unwrap();
    let engine = Engine::open(dir.path(), EngineOptions::default()).unwrap();
    for (name, _) in store_admin::SERVER_KEYSPACES {
        engine.create_keyspace(name).unwrap();
    }
    engine.close().unwrap();
    assert_refused(dir.path(), &advice(&dir));
}

#[test]
fn a_table_with_zstd_names_the_build_that_reads_it() {
    const VERSION_AT: usize = 8;
    const CHECKSUM_AT: usize = 28;

    // Give the table the header that a build with zstd writes.
    let dir = store();
    let table = table(dir.path());
    let mut bytes = fs::read(&table).unwrap();
    bytes[VERSION_AT] += bytes[VERSION_AT] % 2;
    let checksum = crc32fast::hash(&bytes[..CHECKSUM_AT]).to_le_bytes();
    bytes[CHECKSUM_AT..][..checksum.len()].copy_from_slice(&checksum);
    fs::write(&table, bytes).unwrap();

    // Another package in the same build can turn the engine's feature on.
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    if strandline_engine::inspect_table(&disk, &table).is_err() {
        let advice = "`cargo install --locked --path admin --features replicated,zstd`";
        assert_refused(dir.path(), advice);
        assert_exit(run("inspect table", &table), 3, advice);
    }
}

/// The journal of a store whose process has died is a file that the next start needs.
#[cfg(target_os = "linux")]
#[test]
fn a_journal_that_prevents_a_start_is_reported() {
    let dir = store();
    let live = TempDir::new().unwrap();
    let db = Db::options().durability(strandline::Durability::Memory).open(&live).unwrap();
    for number in 0..20 {
        db.put(format!("key{number}"), "unsynced").unwrap();
    }
    let is_journal = |path: &PathBuf| path.to_string_lossy().contains("unsynced-");
    let (path, mut bytes) =
        contents(live.path()).into_iter().find(|(path, _)| is_journal(path)).unwrap();
    let journal = dir.path().join(path.file_name().unwrap());
    fs::write(&journal, &bytes).unwrap();
    assert_exit(run("verify", dir.path()), 0, "");

    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&journal, bytes).unwrap();
    let (code, output) = run("verify", dir.path());

    // An older kernel cannot tell this from a power cut, and the store then opens.
    assert_eq!(code, i32::from(Db::open(&dir).is_err()), "{output}");
}
