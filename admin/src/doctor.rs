//! `doctor`: reports what the disk and the system support, and recommends changes.
//!
//! Probing the disk (see [`strandline_disk::probe`]) takes a second or two and leaves no files
//! behind. The constants below are the thresholds for each recommendation.

use std::fs;
use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{out, outln};
use strandline_disk::{ProbeReport, ProbeResult, SyncMethod, memory, probe};

/// Every connection, table and segment needs a file descriptor.
const DESCRIPTORS_MIN: u64 = 10_240;
/// Enough for the log's segments and two compactions of the upper levels.
const FREE_BYTES_MIN: u64 = 2 << 30;
/// Enough for the default memtables, block cache and connections.
const MEMORY_BYTES_MIN: u64 = 512 << 20;
/// A median durable write above this is slow for any kind of disk.
const MEDIAN_MICROS_MAX: u64 = 5_000;
/// The highest acceptable ratio of the 99th percentile to the median.
const TAIL_FACTOR_MAX: u64 = 20;
/// Whether this platform has any sync method but fsync.
const HAS_FASTER_METHODS: bool = cfg!(all(target_os = "linux", target_pointer_width = "64"));

/// The arguments of `doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// An existing directory on the disk that will hold the data.
    #[arg(long)]
    dir: PathBuf,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Runs the checks. They succeed whatever they find.
pub(crate) fn run(args: &DoctorArgs) -> Result<()> {
    let report = examine(args)?;
    if args.json {
        outln!("{}", report.json());
    } else {
        out!("{}", report.text());
    }
    Ok(())
}

/// The results of the checks.
#[derive(Debug)]
struct Report {
    disk: ProbeReport,
    /// The soft limit on open files. `None` means unlimited.
    descriptors: Option<u64>,
    /// The hard limit on open files.
    descriptors_hard: Option<u64>,
    /// Available memory in bytes, if known.
    memory_available: Option<u64>,
    /// The memory limit of the cgroup, if there is one.
    memory_max: Option<u64>,
    /// The number of threads that can run in parallel.
    processors: usize,
}

fn examine(args: &DoctorArgs) -> Result<Report> {
    // Check this first to give a better message than the probe would.
    let directory = fs::metadata(&args.dir).and_then(|found| {
        if found.is_dir() { Ok(()) } else { Err(std::io::ErrorKind::NotADirectory.into()) }
    });
    directory.map_err(Error::path("examine", &args.dir))?;

    let read: memory::Read = |path| fs::read_to_string(path);
    let (descriptors, descriptors_hard) = strandline_disk::platform::descriptor_limits();
    Ok(Report {
        disk: probe(&args.dir)?,
        descriptors,
        descriptors_hard,
        memory_available: memory::left(read),
        memory_max: memory::cgroup_limit(read),
        processors: std::thread::available_parallelism().map_or(1, usize::from),
    })
}

impl Report {
    /// Returns the recommendations, most important first.
    fn advice(&self) -> Vec<String> {
        let mut advice = Vec::new();
        let disk = &self.disk;
        if let Some(warning) = &disk.durability_warning {
            advice.push(format!(
                "writes are not durable here: {warning}; change the mount's options, or choose a \
                 directory on another disk"
            ));
        }
        if disk.file_system.free_bytes.is_some_and(|free| free < FREE_BYTES_MIN) {
            advice.push(
                "less than 2 GiB is free: writes are refused when the disk is full; free \
                some space"
                    .into(),
            );
        }

        if let Some(device) = &disk.device
            && disk.durability_warning.is_none()
            && device.volatile_cache == Some(true)
            && !device.needs_no_flush()
        {
            advice.push(format!(
                "{} has a volatile cache and no FUA: every durable write flushes the whole \
                 cache; a disk with power loss protection is much faster",
                device.name
            ));
        }
        if HAS_FASTER_METHODS
            && !matches!(disk.chosen, SyncMethod::IoUring | SyncMethod::Pwritev2)
            && !disk.file_system.in_memory
        {
            advice.push(format!(
                "only {} works well here: ext4 or xfs on a local disk allow faster sync methods",
                disk.chosen
            ));
        }
        if HAS_FASTER_METHODS && let Some(reason) = &disk.io_uring_refused {
            advice.push(format!(
                "io_uring is not allowed ({reason}): see /proc/sys/kernel/io_uring_disabled and, \
                 in a container, its seccomp profile; pwritev2 is nearly as good on many disks"
            ));
        }

        advice.extend(self.advice_on_speed());
        if self.descriptors.is_some_and(|count| count < DESCRIPTORS_MIN) {
            advice.push(format!(
                "only {} files may be open: raise it (ulimit -n {DESCRIPTORS_MIN}, or LimitNOFILE= \
                 of the service) if there are many connections",
                shown(self.descriptors)
            ));
        }
        if self.memory().is_some_and(|bytes| bytes < MEMORY_BYTES_MIN) {
            advice.push("less than 512 MiB of memory is available: caches will be small".into());
        }
        advice
    }

