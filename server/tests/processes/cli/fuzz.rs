//! `strandline fuzz`, with fixed seeds and numbers of programs.

use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::process::{await_answer, await_true, binary, is_available};

fn run(command_line: &str) -> (Option<i32>, Value) {
    let mut command = binary();
    command.args(command_line.split(' ').skip(1)).args(["--seconds", "600", "--json"]);
    let output = command.output().unwrap();
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
fn every_kind_of_fault_is_tried_and_survived() {
    let (code, found) = run("strandline fuzz --seed 100 --programs 40");
    assert_eq!(code, Some(0), "{found}");
    assert!(found["failure"].is_null() && found["programs"] == 40, "{found}");
    for name in ["torn_power_cuts", "kills", "crashes_in_recovery", "io_errors", "corruptions"] {
        assert!(found[name].as_u64() > Some(0), "{name}: {found}");
    }
    for name in ["backups", "repairs", "aimed_kills", "places_tried"] {
        assert!(found[name].as_u64() > Some(0), "{name}: {found}");
    }
}

#[test]
fn the_printed_command_replays_a_loss_on_a_disk_that_ignores_fsync() {
    let (code, found) = run("strandline fuzz --seed 1 --ignore-fsync");
    assert_eq!(code, Some(1), "{found}");

    let (code, replayed) = run(found["failure"]["replay"].as_str().unwrap());
    assert_eq!((code, &replayed["failure"]), (Some(1), &found["failure"]));
}

#[test]
fn the_guide_shows_the_lost_write_that_its_command_finds() {
    let arguments = "fuzz --ignore-fsync --seed 1 --seconds 600".split(' ');
    let output = String::from_utf8(binary().args(arguments).output().unwrap().stdout).unwrap();
    let finding = &output[output.find("FAILED").unwrap()..];
    assert!(finding.contains("\nlost write: "), "{finding}");

    let guide = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/fuzzing.md");
    let is_shown = std::fs::read_to_string(guide).unwrap().contains(finding);
    assert!(is_shown, "copy this into docs/fuzzing.md:\n{finding}");
}

#[test]
fn a_cluster_run_leaves_nothing_behind_however_it_is_stopped() {
    for signal in [Signal::INT, Signal::KILL] {
        stop_run("--topology single --faults pause", signal, |dir| {
            let mut entries = std::fs::read_dir(dir).unwrap().flatten();
            entries.any(|entry| entry.path().join("probe").exists())
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_run_that_is_killed_while_a_disk_hangs_leaves_nothing_behind() {
    if !is_available("strace -o /dev/null true") {
        return;
    }
    stop_run("--faults hang", Signal::KILL, |dir| {
        processes_in(dir).any(|process| {
            let status = std::fs::read_to_string(process.join("status"));
            status.is_ok_and(|status| !status.contains("TracerPid:\t0\n"))
        })
    });
}

#[test]
fn without_strace_a_run_that_names_hung_disks_is_refused() {
    let mut command = binary();
    let output =
        command.args(["fuzz", "cluster", "--faults", "hang"]).env("PATH", "/none").output();
    let output = output.unwrap();

    assert_eq!(output.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&output.stderr).contains("the fault hang needs strace"));
}

/// Sends a signal to a run as soon as it is due, and waits for its files and processes to go.
fn stop_run(flags: &str, signal: Signal, is_due: impl Fn(&Path) -> bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = binary();
    command.args(["fuzz", "cluster"]).args(flags.split(' ')).arg("--dir");
    let mut run = command.arg(dir.path()).spawn().unwrap();

    await_true("the run is under way", || is_due(dir.path()));
    kill_process(Pid::from_child(&run), signal).unwrap();
    assert!(!run.wait().unwrap().success());

    await_answer("the run has left", || Some(remains_in(dir.path())), str::is_empty);
}

/// Describes the files in `dir` and the processes that use it.
fn remains_in(dir: &Path) -> String {
    let files = std::fs::read_dir(dir).unwrap().flatten();
    let files = files.map(|entry| entry.path().display().to_string());

    let processes = processes_in(dir).map(|process| {
        let read = |name| std::fs::read_to_string(process.join(name)).unwrap_or_default();
        format!("{} with {}", read("cmdline").replace('\0', " "), read("status"))
    });
    files.chain(processes).collect::<Vec<_>>().join("; ")
}

/// Returns the entries in `/proc` of the processes whose arguments name `dir`.
fn processes_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let processes = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    processes.filter(move |process| {
        let arguments = std::fs::read(process.join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&arguments).contains(dir.to_str().unwrap())
    })
}
