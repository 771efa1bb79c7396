//! Runs the benchmark as a program of its own. No test asserts a time.

use std::process::Command;

#[test]
#[ignore = "slow"]
fn measures_each_level_of_this_build_and_a_recovery() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
    let output = command.args(["--seconds", "1", "--rounds", "1", "--json"]).output().unwrap();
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

#[test]
#[ignore = "slow"]
fn a_workload_is_compared_only_with_a_baseline_of_the_same_load() {
    let temp = tempfile::tempdir().unwrap();
    let run = |flags: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
        command.args("--workload ycsb-e --keys 100 --seconds 1 --rounds 2 --dir .".split(' '));
        command.args(flags.split(' ')).current_dir(temp.path()).output().unwrap()
    };

    let first = run("--rate 200 --json");
    assert!(first.status.success(), "{first:?}");
    std::fs::write(temp.path().join("old.json"), &first.stdout).unwrap();

    let second = run("--rate 200 --baseline old.json --report report.html");
    assert!(second.status.success(), "{second:?}");
    let page = std::fs::read_to_string(temp.path().join("report.html")).unwrap();
    for part in ["vs baseline", "Latency over time: all operations", "95% scans", "a WAL"] {
        assert!(page.contains(part), "{part}: {page}");
    }

    for (flags, code, message) in [
        ("--rate 300 --baseline old.json", 2, "rate 200 instead of 300"),
        ("--rate 1", 2, "--seconds 40"),
        ("--rate 1000000000 --batch 1000", 3, "this run needs"),
    ] {
        let refused = run(flags);
        assert_eq!(refused.status.code(), Some(code), "{refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains(message), "{refused:?}");
    }
    assert_eq!(temp.path().read_dir().unwrap().count(), 2);
}

#[test]
fn the_internal_writer_refuses_a_directory_of_the_user() {
    let temp = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
    command.args("recovery-writer --count 1 --value-bytes 16 --generation 1 --dir".split(' '));
    assert_eq!(command.arg(temp.path()).output().unwrap().status.code(), Some(2));
    assert_eq!(temp.path().read_dir().unwrap().count(), 0);
}
