//! Notices when the machine itself stalls.
//!
//! All nodes share one machine. If it withholds the processor or the disk for about an election
//! timeout, clients can get errors for which the cluster is not to blame.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_disk::sync::lock;

use crate::history::{History, Stall};

const INTERVAL: Duration = Duration::from_millis(25);

#[derive(Debug, Default)]
pub(crate) struct Stalls {
    all: Mutex<Vec<Stall>>,
    is_stopped: AtomicBool,
}

impl Stalls {
    /// Sleeps and syncs `file` in turns until [`stop`](Self::stop), and records the slow turns.
    pub(crate) fn watch(&self, file: &File, history: &History) {
        let mut begin = history.now();
        while !self.is_stopped.load(Ordering::Relaxed) {
            std::thread::sleep(INTERVAL);
            let is_synced = file.write_all_at(b"x", 0).and_then(|()| file.sync_data()).is_ok();

            let end = history.now();
            if !is_synced || end - begin > INTERVAL + Stall::MIN {
                lock(&self.all).push(Stall { node: None, begin, end });
            }
            begin = end;
        }
    }

    pub(crate) fn count(&self) -> u64 {
        lock(&self.all).len() as u64
    }

    pub(crate) fn all(&self) -> Vec<Stall> {
        lock(&self.all).clone()
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}