    fn advice_on_speed(&self) -> Option<String> {
        let chosen =
            self.disk.sync_methods.iter().find(|one| one.sync_method == self.disk.chosen)?;
        let ProbeResult::Works(timing) = &chosen.result else { return None };
        if timing.median_micros > MEDIAN_MICROS_MAX {
            return Some(format!(
                "a durable write takes {} us, which is slow: use pipelining or more connections \
                 to share one",
                timing.median_micros
            ));
        }
        if timing.p99_micros > timing.median_micros.saturating_mul(TAIL_FACTOR_MAX) {
            return Some(format!(
                "the 99th percentile of durable writes is {} us and the median {} us: something \
                 else uses this disk, or it is throttled",
                timing.p99_micros, timing.median_micros
            ));
        }
        None
    }

    /// Returns the memory available to this process.
    fn memory(&self) -> Option<u64> {
        self.memory_available.into_iter().chain(self.memory_max).min()
    }

    fn text(&self) -> String {
        let advice = self.advice();
        let mut text = format!("{}\n", self.disk);
        text += &format!(
            "open files         {} (at most {})\n",
            shown(self.descriptors),
            shown(self.descriptors_hard)
        );
        let memory = self.memory().map_or("unknown".into(), |bytes| format!("{} MiB", bytes >> 20));
        text += &format!("memory             {memory}\n");
        text += &format!("processors         {}\n", self.processors);
        for line in &advice {
            text += &format!("advice: {line}\n");
        }
        if advice.is_empty() {
            text += "nothing to change\n";
        }
        text
    }

    fn json(&self) -> Value {
        let disk = &self.disk;
        let sync_methods: Vec<Value> = disk
            .sync_methods
            .iter()
            .map(|one| match &one.result {
                ProbeResult::Works(timing) => json!({
                    "sync_method": one.sync_method.name(),
                    "works": true,
                    "median_us": timing.median_micros,
                    "p99_us": timing.p99_micros,
                    "writes_per_s": timing.per_second,
                }),
                ProbeResult::Refused { reason } => {
                    json!({"sync_method": one.sync_method.name(), "works": false, "reason": reason})
                }
                ProbeResult::NotTried { reason } => {
                    json!({"sync_method": one.sync_method.name(), "works": null, "reason": reason})
                }
            })
            .collect();

        json!({
            "dir": disk.dir.display().to_string(),
            "sync_method": disk.chosen.name(),
            "why": disk.why,
            "sync_methods": sync_methods,
            "io_uring_allowed": disk.io_uring_refused.is_none(),
            "direct_alignment": disk.direct_alignment,
            "device": disk.device.as_ref().map(|device| json!({
                "name": device.name,
                "volatile_cache": device.volatile_cache,
                "fua": device.fua,
            })),
            "file_system": disk.file_system.name,
            "in_memory": disk.file_system.in_memory,
            "durability_warning": disk.durability_warning,
            "free_bytes": disk.file_system.free_bytes,
            "open_files": self.descriptors,
            "open_files_max": self.descriptors_hard,
            "memory_bytes": self.memory(),
            "processors": self.processors,
            "advice": self.advice(),
        })
    }
}

fn shown(limit: Option<u64>) -> String {
    limit.map_or("unlimited".into(), |count| count.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use strandline_cli_common::error;

    fn report() -> Report {
        let args = DoctorArgs { dir: std::env::temp_dir(), json: true };
        examine(&args).expect("the temporary directory can be examined")
    }

    #[test]
    fn recommends_changes_on_a_constrained_system() {
        let mut report = report();
        report.descriptors = Some(64);
        report.memory_max = Some(1 << 20);
        report.disk.durability_warning = Some("a power cut can lose them".into());
        report.disk.file_system.free_bytes = Some(0);
        let advice = report.advice().join("\n");
        for word in ["ulimit -n", "power cut", "2 GiB", "512 MiB"] {
            assert!(advice.contains(word), "{word}: {advice}");
        }
        assert!(report.text().contains("advice: writes are not durable here"));
        assert!(!advice.contains("flushes"), "{advice}");
        let json = report.json();
        assert_eq!(json["sync_method"], report.disk.chosen.name());
        assert_eq!(json["sync_methods"].as_array().map(Vec::len), Some(5));
    }

    #[test]
    #[cfg(not(target_os = "linux"))]
    fn recommends_nothing_that_only_linux_has() {
        let advice = report().advice().join("\n");
        assert!(!advice.contains("io_uring") && !advice.contains("ext4"), "{advice}");
    }

    #[test]
    fn names_a_missing_directory() {
        let args = DoctorArgs { dir: "/nowhere/at/all".into(), json: false };
        let error = examine(&args).expect_err("it is missing");
        assert_eq!(error.exit_code(), error::EXIT_CANNOT);
        assert!(error.to_string().contains("/nowhere/at/all"), "{error}");
    }
}
