//! The results of `strandline bench`, and the warnings and advice that follow from them. The field
//! names are those of the JSON, which a later run can read as its *baseline* to compare with.

use serde::{Deserialize, Serialize};
use strandline_toolkit::report::{count, duration};

use super::SMALL_VALUE;
use crate::disk::{DiskLimit, Speed};
use crate::explain_warning;
use crate::scaling::{Step, Work};

/// No device is known to store a block durably in less time than this, in microseconds.
const SYNC_MICROS_MIN: f64 = 8.0;
/// A median durable write above this is slow for any SSD, in microseconds.
const SLOW_SYNC_MICROS: f64 = 2000.0;
/// Below this share of the disk's limit, something else limits the store.
const DISK_BOUND_SHARE: f64 = 0.5;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    pub machine: Machine,
    pub disk: DiskLimit,
    pub rows: Vec<Row>,
    /// The measurements with rising numbers of threads. The JSON of a baseline may lack them.
    #[serde(default)]
    pub scaling: Vec<Step>,
    pub recovery: Recovery,
    pub baseline: Option<Baseline>,
    pub warnings: Vec<String>,
    pub advice: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Machine {
    pub version: String,
    pub is_debug_build: bool,
    pub processors: usize,
    pub dir: String,
    pub file_system: String,
    pub durability_warning: Option<String>,
    pub device: Option<String>,
    pub sync_method: String,
}

/// The parts of an earlier run that are not compared row by row.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Baseline {
    pub machine: Machine,
    pub disk: DiskLimit,
    pub recovery: Recovery,
}

/// Where a write is when it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Memory,
    Disk,
    /// On the disks of two of three replicas.
    Replicated,
}

impl Level {
    /// The levels that this build measures. A baseline may have others.
    pub(super) const MEASURED: &[Level] = &[
        Level::Memory,
        Level::Disk,
        #[cfg(feature = "replicated")]
        Level::Replicated,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Level::Memory => "memory",
            Level::Disk => "disk",
            Level::Replicated => "3 replicas",
        }
    }
}

/// The results of one load, which is a number of writers and a size of values, at one level.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub level: Level,
    pub writers: u64,
    pub value_bytes: u64,
    #[serde(flatten)]
    pub speed: Speed,
    /// `None` at a level whose writes do not wait for a sync.
    pub writes_per_sync: Option<f64>,
    /// The fraction of the raw disk's sync rate or bandwidth that the load used. See
    /// `DiskLimit::share`.
    pub share_of_disk: f64,
    /// The throughput divided by that of the same row of the baseline.
    pub ratio_to_baseline: Option<f64>,
}

/// The result of opening a store whose process was killed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Recovery {
    /// The acknowledged writes that were only in the WAL.
    pub unflushed: u64,
    pub open_ms: f64,
    pub lost: u64,
}

impl Results {
    fn row(&self, level: Level, writers: u64, value_bytes: u64) -> Option<&Row> {
        let key = (level, writers, value_bytes);
        self.rows.iter().find(|row| (row.level, row.writers, row.value_bytes) == key)
    }

    /// Returns the steps of one kind of work, by rising number of threads.
    pub(super) fn steps(&self, work: Work) -> impl Iterator<Item = &Step> {
        self.scaling.iter().filter(move |step| step.work == work)
    }

    pub(super) fn wrong_reads(&self) -> u64 {
        self.scaling.iter().map(|step| step.wrong_reads).sum()
    }

    pub(super) fn compare_with(&mut self, baseline: &Results) {
        for row in &mut self.rows {
            let earlier = baseline.row(row.level, row.writers, row.value_bytes);
            let earlier = earlier.map(|row| row.speed.ops_per_s).filter(|speed| *speed > 0.0);
            row.ratio_to_baseline = earlier.map(|earlier| row.speed.ops_per_s / earlier);
        }
        for step in &mut self.scaling {
            let earlier = baseline.steps(step.work).find(|other| other.threads == step.threads);
            step.ratio_to_baseline = earlier.map(|earlier| step.keys_per_s / earlier.keys_per_s);
        }

        let Results { machine, disk, recovery, .. } = baseline;
        self.baseline =
            Some(Baseline { machine: machine.clone(), disk: *disk, recovery: *recovery });
    }

    /// Fills in `warnings` and `advice` from the measurements.
    pub(super) fn advise(&mut self) {
        self.warnings = self.find_warnings();
        self.advice = self.find_advice().expect("every load was measured");
    }

    fn find_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let machine = &self.machine;
        let sync_micros = self.disk.serial.p50_us;
        if let Some(warning) = &machine.durability_warning {
            warnings.push(explain_warning(warning));
        } else if sync_micros < SYNC_MICROS_MIN {
            warnings.push(format!(
                "A sync takes only {} here, which is too fast for a disk. The file system or the \
                 hypervisor probably ignores it, so a power cut can lose acknowledged writes.",
                duration(sync_micros)
            ));
        }

        if self.recovery.lost > 0 {
            warnings.push(format!("The killed store lost {} writes.", self.recovery.lost));
        }
        if self.wrong_reads() > 0 {
            warnings.push(format!("{} reads returned a wrong value.", self.wrong_reads()));
        }
        if machine.is_debug_build {
            warnings.push("This is a debug build. A release build is much faster.".into());
        }
        warnings
    }

    fn find_advice(&self) -> Option<Vec<String>> {
        let small = |level, writers| self.row(level, writers, SMALL_VALUE);
        let one = small(Level::Disk, 1)?;
        let many = small(Level::Disk, 64)?;
        let memory = small(Level::Memory, 1)?;

        let mut advice = vec![
            format!(
                "A durable write takes {}, and the disk alone needs {}. Level memory takes {}, but \
                 a power cut can then lose the last second of writes.",
                duration(one.speed.p50_us),
                duration(self.disk.serial.p50_us),
                duration(memory.speed.p50_us),
            ),
            format!(
                "Concurrent writes and batches share syncs: 64 writers make {} durable writes per \
                 second, {:.1} times as many as one.",
                count(many.speed.ops_per_s),
                many.speed.ops_per_s / one.speed.ops_per_s,
            ),
        ];
        advice.push(match small(Level::Replicated, 1) {
            Some(replicated) => format!(
                "With three replicas a write takes {}. Here they share one disk and {} processors. \
                 On separate machines, add one network round trip.",
                duration(replicated.speed.p50_us),
                self.machine.processors,
            ),
            None => "To measure three replicas too, build with `--features replicated`.".into(),
        });

        if self.disk.serial.p50_us > SLOW_SYNC_MICROS {
            advice.push(
                "This disk syncs slowly. An SSD with power loss protection would cut the latency \
                 of every durable write."
                    .into(),
            );
        } else if many.share_of_disk < DISK_BOUND_SHARE {
            advice.push(
                "The disk has capacity to spare with 64 writers. Larger batches or more processors \
                 would raise the throughput more than a faster disk."
                    .into(),
            );
        }
        Some(advice)
    }
}
