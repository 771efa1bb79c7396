//! The periodic sync of a local store's WAL.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use event_listener::Event;
use strandline_disk::pool::{JobClass, Next};
use strandline_disk::runtime::{self, Job, Runtime};
use strandline_disk::sync::lock;
use strandline_wal::Wal;

use crate::Result;

/// A sync starts early once this many bytes wait for it. The WAL can then reuse its buffers and the
/// journal its pages, whereas new memory would make writes wait for page faults.
const UNSYNCED_LEN_MAX: usize = 2 << 20;

/// Syncs the WAL at most one interval after the first write that has not been synced. This bounds
/// the writes at `Durability::Memory` that a power cut can lose.
pub(crate) struct PeriodicSync {
    runtime: Runtime,
    job: Job,
    unsynced: Arc<Unsynced>,
}

struct Unsynced {
    /// The bytes that were written since the last sync began.
    len: AtomicUsize,
    since: Mutex<Instant>,
}

impl PeriodicSync {
    /// `synced` is notified after each sync.
    pub(crate) fn new(
        runtime: Runtime,
        wal: Wal,
        interval: Duration,
        synced: Arc<Event>,
    ) -> Result<Self> {
        let unsynced = Arc::new(Unsynced { len: 0.into(), since: runtime.now().into() });
        let shared = Arc::clone(&unsynced);
        let job = runtime.upkeep(JobClass::Commit, move || {
            let left = interval.saturating_sub(runtime::since(*lock(&shared.since)));
            if !left.is_zero() && shared.len.load(Ordering::SeqCst) < UNSYNCED_LEN_MAX {
                return Next::After(left);
            }

            // The count is cleared first, so that a write either is covered by this sync or wakes
            // the job again. A failed sync stops the WAL, so the next write reports it.
            shared.len.store(0, Ordering::SeqCst);
            let _ = wal.sync();
            synced.notify(usize::MAX);
            Next::WhenWoken
        })?;
        Ok(Self { runtime, job, unsynced })
    }

    /// Makes sure that an entry of `len` bytes that was just appended is synced within the interval.
    pub(crate) fn cover(&self, len: usize) {
        let before = self.unsynced.len.fetch_add(len, Ordering::SeqCst);
        if before == 0 {
            *lock(&self.unsynced.since) = self.runtime.now();
        }
        if before == 0 || before + len >= UNSYNCED_LEN_MAX {
            self.job.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_wal::Options;

    use super::*;

    #[test]
    fn a_write_survives_a_power_cut_after_the_periodic_sync() {
        let disk = SimulatedDisk::new(1);
        let open = || {
            let options = Options { background: false, ..Options::default() };
            Wal::open(disk.mount(), "/log".as_ref(), options).unwrap().0
        };
        let wal = open();
        let synced = Arc::new(Event::new());
        let listener = synced.listen();

        wal.append(b"entry").unwrap();
        let timer = PeriodicSync::new(Runtime::REAL, wal.clone(), Duration::from_millis(1), synced)
            .unwrap();
        timer.cover(5);
        runtime::block_on(Duration::from_secs(120), listener).expect("the timer runs");

        disk.power_cut_losing(0..u64::MAX);
        assert_eq!(open().last().0, 1);
    }
}
