//! Runs the program `store-admin` on the directories of real stores.

#![allow(clippy::unwrap_used)]

mod advice;
mod data;
mod nodes;
mod program;
mod repair;
mod typed;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn binary() -> Command {
    Command::new(env!("CARGO_BIN_EXE_store-admin"))
}

/// Runs a subcommand on `path`, and returns its exit code and its combined output.
fn run(arguments: &str, path: &Path) -> (i32, String) {
    let output = binary().args(arguments.split(' ')).arg(path).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap(), text)
}

/// Checks the exit code of a subcommand and a part of its output. Returns all of the output.
#[track_caller]
fn assert_exit((code, output): (i32, String), expected: i32, part: &str) -> String {
    let has_part = output.contains(part) || output.replace('\\', "/").contains(part);
    assert!(code == expected && has_part, "exit code {code}: {output}");
    output
}

/// Returns the contents of every file in the directory, except the lock of a log and the file that
/// only reserves space.
fn contents(dir: &Path) -> Files {
    let mut found = Files::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else if !path.ends_with("LOCK") && !path.ends_with("RESERVE") {
            // Windows refuses to read a locked file.
            let is_locked = cfg!(windows) && path.ends_with("cluster-map.lock");
            found
                .insert(path.clone(), if is_locked { Vec::new() } else { fs::read(path).unwrap() });
        }
    }
    found
}
