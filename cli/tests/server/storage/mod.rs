//! The storage below a node: its faults, and the files of earlier versions.

mod disk_faults;
mod earlier_versions;
