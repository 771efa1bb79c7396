//! The disk traffic, processor time and memory of this process, as the kernel counts them.
//!
//! The sustained load and the cold reads use these counters, because they work alike for every
//! embedded store.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::time::{ClockId, clock_gettime};

/// The process must be quiet in this many consecutive samples to count as idle.
const QUIET_SAMPLES: u32 = 5;
/// An idle store may still write a statistics file, and verify its files in the background.
const QUIET_BYTES_MAX: u64 = 64 << 10;
const QUIET_PROCESSOR_SHARE_MAX: f64 = 0.1;

/// The resources that all threads of this process have used.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// The bytes that they have written to the disk, or have left for the kernel to write.
    pub(crate) written_bytes: u64,
    pub(crate) processor_time: Duration,
}

impl Usage {
    /// Returns the usage since the process started.
    pub(crate) fn now() -> Result<Usage> {
        Ok(Usage {
            written_bytes: counter("/proc/self/io", "write_bytes")?,
            processor_time: clock_gettime(ClockId::ProcessCPUTime).try_into()?,
        })
    }

    /// Returns what has been used after this reading was taken.
    pub(crate) fn elapsed(self) -> Result<Usage> {
        let now = Usage::now()?;
        Ok(Usage {
            written_bytes: now.written_bytes - self.written_bytes,
            processor_time: now.processor_time - self.processor_time,
        })
    }
}

/// Waits until the process has neither written nor computed for `quiet`, which is how the end of
/// compaction shows in every store. Returns how long it was busy, or `None` if that exceeds `limit`.
pub(crate) fn await_idle(quiet: Duration, limit: Duration) -> Result<Option<Duration>> {
    let interval = quiet / QUIET_SAMPLES;
    let start = Instant::now();
    let mut busy = Duration::ZERO;
    let mut quiet_samples = 0;

    while quiet_samples < QUIET_SAMPLES {
        let before = Usage::now()?;
        std::thread::sleep(interval);
        let used = before.elapsed()?;

        if used.written_bytes <= QUIET_BYTES_MAX
            && used.processor_time <= interval.mul_f64(QUIET_PROCESSOR_SHARE_MAX)
        {
            quiet_samples += 1;
            continue;
        }
        quiet_samples = 0;
        busy = start.elapsed();
        if busy > limit {
            return Ok(None);
        }
    }
    Ok(Some(busy))
}

/// Returns the most memory that the process has had resident, in bytes.
pub(crate) fn peak_memory() -> Result<u64> {
    // The kernel reports KiB.
    Ok(counter("/proc/self/status", "VmHWM")? << 10)
}

/// Reads the number on the line of a file that starts with `name` and a colon.
fn counter(path: &str, name: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let rest = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let number = rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("{path} has no counter {name}"))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn a_process_that_only_computes_is_not_idle() {
        let is_over = AtomicBool::new(false);
        let busy = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });

            // With a limit of zero, the first busy sample ends the wait.
            let busy = await_idle(Duration::from_secs(10), Duration::ZERO);
            is_over.store(true, Ordering::Relaxed);
            busy
        });
        assert_eq!(busy.unwrap(), None);
    }
}
