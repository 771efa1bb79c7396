//! Measures the current latency of a synced write to the raw disk.
//!
//! The probe overwrites 4 KiB blocks one at a time with `O_DIRECT` and `O_DSYNC`. An unusual result
//! means that other users of the machine are disturbing the disk, and [`rounds`](super::rounds)
//! then drops the round.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::synced::{BLOCK_LEN, Ring};

/// The number of blocks in the file. They are written in rotation.
const BLOCKS: usize = 256;
/// The number of writes per measurement, which takes about 10 ms on a fast disk.
const WRITES: usize = 100;

/// A temporary file for measuring synced writes.
#[derive(Debug)]
pub struct Probe {
    ring: Ring,
    path: PathBuf,
}

impl Probe {
    /// Creates and fills a file in `dir`. The file is removed when the probe is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created or written.
    pub fn open(dir: &Path) -> Result<Probe> {
        let path = dir.join(format!("probe-{}", std::process::id()));
        let ring = Ring::create(&path, BLOCK_LEN * BLOCKS)
            .with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Probe { ring, path })
    }

    /// Returns the median latency of a synced write.
    ///
    /// # Errors
    ///
    /// Fails if a write fails.
    pub fn measure(&mut self) -> Result<Duration> {
        let mut times = Vec::with_capacity(WRITES);
        for _ in 0..WRITES {
            let started = Instant::now();
            self.ring.write(&[2])?;
            times.push(started.elapsed());
        }
        times.sort_unstable();
        Ok(times[WRITES / 2])
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        // A failure leaves only a 1 MiB file behind.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_takes_some_time() {
        let dir = tempfile::tempdir().unwrap();
        let mut probe = Probe::open(dir.path()).unwrap();
        assert!(probe.measure().unwrap() > Duration::ZERO);
        // Wrap around the end of the file.
        for _ in 0..=BLOCKS / WRITES {
            probe.measure().unwrap();
        }
        drop(probe);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the file was not removed");
    }
}
