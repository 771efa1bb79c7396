//! The storage below a node: its faults, its throttle, and the files of earlier versions.

mod disk_faults;
mod earlier_versions;
mod throttling;
