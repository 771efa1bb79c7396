//! Replicas on real disks, driven by threads.

mod threads;
