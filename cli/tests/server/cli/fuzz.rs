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
