//! The kernel's counters of writes and cache flushes for a block device.
//!
//! These counts are not affected by timing noise. They include the writes of every process, so they
//! are too high on a busy machine. `/proc/self/io` is not used because it counts writes to the page
//! cache instead of to the device.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The unit of the kernel's sector counts, regardless of the device.
const SECTOR_LEN: u64 = 512;
/// The positions of the written sectors and the flushes in the `stat` file.
const SECTORS_AT: usize = 6;
const FLUSHES_AT: usize = 15;

/// A device's counters since boot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Bytes written.
    pub bytes: u64,
    /// Cache flushes. A device without a volatile cache has none.
    pub flushes: u64,
}

impl Counters {
    /// Reads the counters of the device that holds `dir`. Returns `None` if there is none, as on
    /// tmpfs.
    pub fn of(dir: &Path) -> Option<Counters> {
        Self::parse(&std::fs::read_to_string(sysfs(dir)?.join("stat")).ok()?)
    }

    fn parse(line: &str) -> Option<Counters> {
        let numbers: Vec<u64> =
            line.split_whitespace().map_while(|word| word.parse().ok()).collect();
        let bytes = numbers.get(SECTORS_AT)?.checked_mul(SECTOR_LEN)?;
        Some(Counters { bytes, flushes: *numbers.get(FLUSHES_AT)? })
    }

    /// Returns the difference from an earlier reading.
    #[must_use]
    pub fn since(self, before: Counters) -> Counters {
        Counters {
            bytes: self.bytes.saturating_sub(before.bytes),
            flushes: self.flushes.saturating_sub(before.flushes),
        }
    }
}

/// The device's directory in sysfs.
pub(crate) fn sysfs(dir: &Path) -> Option<PathBuf> {
    let device = std::fs::metadata(dir).ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let path = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    path.exists().then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stat_file_is_parsed() {
        let line = "  10 2 30 4 50 6 70 8 9 10 11 12 13 14 15 160 17\n";
        assert_eq!(Counters::parse(line), Some(Counters { bytes: 70 * 512, flushes: 160 }));
        // An old kernel does not count flushes.
        assert_eq!(Counters::parse("1 2 3 4 5 6 7 8 9 10 11"), None);
        let (before, after) =
            (Counters { bytes: 5, flushes: 9 }, Counters { bytes: 25, flushes: 10 });
        assert_eq!(after.since(before), Counters { bytes: 20, flushes: 1 });
    }
}
