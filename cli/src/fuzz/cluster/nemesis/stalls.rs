//! Notices when the machine itself stalls.
//!
//! All nodes share one machine. If it withholds the processor or the disk for about an election
//! timeout, clients can get errors for which the cluster is not to blame.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(25);
/// Two thirds of the default `election-ms`.
const STALL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(in crate::fuzz::cluster) struct Stalls {
    count: AtomicU64,
    is_stopped: AtomicBool,
}

impl Stalls {
    /// Sleeps and syncs `file` in turns until [`stop`](Self::stop), and counts the slow turns.
    pub(in crate::fuzz::cluster) fn watch(&self, file: &File) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let began = Instant::now();
            std::thread::sleep(INTERVAL);
            let is_synced = file.write_all_at(b"x", 0).and_then(|()| file.sync_data()).is_ok();
            if !is_synced || began.elapsed() > INTERVAL + STALL_MIN {
                self.count.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    pub(in crate::fuzz::cluster) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(in crate::fuzz::cluster) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}
