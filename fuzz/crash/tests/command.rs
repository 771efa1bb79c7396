//! Runs the fuzzer as a program of its own. The tests of `strandline fuzz` cover its flags.

use std::process::Command;

#[test]
fn the_printed_command_replays_a_loss() {
    let find_loss = |flags: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_crash-fuzzer"));
        let output = command.args(flags.split_whitespace()).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8(output.stdout).unwrap().split_once("FAILED").unwrap().1.to_owned()
    };

    let found = find_loss("--ignore-fsync --seed 1 --seconds 600");
    let (_, flags) = found.split_once("cargo run --release -p crash-fuzzer -- ").unwrap();
    assert_eq!(find_loss(flags), found);
}

#[test]
fn the_replay_of_a_crash_that_does_not_exist_fails() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_crash-fuzzer"));
    let output = command.args("--seed 1 --programs 1 --crash 999999".split(' ')).output().unwrap();

    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("has no crash 999999"), "{output:?}");
}
