//! The memory available to this process, on a real or a simulated machine.
//!
//! The server derives its default memory budget from these figures. A leader checks `left`, so that
//! it can transfer leadership before its machine runs out of memory.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_disk::memory::{self, Read};

use crate::platform::{clock, disk, simulation};
use crate::sync::lock;

const READ: Read = |path| disk::read_to_string(path);

/// An older measurement is ignored. It may be from the last time that this node was a leader.
const AGE_US_MAX: u64 = 2_000_000;

/// Returns the cgroup's memory limit in bytes, if it has one below the physical memory.
pub fn cgroup_limit() -> Option<u64> {
    memory::cgroup_limit(READ)
}

/// Returns the most memory that this process can use, in bytes, if known.
pub fn total() -> Option<u64> {
    memory::total(READ)
}

/// Returns the memory that this process can still allocate, in bytes, if known.
pub fn left() -> Option<u64> {
    memory::left(READ)
}

/// Like [`left`], for a thread that keeps time. Another thread measures, for the next call.
pub(crate) fn recently_left() -> Option<u64> {
    static LATEST: Mutex<Option<(u64, u64)>> = Mutex::new(None);
    static IS_MEASURING: AtomicBool = AtomicBool::new(false);

    // Simulated machines must not share the statics.
    if simulation::installed().is_some() {
        return left();
    }
    let latest = *lock(&LATEST);
    if !IS_MEASURING.swap(true, Ordering::AcqRel) {
        disk::spawn_read(|| {
            let measured = left().map(|free| (free, clock::steady_us() + AGE_US_MAX));
            *lock(&LATEST) = measured;
            IS_MEASURING.store(false, Ordering::Release);
        });
    }
    latest.filter(|(_, until_us)| clock::steady_us() < *until_us).map(|(free, _)| free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_reports_its_free_memory() {
        assert!(left().is_some_and(|free| free > 1 << 20));
    }

    #[test]
    fn a_thread_that_keeps_time_gets_the_free_memory_from_another() {
        let _keeps_time = strandline_disk::blocking::forbid();
        let free = (0..1000).find_map(|_| {
            crate::platform::thread::sleep(std::time::Duration::from_millis(10));
            recently_left()
        });
        assert!(free.is_some_and(|free| free > 1 << 20));
    }
}
