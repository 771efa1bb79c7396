//! `strandline fuzz soak`: a long run of `fuzz cluster` on much more data than fits in memory.
//!
//! ```text
//! fill -> write at full speed -> turn backups on -> all faults -> faults that end no process
//!      -> read everything -> delete all nodes -> restore the backup -> read everything again
//! ```
//!
//! A restart hides a leak, so the processes of the second half of the run live until its end.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use strandline_cli_common::error::Result;
use strandline_disk::simulated::Random;

use super::check::Anomaly;
use super::full_speed::steady_state;
use super::load::{Load, RECORD_LEN};
use super::nemesis::{Fault, Nemesis, Step, Stop};
use super::nodes::Topology;
use super::{ClusterArgs, CommonArgs, NODE_BYTES, Pace};

/// The history is kept in memory, at about 40 kB for each second.
const SECONDS_MAX: u64 = 4 * 3600;
/// Keeps the number of records within 32 bits.
const MIB_MAX: i64 = 1 << 27;
/// A run of an hour has 30 s between faults.
const CALMS: u32 = 120;
/// This gives four backups, the last of which normally ends before the faults do.
const BACKUP_INTERVAL_PERCENT: u64 = 28;
/// The lowest rate at which a node is expected to be rebuilt, backed up or restored.
const COPIED_MIB_PER_SECOND_MIN: u64 = 4;
/// The most that a node needs for its reserve and its retained log.
const RESERVE_AND_LOG_BYTES: u64 = 2 << 30;
/// An estimate of what a node logs in each second at full speed.
const FULL_SPEED_BYTES_PER_SECOND: u64 = 32 << 20;

/// Flags of `fuzz soak`.
#[derive(Debug, Args)]
pub struct SoakArgs {
    /// The data that each node holds, in MiB.
    #[arg(long, default_value_t = 5120, value_parser = clap::value_parser!(u32).range(1..=MIB_MAX))]
    mib: u32,
    /// Start no further fault this many seconds after the data has been written.
    #[arg(long, default_value_t = 3600, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// Before the faults, write at full speed for this many seconds, and fail unless the use of
    /// resources and the backlogs level off. 0 skips this.
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(..=SECONDS_MAX))]
    full_speed: u64,
    /// Write the charts of the use of resources as an image.
    #[arg(long, value_name = "FILE.svg")]
    charts: Option<PathBuf>,
    #[command(flatten)]
    common: CommonArgs,
    /// Switch on the deliberate bug with this name in the nodes.
    #[cfg(feature = "canary")]
    #[arg(long, value_name = "NAME")]
    canary: Option<String>,
}

/// Returns whether the cluster has passed.
pub fn run(soak: &SoakArgs) -> Result<bool> {
    let mut common = soak.common.clone();
    // The system's temporary directory is often in memory.
    common.dir.get_or_insert_with(|| PathBuf::from("."));

    let args = ClusterArgs {
        topology: Topology::Small,
        seconds: soak.seconds,
        common,
        #[cfg(feature = "canary")]
        canary: soak.canary.clone(),
    };
    super::run_with(&args, Some(soak))
}

impl SoakArgs {
    pub(super) fn command(&self) -> String {
        format!("strandline fuzz soak --mib {} --full-speed {}", self.mib, self.full_speed)
    }

    pub(super) fn charts(&self) -> Option<&Path> {
        self.charts.as_deref()
    }

    /// Returns the time at full speed and under faults.
    pub(super) fn time(&self) -> Duration {
        Duration::from_secs(self.full_speed + self.seconds)
    }

    pub(super) fn pace(&self) -> Pace {
        let copying = Duration::from_secs(u64::from(self.mib) / COPIED_MIB_PER_SECOND_MIN);
        Pace {
            pause_max_ms: 10 * Pace::BRISK.pause_max_ms,
            calm: Pace::BRISK.calm.max(Duration::from_secs(self.seconds) / CALMS),
            patience: Pace::BRISK.patience + copying,
        }
    }

    pub(super) fn record_count(&self) -> u32 {
        u32::try_from(self.bytes() / RECORD_LEN as u64).expect("the size is limited")
    }

    /// Estimates the disk space for the nodes, with their garbage, and for the backups.
    pub(super) fn space_needed(&self, faults: &[Fault]) -> u64 {
        let bytes = self.bytes();
        let needs_spare = faults.iter().any(|fault| fault.needs_a_directory());
        let nodes = Topology::Small.node_count() + u64::from(needs_spare);
        let logged = bytes + self.full_speed * FULL_SPEED_BYTES_PER_SECOND;
        nodes * (bytes + bytes / 4 + logged.min(RESERVE_AND_LOG_BYTES) + NODE_BYTES) + 3 * bytes
    }

    /// Writes the data and runs at full speed. Only then does it start the backups, which would
    /// otherwise archive all of that.
    pub(super) fn fill(
        &self,
        nemesis: &mut Nemesis<'_>,
        load: &Load<'_>,
        mut random: Random,
    ) -> Step {
        nemesis.bar.set_message(format!("writing {} MiB", self.mib));
        let is_filled = load.fill(Pace::BRISK.patience, random.split())?;
        nemesis.await_health()?;
        if !is_filled {
            return Err(Stop::Found(Anomaly::NotHealed, "the first writes keep failing".into()));
        }

        if self.full_speed > 0 {
            steady_state::run(nemesis, Duration::from_secs(self.full_speed), random)?;
        }

        let interval = Duration::from_secs((self.seconds * BACKUP_INTERVAL_PERCENT).div_ceil(100));
        let started = nemesis.nodes.start_backups(interval);
        started.map_err(|reason| Stop::Found(Anomaly::BackupFailed, reason))
    }

    /// Injects all faults for half of the time, and then those that end no process.
    pub(super) fn attack(&self, nemesis: &mut Nemesis<'_>, until: Duration) -> Step {
        nemesis.attack(until - Duration::from_secs(self.seconds) / 2)?;
        nemesis.faults.retain(|fault| !fault.ends_a_process());
        nemesis.attack(until)
    }

    fn bytes(&self) -> u64 {
        u64::from(self.mib) << 20
    }
}
