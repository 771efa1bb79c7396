//! Measures the current latency of a synced write to the raw disk.
//!
//! The probe overwrites 4 KiB blocks one at a time with `O_DIRECT` and `O_DSYNC`. An unusual result
//! means that other users of the machine are disturbing the disk, and [`rounds`](super::rounds)
//! then drops the round. On file systems without `O_DIRECT`, the probe uses only `O_DSYNC`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::{Error, Result};

/// The length of one write, which is also the smallest write of a WAL.
const WRITE_LEN: usize = 4096;
/// The number of blocks in the file. They are written in rotation.
const BLOCKS: usize = 256;
/// The number of writes per measurement, which takes about 10 ms on a fast disk.
const WRITES: usize = 100;

/// A temporary file for measuring synced writes.
#[derive(Debug)]
pub struct Probe {
    file: OwnedFd,
    path: PathBuf,
    /// A buffer large enough to contain an aligned block.
    buffer: Vec<u8>,
    /// The offset of the aligned block in `buffer`.
    aligned_at: usize,
    /// The block that is written next.
    block: usize,
}

impl Probe {
    /// Creates and fills a file in `dir`. The file is removed when the probe is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created or written.
    pub fn open(dir: &Path) -> Result<Probe> {
        let path = dir.join(format!("probe-{}", std::process::id()));
        let filler = vec![1; WRITE_LEN * BLOCKS];
        std::fs::write(&path, &filler).map_err(Error::io("write", &path))?;
        let written = std::fs::File::open(&path).map_err(Error::io("open", &path))?;
        written.sync_all().map_err(Error::io("sync", &path))?;

        let flags = OFlags::WRONLY | OFlags::DSYNC | OFlags::CLOEXEC;
        let file = match rustix::fs::open(&path, flags | OFlags::DIRECT, Mode::empty()) {
            Err(Errno::INVAL) => rustix::fs::open(&path, flags, Mode::empty()),
            opened => opened,
        }
        .map_err(std::io::Error::from)
        .map_err(Error::io("open", &path))?;

        let buffer = vec![2; WRITE_LEN * 2];
        let aligned_at = buffer.as_ptr().align_offset(WRITE_LEN);
        assert!(aligned_at < WRITE_LEN, "the buffer cannot be aligned");
        Ok(Probe { file, path, buffer, aligned_at, block: 0 })
    }

    /// Returns the median latency of a synced write.
    ///
    /// # Errors
    ///
    /// Fails if a write fails.
    pub fn measure(&mut self) -> Result<Duration> {
        let mut times = Vec::with_capacity(WRITES);
        for _ in 0..WRITES {
            let offset = u64::try_from(self.block * WRITE_LEN).expect("the file is small");
            let bytes = &self.buffer[self.aligned_at..self.aligned_at + WRITE_LEN];
            let started = Instant::now();
            let written = rustix::io::pwrite(&self.file, bytes, offset)
                .map_err(std::io::Error::from)
                .map_err(Error::io("write", &self.path))?;
            times.push(started.elapsed());
            assert_eq!(written, WRITE_LEN, "short write");
            self.block = (self.block + 1) % BLOCKS;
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
