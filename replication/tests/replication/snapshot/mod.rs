//! Snapshot transfer and installation.

mod full_disk;
mod ingestion;
mod install;
mod transfer;
