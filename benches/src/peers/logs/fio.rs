//! fio as an independent measurement of the raw disk.
//!
//! It is started for each slice with one job per thread, and overwrites WAL segments like
//! [`super::disk`]. It uses the `psync` engine, which was faster than `io_uring` at every depth
//! that is compared.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use super::disk::segments;
use crate::measure::synced::BLOCK_LEN;
use crate::measure::tally::{Tally, histogram};
use crate::workloads::writes::{Opener, Shape, Store, WARM_UP_DIVISOR};

const NAME: &str = "fio";

pub(super) const OPENER: Opener = Opener { name: NAME, open };

struct Fio {
    files: Vec<PathBuf>,
    file_len: usize,
}

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let (files, file_len) = segments(dir)?;
    Ok(Box::new(Fio { files, file_len }))
}

impl Store for Fio {
    fn durable_by(&self) -> String {
        "pwrite(O_DSYNC, O_DIRECT)".into()
    }

    fn own_load(&self, shape: Shape, slice: u64) -> Option<Result<Tally>> {
        Some(self.run(shape, slice))
    }
}

impl Fio {
    fn run(&self, shape: Shape, slice: u64) -> Result<Tally> {
        let len = shape.value_len.next_multiple_of(BLOCK_LEN);
        // Start each slice in a different file, and each job at a different offset.
        let first = usize::try_from(slice).unwrap_or(0) % self.files.len().max(1);
        let files = self.files.iter().cycle().skip(first).take(self.files.len());
        let files: Vec<_> = files.map(|path| path.to_string_lossy().replace(':', "\\:")).collect();
        let output = Command::new(NAME)
            .args(["--name=blocks", "--ioengine=psync", "--rw=write", "--direct=1", "--sync=dsync"])
            .args(["--thread", "--group_reporting", "--time_based", "--output-format=json+"])
            .args(["--file_service_type=sequential", "--allow_file_create=0"])
            .arg(format!("--filename={}", files.join(":")))
            .arg(format!("--bs={len}"))
            .arg(format!("--numjobs={}", shape.threads))
            .arg(format!("--offset_increment={}", self.file_len / len / shape.threads * len))
            .arg(format!("--ramp_time={}ms", (shape.duration / WARM_UP_DIVISOR).as_millis()))
            .arg(format!("--runtime={}ms", shape.duration.as_millis()))
            .output()
            .context("cannot start fio")?;
        let report =
            serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success());
        report.as_ref().and_then(tally).with_context(|| {
            let message = [&output.stderr[..], &output.stdout[..]].concat();
            let message: String =
                String::from_utf8_lossy(&message).trim().chars().take(200).collect();
            format!("fio has reported no writes: {message}")
        })
    }
}

/// Extracts the write latencies from fio's report. Returns `None` if it has none.
fn tally(report: &Value) -> Option<Tally> {
    let writes = &report["jobs"][0]["write"];
    let mut latencies = histogram();
    for (nanos, count) in writes["clat_ns"]["bins"].as_object()? {
        latencies.saturating_record_n(nanos.parse().ok()?, count.as_u64()?);
    }
    // fio rounds its runtime up to a millisecond, or 1% of a slice. Round down in its favour.
    let millis = writes["runtime"].as_u64()?.checked_sub(1).filter(|millis| *millis > 0)?;
    let syncs = Some(latencies.len());
    Some(Tally { latencies, elapsed: Duration::from_millis(millis), device: None, syncs })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fio_takes_our_arguments_and_reports_its_writes() {
        if !crate::peers::is_installed(NAME) {
            return println!("skipped: fio is not installed");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("with:colon");
        std::fs::write(&path, vec![1; 4 << 20]).unwrap();
        let shape =
            Shape { threads: 4, value_len: 4000, duration: Duration::from_millis(100), rate: None };
        let tally = Fio { files: vec![path], file_len: 4 << 20 }.run(shape, 1).unwrap();
        assert!(!tally.latencies.is_empty());
    }

    #[test]
    fn only_a_valid_report_is_parsed() {
        let bins = json!({ "80000": 999, "5000000": 1 });
        let report =
            json!({ "jobs": [{ "write": { "runtime": 101, "clat_ns": { "bins": bins } } }] });
        let turn = tally(&report).unwrap().turn(4096, String::new());
        assert!((turn.ops_per_s - 10_000.0).abs() < 0.1 && turn.p99_us < 100.0, "{turn:?}");
        assert!(tally(&json!({ "jobs": [{ "error": 22 }] })).is_none());
    }
}
