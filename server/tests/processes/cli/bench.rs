//! Short runs of `bench` and `bench recovery`. No test asserts a time.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::common::process::{await_true, binary, binary_path, clean_command};

fn bench(arguments: &[&str]) -> Value {
    let mut command = binary();
    let output = command.arg("bench").args(arguments).arg("--json").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {}\n{text}{errors}", output.status);
    serde_json::from_str(&text).unwrap()
}

fn sum(rows: &Value, name: &str) -> u64 {
    rows.as_array().unwrap().iter().map(|row| row[name].as_u64().unwrap()).sum()
}

#[test]
fn acknowledged_writes_survive_a_kill_at_every_store_size() {
    let found =
        bench(&["recovery", "--stored-mib", "1,4", "--unflushed", "200,2000", "--rounds", "2"]);
    let runs = &found["runs"];
    assert_eq!(runs.as_array().unwrap().len(), 4, "{found}");
    assert_eq!(sum(runs, "lost"), 0, "{found}");
    assert_eq!(sum(runs, "unflushed"), 4400, "{found}");
    assert_eq!(found["read_right"].as_u64(), Some(4400), "{found}");
    // Recovery reads one segment plus the unflushed entries, whatever the size of the store.
    for run in runs.as_array().unwrap() {
        assert!(run["log_bytes_read"].as_u64().unwrap() < 80 << 20, "{found}");
    }
}

#[test]
#[ignore = "slow"]
fn the_durability_sweep_compares_with_a_baseline_and_leaves_only_its_report() {
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name).display().to_string();
    let baseline = json!({
        "machine": {
            "version": "0", "is_debug_build": false, "processors": 1, "dir": "/<script>",
            "file_system": "xfs", "sync_method": "fsync",
        },
        "settings": { "seconds": 1, "rounds": 2 },
        "other_load": {
            "share_of_processors": 0, "peak_share_of_processors": 0, "disk_bytes_per_s": 0,
        },
        "figures": [
            { "name": "disk, 1 thread, 256 B", "rounds": [1e9, 1e9], "lost_to_other_load": 0 },
        ],
    });
    let (dir, old, page) = (path(""), path("old.json"), path("report.html"));
    std::fs::write(&old, baseline.to_string()).unwrap();

    let files = ["--dir", &dir, "--baseline", &old, "--report", &page];
    let found = bench(&[&["--seconds", "1", "--rounds", "2"], &files[..]].concat());
    let rows = found["rows"].as_array().unwrap();
    assert_eq!(rows.iter().filter(|row| row["level"] == "replicated").count(), 5, "{found}");
    assert_eq!(found["recovery"]["lost"], 0, "{found}");

    // The baseline's only figure is compared, unless other tests have disturbed it.
    let compared = found["baseline"]["changes"].as_array().unwrap().len() as u64;
    assert_eq!(compared + found["baseline"]["disturbed"].as_u64().unwrap(), 1, "{found}");

    for work in ["unsynced_puts", "batches", "synced_puts", "reads"] {
        let steps = found["scaling"].as_array().unwrap().iter();
        let steps: Vec<_> = steps.filter(|step| step["work"] == work).collect();
        assert_eq!((&steps[0]["threads"], &steps[0]["speedup"]), (&json!(1), &json!(1.0)));
        let highest = steps.last().unwrap()["threads"].as_u64();
        assert!(highest >= found["machine"]["processors"].as_u64(), "{found}");

        for step in steps {
            let shares = step["time"].as_object().unwrap().values();
            let total: f64 = shares.map(|share| share.as_f64().unwrap()).sum();
            assert!((total - 1.0).abs() < 1e-6 && step["limit"].is_string(), "{step}");
        }
    }

    let html = std::fs::read_to_string(&page).unwrap();
    assert!(html.contains("Share of the disk limit"), "{html}");
    assert!(html.contains("Growth with threads") && html.contains("batches reach"), "{html}");
    assert!(html.contains("<svg") && !html.contains("<script") && !html.contains("http"));
    assert_eq!(temp.path().read_dir().unwrap().count(), 2);
}

#[test]
#[ignore = "slow"]
fn an_interrupted_run_leaves_no_file() {
    for signal in [Signal::INT, Signal::HUP] {
        interrupt_a_run(signal);
    }
}

fn interrupt_a_run(signal: Signal) {
    let temp = tempfile::tempdir().unwrap();
    // The tests themselves may run under `nohup`.
    let mut command = clean_command("env");
    command.args(["--default-signal=HUP", binary_path()]);
    command.args(["bench", "--seconds", "3600", "--dir"]).arg(temp.path());
    let mut child = command.arg("--report").arg(temp.path().join("report.html")).spawn().unwrap();

    // The run first tries whether it can write the report, and then makes its directory.
    let files = || temp.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
    await_true("the run's directory", || {
        assert_eq!(child.try_wait().unwrap(), None);
        files().any(|path| path.is_dir())
    });
    kill_process(Pid::from_child(&child), signal).unwrap();

    assert_eq!(child.wait().unwrap().code(), Some(3));
    assert_eq!(files().count(), 0);
}
