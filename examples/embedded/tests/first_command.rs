//! Runs the README's first command, with good and with bad input.

#![cfg(test)]

use std::fs;
use std::path::Path;
use std::process::Command;

use strandline::Db;

/// Runs the program in `dir`, checks its exit code, and returns all that it has printed.
fn run(dir: &Path, arguments: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_embedded"));
    let output = command.current_dir(dir).args(arguments.split_whitespace()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments}: {text}");
    text
}

#[test]
fn the_documents_survive_a_kill_in_the_middle() {
    let dir = tempfile::tempdir().unwrap();
    let output = run(dir.path(), "", 0).replace(',', "");

    let line = output.lines().find(|line| line.starts_with("killed")).unwrap();
    let numbers: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
    let [done, total] = numbers[..] else { panic!("{line}") };
    assert!((total / 2..total * 3 / 4).contains(&done), "{line}");
    for count in [done, total] {
        assert!(output.contains(&format!(" {count} acknowledged writes: 0 lost")), "{output}");
    }

    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/library/embedding.md");
    assert_eq!(run(dir.path(), "--get library/embedding.md", 0), fs::read_to_string(page).unwrap());
}

#[test]
#[cfg(unix)] // On Windows, creating a symbolic link needs a privilege.
fn a_second_run_replaces_only_the_files_of_the_first() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("empty"), "").unwrap();
    fs::write(dir.join("tide"), "high".repeat(5000)).unwrap();
    std::os::unix::fs::symlink(".", dir.join("loop")).unwrap();
    std::os::unix::net::UnixListener::bind(dir.join("socket")).unwrap();

    // The link and the socket are skipped. The store is inside the input, and must not store
    // itself.
    assert_eq!(run(dir, ".", 0).matches("skipped").count(), 2);
    assert_eq!(run(dir, "--list", 0), "empty\ntide\n");

    let db = Db::open(dir.join("file-store")).unwrap();
    db.put("mine", "kept").unwrap();
    db.close().unwrap();
    fs::write(dir.join("tide"), "low").unwrap();

    // The second run stores only `tide`. It must remove `empty`, and keep the key `mine`.
    run(dir, "loop/tide", 0);
    assert_eq!(run(dir, "--get tide", 0), "low");
    assert!(run(dir, "--get empty", 3).contains("--list"));
    assert!(Db::open(dir.join("file-store")).unwrap().get("mine").unwrap().is_some());
}

#[test]
fn a_mistake_is_explained_and_changes_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::create_dir(dir.join("empty")).unwrap();
    fs::create_dir(dir.join("photos")).unwrap();
    fs::write(dir.join("photos/beach"), "sand").unwrap();
    Db::open(dir.join("other")).unwrap().close().unwrap();

    let state = || -> Vec<_> {
        let entries = walkdir::WalkDir::new(dir).sort_by_file_name().into_iter().flatten();
        entries.map(|one| (one.metadata().unwrap().modified().unwrap(), one.into_path())).collect()
    };
    let before = state();

    for (arguments, expected) in [
        ("absent", "name an existing file"),
        ("empty", "has no files"),
        #[cfg(unix)]
        ("/dev/zero", "special file"),
        ("--store photos", "name a new directory"),
        ("--store photos/beach", "name a new directory"),
        ("--store other", "another program"),
        ("photos/beach --store photos", "in the store's directory"),
        ("--list", "file-store"),
    ] {
        let output = run(dir, arguments, 3);
        assert!(output.contains(expected), "{arguments}: {output}");
        assert_eq!(state(), before, "{arguments}");
    }
}
