//! `strandline fuzz`, with fixed seeds and numbers of programs.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::process::{await_true, binary};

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
}

#[test]
fn the_printed_command_replays_a_loss_on_a_disk_that_ignores_fsync() {
    let (code, found) = run("strandline fuzz --seed 1 --ignore-fsync");
    assert_eq!(code, Some(1), "{found}");

    let (code, replayed) = run(found["failure"]["replay"].as_str().unwrap());
    assert_eq!((code, &replayed["failure"]), (Some(1), &found["failure"]));
}

#[test]
fn a_cluster_run_leaves_nothing_behind_however_it_is_stopped() {
    for signal in [Signal::INT, Signal::KILL] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = binary();
        command.args(["fuzz", "cluster", "--topology", "single", "--faults", "pause", "--dir"]);
        let mut run = command.arg(dir.path()).spawn().unwrap();

        let entries = || std::fs::read_dir(dir.path()).unwrap().flatten();
        let has_started = || entries().any(|entry| entry.path().join("probe").exists());
        await_true("the node has started", has_started);
        kill_process(Pid::from_child(&run), signal).unwrap();
        assert!(!run.wait().unwrap().success());

        let uses_dir = |process: std::fs::DirEntry| {
            let arguments = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&arguments).contains(dir.path().to_str().unwrap())
        };
        let is_in_use = || std::fs::read_dir("/proc").unwrap().flatten().any(uses_dir);
        await_true("nothing is left", || entries().count() == 0 && !is_in_use());
    }
}
