//! Runs the benchmark as a program of its own. The tests of `strandline bench` cover its flags.

use std::process::Command;

#[test]
#[ignore = "slow"]
fn measures_each_level_of_this_build_and_a_recovery() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
    let output = command.args(["--seconds", "1", "--json"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let results: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let has = |level| results["rows"].as_array().unwrap().iter().any(|row| row["level"] == level);
    assert!(has("memory") && has("disk"), "{results}");
    assert_eq!(has("replicated"), cfg!(feature = "replicated"));
    assert_eq!(results["recovery"]["lost"], 0);
}

/// The benchmark fails if a run replays more entries than it reports.
#[test]
fn each_recovery_replays_only_its_own_entries() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
    command.args(["recovery", "--stored-mib", "1", "--unflushed", "20,30", "--rounds", "1"]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
