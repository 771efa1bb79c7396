//! Detecting, repairing and salvaging corrupted logs.

mod bad_sector;
mod concurrent_repair;
mod follower;
mod lost_writes;
mod matrix;
mod misdirected_write;
mod read_errors;
mod repair;
mod salvage;
mod unneeded;
