//! Runs the benchmark as a program of its own. No test asserts a time.

use std::process::Command;

use strandline_cli_common::report::ReportFile;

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

#[test]
#[ignore = "slow"]
fn the_options_of_the_store_show_in_its_writes_and_its_space() {
    let run = |compression| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
        command
            .args("--rate 100 --keys 4000 --value-bytes 500 --compressible-percent 80".split(' '));
        command.args("--memory-mib 64 --seconds 1 --rounds 1 --json --compression".split(' '));
        let output = command.arg(compression).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["rows"][0].take()
    };

    let [plain, compressed] = ["none", "lz4"].map(run);
    assert!(plain["write_amplification"].as_f64().unwrap() > 1.0, "{plain}");
    assert_eq!(plain["space"]["data_bytes"], 4000 * 516);
    let tables = |row: &serde_json::Value| row["space"]["table_bytes"].as_u64().unwrap();
    assert!(tables(&plain) > 2 * tables(&compressed), "{plain} {compressed}");
}

#[cfg(not(feature = "replicated"))]
#[test]
fn a_build_without_replicas_names_the_command_that_has_them() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
    let refused = command.args(["--replicas", "3"]).output().unwrap();
    let advice = "cargo run --release -p durability-bench --features replicated -- --replicas 3";
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains(advice), "{refused:?}");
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

#[test]
#[cfg(unix)] // On Windows, creating a symbolic link needs a privilege.
fn a_mistake_is_refused_before_the_run_with_advice_and_changes_nothing() {
    let temp = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("missing", temp.path().join("link")).unwrap();
    std::fs::write(temp.path().join("file"), "mine").unwrap();

    for (flags, code, advice) in [
        ("--report link", 2, "symbolic link"),
        ("--report file", 2, "is not a report"),
        ("--report missing/", 2, "names a directory"),
        ("--report missing/page.html", 2, "existing directory"),
        ("--baseline missing", 2, "--json"),
        ("--dir missing", 2, "use --dir"),
        ("--dir file", 2, "use --dir"),
        ("--dir . --rate 1000000000 --batch 1000", 3, "lower --rate"),
        ("--dir . --keys 1000000000000 --value-bytes 1000000", 3, "lower --keys"),
        ("recovery --unflushed 1000000 --value-bytes 4096", 2, "lower --unflushed"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
        let refused = command.args(flags.split(' ')).current_dir(temp.path()).output().unwrap();
        assert_eq!(refused.status.code(), Some(code), "{flags}: {refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains(advice), "{flags}: {refused:?}");
    }

    assert!(temp.path().join("link").is_symlink());
    assert_eq!(temp.path().read_dir().unwrap().count(), 2);
}

#[test]
fn a_report_replaces_a_report_but_not_a_file_that_appears_during_the_run() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("report.html");
    for title in ["first", "second"] {
        ReportFile::prepare(&path).unwrap().write(title, "", "").unwrap();
    }

    let report = ReportFile::prepare(&path).unwrap();
    std::fs::write(&path, "mine").unwrap();
    assert!(report.write("third", "", "").is_err());
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "mine");
    assert_eq!(temp.path().read_dir().unwrap().count(), 1);
}

#[test]
#[cfg(unix)] // Windows has no signals.
fn a_signal_ends_the_wait_for_a_baseline() {
    use std::io::Write;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Stdio;

    const SIGTERM: i32 = 15;
    let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
    command.args(["--baseline", "/dev/stdin"]).stdin(Stdio::piped());
    let mut child = command.spawn().unwrap();

    // This is more than a pipe holds, so the child has begun to read when the write returns.
    child.stdin.as_mut().unwrap().write_all(&vec![b' '; 2 << 20]).unwrap();
    let kill = format!("kill -TERM {}", child.id());
    assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());

    // `wait` closes the pipe, so a child that has ignored the signal ends with an error.
    assert_eq!(child.wait().unwrap().signal(), Some(SIGTERM));
}
