//! Snapshot transfer and installation.

mod install;
mod transfer;
