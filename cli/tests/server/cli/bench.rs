//! Short runs of the benchmarks that verify data: `large` and `recovery`. No test asserts a time.

use crate::common::process::clean_command;
use serde_json::Value;

fn bench(arguments: &[&str]) -> Value {
    let mut command = clean_command(env!("CARGO_BIN_EXE_strandline"));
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
fn four_times_the_memory_is_read_back_to_the_last_byte() {
    let found = bench(&["large", "--memory-mib", "4", "--threads", "2"]);
    let number = |name: &str| found[name].as_u64().unwrap();
    assert!(number("data_bytes") > 3 * number("memory_bytes"), "{found}");
    assert_eq!(number("read_right"), number("keys"), "{found}");
    assert_eq!(number("scanned_right"), number("keys"), "{found}");
    assert!(number("flushes") > 8, "{found}");
    assert!(number("compactions") > 0, "compaction ran behind: {found}");
    assert!(sum(&found["levels"], "tables") > 4, "{found}");
    // The store holds all data once, plus any versions that compaction has not removed yet.
    let stored = sum(&found["levels"], "bytes") + number("value_file_bytes");
    assert!(stored >= number("data_bytes"), "{found}");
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
