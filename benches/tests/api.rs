//! Runs `compare api` on small stores. Each of its rows checks the results of its call.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;
use strandline_benches::workloads::api::variants;

#[test]
fn every_row_has_a_rate() {
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_compare"))
        .args(["api", "--pairs", "1000", "--seconds", "0.05", "--rounds", "1", "--json", "--dir"])
        .arg(dir.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    let timed =
        lines.map(Result::unwrap).filter(|row| row["per_s"]["strandline"].as_f64() > Some(0.0));
    let timed: Vec<_> = timed.map(|row| row["call"].as_str().unwrap().to_owned()).collect();
    assert_eq!(timed, variants().iter().flat_map(|variant| variant.names()).collect::<Vec<_>>());
    assert_eq!(timed.len(), timed.iter().collect::<BTreeSet<_>>().len(), "two rows share a name");
}
