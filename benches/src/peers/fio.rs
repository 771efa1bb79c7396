//! fio itself, which the floors of blocks and of large groups are set against.
//!
//! It is started for each slice, with as many jobs as others have threads, and writes where [the bare disk](super::disk) does: over
//! the segments of a log that was made for this. Its engine is `psync`, which was faster than `io_uring` at each depth that is
//! compared (`docs/decisions/0010-benchmark-peers.md`).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::disk::{BLOCK_LEN, segment_len, segments};
use crate::tally::Tally;
use crate::workload::{Opener, Shape, Store, WARM_UP_PART, Writer, histogram};
use crate::{Error, Result};

const NAME: &str = "fio";

/// fio, which has to be installed.
pub(super) const OPENER: Opener = Opener { name: NAME, open };

struct Fio {
    files: Vec<PathBuf>,
}

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    Ok(Box::new(Fio { files: segments(dir)? }))
}

impl Store for Fio {
    fn durable_by(&self) -> String {
        "pwrite(O_DSYNC, O_DIRECT)".into()
    }

    fn writer(&self, _: usize) -> Result<Box<dyn Writer + '_>> {
        Err(Error::store(NAME, "take a write")("it makes its own"))
    }

    fn own_load(&self, shape: Shape, slice: u64) -> Option<Result<Tally>> {
        Some(self.run(shape, slice))
    }
}

impl Fio {
    fn run(&self, shape: Shape, slice: u64) -> Result<Tally> {
        let len = shape.value_len.next_multiple_of(BLOCK_LEN);
        // Each slice begins in another file, and each job at another place.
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
            .arg(format!("--offset_increment={}", segment_len() / len / shape.threads * len))
            .arg(format!("--ramp_time={}ms", (shape.duration / WARM_UP_PART).as_millis()))
            .arg(format!("--runtime={}ms", shape.duration.as_millis()))
            .output()
            .map_err(Error::io("start", NAME))?;
        let report =
            serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success());
        report.as_ref().and_then(tally).ok_or_else(|| {
            let said = [&output.stderr[..], &output.stdout[..]].concat();
            let said: String = String::from_utf8_lossy(&said).trim().chars().take(200).collect();
            Error::store(NAME, "report its writes")(said)
        })
    }
}

/// What a report says of the writes; none if it is no report, or of none.
fn tally(report: &Value) -> Option<Tally> {
    let writes = &report["jobs"][0]["write"];
    let mut latencies = histogram();
    for (nanos, count) in writes["clat_ns"]["bins"].as_object()? {
        latencies.saturating_record_n(nanos.parse().ok()?, count.as_u64()?);
    }
    // It rounds its time up to the next millisecond, which is a hundredth of a slice: that is not to be our gain.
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
        if !crate::peers::redis::installed(NAME) {
            return println!("skipped: fio is not installed");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("with:colon");
        std::fs::write(&path, vec![1; segment_len()]).unwrap();
        let shape = Shape { threads: 4, value_len: 4000, duration: Duration::from_millis(100) };
        let tally = Fio { files: vec![path] }.run(shape, 1).unwrap();
        assert!(!tally.latencies.is_empty());
    }

    #[test]
    fn a_report_is_read_and_nothing_else_is() {
        let bins = json!({ "80000": 999, "5000000": 1 });
        let report =
            json!({ "jobs": [{ "write": { "runtime": 101, "clat_ns": { "bins": bins } } }] });
        let turn = tally(&report).unwrap().turn(4096, String::new());
        assert!((turn.ops_per_s - 10_000.0).abs() < 0.1 && turn.p99_us < 100.0, "{turn:?}");
        assert!(tally(&json!({ "jobs": [{ "error": 22 }] })).is_none());
    }
}
