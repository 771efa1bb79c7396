//! The memory available to this process, on a real or a simulated machine.
//!
//! The server derives its default memory budget from these figures. A leader checks `left`, so that
//! it can transfer leadership before its machine runs out of memory.

use strandline_disk::memory::{self, Read};

use crate::platform::disk::read_to_string;

const READ: Read = |path| read_to_string(path);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_reports_its_free_memory() {
        assert!(left().is_some_and(|free| free > 1 << 20));
    }
}
