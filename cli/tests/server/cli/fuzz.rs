//! `strandline fuzz`, with fixed seeds and numbers of programs.

use crate::common::process::clean_command;
use serde_json::Value;

fn run(command_line: &str) -> (Option<i32>, Value) {
    let mut command = clean_command(env!("CARGO_BIN_EXE_strandline"));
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
fn a_soak_test_checks_for_space_before_it_starts() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = clean_command(env!("CARGO_BIN_EXE_strandline"));
    let output = command.args(["fuzz", "soak", "--mib", "100000000"]).current_dir(&dir);
    let output = output.output().unwrap();

    assert!(String::from_utf8_lossy(&output.stderr).contains("this run needs"), "{output:?}");
    assert_eq!((output.status.code(), std::fs::read_dir(&dir).unwrap().count()), (Some(3), 0));
}

#[test]
fn a_cluster_run_leaves_nothing_behind_however_it_is_stopped() {
    use rustix::process::{Pid, Signal, kill_process};

    let wait_until = |what: &str, condition: &dyn Fn() -> bool| {
        let began = std::time::Instant::now();
        while !condition() {
            assert!(began.elapsed().as_secs() < 120, "timed out waiting until {what}");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    };

    for signal in [Signal::INT, Signal::KILL] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = clean_command(env!("CARGO_BIN_EXE_strandline"));
        command.args(["fuzz", "cluster", "--topology", "single", "--faults", "pause", "--dir"]);
        let mut run = command.arg(dir.path()).spawn().unwrap();

        let entries = || std::fs::read_dir(dir.path()).unwrap().flatten();
        let has_started = || entries().any(|entry| entry.path().join("probe").exists());
        wait_until("the node has started", &has_started);
        kill_process(Pid::from_child(&run), signal).unwrap();
        assert!(!run.wait().unwrap().success());

        let uses_dir = |process: std::fs::DirEntry| {
            let arguments = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&arguments).contains(dir.path().to_str().unwrap())
        };
        let is_in_use = || std::fs::read_dir("/proc").unwrap().flatten().any(uses_dir);
        wait_until("nothing is left", &|| entries().count() == 0 && !is_in_use());
    }
}
