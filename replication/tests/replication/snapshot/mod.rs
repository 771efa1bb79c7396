//! Snapshot transfer and installation.

mod full_disk;
mod install;
mod transfer;
