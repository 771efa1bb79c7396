//! Small runs of `compare sustained`, which starts a process for each store.

use std::process::{Command, Output};

use serde_json::Value;

fn compare(arguments: &str) -> Output {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_compare"));
    command.args(arguments.split(' ')).args(["--json", "--dir"]).arg(dir.path());

    let output = command.output().expect("compare starts");
    assert!(dir.path().read_dir().is_ok_and(|left| left.count() == 0), "files were left behind");
    output
}

fn results(output: &Output) -> Vec<Value> {
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
}

#[test]
fn each_selected_store_reports_every_step() {
    let ours = strandline_benches::peers::strandline::MAP.name;
    let output = compare(&format!("sustained --pairs 5000 --value-bytes 76 --store fjall,{ours}"));
    assert!(output.status.success(), "{output:?}");

    let runs = results(&output);
    assert_eq!(runs.iter().map(|run| &run["store"]).collect::<Vec<_>>(), ["fjall", ours]);
    for run in runs {
        assert_eq!(run["error"], Value::Null, "{run}");

        // 5,000 pairs of 24 + 76 bytes make five batches. By default, half are overwritten.
        assert_eq!(run["load"]["data_bytes"], 500_000, "{run}");
        assert_eq!(run["overwrite"]["pairs"], 2500, "{run}");

        let seconds = run["load"]["batches"]["each_second"].as_array().unwrap();
        assert_eq!(seconds.iter().map(|second| second["writes"].as_u64().unwrap()).sum::<u64>(), 5);
        assert!(run["idle"]["after_seconds"].is_f64(), "{run}");
        assert!(run["idle"]["closed_bytes"].as_u64() > Some(0), "{run}");
        assert!(run["cold_reads"]["reads_per_s"].is_f64(), "{run}");
    }
}

#[test]
fn a_memory_limit_is_enforced_or_refused() {
    // One batch alone is larger than the limit.
    let output =
        compare("sustained --pairs 1000 --value-bytes 60000 --memory-mib 16 --store fjall");
    assert_eq!(output.status.code(), Some(3), "{output:?}");

    // Either the kernel has killed the child, or this user may not create a control group.
    match &results(&output)[..] {
        [run] => assert!(run["error"].as_str().unwrap().contains("SIGKILL"), "{run}"),
        _ => assert!(String::from_utf8_lossy(&output.stderr).contains("cannot limit the memory")),
    }
}

#[test]
fn the_flags_of_interleaved_rounds_are_refused() {
    for arguments in ["sustained --peer fjall", "sustained-server --rounds 2"] {
        let output = compare(arguments);
        assert!(String::from_utf8_lossy(&output.stderr).contains("--store"), "{output:?}");
    }
}
