//! The replies that clients get when the storage below a node fails.

mod disk_faults;
