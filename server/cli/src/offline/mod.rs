//! Subcommands that work on a disk or on the files of a store instead of on a running server.

pub(super) mod doctor;
pub(super) mod inspect;
pub(super) mod repair;
mod store;
pub(super) mod verify;
