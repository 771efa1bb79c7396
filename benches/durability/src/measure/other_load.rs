//! Measures what other programs do on the machine during a run.
//!
//! Their share of the processors is what is neither idle nor used by this process and its children:
//!
//! ```text
//! other share = 1 - (idle time + own time) / (elapsed time * processors)
//! ```
//!
//! For example, 0.6 s of idle time and 0.4 s of own time in 1 s on 2 processors leave 50%. That
//! includes the time that a hypervisor gives to other guests. Their traffic on the disk is that of
//! the device, less that of this process. The counters are those of Linux. Elsewhere, no other
//! load is ever seen.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use strandline_cli_common::process::process_time;

/// The unit of the times in `/proc`, in seconds.
const PROC_TICK: f64 = 0.01;
/// The unit of a device's counters, whatever the size of its sectors.
const SECTOR_BYTES: u64 = 512;
/// The peak is the mean of a window of at least this length.
const WINDOW: Duration = Duration::from_secs(1);
/// Other programs disturb a measurement from this share of the processors or of the disk.
pub(crate) const BUSY_SHARE: f64 = 0.25;

/// The other load during a whole run. The field names are those of the JSON.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OtherLoad {
    pub share_of_processors: f64,
    /// The same in the busiest second.
    pub peak_share_of_processors: f64,
    /// It includes what the file system writes to its journal.
    pub disk_bytes_per_s: f64,
}

impl OtherLoad {
    pub(crate) fn keeps_processors_busy(&self) -> bool {
        self.share_of_processors >= BUSY_SHARE || self.peak_share_of_processors >= 2.0 * BUSY_SHARE
    }
}

/// The counters of the processors at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    at: Instant,
    /// The processor time of this process.
    pub own_time: Duration,
    /// The idle time plus that of the children that have ended, in seconds.
    unused_seconds: f64,
    /// The processors of the machine, or 0 if the counters are missing.
    processors: usize,
}

impl Sample {
    pub(crate) fn now() -> Sample {
        // The first line is: cpu user nice system idle iowait. A line for each processor follows.
        let machine = read("/proc/stat");
        let idle = sum_of_fields(&machine, [4, 5]);
        let processors = machine.lines().skip(1).filter(|line| line.starts_with("cpu")).count();

        // The name of the program can contain spaces, and ends with a parenthesis.
        let process = read("/proc/self/stat");
        let children = sum_of_fields(process.rsplit(')').next().unwrap_or_default(), [13, 14]);

        Sample {
            at: Instant::now(),
            own_time: process_time(),
            unused_seconds: (idle + children) as f64 * PROC_TICK,
            processors,
        }
    }

    /// Returns the other share. It is not limited to the range from 0 to 1, so that the rounding of
    /// the counters cancels out in the mean of short rounds.
    pub(crate) fn other_share_since(&self, earlier: &Sample) -> f64 {
        let available = (self.at - earlier.at).as_secs_f64() * self.processors as f64;
        let own = (self.own_time - earlier.own_time).as_secs_f64();
        let unused = self.unused_seconds - earlier.unused_seconds;
        if available > 0.0 { 1.0 - (unused + own) / available } else { 0.0 }
    }
}

/// Follows the other load from its creation on.
#[derive(Debug)]
pub(crate) struct Watcher {
    first: Sample,
    window_start: Sample,
    peak: f64,
    /// The file with the counters of the device.
    device: PathBuf,
    first_disk_bytes: Option<f64>,
}

impl Watcher {
    /// Starts to watch the processors, and the device that holds `dir`.
    pub(crate) fn new(dir: &Path) -> Watcher {
        let id = strandline_disk::platform::device_of(dir).unwrap_or(0);
        #[cfg(target_os = "linux")]
        let name = format!("{}:{}", rustix::fs::major(id), rustix::fs::minor(id));
        // Other systems have no such counters, so the file is not found.
        #[cfg(not(target_os = "linux"))]
        let name = id.to_string();
        let device = Path::new("/sys/dev/block").join(name).join("stat");

        let first = Sample::now();
        let first_disk_bytes = other_disk_bytes(&device);
        Watcher { first, window_start: first, peak: 0.0, device, first_disk_bytes }
    }

    /// Ends the current window if it is long enough.
    pub(crate) fn tick(&mut self) {
        if self.window_start.at.elapsed() >= WINDOW {
            self.end_window(Sample::now());
        }
    }

    fn end_window(&mut self, now: Sample) {
        self.peak = self.peak.max(now.other_share_since(&self.window_start));
        self.window_start = now;
    }

    pub(crate) fn so_far(&self) -> OtherLoad {
        let now = Sample::now();
        let share = now.other_share_since(&self.first).clamp(0.0, 1.0);
        let bytes = other_disk_bytes(&self.device).zip(self.first_disk_bytes);
        let bytes = bytes.map_or(0.0, |(last, first)| (last - first).max(0.0));

        OtherLoad {
            share_of_processors: share,
            peak_share_of_processors: self.peak.clamp(share, 1.0),
            disk_bytes_per_s: bytes / (now.at - self.first.at).as_secs_f64(),
        }
    }
}

/// Returns the bytes that the device has read and written, less those of this process.
fn other_disk_bytes(device: &Path) -> Option<f64> {
    let all = SECTOR_BYTES * sum_of_fields(&std::fs::read_to_string(device).ok()?, [2, 6]);
    let io = read("/proc/self/io");
    let own = io_counter(&io, "read_bytes:")? + io_counter(&io, "write_bytes:")?;
    Some(all as f64 - own as f64)
}

/// Returns a counter from the contents of a file such as `/proc/self/io`.
pub(super) fn io_counter(text: &str, label: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(label))?.trim().parse().ok()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn sum_of_fields(text: &str, indexes: [usize; 2]) -> u64 {
    let field = |index| text.split_whitespace().nth(index)?.parse::<u64>().ok();
    indexes.into_iter().filter_map(field).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: other load was sampled only before the first measurement.
    #[test]
    fn load_that_starts_late_is_noticed_and_own_load_is_not() {
        let mut watcher = Watcher::new(Path::new("/"));
        watcher.window_start.processors = 2;
        let mut pass_a_second = |own_millis, idle_seconds: f64| {
            let last = watcher.window_start;
            watcher.end_window(Sample {
                at: last.at + WINDOW,
                own_time: last.own_time + Duration::from_millis(own_millis),
                unused_seconds: last.unused_seconds + idle_seconds,
                ..last
            });
            (100.0 * watcher.peak).round()
        };

        assert_eq!(pass_a_second(2000, 0.0), 0.0);
        assert_eq!(pass_a_second(400, 0.6), 50.0);
        assert_eq!(pass_a_second(0, 2.0), 50.0);
    }
}
