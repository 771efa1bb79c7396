//! What the witness knows of one run.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::evidence::GAP_MS_MAX;
use crate::disk::directory::FileSystem;
use crate::disk::life::Replicas;
use crate::disk::report::{Ages, beyond};
use crate::disk::workload::{Counts, Workload};

/// The samples are thinned out when there are more than this.
const SAMPLES_MAX: usize = 1024;
/// Thinning keeps this many samples for each doubling of the age. An age is then at most 6 % too
/// low, and a year of samples shrinks to about 550.
const SAMPLES_PER_DOUBLING: u64 = 16;

/// A directory on a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::disk) struct Place {
    pub host: String,
    pub dir: PathBuf,
}

impl Place {
    pub(in crate::disk) fn here(dir: &Path) -> Place {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
        let host = host.or_else(|_| std::env::var("COMPUTERNAME")).unwrap_or_default();
        Place { host: host.trim().into(), dir: dir.into() }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::disk) struct Run {
    pub id: u64,
    pub place: Place,
    /// Tells a directory that is lost from one whose file system is not mounted.
    pub file_system: FileSystem,
    /// Changes when the machine restarts. It is `None` if the system does not have one.
    pub boot_id: Option<String>,
    pub workload: Workload,
    pub replicas: Option<Replicas>,
}

pub(in crate::disk) fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// How a run has ended. The run itself reports the first three.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::disk) enum End {
    /// Its time was over, and it has checked the store.
    Finished,
    /// Its disk no longer takes a synced write, and is not just full.
    DiskFailed,
    /// It could not continue for another reason.
    Stopped,
    /// Its connection was closed, so its machine was still running.
    Closed,
    /// Its reports have stopped, but its machine has still acknowledged a probe.
    Suspended,
    /// Its reports have stopped, as they do when a machine loses its power.
    Silence,
}

/// Times are in milliseconds since the run began, by the witness's clock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::disk) struct Record {
    pub run: Run,
    pub end: End,
    /// The time without a synced write at the last report, or `None` if no load was running.
    pub idle_ms: Option<u64>,
    last_report_ms: u64,
    /// When the reports last continued after a gap.
    resumed_ms: Option<u64>,
    /// The synced writes with the time of their report, oldest first.
    samples: Vec<(u64, Counts)>,
}

impl Record {
    pub(super) fn new(run: Run) -> Record {
        Record {
            run,
            end: End::Silence,
            idle_ms: None,
            last_report_ms: 0,
            resumed_ms: None,
            samples: Vec::new(),
        }
    }

    #[cfg(test)]
    pub(in crate::disk) fn for_test() -> Record {
        let root = Path::new("/");
        Record::new(Run {
            id: 1,
            place: Place::here(root),
            file_system: FileSystem::of(root),
            boot_id: None,
            workload: Workload::new(1, 0),
            replicas: None,
        })
    }

    pub(super) fn add_report(&mut self, now_ms: u64, synced: &Counts, idle_ms: Option<u64>) {
        if now_ms - self.last_report_ms > GAP_MS_MAX {
            self.resumed_ms = Some(now_ms);
        }
        self.last_report_ms = now_ms;
        self.add(now_ms, synced);

        // A run that was suspended takes that time for blocked writes, and first reports writes
        // from before it. Only later writes show that the load runs again.
        let is_running = self.resumed_ms.is_none_or(|ms| self.last_write_ms() > ms + GAP_MS_MAX);
        self.idle_ms = idle_ms.filter(|_| is_running);
    }

    pub(in crate::disk) fn add(&mut self, now_ms: u64, synced: &Counts) {
        if *synced == self.synced() {
            return;
        }
        self.samples.push((now_ms, *synced));

        // Keep the latest sample of each interval. The intervals grow with their age.
        if self.samples.len() > SAMPLES_MAX {
            self.samples.reverse();
            self.samples.dedup_by_key(|(ms, _)| {
                let shift = ((now_ms - *ms) / SAMPLES_PER_DOUBLING).max(1).ilog2();
                (shift, *ms >> shift)
            });
            self.samples.reverse();
        }
    }

    /// Returns the writes that must have survived.
    pub(in crate::disk) fn synced(&self) -> Counts {
        self.samples.last().map(|(_, synced)| *synced).unwrap_or_default()
    }

    pub(in crate::disk) fn acknowledged(&self) -> u64 {
        beyond(&self.synced(), &Counts::default())
    }

    fn last_write_ms(&self) -> u64 {
        self.samples.last().map_or(0, |(ms, _)| *ms)
    }

    /// Returns the ages of the writes beyond those that the store has `kept`, if there are any.
    pub(in crate::disk) fn ages(&self, kept: &Counts) -> Option<Ages> {
        let age_at = |lost: u64| {
            let (ms, _) = self.samples.iter().find(|(_, synced)| beyond(synced, kept) >= lost)?;
            Some(self.last_write_ms().saturating_sub(*ms))
        };
        Some(Ages { oldest_ms: age_at(1)?, newest_ms: age_at(beyond(&self.synced(), kept))? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_run_needs_few_samples_and_gives_accurate_ages() {
        let mut record = Record::for_test();
        // Writer 0 makes one write in each millisecond. Writer 1 stops 10 ms before the end.
        let counts = |first: u64, second: u64| {
            let mut counts = Counts::default();
            counts[..2].copy_from_slice(&[first, second]);
            counts
        };
        for ms in 1..=50_000 {
            record.add(ms, &counts(ms, ms.min(49_990)));
            assert!(record.samples.len() <= SAMPLES_MAX);
        }

        assert_eq!(record.ages(&record.synced()), None);
        for lost in [1, 300, 4000, 40_000] {
            let ages = record.ages(&counts(50_000, 49_990 - lost)).unwrap();
            let age = lost + 9;
            assert!((age - age / 16..=age).contains(&ages.oldest_ms), "{lost}: {ages:?}");
            assert_eq!(ages.newest_ms, 10);
        }
    }

    #[test]
    fn after_a_suspension_only_new_writes_count_as_load() {
        let mut record = Record::for_test();
        let reports = [
            (10, 1, true),
            (9000, 2, false),
            (9900, 2, false),
            (10_800, 2, false),
            (10_900, 3, true),
        ];
        for (now_ms, count, is_load) in reports {
            record.add_report(now_ms, &Counts::default().map(|_| count), Some(1));
            assert_eq!(record.idle_ms.is_some(), is_load, "{now_ms}");
        }
    }
}
